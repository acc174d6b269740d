//! Checks that a node speaks the lane version that its cluster uses.

use halfmoon_meta::ClusterInfo;

use crate::settings::NodeSettings;

/// Refuses a node whose settings allow only versions that its cluster does not use any more.
pub(crate) fn check(info: &ClusterInfo, settings: &NodeSettings) -> anyhow::Result<()> {
    let (active, allowed) = (info.lane_version, settings.lane_version);
    anyhow::ensure!(
        active <= allowed,
        "all nodes of the cluster use lane version {active} by now, so this one cannot stay at {allowed}: \
         remove the setting lane_version"
    );
    Ok(())
}

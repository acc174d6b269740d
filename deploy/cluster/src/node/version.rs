//! Checks that a node speaks the lane version that its cluster uses.

use halfmoon_meta::{ClusterInfo, MetaStore, cluster, versions};
use halfmoon_wire::Versions;

use crate::node::settings::NodeSettings;

/// Keeps a new cluster at the version to which the settings hold this node, if they hold it.
pub(crate) fn hold(meta: &dyn MetaStore, settings: &NodeSettings) -> anyhow::Result<()> {
    let is_held = settings.lane_version < Versions::OURS.newest();
    if is_held && cluster::read(meta)?.awaits_first_version() {
        versions::hold_new_cluster(meta, settings.lane_version)?;
    }
    Ok(())
}

/// Chooses the version of a new cluster whose nodes all have these settings. Its sequencer then need not wait
/// for other nodes.
pub(crate) fn choose_first(meta: &dyn MetaStore, settings: &NodeSettings) -> anyhow::Result<()> {
    if cluster::read(meta)?.awaits_first_version() {
        versions::choose_first(meta, settings.lane_version)?;
    }
    Ok(())
}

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

//! Checks that a node speaks the lane version that its cluster uses.

use halfmoon_meta::{ClusterError, ClusterInfo, MetaStore, cluster, versions};
use halfmoon_wire::Versions;

use crate::cluster_nodes;
use crate::node::settings::NodeSettings;

/// Gives a cluster of an older release the oldest version of this one. That is refused while one of its nodes
/// runs. Old engines do not count: they cannot do anything without the other nodes.
pub(crate) fn raise_old_cluster(meta: &dyn MetaStore) -> anyhow::Result<()> {
    let oldest = Versions::OURS.oldest();
    let is_old = |info: &ClusterInfo| info.lane_version < oldest && !info.awaits_first_version();
    let Some(info) = cluster::find(meta)?.filter(is_old) else { return Ok(()) };

    let running = cluster_nodes::running_node(meta, info.id())?;
    // A node of this release may have raised the version meanwhile, and answered.
    if !is_old(&cluster::read(meta)?) {
        return Ok(());
    }
    if let Some((role, node)) = running {
        return Err(ClusterError::NeedsFullStop { active: info.lane_version, role, node }.into());
    }
    match cluster::raise_version(meta, info.epoch(), oldest) {
        Err(error) if is_old(&cluster::read(meta)?) => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Keeps a new cluster at the version to which the settings hold this node, if they hold it.
pub(crate) fn hold(meta: &dyn MetaStore, settings: &NodeSettings) -> anyhow::Result<()> {
    let is_held = settings.lane_version < Versions::OURS.newest();
    if is_held && cluster::read(meta)?.awaits_first_version() {
        versions::hold_new_cluster(meta, settings.lane_version)?;
    }
    Ok(())
}

/// Chooses the version of a cluster whose nodes all have these settings, if it is new or of an older release.
/// Its sequencer then need not wait for other nodes.
pub(crate) fn choose_first(meta: &dyn MetaStore, settings: &NodeSettings) -> anyhow::Result<()> {
    raise_old_cluster(meta)?;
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

//! A cluster that is founded from a backup.
//!
//! Each storage node gets its directory from the backup only once. After its start, other nodes count on what
//! it has acknowledged since, and the backup does not have that.
//!
//! Two records keep a node from being restored twice. The one in [`disks`] names the only directory that the
//! node may serve from, and is written before the cluster exists. The one in this module says which
//! directories are complete.

use std::collections::BTreeMap;

use halfmoon_wire::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::cluster::{self, NewCluster, hex128};
use crate::typed::{self, Change};
use crate::{
    Authentication, ClusterError, ClusterInfo, Durability, EpochHolder, MetaStore, disks, nodes,
};

/// What a restored cluster takes over from the cluster in the backup.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The identity of the backup. No other backup has the same one.
    pub backup: String,
    /// When an append counts as committed.
    pub durability: Durability,
    /// Whether nodes and clients have to authenticate.
    pub authentication: Authentication,
    /// The active version of the cluster.
    pub lane_version: u16,
    /// The last epoch at the time of the backup.
    pub last_epoch: Epoch,
    /// The sequencer that took this epoch.
    pub sequencer: NodeId,
    /// The last incarnation of each node at that time. New incarnations get higher numbers.
    pub incarnations: Vec<(NodeId, Incarnation)>,
}

/// The record of a restored cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Restored {
    /// The identity of the backup.
    backup: String,
    /// The id of the cluster.
    #[serde(with = "hex128")]
    cluster: u128,
    /// The directories of the storage nodes.
    nodes: BTreeMap<u32, Directory>,
}

/// The directory of a storage node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Directory {
    /// The random name of the directory's log, which identifies the directory.
    pub log: u64,
    /// Whether the directory has all of the backup.
    pub is_whole: bool,
}

const KEY: &str = "restored";

/// Founds a cluster from a backup. Doing so again with the same backup changes nothing, so that this can be
/// called on the machine of each storage node.
///
/// # Errors
/// [`ClusterError::Exists`] if there is a cluster that was not founded from this backup;
/// [`ClusterError::BadMembers`].
pub fn create(
    store: &dyn MetaStore,
    origin: &Origin,
    members: &[NodeId],
) -> Result<ClusterInfo, ClusterError> {
    let existing = match cluster::read(store) {
        Ok(info) => Some(info.id()),
        Err(ClusterError::NoCluster) => None,
        Err(error) => return Err(error),
    };

    let restored = typed::change(store, KEY, |current: Option<Restored>| {
        let same_backup = current.filter(|restored| restored.backup == origin.backup);
        if let Some(found) = existing {
            return match same_backup.filter(|restored| restored.cluster == found) {
                Some(restored) => Ok(Change::Keep(restored)),
                None => Err(ClusterError::Exists { found }),
            };
        }

        // An earlier call may have written the record, and ended before it founded the cluster.
        if let Some(restored) = same_backup.filter(|restored| restored.has_nodes(members)) {
            return Ok(Change::Keep(restored));
        }
        let restored = Restored::new(store, origin.backup.clone(), members)?;
        Ok(Change::Write(restored.clone(), restored))
    })?;

    if existing.is_none() {
        for (node, directory) in &restored.nodes {
            disks::claim(store, NodeId(*node), directory.log)?;
        }
        for (node, incarnation) in &origin.incarnations {
            nodes::raise_incarnation(store, *node, *incarnation)?;
        }
    }

    let new = NewCluster {
        id: restored.cluster,
        durability: origin.durability,
        authentication: origin.authentication,
        lane_version: origin.lane_version,
        holder: Some(EpochHolder::before(origin.last_epoch, origin.sequencer)),
    };
    let founders: Vec<NodeId> = restored.nodes.keys().copied().map(NodeId).collect();
    cluster::found(store, new, &founders)
}

impl Restored {
    /// Draws ids for a new cluster and for the directories of its members.
    fn new(
        store: &dyn MetaStore,
        backup: String,
        members: &[NodeId],
    ) -> Result<Self, ClusterError> {
        let mut nodes = BTreeMap::new();
        for node in members {
            // An earlier call may have claimed the directory.
            let log = match disks::find(store, *node)? {
                Some(log) => log,
                None => (cluster::random_id()? >> 64) as u64,
            };
            nodes.insert(node.0, Directory { log, is_whole: false });
        }
        Ok(Self { backup, cluster: cluster::random_id()?, nodes })
    }

    /// Whether these are the nodes that get a directory.
    fn has_nodes(&self, members: &[NodeId]) -> bool {
        let mut ids: Vec<u32> = members.iter().map(|node| node.0).collect();
        ids.sort_unstable();
        self.nodes.keys().copied().eq(ids)
    }
}

/// Returns the directory that a storage node gets, or has got, from the backup. `None` if the backup has none
/// for this node.
///
/// # Errors
/// Errors of the store.
pub fn directory(store: &dyn MetaStore, node: NodeId) -> Result<Option<Directory>, ClusterError> {
    let restored: Option<Restored> = typed::read(store, KEY)?;
    Ok(restored.and_then(|restored| restored.nodes.get(&node.0).copied()))
}

/// Records that the directory of a node has all of the backup. The node may start from then on, and no other
/// directory gets the backup in its place.
///
/// # Errors
/// [`ClusterError::RestoredBefore`] if another directory was completed first.
pub fn mark_whole(store: &dyn MetaStore, node: NodeId) -> Result<(), ClusterError> {
    let mut may_be_written = false;
    typed::change(store, KEY, |current: Option<Restored>| {
        let mut restored = current.ok_or(ClusterError::NoCluster)?;
        match restored.nodes.get_mut(&node.0) {
            Some(directory) if !directory.is_whole => directory.is_whole = true,
            // An earlier attempt of this call has written this, and got no answer.
            Some(_) if may_be_written => return Ok(Change::Keep(())),
            Some(_) | None => return Err(ClusterError::RestoredBefore { node: node.0 }),
        }
        may_be_written = true;
        Ok(Change::Write(restored, ()))
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_wire::Versions;

    use super::*;
    use crate::FileStore;

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn origin(backup: &str) -> Origin {
        Origin {
            backup: backup.to_owned(),
            durability: Durability::Flush,
            authentication: Authentication::Required,
            lane_version: Versions::OURS.newest(),
            last_epoch: Epoch(7),
            sequencer: NodeId(10),
            incarnations: vec![(NodeId(21), Incarnation(4))],
        }
    }

    #[test]
    fn restoring_a_backup_again_changes_nothing_and_another_backup_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let info = create(&store, &origin("a"), &MEMBERS).unwrap();
        assert_eq!((info.epoch(), info.members.nodes()), (Epoch(7), MEMBERS.to_vec()));
        assert_eq!(info.lane_version, Versions::OURS.newest());
        assert_eq!(nodes::next_incarnation(&store, NodeId(21)).unwrap(), Incarnation(5));
        assert_eq!(cluster::next_epoch(&store, NodeId(11)).unwrap().epoch(), Epoch(8));

        let again = create(&store, &origin("a"), &MEMBERS).unwrap();
        assert_eq!((again.id(), again.epoch()), (info.id(), Epoch(8)));
        assert_eq!(nodes::next_incarnation(&store, NodeId(21)).unwrap(), Incarnation(6));

        let other = create(&store, &origin("b"), &MEMBERS);
        assert_matches!(other, Err(ClusterError::Exists { .. }));
    }

    #[test]
    fn a_node_gets_its_directory_from_the_backup_only_once() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        create(&store, &origin("a"), &MEMBERS).unwrap();
        let directory_of = |node| super::directory(&store, NodeId(node)).unwrap();
        let first = directory_of(1).unwrap();
        assert!(!first.is_whole);
        assert!(directory_of(4).is_none(), "node 4 is not in the backup");

        // The node cannot start with another directory, whose log has another name.
        let other = disks::claim(&store, NodeId(1), first.log ^ 1);
        assert_matches!(other, Err(ClusterError::DiskReplaced { node: 1 }));

        mark_whole(&store, NodeId(1)).unwrap();
        assert!(directory_of(1).unwrap().is_whole && !directory_of(2).unwrap().is_whole);
        disks::claim(&store, NodeId(1), first.log).unwrap();
        let again = mark_whole(&store, NodeId(1));
        assert_matches!(again, Err(ClusterError::RestoredBefore { node: 1 }));
    }

    #[test]
    fn no_backup_replaces_a_cluster_that_exists() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let existing = cluster::create(&store, 7, Durability::Flush, &MEMBERS).unwrap();
        let refused = create(&store, &origin("a"), &MEMBERS);
        assert_matches!(refused, Err(ClusterError::Exists { found: 7 }));
        assert_eq!(cluster::read(&store).unwrap(), existing);
        assert!(super::directory(&store, NodeId(1)).unwrap().is_none());
    }
}

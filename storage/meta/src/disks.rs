//! The directory that each storage node has served from.
//!
//! Other nodes count on what a node has acknowledged, since it may be the only one that holds a record. If
//! the node comes back with an empty directory, it must not serve under the same number, as if it had never
//! held anything. The node itself cannot tell a lost directory from its first start, so the metadata store
//! records its directory.

use halfmoon_wire::NodeId;
use serde::{Deserialize, Serialize};

use crate::typed::{self, Change};
use crate::{ClusterError, MetaStore};

/// The prefix of all keys. The number of the node follows.
const PREFIX: &str = "disks/";

/// The identity of a node's directory: the name of its log, which was drawn at random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Disk {
    log: u64,
}

/// Records that a node serves from the directory whose log has this name. Repeating it changes nothing.
///
/// # Errors
/// [`ClusterError::DiskReplaced`] if the node has served from another directory.
pub fn claim(store: &dyn MetaStore, node: NodeId, log: u64) -> Result<(), ClusterError> {
    typed::change(store, &key(node), |current: Option<Disk>| match current {
        Some(found) if found.log == log => Ok(Change::Keep(())),
        Some(_) => Err(ClusterError::DiskReplaced { node: node.0 }),
        None => Ok(Change::Write(Disk { log }, ())),
    })
}

/// Returns the name of the log in the directory that a node has served from. `None` if it has never served.
///
/// # Errors
/// Errors of the store.
pub fn find(store: &dyn MetaStore, node: NodeId) -> Result<Option<u64>, ClusterError> {
    let found: Option<Disk> = typed::read(store, &key(node))?;
    Ok(found.map(|disk| disk.log))
}

/// Lists the nodes that have served from some directory, in ascending order.
///
/// # Errors
/// Errors of the store, or a key that is not one of a node.
pub fn list(store: &dyn MetaStore) -> Result<Vec<NodeId>, ClusterError> {
    let mut nodes = Vec::new();
    for (key, _) in store.list(PREFIX)? {
        nodes.push(typed::node_in_key(&key, PREFIX)?);
    }
    nodes.sort_unstable();
    Ok(nodes)
}

/// Forgets all directories. Only a new cluster may do that, because it counts on none of them.
pub(crate) fn forget_all(store: &dyn MetaStore) -> Result<(), ClusterError> {
    typed::delete_all(store, PREFIX)
}

fn key(node: NodeId) -> String {
    format!("{PREFIX}{node}")
}

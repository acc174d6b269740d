//! *Disk marks*: how far the directory of each storage node has got. A directory that comes back from a
//! snapshot looks sound. Only a record outside of it shows that others have seen a newer one.
//!
//! - D1. A node raises its mark every few seconds while its logs grow ([`Keeper`]). A mark has only what is
//!   flushed, so no loss of power leaves a directory behind its mark.
//! - D2. A directory that is behind its mark is *old*, and its node does not serve from it ([`Entrant`]).
//! - D3. That node proposes the same members anew, with itself as one that copies the state. Once the others
//!   have committed that change without it, nothing rests on what it has promised or acknowledged before. It
//!   then empties its directory, and goes on as any new member does.
//! - D4. A *twin* is a second process with the same number, on a copy of the directory. If the last process
//!   may still run elsewhere, a new one asks for it through the mark, and ends if it answers. A process that
//!   has not answered in time ends once it sees the mark of a later one.
//! - D5. Two copies that have both served have different contents, whatever their lengths. So a directory
//!   remembers the *places* where it has served, and is old if the mark names another one ([`History`]).
//!
//! `marks/model.rs` tries each short sequence of writes, crashes, snapshots and twins.

mod entrant;
mod history;
mod keeper;
#[cfg(test)]
mod model;

use halfmoon_wire::{Incarnation, NodeId, Role};
use serde::{Deserialize, Serialize};

use crate::typed::{self, Change};
use crate::{ClusterError, MetaStore, nodes};
pub use entrant::{Admission, Entrant, Step};
pub use history::History;
pub use keeper::{Keeper, Verdict};

/// What a directory has flushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The number of the last batch of the log. It grows with each write, also through cuts and trims.
    pub log_batches: u64,
    /// The same for the state log.
    pub state_batches: u64,
    /// The position up to which the log is folded; 0 while the node lacks some of the state.
    pub folded: u64,
    /// The highest epoch that the node has promised.
    pub promised: u64,
    /// The epoch of the last record.
    pub last_epoch: u64,
    /// The position of the last record.
    pub end: u64,
}

impl Progress {
    /// Whether both logs have got at least as far as in `other`.
    #[must_use]
    pub const fn covers(&self, other: &Self) -> bool {
        self.log_batches >= other.log_batches && self.state_batches >= other.state_batches
    }
}

/// What the last process of a node does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// It serves, unless it has crashed.
    Serving,
    /// The same, and another process waits for its answer (D4).
    Asked,
    /// It has stopped in an orderly way.
    Stopped,
    /// It has ended, because it has committed records that the log of the cluster lacks.
    Ahead,
    /// Its directory is old.
    Old {
        /// The version of the member set that it has proposed (D3).
        proposed: Option<u64>,
    },
    /// Its directory is old, and may be emptied.
    Emptied,
}

/// The mark of a storage node. Fields that a reader does not know are ignored, so later releases may add
/// some.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mark {
    /// The incarnation of the last process.
    pub incarnation: u64,
    /// Its address, for a person who looks for it.
    pub address: String,
    /// Whether it acknowledges only what is flushed.
    pub flushes: bool,
    /// What it does.
    pub standing: Standing,
    /// How far the directory has got.
    pub progress: Progress,
    /// Where the directory has served last (D5).
    place: u64,
    /// Grows when the directory is given up. Any directory of an earlier generation is old.
    generation: u64,
    /// Grows with each write of a process that serves.
    serial: u64,
}

/// A process of a storage node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Process {
    /// The id of the cluster.
    pub cluster: u128,
    /// The number of the node.
    pub node: NodeId,
    /// The incarnation of the process.
    pub incarnation: Incarnation,
    /// Its address, as far as that is known.
    pub address: String,
    /// Whether it acknowledges only what is flushed.
    pub flushes: bool,
    /// Tells this directory, in this boot of this machine, from every copy. No two processes run in one
    /// place at once.
    pub place: u64,
}

impl Process {
    fn key(&self) -> String {
        key(self.cluster, self.node)
    }
}

/// Lists the marks of a cluster, by node. A release without marks may have run since one was written. Such a
/// mark is left out.
///
/// # Errors
/// Errors of the store.
pub fn list(store: &dyn MetaStore, cluster: u128) -> Result<Vec<(NodeId, Mark)>, ClusterError> {
    // A process writes its mark before it publishes its entry, so the entries are read first.
    let entries = nodes::list(store)?;
    let (prefix, mut marks) = (prefix(cluster), Vec::new());
    for (key, entry) in store.list(&prefix)? {
        let node = typed::node_in_key(&key, &prefix)?;
        let mark: Mark = typed::decode(&key, &entry)?;
        let mut own = entries.iter().filter(|it| (it.role(), it.node()) == (Role::Storage, node));
        if own.all(|entry| entry.incarnation().0 <= mark.incarnation) {
            marks.push((node, mark));
        }
    }
    marks.sort_by_key(|(node, _)| *node);
    Ok(marks)
}

/// Records that a process serves from an old directory. A peer has noticed that, although the mark is older
/// still. If another process has the mark by now, nothing changes.
///
/// # Errors
/// Errors of the store.
pub fn report_old(
    store: &dyn MetaStore,
    cluster: u128,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<(), ClusterError> {
    typed::change(store, &key(cluster, node), |found: Option<Mark>| match found {
        Some(mark) if mark.incarnation == incarnation.0 && mark.standing == Standing::Serving => {
            let (standing, generation) = (Standing::Old { proposed: None }, mark.generation + 1);
            Ok(Change::Write(Mark { standing, generation, ..mark }, ()))
        }
        Some(_) | None => Ok(Change::Keep(())),
    })
}

/// Makes every directory of a node old. `generation` has to be higher than any that the node has had.
pub(crate) fn leave_out(
    store: &dyn MetaStore,
    cluster: u128,
    node: NodeId,
    generation: u64,
) -> Result<(), ClusterError> {
    let mark = Mark {
        incarnation: 0,
        address: String::new(),
        flushes: false,
        standing: Standing::Old { proposed: None },
        progress: Progress::default(),
        place: 0,
        generation,
        serial: 0,
    };
    typed::put(store, &key(cluster, node), &mark)
}

/// Replaces a mark, unless it has changed since it was read.
fn replace(
    store: &dyn MetaStore,
    process: &Process,
    before: Option<&Mark>,
    after: &Mark,
) -> Result<(), ClusterError> {
    typed::change(store, &process.key(), |found: Option<Mark>| {
        if found.as_ref() == Some(after) {
            Ok(Change::Keep(()))
        } else if found.as_ref() == before {
            Ok(Change::Write(after.clone(), ()))
        } else {
            Err(ClusterError::MarkChanged { node: process.node.0 })
        }
    })
}

/// The key has the cluster, because a node may still run after its store has got another cluster.
fn key(cluster: u128, node: NodeId) -> String {
    format!("{}{node}", prefix(cluster))
}

fn prefix(cluster: u128) -> String {
    format!("marks/{cluster:032x}/")
}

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
//! - D6. The store may go back together with a directory. So [witnesses](crate::Witness) write back each mark
//!   from which the one in the store does not descend. A process in a new place gives them time for that. One
//!   that has begun even so begins anew, unless its own mark descends from the restored one.
//!
//! `marks/model.rs` tries each short sequence of writes, crashes, snapshots and twins.

mod entrant;
mod history;
mod keeper;
#[cfg(test)]
mod model;

use std::collections::BTreeMap;

use halfmoon_wire::{Incarnation, NodeId, Role, broken};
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
    /// How far the directory had got when the last process began. Releases before 0.7.0 do not say it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    began: Option<Progress>,
    /// Whether a witness has written the mark back (D6).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restored: bool,
}

impl Mark {
    /// Whether this mark is `earlier`, or may have followed it in a store that has not gone back.
    fn descends_from(&self, earlier: &Self) -> bool {
        if self.generation != earlier.generation {
            return self.generation > earlier.generation;
        }
        if (self.incarnation, self.place) == (earlier.incarnation, earlier.place) {
            return self.progress.covers(&earlier.progress);
        }
        // What a process has written itself is no proof that it has the writes of the one before.
        let began = self.began.filter(|_| !broken!(OldStartOutgrowsMark));
        self.incarnation > earlier.incarnation
            && began.unwrap_or(self.progress).covers(&earlier.progress)
    }

    /// Whether a witness that remembers this mark writes it in the place of `found` (D6).
    pub(crate) fn overrules(&self, found: Option<&Self>) -> bool {
        found.is_none_or(|found| {
            // A witness that has started after the store went back may remember the mark of an old directory.
            let gives_way = found.is_restored && !self.descends_from(found);
            !found.descends_from(self) && (!gives_way || broken!(LaterWitnessOverrules))
        })
    }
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
    let is_current = |(node, mark): &(NodeId, Mark)| {
        let mut own = entries.iter().filter(|it| (it.role(), it.node()) == (Role::Storage, *node));
        own.all(|entry| entry.incarnation().0 <= mark.incarnation)
    };
    Ok(list_all(store, cluster)?.into_iter().filter(is_current).collect())
}

/// Like [`list`], with every mark.
pub(crate) fn list_all(
    store: &dyn MetaStore,
    cluster: u128,
) -> Result<BTreeMap<NodeId, Mark>, ClusterError> {
    let (prefix, mut marks) = (prefix(cluster), BTreeMap::new());
    for (key, entry) in store.list(&prefix)? {
        marks.insert(typed::node_in_key(&key, &prefix)?, typed::decode(&key, &entry)?);
    }
    Ok(marks)
}

/// Writes a mark back that was read earlier, if the store has lost it (D6). Returns the mark in the store.
pub(crate) fn restore(
    store: &dyn MetaStore,
    cluster: u128,
    node: NodeId,
    known: &Mark,
) -> Result<Mark, ClusterError> {
    typed::change(store, &key(cluster, node), |found: Option<Mark>| match found {
        Some(found) if !known.overrules(Some(&found)) => Ok(Change::Keep(found)),
        found => {
            tracing::warn!(%node, "the metadata store has gone back: a disk mark is written again");
            // A higher serial would look like the answer of a twin.
            let serial = found.map_or(0, |found| found.serial);
            let is_asked = known.standing == Standing::Asked;
            let standing = if is_asked { Standing::Serving } else { known.standing };
            let restored = Mark { standing, serial, is_restored: true, ..known.clone() };
            Ok(Change::Write(restored.clone(), restored))
        }
    })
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
        began: None,
        is_restored: false,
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

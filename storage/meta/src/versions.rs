//! The versions that nodes speak ([`halfmoon_wire::version`]), and the release that each node runs.
//!
//! Each node writes them into a node info before it publishes its [`NodeEntry`]. The entries of nodes that
//! have last run 0.1.0 have none.
//!
//! A new cluster gets its first version before its first epoch. Engines publish themselves only after that.
//! So a node that is held at an older version writes a *hold* when it starts.

use halfmoon_wire::{Epoch, NodeId, Role, Versions};
use serde::{Deserialize, Serialize};

use crate::typed::{self, Change};
use crate::{CasError, ClusterError, ClusterInfo, MetaStore, NodeEntry, cluster, nodes};

/// The prefix of the keys of node infos. The role and the number of the node follow.
const PREFIX: &str = "versions/";

/// The key of the hold.
const HOLD_KEY: &str = "versions/hold";

/// The version of a node without a node info, and of a cluster whose record names none. That includes a new
/// one.
pub(crate) const FIRST: u16 = 3;

/// The program that a node runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Program {
    /// The versions that the node speaks.
    pub versions: Versions,
    /// The release of Halfmoon. `None` if the release is too old to write a node info.
    pub release: Option<String>,
    /// The [machine](crate::machine) on which the program runs. Releases before 0.3.0 do not say.
    pub machine: Option<String>,
}

/// The node info of a node. Fields that a reader does not know are ignored, so later releases may add some.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct VersionInfo {
    /// The incarnation and the process that the node info is about. If the published entry belongs to another
    /// incarnation or process, the node info does not count.
    incarnation: u64,
    pid: u32,
    oldest: u16,
    newest: u16,
    release: String,
    #[serde(default)]
    machine: Option<String>,
}

/// The newest version with which a new cluster may begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Hold {
    newest: u16,
}

impl VersionInfo {
    fn is_about(&self, entry: &NodeEntry) -> bool {
        (self.incarnation, self.pid) == (entry.incarnation().0, entry.pid)
    }

    fn program(self) -> Program {
        let later = u8::try_from(self.newest.saturating_sub(self.oldest)).unwrap_or(u8::MAX);
        let versions = Versions::from(self.oldest, later);
        Program { versions, release: Some(self.release), machine: self.machine }
    }
}

/// Writes the node info of a node that is about to publish `entry`.
///
/// # Errors
/// Errors of the store.
pub fn publish(
    store: &dyn MetaStore,
    entry: &NodeEntry,
    versions: Versions,
) -> Result<(), ClusterError> {
    let info = VersionInfo {
        incarnation: entry.incarnation().0,
        pid: entry.pid,
        oldest: versions.oldest(),
        newest: versions.newest(),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        machine: Some(crate::machine::describe()),
    };
    typed::change(store, &key(entry.role(), entry.node()), |_: Option<VersionInfo>| {
        Ok(Change::Write(info.clone(), ()))
    })
}

/// Publishes the node info and the entry of a running node again, if the store has gone back to a time before
/// them.
///
/// # Errors
/// Errors of the store.
pub fn keep_published(
    store: &dyn MetaStore,
    entry: &NodeEntry,
    versions: Versions,
) -> Result<(), ClusterError> {
    let found = nodes::find(store, entry.role(), entry.node())?;
    if found.is_some_and(|found| found.incarnation() >= entry.incarnation()) {
        return Ok(());
    }
    publish(store, entry, versions)?;
    nodes::publish(store, entry)
}

/// Deletes the node info of a node whose entry is gone.
pub(crate) fn withdraw(store: &dyn MetaStore, entry: &NodeEntry) -> Result<(), ClusterError> {
    let key = key(entry.role(), entry.node());
    let Some(found) = store.get(&key)? else { return Ok(()) };
    if !typed::decode::<VersionInfo>(&key, &found)?.is_about(entry) {
        return Ok(());
    }
    match store.delete(&key, found.revision) {
        Ok(()) | Err(CasError::Conflict { .. }) => Ok(()),
        Err(CasError::Failed(error)) => Err(error.into()),
        Err(CasError::Unknown { source }) => Err(ClusterError::Unknown(source)),
    }
}

/// Lists all published nodes with their programs, by role and then by number.
///
/// # Errors
/// Errors of the store, or a damaged entry.
pub fn list(store: &dyn MetaStore) -> Result<Vec<(NodeEntry, Program)>, ClusterError> {
    let infos = store.list(PREFIX)?;
    let mut programs = Vec::new();
    for entry in nodes::list(store)? {
        let key = key(entry.role(), entry.node());
        let info = match infos.iter().find(|(found, _)| *found == key) {
            Some((key, info)) => Some(typed::decode::<VersionInfo>(key, info)?),
            None => None,
        };
        let program = match info {
            Some(info) if info.is_about(&entry) => info.program(),
            Some(_) | None => {
                Program { versions: Versions::from(FIRST, 0), release: None, machine: None }
            }
        };
        programs.push((entry, program));
    }
    Ok(programs)
}

/// Returns the newest version that all nodes speak. If a storage node that the cluster needs is not
/// published, this is the version that the cluster uses now.
///
/// # Errors
/// Those of [`list`].
pub fn spoken_by_all(store: &dyn MetaStore, info: &ClusterInfo) -> Result<u16, ClusterError> {
    let all = list(store)?;
    let is_published = |node: NodeId| {
        all.iter().any(|(entry, _)| (entry.role(), entry.node()) == (Role::Storage, node))
    };
    if !info.needed().all(is_published) {
        return Ok(info.lane_version);
    }
    let common = all.iter().map(|(_, program)| program.versions.newest()).min();
    Ok(common.unwrap_or(info.lane_version))
}

/// Keeps a new cluster from beginning with a version after `newest`.
///
/// # Errors
/// Errors of the store.
pub fn hold_new_cluster(store: &dyn MetaStore, newest: u16) -> Result<(), ClusterError> {
    typed::change(store, HOLD_KEY, |known: Option<Hold>| match known {
        Some(known) if known.newest <= newest => Ok(Change::Keep(())),
        Some(_) | None => Ok(Change::Write(Hold { newest }, ())),
    })
}

/// Gives a new cluster its first version: the newest one up to `newest` that all known nodes speak. Does
/// nothing if the cluster has had an epoch.
///
/// # Errors
/// Those of [`list`].
pub fn choose_first(store: &dyn MetaStore, newest: u16) -> Result<(), ClusterError> {
    let held = typed::read::<Hold>(store, HOLD_KEY)?.map(|hold| hold.newest);
    let published = list(store)?.into_iter().map(|(_, program)| program.versions.newest());
    let version = published.chain(held).fold(newest, u16::min).max(Versions::OURS.oldest());

    match cluster::raise_version(store, Epoch(0), version) {
        Ok(_) | Err(ClusterError::EpochTaken { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

fn key(role: Role, node: NodeId) -> String {
    format!("{PREFIX}{}-{node}", role.name())
}

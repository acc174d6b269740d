//! The errors of this package.
//!
//! - [`MetaError`]: a read has failed, or a change was not made.
//! - [`CasError`]: a change was not made, or its outcome is unknown.
//! - [`ClusterError`]: an operation on a typed value has failed.

use std::io;
use std::path::PathBuf;

use halfmoon_wire::{NodeId, Role, Versions};

use crate::store::{ENTRIES_MAX, Entry, KEY_MAX_BYTES, VALUE_MAX_BYTES};

/// A read failed, or a change was not made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetaError {
    /// The operating system refused an operation on a file.
    #[error("metadata store: cannot {what} {}: {source}", path.display())]
    Io {
        /// The operation, as a verb.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another process has held the lock of the store for too long. It may be stopped, or its disk may hang.
    #[error(
        "metadata store: {} has been held by another process for {waited_ms} ms; look for a \
         stopped process with this file open",
        path.display()
    )]
    Busy {
        /// The lock file.
        path: PathBuf,
        /// How long this call has waited.
        waited_ms: u64,
    },
    /// The directory holds no metadata store.
    #[error("there is no metadata store in {}", path.display())]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// The process was asked to end, and stopped waiting for the store.
    #[error("metadata store: it had not answered when this process was asked to end")]
    ShuttingDown,
    /// The address names no metadata store.
    #[error(
        "{address:?} is not the address of a metadata store: {why}; give a directory, or \
             etcd://HOST:PORT[,HOST:PORT…][/PREFIX], with etcds:// for TLS"
    )]
    BadAddress {
        /// What was given, without the user part. That part may have a password.
        address: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// etcd did not answer, or refused.
    #[error("metadata store: etcd at {endpoint} does not answer: {why}")]
    Etcd {
        /// The member that was asked last.
        endpoint: String,
        /// The reason that etcd or the system gave.
        why: String,
    },
    /// The stored data is damaged, or was not written by Halfmoon. It is left as it is.
    #[error(
        "metadata store: {place} is not usable: {why}; restore it from a backup, or remove the \
         whole data directory if the cluster is to start empty"
    )]
    Corrupt {
        /// The file, or the key.
        place: String,
        /// What is wrong with it.
        why: String,
    },
    /// The cluster uses a version that this release does not speak.
    #[error(
        "the nodes of the cluster use lane version {active}, and this release of Halfmoon ({release}) speaks \
         {ours}: install the release of the cluster's nodes",
        ours = Versions::OURS,
        release = env!("CARGO_PKG_VERSION")
    )]
    ReleaseTooOld {
        /// The active version.
        active: u16,
    },
    /// The key is empty, too long, or has characters other than printable ASCII without spaces.
    #[error("metadata store: {key:?} is not a key: 1 to {KEY_MAX_BYTES} graphic ASCII characters")]
    BadKey {
        /// The key, cut to the longest length of a key.
        key: String,
    },
    /// The value is above the limit.
    #[error("metadata store: value of {key:?} has {bytes} bytes; at most {VALUE_MAX_BYTES}")]
    ValueTooLarge {
        /// The key.
        key: String,
        /// The size of the value.
        bytes: usize,
    },
    /// The store has as many keys as it may have.
    #[error("metadata store: full, it holds {ENTRIES_MAX} keys")]
    Full,
}

impl MetaError {
    /// Whether the store has not answered, so that the same request may succeed later.
    #[must_use]
    pub const fn is_unanswered(&self) -> bool {
        matches!(self, Self::Etcd { .. } | Self::Busy { .. } | Self::Io { .. })
    }
}

/// A change did not take place, or its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum CasError {
    /// The key has another value or none. Nothing was changed.
    #[error("metadata store: another process has changed this key")]
    Conflict {
        /// The current value.
        current: Option<Entry>,
    },
    /// The change may or may not have taken effect. Read the key again to find out.
    #[error("metadata store: it is not known whether the change took effect: {source}")]
    Unknown {
        /// The error that hides the outcome.
        source: MetaError,
    },
    /// Nothing was changed.
    #[error(transparent)]
    Failed(#[from] MetaError),
}

/// An operation on the records of the cluster failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The store holds no cluster yet.
    #[error("the metadata store holds no cluster. Was one ever started with this data directory?")]
    NoCluster,
    /// The store holds another cluster already.
    #[error("the metadata store already holds cluster {found:032x}")]
    Exists {
        /// The id of that cluster.
        found: u128,
    },
    /// The list of members is not valid.
    #[error("{given} members given: a log is held by 1 to {max} different nodes")]
    BadMembers {
        /// How many different nodes were given.
        given: usize,
        /// How many there may be.
        max: usize,
    },
    /// The number of members would change by more than one, or together with a replacement.
    #[error("{to} members given, and there are {from}: add or remove one member at a time")]
    SizeChanged {
        /// How many there are.
        from: usize,
        /// How many were given.
        to: usize,
    },
    /// The number of members would change while members copy or refill the state.
    #[error(
        "the number of members cannot change while members copy or refill the state; `halfmoon node list` \
         shows them"
    )]
    Unsettled,
    /// The cluster uses a version that this release no longer speaks, and one of its nodes runs.
    #[error(
        "the cluster uses lane version {active}, and its {role} {node} still runs. This release speaks \
         {ours}, so it cannot join node by node: stop all nodes, and start them with this release \
         (with Ansible: upgrade.yml -e upgrade_full_stop=true)",
        ours = Versions::OURS,
        role = role.name()
    )]
    NeedsFullStop {
        /// The active version.
        active: u16,
        /// The role of the node that runs.
        role: Role,
        /// Its number.
        node: NodeId,
    },
    /// Too many changes of members wait for a sequencer to put them into effect.
    #[error("{pending} changes of members are not in effect yet; start a sequencer first")]
    TooManyPending {
        /// How many wait.
        pending: usize,
    },
    /// Too few members with all of the state would stay.
    #[error(
        "{kept} members that hold all of the state would stay, and {needed} must: replace one \
         member at a time, and wait until it has copied the state"
    )]
    WouldLoseState {
        /// How many would stay.
        kept: usize,
        /// How many must stay.
        needed: usize,
    },
    /// Too few members of an earlier set would stay. Until the change from that set is in effect, a sequencer
    /// that takes over needs a quorum of the set to recover the log.
    #[error(
        "an earlier change of members is not in effect yet. This change would keep only {kept} of the \
         earlier members, but {needed} are needed to recover the log. Wait until `halfmoon node list` shows \
         no node as leaving"
    )]
    WouldLoseLog {
        /// How many would stay.
        kept: usize,
        /// How many must stay.
        needed: usize,
    },
    /// The node to be replaced is not a member.
    #[error("storage node {node} is not a member: the members are {}", numbers(members))]
    NotMember {
        /// The node.
        node: u32,
        /// The members.
        members: Vec<u32>,
    },
    /// The node to be added is a member already.
    #[error("storage node {node} is a member already; name a node that is not")]
    IsMember {
        /// The node.
        node: u32,
    },
    /// A node that is to be added has stored something before.
    #[error("storage node {node} has been a member before: give the new member a new number")]
    WasMember {
        /// The node.
        node: u32,
    },
    /// A storage node has another directory than the one that it has served from.
    #[error(
        "storage node {node} has served from another data directory than this one, and other \
         nodes count on what it held. Bring that directory back, or replace the node by a new one"
    )]
    DiskReplaced {
        /// The node.
        node: u32,
    },
    /// A storage node has already got its directory from the backup.
    #[error(
        "storage node {node} has got its data from the backup before, and others may count on what it has \
         written since. Bring its directory back, or replace the node by a new one"
    )]
    RestoredBefore {
        /// The node.
        node: u32,
    },
    /// The member set is not in use any more, because a later one is in effect.
    #[error("member set {version} is no longer one of the cluster's; {current} is")]
    MembersSuperseded {
        /// The version that was given.
        version: u64,
        /// The latest version.
        current: u64,
    },
    /// Another sequencer has taken an epoch in the meantime.
    #[error("sequencer {by} has taken epoch {epoch}")]
    EpochTaken {
        /// The last epoch.
        epoch: u64,
        /// The sequencer that took it.
        by: u32,
    },
    /// A later incarnation of this node has published itself.
    #[error("{key} belongs to incarnation {current}, which is later than {own}")]
    NodeSuperseded {
        /// The key of the node's entry.
        key: String,
        /// The published incarnation.
        current: u64,
        /// The caller's incarnation.
        own: u64,
    },
    /// Another process of a sequencer runs.
    #[error(
        "sequencer {node} also runs at {address}; every node of a cluster needs a number of its own"
    )]
    Twin {
        /// The number of the node.
        node: u32,
        /// The address of the other process.
        address: std::net::SocketAddr,
    },
    /// A new cluster goes on in the place of this one.
    #[error(
        "this cluster has ended: `halfmoon recover --accept-loss` has founded a new one in its place"
    )]
    Ended,
    /// Another process of a storage node has changed the node's disk mark.
    #[error(
        "another process of storage node {node} has run while this one started; start it again"
    )]
    MarkChanged {
        /// The node.
        node: u32,
    },
    /// Other processes kept changing the same key.
    #[error("gave up on {key} after {attempts} attempts: others keep changing it")]
    Contended {
        /// The key.
        key: String,
        /// How often it was tried.
        attempts: u32,
    },
    /// The store failed. If the operation was a change, nothing was changed.
    #[error(transparent)]
    Store(#[from] MetaError),
    /// The change may or may not have taken effect.
    #[error("it is not known whether the change took effect: {0}")]
    Unknown(#[source] MetaError),
}

impl ClusterError {
    /// Logs this error, together with its `consequence`. If the store has not answered, the line has the
    /// level `debug`. The node reports such an outage once, so the failed requests need not report it again.
    pub fn log(&self, consequence: &str) {
        if let Self::Store(error) | Self::Unknown(error) = self
            && (error.is_unanswered() || matches!(error, MetaError::ShuttingDown))
        {
            tracing::debug!(error = %self, "{consequence}");
        } else {
            tracing::warn!(error = %self, "{consequence}");
        }
    }
}

fn numbers(nodes: &[u32]) -> String {
    nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

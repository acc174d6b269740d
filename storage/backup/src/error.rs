//! The errors of this package.

use halfmoon_meta::ClusterError;
use halfmoon_reactor::ReactorError;
use halfmoon_storage::{NodeError, PageError};

/// Why a backup cannot be made, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The address is neither a directory nor a bucket.
    #[error("{address} is not a place for backups: name a directory, or s3://BUCKET/PREFIX")]
    Address {
        /// The address.
        address: String,
    },
    /// The place for backups cannot be read or written.
    #[error("cannot {action} {place}: {why}")]
    Target {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        place: String,
        /// What the system or the server said.
        why: String,
    },
    /// The user may not read or write the place for backups.
    #[error("cannot {action} {place}: {why}")]
    Forbidden {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        place: String,
        /// What the system or the server said.
        why: String,
    },
    /// The store of a bucket was away for too long.
    #[error("cannot {action} {place}: {why}")]
    Unreachable {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        place: String,
        /// The last failure.
        why: String,
    },
    /// The manifest of a backup cannot be read, and that backup may be the newest one.
    #[error("{why}; this may be the newest backup, so name the one that you want")]
    Undecided {
        /// Why the manifest cannot be read.
        why: String,
    },
    /// The backups in one place are not all of the same cluster.
    #[error(
        "{place} holds backups of several clusters, so name the one to restore; the newest of each are \
         {newest}"
    )]
    SeveralClusters {
        /// The place.
        place: String,
        /// The newest backup of each cluster.
        newest: String,
    },
    /// The directory of a backup has a newer backup in it.
    #[error("{place} is a backup, and holds the newer one {newer}; name that one, or move it away")]
    Nested {
        /// The outer backup.
        place: String,
        /// The inner backup.
        newer: String,
    },
    /// There is no complete backup.
    #[error("{place} holds no whole backup")]
    NoBackup {
        /// Where the backup was expected.
        place: String,
    },
    /// A file of the backup differs from what was written.
    #[error("{place} is damaged: {why}")]
    Damaged {
        /// The file.
        place: String,
        /// What was found.
        why: String,
    },
    /// A later release has written the backup.
    #[error("{place} has format {format}, which is from a later release; use that release")]
    LaterFormat {
        /// The file.
        place: String,
        /// The format.
        format: u32,
    },
    /// Too few storage nodes answer with a usable snapshot of their state.
    #[error("too few storage nodes give their state: {why}")]
    TooFewSnapshots {
        /// What the storage nodes said.
        why: String,
    },
    /// Storage nodes went away during the backup.
    #[error(
        "the backup is incomplete, as storage nodes have gone or stopped answering; make it again"
    )]
    NodesGone,
    /// The log was trimmed faster than it was read.
    #[error(
        "the log was trimmed faster than it was read; make the backup again when there is less load"
    )]
    Trimmed,
    /// The members changed while the backup began.
    #[error("the members of the cluster keep changing; make the backup again afterwards")]
    MembersChanged,
    /// No storage node has sent an intact copy of a record.
    #[error(
        "no storage node has sent record {position} of the log intact; check their disks with \
         `halfmoon verify`"
    )]
    DamagedRecord {
        /// The position of the record.
        position: u64,
    },
    /// A part of the state is damaged on one storage node, and the others cannot stand in for it.
    #[error(
        "{what} does not read back on a storage node, and no other one is known to have the same; make the \
         backup again when all members are up and `halfmoon status` names no damage"
    )]
    DamagedState {
        /// The damaged part.
        what: String,
    },
    /// A storage node sent an invalid page of its state.
    #[error("a storage node sent something that is not understood: {0}")]
    Page(#[from] PageError),
    /// A directory was given for a node that is not a member of the new cluster.
    #[error("storage node {node} is not among the members of the new cluster: {members}")]
    NotAMember {
        /// The node.
        node: u32,
        /// The members.
        members: String,
    },
    /// The metadata store refused, or failed.
    #[error(transparent)]
    Meta(#[from] ClusterError),
    /// The directory of a storage node cannot be created.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The reactor failed, so the storage nodes cannot be reached.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
}

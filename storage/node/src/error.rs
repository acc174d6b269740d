//! The errors that stop a storage node. After a full disk or a loss of state, the node starts again by
//! itself.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use halfmoon_log::{CorruptError, SegmentId};
use halfmoon_meta::{ClusterError, MetaError};
use halfmoon_reactor::ReactorError;
use halfmoon_transport::ListenError;
use halfmoon_wire::{NodeId, SeqNum, broken};
use rustix::fs::StatVfs;
use rustix::io::Errno;

use crate::limits::{INODES_LEAST, ROOM_LEAST_BYTES};

/// Why a storage node does not start, or has stopped by itself. Unless the error says so, nothing
/// acknowledged is lost.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(
        "cannot {action} {}: {source}; the storage node needs a data directory that it may write to",
        path.display()
    )]
    Directory {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The disk has no room for what the node has to write.
    #[error(
        "the disk is full: {} cannot be written. Nothing acknowledged is lost; make room, and the node \
         goes on by itself",
        path.display()
    )]
    Full {
        /// The file that cannot be written, or its directory.
        path: PathBuf,
    },
    /// An earlier process has left a write under way, and it does not end.
    #[error(
        "a write to {} that an earlier process began has not finished; check the disk",
        path.display()
    )]
    StillWritten {
        /// The file.
        path: PathBuf,
    },
    /// Another process runs on this directory.
    #[error("{} is in use by another storage node; give each node its own data directory",
        path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another node or cluster.
    #[error("{} belongs to {found}, and this is {expected}; start the node with its own directory. If the \
         metadata store has lost that cluster, run `halfmoon recover`",
        path.display())]
    Identity {
        /// The identity file.
        path: PathBuf,
        /// The node and cluster in the directory.
        found: String,
        /// This node and its cluster.
        expected: String,
    },
    /// The directory is empty, but the node has stored something before.
    #[error(
        "{} is empty, but storage node {node} has held data before, which the cluster counts on. \
         If that disk is lost, the node cannot come back: start one under a new number, on an empty \
         directory, and run `halfmoon node replace {node} NEW` with that number",
        path.display()
    )]
    DiskLost {
        /// The directory.
        path: PathBuf,
        /// The node.
        node: NodeId,
    },
    /// The node was a member once, and was replaced.
    #[error(
        "storage node {node} is no longer a member of the cluster: it was replaced, and its data \
         is not needed. To add a node, start it under a new number with an empty data directory"
    )]
    NoLongerMember {
        /// The node.
        node: NodeId,
    },
    /// The directory is older than other nodes have seen it.
    #[error(
        "{} is older than the cluster has seen it, as after the restore of a snapshot. The node rebuilds \
         it once the other members run. If they are lost or old, too, run `halfmoon recover`",
        path.display()
    )]
    OldDisk {
        /// The directory.
        path: PathBuf,
    },
    /// Another process runs with this node's number, on a copy of the directory.
    #[error(
        "storage node {node} also runs at {address}, on a copy of this directory. That one goes on, and \
         this one ends; do not start it again"
    )]
    Twin {
        /// The node.
        node: NodeId,
        /// The address of the other process.
        address: String,
    },
    /// The log of the cluster lacks records that this node knows to be committed.
    #[error(
        "{0}: other members have lost acknowledged records, and this node may have their last copy. It keeps \
         them, and ends. Do not delete its directory; `halfmoon recover` can go on from it"
    )]
    Ahead(halfmoon_log::StreamError),
    /// The metadata store has no cluster, but the directory belongs to one.
    #[error(
        "the metadata store holds no cluster, but {} has the data of one. If the store was lost, run \
         `halfmoon recover`, and not `halfmoon found`",
        path.display()
    )]
    StoreEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// The metadata store has got another cluster while the node ran.
    #[error(
        "the metadata store has another cluster now, as after `halfmoon recover`; start the node again"
    )]
    Recovered,
    /// A new cluster goes on from the directory of another node.
    #[error(
        "`halfmoon recover` has gone on without storage node {node}, so its data cannot come back. To add a \
         node, start it under a new number with an empty data directory"
    )]
    LeftOut {
        /// The node.
        node: NodeId,
    },
    /// The identity file does not parse.
    #[error(
        "{} is damaged ({what}). Restore it from a copy. If there is none, start a node under a \
         new number, on an empty directory, and run `halfmoon node replace OLD NEW` with the two \
         numbers",
        path.display()
    )]
    IdentityDamaged {
        /// The identity file.
        path: PathBuf,
        /// The reason.
        what: &'static str,
    },
    /// The directory has a format that this release does not know.
    #[error(
        "{} has format {format}, which is from a later release; run that release or a newer one",
        path.display()
    )]
    LaterFormat {
        /// The identity file.
        path: PathBuf,
        /// The format.
        format: u32,
    },
    /// A backup cannot be restored into a directory that is used for something else.
    #[error("{} has {found:?} in it; a backup is restored into an empty directory", path.display())]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// A file in the directory.
        found: std::ffi::OsString,
    },
    /// The records in a backup do not follow each other.
    #[error("the log in the backup is incomplete: {0}")]
    IncompleteLogInBackup(halfmoon_log::FollowError),
    /// The log on the disk lacks something that was flushed.
    #[error("{}: {source}", path.display())]
    Corrupt {
        /// The log's directory.
        path: PathBuf,
        /// The reason.
        source: CorruptError,
    },
    /// A flush has failed, so it is unknown which of its data is on the disk. The node stops, and reads its
    /// log back when it is started again. A failed flush is never retried, because the system may forget data
    /// that it could not write.
    #[error(
        "writing segment {} at byte {offset} failed: {source}. The node stops: what this flush held \
         was not acknowledged. Check the disk, then start the node again", segment.0
    )]
    Flush {
        /// The segment.
        segment: SegmentId,
        /// The offset in the segment.
        offset: u64,
        /// What the system said.
        source: io::Error,
    },
    /// A record that was flushed does not read back.
    #[error(
        "segment {} does not read back at byte {offset}: {what}. The node stops; start it again to \
         have its whole log checked", segment.0
    )]
    Damaged {
        /// The segment.
        segment: SegmentId,
        /// The offset in the segment.
        offset: u64,
        /// The reason.
        what: String,
    },
    /// A setting is outside its allowed range.
    #[error("{name} is {value}, and has to be {allowed}")]
    Setting {
        /// The name of the setting.
        name: &'static str,
        /// The setting's value.
        value: u64,
        /// The allowed values.
        allowed: &'static str,
    },
    /// The embedded database of the state store has failed.
    #[error("the state store in {} failed: {source}. The node stops; nothing acknowledged is lost",
        path.display())]
    Store {
        /// The database's directory.
        path: PathBuf,
        /// The database's error.
        source: fjall::Error,
    },
    /// The files of the embedded database are damaged.
    #[error(
        "the state store in {} is damaged ({what}); the node copies the state from the other members by \
         itself",
        path.display()
    )]
    StateDamaged {
        /// The database's directory.
        path: PathBuf,
        /// The damage that was found.
        what: String,
    },
    /// The files of the embedded database are damaged, and no other member has the state.
    #[error(
        "{what}. But this node is the only member: no other node has what it lost. The data in {} cannot be \
         repaired: make a new cluster, with `halfmoon restore` if there is a backup",
        path.display()
    )]
    StateGone {
        /// The database's directory.
        path: PathBuf,
        /// The damage that was found.
        what: String,
    },
    /// The embedded database has lost entries that the state log has already trimmed.
    #[error(
        "the state store lacks entries {} to {expected} of the state log, which were acknowledged; the \
         node copies the state from the other members by itself",
        found.saturating_add(1)
    )]
    StoreBehind {
        /// The last entry that the database has.
        found: u64,
        /// The last entry that it must have.
        expected: u64,
    },
    /// The log no longer has the records that the state store needs next.
    #[error(
        "the state store has the log up to position {folded}, and the log holds only what comes after \
         {start}, up to {end}; the node copies the state from the other members by itself"
    )]
    FoldLost {
        /// The position up to which the state store has the log.
        folded: SeqNum,
        /// The log begins after this position.
        start: SeqNum,
        /// The log's last position.
        end: SeqNum,
    },
    /// The state log has an entry that this release does not understand.
    #[error("entry {number} of the state log does not parse; run the release that wrote it")]
    StateLog {
        /// The entry.
        number: u64,
    },
    /// A thread could not be started, or died.
    #[error("the helper thread {name} is gone: {source}")]
    Thread {
        /// The name of the thread.
        name: &'static str,
        /// What the system said.
        source: io::Error,
    },
    /// The address cannot be listened on.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The metadata store failed.
    #[error(transparent)]
    Meta(#[from] ClusterError),
    /// The reactor failed.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
}

/// Whether the host has refused a file, a thread or memory, or has lost its way to the disk for a moment.
/// Such an error says nothing about the data. `io_uring` cancels an operation for which it gets no thread.
pub(crate) fn is_passing(error: &io::Error) -> bool {
    let of_host = [Errno::MFILE, Errno::NFILE, Errno::AGAIN, Errno::CANCELED, Errno::NOMEM];
    let of_way = [Errno::TIMEDOUT, Errno::NOLINK, Errno::BUSY];
    Errno::from_io_error(error).is_some_and(|it| of_host.contains(&it) || of_way.contains(&it))
}

impl NodeError {
    /// Returns a function that converts an error of the embedded database in `path`. A full disk becomes
    /// [`Self::Full`].
    pub(crate) fn store(path: &Path) -> impl FnOnce(fjall::Error) -> Self {
        let path = path.to_owned();
        move |source| {
            // `Poisoned` means that a thread of the database has failed without saying why.
            let is_disk_full = is_store_full(&source)
                || (matches!(source, fjall::Error::Poisoned)
                    && room(&path).is_some_and(|room| room < ROOM_LEAST_BYTES));
            if is_disk_full { Self::Full { path } } else { Self::Store { path, source } }
        }
    }

    /// Whether the node lacks some of the state, and can get it from other members.
    #[must_use]
    pub const fn is_state_lost(&self) -> bool {
        matches!(self, Self::StateDamaged { .. } | Self::StoreBehind { .. } | Self::FoldLost { .. })
    }

    /// Whether the cause may [pass](is_passing). The database does not say why its own thread has failed. If
    /// that cause lasts, it shows when the node reads its disk back.
    pub(crate) fn may_pass(&self) -> bool {
        let is_unknown = matches!(self, Self::Store { source: fjall::Error::Poisoned, .. });
        let causes = std::iter::successors(Some(self as &dyn Error), |error| (*error).source());
        causes.filter_map(|it| it.downcast_ref()).any(is_passing)
            || is_unknown && !broken!(UnknownCauseEndsNode)
    }

    /// Whether the cause is a full disk: the node's own, or that of a metadata store in a directory.
    pub(crate) fn is_disk_full(&self) -> bool {
        if let Self::Flush { source, .. }
        | Self::Meta(
            ClusterError::Store(MetaError::Io { source, .. })
            | ClusterError::Unknown(MetaError::Io { source, .. }),
        ) = self
        {
            return is_full(source);
        }
        matches!(self, Self::Full { .. })
    }

    /// Returns a function that converts the error of an `action` on a file or directory. A full disk becomes
    /// [`Self::Full`].
    pub(crate) fn directory(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| {
            if is_full(&source) {
                Self::Full { path }
            } else {
                Self::Directory { action, path, source }
            }
        }
    }
}

/// Whether the error means that there is no room.
fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Whether the embedded database says that there is no room.
pub(crate) fn is_store_full(error: &fjall::Error) -> bool {
    use fjall::Error::{Io, Storage};
    matches!(error, Io(error) | Storage(fjall::LsmError::Io(error)) if is_full(error))
}

/// How many bytes the node can still write to the file system of `path`. `None` if the system does not say.
pub(crate) fn room(path: &Path) -> Option<u64> {
    room_of(&rustix::fs::statvfs(path).ok()?)
}

/// The same for a file system. Free bytes are of no use without inodes.
#[must_use]
pub fn room_of(disk: &StatVfs) -> Option<u64> {
    if lacks_inodes(disk) { Some(0) } else { disk.f_bavail.checked_mul(disk.f_frsize) }
}

/// Whether a file system has too few free inodes for a node. Some have no limit.
#[must_use]
pub const fn lacks_inodes(disk: &StatVfs) -> bool {
    disk.f_files > 0 && disk.f_favail < INODES_LEAST
}

//! What a storage node gets from the program that runs it (its *host*), besides an endpoint: a disk, a helper
//! for slow work, and an embedded database. On a real machine, these are a reactor, threads and files
//! ([`crate::Role::open`]). The simulator brings its own ([`crate::Role::from_parts`]).

use std::net::SocketAddr;

use halfmoon_log::{Batch, BatchKind, Log, SegmentId};
use halfmoon_wire::{Epoch, NodeId};

use crate::NodeError;
use crate::disk::Disk;
use crate::state::{KeyValue, Put, PutAssembler};

/// One of the two logs of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LogKind {
    /// The log of the cluster.
    Log,
    /// The log of this node's state store.
    StateLog,
}

/// How a new file for a segment gets its room.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fill {
    /// It is filled with zeros. Later flushes are quick, because they change nothing in the file system.
    Zeros,
    /// The room is only reserved. Large values keep their segments, so zeros would double what is written.
    Reserved,
}

/// A segment that is ready to be written.
#[derive(Clone, Debug)]
pub struct Segment<F> {
    /// The number of the segment.
    pub id: SegmentId,
    /// The file of the segment.
    pub file: F,
    /// Whether the file bypasses the page cache.
    pub direct: bool,
}

/// A log that was read back, with its files.
#[derive(Debug)]
pub struct OpenedLog<F> {
    /// The log.
    pub log: Log,
    /// The segments of the log, including the one for the next write.
    pub segments: Vec<Segment<F>>,
}

/// Everything that a node is built from, including the contents of its logs.
pub struct NodeParts<D: Disk> {
    /// Reads and writes segments.
    pub disk: D,
    /// Prepares segments, and looks up peers.
    pub helper: Box<dyn Helper<D::File>>,
    /// The embedded database of the state store.
    pub database: Box<dyn KeyValue>,
    /// The log.
    pub log: OpenedLog<D::File>,
    /// The state log.
    pub state_log: OpenedLog<D::File>,
    /// The writes in the state log. The database may lack them.
    pub puts: Vec<Put>,
    /// Whether the directory says that the node has all of the state.
    pub has_all_state: bool,
    /// Set if the node once had all of the state, and has lost some of it.
    pub lost_state: Option<LostState>,
}

/// What is left of a damaged state store.
pub struct LostState {
    /// The old embedded database, if anything in it can still be read.
    pub old_database: Option<Box<dyn KeyValue>>,
}

/// The room on a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DiskRoom {
    /// The size of the disk.
    pub total_bytes: u64,
    /// The bytes that the node can still write.
    pub free_bytes: u64,
    /// The bytes of files that the node can delete at once.
    pub held_bytes: u64,
    /// For each [`LogKind`], the bytes of the file that is there for its next segment.
    pub pooled_bytes: [u64; 2],
}

/// Does slow work that no append waits for. All calls except [`Helper::record_logs`] return at once, and
/// [`Helper::next`] returns the results.
pub trait Helper<F> {
    /// Prepares a segment for writing.
    fn prepare(&mut self, log: LogKind, id: SegmentId, fill: Fill) -> Result<(), NodeError>;

    /// Says how many bytes of the log's next segment should be ready by now. The helper may take its time
    /// while it is ahead of that. This is called before [`Helper::prepare`], and until the segment is there.
    ///
    /// The default implementation does nothing. It is for helpers that never pause.
    fn set_due(&mut self, _log: LogKind, _ready_bytes: u64) {}

    /// Recycles the file of a segment that the log has dropped.
    fn recycle(&mut self, log: LogKind, id: SegmentId) -> Result<(), NodeError>;

    /// The room on the disk a moment ago. `None` if the helper does not know.
    fn room(&self) -> Option<DiskRoom> {
        None
    }

    /// Says whether the node lacks room. Then the helper frees [what it holds](DiskRoom::held_bytes).
    fn set_short(&mut self, _is_short: bool) -> Result<(), NodeError> {
        Ok(())
    }

    /// Looks up the address of a peer.
    fn find(&mut self, node: NodeId) -> Result<(), NodeError>;

    /// Returns the next result.
    fn next(&mut self) -> Option<HelperEvent<F>>;

    /// Gives up the embedded database, because part of the state does not read back. After its next start,
    /// the node copies the state from other members. If too few of them have all of it now, nothing is given
    /// up. The result is [`HelperEvent::StateGivenUp`].
    ///
    /// The default implementation does nothing. It is for databases that never lose data.
    fn give_up_state(&mut self) -> Result<(), NodeError> {
        Ok(())
    }

    /// Removes the store that was set aside. It must be closed. The default is for disks on which such a
    /// store takes no room.
    fn remove_old_store(&mut self) -> Result<(), NodeError> {
        Ok(())
    }

    /// Notes in the node's directory that the log and the state log have their first batches on disk. This
    /// call blocks until the note is durable. From then on, a missing log counts as lost data.
    fn record_logs(&mut self) -> Result<(), NodeError>;

    /// Notes durably that the node has all of the state: in its directory first, and then in the metadata
    /// store. If it is called again, it does what is still to be done. The result is
    /// [`HelperEvent::StateRecorded`].
    fn record_all_state(&mut self) -> Result<(), NodeError>;

    /// Notes in the metadata store that the node has ended a refill which began in this epoch. If that fails,
    /// the result is [`HelperEvent::RefillUnrecorded`].
    fn record_refill(&mut self, began_in: Epoch) -> Result<(), NodeError>;
}

/// A result of a [`Helper`].
#[derive(Debug)]
pub enum HelperEvent<F> {
    /// A segment of this log is prepared.
    Prepared(LogKind, Segment<F>),
    /// There is no room for a segment of this log. The node may ask again.
    NoRoom(LogKind, NodeError),
    /// A peer was looked up.
    PeerAddress {
        /// The peer.
        node: NodeId,
        /// The node's address, or `None` if it has published none.
        address: Option<SocketAddr>,
    },
    /// The directory says that the node has all of the state.
    StateRecorded {
        /// Whether the metadata store says so, too.
        in_metadata_store: bool,
    },
    /// The answer to [`Helper::give_up_state`].
    StateGivenUp {
        /// Whether the database is given up. Then the node has to restart.
        is_given_up: bool,
    },
    /// The metadata store may not know of the last refill.
    RefillUnrecorded,
    /// Something has failed, and the node has to stop.
    Failed(NodeError),
}

/// Collects the writes in a state log while its batches are read back in order.
#[derive(Debug, Default)]
pub struct PutReader {
    assembler: PutAssembler,
    puts: Vec<Put>,
    /// If a batch does not parse, the number of its first entry.
    damaged: Option<u64>,
}

impl PutReader {
    /// Reads the next batch.
    pub fn take(&mut self, batch: &Batch<'_>) {
        if batch.info.kind == BatchKind::Trim {
            self.puts.retain(|put| put.last_entry > batch.info.last.0);
            return;
        }
        if batch.info.kind == BatchKind::Records
            && self.assembler.add(batch.info.first.0, batch.body, &mut self.puts).is_none()
        {
            self.damaged = Some(batch.info.first.0);
        }
    }

    /// Returns the writes that are not trimmed.
    ///
    /// # Errors
    /// [`NodeError::StateLog`] if an entry does not parse.
    pub fn finish(self) -> Result<Vec<Put>, NodeError> {
        match self.damaged {
            Some(number) => Err(NodeError::StateLog { number }),
            None => Ok(self.puts),
        }
    }
}

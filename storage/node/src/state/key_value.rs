//! The interface between the state store and its embedded database. Tests and the simulator replace the
//! database.

use std::sync::Arc;
use std::time::Instant;

use halfmoon_fold::{Key, Task, TaskResult};
use halfmoon_log::SegmentId;
use halfmoon_wire::SeqNum;

use crate::NodeError;
use crate::state::entry::Put;
use crate::state::hole::Hole;
use crate::state::scan::{Page, Pair};
use crate::state::selection::Selection;

/// How much of a node's two logs the database has.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Synced {
    /// The last entry of the state log.
    pub entries: u64,
    /// The position up to which the log is folded.
    pub folded: SeqNum,
}

/// How large a database was a moment ago.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StoreSize {
    /// The bytes of its files, without journals.
    pub bytes: u64,
    /// The most written buffers of a keyspace that wait for a merge.
    pub unmerged_buffers: u64,
    /// The bytes of writes that are not in those files yet.
    pub buffered_bytes: u64,
    /// The bytes of its journals.
    pub journal_bytes: u64,
    /// The bytes that its largest merge may write.
    pub merge_bytes: u64,
    /// The bytes that the merges under way may write.
    pub claimed_bytes: u64,
}

/// An embedded database with keys and values. Each call returns at once, and [`KeyValue::next`] returns the
/// results. The results of reads have the id that was passed in.
///
/// Writes and tasks end in their order. Reads overlap with them and with each other, and end in any order. A
/// read finds every change whose event was returned before the read began, and perhaps later ones.
pub trait KeyValue {
    /// How much was durable when the database was opened. The database may also have some later writes.
    fn synced(&self) -> Synced;

    /// The size of the database, for operators. The default is for databases without files.
    fn size(&self) -> StoreSize {
        StoreSize::default()
    }

    /// Tells the database how many bytes the node wants to keep free, and whether it lacks them. Then the
    /// database frees deleted values sooner.
    fn set_margin(&mut self, _bytes: u64, _is_short: bool) {}

    /// The *bookmark* that the database had when it was opened: a few bytes that say how far it was filled.
    /// They are empty if there is none.
    fn bookmark(&self) -> Vec<u8>;

    /// Replaces the bookmark, before later writes. This has no event. The bookmark may survive a crash
    /// without earlier writes that were not persisted. But no later write survives without an empty bookmark.
    fn set_bookmark(&mut self, bookmark: Vec<u8>);

    /// Applies writes, which are in the order of the state log. If several have the same key, the one that
    /// [`Put::beats`] the others takes effect.
    fn apply(&mut self, puts: Vec<Put>);

    /// Does a task of garbage collection, after the writes that were passed in before.
    fn run_task(&mut self, task: Task);

    /// Makes everything durable that was passed in before. `last_entry` is the last entry of the state log
    /// among it.
    fn persist(&mut self, last_entry: u64);

    /// Offers a segment that the state log has dropped. A database that leaves values in their
    /// [extents](Put::extents) takes every segment, and recycles it later. Returns whether it has.
    fn keep_segment(&mut self, _id: SegmentId) -> bool {
        false
    }

    /// Lets a database that was set aside give its segments up. Its large values become holes. Returns
    /// whether some segments are still to be freed.
    fn release_segments(&mut self) -> bool {
        false
    }

    /// The first key after this one whose value was found damaged, and can be mended. The default is for
    /// databases that never lose a value.
    fn next_damaged(&self, _after: &[u8]) -> Option<Key> {
        None
    }

    /// Offers what another member has under such a key. The database takes the value only if it is exactly
    /// the one that was damaged. So this changes no contents.
    fn mend(&mut self, _offered: Pair) {}

    /// Reads the value of a key.
    fn read(&mut self, id: u64, key: Arc<[u8]>);

    /// Reads the short values of keys, one after the other, until they have [`SCAN_PAGE_BYTES`] together.
    ///
    /// [`SCAN_PAGE_BYTES`]: halfmoon_wire::limits::SCAN_PAGE_BYTES
    fn read_many(&mut self, id: u64, keys: Arc<[Key]>);

    /// Reads a binary from an offset on.
    fn read_binary(&mut self, id: u64, hash: [u8; 32], offset: u64);

    /// Reads the first page of the contents after a key.
    fn scan(&mut self, id: u64, after: Arc<[u8]>);

    /// Reads the first page of a selection ([`Selection::page`]).
    fn select(&mut self, id: u64, selection: Selection);

    /// Keeps a snapshot: the contents as they are after the writes that were passed in before. It replaces an
    /// earlier snapshot.
    fn keep_snapshot(&mut self);

    /// Drops the snapshot.
    fn drop_snapshot(&mut self);

    /// Reads the first page of the snapshot after a key. If an earlier request began more than two pages
    /// further on, the page may be empty, and is then not the last one.
    fn scan_snapshot(&mut self, id: u64, after: Arc<[u8]>);

    /// Returns the next event.
    fn next(&mut self) -> Option<KeyValueEvent>;

    /// Uses the time until the deadline to make the next start quick. The database does nothing afterwards.
    fn close(&mut self, _deadline: Instant) {}
}

/// An event of a [`KeyValue`].
#[derive(Debug)]
pub enum KeyValueEvent {
    /// All writes of one [`KeyValue::apply`] are visible to reads.
    Applied,
    /// A task of garbage collection is done, and its changes are visible to reads.
    TaskDone {
        /// What the task has returned.
        result: TaskResult,
        /// The keys that it has changed.
        changed: Vec<Key>,
    },
    /// How much of the database is durable now.
    Persisted(Synced),
    /// The value of a key was read.
    Value {
        /// The id of the read.
        id: u64,
        /// The value, if the key has one.
        value: Option<Arc<[u8]>>,
    },
    /// The values of the first keys of [`KeyValue::read_many`] were read.
    Values {
        /// The id of the read.
        id: u64,
        /// The value of each key, if it has one.
        values: Vec<Option<Arc<[u8]>>>,
    },
    /// A piece of a binary was read.
    Binary {
        /// The id of the read.
        id: u64,
        /// The piece. `None` if the binary is not here, or not complete.
        piece: Option<BinaryPiece>,
    },
    /// A page was read.
    Page {
        /// The id of the read.
        id: u64,
        /// The page.
        page: Page,
    },
    /// A snapshot is kept.
    SnapshotKept {
        /// The position up to which the log is folded into the snapshot.
        folded: SeqNum,
    },
    /// A read has failed, because the disk has lost something. Other nodes have it.
    Unreadable {
        /// The id of the read.
        id: u64,
        /// If the read is a scan, the hole with which its page would begin.
        hole: Option<Hole>,
        /// What is damaged, if only a copy of the whole state repairs that.
        damage: Option<NodeError>,
    },
    /// A [`KeyValue::mend`] has ended, whether it has taken the value or not.
    MendEnded,
    /// The database has failed, and cannot be used any more. The node stops.
    Failed(NodeError),
}

/// A piece of a function's binary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BinaryPiece {
    /// The length of the whole binary.
    pub total: u64,
    /// The bytes of the piece.
    pub bytes: Arc<[u8]>,
}

//! The state store of one node.
//!
//! A write goes to the node's state log, and to a map in memory, the *overlay*. The state log has the same
//! kind of segments as the log. When the write is flushed, it is answered, and passed on to the embedded
//! database. A read looks in the overlay, then in a cache, and then asks the database on its threads. Readers
//! only see durable values: a read that finds a value in the overlay waits until that is flushed.

mod answer;
mod bookmarks;
mod cache;
mod collecting;
mod comparing;
mod damage;
pub(crate) mod entry;
pub(crate) mod hole;
mod key_value;
mod reading;
mod request;
mod scan;
pub(crate) mod selection;
mod snapshot;
mod store;
mod writing;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Instant;

use halfmoon_fold::key;
use halfmoon_log::Log;
use halfmoon_reactor::AlignedBuffer;
use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, SeqNum, StateReply, StateRequest, broken};
use rustc_hash::FxHashMap;

use crate::NodeError;
use crate::disk::Disk;
use crate::host::{Helper, LogKind, OpenedLog, Segment};
use crate::lanes::Lanes;
use crate::limits::COPY_OVERLAY_MAX_BYTES;
use crate::log_writer::LogWriter;
use crate::metrics::{Metrics, add, set};
use crate::stagger::Stagger;
use crate::state::answer::{Pending, ValueForm, Wanted};
use crate::state::bookmarks::Bookmarks;
use crate::state::cache::Cache;
use crate::state::collecting::GarbageState;
use crate::state::comparing::OwnOutline;
use crate::state::damage::OwnValue;
use crate::state::reading::BinaryRead;
use crate::state::request::RequestError;
use crate::state::scan::Scans;
use crate::state::snapshot::Snapshots;
use crate::state::writing::{DelayedWrite, note_extents};

pub use entry::{Put, PutRule};
pub(crate) use entry::{PutAssembler, StateEntry};
pub use hole::Hole;
pub use key_value::{BinaryPiece, KeyValue, KeyValueEvent, StoreSize, Synced};
pub(crate) use request::PeerRequest;
pub(crate) use scan::PageDigest;
pub use scan::{Page, Pair};
pub use selection::Selection;
pub(crate) use store::{
    AllPairs, CellsPlace, FileId, Finding, LoggedWrites, Store, StoreFiles, StoreSetup, clear,
    damaged_files, fill, give_up, is_given_up, separate_cells, unmark,
};

/// The state store of one node.
pub(crate) struct State<F> {
    log: Log,
    writer: LogWriter<F>,
    database: Box<dyn KeyValue>,
    /// The newest writes that the database does not have yet, by key.
    overlay: FxHashMap<Arc<[u8]>, OverlayValue>,
    /// The bytes of all writes that the database does not have yet.
    overlay_bytes: usize,
    cache: Cache,
    /// Writes that wait to be passed to the database, in the order of the state log.
    unapplied: VecDeque<Put>,
    /// Writes that the database is working on.
    applying: Vec<Put>,
    /// The last entry of the state log that the database has.
    last_applied: u64,
    /// The number of batches that the database has written.
    applied_batches: u64,
    /// The bytes that the database has written since it was last told to make everything durable.
    unsynced_bytes: u64,
    /// Whether the database is making everything durable.
    is_syncing: bool,
    /// The position up to which the log is folded, as reads of the database show it.
    folded: SeqNum,
    /// The position up to which the log is folded, durably.
    durably_folded: SeqNum,
    garbage: GarbageState,
    /// Requests that continue once the state log is durable up to an entry.
    waiting_for_flush: BTreeMap<u64, Vec<Pending>>,
    /// The reads that the database is working on, by their ids.
    database_reads: BTreeMap<u64, DatabaseRead>,
    /// The id of the last read of the database.
    last_read: u64,
    /// Reads of binaries that wait until the database has all earlier writes.
    binary_reads: VecDeque<BinaryRead>,
    /// Requests for writes that wait for room, in the overlay or on the disk.
    delayed_writes: VecDeque<DelayedWrite>,
    delayed_bytes: usize,
    /// Whether the disk has room for more values. If not, writes wait.
    has_room: bool,
    /// The last promised epoch. Requests of older epochs are refused.
    promised: Epoch,
    /// Whether this node has everything that any quorum acknowledged before the node was a member. Until then
    /// it answers no reads, because its values may be old.
    has_all_state: bool,
    bookmarks: Bookmarks,
    scans: Scans,
    snapshots: Snapshots,
    own_outline: OwnOutline,
    own_value: OwnValue,
    /// Damage that was found and not taken yet ([`Self::take_damage`]).
    damage: Option<NodeError>,
    /// Whether the database is mending a value.
    is_mending: bool,
    metrics: Arc<Metrics>,
}

/// What a state store begins with.
pub(crate) struct StateParts<F> {
    pub(crate) log: OpenedLog<F>,
    /// The writes in the state log.
    pub(crate) puts: Vec<Put>,
    pub(crate) database: Box<dyn KeyValue>,
    /// Whether a write to the state log counts only once it is flushed.
    pub(crate) flushes: bool,
    pub(crate) has_all_state: bool,
    pub(crate) stagger: Stagger,
    /// The memory for recently read or written values.
    pub(crate) cache_bytes: usize,
}

/// A value in the overlay.
struct OverlayValue {
    value: Arc<[u8]>,
    /// The last entry of the write in the state log.
    last_entry: u64,
    /// Whether the value is known to be newer than the database's value of this key.
    is_newest: bool,
    /// The number of batches that the database had written when the key was last absent from the overlay. The
    /// database has all earlier writes to the key, and the overlay covers all later ones.
    absent_at_batch: u64,
}

/// A read that the database is working on.
struct DatabaseRead {
    pending: Pending,
    /// The number of batches that the database had written when the read began.
    batch: u64,
    /// Whether the overlay had a value of the key when the read began. It may be newer than what the read
    /// finds.
    was_overlaid: bool,
    /// The log was folded at least up to here when the read began.
    folded: SeqNum,
}

/// The database is told to make everything durable each time it has written `segment_bytes / SYNC_DIVISOR`
/// bytes. So old segments of the state log can soon be dropped.
const SYNC_DIVISOR: u64 = 2;

impl<F: Clone> State<F> {
    /// Opens the state store, and replays the writes that the state log has not trimmed.
    pub(crate) fn open(parts: StateParts<F>, metrics: Arc<Metrics>) -> Result<Self, NodeError> {
        let StateParts { log: OpenedLog { log, segments }, mut puts, mut database, .. } = parts;
        let trimmed = log.accepted().trimmed.0;
        let Synced { entries, folded } = database.synced();
        // If a copy is under way, it will bring the missing entries.
        if parts.has_all_state && entries < trimmed {
            return Err(NodeError::StoreBehind { found: entries, expected: trimmed });
        }

        puts.retain(|put| put.last_entry > trimmed);
        let garbage = GarbageState::new(&log, folded);
        let bookmarks = Bookmarks::open(&mut *database, trimmed, parts.has_all_state);
        let mut state = Self {
            log,
            writer: LogWriter::new(LogKind::StateLog, segments, parts.flushes, parts.stagger),
            database,
            overlay: FxHashMap::default(),
            overlay_bytes: 0,
            cache: Cache::new(parts.cache_bytes),
            unapplied: VecDeque::new(),
            applying: Vec::new(),
            last_applied: trimmed,
            applied_batches: 0,
            unsynced_bytes: 0,
            is_syncing: false,
            folded,
            durably_folded: folded,
            garbage,
            waiting_for_flush: BTreeMap::new(),
            database_reads: BTreeMap::new(),
            last_read: 0,
            binary_reads: VecDeque::new(),
            delayed_writes: VecDeque::new(),
            delayed_bytes: 0,
            has_room: true,
            promised: Epoch(0),
            has_all_state: parts.has_all_state,
            bookmarks,
            scans: Scans::default(),
            snapshots: Snapshots::default(),
            own_outline: OwnOutline::None,
            own_value: OwnValue::None,
            damage: None,
            is_mending: false,
            metrics,
        };

        for put in puts {
            state.note_copied(&put);
            state.add_to_overlay(put);
        }
        state.apply_next_batch();
        Ok(state)
    }

    /// Whether all accepted writes are on disk.
    pub(crate) fn is_idle(&self) -> bool {
        self.log.is_idle() && self.delayed_writes.is_empty()
    }

    /// Notes that the node has all of the state from now on.
    pub(crate) fn set_has_all_state(&mut self) {
        self.has_all_state = true;
    }

    /// Whether the node has all of the state.
    pub(crate) const fn has_all_state(&self) -> bool {
        self.has_all_state
    }

    /// Whether copied values may be written now. A copy may fill only a small part of the overlay, and leaves
    /// the rest to the writes of engines.
    pub(crate) const fn has_room_to_copy(&self) -> bool {
        self.has_room && self.overlay_bytes < COPY_OVERLAY_MAX_BYTES
    }

    /// Notes whether the disk has room for more values.
    pub(crate) fn set_room(&mut self, has_room: bool, lanes: &mut Lanes) {
        let has_gained_room = has_room && !self.has_room;
        self.has_room = has_room;
        if has_gained_room {
            self.resume_delayed_writes(lanes);
        }
    }

    /// See [`KeyValue::set_margin`].
    pub(crate) fn set_margin(&mut self, bytes: u64, is_short: bool) {
        self.database.set_margin(bytes, is_short);
    }

    /// The number of files of the state log.
    pub(crate) fn segment_count(&self) -> usize {
        self.writer.segment_count()
    }

    /// Notes that the next segment could not be prepared.
    pub(crate) const fn preparation_failed(&mut self) {
        self.writer.preparation_failed();
    }

    /// The position up to which the log is folded.
    pub(crate) const fn folded(&self) -> SeqNum {
        self.folded
    }

    /// The position up to which the log is folded, durably.
    pub(crate) fn durably_folded(&self) -> SeqNum {
        if broken!(FoldedBeforeDurable) { self.folded } else { self.durably_folded }
    }

    /// The size of the database.
    pub(crate) fn size(&self) -> StoreSize {
        self.database.size()
    }

    /// A number for the write that the database works on. It changes when a batch or a task ends.
    pub(crate) fn write_under_way(&self) -> Option<u64> {
        let is_writing = !self.applying.is_empty() || self.garbage.is_busy || self.is_syncing;
        is_writing.then_some(self.applied_batches)
    }

    /// Closes the database ([`KeyValue::close`]).
    pub(crate) fn close(&mut self, deadline: Instant) {
        self.database.close(deadline);
    }

    /// The last accepted entry of the state log.
    pub(crate) const fn last_accepted(&self) -> u64 {
        self.log.accepted().end.0
    }

    /// The last entry that the state log has trimmed, durably. The database has it and all before.
    pub(crate) const fn last_trimmed(&self) -> u64 {
        self.log.durable().trimmed.0
    }

    /// Tells the database to make everything durable, unless it is doing so.
    pub(crate) fn persist(&mut self) {
        if !self.is_syncing {
            self.is_syncing = true;
            self.unsynced_bytes = 0;
            self.database.persist(self.last_applied);
        }
    }

    /// The state log.
    pub(crate) const fn log(&self) -> &Log {
        &self.log
    }

    /// The last durable entry of the state log.
    pub(crate) fn durable(&self) -> u64 {
        self.log.durable().end.0
    }

    /// Whether the first batch since the start of the node is on disk.
    pub(crate) fn has_begun(&self) -> bool {
        self.log.durable().ticket.0 > 0
    }

    /// Adds a segment that was prepared.
    pub(crate) fn add_segment(&mut self, segment: Segment<F>) {
        self.writer.add_segment(segment);
    }

    /// Writes a mark to the state log, if it needs one. A mark says on disk that everything before it is
    /// durable.
    pub(crate) fn mark(&mut self) {
        if self.log.needs_mark() {
            self.log.mark();
        }
    }

    /// Drops the waiting requests and the snapshot of a lane that is down.
    pub(crate) fn lane_down(&mut self, lane: LaneId) {
        self.delayed_writes.retain(|write| write.lane != lane);
        self.delayed_bytes = self.delayed_writes.iter().map(|write| write.message.len()).sum();
        self.binary_reads.retain(|read| read.pending.id.lane != lane);
        self.scans.lane_down(lane);
        self.drop_snapshot(lane);
    }

    /// Begins writes of the state log, and hands back segments that it has dropped. `may_prepare` says
    /// whether the helper may be asked for a new segment.
    pub(crate) fn begin_writes(
        &mut self,
        disk: &mut impl Disk<File = F>,
        helper: &mut dyn Helper<F>,
        may_prepare: bool,
    ) -> Result<(), NodeError> {
        let window = self.write_window();
        let (log, metrics, flushes) = (&mut self.log, &self.metrics, self.writer.flushes());
        self.writer.begin_writes(disk, |ready, out| {
            let write = log.next_write_within(window, ready, out)?;
            // Without flushes, the database needs the values themselves to make them durable.
            if flushes {
                note_extents(&mut self.unapplied, log.last_extents());
            }
            add(&metrics.state_writes, 1);
            add(&metrics.state_write_bytes, write.len as u64);
            Some(write)
        });
        if may_prepare {
            self.writer.prepare_segment(&self.log, helper)?;
        }
        while let Some(dropped) = self.log.drop_segment(SeqNum::MAX) {
            self.writer.close_segment(dropped);
            if !self.database.keep_segment(dropped) {
                helper.recycle(LogKind::StateLog, dropped)?;
            }
        }

        set(&self.metrics.state_batches, self.log.durable().number);
        set(&self.metrics.state_overlay_bytes, self.overlay_bytes as u64);
        Ok(())
    }

    /// Handles the end of a write of the state log.
    pub(crate) fn finish_write(
        &mut self,
        number: u64,
        result: io::Result<usize>,
        buffer: AlignedBuffer,
        lanes: &mut Lanes,
    ) -> Result<(), NodeError> {
        let number = self.writer.finish_write(number, result, buffer)?;
        if !self.log.completed(number) {
            return Ok(());
        }

        let still_waiting = self.waiting_for_flush.split_off(&(self.durable() + 1));
        let durable = std::mem::replace(&mut self.waiting_for_flush, still_waiting);
        for pending in durable.into_values().flatten() {
            self.resume(pending, lanes);
        }
        self.apply_next_batch();
        Ok(())
    }

    /// Handles the events of the database.
    pub(crate) fn handle_database_events(&mut self, lanes: &mut Lanes) -> Result<(), NodeError> {
        while let Some(event) = self.database.next() {
            match event {
                KeyValueEvent::Applied => self.finish_batch(lanes),
                KeyValueEvent::TaskDone { result, changed } => self.finish_task(result, &changed),
                KeyValueEvent::Persisted(synced) => self.finish_sync(synced),
                KeyValueEvent::Value { id, value } => {
                    if let Some(read) = self.database_reads.remove(&id) {
                        self.finish_read(read, value, lanes);
                    } else {
                        self.own_value.finish(id, value);
                    }
                }
                KeyValueEvent::Values { id, values } => {
                    if let Some(read) = self.database_reads.remove(&id) {
                        self.finish_bases(&read, &values, lanes);
                    }
                }
                KeyValueEvent::Binary { id, piece } => {
                    if let Some(read) = self.database_reads.remove(&id) {
                        let reply = match &piece {
                            Some(BinaryPiece { total, bytes }) => {
                                StateReply::Binary { total: *total, bytes }
                            }
                            None => StateReply::NoBinary,
                        };
                        read.pending.answer(reply, lanes);
                    }
                }
                KeyValueEvent::Page { id, page } => {
                    if let Some(read) = self.database_reads.remove(&id) {
                        self.finish_page(&read, &page, lanes);
                    } else {
                        self.own_outline.finish(id, page);
                    }
                }
                KeyValueEvent::SnapshotKept { folded } => self.finish_snapshot(folded, lanes),
                KeyValueEvent::Unreadable { id, hole, damage } => {
                    self.fail_read(id, hole.as_ref(), lanes);
                    self.damage = self.damage.take().or(damage);
                }
                KeyValueEvent::MendEnded => self.is_mending = false,
                KeyValueEvent::Failed(error) => return Err(error),
            }
        }

        Ok(())
    }

    /// Notes what the database has durably. The state log is trimmed up to there.
    fn finish_sync(&mut self, Synced { entries, folded }: Synced) {
        self.is_syncing = false;
        self.durably_folded = folded;
        if SeqNum(entries) > self.log.accepted().trimmed {
            self.log.trim(SeqNum(entries));
        }
    }

    /// Takes the damage that was found since the last call.
    pub(crate) const fn take_damage(&mut self) -> Option<NodeError> {
        self.damage.take()
    }

    /// Handles the request of a peer. After an error, the caller closes the lane.
    pub(crate) fn request(
        &mut self,
        request: &PeerRequest<'_>,
        lanes: &mut Lanes,
    ) -> Result<(), RequestError> {
        add(&self.metrics.state_requests, 1);
        let PeerRequest { id, epoch, content } = *request;

        // A backup reads its snapshot in any epoch.
        if let StateRequest::Scan { after, offset } = content
            && self.has_snapshot(id.lane)
        {
            let wanted = Wanted::Page { after: after.into(), known: None };
            self.scan_snapshot(Pending { id, wanted }, offset, lanes);
            return Ok(());
        }

        if epoch < self.promised {
            lanes.answer(id, StateReply::Failed("the epoch is over"));
            return Ok(());
        }
        if is_put(&content) {
            return self.write(request, lanes);
        }
        if self.has_all_state || broken!(ReadsBeforeWhole) {
            self.read_for_peer(request, lanes);
        } else {
            lanes.answer(id, StateReply::Failed("this node still copies the state"));
        }
        Ok(())
    }

    /// Handles a request that reads.
    fn read_for_peer(&mut self, request: &PeerRequest<'_>, lanes: &mut Lanes) {
        let PeerRequest { id, epoch, content } = *request;
        let value =
            |form, key, landing| Pending { id, wanted: Wanted::Value { form, key, landing } };

        match content {
            StateRequest::GetCell { object, landing } => {
                self.read(value(ValueForm::Cell, key::cell(object), landing), lanes);
            }
            StateRequest::GetRank { object } => {
                self.read(value(ValueForm::WriteRank, key::cell(object), None), lanes);
            }
            StateRequest::GetValue { object, id, landing } => {
                self.read(value(ValueForm::Value, key::value(object, id), landing), lanes);
            }
            StateRequest::GetBase { min_folded, .. }
            | StateRequest::GetBases { min_folded, .. }
            | StateRequest::GetResult { min_folded, .. }
            | StateRequest::ListRange { min_folded, .. }
            | StateRequest::ListPieces { min_folded, .. }
            | StateRequest::ListResults { min_folded, .. }
                if !self.has_folded(min_folded) =>
            {
                let behind = StateReply::Failed("this node has not folded the log that far yet");
                lanes.answer(id, behind);
            }
            StateRequest::GetBase { object, cursor, landing, .. } => {
                self.read(value(ValueForm::Base { cursor }, key::base(object), landing), lanes);
            }
            StateRequest::GetBases { table, keys, cursor, .. } => {
                self.read_bases(id, (table, keys), cursor, lanes)
            }
            StateRequest::GetResult { root, landing, .. } => {
                self.read(value(ValueForm::Result, key::result(root), landing), lanes);
            }
            StateRequest::GetBinary { hash, offset } => {
                let pending = Pending { id, wanted: Wanted::Binary { hash, offset } };
                let needed = self.last_accepted();
                self.binary_reads.push_back(BinaryRead { needed, pending });
                self.read_binaries(lanes);
            }
            StateRequest::Scan { after, offset } => {
                let wanted = Wanted::Page { after: after.into(), known: None };
                self.scan(Pending { id, wanted }, epoch, offset, lanes);
            }
            StateRequest::ScanUnless { after, count, digest } => {
                let known = Some(Box::new(PageDigest { count, digest }));
                let wanted = Wanted::Page { after: after.into(), known };
                self.scan(Pending { id, wanted }, epoch, 0, lanes);
            }
            StateRequest::List { after, bases } => self.list_objects(id, after, bases, lanes),
            StateRequest::ListRange { from, end, .. } => self.list_range(id, from, end, lanes),
            StateRequest::ListPieces { table, from, count, .. } => {
                self.list_pieces(id, (table, from), count, lanes);
            }
            StateRequest::ListCells { from, end } => self.list_cells(id, from, end, lanes),
            StateRequest::ListResults { after, .. } => self.list_results(id, after, lanes),
            // The role handles requests for snapshots and comparisons, because they depend on the log.
            StateRequest::Snapshot { .. }
            | StateRequest::Compare { .. }
            | StateRequest::PutCell { .. }
            | StateRequest::ForgetCell { .. }
            | StateRequest::PutValue { .. }
            | StateRequest::PutBinary { .. } => {}
        }
    }
}

/// Whether the request writes.
const fn is_put(request: &StateRequest<'_>) -> bool {
    matches!(
        request,
        StateRequest::PutCell { .. }
            | StateRequest::ForgetCell { .. }
            | StateRequest::PutValue { .. }
            | StateRequest::PutBinary { .. }
    )
}

#[cfg(test)]
mod tests;

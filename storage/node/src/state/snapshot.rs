//! A *snapshot*: the state as it was at one moment, which is kept for a backup.
//!
//! - V1. A snapshot has every write that the node had accepted when the snapshot was taken, and no later one.
//!   So the embedded database gets the writes up to that moment first, then the snapshot is taken, and then
//!   the database gets the next writes.
//! - V2. With the snapshot, the backup learns a position of the log. No node that has made a write in the
//!   snapshot knew more of the log than that.
//! - V3. No garbage is collected while a snapshot waits for its writes. Otherwise, a slow node would fold or
//!   delete what calls still need that are unfinished in the backup's log.

use halfmoon_transport::LaneId;
use halfmoon_wire::{BackupSnapshot, SeqNum, StateReply, StateRequest, WriteRank, broken};

use crate::lanes::{Lanes, RequestId};
use crate::limits::STATE_READS_MAX;
use crate::state::State;
use crate::state::answer::{Pending, Wanted};

/// A cell's cursor at or above this limit is not a position. Writes to `unlogged` tables use the time in ns
/// since 1970 as their cursor. No log reaches the limit, and the current time is far above it. An engine that
/// repeats a tombstone names no position of its own either.
const POSITIONS_MAX: SeqNum = SeqNum(1 << 56);

/// The snapshot, if there is one, and the position that the next snapshot will report.
#[derive(Default)]
pub(super) struct Snapshots {
    snapshot: Option<Snapshot>,
    /// The highest position of the log that a writer may have known, over all writes since this node started
    /// (V2).
    latest_known: SeqNum,
}

/// A snapshot that is kept, or will be.
struct Snapshot {
    request: RequestId,
    /// The last entry of the state log in the snapshot.
    last_entry: u64,
    stage: Stage,
    /// The answer, which describes the snapshot.
    reply: BackupSnapshot,
}

/// The stages in which a snapshot is taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The embedded database lacks some of the writes in the snapshot.
    WaitsForWrites,
    /// The embedded database was told to keep the snapshot.
    Requested,
    /// The embedded database keeps the snapshot.
    Kept,
}

impl Snapshots {
    /// Notes how much of the log the writer of an accepted write may have known.
    pub(super) fn note_write(&mut self, request: &StateRequest<'_>) {
        let known = match *request {
            StateRequest::PutCell { rank: WriteRank { cursor, .. }, at, .. } => {
                // The writer may be passing on a cell that it has read from another node. The cell's original
                // writer may have known more of the log, up to the cell's cursor.
                self.note_known(cursor);
                at
            }
            StateRequest::PutValue { at, .. } | StateRequest::PutBinary { at, .. } => at,
            StateRequest::GetCell { .. }
            | StateRequest::GetRank { .. }
            | StateRequest::ForgetCell { .. }
            | StateRequest::GetValue { .. }
            | StateRequest::GetBase { .. }
            | StateRequest::GetBases { .. }
            | StateRequest::GetResult { .. }
            | StateRequest::GetBinary { .. }
            | StateRequest::Scan { .. }
            | StateRequest::ScanUnless { .. }
            | StateRequest::List { .. }
            | StateRequest::ListRange { .. }
            | StateRequest::ListPieces { .. }
            | StateRequest::ListCells { .. }
            | StateRequest::ListResults { .. }
            | StateRequest::Compare { .. }
            | StateRequest::Snapshot { .. } => return,
        };
        self.note_known(known);
    }

    /// Notes that the writer of an accepted write may have known the log up to `known`, if that is a
    /// position.
    pub(super) fn note_known(&mut self, known: SeqNum) {
        if known < POSITIONS_MAX {
            self.latest_known = self.latest_known.max(known);
        }
    }
}

impl<F: Clone> State<F> {
    /// The highest position of the log that a writer may have known, over all writes since this node started
    /// (V2).
    pub(crate) const fn latest_known(&self) -> SeqNum {
        self.snapshots.latest_known
    }

    /// Whether a snapshot was taken that the database was not told to keep yet (V3).
    pub(super) fn is_snapshot_waiting(&self) -> bool {
        let is_waiting = |snapshot: &Snapshot| snapshot.stage == Stage::WaitsForWrites;
        self.snapshots.snapshot.as_ref().is_some_and(is_waiting) && !broken!(SnapshotFoldedFurther)
    }

    /// Whether this lane cannot have a snapshot now, because another lane has one, or one is being taken.
    pub(crate) fn is_snapshot_busy(&self, lane: LaneId) -> bool {
        self.snapshots.snapshot.is_some() && !self.has_snapshot(lane)
    }

    /// Whether a snapshot is kept for this lane.
    pub(crate) fn has_snapshot(&self, lane: LaneId) -> bool {
        let is_kept_for_lane =
            |snapshot: &Snapshot| snapshot.request.lane == lane && snapshot.stage == Stage::Kept;
        self.snapshots.snapshot.as_ref().is_some_and(is_kept_for_lane)
    }

    /// Takes a snapshot of everything that the node has accepted up to now. The request is answered once the
    /// database keeps the snapshot.
    pub(crate) fn take_snapshot(&mut self, request: RequestId, reply: BackupSnapshot) {
        let last_entry = self.last_accepted();
        self.snapshots.snapshot =
            Some(Snapshot { request, last_entry, stage: Stage::WaitsForWrites, reply });
        self.apply_next_batch();
    }

    /// Drops the snapshot of a lane that is down.
    pub(super) fn drop_snapshot(&mut self, lane: LaneId) {
        if self.snapshots.snapshot.take_if(|snapshot| snapshot.request.lane == lane).is_some() {
            self.database.drop_snapshot();
        }
    }

    /// Tells the database to keep the snapshot, if it has all writes in the snapshot. Returns the last entry
    /// of the state log that the database may get now.
    pub(super) fn keep_snapshot_if_due(&mut self) -> u64 {
        const NO_LIMIT: u64 = u64::MAX;
        let Some(snapshot) = &mut self.snapshots.snapshot else { return NO_LIMIT };
        if snapshot.stage != Stage::WaitsForWrites {
            return NO_LIMIT;
        }

        let last_entry =
            if broken!(SnapshotHasLaterWrites) { NO_LIMIT } else { snapshot.last_entry };
        let lacks_writes = self.unapplied.front().is_some_and(|put| put.last_entry <= last_entry);
        if lacks_writes && !broken!(SnapshotMissesWrites) {
            return last_entry;
        }

        snapshot.stage = Stage::Requested;
        self.database.keep_snapshot();
        NO_LIMIT
    }

    /// Notes that the database keeps the snapshot. The log is folded into it up to `folded`.
    pub(super) fn finish_snapshot(&mut self, folded: SeqNum, lanes: &mut Lanes) {
        let requested =
            self.snapshots.snapshot.as_mut().filter(|snapshot| snapshot.stage == Stage::Requested);
        let Some(snapshot) = requested else {
            // The backup has gone in the meantime.
            return self.database.drop_snapshot();
        };
        snapshot.stage = Stage::Kept;
        snapshot.reply.folded = folded;
        lanes.answer(snapshot.request, StateReply::Snapshot(snapshot.reply));
    }

    /// Handles the request for a page of the snapshot. For `offset`, see [`Self::scan`].
    pub(super) fn scan_snapshot(&mut self, pending: Pending, offset: u32, lanes: &mut Lanes) {
        if self.continue_value(&pending, offset, lanes) {
            return;
        }
        let Wanted::Page { after, .. } = &pending.wanted else { return };
        let after = after.clone();
        if self.database_reads.len() >= STATE_READS_MAX {
            return pending.answer(StateReply::Failed("busy: too many reads"), lanes);
        }

        let id = self.note_database_read(pending, false);
        if let Some(snapshot) = &self.snapshots.snapshot
            && let Some(read) = self.database_reads.get_mut(&id)
        {
            read.folded = snapshot.reply.folded;
        }
        self.database.scan_snapshot(id, after);
    }
}

//! A *view*: the state as it was at one moment, which is kept for a backup.
//!
//! - V1. A view has every write that the node had accepted when the view was taken, and no later one. So the
//!   embedded database gets the writes up to that moment first, then the view is taken, and then the database
//!   gets the next writes.
//! - V2. With the view, the backup learns a position of the log. No node that has made a write in the view
//!   knew more of the log than that.
//! - V3. No garbage is collected while a view waits for its writes. Otherwise, a slow node would fold or
//!   delete what calls still need that are unfinished in the backup's log.

use halfmoon_transport::LaneId;
use halfmoon_wire::{SeqNum, StateReply, StateRequest, StateView, WriteRank, broken};

use crate::lanes::{Lanes, RequestId};
use crate::limits::STATE_READS_MAX;
use crate::state::State;
use crate::state::answer::{Pending, Wanted};

/// A cell's cursor at or above this limit is not a position. Writes to `unlogged` tables use the time in ns
/// since 1970 as their cursor. No log reaches the limit, and the current time is far above it. An engine that
/// repeats a tombstone names no position of its own either.
const POSITIONS_MAX: SeqNum = SeqNum(1 << 56);

/// The view, if there is one, and the position that the next view will report.
#[derive(Default)]
pub(super) struct Views {
    view: Option<View>,
    /// The highest position of the log that a writer may have known, over all writes since this node started
    /// (V2).
    latest_known: SeqNum,
}

/// A view that is kept, or will be.
struct View {
    request: RequestId,
    /// The last entry of the state log in the view.
    last_entry: u64,
    stage: Stage,
    /// The answer, which describes the view.
    reply: StateView,
}

/// The stages in which a view is taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The embedded database lacks some of the writes in the view.
    WaitsForWrites,
    /// The embedded database was told to keep the view.
    Requested,
    /// The embedded database keeps the view.
    Kept,
}

impl Views {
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
            | StateRequest::View { .. } => return,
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
        self.views.latest_known
    }

    /// Whether a view was taken that the database was not told to keep yet (V3).
    pub(super) fn is_view_waiting(&self) -> bool {
        let is_waiting = |view: &View| view.stage == Stage::WaitsForWrites;
        self.views.view.as_ref().is_some_and(is_waiting) && !broken!(ViewFoldedFurther)
    }

    /// Whether this lane cannot have a view now, because another lane has one, or one is being taken.
    pub(crate) fn is_view_busy(&self, lane: LaneId) -> bool {
        self.views.view.is_some() && !self.has_view(lane)
    }

    /// Whether a view is kept for this lane.
    pub(crate) fn has_view(&self, lane: LaneId) -> bool {
        let is_kept_for_lane = |view: &View| view.request.lane == lane && view.stage == Stage::Kept;
        self.views.view.as_ref().is_some_and(is_kept_for_lane)
    }

    /// Takes a view of everything that the node has accepted up to now. The request is answered once the
    /// database keeps the view.
    pub(crate) fn take_view(&mut self, request: RequestId, reply: StateView) {
        let last_entry = self.last_accepted();
        self.views.view = Some(View { request, last_entry, stage: Stage::WaitsForWrites, reply });
        self.apply_next_batch();
    }

    /// Drops the view of a lane that is down.
    pub(super) fn drop_view(&mut self, lane: LaneId) {
        if self.views.view.take_if(|view| view.request.lane == lane).is_some() {
            self.database.drop_view();
        }
    }

    /// Tells the database to keep the view, if it has all writes in the view. Returns the last entry of the
    /// state log that the database may get now.
    pub(super) fn keep_view_if_due(&mut self) -> u64 {
        const NO_LIMIT: u64 = u64::MAX;
        let Some(view) = &mut self.views.view else { return NO_LIMIT };
        if view.stage != Stage::WaitsForWrites {
            return NO_LIMIT;
        }

        let last_entry = if broken!(ViewHasLaterWrites) { NO_LIMIT } else { view.last_entry };
        let lacks_writes = self.unapplied.front().is_some_and(|put| put.last_entry <= last_entry);
        if lacks_writes && !broken!(ViewMissesWrites) {
            return last_entry;
        }

        view.stage = Stage::Requested;
        self.database.keep_view();
        NO_LIMIT
    }

    /// Notes that the database keeps the view. The log is folded into it up to `folded`.
    pub(super) fn finish_view(&mut self, folded: SeqNum, lanes: &mut Lanes) {
        let requested = self.views.view.as_mut().filter(|view| view.stage == Stage::Requested);
        let Some(view) = requested else {
            // The backup has gone in the meantime.
            return self.database.drop_view();
        };
        view.stage = Stage::Kept;
        view.reply.folded = folded;
        lanes.answer(view.request, StateReply::View(view.reply));
    }

    /// Handles the request for a page of the view. For `offset`, see [`Self::scan`].
    pub(super) fn scan_view(&mut self, pending: Pending, offset: u32, lanes: &mut Lanes) {
        if self.continue_value(&pending, offset, lanes) {
            return;
        }
        let Wanted::Page { after, .. } = &pending.wanted else { return };
        let after = after.clone();
        if self.database_reads.len() >= STATE_READS_MAX {
            return pending.answer(StateReply::Failed("busy: too many reads"), lanes);
        }

        let id = self.note_database_read(pending, false);
        if let Some(view) = &self.views.view
            && let Some(read) = self.database_reads.get_mut(&id)
        {
            read.folded = view.reply.folded;
        }
        self.database.scan_view(id, after);
    }
}

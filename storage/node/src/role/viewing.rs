//! Decides when a *view* of the state is taken for a backup, and when it is dropped. A view is the state as
//! it was at one moment.
//!
//! The backup names a position of the log, and the view is taken once the log of this node has reached it.
//! The view is taken in the turn in which the record at that position arrives, before the record is flushed.
//! So this node has taken its view before its watermark can count towards the commit of the record. Rule K3
//! in `storage/backup/src/cut.rs` relies on this.

use std::time::Instant;

use halfmoon_transport::LaneId;
use halfmoon_wire::{SeqNum, StateReply, StateView};

use super::Core;
use crate::disk::Disk;
use crate::lanes::RequestId;
use crate::limits::{VIEW_IDLE_MAX, VIEW_TIMEOUT};
use crate::metrics::add;

/// What backups have asked of this node: a view that is still to be taken, and one that is being read.
#[derive(Default)]
pub(super) struct Viewing {
    requested: Option<RequestedView>,
    reader: Option<ViewReader>,
}

/// A view that is still to be taken. It is taken once the log has reached `position`, or at `deadline` if
/// that comes first.
struct RequestedView {
    request: RequestId,
    position: SeqNum,
    deadline: Instant,
}

/// The backup for which a view is kept.
struct ViewReader {
    lane: LaneId,
    last_read: Instant,
}

impl<D: Disk> Core<D> {
    /// Handles the request of a backup for a view at a position of the log.
    pub(super) fn request_view(&mut self, request: RequestId, position: SeqNum) {
        let is_other = |view: &RequestedView| view.request.lane != request.lane;
        if self.viewing.requested.as_ref().is_some_and(is_other)
            || self.state.is_view_busy(request.lane)
        {
            return self.refuse_view(request, "another backup is being made");
        }
        let deadline = self.now + VIEW_TIMEOUT;
        self.viewing.requested = Some(RequestedView { request, position, deadline });
    }

    /// Notes that a backup reads its view.
    pub(super) fn note_view_read(&mut self, lane: LaneId) {
        self.viewing.reader = Some(ViewReader { lane, last_read: self.now });
    }

    /// Takes the requested view, if it is time. Closes the lane of a backup that has stopped reading its
    /// view.
    pub(super) fn take_view(&mut self) {
        let now = self.now;
        let is_idle = |reader: &mut ViewReader| now > reader.last_read + VIEW_IDLE_MAX;
        if let Some(ViewReader { lane, .. }) = self.viewing.reader.take_if(is_idle)
            && self.state.has_view(lane)
        {
            self.lanes.close(lane, &"it has not read its view of the state for a long time");
        }

        let log = self.replica.log().accepted();
        let is_due = |view: &mut RequestedView| log.end >= view.position || now >= view.deadline;
        let Some(RequestedView { request, .. }) = self.viewing.requested.take_if(is_due) else {
            return;
        };
        if self.lanes.get(request.lane).is_none() {
            return;
        }

        let Some(((epoch, _), tail)) = self.replica.watermark().zip(self.collecting.tail()) else {
            return self.refuse_view(request, "this node follows no sequencer now");
        };
        if !self.state.has_all_state() {
            return self.refuse_view(request, "this node still copies the state");
        }

        let view = StateView {
            epoch,
            end: log.end,
            latest: tail.max(self.state.latest_known()),
            start: log.trimmed,
            begins: log.history.first().copied().unwrap_or_default(),
            folded: self.state.folded(),
        };
        add(&self.metrics.views, 1);
        self.note_view_read(request.lane);
        self.state.take_view(request, view);
    }

    fn refuse_view(&mut self, request: RequestId, why: &str) {
        self.lanes.answer(request, StateReply::Failed(why));
    }
}

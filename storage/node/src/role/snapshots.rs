//! Decides when a *snapshot* of the state is taken for a backup, and when it is dropped. A snapshot is the
//! state as it was at one moment.
//!
//! The backup names a position of the log, and the snapshot is taken once the log of this node has reached
//! it. The snapshot is taken in the turn in which the record at that position arrives, before the record is
//! flushed. So this node has taken its snapshot before its watermark can count towards the commit of the
//! record. Rule K3 in `storage/backup/src/cut.rs` relies on this.

use std::time::Instant;

use halfmoon_transport::LaneId;
use halfmoon_wire::{BackupSnapshot, SeqNum, StateReply};

use super::Core;
use crate::disk::Disk;
use crate::lanes::RequestId;
use crate::limits::{SNAPSHOT_IDLE_MAX, SNAPSHOT_TIMEOUT};
use crate::metrics::add;

/// What backups have asked of this node: a snapshot that is still to be taken, and one that is being read.
#[derive(Default)]
pub(super) struct BackupSnapshots {
    requested: Option<RequestedSnapshot>,
    reader: Option<SnapshotReader>,
}

/// A snapshot that is still to be taken. It is taken once the log has reached `position`, or at `deadline` if
/// that comes first.
struct RequestedSnapshot {
    request: RequestId,
    position: SeqNum,
    deadline: Instant,
}

/// The backup for which a snapshot is kept.
struct SnapshotReader {
    lane: LaneId,
    last_read: Instant,
}

impl<D: Disk> Core<D> {
    /// Handles the request of a backup for a snapshot at a position of the log.
    pub(super) fn request_snapshot(&mut self, request: RequestId, position: SeqNum) {
        let is_other = |snapshot: &RequestedSnapshot| snapshot.request.lane != request.lane;
        if self.snapshots.requested.as_ref().is_some_and(is_other)
            || self.state.is_snapshot_busy(request.lane)
        {
            return self.refuse_snapshot(request, "another backup is being made");
        }
        let deadline = self.now + SNAPSHOT_TIMEOUT;
        self.snapshots.requested = Some(RequestedSnapshot { request, position, deadline });
    }

    /// Notes that a backup reads its snapshot.
    pub(super) fn note_snapshot_read(&mut self, lane: LaneId) {
        self.snapshots.reader = Some(SnapshotReader { lane, last_read: self.now });
    }

    /// Takes the requested snapshot, if it is time. Closes the lane of a backup that has stopped reading its
    /// snapshot.
    pub(super) fn take_snapshot(&mut self) {
        let now = self.now;
        let is_idle = |reader: &mut SnapshotReader| now > reader.last_read + SNAPSHOT_IDLE_MAX;
        if let Some(SnapshotReader { lane, .. }) = self.snapshots.reader.take_if(is_idle)
            && self.state.has_snapshot(lane)
        {
            self.lanes.close(lane, &"it has not read its snapshot of the state for a long time");
        }

        let log = self.replica.log().accepted();
        let is_due = |snapshot: &mut RequestedSnapshot| {
            log.end >= snapshot.position || now >= snapshot.deadline
        };
        let Some(RequestedSnapshot { request, .. }) = self.snapshots.requested.take_if(is_due)
        else {
            return;
        };
        if self.lanes.get(request.lane).is_none() {
            return;
        }

        let Some(((epoch, _), tail)) = self.replica.watermark().zip(self.collecting.tail()) else {
            return self.refuse_snapshot(request, "this node follows no sequencer now");
        };
        if !self.state.has_all_state() {
            return self.refuse_snapshot(request, "this node still copies the state");
        }

        let snapshot = BackupSnapshot {
            epoch,
            end: log.end,
            latest: tail.max(self.state.latest_known()),
            start: log.trimmed,
            begins: log.history.first().copied().unwrap_or_default(),
            folded: self.state.folded(),
        };
        add(&self.metrics.views, 1);
        self.note_snapshot_read(request.lane);
        self.state.take_snapshot(request, snapshot);
    }

    fn refuse_snapshot(&mut self, request: RequestId, why: &str) {
        self.lanes.answer(request, StateReply::Failed(why));
    }
}

//! Decides what a node does while its disk has no room for the next segment.
//!
//! The node accepts no writes to the state store. It accepts records only as long as its segments have room.
//! But it continues to fold and trim the log, and uses trimmed segments again. So it recovers by itself if
//! there is garbage. If it makes no progress for a while, the role ends with an error, and `run.rs` starts it
//! again later.

use std::time::Instant;

use halfmoon_wire::SeqNum;

use super::Core;
use crate::NodeError;
use crate::disk::Disk;
use crate::host::LogKind;
use crate::limits::{ROOM_CHECK_EVERY, ROOM_TIMEOUT};

/// Whether the disk has room.
#[derive(Default)]
pub(super) struct Room {
    /// Set while there is no room.
    full_disk: Option<FullDisk>,
}

/// The state of a node with a full disk.
struct FullDisk {
    /// The log that lacked room first.
    log: LogKind,
    error: NodeError,
    /// When to ask for a segment again.
    retry_at: Instant,
    /// How far garbage collection has come.
    progress: Progress,
    /// When `progress` last changed.
    last_progress: Instant,
}

/// The positions up to which the log is folded and trimmed.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Progress {
    folded: SeqNum,
    trimmed: SeqNum,
}

impl Room {
    /// Why the next segment cannot be prepared. `None` while there is room.
    pub(super) fn error(&self) -> Option<&NodeError> {
        self.full_disk.as_ref().map(|full| &full.error)
    }

    /// Whether the helper may be asked for a segment now.
    pub(super) fn may_prepare(&self, now: Instant) -> bool {
        self.full_disk.as_ref().is_none_or(|full| now >= full.retry_at)
    }

    /// Notes that a segment was dropped, and can be used again.
    pub(super) const fn note_freed(&mut self, now: Instant) {
        if let Some(full) = &mut self.full_disk {
            full.retry_at = now;
        }
    }

    /// Notes that a segment of this log was prepared.
    pub(super) fn note_prepared(&mut self, log: LogKind) {
        self.full_disk.take_if(|full| full.log == log);
    }
}

impl<D: Disk> Core<D> {
    /// Notes that there is no room for the next segment of a log.
    pub(super) fn note_full_disk(&mut self, log: LogKind, error: NodeError) {
        match log {
            LogKind::Log => self.log_writer.preparation_failed(),
            LogKind::StateLog => self.state.preparation_failed(),
        }

        let now = self.now;
        let full = self.room.full_disk.get_or_insert_with(|| FullDisk {
            log,
            error,
            retry_at: now,
            progress: Progress::default(),
            last_progress: now,
        });
        full.retry_at = now + ROOM_CHECK_EVERY;
    }

    /// Ends the node if its disk is full, and garbage collection makes no progress.
    pub(super) fn check_room(&mut self) -> Result<(), NodeError> {
        let Some(full) = &mut self.room.full_disk else { return Ok(()) };
        let folded = self.state.folded();
        let progress = Progress { folded, trimmed: self.replica.log().accepted().trimmed };
        if full.progress != progress {
            full.progress = progress;
            full.last_progress = self.now;
        }

        let is_stuck = self.now.saturating_duration_since(full.last_progress) >= ROOM_TIMEOUT;
        match self.room.full_disk.take_if(|_| is_stuck) {
            Some(full) => Err(full.error),
            None => Ok(()),
        }
    }
}

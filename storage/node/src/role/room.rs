//! Decides how much room a node lacks on its disk, and what it does about that.
//!
//! A deletion takes room before it frees any. So a node wants room for the next segment of each log, for what
//! its database still has in memory, for the largest merge, and for a *margin*.
//!
//! - M1. The node tells the engines how much of its margin is used. They refuse growth if no quorum has room.
//! - M2. During such a *shortage*, the node frees what it can: its reserve, free segments, most of the log
//!   that it keeps for others, and deleted values.
//! - M3. The disk may fill all the same, because the other members have room, or another program takes it.
//!   Then values wait, and so do folds that the database has no room for. Reads and deletions go on.
//! - M4. A running merge uses the room that was kept for it. That neither begins nor ends a shortage.

use std::time::Instant;

use halfmoon_wire::{Shortage, broken};

use super::Core;
use crate::disk::Disk;
use crate::host::{DiskRoom, LogKind};
use crate::limits::{
    MARGIN_BASE_BYTES, MARGIN_DIRE_SHARE, MARGIN_DISK_SHARE, MARGIN_LAST_SHARE, MARGIN_MAX_BYTES,
    MARGIN_SEVERE_SHARE, MARGIN_SLACK_SHARE, MARGIN_STORE_SHARE, ROOM_CHECK_EVERY,
    ROOM_FOR_FOLD_FACTOR, ROOM_FOR_MERGE_SHARE,
};
use crate::{NodeError, StoreSize};

/// Whether the disk has room.
#[derive(Default)]
pub(super) struct Room {
    /// The last look at the disk, with its time.
    last_look: Option<(Instant, Look)>,
    shortage: Shortage,
    /// Set while the database has next to no room.
    exhausted: Option<NodeError>,
    /// Set while a log has no room for its next segment.
    no_segment: Option<NoSegment>,
}

struct NoSegment {
    /// The log that lacked room first.
    log: LogKind,
    error: NodeError,
    /// When to ask for a segment again.
    retry_at: Instant,
}

/// What a node has, and what it needs.
#[derive(Clone, Copy, Default)]
struct Look {
    disk: DiskRoom,
    store: StoreSize,
    /// The bytes that the next segments will take.
    segment_bytes: u64,
}

impl Look {
    fn margin(&self) -> u64 {
        let wanted = MARGIN_BASE_BYTES + self.store.bytes / MARGIN_STORE_SHARE;
        wanted.min(MARGIN_MAX_BYTES).min(self.disk.total_bytes / MARGIN_DISK_SHARE)
    }

    /// The bytes that are left once the database has written what it has in memory.
    const fn usable(&self) -> u64 {
        (self.disk.free_bytes + self.disk.held_bytes).saturating_sub(self.store.buffered_bytes)
    }

    /// The shortage, if a merge still needs this many bytes.
    fn shortage_beside(&self, merge_bytes: u64, slack_bytes: u64) -> Shortage {
        let left = self.usable().saturating_sub(self.segment_bytes + slack_bytes);
        let bounded = merge_bytes.min(self.disk.total_bytes / ROOM_FOR_MERGE_SHARE);
        // Half of the margin is for journals. They have a bound, and no deletion frees them.
        let journal_bytes = self.store.journal_bytes.min(self.margin() / 2);
        if left < bounded + self.margin() / MARGIN_DIRE_SHARE {
            Shortage::Dire
        } else if left < bounded + self.margin() / MARGIN_SEVERE_SHARE {
            Shortage::Severe
        } else if left + journal_bytes < merge_bytes + self.margin() {
            Shortage::Mild
        } else {
            Shortage::None
        }
    }

    /// The shortage that follows this one (M4).
    fn shortage_after(&self, before: Shortage) -> Shortage {
        let merge_bytes = if broken!(NoRoomKeptForMerge) { 0 } else { self.store.merge_bytes };
        let least = self.shortage_beside(merge_bytes.saturating_sub(self.store.claimed_bytes), 0);
        let most = self.shortage_beside(merge_bytes, self.margin() / MARGIN_SLACK_SHARE);
        before.clamp(least, most)
    }
}

impl Room {
    /// Why the node takes no more values (M3). `None` while it does.
    pub(super) fn error(&self) -> Option<&NodeError> {
        self.no_segment.as_ref().map(|full| &full.error).or(self.exhausted.as_ref())
    }

    pub(super) fn shortage(&self) -> Shortage {
        self.error().map_or(self.shortage, |_| Shortage::Dire)
    }

    /// Whether the database has room for the fold of this many bytes of records (M3).
    pub(super) fn may_fold(&self, bytes: usize) -> bool {
        self.last_look.is_none_or(|(_, look)| look.usable() >= ROOM_FOR_FOLD_FACTOR * bytes as u64)
    }

    /// Whether the helper may be asked for a segment now.
    pub(super) fn may_prepare(&self, now: Instant) -> bool {
        self.no_segment.as_ref().is_none_or(|full| now >= full.retry_at)
    }

    /// Notes that a segment was dropped, and can be used again.
    pub(super) const fn note_freed(&mut self, now: Instant) {
        if let Some(full) = &mut self.no_segment {
            full.retry_at = now;
        }
    }

    /// Notes that a segment of this log was prepared.
    pub(super) fn note_prepared(&mut self, log: LogKind) {
        self.no_segment.take_if(|full| full.log == log);
    }
}

impl<D: Disk> Core<D> {
    /// Notes that there is no room for the next segment of a log.
    pub(super) fn note_full_disk(&mut self, log: LogKind, error: NodeError) {
        match log {
            LogKind::Log => self.log_writer.preparation_failed(),
            LogKind::StateLog => self.state.preparation_failed(),
        }

        let retry_at = self.now + ROOM_CHECK_EVERY;
        self.room.no_segment.get_or_insert(NoSegment { log, error, retry_at }).retry_at = retry_at;
    }

    /// The most trimmed segments that are kept for members that lag behind (M2).
    pub(super) fn lag_segments(&self) -> u64 {
        let Some((_, look)) = &self.room.last_look else { return self.config.lag_segments(0) };
        let usual = self.config.lag_segments(look.disk.free_bytes);
        if self.room.shortage == Shortage::None {
            return usual;
        }
        usual.min((look.margin() / MARGIN_SEVERE_SHARE).div_ceil(self.config.segment_bytes))
    }

    /// Looks at the disk, if that is due.
    pub(super) fn watch_room(&mut self) -> Result<(), NodeError> {
        if self.room.last_look.as_ref().is_some_and(|(at, _)| self.now < *at + ROOM_CHECK_EVERY) {
            return Ok(());
        }
        let Some(look) = self.look_at_disk() else { return Ok(()) };
        let (before, shortage) = (self.room.shortage, look.shortage_after(self.room.shortage));
        let (node, path) = (self.config.node, &self.config.data_dir);
        let is_exhausted = look.usable() < look.margin() / MARGIN_LAST_SHARE;
        self.room.exhausted = is_exhausted.then(|| NodeError::Full { path: path.clone() });
        (self.room.shortage, self.room.last_look) = (shortage, Some((self.now, look)));

        let is_short = shortage > Shortage::None;
        if shortage > before {
            tracing::warn!(%node, ?shortage, free_bytes = look.disk.free_bytes,
                "the disk is full, except for the room that deletions need: {}. Delete objects or make \
                 room, and the node goes on by itself", path.display());
        } else if shortage < before && !is_short {
            tracing::info!(%node, "the disk has room again");
        }
        self.state.set_margin(look.margin(), is_short);
        self.helper.set_short(is_short)
    }

    fn look_at_disk(&self) -> Option<Look> {
        let disk = self.helper.room()?;
        // A log takes turns between two files.
        let next = |log: LogKind, files, bytes: u64| match files {
            0 | 1 => bytes.saturating_sub(disk.pooled_bytes[log as usize]),
            _ => 0,
        };
        let segment_bytes =
            next(LogKind::Log, self.log_writer.segment_count(), self.config.segment_bytes)
                + next(
                    LogKind::StateLog,
                    self.state.segment_count(),
                    self.config.state_segment_bytes,
                );
        Some(Look { disk, store: self.state.size(), segment_bytes })
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken;

    use super::*;

    /// A disk with a margin of 100 bytes, and a store whose largest merge needs 50.
    fn look(free_bytes: u64, claimed_bytes: u64) -> Look {
        Look {
            disk: DiskRoom { total_bytes: 800, free_bytes, held_bytes: 30, ..DiskRoom::default() },
            store: StoreSize {
                buffered_bytes: 10,
                merge_bytes: 50,
                claimed_bytes,
                ..StoreSize::default()
            },
            segment_bytes: 20,
        }
    }

    #[test]
    fn a_shortage_begins_while_there_is_room_for_the_largest_merge() {
        let found = || [150, 149, 82, 65].map(|free| look(free, 0).shortage_after(Shortage::None));
        assert_eq!(found(), Shortage::ALL);
        broken::set(Some("NoRoomKeptForMerge"));
        assert_ne!(found(), Shortage::ALL);
        broken::set(None);
    }

    #[test]
    fn neither_a_merge_nor_a_few_bytes_begin_or_end_a_shortage() {
        for before in [Shortage::None, Shortage::Mild] {
            assert_eq!(look(110, 50).shortage_after(before), before);
            assert_eq!(look(150, 0).shortage_after(before), before);
            assert_eq!(look(160, 0).shortage_after(before), Shortage::None);
        }
    }

    #[test]
    fn a_disk_that_is_a_third_free_stops_no_small_call() {
        let mut look = look(270, 0);
        look.store.merge_bytes = 500;
        assert_eq!(look.shortage_after(Shortage::None), Shortage::Mild);
    }
}

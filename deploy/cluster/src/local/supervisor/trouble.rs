//! Why a node does not run, and when it is started again.
//!
//! The supervisor never gives up on a node, because its trouble may end: a disk gets room, a port becomes
//! free, or a file system is mounted. If the reason stays the same, it is logged once. Each failed start
//! makes the next pause longer.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::node::exit_reason::ExitReason;

/// The base of the pause between failed starts. It doubles with each failed start.
const PAUSE: Duration = Duration::from_millis(50);
/// How often the pause doubles. The longest pause is 12.8 s. So a node whose port is busy for a day costs
/// little, and starts soon after the port is free.
const DOUBLINGS_MAX: u32 = 8;
/// How long a node with a full disk waits before it is started anyway. The file system may not show new room,
/// for example if a quota was raised.
const FULL_PAUSE: Duration = Duration::from_mins(1);
/// A full disk counts as having room again once its free bytes have grown by this much.
const ROOM_BYTES: u64 = 1 << 20;
/// How long a node waits if its directory cannot be used. The pause is long, because each start reads all of
/// the node's log again.
const UNUSABLE_PAUSE: Duration = Duration::from_mins(5);

/// The reason why a node does not run.
pub(super) struct Trouble {
    pub(super) exit_reason: ExitReason,
    /// The last message of the node, or how its process ended.
    pub(super) why: String,
    /// The free bytes on the node's disk at its start or at its end, whichever is less.
    free: u64,
    /// When the node is started again, even if nothing has changed.
    start_at: Instant,
}

impl Trouble {
    pub(super) fn new(exit_reason: ExitReason, why: String, free: u64) -> Self {
        let wait = match exit_reason {
            ExitReason::Failed => Duration::ZERO,
            ExitReason::Full => FULL_PAUSE,
            ExitReason::Unusable => UNUSABLE_PAUSE,
        };
        Self { exit_reason, why, free, start_at: Instant::now() + wait }
    }

    /// Whether a start may help now.
    pub(super) fn may_be_over(&self, directory: &Path) -> bool {
        let has_room = || free_bytes(directory) >= self.free.saturating_add(ROOM_BYTES);
        Instant::now() >= self.start_at || (self.exit_reason == ExitReason::Full && has_room())
    }

    /// Whether a person would call this trouble and `other` the same. Numbers in the messages may differ. If
    /// the disk is full, the messages may also name different files.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let without_numbers =
            |why: &str| why.chars().filter(|c| !c.is_ascii_digit()).collect::<String>();
        self.exit_reason == other.exit_reason
            && (self.exit_reason == ExitReason::Full
                || without_numbers(&self.why) == without_numbers(&other.why))
    }

    /// Tells a person what happens next.
    pub(super) const fn outlook(&self) -> &'static str {
        match self.exit_reason {
            ExitReason::Failed => "starting it again",
            ExitReason::Full => "the node is started again as soon as there is room",
            ExitReason::Unusable => {
                "the node stays down until the cause is fixed; another start is tried every \
                 5 minutes"
            }
        }
    }
}

/// The pause before the next start, after this many failed starts in a row.
pub(super) fn pause(failed_starts: u32) -> Duration {
    if failed_starts < 2 {
        return Duration::ZERO;
    }
    PAUSE * 2u32.pow(failed_starts.min(DOUBLINGS_MAX))
}

/// The free bytes in the file system of a directory, or 0 if they cannot be read.
pub(super) fn free_bytes(directory: &Path) -> u64 {
    rustix::fs::statvfs(directory)
        .ok()
        .and_then(|disk| halfmoon_storage::room_of(&disk))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_begin_after_two_failed_starts_and_grow_up_to_a_limit() {
        let pauses: Vec<u128> = (0..12).map(|starts| pause(starts).as_millis()).collect();
        assert_eq!(pauses[..4], [0, 0, 200, 400]);
        assert_eq!(pauses[8..], [12_800; 4]);
    }

    #[test]
    fn the_same_trouble_is_recognised_with_other_numbers() {
        let trouble = |exit_reason, why: &str| Trouble::new(exit_reason, why.into(), 0);
        let busy = trouble(ExitReason::Failed, "127.0.0.1:4001 is in use");
        assert!(busy.is_like(&trouble(ExitReason::Failed, "127.0.0.1:4002 is in use")));
        assert!(!busy.is_like(&trouble(ExitReason::Failed, "127.0.0.1:4002 is refused")));
        let full = trouble(ExitReason::Full, "the disk is full: a/7.seg");
        assert!(full.is_like(&trouble(ExitReason::Full, "the disk is full: a/store")));
        assert!(!full.is_like(&trouble(ExitReason::Unusable, "the disk is full: a/7.seg")));
    }
}

//! Why an engine suspends a root whose function neither waits nor has just failed. An image has one state for
//! all reasons: [`Rest::Queued`], with the time from which any engine may wake the root.

use halfmoon_wire::broken;
use halfmoon_wire::wait::Rest;

/// How long other engines leave a moving root alone, in ns. After that, they take its engine to be dead.
pub(super) const MOVE_WITHIN_NS: u64 = 5_000_000_000;

/// Why a root is put off. Times are those of the sequencer's clock, in ns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Deferral {
    /// Its function has no room.
    Room,
    /// The rate of its queue allows no attempt before this time.
    Rate(u64),
    /// It moves to the end of the log, and its engine wakes it at once.
    Move,
}

impl Deferral {
    /// What the image says.
    pub(crate) fn rest(self, now_ns: u64) -> Rest {
        let since_ns = match self {
            Self::Room => now_ns,
            Self::Rate(at_ns) => at_ns.max(now_ns),
            // If it were due, any engine could wake it, and send its side effects again.
            Self::Move if broken!(MovedRootIsDue) => now_ns,
            Self::Move => now_ns + MOVE_WITHIN_NS,
        };
        Rest::Queued { since_ns }
    }

    /// What a root waits for now, if its image has this time. Under a rate, a move looks like a wait for it.
    pub(super) const fn of(since_ns: u64, has_rate: bool, now_ns: u64) -> Self {
        match (since_ns > now_ns, has_rate) {
            (false, _) => Self::Room,
            (true, true) => Self::Rate(since_ns),
            (true, false) => Self::Move,
        }
    }
}

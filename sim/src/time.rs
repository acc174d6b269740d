//! Virtual time, in ns since the beginning of a run.

use std::cell::Cell;
use std::rc::Rc;

use crate::random::Random;

/// A microsecond.
pub const MICRO: u64 = 1_000;
/// A millisecond.
pub const MILLI: u64 = 1_000_000;
/// A second.
pub const SECOND: u64 = 1_000_000_000;

/// A day.
pub const DAY: u64 = 86_400 * SECOND;

/// A wall clock that is right may still be this far off, in ns.
pub const RIGHT_WITHIN_NS: u64 = 200 * MILLI;

/// Each run begins this long after 1970, so that clocks can be behind. That is a Thursday, and the first of a
/// month.
const BEGIN_NS: u64 = 273 * DAY + SECOND;

/// A machine's clock for the time since 1970. Clones are handles to the same clock.
#[derive(Clone, Debug, Default)]
pub struct WallClock(Rc<Cell<Skew>>);

/// How wrong a wall clock is.
#[derive(Clone, Copy, Debug, Default)]
struct Skew {
    since: u64,
    /// How far the clock was ahead then, in ns.
    ahead_ns: i64,
    drift_ppm: i64,
}

impl WallClock {
    /// The true time since 1970 at this moment of a run, in ns.
    #[must_use]
    pub const fn true_ns(now: u64) -> u64 {
        BEGIN_NS + now
    }

    /// The time that the clock shows at this moment, in ns since 1970.
    #[must_use]
    pub fn time_ns(&self, now: u64) -> u64 {
        let Skew { since, ahead_ns, drift_ppm } = self.0.get();
        let gained_ns = (now.saturating_sub(since) / MICRO).cast_signed() * drift_ppm / 1000;
        Self::true_ns(now).saturating_add_signed(ahead_ns + gained_ns)
    }

    /// Sets the clock ahead of the true time, and lets it gain time from now on. Both may be negative.
    pub fn set(&self, now: u64, ahead_ns: i64, drift_ppm: i64) {
        self.0.set(Skew { since: now, ahead_ns, drift_ppm });
    }
}

/// A machine's monotonic clock. The clock has an offset, and runs fast or slow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// How far the clock is ahead of the true time, in ns.
    pub ahead_ns: u64,
    /// How much time the clock gains, in parts per million. A negative number: it loses time.
    pub drift_ppm: i64,
}

impl Clock {
    /// Draws the clock of a machine.
    pub fn draw(random: &mut Random) -> Self {
        let ahead_ns = random.below(10 * SECOND);
        Self { ahead_ns, drift_ppm: random.below(400).cast_signed() - 200 }
    }

    /// The time that the clock shows at this true time.
    #[must_use]
    pub fn local_time(self, true_ns: u64) -> u64 {
        let gained = i128::from(true_ns) * i128::from(self.drift_ppm) / 1_000_000;
        let local_ns = i128::from(true_ns) + gained + i128::from(self.ahead_ns);
        u64::try_from(local_ns).unwrap_or(0)
    }

    /// The true time at which the clock shows this time, or a little later.
    #[must_use]
    pub fn true_time(self, local_ns: u64) -> u64 {
        let passed = i128::from(local_ns) - i128::from(self.ahead_ns);
        let true_ns = passed * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm)) + 1;
        u64::try_from(true_ns).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_true_time_of_a_clock_time_is_never_too_early_and_at_most_2_ns_late() {
        for drift_ppm in [-200, 0, 50, 300] {
            let clock = Clock { ahead_ns: 12 * SECOND, drift_ppm };
            for now in [0, 1, 999, 123_456_789, 3_600 * SECOND] {
                let shown = clock.local_time(now);
                assert!(clock.local_time(clock.true_time(shown)) >= shown);
                assert!(clock.true_time(shown) <= now + 2);
            }
        }
    }
}

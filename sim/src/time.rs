//! Virtual time, in ns since the beginning of a run.

/// A microsecond.
pub const MICRO: u64 = 1_000;
/// A millisecond.
pub const MILLI: u64 = 1_000_000;
/// A second.
pub const SECOND: u64 = 1_000_000_000;

/// A machine's clock. The clock has an offset, and runs fast or slow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// How far the clock is ahead of the true time, in ns.
    pub ahead_ns: u64,
    /// How much time the clock gains, in parts per million. A negative number: it loses time.
    pub drift_ppm: i64,
}

impl Clock {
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

//! Tells which functions are *failing*: many of their attempts have failed in a row. Usually, a service that
//! they need is away. Each new root would make about ten quick attempts then, and together they would take
//! the engine from other functions. Nothing here waits, or knows the engine.

use std::collections::BTreeMap;

use halfmoon_wire::{FunctionName, broken};

/// A function is failing once so many of its attempts have failed in a row.
pub(crate) const FAILING_FROM: u32 = 1024;
/// A streak is over after this time without a failure, in ns. That is twice the longest pause of a root.
const OVER_AFTER_NS: u64 = 60_000_000_000;

/// The functions whose last attempt has failed.
#[derive(Default)]
pub(crate) struct Streaks(BTreeMap<FunctionName, Streak>);

#[derive(Default)]
struct Streak {
    failures: u32,
    /// When it is over, unless another attempt fails, in ns.
    until_ns: u64,
}

impl Streak {
    const fn is_long(&self, now_ns: u64) -> bool {
        self.failures >= FAILING_FROM && now_ns < self.until_ns
    }
}

impl Streaks {
    /// Counts an attempt that has failed. Returns the length of its streak.
    pub(crate) fn note_failure(&mut self, function: FunctionName, now_ns: u64) -> u32 {
        if self.0.get(&function).is_none_or(|streak| streak.until_ns <= now_ns) {
            self.0.retain(|_, streak| now_ns < streak.until_ns);
        }

        let streak = self.0.entry(function).or_default();
        streak.failures = streak.failures.saturating_add(1);
        streak.until_ns = now_ns + OVER_AFTER_NS;
        streak.failures
    }

    /// Notes that an attempt has ended its root, or has reached a wait. Most of the time no function has a
    /// streak, and the name is not needed.
    pub(crate) fn note_success(&mut self, function: impl FnOnce() -> FunctionName) {
        if !self.0.is_empty() && !broken!(StreakOutlastsSuccess) {
            self.0.remove(&function());
        }
    }

    pub(crate) fn is_failing(&self, function: &FunctionName, now_ns: u64) -> bool {
        self.0.get(function).is_some_and(|streak| streak.is_long(now_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn a_streak_is_forgotten_if_no_attempt_follows() {
        let mut streaks = Streaks::default();
        for function in ["f", "g"] {
            (0..FAILING_FROM).for_each(|_| _ = streaks.note_failure(name(function), 0));
        }

        let failing = |now_ns| ["f", "g"].map(|it| streaks.is_failing(&name(it), now_ns));
        assert_eq!([OVER_AFTER_NS - 1, OVER_AFTER_NS].map(failing), [[true; 2], [false; 2]]);
        assert_eq!((streaks.note_failure(name("f"), OVER_AFTER_NS), streaks.0.len()), (1, 1));
    }
}

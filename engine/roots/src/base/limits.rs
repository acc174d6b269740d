//! Decides when a root whose attempts fail is tried again, and when it has failed too often.

use halfmoon_registry::manifest::{FunctionSpec, RETRY_FOR_DEFAULT_MS};
use halfmoon_wire::FunctionName;

use crate::base::Base;
use crate::base::backoff::pause_ns;

/// The longest pause, in ns. The end of an outage is noticed at most this late, and a function that always
/// fails costs only about two worker processes a minute.
const PAUSE_MAX_NS: u64 = 30_000_000_000;
/// After so many failures, a pause is over a second. A root that rests this long is suspended.
const FAILURES_OF_LONG_PAUSE: u32 = 10;
/// The shortest pause that a function gets when it asks for one, in ns. The minimum keeps a function that
/// retries all the time from occupying a processor.
const ASKED_MIN_NS: u64 = 10_000_000;
/// The longest pause that a function gets, in ns: a day. A function that wants a longer pause asks again in
/// its next attempt.
const ASKED_MAX_NS: u64 = 24 * 60 * 60 * 1_000_000_000;

/// How often, or for how long, a root whose attempts fail is attempted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    /// The most attempts; 0 means any number.
    attempts: u32,
    /// The longest time from the first failure on, in ns; `None` means no time limit.
    time_ns: Option<u64>,
    /// The next attempt begins at this time at the latest, in ns.
    latest_ns: u64,
}

/// The consecutive failures of a root.
#[derive(Clone, Default, Debug)]
pub(crate) struct Failures {
    count: u32,
    /// When the first one happened, in ns, or when this engine has learned of them.
    first_ns: Option<u64>,
    /// For how long they had gone on by then, in ns.
    earlier_ns: u64,
}

/// The kind of pause after a failure.
#[derive(Clone, Copy)]
pub(crate) enum Pause {
    /// It doubles with each failure.
    Growing,
    /// Likewise, but the short pauses are left out.
    Long,
    /// The function asks for this time, in ns.
    Asked(u64),
}

/// The decision after a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// Another attempt follows, at this time in ns.
    Again(u64),
    /// No attempt follows, because a limit is reached.
    Over,
}

impl Limits {
    /// No limits.
    pub(crate) const NONE: Self = Self::of_try(u64::MAX);

    /// The limits after a failed try of a side effect that has its own. The root is never parked for that.
    /// The side effect is given up at `end_ns`, so no pause goes beyond that.
    pub(crate) const fn of_try(end_ns: u64) -> Self {
        Self { attempts: 0, time_ns: None, latest_ns: end_ns }
    }

    /// The limits of a function, or the default limits if the function is not known.
    pub(crate) fn of(spec: Option<&FunctionSpec>) -> Self {
        let (attempts, time_ms) = match spec {
            Some(spec) => (spec.max_attempts, spec.retried_for_ms()),
            None => (0, Some(RETRY_FOR_DEFAULT_MS)),
        };
        Self { attempts, time_ns: time_ms.map(|ms| ms.saturating_mul(1_000_000)), ..Self::NONE }
    }

    /// The limits that a function declares now.
    pub(crate) fn declared(base: &Base, function: &FunctionName) -> Self {
        let registry = base.registry.borrow();
        Self::of(registry.last_version(function).map(|function| &*function.spec))
    }

    /// The limits that a function declares now, unless it declares none.
    pub(crate) fn own(base: &Base, function: &FunctionName) -> Option<Self> {
        let registry = base.registry.borrow();
        let spec = &registry.last_version(function)?.spec;
        (spec.max_attempts > 0 || spec.retry_for_ms > 0).then(|| Self::of(Some(spec)))
    }

    /// The limits that keep both these and `other`.
    pub(crate) fn and(self, other: Self) -> Self {
        let attempts = [self.attempts, other.attempts].into_iter().filter(|most| *most > 0).min();
        Self {
            attempts: attempts.unwrap_or(0),
            time_ns: self.time_ns.into_iter().chain(other.time_ns).min(),
            latest_ns: self.latest_ns.min(other.latest_ns),
        }
    }

    /// When the time limit is reached if the first failure was at `first_ns`; `None` if there is no such
    /// limit.
    pub(crate) fn end_ns(self, first_ns: u64) -> Option<u64> {
        Some(first_ns.saturating_add(self.time_ns?))
    }

    /// When the side effect that has failed is given up, in ns; `u64::MAX` if it never is.
    pub(crate) const fn latest_ns(self) -> u64 {
        self.latest_ns
    }

    /// Whether the function says how often it may be attempted.
    pub(crate) const fn counts_attempts(self) -> bool {
        self.attempts > 0
    }
}

impl Failures {
    /// The failures of a root that was woken at `now_ns`. They have gone on for `for_ns`.
    pub(crate) const fn carried_over(count: u32, for_ns: u64, now_ns: u64) -> Self {
        Self { count, first_ns: Some(now_ns), earlier_ns: for_ns }
    }

    /// The number of failures.
    pub(crate) const fn count(&self) -> u32 {
        self.count
    }

    /// Counts an attempt that failed at `now_ns`, and decides what follows. `random` spreads the next
    /// attempts of roots that failed together.
    pub(crate) fn note(
        &mut self,
        now_ns: u64,
        pause: Pause,
        limits: Limits,
        random: u128,
    ) -> Verdict {
        self.count = self.count.saturating_add(1);
        self.first_ns.get_or_insert(now_ns);

        let end_ns = self.end_ns(limits);
        let was_too_often = limits.counts_attempts() && self.count >= limits.attempts;
        let was_too_long = end_ns.is_some_and(|end_ns| now_ns >= end_ns);
        if was_too_often || was_too_long {
            return Verdict::Over;
        }
        let latest_ns = limits.latest_ns.max(now_ns);
        let failures = match pause {
            Pause::Growing => self.count,
            Pause::Long => self.count.max(FAILURES_OF_LONG_PAUSE),
            Pause::Asked(asked_ns) => {
                return Verdict::Again(
                    latest_ns.min(now_ns + asked_ns.clamp(ASKED_MIN_NS, ASKED_MAX_NS)),
                );
            }
        };

        let at_ns = latest_ns.min(now_ns + pause_ns(failures, PAUSE_MAX_NS, random));
        // No pause goes beyond the time limit, so the last attempt is made exactly at the limit.
        Verdict::Again(end_ns.map_or(at_ns, |end_ns| at_ns.min(end_ns)))
    }

    /// Whether no further attempt follows if the attempt at `at_ns` fails, too.
    pub(crate) fn is_last(&self, at_ns: u64, limits: Limits) -> bool {
        let is_last_by_count = limits.counts_attempts() && self.count + 1 >= limits.attempts;
        is_last_by_count || self.end_ns(limits).is_some_and(|end| at_ns >= end)
    }

    /// When the time limit is reached, in ns; `None` if there is no such limit, or no failure yet.
    pub(crate) fn end_ns(&self, limits: Limits) -> Option<u64> {
        Some(limits.end_ns(self.first_ns?)?.saturating_sub(self.earlier_ns))
    }

    /// The time from the first failure until `at_ns`, in ns.
    pub(crate) fn duration_until(&self, at_ns: u64) -> u64 {
        self.first_ns.map_or(0, |first| at_ns.saturating_sub(first) + self.earlier_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    /// When the first attempt fails, in ns.
    const START_NS: u64 = 7;

    fn limits(attempts: u32, seconds: Option<u64>) -> Limits {
        Limits { attempts, time_ns: seconds.map(|seconds| seconds * SECOND), ..Limits::NONE }
    }

    /// The times of all attempts of a root, in ns, if each attempt fails at once.
    fn attempt_times(limits: Limits, random: u128) -> Vec<u64> {
        let (mut failures, mut now_ns, mut times) = (Failures::default(), START_NS, vec![START_NS]);
        while let Verdict::Again(at_ns) = failures.note(now_ns, Pause::Growing, limits, random) {
            assert!(at_ns > now_ns);
            now_ns = at_ns;
            times.push(at_ns);
        }
        times
    }

    #[test]
    fn a_root_outlasts_an_outage_of_minutes_and_soon_notices_its_end() {
        for random in [0, 12_345_678_901, u128::MAX] {
            let times = attempt_times(Limits::of(None), random);
            let pauses = || times.array_windows().map(|[one, next]| next - one);
            assert!(pauses().max().unwrap() <= PAUSE_MAX_NS);
            let first_pauses = pauses().take(8).sum::<u64>();
            assert!(first_pauses < 2 * SECOND, "the end of a short outage is noticed at once");
            assert_eq!(times.last().unwrap() - START_NS, RETRY_FOR_DEFAULT_MS * 1_000_000);
            assert!(times.len() < 300, "{} attempts cost too much", times.len());
        }
    }

    #[test]
    fn declared_limits_are_kept() {
        assert_eq!(attempt_times(limits(3, None), 0).len(), 3);
        assert_eq!(attempt_times(limits(1, None), 0).len(), 1);
        let times = attempt_times(limits(100, Some(2)), 0);
        assert_eq!(times.last(), Some(&(START_NS + 2 * SECOND)));

        let spec = |text: &str| serde_json::from_str::<FunctionSpec>(text).unwrap();
        let of = |text: &str| Limits::of(Some(&spec(text)));
        assert_eq!(of(r#"{"name":"f"}"#), Limits::of(None));
        assert_eq!(of(r#"{"name":"f","max_attempts":3}"#), limits(3, None));
        assert_eq!(of(r#"{"name":"f","retry_for_ms":5000}"#), limits(0, Some(5)));
        assert_eq!(of(r#"{"name":"f","max_attempts":3,"retry_for_ms":5000}"#), limits(3, Some(5)));
    }

    #[test]
    fn the_last_attempt_is_known_before_it_is_made() {
        for limits in [limits(3, None), limits(0, Some(2)), limits(5, Some(1))] {
            let (mut failures, mut now_ns, mut was_last) = (Failures::default(), START_NS, false);
            while let Verdict::Again(at_ns) = failures.note(now_ns, Pause::Growing, limits, 9) {
                assert!(!was_last, "an attempt follows the last one");
                (now_ns, was_last) = (at_ns, failures.is_last(at_ns, limits));
            }
            assert!(was_last);
        }
    }

    #[test]
    fn a_function_gets_the_pause_that_it_asks_for_within_bounds() {
        let next = |asked| Failures::default().note(0, Pause::Asked(asked), limits(0, Some(1)), 9);
        assert_eq!(next(90 * SECOND), Verdict::Again(90 * SECOND));
        assert_eq!(next(0), Verdict::Again(ASKED_MIN_NS));
        assert_eq!(next(u64::MAX), Verdict::Again(ASKED_MAX_NS));
    }
}

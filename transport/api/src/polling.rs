//! Adaptive polling: a thread without work polls for a while before it sleeps.
//!
//! Waking a sleeping processor is the slowest part of delivering a message, especially in a virtual machine.
//! Polling saves that time, but keeps the processor busy. Three rules limit what it costs:
//!
//! - **A thread polls only if its recent waits were short.** Short waits earn it *credit*, which is time that
//!   it may poll. Long waits use the credit up. So an idle thread sleeps, and no thread polls in vain for
//!   longer than its short waits took.
//! - **It yields its processor after each check.** So nodes can share a processor, and all of them poll.
//! - **It stops for a while if yields often take long.** Then other threads have real work for the processor.
//!   A thread that sleeps gets the processor back sooner, and finds more work at once when it wakes.

use std::time::{Duration, Instant};

/// The longest time for which a thread polls. This is enough for an append to a disk with a fast flush.
/// Beside a longer wait, the time to wake up hardly matters.
pub const POLL_MAX: Duration = Duration::from_millis(1);

/// The most credit that a thread can have. When a load ends, this is the total time for which the thread
/// polls without success.
const CREDIT_MAX: Duration = Duration::from_millis(4);

/// A yield that takes longer than this shows that the processor is needed for other work.
const YIELD_MAX: Duration = Duration::from_micros(500);

/// Such a yield adds this many times its length to the thread's *debt*, which shrinks again as time passes.
/// So in the long run, the thread loses at most one part in this many of its time to such yields.
const DEBT_FACTOR: u32 = 20;

/// A thread with more debt than this does not poll. Less is allowed, so that a short burst of background
/// work, such as a fold, does not stop the polling.
const DEBT_ALLOWED: Duration = Duration::from_millis(200);

/// The most debt. The limit is needed because a yield also takes long if the whole process is stopped.
const DEBT_MAX: Duration = Duration::from_secs(1);

/// Decides when one thread polls.
#[derive(Debug, Default)]
pub struct Poller {
    credit: Duration,
    /// The time at which the debt from long yields will have shrunk to nothing.
    debt_ends: Option<Instant>,
}

impl Poller {
    /// Polls during a wait. The wait has begun at `began`, and may last for `at_most`. Returns whether
    /// `has_work` has found something. If not, the caller sleeps for the rest of its wait.
    pub fn poll(
        &mut self,
        began: Instant,
        at_most: Duration,
        mut has_work: impl FnMut() -> bool,
    ) -> bool {
        if !self.may_poll(began) {
            return false;
        }

        let end = began + at_most.min(POLL_MAX);
        while !has_work() {
            let before = Instant::now();
            if before >= end || !self.may_poll(before) {
                return false;
            }
            std::thread::yield_now();
            self.note_yield(before, Instant::now());
        }
        true
    }

    /// Notes how long a wait has lasted, with its polling and its sleep. Call this after every wait. If the
    /// wait has lasted for `at_most`, no work has come, and it earns no credit however short it was.
    pub fn note_wait(&mut self, waited: Duration, at_most: Duration) {
        self.credit = if waited <= POLL_MAX && waited < at_most {
            (self.credit + waited).min(CREDIT_MAX)
        } else {
            self.credit.saturating_sub(waited.min(POLL_MAX))
        };
    }

    fn may_poll(&self, now: Instant) -> bool {
        self.credit >= POLL_MAX && self.debt(now) <= DEBT_ALLOWED
    }

    fn debt(&self, now: Instant) -> Duration {
        self.debt_ends.map_or(Duration::ZERO, |end| end.saturating_duration_since(now))
    }

    fn note_yield(&mut self, before: Instant, after: Instant) {
        let took = after.saturating_duration_since(before);
        if took > YIELD_MAX {
            let debt = self.debt(after) + took * DEBT_FACTOR;
            self.debt_ends = Some(after + debt.min(DEBT_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_micros(200);
    const LONG: Duration = Duration::from_millis(10);

    /// A poller that has had so many short waits that it has the most credit possible.
    fn under_load() -> Poller {
        let mut poller = Poller::default();
        for _ in 0..1000 {
            poller.note_wait(SHORT, Duration::MAX);
        }
        poller
    }

    #[test]
    fn a_thread_that_only_exchanges_heartbeats_never_polls() {
        let mut poller = Poller::default();
        for waited in [SHORT, SHORT, SHORT, LONG].repeat(100) {
            assert!(!poller.poll(Instant::now(), LONG, || true));
            poller.note_wait(waited, Duration::MAX);
        }
    }

    #[test]
    fn a_thread_polls_under_load_and_stops_soon_after_the_load_ends() {
        let mut poller = under_load();
        for _ in 0..CREDIT_MAX.as_micros() / POLL_MAX.as_micros() {
            assert!(poller.poll(Instant::now(), LONG, || true));
            poller.note_wait(LONG, Duration::MAX);
        }
        assert!(!poller.poll(Instant::now(), LONG, || true));
    }

    #[test]
    fn short_waits_that_time_out_do_not_keep_a_thread_polling() {
        let mut poller = under_load();
        for _ in 0..100 {
            poller.note_wait(SHORT, SHORT);
        }
        assert!(!poller.poll(Instant::now(), SHORT, || true));
    }

    #[test]
    fn a_thread_stops_polling_when_its_time_is_over() {
        let now = Instant::now();
        for (began, at_most) in [(now, Duration::ZERO), (now - POLL_MAX, LONG)] {
            let mut checks = 0;
            let has_work = || {
                checks += 1;
                false
            };
            assert!(!under_load().poll(began, at_most, has_work));
            assert_eq!(checks, 1);
        }
    }

    #[test]
    fn a_very_long_yield_makes_a_thread_pause_in_proportion() {
        let (took, day) = (3 * LONG, Duration::from_hours(24));
        for (took, debt) in [(took, took * DEBT_FACTOR), (day, DEBT_MAX)] {
            let (mut poller, before) = (under_load(), Instant::now());
            let after = before + took;
            poller.note_yield(before, after);

            let pause = debt - DEBT_ALLOWED;
            assert!(!poller.may_poll(after + pause - SHORT));
            assert!(poller.may_poll(after + pause));
        }
    }

    /// Lets a yield of this length begin every 40 ms, for four seconds. Returns whether the thread pauses.
    fn pauses_if_yields_take(took: Duration) -> bool {
        let (mut poller, start) = (under_load(), Instant::now());
        (0..100).any(|count| {
            let before = start + count * Duration::from_millis(40);
            poller.note_yield(before, before + took);
            !poller.may_poll(before + took)
        })
    }

    #[test]
    fn a_thread_pauses_only_if_long_yields_take_more_than_a_twentieth_of_its_time() {
        assert!(!pauses_if_yields_take(Duration::from_millis(2)));
        assert!(pauses_if_yields_take(Duration::from_millis(3)));
    }

    #[test]
    fn short_yields_never_make_a_thread_pause() {
        let (mut poller, mut now) = (under_load(), Instant::now());
        for _ in 0..1000 {
            poller.note_yield(now, now + YIELD_MAX);
            now += YIELD_MAX;
            assert!(poller.may_poll(now));
        }
    }
}

//! What a worker's thread does before it sleeps. It first *spins*: it checks for a message many times, and
//! keeps its processor. Then it *polls*: it goes on checking, but yields its processor after each check, as
//! nodes do.

use std::hint;
use std::time::{Duration, Instant};

use halfmoon_transport::polling::Poller;

use crate::SPIN_ENV;

/// How often a thread checks for messages when it spins, on machines with cores to spare.
const SPIN_DEFAULT: u32 = 2_000;
/// The least number of checks, unless spinning is off.
const SPIN_MIN: u32 = 16;
/// A machine with this many cores or fewer has none to spare.
const SMALL_MACHINE_CORES: usize = 2;

/// How one thread waits for messages.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// The most checks when the thread spins.
    spin_max: u32,
    /// How many checks the next spin makes. The number doubles if a spin finds a message, and halves if it
    /// finds none.
    spin_budget: u32,
    /// `None` if the thread never polls.
    poller: Option<Poller>,
    /// When the thread began to wait, if it waits now. Messages for other threads do not end the wait.
    began: Option<Instant>,
}

impl Waiting {
    /// Waits as [`SPIN_ENV`] says.
    pub(crate) fn from_env() -> Self {
        Self::new(std::env::var(SPIN_ENV).ok().and_then(|text| text.parse().ok()))
    }

    /// `configured` is the value of [`SPIN_ENV`], if that is set.
    fn new(configured: Option<u32>) -> Self {
        let spin_max = configured.unwrap_or_else(|| {
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            if cores <= SMALL_MACHINE_CORES { 0 } else { SPIN_DEFAULT }
        });
        let poller = (configured != Some(0)).then(Poller::default);
        Self { spin_max, spin_budget: spin_max, poller, began: None }
    }

    /// Spins until `is_ready`, or until the budget is used up. Returns whether `is_ready` became true.
    pub(crate) fn spin(&mut self, is_ready: impl Fn() -> bool) -> bool {
        if is_ready() {
            return true;
        }
        for _ in 0..self.spin_budget {
            hint::spin_loop();
            if is_ready() {
                self.spin_budget = self.spin_budget.saturating_mul(2).min(self.spin_max);
                return true;
            }
        }
        self.spin_budget = (self.spin_budget / 2).max(SPIN_MIN.min(self.spin_max));
        false
    }

    /// Polls until `is_ready`, for as long as the [`Poller`] allows. Returns whether `is_ready` became true.
    pub(crate) fn poll(&mut self, at_most: Duration, is_ready: impl Fn() -> bool) -> bool {
        let Some(poller) = &mut self.poller else { return false };
        poller.poll(*self.began.get_or_insert_with(Instant::now), at_most, is_ready)
    }

    /// Notes that the wait is over. It was allowed to last for `at_most`.
    pub(crate) fn end(&mut self, at_most: Duration) {
        if let (Some(poller), Some(began)) = (&mut self.poller, self.began.take()) {
            poller.note_wait(began.elapsed(), at_most);
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_transport::polling::POLL_MAX;

    use super::*;

    // A `Poller` polls only while it has *credit*. Short waits earn credit, and long ones use it up.

    #[test]
    fn a_thread_polls_after_short_waits_unless_spinning_is_turned_off() {
        for (configured, polls) in [(None, true), (Some(100), true), (Some(0), false)] {
            let mut waiting = Waiting::new(configured);
            assert!(!waiting.poll(POLL_MAX, || true), "a new thread has no credit");
            if let Some(poller) = &mut waiting.poller {
                poller.note_wait(POLL_MAX, Duration::MAX);
            }
            assert_eq!(waiting.poll(POLL_MAX, || true), polls, "with {configured:?}");
        }
    }

    #[test]
    fn a_long_wait_uses_up_credit() {
        let mut waiting = Waiting::new(None);
        waiting.poller.as_mut().unwrap().note_wait(POLL_MAX, Duration::MAX);
        waiting.began = Some(Instant::now() - 2 * POLL_MAX);
        waiting.end(Duration::MAX);
        assert!(!waiting.poll(POLL_MAX, || true));
    }
}

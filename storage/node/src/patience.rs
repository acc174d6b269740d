//! The time that a peer gets for an answer. A fixed limit would never be met by a disk or link that is slower
//! than that, so the limit follows what happens.

use std::time::{Duration, Instant};

use crate::limits::PEER_TIMEOUT_MAX;

/// A peer gets this many times as long as the last answer took.
const MARGIN: u32 = 4;

/// The time limit for one request after another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    least: Duration,
    limit: Duration,
    /// When the last request began.
    began: Instant,
}

impl Patience {
    /// Begins with the limit `least`, and never goes below it.
    pub(crate) const fn new(least: Duration, now: Instant) -> Self {
        Self { least, limit: least, began: now }
    }

    /// Notes that a request begins. Returns its deadline.
    pub(crate) fn begin(&mut self, now: Instant) -> Instant {
        self.began = now;
        now + self.limit
    }

    /// Notes that the request was answered.
    pub(crate) fn answered(&mut self, now: Instant) {
        // One quick answer does not show that the next one is quick, too.
        let took = now.saturating_duration_since(self.began);
        self.limit = (MARGIN * took).max(self.limit / 2).clamp(self.least, PEER_TIMEOUT_MAX);
    }

    /// Notes that the deadline has passed.
    pub(crate) fn timed_out(&mut self) {
        self.limit = (2 * self.limit).min(PEER_TIMEOUT_MAX);
    }
}

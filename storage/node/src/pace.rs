//! How long the latest writes to the log have taken. Benchmarks of a running cluster ask for that.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of writes whose times are kept.
const SAMPLES_MAX: usize = 63;

/// The times of the latest writes. One write is timed at a time.
#[derive(Default)]
pub(crate) struct FlushTimes {
    /// The number of the write that is being timed, and when it began.
    timed: Option<(u64, Instant)>,
    samples: VecDeque<Duration>,
}

impl FlushTimes {
    pub(crate) fn note_begun(&mut self, number: u64, now: Instant) {
        self.timed.get_or_insert((number, now));
    }

    pub(crate) fn note_done(&mut self, number: u64, now: Instant) {
        let Some((_, began)) = self.timed.take_if(|(timed, _)| *timed == number) else { return };
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(now.saturating_duration_since(began));
    }

    /// The median time in ns, or 0 if no write has ended.
    pub(crate) fn median_ns(&self) -> u64 {
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_unstable();
        let median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        u64::try_from(median.as_nanos()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_of_the_latest_writes_that_were_timed() {
        let (mut times, now) = (FlushTimes::default(), Instant::now());
        assert_eq!(times.median_ns(), 0);

        for (number, ns) in (0..).step_by(2).zip([[900; 200].as_slice(), &[7; 32]].concat()) {
            times.note_begun(number, now);
            times.note_begun(number + 1, now);
            times.note_done(number + 1, now + Duration::from_secs(1));
            times.note_done(number, now + Duration::from_nanos(ns));
        }
        assert_eq!(times.median_ns(), 7);
    }
}

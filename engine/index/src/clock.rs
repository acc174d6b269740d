//! Tells a function the time at a position in the log. The time that one function sees never goes back.
//!
//! A function that asks for the time gets the timestamp of the record at its cursor. Timestamps come from the
//! sequencer's clock. If that clock was ahead and is corrected, later records have lower timestamps. So a
//! function gets the highest timestamp between the position at which it began and its cursor. This depends on
//! the log alone, so every attempt gets the same time.

use std::collections::VecDeque;

use halfmoon_wire::SeqNum;

/// The most peaks that are remembered. A *peak* is the last record before timestamps went back.
///
/// A clock is corrected a few times a year. If a clock jumps all the time, the oldest peaks are forgotten.
/// Then functions that began before them may see time go back.
const PEAKS_MAX: usize = 1024;

/// Remembers where the timestamps of the log went back.
#[derive(Debug, Default)]
pub struct Clock {
    /// The last record.
    last: Stamp,
    /// The peaks, in the order of the log.
    peaks: VecDeque<Stamp>,
}

/// The timestamp of a record.
#[derive(Clone, Copy, Debug, Default)]
struct Stamp {
    seq: SeqNum,
    time_ns: u64,
}

impl Clock {
    /// Notes the next record of the log.
    pub fn applied(&mut self, seq: SeqNum, time_ns: u64) {
        if time_ns < self.last.time_ns {
            if self.peaks.len() == PEAKS_MAX {
                self.peaks.pop_front();
            }
            self.peaks.push_back(self.last);
        }
        self.last = Stamp { seq, time_ns };
    }

    /// The time at `seq` for a function that began at `since`. `time_ns` is the timestamp of the record at
    /// `seq`.
    #[must_use]
    pub fn time(&self, since: SeqNum, seq: SeqNum, time_ns: u64) -> u64 {
        let since_then = self.peaks.iter().filter(|peak| (since..seq).contains(&peak.seq));
        since_then.map(|peak| peak.time_ns).fold(time_ns, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_never_goes_back_for_a_function_that_began_before_timestamps_did() {
        let stamps = [10, 11, 900, 901, 12, 13, 500, 14];
        let mut clock = Clock::default();
        for (seq, time_ns) in (1..).zip(stamps) {
            clock.applied(SeqNum(seq), time_ns);
        }

        let times = |since: u64| -> Vec<u64> {
            let at = |seq: u64| {
                clock.time(SeqNum(since), SeqNum(seq), stamps[usize::try_from(seq).unwrap() - 1])
            };
            (since..=8).map(at).collect()
        };

        assert_eq!(times(1), [10, 11, 900, 901, 901, 901, 901, 901]);
        assert_eq!(times(5), [12, 13, 500, 500]);
        assert_eq!(times(8), [14]);
    }
}

//! Measures the part of the log that is not trimmed: its size, and the age of its records.

use std::collections::VecDeque;

use halfmoon_wire::SeqNum;

/// The number of records between two samples. A size is wrong by at most about this many records.
const SAMPLE_EVERY: u64 = 64;
/// The longest time between two samples, in ns. Ages are accurate to within this time.
const SAMPLE_EVERY_NS: u64 = 1_000_000_000;

/// The size and the age of the untrimmed part of the log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LogStats {
    /// The number of records.
    pub records: u64,
    /// The bytes of these records, and of a few records before them.
    pub bytes: u64,
    /// Bytes of all records that were applied, also of those that are trimmed.
    pub applied_bytes: u64,
    /// How much older the record at the safe point is than the last one, in ns. The age grows while an old
    /// root is unfinished.
    pub safe_point_age_ns: u64,
}

/// Remembers the size of the log and the time at some positions, the *samples*.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    samples: VecDeque<Sample>,
    /// Bytes of all records so far.
    bytes: u64,
    /// The timestamp of the last record.
    time_ns: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The position of a record.
    seq: SeqNum,
    /// Bytes of all records before it.
    bytes: u64,
    /// The record's timestamp.
    time_ns: u64,
}

impl Samples {
    /// Notes the size and the timestamp of the next record.
    pub(crate) fn add(&mut self, seq: SeqNum, bytes: usize, time_ns: u64) {
        let is_due = |last: &Sample| {
            seq.0 > last.seq.0 + SAMPLE_EVERY
                || time_ns.saturating_sub(last.time_ns) >= SAMPLE_EVERY_NS
        };
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back(Sample { seq, bytes: self.bytes, time_ns });
        }
        self.bytes += bytes as u64;
        self.time_ns = time_ns;
    }

    /// Notes that the log now begins after `start`, and drops the samples that are no longer needed.
    pub(crate) fn trim(&mut self, start: SeqNum) {
        while self.samples.get(1).is_some_and(|second| second.seq <= start.next()) {
            self.samples.pop_front();
        }
    }

    /// Bytes of the log. These include a few trimmed records, because they are counted from a sample on.
    pub(crate) fn bytes(&self) -> u64 {
        self.samples.front().map_or(0, |first| self.bytes - first.bytes)
    }

    /// Bytes of all records so far.
    pub(crate) const fn all_bytes(&self) -> u64 {
        self.bytes
    }

    /// How much older the record at `seq` is than the last one, in ns.
    pub(crate) fn age_ns(&self, seq: SeqNum) -> u64 {
        let after = self.samples.partition_point(|sample| sample.seq <= seq);
        let sample = after.checked_sub(1).and_then(|last| self.samples.get(last));
        sample
            .or(self.samples.front())
            .map_or(0, |sample| self.time_ns.saturating_sub(sample.time_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_shrinks_as_the_log_is_trimmed() {
        let mut samples = Samples::default();
        assert_eq!(samples.bytes(), 0);
        (1..=1000).for_each(|seq| samples.add(SeqNum(seq), 10, 0));
        assert_eq!(samples.bytes(), 10_000);

        for start in [1, 64, 65, 500, 999, 1000] {
            samples.trim(SeqNum(start));
            let (bytes, exact) = (samples.bytes(), (1000 - start) * 10);
            assert!((exact..=exact + 10 * (SAMPLE_EVERY + 1)).contains(&bytes), "{start}: {bytes}");
            assert_eq!(samples.all_bytes(), 10_000);
        }
        assert!(samples.samples.len() <= 2);
    }

    #[test]
    fn ages_are_accurate_even_in_a_log_that_hardly_grows() {
        let mut samples = Samples::default();
        assert_eq!(samples.age_ns(SeqNum(0)), 0);
        (1..=9).for_each(|seq| samples.add(SeqNum(seq), 10, seq * SAMPLE_EVERY_NS));
        assert_eq!([1, 5, 9].map(|seq| samples.age_ns(SeqNum(seq)) / SAMPLE_EVERY_NS), [8, 4, 0]);
        samples.trim(SeqNum(5));
        assert_eq!([1, 7].map(|seq| samples.age_ns(SeqNum(seq)) / SAMPLE_EVERY_NS), [3, 2]);
    }
}

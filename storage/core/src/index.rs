//! The places of records on disk. The index is sparse: it has one entry for each *run*, a series of adjacent
//! batches.

use std::collections::VecDeque;

use halfmoon_wire::{Records, SeqNum};

use crate::batch::{Batch, BatchKind, LogId, SegmentId};
use crate::limits::{BLOCK_BYTES, RUN_MAX_BYTES};

/// A series of batches that lie back to back in one segment, and have consecutive records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    /// The first position.
    pub first: SeqNum,
    /// The last position that counts. If the batches have later records, these were cut.
    pub last: SeqNum,
    /// The segment.
    pub segment: SegmentId,
    /// The offset of the first batch in the segment.
    pub offset: u64,
    /// The size of all batches in bytes.
    pub bytes: u64,
}

/// The sparse index of a log.
#[derive(Clone, Default, Debug)]
pub struct Index {
    runs: VecDeque<Run>,
}

impl Run {
    /// Extends this run by `next`, if `next` continues it and the result has at most `bytes_max` bytes.
    /// Returns whether the run was extended. Runs before and after a cut are never joined, because the batch
    /// that cuts the log lies between them.
    fn join(&mut self, next: &Self, bytes_max: u64) -> bool {
        let can_join = self.segment == next.segment
            && self.offset + self.bytes == next.offset
            && self.last.next() == next.first
            && self.bytes + next.bytes <= bytes_max;
        if can_join {
            self.last = next.last;
            self.bytes += next.bytes;
        }

        can_join
    }
}

impl Index {
    /// Finds the run that has the record at `seq`. Extends it by the runs that follow directly, as long as
    /// the result has at most `bytes_max` bytes.
    #[must_use]
    pub fn find(&self, seq: SeqNum, bytes_max: u64) -> Option<Run> {
        let index = self.runs.partition_point(|run| run.last < seq);
        let mut found = *self.runs.get(index).filter(|run| run.first <= seq)?;
        for next in self.runs.range(index + 1..) {
            if !found.join(next, bytes_max) {
                break;
            }
        }

        Some(found)
    }

    /// All runs, in order.
    pub(crate) fn runs(&self) -> impl ExactSizeIterator<Item = Run> + '_ {
        self.runs.iter().copied()
    }

    /// The first position on disk. Its record may be trimmed already.
    #[must_use]
    pub fn first(&self) -> Option<SeqNum> {
        self.runs.front().map(|run| run.first)
    }

    /// Adds the places of the next records.
    pub(crate) fn add(&mut self, run: Run) {
        if let Some(last) = self.runs.back_mut()
            && last.join(&run, RUN_MAX_BYTES)
        {
            return;
        }
        self.runs.push_back(run);
    }

    /// Removes the records after `to`.
    pub(crate) fn cut(&mut self, to: SeqNum) {
        while self.runs.back().is_some_and(|run| run.first > to) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut() {
            run.last = run.last.min(to);
        }
    }

    /// Removes the runs in segments before this one.
    pub(crate) fn forget_before(&mut self, segment: SegmentId) {
        while self.runs.front().is_some_and(|run| run.segment < segment) {
            self.runs.pop_front();
        }
    }
}

/// Copies records from the bytes of a run to `out`, beginning with the record at `from`. At least one is
/// copied, and further ones as long as `out` has at most `max_bytes`.
///
/// Returns the last position that was copied. Returns `None` if the bytes do not match the index, which means
/// that the disk is damaged.
#[must_use]
pub fn extract(
    log: LogId,
    run: &Run,
    mut bytes: &[u8],
    from: SeqNum,
    max_bytes: usize,
    out: &mut Vec<u8>,
) -> Option<SeqNum> {
    debug_assert!(run.offset.is_multiple_of(BLOCK_BYTES as u64), "batches are aligned");
    let (mut next, mut last_copied) = (run.first, None);
    while next <= run.last {
        let batch = Batch::parse(log, run.segment, bytes)?;
        if batch.info.kind != BatchKind::Records || batch.info.first != next {
            return None;
        }

        for record in Records::new(batch.body) {
            let record = record.ok()?;
            if record.seq() > run.last {
                break;
            }
            if record.seq() < from {
                continue;
            }
            if last_copied.is_some() && out.len() + record.bytes().len() > max_bytes {
                return last_copied;
            }
            out.extend_from_slice(record.bytes());
            last_copied = Some(record.seq());
        }

        next = batch.info.last.next();
        bytes = bytes.get(batch.disk_bytes()..).unwrap_or_default();
    }

    last_copied
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;

    fn run(first: u64, last: u64, offset: u64, bytes: u64) -> Run {
        let (first, last) = (SeqNum(first), SeqNum(last));
        Run { first, last, segment: SegmentId(1), offset, bytes }
    }

    #[test]
    fn a_run_is_found_together_with_those_that_continue_it() {
        let mut index = Index::default();
        index.add(run(1, 10, 0, 200 * KIB));
        index.add(run(11, 20, 200 * KIB, 200 * KIB));
        index.add(run(21, 30, 400 * KIB, 200 * KIB));
        assert_eq!(
            index.runs().len(),
            3,
            "two of these are longer than one run of the index may be"
        );

        assert_eq!(index.find(SeqNum(5), 0), Some(run(1, 10, 0, 200 * KIB)));
        assert_eq!(index.find(SeqNum(5), 500 * KIB), Some(run(1, 20, 0, 400 * KIB)));
        assert_eq!(index.find(SeqNum(15), 500 * KIB), Some(run(11, 30, 200 * KIB, 400 * KIB)));
        assert_eq!(index.find(SeqNum(31), 500 * KIB), None);
    }

    #[test]
    fn runs_before_and_after_a_cut_are_found_one_by_one() {
        let mut index = Index::default();
        index.add(run(1, 10, 0, 200 * KIB));
        index.cut(SeqNum(5));
        // The batch that cuts the log takes 4 KiB.
        index.add(run(6, 10, 204 * KIB, 100 * KIB));
        assert_eq!(index.find(SeqNum(1), 500 * KIB), Some(run(1, 5, 0, 200 * KIB)));
        assert_eq!(index.find(SeqNum(6), 500 * KIB), Some(run(6, 10, 204 * KIB, 100 * KIB)));
    }
}

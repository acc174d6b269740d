//! Decides which kept segments are freed, and which are emptied first. This does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_log::SegmentId;
use halfmoon_wire::broken;

use crate::limits::KEPT_GARBAGE_SEGMENTS;

/// What is known about the segments with large values, and about their readers.
#[derive(Default, Debug)]
pub(super) struct Ledger {
    /// The bytes to which pointers lead, if there are any. The state log may still have such a segment.
    used: BTreeMap<SegmentId, u64>,
    /// The segments that the state log has dropped.
    kept: BTreeMap<SegmentId, Kept>,
    /// The segments whose counts are wrong, or cannot be checked (K6).
    miscounted: BTreeSet<SegmentId>,
    /// The newest segment that each reader may need. Readers are numbered in the order in which they begin.
    readers: BTreeMap<u64, SegmentId>,
    last_reader: u64,
}

#[derive(Clone, Copy, Debug)]
struct Kept {
    file_bytes: u64,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Used,
    /// A value in it does not read back, so it cannot be emptied. That is tried again when it loses a value.
    Damaged,
    /// Readers after this one find no pointer into the segment.
    Empty {
        last_reader: u64,
    },
}

impl Ledger {
    /// What a short read needs.
    pub(super) const ALL: SegmentId = SegmentId(u64::MAX);

    pub(super) fn used(&self) -> impl DoubleEndedIterator<Item = (SegmentId, u64)> {
        self.used.iter().map(|(segment, bytes)| (*segment, *bytes))
    }

    pub(super) fn change_use(&mut self, segment: SegmentId, bytes: i64) {
        let count = self.used.remove(&segment).unwrap_or(0).cast_signed().saturating_add(bytes);
        self.check_count(segment, count);
        if count > 0 {
            self.used.insert(segment, count.cast_unsigned());
        }
        if let Some(kept) = self.kept.get_mut(&segment) {
            kept.stage = if count > 0 {
                Stage::Used
            } else {
                Stage::Empty { last_reader: self.last_reader }
            };
        }
    }

    /// Checks the bytes that one keyspace uses in a segment, or that all do (K6).
    pub(super) fn check_count(&mut self, segment: SegmentId, bytes: i64) {
        if bytes < 0 {
            self.note_miscount(segment);
        }
    }

    pub(super) fn note_miscount(&mut self, segment: SegmentId) {
        self.miscounted.insert(segment);
    }

    pub(super) fn first_miscounted(&self) -> Option<SegmentId> {
        self.miscounted.first().copied()
    }

    /// Adds a segment that the state log has dropped.
    pub(super) fn keep(&mut self, segment: SegmentId, file_bytes: u64) {
        self.kept.insert(segment, Kept { file_bytes, stage: Stage::Used });
        self.change_use(segment, 0);
    }

    pub(super) fn note_damage(&mut self, segment: SegmentId) {
        if let Some(kept) = self.kept.get_mut(&segment).filter(|kept| kept.stage == Stage::Used) {
            kept.stage = Stage::Damaged;
        }
    }

    pub(super) fn note_freed(&mut self, segment: SegmentId) {
        self.kept.remove(&segment);
    }

    /// The bytes of all kept files.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.kept.values().map(|kept| kept.file_bytes).sum()
    }

    /// Returns the number of the new reader.
    pub(super) fn begin_read(&mut self, newest: SegmentId) -> u64 {
        self.last_reader += 1;
        self.readers.insert(self.last_reader, newest);
        self.last_reader
    }

    pub(super) fn end_read(&mut self, reader: u64) {
        self.readers.remove(&reader);
    }

    /// The segments that may be freed once the database has made its present contents durable (K3, K4).
    pub(super) fn unneeded(&self) -> Vec<SegmentId> {
        let is_unneeded = |(segment, kept): &(&SegmentId, &Kept)| {
            let Stage::Empty { last_reader } = kept.stage else { return false };
            self.readers.range(..=last_reader).all(|(_, newest)| newest < *segment)
                || broken!(SegmentFreedUnderReader)
        };
        let unneeded = self.kept.iter().filter(is_unneeded).map(|(segment, _)| *segment);
        unneeded.filter(|segment| !self.miscounted.contains(segment)).collect()
    }

    /// The segment whose values should move now, with their bytes (K5). Segments that a long read needs do
    /// not count, because they would stay anyway. If the node lacks room, a third of a segment is worth it.
    pub(super) fn to_empty(&self, is_short: bool) -> Option<(SegmentId, u64)> {
        let pinned = self.readers.values().filter(|newest| **newest < Self::ALL).max();
        let candidates = self.used().filter_map(|(segment, used)| {
            let kept = self.kept.get(&segment).filter(|kept| kept.stage == Stage::Used)?;
            (Some(&segment) > pinned).then_some((segment, used, kept.file_bytes))
        });

        let (mut all_used, mut all_bytes) = (0, 0);
        let emptiest = candidates.min_by_key(|(_, used, file_bytes)| {
            (all_used, all_bytes) = (all_used + used, all_bytes + file_bytes);
            used * 1024 / file_bytes.max(&1)
        });
        let (segment, used, file_bytes) = emptiest?;
        let has_much_garbage = all_bytes > 2 * all_used + KEPT_GARBAGE_SEGMENTS * file_bytes;
        (has_much_garbage || is_short && 3 * used <= 2 * file_bytes).then_some((segment, used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kept segments of 100 bytes, from number 1 on, of which this much is used.
    fn ledger(used: &[i64]) -> Ledger {
        let mut ledger = Ledger::default();
        for (segment, bytes) in (1..).map(SegmentId).zip(used) {
            ledger.change_use(segment, *bytes);
            ledger.keep(segment, 100);
        }
        ledger
    }

    #[test]
    fn an_empty_segment_waits_only_for_earlier_readers_that_may_need_it() {
        let mut ledger = ledger(&[10, 10, 10]);
        let (snapshot, early) = (ledger.begin_read(SegmentId(1)), ledger.begin_read(Ledger::ALL));
        ledger.change_use(SegmentId(1), -10);
        ledger.change_use(SegmentId(2), -10);
        ledger.begin_read(Ledger::ALL);
        assert_eq!(ledger.unneeded(), []);

        ledger.end_read(early);
        assert_eq!(ledger.unneeded(), [SegmentId(2)]);
        ledger.end_read(snapshot);
        assert_eq!(ledger.unneeded(), [SegmentId(1), SegmentId(2)]);
    }

    #[test]
    fn the_emptiest_segment_is_emptied_once_there_is_much_garbage_unless_that_frees_nothing() {
        assert_eq!(ledger(&[1, 90, 1, 1, 90, 90, 0, 0]).to_empty(false), None);
        assert_eq!(ledger(&[90, 60]).to_empty(true), Some((SegmentId(2), 60)));
        assert_eq!(ledger(&[90, 70]).to_empty(true), None);

        let mut ledger = ledger(&[1, 9, 2, 3, 9, 9]);
        ledger.begin_read(Ledger::ALL);
        assert_eq!(ledger.to_empty(false), Some((SegmentId(1), 1)));
        ledger.begin_read(SegmentId(1));
        assert_eq!(ledger.to_empty(false), Some((SegmentId(3), 2)));
        ledger.note_damage(SegmentId(3));
        assert_eq!(ledger.to_empty(false), Some((SegmentId(4), 3)));
    }
}

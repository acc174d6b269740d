//! The index of the applied log: it finds the records of a tag.
//!
//! A record has a *position* in the log, and a *place* in each of its tags, counted from 0. Once all records
//! of a tag are trimmed, the tag *begins anew*: its next record gets the place 0 again.

use std::collections::VecDeque;

use halfmoon_wire::{SeqNum, Tag, TagPlace};
use rustc_hash::FxHashMap;
use thiserror::Error;

/// The reader asks for a part of the log that is not applied yet. It has to ask again later.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("only applied up to {applied}")]
pub struct NotYet {
    /// The last position applied.
    pub applied: SeqNum,
}

/// A committed record has the wrong place in one of its tags. The sequencer has broken the rules of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("record {seq} is number {found} of tag {tag:?}, where number {expected} comes next")]
pub struct TagError {
    /// The position of the record.
    pub seq: SeqNum,
    /// The tag.
    pub tag: Tag,
    /// The place of the tag's next record.
    pub expected: u64,
    /// The place that the record says it has.
    pub found: u64,
}

/// How many entries of trimmed records the index forgets for each new entry. The number is above one, so the
/// index shrinks as long as it has entries of trimmed records.
const FORGOTTEN_PER_ENTRY: usize = 2;

/// Where the records of each tag are.
///
/// The index has all applied records that are not trimmed. It also keeps trimmed ones for a while, so that
/// readers need not ask a storage node for them. Four positions divide the log:
///
/// ```text
///  forgotten | to be forgotten | kept for readers | the log | not applied yet
///            |    (trimmed)    |    (trimmed)     |         |
///       index_start        droppable          log_start  applied
/// ```
#[derive(Debug, Default)]
pub struct TagIndex {
    tags: FxHashMap<Tag, TagRecords>,
    /// All entries of the index, in the order of the log. A record has one *entry* for each of its tags.
    entries: VecDeque<(SeqNum, Tag)>,
    /// How many of them are of trimmed records.
    trimmed_entries: usize,
    /// The last applied position.
    applied: SeqNum,
    /// The log is trimmed up to here, according to the records that this engine has applied.
    log_start: SeqNum,
    /// Readers find no record up to here. If storage nodes have trimmed more of the log than the applied
    /// records say, this may be after `log_start`.
    index_start: SeqNum,
    /// The index may forget the records up to here. It does so step by step.
    droppable: SeqNum,
}

/// The records of one tag, in order.
#[derive(Debug)]
struct TagRecords {
    /// The place of the last record, plus one. If the tag has begun anew, `seqs` may be longer, because it
    /// also has the tag's earlier, trimmed records.
    len: u64,
    /// The positions of the records.
    seqs: Seqs,
}

/// The positions of a tag's records. Most tags have one record, such as an Init or the only step of a
/// function. Such a tag needs no allocation.
#[derive(Debug)]
struct Seqs {
    /// Most look-ups need only this one.
    last: SeqNum,
    /// All of them, if there was more than one.
    all: Option<Box<Queue>>,
}

/// A queue of positions. Those that are removed from the front stay in the vector for a while, because moving
/// the others costs time.
#[derive(Debug)]
struct Queue {
    seqs: Vec<SeqNum>,
    /// How many of the first positions are removed.
    removed: usize,
}

impl Seqs {
    fn as_slice(&self) -> &[SeqNum] {
        let all = self.all.as_ref();
        all.map_or(std::slice::from_ref(&self.last), |queue| &queue.seqs[queue.removed..])
    }

    fn push(&mut self, seq: SeqNum) {
        match &mut self.all {
            None => self.all = Some(Box::new(Queue { seqs: vec![self.last, seq], removed: 0 })),
            Some(queue) => queue.seqs.push(seq),
        }
        self.last = seq;
    }

    /// Removes the first position. Returns whether none is left.
    fn remove_first(&mut self) -> bool {
        let Some(queue) = &mut self.all else { return true };
        queue.removed += 1;
        if queue.removed > queue.seqs.len() / 2 {
            queue.seqs.drain(..queue.removed);
            queue.removed = 0;
        }
        queue.seqs.is_empty()
    }
}

impl TagRecords {
    /// The records since the tag last began anew. The last one has the place `len - 1`.
    fn since_restart(&self) -> &[SeqNum] {
        let seqs = self.seqs.as_slice();
        let len = usize::try_from(self.len).unwrap_or(usize::MAX);
        &seqs[seqs.len().saturating_sub(len)..]
    }

    /// The position of the last record.
    const fn last(&self) -> SeqNum {
        self.seqs.last
    }
}

impl TagIndex {
    /// Adds the next record of the log. If the record names a tag twice, it has one place there.
    pub fn apply(
        &mut self,
        seq: SeqNum,
        tags: impl Iterator<Item = TagPlace>,
    ) -> Result<(), TagError> {
        for place in tags {
            self.add(seq, place)?;
        }
        self.applied = seq;
        Ok(())
    }

    /// Empties the index, which then goes on with the record after `start`.
    pub(crate) fn restart_after(&mut self, start: SeqNum) {
        *self = Self {
            applied: start,
            log_start: start,
            index_start: start,
            droppable: start,
            ..Self::default()
        };
    }

    /// Notes that the log is trimmed up to `start`. Tags without a later record begin anew.
    pub(crate) fn trim(&mut self, start: SeqNum) {
        self.log_start = self.log_start.max(start);
        self.trimmed_entries = self.entries.partition_point(|(seq, _)| *seq <= self.log_start);
    }

    /// Marks the trimmed records up to `seq` as droppable. If more than `kept_max` entries of trimmed records
    /// would remain, the oldest of them become droppable, too.
    ///
    /// This call forgets at most `forget_max` droppable entries. Later calls and new records make the index
    /// forget the rest.
    pub(crate) fn drop_trimmed(&mut self, seq: SeqNum, kept_max: usize, forget_max: usize) {
        self.droppable = self.droppable.max(seq.min(self.log_start));

        // Of the trimmed entries, the last `kept_max` may stay. This is the index of the one before them.
        let newest_excess = self.trimmed_entries.checked_sub(kept_max + 1);
        if let Some((seq, _)) = newest_excess.and_then(|index| self.entries.get(index)) {
            self.droppable = self.droppable.max(*seq);
        }

        self.forget(forget_max);
    }

    /// Makes readers find no record up to `seq`, or up to the last applied position if that is earlier.
    pub(crate) fn hide_up_to(&mut self, seq: SeqNum) {
        self.index_start = self.index_start.max(seq.min(self.applied));
    }

    /// The log begins after this position, according to the records that this engine has applied.
    #[must_use]
    pub const fn log_start(&self) -> SeqNum {
        self.log_start
    }

    /// The index begins after this position: it has every later record that is applied. What the log said up
    /// to here is in the state store.
    #[must_use]
    pub const fn index_start(&self) -> SeqNum {
        self.index_start
    }

    /// The last position applied.
    #[must_use]
    pub const fn applied(&self) -> SeqNum {
        self.applied
    }

    /// The last record of the tag at or before `max`.
    pub fn read_prev(&self, tag: Tag, max: SeqNum) -> Result<Option<SeqNum>, NotYet> {
        self.check_applied(max)?;
        let last = self.end(tag).1;
        if last <= max {
            return Ok(Some(last).filter(|last| *last != SeqNum::ZERO));
        }
        let seqs = self.all(tag);
        let after = seqs.partition_point(|seq| *seq <= max);
        Ok(after.checked_sub(1).and_then(|index| seqs.get(index)).copied())
    }

    /// The first record of the tag at or after `min`, among those applied.
    pub fn read_next(&self, tag: Tag, min: SeqNum) -> Result<Option<SeqNum>, NotYet> {
        self.check_applied(min)?;
        let seqs = self.all(tag);
        Ok(seqs.get(seqs.partition_point(|seq| *seq < min)).copied())
    }

    /// The record with this place in the tag, if the index has it.
    #[must_use]
    pub fn at(&self, tag: Tag, place: u64) -> Option<SeqNum> {
        let records = self.tags.get(&tag)?;
        let seqs = records.since_restart();
        let from_end = usize::try_from(records.len.checked_sub(place)?).ok()?;
        seqs.get(seqs.len().checked_sub(from_end)?).copied()
    }

    /// The tag's length, as the conditions of appends use it: the place of its last record, plus one. 0: the
    /// tag has no record, or all of them are trimmed.
    #[must_use]
    pub fn len(&self, tag: Tag) -> u64 {
        self.end(tag).0
    }

    /// The tag's [length](Self::len), and the position of its last record. 0: the index has none.
    #[must_use]
    pub fn end(&self, tag: Tag) -> (u64, SeqNum) {
        let Some(records) = self.tags.get(&tag) else { return (0, SeqNum::ZERO) };
        let last = records.last();
        let len = if last > self.log_start { records.len } else { 0 };
        (len, if last > self.index_start { last } else { SeqNum::ZERO })
    }

    /// The records of the tag that the index has, in the order of the log. If the tag has begun anew, these
    /// are only the records since then.
    #[must_use]
    pub fn seqs(&self, tag: Tag) -> &[SeqNum] {
        self.findable(self.tags.get(&tag).map_or(&[], TagRecords::since_restart))
    }

    /// How many places are taken in all tags together. Trimmed records do not count.
    #[must_use]
    pub fn place_count(&self) -> u64 {
        (self.entries.len() - self.trimmed_entries) as u64
    }

    /// Checks that the log is applied up to `bound`.
    fn check_applied(&self, bound: SeqNum) -> Result<(), NotYet> {
        if bound <= self.applied { Ok(()) } else { Err(NotYet { applied: self.applied }) }
    }

    /// Adds the record at `seq` to one of its tags.
    fn add(&mut self, seq: SeqNum, place: TagPlace) -> Result<(), TagError> {
        let (tag, found) = (place.tag(), place.place());
        let len = found.saturating_add(1);
        match self.tags.get_mut(&tag) {
            // The record names the tag twice.
            Some(records) if records.last() == seq && records.len == len => return Ok(()),
            Some(records) => {
                let expected = if records.last() > self.log_start { records.len } else { 0 };
                if found != expected {
                    return Err(TagError { seq, tag, expected, found });
                }
                records.seqs.push(seq);
                records.len = len;
            }
            // Any place is accepted, because earlier records of the tag may have been trimmed.
            None => {
                self.tags.insert(tag, TagRecords { len, seqs: Seqs { last: seq, all: None } });
            }
        }

        self.entries.push_back((seq, tag));
        self.trimmed_entries += usize::from(seq <= self.log_start);
        self.forget(FORGOTTEN_PER_ENTRY);
        Ok(())
    }

    /// All records of the tag that the index has, including those from before the tag began anew.
    fn all(&self, tag: Tag) -> &[SeqNum] {
        self.findable(self.tags.get(&tag).map_or(&[], |records| records.seqs.as_slice()))
    }

    /// The positions in `seqs` that readers may find.
    fn findable<'a>(&self, seqs: &'a [SeqNum]) -> &'a [SeqNum] {
        &seqs[seqs.partition_point(|seq| *seq <= self.index_start)..]
    }

    /// Forgets up to `max` droppable entries, the oldest first.
    #[inline(always)]
    fn forget(&mut self, max: usize) {
        if self.entries.front().is_some_and(|(seq, _)| *seq <= self.droppable) {
            self.forget_droppable(max);
        }
    }

    #[inline(never)]
    fn forget_droppable(&mut self, max: usize) {
        for _ in 0..max {
            let Some((seq, tag)) = self.entries.front().copied() else { return };
            if seq > self.droppable {
                return;
            }
            self.entries.pop_front();
            self.trimmed_entries -= usize::from(seq <= self.log_start);
            self.index_start = self.index_start.max(seq);
            if self.tags.get_mut(&tag).is_some_and(|records| records.seqs.remove_first()) {
                self.tags.remove(&tag);
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "tests run on 64 bits")]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn reads_find_the_same_as_a_scan_of_the_log(
            log in prop::collection::vec(prop::collection::btree_set(0u64..4, 0..3), 0..30),
            reads in prop::collection::vec((0u64..5, 0u64..34), 0..30),
        ) {
            let mut index = TagIndex::default();
            for (at, tags) in log.iter().enumerate() {
                let seq = SeqNum(at as u64 + 1);
                let tags: Vec<_> =
                    tags.iter().map(|tag| TagPlace::new(Tag(*tag), index.len(Tag(*tag)))).collect();
                index.apply(seq, tags.into_iter()).unwrap();
            }

            let applied = log.len() as u64;
            let places = log.iter().map(|tags| tags.len() as u64).sum::<u64>();
            prop_assert_eq!(index.place_count(), places);
            let records_of = |tag: u64| -> Vec<u64> {
                (1..=applied).filter(|seq| log[*seq as usize - 1].contains(&tag)).collect()
            };

            for (tag, bound) in reads {
                let all = records_of(tag);
                prop_assert_eq!(index.len(Tag(tag)), all.len() as u64);
                for (place, seq) in all.iter().enumerate() {
                    prop_assert_eq!(index.at(Tag(tag), place as u64), Some(SeqNum(*seq)));
                }
                prop_assert_eq!(index.at(Tag(tag), all.len() as u64), None);

                let prev = index.read_prev(Tag(tag), SeqNum(bound));
                let next = index.read_next(Tag(tag), SeqNum(bound));
                if bound > applied {
                    prop_assert_eq!(prev, Err(NotYet { applied: SeqNum(applied) }));
                    prop_assert_eq!(next, Err(NotYet { applied: SeqNum(applied) }));
                } else {
                    let below = all.iter().rev().find(|seq| **seq <= bound);
                    prop_assert_eq!(prev, Ok(below.map(|seq| SeqNum(*seq))));
                    let above = all.iter().find(|seq| **seq >= bound);
                    prop_assert_eq!(next, Ok(above.map(|seq| SeqNum(*seq))));
                }
            }
        }
    }

    #[test]
    fn places_keep_counting_if_the_first_records_of_a_tag_are_trimmed() {
        let mut index = TagIndex::default();
        index.apply(SeqNum(40), [TagPlace::new(Tag(1), 7)].into_iter()).unwrap();
        index.apply(SeqNum(41), [TagPlace::new(Tag(1), 8)].into_iter()).unwrap();
        assert_eq!(index.len(Tag(1)), 9);
        assert_eq!(index.at(Tag(1), 8), Some(SeqNum(41)));
        assert_eq!(index.at(Tag(1), 6), None);
        let error = index.apply(SeqNum(42), [TagPlace::new(Tag(1), 8)].into_iter()).unwrap_err();
        assert_eq!((error.expected, error.found), (9, 8));
    }

    proptest! {
        #[test]
        fn only_trimmed_records_are_forgotten_and_all_others_are_found(
            log in prop::collection::vec(prop::collection::btree_set(0u64..3, 0..3), 1..60),
            steps in prop::collection::vec((0u64..8, 0u64..60, 0usize..6, 0usize..6), 60),
        ) {
            let mut index = TagIndex::default();
            // The log is trimmed up to here.
            let mut start = 0;
            for (at, tags) in log.iter().enumerate() {
                let seq = at as u64 + 1;
                let places: Vec<_> =
                    tags.iter().map(|tag| TagPlace::new(Tag(*tag), index.len(Tag(*tag)))).collect();
                index.apply(SeqNum(seq), places.into_iter()).unwrap();

                let (behind, dropped, kept_max, forget_max) = steps[at];
                start = start.max(seq.saturating_sub(behind + 3));
                index.trim(SeqNum(start));
                index.drop_trimmed(SeqNum(dropped), kept_max, forget_max);

                let begins = index.index_start().0;
                prop_assert!(begins <= start, "a record of the log is forgotten");
                for tag in 0..3 {
                    let all = |from: u64| {
                        (from..=seq).filter(|seq| log[*seq as usize - 1].contains(&tag))
                    };
                    let last = all(begins + 1).next_back().map(SeqNum);
                    let found = index.read_prev(Tag(tag), SeqNum(seq)).unwrap();
                    prop_assert_eq!(found, last);
                    prop_assert_eq!(index.len(Tag(tag)) == 0, all(start + 1).next().is_none());
                    let seqs = index.seqs(Tag(tag));
                    prop_assert!(seqs.iter().all(|seq| log[seq.0 as usize - 1].contains(&tag)));
                }
            }

            let left = log.iter().skip(start as usize).map(|tags| tags.len() as u64).sum::<u64>();
            prop_assert_eq!(index.place_count(), left);
            index.drop_trimmed(SeqNum(u64::MAX), 0, usize::MAX);
            prop_assert_eq!(index.entries.len() as u64, left);
        }
    }

    #[test]
    fn a_record_that_names_a_tag_twice_has_one_place_in_it() {
        let mut index = TagIndex::default();
        let twice = [TagPlace::new(Tag(1), 0), TagPlace::new(Tag(1), 0)];
        index.apply(SeqNum(1), twice.into_iter()).unwrap();
        assert_eq!(index.place_count(), 1);
        assert_eq!(index.seqs(Tag(1)), [SeqNum(1)]);
    }
}

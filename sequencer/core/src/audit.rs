//! Checks the rules of an ordered log, record by record. The audit shares no code with the module that orders
//! records, so it also finds that module's mistakes.

use halfmoon_wire::limits::CLOCK_WRONG_NS;
use halfmoon_wire::{
    Epoch, Evict, Incarnation, NodeId, Open, RecordKind, RecordRef, SafePoint, SeqNum, Tag,
};
use rustc_hash::{FxHashMap, FxHashSet};
use thiserror::Error;

/// The check of a log, from its first record on.
///
/// The audit keeps the id of each record and the end of each tag, so its memory grows with the log.
#[derive(Debug, Default)]
pub struct LogAudit {
    /// The record before the one that is checked.
    previous: Option<PreviousRecord>,
    /// Whether the log was read from the first record that ever existed.
    is_whole: bool,
    safe_point: SeqNum,
    /// The position after which the log begins, according to its safe points. Records up to here may still be
    /// there.
    start: SeqNum,
    tags: FxHashMap<Tag, TagEnd>,
    /// The ids of the appends of each engine incarnation.
    ids: FxHashMap<(NodeId, Incarnation), FxHashSet<u64>>,
    /// The last evicted incarnation of each engine.
    evicted: FxHashMap<NodeId, Incarnation>,
    counts: LogCounts,
}

/// What the next record is compared with.
#[derive(Clone, Copy, Debug)]
struct PreviousRecord {
    seq: SeqNum,
    epoch: Epoch,
    time_ns: u64,
}

/// The end of a tag.
#[derive(Clone, Copy, Debug)]
struct TagEnd {
    /// The place in the tag that the next record gets.
    next: u64,
    /// The last record of the tag.
    last: SeqNum,
}

/// What was counted in a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogCounts {
    /// Number of records.
    pub records: u64,
    /// Number of records that engines have appended.
    pub data: u64,
    /// Number of epochs.
    pub epochs: u64,
    /// Number of evicted engine incarnations.
    pub evictions: u64,
    /// Number of tags.
    pub tags: u64,
}

/// An error in a record. The comment of each variant but the last states the rule that the record breaks.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum LogFlaw {
    /// Positions are dense.
    #[error("it follows {before}")]
    NotContiguous {
        /// The position of the record before.
        before: SeqNum,
    },
    /// Epochs only grow.
    #[error("it is of epoch {epoch}, after a record of epoch {before}")]
    EpochWentBack {
        /// The epoch of the record.
        epoch: Epoch,
        /// The epoch before.
        before: Epoch,
    },
    /// An epoch begins with its opening record, and has only one.
    #[error("the opening record of its epoch is missing, or is not the first of it")]
    Opening,
    /// A timestamp may only decrease when a wrong clock is corrected, and then by more than
    /// [`CLOCK_WRONG_NS`]. After a smaller correction, the time in the log stands still instead.
    #[error(
        "its timestamp is {ns} ns lower than that of the previous record, which is too little for the \
         correction of a wrong clock"
    )]
    TimeWentBack {
        /// The difference.
        ns: u64,
    },
    /// Places within a tag are dense.
    #[error("it is number {found} of its tag {tag:?}, whose next is {expected}")]
    TagPlace {
        /// The tag.
        tag: Tag,
        /// The place in the record.
        found: u64,
        /// The next place of the tag.
        expected: u64,
    },
    /// An id of an engine's incarnation is in the log at most once.
    #[error("append {local} of incarnation {incarnation} of engine {engine} is in the log twice")]
    Doubled {
        /// The engine.
        engine: NodeId,
        /// The incarnation of the engine.
        incarnation: Incarnation,
        /// The id.
        local: u64,
    },
    /// No append of an engine's incarnation is ordered after the record that evicts the incarnation.
    #[error("incarnation {incarnation} of engine {engine} was evicted before")]
    AfterEviction {
        /// The engine.
        engine: NodeId,
        /// The incarnation of the engine.
        incarnation: Incarnation,
    },
    /// No append is ordered whose root started below the safe point.
    #[error("its root started at {horizon}, below the safe point {safe_point}")]
    BelowSafePoint {
        /// The initial cursor of the root.
        horizon: SeqNum,
        /// The safe point at that moment.
        safe_point: SeqNum,
    },
    /// The safe point only grows.
    #[error("it moves the safe point back, from {before} to {after}")]
    SafePointWentBack {
        /// The safe point before.
        before: SeqNum,
        /// The safe point in this record.
        after: SeqNum,
    },
    /// The log is only trimmed below the safe point.
    #[error("it lets the log begin after {start}, which is not below the safe point {safe_point}")]
    TrimmedTooFar {
        /// The position after which the log would begin.
        start: SeqNum,
        /// The safe point as of this record.
        safe_point: SeqNum,
    },
    /// A record that the sequencer itself has written does not parse.
    #[error("its payload does not parse")]
    Payload,
}

impl LogAudit {
    /// Checks the next record. Passes each error to `flaw`, and goes on as if the record were right.
    pub fn record(&mut self, record: RecordRef<'_>, mut flaw: impl FnMut(LogFlaw)) {
        self.counts.records += 1;
        self.check_order(record, &mut flaw);
        self.check_tags(record, &mut flaw);
        match record.kind() {
            RecordKind::Data => self.check_data(record, &mut flaw),
            RecordKind::Open => {
                if Open::parse(record.payload()).is_err() {
                    flaw(LogFlaw::Payload);
                }
            }
            RecordKind::Evict => match Evict::parse(record.payload()) {
                Ok(evict) => {
                    self.counts.evictions += 1;
                    let last = self.evicted.entry(evict.engine).or_insert(evict.incarnation);
                    *last = (*last).max(evict.incarnation);
                }
                Err(_) => flaw(LogFlaw::Payload),
            },
            RecordKind::SafePoint => match SafePoint::parse(record.payload()) {
                Ok(new) => self.check_safe_point(new, &mut flaw),
                Err(_) => flaw(LogFlaw::Payload),
            },
        }
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> LogCounts {
        LogCounts { tags: self.tags.len() as u64, ..self.counts }
    }

    /// The position of the last record.
    #[must_use]
    pub fn end(&self) -> SeqNum {
        self.previous.map_or(SeqNum::ZERO, |previous| previous.seq)
    }

    /// Checks the position, the epoch and the timestamp of a record.
    fn check_order(&mut self, record: RecordRef<'_>, flaw: &mut impl FnMut(LogFlaw)) {
        let (seq, epoch, time_ns) = (record.seq(), record.epoch(), record.time_ns());
        let is_opening = record.kind() == RecordKind::Open;
        if let Some(previous) = self.previous {
            if seq != previous.seq.next() {
                flaw(LogFlaw::NotContiguous { before: previous.seq });
            }
            if epoch < previous.epoch {
                flaw(LogFlaw::EpochWentBack { epoch, before: previous.epoch });
            }
            if is_opening != (epoch > previous.epoch) {
                flaw(LogFlaw::Opening);
            }
            let back_ns = previous.time_ns.saturating_sub(time_ns);
            if back_ns > 0 && back_ns <= CLOCK_WRONG_NS {
                flaw(LogFlaw::TimeWentBack { ns: back_ns });
            }
        } else if !is_opening && seq == SeqNum(1) {
            flaw(LogFlaw::Opening);
        }

        // A log may begin anywhere if its beginning was trimmed.
        self.is_whole |= self.previous.is_none() && seq == SeqNum(1);
        let is_new_epoch = self.previous.is_none_or(|previous| epoch != previous.epoch);
        self.counts.epochs += u64::from(is_new_epoch);
        self.previous = Some(PreviousRecord { seq, epoch, time_ns });
    }

    /// Checks the place of a record in each of its tags.
    fn check_tags(&mut self, record: RecordRef<'_>, flaw: &mut impl FnMut(LogFlaw)) {
        let seq = record.seq();
        for place in record.tags() {
            let (tag, found) = (place.tag(), place.place());
            let end = TagEnd { next: found.saturating_add(1), last: seq };
            let expected = match self.tags.insert(tag, end) {
                // A tag begins anew once all of its records are trimmed.
                Some(before) if before.last <= self.start => 0,
                Some(before) if before.last < seq => before.next,
                // The record names the tag twice.
                Some(_) => found,
                None if self.is_whole => 0,
                // The beginning of the log was trimmed, so the tag may begin anywhere.
                None => found,
            };
            if found != expected {
                flaw(LogFlaw::TagPlace { tag, found, expected });
            }
        }
    }

    /// Checks a record that an engine has appended.
    fn check_data(&mut self, record: RecordRef<'_>, flaw: &mut impl FnMut(LogFlaw)) {
        self.counts.data += 1;
        let origin = record.origin();
        let (engine, incarnation, local) = (origin.engine, origin.incarnation, origin.local.0);
        if !self.ids.entry((engine, incarnation)).or_default().insert(local) {
            flaw(LogFlaw::Doubled { engine, incarnation, local });
        }
        if self.evicted.get(&engine).is_some_and(|last| incarnation <= *last) {
            flaw(LogFlaw::AfterEviction { engine, incarnation });
        }

        let horizon = record.horizon();
        if horizon < self.safe_point {
            flaw(LogFlaw::BelowSafePoint { horizon, safe_point: self.safe_point });
        }
    }

    /// Checks a move of the safe point.
    fn check_safe_point(&mut self, new: SafePoint, flaw: &mut impl FnMut(LogFlaw)) {
        let SafePoint { safe_point: after, start, .. } = new;
        let before = std::mem::replace(&mut self.safe_point, after);
        if after < before {
            flaw(LogFlaw::SafePointWentBack { before, after });
        }
        if start >= after && start > SeqNum::ZERO {
            flaw(LogFlaw::TrimmedTooFar { start, safe_point: after });
        }
        self.start = self.start.max(start);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_wire::{LocalId, NewRecord, Origin, TagPlace};

    use super::*;

    /// The encoded records of a log, to be checked.
    struct TestLog {
        bytes: Vec<u8>,
        last: u64,
    }

    const ORIGIN: Origin =
        Origin { engine: NodeId(1), incarnation: Incarnation(1), local: LocalId(1) };

    impl TestLog {
        /// Adds a record. It begins as a valid record without tags, and `change` may then alter it.
        fn add(&mut self, change: impl FnOnce(&mut NewRecord<'_>)) {
            self.last += 1;
            let mut record = NewRecord {
                seq: SeqNum(self.last),
                epoch: Epoch(1),
                time_ns: 1000 + self.last,
                origin: Origin { local: LocalId(self.last), ..ORIGIN },
                horizon: SeqNum::MAX,
                kind: RecordKind::Data,
                tags: &[],
                payload: &[],
            };

            change(&mut record);
            record.encode(&mut self.bytes);
        }

        /// Adds a record at a place of a tag.
        fn add_to_tag(&mut self, tag: u64, place: u64) {
            self.add(|record| record.tags = vec![TagPlace::new(Tag(tag), place)].leak());
        }

        /// Adds a record that moves the safe point. The log is not trimmed.
        fn add_safe_point(&mut self, safe_point: u64) {
            let moved = SafePoint::new(SeqNum(safe_point), SeqNum::ZERO);
            self.add(|record| {
                record.kind = RecordKind::SafePoint;
                record.payload = moved.to_bytes().leak();
            });
        }

        /// Adds a record that evicts an incarnation of engine 1.
        fn add_eviction(&mut self, incarnation: u64) {
            let (engine, heirs) = (NodeId(1), vec![(NodeId(2), Incarnation(1))]);
            let evict = Evict { engine, incarnation: Incarnation(incarnation), heirs };
            self.add(|record| {
                record.kind = RecordKind::Evict;
                record.payload = evict.to_bytes().leak();
            });
        }
    }

    /// Checks a log that consists of an opening record and what `add_records` adds.
    fn flaws_of(add_records: impl FnOnce(&mut TestLog)) -> Vec<LogFlaw> {
        let mut log = TestLog { bytes: Vec::new(), last: 0 };
        let open = Open { members: vec![NodeId(1)] };
        log.add(|record| {
            record.kind = RecordKind::Open;
            record.payload = open.to_bytes().leak();
        });
        add_records(&mut log);

        let (mut audit, mut flaws) = (LogAudit::default(), Vec::new());
        for record in halfmoon_wire::Records::new(&log.bytes) {
            audit.record(record.unwrap(), |flaw| flaws.push(flaw));
        }
        flaws
    }

    #[test]
    fn a_sound_log_has_no_flaw() {
        let flaws = flaws_of(|log| {
            log.add_to_tag(7, 0);
            log.add_to_tag(7, 1);
            log.add_safe_point(3);
            log.add(|record| record.horizon = SeqNum(3));
            log.add_eviction(1);
            log.add(|record| record.origin.incarnation = Incarnation(2));
        });
        assert_eq!(flaws, []);
    }

    #[test]
    fn flaws_in_the_order_of_records_are_reported() {
        let same_position = flaws_of(|log| log.add(|record| record.seq = SeqNum(1)));
        assert_matches!(same_position[..], [LogFlaw::NotContiguous { .. }]);

        let unopened_epoch = flaws_of(|log| log.add(|record| record.epoch = Epoch(2)));
        assert_eq!(unopened_epoch, [LogFlaw::Opening]);

        let earlier_epoch = flaws_of(|log| log.add(|record| record.epoch = Epoch(0)));
        assert_matches!(earlier_epoch[..], [LogFlaw::EpochWentBack { .. }]);

        let earlier_time = flaws_of(|log| log.add(|record| record.time_ns = 1000));
        assert_eq!(earlier_time, [LogFlaw::TimeWentBack { ns: 1 }]);
    }

    #[test]
    fn wrong_places_in_a_tag_are_reported() {
        let gap = flaws_of(|log| {
            log.add_to_tag(7, 0);
            log.add_to_tag(7, 2);
        });
        assert_matches!(gap[..], [LogFlaw::TagPlace { found: 2, expected: 1, .. }]);

        let not_from_zero = flaws_of(|log| log.add_to_tag(8, 1));
        assert_matches!(not_from_zero[..], [LogFlaw::TagPlace { found: 1, expected: 0, .. }]);
    }

    #[test]
    fn appends_that_must_not_be_in_the_log_are_reported() {
        let doubled = flaws_of(|log| {
            log.add(|record| record.origin = ORIGIN);
            log.add(|record| record.origin = ORIGIN);
        });
        assert_matches!(doubled[..], [LogFlaw::Doubled { local: 1, .. }]);

        let after_eviction = flaws_of(|log| {
            log.add_eviction(1);
            log.add(|_| {});
        });
        assert_matches!(after_eviction[..], [LogFlaw::AfterEviction { .. }]);

        let below_safe_point = flaws_of(|log| {
            log.add_safe_point(5);
            log.add(|record| record.horizon = SeqNum(4));
        });
        assert_matches!(below_safe_point[..], [LogFlaw::BelowSafePoint { .. }]);
    }
}

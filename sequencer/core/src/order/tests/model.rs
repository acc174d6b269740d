//! Compares `Order`, the state machine that orders appends, with a model of it: a plain list of records,
//! which is searched for each append. Both get the same random operations, and have to judge every append
//! alike.

use halfmoon_wire::{
    Condition, Evict, Incarnation, NodeId, RecordKind, RecordRef, Refusal, SafePoint, SeqNum,
};
use proptest::prelude::*;

use super::{Machine, Request, conflict, last_is, length, nothing_after, point};
use crate::order::{SafePointMove, Verdict};

/// The model: the whole log, and what the machine knows of it.
struct Model {
    /// The records from position 1 on. The trimmed ones are still there.
    log: Vec<Record>,
    /// The first record that the machine has seen.
    first_seen: u64,
    /// The safe point at the end of the stream.
    latest_safe_point: SafePoint,
}

/// A record in the model's log.
#[derive(Clone, Debug)]
enum Record {
    Data {
        engine: u32,
        incarnation: u64,
        local: u64,
        places: Vec<Place>,
    },
    Evict {
        engine: u32,
        incarnation: u64,
    },
    /// An opening record or a safe point.
    Other,
}

/// The place of a record in one of its tags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Place {
    tag: u64,
    place: u64,
}

/// A record of a tag.
struct TagRecord {
    /// The place in the tag.
    place: u64,
    /// The position in the log.
    seq: u64,
}

impl Model {
    /// The model of an epoch that begins with an empty log, after its opening record.
    fn new() -> Self {
        Self { log: vec![Record::Other], first_seen: 1, latest_safe_point: point(0, 0) }
    }

    fn tail(&self) -> u64 {
        self.log.len() as u64
    }

    /// The records from a position on, each with its position.
    fn records_from(&self, first: u64) -> impl Iterator<Item = (u64, &Record)> {
        (1..).zip(&self.log).filter(move |(seq, _)| *seq >= first)
    }

    /// The records of a tag that are not trimmed.
    fn records_of(&self, tag: u64) -> Vec<TagRecord> {
        let mut found = Vec::new();
        for (seq, record) in self.records_from(self.latest_safe_point.start.0 + 1) {
            let Record::Data { places, .. } = record else { continue };
            if let Some(place) = places.iter().find(|place| place.tag == tag) {
                found.push(TagRecord { place: place.place, seq });
            }
        }
        found
    }

    fn length(&self, tag: u64) -> u64 {
        self.records_of(tag).last().map_or(0, |last| last.place + 1)
    }

    fn judge(&self, request: &Request) -> Verdict {
        let refused = self.judge_sender(request).or_else(|| self.judge_horizon(request));
        if let Some(verdict) = refused {
            return verdict;
        }

        for (index, condition) in (0..).zip(&request.conditions) {
            if let Some(verdict) = self.judge_condition(request, index, condition) {
                return verdict;
            }
        }
        Verdict::Ordered(SeqNum(self.tail() + 1))
    }

    /// Looks for the eviction of the sender, and for the same append.
    fn judge_sender(&self, request: &Request) -> Option<Verdict> {
        let mut is_duplicate = false;
        for (_, record) in self.records_from(self.first_seen) {
            match record {
                Record::Evict { engine, incarnation } => {
                    if *engine == request.engine && *incarnation >= request.incarnation {
                        return Some(Verdict::Refused(Refusal::Evicted));
                    }
                }
                Record::Data { engine, incarnation, local, .. } => {
                    is_duplicate |= (*engine, *incarnation, *local)
                        == (request.engine, request.incarnation, request.local);
                }
                Record::Other => {}
            }
        }
        is_duplicate.then_some(Verdict::Duplicate)
    }

    /// Refuses an append that names too old a position. For an append of a root, the limit is the safe point.
    /// An append without a root has the horizon `SeqNum::MAX`, and its limit is the start of the log.
    fn judge_horizon(&self, request: &Request) -> Option<Verdict> {
        let SafePoint { safe_point, start, .. } = self.latest_safe_point;
        let least = if request.horizon == SeqNum::MAX { start } else { safe_point };
        let is_below = |condition: &Condition| match condition {
            Condition::NothingAfter { after, .. } => *after < least,
            Condition::Length { .. } | Condition::NotBefore { .. } | Condition::LastIs { .. } => {
                false
            }
        };
        let is_refused = request.horizon < least || request.conditions.iter().any(is_below);
        is_refused.then(|| self.root_gone())
    }

    /// Judges the condition with this index. `None` if it holds.
    fn judge_condition(
        &self,
        request: &Request,
        index: u16,
        condition: &Condition,
    ) -> Option<Verdict> {
        let tag = condition.tag()?.0;
        let records = self.records_of(tag);
        let expected = match condition {
            Condition::Length { length, .. } => *length,
            Condition::NothingAfter { after, .. } => {
                let last = records.last().filter(|last| last.seq > after.0);
                return last.map(|last| conflict(index, last.seq));
            }
            Condition::NotBefore { .. } => return None,
            Condition::LastIs { local: wanted, .. } => {
                let last = records.last().map_or(0, |last| last.seq);
                let wanted = (request.engine, request.incarnation, wanted.0);
                let holds = self.records_from(last).next().is_some_and(|(seq, record)| {
                    matches!(*record, Record::Data { engine, incarnation, local, .. }
                        if seq == last && (engine, incarnation, local) == wanted)
                });
                let winner = if last > request.horizon.0 { last } else { 0 };
                return (!holds).then(|| conflict(index, winner));
            }
        };

        let length = self.length(tag);
        if length == expected {
            return None;
        }
        if length > expected {
            let winner = records.iter().find(|record| record.place == expected);
            return Some(winner.map_or(self.root_gone(), |winner| conflict(index, winner.seq)));
        }
        Some(if request.tags.contains(&tag) {
            Verdict::Refused(Refusal::Gap { condition: index, length })
        } else {
            conflict(index, 0)
        })
    }

    fn root_gone(&self) -> Verdict {
        Verdict::Refused(Refusal::RootGone { safe_point: self.latest_safe_point.safe_point })
    }

    /// Adds the record of an append that was ordered.
    fn append(&mut self, request: &Request) {
        let place = |tag: &u64| Place { tag: *tag, place: self.length(*tag) };
        let places = request.tags.iter().map(place).collect();
        let Request { engine, incarnation, local, .. } = *request;
        self.log.push(Record::Data { engine, incarnation, local, places });
    }
}

/// A random operation on both the machine and the model.
#[derive(Clone, Debug)]
enum Op {
    Append(Request),
    Evict {
        engine: u32,
        incarnation: u64,
    },
    /// Moves the safe point to a percentage of the committed position. Moves the start of the log to a
    /// percentage of the safe point.
    MoveSafePoint {
        percent_of_committed: u64,
        start_percent: u64,
    },
    Commit {
        percent_of_log: u64,
    },
    ForgetTrimmed {
        places_max: usize,
    },
    /// Begins a new epoch. Its log keeps `kept_percent` of the uncommitted records. Storage has trimmed
    /// `trimmed_percent` of the records that it may trim.
    TakeOver {
        kept_percent: u64,
        trimmed_percent: u64,
    },
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let condition = prop_oneof![
        (0u64..4, 0u64..4).prop_map(|(tag, records)| length(tag, records)),
        (0u64..4, 0u64..40).prop_map(|(tag, after)| nothing_after(tag, after)),
        (0u64..4, 1u64..12).prop_map(|(tag, local)| last_is(tag, local)),
    ];
    let append = (
        (1u32..3, 1u64..3, 1u64..12),
        prop_oneof![3 => Just(SeqNum::MAX), 2 => (0u64..40).prop_map(SeqNum)],
        prop::collection::vec(condition, 0..3),
        prop::collection::vec(0u64..4, 0..3),
    );
    let append = append.prop_map(|((engine, incarnation, local), horizon, conditions, tags)| {
        Op::Append(Request { engine, incarnation, local, horizon, conditions, tags })
    });

    let evict =
        (1u32..3, 1u64..3).prop_map(|(engine, incarnation)| Op::Evict { engine, incarnation });
    let percent = || 0u64..=100;
    let move_safe_point =
        (percent(), percent()).prop_map(|(percent_of_committed, start_percent)| {
            Op::MoveSafePoint { percent_of_committed, start_percent }
        });
    let commit = percent().prop_map(|percent_of_log| Op::Commit { percent_of_log });
    let forget = (0usize..9).prop_map(|places_max| Op::ForgetTrimmed { places_max });
    let take_over = (percent(), percent())
        .prop_map(|(kept_percent, trimmed_percent)| Op::TakeOver { kept_percent, trimmed_percent });

    let op = prop_oneof![
        40 => append,
        1 => evict,
        4 => move_safe_point,
        4 => commit,
        2 => forget,
        2 => take_over,
    ];
    prop::collection::vec(op, 0..120)
}

/// The machine and the model, side by side.
struct Pair {
    machine: Machine,
    model: Model,
    epoch: u64,
    committed: u64,
    /// The moves of the safe point, in order. The first one is what the machine began with.
    moves: Vec<SafePointMove>,
}

impl Pair {
    fn new() -> Self {
        let moves = vec![SafePointMove { record: SeqNum::ZERO, to: point(0, 0) }];
        Self { machine: Machine::new(), model: Model::new(), epoch: 1, committed: 1, moves }
    }

    fn step(&mut self, op: Op) -> Result<(), TestCaseError> {
        match op {
            Op::Append(request) => self.append(&request)?,
            Op::Evict { engine, incarnation } => self.evict(engine, incarnation),
            Op::MoveSafePoint { percent_of_committed, start_percent } => {
                self.move_safe_point(percent_of_committed, start_percent)?;
            }
            Op::Commit { percent_of_log } => self.commit(self.model.tail() * percent_of_log / 100),
            Op::ForgetTrimmed { places_max } => {
                self.machine.order.forget_trimmed(places_max);
            }
            Op::TakeOver { kept_percent, trimmed_percent } => {
                self.take_over(kept_percent, trimmed_percent);
            }
        }

        prop_assert_eq!(self.machine.order.tail().0, self.model.tail());
        prop_assert_eq!(self.machine.order.committed_safe_point(), self.committed_safe_point());
        Ok(())
    }

    fn append(&mut self, request: &Request) -> Result<(), TestCaseError> {
        let expected = self.model.judge(request);
        // The engine has applied the whole log, and knows that it was not evicted.
        let (engine, incarnation) = (NodeId(request.engine), Incarnation(request.incarnation));
        self.machine.order.admit(engine, incarnation, SeqNum::MAX);
        let verdict = self.machine.append(request);
        prop_assert_eq!(verdict, expected, "{:?}", request);
        if matches!(verdict, Verdict::Ordered(_)) {
            self.model.append(request);
        }
        Ok(())
    }

    fn evict(&mut self, engine: u32, incarnation: u64) {
        self.model.log.push(Record::Evict { engine, incarnation });
        let heirs = vec![(NodeId(9), Incarnation(1))];
        let (engine, incarnation) = (NodeId(engine), Incarnation(incarnation));
        let evict = Evict { engine, incarnation, heirs };
        self.machine.order.evict(0, &evict, &mut self.machine.window);
    }

    fn move_safe_point(
        &mut self,
        percent_of_committed: u64,
        start_percent: u64,
    ) -> Result<(), TestCaseError> {
        let before = self.model.latest_safe_point;
        let safe_point = before.safe_point.0.max(self.committed * percent_of_committed / 100);
        let start = (safe_point * start_percent / 100).min(safe_point.saturating_sub(1));
        let to = point(safe_point, start.max(before.start.0));

        let machine = &mut self.machine;
        let record = machine.order.move_safe_point(0, to, &mut machine.window);
        prop_assert_eq!(record.is_some(), to != before);
        if let Some(record) = record {
            self.model.log.push(Record::Other);
            self.model.latest_safe_point = to;
            self.moves.push(SafePointMove { record, to });
        }
        Ok(())
    }

    fn commit(&mut self, up_to: u64) {
        self.committed = self.committed.max(up_to);
        self.machine.order.note_committed(SeqNum(self.committed));
    }

    fn committed_safe_point(&self) -> SafePoint {
        let is_committed = |change: &&SafePointMove| change.record.0 <= self.committed;
        self.moves.iter().rev().find(is_committed).unwrap().to
    }

    fn take_over(&mut self, kept_percent: u64, trimmed_percent: u64) {
        let uncommitted = self.model.tail() - self.committed;
        let end = self.committed + uncommitted * kept_percent / 100;
        // Storage trims whole segments, so its log may reach further back than it has to.
        let start = self.committed_safe_point().start.0 * trimmed_percent / 100;
        let start = start.max(self.model.first_seen - 1);
        let log = self.machine.log(SeqNum(start + 1));
        let kept = usize::try_from(end - start).unwrap();

        self.epoch += 1;
        self.machine = Machine::from_log(self.epoch, &log[..kept]);
        let begins_with = if start == 0 { point(0, 0) } else { point(start + 1, start) };
        self.moves.retain(|change| change.record.0 > start && change.record.0 <= end);
        self.moves.insert(0, SafePointMove { record: SeqNum::ZERO, to: begins_with });

        self.model.log.truncate(usize::try_from(end).unwrap());
        self.model.log.push(Record::Other);
        self.model.first_seen = start + 1;
        self.model.latest_safe_point = self.moves.last().unwrap().to;

        // The opening record is committed at once.
        self.committed = 0;
        self.commit(self.model.tail());
    }

    /// Checks that the stream has the records of the model.
    fn compare_streams(&self) {
        for bytes in self.machine.log(self.machine.window.start()) {
            let record = RecordRef::parse(&bytes).unwrap();
            let index = usize::try_from(record.seq().0 - 1).unwrap();
            let Record::Data { engine, incarnation, local, places } = &self.model.log[index] else {
                assert!(record.kind() != RecordKind::Data);
                continue;
            };

            let origin = record.origin();
            let found = (origin.engine.0, origin.incarnation.0, origin.local.0);
            assert_eq!(found, (*engine, *incarnation, *local));
            let found = record.tags().map(|at| Place { tag: at.tag().0, place: at.place() });
            assert_eq!(found.collect::<Vec<_>>(), *places);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn the_machine_judges_every_append_as_the_model_does(ops in ops()) {
        let mut pair = Pair::new();
        for op in ops {
            pair.step(op)?;
        }
        pair.compare_streams();
    }
}

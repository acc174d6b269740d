//! An engine in a small cluster, where messages and failures come in a random order. The tests check that the
//! engine applies only committed records, and that each append gets exactly one answer, which agrees with the
//! committed log.
//!
//! Each epoch has a sequencer of its own. The sequencers of earlier epochs go on as if nothing had happened.
#![allow(missing_docs, reason = "tests")]
#![allow(clippy::cast_possible_truncation, clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use halfmoon_index::*;
use halfmoon_wire::*;
use proptest::prelude::*;

const ENGINE: NodeId = NodeId(9);
const INCARNATION: Incarnation = Incarnation(1);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The tag of those appends that have a condition and may conflict.
const STEP: Tag = Tag(77);

/// A record: its bytes, and the fields that the checks need.
#[derive(Clone, PartialEq, Debug)]
struct TestRecord {
    epoch: u64,
    /// The engine's number for the append. 0: this is an opening record.
    local: u64,
    /// The record's place in the tag [`STEP`], if it has this tag.
    step: Option<u64>,
    bytes: Vec<u8>,
}

/// The sequencer of one epoch.
struct Sequencer {
    epoch: u64,
    /// The position of its opening record.
    opening: usize,
    log: Vec<TestRecord>,
}

/// A storage node.
#[derive(Default)]
struct Node {
    /// The highest epoch that the node has promised.
    promised: u64,
    /// The last epoch that the node has joined. Its log is a prefix of that epoch's log.
    epoch: u64,
    log: Vec<TestRecord>,
}

/// A message to the engine.
enum ToEngine {
    Welcome { epoch: u64, opening: u64 },
    Stream { epoch: u64, record: TestRecord, seq: u64 },
    Refused { epoch: u64, local: u64, refusal: Refusal },
}

/// The cluster, with all messages that are under way.
struct World {
    /// The sequencers of all epochs.
    sequencers: Vec<Sequencer>,
    nodes: [Node; 3],
    applied_log: AppliedLog,
    submissions: Submissions,
    /// The index of the sequencer to which the engine's lane leads.
    lane: usize,
    /// The number of records that the sequencer on this lane has sent, or need not send. `usize::MAX` until
    /// the engine has got the welcome.
    streamed: usize,
    to_engine: Vec<ToEngine>,
    to_sequencer: Vec<Vec<u8>>,
    /// The watermarks that are under way to the engine: the epoch, the node, and the number of records.
    watermarks: Vec<(u64, usize, usize)>,
    /// The last watermark that was published, delivered or not, by epoch and node.
    published: BTreeMap<(u64, usize), usize>,
    /// The committed log, with which the engine is compared. A record is committed once two nodes have
    /// flushed it in the same epoch, and have flushed that epoch's opening record, too.
    committed: Vec<TestRecord>,
    /// The number of appends so far, which is also the token of the last one.
    submitted: u64,
    answers: BTreeMap<u64, Outcome>,
}

/// A record of the log. `local` is 0 for an opening record.
fn record(seq: usize, epoch: u64, local: u64, step: Option<u64>) -> TestRecord {
    let kind = if local == 0 { RecordKind::Open } else { RecordKind::Data };
    let origin = match local {
        0 => Origin::default(),
        _ => Origin { engine: ENGINE, incarnation: INCARNATION, local: LocalId(local) },
    };

    let tags: Vec<_> = step.iter().map(|place| TagPlace::new(STEP, *place)).collect();
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq as u64),
        epoch: Epoch(epoch),
        time_ns: 0,
        origin,
        horizon: SeqNum::MAX,
        kind,
        tags: &tags,
        payload: &Open { members: MEMBERS.to_vec() }.to_bytes(),
    }
    .encode(&mut bytes);
    TestRecord { epoch, local, step, bytes }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            sequencers: Vec::new(),
            nodes: Default::default(),
            applied_log: AppliedLog::new(Limits::default()),
            submissions: Submissions::new(ENGINE, INCARNATION),
            lane: 0,
            streamed: 0,
            to_engine: Vec::new(),
            to_sequencer: Vec::new(),
            watermarks: Vec::new(),
            published: BTreeMap::new(),
            committed: Vec::new(),
            submitted: 0,
            answers: BTreeMap::new(),
        };

        world.new_epoch(0);
        world.connect();
        world
    }

    fn latest(&self) -> usize {
        self.sequencers.len() - 1
    }

    /// Begins an epoch. All nodes but `absent` promise it. The epoch continues the best log of these nodes:
    /// the log whose last record has the highest epoch. In a tie, the longer log wins.
    fn new_epoch(&mut self, absent: usize) {
        let epoch = self.sequencers.len() as u64 + 1;
        let present: Vec<_> = (0..3).filter(|node| *node != absent).collect();
        for node in &present {
            self.nodes[*node].promised = epoch;
        }

        let rank = |node: &usize| {
            let log = &self.nodes[*node].log;
            (log.last().map_or(0, |record| record.epoch), log.len())
        };

        let best = present.into_iter().max_by_key(rank).unwrap();
        let mut log = self.nodes[best].log.clone();
        let opening = log.len() + 1;
        log.push(record(opening, epoch, 0, None));
        self.sequencers.push(Sequencer { epoch, opening, log });
    }

    /// Connects the engine to the latest sequencer by a new lane. Messages on the old lane are lost.
    fn connect(&mut self) {
        self.to_engine.clear();
        self.to_sequencer.clear();
        self.submissions.lane_lost();
        self.lane = self.latest();
        let Sequencer { epoch, opening, .. } = self.sequencers[self.lane];
        self.to_engine.push(ToEngine::Welcome { epoch, opening: opening as u64 });
        self.streamed = usize::MAX;
    }

    /// Submits an append. A conditional one conflicts with others that were submitted at the same time.
    fn submit(&mut self, conditional: bool) {
        let length = self.applied_log.tags().len(STEP);
        let conditions = [Condition::Length { tag: STEP, length }];
        let tags = [STEP];
        let count = usize::from(conditional);
        let append = NewAppend {
            horizon: SeqNum::MAX,
            conditions: &conditions[..count],
            tags: &tags[..count],
            payload: b"",
        };

        self.submitted += 1;
        let local = self.submissions.submit(self.submitted, &append).unwrap();
        assert_eq!(local.0, self.submitted);
    }

    /// The sequencer on the engine's lane takes an append.
    fn order(&mut self) {
        if self.to_sequencer.is_empty() {
            return;
        }

        let bytes = self.to_sequencer.remove(0);
        let Message::Append { epoch, append } = Message::parse(&bytes).unwrap() else { panic!() };
        let sequencer = &mut self.sequencers[self.lane];
        let (local, own_epoch) = (append.local.0, sequencer.epoch);
        if epoch.0 != own_epoch || sequencer.log.iter().any(|record| record.local == local) {
            return;
        }

        let steps = || sequencer.log.iter().enumerate().filter(|(_, record)| record.step.is_some());
        let mut step = None;
        if let [Condition::Length { length, .. }] = append.conditions[..] {
            let found = steps().count() as u64;
            if length != found {
                let refusal = match steps().nth(length as usize) {
                    Some((at, _)) => {
                        Refusal::Conflict { condition: 0, winner: SeqNum(at as u64 + 1) }
                    }
                    None => Refusal::Gap { condition: 0, length: found },
                };
                self.to_engine.push(ToEngine::Refused { epoch: own_epoch, local, refusal });
                return;
            }
            step = Some(length);
        }

        let seq = sequencer.log.len() + 1;
        sequencer.log.push(record(seq, own_epoch, local, step));
    }

    /// The sequencer streams one more record to the engine.
    fn stream(&mut self) {
        let sequencer = &self.sequencers[self.lane];
        if let Some(record) = sequencer.log.get(self.streamed) {
            let (epoch, seq) = (sequencer.epoch, self.streamed as u64 + 1);
            self.to_engine.push(ToEngine::Stream { epoch, record: record.clone(), seq });
            self.streamed += 1;
        }
    }

    /// The engine gets the next message from the sequencer.
    fn receive(&mut self) {
        if self.to_engine.is_empty() {
            return;
        }

        match self.to_engine.remove(0) {
            ToEngine::Welcome { epoch, opening } => {
                let start = EpochStart { epoch: Epoch(epoch), first: SeqNum(opening) };
                let entered = self.applied_log.enter(start, SeqNum::ZERO, &MEMBERS).unwrap();
                if entered == Entered::New {
                    self.submissions.enter(Epoch(epoch));
                }
                self.streamed = self.applied_log.next_needed().prev().0 as usize;
            }
            ToEngine::Stream { epoch, record, seq } => {
                self.applied_log.extend(Epoch(epoch), SeqNum(seq), &record.bytes).unwrap();
            }
            ToEngine::Refused { epoch, local, refusal } => {
                self.submissions.refused(Epoch(epoch), LocalId(local), refusal, 0);
            }
        }

        self.turn();
    }

    /// A node flushes one more record of its epoch. With `join`, a node that is not in the latest epoch joins
    /// it instead: the node compares its log with that of the epoch, and drops what differs.
    fn flush(&mut self, node: usize, join: bool) {
        let latest = self.sequencers.last().unwrap();
        let state = &mut self.nodes[node];
        if join && state.promised <= latest.epoch && state.epoch != latest.epoch {
            state.promised = latest.epoch;
            let same = state.log.iter().zip(&latest.log).take_while(|(a, b)| a == b).count();
            state.log.truncate(same);
            state.epoch = latest.epoch;
        } else if state.epoch > 0 && state.promised == state.epoch {
            let sequencer = &self.sequencers[state.epoch as usize - 1];
            state.log.extend(sequencer.log.get(state.log.len()).cloned());
        } else {
            return;
        }

        self.watermarks.push((state.epoch, node, state.log.len()));
        self.published.insert((state.epoch, node), state.log.len());
        self.update_committed();
    }

    /// Finds out what is committed now. What was committed before must not change.
    fn update_committed(&mut self) {
        for sequencer in &self.sequencers {
            let mark = |node| self.published.get(&(sequencer.epoch, node)).copied();
            let mut ends: Vec<_> = (0..3).filter_map(mark).collect();
            ends.sort_unstable_by(|a, b| b.cmp(a));
            let Some(end) = ends.get(1).copied().filter(|end| *end >= sequencer.opening) else {
                continue;
            };

            let log = &sequencer.log[..end];
            let common = log.len().min(self.committed.len());
            assert_eq!(log[..common], self.committed[..common], "the committed log has changed");
            if log.len() > self.committed.len() {
                self.committed = log.to_vec();
            }
        }
    }

    /// The engine gets one of the watermarks.
    fn watermark(&mut self, index: usize) {
        if self.watermarks.is_empty() {
            return;
        }
        let index = index % self.watermarks.len();
        let (epoch, node, end) = self.watermarks.remove(index);
        self.applied_log.watermark(Epoch(epoch), MEMBERS[node], SeqNum(end as u64));
        self.turn();
    }

    /// Runs a turn of the engine, and checks what it applies and answers.
    fn turn(&mut self) {
        let committed = &self.committed;
        let submissions = &mut self.submissions;
        self.applied_log
            .apply(usize::MAX, |record| {
                let at = record.seq().0 as usize - 1;
                assert!(at < committed.len(), "{} is applied and not committed", record.seq());
                assert_eq!(
                    record.bytes(),
                    committed[at].bytes,
                    "another record was committed there"
                );
                submissions.applied(record);
            })
            .unwrap();
        if self.applied_log.is_open() {
            self.submissions.opened();
        }

        self.submissions.settle(self.applied_log.applied(), self.applied_log.safe_point());
        while let Some(answer) = self.submissions.poll_answer() {
            self.check(answer);
            assert_eq!(self.answers.insert(answer.token, answer.outcome), None, "answered twice");
        }

        while let Some(bytes) = self.submissions.next_to_send(0, 0) {
            self.to_sequencer.push(bytes.to_vec());
            self.submissions.sent();
        }
    }

    /// Checks that an answer agrees with the committed log.
    fn check(&self, answer: Answer) {
        match answer.outcome {
            Outcome::At(seq) => assert_eq!(self.committed[seq.0 as usize - 1].local, answer.token),
            Outcome::Refused(Refusal::Conflict { winner, .. }) => {
                assert!(winner <= self.applied_log.applied(), "the winner cannot be read yet");
                assert!(self.committed[winner.0 as usize - 1].step.is_some());
            }
            Outcome::Refused(other) => panic!("{other:?}"),
        }
    }

    /// Carries out the event that `action` selects. `choice` selects a node or a message.
    fn act(&mut self, action: u8, choice: u8) {
        let choice = usize::from(choice);
        match action {
            0 => self.submit(true),
            1 => self.submit(false),
            2 => self.new_epoch(choice % 3),
            3 => self.connect(),
            4 => self.flush(choice % 3, true),
            5..=6 => self.flush(choice % 3, false),
            7 => self.watermark(choice),
            8..=9 => self.order(),
            10..=11 => self.stream(),
            _ => self.receive(),
        }
    }

    /// Ends all failures, and checks that all appends are answered.
    fn settle(&mut self) {
        self.new_epoch(2);
        self.connect();
        for _ in 0..self.submitted * 8 + 600 {
            for node in 0..3 {
                self.flush(node, true);
            }
            self.receive();
            self.stream();
            self.order();
            self.watermark(0);
            self.watermark(0);
            self.watermark(0);
        }

        assert_eq!(self.submissions.unanswered(), 0, "an append was forgotten");
        assert_eq!(self.answers.len() as u64, self.submitted);
        for (local, outcome) in &self.answers {
            let count = self.committed.iter().filter(|record| record.local == *local).count();
            let expected = usize::from(matches!(outcome, Outcome::At(_)));
            assert_eq!(count, expected, "append {local} ended as {outcome:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]
    #[test]
    fn every_append_has_one_true_answer_over_all_epochs(
        actions in prop::collection::vec((0u8..14, any::<u8>()), 0..220),
    ) {
        let mut world = World::new();
        for (action, choice) in actions {
            world.act(action, choice);
        }
        world.settle();
    }
}

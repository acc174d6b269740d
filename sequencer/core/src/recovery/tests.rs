//! Tests of the start of an epoch, with fake storage nodes that keep their logs in vectors. One test does
//! random steps, and checks that no committed record is ever lost or doubled.

use std::assert_matches;

use halfmoon_wire::{
    Append, Condition, Incarnation, LocalId, RecordKind, RecordRef, Refusal, SafePoint, Tag,
    agreement, append_views,
};
use proptest::prelude::*;

use crate::commit::Commit;
use crate::order::Verdict;
use crate::tags::TableSizes;

use super::*;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const WINDOW_BYTES: usize = 1 << 30;

/// More records than any log of these tests has.
const ALL: usize = 99;

/// A storage node with what a recovery needs of it: the epoch that it has promised, and its log.
#[derive(Clone, Debug, Default)]
struct Node {
    promised: u64,
    /// The last trimmed position.
    start: u64,
    /// The epoch of the record at `start`.
    epoch_at_start: Option<EpochStart>,
    log: Vec<Vec<u8>>,
}

impl Node {
    /// Returns the node's answer to a *seal*, a new sequencer's request to promise its epoch.
    fn sealed_log(&self) -> SealedLog {
        let mut history: Vec<EpochStart> = self.epoch_at_start.into_iter().collect();
        for bytes in &self.log {
            let record = RecordRef::parse(bytes).unwrap();
            if history.last().is_none_or(|last| last.epoch < record.epoch()) {
                history.push(EpochStart { epoch: record.epoch(), first: record.seq() });
            }
        }
        SealedLog { history, end: SeqNum(self.end()) }
    }

    /// The last position of the log.
    fn end(&self) -> u64 {
        self.start + self.log.len() as u64
    }

    /// Reads up to `count` records from a position on. If they are trimmed, this reads the beginning of the
    /// log.
    fn read(&self, from: u64, count: usize) -> Vec<u8> {
        let skipped = usize::try_from(from.max(self.start + 1) - self.start - 1).unwrap();
        self.log.iter().skip(skipped).take(count).flatten().copied().collect()
    }

    fn trim(&mut self, start: u64) {
        assert!(start <= self.end(), "a node only trims what it has");
        if start > self.start {
            let history = self.sealed_log().history;
            self.log.drain(..usize::try_from(start - self.start).unwrap());
            self.start = start;
            self.epoch_at_start =
                history.iter().rev().find(|epoch| epoch.first.0 <= start).copied();
        }
    }
}

/// A sequencer with an open epoch. It keeps running when another one takes over.
struct Sequencer {
    recovered: Recovered,
    commit: Commit,
}

impl Sequencer {
    fn epoch(&self) -> u64 {
        self.recovered.order.epoch().0
    }

    /// The position of the oldest record that the sequencer still has.
    fn log_start(&self) -> SeqNum {
        self.recovered.window.start()
    }

    /// The newest records of its log.
    fn log(&self) -> Vec<Vec<u8>> {
        let (mut log, mut next) = (Vec::new(), self.log_start());
        while let Some(span) = self.recovered.window.span(next, 1 << 20) {
            log.extend(Records::new(span.records).map(|record| record.unwrap().bytes().to_vec()));
            next = span.next;
        }
        log
    }

    /// Judges an append that expects to get this place in the only tag.
    fn append(&mut self, local: u64, place: u64) -> Verdict {
        let tag = Tag(1);
        let append = Append {
            local: LocalId(local),
            kind: RecordKind::Data,
            horizon: SeqNum::MAX,
            conditions: vec![Condition::Length { tag, length: place }],
            tags: vec![tag],
            payload: b"",
        };

        let order = &mut self.recovered.order;
        let bytes = Message::Append { epoch: order.epoch(), append }.to_bytes();
        let (_, view) = append_views(&bytes).unwrap().next().unwrap().unwrap();
        order.append(0, NodeId(9), Incarnation(1), &view, &mut self.recovered.window)
    }
}

/// Three storage nodes, and the sequencers that have taken over one after the other.
struct Cluster {
    nodes: [Node; 3],
    sequencers: Vec<Sequencer>,
    /// The records that some sequencer has known to be committed.
    committed: Vec<Vec<u8>>,
    last_epoch: u64,
    /// The log that a standby has learned.
    learned: Learner,
    /// The index of the sequencer that the standby follows.
    followed: Option<usize>,
}

impl Cluster {
    fn new() -> Self {
        Self {
            nodes: Default::default(),
            sequencers: vec![],
            committed: vec![],
            last_epoch: 0,
            learned: Learner::new(0),
            followed: None,
        }
    }

    /// The standby learns at most `count` records of a sequencer's stream. It also learns how far the log is
    /// committed.
    fn learn(&mut self, sequencer: usize, count: usize) {
        let Some(active) = self.sequencers.get(sequencer) else { return };
        if self.followed != Some(sequencer) {
            self.learned.follow_log(&active.recovered.history, active.recovered.order.tail());
            self.followed = Some(sequencer);
        }

        let start = active.log_start();
        if self.learned.end().next() < start {
            self.learned.start_over();
        }

        let next = self.learned.end().next().max(start);
        let skipped = usize::try_from(next.0 - start.0).unwrap();
        let records: Vec<u8> =
            active.log().into_iter().skip(skipped).take(count).flatten().collect();
        self.learned.extend(&records).unwrap();
        self.learned.note_committed(active.commit.committed()).unwrap();
    }

    /// The standby takes over. The result must be the same as for a sequencer that has learned nothing, and
    /// so reads the whole log.
    fn standby_takes_over(&mut self, answering: &[usize]) {
        let learned = std::mem::replace(&mut self.learned, Learner::new(0));
        self.followed = None;
        let nodes_before = self.nodes.clone();
        self.recover(answering, Some(learned));
        let by_learning = self.sequencers.pop().unwrap();

        (self.nodes, self.last_epoch) = (nodes_before, self.last_epoch - 1);
        self.take_over(answering);
        let by_reading = self.sequencers.last().unwrap();
        assert_eq!(by_learning.recovered.history, by_reading.recovered.history);
        assert_eq!(
            by_learning.recovered.order.latest_safe_point(),
            by_reading.recovered.order.latest_safe_point()
        );

        // A standby may know more about what is trimmed and what is committed. So the tables are compared
        // only if nothing is trimmed. Only the fields of `Order` before `uncommitted` are compared.
        if by_reading.log_start() == SeqNum(1) && by_learning.log_start() == SeqNum(1) {
            let tables = |sequencer: &Sequencer| {
                let all = format!("{:?}", sequencer.recovered.order);
                all.split("uncommitted").next().map(str::to_owned)
            };
            assert!(tables(&by_learning) == tables(by_reading), "the tables differ");
        }

        let (learned, read) = (by_learning.log(), by_reading.log());
        assert!(learned.ends_with(&read) || read.ends_with(&learned));
    }

    /// A sequencer that has learned nothing of the log takes over.
    fn take_over(&mut self, answering: &[usize]) {
        self.recover(answering, None);
    }

    /// Begins the next epoch. The nodes in `answering` answer the seal, and the log is read in pieces.
    fn recover(&mut self, answering: &[usize], learned: Option<Learner>) {
        self.last_epoch += 1;
        let epoch = Epoch(self.last_epoch);
        let mut recovery = Recovery::new(epoch, vec![NODES.to_vec()], WINDOW_BYTES);
        if let Some(learned) = learned {
            recovery.use_learned(learned);
        }
        for index in answering {
            let node = &mut self.nodes[*index];
            node.promised = self.last_epoch;
            recovery.note_sealed(NODES[*index], epoch, node.sealed_log()).unwrap();
        }

        while let Some((node, Message::ReadLog { token, from, .. })) = recovery.next_request() {
            let index = NODES.iter().position(|id| *id == node).unwrap();
            recovery.add_records(node, token, &self.nodes[index].read(from.0, 2)).unwrap();
        }

        let recovered = recovery.open(|_| 0).unwrap();
        let start = recovered.order.committed_safe_point().start;
        let oldest = recovered.history[0].first;
        assert!(
            oldest <= start.next(),
            "the history begins at {oldest}, but the log after {start}"
        );

        let commit = Commit::new(recovered.opening, &NODES);
        self.sequencers.push(Sequencer { recovered, commit });
    }

    /// A storage node accepts up to `count` records of a sequencer's stream, and reports its watermark.
    fn follow(&mut self, sequencer: usize, node: usize, count: usize) {
        let Some(sequencer) = self.sequencers.get_mut(sequencer) else { return };
        let (id, node) = (NODES[node], &mut self.nodes[node]);
        if node.promised > sequencer.epoch() {
            return;
        }

        node.promised = sequencer.epoch();
        remove_diverging_records(node, sequencer);
        let (stream, stream_start) = (sequencer.log(), sequencer.log_start().0);
        let known = usize::try_from(node.end() + 1 - stream_start).unwrap();
        assert!(
            stream[..known].ends_with(&node.log) || node.log.ends_with(&stream[..known]),
            "logs that agree by their epochs agree record for record"
        );

        node.log.extend(stream.iter().skip(known).take(count).cloned());
        let Recovered { order, .. } = &mut sequencer.recovered;
        let watermark = SeqNum(node.end());
        if let Some(up_to) = sequencer.commit.note_watermark(id, watermark, order.tail()) {
            order.note_committed(up_to);
            self.note_committed(&stream, stream_start, up_to);
        }
    }

    /// Notes that a stream is committed up to `up_to`. Checks that no committed record was replaced.
    fn note_committed(&mut self, stream: &[Vec<u8>], stream_start: u64, up_to: SeqNum) {
        let trimmed = usize::try_from(stream_start - 1).unwrap();
        let up_to = usize::try_from(up_to.0).unwrap();
        let known = self.committed.len().min(up_to);
        let (old, new) = stream[..up_to - trimmed].split_at(known - trimmed);
        assert_eq!(old, &self.committed[trimmed..known], "what is committed stays");
        self.committed.extend_from_slice(new);
    }

    /// A sequencer moves the safe point to the committed position. It moves the start of the log to half of
    /// that position.
    fn move_safe_point(&mut self, sequencer: usize) {
        let Some(Sequencer { recovered, commit }) = self.sequencers.get_mut(sequencer) else {
            return;
        };
        let committed = commit.committed();
        let to = SafePoint::new(committed, SeqNum(committed.0 / 2));
        recovered.order.move_safe_point(0, to, &mut recovered.window);
    }

    /// A storage node trims its log, as the sequencer tells it to.
    fn trim(&mut self, sequencer: usize, node: usize) {
        let Some(sequencer) = self.sequencers.get(sequencer) else { return };
        let node = &mut self.nodes[node];
        let start = sequencer.recovered.order.committed_safe_point().start;
        let is_flushed = sequencer.commit.members().iter().any(|member| member.reached >= start);
        if node.promised == sequencer.epoch() && is_flushed {
            node.trim(start.0.min(node.end()));
        }
    }

    fn check_for_doubled_records(&self) {
        let mut locals = Vec::new();
        for bytes in &self.committed {
            let record = RecordRef::parse(bytes).unwrap();
            if record.kind() == RecordKind::Data {
                locals.push(record.origin().local);
            }
        }

        locals.sort_unstable();
        let count = locals.len();
        locals.dedup();
        assert_eq!(locals.len(), count, "a record is committed twice");
    }
}

/// Removes the records of a storage node that the sequencer's log does not have.
fn remove_diverging_records(node: &mut Node, sequencer: &Sequencer) {
    let Recovered { order, history, .. } = &sequencer.recovered;
    let SealedLog { history: node_history, end } = node.sealed_log();
    let agreed = agreement((&node_history, end), (history, order.tail())).0;

    let stream_start = sequencer.log_start().0;
    if agreed + 1 < stream_start {
        // The sequencer no longer has the records that the node lacks. So the node begins where the stream
        // does, and copies the state.
        let epoch_before = history.iter().rev().find(|epoch| epoch.first.0 < stream_start);
        node.start = stream_start - 1;
        node.epoch_at_start = epoch_before.copied();
        node.log.clear();
    } else {
        node.log.truncate(usize::try_from(agreed - node.start).unwrap());
    }
}

/// A random step. Sequencers are counted from the newest one.
#[derive(Clone, Debug)]
enum Op {
    TakeOver { answering: Vec<usize> },
    StandbyTakesOver { answering: Vec<usize> },
    Learn { sequencer: usize, count: usize },
    Append { sequencer: usize, local: u64, place: u64 },
    Follow { sequencer: usize, node: usize, count: usize },
    MoveSafePoint { sequencer: usize },
    Trim { sequencer: usize, node: usize },
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let quorum = Just(vec![0usize, 1, 2])
        .prop_shuffle()
        .prop_flat_map(|nodes| (2usize..=3).prop_map(move |count| nodes[..count].to_vec()));
    let sequencer = || prop_oneof![4 => Just(0usize), 1 => 1usize..3];
    let node = || 0usize..3;
    let count = || 0usize..4;

    let take_over = quorum.clone().prop_map(|answering| Op::TakeOver { answering });
    let standby_takes_over = quorum.prop_map(|answering| Op::StandbyTakesOver { answering });
    let learn =
        (sequencer(), count()).prop_map(|(sequencer, count)| Op::Learn { sequencer, count });
    let append = (sequencer(), 1u64..8, 0u64..4).prop_map(|(sequencer, local, place)| Op::Append {
        sequencer,
        local,
        place,
    });
    let follow = (sequencer(), node(), count()).prop_map(|(sequencer, node, count)| Op::Follow {
        sequencer,
        node,
        count,
    });
    let move_safe_point = sequencer().prop_map(|sequencer| Op::MoveSafePoint { sequencer });
    let trim = (sequencer(), node()).prop_map(|(sequencer, node)| Op::Trim { sequencer, node });

    let op = prop_oneof![
        1 => take_over,
        1 => standby_takes_over,
        4 => learn,
        5 => append,
        8 => follow,
        2 => move_safe_point,
        3 => trim,
    ];
    prop::collection::vec(op, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn a_committed_record_is_in_every_later_epoch_exactly_once(ops in ops()) {
        let mut cluster = Cluster::new();
        for op in ops {
            // If there is no such sequencer, the step does nothing.
            let index = |from_newest: usize| cluster.sequencers.len().wrapping_sub(from_newest + 1);
            match op {
                Op::TakeOver { answering } => cluster.take_over(&answering),
                Op::StandbyTakesOver { answering } => cluster.standby_takes_over(&answering),
                Op::Learn { sequencer, count } => cluster.learn(index(sequencer), count),
                Op::Append { sequencer, local, place } => {
                    let index = index(sequencer);
                    if let Some(sequencer) = cluster.sequencers.get_mut(index) {
                        sequencer.append(local, place);
                    }
                }
                Op::Follow { sequencer, node, count } => {
                    cluster.follow(index(sequencer), node, count);
                }
                Op::MoveSafePoint { sequencer } => cluster.move_safe_point(index(sequencer)),
                Op::Trim { sequencer, node } => cluster.trim(index(sequencer), node),
            }

            cluster.check_for_doubled_records();
        }
    }
}

#[test]
fn the_highest_epoch_outranks_the_longest_log() {
    let mut cluster = Cluster::new();
    cluster.take_over(&[0, 1]);
    for local in 1..=5 {
        cluster.sequencers[0].append(local, local - 1);
    }

    // The third node has a long log of epoch 1, and does not answer. Epoch 2 commits on the other two.
    cluster.nodes[2].promised = 1;
    cluster.follow(0, 2, ALL);
    cluster.take_over(&[0, 1]);
    cluster.follow(1, 0, ALL);
    cluster.follow(1, 1, ALL);
    assert_eq!(cluster.committed.len(), 1);

    cluster.take_over(&[2, 0]);
    let recovered = &cluster.sequencers[2].recovered;
    assert_eq!(recovered.source, NODES[0]);
    assert_eq!(recovered.history.iter().map(|start| start.epoch.0).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn a_record_that_no_storage_node_has_does_not_count_in_the_next_epoch() {
    let mut cluster = Cluster::new();
    cluster.take_over(&[0, 1]);
    assert_eq!(cluster.sequencers[0].append(1, 0), Verdict::Ordered(SeqNum(2)));
    let conflict = Refusal::Conflict { condition: 0, winner: SeqNum(2) };
    assert_eq!(cluster.sequencers[0].append(2, 0), Verdict::Refused(conflict));

    cluster.take_over(&[0, 1]);
    assert_eq!(cluster.sequencers[1].append(2, 0), Verdict::Ordered(SeqNum(2)));
}

#[test]
fn a_standby_reads_nothing_again_and_forgets_what_it_has_learned_beyond_the_log() {
    let mut cluster = Cluster::new();
    cluster.take_over(&[0, 1]);
    for local in 1..=6 {
        cluster.sequencers[0].append(local, local - 1);
    }
    for node in 0..2 {
        cluster.follow(0, node, 3);
    }

    cluster.learn(0, ALL);
    assert_eq!((cluster.learned.tables_end(), cluster.learned.end()), (SeqNum(3), SeqNum(7)));

    // One node has one more record, which no sequencer knows to be committed.
    cluster.follow(0, 1, 1);
    let learned = std::mem::replace(&mut cluster.learned, Learner::new(0));
    let mut recovery = Recovery::new(Epoch(2), vec![NODES.to_vec()], WINDOW_BYTES);
    recovery.use_learned(learned);
    for (id, node) in NODES.iter().zip(&cluster.nodes).take(2) {
        recovery.note_sealed(*id, Epoch(2), node.sealed_log()).unwrap();
    }
    assert_eq!(recovery.next_request(), None, "the standby has learned the whole log");

    let recovered = recovery.open(|_| 0).unwrap();
    assert_eq!((recovered.source, recovered.opening), (NODES[1], SeqNum(5)));
    assert_eq!(recovered.window.next(), SeqNum(6));

    let sizes = recovered.order.table_sizes();
    assert_eq!(sizes, TableSizes { tags: 1, places: 3 }, "the log has three records with a tag");
}

/// A log with at most one epoch.
fn log(epoch: Option<EpochStart>, end: u64) -> SealedLog {
    SealedLog { history: epoch.into_iter().collect(), end: SeqNum(end) }
}

/// An epoch whose first record has this position.
fn begins(epoch: u64, first: u64) -> Option<EpochStart> {
    Some(EpochStart { epoch: Epoch(epoch), first: SeqNum(first) })
}

#[test]
fn a_sequencer_is_deposed_if_a_node_has_promised_a_higher_epoch() {
    let mut recovery = Recovery::new(Epoch(4), vec![NODES.to_vec()], WINDOW_BYTES);
    let error = recovery.note_sealed(NODES[0], Epoch(5), log(None, 0)).unwrap_err();
    assert_eq!(error, RecoveryError::Deposed { promised: Epoch(5) });
}

#[test]
fn an_epoch_opens_only_with_a_quorum_of_every_member_set() {
    let new = vec![NodeId(3), NodeId(4), NodeId(5)];
    let mut recovery = Recovery::new(Epoch(4), vec![NODES.to_vec(), new.clone()], WINDOW_BYTES);
    assert_eq!(recovery.nodes(), [1, 2, 3, 4, 5].map(NodeId));

    for node in [3, 4, 5] {
        recovery.note_sealed(NodeId(node), Epoch(4), log(None, 0)).unwrap();
    }
    assert!(recovery.open(|_| 0).is_none(), "only one of the old members has answered");

    recovery.note_sealed(NodeId(1), Epoch(4), log(None, 0)).unwrap();
    let recovered = recovery.open(|_| 0).unwrap();
    let span = recovered.window.span(SeqNum(1), 1).unwrap();
    let record = RecordRef::parse(span.records).unwrap();
    assert_eq!((record.kind(), record.epoch()), (RecordKind::Open, Epoch(4)));
    assert_eq!(Open::parse(record.payload()).unwrap().members, new);
}

#[test]
fn an_answer_that_contradicts_itself_is_refused() {
    let mut recovery = Recovery::new(Epoch(4), vec![NODES.to_vec()], WINDOW_BYTES);
    let contradictions = [
        ("the promise is of an earlier epoch", 3, log(None, 0)),
        ("there are records but no epoch", 4, log(None, 7)),
        ("the epoch that begins now has records", 4, log(begins(4, 1), 7)),
        ("the epoch begins after the end", 4, log(begins(2, 8), 7)),
    ];
    for (contradiction, promised, log) in contradictions {
        let error = recovery.note_sealed(NODES[0], Epoch(promised), log).unwrap_err();
        assert_eq!(error, RecoveryError::ImpossibleLog { node: NODES[0] }, "{contradiction}");
    }
    assert_eq!(recovery.sealed_nodes().count(), 0);
}

#[test]
fn if_the_log_of_a_node_is_damaged_another_node_is_read() {
    let mut cluster = Cluster::new();
    cluster.take_over(&[0, 1]);
    cluster.sequencers[0].append(1, 0);
    for node in 0..3 {
        cluster.follow(0, node, ALL);
    }

    let records = cluster.nodes[0].log.concat();
    let mut recovery = Recovery::new(Epoch(2), vec![NODES.to_vec()], WINDOW_BYTES);
    for (id, node) in NODES.iter().zip(&cluster.nodes).take(2) {
        recovery.note_sealed(*id, Epoch(2), node.sealed_log()).unwrap();
    }

    let (first, token) = next_read(&mut recovery);
    let mut damaged = records.clone();
    damaged[100] ^= 1;
    let error = recovery.add_records(first, token, &damaged).unwrap_err();
    assert_matches!(error, RecoveryError::Corrupt { .. }, "{error}");

    recovery.note_lost(first).unwrap();
    assert_eq!(recovery.next_request(), None, "one node is no quorum");

    recovery.note_sealed(NODES[2], Epoch(2), cluster.nodes[2].sealed_log()).unwrap();
    let (second, token) = next_read(&mut recovery);
    assert_ne!(second, first);

    recovery.add_records(first, token, &records).unwrap();
    recovery.add_records(second, token - 1, &records).unwrap();
    assert!(recovery.open(|_| 0).is_none(), "answers to other requests are dropped");

    recovery.add_records(second, token, &records).unwrap();
    assert_eq!(recovery.open(|_| 0).unwrap().opening, SeqNum(3));
}

/// Returns the node that has to send records, and the token of the request.
fn next_read(recovery: &mut Recovery) -> (NodeId, u64) {
    let request = recovery.next_request();
    assert_eq!(recovery.next_request(), None, "one request at a time");
    match request {
        Some((node, Message::ReadLog { token, .. })) => (node, token),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_that_sends_no_records_or_records_of_another_epoch_is_refused() {
    let mut cluster = Cluster::new();
    cluster.take_over(&[0, 1]);
    cluster.follow(0, 0, ALL);

    let add_records = |records: &[u8], epoch: u64| {
        let mut recovery = Recovery::new(Epoch(3), vec![vec![NODES[0]]], WINDOW_BYTES);
        recovery.note_sealed(NODES[0], Epoch(3), log(begins(epoch, 1), 1)).unwrap();
        let (node, token) = next_read(&mut recovery);
        recovery.add_records(node, token, records).unwrap_err()
    };
    let records = cluster.nodes[0].log.concat();
    assert_matches!(add_records(b"", 1), RecoveryError::Missing { .. });
    assert_matches!(add_records(&records, 2), RecoveryError::HistoryDiffers { .. });
}

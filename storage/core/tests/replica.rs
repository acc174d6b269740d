//! Tests which epoch may change a node's log, when its watermark is published, and how a node that lags
//! behind catches up. The rules are in `src/replica.rs`.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::ops::RangeInclusive;

use halfmoon_log::limits::{READ_MAX_BYTES, WRITE_MAX_BYTES};
use halfmoon_log::*;
use halfmoon_wire::*;
use proptest::prelude::*;

const CONFIG: LogConfig = LogConfig {
    id: LogId(7),
    segment_bytes: 1 << 20,
    contents: Contents::Records,
    tail_bytes: 1 << 20,
};

fn record(seq: u64, epoch: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(epoch),
        time_ns: 0,
        origin: Origin::default(),
        horizon: SeqNum(0),
        kind: RecordKind::Data,
        tags: &[],
        payload: b"payload",
    }
    .encode(&mut bytes);
    bytes
}

/// Records of one epoch, back to back.
fn records(seqs: RangeInclusive<u64>, epoch: u64) -> Vec<u8> {
    seqs.flat_map(|seq| record(seq, epoch)).collect()
}

/// The starts of epochs, from pairs of an epoch and its first position.
fn history(starts: &[(u64, u64)]) -> Vec<EpochStart> {
    let start =
        |(epoch, first): &(u64, u64)| EpochStart { epoch: Epoch(*epoch), first: SeqNum(*first) };
    starts.iter().map(start).collect()
}

/// A sequencer's welcome to the last epoch in `history`. Two other storage nodes have the log.
#[derive(Clone, Copy)]
struct Welcome<'a> {
    /// Each epoch with its first position.
    history: &'a [(u64, u64)],
    /// The log begins after this position.
    start: u64,
    /// The oldest position that the sequencer can send.
    window_start: u64,
    /// The last position of the log.
    tail: u64,
    /// How far the node has folded the log. `None`: it copies the state.
    folded: Option<u64>,
}

/// A welcome to an empty log. Tests replace what differs.
const WELCOME: Welcome<'_> =
    Welcome { history: &[(1, 1)], start: 0, window_start: 1, tail: 0, folded: None };

/// A storage node, with a disk in memory.
struct Node {
    replica: Replica,
    /// The numbers of the writes that are under way.
    writes: Vec<u64>,
    buffer: Vec<u8>,
    /// All segments, one after the other.
    disk: Vec<u8>,
}

impl Node {
    /// A node with an empty log that follows no epoch yet.
    fn new(rule: WatermarkRule) -> Self {
        let log = Log::resume(CONFIG, Recovered::empty());
        let mut node = Self {
            replica: Replica::new(rule, log),
            writes: Vec::new(),
            buffer: vec![0; WRITE_MAX_BYTES],
            disk: Vec::new(),
        };
        node.complete_writes();
        node
    }

    /// A node with an empty log that follows this epoch.
    fn following(epoch: u64) -> Self {
        let mut node = Self::new(WatermarkRule::AfterFlush);
        node.welcome(Welcome { history: &[(epoch, 1)], ..WELCOME });
        node.complete_writes();
        node.take_effects();
        node
    }

    /// Begins all writes that can be begun.
    fn begin_writes(&mut self) {
        while let Some(write) = self.replica.next_write(SegmentId(u64::MAX), &mut self.buffer) {
            self.writes.push(write.number);
            let start = disk_offset(write.segment, write.offset);
            self.disk.resize(self.disk.len().max(start + write.len), 0);
            self.disk[start..start + write.len].copy_from_slice(&self.buffer[..write.len]);
        }
    }

    /// Begins and completes writes until everything is durable.
    fn complete_writes(&mut self) {
        loop {
            self.begin_writes();
            if self.writes.is_empty() {
                return;
            }
            for number in std::mem::take(&mut self.writes) {
                self.replica.completed(number);
            }
        }
    }

    /// All records that a reader in this epoch gets, from memory and from disk.
    fn read_all(&self, epoch: u64, wanted: LogState) -> Vec<u8> {
        let (mut all, mut next) = (Vec::new(), SeqNum::ZERO);
        loop {
            let mut piece = Vec::new();
            let ReadAnswer { first, end, plan } =
                self.replica.read(Epoch(epoch), wanted, next, 1 << 20, &mut piece);
            assert_ne!(plan, ReadPlan::Refused);

            next = first;
            if plan == ReadPlan::Disk {
                let run = self.replica.log().find(next, READ_MAX_BYTES).unwrap();
                let start = disk_offset(run.segment, run.offset);
                let bytes = &self.disk[start..start + usize::try_from(run.bytes).unwrap()];
                extract(CONFIG.id, &run, bytes, next, 1 << 20, &mut piece).unwrap();
            }

            all.extend_from_slice(&piece);
            next = Records::new(&all).last().map_or(next, |last| last.unwrap().seq().next());
            if next > end {
                return all;
            }
        }
    }

    /// Reads the log from a position on, like a node that follows the epoch. Returns the answer, and the
    /// number of records that came with it.
    fn read(&self, epoch: u64, from: u64) -> (ReadAnswer, usize) {
        let mut out = Vec::new();
        let (epoch, from) = (Epoch(epoch), SeqNum(from));
        let answer = self.replica.read(epoch, LogState::Following, from, 1 << 20, &mut out);
        (answer, Records::new(&out).count())
    }

    fn take_effects(&mut self) -> Vec<Effect> {
        std::iter::from_fn(|| self.replica.poll_effect()).collect()
    }

    fn welcome(&mut self, welcome: Welcome<'_>) {
        self.try_welcome(welcome).unwrap();
    }

    fn try_welcome(&mut self, welcome: Welcome<'_>) -> Result<(), StreamError> {
        let history = history(welcome.history);
        self.replica.welcome(WelcomeInfo {
            epoch: history.last().unwrap().epoch,
            start: SeqNum(welcome.start),
            peers: 2,
            history: &history,
            window_start: SeqNum(welcome.window_start),
            tail: SeqNum(welcome.tail),
            folded: welcome.folded.map(SeqNum),
        })
    }

    /// Passes in records from the stream of an epoch's sequencer.
    fn stream(&mut self, epoch: u64, first: u64, records: &[u8]) -> StreamOutcome {
        self.replica.stream(Epoch(epoch), SeqNum(first), records).unwrap()
    }

    /// Passes in records of epoch 1 from another storage node.
    fn fetched(&mut self, seqs: RangeInclusive<u64>) -> StreamOutcome {
        let first = SeqNum(*seqs.start());
        self.replica.fetched(Epoch(1), first, &records(seqs, 1)).unwrap()
    }
}

/// The offset on the test's disk of a byte in a segment.
fn disk_offset(segment: SegmentId, offset: u64) -> usize {
    usize::try_from((segment.0 - 1) * CONFIG.segment_bytes + offset).unwrap()
}

const fn watermark(epoch: u64, seq: u64) -> Effect {
    Effect::Watermark { epoch: Epoch(epoch), seq: SeqNum(seq) }
}

const fn began_anew(start: u64) -> Effect {
    Effect::BeganAnew { start: SeqNum(start) }
}

const fn follow(epoch: u64, from: u64) -> Effect {
    Effect::Follow { epoch: Epoch(epoch), from: SeqNum(from) }
}

const fn fetch(epoch: u64, from: u64) -> Effect {
    Effect::Fetch { epoch: Epoch(epoch), from: SeqNum(from) }
}

#[test]
fn a_watermark_is_published_after_the_flush_and_not_before() {
    let mut node = Node::following(1);
    assert_eq!(node.stream(1, 1, &records(1..=3, 1)), StreamOutcome::Accepted);
    node.begin_writes();
    assert_eq!(node.take_effects(), []);
    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(1, 3)]);
}

#[test]
fn a_watermark_waits_for_all_earlier_writes() {
    let mut node = Node::following(1);
    for seq in 1..=3 {
        node.stream(1, seq, &record(seq, 1));
        node.begin_writes();
    }

    let [first, second, third] = node.writes[..] else { panic!("there are three writes") };
    node.replica.completed(third);
    node.replica.completed(second);
    assert_eq!(node.take_effects(), []);

    node.replica.completed(first);
    assert_eq!(node.take_effects(), [watermark(1, 3)]);
}

#[test]
fn a_seal_ends_the_old_epoch_at_once_and_is_answered_when_it_is_durable() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=2, 1));
    node.begin_writes();
    node.replica.seal(9, Epoch(2));
    assert_eq!(node.take_effects(), []);

    // The records of the old epoch become durable after the seal. The answer to the seal includes them, but
    // no watermark does.
    let write_of_records = node.writes.remove(0);
    node.replica.completed(write_of_records);
    assert_eq!(node.take_effects(), []);
    assert_eq!(node.stream(1, 3, &record(3, 1)), StreamOutcome::Ignored);

    node.complete_writes();
    let sealed = Effect::Sealed {
        asker: 9,
        promised: Epoch(2),
        history: history(&[(1, 1)]),
        end: SeqNum(2),
    };
    assert_eq!(node.take_effects(), [sealed]);
}

#[test]
fn seals_and_welcomes_of_an_epoch_before_the_promised_one_are_refused() {
    let mut node = Node::following(1);
    node.replica.seal(9, Epoch(5));
    node.complete_writes();
    node.take_effects();

    node.replica.seal(8, Epoch(4));
    let [Effect::Sealed { asker: 8, promised: Epoch(5), .. }] = node.take_effects()[..] else {
        panic!("the answer names the promised epoch");
    };

    node.welcome(Welcome { history: &[(4, 1)], tail: 7, ..WELCOME });
    assert_eq!(node.take_effects(), []);
    assert_eq!(node.replica.epoch(), None);
}

#[test]
fn records_that_a_new_epoch_lacks_are_cut_before_its_first_watermark() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=5, 1));
    node.complete_writes();
    node.take_effects();

    // Epoch 3 has only the first three records of epoch 1.
    node.welcome(Welcome { history: &[(1, 1), (3, 4)], tail: 6, ..WELCOME });
    assert_eq!(node.take_effects(), [follow(3, 4)]);
    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(3, 3)]);

    node.stream(3, 4, &records(4..=6, 3));
    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(3, 6)]);
    assert_eq!(node.replica.log().accepted().history, history(&[(1, 1), (3, 4)]));
    assert_eq!(node.replica.log().accepted().promised, Epoch(3));
}

#[test]
fn records_that_do_not_fit_the_welcome_or_the_log_are_refused() {
    let mut node = Node::following(2);
    let mut refusal = |records: &[u8]| {
        let error = node.replica.stream(Epoch(2), SeqNum(1), records).unwrap_err();
        assert_eq!(node.replica.log().accepted().end, SeqNum(0));
        error
    };

    let of_an_unknown_epoch = records(1..=2, 1);
    assert_matches!(refusal(&of_an_unknown_epoch), StreamError::History { .. });

    let whole = records(1..=2, 2);
    let incomplete = &whole[..whole.len() - 8];
    assert_matches!(refusal(incomplete), StreamError::Follow(FollowError::Record(_)));

    let with_gap = [record(1, 2), record(3, 2)].concat();
    assert_matches!(refusal(&with_gap), StreamError::Follow(FollowError::Position { .. }));
}

#[test]
fn records_are_accepted_once_and_missing_ones_are_requested_once() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=3, 1));
    node.stream(1, 2, &records(2..=5, 1));
    assert_eq!(node.replica.log().accepted().end, SeqNum(5));

    assert_eq!(node.stream(1, 7, &record(7, 1)), StreamOutcome::Ignored);
    assert_eq!(node.stream(1, 8, &record(8, 1)), StreamOutcome::Ignored);
    assert_eq!(node.take_effects(), [follow(1, 6)]);
    assert_eq!(node.stream(1, 6, &records(6..=8, 1)), StreamOutcome::Accepted);
}

#[test]
fn records_that_the_sequencer_cannot_send_any_more_come_from_a_storage_node() {
    let mut node = Node::new(WatermarkRule::AfterFlush);
    node.welcome(Welcome { window_start: 6, tail: 9, ..WELCOME });
    assert_eq!(node.take_effects(), [fetch(1, 1)]);

    let nothing = node.replica.fetched(Epoch(1), SeqNum(1), &[]).unwrap();
    assert_eq!(nothing, StreamOutcome::Ignored);
    assert_eq!(node.fetched(1..=3), StreamOutcome::Accepted);
    assert_eq!(node.take_effects(), [fetch(1, 4)]);
    assert_eq!(node.fetched(4..=6), StreamOutcome::Accepted);
    assert_eq!(node.take_effects(), [follow(1, 7)]);
}

#[test]
fn a_node_without_room_requests_the_next_records_once_it_has_room() {
    let mut node = Node::following(1);
    let mut next = 1;
    while node.stream(1, next, &records(next..=next + 999, 1)) != StreamOutcome::Full {
        next += 1000;
    }
    assert_eq!(node.take_effects(), []);

    node.complete_writes();
    let effects = node.take_effects();
    let requests = effects.iter().filter(|effect| **effect == follow(1, next)).count();
    assert_eq!(requests, 1);
    assert_eq!(node.stream(1, next, &record(next, 1)), StreamOutcome::Accepted);
}

#[test]
fn only_readers_in_the_epoch_of_the_log_get_an_answer() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=4, 1));
    node.complete_writes();

    let read = |node: &Node, epoch, wanted| {
        let mut out = Vec::new();
        let answer = node.replica.read(Epoch(epoch), wanted, SeqNum(2), 1 << 20, &mut out);
        assert_eq!(Records::new(&out).count(), if answer.plan == ReadPlan::Ready { 3 } else { 0 });
        answer
    };
    let ready = ReadAnswer { first: SeqNum(2), end: SeqNum(4), plan: ReadPlan::Ready };
    assert_eq!(read(&node, 1, LogState::Following), ready);
    assert_eq!(read(&node, 1, LogState::Sealed).plan, ReadPlan::Refused);

    node.replica.seal(1, Epoch(2));
    let before_promise_is_durable = read(&node, 2, LogState::Sealed);
    assert_eq!(before_promise_is_durable.plan, ReadPlan::Refused);

    node.complete_writes();
    assert_eq!(read(&node, 1, LogState::Following).plan, ReadPlan::Refused);
    assert_eq!(read(&node, 2, LogState::Following).plan, ReadPlan::Refused);
    assert_eq!(read(&node, 2, LogState::Sealed), ready);
}

#[test]
fn a_watermark_from_memory_does_not_wait_for_the_disk() {
    let mut node = Node::new(WatermarkRule::FromMemory);
    node.welcome(WELCOME);
    node.complete_writes();
    node.take_effects();
    node.stream(1, 1, &records(1..=3, 1));
    assert_eq!(node.take_effects(), [watermark(1, 3)]);
}

/// Something that happens in a [`Cluster`].
#[derive(Clone, Debug)]
enum Step {
    /// The sequencer orders some records.
    Order { count: u64 },
    /// A node gets all records that it lacks.
    Stream { node: usize },
    /// A node begins its writes.
    Write { node: usize },
    /// One of a node's writes completes.
    Complete { node: usize, write: usize },
    /// A new epoch begins, without the help of one node.
    BeginEpoch { without: usize },
    /// A node gets the welcome of the current epoch.
    Welcome { node: usize },
    /// A node folds all that it knows to be committed.
    Fold { node: usize },
    /// The log is trimmed as far as a quorum has folded it.
    Trim,
}

fn any_step() -> impl Strategy<Value = Step> {
    let node = 0usize..3;
    prop_oneof![
        4 => (1u64..4).prop_map(|count| Step::Order { count }),
        8 => node.clone().prop_map(|node| Step::Stream { node }),
        8 => node.clone().prop_map(|node| Step::Write { node }),
        8 => (node.clone(), 0usize..4).prop_map(|(node, write)| Step::Complete { node, write }),
        1 => node.clone().prop_map(|without| Step::BeginEpoch { without }),
        3 => node.clone().prop_map(|node| Step::Fold { node }),
        2 => Just(Step::Trim),
        3 => node.prop_map(|node| Step::Welcome { node }),
    ]
}

/// Three storage nodes, and a sequencer that keeps the rules. The cluster also notes what is committed.
struct Cluster {
    nodes: Vec<Node>,
    epoch: u64,
    /// The log of the current epoch's sequencer: the epoch of each record.
    log: Vec<u64>,
    /// The last watermark of each node: its epoch, and the position.
    watermarks: Vec<(u64, u64)>,
    /// The epochs of all records that were ever committed.
    committed: Vec<u64>,
    /// How far each node has folded the log.
    folded: Vec<u64>,
    /// Welcomes say that the log begins after this position. The nodes keep all records on their disks.
    start: u64,
}

impl Cluster {
    fn new() -> Self {
        let nodes = (0..3).map(|_| Node::new(WatermarkRule::AfterFlush)).collect();
        let watermarks = vec![(0, 0); 3];
        let (log, committed, folded) = (Vec::new(), Vec::new(), vec![0; 3]);
        Self { nodes, epoch: 0, log, watermarks, committed, folded, start: 0 }
    }

    /// The epochs in the log, each with its first position.
    fn history(&self) -> Vec<(u64, u64)> {
        let mut starts: Vec<(u64, u64)> = Vec::new();
        for (seq, epoch) in (1..).zip(&self.log) {
            if starts.last().is_none_or(|(last, _)| last < epoch) {
                starts.push((*epoch, seq));
            }
        }
        starts
    }

    /// Begins an epoch. Two nodes are sealed, and the epoch takes the log that ends in the later epoch. If
    /// both logs end in the same epoch, it takes the longer one.
    fn begin_epoch(&mut self, without: usize) {
        self.epoch += 1;
        let epoch = self.epoch;
        let mut best: Option<(Epoch, SeqNum, usize)> = None;
        for index in (0..3).filter(|index| *index != without) {
            let node = &mut self.nodes[index];
            node.replica.seal(0, Epoch(epoch));
            node.complete_writes();

            let effects = node.take_effects();
            let sealed = effects.iter().find(|effect| matches!(effect, Effect::Sealed { .. }));
            let Some(Effect::Sealed { promised, history, end, .. }) = sealed else {
                panic!("a seal is answered once everything is durable");
            };
            assert_eq!(*promised, Epoch(epoch));
            let last_epoch = history.last().map_or(Epoch(0), |start| start.epoch);
            best = best.max(Some((last_epoch, *end, index)));
        }

        let (_, end, index) = best.unwrap();
        let bytes = self.nodes[index].read_all(epoch, LogState::Sealed);
        self.log = Records::new(&bytes).map(|record| record.unwrap().epoch().0).collect();
        assert_eq!(self.log.len() as u64, end.0);
        assert!(self.log.starts_with(&self.committed), "the new epoch lacks committed records");

        // This is the opening record.
        self.log.push(epoch);
    }

    /// Checks that a node has the log of the current epoch up to its watermark in that epoch.
    fn check_log(&self, node: usize, epoch: u64, watermark: u64) {
        let history = &self.nodes[node].replica.log().accepted().history;
        for seq in (1..=watermark).filter(|_| epoch == self.epoch) {
            let start = history.iter().rfind(|start| start.first.0 <= seq);
            let expected = self.log.get(usize::try_from(seq).unwrap() - 1).copied();
            assert_eq!(start.map(|start| start.epoch.0), expected, "record {seq} of node {node}");
        }
    }

    /// Welcomes a node. The welcome names only the epochs from the start of the log on.
    fn welcome(&mut self, node: usize) {
        let (history, start, tail) = (self.history(), self.start, self.log.len() as u64);
        let begun = history.partition_point(|(_, first)| *first <= start);
        let (history, folded) = (&history[begun.saturating_sub(1)..], Some(self.folded[node]));
        self.nodes[node].welcome(Welcome { history, start, tail, folded, ..WELCOME });
        self.note_watermarks(node);
    }

    /// Notes the watermarks of a node, and checks that no committed record has changed.
    fn note_watermarks(&mut self, node: usize) {
        for effect in self.nodes[node].take_effects() {
            if let Effect::Watermark { epoch, seq } = effect {
                self.watermarks[node] = (epoch.0, seq.0);
                self.check_log(node, epoch.0, seq.0);
            }
        }

        // A watermark counts only in its own epoch, and only once it has reached the opening record.
        let opening = self.history().last().map_or(u64::MAX, |(_, first)| *first);
        let counts = |(epoch, seq): &&(u64, u64)| *epoch == self.epoch && *seq >= opening;
        let mut positions: Vec<u64> =
            self.watermarks.iter().filter(counts).map(|(_, seq)| *seq).collect();
        positions.sort_unstable_by(|a, b| b.cmp(a));
        let Some(second_highest) = positions.get(1) else { return };

        let committed = &self.log[..usize::try_from(*second_highest).unwrap()];
        let known = committed.len().min(self.committed.len());
        assert_eq!(committed[..known], self.committed[..known], "a committed record has changed");
        if committed.len() > self.committed.len() {
            self.committed = committed.to_vec();
        }
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Order { count } => {
                if self.epoch > 0 {
                    self.log.extend((0..count).map(|_| self.epoch));
                }
            }
            Step::BeginEpoch { without } => self.begin_epoch(without),
            Step::Welcome { node } => {
                if self.epoch > 0 {
                    self.welcome(node);
                }
            }
            Step::Fold { node } => {
                let (epoch, watermark) = self.watermarks[node];
                if epoch == self.epoch {
                    let committed = watermark.min(self.committed.len() as u64);
                    self.folded[node] = self.folded[node].max(committed);
                }
            }
            Step::Trim => {
                let mut folded = self.folded.clone();
                folded.sort_unstable();
                self.start = folded[1];
            }
            Step::Stream { node } => {
                let first = self.nodes[node].replica.log().accepted().end.0 + 1;
                let all = (1..).zip(&self.log);
                let missing = all.filter(|(seq, _)| *seq >= first);
                let bytes: Vec<u8> = missing.flat_map(|(seq, epoch)| record(seq, *epoch)).collect();
                self.nodes[node].stream(self.epoch, first, &bytes);
            }
            Step::Write { node } => self.nodes[node].begin_writes(),
            Step::Complete { node, write } => {
                let writes = &mut self.nodes[node].writes;
                if !writes.is_empty() {
                    let number = writes.remove(write % writes.len());
                    self.nodes[node].replica.completed(number);
                    self.note_watermarks(node);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn committed_records_survive_every_change_of_epoch(
        steps in prop::collection::vec(any_step(), 1..150),
    ) {
        let mut cluster = Cluster::new();
        for step in &steps {
            cluster.apply(step);
        }
    }
}

/// Something that happens to a cluster whose nodes come and go.
#[derive(Clone, Copy, Debug)]
enum Round {
    /// One node gets records that are not committed.
    OnlyTo(usize),
    /// All nodes but one get records, and fold them. Then the log is trimmed.
    AllBut(usize),
    /// A new epoch begins, without the help of one node.
    TakeoverWithout(usize),
    /// A node gets the welcome, and no records.
    WelcomeOf(usize),
}

impl Round {
    fn steps(self) -> Vec<Step> {
        let flush = |node| {
            let complete = Step::Complete { node, write: 0 };
            [Step::Write { node }, complete.clone(), complete]
        };
        let follow =
            |node| [Step::Welcome { node }, Step::Stream { node }].into_iter().chain(flush(node));
        let order = [Step::Order { count: 2 }].into_iter();
        match self {
            Self::OnlyTo(node) => order.chain(follow(node)).collect(),
            Self::AllBut(away) => {
                let others = || (0..3).filter(|node| *node != away);
                let folds = others().map(|node| Step::Fold { node });
                order.chain(others().flat_map(follow)).chain(folds).chain([Step::Trim]).collect()
            }
            Self::TakeoverWithout(without) => vec![Step::BeginEpoch { without }],
            Self::WelcomeOf(node) => {
                [Step::Welcome { node }].into_iter().chain(flush(node)).collect()
            }
        }
    }
}

/// Runs each sequence of this many rounds after one start.
fn run_all_rounds(count: u32) {
    let kinds = [Round::OnlyTo, Round::AllBut, Round::TakeoverWithout, Round::WelcomeOf];
    let rounds: Vec<_> = kinds.iter().flat_map(|kind| (0..3).map(kind)).collect();
    // Node 0 has records at its end that are not committed, and misses a takeover.
    let start =
        [Round::TakeoverWithout(2), Round::AllBut(2), Round::OnlyTo(0), Round::TakeoverWithout(0)];
    // The last takeover checks that the node's log does not hide a committed record.
    let end = [Round::WelcomeOf(0), Round::TakeoverWithout(1)];

    for number in 0..rounds.len().pow(count) {
        let chosen =
            (0..count).map(|place| rounds[number / rounds.len().pow(place) % rounds.len()]);
        let mut cluster = Cluster::new();
        for round in start.into_iter().chain(chosen).chain(end) {
            round.steps().iter().for_each(|step| cluster.apply(step));
        }
    }
}

#[test]
fn nodes_that_were_away_catch_up_across_takeovers_and_no_committed_record_is_lost() {
    run_all_rounds(3);
}

#[test]
fn a_node_that_keeps_records_of_forgotten_epochs_is_found_out() {
    broken::assert_found(&[("UnknownRecordsKept", || run_all_rounds(1))]);
}

#[test]
fn a_node_keeps_records_that_it_knows_to_be_committed_and_refuses_a_log_without_them() {
    // The node knows that from the sequencer, or because it has folded them.
    for (told, folded) in [(5, 0), (0, 5)] {
        let mut node = Node::following(1);
        node.stream(1, 1, &records(1..=6, 1));
        node.complete_writes();
        node.replica.note_committed(Epoch(1), SeqNum(told));
        let (folded, tail) = (Some(folded), 9);

        let refused =
            node.try_welcome(Welcome { history: &[(1, 1), (3, 5)], tail, folded, ..WELCOME });
        assert_matches!(refused, Err(StreamError::Committed { .. }));
        assert_eq!(node.replica.log().accepted().end, SeqNum(6));

        node.welcome(Welcome { history: &[(1, 1), (3, 6)], tail, folded, ..WELCOME });
        assert_eq!(node.replica.log().accepted().end, SeqNum(5), "the rest may be cut");
    }
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_node_keeps_records_that_it_knows_to_be_committed_and_refuses_a_log_without_them;
    broken::assert_found(&[("CommittedRecordsCut", test)]);
}

#[test]
fn a_node_whose_epochs_the_sequencer_has_forgotten_fetches_all_that_it_has_not_folded() {
    let mut node = Node::following(2);
    node.stream(2, 1, &records(1..=20, 2));
    node.replica.log_mut().trim(SeqNum(10));
    node.complete_writes();
    node.take_effects();

    // Epoch 3 began at position 18, and the sequencer knows only the epochs from 5 on.
    let (named, folded) = ([(5, 40), (7, 60)], Some(15));
    let welcome = Welcome { history: &named, start: 50, window_start: 60, tail: 60, folded };
    node.welcome(welcome);
    node.complete_writes();
    assert_eq!(node.take_effects(), [fetch(7, 16), watermark(7, 15)]);

    let first = [records(16..=17, 2), records(18..=30, 3)].concat();
    assert_eq!(node.replica.fetched(Epoch(7), SeqNum(16), &first), Ok(StreamOutcome::Accepted));
    // Another welcome to the same epoch costs no progress.
    node.welcome(welcome);
    assert_eq!(node.take_effects(), [fetch(7, 31), fetch(7, 31), watermark(7, 15)]);

    let too_early = node.replica.fetched(Epoch(7), SeqNum(31), &records(31..=45, 5));
    assert_matches!(too_early, Err(StreamError::History { .. }));
    let rest = [records(31..=39, 3), records(40..=59, 5)].concat();
    assert_eq!(node.replica.fetched(Epoch(7), SeqNum(31), &rest), Ok(StreamOutcome::Accepted));
    assert_eq!(node.take_effects(), [follow(7, 60)]);
    assert_eq!(node.replica.log().accepted().history, history(&[(2, 1), (3, 18), (5, 40)]));
}

/// Messages on different lanes may arrive in any order. So a welcome that was sent on an old lane may arrive
/// after the node has continued the epoch on a new one.
#[test]
fn a_late_welcome_to_the_same_epoch_removes_no_records() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=10, 1));
    node.complete_writes();
    assert!(node.take_effects().contains(&watermark(1, 10)));

    // This welcome was sent on the earlier lane, when the log ended at 4.
    node.welcome(Welcome { tail: 4, ..WELCOME });
    node.complete_writes();
    node.take_effects();

    node.replica.seal(1, Epoch(2));
    node.complete_writes();
    let effects = node.take_effects();
    let has_all = |effect: &Effect| matches!(effect, Effect::Sealed { end: SeqNum(10), .. });
    assert!(effects.iter().any(has_all), "acknowledged records of epoch 1 are gone: {effects:?}");
}

#[test]
fn the_log_of_a_new_member_begins_where_that_of_the_cluster_does() {
    let mut node = Node::new(WatermarkRule::AfterFlush);
    let history_of_4 = [(3, 40), (4, 53)];
    node.welcome(Welcome {
        history: &history_of_4,
        start: 50,
        window_start: 45,
        tail: 60,
        ..WELCOME
    });
    assert_eq!(node.take_effects(), [began_anew(50), follow(4, 51)]);
    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(4, 50)]);

    node.stream(4, 51, &[records(51..=52, 3), records(53..=55, 4)].concat());
    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(4, 55)]);
    assert_eq!(node.replica.log().accepted().history, history(&history_of_4));

    let whole_log = ReadAnswer { first: SeqNum(51), end: SeqNum(55), plan: ReadPlan::Ready };
    assert_eq!(node.read(4, 0), (whole_log, 5));
    assert_eq!(
        node.read(4, 7),
        (whole_log, 5),
        "a read from a missing position begins at the start of the log"
    );
}

#[test]
fn a_log_that_begins_anew_leaves_earlier_epochs_out_of_its_history() {
    let mut node = Node::new(WatermarkRule::AfterFlush);
    // The sequencer has read the log of a node that was not trimmed yet, and still names epoch 1.
    let long_history = [(1, 1), (3, 40), (4, 53)];
    node.welcome(Welcome {
        history: &long_history,
        start: 50,
        window_start: 45,
        tail: 60,
        ..WELCOME
    });
    node.complete_writes();
    node.stream(4, 51, &[records(51..=52, 3), records(53..=55, 4)].concat());
    node.complete_writes();
    assert_eq!(node.replica.log().accepted().history, history(&[(3, 40), (4, 53)]));
}

#[test]
fn a_trimmed_log_is_read_from_its_beginning_and_forgets_epochs_that_ended_before() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=4, 1));
    node.welcome(Welcome { history: &[(1, 1), (2, 5)], tail: 6, ..WELCOME });
    node.stream(2, 5, &records(5..=6, 2));
    node.welcome(Welcome { history: &[(1, 1), (2, 5), (3, 7)], tail: 9, ..WELCOME });
    node.stream(3, 7, &records(7..=9, 3));
    node.replica.log_mut().trim(SeqNum(6));
    node.complete_writes();

    assert_eq!(node.replica.log().accepted().history, history(&[(2, 5), (3, 7)]));
    assert_eq!(node.read(3, 0).0.first, SeqNum(7));
    // No segment was dropped yet, so a member that lags behind still finds trimmed records.
    let (answer, count) = node.read(3, 3);
    assert_eq!((answer.first, count), (SeqNum(3), 7));

    // The next sequencer has a history that begins later. The logs still count as equal.
    node.welcome(Welcome { history: &[(3, 7), (4, 10)], start: 8, tail: 10, ..WELCOME });
    node.complete_writes();
    assert!(node.take_effects().contains(&watermark(4, 9)));
}

#[test]
fn a_log_that_ends_long_before_the_new_one_begins_anew_and_keeps_its_promise() {
    let mut node = Node::following(2);
    node.stream(2, 1, &records(1..=20, 2));
    node.replica.log_mut().trim(SeqNum(10));
    node.replica.seal(1, Epoch(7));
    node.complete_writes();
    node.take_effects();

    // The sequencer no longer knows epoch 2, which ended before position 40.
    node.welcome(Welcome { history: &[(3, 40), (7, 60)], start: 50, tail: 60, ..WELCOME });
    assert_eq!(node.take_effects(), [began_anew(50), follow(7, 51)]);

    node.complete_writes();
    assert_eq!(node.take_effects(), [watermark(7, 50)]);
    assert_eq!(node.replica.promised(), (Epoch(7), true));
    assert_eq!(node.read(7, 12).0.first, SeqNum(51));
}

#[test]
fn a_node_catches_up_from_other_nodes_unless_all_of_them_have_trimmed_the_next_record() {
    let mut node = Node::following(1);
    node.stream(1, 1, &records(1..=20, 1));
    node.complete_writes();
    node.take_effects();

    node.welcome(Welcome { start: 50, window_start: 60, tail: 70, ..WELCOME });
    assert_eq!(node.take_effects(), [fetch(1, 21), watermark(1, 20)]);
    assert_eq!(node.fetched(51..=55), StreamOutcome::NextIsTrimmed);
    assert_eq!(node.fetched(21..=30), StreamOutcome::Accepted, "the other node still has it");
    assert_eq!(node.take_effects(), [fetch(1, 31)]);

    assert_eq!(node.fetched(51..=55), StreamOutcome::NextIsTrimmed);
    assert_eq!(node.take_effects(), [], "the other node may still have it");
    assert_eq!(node.fetched(51..=55), StreamOutcome::NextIsTrimmed);
    assert_eq!(node.take_effects(), [began_anew(50), fetch(1, 51)]);

    // Both nodes have trimmed more in the meantime. The sequencer is asked where the log begins now.
    assert_eq!(node.fetched(71..=75), StreamOutcome::NextIsTrimmed);
    assert_eq!(node.fetched(71..=75), StreamOutcome::NextIsTrimmed);
    assert_eq!(node.take_effects(), [follow(1, 51)]);
}

#[test]
fn a_log_that_differs_in_the_trimmed_part_is_refused() {
    let mut node = Node::following(2);
    node.stream(2, 1, &records(1..=20, 2));
    node.replica.log_mut().trim(SeqNum(10));
    node.complete_writes();

    let different_logs = [
        Welcome { history: &[(1, 1), (3, 5)], start: 0, tail: 20, ..WELCOME },
        Welcome { history: &[(1, 9), (3, 15)], start: 10, tail: 20, ..WELCOME },
        Welcome { history: &[(1, 9), (3, 15)], start: 9, tail: 20, ..WELCOME },
    ];
    for welcome in different_logs {
        let refused = node.try_welcome(welcome);
        assert_matches!(refused, Err(StreamError::Trimmed { .. }));
    }
}

#[test]
fn a_welcome_whose_history_begins_after_its_log_is_refused() {
    let mut node = Node::following(2);
    let refused =
        node.try_welcome(Welcome { history: &[(2, 11), (3, 15)], start: 10, tail: 20, ..WELCOME });
    assert_matches!(refused, Err(StreamError::Welcome { .. }));
}

//! The nodes around a sequencer under test: storage nodes, and nodes that dial it.

use std::collections::BTreeMap;

use halfmoon_reactor::SharedReactor;
use halfmoon_sequencer::{NewEpoch, Options, PLACES_MAX_DEFAULT, Role, SAFE_POINT_PERIOD_NS};
use halfmoon_tcp::Tcp;
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId};
use halfmoon_wire::health::{Health, Probe, ProbeAnswer};
use halfmoon_wire::{
    Append, Condition, Epoch, EpochStart, Hello, Incarnation, LocalId, Message, NodeId, RecordKind,
    RecordRef, Records, Refusal, Role as WireRole, SafePoint, SeqNum, Tag, Versions, agreement,
};

pub const CLUSTER: u128 = 5;
pub const STORAGE: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The first sequencer.
pub const FIRST: NodeId = NodeId(10);
pub const ENGINE: NodeId = NodeId(20);
pub const OTHER_ENGINE: NodeId = NodeId(21);
pub const LEASE_MS: u64 = 1000;
/// How long the active sequencer may be silent.
pub const SUSPECT_MS: u64 = 250;
pub const WINDOW_BYTES: usize = 1 << 28;

/// A millisecond, in ns.
pub const MS: u64 = 1_000_000;

/// The active version of the cluster.
pub const VERSION: u16 = Versions::OURS.oldest();

/// A storage node sends at most this many records to a standby or a recovery at once.
pub const RECORDS_PER_READ: usize = 3;

pub fn hello(role: WireRole, node: NodeId, incarnation: u64) -> Hello {
    Hello { cluster: CLUSTER, role, node, incarnation: Incarnation(incarnation) }
}

/// An epoch that begins with the storage nodes of [`STORAGE`].
pub fn new_epoch(epoch: u64) -> NewEpoch {
    let member_sets = vec![STORAGE.to_vec()];
    NewEpoch { epoch: Epoch(epoch), member_sets, version: VERSION }
}

/// A fake storage node, which keeps its log in a vector.
pub struct Storage {
    pub endpoint: Endpoint<Tcp>,
    pub address: String,
    pub promised: u64,
    pub log: Vec<Vec<u8>>,
    /// Whether the node folds and trims its log.
    pub folds_log: bool,
    /// The last trimmed position.
    pub start: SeqNum,
    /// The epoch of the record at `start`.
    pub epoch_at_start: Option<EpochStart>,
    /// Whether the node hangs: it sends nothing, but its lanes stay up.
    pub is_hanging: bool,
    /// Whether the node sends records of its log to a sequencer that takes over.
    pub answers_recoveries: bool,
    /// Whether the node confirms that it has promised no higher epoch.
    pub confirms_epoch: bool,
    /// Whether the node accepts records of the stream.
    pub accepts_records: bool,
    /// Whether the node answers reads of its log with no records.
    pub has_nothing_for_standbys: bool,
    /// How many times its log was read for a takeover.
    pub recovery_reads: usize,
    /// How many times standbys have read its log.
    pub standby_reads: usize,
    /// The number of messages from epochs that were over.
    pub late_messages: usize,
    /// The sequencer whose messages are lost, although its lane stays up.
    pub deaf_to: Option<NodeId>,
    /// How long a read of the log takes.
    pub read_ms: u64,
    /// The time, which the test sets.
    pub now_ns: u64,
    /// How far the node's wall clock is ahead of the sequencer's monotonic one.
    pub clock_ahead_ns: u64,
    /// The sequencer on each lane.
    sequencers: BTreeMap<LaneId, NodeId>,
    /// The last heartbeat. `None` if its lane is down.
    heard: Option<Heard>,
    /// The answers that are not sent yet.
    late: Vec<Late>,
}

struct Heard {
    lane: LaneId,
    at_ns: u64,
}

struct Late {
    due_ns: u64,
    lane: LaneId,
    bytes: Vec<u8>,
}

impl Storage {
    pub fn new(reactor: &SharedReactor, node: NodeId) -> Self {
        let hello = hello(WireRole::Storage, node, 1).to_bytes();
        let options = EndpointOptions::new(hello);
        let mut endpoint = Endpoint::new(Tcp::new(reactor.clone()), options);
        let address = endpoint.listen("127.0.0.1:0").unwrap();
        Self {
            endpoint,
            address,
            promised: 0,
            log: vec![],
            folds_log: false,
            start: SeqNum::ZERO,
            epoch_at_start: None,
            is_hanging: false,
            answers_recoveries: true,
            confirms_epoch: true,
            accepts_records: true,
            has_nothing_for_standbys: false,
            recovery_reads: 0,
            standby_reads: 0,
            late_messages: 0,
            deaf_to: None,
            read_ms: 0,
            now_ns: 0,
            clock_ahead_ns: 0,
            sequencers: BTreeMap::new(),
            heard: None,
            late: Vec::new(),
        }
    }

    /// The starts of all epochs in the log.
    pub fn history(&self) -> Vec<EpochStart> {
        let mut history: Vec<EpochStart> = self.epoch_at_start.into_iter().collect();
        for record in self.log.iter().map(|bytes| RecordRef::parse(bytes).unwrap()) {
            if history.last().is_none_or(|last| last.epoch < record.epoch()) {
                history.push(EpochStart { epoch: record.epoch(), first: record.seq() });
            }
        }
        history
    }

    /// The last position of the log.
    pub fn end(&self) -> SeqNum {
        SeqNum(self.start.0 + self.log.len() as u64)
    }

    /// Closes all lanes. The sequencers will dial this node again.
    pub fn close_lanes(&mut self) {
        for lane in self.endpoint.lanes().collect::<Vec<_>>() {
            self.endpoint.close(lane);
        }
    }

    /// Folds the log up to the last committed safe point, and trims the log as far as that safe point allows.
    /// Returns the folded position.
    fn fold(&mut self, committed: SeqNum) -> SeqNum {
        let mut last = None;
        for record in self.log.iter().map(|bytes| RecordRef::parse(bytes).unwrap()) {
            if record.kind() == RecordKind::SafePoint && record.seq() <= committed {
                last = Some(SafePoint::parse(record.payload()).unwrap());
            }
        }

        let Some(SafePoint { safe_point, start, .. }) = last else { return SeqNum::ZERO };
        if start > self.start {
            let epochs = self.history();
            self.epoch_at_start = epochs.iter().rev().find(|epoch| epoch.first <= start).copied();
            self.log.drain(..usize::try_from(start.0 - self.start.0).unwrap());
            self.start = start;
        }

        safe_point.prev()
    }

    pub fn turn(&mut self) {
        let mut messages = Vec::new();
        self.endpoint.poll(&mut |event| match event {
            Event::Up { lane, hello, .. } => {
                self.sequencers.insert(lane, Hello::parse(hello).unwrap().node);
            }
            Event::Message { lane, bytes } => messages.push((lane, Some(bytes.to_vec()))),
            Event::Down { lane, .. } => messages.push((lane, None)),
            Event::Written { .. } | Event::Room { .. } => {}
        });

        for (lane, bytes) in messages {
            let Some(bytes) = bytes else {
                self.heard.take_if(|heard| heard.lane == lane);
                continue;
            };
            if !self.is_hanging && self.deaf_to != self.sequencers.get(&lane).copied() {
                self.receive(lane, &Message::parse(&bytes).unwrap());
            }
        }

        let now_ns = self.now_ns;
        for late in self.late.extract_if(.., |late| late.due_ns <= now_ns) {
            // The sequencer may have closed the lane meanwhile.
            self.endpoint.send(late.lane, &[&late.bytes]).ok();
        }
        self.endpoint.flush();
    }

    fn receive(&mut self, lane: LaneId, message: &Message<'_>) {
        if let Message::Heartbeat { epoch, .. } | Message::Seal { epoch } = message
            && epoch.0 >= self.promised
        {
            self.heard = Some(Heard { lane, at_ns: self.now_ns });
        }

        let is_read = matches!(message, Message::ReadLog { .. });
        let due_ns = self.now_ns + if is_read { self.read_ms * MS } else { 0 };
        if let Some(bytes) = self.answer(message) {
            self.late.push(Late { due_ns, lane, bytes });
        }
    }

    fn answer_probe(&self, probe: &Probe) -> Vec<u8> {
        let answer = ProbeAnswer {
            epoch: probe.epoch,
            asked_ns: probe.asked_ns,
            clock_ns: probe.asked_ns + self.clock_ahead_ns,
            log_time_ns: None,
            keep_results_ns: Some(1),
            settings: Vec::new(),
        };
        Message::Health(Health::ProbeAnswer(Box::new(answer))).to_bytes()
    }

    pub fn answer(&mut self, message: &Message<'_>) -> Option<Vec<u8>> {
        let answer = match message {
            Message::Seal { epoch } => {
                self.promised = self.promised.max(epoch.0);
                let promised = Epoch(self.promised);
                Message::Sealed { promised, history: self.history(), end: self.end() }.to_bytes()
            }
            // A recovery reads the log with `as_sealed`.
            Message::ReadLog { as_sealed: true, .. } if !self.answers_recoveries => {
                self.recovery_reads += 1;
                return None;
            }
            Message::ReadLog { token, epoch, from, as_sealed, .. } => {
                let reads =
                    if *as_sealed { &mut self.recovery_reads } else { &mut self.standby_reads };
                *reads += 1;

                let first = (*from).max(self.start.next());
                let skipped = usize::try_from(first.0 - self.start.next().0).unwrap();
                let count = if self.has_nothing_for_standbys { 0 } else { RECORDS_PER_READ };
                let records = self.log.iter().skip(skipped).take(count);
                let records: Vec<u8> = records.flatten().copied().collect();
                let (token, epoch, end) = (*token, *epoch, self.end());
                Message::LogChunk { token, epoch, first, end, records: &records }.to_bytes()
            }

            // The message is of an epoch that is over.
            Message::Welcome { epoch, .. } | Message::Stream { epoch, .. }
                if epoch.0 < self.promised =>
            {
                self.late_messages += 1;
                return None;
            }
            Message::Welcome { epoch, history, tail, window_start, .. } => {
                assert_eq!(epoch.0, self.promised);
                let agreed = agreement((&self.history(), self.end()), (history, *tail));
                self.log.truncate(usize::try_from(agreed.0 - self.start.0).unwrap());
                assert!(agreed.next() >= *window_start);
                Message::Follow { from: agreed.next() }.to_bytes()
            }
            Message::Stream { .. } if !self.accepts_records => return None,
            Message::Stream { epoch, first, records } => {
                assert_eq!((epoch.0, *first), (self.promised, self.end().next()));
                let records = Records::new(records).map(|record| record.unwrap().bytes().to_vec());
                self.log.extend(records);
                Message::Durable { epoch: *epoch, seq: self.end() }.to_bytes()
            }
            Message::Confirm { epoch, token }
                if self.confirms_epoch && epoch.0 >= self.promised =>
            {
                Message::Confirmed { epoch: *epoch, token: *token }.to_bytes()
            }
            Message::Confirm { .. } => return None,
            Message::Health(Health::Probe(probe))
                if self.confirms_epoch && probe.epoch.0 >= self.promised =>
            {
                self.answer_probe(probe)
            }
            Message::Progress { epoch, committed, .. } if self.folds_log => {
                let seq = self.fold(*committed);
                Message::Folded { epoch: *epoch, seq }.to_bytes()
            }
            Message::AskContact => {
                let silence_ns =
                    self.heard.as_ref().map_or(u64::MAX, |heard| self.now_ns - heard.at_ns);
                Message::Contact { epoch: Epoch(self.promised), silence_ns }.to_bytes()
            }
            Message::Progress { .. } | Message::Heartbeat { .. } | Message::Health(_) => {
                return None;
            }
            other => panic!("{other:?}"),
        };
        Some(answer)
    }
}

/// A node that dials the sequencer and keeps the messages that it gets.
pub struct Client {
    pub endpoint: Endpoint<Tcp>,
    pub lane: LaneId,
    /// The messages that have arrived.
    pub received: Vec<Vec<u8>>,
    pub is_down: bool,
}

impl Client {
    pub fn new(reactor: &SharedReactor, address: &str, hello: &Hello) -> Self {
        Self::with_versions(Versions::OURS, reactor, address, hello)
    }

    /// Connects a node that speaks these versions.
    pub fn with_versions(
        versions: Versions,
        reactor: &SharedReactor,
        address: &str,
        hello: &Hello,
    ) -> Self {
        let options = EndpointOptions { versions, ..EndpointOptions::new(hello.to_bytes()) };
        let mut endpoint = Endpoint::new(Tcp::new(reactor.clone()), options);
        let lane = endpoint.dial(address).unwrap();
        Self { endpoint, lane, received: vec![], is_down: false }
    }

    pub fn turn(&mut self) {
        let (received, is_down) = (&mut self.received, &mut self.is_down);
        self.endpoint.poll(&mut |event| match event {
            Event::Message { bytes, .. } => received.push(bytes.to_vec()),
            Event::Down { .. } => *is_down = true,
            Event::Up { .. } | Event::Written { .. } | Event::Room { .. } => {}
        });
    }

    pub fn send(&mut self, message: &Message<'_>) {
        self.send_bytes(&message.to_bytes());
    }

    pub fn send_bytes(&mut self, message: &[u8]) {
        self.endpoint.send(self.lane, &[message]).unwrap();
        self.endpoint.flush();
    }

    /// Sends the append of [`append_bytes`].
    pub fn append(&mut self, epoch: u64, local: u64, conditions: &[Condition], payload: &[u8]) {
        self.send_bytes(&append_bytes(epoch, local, conditions, payload));
    }

    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        self.received.iter().map(|bytes| Message::parse(bytes).unwrap())
    }

    /// The records that have arrived, in the order of the stream.
    pub fn stream(&self) -> Vec<RecordRef<'_>> {
        let mut records = Vec::new();
        for message in self.messages() {
            if let Message::Stream { records: bytes, .. } = message {
                records.extend(Records::new(bytes).map(Result::unwrap));
            }
        }
        records
    }

    /// The number of welcomes that have arrived. Only an active sequencer sends them.
    pub fn welcomes(&self) -> usize {
        self.messages().filter(|message| matches!(message, Message::Welcome { .. })).count()
    }

    /// The ids of the refused appends, each with the refusal.
    pub fn refusals(&self) -> Vec<(u64, Refusal)> {
        self.messages()
            .filter_map(|message| match message {
                Message::Refused { local, refusal, .. } => Some((local.0, refusal)),
                _ => None,
            })
            .collect()
    }

    /// The time that came with the last answer to a request for the tail.
    pub fn told_time_ns(&self) -> Option<u64> {
        let times = self.messages().filter_map(|message| match message {
            Message::Tail { time_ns, .. } => Some(time_ns),
            _ => None,
        });
        times.last().flatten()
    }

    /// The doubt that came with that answer.
    pub fn told_doubt_ns(&self) -> Option<u64> {
        let doubts = self.messages().filter_map(|message| match message {
            Message::Tail { doubt_ns, .. } => Some(doubt_ns),
            _ => None,
        });
        doubts.last()
    }

    /// The answers to requests for the tail, each with the token of its request.
    pub fn tails(&self) -> Vec<(u64, SeqNum)> {
        self.messages()
            .filter_map(|message| match message {
                Message::Tail { token, seq, .. } => Some((token, seq)),
                _ => None,
            })
            .collect()
    }
}

/// Starts a sequencer. Returns it with the address on which it listens.
pub fn start_standby(
    reactor: &SharedReactor,
    node: NodeId,
    window_bytes: usize,
) -> (Role<Tcp>, String) {
    let options = Options {
        cluster: CLUSTER,
        node,
        waits_for_first_heartbeat: true,
        lease_ms: u32::try_from(LEASE_MS).unwrap(),
        window_bytes,
        fan_out: halfmoon_order::FAN_OUT,
        places_max: PLACES_MAX_DEFAULT,
        collect: true,
        safe_point_period_ns: SAFE_POINT_PERIOD_NS,
        suspect_ms: u32::try_from(SUSPECT_MS).unwrap(),
        versions: Versions::OURS,
        settings: Vec::new(),
    };

    let mut role = Role::new(Tcp::new(reactor.clone()), options);
    let address = role.listen("127.0.0.1:0").unwrap();
    (role, address)
}

/// Encodes an append to tag 1. `local` is its id.
pub fn append_bytes(epoch: u64, local: u64, conditions: &[Condition], payload: &[u8]) -> Vec<u8> {
    let append = Append {
        local: LocalId(local),
        kind: RecordKind::Data,
        horizon: SeqNum::MAX,
        conditions: conditions.to_vec(),
        tags: vec![Tag(1)],
        payload,
    };
    Message::Append { epoch: Epoch(epoch), append }.to_bytes()
}

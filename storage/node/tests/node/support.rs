//! Runs storage nodes, sequencers and engines in one thread, over TCP, with disks that fail on demand.
#![allow(unreachable_pub, clippy::unwrap_in_result, reason = "helpers of tests")]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use halfmoon_meta::{Durability, FileStore, NodeEntry, cluster, nodes};
use halfmoon_reactor::{AlignedBuffer, Options, Reactor, SharedReactor};
use halfmoon_storage::{Disk, DiskDone, NodeError, Role, RoleConfig};
use halfmoon_tcp::Tcp;
use halfmoon_transport::{
    Access, Endpoint, EndpointOptions, Event, HeapMemory, LaneId, Memory, RegionId,
};
pub use halfmoon_wire::Role as WireRole;
use halfmoon_wire::*;

pub const CLUSTER: u128 = 0xc1;
pub const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
pub const SEGMENT_BYTES: u64 = 512 << 10;

/// What a test wants the disk to do, and what the disk has done.
#[derive(Default)]
pub struct DiskControl {
    /// The next write fails with this error, after half of it is written.
    pub fail_next: Option<io::ErrorKind>,
    /// The next write ends after half of it is written, and the disk says so.
    pub shorten_next: bool,
    /// Operations are carried out, but do not complete.
    pub holds_completions: bool,
    pub writes: usize,
    /// The number of writes that asked for a flush.
    pub durable_writes: usize,
    pub written_bytes: usize,
    pub read_bytes: usize,
}

/// A disk that carries out each operation at once.
#[derive(Clone, Default)]
pub struct TestDisk {
    pub control: Rc<RefCell<DiskControl>>,
    pub done: Rc<RefCell<VecDeque<DiskDone>>>,
}

impl Disk for TestDisk {
    type File = Arc<File>;

    fn write(
        &mut self,
        file: &Arc<File>,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        durable: bool,
        token: u64,
    ) {
        let mut control = self.control.borrow_mut();
        control.writes += 1;
        control.durable_writes += usize::from(durable);
        control.written_bytes += len;

        let half = len / 2 / 4096 * 4096;
        let result = if let Some(kind) = control.fail_next.take() {
            file.write_all_at(&buffer.bytes()[..half], offset).unwrap();
            Err(kind.into())
        } else if std::mem::take(&mut control.shorten_next) {
            file.write_all_at(&buffer.bytes()[..half], offset).unwrap();
            Ok(half)
        } else {
            file.write_all_at(&buffer.bytes()[..len], offset).map(|()| len)
        };
        self.done.borrow_mut().push_back(DiskDone { token, result, buffer });
    }

    fn read(
        &mut self,
        file: &Arc<File>,
        offset: u64,
        mut buffer: AlignedBuffer,
        len: usize,
        token: u64,
    ) {
        self.control.borrow_mut().read_bytes += len;
        let result = file.read_at(&mut buffer.bytes_mut()[..len], offset);
        self.done.borrow_mut().push_back(DiskDone { token, result, buffer });
    }

    fn next_done(&mut self) -> Option<DiskDone> {
        if self.control.borrow().holds_completions {
            return None;
        }
        self.done.borrow_mut().pop_front()
    }
}

/// Notes that a test cannot run here, so that it does not count as passed.
pub fn skip(test: &str, why: &str) {
    if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE") {
        let mut file = File::options().create(true).append(true).open(file).unwrap();
        writeln!(file, "{test}: {why}").unwrap();
    }
}

/// A storage node that a test runs, turn by turn.
pub struct Node {
    pub role: Role<Tcp, TestDisk>,
    cluster: u128,
    pub reactor: SharedReactor,
    pub address: String,
    pub disk: TestDisk,
    /// How far the clock of the node is ahead.
    pub clock_ahead: Duration,
    /// Why the node has ended.
    pub error: Option<NodeError>,
}

/// The settings of a node with short segments, which folds without pauses.
pub fn config(dir: &Path, node: u32) -> RoleConfig {
    RoleConfig {
        segment_bytes: SEGMENT_BYTES,
        state_segment_bytes: SEGMENT_BYTES,
        staging_bytes: 4 << 20,
        fold_every: Duration::ZERO,
        state_parts: halfmoon_storage::Partition::new(node.min(3) as usize),
        ..RoleConfig::new(dir.join(format!("node-{node}")), NodeId(node), CLUSTER)
    }
}

fn endpoint(role: WireRole, node: u32, cluster: u128) -> (Endpoint<Tcp>, SharedReactor) {
    let reactor = Reactor::shared(Options::default()).unwrap();
    let hello = Hello { cluster, role, node: NodeId(node), incarnation: Incarnation(1) };
    let options = EndpointOptions::new(hello.to_bytes());
    (Endpoint::new(Tcp::new(reactor.clone()), options), reactor)
}

impl Node {
    /// Opens a node with its files in `dir`, and publishes its address in the metadata store there.
    pub fn try_open(config: RoleConfig, dir: &Path) -> Result<Self, NodeError> {
        let (node, cluster) = (config.node, config.cluster);
        let (endpoint, reactor) = endpoint(WireRole::Storage, node.0, cluster);
        let meta = Arc::new(FileStore::open(dir.join("meta")).unwrap());
        let info = cluster::create(&*meta, cluster, Durability::Flush, &MEMBERS).unwrap();
        let wake = Arc::new(reactor.borrow().waker());
        let disk = TestDisk::default();

        let mut role = Role::open(config, endpoint, disk.clone(), meta.clone(), wake)?;
        role.learn(&info);

        let address = role.endpoint_mut().listen("127.0.0.1:0").unwrap();
        let incarnation = nodes::next_incarnation(&*meta, node).unwrap();
        let published = address.parse().unwrap();
        let entry = NodeEntry::new(WireRole::Storage, node, incarnation, published);
        nodes::publish(&*meta, &entry).unwrap();
        Ok(Self { role, cluster, reactor, address, disk, clock_ahead: Duration::ZERO, error: None })
    }

    pub fn open(dir: &Path, node: u32) -> Self {
        Self::try_open(config(dir, node), dir).unwrap()
    }

    pub fn turn(&mut self) {
        if self.error.is_some() {
            return;
        }
        match self.role.turn(Instant::now() + self.clock_ahead) {
            Ok(_) => self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap(),
            Err(error) => self.error = Some(error),
        }
    }
}

/// A peer of a storage node: a sequencer, an engine or a backup.
pub struct Peer {
    pub endpoint: Endpoint<Tcp>,
    reactor: SharedReactor,
    pub lane: LaneId,
    pub is_up: bool,
    pub is_down: bool,
    /// The messages that the test has not looked at yet.
    pub inbox: VecDeque<Vec<u8>>,
    last_token: u64,
    /// The epoch in the peer's requests for the state. The default is so high that no request is refused as
    /// outdated.
    pub epoch: u64,
}

impl Peer {
    /// Connects a peer to a node.
    pub fn dial(role: WireRole, id: u32, node: &mut Node) -> Self {
        let (mut endpoint, reactor) = endpoint(role, id, node.cluster);
        let lane = endpoint.dial(&node.address).unwrap();
        let mut peer = Self {
            endpoint,
            reactor,
            lane,
            is_up: false,
            is_down: false,
            inbox: VecDeque::new(),
            last_token: 0,
            epoch: u64::MAX,
        };
        run_until(&mut [node], &mut [&mut peer], |_, peers| peers[0].is_up);
        peer
    }

    pub fn turn(&mut self) {
        let Self { endpoint, is_up, is_down, inbox, .. } = self;
        endpoint.poll(&mut |event| match event {
            Event::Up { .. } => *is_up = true,
            Event::Message { bytes, .. } => inbox.push_back(bytes.to_vec()),
            Event::Down { .. } => *is_down = true,
            Event::Written { .. } | Event::Room { .. } => {}
        });
        self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }

    pub fn send(&mut self, message: &Message<'_>) {
        self.endpoint.send(self.lane, &[&message.to_bytes()]).unwrap();
    }

    /// Runs the nodes until this peer gets a message for which `take` returns something. Drops the messages
    /// before it.
    pub fn expect<R>(
        &mut self,
        nodes: &mut [&mut Node],
        mut take: impl FnMut(&Message<'_>) -> Option<R>,
    ) -> R {
        let mut found = None;
        run_until(nodes, &mut [self], |_, peers| {
            while let Some(bytes) = peers[0].inbox.pop_front() {
                found = take(&Message::parse(&bytes).unwrap());
                if found.is_some() {
                    return true;
                }
            }
            false
        });
        found.unwrap()
    }

    /// Lets the node write to a word in this peer's memory. Returns the memory, and the number of its region.
    pub fn expose_word(&mut self) -> (Arc<HeapMemory>, u32) {
        self.expose(8)
    }

    /// Lets the node write to some of this peer's memory. Returns the memory, and the number of its region.
    pub fn expose(&mut self, bytes: usize) -> (Arc<HeapMemory>, u32) {
        let memory = Arc::new(HeapMemory::new(bytes));
        let RegionId(region) =
            self.endpoint.expose(memory.clone(), Access::Lane(self.lane)).unwrap();
        (memory, region)
    }

    /// Sends a request for the state, without waiting. Returns its token.
    pub fn send_request(&mut self, request: StateRequest<'_>) -> u64 {
        self.last_token += 1;
        let (token, epoch) = (self.last_token, Epoch(self.epoch));
        self.send(&Message::State { token, epoch, request });
        token
    }

    /// Sends a request for the state, waits for the answer, and returns what `take` makes of it.
    pub fn request<R>(
        &mut self,
        node: &mut Node,
        request: StateRequest<'_>,
        mut take: impl FnMut(&StateReply<'_>) -> R,
    ) -> R {
        let token = self.send_request(request);
        self.expect(&mut [node], |message| match message {
            Message::StateAnswer { token: answered, reply } if *answered == token => {
                Some(take(reply))
            }
            _ => None,
        })
    }
}

/// Runs all nodes and peers until a condition holds.
pub fn run_until(
    nodes: &mut [&mut Node],
    peers: &mut [&mut Peer],
    mut condition: impl FnMut(&[&mut Node], &mut [&mut Peer]) -> bool,
) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        for node in nodes.iter_mut() {
            node.turn();
        }
        for peer in peers.iter_mut() {
            peer.turn();
        }

        if condition(nodes, peers) {
            return;
        }
        let errors = || nodes.iter().filter_map(|node| node.error.as_ref()).collect::<Vec<_>>();
        assert!(Instant::now() < deadline, "the condition never held; errors: {:?}", errors());
    }
}

/// A record, as it is in the log.
pub fn record(seq: u64, epoch: u64, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(epoch),
        time_ns: seq,
        origin: Origin::default(),
        horizon: SeqNum(0),
        kind: RecordKind::Data,
        tags: &[TagPlace::new(Tag(seq), 0)],
        payload,
    }
    .encode(&mut bytes);
    bytes
}

/// Records of one epoch, back to back.
pub fn records(seqs: std::ops::RangeInclusive<u64>, epoch: u64) -> Vec<u8> {
    seqs.flat_map(|seq| record(seq, epoch, &[7; 100])).collect()
}

/// The sequencer of an epoch, for one node. If a test has several nodes, each has a sequencer of its own, and
/// all order the same records.
pub struct Sequencer {
    pub peer: Peer,
    pub epoch: u64,
    pub history: Vec<EpochStart>,
    /// The last position of the log.
    pub end: u64,
    pub members: Vec<NodeId>,
}

/// What a sequencer tells a node about garbage collection.
#[derive(Clone, Copy, Default)]
pub struct Progress {
    /// The safe point. 0 stands for the end of the log.
    pub safe_point: u64,
    /// The log begins after this position.
    pub start: u64,
    /// Every member has folded the log up to here.
    pub folded_by_all: u64,
}

impl Sequencer {
    /// Seals the node, and welcomes it to an epoch that begins after the node's log.
    pub fn open(epoch: u64, node: &mut Node) -> Self {
        Self::open_with(epoch, &MEMBERS, node)
    }

    /// Seals the node, and welcomes it to an epoch with these members.
    pub fn open_with(epoch: u64, members: &[NodeId], node: &mut Node) -> Self {
        let mut peer = Peer::dial(WireRole::Sequencer, 100, node);
        peer.send(&Message::Seal { epoch: Epoch(epoch) });
        let (history, end) = peer.expect(&mut [node], |message| match message {
            Message::Sealed { promised, history, end } => {
                assert_eq!(*promised, Epoch(epoch));
                Some((history.clone(), end.0))
            }
            _ => None,
        });
        let mut sequencer = Self { peer, epoch, history, end, members: members.to_vec() };
        sequencer.history.push(EpochStart { epoch: Epoch(epoch), first: SeqNum(end + 1) });
        sequencer.welcome(1);
        let from = sequencer.expect_follow(node);
        assert_eq!(from, end + 1);

        sequencer
    }

    /// Lets the last of the nodes join this epoch, whose log begins after `start`. The node begins to fetch
    /// the missing records from the others.
    pub fn join(&self, start: u64, nodes: &mut [&mut Node]) -> Self {
        let (epoch, history, members) = (self.epoch, self.history.clone(), self.members.clone());
        let mut peer = Peer::dial(WireRole::Sequencer, 100, nodes.last_mut().unwrap());
        peer.send(&Message::Seal { epoch: Epoch(epoch) });
        peer.expect(nodes, |message| matches!(message, Message::Sealed { .. }).then_some(()));
        let mut joined = Self { peer, epoch, history, end: self.end, members };
        joined.welcome_after(start, self.end + 1);
        joined
    }

    /// Waits until a node that has joined has all of the log.
    pub fn wait_until_caught_up(&mut self, nodes: &mut [&mut Node]) {
        let next = self.end + 1;
        self.peer.expect(nodes, |message| match message {
            Message::Follow { from } if from.0 == next => Some(()),
            _ => None,
        });
    }

    /// Orders a record. Returns its position.
    pub fn order(&mut self, kind: RecordKind, tags: &[Tag], payload: &[u8]) -> u64 {
        self.end += 1;
        let (epoch, seq) = (Epoch(self.epoch), SeqNum(self.end));
        let tags: Vec<_> = tags.iter().map(|tag| TagPlace::new(*tag, 0)).collect();
        let mut records = Vec::new();
        let (time_ns, origin, horizon) = (self.end, Origin::default(), SeqNum(0));
        NewRecord { seq, epoch, time_ns, origin, horizon, kind, tags: &tags, payload }
            .encode(&mut records);
        self.peer.send(&Message::Stream { epoch, first: seq, records: &records });
        self.end
    }

    /// Orders a write of an object.
    pub fn write(&mut self, object: &payload::Object, value: Option<payload::Stored>) -> u64 {
        let body = payload::Body::Write { object: object.clone(), value };
        let (instance, run, init) = (InstanceId(1), RunId(1), None);
        let entry = payload::Entry { instance, run, init, argument_hash: None, body };
        self.order(RecordKind::Data, &[object.tag()], &entry.encode())
    }

    /// Orders a record with the safe point and the start of the log. Then says that all records are
    /// committed, and how far every member has folded the log.
    pub fn report_progress(&mut self, progress: Progress) {
        let Progress { safe_point, start, folded_by_all } = progress;
        let safe_point = if safe_point == 0 { self.end + 1 } else { safe_point };
        let content = SafePoint::new(SeqNum(safe_point), SeqNum(start));
        self.order(RecordKind::SafePoint, &[], &content.to_bytes());
        let (epoch, committed) = (Epoch(self.epoch), SeqNum(self.end));
        self.peer.send(&Message::Progress {
            epoch,
            committed,
            folded_by_all: SeqNum(folded_by_all),
        });
    }

    /// Moves the safe point to the end of the log, and waits until the node has folded the log up to there.
    /// Returns that position.
    pub fn fold_all(&mut self, node: &mut Node) -> u64 {
        let upto = self.end;
        self.report_progress(Progress::default());
        self.wait_until_folded(node, upto);
        upto
    }

    /// Waits until the node has folded the log up to this position.
    pub fn wait_until_folded(&mut self, node: &mut Node, upto: u64) {
        self.peer.expect(&mut [node], |message| match message {
            Message::Folded { seq, .. } if seq.0 >= upto => Some(()),
            _ => None,
        });
    }

    /// Welcomes the node to this epoch, with a log that is not trimmed. `window_start` is the oldest position
    /// that the sequencer can send.
    pub fn welcome(&mut self, window_start: u64) {
        self.welcome_after(0, window_start);
    }

    /// Like [`Self::welcome`], for a log that begins after `start`.
    pub fn welcome_after(&mut self, start: u64, window_start: u64) {
        self.peer.send(&Message::Welcome {
            epoch: Epoch(self.epoch),
            start: SeqNum(start),
            history: self.history.clone(),
            window_start: SeqNum(window_start),
            tail: SeqNum(self.end),
            members: self.members.clone(),
            lease_ms: 1000,
            places_max: 1 << 20,
        });
    }

    /// Waits until the node asks for the stream. Returns the first position that it wants.
    pub fn expect_follow(&mut self, node: &mut Node) -> u64 {
        self.peer.expect(&mut [node], |message| match message {
            Message::Follow { from } => Some(from.0),
            _ => None,
        })
    }

    /// Streams `count` records without waiting.
    pub fn stream(&mut self, count: u64) {
        let first = self.end + 1;
        self.end += count;
        let bytes = records(first..=self.end, self.epoch);
        let (epoch, first) = (Epoch(self.epoch), SeqNum(first));
        self.peer.send(&Message::Stream { epoch, first, records: &bytes });
    }

    /// Waits until the node says that all of the log is durable.
    pub fn wait_until_durable(&mut self, node: &mut Node) {
        let (epoch, end) = (Epoch(self.epoch), SeqNum(self.end));
        self.peer.expect(&mut [node], |message| match message {
            Message::Durable { epoch: found, seq } => {
                ((*found, *seq) == (epoch, end)).then_some(())
            }
            _ => None,
        });
    }

    /// Reads the whole log from the node. Returns the positions of all records.
    pub fn read_all(&mut self, node: &mut Node) -> Vec<u64> {
        let (mut seqs, mut from) = (Vec::new(), 1);
        while from <= self.end {
            self.peer.send(&Message::ReadLog {
                token: from,
                epoch: Epoch(self.epoch),
                as_sealed: false,
                from: SeqNum(from),
                max_bytes: 20_000,
            });
            let found: Vec<u64> = self.peer.expect(&mut [node], |message| match message {
                Message::LogChunk { token, records, .. } if *token == from => {
                    Some(Records::new(records).map(|record| record.unwrap().seq().0).collect())
                }
                _ => None,
            });
            assert_eq!(found.first(), Some(&from));

            from = found.last().unwrap() + 1;
            seqs.extend(found);
        }

        seqs
    }
}

/// Reads the watermark that a node has written to a word.
pub fn read_watermark(memory: &HeapMemory) -> u64 {
    u64::from_le(memory.words()[0].load(Ordering::Acquire))
}

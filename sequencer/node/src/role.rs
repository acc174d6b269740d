//! The sequencer role, without a thread, a clock or a metadata store.

mod clocks;
mod failover;
mod health;
mod heartbeats;
mod messages;
mod stage;
mod trust;

use std::collections::VecDeque;
use std::sync::Arc;

use halfmoon_meta::marks::Mark;
use halfmoon_order::comparison::NodeReport;
use halfmoon_order::{LearnError, Recovered, RecoveryError};
use halfmoon_transport::{
    DialError, Endpoint, EndpointOptions, Event, LaneId, ListenError, PeerLane, Traffic, Transport,
};
use halfmoon_wire::limits::{APPEND_MAX_BYTES, HISTORY_MAX};
use halfmoon_wire::{
    DecodeError, Epoch, Hello, Incarnation, Message, NodeId, Role as WireRole, SafePoint, SeqNum,
};

use crate::epoch::{OpenEpoch, TailAsker};
use crate::host::{ClusterView, NewEpoch, Now, Options, Request, RoleError, Status, Turn};
use crate::members::Member;
use crate::metrics::{Metrics, Snapshot};
use crate::peers::{Delivery, Peers, StreamMessages};
use crate::standby::{Standby, TakeoverBackoff};
use crate::storage_lanes::StorageLanes;
use health::OwnHealth;
use stage::{HeldEpoch, Phase, Stage};

/// How long a storage node may take to send records of the log during a takeover, in ns. The time doubles
/// whenever a node is late, so that a slow disk or a long way does not keep the epoch from opening.
const READ_TIMEOUT_NS: u64 = 1_000_000_000;

/// The longest such time, in ns.
const READ_TIMEOUT_MAX_NS: u64 = 64_000_000_000;

/// The size of the ring of each lane, in bytes. An append has conditions, so it may exceed any record.
const RING_BYTES: usize = 5 << 20;
const _: () =
    assert!(APPEND_MAX_BYTES + 4096 <= RING_BYTES / halfmoon_transport::mailbox::MESSAGE_DIVISOR);

/// A sequencer that finds more epochs than this in the log waits before it begins another one. The active
/// sequencer trims old epochs from the log within seconds. So the log has this many only if sequencers crash
/// as soon as they are active.
const EPOCHS_WITHOUT_WAIT_MAX: usize = HISTORY_MAX / 2;

/// The wait for each epoch beyond [`EPOCHS_WITHOUT_WAIT_MAX`], in ns. The log may have [`HISTORY_MAX`]
/// epochs. With this wait, it takes weeks of crashes to get there.
const WAIT_PER_EPOCH_NS: u64 = 1_000_000_000;

/// A sequencer. It is a standby, or active for one epoch after another.
#[derive(Debug)]
pub struct Role<T> {
    endpoint: Endpoint<T>,
    core: Core,
}

/// The role's state apart from the endpoint. The two are separate so that the endpoint can pass events to the
/// core.
#[derive(Debug)]
struct Core {
    options: Options,
    /// The active version of the cluster, as of the last epoch of this sequencer; 0 before the first one.
    version: u16,
    stage: Stage,
    health: OwnHealth,
    backoff: TakeoverBackoff,
    /// The disk marks of the storage nodes, as they were read last.
    marks: Vec<(NodeId, Mark)>,
    storage_lanes: StorageLanes,
    peers: Peers,
    stream: StreamMessages,
    /// The lanes that the endpoint has to close.
    closing: Vec<LaneId>,
    requests: VecDeque<Request>,
    /// Why the epoch must end. The next turn returns this.
    failure: Option<RoleError>,
    counts: Snapshot,
    metrics: Arc<Metrics>,
}

/// A lane that has come up, with what its peer says about itself.
struct NewLane {
    lane: LaneId,
    hello: Hello,
    /// Whether this sequencer has dialled the peer.
    is_dialled: bool,
    /// The version that the lane uses.
    version: u16,
}

/// How a peer has broken the protocol, so that its lane is closed.
#[derive(Debug, thiserror::Error)]
enum Violation {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("a {role:?} sent a message that only other roles send")]
    NotAllowed { role: WireRole },
    #[error("it asked for the stream from {from}, which is beyond the end")]
    BeyondTheEnd { from: SeqNum },
    #[error(transparent)]
    TooManyRequests(#[from] halfmoon_order::TailsFull),
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error(transparent)]
    Learn(#[from] LearnError),
    #[error("its stream does not continue where the last message ended")]
    OtherStream,
}

impl<T: Transport> Role<T> {
    /// Creates a standby. In its first turn it looks up the active sequencer.
    #[must_use]
    pub fn new(transport: T, options: Options) -> Self {
        let hello = hello(&options, Epoch(0));
        let versions = options.versions;
        let endpoint = Endpoint::new(
            transport,
            EndpointOptions { versions, ring_bytes: RING_BYTES, ..EndpointOptions::new(hello) },
        );
        let standby = new_standby(&options, options.waits_for_first_heartbeat);

        let core = Core {
            version: 0,
            stage: Stage::Standby(Box::new(standby)),
            health: OwnHealth::default(),
            backoff: TakeoverBackoff::default(),
            marks: Vec::new(),
            storage_lanes: StorageLanes::new(),
            options,
            peers: Peers::new(),
            stream: StreamMessages::default(),
            closing: Vec::new(),
            requests: VecDeque::new(),
            failure: None,
            counts: Snapshot::default(),
            metrics: Arc::default(),
        };

        Self { endpoint, core }
    }

    /// Accepts lanes at `address`. Returns the address with the actual port.
    pub fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        self.endpoint.listen(address)
    }

    /// Handles all messages that have arrived, orders the appends, and sends what waits for the peers.
    pub fn turn(&mut self, now: Now) -> Result<Turn, RoleError> {
        let core = &mut self.core;
        core.keep_time(now);
        let polled = self.endpoint.poll(&mut |event| core.handle_event(now, event));
        core.pass_time(now);
        let has_dialled = core.dial_active(now, &mut self.endpoint);
        if let Some(failure) = core.failure.take() {
            return Err(failure);
        }

        core.send_to_peers(&mut self.endpoint);
        for lane in core.closing.drain(..) {
            self.endpoint.close(lane);
        }
        self.endpoint.flush();
        core.publish_metrics();

        let has_more_to_forget = core.stage.open().is_some_and(|open| open.has_more_to_forget);
        let has_answers = core.stage.held().is_some_and(|held| held.clocks.has_answers());
        let more = polled.more || has_dialled || has_more_to_forget || has_answers;
        Ok(Turn { more, deadline_ns: core.deadline_ns(now) })
    }

    /// Returns the next request for the metadata store.
    pub fn next_request(&mut self) -> Option<Request> {
        self.core.requests.pop_front()
    }

    /// Passes in the answer to [`Request::FindStorageNode`]. `None` if the node has published no address.
    pub fn note_storage_address(&mut self, now: Now, node: NodeId, address: Option<&str>) {
        if !self.core.storage_lanes.is_looking_up(node) {
            return;
        }

        let dialled = address.map(|address| self.endpoint.dial(address));
        match dialled {
            Some(Ok(lane)) => self.core.storage_lanes.note_dialled(node, lane),
            Some(Err(error)) => self.core.note_dial_error(now, node, &error),
            None => self.core.storage_lanes.note_failure(now.mono_ns, node),
        }
    }

    /// Passes in the answer to [`Request::FindActiveSequencer`], or to a [`Request::TakeEpoch`] for which
    /// another sequencer was faster.
    pub fn note_view(&mut self, now: Now, view: ClusterView) {
        self.core.note_view(now, view);
    }

    /// Passes in the disk marks of the storage nodes. The host reads them now and then, and after it has
    /// taken an epoch.
    pub fn note_marks(&mut self, now: Now, marks: Vec<(NodeId, Mark)>) {
        self.core.note_marks(now, marks);
    }

    /// Notes that the metadata store has failed to answer [`Request::FindActiveSequencer`] or
    /// [`Request::TakeEpoch`].
    pub fn note_store_failure(&mut self, now: Now) {
        if let Stage::Standby(standby) = &mut self.core.stage {
            standby.note_store_failure(now.mono_ns);
        }
    }

    /// Begins an epoch that this sequencer has taken. From now on, storage nodes are sealed: they have to
    /// promise this epoch.
    pub fn begin_epoch(&mut self, epoch: NewEpoch) {
        self.endpoint.set_hello(hello(&self.core.options, epoch.epoch));
        self.core.begin_epoch(epoch);
    }

    /// Notes that some sequencer has taken the epoch `taken`. If this sequencer holds an older epoch, it
    /// becomes a standby. Returns whether that has happened.
    pub fn note_taken_epoch(&mut self, taken: Epoch) -> bool {
        let is_over = self.core.stage.held().is_some_and(|held| held.epoch < taken);
        if is_over {
            self.stand_by();
        }
        is_over
    }

    /// Ends the epoch, and makes this sequencer a standby. It closes all lanes, so that all nodes look for
    /// the next active sequencer.
    pub fn stand_by(&mut self) {
        self.endpoint.set_hello(hello(&self.core.options, Epoch(0)));
        self.core.stand_by();
    }

    /// Notes that this version is now the active one of the cluster, because all nodes speak it.
    pub fn use_version(&mut self, version: u16) {
        self.core.use_version(version);
    }

    /// Publishes the metrics in `metrics` from now on.
    pub fn publish_metrics_in(&mut self, metrics: Arc<Metrics>) {
        self.core.metrics = metrics;
    }

    /// The metrics, which any thread may read.
    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.core.metrics)
    }

    /// The traffic on all lanes.
    pub fn traffic(&self) -> Traffic {
        self.endpoint.transport().traffic()
    }

    /// Lists the lanes that are up.
    pub fn lanes(&self) -> impl Iterator<Item = PeerLane> {
        self.core.peers.with_carriers(|lane| self.endpoint.transport().carrier(lane))
    }

    /// Lists the members of the log, as this sequencer sees them. A standby has none.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        let members = self.core.stage.open().map_or(&[][..], |open| open.commit.members());
        members.iter().map(|member| Member {
            node: member.node,
            durable: member.reached,
            is_connected: self.core.storage_lanes.sealed_lane_to(member.node).is_some(),
        })
    }

    /// The clocks and the settings of all nodes, as this sequencer has last compared them. A standby has
    /// none.
    #[must_use]
    pub fn clocks(&self) -> &[NodeReport] {
        self.core.stage.held().map_or(&[], |held| &held.clocks.reports)
    }

    /// What this sequencer has to say about clocks and settings, in the words of the cluster's status.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        self.core.stage.held().map_or(&[], |held| &held.clocks.problems)
    }

    /// The status of this sequencer.
    #[must_use]
    pub fn status(&self) -> Status {
        let core = &self.core;
        let unopened = Status {
            epoch: core.stage.epoch(),
            is_open: false,
            standby: None,
            reading: None,
            tail: SeqNum::ZERO,
            committed: SeqNum::ZERO,
            storage: core.storage_lanes.status(),
            engines: Vec::new(),
        };

        let held = match &core.stage {
            Stage::Standby(standby) => {
                return Status {
                    epoch: standby.epoch(),
                    standby: Some(standby.status()),
                    ..unopened
                };
            }
            Stage::Holding(held) => held,
        };
        match &held.phase {
            Phase::Recovering(takeover) => {
                Status { reading: takeover.recovery.progress(), ..unopened }
            }
            Phase::Open(open) => Status {
                is_open: true,
                tail: open.order.tail(),
                committed: open.commit.committed(),
                engines: open.leases.engines().collect(),
                ..unopened
            },
        }
    }
}

impl Core {
    fn handle_event(&mut self, now: Now, event: Event<'_>) {
        match event {
            Event::Message { lane, bytes } => {
                if let Err(violation) = self.handle_message(now, lane, bytes) {
                    self.close_for_violation(lane, violation);
                }
            }
            Event::Up { lane, hello, dialled: is_dialled, version } => match Hello::parse(hello) {
                Ok(hello) => self.lane_up(now, &NewLane { lane, hello, is_dialled, version }),
                Err(error) => self.close_for_violation(lane, error.into()),
            },
            Event::Down { lane, reason } => {
                if reason.needs_operator() {
                    tracing::warn!(%lane, %reason, "a peer is turned away");
                } else {
                    tracing::debug!(%lane, %reason, "lane down");
                }
                self.lane_down(now, lane);
            }
            Event::Written { .. } | Event::Room { .. } => {}
        }
    }

    fn lane_up(&mut self, now: Now, new: &NewLane) {
        let NewLane { lane, ref hello, version, .. } = *new;
        if hello.cluster != self.options.cluster {
            tracing::warn!(%lane, node = hello.node.0, "a node of another cluster");
            self.end_if_succeeded_by(hello.cluster);
            return self.closing.push(lane);
        }
        if !self.is_role_expected(new) {
            return self.close_for_violation(lane, Violation::NotAllowed { role: hello.role });
        }
        if self.is_too_old(new) || self.is_earlier_incarnation(hello) {
            return self.closing.push(lane);
        }

        // A node has one lane. Messages that still arrive on an earlier one are dropped.
        while let Some(earlier) = self.peers.other_lane(lane, hello) {
            self.close_lane(earlier);
        }

        self.peers.add(lane, hello, version);
        if hello.role == WireRole::Storage {
            return self.storage_up(now, hello.node, lane);
        }

        if hello.role == WireRole::Sequencer {
            self.sequencer_up(now, lane);
        }

        if let Some(open) = self.stage.open_mut() {
            if hello.role == WireRole::Engine {
                open.note_connected(now, hello.node, hello.incarnation);
            }
            let welcome = open.welcome();
            self.peers.tell(lane, &welcome);
        }
    }

    /// Notes that the lane to a storage node is up.
    fn storage_up(&mut self, now: Now, node: NodeId, lane: LaneId) {
        self.storage_lanes.note_up(node, lane);
        if let Stage::Holding(held) = &mut self.stage {
            held.heartbeats.note_answer(node);
            self.probe(now, lane);
            self.seal(lane);
        } else if matches!(&self.stage, Stage::Standby(standby) if standby.has_suspicion()) {
            self.ask_for_contact(lane);
        }
    }

    /// Whether the peer has a role that belongs on this lane.
    fn is_role_expected(&self, new: &NewLane) -> bool {
        let NewLane { lane, ref hello, is_dialled, .. } = *new;
        match hello.role {
            WireRole::Storage => is_dialled && self.storage_lanes.node_on(lane) == Some(hello.node),
            WireRole::Engine | WireRole::Observer => !is_dialled,
            WireRole::Sequencer => self.is_sequencer_expected(new),
        }
    }

    /// Whether the peer is too old to speak the active version of the cluster. Observers are exempt.
    fn is_too_old(&self, new: &NewLane) -> bool {
        let NewLane { hello, version, .. } = new;
        if *version >= self.version || hello.role == WireRole::Observer {
            return false;
        }

        tracing::warn!(
            role = hello.role.name(),
            node = hello.node.0,
            version,
            active = self.version,
            "a node is turned away that does not speak the active version: install the release of the \
             other nodes there"
        );
        true
    }

    /// Whether the sender of `hello` is out of date: a later incarnation of the same node is connected, or
    /// has the node's disk mark.
    fn is_earlier_incarnation(&self, hello: &Hello) -> bool {
        let is_earlier = self.peers.has_later_incarnation(hello)
            || hello.role == WireRole::Storage
                && self.is_earlier_twin(hello.node, hello.incarnation);
        if is_earlier {
            tracing::info!(
                node = hello.node.0,
                "an earlier incarnation of a connected node is turned away"
            );
        }
        is_earlier
    }

    fn lane_down(&mut self, now: Now, lane: LaneId) {
        self.peers.remove(lane);
        if let Some(open) = self.stage.open_mut() {
            open.tails.forget(|asker| asker.lane == lane);
            open.sources.remove(lane);
        }

        self.active_lane_down(now, lane);
        let Some(node) = self.storage_lanes.node_on(lane) else { return };
        self.storage_lanes.note_failure(now.mono_ns, node);
        let Stage::Holding(held) = &mut self.stage else { return };
        match &mut held.phase {
            Phase::Recovering(takeover) => {
                if let Err(error) = takeover.recovery.note_lost(node) {
                    self.failure.get_or_insert(RoleError::Recovery(error));
                }
            }
            // The node may lose some of its state before it comes back. So its last report of what it has
            // folded no longer counts.
            Phase::Open(open) => open.folds.note_folded(node, SeqNum::ZERO),
        }
    }

    fn close_for_violation(&mut self, lane: LaneId, violation: Violation) {
        if let Violation::Recovery(RecoveryError::HistoryFull) = violation {
            self.failure = Some(RoleError::Recovery(RecoveryError::HistoryFull));
        }
        let node = self.peers.find(lane).map_or(0, |peer| peer.node.0);
        tracing::warn!(%lane, node, %violation, "lane closed");
        self.counts.violations += 1;
        self.close_lane(lane);
    }

    fn note_dial_error(&mut self, now: Now, node: NodeId, error: &DialError) {
        tracing::warn!(node = node.0, %error, "cannot dial a storage node");
        self.storage_lanes.note_failure(now.mono_ns, node);
    }

    /// Does what is due at this time.
    fn pass_time(&mut self, now: Now) {
        while let Some(node) = self.storage_lanes.next_lookup(now.mono_ns) {
            self.requests.push_back(Request::FindStorageNode(node));
        }

        self.send_heartbeats(now);
        self.check_health(now);
        match self.stage.held().map(|held| &held.phase) {
            None => self.watch(now),
            Some(Phase::Recovering(_)) => self.recover(now),
            Some(Phase::Open(_)) => self.serve(now),
        }
    }

    /// Does what is due at this time in an open epoch.
    fn serve(&mut self, now: Now) {
        let Some(HeldEpoch { epoch, clocks, phase: Phase::Open(open), .. }) = self.stage.held_mut()
        else {
            return;
        };
        open.pass_time(now, &mut self.counts);
        if let Some(token) = open.tails.end_round() {
            let confirm = Message::Confirm { epoch: *epoch, token };
            for lane in self.storage_lanes.sealed_lanes() {
                self.peers.tell(lane, &confirm);
            }
        }

        // An answer to a probe may change the time that comes with the tail.
        while !clocks.has_answers()
            && let Some((TailAsker { lane, token }, seq)) = open.tails.next_answer()
        {
            let (time_ns, doubt_ns) = (Some(open.time_ns), clocks.log.doubt_ns());
            self.peers.tell(lane, &Message::Tail { token, seq, time_ns, doubt_ns });
        }

        while let Some((lane, source)) = open.sources.next_change() {
            let forwarder = source.as_ref().map(|source| (source.node, source.address.as_str()));
            self.peers.tell(lane, &Message::Source { forwarder });
        }

        if let Some(progress) = open.next_progress(now) {
            for lane in self.storage_lanes.sealed_lanes() {
                self.peers.tell(lane, &progress);
            }
        }
    }

    /// The time at which something is due although no message arrives, in ns.
    fn deadline_ns(&self, now: Now) -> Option<u64> {
        let [first, second, third] = match &self.stage {
            Stage::Standby(standby) => [standby.deadline_ns(), None, None],
            Stage::Holding(held) => {
                let heartbeat = Some(held.heartbeats.deadline_ns());
                match &held.phase {
                    Phase::Recovering(takeover) => [
                        heartbeat,
                        takeover.pending_read.map(|read| read.deadline_ns),
                        takeover.opens_at_ns.filter(|at_ns| *at_ns > now.mono_ns),
                    ],
                    Phase::Open(open) => [heartbeat, open.next_progress_at_ns(), None],
                }
            }
        };
        let deadlines = [first, second, third, self.storage_lanes.next_lookup_ns()];
        deadlines.into_iter().flatten().min()
    }

    /// Opens the epoch, and welcomes all nodes that are connected.
    fn open(&mut self, now: Now, recovered: Recovered) {
        let Stage::Holding(held) = &mut self.stage else { return };
        tracing::info!(
            epoch = held.epoch.0,
            opening = recovered.opening.0,
            source = recovered.source.0,
            learned = recovered.known_before.0,
            "epoch open"
        );
        let mut open = OpenEpoch::new(recovered, held.members.clone(), &self.options, now);
        open.keep_ns = held.clocks.keep.agreed_ns();
        let welcome = open.welcome();

        for lane in self.peers.lanes().to_vec() {
            let Some(peer) = self.peers.find_mut(lane) else { continue };
            if peer.role == WireRole::Engine {
                open.note_connected(now, peer.node, peer.incarnation);
            }
            // A storage node is welcomed once it is sealed.
            let is_sealed = self.storage_lanes.sealed_lane_to(peer.node) == Some(lane);
            if peer.role != WireRole::Storage || is_sealed {
                peer.outbox.push(&welcome);
            }
        }

        held.heartbeats.note_open(&held.members);
        held.phase = Phase::Open(Box::new(open));
        self.apply_marks();
        self.requests.push_back(Request::Publish);
    }

    /// Sends each peer the messages and the records that wait for it.
    fn send_to_peers<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        let open = self.stage.open();
        let window = open.map(|open| &open.window);

        self.stream.begin(self.stage.epoch());
        let mut follows_storage = false;
        for index in 0..self.peers.lanes().len() {
            let lane = self.peers.lanes()[index];
            let Some(peer) = self.peers.find_mut(lane) else { continue };
            // The records leave for the storage nodes before they are copied for anybody else.
            let is_storage = peer.role == WireRole::Storage;
            if follows_storage && !is_storage {
                endpoint.flush();
            }
            follows_storage = is_storage;

            match peer.deliver(lane, &mut self.stream, window, endpoint, &mut self.counts) {
                Delivery::Done => {}
                Delivery::Behind => {
                    peer.next_record = None;
                    if let Some(open) = open {
                        peer.outbox.push(&open.welcome());
                    }
                }
                Delivery::Broken => self.closing.push(lane),
            }
        }
    }

    fn publish_metrics(&mut self) {
        if let Some(open) = self.stage.open() {
            let SafePoint { safe_point, start, .. } = open.order.latest_safe_point();
            self.counts.epoch = open.order.epoch().0;
            self.counts.tail = open.order.tail().0;
            self.counts.committed = open.commit.committed().0;
            self.counts.safe_point = safe_point.0;
            self.counts.start = start.0;
            self.counts.tags = open.order.table_sizes().tags as u64;
        } else {
            self.counts.epoch = 0;
        }

        self.counts.lanes = self.peers.lanes().len() as u64;
        self.metrics.publish(&self.counts);
    }
}

/// Returns the greeting for new lanes. It has the epoch that this sequencer holds, or 0.
fn hello(options: &Options, epoch: Epoch) -> Vec<u8> {
    let Options { cluster, node, .. } = *options;
    let incarnation = Incarnation(epoch.0);
    Hello { cluster, role: WireRole::Sequencer, node, incarnation }.to_bytes()
}

fn new_standby(options: &Options, waits_for_first_heartbeat: bool) -> Standby {
    let Options { node, suspect_ms, window_bytes, .. } = *options;
    Standby::new(node, suspect_ms, window_bytes, waits_for_first_heartbeat)
}

//! The state that a driver and its handles share, on one thread.
//!
//! The handles ([`Log`](crate::Log), [`State`](crate::State)) queue messages here, and wait here for answers.
//! The driver owns the lanes: in each turn, it sends what is queued, and hands over the answers that have
//! come.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use halfmoon_index::{AppliedLog, Limits, Submissions};
use halfmoon_transport::RemoteSpan;
use halfmoon_wire::{
    Epoch, Incarnation, Message, NodeId, RecordRef, SeqNum, StoreStatus, StoreTroubles,
};

use crate::appends::Appends;
use crate::arrivals::Arrivals;
use crate::executor::{AlarmId, Alarms, Executor};
use crate::requests::{Hold, LaneLost, Peer, Reply, Requests};
use crate::staging::Staging;
use crate::state::Pace;
use crate::value::NewValue;
use crate::watch::{MemberWatch, Watch};

/// The most messages to one peer that wait for room in its ring.
const OUTBOX_MAX: usize = 16 * 1024;

/// The first pause after a failure, in ns. Each further pause is twice as long as the one before.
const PAUSE_FIRST_NS: u64 = 2_000_000;

/// The longest of these pauses, in ns.
const PAUSE_MAX_NS: u64 = 256_000_000;

/// The longest pause before a peer is dialled again, in ns. So a new sequencer waits at most about this long
/// for the client to connect.
const DIAL_PAUSE_MAX_NS: u64 = 32_000_000;

/// A callback that is called with every record when the record is applied.
pub(crate) type Observer = Box<dyn FnMut(RecordRef<'_>)>;

/// The state of one client.
pub(crate) struct Core {
    pub(crate) executor: Executor,
    /// What this client knows of the log.
    pub(crate) applied_log: RefCell<AppliedLog>,
    pub(crate) arrivals: RefCell<Arrivals>,
    /// The appends that the sequencer has not answered.
    pub(crate) submissions: RefCell<Submissions>,
    /// The tasks that wait for answers to these appends.
    pub(crate) appends: RefCell<Appends>,
    /// When the queued appends have to leave at the latest, in ns. 0 means at once, and [`u64::MAX`] that
    /// none is queued.
    pub(crate) send_by_ns: Cell<u64>,
    /// The number of those appends that are a [group](crate::Log::append_in_group).
    pub(crate) grouped: Cell<u32>,
    /// Tasks that wait for a position to be applied.
    pub(crate) applied_alarms: RefCell<Alarms>,
    /// All other requests to peers.
    pub(crate) requests: RefCell<Requests>,
    pub(crate) outboxes: RefCell<Outboxes>,
    pub(crate) observers: RefCell<Vec<Observer>>,
    /// Finds the least horizon of the engine's unfinished roots; `None` if there are none.
    pub(crate) least_horizon: RefCell<Box<dyn Fn() -> Option<SeqNum>>>,
    /// Why the client has ended, if it has.
    pub(crate) ended: Cell<Option<Ended>>,
    /// The known sequencers, as [`Log::sequencers`](crate::Log::sequencers) shows them.
    pub(crate) sequencers: RefCell<Vec<SequencerLane>>,
    /// The forwarder that the sequencer has named, while there is no lane to it: its number, its address, and
    /// since when that is so, in ns.
    pub(crate) missing_forwarder: RefCell<Option<(NodeId, String, u64)>>,
    pub(crate) watch: RefCell<Watch>,
    pub(crate) counts: Counts,
    /// The most places that the records of the log may have in tags, according to the sequencer's welcome.
    pub(crate) places_max: Cell<u64>,
    /// The lane version that all nodes of the cluster speak, as far as it is known here.
    pub(crate) lane_version: Cell<u16>,
    /// The last time that a sequencer has told, in ns since 1970, and when that was by the executor's clock.
    pub(crate) told_time_ns: Cell<Option<(u64, u64)>>,
    /// How much later the true time may be, according to that sequencer, in ns.
    pub(crate) doubt_ns: Cell<u64>,
    /// Whether the directory is to be asked again.
    pub(crate) needs_look_up: Cell<bool>,
    /// The number of tasks that wait for the sequencer to say where the log ends.
    pub(crate) tail_questions: Cell<usize>,
    /// The number of tasks that are deleting tombstones.
    pub(crate) tombstone_deletions: Cell<usize>,
    /// The state of the generator of random numbers.
    random: Cell<u64>,
}

/// Why the client has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ended {
    /// The client's owner has closed it.
    Closed,
    /// The log is not the one that this client has seen before.
    Broken,
    /// The next record that this client needs is trimmed from the log.
    Behind,
}

/// Counters for [`crate::Driver::metrics`], which explains them.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) appends: Cell<u64>,
    pub(crate) conflicts: Cell<u64>,
    pub(crate) applied: Cell<u64>,
    pub(crate) remote_records: Cell<u64>,
    pub(crate) state_calls: Cell<u64>,
    pub(crate) state_retries: Cell<u64>,
    pub(crate) write_backs: Cell<u64>,
    pub(crate) lanes_lost: Cell<u64>,
    pub(crate) epochs: Cell<u64>,
}

/// What waits to be sent to each peer.
#[derive(Default)]
pub(crate) struct Outboxes {
    pub(crate) sequencer: Outbox,
    pub(crate) members: Vec<Member>,
    /// Storage nodes whose lanes have to be closed. They did not answer, and may still write to memory that
    /// is lent to them.
    pub(crate) to_close: Vec<NodeId>,
    /// Tasks that wait until a lane or the members have changed.
    changed: Vec<Waker>,
    /// The number of such changes so far.
    change_count: u64,
}

/// A storage node that holds the log and the state.
pub(crate) struct Member {
    pub(crate) node: NodeId,
    /// The node's region for large values; `None` until the node has named it.
    pub(crate) staging: Option<Staging>,
    /// What the node has last said of its state store.
    pub(crate) store: StoreStatus,
    pub(crate) outbox: Outbox,
    pub(crate) pace: Pace,
    pub(crate) watch: MemberWatch,
}

/// What waits to be sent to one peer, in order.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Whether the lane is up and the peer takes messages.
    pub(crate) is_up: bool,
    pub(crate) items: VecDeque<Item>,
}

pub(crate) enum Item {
    Message(Vec<u8>),
    /// A large value, to be written into the peer's memory.
    Write {
        to: RemoteSpan,
        value: NewValue,
    },
}

/// A future of the answer to a request. Dropping it abandons the request.
pub(crate) struct PendingAnswer {
    core: Rc<Core>,
    token: u64,
}

/// A future that ends when a position is applied, or when the client has ended.
pub(crate) struct UntilApplied {
    core: Rc<Core>,
    seq: SeqNum,
    alarm: Option<AlarmId>,
}

/// A guard that counts its task in [`Core::tail_questions`] until it is dropped.
pub(crate) struct TailQuestion(Rc<Core>);

/// The pauses after failures in a row. Each is twice as long as the one before, and somewhat random.
pub(crate) struct Backoff {
    next_ns: u64,
    max_ns: u64,
}

/// A sequencer as this client sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SequencerLane {
    /// The sequencer's number.
    pub node: NodeId,
    /// Whether the lane to the sequencer is up.
    pub is_up: bool,
    /// Whether the sequencer orders appends. The others are standbys.
    pub is_active: bool,
}

impl Core {
    pub(crate) fn new(
        (node, incarnation): (NodeId, Incarnation),
        limits: Limits,
        seed: u64,
        now_ns: u64,
    ) -> Rc<Self> {
        Rc::new(Self {
            executor: Executor::new(now_ns),
            applied_log: RefCell::new(AppliedLog::new(limits)),
            submissions: RefCell::new(Submissions::new(node, incarnation)),
            arrivals: RefCell::default(),
            appends: RefCell::default(),
            send_by_ns: Cell::new(u64::MAX),
            grouped: Cell::new(0),
            applied_alarms: RefCell::default(),
            requests: RefCell::default(),
            outboxes: RefCell::default(),
            observers: RefCell::default(),
            least_horizon: RefCell::new(Box::new(|| None)),
            ended: Cell::new(None),
            sequencers: RefCell::default(),
            missing_forwarder: RefCell::default(),
            watch: RefCell::default(),
            counts: Counts::default(),
            places_max: Cell::new(u64::MAX),
            lane_version: Cell::new(0),
            told_time_ns: Cell::new(None),
            doubt_ns: Cell::new(0),
            needs_look_up: Cell::new(false),
            tail_questions: Cell::new(0),
            tombstone_deletions: Cell::new(0),
            random: Cell::new(seed | 1),
        })
    }

    #[inline]
    pub(crate) fn applied(&self) -> SeqNum {
        self.applied_log.borrow().applied()
    }

    #[inline]
    pub(crate) fn epoch(&self) -> Epoch {
        self.applied_log.borrow().epoch()
    }

    /// A random number below `limit`, by the generator xorshift64.
    pub(crate) fn random_below(&self, limit: u64) -> u64 {
        let mut state = self.random.get();
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        self.random.set(state);
        state.checked_rem(limit).unwrap_or(0)
    }

    /// A random index below `len`.
    pub(crate) fn random_index(&self, len: usize) -> usize {
        usize::try_from(self.random_below(len as u64)).unwrap_or(0)
    }

    /// The members: the storage nodes that hold the log and the state.
    pub(crate) fn storage_nodes(&self) -> Vec<NodeId> {
        self.outboxes.borrow().members.iter().map(|member| member.node).collect()
    }

    /// The members, beginning with a random one. This spreads reads over them.
    pub(crate) fn storage_nodes_from_random(&self) -> Vec<NodeId> {
        let mut nodes = self.storage_nodes();
        let first = self.random_index(nodes.len());
        nodes.rotate_left(first);
        nodes
    }

    /// Sends a request to a peer. `message` encodes the request, given the token that the answer will have.
    /// If there is a `value`, it is written to the peer's staging region before the request. Returns `None`
    /// if the peer's lane is not up, or if too many messages or requests wait already.
    pub(crate) fn ask(
        self: &Rc<Self>,
        peer: Peer,
        hold: Hold,
        value: Option<(RemoteSpan, NewValue)>,
        message: impl FnOnce(u64, &mut Vec<u8>),
    ) -> Option<PendingAnswer> {
        let mut outboxes = self.outboxes.borrow_mut();
        let outbox = outboxes.outbox(peer).filter(|outbox| outbox.has_room())?;
        let token = self.requests.borrow_mut().open(peer, hold)?;

        if let Some((to, value)) = value {
            outbox.items.push_back(Item::Write { to, value });
        }
        // Most requests are no longer than this.
        let mut bytes = Vec::with_capacity(128);
        message(token, &mut bytes);
        outbox.items.push_back(Item::Message(bytes));

        Some(PendingAnswer { core: self.clone(), token })
    }

    /// Sends a message that has no answer. Returns `false` if the peer's lane is not up, or has no room.
    pub(crate) fn say(&self, peer: Peer, message: &Message<'_>) -> bool {
        let mut outboxes = self.outboxes.borrow_mut();
        let Some(outbox) = outboxes.outbox(peer).filter(|outbox| outbox.has_room()) else {
            return false;
        };
        outbox.items.push_back(Item::Message(message.to_bytes()));
        true
    }

    /// Hands a peer's answer to the task that waits for it, and frees the request's room in the staging
    /// region.
    pub(crate) fn take_answer(&self, peer: Peer, token: u64, reply: Reply) {
        let free_room = self.requests.borrow_mut().answer(peer, token, reply);
        if let Peer::Storage(node) = peer {
            self.with_pace(node, |pace| pace.note_answer(token, self.executor.now_ns()));
        }
        if let (Some(room), Peer::Storage(node)) = (free_room, peer) {
            let mut outboxes = self.outboxes.borrow_mut();
            let staging = outboxes.member(node).and_then(|member| member.staging.as_mut());
            if let Some(staging) = staging {
                staging.give_back(room);
            }
            outboxes.change();
        }
    }

    /// Notes that a peer takes messages from now on.
    pub(crate) fn lane_up(&self, peer: Peer) {
        let mut outboxes = self.outboxes.borrow_mut();
        if let Some(outbox) = outboxes.outbox(peer) {
            outbox.is_up = true;
        }
        if let Peer::Storage(node) = peer
            && let Some(member) = outboxes.member(node)
        {
            member.store = StoreStatus::default();
        }
        outboxes.change();
    }

    /// Notes that a peer's lane is down. All requests to the peer end without an answer.
    pub(crate) fn lane_lost(&self, peer: Peer) {
        let mut outboxes = self.outboxes.borrow_mut();
        if let Some(outbox) = outboxes.outbox(peer) {
            outbox.is_up = false;
            outbox.items.clear();
        }

        if let Peer::Storage(node) = peer
            && let Some(member) = outboxes.member(node)
        {
            member.staging = None;
            // A node without room may be unable to start again. Its shortage then says why it is away.
            let troubles = StoreTroubles {
                shortage: member.store.troubles.shortage,
                ..StoreTroubles::default()
            };
            member.store = StoreStatus { troubles, ..StoreStatus::default() };
            member.pace.note_lane_lost();
        }

        outboxes.change();
        drop(outboxes);
        self.requests.borrow_mut().end_all_to(peer);
        bump(&self.counts.lanes_lost);
    }

    /// Waits until a lane or the members have changed. `changes_seen` is the [`Outboxes::change_count`] that
    /// the caller has read before.
    pub(crate) async fn outboxes_changed(&self, changes_seen: u64) {
        poll_fn(|context| {
            let mut outboxes = self.outboxes.borrow_mut();
            if outboxes.change_count != changes_seen || self.ended.get().is_some() {
                return Poll::Ready(());
            }
            outboxes.wait(context.waker());
            Poll::Pending
        })
        .await;
    }

    /// Like [`outboxes_changed`](Self::outboxes_changed), but waits for one pause of `backoff` at most. The
    /// limit is needed because room for a message can become free without any change being noted.
    pub(crate) async fn outboxes_changed_or(&self, changes_seen: u64, backoff: &mut Backoff) {
        let until_ns = self.executor.now_ns().saturating_add(backoff.next_ns(self));
        self.executor.timeout_at(until_ns, self.outboxes_changed(changes_seen)).await.ok();
    }

    /// Whether any task waits for the sequencer.
    #[inline]
    pub(crate) fn needs_sequencer(&self) -> bool {
        self.tail_questions.get() > 0 || self.submissions.borrow().unanswered() > 0
    }

    /// Notes that a task waits for the sequencer to say where the log ends.
    pub(crate) fn begin_tail_question(self: &Rc<Self>) -> TailQuestion {
        self.tail_questions.set(self.tail_questions.get() + 1);
        TailQuestion(self.clone())
    }

    /// Waits until a position is applied, or the client has ended.
    pub(crate) fn until_applied(self: &Rc<Self>, seq: SeqNum) -> UntilApplied {
        UntilApplied { core: self.clone(), seq, alarm: None }
    }

    /// Waits until a position is applied in this epoch. Returns false if another epoch begins before that.
    pub(crate) async fn until_applied_in(
        self: &Rc<Self>,
        epoch: Epoch,
        seq: SeqNum,
    ) -> Result<bool, Ended> {
        let mut applied = pin!(self.until_applied(seq));
        loop {
            let changes_seen = self.outboxes.borrow().change_count();
            if self.epoch() != epoch {
                return Ok(false);
            }

            // A new epoch counts as a change of the outboxes, so it ends this wait.
            let mut changed = pin!(self.outboxes_changed(changes_seen));
            let applied_or_changed = poll_fn(|context| match applied.as_mut().poll(context) {
                Poll::Ready(result) => Poll::Ready(Some(result)),
                Poll::Pending => changed.as_mut().poll(context).map(|()| None),
            });

            if let Some(result) = applied_or_changed.await {
                return result.map(|()| true);
            }
        }
    }

    /// Ends the client, and wakes every task that waits.
    pub(crate) fn end(&self, why: Ended) {
        if self.ended.get().is_some() {
            return;
        }
        self.ended.set(Some(why));
        self.appends.borrow_mut().end();
        self.applied_alarms.borrow_mut().fire_all();
        self.lane_lost(Peer::Sequencer);
        for node in self.storage_nodes() {
            self.lane_lost(Peer::Storage(node));
        }
    }
}

impl Outboxes {
    pub(crate) fn member(&mut self, node: NodeId) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.node == node)
    }

    pub(crate) fn outbox(&mut self, peer: Peer) -> Option<&mut Outbox> {
        match peer {
            Peer::Sequencer => Some(&mut self.sequencer),
            Peer::Storage(node) => self.member(node).map(|member| &mut member.outbox),
        }
    }

    pub(crate) fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Notes a change that tasks may wait for.
    pub(crate) fn change(&mut self) {
        self.change_count += 1;
        for waker in self.changed.drain(..) {
            waker.wake();
        }
    }

    /// Wakes a task at the next change.
    fn wait(&mut self, waker: &Waker) {
        if !self.changed.iter().any(|known| known.will_wake(waker)) {
            self.changed.push(waker.clone());
        }
    }
}

impl Member {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            staging: None,
            store: StoreStatus::default(),
            outbox: Outbox::default(),
            pace: Pace::default(),
            watch: MemberWatch::default(),
        }
    }
}

impl Outbox {
    /// Whether another message can be queued.
    fn has_room(&self) -> bool {
        self.is_up && self.items.len() < OUTBOX_MAX
    }
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { next_ns: PAUSE_FIRST_NS, max_ns: PAUSE_MAX_NS }
    }

    /// The pauses between attempts to dial a peer.
    pub(crate) fn of_dials() -> Self {
        Self { next_ns: PAUSE_FIRST_NS, max_ns: DIAL_PAUSE_MAX_NS }
    }

    /// The pause before the next attempt, in ns.
    pub(crate) fn next_ns(&mut self, core: &Core) -> u64 {
        let pause_ns = self.next_ns;
        self.next_ns = (pause_ns * 2).min(self.max_ns);
        pause_ns + core.random_below(pause_ns / 2)
    }
}

impl Drop for TailQuestion {
    fn drop(&mut self) {
        self.0.tail_questions.set(self.0.tail_questions.get() - 1);
    }
}

impl PendingAnswer {
    pub(crate) const fn token(&self) -> u64 {
        self.token
    }

    /// Whether the answer may still come.
    pub(crate) fn is_open(&self) -> bool {
        self.core.requests.borrow().is_open(self.token)
    }
}

impl Future for PendingAnswer {
    type Output = Result<Reply, LaneLost>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.core.requests.borrow_mut().poll(self.token, context)
    }
}

impl Drop for PendingAnswer {
    fn drop(&mut self) {
        self.core.requests.borrow_mut().abandon(self.token);
    }
}

impl Future for UntilApplied {
    type Output = Result<(), Ended>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if this.core.applied() >= this.seq {
            return Poll::Ready(Ok(()));
        }

        if let Some(ended) = this.core.ended.get() {
            return Poll::Ready(Err(ended));
        }

        let mut alarms = this.core.applied_alarms.borrow_mut();
        match this.alarm {
            Some(alarm) => alarms.update(alarm, context.waker()),
            None => this.alarm = Some(alarms.set(this.seq.0, context.waker().clone())),
        }

        Poll::Pending
    }
}

impl Drop for UntilApplied {
    fn drop(&mut self) {
        if let Some(alarm) = self.alarm {
            self.core.applied_alarms.borrow_mut().cancel(alarm);
        }
    }
}

/// Adds one to a counter.
pub(crate) fn bump(count: &Cell<u64>) {
    count.set(count.get().wrapping_add(1));
}

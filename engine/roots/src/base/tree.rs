//! A *tree* is a root with all calls below it. This file has the state that all attempts in one tree share on
//! this engine: what the tree waits for, and which of its effects may still be under way.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use halfmoon_client::Executor;
use halfmoon_host::TreeNotes;
use halfmoon_host::budget::Account;
use halfmoon_host::sync::Notify;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::Object;
use halfmoon_wire::{InstanceId, WriteRank};

use crate::base::blame::Blame;
use crate::base::busy_objects::Contention;
use crate::base::flights::Flights;
use crate::base::hold::{Activity, Advice, Hold, HoldEvent};
use crate::base::journal::Journals;
use crate::base::ops::Pending;
use crate::base::stopwatch::Stopwatch;
use crate::base::trail::Trail;

/// The shared state of one tree.
#[derive(Default)]
pub(crate) struct Tree {
    /// Notified when a callee has to log something. The root's Init has to be in the log before that.
    pub(crate) need_init: Notify,
    pub(crate) notes: Rc<TreeNotes>,
    /// The tree's appends so far.
    pub(crate) appends: Cell<Appends>,
    /// Whether the tree may have effects that are not in the log: a write to a cell, a side effect, or the
    /// start of a detached root.
    has_unlogged_effects: Cell<bool>,
    /// The ids under which the state store may have the result of the call with the root's key. One of them
    /// is the root's own.
    pub(crate) known_ids: Vec<InstanceId>,
    /// The bytes of large results that wait in memory until their callers join them.
    pub(crate) result_bytes: Cell<usize>,
    /// The root's hold on the log.
    hold: Cell<Hold>,
    /// Tells the root's attempt that the log presses it, or that a side effect has begun.
    pub(crate) changed: Notify,
    /// Tells the root's session to make a checkpoint while its side effect runs.
    pub(crate) checkpoint_due: Notify,
    pub(crate) flights: Flights,
    /// What has failed in the present attempt. The root's life gets this when the attempt is over.
    pub(crate) blame: RefCell<Option<Box<Blame>>>,
    /// The other namespaces in which callees have lost that attempt. They are the
    /// [sources](super::sources) of its error.
    pub(crate) lost_in: RefCell<BTreeSet<String>>,
    /// How long the session that is being polled has just waited for records of its earlier steps, in ns.
    pub(crate) rereading_ns: Cell<u64>,
    /// When a callee has last ended, in ns.
    pub(crate) callee_ended_ns: Cell<u64>,
    /// Whether the root has started a child, in this run or an earlier one.
    pub(crate) has_children: Cell<bool>,
    /// Whether a function has asked to change something, or a callee was not run because it had ended.
    pub(crate) may_have_changed: Cell<bool>,
    /// Whether the tree has started over because the log has refused a batch.
    pub(crate) has_lost_batch: Cell<bool>,
    /// Whether the root's function has ended, and would have done without a question for the end of the log.
    pub(crate) confirms_itself: Cell<bool>,
    /// The answers that the functions have got.
    pub(crate) journals: Rc<RefCell<Journals>>,
    /// Set while the version of a function has to repeat its own arguments: the position at which the root
    /// has first begun.
    pub(crate) compared_since: Cell<Option<halfmoon_wire::SeqNum>>,
    /// Whether the root is a child, or its function is declared to wait.
    pub(crate) may_wait: Cell<bool>,
    /// False for work that belongs to no root.
    pub(crate) has_root: bool,
    /// The account of the root's function, once that has run.
    pub(crate) account: Cell<Option<Account>>,
    /// What the root does while it waits for a worker.
    pub(crate) precedence: Cell<Precedence>,
    /// Tells the root's session that `precedence` has changed.
    pub(crate) requeue: Notify,
    /// What the functions have done, for people.
    pub(crate) trail: RefCell<Trail>,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) contention: Contention,
    waits: Rc<Waits>,
    /// Appends whose answers no attempt waits for any more. They may still get into the log. Their number is
    /// limited, because the log takes only so many appends without an answer.
    unanswered: RefCell<Vec<Pending>>,
    /// Puts of cells that no quorum has acknowledged. They may take effect at any time, whether an attempt
    /// still waits for them or not. Only the newest put of each object is kept: once it is acknowledged, the
    /// older ones cannot change the cell any more.
    puts: RefCell<BTreeMap<Object, Put>>,
    /// Set if this is no tree of a root, but a batch of a table's switch: the bytes of large values that the
    /// batch may still read.
    pub(crate) batch_room: Cell<Option<usize>>,
}

/// How a root waits for a worker.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Precedence {
    #[default]
    InOrder,
    /// It lets those go first for which clients wait.
    Deferred,
    /// It stops waiting, and is refused.
    Refused,
}

/// Appends of one root's tree, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Appends {
    /// Inits that are records of their own, and not part of a step.
    pub init: u64,
    /// Steps other than fences.
    pub steps: u64,
    /// Empty steps.
    pub fences: u64,
    /// Finish records.
    pub finish: u64,
}

impl Appends {
    /// The number of all appends.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.init + self.steps + self.fences + self.finish
    }
}

/// Keeps the root's attempt from being ended for its hold on the log, until this is dropped (G3).
pub(crate) struct Respite<'a>(&'a Tree);

impl Drop for Respite<'_> {
    fn drop(&mut self) {
        self.0.note_hold(HoldEvent::RespiteEnded);
    }
}

/// A write to a cell.
#[derive(Clone)]
pub(crate) struct Put {
    /// The rank of this write among all writes to the cell.
    pub(crate) rank: WriteRank,
    /// `None` if the cell is deleted.
    pub(crate) value: Option<Value>,
}

/// The operations that the log or the state store has not answered.
#[derive(Default)]
struct Waits {
    /// The serial number of each operation, when it began, in ns, and what it waits for. The oldest one comes
    /// first.
    since_ns: RefCell<VecDeque<(u64, (u64, Awaited))>>,
    next_number: Cell<u64>,
    /// Notified when an operation is over.
    one_is_over: Notify,
    reservations: ReservationWaits,
}

/// What an operation waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Awaited {
    /// An answer of the log or the state store.
    Store,
    /// A worker for the root's function, which may run this many invocations at once; 0 means any number.
    Worker { concurrency: u32 },
    /// A worker for a callee.
    WorkerOfCallee,
}

/// A guard for an operation that has no answer yet. Dropping it notes that the operation is over.
pub(crate) struct UnderWay {
    waits: Rc<Waits>,
    number: u64,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut all = self.waits.since_ns.borrow_mut();
        if all.back().is_some_and(|(last, _)| *last == self.number) {
            all.pop_back();
        } else if let Ok(index) = all.binary_search_by_key(&self.number, |(number, _)| *number) {
            all.remove(index);
        }
        self.waits.one_is_over.notify();
    }
}

/// The time for which the tree has waited to reserve objects that other transactions change, too. It does not
/// count towards the time limits of functions.
#[derive(Default)]
struct ReservationWaits {
    /// The number of waits now.
    waiting: Cell<u32>,
    /// Since when there has been at least one wait.
    since_ns: Cell<u64>,
    /// The time of all earlier waits. Waits at the same time count once.
    total_ns: Cell<u64>,
}

/// A wait for a reservation. It ends when this is dropped.
pub(crate) struct ReservationWait {
    waits: Rc<Waits>,
    executor: Executor,
}

impl Drop for ReservationWait {
    fn drop(&mut self) {
        let ReservationWaits { waiting, since_ns, total_ns } = &self.waits.reservations;
        waiting.set(waiting.get() - 1);
        if waiting.get() == 0 {
            let waited_ns = self.executor.now_ns().saturating_sub(since_ns.get());
            total_ns.set(total_ns.get() + waited_ns);
        }
    }
}

impl Tree {
    /// The tree of a root that gets its first horizon now.
    pub(crate) fn new(known_ids: Vec<InstanceId>, now_ns: u64) -> Rc<Self> {
        let tree = Rc::new(Self { known_ids, has_root: true, ..Self::default() });
        tree.note_hold(HoldEvent::NewHorizon(now_ns));
        tree
    }

    /// Begins a wait for a reservation.
    pub(crate) fn begin_reservation_wait(&self, executor: &Executor) -> ReservationWait {
        let ReservationWaits { waiting, since_ns, .. } = &self.waits.reservations;
        if waiting.replace(waiting.get() + 1) == 0 {
            since_ns.set(executor.now_ns());
        }
        ReservationWait { waits: Rc::clone(&self.waits), executor: executor.clone() }
    }

    /// How long the tree has waited for reservations in all, in ns.
    pub(crate) fn reservation_waits_ns(&self, now_ns: u64) -> u64 {
        self.waits.reservations.total_ns.get() + self.present_reservation_wait_ns(now_ns)
    }

    /// How long the present wait for a reservation has lasted, in ns; 0 if there is none.
    pub(crate) fn present_reservation_wait_ns(&self, now_ns: u64) -> u64 {
        let ReservationWaits { waiting, since_ns, .. } = &self.waits.reservations;
        if waiting.get() == 0 { 0 } else { now_ns.saturating_sub(since_ns.get()) }
    }

    /// Notes that an operation of the log or the store begins.
    pub(crate) fn begin_operation(&self, now_ns: u64) -> UnderWay {
        self.begin_wait(now_ns, Awaited::Store)
    }

    /// Notes that the tree begins to wait for something.
    pub(crate) fn begin_wait(&self, now_ns: u64, awaited: Awaited) -> UnderWay {
        let waits = Rc::clone(&self.waits);
        let number = waits.next_number.get();
        waits.next_number.set(number + 1);
        waits.since_ns.borrow_mut().push_back((number, (now_ns, awaited)));
        UnderWay { waits, number }
    }

    /// How long the oldest operation has had no answer, in ns.
    pub(crate) fn longest_wait_ns(&self, now_ns: u64) -> u64 {
        let since_ns = self.waits.since_ns.borrow();
        since_ns.front().map_or(0, |(_, (since, _))| now_ns.saturating_sub(*since))
    }

    /// What the tree has waited for since `before_ns` or longer, and since when. The log and the state store
    /// come first, because workers may be taken by functions that wait for them.
    pub(crate) fn awaited_since(&self, before_ns: u64) -> Option<(u64, Awaited)> {
        let all = self.waits.since_ns.borrow();
        let mut long =
            all.iter().map(|(_, wait)| wait).take_while(|(since_ns, _)| *since_ns <= before_ns);
        long.clone()
            .find(|(_, awaited)| *awaited == Awaited::Store)
            .or_else(|| long.next())
            .copied()
    }

    /// Since when the root's own function has waited for a worker, if it does.
    pub(crate) fn waits_for_worker_since_ns(&self) -> Option<u64> {
        let all = self.waits.since_ns.borrow();
        let found = all.iter().find(|(_, (_, awaited))| matches!(awaited, Awaited::Worker { .. }));
        found.map(|(_, (since_ns, _))| *since_ns)
    }

    /// Whether the log or the state store owes the tree an answer.
    pub(crate) fn waits_for_store(&self) -> bool {
        self.waits.since_ns.borrow().iter().any(|(_, (_, awaited))| *awaited == Awaited::Store)
    }

    /// Waits until an operation is over. It may return early. Only one task may wait.
    pub(crate) async fn operation_over(&self) {
        self.waits.one_is_over.notified().await;
    }

    /// Notes a failure in the present attempt.
    pub(crate) fn note_blame(&self, blame: Blame) {
        match &mut *self.blame.borrow_mut() {
            Some(earlier) => earlier.add(&blame),
            none => *none = Some(Box::new(blame)),
        }
    }

    /// Notes that the tree may have effects that are not in the log.
    pub(crate) fn note_effect(&self) {
        self.has_unlogged_effects.set(true);
    }

    pub(crate) fn has_unlogged_effects(&self) -> bool {
        self.has_unlogged_effects.get()
    }

    pub(crate) const fn hold(&self) -> Hold {
        self.hold.get()
    }

    /// Notes an event of the root's hold. Returns whether the root has to ask for advice now.
    pub(crate) fn note_hold(&self, event: HoldEvent) -> bool {
        let mut hold = self.hold.get();
        let must_ask = hold.next(event);
        self.hold.set(hold);
        must_ask
    }

    /// Whether the root has to stop waiting for something that it can do without.
    pub(crate) fn must_leave(&self, now_ns: u64) -> bool {
        self.hold().advice(Activity::Waiting, now_ns) == Advice::Leave
    }

    pub(crate) fn begin_respite(&self) -> Respite<'_> {
        self.note_hold(HoldEvent::RespiteBegun);
        Respite(self)
    }

    /// Notes that a put begins. Returns the unfinished put that the object had before.
    pub(crate) fn begin_put(
        &self,
        object: &Object,
        rank: WriteRank,
        value: Option<Value>,
    ) -> Option<Put> {
        let mut puts = self.puts.borrow_mut();
        match puts.get(object) {
            Some(newest) if newest.rank >= rank => Some(newest.clone()),
            Some(_) | None => puts.insert(object.clone(), Put { rank, value }),
        }
    }

    /// Notes that a quorum has acknowledged a put, and with it all older ones.
    pub(crate) fn end_put(&self, object: &Object, rank: WriteRank) {
        let mut puts = self.puts.borrow_mut();
        if puts.get(object).is_some_and(|newest| newest.rank <= rank) {
            puts.remove(object);
        }
    }

    /// One of the puts that no quorum has acknowledged, if there is one.
    pub(crate) fn unfinished_put(&self) -> Option<(Object, Put)> {
        let puts = self.puts.borrow();
        puts.first_key_value().map(|(object, put)| (object.clone(), put.clone()))
    }

    /// The number of objects with a put that no quorum has acknowledged.
    pub(crate) fn unfinished_puts(&self) -> usize {
        self.puts.borrow().len()
    }

    /// Keeps an append that no attempt waits for any more.
    pub(crate) fn keep_append(&self, pending: Pending) {
        self.unanswered.borrow_mut().push(pending);
    }

    /// Forgets the appends that were answered meanwhile. Don't call this while a task waits in
    /// [`settled`](Self::settled): the task would not be woken.
    pub(crate) fn prune(&self) {
        self.forget_answered(&mut Context::from_waker(Waker::noop()));
    }

    /// Whether all appends from [`keep_append`](Self::keep_append) are answered, as of the last
    /// [`prune`](Self::prune).
    pub(crate) fn is_settled(&self) -> bool {
        self.unanswered.borrow().is_empty()
    }

    /// Waits until all appends from [`keep_append`](Self::keep_append) are answered.
    pub(crate) async fn settled(&self) {
        std::future::poll_fn(|context| self.poll_unanswered(context)).await;
    }

    fn poll_unanswered(&self, context: &mut Context<'_>) -> Poll<()> {
        self.forget_answered(context);
        if self.is_settled() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Forgets the appends that are answered. Each remaining append wakes the task of `context` when its
    /// answer comes.
    fn forget_answered(&self, context: &mut Context<'_>) {
        let mut unanswered = self.unanswered.borrow_mut();
        unanswered.retain_mut(|pending| Pin::new(&mut pending.append).poll(context).is_pending());
    }
}

//! The top floor: the calls on one engine, and what each applied record of the log changes for them.

pub(crate) mod admission;
pub(crate) mod checking;
mod declines;
pub(crate) mod failing;
pub(crate) mod health;
pub mod history;
pub(crate) mod listing;
pub(crate) mod messages;
pub(crate) mod queues;
pub(crate) mod requests;
pub(crate) mod roots;
pub(crate) mod schedules;
pub(crate) mod seats;
mod session;
pub(crate) mod sleepers;
mod takeovers;
pub(crate) mod usage;
pub mod webhooks;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use halfmoon_host::metrics::Metrics;
use halfmoon_host::value::Value;
use halfmoon_protocol::intents::{Owner, Unfinished};
use halfmoon_protocol::payload::{self, Begun, Intent};
use halfmoon_protocol::root::{self, Request};
use halfmoon_wire::{Evict, FunctionName, InstanceId, NodeId, RecordRef, SeqNum, tag};

use crate::base::growth::Growth;
use crate::base::{Base, Fullness};
use crate::tables::scans::Scans;
use admission::{Admission, Kind, Next, Queued};
use declines::Declines;
use health::Health;
use history::Trails;
use messages::{Invoke, Wait};
use queues::Queues;
use roots::{EndedRoots, Origin, Refusals, RestTable, Root, Unsuccessful, Whereabouts};
use schedules::Overdue;
use seats::{Seat, Seats};
use session::{Joins, Wary};
use sleepers::Sleepers;
use takeovers::Takeovers;
use webhooks::Rates;

/// The usual value of [`Parts::move_after_ns`](crate::Parts::move_after_ns). Each move costs a replay, so it
/// is as rare as that of a resting root.
pub const MOVE_AFTER_NS: u64 = 600_000_000_000;

/// The calls on one engine.
pub(crate) struct Calls {
    pub(crate) base: Rc<Base>,
    scans: Rc<Scans>,
    /// Decides which roots may run.
    pub(crate) admission: Rc<RefCell<Admission>>,
    /// The latest refusals for want of room.
    pub(crate) refusals: RefCell<Refusals>,

    // The roots here.
    /// The roots that have begun here, and are attempted or rest.
    pub(crate) roots: RefCell<BTreeMap<InstanceId, Rc<Root>>>,
    /// The seats of the roots. A root gives up its seat while it is parked, or waits long for its next
    /// attempt.
    pub(crate) seats: Seats,
    /// The beds of the roots that have given up their seats.
    pub(crate) beds: Seats,
    /// The roots that are between attempts.
    rest_table: RestTable,
    /// Set while the cluster is paused.
    paused: RefCell<Option<Pause>>,
    /// The suspended roots of the cluster.
    pub(crate) sleepers: Sleepers,
    /// How many roots each version has had lately.
    usage: usage::Usage,
    /// What the roots in queues need besides.
    pub(crate) queues: Queues,
    /// The schedules whose planned time has passed without a run.
    pub(crate) overdue: Overdue,
    /// The latest roots that have ended, with their results.
    ended_roots: RefCell<EndedRoots>,
    /// The latest roots that failed or were cancelled, for lists.
    unsuccessful: RefCell<Unsuccessful>,
    /// The functions whose calls have lately ended badly.
    failing: RefCell<failing::Failing>,
    /// How many requests public webhooks have had here.
    webhook_rates: Rates,
    /// The functions that do not read ahead for a while.
    wary: Wary,
    /// The functions whose roots begin without a question for the end of the log.
    credits: roots::Credits,
    /// The parents that wait in their workers for children.
    joins: Joins,
    /// What the latest roots have done here.
    trails: RefCell<Trails>,

    // The end of this engine, and of others.
    /// An engine that goes on with roots of this one, once this engine is evicted.
    pub(crate) heir: Cell<Option<NodeId>>,
    pub(crate) health: Health,
    /// The roots that move because a program starts only on some engines.
    declines: Declines,
    /// What this engine has taken over from evicted engines.
    pub(crate) takeovers: RefCell<Takeovers>,
}

/// What an engine leaves alone while its cluster is paused.
#[derive(Default)]
struct Pause {
    /// The roots that it has inherited.
    inherited: Vec<InstanceId>,
    /// The position from which on the entrants of lines are known to be new.
    new_from: Option<SeqNum>,
}

impl Calls {
    pub(crate) fn new(base: Rc<Base>, scans: Rc<Scans>, awake_max: usize) -> Self {
        // An earlier incarnation may have counted, too.
        let Metrics {
            parked,
            suspended_waiting,
            suspended_retrying,
            suspended_parked,
            failed_unnoticed,
            ..
        } = &*base.metrics;
        for gauge in
            [parked, suspended_waiting, suspended_retrying, suspended_parked, failed_unnoticed]
        {
            gauge.store(0, Ordering::Relaxed);
        }

        let admission = Rc::new(RefCell::new(Admission::new(awake_max, Arc::clone(&base.memory))));
        Self {
            base,
            scans,
            roots: RefCell::default(),
            seats: Seats::new(&admission, Kind::Seat),
            beds: Seats::new(&admission, Kind::Bed),
            admission,
            refusals: RefCell::default(),
            rest_table: RestTable::default(),
            heir: Cell::new(None),
            health: Health::default(),
            declines: Declines::default(),
            takeovers: RefCell::default(),
            ended_roots: RefCell::default(),
            unsuccessful: RefCell::default(),
            failing: RefCell::default(),
            webhook_rates: Rates::default(),
            wary: Wary::default(),
            credits: roots::Credits::default(),
            joins: Joins::default(),
            trails: RefCell::default(),
            queues: Queues::default(),
            paused: RefCell::default(),
            sleepers: Sleepers::default(),
            usage: usage::Usage::default(),
            overdue: Overdue::default(),
        }
    }

    /// Pauses this engine: it wakes no root, follows no schedule, and leaves inherited roots alone. Call this
    /// before the first turn. Requests of clients are carried out as always, and are admitted to queues.
    pub(crate) fn pause(&self) {
        self.paused.borrow_mut().get_or_insert_default();
    }

    /// Ends the pause.
    pub(crate) fn end_pause(&self) {
        for root in self.paused.take().unwrap_or_default().inherited {
            self.take_up_inherited(root);
        }
        self.sleepers.changed.notify();
    }

    /// Whether the engine is paused.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused.borrow().is_some()
    }

    /// The time of the sequencer's clock, if this engine may wake roots and start scheduled ones now.
    pub(crate) fn time_to_wake_ns(&self) -> Option<u64> {
        self.time_for_admissions_ns().filter(|_| !self.is_paused())
    }

    /// The time of the sequencer's clock, if this engine may admit roots to queues now.
    pub(crate) fn time_for_admissions_ns(&self) -> Option<u64> {
        let takes_work = !self.base.is_draining() && !self.health.stands_aside();
        self.base.log.sequencer_time_ns().filter(|_| takes_work)
    }

    /// Whether a pause keeps the root that has entered its line at this position from being admitted.
    pub(crate) fn holds_back(&self, entered: SeqNum) -> bool {
        let is_old = |pause: &Pause| pause.new_from.is_none_or(|from| entered < from);
        self.paused.borrow().as_ref().is_some_and(is_old)
    }

    /// Whether functions run, here or on another engine.
    pub(crate) fn are_running(&self) -> bool {
        !self.is_quiet() || self.base.intents.borrow().len() > self.beds.taken()
    }

    /// Whether no function runs here: every root is parked, or waits for its next attempt. An engine that
    /// stops leaves such roots to other engines.
    pub(crate) fn is_quiet(&self) -> bool {
        self.roots.borrow().values().all(|root| root.is_resting())
    }

    /// Applies a record of the tag *intent*: roots begin, go on after a checkpoint, are suspended, or end.
    pub(crate) fn apply_intent(&self, record: RecordRef<'_>) {
        let origin = record.origin();
        let owner = Owner { engine: origin.engine, incarnation: origin.incarnation };
        let note_kept = |root| self.base.kept_filter.borrow_mut().note_kept(root);
        match payload::intent_and_kept(record.payload(), note_kept) {
            Ok(Intent::Inits(roots)) => {
                for begun in roots.into_iter().flatten() {
                    let mut intents = self.base.intents.borrow_mut();
                    intents.note_init(begun.root, owner, record.horizon(), record.seq());
                    drop(intents);
                    self.note_init(begun, owner, record);
                }
            }
            Ok(Intent::Checkpoint { root, began, ticket }) => {
                let (horizon, init) = (record.horizon(), record.seq());
                let unfinished = Unfinished::new(owner, horizon, began, init);
                self.base.intents.borrow_mut().note_checkpoint(root, unfinished);
                self.note_init(Begun { root, ticket }, owner, record);
            }
            Ok(end @ (Intent::Finish(root) | Intent::Suspend(root))) => {
                let mut admission = self.admission.borrow_mut();
                admission.lines.note_end_of_run(root);
                if let Intent::Finish(_) = end {
                    admission.budgets.note_end_of_run(root, None);
                }
                drop(admission);
                self.sleepers.note_end_of_run(root);
                self.joins.note_end_of_run(root);
                self.queues.take_paid(root);
                self.base.intents.borrow_mut().note_finish(root);
                let took_ns = self.takeovers.borrow_mut().ends(root, self.base.now_ns());
                self.update_takeover_metrics(took_ns);
                if let Some(root) = self.roots.borrow().get(&root) {
                    root.note_finish(self);
                }
            }
            Err(error) => {
                tracing::error!(seq = %record.seq(), %error, "an intent record does not parse");
            }
        }
    }

    /// Handles the Init of a root, which belongs to `owner` from here on.
    fn note_init(&self, Begun { root, ticket }: Begun, owner: Owner, record: RecordRef<'_>) {
        if let Some(ticket) = ticket {
            queues::note_awake(self, ticket.standing(root, record.seq()));
            if owner == self.base.me {
                queues::note_if_paced(self, root, ticket.line, record);
            }
            if let Some(pause) =
                self.paused.borrow_mut().as_mut().filter(|_| self.base.is_caught_up())
            {
                pause.new_from.get_or_insert(record.seq());
            }
        }

        let known = self.roots.borrow().get(&root).cloned();
        // What is remembered under this id is of an earlier call with the same key. But a root that has just
        // answered here may get its Init only now.
        if known.as_ref().is_none_or(|known| known.end().is_none()) {
            self.ended_roots.borrow_mut().forget_call_with_key(root);
            self.unsuccessful.borrow_mut().forget(root);
        }

        if let Some(known) = known {
            roots::note_init(&self.base, &known);
        } else if owner == self.base.me {
            let function = root::requested(root, record.payload()).map(|known| known.function);
            self.take_up_later(root, function.unwrap_or_else(FunctionName::unknown));
        }
    }

    /// Applies an Evict record. If this engine is an heir, it takes over roots of the evicted engine.
    pub(crate) fn apply_evict(&self, evict: Evict, seq: SeqNum) {
        let mut moved = self.base.intents.borrow_mut().note_evict(&evict);
        tracing::info!(
            engine = %evict.engine,
            incarnation = %evict.incarnation,
            heirs = ?evict.heirs.iter().map(|(heir, _)| heir.0).collect::<Vec<_>>(),
            roots = moved.len(),
            "an engine is evicted"
        );

        if (evict.engine, evict.incarnation) == (self.base.me.engine, self.base.me.incarnation) {
            self.heir.set(evict.heirs.first().map(|(heir, _)| *heir));
        }
        if evict.heirs.contains(&(self.base.me.engine, self.base.me.incarnation)) {
            moved.retain(|root| self.base.own_horizon(*root).is_some());
            let inherited = moved.len() as u64;
            self.base.metrics.roots_taken_over_total.fetch_add(inherited, Ordering::Relaxed);
            let now_ns = self.base.now_ns();
            let took_ns = self.takeovers.borrow_mut().begins(evict, seq, &moved, now_ns);
            self.update_takeover_metrics(took_ns);
            match &mut *self.paused.borrow_mut() {
                Some(pause) => pause.inherited.extend(moved),
                None => moved.into_iter().for_each(|root| self.take_up_inherited(root)),
            }
        }
    }

    /// Updates the metrics of takeovers. If a takeover is over now, `took_ns` is the time that it took.
    fn update_takeover_metrics(&self, took_ns: Option<u64>) {
        let unfinished = self.takeovers.borrow().unfinished();
        self.base.metrics.roots_taken_over_unfinished.store(unfinished, Ordering::Relaxed);
        if let Some(took_ns) = took_ns {
            self.base.metrics.taken_over(Duration::from_nanos(took_ns));
        }
    }

    fn take_up_inherited(&self, root: InstanceId) {
        let function = self.base.requested(root).map(|known| known.function);
        self.take_up_later(root, function.unwrap_or_else(FunctionName::unknown));
    }

    /// Queues a root that this engine is to run. No task here runs it yet.
    pub(crate) fn take_up_later(&self, root: InstanceId, function: FunctionName) {
        let must_load = roots::must_load(&self.base, root);
        self.admission.borrow_mut().queue(function, Queued { root, must_load });
    }

    /// Begins the queued roots. Those that find no seat stay queued, because a root under way takes a task
    /// for itself and one for each of its calls.
    pub(crate) fn take_up_roots(self: &Rc<Self>) {
        let functions = self.admission.borrow().with_queued();
        for function in functions {
            let next_queued = || self.admission.borrow().next_queued(&function);
            while let Some(next) = next_queued() {
                let is_begun = match next {
                    Next::Run(it) => self.take_up(it.root, self.seats.take_for(&function, it)),
                    Next::Suspend(it) => roots::suspend_queued(self, it, &function),
                };
                if !is_begun {
                    break;
                }
                self.admission.borrow_mut().unqueue(&function, next);
            }
        }
    }

    /// Starts a task for a queued root, if it still needs one. Returns false if there is no room for it.
    fn take_up(self: &Rc<Self>, id: InstanceId, seat: Seat) -> bool {
        let known = self.roots.borrow().get(&id).cloned();
        if let Some(root) = known {
            // A task may still run the root here, or will when its rest is over. When the task ends, it sees
            // that the root is this engine's, and goes on with it.
            if root.whereabouts.get() != Whereabouts::Queue {
                return true;
            }
            let is_started = roots::start_task(self, &root);
            if is_started {
                root.seat.replace(Some(seat));
            }
            return is_started;
        }

        // Without a horizon, the root has ended meanwhile, or belongs to another engine.
        let Some(horizon) = self.base.own_horizon(id) else { return true };
        let root = Root::new(id, Origin::Log, self.base.hold(horizon), self.base.now_ns());
        root.seat.replace(Some(seat));
        roots::begin(self, &root)
    }

    /// Starts a root in a namespace that logs nothing. No caller waits for it.
    pub(crate) fn start_unlogged(self: &Rc<Self>, id: InstanceId, request: Request<Value>) {
        let horizon = self.base.log.applied();
        let function = request.function.clone();
        let (origin, now_ns) = (Origin::Request(Box::new(request)), self.base.now_ns());
        let root = Root::new(id, origin, self.base.hold(horizon), now_ns);
        // The root is not refused, because no engine would start it later.
        root.seat.replace(Some(self.seats.take(&function)));
        if !roots::begin(self, &root) {
            tracing::warn!(root = %id, "an unlogged root is lost: too many tasks run here");
        }
    }

    /// Finds a seat for the root of a client's request, or says why there is none.
    pub(crate) fn find_seat(&self, request: &Invoke) -> Result<Seat, String> {
        let (id, function, input_bytes) = (request.id, &request.function, request.input.len());
        // The last places in the log are for roots that have begun, here or on another engine, so that these
        // can end.
        let has_begun = || self.base.log.tag_len(tag::step(id)) > 0;
        if self.base.log.has_shortage() && !has_begun() {
            self.check_room(request)?;
        }
        let is_full = self.base.fullness() == Fullness::Full && !has_begun();
        let mut admission = self.admission.borrow_mut();
        admission.admit(function, input_bytes, is_full.then(|| self.base.log.places()))?;
        if request.wait == Wait::Result && !admission.crowds.admit(function, self.base.now_ns()) {
            return Err(admission::Crowds::why_refused(function));
        }
        drop(admission);

        let mut seat = self.seats.take(function);
        seat.weigh(input_bytes);
        Ok(seat)
    }

    /// Says why the disks have no room for a new root, if they have none.
    fn check_room(&self, request: &Invoke) -> Result<(), String> {
        let registry = self.base.registry.borrow();
        let function = registry.function(&request.function, SeqNum::MAX);
        match request.wait {
            Wait::Accepted => self.base.check_room(Growth::New(request.input.len())),
            Wait::Result if function.is_none_or(|function| function.spec.read_only) => Ok(()),
            Wait::Result => self.base.check_room(Growth::Call),
        }
    }
}

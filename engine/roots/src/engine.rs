//! One engine: the state that its tasks share, and what each applied record of the log changes in it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use halfmoon_client::{Executor, Log, State};
use halfmoon_host::Host;
use halfmoon_host::ids::RandomSource;
use halfmoon_host::metrics::Metrics;
use halfmoon_host::value::Value;
use halfmoon_protocol::call::Status;
use halfmoon_protocol::intents::{Intents, Owner, Unfinished};
use halfmoon_protocol::payload::{self, Intent};
use halfmoon_protocol::reservations::Reservations;
use halfmoon_protocol::root::{self, Request, Requested};
use halfmoon_registry::{FunctionName, Registry};
use halfmoon_wire::version::LINEAGES;
use halfmoon_wire::{Evict, InstanceId, NodeId, RecordKind, RecordRef, SeqNum, tag};

use crate::command::Ended;
use crate::data::Data;
use crate::history::Trails;
use crate::horizons::{Horizon, Horizons};
use crate::roots::{
    self, EndedRoots, Origin, RestTable, Root, Streaks, Surplus, Unsuccessful, Whereabouts,
};
use crate::scans::Scans;
use crate::schedules::Overdue;
use crate::scratch::Scratch;
use crate::seats::{Seat, Seats};
use crate::secrets::{self, SecretsKey};
use crate::session::Wary;
use crate::sleepers::{self, Sleepers};
use crate::stores::{self, StoreParts, Stores};
use crate::switching::{self, Switches};
use crate::tail_lease::{self, TailLease};
use crate::takeovers::Takeovers;
use crate::trace::Spans;
use crate::webhooks::Rates;

/// The most roots that one engine may have under way. Each has a seat. When no seat is free, further requests
/// are refused.
const ROOTS_MAX: usize = 16 * 1024;
/// The log has a limited number of *places*: each record takes one for each of its tags. One in this many
/// places is kept for roots that have begun.
const LOG_RESERVE: u64 = 8;
/// The beds of an engine: for roots that are parked, or wait long for their next attempt. A function that has
/// its share of them gets no further requests. If it is alone, its share is 262,144.
const BEDS: usize = 384 * 1024;
/// A function may have this many beds, even if others have taken all. They may have inherited their roots.
pub(crate) const OWN_BEDS: usize = 256;
/// The usual value of [`Parts::awake_max`]. It is enough to keep all workers busy.
pub const AWAKE_MAX: usize = 1024;
/// How often an engine asks at the least whether an upgrade has ended, in ns.
const UPGRADE_CHECK_NS: u64 = 1_000_000_000;

/// One incarnation of an engine. All of its tasks run on one thread, the engine's.
pub struct Engine {
    // What the engine was given: see `Parts`.
    pub(crate) me: Owner,
    pub(crate) executor: Executor,
    pub(crate) log: Log,
    pub(crate) state: State,
    pub(crate) host: Rc<dyn Host>,
    pub(crate) scratch: Scratch,
    pub(crate) clock_ns: Box<dyn Fn() -> u64>,
    pub(crate) spans: Option<Arc<Spans>>,
    pub(crate) versions_kept: usize,
    pub(crate) awake_max: usize,
    pub(crate) secrets_key: Option<SecretsKey>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) random: Arc<RandomSource>,

    // What the applied log says.
    pub(crate) registry: RefCell<Registry>,
    pub(crate) secrets: secrets::Cache,
    /// What the status says of secrets that this engine cannot read, if there are any.
    pub(crate) secrets_problem: RefCell<Option<String>>,
    /// The deployments that the log still has. They wait here until the engine also knows those that were
    /// trimmed from the log. Until then, the registry is empty. After that, this is `None`.
    pub(crate) early_deployments: RefCell<Option<BTreeMap<SeqNum, Vec<u8>>>>,
    /// The position of the last deployment.
    pub(crate) last_deployment: Cell<SeqNum>,
    /// The unfinished roots of the cluster, and which engine has each.
    pub(crate) intents: RefCell<Intents>,
    /// Changes of how tables are logged.
    pub(crate) switches: Switches,
    /// The keys of the tables that are scanned.
    pub(crate) scans: Scans,
    /// The stores of external tables.
    pub(crate) stores: Stores,
    /// The requests from outside for the objects of tables.
    pub(crate) data: Data,
    /// The queues of the transactions that want to change the same objects.
    pub(crate) reservations: Rc<RefCell<Reservations>>,

    // How much of the log the engine knows, and from where on it needs the log.
    /// Whether the engine has applied the log up to the tail that the log had when the engine started.
    pub(crate) caught_up: Cell<bool>,
    /// Says whether the engine has recently applied the log up to its tail.
    pub(crate) lease: TailLease,
    /// The horizons of all roots here.
    horizons: Rc<Horizons>,
    /// The positions that the safe point must not pass because of deployments and conversions of tables.
    pub(crate) safe_point_holds: RefCell<Vec<SeqNum>>,

    // The roots here.
    /// The roots that have begun here, and are attempted or rest.
    pub(crate) roots: RefCell<BTreeMap<InstanceId, Rc<Root>>>,
    /// The seats of the roots. A root gives up its seat while it is parked, or waits long for its next
    /// attempt.
    pub(crate) seats: Seats,
    /// The beds of the roots that have given up their seats.
    pub(crate) beds: Seats,
    /// The roots that are between attempts.
    pub(crate) rest_table: RestTable,
    /// Roots that this engine has to run and that wait for a seat, by their function. They were inherited,
    /// or started by a step of this engine, or their rest is over.
    to_take_up: RefCell<BTreeMap<FunctionName, VecDeque<InstanceId>>>,
    /// How the queued roots are suspended if they are too many.
    pub(crate) surplus: Surplus,
    /// Set while the cluster is paused: the inherited roots, which are left alone until then.
    paused: RefCell<Option<Vec<InstanceId>>>,
    /// The suspended roots of the cluster.
    pub(crate) sleepers: Sleepers,
    /// The schedules whose planned time has passed without a run.
    pub(crate) overdue: Overdue,
    /// The latest roots that have ended, with their results.
    pub(crate) ended_roots: RefCell<EndedRoots>,
    /// The latest roots that failed or were cancelled, for lists.
    pub(crate) unsuccessful: RefCell<Unsuccessful>,
    /// The functions whose attempts fail here.
    pub(crate) streaks: RefCell<Streaks>,
    /// How many requests public webhooks have had here.
    pub(crate) webhook_rates: Rates,
    /// The functions that do not read ahead for a while.
    pub(crate) wary: Wary,
    /// What the latest roots have done here.
    pub(crate) trails: RefCell<Trails>,

    // The end of this engine, and of others.
    /// Whether the engine begins no more roots, because it is about to end.
    pub(crate) stopping: Cell<bool>,
    /// An engine that goes on with roots of this one, once this engine is evicted.
    pub(crate) heir: Cell<Option<NodeId>>,
    /// What this engine has taken over from evicted engines.
    pub(crate) takeovers: RefCell<Takeovers>,
}

/// What a new engine is given.
pub struct Parts {
    /// The engine's number, and its incarnation.
    pub me: Owner,
    /// Runs the engine's tasks.
    pub executor: Executor,
    /// The log.
    pub log: Log,
    /// The state store.
    pub state: State,
    /// Runs functions.
    pub host: Rc<dyn Host>,
    /// Memory for large values that are read before there is a worker.
    pub scratch: Scratch,
    /// Counters of the engine.
    pub metrics: Arc<Metrics>,
    /// Random numbers.
    pub random: Arc<RandomSource>,
    /// The machine's clock, in ns since 1970.
    pub clock_ns: Box<dyn Fn() -> u64>,
    /// Where spans go, if invocations are traced.
    pub spans: Option<Arc<Spans>>,
    /// How many earlier versions of each function this engine's deployments keep for a rollback.
    pub versions_kept: usize,
    /// No root of a function is woken while this many of its roots have seats, or wait for one. Usually
    /// [`AWAKE_MAX`].
    pub awake_max: usize,
    /// The key with which secrets are encrypted. Without one, no secret is set or read here.
    pub secrets_key: Option<SecretsKey>,
    /// What external tables need.
    pub stores: StoreParts,
}

impl Engine {
    /// Starts an engine. It takes requests once it has seen the end of the log.
    #[must_use]
    pub fn new(parts: Parts) -> Rc<Self> {
        let engine = Rc::new(Self {
            me: parts.me,
            executor: parts.executor,
            log: parts.log,
            state: parts.state,
            host: parts.host,
            scratch: parts.scratch,
            metrics: parts.metrics,
            random: parts.random,
            clock_ns: parts.clock_ns,
            spans: parts.spans,
            versions_kept: parts.versions_kept,
            awake_max: parts.awake_max,
            secrets_key: parts.secrets_key,
            registry: RefCell::default(),
            secrets: secrets::Cache::default(),
            secrets_problem: RefCell::default(),
            early_deployments: RefCell::new(Some(BTreeMap::new())),
            safe_point_holds: RefCell::default(),
            horizons: Rc::default(),
            intents: RefCell::default(),
            roots: RefCell::default(),
            seats: Seats::new(ROOTS_MAX),
            beds: Seats::new(BEDS),
            rest_table: RestTable::default(),
            last_deployment: Cell::new(SeqNum::ZERO),
            stopping: Cell::new(false),
            heir: Cell::new(None),
            takeovers: RefCell::default(),
            reservations: Rc::default(),
            caught_up: Cell::new(false),
            lease: TailLease::default(),
            switches: Switches::default(),
            ended_roots: RefCell::default(),
            unsuccessful: RefCell::default(),
            streaks: RefCell::default(),
            webhook_rates: Rates::default(),
            wary: Wary::default(),
            trails: RefCell::default(),
            to_take_up: RefCell::default(),
            surplus: Surplus::default(),
            paused: RefCell::default(),
            sleepers: Sleepers::default(),
            overdue: Overdue::default(),
            scans: Scans::default(),
            stores: Stores::new(parts.stores),
            data: Data::default(),
        });

        // An earlier incarnation may have counted, too.
        let Metrics {
            parked,
            suspended_waiting,
            suspended_retrying,
            suspended_parked,
            failed_unnoticed,
            ..
        } = &*engine.metrics;
        for gauge in
            [parked, suspended_waiting, suspended_retrying, suspended_parked, failed_unnoticed]
        {
            gauge.store(0, Ordering::Relaxed);
        }

        engine.follow_log();
        engine.start_tasks();
        engine
    }

    /// Starts the tasks that run for as long as the engine lives.
    fn start_tasks(self: &Rc<Self>) {
        self.executor.spawn_reserved(sleepers::serve(Rc::clone(self))).map(drop).ok();
        self.executor.spawn_reserved(tail_lease::run(Rc::clone(self))).map(drop).ok();
        self.executor.spawn_reserved(switching::run(Rc::clone(self))).map(drop).ok();
        self.executor.spawn_reserved(roots::serve_resting(Rc::clone(self))).map(drop).ok();
        self.executor.spawn_reserved(crate::schedules::serve(Rc::clone(self))).map(drop).ok();
        self.executor.spawn(crate::walls::raise_after_upgrade(Rc::clone(self))).map(drop).ok();
        self.executor.spawn_reserved(stores::run(Rc::clone(self))).map(drop).ok();
        self.executor.spawn(Rc::clone(self).wait_for_upgrade()).map(drop).ok();
    }

    /// Asks for the active lane version until it is the one with lineages. The first pauses are short,
    /// because a new cluster gets that version a moment after its start.
    async fn wait_for_upgrade(self: Rc<Self>) {
        let mut tries = 0;
        while !self.log.is_version_active(LINEAGES) {
            self.executor.sleep(self.backoff_ns(tries).min(UPGRADE_CHECK_NS)).await;
            tries = tries.saturating_add(1);
        }
    }

    /// Whether all nodes are known to speak the version [`LINEAGES`].
    pub(crate) fn has_lineages(&self) -> bool {
        self.log.lane_version() >= LINEAGES
    }

    /// Runs the engine's tasks.
    #[must_use]
    pub const fn executor(&self) -> &Executor {
        &self.executor
    }

    /// The log, as this engine sees it.
    #[must_use]
    pub const fn log(&self) -> &Log {
        &self.log
    }

    /// The state store.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// The engine's counters.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Whether the engine has applied the log up to the tail that the log had when the engine started.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.caught_up.get()
    }

    /// The tail lease, which says whether the engine has recently applied the log up to its tail.
    #[must_use]
    pub const fn lease(&self) -> &TailLease {
        &self.lease
    }

    /// An engine that goes on with roots of this one, once this engine is evicted.
    #[must_use]
    pub fn heir(&self) -> Option<NodeId> {
        self.heir.get()
    }

    /// Begins no more roots from now on. The roots that run already may finish.
    pub fn drain(&self) {
        self.stopping.set(true);
    }

    /// Whether the engine begins no more roots.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.stopping.get()
    }

    /// Pauses this engine: it wakes no root, follows no schedule, and leaves inherited roots alone. Call this
    /// before the first turn. Requests of clients are carried out as always.
    pub fn pause(&self) {
        self.paused.borrow_mut().get_or_insert_default();
    }

    /// Ends the pause.
    pub fn end_pause(&self) {
        for root in self.paused.take().unwrap_or_default() {
            self.take_up_inherited(root);
        }
        self.sleepers.changed.notify();
    }

    /// Whether the engine is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused.borrow().is_some()
    }

    /// The time of the sequencer's clock, if this engine may wake roots and start scheduled ones now.
    pub(crate) fn time_to_wake_ns(&self) -> Option<u64> {
        self.log.sequencer_time_ns().filter(|_| !self.is_draining() && !self.is_paused())
    }

    /// The number of roots here that have not ended.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.roots.borrow().len()
    }

    /// The number of unfinished roots in the log, whichever engine has them.
    #[must_use]
    pub fn unfinished_of_cluster(&self) -> usize {
        self.intents.borrow().len()
    }

    /// The number of roots here that are parked, or wait long for their next attempt.
    #[must_use]
    pub fn resting(&self) -> usize {
        self.beds.taken()
    }

    /// Whether no function runs here: every root is parked, or waits for its next attempt. An engine that
    /// stops leaves such roots to other engines.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.roots.borrow().values().all(|root| root.is_resting())
    }

    /// Prepares the engine's report to the sequencer. Call this in each turn, before the turn of the log's
    /// client (`halfmoon_client::Driver`).
    pub fn before_turn(&self) {
        self.log.set_least_horizon(self.least_horizon());
    }

    /// Takes up roots that newly applied records have given to this engine. Call this in each turn, after the
    /// turn of the log's client.
    pub fn after_turn(self: &Rc<Self>) {
        if self.is_caught_up() && !self.is_draining() {
            self.take_up_roots();
        }
    }

    /// Subscribes this engine to the records that the log applies. The engine has a reference to the log, so
    /// the log gets only a weak reference to the engine. Otherwise, neither would ever be dropped.
    fn follow_log(self: &Rc<Self>) {
        let weak = Rc::downgrade(self);
        self.log.on_apply(move |record| {
            if let Some(engine) = weak.upgrade() {
                engine.apply(record);
            }
        });
    }

    /// Notes what an applied record says. This comes before any task learns of the record.
    fn apply(&self, record: RecordRef<'_>) {
        match record.kind() {
            RecordKind::Evict => self.apply_evict(record),
            RecordKind::Data => {
                self.apply_to_reservations(record);
                self.scans.apply(record);
                let (registry, intent, loads) = (tag::registry(), tag::intent(), tag::loads());
                let waits = tag::waits();
                for pos in record.tags() {
                    if pos.tag() == registry {
                        self.apply_deploy(record);
                    } else if pos.tag() == intent {
                        self.apply_intent(record);
                    } else if pos.tag() == loads {
                        self.switches.note_loads(record, self.executor.now_ns());
                    } else if pos.tag() == waits {
                        self.sleepers.apply(self, record);
                    }
                }
            }
            RecordKind::Open | RecordKind::SafePoint => {}
        }
    }

    /// Applies a record of the tag *intent*: roots begin, go on after a checkpoint, are suspended, or end.
    fn apply_intent(&self, record: RecordRef<'_>) {
        let origin = record.origin();
        let owner = Owner { engine: origin.engine, incarnation: origin.incarnation };
        match payload::intent(record.payload()) {
            Ok(Intent::Inits(roots)) => {
                for root in roots {
                    let mut intents = self.intents.borrow_mut();
                    intents.note_init(root, owner, record.horizon(), record.seq());
                    drop(intents);
                    self.note_init(root, owner, record);
                }
            }
            Ok(Intent::Checkpoint { root, began }) => {
                let (horizon, init) = (record.horizon(), record.seq());
                let unfinished = Unfinished::new(owner, horizon, began, init);
                self.intents.borrow_mut().note_checkpoint(root, unfinished);
                self.note_init(root, owner, record);
            }
            Ok(end @ (Intent::Finish(root) | Intent::Suspend(root))) => {
                self.sleepers.note_end_of_run(root, matches!(end, Intent::Finish(_)));
                self.intents.borrow_mut().note_finish(root);
                let took_ns = self.takeovers.borrow_mut().ends(root, self.executor.now_ns());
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
    fn note_init(&self, root: InstanceId, owner: Owner, record: RecordRef<'_>) {
        let known = self.roots.borrow().get(&root).cloned();
        // What is remembered under this id is of an earlier call with the same key. But a root that has just
        // answered here may get its Init only now.
        if known.as_ref().is_none_or(|known| known.end().is_none()) {
            self.ended_roots.borrow_mut().forget_call_with_key(root);
            self.unsuccessful.borrow_mut().forget(root);
        }

        if let Some(known) = known {
            roots::note_init(self, &known);
        } else if owner == self.me {
            let function = root::requested(root, record.payload()).map(|known| known.function);
            self.take_up_later(root, FunctionName::or_unknown(function.as_deref()));
        }
    }

    /// Applies a record to the reservations. The claims and steps of other engines change which transaction
    /// comes next here.
    fn apply_to_reservations(&self, record: RecordRef<'_>) {
        // Claims are short-lived. Those that were made before this engine caught up have expired.
        if !self.caught_up.get() {
            return;
        }
        let now_ns = self.executor.now_ns();
        if let Err(error) = self.reservations.borrow_mut().apply(self.me.engine, record, now_ns) {
            tracing::error!(seq = %record.seq(), %error, "a claim does not parse");
        }
    }

    /// Applies an Evict record. If this engine is an heir, it takes over roots of the evicted engine.
    fn apply_evict(&self, record: RecordRef<'_>) {
        let evict = match Evict::parse(record.payload()) {
            Ok(evict) => evict,
            Err(error) => {
                tracing::error!(seq = %record.seq(), %error, "an evict record does not parse");
                return;
            }
        };

        self.switches.evicted(&evict);
        let mut moved = self.intents.borrow_mut().note_evict(&evict);
        tracing::info!(
            engine = %evict.engine,
            incarnation = %evict.incarnation,
            heirs = ?evict.heirs.iter().map(|(heir, _)| heir.0).collect::<Vec<_>>(),
            roots = moved.len(),
            "an engine is evicted"
        );

        if (evict.engine, evict.incarnation) == (self.me.engine, self.me.incarnation) {
            self.heir.set(evict.heirs.first().map(|(heir, _)| *heir));
        }
        if evict.heirs.contains(&(self.me.engine, self.me.incarnation)) {
            moved.retain(|root| self.own_horizon(*root).is_some());
            let inherited = moved.len() as u64;
            self.metrics.roots_taken_over_total.fetch_add(inherited, Ordering::Relaxed);
            let now_ns = self.executor.now_ns();
            let took_ns = self.takeovers.borrow_mut().begins(evict, record.seq(), &moved, now_ns);
            self.update_takeover_metrics(took_ns);
            match &mut *self.paused.borrow_mut() {
                Some(left_alone) => left_alone.extend(moved),
                None => moved.into_iter().for_each(|root| self.take_up_inherited(root)),
            }
        }

        // This must come before the engine reports that it has applied this record. After that report, the
        // sequencer ignores the safe point of the evicted engine. From then on, only the safe point of this
        // engine keeps what the inherited roots need.
        self.log.set_least_horizon(self.least_horizon());
    }

    /// Updates the metrics of takeovers. If a takeover is over now, `took_ns` is the time that it took.
    fn update_takeover_metrics(&self, took_ns: Option<u64>) {
        let unfinished = self.takeovers.borrow().unfinished();
        self.metrics.roots_taken_over_unfinished.store(unfinished, Ordering::Relaxed);
        if let Some(took_ns) = took_ns {
            self.metrics.taken_over(Duration::from_nanos(took_ns));
        }
    }

    fn take_up_inherited(&self, root: InstanceId) {
        let function = self.requested(root).map(|known| known.function);
        self.take_up_later(root, FunctionName::or_unknown(function.as_deref()));
    }

    /// Queues a root that this engine is to run. No task here runs it yet.
    pub(crate) fn take_up_later(&self, root: InstanceId, function: FunctionName) {
        self.to_take_up.borrow_mut().entry(function).or_default().push_back(root);
    }

    /// The number of a function's roots that wait for a seat.
    pub(crate) fn queued(&self, function: &FunctionName) -> usize {
        self.to_take_up.borrow().get(function).map_or(0, VecDeque::len)
    }

    /// Begins the queued roots. Those that find no seat stay queued, because a root under way takes a task
    /// for itself and one for each of its calls.
    fn take_up_roots(self: &Rc<Self>) {
        if self.to_take_up.borrow().is_empty() {
            return;
        }

        let functions: Vec<FunctionName> = self.to_take_up.borrow().keys().cloned().collect();
        for function in functions {
            while let Some(seat) = self.seats.find(&function) {
                let next =
                    self.to_take_up.borrow_mut().get_mut(&function).and_then(VecDeque::pop_front);
                let Some(id) = next else { break };
                if !self.take_up(id, seat) {
                    self.to_take_up.borrow_mut().entry(function).or_default().push_front(id);
                    return;
                }
            }
            if let Some(queue) = self.to_take_up.borrow_mut().get_mut(&function) {
                self.surplus.suspend(self, &function, queue);
            }
        }
        self.to_take_up.borrow_mut().retain(|_, waiting| !waiting.is_empty());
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
        let Some(horizon) = self.own_horizon(id) else { return true };
        let root = Root::new(id, Origin::Log, self.hold(horizon), self.executor.now_ns());
        root.seat.replace(Some(seat));
        roots::begin(self, &root)
    }

    /// The horizon of a root, if the root is unfinished and belongs to this engine.
    #[must_use]
    pub fn own_horizon(&self, id: InstanceId) -> Option<SeqNum> {
        let intents = self.intents.borrow();
        intents.find(id).filter(|root| root.owner == self.me).map(|root| root.horizon)
    }

    /// What an unfinished root was requested to run, as the log has it.
    pub(crate) fn requested(&self, id: InstanceId) -> Option<Requested> {
        let init = self.intents.borrow().find(id)?.init;
        self.log.with_cached(init, |record| root::requested(id, record.payload())).flatten()
    }

    /// Keeps the log from being trimmed from this position on, until the returned horizon is dropped.
    pub(crate) fn hold(&self, from: SeqNum) -> Horizon {
        self.horizons.hold(from)
    }

    /// The position from which on this engine needs the log. Its reports name this as its safe point. `None`
    /// if the engine has no unfinished root, and deploys nothing.
    #[must_use]
    pub fn least_horizon(&self) -> Option<SeqNum> {
        let intents = self.intents.borrow();
        // This covers the roots that the engine has not taken up yet.
        let of_intents = if intents.is_empty() { None } else { intents.least_horizon(self.me) };
        let of_holds = self.safe_point_holds.borrow().iter().copied().min();
        [self.horizons.least(), of_intents, of_holds].into_iter().flatten().min()
    }

    /// Starts a root in a namespace that logs nothing. No caller waits for it.
    pub(crate) fn start_unlogged(self: &Rc<Self>, id: InstanceId, request: Request<Value>) {
        let horizon = self.log.applied();
        let function = FunctionName::or_unknown(Some(&request.function));
        let (origin, now_ns) = (Origin::Request(Box::new(request)), self.executor.now_ns());
        let root = Root::new(id, origin, self.hold(horizon), now_ns);
        // The root is not refused, because no engine would start it later.
        root.seat.replace(Some(self.seats.take(&function)));
        if !roots::begin(self, &root) {
            tracing::warn!(root = %id, "an unlogged root is lost: too many tasks run here");
        }
    }

    /// The pause after this many failures in a row, in ns.
    pub(crate) fn backoff_ns(&self, failures: u32) -> u64 {
        roots::backoff_ns(failures, self.random.draw())
    }

    /// Finds a seat for another root of this function, or says why there is none.
    pub(crate) fn find_seat(
        &self,
        id: InstanceId,
        function: &FunctionName,
    ) -> Result<Seat, String> {
        let places = self.log.places();
        // The last places in the log are for roots that have begun, here or on another engine, so that these
        // can end.
        let has_begun = || self.log.tag_len(tag::step(id)) > 0;
        let max_for_new = places.max - places.max / LOG_RESERVE;
        if places.taken >= max_for_new && !has_begun() {
            return Err(format!(
                "the log is full: {} of {} places are taken; new invocations are refused",
                places.taken, places.max
            ));
        }

        let resting = self.beds.of(function);
        if resting >= OWN_BEDS && !self.beds.has_room_for(function) {
            let what = "resume or cancel them: `halfmoon invocations` lists them";
            return Err(format!(
                "{resting} invocations of {function} are parked here, or wait to be tried again; {what}"
            ));
        }

        self.seats.find(function).ok_or_else(|| {
            let (all, own) = (self.seats.taken(), self.seats.of(function));
            format!("{all} invocations are under way here, {own} of them of {function}")
        })
    }
}

/// How a root ended, in the form for clients.
pub(crate) fn client_end(status: Status, result: &Value) -> Ended {
    match status {
        Status::Returned => Ended::Returned(result.bytes()),
        Status::Failed | Status::Parked => {
            Ended::Failed(String::from_utf8_lossy(&result.bytes()).into_owned())
        }
        Status::Cancelled => Ended::Cancelled,
    }
}

//! The lowest floor: what all work on an engine needs. That is the log, the state store, what is deployed,
//! and the operations that the protocols ask for.

mod ages;
pub(crate) mod backoff;
pub(crate) mod blame;
pub(crate) mod busy_objects;
mod cache;
mod deployments;
mod ended;
pub(crate) mod flights;
mod fullness;
pub(crate) mod growth;
pub(crate) mod hold;
pub(crate) mod horizons;
pub(crate) mod journal;
pub(crate) mod kept_filter;
pub(crate) mod limits;
pub(crate) mod look;
pub(crate) mod meter;
mod not_done;
pub(crate) mod ops;
pub(crate) mod scratch;
pub mod secrets;
pub mod sources;
pub(crate) mod stopwatch;
pub mod stores;
pub(crate) mod tail_lease;
pub mod trace;
pub(crate) mod trail;
pub(crate) mod tree;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::{Executor, Log, State};
use halfmoon_host::Host;
use halfmoon_host::budget::Budget;
use halfmoon_host::ids::RandomSource;
use halfmoon_host::metrics::Metrics;
use halfmoon_protocol::following::PendingCommits;
use halfmoon_protocol::intents::{Intents, Owner};
use halfmoon_protocol::reservations::Reservations;
use halfmoon_protocol::root::{self, Requested};
use halfmoon_registry::Registry;
use halfmoon_wire::{InstanceId, RecordRef, SeqNum};

use ages::Ages;
use cache::Cache;
use deployments::Deployments;
pub use ended::Ended;
pub(crate) use ended::client_end;
pub(crate) use fullness::Fullness;
use horizons::{Horizon, Horizons};
use kept_filter::KeptFilter;
pub(crate) use look::Look;
use meter::Meter;
pub use not_done::NotDone;
use ops::EngineOps;
use scratch::Scratch;
use secrets::{Keyring, SecretsKey};
use stores::{StoreParts, Stores};
use tail_lease::TailLease;
use trace::Spans;

/// The longest pause between two tries of an append before which other records have come, in ns.
const CONFLICT_PAUSE_MAX_NS: u64 = 100_000_000;

/// What all tasks of an engine share.
pub(crate) struct Base {
    // What the engine was given: see `Parts`.
    pub(crate) me: Owner,
    pub(crate) executor: Executor,
    pub(crate) log: Log,
    pub(crate) state: State,
    pub(crate) host: Rc<dyn Host>,
    scratch: Scratch,
    pub(crate) clock_ns: Box<dyn Fn() -> u64>,
    /// See [`Parts::move_after_ns`].
    pub(crate) move_after_ns: u64,
    /// See [`Parts::piece_bytes`].
    pub(crate) piece_bytes: usize,
    /// See [`Parts::inline_max_bytes`].
    inline_max_bytes: usize,
    spans: Option<Arc<Spans>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) random: Arc<RandomSource>,

    // What the applied log says.
    pub(crate) registry: RefCell<Registry>,
    pub(crate) deployments: Deployments,
    /// The unfinished roots of the cluster, and which engine has each.
    pub(crate) intents: RefCell<Intents>,
    pub(crate) kept_filter: RefCell<KeptFilter>,
    /// The queues of the transactions that want to change the same objects.
    reservations: Rc<RefCell<Reservations>>,
    /// The commits that others may follow.
    pending: RefCell<PendingCommits>,
    /// The objects for which calls wait without a worker.
    pub(crate) busy_objects: busy_objects::BusyObjects,

    // How much of the log the engine knows, and from where on it needs the log.
    /// Whether the engine has applied the log up to the tail that the log had when the engine started.
    caught_up: Cell<bool>,
    /// Says whether the engine has recently applied the log up to its tail.
    pub(crate) lease: TailLease,
    /// Says how long suspended roots have slept.
    pub(crate) ages: RefCell<Ages>,
    horizons: Rc<Horizons>,
    /// For how long the engine itself has stood still so far, in ns.
    pub(crate) stood_still_ns: Cell<u64>,
    /// Whether the engine begins no more roots, because it is about to end.
    pub(crate) stopping: Cell<bool>,

    // What operations need besides.
    /// The values that were fetched from storage nodes.
    pub(crate) cache: Cache,
    /// See [`Parts::memory`].
    pub(crate) memory: Arc<Budget>,
    pub(crate) secrets: Keyring,
    /// The stores of external tables.
    pub(crate) stores: Stores,
    /// What functions do with tables.
    pub(crate) meter: Meter,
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
    /// The memory for values that were fetched from storage nodes, in bytes. Stored values may take as much
    /// again, and the filter of kept results a quarter of it.
    pub cache_bytes: usize,
    /// The bytes that calls may keep in memory. The gateway draws on them, too.
    pub memory: Arc<Budget>,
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
    /// [`AWAKE_MAX`](crate::AWAKE_MAX).
    pub awake_max: usize,
    /// A root whose side effects have held the log for this long, in ns, moves to its end even if the log has
    /// room. Usually [`MOVE_AFTER_NS`](crate::MOVE_AFTER_NS).
    pub move_after_ns: u64,
    /// Journals with more bytes than this are kept in pieces. Usually
    /// [`PIECE_BYTES`](halfmoon_wire::limits::PIECE_BYTES).
    pub piece_bytes: usize,
    /// Values with more bytes than this are not put into records. Usually
    /// [`INLINE_MAX_BYTES`](halfmoon_wire::limits::INLINE_MAX_BYTES). The simulator lowers it.
    pub inline_max_bytes: usize,
    /// The key with which secrets are encrypted. Without one, no secret is set or read here.
    pub secrets_key: Option<SecretsKey>,
    /// What external tables need.
    pub stores: StoreParts,
}

impl Base {
    pub(crate) fn new(parts: Parts) -> Self {
        Self {
            me: parts.me,
            executor: parts.executor,
            log: parts.log,
            state: parts.state,
            host: parts.host,
            scratch: parts.scratch,
            clock_ns: parts.clock_ns,
            move_after_ns: parts.move_after_ns,
            piece_bytes: parts.piece_bytes,
            inline_max_bytes: parts.inline_max_bytes,
            spans: parts.spans,
            metrics: parts.metrics,
            random: parts.random,

            registry: RefCell::default(),
            deployments: Deployments::new(parts.versions_kept),
            intents: RefCell::default(),
            kept_filter: KeptFilter::new(parts.cache_bytes / 4).into(),
            reservations: Rc::new(Reservations::new(parts.me.engine, parts.me.incarnation).into()),
            pending: RefCell::default(),
            busy_objects: busy_objects::BusyObjects::default(),
            caught_up: Cell::new(false),
            lease: TailLease::default(),
            ages: RefCell::default(),
            horizons: Rc::default(),
            stood_still_ns: Cell::new(0),
            stopping: Cell::new(false),
            cache: Cache::new(parts.cache_bytes),
            memory: parts.memory,
            secrets: Keyring::new(parts.secrets_key),
            stores: Stores::new(parts.stores),
            meter: Meter::default(),
        }
    }

    /// The time of the engine's own clock, which never goes back, in ns.
    pub(crate) fn now_ns(&self) -> u64 {
        self.executor.now_ns()
    }

    /// Whether the engine has applied the log up to the tail that the log had when the engine started.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.caught_up.get()
    }

    /// Whether the engine begins no more roots.
    pub(crate) fn is_draining(&self) -> bool {
        self.stopping.get()
    }

    /// Applies a record to the pending commits and to the reservations. Claims, and the steps of other
    /// engines, change which transaction comes next here.
    pub(crate) fn apply_to_transactions(&self, record: RecordRef<'_>) {
        let origin = record.origin();
        let is_own = (origin.engine, origin.incarnation) == (self.me.engine, self.me.incarnation);
        let tags = record.tags().map(|place| place.tag());
        self.pending.borrow_mut().apply(record.seq(), is_own.then_some(origin.local), tags);

        // Claims are short-lived. Those that were made before this engine caught up have expired.
        if !self.caught_up.get() {
            return;
        }
        let now_ns = self.executor.now_ns();
        if let Err(error) = self.reservations.borrow_mut().apply(record, now_ns) {
            tracing::error!(seq = %record.seq(), %error, "a claim does not parse");
        }
        let records = self.reservations.borrow_mut().take_records();
        records.iter().for_each(|record| ops::post_claim(self, record));
    }

    /// The horizon of a root, if the root is unfinished and belongs to this engine.
    pub(crate) fn own_horizon(&self, id: InstanceId) -> Option<SeqNum> {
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
    pub(crate) fn least_horizon(&self) -> Option<SeqNum> {
        let intents = self.intents.borrow();
        // This covers the roots that the engine has not taken up yet.
        let of_intents = if intents.is_empty() { None } else { intents.least_horizon(self.me) };
        [self.horizons.least(), of_intents].into_iter().flatten().min()
    }

    /// The pause after this many failures in a row, in ns.
    pub(crate) fn backoff_ns(&self, failures: u32) -> u64 {
        backoff::backoff_ns(failures, self.random.draw())
    }

    /// Makes an append whose condition fails if another record comes first. `append` returns `None` then, and
    /// is called again after a pause, up to `tries_max` times in all. After that, the result is `None`, too.
    pub(crate) async fn append_until_first<T, E>(
        &self,
        tries_max: u32,
        mut append: impl AsyncFnMut() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        for tries in 0..tries_max {
            if tries > 0 {
                self.executor.sleep(self.backoff_ns(tries).min(CONFLICT_PAUSE_MAX_NS)).await;
            }
            if let Some(appended) = append().await? {
                return Ok(Some(appended));
            }
        }
        Ok(None)
    }

    /// The log and the state store, for work that belongs to no root.
    pub(crate) fn ops(self: &Rc<Self>) -> EngineOps {
        EngineOps::new(Rc::clone(self), Rc::default())
    }

    /// How full the log is.
    pub(crate) fn fullness(&self) -> Fullness {
        Fullness::of(self.log.places())
    }
}

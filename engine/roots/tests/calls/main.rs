//! Tests of an engine's roots and workers, in virtual time. Each test controls a sequencer and three storage
//! nodes.
//!
//! Workers are threads that run real functions over real channels. A thread cannot be killed, so a killed
//! worker only loses its channel, and its thread goes on.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_in_result,
    clippy::unwrap_used,
    reason = "tests, whose workers are threads"
)]

mod acts;
mod backlogs;
mod batches;
mod cancelled;
mod causes;
mod checked_writes;
mod contention;
mod corrections;
mod costs;
mod declines;
mod differences;
mod effects;
mod equivalence;
mod failing;
mod flights;
mod flushes;
mod fresh_reads;
mod greedy;
mod histories;
mod inherited;
mod inputs;
mod kept;
mod keys;
mod kinds;
mod large_values;
mod launches;
mod lineages;
mod long_journals;
mod many;
mod named_effects;
mod neighbours;
mod outages;
mod overload;
mod providers;
mod queues;
mod refusals;
mod releases;
mod replays;
mod rounds;
mod sagas;
mod scans;
mod seeds;
mod starts;
mod state_buffers;
mod status;
mod stops;
mod suspended;
mod tables;
mod tail_lease;
mod transactions;
mod trimmed;
mod trimmed_roots;
mod undos;
mod webhooks;
mod wide;
mod workers;

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use halfmoon::App;
use halfmoon_channel::{Doorbell, EngineSide};
use halfmoon_client::AppendRequest;
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_host::Host;
use halfmoon_host::budget::Budget;
use halfmoon_host::ids::RandomSource;
use halfmoon_host::metrics::Metrics;
use halfmoon_protocol::intents::Owner;
use halfmoon_registry::manifest::{Manifest, Protocol, Version};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_registry::{Consent, LeftBehind};
use halfmoon_roots::command::{
    Cancelled, Choice, Command, Consistency, DeployBinary, Deployed, Ended, Filter, Invoke,
    Invoked, Listing, NotDone, Resumed, RootStatus, Wait,
};
use halfmoon_roots::stores::{StoreParts, memory};
use halfmoon_roots::{Engine, Parts, Scratch, carry_out};
use halfmoon_transport::{ExposeError, Memory, RegionId};
use halfmoon_wire::broken;
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::{
    Condition, FunctionName, Incarnation, InstanceId, NodeId, RunId, SeqNum, Tag, tag,
};
use halfmoon_workers::binaries::Binaries;
use halfmoon_workers::pool::{PoolConfig, WorkerId};
use halfmoon_workers::spawner::{Event, Label, Spawner};
use halfmoon_workers::workers::{Expose, Workers};
use tokio::sync::oneshot;

/// The most rounds that a test waits for something. After that, the test fails.
const ROUNDS_MAX: usize = 200_000;
/// The most roots of one function that are woken at once. It is small, so that few roots make a backlog.
const AWAKE_MAX: usize = 16;
/// The binary of all workers. Only its hash matters, because the workers are threads of the test.
const BINARY: &[u8] = b"what every worker of a test runs";

/// An engine on the thread of its test, without a gateway and without processes.
struct TestEngine {
    /// The other nodes, the log, and the time.
    world: World,
    inner: Rc<Engine>,
    workers: Rc<Workers>,
    /// The memory for calls.
    budget: Arc<Budget>,
    app: App,
    control: Rc<WorkerControl>,
    arenas: Arenas,
    /// The engine's data directory.
    directory: tempfile::TempDir,
}

/// Starts workers as threads of this process.
struct ThreadWorkers {
    app: App,
    binaries: Binaries,
    control: Rc<WorkerControl>,
    event_sender: Sender<Event>,
    events: Receiver<Event>,
    /// Workers that were killed, so that each kill is reported once.
    killed: RefCell<BTreeSet<WorkerId>>,
}

/// How the workers of a test behave.
#[derive(Default)]
struct WorkerControl {
    /// The own time that a worker needs to start. If it gets less, it sends nothing.
    start_takes: Cell<Duration>,
    /// Whether each invocation seems to have started a process that goes on.
    have_descendants: Cell<bool>,
    /// Whether workers take no views, like those of the engine for tests.
    lack_views: Cell<bool>,
    /// The versions that have other code than the engine's app.
    apps: RefCell<BTreeMap<Version, App>>,
    /// The versions whose workers end before they say hello.
    failing: RefCell<BTreeSet<Version>>,
    /// If set, all workers after so many end before they say hello.
    living_max: Cell<Option<usize>>,
    /// The versions whose workers have an SDK that engines decline.
    outdated: RefCell<BTreeSet<Version>>,
    /// The workers that were started.
    started: RefCell<Vec<WorkerId>>,
    /// A worker that the kernel kills now, with its memory in MiB.
    killed_for_memory: Cell<Option<(WorkerId, u64)>>,
}

/// A gate at which functions wait until the test opens it.
#[derive(Clone, Default)]
struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    is_open: bool,
    /// The number of functions that have come to the gate so far.
    arrived: usize,
}

impl Gate {
    /// A gate that is open from the start. It only counts the functions that come.
    fn new_open() -> Self {
        let gate = Self::default();
        gate.open();
        gate
    }

    /// Waits in a function until the gate is open.
    fn pass(&self) {
        let (state, changed) = &*self.0;
        let mut state = state.lock().unwrap();
        state.arrived += 1;
        while !state.is_open {
            state = changed.wait(state).unwrap();
        }
    }

    fn open(&self) {
        let (state, changed) = &*self.0;
        state.lock().unwrap().is_open = true;
        changed.notify_all();
    }

    fn arrived(&self) -> usize {
        let (state, _) = &*self.0;
        state.lock().unwrap().arrived
    }
}

impl Spawner for ThreadWorkers {
    fn spawn(
        &self,
        id: WorkerId,
        version: Version,
        channel: &EngineSide,
        _label: Label,
        within: Duration,
    ) {
        let events = self.event_sender.clone();
        let app = self.control.apps.borrow().get(&version).unwrap_or(&self.app).clone();
        let Some(program) = self.binaries.find(version) else {
            return events.send(Event::NoBinary(id)).unwrap();
        };
        events.send(Event::Started { id, pid: 1 }).unwrap();
        self.control.started.borrow_mut().push(id);
        let is_too_many = self
            .control
            .living_max
            .get()
            .is_some_and(|max| self.control.started.borrow().len() > max);
        if is_too_many || self.control.failing.borrow().contains(&version) {
            return events.send(Event::Exited { id, how: "exit status: 127".to_owned() }).unwrap();
        }
        let within = program.start_within(within);
        if within <= self.control.start_takes.get() {
            return events.send(Event::StartIsOver { id, within }).unwrap();
        }
        let mut inheritance = channel.inheritance();
        if self.control.outdated.borrow().contains(&version) {
            let worker =
                halfmoon_channel::WorkerSide::inherit_in_process(&inheritance, "rust 0.8.0");
            return worker.unwrap().name_no_version();
        }
        if self.control.lack_views.get() {
            inheritance.fds.truncate(2);
        }
        std::thread::spawn(broken::inherited(move || {
            halfmoon::testing::serve_inherited(&app, &inheritance);
            events.send(Event::Exited { id, how: "gone".to_owned() }).ok();
        }));
    }

    fn look_for_descendants(&self, id: WorkerId, _oldest: Duration, _youngest: Duration) {
        if self.control.have_descendants.get() {
            self.event_sender.send(Event::HasDescendant(id)).unwrap();
        }
    }

    fn kill(&self, id: WorkerId) {
        if self.killed.borrow_mut().insert(id) {
            self.event_sender.send(Event::Exited { id, how: "gone".to_owned() }).unwrap();
        }
    }

    fn store(&self, version: Version, binary: Vec<u8>) {
        let outcome = self.binaries.store(version, &binary);
        self.event_sender.send(Event::Stored { version, outcome }).unwrap();
    }

    fn check_disk(&self) {
        self.event_sender.send(Event::DiskChecked(self.binaries.check_disk())).unwrap();
    }

    fn keep(&self, mut binaries: BTreeSet<Version>) {
        // This binary is here from the start, so that it need not be fetched.
        binaries.insert(Version::of(BINARY));
        self.binaries.keep(&binaries).unwrap();
    }

    fn poll(&self) -> Option<Event> {
        let killed = self.control.killed_for_memory.take();
        killed
            .map(|(id, mib)| Event::KilledForMemory { id, mib })
            .or_else(|| self.events.try_recv().ok())
    }

    fn restricts_files(&self) -> bool {
        false
    }
}

/// The memory that each worker shares with the engine.
type Arenas = RefCell<Vec<Arc<dyn Memory>>>;

/// Exposes the memory of workers to the storage nodes of the test, and adds it to `arenas`.
struct ExposeAndNote<'a> {
    world: &'a mut World,
    arenas: &'a Arenas,
}

impl Expose for ExposeAndNote<'_> {
    fn expose(&mut self, memory: Arc<dyn Memory>) -> Result<RegionId, ExposeError> {
        self.arenas.borrow_mut().push(Arc::clone(&memory));
        self.world.driver.expose(memory)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.world.driver.withdraw(region);
    }
}

/// The settings of a test's engine.
struct Setup {
    app: App,
    protocol: Option<Protocol>,
    pool: PoolConfig,
    versions_kept: usize,
}

impl From<App> for Setup {
    fn from(app: App) -> Self {
        Self { app, protocol: None, pool: PoolConfig::for_cores(2), versions_kept: 0 }
    }
}

impl TestEngine {
    /// An engine that has seen the end of the log, and has the functions of an app.
    fn new(setup: impl Into<Setup>) -> Self {
        Self::deployed_in(World::new(), setup)
    }

    /// The same in a given cluster.
    fn deployed_in(world: World, setup: impl Into<Setup>) -> Self {
        let setup = setup.into();
        let protocol = setup.protocol;
        let mut engine = Self::set_up(world, setup, (ENGINE, INCARNATION));
        engine.catch_up();
        let manifest = engine.app.manifest();
        engine.deploy(&manifest, protocol, BINARY);
        engine
    }

    /// Waits until the engine has seen the end of the log.
    fn catch_up(&mut self) {
        self.until("the end of the log", |engine| engine.inner.is_caught_up());
    }

    fn deploy(&mut self, manifest: &str, protocol: Option<Protocol>, binary: &[u8]) {
        self.deploy_with(manifest, protocol, binary, false).unwrap();
    }

    fn deploy_with(
        &mut self,
        manifest: &str,
        protocol: Option<Protocol>,
        binary: &[u8],
        prune: bool,
    ) -> Deployed {
        let manifest = Manifest::parse(manifest.as_bytes())
            .map_err(|why| NotDone::Refused(why.to_string()))?;
        let deployed = self.begin_deploy(manifest, protocol, binary, prune);
        self.answer(deployed)
    }

    fn begin_deploy(
        &mut self,
        manifest: Manifest,
        protocol: Option<Protocol>,
        binary: &[u8],
        prune: bool,
    ) -> oneshot::Receiver<Deployed> {
        let (reply, deployed) = oneshot::channel();
        let deploy = DeployBinary {
            consent: Consent::to_all(if prune { LeftBehind::Removed } else { LeftBehind::Kept }),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            protocol,
            reach: None,
            manifest,
            version: Version::of(binary),
            binary: binary.into(),
        };
        self.carry_out(Command::Deploy(Box::new(deploy), reply));
        deployed
    }

    /// An engine that has seen nothing of the log yet.
    fn in_world(world: World, app: App, pool: PoolConfig, me: (NodeId, Incarnation)) -> Self {
        Self::set_up(world, Setup { pool, ..app.into() }, me)
    }

    fn set_up(
        mut world: World,
        Setup { app, pool, versions_kept, .. }: Setup,
        (engine, incarnation): (NodeId, Incarnation),
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let binaries = Binaries::open(directory.path()).unwrap();
        binaries.store(Version::of(BINARY), BINARY).unwrap();

        let control = Rc::<WorkerControl>::default();
        let (event_sender, events) = channel();
        let threads = ThreadWorkers {
            app: app.clone(),
            binaries,
            control: Rc::clone(&control),
            event_sender,
            events,
            killed: RefCell::default(),
        };

        let memory = Scratch::memory();
        let region = world.driver.expose(memory.clone()).unwrap();
        let (metrics, doorbell) = (Arc::new(Metrics::default()), Doorbell::new().unwrap());
        let workers = Workers::new(pool, Box::new(threads), doorbell, Arc::clone(&metrics));
        let budget = Budget::new(512 << 20);
        let inner = Engine::new(Parts {
            me: Owner { engine, incarnation },
            executor: world.driver.executor(),
            log: world.driver.log(),
            state: world.driver.state(),
            host: Rc::clone(&workers) as Rc<dyn Host>,
            scratch: Scratch::new(memory, region),
            cache_bytes: 1 << 20,
            memory: Arc::clone(&budget),
            metrics,
            random: Arc::new(RandomSource::seeded([7; 32])),
            // The clock orders the writes of unlogged tables.
            clock_ns: Box::new(|| {
                static TICKS: AtomicU64 = AtomicU64::new(0);
                TICKS.fetch_add(1, Ordering::Relaxed)
            }),
            spans: None,
            versions_kept,
            awake_max: AWAKE_MAX,
            move_after_ns: halfmoon_roots::MOVE_AFTER_NS,
            piece_bytes: halfmoon_wire::limits::PIECE_BYTES,
            inline_max_bytes: halfmoon_wire::limits::INLINE_MAX_BYTES,
            secrets_key: "07".repeat(32).parse().ok(),
            stores: StoreParts {
                store: Rc::new(memory::Memory::default()),
                cluster: 1,
                tend_every_ns: 1,
            },
        });
        let arenas = Arenas::default();
        Self { world, inner, workers, budget, app, control, arenas, directory }
    }

    /// Ends this engine without a message to the others. Another one takes its place in the same cluster.
    fn replaced_by(self, me: (NodeId, Incarnation)) -> Self {
        let Self { mut world, inner, workers, app, directory, control, .. } = self;
        inner.executor().clear();
        drop((inner, workers, directory));
        world.replace_engine(me);
        let mut engine = Self::in_world(world, app, PoolConfig::for_cores(2), me);
        engine.control.apps.swap(&control.apps);
        engine.catch_up();
        engine
    }

    /// Runs one turn of the engine, and lets the other nodes answer.
    fn round(&mut self) {
        let Self { world, inner, workers, arenas, .. } = self;
        workers.handle_reports(Duration::from_nanos(world.now_ns));
        world.round();
        inner.after_turn();
        for version in workers.carry_out(&mut ExposeAndNote { world, arenas }) {
            let fetch = Rc::clone(workers).fetch(inner.state().clone(), world.now_ns, version);
            inner.executor().spawn(fetch).unwrap();
        }
        workers.flush();
    }

    fn rounds(&mut self, count: usize) {
        (0..count).for_each(|_| self.round());
    }

    /// Runs rounds until `condition` is true. `what` describes what the test waits for.
    fn until(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if condition(self) {
                return;
            }
            self.round();
        }
        panic!("timed out while waiting for {what}");
    }

    /// Waits until this many functions have come to the gate.
    fn until_at_gate(&mut self, gate: &Gate, count: usize) {
        self.until("a function at the gate", |_| gate.arrived() == count);
    }

    /// Makes the storage nodes hold all requests back, until [`TestEngine::unmute_storage`].
    fn mute_storage(&mut self) {
        (0..3).for_each(|node| self.world.node(node).mute = true);
    }

    fn unmute_storage(&mut self) {
        (0..3).for_each(|node| self.world.node(node).mute = false);
    }

    /// Lets the storage nodes flush the log up to this position only, until [`TestEngine::commit_all`]. The
    /// sequencer still orders records after it, but they are not committed.
    fn commit_up_to(&mut self, position: u64) {
        (0..3).for_each(|node| self.world.node(node).flushed = Some(position));
    }

    fn commit_all(&mut self) {
        (0..3).for_each(|node| self.world.node(node).flushed = None);
    }

    /// The position of the last record, committed or not.
    fn end_of_log(&self) -> u64 {
        self.world.log.borrow().records.len() as u64
    }

    fn carry_out(&mut self, command: Command) {
        carry_out(&self.inner, command, &mut |_| {});
    }

    /// Waits for an answer.
    fn answer<T>(&mut self, mut receiver: oneshot::Receiver<T>) -> T {
        let mut answer = None;
        self.until("an answer", |_| {
            answer = receiver.try_recv().ok();
            answer.is_some()
        });
        answer.unwrap()
    }

    /// Calls a function, and waits for the answer.
    fn call(&mut self, invoke: Invoke) -> Invoked {
        let answer = self.invoke(invoke);
        self.answer(answer)
    }

    /// Calls a function. The receiver gets the answer.
    fn invoke(&mut self, invoke: Invoke) -> oneshot::Receiver<Invoked> {
        let (reply, answer) = oneshot::channel();
        self.carry_out(Command::Invoke(Box::new(invoke), reply));
        answer
    }

    /// Asks for a root to be cancelled, and waits until the log has the request. The receiver gets the root's
    /// end.
    fn cancel(&mut self, id: InstanceId) -> Option<oneshot::Receiver<Invoked>> {
        let (reply, cancelled) = oneshot::channel();
        self.carry_out(Command::Cancel(id, reply));
        let Cancelled::Asked(end) = self.answer(cancelled) else {
            panic!("the root is not cancellable")
        };
        end
    }

    /// Puts a request to cancel a root into the log, as another engine does. This engine may not know the
    /// root yet.
    fn cancel_unseen(&mut self, id: InstanceId) {
        let entry = Entry {
            instance: id,
            run: RunId(0),
            init: None,
            argument_hash: None,
            body: Body::Cancel,
        };
        self.append_at(tag::cancel(id), 0, &entry);
    }

    /// Appends a record with a tag, if that has `length` records.
    fn append_at(&mut self, tag: Tag, length: u64, entry: &Entry) {
        let append = self.inner.log().append(&AppendRequest {
            horizon: SeqNum::MAX,
            conditions: &[Condition::Length { tag, length }],
            tags: &[tag],
            payload: &entry.encode(),
        });

        let (sender, is_appended) = oneshot::channel();
        let task = async move { sender.send(append.await.is_ok()).unwrap() };
        self.inner.executor().spawn(task).map(drop).unwrap();
        assert!(self.answer(is_appended));
    }

    fn resume(&mut self, id: InstanceId) {
        self.resume_with(id, None);
    }

    fn resume_with(&mut self, id: InstanceId, choice: Option<Choice>) {
        let (reply, resumed) = oneshot::channel();
        self.carry_out(Command::Resume(id, choice, reply));
        let resumed = self.answer(resumed);
        assert_matches!(resumed, Resumed::Yes | Resumed::Uncompared);
    }

    fn list(&mut self, filter: Filter) -> Listing {
        let (reply, answer) = oneshot::channel();
        self.carry_out(Command::List(Box::new(filter), reply));
        self.answer(answer)
    }

    /// The value of the metric that `count` selects.
    fn counted(&self, count: impl Fn(&Metrics) -> &AtomicU64) -> u64 {
        count(self.inner.metrics()).load(Ordering::Relaxed)
    }

    /// The reason why a running root has not ended.
    fn trouble(&mut self, id: InstanceId) -> Option<String> {
        let status = self.status(id);
        let RootStatus::Running { trouble, .. } = status else { panic!("{status:?}") };
        trouble.map(Into::into)
    }

    fn status(&mut self, id: InstanceId) -> RootStatus {
        let (reply, answer) = oneshot::channel();
        self.carry_out(Command::Status(id, reply));
        self.answer(answer)
    }
}

/// A client's request with an idempotency key.
fn keyed(function: &str, key: &str, input: &[u8]) -> Invoke {
    let function = FunctionName::parse(function, DEFAULT_NAMESPACE).unwrap();
    let id = halfmoon_protocol::ids::root(&function.to_string(), key.as_bytes());
    Invoke {
        webhook: None,
        id,
        keyed: true,
        is_retry: false,
        within_ns: None,
        known_ids: Vec::new(),
        function,
        input: input.to_vec(),
        consistency: Consistency::Sequential,
        cursor: SeqNum::ZERO,
        wait: Wait::Result,
        caller: Default::default(),
        start_at_ns: None,
        provenance: Default::default(),
    }
}

/// A client's request without a key.
fn unkeyed(function: &str, input: &[u8]) -> Invoke {
    Invoke { keyed: false, ..keyed(function, "drawn", input) }
}

fn assert_cancelled(outcome: &Invoked) {
    assert_matches!(outcome, Invoked::Ended { ended: Ended::Cancelled, .. });
}

fn assert_parked(outcome: &Invoked) {
    assert_matches!(outcome, Invoked::Parked { .. });
}

/// The result, if the function has returned one.
fn returned(outcome: &Invoked) -> Option<&[u8]> {
    let Invoked::Ended { ended: Ended::Returned(result), .. } = outcome else { return None };
    Some(result)
}

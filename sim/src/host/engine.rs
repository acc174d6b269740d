//! A simulated engine: the client of the log and of the state store, and the workload that uses this client.

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::rc::Rc;

use halfmoon_client::{Addresses, Directory, Driver, Executor, Log, Options, State, look_up};
use halfmoon_meta::{cluster, nodes};
use halfmoon_roots::{Engine, MachineTrouble, Scratch};
use halfmoon_wire::{Incarnation, NodeId, Role as WireRole, SeqNum};

use super::{CLUSTER, Env, Identity, Machine, TurnResult, listen_at};
use crate::check::log::History;
use crate::disk::Crash;
use crate::net::{Host, SimTransport};
use crate::plan::{Collect, Plan};
use crate::random::{Concern, Random};
use crate::time::{Clock, MICRO, MILLI, SECOND, WallClock};

/// Duration of a look-up in the metadata store, in ns.
const LOOK_UP_NS: RangeInclusive<u64> = 100 * MICRO..=3 * MILLI;

/// The longest time between two turns, in ns.
const SLEEP_MAX_NS: u64 = SECOND;

const ONE_LOG: &str = "the log that an engine has applied is never replaced by another";

/// The workload of a run: what its engines do. All engines share one such object.
pub(crate) trait Work {
    /// Starts the tasks of a new process of an engine. From then on, the history gets each record that the
    /// process applies. Returns the engine that runs functions, if this work has functions.
    fn begin(self: Rc<Self>, process: &EngineProcess, scratch: Scratch) -> Option<Rc<Engine>>;

    /// Tells the clients to begin nothing new, and to finish what they have begun.
    fn stop(&self);

    /// The number of clients and roots that have not ended.
    fn running(&self) -> usize;

    /// The number of calls that have no reply, or have not ended in the log.
    fn unfinished(&self) -> usize {
        0
    }

    /// Describes to a person what has not ended.
    fn describe(&self) -> String {
        format!("{} clients still wait", self.running())
    }

    /// Begins to check what is stored at the end of a run, through this process of an engine.
    fn verify(self: Rc<Self>, process: &EngineProcess);

    /// Whether that check is complete.
    fn is_verified(&self) -> bool;

    /// The log, as all engines have seen it.
    fn history(&self) -> Rc<RefCell<History>>;

    /// The highest time in the log, in ns since 1970, if this work depends on it.
    fn time_ns(&self) -> u64 {
        0
    }

    /// The number of roots that have a reply.
    fn instances(&self) -> u64 {
        0
    }

    /// How often roots were suspended at waits, and how often after failed attempts.
    fn suspensions(&self) -> (u64, u64) {
        (0, 0)
    }

    /// The number of idempotency keys that were used again after their results were no longer kept.
    fn reused_keys(&self) -> u64 {
        0
    }

    /// The number of operations on the state store that belong to no function.
    fn operations(&self) -> u64 {
        0
    }
}

/// What the tasks of an engine's process use. Clones are handles to the same process.
#[derive(Clone)]
pub(crate) struct EngineProcess {
    /// The number of the engine, from 0.
    pub(crate) number: usize,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) executor: Executor,
    pub(crate) log: Log,
    pub(crate) state: State,
    pub(crate) wall_clock: WallClock,
    pub(crate) trouble: Rc<Cell<Option<EngineTrouble>>>,
}

/// What is wrong with the machine of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EngineTrouble {
    /// No further binary can be stored. The engine's checks show that.
    ReadOnly,
    /// No worker starts. Only an attempt shows that.
    NoProcesses,
    /// The programs start only on other engines. On every second engine, only those of callees do not start.
    NoLibrary,
    /// It is the kernel that kills workers.
    NoMemory,
}

impl EngineTrouble {
    /// Whether the engine must not stand aside for it.
    pub(crate) const fn is_of_programs(self) -> bool {
        matches!(self, Self::NoLibrary | Self::NoMemory)
    }

    /// The error that the engine gets.
    pub(crate) const fn error(self) -> &'static str {
        match self {
            Self::ReadOnly => "Read-only file system",
            Self::NoProcesses => "Resource temporarily unavailable",
            Self::NoLibrary => "cannot start the program: no library",
            Self::NoMemory => "lacks memory",
        }
    }
}

/// An engine that is up.
struct Running {
    process: EngineProcess,
    driver: Driver<SimTransport, SimDirectory>,
    /// Runs functions, if the engines of this simulated cluster have any.
    functions: Option<Rc<Engine>>,
}

/// The machine of an engine.
pub(crate) struct EngineHost {
    env: Env,
    machine: usize,
    number: usize,
    node: NodeId,
    host: Host,
    clock: Clock,
    wall_clock: WallClock,
    collect: Collect,
    look_up_every_ns: u64,
    work: Rc<dyn Work>,
    /// The last incarnation, which the engine has noted on its disk.
    incarnation: Incarnation,
    running: Option<Running>,
    /// An earlier process that still runs, and when it finds the later one in the metadata store.
    twin: Option<(Running, u64)>,
    trouble: Rc<Cell<Option<EngineTrouble>>>,
    /// What an incarnation that was evicted hands down to the next one.
    known_trouble: MachineTrouble,
}

impl EngineHost {
    pub(crate) fn new(
        env: Env,
        identity: Identity,
        number: usize,
        plan: &Plan,
        work: Rc<dyn Work>,
    ) -> Self {
        let Identity { machine, node, host, clock, wall_clock } = identity;
        Self {
            env,
            machine,
            number,
            node,
            host,
            clock,
            wall_clock,
            collect: plan.collect,
            look_up_every_ns: plan.marks().look_up_ns,
            work,
            incarnation: Incarnation(0),
            running: None,
            twin: None,
            trouble: Rc::default(),
            known_trouble: MachineTrouble::default(),
        }
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn trouble(&self) -> Option<EngineTrouble> {
        self.trouble.get()
    }

    pub(crate) fn set_trouble(&self, trouble: Option<EngineTrouble>) {
        self.trouble.set(trouble);
    }

    /// Whether the engine runs functions, and says that it is ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.functions().is_some_and(Engine::is_ready)
    }

    /// The problems in the engine's status.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.functions().map(|it| halfmoon_roots::describe(it).problems).unwrap_or_default()
    }

    fn functions(&self) -> Option<&Engine> {
        self.running.as_ref()?.functions.as_deref()
    }

    /// Starts a second process. The first one ends when it is evicted, and at `noticed_at` at the latest.
    pub(crate) fn start_twin(&mut self, noticed_at: u64) {
        if self.running.is_some()
            && self.twin.is_none()
            && let Some(later) = self.begin()
        {
            self.twin = self.running.replace(later).map(|earlier| (earlier, noticed_at));
        }
    }

    /// The position up to which the engine has applied the log. `None`: the engine is down.
    pub(crate) fn applied(&self) -> Option<SeqNum> {
        self.running.as_ref().map(|running| running.process.log.applied())
    }

    /// Begins to check what is stored at the end of a run, if the engine is up.
    pub(crate) fn verify(&self) {
        if let Some(running) = &self.running {
            Rc::clone(&self.work).verify(&running.process);
        }
    }

    /// Starts a process. Returns `None` if that has failed.
    fn begin(&mut self) -> Option<Running> {
        let env = &self.env;
        cluster::read(&env.meta).ok()?;
        let incarnation =
            nodes::next_incarnation_after(&env.meta, self.node, self.incarnation).ok()?;
        self.incarnation = incarnation;
        let mut options = Options::new(CLUSTER, WireRole::Engine, self.node, incarnation);
        options.seed ^= env.seed;
        options.look_up_every_ns = self.look_up_every_ns;
        options.limits.trimmed_entries = self.collect.trimmed_entries;
        let directory = SimDirectory::new(env.clone(), self.machine, incarnation);
        let transport = env.transport(self.machine, self.host);
        let now_ns = self.clock.local_time(env.now());
        let mut driver = Driver::new(transport, directory, &options, now_ns);
        driver.forward_at(&listen_at(self.host)).ok()?;
        let memory = Scratch::memory();
        let region = driver.expose(memory.clone()).ok()?;
        let process = EngineProcess {
            number: self.number,
            node: self.node,
            incarnation,
            executor: driver.executor(),
            log: driver.log(),
            state: driver.state(),
            wall_clock: self.wall_clock.clone(),
            trouble: Rc::clone(&self.trouble),
        };

        let functions = Rc::clone(&self.work).begin(&process, Scratch::new(memory, region));
        if let Some(engine) = &functions {
            engine.inherit_trouble(std::mem::take(&mut self.known_trouble));
        }
        Some(Running { process, driver, functions })
    }

    /// Runs one turn of a process. Returns the time of the next one. `None`: the process ends.
    fn turn_of(&self, Running { process, driver, functions }: &mut Running) -> Option<u64> {
        let now = self.env.now();
        let pace = driver.turn(self.clock.local_time(now));
        if let Some(engine) = functions {
            engine.after_turn();
        }

        if process.log.is_broken() {
            self.env.judge.report(now, ONE_LOG, format_args!("engine {}", process.node));
        }

        // An engine that was evicted, or that lags behind a trimmed log, has to start again.
        if process.log.is_evicted() || process.log.is_behind() {
            return None;
        }

        if pace.busy || process.executor.has_ready() {
            return Some(now);
        }

        let latest = now + SLEEP_MAX_NS;
        let wake_at = pace.wake_at_ns.map_or(latest, |at| self.clock.true_time(at));
        Some(wake_at.clamp(now + 1, latest))
    }
}

impl Machine for EngineHost {
    fn host(&self) -> Host {
        self.host
    }

    fn is_up(&self) -> bool {
        self.running.is_some()
    }

    fn start(&mut self) -> bool {
        // The earlier process ends before the new one begins.
        self.running = None;
        self.running = self.begin();
        self.running.is_some()
    }

    fn turn(&mut self) -> TurnResult {
        let mut next_at = u64::MAX;
        if let Some((mut earlier, noticed_at)) = self.twin.take()
            && self.env.now() < noticed_at
            && let Some(at) = self.turn_of(&mut earlier)
        {
            (next_at, self.twin) = (at.min(noticed_at), Some((earlier, noticed_at)));
        }

        let Some(mut running) = self.running.take() else { return TurnResult::Died };
        let Some(at) = self.turn_of(&mut running) else {
            self.twin = None;
            self.known_trouble =
                running.functions.map(|it| it.machine_trouble()).unwrap_or_default();
            return TurnResult::Died;
        };
        self.running = Some(running);
        TurnResult::SleepUntil(at.min(next_at))
    }

    fn crash(&mut self, _: Crash) {
        (self.running, self.twin) = (None, None);
    }
}

/// Looks up the addresses of nodes in the metadata store for an engine. Each look-up takes a short time.
pub(crate) struct SimDirectory {
    env: Env,
    machine: usize,
    random: Random,
    /// The time at which the current look-up is answered. `None`: no look-up is under way.
    answer_at: Option<u64>,
}

impl SimDirectory {
    fn new(env: Env, machine: usize, incarnation: Incarnation) -> Self {
        let salt = ((machine as u64) << 32) + incarnation.0;
        let random = Random::new(env.seed, Concern::Meta, salt);
        Self { env, machine, random, answer_at: None }
    }
}

impl Directory for SimDirectory {
    fn ask(&mut self) {
        if self.answer_at.is_none() {
            let at = self.env.now() + self.random.within(LOOK_UP_NS);
            self.env.shared.wake(at, self.machine);
            self.answer_at = Some(at);
        }
    }

    fn poll(&mut self) -> Option<Addresses> {
        self.answer_at.take_if(|at| *at <= self.env.shared.now())?;
        look_up(&self.env.meta).ok()
    }
}

//! Clients that call functions. They send their engine the commands that its gateway would send, and judge
//! the answers.

mod features;
mod feeds;
mod greed;
mod lagging;
mod outside;
mod patient;
mod repairs;
mod stores;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use halfmoon_host::ids::RandomSource;
use halfmoon_protocol::intents::Owner;
use halfmoon_roots::command::{
    Command, Consistency, DeployBinary, Deployed, Ended, Filter, Invoke, Invoked, NotDone, Retry,
    RootStatus, State, Wait,
};
use halfmoon_roots::secrets::Change;
use halfmoon_roots::stores::StoreParts;
use halfmoon_roots::{AWAKE_MAX, Engine, MOVE_AFTER_NS, Parts, Scratch, carry_out};
use halfmoon_wire::limits::{INLINE_MAX_BYTES, PIECE_BYTES, SHORT_MAX_BYTES};
use halfmoon_wire::transition::LoggingPolicy;
use halfmoon_wire::{InstanceId, SeqNum};
use tokio::sync::oneshot;

use super::caller::MostTries;
use super::counters::{Look, Way};
use super::offers::Board;
use super::programs::{self, BANK, OWN_TABLES, Program};
use super::sagas::Provider;
use super::store::{Connections, Database};
use super::workers::Workers;
use crate::check::Judge;
use crate::check::external::ExternalLedger;
use crate::check::feeds::FeedLedger;
use crate::check::functions::{Ledger, Task, decode};
use crate::check::log::History;
use crate::check::schedule::BEAT;
use crate::host::CLUSTER;
use crate::host::engine::{EngineProcess, EngineTrouble, Work};
use crate::plan::{Clocks, Feature, Plan, Scenario};
use crate::random::{Concern, Random};
use crate::shared::Shared;
use crate::time::{MILLI, SECOND};

/// The chance, in millionths, that a client asks for a root that another client has asked for.
const ASKED_TWICE_CHANCE: u64 = 200_000;
/// The chance, in millionths, that a client does not wait for a root's result, but asks for it later.
const ONLY_STARTED_CHANCE: u64 = 150_000;
/// The chance, in millionths, that a client sends an audit or a peek without a key, too, before it asks for
/// one.
const WITHOUT_KEY_CHANCE: u64 = 500_000;
/// The chance, in millionths, that a root uses a counter without a transaction.
const PLAIN_CHANCE: u64 = 300_000;
/// The chance, in millionths, that a client switches the protocol of a table before its next root.
const SWITCHED_CHANCE: u64 = 150_000;
/// The chance, in millionths, that a client does not wait for long.
const IMPATIENT_CHANCE: u64 = 100_000;

/// The chance, in millionths, that an engine wakes only one root of a function at a time.
const CROWDED_CHANCE: u64 = 400_000;

/// The chance, in millionths, that accounts and counters are in an external table.
const BANK_STORED_CHANCE: u64 = 250_000;

/// How long a client waits for an answer, in ns.
const TIMEOUT_NS: u64 = 10 * SECOND;
/// How long an impatient client waits at most, in ns.
const SHORT_TIMEOUT_MAX_NS: u64 = 10 * MILLI;
/// The first pause before a client asks again, in ns. Each later pause is twice as long.
const PAUSE_MIN_NS: u64 = MILLI;
/// The longest pause before a client asks again, in ns.
const PAUSE_MAX_NS: u64 = 50 * MILLI;

/// A transaction must commit within this many tries, whatever fails meanwhile. If reservations work, no
/// transaction needs half as many tries.
const TRIES_MAX: u32 = 12;

/// The number of workflows whose objects are read at the end.
const CHECKED_WORKFLOWS: usize = 8;

/// A read at the end is tried this many times, because the client may be impatient, or a worker may die.
const READ_TRIES_MAX: usize = 4;

/// The tables whose protocols clients switch, by their full names.
const SWITCHED_TABLES: [&str; 2] = ["default/own-0", "default/own-1"];
/// What clients ask for when they switch a table.
const POLICIES: [LoggingPolicy; 5] = [
    LoggingPolicy::Read,
    LoggingPolicy::Write,
    LoggingPolicy::Declared,
    LoggingPolicy::Auto,
    LoggingPolicy::Space,
];

/// A violation names at most this many roots of an engine.
const SHOWN_MAX: usize = 4;

/// The number of the client that deploys the programs. The clients that check what is stored at the end have
/// the numbers just below it. A client's number seeds its random numbers, so no two clients of an engine have
/// the same number.
const DEPLOYER: usize = u16::MAX as usize;

/// The number of each engine's clients that ask for roots which are suspended. One more resolves promises.
const PATIENT_CLIENTS: usize = 2;

// The rules that clients check.
const COMMITS: &str = "every transaction commits after a few tries";
const NO_FAULT: &str = "every root returns a result, and every answer fits its request";
const KNOWN: &str = "a root that was accepted is known";
const OWN_TROUBLE: &str = "the trouble of an engine is no failure of a function";
const SWITCHES: &str = "a table that is not transactional can be switched";
const TIMED: &str = "the stages of a call fit into the time for which its client has waited";
const DEPLOYED: &str = "a valid deployment is accepted";

/// The clients of all engines, and what they know together.
pub(crate) struct FunctionWork {
    seed: u64,
    shared: Rc<Shared>,
    judge: Judge,
    history: Rc<RefCell<History>>,
    ledger: RefCell<Ledger>,
    plan: Plan,
    database: Rc<Database>,
    /// Whether accounts and counters are in an external table.
    is_bank_stored: bool,
    /// The programs that clients ask for, by the ids of their roots.
    programs: RefCell<BTreeMap<InstanceId, Program>>,
    /// Roots that were accepted, or started by other roots. Clients ask for their results by their ids.
    accepted: RefCell<BTreeSet<InstanceId>>,
    /// The runs of orders and puts that were cancelled, or whose promises were resolved.
    nudged: RefCell<BTreeSet<(InstanceId, usize)>>,
    left_outside: RefCell<outside::Left>,
    feeds: RefCell<FeedLedger>,
    readers: RefCell<feeds::Readers>,
    /// The last process of each engine, by the number of the engine.
    engines: RefCell<BTreeMap<usize, Weak<Engine>>>,
    /// Whether an engine has deployed all programs.
    is_deployed: Cell<bool>,
    /// Whether clients begin nothing new.
    is_stopped: Cell<bool>,
    /// Each client that has to end has a clone of this.
    clients: Rc<()>,
    most_tries: MostTries,
    /// A client closes the [gate](super::caller::Gate) by a clone of this.
    gate: Rc<()>,
    provider: Rc<Provider>,
    board: Rc<Board>,
    /// How many times an engine has begun to check what is stored at the end.
    checks: Cell<usize>,
    is_verified: Cell<bool>,
}

/// A client of one engine. It ends with the engine.
struct Client {
    work: Rc<FunctionWork>,
    engine: Rc<Engine>,
    random: Random,
    /// How far the client has seen the log.
    cursor: SeqNum,
    /// `None` for a client that never ends.
    counted: Option<Rc<()>>,
}

impl FunctionWork {
    pub(crate) fn new(seed: u64, shared: Rc<Shared>, judge: Judge, plan: Plan) -> Rc<Self> {
        let history = History::of_functions(shared.clone(), judge.clone());
        let keep_ns = plan.collect.keep_results_ns;
        let ledger = Ledger::new(shared.clone(), judge.clone(), keep_ns, BANK);
        let is_bank_stored = Random::new(seed, Concern::Store, 1).chance(BANK_STORED_CHANCE);
        let external = ExternalLedger::new(programs::exported_tables(is_bank_stored));
        let with_feeds =
            if plan.features.contains(&Feature::Feeds) { &feeds::TABLES[..] } else { &[] };
        let feeds = FeedLedger::new(with_feeds, plan.clocks == Clocks::Right);

        Rc::new(Self {
            seed,
            database: Database::new(seed, shared.clone(), judge.clone(), external),
            is_bank_stored,
            shared,
            judge,
            history: Rc::new(RefCell::new(history)),
            ledger: RefCell::new(ledger),
            plan,
            programs: RefCell::default(),
            accepted: RefCell::default(),
            nudged: RefCell::default(),
            left_outside: RefCell::default(),
            feeds: RefCell::new(feeds),
            readers: RefCell::default(),
            engines: RefCell::default(),
            is_deployed: Cell::new(false),
            is_stopped: Cell::new(false),
            clients: Rc::new(()),
            most_tries: MostTries::default(),
            gate: Rc::new(()),
            provider: Rc::default(),
            board: Rc::default(),
            checks: Cell::new(0),
            is_verified: Cell::new(false),
        })
    }

    /// Draws a root that competes with all other roots for the same few objects.
    fn draw_contended(random: &mut Random) -> (Program, Task) {
        match random.below(20) {
            0..13 => (Program::Increment { counter: 0 }, Task::Increment { counter: 0 }),
            13 => {
                let counter = u8::from(random.chance(500_000));
                (Program::Settle { counter }, Task::Increment { counter })
            }
            14 => (Program::IncrementSlowly { counter: 0 }, Task::Increment { counter: 0 }),
            15 => (Program::Audit, Task::Audit),
            _ => {
                let (from, to) = [(0, 1), (1, 0)][random.index(2)];
                (Program::Transfer { from, to, amount: 1 }, Task::Transfer { from, to, amount: 1 })
            }
        }
    }

    /// Draws a root of any kind.
    fn draw_any(random: &mut Random) -> (Program, Task) {
        let counter =
            |random: &mut Random| u8::try_from(random.index(BANK.counters.into())).unwrap_or(0);
        let account =
            |random: &mut Random| u8::try_from(random.index(BANK.accounts.into())).unwrap_or(0);

        match random.below(11) {
            0..4 => {
                let from = account(random);
                let to = (from + 1 + account(random) % (BANK.accounts - 1)) % BANK.accounts;
                let amount = 1 + u8::try_from(random.below(20)).unwrap_or(0);
                let program = Program::Transfer { from, to, amount };
                (program, Task::Transfer { from, to, amount: amount.into() })
            }
            4 => (Program::Audit, Task::Audit),
            5..7 => {
                let counter = counter(random);
                (Program::Increment { counter }, Task::Increment { counter })
            }
            7 => {
                let counter = counter(random);
                (Program::Delegate { counter }, Task::Delegate { counter })
            }
            _ => {
                let (first, second) = (counter(random), counter(random));
                let table = u8::try_from(random.below(OWN_TABLES.into())).unwrap_or(0);
                (Program::Workflow { first, second, table }, Task::Workflow { first, second })
            }
        }
    }

    /// Draws a root that uses a counter without a transaction.
    fn draw_plain(&self, random: &mut Random) -> (Program, Task) {
        let counters = if self.plan.scenario == Scenario::Contention { 1 } else { BANK.counters };
        let counter = u8::try_from(random.index(counters.into())).unwrap_or(0);
        if random.chance(600_000) {
            // Half of them take the first way.
            let way = *Way::ALL.get(random.index(2 * Way::ALL.len())).unwrap_or(&Way::Plainly);
            return (Program::Count { counter, way }, Task::Increment { counter });
        }
        // Mostly, the function needs no question for the end of the log. So engines begin it without one.
        let look = *Look::ALL.get(random.index(4 * Look::ALL.len())).unwrap_or(&Look::AndCopy);
        (Program::Peek { counter, look }, self.ledger.borrow().peek(counter))
    }

    /// Makes a root that no client has asked for before.
    fn new_root(&self, random: &mut Random, is_patient: bool) -> InstanceId {
        let (program, task) = if is_patient {
            patient::draw_patient(random)
        } else if random.chance(PLAIN_CHANCE) {
            self.draw_plain(random)
        } else if self.plan.scenario == Scenario::Contention {
            Self::draw_contended(random)
        } else {
            Self::draw_any(random)
        };

        let mut programs = self.programs.borrow_mut();
        let id = InstanceId((programs.len() as u128 + 1) << 64 | u128::from(random.draw()));
        programs.insert(id, program);
        self.ledger.borrow_mut().add_root(id, task);

        id
    }

    /// The root that a client asks for next: one without a reply, a new one, or sometimes one that has ended.
    /// `None`: nothing is left.
    fn next_root(&self, random: &mut Random, is_patient: bool) -> Option<InstanceId> {
        let mut waiting: Vec<_> = self.ledger.borrow().waiting().collect();
        if self.is_stopped.get() {
            return random.pick(&waiting).copied();
        }
        let is_for_client = |id: &InstanceId| self.ledger.borrow().is_patient(*id) == is_patient;
        waiting.retain(is_for_client);

        if random.chance(self.plan.asked_later_chance) {
            // An audit without a key cannot be asked for again.
            let (programs, accepted) = (self.programs.borrow(), self.accepted.borrow());
            let has_key = |id: &InstanceId| programs.contains_key(id) || accepted.contains(id);
            let ended: Vec<_> =
                self.ledger.borrow().ended().filter(has_key).filter(is_for_client).collect();
            if let Some(root) = random.pick(&ended) {
                return Some(*root);
            }
        }

        let asks_twice = random.chance(ASKED_TWICE_CHANCE);
        match random.pick(&waiting) {
            Some(root) if asks_twice => Some(*root),
            Some(_) | None => Some(self.new_root(random, is_patient)),
        }
    }

    fn report(&self, rule: &'static str, what: String) {
        self.judge.report(self.shared.now(), rule, what);
    }

    /// All engines that run, in the order of their numbers.
    fn running_engines(&self) -> Vec<Rc<Engine>> {
        self.engines.borrow().values().filter_map(Weak::upgrade).collect()
    }

    /// Makes a client for this process of an engine. No two clients of the process have the same `number`.
    fn client(
        self: &Rc<Self>,
        process: &EngineProcess,
        engine: &Rc<Engine>,
        number: usize,
    ) -> Client {
        let salt = ((process.number as u64) << 48 | (number as u64) << 32) + process.incarnation.0;
        let random = Random::new(self.seed, Concern::Workload, salt);
        let (work, engine, counted) =
            (Rc::clone(self), Rc::clone(engine), Some(Rc::clone(&self.clients)));
        Client { work, engine, random, cursor: SeqNum::ZERO, counted }
    }

    /// What a process of an engine needs for external tables.
    fn stores(&self, process: &EngineProcess) -> StoreParts {
        let (database, executor) = (Rc::clone(&self.database), process.executor.clone());
        let store = Rc::new(Connections { database, executor });
        StoreParts {
            store,
            cluster: CLUSTER,
            tend_every_ns: self.plan.collect.fold_ns.max(10 * MILLI),
        }
    }

    /// The number of clients that have yet to end.
    fn clients(&self) -> usize {
        Rc::strong_count(&self.clients) - 1
    }

    /// Judges how a root has ended, as a client was told.
    fn judge_ended(&self, root: InstanceId, ended: &Ended, cursor: SeqNum) {
        let Ended::Returned(result) = ended else {
            return self.report(NO_FAULT, format!("{root} ended with {ended:?}"));
        };
        let started = self.ledger.borrow_mut().judge_reply(root, &decode(result), cursor);
        if let Some(started) = started {
            self.accepted.borrow_mut().insert(started);
        }
    }
}

impl Client {
    /// Asks for one root after another.
    async fn run(mut self, is_patient: bool) {
        while let Some(root) = self.work.next_root(&mut self.random, is_patient) {
            let think_ns = self.random.skewed(0..=self.work.plan.think_ns);
            self.engine.executor().sleep(think_ns).await;

            if self.random.chance(SWITCHED_CHANCE) && !self.work.is_stopped.get() {
                self.switch_table().await;
            }

            let program = self.work.programs.borrow().get(&root).copied();
            if let Some(program @ (Program::Audit | Program::Peek { .. })) = program
                && self.random.chance(WITHOUT_KEY_CHANCE)
            {
                self.send_without_key(program).await;
            }
            self.finish_root(root, program).await;
        }
    }

    /// Asks the engine to switch a table to another protocol.
    async fn switch_table(&mut self) {
        let table = SWITCHED_TABLES[self.random.index(SWITCHED_TABLES.len())];
        let policy = POLICIES[self.random.index(POLICIES.len())];
        let set = self.ask(|reply| Command::SetTable(table.to_owned(), policy, reply)).await;
        if let Some(Err(NotDone::Refused(why))) = set {
            self.work.report(SWITCHES, format!("{table}: {why}"));
        }
    }

    /// Asks for a root until its end is known. `program` is missing if another root has started this one.
    async fn finish_root(&mut self, root: InstanceId, program: Option<Program>) {
        let mut pause_ns = PAUSE_MIN_NS;
        loop {
            let is_accepted = self.work.accepted.borrow().contains(&root);
            let has_ended = match program {
                Some(program) if !is_accepted => self.invoke(root, program).await,
                Some(_) | None => self.status(root).await,
            };

            if has_ended {
                return;
            }

            let most_tries = self.work.most_tries.get();
            if most_tries > TRIES_MAX {
                self.work.report(COMMITS, format!("a transaction has needed {most_tries} tries"));
            }

            let pause = self.random.within(pause_ns / 2..=pause_ns);
            self.engine.executor().sleep(self.work.plan.stretch(pause)).await;
            pause_ns = (pause_ns * 2).min(PAUSE_MAX_NS);
        }
    }

    /// Sends a command, and waits for the answer. Returns `None` if there is no answer in time.
    async fn ask<T>(&mut self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let is_impatient = self.random.chance(IMPATIENT_CHANCE);
        let timeout_ns =
            if is_impatient { self.random.within(1..=SHORT_TIMEOUT_MAX_NS) } else { TIMEOUT_NS };

        let (reply, answer) = oneshot::channel();
        carry_out(&self.engine, command(reply), &mut |_| {});
        let until_ns = self.engine.executor().now_ns() + timeout_ns;
        self.engine.executor().timeout_at(until_ns, answer).await.ok()?.ok()
    }

    /// The request for a root. Draws how much of the log the root has to see.
    fn request(&mut self, id: InstanceId, program: Program) -> Invoke {
        let sees_all = self.random.chance(800_000) || matches!(program, Program::Peek { .. });
        let sees_own = self.random.chance(500_000);
        Invoke {
            webhook: None,
            id,
            keyed: true,
            is_retry: false,
            within_ns: None,
            known_ids: Vec::new(),
            function: program.function(),
            input: program.input(),
            consistency: if sees_all { Consistency::Linearizable } else { Consistency::Sequential },
            cursor: if sees_own { self.cursor } else { SeqNum::ZERO },
            wait: Wait::Result,
            caller: Default::default(),
            start_at_ns: None,
            provenance: Default::default(),
        }
    }

    /// Sends a request under its key. Returns whether the root has ended.
    async fn invoke(&mut self, root: InstanceId, program: Program) -> bool {
        let wait =
            if self.random.chance(ONLY_STARTED_CHANCE) { Wait::Accepted } else { Wait::Result };
        let invoke = Invoke { wait, ..self.request(root, program) };
        let (applied, began_ns) = (self.engine.log().applied(), self.engine.executor().now_ns());
        let mut outcome = self.ask(|reply| Command::Invoke(Box::new(invoke), reply)).await;
        let waited_us = (self.engine.executor().now_ns() - began_ns) / 1000;
        if let Some(Invoked::Ended { stages: Some(stages), .. }) = &outcome
            && (stages.sum_us() > stages.total_us || u64::from(stages.total_us) > waited_us)
        {
            self.work.report(TIMED, format!("{root} has {stages:?} after {waited_us} µs"));
        }
        // Like a gateway at its deadline. If an earlier call had the key, the answer might be about that one.
        if outcome.is_none() && !self.work.ledger.borrow().has_run(root) {
            outcome = self.ask(|reply| Command::Keep(root, reply)).await;
        }
        let Some(outcome) = outcome else {
            tracing::debug!(%root, "a client has no answer");
            return false;
        };

        tracing::debug!(%root, ?outcome, "a client is answered");
        match outcome {
            Invoked::Ended { ended, cursor, .. } => {
                self.cursor = self.cursor.max(cursor);
                self.work.judge_ended(root, &ended, cursor);
                self.work.ledger.borrow().judge_age(root, cursor, applied);
                return true;
            }
            Invoked::Accepted => drop(self.work.accepted.borrow_mut().insert(root)),
            Invoked::KeyReused
            | Invoked::KnownAs(_)
            | Invoked::Parked { .. }
            | Invoked::WithoutKey(_)
            | Invoked::Private
            | Invoked::CannotDelay
            | Invoked::BeyondTail { .. } => {
                self.work.report(NO_FAULT, format!("{root} is answered {outcome:?}"));
            }
            Invoked::Retrying(Retry { error, .. }) | Invoked::GaveUp { error } => {
                use EngineTrouble::{NoLibrary, NoMemory, NoProcesses};
                let of_engine = [NoProcesses, NoLibrary, NoMemory];
                if of_engine.iter().any(|trouble| error.contains(trouble.error())) {
                    self.work.report(OWN_TROUBLE, format!("{root} has failed: {error}"));
                }
            }
            // The client asks again.
            Invoked::Running
            | Invoked::Unsure(_)
            | Invoked::Overloaded(_)
            | Invoked::Unavailable(_)
            // Nothing is deployed yet.
            | Invoked::Unknown(_) => {}
        }
        false
    }

    /// Asks for the status of an accepted root. Returns whether the root has ended.
    async fn status(&mut self, root: InstanceId) -> bool {
        let applied = self.engine.log().applied();
        let Some(status) = self.ask(|reply| Command::Status(root, reply)).await else {
            return false;
        };

        tracing::debug!(%root, ?status, "a client is answered");
        match status {
            RootStatus::Ended { ended, cursor } => {
                self.work.judge_ended(root, &ended, cursor);
                self.work.ledger.borrow().judge_age(root, cursor, applied);
                return true;
            }
            RootStatus::Unknown => {
                if self.work.ledger.borrow_mut().forget(root) {
                    return true;
                }
                self.work.report(KNOWN, format!("{root} is unknown"));
            }
            RootStatus::Parked { error, .. } => {
                self.work.report(NO_FAULT, format!("{root} is parked: {error}"));
            }
            RootStatus::Running { .. }
            | RootStatus::Waiting { .. }
            | RootStatus::Retrying(_)
            | RootStatus::Elsewhere { .. }
            | RootStatus::Unavailable(_) => {}
        }

        false
    }

    /// Sends an audit or a peek without a key. If there is no answer, the client does not ask again.
    async fn send_without_key(&mut self, program: Program) {
        let task = if let Program::Peek { counter, .. } = program {
            self.work.ledger.borrow().peek(counter)
        } else {
            Task::Audit
        };
        let id = InstanceId(u128::from(self.random.draw()));
        let invoke = Invoke { keyed: false, ..self.request(id, program) };
        let outcome = self.ask(|reply| Command::Invoke(Box::new(invoke), reply)).await;
        if let Some(Invoked::Ended { ended, cursor, .. }) = outcome {
            self.work.ledger.borrow_mut().add_root(id, task);
            self.work.judge_ended(id, &ended, cursor);
        }
    }

    /// Deploys the programs. A random salt makes the binaries differ from those of every other process.
    async fn deploy(mut self) {
        let salt = format!("{:x}", self.random.draw());
        let applications = programs::applications(&salt, self.work.is_bank_stored);
        let beating = programs::scheduled(BEAT, Some("* * * * * *"), &salt);
        for application in applications.into_iter().chain([beating]) {
            self.deploy_one(application).await;
        }

        self.work.is_deployed.set(true);
    }

    /// Deploys an application. The address of its store is the store's name.
    async fn deploy_one(&mut self, application: DeployBinary) {
        if let Some(store) = application.manifest.tables.iter().find_map(|it| it.store.as_ref()) {
            self.change_secret(&application.namespace, store, Some(store.as_bytes())).await;
        }
        loop {
            let deploy = Box::new(application.clone());
            let deployed: Option<Deployed> = self.ask(|reply| Command::Deploy(deploy, reply)).await;
            match deployed {
                Some(Ok(_)) => return,
                // The store is away.
                Some(Err(NotDone::Refused(why))) if why.contains("in the store") => {}
                Some(Err(NotDone::Refused(why))) => return self.work.report(DEPLOYED, why),
                Some(Err(_)) | None => {}
            }
            self.engine.executor().sleep(MILLI).await;
        }
    }

    /// Sets a secret, or removes it.
    async fn change_secret(&mut self, namespace: &str, name: &str, value: Option<&[u8]>) {
        loop {
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            let change = Box::new(Change { namespace, name, value: value.map(Vec::from) });
            if let Some(Ok(_)) = self.ask(|reply| Command::ChangeSecret(change, reply)).await {
                return;
            }
            self.engine.executor().sleep(MILLI).await;
        }
    }

    /// Checks what is stored, once everything has ended.
    async fn check(mut self) {
        let Some(stored) = self.read(Program::ReadShared).await else { return };
        self.work.ledger.borrow().judge_end(&stored);

        for (workflow, table) in self.some_workflows() {
            let program = Program::ReadObject { workflow, table };
            let Some(reply) = self.read(program).await else { return };
            let found = reply.first().copied().unwrap_or_default();
            let expected = programs::final_value(workflow);
            self.work.ledger.borrow().judge_object(workflow, found, expected);
        }

        self.work.is_verified.set(true);
    }

    /// Picks some workflows at random. Returns the id of each, and the number of the table that has its
    /// object.
    fn some_workflows(&mut self) -> Vec<(InstanceId, u8)> {
        let mut workflows = Vec::new();
        for (id, program) in &*self.work.programs.borrow() {
            if let Program::Workflow { table, .. } = program {
                workflows.push((*id, *table));
            }
        }
        while workflows.len() > CHECKED_WORKFLOWS {
            workflows.swap_remove(self.random.index(workflows.len()));
        }
        workflows
    }

    /// Runs a program that only reads. Returns its reply, or `None` if there is none.
    async fn read(&mut self, program: Program) -> Option<Vec<i64>> {
        for _ in 0..READ_TRIES_MAX {
            if let Some(reply) = self.run_once(program).await {
                return Some(reply);
            }
        }
        None
    }

    /// Sends a program once, without a key. It sees all that was acknowledged before.
    async fn run_once(&mut self, program: Program) -> Option<Vec<i64>> {
        let id = InstanceId(u128::from(self.random.draw()));
        let (keyed, consistency) = (false, Consistency::Linearizable);
        let invoke = Invoke { keyed, consistency, ..self.request(id, program) };
        let outcome = self.ask(|reply| Command::Invoke(Box::new(invoke), reply)).await?;
        let Invoked::Ended { ended: Ended::Returned(result), .. } = outcome else { return None };
        Some(decode(&result))
    }
}

impl FunctionWork {
    fn workers(&self, process: &EngineProcess, random: Random) -> Rc<Workers> {
        let (most_tries, gate) = (self.most_tries.clone(), Rc::downgrade(&self.gate));
        let (judge, provider) = (self.judge.clone(), Rc::clone(&self.provider));
        let board = Rc::clone(&self.board);

        Workers::new(process.clone(), judge, most_tries, gate, provider, board, random)
    }

    fn start_clients(self: &Rc<Self>, process: &EngineProcess, engine: &Rc<Engine>) {
        if !self.is_stopped.get() || !self.is_deployed.get() {
            let deployer = self.client(process, engine, DEPLOYER);
            let spawned = process.executor.spawn(deployer.deploy());
            assert!(spawned.is_ok(), "an engine has few clients");
        }

        let clients = self.plan.clients + PATIENT_CLIENTS;
        for number in 0..clients {
            let client = self.client(process, engine, number);
            let spawned = process.executor.spawn(client.run(number >= self.plan.clients));
            assert!(spawned.is_ok(), "an engine has few clients");
        }

        let outsider = self.client(process, engine, clients + 1).use_tables_from_outside();
        assert!(process.executor.spawn(outsider).is_ok(), "an engine has few clients");

        let reader = self.client(process, engine, clients + 2).peek_while_behind();
        assert!(process.executor.spawn(reader).is_ok(), "an engine has few clients");

        for (&feature, number) in self.plan.features.iter().zip(clients + 3..) {
            if (process.number == 0 || features::is_everywhere(feature)) && !self.is_stopped.get() {
                let user = self.client(process, engine, number).use_feature(feature, process.node);
                assert!(process.executor.spawn(user).is_ok(), "an engine has few clients");
            }
        }

        let mut nudger = self.client(process, engine, clients);
        nudger.counted = None;
        assert!(process.executor.spawn(nudger.nudge_orders()).is_ok(), "an engine has few clients");
    }
}

impl Work for FunctionWork {
    fn begin(self: Rc<Self>, process: &EngineProcess, scratch: Scratch) -> Option<Rc<Engine>> {
        let (work, last_applied) = (Rc::clone(&self), Cell::new(None));
        process.log.on_apply(move |record| {
            let mut history = work.history.borrow_mut();
            let is_new = record.seq() > history.end();
            history.apply(last_applied.replace(Some(record.seq())), &record);
            if is_new {
                work.ledger.borrow_mut().judge_record(&record);
                work.judge_feed(work.feeds.borrow_mut().judge_record(&record));
                work.database.judge_record(&record, history.safe_point());
            }
        });

        let salt = ((process.number as u64) << 48) + process.incarnation.0;
        let mut random = Random::new(self.seed, Concern::Workers, salt);
        let mut seed = [0; 32];
        seed[..8].copy_from_slice(&random.draw().to_le_bytes());
        let has_backlog = self.plan.features.contains(&Feature::Backlog);
        let awake_max = if random.chance(CROWDED_CHANCE) || has_backlog { 1 } else { AWAKE_MAX };
        // The small cache has room for a few values only.
        let cache_bytes = [8 << 10, 1 << 20, 1 << 20][usize::from(seed[0]) % 3];
        let workers = self.workers(process, random);

        let (shared, clock) = (self.shared.clone(), process.wall_clock.clone());
        let engine = Engine::new(Parts {
            me: Owner { engine: process.node, incarnation: process.incarnation },
            executor: process.executor.clone(),
            log: process.log.clone(),
            state: process.state.clone(),
            host: workers,
            scratch,
            cache_bytes,
            memory: greed::memory(&self.plan),
            metrics: Arc::default(),
            random: Arc::new(RandomSource::seeded(seed)),
            clock_ns: Box::new(move || clock.time_ns(shared.now())),
            spans: None,
            versions_kept: 0,
            awake_max,
            move_after_ns: [5 * MILLI, MOVE_AFTER_NS][usize::from(seed[1]) % 2],
            piece_bytes: [100, 2500, PIECE_BYTES][usize::from(seed[2]) % 3],
            // With the lower limit, long values are stored.
            inline_max_bytes: if seed[3].is_multiple_of(4) {
                INLINE_MAX_BYTES
            } else {
                SHORT_MAX_BYTES
            },
            secrets_key: "07".repeat(32).parse().ok(),
            stores: self.stores(process),
        });

        self.engines.borrow_mut().insert(process.number, Rc::downgrade(&engine));

        self.start_clients(process, &engine);
        Some(engine)
    }

    fn stop(&self) {
        self.is_stopped.set(true);
        self.database.end_faults();
    }

    fn running(&self) -> usize {
        let engines = self.engines.borrow();
        let on_engines: usize =
            engines.values().filter_map(Weak::upgrade).map(|engine| engine.unfinished()).sum();
        self.clients() + self.unfinished() + on_engines
    }

    fn unfinished(&self) -> usize {
        let ledger = self.ledger.borrow();
        ledger.waiting().len() + ledger.unfinished()
    }

    fn describe(&self) -> String {
        let (clients, waiting) = (self.clients(), self.ledger.borrow().waiting().len());
        let mut text = format!("{clients} clients, {waiting} roots without a reply");
        write!(text, ", {} keys in the wait table", self.ledger.borrow().waits().keys()).ok();
        for engine in self.running_engines() {
            let (reply, mut listing) = oneshot::channel();
            let states = vec![State::Running, State::Retrying, State::Parked];
            let filter = Filter {
                states,
                function: None,
                namespaces: None,
                limit: SHOWN_MAX,
                ids: None,
                with_suspended: false,
            };
            carry_out(&engine, Command::List(Box::new(filter), reply), &mut |_| {});
            let listed = listing.try_recv().map(|listing| listing.listed).unwrap_or_default();
            write!(text, "; an engine has {} roots: {listed:?}", engine.unfinished()).ok();
        }
        text
    }

    fn verify(self: Rc<Self>, process: &EngineProcess) {
        let engine = self.engines.borrow().get(&process.number).and_then(Weak::upgrade);
        if let Some(engine) = engine {
            // The client of each check has a number of its own, so that no two of them draw the same ids.
            self.checks.set(self.checks.get() + 1);
            let client = self.client(process, &engine, DEPLOYER - self.checks.get());
            assert!(process.executor.spawn(client.check()).is_ok(), "an engine has few tasks");
        }
    }

    fn is_verified(&self) -> bool {
        self.is_verified.get()
    }

    fn history(&self) -> Rc<RefCell<History>> {
        self.history.clone()
    }

    fn time_ns(&self) -> u64 {
        self.ledger.borrow().time_ns()
    }

    fn instances(&self) -> u64 {
        self.ledger.borrow().ended().count() as u64
    }

    fn suspensions(&self) -> (u64, u64) {
        self.ledger.borrow().waits().suspensions()
    }

    fn reused_keys(&self) -> u64 {
        self.ledger.borrow().reused_keys()
    }
}

//! An engine in memory, to test functions without a cluster.
//!
//! The engine keeps the state in a map, and runs callees on workers of their own. Each instance has a
//! journal, from which a repeated attempt gets its answers, as it would from the log of a real cluster. On
//! request, the engine interrupts attempts, and makes transactions conflict. It refuses the operations that a
//! cluster refuses, by the declarations in the program's manifest.

mod crashes;
mod declarations;
mod effects;
mod failures;
mod journal;
mod launch;
mod operations;
mod queues;
mod read_set;
mod refusals;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use halfmoon_wire::payload::ArgumentHash;
use rustix::event::{PollFd, PollFlags, Timespec};

use self::crashes::Trial;
use self::declarations::Declarations;
use self::failures::{Attempts, Retries};
use self::journal::{Entry, Kept};
use self::operations::{Asked, OwnedOperation, copy_operation, is_progress, send};
use self::queues::{Line, LineId};
use self::waiting::Sleeper;
use crate::engine::{ChannelConfig, ChannelError, EngineSide, Inbox, SendError};
use crate::message::{Data, EndReason, Finish, Invoke, Level, Operation, Request};
use crate::tries::StepLimits;
use crate::{Doorbell, ErrorKind, RingError};
pub use journal::Journal;
pub use launch::{Launch, ProcessLaunch, RunningWorker, ThreadLaunch};
pub use operations::OwnedOutcome;

/// How an instance ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The function returned this.
    Returned(Vec<u8>),
    /// The function returned an error. If the call is in doubt, the error ends with `(in doubt)`.
    Failed(Vec<u8>),
}

/// Why an instance has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FakeError {
    /// The worker could not be started, or waited for.
    #[error("cannot run the worker: {0}")]
    Io(#[from] io::Error),
    /// The worker broke the rules.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// A message could not be sent to the worker.
    #[error(transparent)]
    Send(#[from] SendError),
    /// No attempt had a result. In each one, the worker died, the function panicked or asked for another
    /// attempt, or the engine interrupted it.
    #[error("attempted {attempts} times, the last one: {text}")]
    Parked {
        /// The number of attempts.
        attempts: u32,
        /// The reason of the last failure.
        text: String,
    },
    /// An attempt did a different operation than an earlier attempt did at this point.
    #[error("operation {index} was {recorded} in an earlier attempt and is {now} in this one")]
    NotDeterministic {
        /// The number of the operation.
        index: usize,
        /// The operation in the earlier attempt.
        recorded: String,
        /// The operation in this attempt.
        now: String,
    },
    /// After a crash, the call has ended in another way than without one, or has left other objects.
    #[error("after a crash before operation {index}, {difference}")]
    OtherOutcome {
        /// The number of the operation, counted from 0 over all functions that the call runs.
        index: usize,
        /// What differs.
        difference: String,
    },
    /// The function waits for something that no time and no other function brings about.
    #[error("the function waits without a deadline; use `start` and `resolve` for it")]
    Waits,
    /// The functions go on and on, as a loop of rounds does. Those that never wait are not run any more.
    #[error(
        "the calls have no end after {OPERATIONS_MAX} operations; for a loop that sleeps, use `start` and \
         `advance`"
    )]
    Endless,
    /// The call is refused, as a cluster refuses it with 400 `bad_request`. Its function is in a queue, and
    /// its input has no key.
    #[error("{0}")]
    BadRequest(String),
    /// The attempt took too long.
    #[error("no answer from the worker in {ATTEMPT_TIMEOUT:?}")]
    TimedOut,
}

/// How long an attempt may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The most operations after which further attempts begin, for one call or at one moment of the virtual
/// clock. Those that are replayed count, too. So a test ends within seconds.
const OPERATIONS_MAX: u64 = 500_000;
/// The start and the end of an attempt count as so many operations.
const OPERATIONS_OF_ATTEMPT: u64 = 2;
/// How long the engine sleeps before it checks whether the worker still lives.
const LIFE_CHECK_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// The time at the beginning of the log, in ns since 1970.
const TIME_AT_START_NS: u64 = 1_700_000_000_000_000_000;

/// Table and key.
type Object = (String, Vec<u8>);
type Objects = BTreeMap<Object, Vec<u8>>;

/// A worker, and the engine's side of its channel.
struct Worker {
    side: EngineSide,
    running: Box<dyn RunningWorker>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The message ends a worker that is a thread. A worker that is a process is killed when `running` is
        // dropped.
        self.side.send_shutdown().ok();
    }
}

/// An engine in memory.
pub struct FakeEngine {
    launch: Box<dyn Launch>,
    doorbell: Doorbell,
    config: ChannelConfig,
    /// Workers that run nothing now.
    idle: Vec<Worker>,
    inbox: Inbox,
    objects: Objects,
    secrets: BTreeMap<String, Vec<u8>>,
    /// The last SQL step in the database of each secret.
    sql_steps: BTreeMap<String, Vec<u8>>,
    declared: Declarations,
    /// What functions have logged.
    lines: Vec<(Level, String)>,
    /// The roots that run next: those that were spawned, and parked ones that were cancelled.
    spawned: Vec<Ready>,
    /// The id of the last instance.
    last_instance: u128,
    /// The next attempt that reaches the operation with this number is interrupted.
    interrupt_at: Option<usize>,
    /// The run of [`Self::call_with_crashes`] that is under way.
    trial: Option<Trial>,
    /// How many of the next commits meet a conflict.
    conflicts: u32,
    /// The number of attempts so far.
    attempts: u32,
    /// The number of operations so far, as [`OPERATIONS_MAX`] counts them.
    operations: u64,
    /// The number of steps that a real engine would have logged so far.
    steps: u64,
    /// The time that has passed on the virtual clock, in ns.
    passed_ns: u64,
    sleepers: Vec<Sleeper>,
    /// The roots that have failed too often, by their ids.
    parked: BTreeMap<u128, Ready>,
    /// The parent of each child that has not ended.
    parents: BTreeMap<u128, u128>,
    /// The instances whose start is delayed, each with its time, in ns since 1970.
    delayed: Vec<(u64, Instance)>,
    /// The calls that are in queues.
    queues: BTreeMap<LineId, Line>,
    /// The instances that are cancelled, each with whether its function was told.
    cancelled: BTreeMap<u128, bool>,
    /// How the instances have ended that were started or spawned.
    results: BTreeMap<u128, Ended>,
    /// The id and the input of each instance that was spawned with a key, by its function and that key.
    keys: BTreeMap<(String, Vec<u8>), (u128, Vec<u8>)>,
}

/// An instance to run.
#[derive(Clone)]
struct Instance {
    id: u128,
    function: String,
    input: Vec<u8>,
    /// How often the function has begun anew.
    round: u64,
    /// The line of its call. A callee has that of its caller.
    line: Option<LineId>,
    /// Whether a parent joins the instance.
    is_child: bool,
    /// The limits that a child has got for its side effects.
    limits: StepLimits,
    /// Those of a child's ancestors that are in queues: their functions, and their lines.
    above: Vec<(String, LineId)>,
}

impl Instance {
    /// Whether the function of this root is told of a cancel, after the attempts in this journal.
    fn hears_cancel(&self, journal: &Journal, declared: &Declarations) -> bool {
        journal.has_undos || self.is_child || declared.waits(&self.function) != Some(false)
    }
}

/// A root, with all that its next attempt needs.
#[derive(Clone)]
struct Ready {
    instance: Instance,
    journal: Journal,
    attempts: Attempts,
}

impl From<Instance> for Ready {
    fn from(instance: Instance) -> Self {
        Self { instance, journal: Journal::default(), attempts: Attempts::default() }
    }
}

/// One attempt under way.
struct Attempt<'a> {
    journal: &'a mut Journal,
    instance: &'a Instance,
    /// The number of functions that wait for this one; 0 for a root.
    depth: usize,
    /// Whether the function, or one that waits for it, is declared `read_only`.
    is_read_only: bool,
    /// Set if a wait or the next round has ended the attempt.
    early_end: Option<AttemptEnd>,
    /// The limits for side effects without any of their own.
    inherited_limits: StepLimits,
    /// The limits that the function declares, or else its nearest caller.
    retries: Option<Retries>,
    /// The limits that the function has set for its next operation.
    next_limits: StepLimits,
    /// The key that it has set for its next operation.
    next_key: Option<Vec<u8>>,
    /// What it has said that its next side effect is about.
    next_subject: Option<u64>,
    /// The root of its tree, unless no cancel may reach this function.
    cancelled_with: Option<u128>,
    transaction: Option<Transaction>,
    /// The object for which the transaction that begins next is refused.
    changed: Option<Object>,
    /// Whether the attempt was interrupted.
    is_over: bool,
    /// The number of operations so far.
    operations: usize,
}

impl Attempt<'_> {
    /// Whether a transaction is open that this function has begun.
    fn has_own_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|open| !open.is_inherited)
    }

    /// How a function ends that has this result.
    fn end(&self, ended: Ended) -> Result<Ended, FakeError> {
        if let Some((index, entry)) = self.journal.left_out() {
            let (recorded, now) =
                (entry.operation.text.clone(), "the end of the function".to_owned());
            return Err(FakeError::NotDeterministic { index, recorded, now });
        }
        let why = "the function ended inside a transaction, whose writes are forgotten";
        Ok(match ended {
            _ if self.has_own_transaction() => Ended::Failed(why.into()),
            Ended::Failed(error) if self.journal.is_stopped_in_doubt() => {
                Ended::Failed(ErrorKind::add_doubt(&error))
            }
            Ended::Returned(_) | Ended::Failed(_) => ended,
        })
    }
}

/// A transaction that is open.
#[derive(Clone, Default)]
struct Transaction {
    /// The objects that were read before the transaction wrote them.
    reads: BTreeSet<Object>,
    /// `None`: the object is deleted.
    writes: BTreeMap<Object, Option<Vec<u8>>>,
    tally: halfmoon_wire::tally::WriteTally,
    /// What each written object counts there.
    counted: BTreeMap<Object, usize>,
    /// Whether a caller has begun the transaction.
    is_inherited: bool,
    /// The id of the last instance when this function entered the transaction. If its part runs again, its
    /// callees get the same ids again.
    last_instance: u128,
}

/// What an instance gets from its caller. A root has the default.
#[derive(Default)]
struct Caller<'a> {
    /// The number of functions that wait for the instance.
    depth: usize,
    is_read_only: bool,
    /// The transaction in which the instance takes part.
    transaction: Option<&'a mut Transaction>,
    /// The limits for side effects without any of their own.
    limits: StepLimits,
    /// The limits of the nearest function that declares some.
    retries: Option<Retries>,
    /// The root of the tree, if a cancel may reach the instance.
    cancelled_with: Option<u128>,
}

/// How the attempts of an instance have ended.
enum Run {
    Ended(Ended),
    /// The function waits. This is its encoded request.
    Waits(Vec<u8>),
    /// The function begins anew with this input.
    NextRound(Vec<u8>),
    /// The next attempt waits for the rate of a queue.
    Retries(Attempts),
}

/// How an attempt has ended.
enum AttemptEnd {
    /// The function waits.
    Waits(Vec<u8>),
    /// The function begins anew with this input.
    NextRound(Vec<u8>),
    /// The function has a result.
    Ended(Ended),
    /// The engine has interrupted the attempt.
    Unwound,
    /// The function asks for another attempt, after this many ms.
    Retry { why: String, after_ms: u64 },
    /// The attempt has failed, and its worker is not used again. The text says why.
    Failed(String),
}

impl FakeEngine {
    /// An engine that starts its workers with `launch`. It has the functions and tables of their
    /// [manifest](Launch::manifest).
    pub fn new(mut launch: impl Launch + 'static) -> io::Result<Self> {
        let declared = match launch.manifest()? {
            Some(manifest) => Declarations::parse(&manifest)?,
            None => Declarations::default(),
        };
        Ok(Self {
            launch: Box::new(launch),
            doorbell: Doorbell::new()?,
            config: ChannelConfig::default(),
            idle: Vec::new(),
            inbox: Inbox::default(),
            objects: Objects::new(),
            secrets: BTreeMap::new(),
            sql_steps: BTreeMap::new(),
            declared,
            lines: Vec::new(),
            spawned: Vec::new(),
            last_instance: 0,
            interrupt_at: None,
            trial: None,
            conflicts: 0,
            attempts: 0,
            operations: 0,
            steps: 0,
            passed_ns: 0,
            sleepers: Vec::new(),
            parked: BTreeMap::new(),
            parents: BTreeMap::new(),
            delayed: Vec::new(),
            queues: BTreeMap::new(),
            cancelled: BTreeMap::new(),
            results: BTreeMap::new(),
            keys: BTreeMap::new(),
        })
    }

    /// The value of an object.
    #[must_use]
    pub fn object(&self, table: &str, key: &[u8]) -> Option<&[u8]> {
        self.objects.get(&(table.to_owned(), key.to_vec())).map(Vec::as_slice)
    }

    /// Sets the value of an object.
    pub fn set_object(&mut self, table: &str, key: &[u8], value: &[u8]) {
        self.objects.insert((table.to_owned(), key.to_vec()), value.to_vec());
    }

    /// Sets the value of a secret.
    pub fn set_secret(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.secrets.insert(name.to_owned(), value.as_ref().to_vec());
    }

    /// The lines that functions have logged.
    #[must_use]
    pub fn lines(&self) -> &[(Level, String)] {
        &self.lines
    }

    /// The number of attempts so far, of all instances.
    #[must_use]
    pub const fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Interrupts the next attempt that reaches its operation number `index`, counted from 0. The
    /// interruption comes just before that operation. The attempt after it runs to its end.
    pub fn interrupt_at(&mut self, index: usize) {
        self.interrupt_at = Some(index);
    }

    /// Makes the next `count` commits meet a conflict.
    pub fn conflict_next(&mut self, count: u32) {
        self.conflicts = count;
    }

    /// Runs a function to its end, and everything that it starts until that has ended or waits. If the
    /// function waits, or a queue holds it back, the virtual clock moves on from deadline to deadline.
    pub fn invoke(&mut self, function: &str, input: &[u8]) -> Result<Ended, FakeError> {
        let (id, before) = (self.start(function, input)?, self.operations);
        loop {
            if let Some(ended) = self.results.remove(&id) {
                return Ok(ended);
            }
            if self.operations - before > OPERATIONS_MAX {
                return Err(FakeError::Endless);
            }
            self.move_clock(self.first_deadline_ns().ok_or(FakeError::Waits)?)?;
        }
    }

    /// A new instance without a parent.
    fn new_instance(&mut self, function: &str, input: Vec<u8>, line: Option<LineId>) -> Instance {
        self.last_instance += 1;
        let (id, function) = (self.last_instance, function.to_owned());
        Instance {
            id,
            function,
            input,
            round: 0,
            line,
            is_child: false,
            limits: StepLimits::NONE,
            above: Vec::new(),
        }
    }

    /// Attempts an instance until it has a result, or waits.
    fn run(
        &mut self,
        instance: &Instance,
        journal: &mut Journal,
        mut caller: Caller<'_>,
        mut attempts: Attempts,
    ) -> Result<Run, FakeError> {
        let declared = self.declared.function(&instance.function).unwrap_or_default();
        caller.retries = declared.retries.or(caller.retries);
        loop {
            (attempts.made, self.attempts) = (attempts.made + 1, self.attempts + 1);
            let mut worker = self.worker()?;
            let end = self.attempt(&mut worker, instance, attempts.made, journal, &mut caller)?;
            if !matches!(end, AttemptEnd::Failed(_)) {
                self.idle.push(worker);
            }

            let (why, after_ms) = match end {
                AttemptEnd::Ended(ended) => return Ok(Run::Ended(ended)),
                AttemptEnd::Waits(request) => return Ok(Run::Waits(request)),
                AttemptEnd::NextRound(input) => return Ok(Run::NextRound(input)),
                // No rate and no limit counts the next attempt, so that a planned crash changes nothing.
                AttemptEnd::Unwound => {
                    journal.effect.forget_try();
                    continue;
                }
                AttemptEnd::Retry { why, after_ms } => (why, after_ms),
                AttemptEnd::Failed(why) => (why, 0),
            };
            journal.effect.may_be_sent |= !journal.has_ended;
            let goes_on = self.pause_after_try(&mut journal.effect, &why, after_ms)
                || self.count_failure(&mut attempts, caller.retries, journal.progress, after_ms);
            if !goes_on {
                return Err(FakeError::Parked { attempts: attempts.counted, text: why });
            }
            if !self.begin_retry(instance, caller.depth > 0) {
                return Ok(Run::Retries(attempts));
            }
        }
    }

    /// An idle worker, or a new one.
    fn worker(&mut self) -> Result<Worker, FakeError> {
        if let Some(worker) = self.idle.pop() {
            return Ok(worker);
        }
        let side = EngineSide::create(&self.config, &self.doorbell)?;
        let running = self.launch.launch(&side)?;
        Ok(Worker { side, running })
    }

    /// Runs one attempt of an instance on this worker, and answers its requests until it ends.
    fn attempt(
        &mut self,
        worker: &mut Worker,
        instance: &Instance,
        number: u32,
        journal: &mut Journal,
        caller: &mut Caller<'_>,
    ) -> Result<AttemptEnd, FakeError> {
        let input = worker.side.place(&instance.input).map_err(SendError::from)?;
        worker.side.invoke(&Invoke {
            function: &instance.function,
            instance: instance.id,
            attempt: number,
            time_limit_ms: caller.limits.timeout_ms,
            input,
        })?;

        let mut transaction = None;
        if let Some(of_caller) = caller.transaction.as_deref() {
            // A callee in a transaction records nothing, so each attempt begins anew.
            *journal = Journal::default();
            let last_instance = self.last_instance;
            transaction =
                Some(Transaction { is_inherited: true, last_instance, ..of_caller.clone() });
        }

        journal.rewind();
        let declared = self.declared.function(&instance.function).unwrap_or_default();
        let mut attempt = Attempt {
            journal,
            instance,
            depth: caller.depth,
            is_read_only: caller.is_read_only || declared.is_read_only,
            early_end: None,
            inherited_limits: caller.limits,
            retries: caller.retries,
            next_limits: StepLimits::NONE,
            next_key: None,
            next_subject: None,
            cancelled_with: caller.cancelled_with,
            transaction,
            changed: None,
            is_over: false,
            operations: 0,
        };
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;

        // The inbox is taken out of `self`, because callees of this attempt may need one of their own.
        let mut inbox = std::mem::take(&mut self.inbox);
        let end_of_attempt = loop {
            match worker.side.poll_request(&mut inbox)? {
                Some(request) => {
                    if let Some(end_of_attempt) = self.handle(worker, &mut attempt, request)? {
                        break end_of_attempt;
                    }
                }
                None if !worker.running.is_alive() && !worker.side.has_request() => {
                    break AttemptEnd::Failed("the worker died".to_owned());
                }
                None if Instant::now() > deadline => return Err(FakeError::TimedOut),
                None => self.wait(&worker.side),
            }
        };

        self.inbox = inbox;
        self.operations += attempt.operations as u64 + OPERATIONS_OF_ATTEMPT;
        match (attempt.transaction, &end_of_attempt, &mut caller.transaction) {
            (Some(open), AttemptEnd::Ended(_), Some(of_caller)) => {
                let Transaction { is_inherited, last_instance, .. } = **of_caller;
                **of_caller = Transaction { is_inherited, last_instance, ..open };
            }
            (Some(open), ..) => self.last_instance = open.last_instance,
            (None, ..) => {}
        }
        Ok(attempt.early_end.unwrap_or(end_of_attempt))
    }

    /// Waits for a message of the worker, or for some time.
    fn wait(&self, side: &EngineSide) {
        if side.prepare_sleep() {
            let mut fds = [PollFd::from_borrowed_fd(self.doorbell.as_fd(), PollFlags::IN)];
            // An interrupted wait is as good as a wake-up.
            _ = rustix::event::poll(&mut fds, Some(&LIFE_CHECK_PAUSE));
            self.doorbell.drain();
            side.awake();
        }
    }

    /// Handles a message of the worker. Returns how the attempt has ended, if it has.
    fn handle(
        &mut self,
        worker: &mut Worker,
        attempt: &mut Attempt<'_>,
        request: Request<'_>,
    ) -> Result<Option<AttemptEnd>, FakeError> {
        match request {
            Request::Hello { .. } | Request::Release(_) => Ok(None),
            Request::Log { level, text } => {
                self.lines.push((level, text.to_owned()));
                Ok(None)
            }
            Request::Finish(finish) => Ok(Some(match handle_finish(worker, finish)? {
                AttemptEnd::Ended(_) if self.crashes_now() => AttemptEnd::Unwound,
                AttemptEnd::Ended(ended) => AttemptEnd::Ended(attempt.end(ended)?),
                AttemptEnd::Unwound if !attempt.is_over => {
                    AttemptEnd::Failed("the function unwound by itself".to_owned())
                }
                end @ (AttemptEnd::Waits(_)
                | AttemptEnd::NextRound(_)
                | AttemptEnd::Unwound
                | AttemptEnd::Retry { .. }
                | AttemptEnd::Failed(_)) => end,
            })),
            Request::Ask { id, operation } => {
                let outcome = self.answer(attempt, id, copy_operation(worker, operation)?)?;
                if let Operation::Write { value: Some(Data::Shared(buffer)), .. } = operation {
                    worker.side.release(buffer)?;
                }
                send(worker, id, &outcome)?;
                Ok(None)
            }
        }
    }

    /// Finds the outcome of an operation: from the journal if an earlier attempt has done the operation, or
    /// by doing it now.
    fn answer(
        &mut self,
        attempt: &mut Attempt<'_>,
        id: u64,
        operation: OwnedOperation,
    ) -> Result<OwnedOutcome, FakeError> {
        if let Some(outcome) = self.stop(attempt, &operation) {
            return Ok(outcome);
        }

        if is_of_sdk(&operation) {
            return self.execute(attempt, operation);
        }

        let index = attempt.operations;
        attempt.operations += 1;
        if attempt.is_over || self.interrupt_at == Some(index) || self.crashes_now() {
            self.interrupt_at = None;
            attempt.is_over = true;
            return Ok(OwnedOutcome::Ended(EndReason::Restart));
        }

        if let OwnedOperation::SideEffectDone { result } = operation {
            let first = self.trial.as_mut().and_then(|trial| trial.first_result(attempt, &result));
            attempt.journal.record_side_effect(first.clone().unwrap_or(result));
            return Ok(first.map_or(OwnedOutcome::Done, OwnedOutcome::Value));
        }

        // These have no entry. So each attempt gets the present value of a secret.
        if matches!(
            operation,
            OwnedOperation::Secret { .. }
                | OwnedOperation::LimitNext(_)
                | OwnedOperation::KeyNextSpawn { .. }
                | OwnedOperation::Shield
        ) {
            return self.execute(attempt, operation);
        }

        let key = attempt.next_key.as_deref().map(ArgumentHash::digest_of);
        let asked = Asked::of(&operation, attempt.next_subject.take().or(key).unwrap_or(0));
        if let Some((index, entry)) = attempt.journal.begun_effect()
            && !matches!(operation, OwnedOperation::Join { .. })
        {
            let (recorded, now) =
                (entry.operation.text.clone(), "left without its result".to_owned());
            return Err(FakeError::NotDeterministic { index, recorded, now });
        }
        let are_arguments_free = attempt.journal.has_new_secret;
        if let Some((index, entry)) = attempt.journal.replay(id) {
            if let Some(now) = entry.operation.difference(&asked, are_arguments_free) {
                let recorded = entry.operation.text.clone();
                return Err(FakeError::NotDeterministic { index, recorded, now });
            }
            let outcome = entry.outcome.clone();
            (attempt.next_limits, attempt.next_key) = (StepLimits::NONE, None);
            if let OwnedOperation::Join { call } = operation {
                attempt.journal.join(call);
            }
            return Ok(outcome);
        }

        let kept = Kept::of(&operation, attempt.transaction.is_some());
        let is_progress = is_progress(&operation);
        let outcome = self.execute(attempt, operation)?;
        (attempt.next_limits, attempt.next_key) = (StepLimits::NONE, None);
        if attempt.is_over {
            return Ok(outcome);
        }
        // `Go` lets a side effect begin, and a real engine logs no step for that. Nor does it log the
        // operations within a transaction.
        if outcome != OwnedOutcome::Go && attempt.transaction.is_none() {
            self.steps += 1;
            attempt.journal.progress += usize::from(is_progress);
            attempt.journal.effect.may_be_sent &= !is_progress;
        }
        attempt.journal.record(id, Entry { operation: asked, outcome: outcome.clone(), kept });
        if is_progress {
            attempt.journal.begin_stretch();
        }
        Ok(outcome)
    }
}

/// Says how an attempt has ended. If the function has a result, this copies it out of shared memory.
fn handle_finish(worker: &mut Worker, finish: Finish<'_>) -> Result<AttemptEnd, FakeError> {
    let mut copy = |data: Data<'_>| -> Result<_, FakeError> {
        let mut bytes = Vec::new();
        worker.side.copy_out(data, &mut bytes)?;
        if let Data::Shared(buffer) = data {
            worker.side.release_result(buffer)?;
        }
        Ok(bytes)
    };
    Ok(match finish {
        Finish::Returned(data) => AttemptEnd::Ended(Ended::Returned(copy(data)?)),
        Finish::Failed(data) => AttemptEnd::Ended(Ended::Failed(copy(data)?)),
        Finish::Unwound => AttemptEnd::Unwound,
        Finish::Crashed { text } => AttemptEnd::Failed(text.to_owned()),
        Finish::Retry { text, after_ms } => AttemptEnd::Retry { why: text.to_owned(), after_ms },
    })
}

impl From<RingError> for FakeError {
    fn from(error: RingError) -> Self {
        Self::Channel(error.into())
    }
}

/// Whether the SDK sends an operation by itself. The numbers that a test gives to `interrupt_at` omit it.
const fn is_of_sdk(operation: &OwnedOperation) -> bool {
    matches!(
        operation,
        OwnedOperation::AboutNext { .. }
            | OwnedOperation::NoteUndo
            | OwnedOperation::LastSqlStep { .. }
            | OwnedOperation::NoteSqlStep { .. }
            | OwnedOperation::IsReplaced
            | OwnedOperation::IsInTransaction
            | OwnedOperation::FailNextWait { .. }
    )
}

//! Simulated workers. They run the programs in `programs`, and die at any time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_channel::Outcome;
use halfmoon_client::{Sleep, StateError};
use halfmoon_host::offers::{Heard, Offers};
use halfmoon_host::operation::{Finished, Message};
use halfmoon_host::value::Value;
use halfmoon_host::{
    AcquireError, Acquiring, Arena, Host, Invocation, ValueAnswer, Worker, WorkerLost,
    WorkerRequest,
};
use halfmoon_registry::manifest::Version;

use super::caller::{Answer, Caller, Gate, MostTries, Stopped, copy_answer};
use super::offers::Board;
use super::programs;
use super::sagas::Provider;
use crate::check::Judge;
use crate::host::engine::{EngineProcess, EngineTrouble};
use crate::random::Random;
use crate::time::{MILLI, SECOND};

/// Chance in a million that a worker dies during an invocation.
const DIES_CHANCE: u64 = 120_000;

/// A worker that dies does so within this time after its invocation has begun, in ns.
const DIES_WITHIN_NS: u64 = 3 * MILLI;

/// Chance in a million that an invocation in a flaky tree asks for another attempt.
const RETRIES_CHANCE: u64 = 200_000;

/// Such an invocation does so after at most this many operations.
const RETRIES_WITHIN: u64 = 14;

/// The pause that it asks for, in ms. This is long enough for its root to be suspended.
const RETRY_AFTER_MS: u64 = 1050;

/// How long fetching a binary may take, in ns.
const FETCH_WITHIN_NS: u64 = 20 * SECOND;

const BINARY_KEPT: &str = "a binary is there as long as roots run it";

/// The workers of one process of an engine.
pub(super) struct Workers {
    process: EngineProcess,
    judge: Judge,
    most_tries: MostTries,
    gate: Gate,
    provider: Rc<Provider>,
    board: Rc<Board>,
    random: RefCell<Random>,
    /// Binaries that were fetched.
    binaries: RefCell<BTreeSet<Version>>,
}

/// A worker, for one invocation.
struct SimWorker {
    workers: Rc<Workers>,
    version: Version,
    /// A timer that fires when the worker dies. `None`: the worker survives the invocation.
    until_death: RefCell<Option<Sleep>>,
    /// The number of operations after which the function asks for another attempt. `None`: it does not.
    until_retry: Cell<Option<u64>>,
    running: RefCell<Option<RunningProgram>>,
}

/// The program that a worker runs, and its connection to the engine.
struct RunningProgram {
    caller: Rc<Caller>,
    program: Pin<Box<dyn Future<Output = Result<Vec<u8>, Stopped>>>>,
}

impl Workers {
    pub(super) fn new(
        process: EngineProcess,
        judge: Judge,
        most_tries: MostTries,
        gate: Gate,
        provider: Rc<Provider>,
        board: Rc<Board>,
        random: Random,
    ) -> Rc<Self> {
        let (random, binaries) = (RefCell::new(random), RefCell::default());
        Rc::new(Self { process, judge, most_tries, gate, provider, board, random, binaries })
    }

    fn has(&self, trouble: EngineTrouble) -> bool {
        self.process.trouble.get() == Some(trouble)
    }

    /// Fetches a binary when this engine runs it for the first time.
    async fn fetch(&self, version: Version) -> Result<(), AcquireError> {
        let trouble = self.process.trouble.get().filter(|trouble| !trouble.is_of_programs());
        match (trouble, self.binaries.borrow().contains(&version)) {
            (None | Some(EngineTrouble::ReadOnly), true) => return Ok(()),
            (Some(trouble), _) => return Err(AcquireError::Machine(trouble.error().to_owned())),
            (None, false) => {}
        }

        let now_ns = self.process.executor.now_ns();
        let found = match self.process.state.get_binary(version.0, now_ns + FETCH_WITHIN_NS).await {
            Ok(found) => found,
            Err(StateError::Closed) => return Err(AcquireError::Stopping),
            Err(error) => return Err(AcquireError::NoBinary(error.to_string())),
        };

        // The binary may be missing because this engine was evicted. The engine finds that out only by
        // applying the log.
        let log = &self.process.log;
        if found.is_none() && (log.catch_up().await.is_err() || log.is_evicted()) {
            return Err(AcquireError::Stopping);
        }

        if found.is_none_or(|binary| Version::of(&binary) != version) {
            self.judge.report(
                now_ns,
                BINARY_KEPT,
                format!("{version} is missing, or has other bytes"),
            );
        }

        self.binaries.borrow_mut().insert(version);
        Ok(())
    }
}

impl Host for Workers {
    fn acquire(self: Rc<Self>, request: WorkerRequest) -> Acquiring {
        Box::pin(async move {
            self.fetch(request.version).await?;
            if self.has(EngineTrouble::NoLibrary) && request.depth >= self.process.number % 2 {
                return Err(AcquireError::Declined(EngineTrouble::NoLibrary.error().to_owned()));
            }
            let (dies_after_ns, until_retry) = {
                let mut random = self.random.borrow_mut();
                let retries =
                    request.root.name() == programs::FLAKY && random.chance(RETRIES_CHANCE);
                let dies = request.root.name() != programs::STRICT && random.chance(DIES_CHANCE);
                (
                    dies.then(|| random.within(1..=DIES_WITHIN_NS)),
                    retries.then(|| random.below(RETRIES_WITHIN) >> random.below(3)),
                )
            };
            let until_death = dies_after_ns.map(|ns| self.process.executor.sleep(ns));
            let worker = SimWorker {
                workers: self,
                version: request.version,
                until_death: RefCell::new(until_death),
                until_retry: Cell::new(until_retry),
                running: RefCell::default(),
            };
            Ok(Rc::new(worker) as Rc<dyn Worker>)
        })
    }

    fn check(&self) -> Result<(), String> {
        let shown = self.process.trouble.get().filter(|it| *it == EngineTrouble::ReadOnly);
        shown.map_or(Ok(()), |trouble| Err(trouble.error().to_owned()))
    }

    fn problems(&self) -> Vec<String> {
        let trouble = self.process.trouble.get().filter(|trouble| trouble.is_of_programs());
        trouble.iter().map(|trouble| trouble.error().to_owned()).collect()
    }

    fn exchange(&self, offers: Offers) -> Heard {
        let trouble = self.process.trouble.get();
        let starts_all = trouble.is_none_or(|trouble| trouble == EngineTrouble::NoMemory);
        self.board.exchange(self.process.node, offers, starts_all)
    }

    fn deployed(&self, binaries: &BTreeSet<Version>) {
        self.binaries.borrow_mut().retain(|version| binaries.contains(version));
    }
}

impl SimWorker {
    fn answer(&self, id: u64, answer: Answer) {
        if let Some(running) = &*self.running.borrow() {
            running.caller.answer(id, answer);
        }
    }
}

impl Worker for SimWorker {
    fn invoke(&self, invocation: &Invocation<'_>) -> Result<(), WorkerLost> {
        let Workers { process, most_tries, gate, provider, .. } = &*self.workers;
        let (id, executor) = (invocation.instance, process.executor.clone());
        let caller = Rc::new(Caller::new(
            id,
            self.version,
            executor,
            most_tries.clone(),
            gate.clone(),
            Rc::clone(provider),
        ));
        let (function, input) = (invocation.function.clone(), invocation.input.bytes().to_vec());
        let program = Box::pin(programs::run(Rc::clone(&caller), function, input));
        self.running.replace(Some(RunningProgram { caller, program }));
        Ok(())
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Result<Message, WorkerLost>> {
        if let Some(until_death) = &mut *self.until_death.borrow_mut()
            && Pin::new(until_death).poll(context).is_ready()
        {
            return Poll::Ready(Err(match self.workers.has(EngineTrouble::NoMemory) {
                true => WorkerLost::NoMemory(EngineTrouble::NoMemory.error().to_owned()),
                false => WorkerLost::Died("killed by the simulator".to_owned()),
            }));
        }

        let mut running = self.running.borrow_mut();
        let Some(RunningProgram { caller, program }) = &mut *running else {
            return Poll::Ready(Err(WorkerLost::Broke("it runs nothing".to_owned())));
        };

        if let Poll::Ready(ended) = program.as_mut().poll(context) {
            running.take();
            return Poll::Ready(Ok(Message::Finish(match ended {
                Ok(result) => Finished::Returned(result.into()),
                Err(Stopped::AttemptEnded) => Finished::Unwound,
                Err(Stopped::Retry(why)) => Finished::Retry { why, after_ms: RETRY_AFTER_MS },
                Err(Stopped::RetrySoon(why)) => Finished::Retry { why, after_ms: 0 },
                Err(Stopped::Failed(why)) => Finished::Failed(why.into_bytes().into()),
            })));
        }

        let Some(message) = caller.next_message() else { return Poll::Pending };
        if self.until_retry.replace(self.until_retry.get().and_then(|left| left.checked_sub(1)))
            == Some(0)
        {
            running.take();
            let why = "a service is away".to_owned();
            return Poll::Ready(Ok(Message::Finish(Finished::Retry {
                why,
                after_ms: RETRY_AFTER_MS,
            })));
        }
        Poll::Ready(Ok(message))
    }

    fn vacate(&self) -> bool {
        self.running.borrow().is_none()
    }

    fn reply(&self, id: u64, answer: &Outcome<'_>) -> Result<(), WorkerLost> {
        self.answer(id, copy_answer(answer));
        Ok(())
    }

    fn reply_value(&self, id: u64, value: &Value, kind: ValueAnswer) -> Result<bool, WorkerLost> {
        let bytes = value.bytes().to_vec();
        let answer = match kind {
            ValueAnswer::Value => Answer::Value(bytes),
            ValueAnswer::CalleeFailed => Answer::CalleeFailed(bytes),
        };
        self.answer(id, answer);
        Ok(true)
    }

    fn mark_panicked(&self) {}

    fn arena(&self) -> Option<Rc<dyn Arena>> {
        None
    }
}

//! The requests of a simulated worker to its engine, and how a program waits for the answers.
#![expect(clippy::wildcard_enum_match_arm, reason = "any other answer is unexpected")]

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::Poll;

use halfmoon_channel::{Data, Outcome, OutcomeOf, Refusal};
use halfmoon_client::Executor;
use halfmoon_host::operation::{Message, Operation};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::payload::Waited;
use halfmoon_wire::scan::Page;
use halfmoon_wire::wait::Request;
use halfmoon_wire::{InstanceId, many};

use super::programs::decode_number;
use super::sagas::Provider;
use crate::time::MILLI;

/// The error of an attempt that does not get a secret.
pub(super) const NO_SECRET: &str = "a secret is missing";

/// One invocation, as its program sees it. The program asks for operations. The worker sends them to the
/// engine, and brings back the answers.
pub(super) struct Caller {
    instance: InstanceId,
    /// The binary that runs the program.
    version: Version,
    executor: Executor,
    most_tries: MostTries,
    gate: Gate,
    provider: Rc<Provider>,
    /// The id of the next operation.
    next_id: Cell<u64>,
    /// Operations that the worker has not sent to the engine yet.
    asked: RefCell<VecDeque<Message>>,
    /// Answers that the program has not taken yet, by the ids of their operations.
    answers: RefCell<BTreeMap<u64, Answer>>,
}

/// The most tries that any transaction has needed. A try is one execution of the transaction's body. Clones
/// are handles to the same number.
#[derive(Clone, Default)]
pub(super) struct MostTries(Rc<Cell<u32>>);

/// Programs may wait at the gate. It is closed for as long as it has more than one strong reference.
pub(super) type Gate = Weak<()>;

/// Why a program does not go on.
pub(super) enum Stopped {
    /// The engine has ended the attempt.
    AttemptEnded,
    /// The program lacks something, and asks for another attempt after a long pause.
    Retry(String),
    /// The same, after the usual pause.
    RetrySoon(String),
    /// Something has happened that never should.
    Failed(String),
}

/// An answer of the engine.
pub(super) type Answer = OutcomeOf<Vec<u8>, String>;

type ProgramResult<T> = Result<T, Stopped>;

impl MostTries {
    /// Notes that a transaction has begun its try with this number.
    pub(super) fn note(&self, tries: u32) {
        self.0.set(self.0.get().max(tries));
    }

    pub(super) fn get(&self) -> u32 {
        self.0.get()
    }
}

/// Copies an answer of the engine. A simulated worker shares no memory with its engine, so the answer has all
/// of its data.
pub(super) fn copy_answer(outcome: &Outcome<'_>) -> Answer {
    let bytes = |data: Data<'_>| match data {
        Data::Inline(bytes) => Ok::<_, Infallible>(bytes.to_vec()),
        Data::Shared(_) => unreachable!("no memory is shared"),
    };
    let Ok(answer) = outcome.try_map(bytes, str::to_owned);
    answer
}

/// Returns the reason for a program to stop after an answer that it did not expect.
pub(super) fn unexpected(answer: Answer) -> Stopped {
    match answer {
        Answer::Ended(_) => Stopped::AttemptEnded,
        Answer::CalleeFailed(error) => {
            Stopped::Failed(String::from_utf8_lossy(&error).into_owned())
        }
        other => Stopped::Failed(format!("the engine answers {other:?}")),
    }
}

impl Caller {
    pub(super) fn new(
        instance: InstanceId,
        version: Version,
        executor: Executor,
        most_tries: MostTries,
        gate: Gate,
        provider: Rc<Provider>,
    ) -> Self {
        Self {
            instance,
            version,
            executor,
            most_tries,
            gate,
            provider,
            next_id: Cell::new(1),
            asked: RefCell::default(),
            answers: RefCell::default(),
        }
    }

    /// Takes the next message to the engine.
    pub(super) fn next_message(&self) -> Option<Message> {
        self.asked.borrow_mut().pop_front()
    }

    /// Stores the engine's answer to an operation, for the program to take.
    pub(super) fn answer(&self, id: u64, answer: Answer) {
        self.answers.borrow_mut().insert(id, answer);
    }

    pub(super) fn instance(&self) -> InstanceId {
        self.instance
    }

    /// A part of the hash of the binary that runs the program.
    pub(super) fn version(&self) -> i64 {
        decode_number(Some(&self.version.0), 0)
    }

    pub(super) fn most_tries(&self) -> &MostTries {
        &self.most_tries
    }

    pub(super) fn provider(&self) -> &Provider {
        &self.provider
    }

    /// Random bytes, the same in every attempt.
    pub(super) async fn draw(&self) -> ProgramResult<[u8; 32]> {
        match self.ask(Operation::Random).await? {
            Answer::Draw(bytes) => Ok(bytes),
            other => Err(unexpected(other)),
        }
    }

    pub(super) async fn sleep(&self, ns: u64) {
        self.executor.sleep(ns).await;
    }

    /// Keeps the worker until the gate is open.
    pub(super) async fn pass_gate(&self) {
        while self.gate.strong_count() > 1 {
            self.sleep(10 * MILLI).await;
        }
    }

    pub(super) async fn secret(&self, name: &str) -> ProgramResult<Vec<u8>> {
        match self.ask(Operation::Secret { name: name.to_owned() }).await? {
            Answer::Value(value) => Ok(value),
            Answer::Refused { code: Refusal::NotAllowed, .. } => {
                Err(Stopped::Retry(NO_SECRET.to_owned()))
            }
            other => Err(unexpected(other)),
        }
    }

    pub(super) async fn read(&self, table: &str, key: &[u8]) -> ProgramResult<Option<Vec<u8>>> {
        let (table, key) = (table.to_owned(), key.to_vec());
        match self.ask(Operation::Read { table, key }).await? {
            Answer::Value(value) => Ok(Some(value)),
            Answer::Absent => Ok(None),
            other => Err(unexpected(other)),
        }
    }

    pub(super) async fn read_many(
        &self,
        table: &str,
        keys: &[&[u8]],
    ) -> ProgramResult<Vec<Option<Vec<u8>>>> {
        let (table, keys) = (table.to_owned(), many::encode_keys(keys).into());
        match self.ask(Operation::ReadMany { table, keys }).await? {
            Answer::Value(values) => match many::decode_values(&values) {
                Ok(values) => Ok(values.iter().map(|value| value.map(<[u8]>::to_vec)).collect()),
                Err(error) => Err(Stopped::Failed(error.to_string())),
            },
            other => Err(unexpected(other)),
        }
    }

    pub(super) async fn write(&self, table: &str, key: &[u8], value: Vec<u8>) -> ProgramResult<()> {
        let (table, key, value) = (table.to_owned(), key.to_vec(), Some(value.into()));
        self.ask_without_result(Operation::Write { table, key, value }).await
    }

    pub(super) async fn write_at(
        &self,
        table: &str,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> ProgramResult<()> {
        let (table, key, bytes) = (table.to_owned(), key.to_vec(), bytes.to_vec().into());
        self.ask_without_result(Operation::WriteAt { table, key, offset: offset as u64, bytes })
            .await
    }

    pub(super) async fn delete(&self, table: &str, key: &[u8]) -> ProgramResult<()> {
        let (table, key) = (table.to_owned(), key.to_vec());
        self.ask_without_result(Operation::Write { table, key, value: None }).await
    }

    pub(super) async fn begin(&self) -> ProgramResult<()> {
        self.ask_without_result(Operation::TxnBegin).await
    }

    /// Commits the transaction. Returns `false` if its body has to run again.
    pub(super) async fn commit(&self) -> ProgramResult<bool> {
        match self.ask(Operation::TxnCommit).await? {
            Answer::Committed => Ok(true),
            Answer::Conflict => Ok(false),
            other => Err(unexpected(other)),
        }
    }

    /// Calls several functions concurrently, and waits for their results.
    pub(super) async fn call(&self, callees: &[(&str, &[u8])]) -> ProgramResult<Vec<Vec<u8>>> {
        let mut calls = Vec::new();
        for (function, input) in callees {
            let (function, input) = ((*function).to_owned(), input.to_vec().into());
            // The id of a call is that of the operation which begins it.
            calls.push(self.next_id.get());
            self.ask_without_result(Operation::CallBegin { function, input }).await?;
        }

        let mut results = Vec::new();
        for call in calls {
            match self.ask(Operation::Join { call }).await? {
                Answer::Value(result) => results.push(result),
                other => return Err(unexpected(other)),
            }
        }

        Ok(results)
    }

    /// Starts a root that no caller waits for. Returns its id.
    pub(super) async fn spawn(&self, function: &str, input: &[u8]) -> ProgramResult<u128> {
        let (function, input) = (function.to_owned(), input.to_vec().into());
        self.ask_for_root(Operation::Spawn { function, input }).await
    }

    /// Starts a root that does not begin before a time.
    pub(super) async fn spawn_at(
        &self,
        at_ns: u64,
        function: &str,
        input: &[u8],
    ) -> ProgramResult<u128> {
        let (function, input) = (function.to_owned(), input.to_vec().into());
        self.ask_for_root(Operation::SpawnAt { function, input, at_ns }).await
    }

    /// Calls a function that is declared to wait. Returns the id of the child.
    pub(super) async fn start_child(&self, function: &str, input: &[u8]) -> ProgramResult<u128> {
        let (function, input) = (function.to_owned(), input.to_vec().into());
        self.ask_for_root(Operation::Call { function, input }).await
    }

    pub(super) async fn cancel_child(&self, child: u128) -> ProgramResult<()> {
        self.ask_without_result(Operation::CancelChild { child }).await
    }

    /// All keys of a table that begin with `prefix`.
    pub(super) async fn scan(&self, table: &str, prefix: &[u8]) -> ProgramResult<Vec<Vec<u8>>> {
        let (mut keys, mut after) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let (table, prefix) = (table.to_owned(), prefix.to_vec());
            let page = match self
                .ask(Operation::Scan { table, prefix, after: after.map(Into::into) })
                .await?
            {
                Answer::Value(page) => {
                    Page::decode(&page).map_err(|error| Stopped::Failed(error.to_string()))?
                }
                other => return Err(unexpected(other)),
            };
            keys.extend(page.keys);
            after = page.next;
            if after.is_none() {
                return Ok(keys);
            }
        }
    }

    async fn ask_for_root(&self, operation: Operation) -> ProgramResult<u128> {
        match self.ask(operation).await? {
            Answer::Instance(id) => Ok(id),
            other => Err(unexpected(other)),
        }
    }

    /// Runs a side effect. The effect may run several times, but all attempts get the same result. `effect`
    /// gets the time in ns.
    pub(super) async fn side_effect(
        &self,
        effect: impl Fn(u64) -> Vec<u8>,
    ) -> ProgramResult<Vec<u8>> {
        match self.ask(Operation::SideEffectBegin).await? {
            Answer::Value(recorded) => return Ok(recorded),
            Answer::Go => {}
            other => return Err(unexpected(other)),
        }
        let own = effect(self.executor.now_ns());
        match self.ask(Operation::SideEffectDone { result: own.clone().into() }).await? {
            Answer::Done => Ok(own),
            Answer::Value(recorded) => Ok(recorded),
            other => Err(unexpected(other)),
        }
    }

    pub(super) async fn now(&self) -> ProgramResult<u64> {
        match self.ask(Operation::Now).await? {
            Answer::Time(time) => Ok(time),
            other => Err(unexpected(other)),
        }
    }

    /// The time of a new step.
    pub(super) async fn fresh_now(&self) -> ProgramResult<u64> {
        self.ask_without_result(Operation::Fence).await?;
        self.now().await
    }

    pub(super) async fn wait(&self, request: &Request<'_>) -> ProgramResult<Waited> {
        match self.ask(Operation::Wait { request: request.encode().into() }).await? {
            Answer::Value(index) if index.len() == 1 => Ok(Waited::Changed(index[0])),
            Answer::Absent => Ok(Waited::TimedOut),
            Answer::Refused { code: Refusal::Cancelled, .. } => Ok(Waited::Cancelled),
            other => Err(unexpected(other)),
        }
    }

    /// Asks for an operation that has no result.
    pub(super) async fn ask_without_result(&self, operation: Operation) -> ProgramResult<()> {
        match self.ask(operation).await? {
            Answer::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    /// Asks for an operation, and waits for the answer.
    pub(super) async fn ask(&self, operation: Operation) -> ProgramResult<Answer> {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        self.asked.borrow_mut().push_back(Message::Ask(id, operation));

        // No waker is needed: after each answer, the engine asks the worker for the next message, and the
        // worker then polls the program.
        let answer = poll_fn(|_| match self.answers.borrow_mut().remove(&id) {
            Some(answer) => Poll::Ready(answer),
            None => Poll::Pending,
        });
        Ok(answer.await)
    }
}

//! What the SDK of another language needs, if that language has its own threads and its own event loop.
//!
//! This module is for `ffi/python`, and [`in_database`] is for `ffi/postgres`. It is not part of the public
//! API, and may change in any release.
//!
//! The other language takes invocations from a [`Runner`] or from [`Tasks`], runs the function, and calls
//! [`Runner::finish`]. The futures of a thread's runner block, and are never pending. Those of a task are
//! polled again after an [`Event::Message`], or after [`ROOM_PAUSE`] if they have woken themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use halfmoon_channel::{Cause, ErrorKind, WorkerError, WorkerSide, connect_from_env};
use halfmoon_channel::{Draft, Incoming, Invocation, RunsAs, Slot, TaskSide, webhook};

use crate::app::Handler;
#[cfg(feature = "json")]
pub use crate::json::parts::Origin;
#[cfg(feature = "json")]
use crate::json::parts::{Origins, Reads};
use crate::link::{Link, Port};
pub use crate::mailbox::ROOM_PAUSE;
use crate::mailbox::{self, Mailbox, Timer};
use crate::ops::Ops;
pub use crate::ops::databases::{Given, Needs, SqlStep, in_database, in_database_async};
use crate::ops::transactions::Writes;
use crate::serve::{Threads, conclude};
use crate::webhook::{Request, Response, Webhook};
use crate::{App, AsyncCtx, Ctx, Error, Function, Pending, Result, Value};

/// The channel of one thread, or of one invocation of an async function.
pub struct Runner {
    /// The operations.
    pub ctx: AsyncCtx,
    /// The writes of the transaction that is open.
    writes: Writes,
    threads: Arc<Threads>,
}

/// An invocation that a runner has begun.
pub struct Begun {
    /// The function's name. The program may have no such function.
    pub function: String,
    /// The input.
    pub input: Value,
    /// Each of these needs a new thread.
    pub more_runners: Vec<Runner>,
}

/// The messages for all async functions of a worker.
pub struct Tasks {
    side: TaskSide,
    threads: Arc<Threads>,
    mailboxes: BTreeMap<Slot, Arc<Mailbox>>,
}

/// What has happened in a slot for async functions.
pub enum Event {
    /// A function has to run.
    Begun(Box<(Runner, Begun)>),
    /// The function may be able to go on.
    Message,
    /// The engine has given the function up. Stop it, and call [`Runner::give_up`] before `finish`.
    GivenUp,
}

/// Declares a function whose code is in the other language.
#[must_use]
pub fn function(name: &str, is_async: bool, webhook: Option<Webhook>) -> Function {
    let absent = |_: &mut Ctx, _: &[u8]| Err(Error::retry("this function is not written in Rust"));
    let runs_as = if is_async { RunsAs::Task } else { RunsAs::Thread };
    Function { webhook, ..Function::with(name, Handler::Blocking(Arc::new(absent)), runs_as) }
}

/// The runner of a worker's first thread, and its async functions if it has some.
#[must_use]
pub fn open(app: &App, worker: WorkerSide) -> (Runner, Option<Tasks>) {
    let threads = Threads::new(app, &worker);
    let tasks = app.has_tasks().then(|| Tasks {
        side: worker.tasks(),
        threads: Arc::clone(&threads),
        mailboxes: BTreeMap::new(),
    });
    (Runner::new(Port::Thread(worker), &threads), tasks)
}

/// Parses the input of a webhook.
pub fn parse_request(input: &[u8]) -> Result<Request> {
    crate::webhook::request(input)
}

/// The result of a webhook.
pub fn encode_response(response: Response) -> Result<Vec<u8>> {
    response.into_result()
}

/// Parses the result of a webhook.
#[must_use]
pub fn parse_response(result: &[u8]) -> Option<webhook::Response> {
    webhook::Response::decode(result)
}

/// A second handle of a call. Only one of the two may be joined.
pub fn duplicate(call: &Pending) -> Pending {
    Pending { id: call.id, function: call.function.clone(), child: call.child }
}

/// Whether an error belongs to one attempt alone, and so cannot be the result of a function.
#[must_use]
pub const fn is_of_attempt(error: &Error) -> bool {
    error.is_of_attempt()
}

impl Runner {
    fn new(port: Port, threads: &Arc<Threads>) -> Self {
        let ctx = AsyncCtx { ops: Ops::new(Link::new(port)) };
        Self { ctx, writes: Writes::default(), threads: Arc::clone(threads) }
    }

    /// Tells the engine that the host has refused the thread for this runner. For the first one, this says
    /// that the worker cannot run anything.
    pub fn lacks_thread(&self) {
        self.threads.lacks_thread(self.ctx.ops.link.slot().number());
    }

    /// Blocks until this thread has an invocation. `None` if the engine wants this process to end.
    pub fn next_invocation(&mut self) -> Result<Option<Begun>, WorkerError> {
        Ok(self.ctx.ops.link.next_invocation()?.map(|invocation| self.begin(invocation)))
    }

    fn begin(&mut self, invocation: Invocation) -> Begun {
        let Invocation { function, instance, attempt, time_limit_ms, input } = invocation;
        let ops = &mut self.ctx.ops;
        ops.begin(instance, attempt, time_limit_ms);
        ops.link.flaws.uses_handles = true;

        let mut sides = Vec::new();
        if let Some(declared) = self.threads.app.find(&function) {
            ops.declare(declared);
            if declared.runs_as == RunsAs::Thread {
                sides = self.threads.sides_to_start(ops.link.slot());
            }
        }

        let runner = |side| Self::new(Port::Thread(side), &self.threads);
        let more_runners = sides.into_iter().map(runner).collect();
        Begun { function, input: Value::new(input), more_runners }
    }

    /// Ends this attempt, so that another one is made. The function's result does not count then. If the
    /// attempt is over already, the first reason stays.
    pub fn end_with(&mut self, error: Error) {
        self.end_for(Cause::Other, error);
    }

    /// The same, with the cause that the engine is told.
    pub fn end_for(&mut self, cause: Cause, error: Error) {
        if self.ctx.ops.link.check().is_ok() {
            self.ctx.ops.link.end_for(cause, error);
        }
    }

    /// Notes that the other language has refused an operation. So no transaction commits without it.
    pub fn note_refusal(&mut self, error: Error) {
        drop(self.ctx.ops.link.refusals.note(error));
    }

    /// Notes that the engine does not wait for this attempt any more.
    pub const fn give_up(&mut self) {
        self.ctx.ops.link.end();
    }

    /// Tells the engine what the function has returned.
    pub async fn finish(&mut self, returned: Result<Vec<u8>>) -> Result<(), WorkerError> {
        conclude(&mut self.ctx.ops, Ok(returned)).await.map(drop)
    }

    /// The time that the next side effect may take.
    #[must_use]
    pub fn time_limit_of_next(&self) -> Option<Duration> {
        self.ctx.ops.time_limit_of_next()
    }

    /// Begins a side effect. Returns its result if that is recorded already.
    pub async fn begin_side_effect(&mut self) -> Result<Option<Value>> {
        self.ctx.ops.begin_side_effect().await
    }

    /// Records the result of a side effect. Returns the result that counts.
    pub async fn end_side_effect(&mut self, result: Vec<u8>) -> Result<Value> {
        self.ctx.ops.end_side_effect(Ok(result)).await
    }

    /// The steps that the database in this secret has to have, as in [`Given::earlier`].
    pub async fn earlier_sql_steps(&mut self, secret: &str) -> Result<Vec<SqlStep>> {
        let request = self.ctx.ops.ask_for_last_step(secret).await?;
        self.ctx.ops.take_earlier_steps(secret, request).await
    }

    /// Notes a SQL step whose outcome is recorded. `has_run`: this attempt has been to the database for it.
    pub async fn note_sql_step(
        &mut self,
        secret: &str,
        step: SqlStep,
        has_run: bool,
    ) -> Result<()> {
        self.ctx.ops.note_sql_step(secret, step, has_run).await
    }

    /// Begins a run of a transaction's body. Reads and calls of `ctx` then belong to it.
    pub async fn begin_transaction(&mut self) -> Result<()> {
        self.writes = Writes::default();
        self.ctx.ops.begin_transaction().await
    }

    /// Writes an object when the transaction commits. `None` deletes it.
    pub async fn write_in_transaction(
        &mut self,
        table: &str,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<()> {
        let ops = &mut self.ctx.ops;
        let write = match value {
            Some(value) => ops.begin_write(table, key, value).await?,
            None => ops.begin_delete(table, key).await?,
        };
        self.writes.add(ops, write).await
    }

    /// Writes a range of an object when the transaction commits.
    pub async fn write_at(
        &mut self,
        table: &str,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> Result<()> {
        let write = self.ctx.ops.begin_write_at(table, key, offset, bytes).await?;
        self.writes.add(&mut self.ctx.ops, write).await
    }

    /// Writes an object from a draft when the transaction commits.
    pub async fn write_draft_in_transaction(
        &mut self,
        table: &str,
        key: &[u8],
        value: Draft,
    ) -> Result<()> {
        let write = self.ctx.ops.begin_write_draft(table, key, value).await?;
        self.writes.add(&mut self.ctx.ops, write).await
    }

    /// Ends a run of a transaction's body. Returns `None` if the body has to run again.
    pub async fn end_transaction(&mut self, result: Result<()>) -> Result<Option<()>> {
        self.ctx.ops.end_transaction(std::mem::take(&mut self.writes), result).await
    }
}

/// What the other language needs to keep the rules for changed types.
#[cfg(feature = "json")]
impl Runner {
    /// Notes that the function names a callee by a text, which may come from its input.
    pub const fn note_call_by_name(&mut self) {
        self.ctx.ops.link.flaws.uses_handles = false;
    }

    /// Notes that a stored value does not fit its type.
    pub fn note_unreadable(&mut self, why: &str) {
        self.ctx.ops.link.flaws.note_unreadable(&why);
    }

    /// Notes that the result of a call does not fit its type.
    pub fn note_unread_result(&mut self, why: &str) {
        self.ctx.ops.link.flaws.note_unread_result(&why);
    }

    /// Notes that the function has read an object as JSON. One that does not exist is empty. `rewrite` reads
    /// a text by the type, and writes it again. `removed` is as in [`crate::JsonTable::removed`].
    pub fn note_read(
        &mut self,
        table: &str,
        key: &[u8],
        value: &[u8],
        rewrite: impl Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
        removed: Vec<String>,
    ) {
        self.ctx.ops.remembered.note(table, key, value, Reads::Foreign(Box::new(rewrite), removed));
    }

    /// The bytes to write for this JSON. `origins` says which parts of it the function has read, and where.
    /// It is only asked if there are unknown fields.
    pub fn with_unknown_fields(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
        origins: impl FnOnce() -> Vec<Origin>,
    ) -> Result<Vec<u8>> {
        self.ctx.ops.before_write(table, key, json, || Origins::of(&origins()))
    }
}

impl Tasks {
    /// Blocks until there are messages, and puts each into the mailbox of its function. Returns the events,
    /// each with the number of its slot.
    pub fn receive(&mut self) -> Result<Vec<(u32, Event)>, WorkerError> {
        let mut messages = Vec::new();
        self.side.receive(&mut messages)?;
        let event = |(slot, message): (Slot, _)| (slot.number(), self.deliver(slot, message));
        Ok(messages.into_iter().map(event).collect())
    }

    fn deliver(&mut self, slot: Slot, message: Incoming) -> Event {
        if let Incoming::Invoke(invocation) = message {
            let port = mailbox::Port::new(self.threads.sender.for_slot(slot), Timer::Foreign);
            self.mailboxes.insert(slot, port.mailbox());
            let mut runner = Runner::new(Port::Task(port), &self.threads);
            let begun = runner.begin(invocation);
            return Event::Begun(Box::new((runner, begun)));
        }

        if matches!(message, Incoming::GivenUp) {
            return Event::GivenUp;
        }
        if let Some(mailbox) = self.mailboxes.get(&slot) {
            mailbox.put(message);
        }
        Event::Message
    }
}

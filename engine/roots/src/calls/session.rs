//! A *session* runs one attempt of a function: it finds a worker, runs the function there, and hands the
//! function's end to the caller. Meanwhile, the function asks for one operation after another, and the module
//! `operations` carries them out. Each callee runs concurrently, in a session of its own (module `calls`).

mod answers;
mod batches;
mod callees;
mod declined;
mod detached;
mod operations;
mod steps;
mod stores;
mod unjoined;
mod waits;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use halfmoon_channel::{EndReason, Outcome as Answer, Refusal};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::value::Value;
use halfmoon_host::{AcquireError, Invocation, Worker, WorkerLost, WorkerRequest, arena_full};
use halfmoon_protocol::batch::Batching;
use halfmoon_protocol::finish::Ending;
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::{Attempt, HOLD_MAX_NS, Refused, Stop};
use halfmoon_registry::Function;
use halfmoon_wire::{FunctionName, InstanceId, Tag};

use crate::base::Base;
use crate::base::journal::{Recorder, Slot};
use crate::base::ops::{EngineOps, Halt, OpsError};
use crate::base::trace::{self, Trace};
use crate::base::tree::{Awaited, Pressure, Tree};
use crate::calls::Calls;
use answers::RecordedWorker;
pub(crate) use batches::Wary;
use callees::{Call, Handles};
use declined::changes_something;
use operations::BegunEffect;
use steps::Steps;

/// How long a worker may take to unwind an attempt that is over, in ns.
const UNWIND_WITHIN_NS: u64 = 2_000_000_000;
/// An attempt that runs out of time is not to blame if the log or the state store did not answer. The timeout
/// counts as such an outage if the attempt has waited this long for an answer, in ns. For a short time limit,
/// half of the limit is enough.
const OUTAGE_AFTER_NS: u64 = 1_000_000_000;
/// Nor is the attempt to blame if other invocations have held it up for this long. For a short time limit, a
/// quarter of the limit is enough.
const HELD_UP_AFTER: Duration = Duration::from_secs(1);
/// The shortest pause between two checks of an attempt's deadline, in ns. The deadline moves on while the
/// attempt waits for reservations.
const CHECK_AGAIN_NS: u64 = 10_000_000;

/// Older workers do not know `Finish::Retry`. They report a result that is too long as a panic, with an error
/// that starts like this. Every attempt would have such a result, so the error is the function's answer.
const OLD_TOO_LONG_ERROR: &str = "the result cannot be sent: a value has at most";

/// Why an attempt broke off before its instance ended.
pub(crate) enum AttemptLost {
    /// The protocols have stopped the attempt.
    Stop(Halt),
    /// The attempt got no worker.
    NoWorker(AcquireError),
    /// The log or the state store did not answer in time. The function is attempted again, for as long as it
    /// takes.
    Outage(String),
    /// The worker or the function failed. The function is attempted again, until it has failed too often.
    Failed(String),
    /// The worker failed while it ran this many invocations. Another invocation may be to blame. So the
    /// function is attempted again in a worker with fewer others.
    SharedWorker { why: String, invocations: usize },
    /// The function wants another attempt, after at least `after_ns` if that is set.
    Retry { error: String, after_ns: Option<u64> },
    /// A [webhook](crate::calls::webhooks) has declined its request. The root ends like this, and leaves no
    /// trace.
    Declined(crate::base::Ended),
}

impl AttemptLost {
    /// The reason, for the span of the attempt.
    pub(crate) fn for_span(&self) -> String {
        match self {
            Self::Stop(stop) => stop.to_string(),
            Self::NoWorker(error) => error.to_string(),
            Self::Declined(_) => "the webhook has declined the request".to_owned(),
            Self::Outage(why)
            | Self::Failed(why)
            | Self::SharedWorker { why, .. }
            | Self::Retry { error: why, .. } => why.clone(),
        }
    }
}

/// The function of an attempt, and what it needs to run.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) function: Function,
    /// The place of the instance's journal; `None` if it needs none.
    pub(crate) slot: Option<Slot>,
    /// Whether a person has resumed the root with another version of its function.
    pub(crate) is_version_chosen: bool,
    /// The functions that wait for this one: the root's comes first, and the direct caller last.
    pub(crate) callers: Rc<Vec<FunctionName>>,
    /// The number of the attempt, from 1.
    pub(crate) attempt_number: u32,
    /// The positions in the log as of which the invocation sees functions and tables.
    pub(crate) positions: Positions,
    /// See [`WorkerRequest::invocations_max`].
    pub(crate) invocations_max: Option<usize>,
    /// Whether the root is parked if this attempt fails. For a callee, this is always false.
    pub(crate) is_last: bool,
    /// The caller's span. Once the attempt runs, this is its own span. `None` if the attempt is not traced,
    /// or if the root's Init names the span above it.
    pub(crate) trace: Option<Trace>,
}

/// An attempt on its worker.
struct Session {
    calls: Rc<Calls>,
    tree: Rc<Tree>,
    plan: Plan,
    worker: RecordedWorker,
    attempt: Box<Attempt<EngineOps>>,
    /// Calls that the function has begun and not joined, by the id of the request that began each.
    callees: BTreeMap<u64, Call>,
    handles: Handles,
    /// The bytes of the inputs of the callees that run.
    input_bytes: usize,
    /// The side effect that the function was told to make, until it has sent the result.
    begun_effect: Option<BegunEffect>,
    /// The object that the function wrote last, if no read came after that write.
    last_written: Option<Tag>,
    /// Whether a batch would be open if all tables were under `halfmoon-read`.
    would_batch: bool,
    /// The tables that the function has read.
    tables_read: crate::base::meter::TableSet,
    /// When a checkpoint was last asked for, in ns; 0 if there was no need yet.
    checkpoint_wanted_ns: u64,
    /// Whether the function has asked for more than secrets and the time.
    has_operated: bool,
    steps: Steps,
    /// Whether the function only repeats what it did before its root was suspended.
    is_replaying: bool,
}

/// Why an operation of the function has no answer.
enum Unanswered {
    /// The worker is lost.
    Worker(WorkerLost),
    /// The protocols refuse the operation, or stop the attempt.
    Stop(Halt),
    /// A callee is lost, and this attempt with it.
    Attempt(AttemptLost),
}

impl From<WorkerLost> for Unanswered {
    fn from(lost: WorkerLost) -> Self {
        Self::Worker(lost)
    }
}

impl From<WorkerLost> for AttemptLost {
    fn from(lost: WorkerLost) -> Self {
        match lost {
            WorkerLost::Shared { why, invocations } => Self::SharedWorker { why, invocations },
            WorkerLost::Died(_) | WorkerLost::Broke(_) => Self::Failed(lost.to_string()),
        }
    }
}

impl From<Halt> for Unanswered {
    fn from(stop: Halt) -> Self {
        Self::Stop(stop)
    }
}

/// Runs an attempt to its end, within the function's time limit.
pub(crate) async fn run(
    calls: &Rc<Calls>,
    tree: &Rc<Tree>,
    mut plan: Plan,
    mut attempt: Box<Attempt<EngineOps>>,
) -> Result<Ending<EngineOps>, AttemptLost> {
    let batching = batches::choose(calls, tree, &plan);
    let batched = (batching != Batching::Off).then(|| plan.function.name.clone());
    attempt.set_batching(batching);

    let identity = attempt.identity();
    let span_above = plan.trace.or(identity.trace);
    let subject = trace::Subject {
        function: &identity.function,
        instance: identity.instance,
        attempt: plan.attempt_number,
    };
    let mut span = trace::Open::attempt(&calls.base, span_above, subject);
    plan.trace = span.as_ref().and_then(trace::Open::place);

    let result = run_on_worker(calls, tree, plan, attempt).await;
    if let (Some(function), Err(lost)) = (batched, &result) {
        batches::note_loss(calls, tree, function, lost);
    }
    if let Some(span) = &mut span {
        match &result {
            Ok(ending) => span.ended(ending.outcome.ended.status),
            Err(lost) => span.set_error(lost.for_span()),
        }
    }
    result
}

/// Waits for a worker, and runs the attempt there.
async fn run_on_worker(
    calls: &Rc<Calls>,
    tree: &Rc<Tree>,
    plan: Plan,
    attempt: Box<Attempt<EngineOps>>,
) -> Result<Ending<EngineOps>, AttemptLost> {
    // The wait for a worker counts as an operation under way. So a caller that runs out of time meanwhile is
    // not blamed for it.
    let awaited = match plan.callers.is_empty() {
        true => Awaited::Worker { concurrency: plan.function.spec.concurrency },
        false => Awaited::WorkerOfCallee,
    };
    let wait = tree.begin_wait(calls.base.now_ns(), awaited);
    let host = Rc::clone(&calls.base.host);
    let worker = host.acquire(worker_request(&plan)).await.map_err(AttemptLost::NoWorker)?;
    drop(wait);

    let limit_ms = plan.function.spec.timeout_ms.max(1);
    let deadline_ns = calls.base.now_ns() + limit_ms * 1_000_000;
    let name = plan.function.name.clone();
    let (invocations_max, (held_up_before, _)) = (plan.invocations_max, tree.notes.held_up());
    let known_as = attempt.identity().known_as;
    let recorder = plan.slot.map(|slot| Recorder::new(&tree.journals, slot, known_as));
    let steps =
        Steps::new(tree, &calls.base.executor, place_in_tree(&plan, known_as), plan.callers.len());
    let session = Session {
        calls: Rc::clone(calls),
        tree: Rc::clone(tree),
        plan,
        worker: RecordedWorker::new(worker, recorder),
        attempt,
        callees: BTreeMap::new(),
        handles: Handles::default(),
        input_bytes: 0,
        begun_effect: None,
        last_written: None,
        would_batch: false,
        tables_read: crate::base::meter::TableSet::EMPTY,
        checkpoint_wanted_ns: 0,
        has_operated: false,
        steps,
        is_replaying: false,
    };

    let mut driven = std::pin::pin!(session.drive(limit_ms));
    if let Some(result) = wait_until_deadline(&calls.base, tree, deadline_ns, driven.as_mut()).await
    {
        return result;
    }

    // The session is dropped at the end of this function, which ends the worker.
    let late = format!("{name} did not end within {limit_ms} ms");
    let timeout_ns = OUTAGE_AFTER_NS.min(limit_ms * 1_000_000 / 2);
    if tree.longest_wait_ns(calls.base.now_ns()) >= timeout_ns {
        let why = "as it waited for the log, the state store or a worker";
        return Err(AttemptLost::Outage(format!("{late}, {why}")));
    }

    // The function may be the one that holds up the others. Its attempts get fewer neighbours each time, so
    // it is blamed in the end.
    let (held_up, invocations) = tree.notes.held_up();
    let is_held_up =
        held_up - held_up_before >= HELD_UP_AFTER.min(Duration::from_millis(limit_ms) / 4);
    if is_held_up && invocations_max != Some(1) {
        let why = format!("{late}, and others in the same worker may have held it up");
        let invocations = invocations.min(invocations_max.unwrap_or(usize::MAX));
        return Err(AttemptLost::SharedWorker { why, invocations });
    }
    Err(AttemptLost::Failed(late))
}

/// Waits for a session until its deadline. Returns `None` if the deadline passes first. The time in which its
/// tree waits to reserve objects does not count, so the deadline moves on by that time.
async fn wait_until_deadline<T>(
    base: &Base,
    tree: &Tree,
    deadline_ns: u64,
    mut session: impl Future<Output = T> + Unpin,
) -> Option<T> {
    let reserving_before_ns = tree.reservation_waits_ns(base.now_ns());
    let mut check_ns = deadline_ns;
    loop {
        let check = base.executor.sleep_until(check_ns);
        if let Either::Left(done) = first_of(&mut session, check).await {
            return Some(done);
        }

        let now_ns = base.now_ns();
        let reserving_ns = tree.reservation_waits_ns(now_ns) - reserving_before_ns;
        let moved_deadline_ns = deadline_ns + reserving_ns;
        if moved_deadline_ns <= now_ns {
            return None;
        }
        check_ns = moved_deadline_ns.max(now_ns + CHECK_AGAIN_NS);
    }
}

/// A name of an instance within its tree. It is the same in all attempts, and usually in all runs.
fn place_in_tree(plan: &Plan, known_as: InstanceId) -> u64 {
    match plan.callers.is_empty() {
        true => crate::base::trail::ROOT,
        false => plan.slot.map_or(known_as.0, Slot::number) as u64,
    }
}

fn worker_request(plan: &Plan) -> WorkerRequest {
    let Function { name, version, spec, .. } = &plan.function;
    WorkerRequest {
        version: *version,
        function: name.clone(),
        concurrency: spec.concurrency,
        depth: plan.callers.len(),
        root: plan.callers.first().unwrap_or(name).clone(),
        recursive: plan.callers.contains(name),
        runs_as: spec.runs_as,
        interpreted: spec.interpreted,
        invocations_max: plan.invocations_max,
    }
}

impl Session {
    /// Runs the function to its end.
    async fn drive(mut self, limit_ms: u64) -> Result<Ending<EngineOps>, AttemptLost> {
        self.attempt.ops().land_values_in(self.worker.arena());
        self.is_replaying = self.has_entries_ahead() || self.repeats_wait();
        let identity = self.attempt.identity();
        let place = place_in_tree(&self.plan, identity.known_as);
        let invocation = Invocation {
            root: identity.root,
            voice: identity.seed.map_or(identity.root.0, |seed| seed.secret) ^ u128::from(place),
            is_replaying: self.is_replaying,
            function: &self.plan.function.name,
            instance: self.attempt.identity().known_as,
            attempt: self.plan.attempt_number,
            time_limit_ms: limit_ms,
            input: self.attempt.input(),
            tree: &self.tree.notes,
        };
        self.note_reached();
        self.worker.invoke(&invocation)?;

        match self.serve_operations().await {
            Ok(finished) => self.finish(finished).await,
            Err(Unanswered::Worker(lost)) => Err(lost.into()),
            Err(Unanswered::Attempt(AttemptLost::Stop(stop)) | Unanswered::Stop(stop)) => {
                self.end_stopped(stop).await
            }
            Err(Unanswered::Attempt(lost)) => {
                unwind(&self.calls.base, self.worker.into_inner(), EndReason::Restart);
                Err(lost)
            }
        }
    }

    /// Carries out operations until the function ends.
    async fn serve_operations(&mut self) -> Result<Finished, Unanswered> {
        loop {
            let message = match self.attempt.batched_writes() {
                0 => self.next_message().await?,
                _ => self.next_message_in_batch().await?,
            };
            match message {
                Message::Ask(id, operation) => {
                    self.has_operated |=
                        !matches!(operation, Operation::Secret { .. } | Operation::Now);
                    self.tree.may_have_changed.update(|may| may || changes_something(&operation));
                    self.want_checkpoint_if_due();
                    let answered = self.answer(id, operation).await;
                    self.note_reached();
                    answered?;
                }
                Message::Finish(finished) => return Ok(finished),
            }
        }
    }

    /// Waits for the next message of the function. Meanwhile, a root sends its Init if a callee needs that.
    async fn next_message(&mut self) -> Result<Message, Unanswered> {
        let next = next_message_of(&*self.worker);
        if self.plan.callers.is_empty() {
            Ok(wait_and_send_init(&self.tree, &mut self.attempt, next).await??)
        } else {
            Ok(next.await?)
        }
    }

    /// Asks for a checkpoint of the root if one is due. One is due if the root has kept the log from being
    /// trimmed for [`HOLD_MAX_NS`]. One is also due in the last attempt before the root would be parked,
    /// because a parked root may wait for a very long time. And one is due if the log fills up.
    fn want_checkpoint_if_due(&mut self) {
        let now_ns = self.calls.base.now_ns();
        let since_ns = self.tree.held_since_ns().max(self.checkpoint_wanted_ns);
        let holds_for_long = now_ns.saturating_sub(since_ns) >= HOLD_MAX_NS;
        let may_be_parked = self.plan.is_last && self.checkpoint_wanted_ns == 0;
        let is_pressed = self.tree.pressure.get() > Pressure::None
            && self.checkpoint_wanted_ns <= self.tree.held_since_ns();
        if self.is_root() && (holds_for_long || may_be_parked || is_pressed) {
            self.checkpoint_wanted_ns = now_ns;
            self.attempt.want_checkpoint();
        }
    }

    fn is_root(&self) -> bool {
        self.plan.callers.is_empty()
    }

    /// Carries out an operation. If that fails, the function is told why. After a refusal, it may go on.
    async fn answer(&mut self, id: u64, operation: Operation) -> Result<(), Unanswered> {
        // The journal has the start of a call, too, but does not answer it.
        let is_in_journal = self.has_entries_ahead();
        let may_join = batches::may_join(&operation);
        self.would_batch &= may_join;
        let mut sent = if may_join { Ok(()) } else { self.send_batch().await };
        if sent.is_ok() && !is_in_journal && self.has_guarded_tables() {
            sent = Box::pin(self.admit(&operation)).await;
        }
        let replayed = sent.map_err(Unanswered::Stop).and_then(|()| self.replay(id, &operation));
        self.steps.note_asked(&operation, is_in_journal || matches!(replayed, Ok(true)));
        let done = match replayed {
            Ok(false) => self.carry_out(id, operation).await,
            replayed => replayed.map(drop),
        };

        match done {
            Err(Unanswered::Stop(Stop::Refused(refused))) => {
                let answer = Answer::Refused { code: refusal(refused), text: &refused.to_string() };
                Ok(self.worker.reply(id, &answer)?)
            }
            Err(Unanswered::Stop(Stop::Ops(OpsError::ArenaFull))) => {
                Ok(self.worker.reply(id, &arena_full())?)
            }
            Err(Unanswered::Stop(Stop::Ops(error))) if error.is_too_large() => {
                Ok(self.refuse(id, Refusal::TooLong, &error.to_string())?)
            }
            Err(Unanswered::Stop(stop)) => {
                self.worker.reply(id, &Answer::Ended(end_reason(&stop)))?;
                Err(Unanswered::Stop(stop))
            }
            Err(Unanswered::Attempt(lost)) => {
                self.worker.reply(id, &Answer::Ended(EndReason::Restart))?;
                Err(Unanswered::Attempt(lost))
            }
            done => done,
        }
    }

    /// Ends the instance, because its function has ended.
    async fn finish(mut self, finished: Finished) -> Result<Ending<EngineOps>, AttemptLost> {
        if matches!(&finished, Finished::Crashed(text) if !text.starts_with(OLD_TOO_LONG_ERROR)) {
            self.worker.mark_panicked();
        }
        match self.send_batch().await {
            Ok(()) => {}
            Err(Stop::Cancelled) => return self.end_cancelled().await,
            Err(stop) => return Err(AttemptLost::Stop(stop)),
        }

        let mut result = match finished {
            Finished::Returned(value) => Ok(value),
            Finished::Failed(value) => Err(value),
            Finished::Unwound => {
                return Err(AttemptLost::Failed("the function unwound by itself".to_owned()));
            }
            Finished::Retry { why, after_ms } => {
                let after_ns = (after_ms > 0).then(|| after_ms.saturating_mul(1_000_000));
                return Err(AttemptLost::Retry { error: why, after_ns });
            }
            Finished::Crashed(text) if text.starts_with(OLD_TOO_LONG_ERROR) => {
                Err(Value::Bytes(text.into_bytes().into()))
            }
            Finished::Crashed(text) => {
                let text = text.strip_prefix("panic: ").unwrap_or(&text);
                return Err(AttemptLost::Failed(format!("the function panicked: {text}")));
            }
        };

        self.check_replayed().map_err(AttemptLost::Stop)?;
        if self.plan.function.spec.webhook.is_some() {
            Box::pin(self.check_declined(&result)).await?;
        }
        if !self.is_root() {
            self.steps.note_end_of_callee(&self.plan.function.name, result.is_err());
        }

        // The function ends only when all of its calls have ended, including those that it did not join.
        for call in std::mem::take(&mut self.callees).into_values() {
            let Call::Live(call) = call else { continue };
            let joined = match Box::pin(self.wait_for_callee(call)).await {
                Ok(outcome) => Box::pin(self.attempt.join_calls(vec![outcome])).await.map(drop),
                Err(Unanswered::Stop(stop)) => Err(stop),
                Err(Unanswered::Attempt(lost)) => return Err(lost),
                Err(Unanswered::Worker(lost)) => return Err(lost.into()),
            };
            match joined {
                Ok(()) => {}
                Err(Stop::Cancelled) => return self.end_cancelled().await,
                Err(stop) => return Err(AttemptLost::Stop(stop)),
            }
        }

        // The body of the transaction has panicked, and the function has caught the panic. Every attempt
        // would end like this, so the error is the function's answer.
        if self.attempt.has_open_transaction() {
            Box::pin(self.attempt.abandon()).await.map_err(AttemptLost::Stop)?;
            let why = "the function ended inside a transaction, whose writes are forgotten";
            result = Err(Value::from(why.as_bytes().to_vec()));
        }

        let Self { attempt, worker, .. } = self;
        // The worker is free for the next invocation while the end is logged.
        drop(worker);
        attempt.finish(result).await.map_err(AttemptLost::Stop)
    }

    /// Ends a cancelled instance whose function has ended.
    async fn end_cancelled(mut self) -> Result<Ending<EngineOps>, AttemptLost> {
        self.handles = Handles::default();
        self.attempt.finish_cancelled().await.map_err(AttemptLost::Stop)
    }

    /// Ends an attempt that the protocols have stopped. If its root is cancelled, that becomes the end of the
    /// instance.
    async fn end_stopped(mut self, stop: Halt) -> Result<Ending<EngineOps>, AttemptLost> {
        // Dropping the handles aborts the callees.
        self.handles = Handles::default();
        unwind(&self.calls.base, self.worker.into_inner(), end_reason(&stop));
        if matches!(stop, Stop::Cancelled) {
            self.attempt.finish_cancelled().await.map_err(AttemptLost::Stop)
        } else {
            Err(AttemptLost::Stop(stop))
        }
    }
}

/// Waits for something in the session of a root. Meanwhile, this sends the root's Init if a callee needs
/// that. If the Init is refused, this returns at once, because the callee would otherwise wait for ever.
async fn wait_and_send_init<T>(
    tree: &Tree,
    attempt: &mut Attempt<EngineOps>,
    wait: impl Future<Output = T>,
) -> Result<T, Halt> {
    let mut wait = std::pin::pin!(wait);
    loop {
        let asked_or_answered = first_of(tree.need_init.notified(), attempt.watch_init());
        match first_of(wait.as_mut(), asked_or_answered).await {
            Either::Left(done) => return Ok(done),
            Either::Right(Either::Left(())) => attempt.send_init().await?,
            Either::Right(Either::Right(answered)) => answered?,
        }
    }
}

/// Tells the function that its attempt is over, so that it unwinds. This happens in the background. A worker
/// whose function does not end in time is killed.
fn unwind(base: &Rc<Base>, worker: Box<dyn Worker>, why: EndReason) {
    let executor = base.executor.clone();
    let deadline_ns = executor.now_ns() + UNWIND_WITHIN_NS;
    let task = async move {
        let refuse_all = async {
            while let Ok(Message::Ask(id, _)) = next_message_of(&*worker).await {
                // If the worker is gone, the next message says so.
                worker.reply(id, &Answer::Ended(why)).ok();
            }
        };
        executor.timeout_at(deadline_ns, refuse_all).await.ok();
        // The worker is dropped here. If its function has not ended, that kills the worker.
    };
    // Without room for the task, the worker is dropped at once.
    base.executor.spawn(task).map(drop).ok();
}

/// Waits for the next message of a worker.
async fn next_message_of(worker: &dyn Worker) -> Result<Message, WorkerLost> {
    poll_fn(|context| worker.poll_next(context)).await
}

/// The code with which a function is told that the protocols have refused its operation.
const fn refusal(refused: Refused) -> Refusal {
    match refused {
        Refused::ReadOnly
        | Refused::InTransaction
        | Refused::ParallelInTransaction
        | Refused::NoTransaction
        | Refused::LoggedTable
        | Refused::CannotWait
        | Refused::ReservedValue
        | Refused::CallsOutstanding => Refusal::NotAllowed,
        Refused::NotTransactional => Refusal::NotTransactional,
        Refused::TransactionTooLarge => Refusal::TransactionTooLarge,
        Refused::NameTooLong | Refused::ValueTooLong => Refusal::TooLong,
        Refused::NoSuchCall => Refusal::NoSuchCall,
    }
}

/// The reason that a function is given if the protocols have stopped its attempt.
const fn end_reason(stop: &Halt) -> EndReason {
    match stop {
        Stop::RunLost | Stop::Ended(_) | Stop::Asleep | Stop::KeyReused => EndReason::Superseded,
        Stop::Cancelled => EndReason::Cancelled,
        Stop::RootGone | Stop::SnapshotTooOld | Stop::Refused(_) => EndReason::Restart,
        Stop::Fault(_) => EndReason::Parked,
        Stop::Ops(_) => EndReason::Stopping,
    }
}

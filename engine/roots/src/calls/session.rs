//! A *session* runs one attempt of a function: it finds a worker, runs the function there, and hands the
//! function's end to the caller. Meanwhile, the function asks for one operation after another, and the module
//! `operations` carries them out. Each callee runs concurrently, in a session of its own (module `calls`).

mod answers;
mod batches;
mod callees;
mod cancels;
mod children;
mod declined;
mod detached;
mod effects;
mod growth;
mod joins;
mod load;
mod operations;
mod releases;
mod replays;
mod rereads;
mod starts;
mod steps;
mod stores;
mod transactions;
pub(crate) mod trial;
mod unjoined;
mod waits;
mod watch;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;

use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{Cause, EndReason, ErrorKind, Outcome as Answer, Refusal};
use halfmoon_client::Executor;
use halfmoon_host::budget::Charge;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::stages::Stage;
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::value::Value;
use halfmoon_host::{AcquireError, Invocation, Worker, WorkerLost, WorkerRequest, arena_full};
use halfmoon_protocol::batch::Batching;
use halfmoon_protocol::finish::Ending;
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::payload::Role;
use halfmoon_protocol::{Attempt, Refused, Stop};
use halfmoon_registry::Function;
use halfmoon_wire::wait::child;
use halfmoon_wire::{FunctionName, InstanceId, Tag, broken};

use crate::base::flights::InFlight;
use crate::base::hold::{Activity, Advice};
use crate::base::journal::{Asking, Recorder, Slot};
use crate::base::ops::{EngineOps, Halt, OpsError};
use crate::base::trace::{self, Trace};
use crate::base::tree::{Awaited, Precedence, Tree};
use crate::base::{Base, tail_lease};
use crate::calls::Calls;
use answers::RecordedWorker;
pub(crate) use batches::Wary;
use callees::{Call, Handles};
pub(crate) use cancels::Cancel;
use children::Children;
use declined::changes_something;
use effects::BegunEffect;
pub(crate) use joins::Joins;
use steps::Steps;
pub(crate) use watch::Watch;
use watch::is_progress;

/// How long a worker may take to unwind an attempt that is over, in ns.
const UNWIND_WITHIN_NS: u64 = 2_000_000_000;

/// How long a replay may wait for a worker while the side effects of an earlier attempt run, in ns. After
/// that, these are ended, because they may have taken all workers.
const FLIGHTS_WAIT_NS: u64 = 10_000_000_000;

/// Why an attempt broke off before its instance ended.
pub(crate) enum AttemptLost {
    /// The protocols have stopped the attempt.
    Stop(Halt),
    /// The attempt got no worker.
    NoWorker(AcquireError),
    /// The root waits for a [busy object](crate::base::busy_objects), without a worker.
    BusyObject,
    /// The root has waited for a worker until its client has gone, or is about to.
    Refused,
    /// The log or the state store did not answer in time. The function is attempted again, for as long as it
    /// takes.
    Outage(String),
    /// The worker or the function failed. The function is attempted again, until it has failed too often.
    Failed(String),
    /// The worker failed while it ran this many invocations. Another invocation may be to blame. So the
    /// function is attempted again in a worker with fewer others.
    SharedWorker { why: String, invocations: usize },
    /// The engine's host has no memory for the function. Another one may.
    NoMemory(String),
    /// The function wants another attempt, after at least `after_ns` if that is set.
    Retry { error: String, after_ns: Option<u64> },
    /// `Failed` or `Retry`, once it is noted in the tree's [blame](crate::base::blame).
    Blamed(String),
    /// The root belongs to another engine, and only that one may go on from here.
    Elsewhere,
    /// The root [moves](super::roots) to the end of the log.
    Moves,
    /// The attempt has reached its [extent](crate::base::journal::Extent), and another version goes on.
    OtherVersion,
    /// The rate of the root's queue allows no attempt before this time of the sequencer's clock, in ns.
    TooEarly(u64),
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
            Self::Refused => "the call has waited too long for a worker".to_owned(),
            Self::BusyObject => OpsError::BusyObject.to_string(),
            Self::Declined(_) => "the webhook has declined the request".to_owned(),
            Self::Elsewhere => "another engine has the call".to_owned(),
            Self::Moves => "the call moves to the end of the log".to_owned(),
            Self::OtherVersion => "another version goes on with the call".to_owned(),
            Self::TooEarly(_) => "the call waits for the rate of its queue".to_owned(),
            Self::Outage(why)
            | Self::NoMemory(why)
            | Self::Blamed(why)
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
    /// The digest of the call that has begun a callee.
    pub(crate) start: Option<u64>,
    /// Whether a person has resumed the root with another version of its function.
    pub(crate) is_version_chosen: bool,
    /// The functions that wait for this one: the root's comes first, and the direct caller last.
    pub(crate) callers: Vec<FunctionName>,
    /// The number of the attempt, from 1.
    pub(crate) attempt_number: u32,
    /// How often the root's function has begun anew.
    pub(crate) round: u64,
    /// The positions in the log as of which the invocation sees functions and tables.
    pub(crate) positions: Positions,
    /// See [`WorkerRequest::invocations_max`].
    pub(crate) invocations_max: Option<usize>,
    /// Whether the root is parked if this attempt fails. For a callee, this is always false.
    pub(crate) is_last: bool,
    /// The caller's span. Once the attempt runs, this is its own span. `None` if the attempt is not traced,
    /// or if the root's Init names the span above it.
    pub(crate) trace: Option<Trace>,
    /// The limits for side effects without any of their own. A caller has set them.
    pub(crate) step_limits: StepLimits,
    pub(crate) cancel: Cancel,
    /// Whether an earlier attempt may have come as far as this one.
    pub(crate) is_repeat: bool,
    /// Set if the root's attempt has begun without waiting for the rate of its queue.
    pub(crate) debt: Option<Rc<super::queues::Debt>>,
    /// Set if only a request to cancel has ended the root's parking: the error for which it was parked.
    pub(crate) parked_for: Option<Rc<str>>,
    pub(crate) watch: Rc<Watch>,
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
    children: Children,
    /// The bytes of the inputs of the callees that run.
    input_bytes: usize,
    /// The memory of those inputs, of the journal, of the transaction, and of results that wait to be joined.
    memory: Charge,
    /// The side effect that the function was told to make, until it has sent the result.
    begun_effect: Option<BegunEffect>,
    /// Set while the function is in a side effect.
    flight: Option<InFlight>,
    /// The limits that the function has set for its next operation.
    next_limits: StepLimits,
    /// The idempotency key that it has set for its next operation.
    next_key: Option<Vec<u8>>,
    /// The error with which the attempt fails if its next wait has no outcome at once.
    error_of_wait: Option<String>,
    /// Why the function has failed, once that is known.
    cause: Option<Cause>,
    asking: Asking,
    /// The digest of the value that the function writes, if a record has to have the same.
    value_digest: Option<u64>,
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
    /// When the present run of its transaction began, in ns, less the time that its tree has waited for
    /// objects.
    run_began_ns: u64,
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
            WorkerLost::NoMemory(_) => Self::NoMemory(lost.to_string()),
            WorkerLost::NoThread => Self::Outage(lost.to_string()),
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
    let terms = attempt.identity().lineage.terms;
    if terms.role == Role::Cancelled {
        let error = ErrorKind::Cancelled.mark(child::CANCELLED.into());
        return Box::pin(attempt.finish(Err(error.into()))).await.map_err(AttemptLost::Stop);
    }
    plan.step_limits = plan.step_limits.or(children::limits_in(terms));
    tree.journals.borrow_mut().accept_inputs_at(terms.inputs_accepted_at);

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
    mut attempt: Box<Attempt<EngineOps>>,
) -> Result<Ending<EngineOps>, AttemptLost> {
    let known_as = attempt.identity().known_as;
    let place = place_in_tree(&plan, known_as);
    let (worker, is_rerun) = match rereads::resume(&plan, &mut attempt) {
        Some(worker) => (worker, true),
        None => (
            load::wait_for_worker(calls, tree, &plan, attempt.identity().root, place).await?,
            false,
        ),
    };
    if attempt.ticket().is_some()
        && plan.debt.is_none()
        && plan.cancel != Cancel::Asked
        && !is_rerun
    {
        attempt = Box::pin(super::roots::start_at_rate(calls, attempt)).await?;
    }

    let _lap = tree.stopwatch.lap(&calls.base.executor, Stage::Function);
    let (watch, slot) = (Rc::clone(&plan.watch), plan.slot);
    let limit_ms = plan.function.spec.timeout_ms.max(1);
    watch.begin(calls.base.now_ns(), limit_ms);
    let name = plan.function.name.clone();
    let (invocations_max, (held_up_before, _)) = (plan.invocations_max, tree.notes.held_up());

    let mut recorder = slot.map(|slot| Recorder::new(&tree.journals, slot, known_as));
    if let Some(recorder) = &mut recorder {
        attempt.recall_reads(&recorder.keep_reads(attempt.read_set()));
    }
    let steps = Steps::new(tree, &calls.base.executor, place, &plan);
    let is_compared = attempt.identity().seed.is_some_and(|seed| seed.is_compared);
    let asking = Asking::new(plan.function.version.short(), is_compared, plan.start);
    let session = Session {
        calls: Rc::clone(calls),
        tree: Rc::clone(tree),
        plan,
        worker: RecordedWorker::new(worker, recorder, steps),
        attempt,
        callees: BTreeMap::new(),
        handles: Handles::default(),
        children: Children::default(),
        input_bytes: 0,
        memory: Charge::default(),
        begun_effect: None,
        flight: None,
        next_limits: StepLimits::NONE,
        next_key: None,
        error_of_wait: None,
        cause: None,
        asking,
        value_digest: None,
        last_written: None,
        would_batch: false,
        tables_read: crate::base::meter::TableSet::EMPTY,
        checkpoint_wanted_ns: 0,
        has_operated: false,
        run_began_ns: 0,
        is_replaying: false,
    };
    let mut driven = std::pin::pin!(session.drive(limit_ms));
    if let Some(result) = watch.wait_for(&calls.base, tree, driven.as_mut()).await {
        return result;
    }

    // The session is dropped at the end of this function, which ends the worker.
    let late = watch.why_late(&calls.base, tree, &name, held_up_before, invocations_max);
    Err(watch.blame(tree, slot, late))
}

/// Waits for a worker. That counts as an operation under way, so a caller that runs out of time meanwhile is
/// not blamed for it. `place` is that of the instance in its tree.
async fn acquire(
    base: &Base,
    tree: &Tree,
    plan: &Plan,
    place: u64,
) -> Result<Rc<dyn Worker>, AcquireError> {
    let awaited = match plan.callers.is_empty() {
        true => Awaited::Worker { concurrency: plan.function.spec.concurrency },
        false => Awaited::WorkerOfCallee,
    };
    let _wait = tree.begin_wait(base.now_ns(), awaited);
    let _lap = tree.stopwatch.lap(&base.executor, Stage::Worker);
    let mut request = worker_request(plan);
    request.is_deferred = request.depth == 0 && tree.precedence.get() == Precedence::Deferred;
    if !tree.flights.are_any_left() {
        return Rc::clone(&base.host).acquire(request).await;
    }

    // A flight and its replay count once for `concurrency`.
    request.recursive |= tree.flights.is_left(place) && !broken!(FlightTakesPlace);
    let mut acquiring = Rc::clone(&base.host).acquire(request);
    let until_ns = base.now_ns() + FLIGHTS_WAIT_NS;
    if let Ok(acquired) = base.executor.timeout_at(until_ns, &mut acquiring).await {
        return acquired;
    }
    tree.flights.end_left();
    acquiring.await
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
        is_deferred: false,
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
            voice: identity.seed.map_or(identity.root.0, |seed| seed.secret)
                ^ (u128::from(self.plan.round) << 64 | u128::from(place)),
            is_replaying: self.is_replaying,
            function: &self.plan.function.name,
            instance: self.attempt.identity().known_as,
            attempt: self.plan.attempt_number,
            time_limit_ms: match broken!(TimeoutNotPassedOn) {
                true => limit_ms,
                false => self.plan.step_limits.timeout_ms_or(limit_ms),
            },
            input: self.attempt.input(),
            tree: &self.tree.notes,
        };
        self.note_reached();
        let served = match self.worker.invoke(&invocation) {
            Ok(()) => self.serve_operations().await,
            Err(lost) => Err(lost.into()),
        };

        let lost = match served {
            Ok(finished) => match self.conclude(finished).await {
                Ok(result) => {
                    self.put_argument_hash_of_end();
                    let Self { attempt, worker, .. } = self;
                    // The worker is free for the next invocation while the end is logged.
                    drop(worker);
                    return attempt.finish(result).await.map_err(AttemptLost::Stop);
                }
                Err(AttemptLost::Stop(Stop::Cancelled)) => return self.end_cancelled().await,
                Err(AttemptLost::Stop(Stop::Reread)) => {
                    return Err(Box::pin(self.end_to_reread()).await);
                }
                Err(lost) => lost,
            },
            Err(Unanswered::Worker(lost)) => lost.into(),
            Err(Unanswered::Stop(Stop::Reread)) => return Err(Box::pin(self.end_to_reread()).await),
            Err(Unanswered::Attempt(AttemptLost::Stop(stop)) | Unanswered::Stop(stop)) => {
                return self.end_stopped(stop).await;
            }
            Err(Unanswered::Attempt(lost)) => {
                unwind(&self.calls.base, self.worker.shared(), EndReason::Restart);
                lost
            }
        };
        self.flight = None;
        // The function may have failed for what it has missed.
        if matches!(lost, AttemptLost::Failed(_) | AttemptLost::Retry { .. }) {
            Box::pin(self.confirm_reads()).await.map_err(AttemptLost::Stop)?;
        }
        let lost = self.plan.watch.blame(&self.tree, self.plan.slot, lost);
        Err(Box::pin(self.let_callees_end(lost)).await)
    }

    /// Carries out operations until the function ends.
    async fn serve_operations(&mut self) -> Result<Finished, Unanswered> {
        loop {
            let message = match self.attempt.batched_writes() {
                0 => self.next_message().await?,
                _ => self.next_message_in_batch().await?,
            };
            // A side effect may ask for a secret.
            if !matches!(message, Message::Ask(_, Operation::Secret { .. })) {
                self.flight = None;
            }
            match message {
                Message::Ask(id, operation @ cancels::any_notice!()) => {
                    self.take_notice(id, operation)?
                }
                Message::Ask(id, operation) => {
                    self.has_operated |= !matches!(
                        operation,
                        Operation::Secret { .. }
                            | Operation::LastSqlStep { .. }
                            | Operation::Now
                            | Operation::Ending { .. }
                    );
                    self.tree.may_have_changed.update(|may| may || changes_something(&operation));
                    self.want_checkpoint_if_due();
                    let (is_progress, own_steps) =
                        (is_progress(&operation), self.attempt.own_steps());
                    let answered = self.answer(id, operation).await;
                    self.note_answered(is_progress, own_steps);
                    answered?;
                }
                Message::Finish(finished) => return Ok(finished),
            }
        }
    }

    /// Notes what follows from the answer to an operation. The attempt had made `own_steps` before it.
    fn note_answered(&mut self, is_progress: bool, own_steps: u32) {
        (self.next_limits, self.next_key, self.error_of_wait) = (StepLimits::NONE, None, None);
        self.attempt.set_argument_hash(None, false);
        self.value_digest = None;
        if self.begun_effect.is_none() {
            self.asking.forget_subject();
        }
        self.note_reached();
        self.weigh();
        self.note_if_told();
        if (is_progress || broken!(ReadIsProgress)) && self.attempt.own_steps() > own_steps {
            self.plan.watch.note_progress();
        }
    }

    /// Waits for the next message of the function. Meanwhile, a root sends its Init if a callee needs that.
    async fn next_message(&mut self) -> Result<Message, Unanswered> {
        if self.is_root() && self.begun_effect.is_some() && self.callees.is_empty() {
            return Box::pin(self.next_message_in_effect()).await;
        }
        let next = next_message_of(&*self.worker);
        if self.plan.callers.is_empty() {
            Ok(wait_and_send_init(&self.tree, &mut self.attempt, next).await??)
        } else {
            Ok(next.await?)
        }
    }

    /// Asks for a checkpoint of the root if its hold on the log calls for one. One is also due in the last
    /// attempt before the root would be parked, because a parked root may wait for a very long time.
    fn want_checkpoint_if_due(&mut self) {
        let now_ns = self.calls.base.now_ns();
        let wanted_ns = self.checkpoint_wanted_ns;
        let advice = self.tree.hold().advice(Activity::Operating { wanted_ns }, now_ns);
        let may_be_parked = self.plan.is_last && wanted_ns == 0;
        if self.is_root() && (advice == Advice::Checkpoint || may_be_parked) {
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
        if sent.is_ok() && self.may_be_ended_before(&operation) {
            sent = Box::pin(self.end_if_cancelled()).await;
        }
        if sent.is_ok() && !is_in_journal && self.has_guarded_tables() {
            sent = Box::pin(self.admit(&operation)).await;
        }
        if sent.is_ok() && !is_in_journal && self.calls.base.log.has_shortage() {
            sent = Box::pin(self.check_growth(&operation)).await;
        }
        let replayed = sent.map_err(Unanswered::Stop).and_then(|()| self.replay(id, &operation));
        self.worker.steps.note_asked(&operation, is_in_journal || matches!(replayed, Ok(true)));
        let (may_move, stretch) = (self.attempt.may_move(), self.attempt.stretch());
        let done = match replayed {
            Ok(false) => self.carry_out(id, operation).await,
            replayed => replayed.map(drop),
        };
        if may_move || self.attempt.stretch() != stretch && self.attempt.is_stretch_tentative() {
            self.note_followed();
        }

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
            Err(Unanswered::Stop(Stop::Ops(OpsError::BusyObject))) => {
                self.worker.journal(Recorder::forget_effect);
                self.worker.reply(id, &Answer::Ended(EndReason::Restart))?;
                Err(Unanswered::Attempt(AttemptLost::BusyObject))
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

    /// Finds the result or the error of the instance, now that its function has ended.
    async fn conclude(&mut self, finished: Finished) -> Result<Result<Value, Value>, AttemptLost> {
        if matches!(finished, Finished::Crashed(_)) {
            self.worker.mark_panicked();
        }
        self.send_batch().await.map_err(AttemptLost::Stop)?;
        if matches!(finished, Finished::Returned(_) | Finished::Failed(_))
            || self.is_final_refusal()
        {
            self.before_answer().await.map_err(AttemptLost::Stop)?;
        }

        let mut result = match finished {
            Finished::Returned(value) => Ok(value),
            Finished::Failed(error) => {
                self.check_input_fits(&error).map_err(AttemptLost::Stop)?;
                Err(self.with_recorded_doubt(error))
            }
            Finished::Unwound => {
                return Err(AttemptLost::Failed("the function unwound by itself".to_owned()));
            }
            Finished::Retry { why, .. } if self.is_final_refusal() => {
                if self.attempt.has_open_transaction() {
                    Box::pin(self.abandon_for_good()).await?;
                }
                Err(Value::from(why.into_bytes()))
            }
            Finished::Retry { why, after_ms } => {
                let after_ns = (after_ms > 0).then(|| after_ms.saturating_mul(1_000_000));
                return Err(AttemptLost::Retry { error: why, after_ns });
            }
            Finished::Crashed(text) => {
                let panic = text.strip_prefix("panic: ");
                let panic = panic.map(|panic| format!("the function panicked: {panic}"));
                return Err(AttemptLost::Failed(panic.unwrap_or(text)));
            }
        };

        self.check_replayed().map_err(AttemptLost::Stop)?;
        if self.plan.function.spec.webhook.is_some() {
            Box::pin(self.check_declined(&result)).await?;
        }
        if !self.is_root() {
            self.worker.steps.note_end_of_callee(&self.plan.function.name, &result);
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
            joined.map_err(AttemptLost::Stop)?;
        }

        // The body of the transaction has panicked, and the function has caught the panic. Every attempt
        // would end like this, so the error is the function's answer.
        if self.attempt.has_open_transaction() {
            Box::pin(self.abandon_for_good()).await?;
            let why = "the function ended inside a transaction, whose writes are forgotten";
            result = Err(Value::from(why.as_bytes().to_vec()));
        }
        Ok(result)
    }

    /// Makes sure that the function may answer with what it has read.
    async fn before_answer(&mut self) -> Result<(), Halt> {
        self.attempt.before_end().await?;
        self.note_reached();
        if self.is_root() {
            self.tree.confirms_itself.set(self.attempt.confirms_itself());
        }
        match self.attempt.is_unconfirmed() && !self.attempt.confirms_itself() {
            true => Box::pin(self.confirm_reads()).await,
            false => Ok(()),
        }
    }

    /// Stops the attempt of a root if it has missed what was acknowledged before its request came (FR3 in the
    /// protocols).
    async fn confirm_reads(&mut self) -> Result<(), Halt> {
        if !self.attempt.is_unconfirmed() {
            return Ok(());
        }
        let base = &self.calls.base;
        let _under_way = self.tree.begin_operation(base.now_ns());
        let _lap = self.tree.stopwatch.lap(&base.executor, Stage::Sequencer);
        tail_lease::renew(base).await.map_err(|error| Stop::Ops(error.into()))?;
        self.attempt.confirm_reads()
    }

    fn place(&self) -> u64 {
        place_in_tree(&self.plan, self.attempt.identity().known_as)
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
        unwind(&self.calls.base, self.worker.shared(), end_reason(&stop));
        drop((self.worker, self.flight));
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
fn unwind(base: &Rc<Base>, worker: Rc<dyn Worker>, why: EndReason) {
    let executor = base.executor.clone();
    // The worker is dropped after that. If its function has not ended, that kills the worker.
    let task = async move { refuse_until_end(&executor, &*worker, why).await };
    // Without room for the task, the worker is dropped at once.
    base.executor.spawn(task).map(drop).ok();
}

/// Refuses all that a function asks for, until it has ended or has had its time for that.
async fn refuse_until_end(executor: &Executor, worker: &dyn Worker, why: EndReason) {
    let refuse_all = async {
        loop {
            match next_message_of(worker).await {
                // If the worker is gone, the next message says so.
                Ok(Message::Ask(id, _)) => drop(worker.reply(id, &Answer::Ended(why))),
                Ok(Message::Finish(Finished::Crashed(_))) => break worker.mark_panicked(),
                Ok(Message::Finish(_)) | Err(_) => break,
            }
        }
    };
    executor.timeout_at(executor.now_ns() + UNWIND_WITHIN_NS, refuse_all).await.ok();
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
        | Refused::KeyReused
        | Refused::KeyUnlogged
        | Refused::ReservedValue
        | Refused::RangeBeyondEnd { .. }
        | Refused::CallsOutstanding => Refusal::NotAllowed,
        Refused::Conflict => Refusal::Conflict,
        Refused::NotTransactional => Refusal::NotTransactional,
        Refused::TooManyReads
        | Refused::TooManyWrites
        | Refused::WritesTooLong
        | Refused::TransactionTooLarge => Refusal::TransactionTooLarge,
        Refused::NameTooLong | Refused::ValueTooLong | Refused::RangeBeyondLimit => {
            Refusal::TooLong
        }
        Refused::NoSuchCall => Refusal::NoSuchCall,
    }
}

/// The reason that a function is given if the protocols have stopped its attempt.
const fn end_reason(stop: &Halt) -> EndReason {
    match stop {
        Stop::RunLost | Stop::Ended(_) | Stop::Asleep | Stop::KeyReused => EndReason::Superseded,
        Stop::Cancelled => EndReason::Cancelled,
        Stop::Reread | Stop::RootGone | Stop::SnapshotTooOld | Stop::Refused(_) => {
            EndReason::Restart
        }
        Stop::Fault(_) => EndReason::Parked,
        Stop::Ops(_) => EndReason::Stopping,
    }
}

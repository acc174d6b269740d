//! One attempt of a root: how it is prepared, started and run, and how the root's end is logged.
//!
//! Each function here that returns [`Next`] handles one possible outcome of an attempt, and says what follows
//! from it.

use std::pin::pin;
use std::rc::Rc;

use halfmoon_channel::ErrorKind;
use halfmoon_channel::limits::TEXT_MAX_BYTES;
use halfmoon_channel::tries::StepLimits;
use halfmoon_client::LogError;
use halfmoon_host::AcquireError;
use halfmoon_host::metrics::count;
use halfmoon_host::stages::Stage;
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::value::Value;
use halfmoon_protocol::call::{self, Input, Status};
use halfmoon_protocol::failure::Failure;
use halfmoon_protocol::finish::{Ending, Finish};
use halfmoon_protocol::payload::{Init, Launch, Lineage};
use halfmoon_protocol::root::{self, Reload, Request, Requested, Start, Started};
use halfmoon_protocol::{Attempt, Fault, Mode, Stop, force};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{InstanceId, SeqNum, broken, tag, wait};

use super::ended::EndedRoot;
use super::fresh::{self, Freshness};
use super::gates::{Arrival, Gate};
use super::hand_on::{Prospect, hand_on};
use super::life::{Event, Past, Setback};
use super::moves::{self, Pressed, wait_until_pressed};
use super::rest::wait_for_forced_cancel;
use super::restart::{hand_callers_on, started_after};
use super::suspension::{HOLDS_LOG, hand_over_callers};
use super::task::circumstances;
use super::{
    Acceptance, Origin, Root, contention, journals, memory, note_init, overload, surplus, turns,
    versions,
};
use crate::base::journal::Undos;
use crate::base::limits::Failures;
use crate::base::ops::{EngineOps, Halt, OpsError};
use crate::base::{Base, Ended, Look, client_end, tail_lease, trace};
use crate::calls::admission::Crowds;
use crate::calls::messages::{Invoke, Invoked};
use crate::calls::session::{self, AttemptLost, Cancel, Plan, Watch};
use crate::calls::sleepers::Deferral;
use crate::calls::{Calls, queues, sleepers};

/// How long callers wait until the appends of a failed attempt are answered, in ns. After that, they are told
/// that the root goes on. This is longer than it takes to find a new sequencer.
const SETTLE_WITHIN_NS: u64 = 2_000_000_000;

/// How often the end of the log is asked for before a request is refused, while further callers join it.
const LOOKS_AT_KEY_MAX: usize = 4;

/// What follows for a root when one of its attempts is over.
pub(super) enum Next {
    /// This engine has no more to do for the root.
    Left(Exit),
    /// The attempt has not reached the root's end. The root's life decides what follows.
    After(Setback),
}

/// An attempt that has passed its gate, and what it still owes to the rate of its queue.
pub(super) type Passed = (Box<Attempt<EngineOps>>, Option<Rc<queues::Debt>>);

/// How a root leaves this engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    /// Its callers have their answer.
    Done,
    /// It goes on later or elsewhere, and its callers wait without it.
    HandedOver,
}

/// Waits until all appends of the root's attempts are answered. Only then is it known which of them are in
/// the log. If that takes long, the callers are told that the root goes on.
pub(super) async fn settle(base: &Base, root: &Root) {
    let until_ns = base.now_ns() + SETTLE_WITHIN_NS;
    if base.executor.timeout_at(until_ns, root.tree.settled()).await.is_err() {
        root.answer(&Invoked::Running);
        root.tree.settled().await;
        // This answer is not final, so callers that come later must not get it.
        root.answered.take();
    }
}

/// Finds out what a client's request is to run, and where in the log it starts. The error is the answer to
/// the callers.
pub(super) async fn prepare(calls: &Calls, root: &Root) -> Result<(), Invoked> {
    let base = &calls.base;
    let (invoke, fingerprint) = match root.origin.replace(Origin::Log) {
        Origin::Client { invoke, fingerprint } => (*invoke, fingerprint),
        prepared @ (Origin::Request(_) | Origin::Log) => {
            root.origin.replace(prepared);
            return Ok(());
        }
    };

    let span = trace::Open::request(base, invoke.caller, root.id, &invoke.function);
    root.tree.stopwatch.start(base.now_ns());
    let lap = root.tree.stopwatch.lap(&base.executor, Stage::Sequencer);
    let (freshness, must_ask) = fresh::choose(calls, &invoke);
    root.freshness.set(freshness);
    catch_up_for_request(base, &invoke, must_ask).await?;
    drop(lap);
    root.horizon.set(base.log.applied());
    let (function, mut refusal) = match find_function(base, root, &invoke).await? {
        Some(function) => (function, None),
        None => {
            let registry = base.registry.borrow();
            let unknown = Invoked::Unknown(registry.similar_names(&invoke.function));
            let Some(removed) = registry.last_version(&invoke.function) else {
                return Err(unknown);
            };
            (removed.clone(), Some(unknown))
        }
    };
    if function.spec.private && !invoke.is_retry && !broken!(PrivateIsPublic) {
        refusal = refusal.or(Some(Invoked::Private));
    }
    let mut queuing = None;
    if function.spec.queue.is_some() && refusal.is_none() {
        match Box::pin(turns::prepare(calls, root, &invoke, &function)).await {
            Ok(place) => queuing = place,
            Err(without_key) => refusal = Some(without_key),
        }
    }
    let version = match refusal {
        Some(refusal) => Box::pin(refuse_unless_repeated(base, &invoke, refusal)).await?,
        None => function.version,
    };

    if invoke.webhook.is_some() && invoke.webhook != function.spec.webhook {
        return Err(Invoked::Unavailable("the webhook was changed a moment ago".to_owned()));
    }

    let mode = base.registry.borrow().mode(function.name.namespace());
    if invoke.start_at_ns.is_some() && (mode != Mode::Halfmoon || !sleepers::can_be_listed(base)) {
        return Err(Invoked::CannotDelay);
    }

    let request = Request {
        function: function.name.clone(),
        version: version.0,
        input: Input { fingerprint, value: Value::from(invoke.input) },
        mode,
        keyed: invoke.keyed,
        read_only: function.spec.read_only,
        trace: span.as_ref().and_then(trace::Open::place),
        launch: invoke.start_at_ns.map_or(Launch::Plain, Launch::Delayed),
        provenance: invoke.provenance,
        lineage: base.lineage_for(&function, Lineage::default()),
        queuing,
    };
    root.origin.replace(Origin::Request(Box::new(request)));
    root.span.set(span.map(Box::new));
    Ok(())
}

/// Waits until this engine has seen as much of the log as a client's request needs.
async fn catch_up_for_request(
    base: &Rc<Base>,
    invoke: &Invoke,
    must_ask: bool,
) -> Result<(), Invoked> {
    if must_ask || invoke.cursor > base.log.applied() {
        tail_lease::renew(base).await.map_err(unavailable)?;
    }

    // Any other request sees all that was committed until a moment before it came.
    if !base.lease.is_fresh(base.now_ns()) {
        tail_lease::renew(base).await.map_err(unavailable)?;
    }

    // Clients only get cursors that are in the log. So a cursor beyond the tail must come from another log.
    if invoke.cursor > base.log.applied() {
        return Err(Invoked::BeyondTail { cursor: invoke.cursor, tail: base.log.applied() });
    }
    Ok(())
}

/// The function as it is deployed where the root starts. If there is none, it may have been deployed through
/// another engine a moment ago. So the root then starts at the end of the log.
async fn find_function(
    base: &Rc<Base>,
    root: &Root,
    invoke: &Invoke,
) -> Result<Option<Function>, Invoked> {
    let name = &invoke.function;
    let find = || base.registry.borrow().function(name, root.horizon.get()).cloned();
    if let Some(function) = find() {
        return Ok(Some(function));
    }

    tail_lease::renew(base).await.map_err(unavailable)?;
    root.horizon.set(base.log.applied());
    Ok(find())
}

/// Refuses a request that does not fit what is deployed, unless it repeats one from before a release. It then
/// gets the answer of its call. The log has that call's version, so the request needs none.
async fn refuse_unless_repeated(
    base: &Rc<Base>,
    invoke: &Invoke,
    refusal: Invoked,
) -> Result<Version, Invoked> {
    let unavailable = |stop: Halt| Invoked::Unavailable(stop.to_string());
    let is_repeated = invoke.keyed && is_in_cluster(base, invoke.id).await.map_err(unavailable)?;
    if is_repeated { Ok(Version::NONE) } else { Err(refusal) }
}

/// Whether the log has a root, or the state store has its image or its result.
pub(super) async fn is_in_cluster(base: &Rc<Base>, id: InstanceId) -> Result<bool, Halt> {
    let look = Look::new(base);
    Ok(base.log.tag_len(tag::step(id)) > 0
        || look.find(id).await?.is_some()
        || root::find_end(&look.ops, id).await?.is_some())
}

fn unavailable(error: LogError) -> Invoked {
    Invoked::Unavailable(error.to_string())
}

/// Makes one attempt.
pub(super) async fn attempt(calls: &Rc<Calls>, root: &Rc<Root>) -> Next {
    if root.freshness.get() == Freshness::ToAsk
        && let Err(error) = Box::pin(fresh::confirm(&calls.base, root)).await
    {
        return Next::After(Setback::Outage(error.to_string()));
    }

    let watch = Rc::<Watch>::default();
    let ran = loop {
        let attempt = match start(calls, root).await {
            Ok(attempt) => attempt,
            Err(next) => {
                fresh::note_no_attempt(root);
                return next;
            }
        };
        match Box::pin(run(calls, root, attempt, Rc::clone(&watch))).await {
            Err(AttemptLost::Stop(Stop::Reread)) => {}
            ran => break ran,
        }
    };
    watch.forget_rerun();
    root.tree.contention.release();
    fresh::note_end(calls, root, ran.as_ref().err());
    match ran {
        Ok(ending) => end(calls, root, ending).await,
        Err(lost) => Box::pin(after_loss(calls, root, lost, watch.has_progressed())).await,
    }
}

/// Decides what follows an attempt that has broken off. `has_progressed` says whether the root's function has
/// come further than before.
async fn after_loss(
    calls: &Rc<Calls>,
    root: &Root,
    lost: AttemptLost,
    has_progressed: bool,
) -> Next {
    if contention::has_followed_in_vain(root).await {
        root.tree.blame.take();
        if matches!(
            lost,
            AttemptLost::Failed(_) | AttemptLost::Blamed(_) | AttemptLost::Retry { .. }
        ) {
            return Next::After(Setback::StartOver);
        }
    }

    // A failure counts even if something else has ended the attempt since.
    let is_overtaken = matches!(&lost, AttemptLost::Stop(stop) if !matches!(stop, Stop::Ops(_)))
        || matches!(lost, AttemptLost::Elsewhere);
    let blame = root.tree.blame.take().filter(|_| !is_overtaken);
    if blame.as_ref().map_or(has_progressed, |blame| blame.has_progressed) {
        root.note(&calls.base, Event::Progressed);
    }
    let lost = match &blame {
        Some(blame) => AttemptLost::Retry { error: blame.error.clone(), after_ns: blame.after_ns },
        None => lost,
    };
    let must_stop = blame.is_some() && root.tree.journals.borrow().have_stop();
    root.note(&calls.base, Event::Blamed(blame));
    if must_stop && moves::move_to_stop(&calls.base, root).await {
        return Next::After(Setback::Moved);
    }

    match lost {
        AttemptLost::Moves => {
            moves::move_to_end(&calls.base, root).await;
            Next::After(Setback::Moved)
        }
        AttemptLost::BusyObject | AttemptLost::Stop(Stop::Ops(OpsError::BusyObject)) => {
            Next::After(contention::wait_outside(calls, root).await)
        }
        AttemptLost::Stop(stop) => after_stop(calls, root, stop).await,
        AttemptLost::OtherVersion => Next::After(Setback::StartOver),
        AttemptLost::TooEarly(at_ns) => Next::After(Setback::TooEarly(at_ns)),
        AttemptLost::Elsewhere => {
            calls.declines.give_back(root.id);
            Next::Left(hand_over_callers(calls, root))
        }
        AttemptLost::Declined(ended) => {
            root.answer_ended(ended, false, root.horizon.get(), calls.base.now_ns());
            Next::Left(Exit::Done)
        }
        AttemptLost::Refused => {
            Next::After(Setback::QueueFull(Crowds::why_refused(&root.function_name())))
        }
        AttemptLost::NoWorker(error) => after_no_worker(calls, root, &error).await,
        AttemptLost::NoMemory(why) => Box::pin(hand_on(calls, root, why, Prospect::Good)).await,
        AttemptLost::Outage(why) => Next::After(Setback::Outage(why)),
        AttemptLost::SharedWorker { why, invocations } => {
            Next::After(Setback::SharedWorker { why, invocations })
        }
        AttemptLost::Failed(error) | AttemptLost::Blamed(error) => {
            after_failure(calls, root, error, None).await
        }
        AttemptLost::Retry { error, after_ns } => after_failure(calls, root, error, after_ns).await,
    }
}

/// Decides what follows if the function has failed. It may have done so before its attempt has learned that
/// an earlier request with the same key has begun the call. Such a failure is not that call's.
async fn after_failure(
    calls: &Rc<Calls>,
    root: &Root,
    error: String,
    after_ns: Option<u64>,
) -> Next {
    // The cancel has not reached the function, so the root is parked as it was.
    if let Some(error) = root.life.borrow().parked_for() {
        return Next::After(Setback::Fault(error.to_string()));
    }

    let failed = Next::After(Setback::Failed { error, after_ns });
    if !root.is_keyed || root.attempts_logged_run(&calls.base) || broken!(RepeatFailsForCall) {
        return failed;
    }

    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    match root::start(ops, next_start(&calls.base, root)).await {
        Ok(Started::Run(mut attempt)) if Some(attempt.identity().run) == root.run.get() => {
            match attempt.stop_if_root_has_ended().await {
                Ok(()) => failed,
                Err(stop) => after_stop(calls, root, stop).await,
            }
        }
        Ok(_) => Next::After(Setback::StartOver),
        Err(stop) => after_stop(calls, root, stop).await,
    }
}

/// Ends a cancelled root between attempts, without running its function.
pub(super) async fn end_cancelled(calls: &Rc<Calls>, root: &Rc<Root>) -> Next {
    settle(&calls.base, root).await;
    let next = match start(calls, root).await {
        Ok(attempt) => match Box::pin(attempt.cancel_without_running()).await {
            Ok(ending) => end(calls, root, ending).await,
            Err(stop) => after_stop(calls, root, stop).await,
        },
        Err(next) => next,
    };

    // A cancelled root must end, so it is never parked. Any failure counts as an outage, and is retried
    // without a limit.
    if let Next::After(Setback::Fault(why) | Setback::Failed { error: why, .. }) = next {
        return Next::After(Setback::Outage(why));
    }
    next
}

/// Starts an attempt, which has run nothing yet. The error says what follows if there is nothing to attempt.
async fn start(calls: &Rc<Calls>, root: &Rc<Root>) -> Result<Box<Attempt<EngineOps>>, Next> {
    root.run.set(None);
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    let started = match root::start(ops, next_start(&calls.base, root)).await {
        Err(stop) if root.life.borrow().is_ending() => {
            Box::pin(salvage(&calls.base, root, stop)).await
        }
        started => started,
    };
    match started {
        Ok(Started::Run(attempt)) => {
            *root.function.borrow_mut() = Some(attempt.identity().function.clone());
            memory::note_loaded(root, &attempt);
            carry_over_failures(calls, root, &attempt.carried().failures);
            let identity = attempt.identity();
            root.tree.trail.borrow_mut().begin_attempt(&calls.base, &attempt);
            root.horizon.set(identity.horizon);
            root.run.set(Some(identity.run));
            root.has_key.set(identity.seed.map_or(root.is_keyed, |seed| seed.has_key));
            Ok(attempt)
        }
        Ok(Started::Ended(ended)) => Err(answer_with_end(calls, root, ended).await),
        Ok(Started::Nothing) => Err(Next::Left(Exit::Done)),
        Err(stop) => Err(after_stop(calls, root, stop).await),
    }
}

/// Starts an attempt that ends a cancelled root, if the usual start has stopped at the root's own records.
async fn salvage(base: &Rc<Base>, root: &Root, stop: Halt) -> Result<Started<EngineOps>, Halt> {
    let is_lasting = matches!(stop, Stop::Fault(_) | Stop::SnapshotTooOld | Stop::RootGone)
        || matches!(&stop, Stop::Ops(error) if !error.is_outage());
    if !is_lasting || base.own_horizon(root.id).is_none() || broken!(ForceNeedsStart) {
        return Err(stop);
    }
    tracing::warn!(root = %root.id, %stop, "a cancelled call is ended, although its records cannot be read");
    let ops = EngineOps::new(Rc::clone(base), Rc::clone(&root.tree));
    force::salvage(ops, root.id).await.map(Started::Run)
}

/// How an attempt of a root starts now.
pub(super) fn next_start(base: &Base, root: &Root) -> Start<Value> {
    let cursor = root.horizon.get();
    // The first attempt begins where the function was looked up, so its request is up to date.
    let is_first = root.attempts() <= 1;
    let mut request = match &*root.origin.borrow() {
        Origin::Request(request) if is_first => Some(Request::clone(request)),
        Origin::Request(request) => Some(as_deployed(base, cursor, Request::clone(request))),
        Origin::Client { .. } | Origin::Log => None,
    };

    if let Some(ticket) = request.as_mut().and_then(|it| it.queuing.as_mut()?.ticket.as_mut()) {
        ticket.has_turn = root.entry.borrow().as_ref().is_some_and(|entry| entry.at == cursor);
    }

    let seed = request.as_ref().and_then(|request| root.seed_at(base, cursor, request.keyed));
    Start { root: root.id, cursor, seed, request }
}

/// Gives a root's life the failures with which the root was woken.
fn carry_over_failures(calls: &Calls, root: &Root, carried: &wait::Failures) {
    if carried.attempts == 0 {
        return;
    }
    let there_ns = calls.base.log.sequencer_time_ns().unwrap_or(0);
    let for_ns = there_ns.saturating_sub(carried.first_ns);
    let failures = Failures::carried_over(carried.count, for_ns, calls.base.now_ns());
    let now = circumstances(calls, root);
    let undo_ns = match carried.undo_ns {
        _ if is_inherited(&calls.base, root) => 0,
        Some(at_ns) => now.now_ns.saturating_add(at_ns.saturating_sub(there_ns)),
        None => u64::MAX,
    };
    let past = Past { attempts: carried.attempts, failures, error: carried.error.clone(), undo_ns };
    root.life.borrow_mut().carry_over(past, now);
}

/// Changes a request to the version of the function that is deployed at `cursor`. A root without effects may
/// start over long after its request came. The binary of the original version may be deleted by then.
fn as_deployed(base: &Base, cursor: SeqNum, request: Request<Value>) -> Request<Value> {
    let registry = base.registry.borrow();
    let deployed = registry.function(&request.function, cursor);
    let may_run =
        |function: &&Function| !function.spec.private || request.version != Version::NONE.0;
    match deployed.filter(may_run).filter(|_| !broken!(OldBinaryAsked)) {
        Some(function @ Function { version, spec, .. }) => {
            let lineage =
                base.lineage_for(function, Lineage { declared_at: None, ..request.lineage });
            let queuing = match version.0 != request.version && request.launch == Launch::Plain {
                true => queues::place_anyhow(function, &request.input.value.bytes()),
                false => request.queuing,
            };
            Request { version: version.0, read_only: spec.read_only, lineage, queuing, ..request }
        }
        None => request,
    }
}

/// Handles an attempt that has ended: answers the callers, and then logs the end.
async fn end(calls: &Rc<Calls>, root: &Rc<Root>, ending: Ending<EngineOps>) -> Next {
    let Ending { outcome, finish } = ending;

    // Cancelled callees and earlier attempts may have left puts that are not acknowledged.
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    if finish.is_some()
        && let Err(error) = ops.complete_puts().await
    {
        return after_error(&error);
    }

    let is_answered = reply(calls, root, &outcome.ended, Source::Attempt);
    let Some(mut finish) = finish else { return Next::Left(Exit::Done) };
    if outcome.ended.status == Status::Failed {
        list_failure(calls, root, &outcome.ended.result, is_answered, &mut finish);
    }
    keep_trail(&calls.base, root, &outcome.ended, &mut finish);
    if !is_answered {
        finish.keep_result();
    } else if queues::is_awaited(calls, root.id) {
        finish.hurry();
    }

    // A root that is cancelled may not have run, and then does not know of its children.
    if outcome.ended.status == Status::Cancelled && sleepers::can_be_listed(&calls.base) {
        root.tree.has_children.set(true);
    }
    log_end(calls, root, finish, is_answered).await
}

/// Has the Finish keep the trail of a root, if people may want to look at it. A short success writes nothing
/// more.
fn keep_trail(
    base: &Base,
    root: &Root,
    ended: &call::Ended<Value>,
    finish: &mut Finish<EngineOps>,
) {
    let mut trail = root.tree.trail.borrow_mut();
    let is_unexpected = ended.status == Status::Failed
        && ErrorKind::split(&ended.result.bytes()).1 != ErrorKind::Expected;
    if (trail.is_asked_for() || trail.is_eventful() || is_unexpected) && base.has_lineages() {
        finish.keep_trail(trail.keep(base), || trail.keep_without_reads(base));
    }
    if trail.is_asked_for() {
        finish.keep_result();
    }
}

/// Logs and lists the error of a function whose caller does not wait, because nobody else learns of it. An
/// expected error is never listed, and one that is in doubt always.
fn list_failure(
    calls: &Calls,
    root: &Root,
    error: &Value,
    is_answered: bool,
    finish: &mut Finish<EngineOps>,
) {
    let marked = error.bytes();
    let (error, kind) = ErrorKind::split(&marked);
    let is_noticed = is_answered || calls.sleepers.callers.borrow().wait_for(root.id);
    let is_noticed = is_noticed && !crate::calls::webhooks::hides_error(&calls.base, root);
    let is_in_doubt = kind.is_in_doubt();
    if !is_in_doubt && (is_noticed || kind != ErrorKind::Plain) {
        return;
    }

    let (function, attempts) = (root.function_name(), root.attempts());
    let error = String::from_utf8_lossy(&error[..error.len().min(TEXT_MAX_BYTES)]);
    let engine = calls.base.me.engine;
    let failure =
        Failure { engine, attempts, error: kind.mark_text(&error), is_in_doubt, trail: Vec::new() };
    if finish.list_as(failure, sleepers::can_be_listed(&calls.base)) {
        let how = if is_in_doubt { "is in doubt" } else { "has failed, and nobody waits for it" };
        tracing::warn!(root = %root.id, %function, ?error, "a call {how}");
    }
}

/// Runs the root's function on a worker.
async fn run(
    calls: &Rc<Calls>,
    root: &Root,
    mut attempt: Box<Attempt<EngineOps>>,
    watch: Rc<Watch>,
) -> Result<Ending<EngineOps>, AttemptLost> {
    if root.requested.borrow().is_none() {
        let function = attempt.identity().function.clone();
        let fingerprint = attempt.fingerprint();
        root.requested.replace(Some(Requested { function, fingerprint }));
    }
    // The attempt may belong to a run whose Init has come before it.
    if has_init(&calls.base, root) {
        note_init(&calls.base, root);
    }

    if root.freshness.get() == Freshness::Unconfirmed {
        attempt.begin_unconfirmed();
    }

    // The request can only be a repeated one. The append of the Init finds the earlier call with this key.
    if attempt.identity().version == Version::NONE.0 {
        Box::pin(attempt.ensure_init()).await.map_err(AttemptLost::Stop)?;
    }

    if root.wants_acceptance() {
        // The caller gets the id, and may ask for the result much later.
        attempt.keep_result();
        attempt.need_confirmed().map_err(AttemptLost::Stop)?;
        match attempt.ensure_init().await {
            Ok(_) => root.accept(),
            Err(Stop::Cancelled) => {
                return attempt.finish_cancelled().await.map_err(AttemptLost::Stop);
            }
            Err(stop) => return Err(AttemptLost::Stop(stop)),
        }
    }

    let function = versions::choose_function(&calls.base, root, &mut attempt).await?;
    let gate = arrival(&calls.base, root, &attempt).gate();
    let mut debt = None;
    if gate != Gate::Open {
        (attempt, debt) = Box::pin(pass(calls, root, gate, attempt)).await?;
    }
    let Some(function) = function else {
        return Box::pin(end_without_function(&calls.base, root, attempt)).await;
    };
    let slot =
        journals::begin(&calls.base, root, &attempt, &function).await.map_err(AttemptLost::Stop)?;
    if slot.is_some() && versions::has_choice(&calls.base, root) {
        let found = Box::pin(versions::find_starts(calls, root, &attempt, function.version));
        found.await.map_err(AttemptLost::Stop)?;
    }
    root.tree.trail.borrow_mut().note_function(&function, root.attempts());

    note_rules(&calls.base, root, &attempt, &function);
    let cancel = match root.tree.may_wait.get() || slot.is_some() {
        true => find_cancel(&calls.base, root, &mut attempt).await?,
        false => Cancel::Ignored,
    };
    let has_failed = || root.life.borrow().is_failing();
    if cancel == Cancel::Asked && root.has_nothing_to_undo() && has_failed() {
        let is_ended = Box::pin(sleepers::end_if_idle(&calls.base, root.id)).await;
        return Err(start_over(
            is_ended.and_then(|it| if it { Err(Stop::Cancelled) } else { Ok(()) }),
        ));
    }
    if calls.declines.is_offered(root.id) && !broken!(RivalNeverOwns) {
        // That makes this engine the root's owner, which may send its side effects.
        attempt.want_checkpoint();
    }
    let round = attempt.identity().lineage.round;
    let plan = Plan { slot, round, debt, ..plan_of(&calls.base, root, function, cancel, watch) };

    // The future is large. Pinned here, it is not copied.
    let ran = pin!(session::run(calls, &root.tree, plan, attempt));
    let pressed = wait_until_pressed(&calls.base, root, slot.is_some());
    match first_of(ran, first_of(wait_for_forced_cancel(&calls.base, root), pressed)).await {
        Either::Left(ran) => ran,
        // The session is dropped, which ends its worker.
        Either::Right(Either::Left(())) => Err(AttemptLost::Stop(Stop::Cancelled)),
        Either::Right(Either::Right(pressed)) => Err(after_pressure(&calls.base, root, &pressed)),
    }
}

/// Tells a root's tree how a replay is compared, and what a cancel may have to undo.
fn note_rules(base: &Base, root: &Root, attempt: &Attempt<EngineOps>, function: &Function) {
    let (tree, identity) = (&root.tree, attempt.identity());
    let is_compared = identity.seed.is_some_and(|seed| seed.is_compared);
    tree.compared_since.set(is_compared.then(|| attempt.first_began()));

    // The parent of a child may be cancelled at any moment, and expects the child to undo its work.
    tree.may_wait.set(function.spec.waits || matches!(identity.launch, Launch::ChildOf(_)));
    let mut journals = tree.journals.borrow_mut();
    if tree.may_wait.get() {
        journals.undos = Undos::Noted;
    } else if !journals.have_attempt() && is_inherited(base, root) {
        journals.undos = journals.undos.max(Undos::Unknown);
    }
}

/// Fails the attempt of a root whose function is removed. If the root is cancelled and has done nothing in
/// this round, it ends: there is no function to be told, and nothing to undo.
async fn end_without_function(
    base: &Base,
    root: &Root,
    mut attempt: Box<Attempt<EngineOps>>,
) -> Result<Ending<EngineOps>, AttemptLost> {
    let is_asked = find_cancel(base, root, &mut attempt).await? == Cancel::Asked;
    if is_asked && attempt.carried().journals.is_empty() && !broken!(CancelNeedsFunction) {
        return attempt.finish_cancelled().await.map_err(AttemptLost::Stop);
    }
    Err(AttemptLost::Failed(format!("{} is not deployed any more", attempt.identity().function)))
}

fn arrival(base: &Base, root: &Root, attempt: &Attempt<EngineOps>) -> Arrival {
    let launch = attempt.identity().launch;
    Arrival {
        is_waiter: attempt.is_waiter(),
        start_ns: if let Launch::Delayed(at_ns) = launch { Some(at_ns) } else { None },
        lacks_room: journals::wait_for_room(base, root, attempt)
            || surplus::must_give_way(base, root, attempt),
        repeats_in: attempt
            .ticket()
            .filter(|_| turns::is_repeated(base, root))
            .map(|ticket| ticket.line),
    }
}

/// Returns an attempt once it has passed a gate. Usually, its root is suspended there instead.
async fn pass(
    calls: &Calls,
    root: &Root,
    gate: Gate,
    attempt: Box<Attempt<EngineOps>>,
) -> Result<Passed, AttemptLost> {
    let base = &calls.base;
    let suspended = match gate {
        Gate::Open => return Ok((attempt, None)),
        Gate::Rate(line) => return Box::pin(turns::keep_to_rate(calls, root, line, attempt)).await,
        Gate::Turn => Box::pin(turns::wait_in_line(base, root, *attempt)).await,
        Gate::Room => Box::pin(surplus::give_way(base, root, *attempt, Deferral::Room)).await,
        Gate::Start(at_ns) => {
            let suspension = sleepers::suspension(base, &attempt, wait::Failures::default());
            Box::pin(attempt.delay(at_ns, suspension)).await
        }
    };
    Err(start_over(suspended))
}

/// The plan for the function of a root, without a journal and in its first round.
pub(super) fn plan_of(
    base: &Base,
    root: &Root,
    function: Function,
    cancel: Cancel,
    watch: Rc<Watch>,
) -> Plan {
    Plan {
        function,
        slot: None,
        start: None,
        is_version_chosen: root.sight.get().is_chosen,
        callers: Vec::new(),
        attempt_number: root.attempts(),
        round: 0,
        positions: root.sight.get().positions,
        invocations_max: root.life.borrow().invocations_max(),
        is_last: root.life.borrow().retry_plan().is_some_and(|plan| plan.is_last),
        trace: None,
        step_limits: StepLimits::NONE,
        cancel,
        is_repeat: root.attempts() > 1 || cancel != Cancel::Ignored && is_inherited(base, root),
        debt: None,
        parked_for: root.life.borrow().parked_for(),
        watch,
    }
}

/// How an attempt is lost that holds the log for too long. Its session is about to be dropped.
fn after_pressure(base: &Base, root: &Root, pressed: &Pressed) -> AttemptLost {
    match pressed {
        Pressed::Move if broken!(FlightDropped) => AttemptLost::Moves,
        Pressed::Move => {
            root.tree.flights.leave();
            AttemptLost::Moves
        }
        Pressed::Confirm => start_over(Ok(())),
        Pressed::Leave if surplus::has_not_begun(base, root) => start_over(Ok(())),
        Pressed::Leave => AttemptLost::Failed(HOLDS_LOG.to_owned()),
    }
}

/// Finds out whether a function has to be told of a request to cancel.
pub(super) async fn find_cancel(
    base: &Base,
    root: &Root,
    attempt: &mut Attempt<EngineOps>,
) -> Result<Cancel, AttemptLost> {
    let letters = base.log.tag_len(tag::inbox(root.id));
    let cancel = Cancel::of_root(match letters {
        0 => attempt.carried().cancellation,
        _ => Box::pin(attempt.cancellation()).await.map_err(AttemptLost::Stop)?,
    });
    root.note(base, Event::Listening((cancel == Cancel::Possible).then_some(letters)));
    Ok(cancel)
}

/// Whether the present run of a root has had attempts of which this engine knows nothing.
pub(super) fn is_inherited(base: &Base, root: &Root) -> bool {
    base.intents.borrow().find(root.id).is_some_and(|root| root.has_unseen_attempts)
}

/// The end of an attempt that has tried to suspend its root. If that has not stopped it, the root starts
/// over.
fn start_over(suspended: Result<(), Halt>) -> AttemptLost {
    AttemptLost::Stop(suspended.err().unwrap_or(Stop::RunLost))
}

/// Answers the callers with an end that the log has. An earlier attempt has reached this end, or an attempt
/// on another engine has. If the root has failed and was started again, the callers wait for the new root
/// instead.
async fn answer_with_end(calls: &Rc<Calls>, root: &Root, end: call::Ended<Value>) -> Next {
    if end.status != Status::Returned {
        match Box::pin(follow_restart(calls, root)).await {
            Ok(true) => return Next::Left(Exit::Done),
            Ok(false) => {}
            Err(Stop::Ops(error)) => return after_error(&error),
            // The root's kept result was deleted a moment ago.
            Err(Stop::SnapshotTooOld) => return Next::After(Setback::StartOver),
            Err(stop) => return Next::After(Setback::failed(stop)),
        }
    }

    reply(calls, root, &end, Source::Log);
    Next::Left(Exit::Done)
}

/// Hands the callers of a root on, if another root was started in its place. Returns whether one was.
async fn follow_restart(calls: &Rc<Calls>, root: &Root) -> Result<bool, Halt> {
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    let Some(beginning) = root::beginning(&ops, root.id).await? else {
        let has_expired = root.is_keyed && root.is_from_client;
        return if has_expired { Err(Stop::SnapshotTooOld) } else { Ok(false) };
    };

    // The key may have expired a moment ago, and belong to a later call now.
    if root.is_other_request(&beginning.init) {
        return Err(Stop::SnapshotTooOld);
    }

    // The call may be known under another form of its key, so the id is taken from the Init.
    let next = started_after(calls, beginning.init.root, Some(&beginning)).await?;
    let Some(next) = next else { return Ok(false) };
    hand_callers_on(calls, root, &beginning, next).await?;
    Ok(true)
}

/// Where the end of a root comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// An attempt here has just reached the end.
    Attempt,
    /// The log or the state store has the end.
    Log,
}

/// Answers the callers with the root's end. Returns whether any caller still waited.
fn reply(calls: &Calls, root: &Root, end: &call::Ended<Value>, source: Source) -> bool {
    let mut ended = client_end(end.status, &end.result);
    memory::note_result(calls, root, &mut ended, source == Source::Log);
    count(&calls.base.metrics.roots_finished_total);
    let is_expected = end.status == Status::Failed
        && ErrorKind::split(&end.result.bytes()).1 == ErrorKind::Expected;
    if matches!(ended, Ended::Failed(_) | Ended::InDoubt(_)) && !is_expected {
        count(&calls.base.metrics.roots_failed_total);
    }
    if end.status == Status::Cancelled {
        root.tree.notes.note_cancelled();
    }
    // A client that passes this cursor with its next request sees all that the root wrote to the log. Cells
    // need no such bound: a later read gets the latest value.
    let cursor = end.point.cursor;
    let has_key = root.has_key.get();
    let is_kept =
        has_key && (source == Source::Log || calls.base.log.tag_len(tag::step(root.id)) > 0);
    if !is_kept {
        let function = root.function.borrow().clone();
        let ended = EndedRoot { id: root.id, function, ended: ended.clone(), cursor, has_key };
        calls.ended_roots.borrow_mut().note(ended);
    }
    match is_expected {
        true => calls.unsuccessful.borrow_mut().forget(root.id),
        false => calls.unsuccessful.borrow_mut().note(root, &ended),
    }
    if source == Source::Attempt {
        overload::note_end(calls, root);
        root.tree.trail.borrow_mut().note_end(&ended, calls.base.now_ns());
    }
    if source == Source::Log {
        root.tree.may_have_changed.set(true);
    }
    root.answer_ended(ended, is_expected, cursor, calls.base.now_ns())
}

/// Logs the end of a root, and tries again until that succeeds. The function is not run again, because its
/// end might differ from what the callers were told. `is_answered` says whether a caller has got the end.
async fn log_end(
    calls: &Rc<Calls>,
    root: &Rc<Root>,
    mut finish: Finish<EngineOps>,
    is_answered: bool,
) -> Next {
    let mut outages = 0;
    let appended = loop {
        match append_finish(calls, root, &mut finish).await {
            Err(Stop::Ops(error))
                if error.is_outage() && (!is_answered || has_init(&calls.base, root)) =>
            {
                outages += 1;
                tracing::info!(root = %root.id, outages, %error, "the end of a root is not logged yet");
                calls.base.executor.sleep(calls.base.backoff_ns(outages)).await;
            }
            appended => break appended,
        }
    };

    match appended {
        Ok(()) | Err(Stop::RunLost | Stop::Ended(_)) => Next::Left(Exit::Done),
        // Either another engine has finished the root and its records are trimmed, or the root never began.
        // In both cases, there is nothing to start over.
        Err(Stop::RootGone) => {
            let next = after_trim(calls, root).await;
            if matches!(next, Next::After(Setback::StartOver)) {
                Next::Left(Exit::Done)
            } else {
                next
            }
        }
        Err(stop) => {
            if !has_init(&calls.base, root) {
                return Next::Left(Exit::Done);
            }
            after_stop(calls, root, stop).await
        }
    }
}

/// Appends the Finish of a root, and deletes the objects of its children (H3 in the protocols).
async fn append_finish(
    calls: &Rc<Calls>,
    root: &Root,
    finish: &mut Finish<EngineOps>,
) -> Result<(), Halt> {
    if root.tree.has_children.get() && !broken!(ChildrenNotForgotten) {
        Box::pin(sleepers::forget_children_at_end(calls, root.id, finish)).await?;
    }
    finish.append().await?;

    // The wait table lists the root from now on.
    if finish.is_listed() {
        calls.unsuccessful.borrow_mut().forget(root.id);
    }
    Ok(())
}

/// Decides what follows if the protocols have stopped an attempt.
pub(super) async fn after_stop(calls: &Rc<Calls>, root: &Root, stop: Halt) -> Next {
    match stop {
        Stop::RunLost => {
            turns::follow_new_keys(&calls.base, root);
            Next::After(Setback::StartOver)
        }
        Stop::Reread => Next::After(Setback::StartOver),
        Stop::Ended(ended) => answer_with_end(calls, root, *ended).await,
        Stop::Cancelled => after_cancel(calls, root).await,
        Stop::Asleep => Next::Left(hand_over_callers(calls, root)),
        Stop::RootGone | Stop::SnapshotTooOld => after_trim(calls, root).await,
        Stop::Ops(error) if error.is_trimmed() => after_trim(calls, root).await,
        Stop::Fault(fault) => Next::After(Setback::Fault(describe_fault(root, &fault))),
        Stop::KeyReused => Box::pin(after_other_request(&calls.base, root)).await,
        Stop::Refused(refused) => Next::After(Setback::failed(refused)),
        Stop::Ops(error) => after_error(&error),
    }
}

/// Decides what follows if an attempt has found that its key belongs to another request. That may be out of
/// date for a caller that has joined since: the key may have expired, and the caller may know of a later call
/// with this very request. So the end of the log is looked at once more.
async fn after_other_request(base: &Rc<Base>, root: &Root) -> Next {
    for _ in 0..LOOKS_AT_KEY_MAX {
        let callers = root.waiters.borrow().len();
        if let Err(error) = base.log.catch_up().await {
            return Next::After(Setback::Outage(error.to_string()));
        }
        if root.waiters.borrow().len() <= callers {
            break;
        }
    }

    let ops = EngineOps::new(Rc::clone(base), Rc::clone(&root.tree));
    let beginning = root::beginning(&ops, root.id).await.ok().flatten();
    if beginning.is_some_and(|beginning| !root.is_other_request(&beginning.init)) {
        return Next::After(Setback::StartOver);
    }
    root.answer(&Invoked::KeyReused);
    Next::Left(Exit::Done)
}

/// Decides what follows after an error of the log or the state store.
fn after_error(error: &OpsError) -> Next {
    if error.is_outage() {
        Next::After(Setback::Outage(error.to_string()))
    } else if matches!(error, OpsError::Adopted(_) | OpsError::Renewed(_)) {
        Next::After(Setback::Fault(error.to_string()))
    } else if let OpsError::NoRoomToBegin(why) = error {
        Next::After(Setback::QueueFull(why.clone()))
    } else if let OpsError::NoRoom(why) = error {
        Next::After(Setback::NoRoom(why.clone()))
    } else {
        Next::After(Setback::failed(error))
    }
}

/// Describes a fault, for the person who has to look at the parked root. If the root runs a different version
/// from the one that it began with, that is probably the cause. The text then also says what to do.
fn describe_fault(root: &Root, fault: &Fault) -> String {
    let differs = matches!(fault, Fault::NotDeterministic { .. } | Fault::OtherSideEffect { .. });
    if root.sight.get().is_chosen && differs {
        return format!(
            "{fault}: the version that is deployed now does something else than the one that this \
             invocation began with. Resume it with version=recorded, or cancel it"
        );
    }
    fault.to_string()
}

/// Decides what follows if an operation has found a request to cancel the root. If the root has an Init, the
/// next attempt logs its end as cancelled. Without an Init, the root is over now, because no attempt can log
/// anything after the request.
async fn after_cancel(calls: &Rc<Calls>, root: &Root) -> Next {
    settle(&calls.base, root).await;
    if root.life.borrow().has_finish() || has_init(&calls.base, root) {
        return Next::After(Setback::StartOver);
    }

    let point = call::Point { cursor: root.horizon.get(), counter: 0 };
    let result = Value::from(Vec::new());
    reply(calls, root, &call::Ended { status: Status::Cancelled, result, point }, Source::Attempt);
    Next::Left(Exit::Done)
}

/// Decides what follows if the log has trimmed what the attempt needs. Usually, another attempt has ended the
/// root meanwhile.
async fn after_trim(calls: &Rc<Calls>, root: &Root) -> Next {
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    if let Err(error) = calls.base.log.catch_up().await {
        return Next::After(Setback::Outage(error.to_string()));
    }

    let reloaded = match Look::new(&calls.base).find(root.id).await {
        Ok(Some(asleep)) => return after_finding_asleep(calls, root, &asleep.image.init),
        Ok(None) => root::reload(&ops, root.id, root.run.get()).await,
        Err(stop) => Err(stop),
    };

    match reloaded {
        Ok(Reload::Ended(ended)) => answer_with_end(calls, root, ended).await,
        Ok(Reload::StartOver) => {
            root.horizon.set(calls.base.log.applied());
            Next::After(Setback::StartOver)
        }
        Err(Stop::Ops(error)) if error.is_outage() => {
            Next::After(Setback::Outage(error.to_string()))
        }
        // The root's kept result was deleted a moment ago.
        Err(Stop::SnapshotTooOld) => Next::After(Setback::StartOver),
        Err(stop) => Next::After(Setback::Fault(stop.to_string())),
    }
}

/// Handles a root that was suspended so long ago that its records are trimmed. `init` is from its image.
fn after_finding_asleep(calls: &Calls, root: &Root, init: &Init) -> Next {
    if root.is_other_request(init) {
        root.answer(&Invoked::KeyReused);
        return Next::Left(Exit::Done);
    }
    Next::Left(hand_over_callers(calls, root))
}

/// Decides what follows if an attempt has found no worker.
async fn after_no_worker(calls: &Rc<Calls>, root: &Root, error: &AcquireError) -> Next {
    let why = error.to_string();
    match error {
        AcquireError::Refused(halfmoon_host::Refused::QueueFull { .. }) => {
            Next::After(Setback::QueueFull(why))
        }
        AcquireError::NoBinary(_) => Next::After(Setback::Outage(why)),
        AcquireError::Machine(_) | AcquireError::Declined(_) if broken!(OwnTroubleIsFailure) => {
            Next::After(Setback::failed(why))
        }
        AcquireError::Machine(_) => Next::After(Setback::Machine(why)),
        AcquireError::Declined(_) => Box::pin(hand_on(calls, root, why, Prospect::Good)).await,
        AcquireError::Lacks(_) => Box::pin(hand_on(calls, root, why, Prospect::Unknown)).await,
        AcquireError::Stopping => Next::After(Setback::Stopping),
        AcquireError::Refused(halfmoon_host::Refused::TooDeep) | AcquireError::DoesNotStart(_) => {
            Next::After(Setback::failed(why))
        }
    }
}

/// Whether the root has left any trace. The answer is only reliable once all appends are answered.
pub(super) fn has_effects(base: &Base, root: &Root) -> bool {
    let may_get_init = root.acceptance.get() == Acceptance::Asked;
    has_init(base, root) || root.tree.has_unlogged_effects() || may_get_init
}

/// Whether the log has an Init of the root.
pub(super) fn has_init(base: &Base, root: &Root) -> bool {
    base.intents.borrow().find(root.id).is_some()
}

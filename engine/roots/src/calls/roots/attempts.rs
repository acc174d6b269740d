//! One attempt of a root: how it is started and run. Its [end](super::ending) and its
//! [setbacks](super::setbacks) say what follows.

use std::pin::pin;
use std::rc::Rc;

use halfmoon_channel::tries::StepLimits;
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::value::Value;
use halfmoon_protocol::finish::Ending;
use halfmoon_protocol::payload::{Launch, Lineage};
use halfmoon_protocol::root::{self, Request, Requested, Start, Started};
use halfmoon_protocol::{Attempt, Stop, force};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{SeqNum, broken, tag, wait};

use super::ending::answer_with_end;
use super::ending::end;
use super::fresh::{self, Freshness};
use super::gates::{Arrival, Gate};
use super::life::{Event, Past, Setback};
use super::moves::{Pressed, wait_until_pressed};
use super::rest::wait_for_forced_cancel;
use super::root::Keyed;
use super::setbacks::after_loss;
use super::setbacks::after_stop;
use super::suspension::HOLDS_LOG;
use super::task::circumstances;
use super::{Acceptance, Origin, Root, journals, lines, memory, note_init, surplus, versions};
use crate::base::Base;
use crate::base::journal::Undos;
use crate::base::limits::Failures;
use crate::base::ops::{EngineOps, Halt};
use crate::calls::messages::Invoked;
use crate::calls::session::{self, AttemptLost, Cancel, Plan, Watch};
use crate::calls::sleepers::Deferral;
use crate::calls::{Calls, queues, sleepers};

/// How long callers wait until the appends of a failed attempt are answered, in ns. After that, they are told
/// that the root goes on. This is longer than it takes to find a new sequencer.
const SETTLE_WITHIN_NS: u64 = 2_000_000_000;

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
            if let (Keyed::Unknown, Some(seed)) = (root.keyed.get(), identity.seed) {
                root.keyed.set(seed.has_key.into());
            }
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
        ticket.is_admitted = root.entry.borrow().as_ref().is_some_and(|entry| entry.at == cursor);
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
                Lineage { declared_at: None, kept_for: spec.kept_for(), ..request.lineage };
            let queuing = match version.0 != request.version && request.launch == Launch::Plain {
                true => queues::place_anyhow(function, &request.input.value.bytes()),
                false => request.queuing,
            };
            Request { version: version.0, read_only: spec.read_only, lineage, queuing, ..request }
        }
        None => request,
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
        let found = Box::pin(versions::find_starts(root, &attempt, function.version));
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
            .filter(|_| lines::is_repeated(base, root))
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
        Gate::Rate(line) => return Box::pin(lines::keep_to_rate(calls, root, line, attempt)).await,
        Gate::Admission => Box::pin(lines::wait_in_line(base, root, *attempt)).await,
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

/// Whether the root has left any trace. The answer is only reliable once all appends are answered.
pub(super) fn has_effects(base: &Base, root: &Root) -> bool {
    let may_get_init = root.acceptance.get() == Acceptance::Asked;
    has_init(base, root) || root.tree.has_unlogged_effects() || may_get_init
}

/// Whether the log has an Init of the root.
pub(super) fn has_init(base: &Base, root: &Root) -> bool {
    base.intents.borrow().find(root.id).is_some()
}

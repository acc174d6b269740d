//! What follows from each way in which an attempt can break off.

use std::rc::Rc;

use halfmoon_host::AcquireError;
use halfmoon_host::value::Value;
use halfmoon_protocol::call::{self, Status};
use halfmoon_protocol::payload::Init;
use halfmoon_protocol::root::{self, Reload, Started};
use halfmoon_protocol::{Fault, Stop};
use halfmoon_wire::broken;

use super::attempts::Exit;
use super::attempts::Next;
use super::attempts::has_init;
use super::attempts::next_start;
use super::attempts::settle;
use super::ending::Source;
use super::ending::answer_with_end;
use super::ending::reply;
use super::hand_on::{Prospect, hand_on};
use super::life::{Event, Setback};
use super::moves;
use super::suspension::hand_over_callers;
use super::{Root, contention, lines, versions};
use crate::base::ops::{EngineOps, Halt, OpsError};
use crate::base::{Base, Look};
use crate::calls::Calls;
use crate::calls::admission::Crowds;
use crate::calls::messages::Invoked;
use crate::calls::session::AttemptLost;

/// How often the end of the log is asked for before a request is refused, while further callers join it.
const LOOKS_AT_KEY_MAX: usize = 4;

/// Decides what follows an attempt that has broken off. `has_progressed` says whether the root's function has
/// come further than before.
pub(super) async fn after_loss(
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
    if !root.may_have_key() || root.attempts_logged_run(&calls.base) || broken!(RepeatFailsForCall)
    {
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

/// Decides what follows if the protocols have stopped an attempt.
pub(super) async fn after_stop(calls: &Rc<Calls>, root: &Root, stop: Halt) -> Next {
    match stop {
        Stop::RunLost => {
            lines::follow_new_keys(&calls.base, root);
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
pub(super) fn after_error(error: &OpsError) -> Next {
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
pub(super) async fn after_trim(calls: &Rc<Calls>, root: &Root) -> Next {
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
        AcquireError::Outdated { function: Some(function), .. }
            if Box::pin(versions::leave_outdated(&calls.base, root, function)).await =>
        {
            Next::After(Setback::StartOver)
        }
        AcquireError::Lacks(_) | AcquireError::Outdated { .. } => {
            Box::pin(hand_on(calls, root, why, Prospect::Unknown)).await
        }
        AcquireError::Stopping => Next::After(Setback::Stopping),
        AcquireError::Refused(halfmoon_host::Refused::TooDeep) | AcquireError::DoesNotStart(_) => {
            Next::After(Setback::failed(why))
        }
    }
}

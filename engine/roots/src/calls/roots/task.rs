//! The task of a root. It makes the attempts that are due, and does what the root's [life](super::life) asks
//! for after each. It ends when the root has ended, or has to wait.

use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_protocol::Stop;
use halfmoon_wire::broken;

use super::attempts::{self, Exit, Next, has_effects, settle};
use super::dismiss::answer_when_leaving;
use super::life::{Action, Circumstances, Event, Setback};
use super::rest::{self, is_cancelled};
use super::{Origin, Root, invoke, moves, suspension};
use crate::base::limits::Limits;
use crate::base::{Base, sources};
use crate::calls::Calls;
use crate::calls::admission::FAILING_FROM;
use crate::calls::failing::{self, End};
use crate::calls::messages::Invoked;
use crate::calls::sleepers::Deferral;

/// Runs a root until it has to wait, or this engine is no longer responsible for it. That may take several
/// rounds. For example, a client's request for the root is under way here, and is given up. Meanwhile, this
/// engine has inherited the root from another one, and so has to run it once more.
pub(super) async fn run(calls: &Rc<Calls>, mut root: Rc<Root>) {
    let mut rounds = 0;
    loop {
        let Some(exit) = Box::pin(attempt_while_due(calls, &root)).await else {
            return rest::begin(calls, &root);
        };

        root.note(&calls.base, Event::Left);
        root.span.take();
        root.tree.flights.end_left();
        calls.roots.borrow_mut().remove(&root.id);
        calls.trails.borrow_mut().keep(&root);
        if exit == Exit::Done {
            calls.base.intents.borrow_mut().note_forgotten(root.id);
        }
        for (request, reply) in root.other_inputs.take() {
            invoke(calls, request, reply);
        }

        if calls.base.own_horizon(root.id).is_none() {
            return;
        }
        // A root that was suspended may have been woken at once.
        if exit == Exit::Done {
            rounds += 1;
            calls.base.executor.sleep(calls.base.backoff_ns(rounds)).await;
        }

        // Meanwhile, the root may have ended, or another task may run it.
        let Some(horizon) = calls.base.own_horizon(root.id) else { return };
        if calls.base.is_draining() || calls.roots.borrow().contains_key(&root.id) {
            return;
        }

        let seat = root.seat.take();
        root = Root::new(root.id, Origin::Log, calls.base.hold(horizon), calls.base.now_ns());
        root.seat.replace(seat);
        calls.roots.borrow_mut().insert(root.id, Rc::clone(&root));
    }
}

/// Returns how the root has left. `None`: it waits here for a time, or for a person.
async fn attempt_while_due(calls: &Rc<Calls>, root: &Rc<Root>) -> Option<Exit> {
    if let Err(answer) = super::preparation::prepare(calls, root).await {
        root.answer(&answer);
        return Some(Exit::Done);
    }

    loop {
        if let Some(exit) = make_due_attempts(calls, root).await {
            return Some(exit);
        }
        // A root that rests may have got its task for this alone.
        let exit = Box::pin(suspension::leave_or_move(calls, root)).await;
        if exit.is_some() || !root.life.borrow().is_due() {
            return exit;
        }
    }
}

async fn make_due_attempts(calls: &Rc<Calls>, root: &Rc<Root>) -> Option<Exit> {
    while root.life.borrow().is_due() {
        if root.attempts() > 0 && can_be_dropped(&calls.base, root) {
            return Some(Exit::Done);
        }

        if root.life.borrow().failures(calls.base.now_ns()).0 > 0 && !broken!(RetrySeesOldData) {
            rest::start_over_at_end(&calls.base, root);
        }

        let next = if is_cancelled(&calls.base, root) {
            root.life.borrow_mut().begin_ending();
            Box::pin(attempts::end_cancelled(calls, root)).await
        } else {
            root.life.borrow_mut().begin_attempt();
            count(&calls.base.metrics.attempts_total);
            attempts::attempt(calls, root).await
        };

        root.assert_rules();
        root.tree.prune();
        root.entry.take();
        let exit = match next {
            Next::Left(exit) => {
                calls.admission.borrow_mut().streaks.note_success(|| root.function_name());
                Some(exit)
            }
            Next::After(setback) => Box::pin(after_setback(calls, root, setback)).await,
        };
        if exit.is_some() {
            return exit;
        }
        if root.life.borrow().is_resting() {
            root.tree.flights.end_left();
        }
        rest::note_if_cancelled(&calls.base, root);
    }
    None
}

/// Whether the root can be dropped: no caller waits for it, it has left no trace, and no append is under way
/// that could still leave one.
pub(super) fn can_be_dropped(base: &Base, root: &Root) -> bool {
    root.tree.prune();
    root.is_abandoned() && root.tree.is_settled() && !has_effects(base, root)
}

/// Does what the root's life asks for after an attempt has broken off. `None`: the root stays here.
async fn after_setback(calls: &Rc<Calls>, root: &Root, mut setback: Setback) -> Option<Exit> {
    let (id, attempt, lost_in) = (root.id, root.attempts(), root.tree.lost_in.take());
    if let Some(error) = setback.error_mut() {
        for namespace in lost_in {
            *error = sources::add(&namespace, error);
        }
        root.tree.trail.borrow_mut().note_failure(attempt, error, calls.base.now_ns());
    }

    match &setback {
        Setback::Failed { error, .. } | Setback::NoRoom(error) => note_failure(calls, root, error),
        Setback::Outage(why) | Setback::Machine(why) | Setback::SharedWorker { why, .. } => {
            tracing::info!(root = %id, attempt, why, "an attempt was cut short");
        }
        Setback::StartOver
        | Setback::Moved
        | Setback::Waited
        | Setback::TooEarly(_)
        | Setback::QueueFull(_)
        | Setback::Stopping
        | Setback::Fault(_) => {}
    }

    let end = if matches!(setback, Setback::NoRoom(_)) { End::Hindered } else { End::GivenUp };
    let mut event = Event::BrokeOff(setback, circumstances(calls, root));
    let answer = loop {
        match root.note(&calls.base, event)? {
            Action::SuspendUntil(at_ns) => {
                // If the root stays awake, its next attempt finds out why.
                let deferred = moves::defer(&calls.base, root, Deferral::Rate(at_ns)).await;
                let is_asleep = matches!(deferred, Err(Stop::Asleep));
                return is_asleep.then(|| suspension::hand_over_callers(calls, root));
            }
            Action::Settle => {
                settle(&calls.base, root).await;
                let (has_effects, circumstances) =
                    (has_effects(&calls.base, root), circumstances(calls, root));
                event = Event::Settled { has_effects, circumstances };
            }
            Action::TellRetrying => {
                if let Some(retry) = root.retry(calls.base.now_ns()) {
                    root.tell(&Invoked::Retrying(retry));
                }
                return None;
            }
            Action::TellParked(error) => {
                tracing::error!(root = %id, error, "parked; `halfmoon invocations resume {id}`");
                root.tell(&Invoked::Parked { error });
                return None;
            }
            Action::GiveUp(error) => break give_up(calls, root, error, end),
            Action::Refuse(why) if root.is_abandoned() => break Invoked::Overloaded(why),
            Action::Refuse(why) => {
                break calls.refusals.borrow_mut().note(why, calls.base.now_ns());
            }
            Action::TurnAway(why) => {
                break Invoked::Unavailable(format!("this engine cannot run the function: {why}"));
            }
            Action::Stop => break answer_when_leaving(&calls.base, root, "the engine is stopping"),
        }
    };

    root.answer(&answer);
    // The root has to keep the log from being trimmed until all of its appends are answered.
    root.tree.settled().await;
    Some(Exit::Done)
}

/// Counts and lists a root that is given up. Returns the answer for its callers.
fn give_up(calls: &Calls, root: &Root, error: String, end: End) -> Invoked {
    count(&calls.base.metrics.roots_given_up_total);
    failing::note_end(calls, root, end);
    calls.unsuccessful.borrow_mut().note_given_up(root, &error);
    Invoked::GaveUp { error }
}

/// Counts a failure of a root's function, and logs it.
fn note_failure(calls: &Calls, root: &Root, error: &str) {
    let (function, attempt) = (root.function_name(), root.attempts());
    calls.base.metrics.functions().note_failed_attempt(&function);
    let in_a_row = calls.admission.borrow_mut().streaks.note_failure(function, calls.base.now_ns());
    if in_a_row < FAILING_FROM {
        tracing::info!(root = %root.id, attempt, error, "an attempt failed");
    } else if in_a_row.is_multiple_of(FAILING_FROM) {
        let function = root.function_name();
        tracing::warn!(%function, in_a_row, error, "attempts keep failing");
    }
}

pub(super) fn circumstances(calls: &Calls, root: &Root) -> Circumstances {
    let (function, now_ns) = (root.function_name(), calls.base.now_ns());
    Circumstances {
        now_ns,
        limits: Limits::declared(&calls.base, &function),
        is_failing: calls.admission.borrow().streaks.is_failing(&function, now_ns),
        init: calls.base.intents.borrow().find(root.id).map(|unfinished| unfinished.init),
        random: calls.base.random.draw(),
    }
}

//! The task of a root. It makes the attempts that are due, and does what the root's [life](super::life) asks
//! for after each. It ends when the root has ended, or has to wait.

use std::rc::Rc;

use halfmoon_host::metrics::count;

use super::attempts::{self, Next, has_effects, settle};
use super::dismiss::answer_when_leaving;
use super::life::{Action, Circumstances, Event, Setback};
use super::rest::{self, is_cancelled};
use super::{Origin, Root, invoke, suspension};
use crate::base::Base;
use crate::base::limits::Limits;
use crate::calls::Calls;
use crate::calls::admission::FAILING_FROM;
use crate::calls::messages::Invoked;

/// Why a root's task makes no further attempt.
#[derive(PartialEq, Eq)]
enum Halted {
    /// The root waits for a time, or for a person.
    Waits,
    /// This engine has no more to do for the root.
    Left,
}

/// Runs a root until it has to wait, or this engine is no longer responsible for it. That may take several
/// rounds. For example, a client's request for the root is under way here, and is given up. Meanwhile, this
/// engine has inherited the root from another one, and so has to run it once more.
pub(super) async fn run(calls: &Rc<Calls>, mut root: Rc<Root>) {
    let mut rounds = 0;
    loop {
        if Box::pin(attempt_while_due(calls, &root)).await == Halted::Waits {
            return rest::begin(calls, &root);
        }

        root.span.take();
        root.tree.flights.end_left();
        calls.roots.borrow_mut().remove(&root.id);
        calls.trails.borrow_mut().keep(&root);
        if !root.has_slept.get() {
            calls.base.intents.borrow_mut().note_forgotten(root.id);
        }
        for (request, reply) in root.other_inputs.take() {
            invoke(calls, request, reply);
        }

        if calls.base.own_horizon(root.id).is_none() {
            return;
        }
        // A root that was suspended may have been woken at once.
        if !root.has_slept.get() {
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

async fn attempt_while_due(calls: &Rc<Calls>, root: &Rc<Root>) -> Halted {
    if let Err(answer) = attempts::prepare(calls, root).await {
        root.answer(&answer);
        return Halted::Left;
    }

    loop {
        if make_due_attempts(calls, root).await == Halted::Left {
            return Halted::Left;
        }
        // A root that rests may have got its task for this alone.
        if Box::pin(suspension::leave_or_move(calls, root)).await {
            return Halted::Left;
        }
        if !root.life.borrow().is_due() {
            return Halted::Waits;
        }
    }
}

async fn make_due_attempts(calls: &Rc<Calls>, root: &Rc<Root>) -> Halted {
    while root.life.borrow_mut().begin_attempt() {
        if root.attempts.get() > 0 && can_be_dropped(&calls.base, root) {
            return Halted::Left;
        }

        let next = if is_cancelled(&calls.base, root) {
            Box::pin(attempts::end_cancelled(calls, root)).await
        } else {
            root.attempts.set(root.attempts.get() + 1);
            count(&calls.base.metrics.attempts_total);
            attempts::attempt(calls, root).await
        };

        root.tree.prune();
        root.entry.take();
        let Next::After(setback) = next else {
            calls.admission.borrow_mut().streaks.note_success(|| root.function_name());
            return Halted::Left;
        };
        if !Box::pin(goes_on_after(calls, root, setback)).await {
            return Halted::Left;
        }
        if root.life.borrow().is_resting() {
            root.tree.flights.end_left();
        }
        rest::note_if_cancelled(&calls.base, root);
    }
    Halted::Waits
}

/// Whether the root can be dropped: no caller waits for it, it has left no trace, and no append is under way
/// that could still leave one.
fn can_be_dropped(base: &Base, root: &Root) -> bool {
    root.tree.prune();
    root.is_abandoned() && root.tree.is_settled() && !has_effects(base, root)
}

/// Does what the root's life asks for after an attempt has broken off. Returns whether the root stays here.
async fn goes_on_after(calls: &Rc<Calls>, root: &Root, setback: Setback) -> bool {
    let (id, attempt) = (root.id, root.attempts.get());
    match &setback {
        Setback::Failed { error, .. } => note_failure(calls, root, error),
        Setback::Outage(why) | Setback::SharedWorker { why, .. } => {
            tracing::info!(root = %id, attempt, why, "an attempt was cut short");
        }
        Setback::StartOver | Setback::QueueFull(_) | Setback::Stopping | Setback::Fault(_) => {}
    }

    if let Setback::Failed { error: why, .. }
    | Setback::Outage(why)
    | Setback::SharedWorker { why, .. }
    | Setback::Fault(why) = &setback
    {
        root.tree.trail.borrow_mut().note_failure(attempt, why, calls.base.now_ns());
    }

    let mut event = Event::BrokeOff(setback, circumstances(calls, root));
    let answer = loop {
        let Some(action) = root.note(&calls.base, event) else { return true };
        match action {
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
                return true;
            }
            Action::TellParked(error) => {
                tracing::error!(root = %id, error, "parked; `halfmoon invocations resume {id}`");
                root.tell(&Invoked::Parked { error });
                return true;
            }
            Action::GiveUp(error) => break Invoked::GaveUp { error },
            Action::Refuse(why) => break Invoked::Overloaded(why),
            Action::Stop => break answer_when_leaving(&calls.base, root, "the engine is stopping"),
        }
    };

    root.answer(&answer);
    // The root has to keep the log from being trimmed until all of its appends are answered.
    root.tree.settled().await;
    false
}

/// Counts a failure of a root's function, and logs it.
fn note_failure(calls: &Calls, root: &Root, error: &str) {
    let (function, attempt) = (root.function_name(), root.attempts.get());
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
    let declared = Limits::declared(&calls.base, &function);
    Circumstances {
        now_ns,
        limits: root.blame.borrow().as_ref().map_or(declared, |blame| blame.limits(declared)),
        is_failing: calls.admission.borrow().streaks.is_failing(&function, now_ns),
        init: calls.base.intents.borrow().find(root.id).map(|unfinished| unfinished.init),
        random: calls.base.random.draw(),
    }
}

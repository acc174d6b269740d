//! The task of a root. It makes the attempts that are due, and does what the root's [life](super::life) asks
//! for after each. It ends when the root has ended, or has to wait.

use std::rc::Rc;

use halfmoon_host::metrics::count;

use super::attempts::{self, Next, has_effects, settle};
use super::dismiss::answer_when_leaving;
use super::life::{Action, Circumstances, Event, Setback};
use super::limits::Limits;
use super::rest::{self, is_cancelled};
use super::streaks::FAILING_FROM;
use super::{Origin, Root, invoke, suspension};
use crate::command::Invoked;
use crate::engine::Engine;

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
pub(super) async fn run(engine: &Rc<Engine>, mut root: Rc<Root>) {
    let mut rounds = 0;
    loop {
        if Box::pin(attempt_while_due(engine, &root)).await == Halted::Waits {
            return rest::begin(engine, &root);
        }

        root.span.take();
        engine.roots.borrow_mut().remove(&root.id);
        engine.trails.borrow_mut().keep(&root);
        if !root.has_slept.get() {
            engine.intents.borrow_mut().note_forgotten(root.id);
        }
        for (request, reply) in root.other_inputs.take() {
            invoke(engine, request, reply);
        }

        if engine.own_horizon(root.id).is_none() {
            return;
        }
        // A root that was suspended may have been woken at once.
        if !root.has_slept.get() {
            rounds += 1;
            engine.executor.sleep(engine.backoff_ns(rounds)).await;
        }

        // Meanwhile, the root may have ended, or another task may run it.
        let Some(horizon) = engine.own_horizon(root.id) else { return };
        if engine.stopping.get() || engine.roots.borrow().contains_key(&root.id) {
            return;
        }

        let seat = root.seat.take();
        root = Root::new(root.id, Origin::Log, engine.hold(horizon), engine.executor.now_ns());
        root.seat.replace(seat);
        engine.roots.borrow_mut().insert(root.id, Rc::clone(&root));
    }
}

async fn attempt_while_due(engine: &Rc<Engine>, root: &Rc<Root>) -> Halted {
    if let Err(answer) = attempts::prepare(engine, root).await {
        root.answer(&answer);
        return Halted::Left;
    }

    loop {
        if make_due_attempts(engine, root).await == Halted::Left {
            return Halted::Left;
        }
        // A root that rests may have got its task for this alone.
        if Box::pin(suspension::leave_or_move(engine, root)).await {
            return Halted::Left;
        }
        if !root.life.borrow().is_due() {
            return Halted::Waits;
        }
    }
}

async fn make_due_attempts(engine: &Rc<Engine>, root: &Rc<Root>) -> Halted {
    while root.life.borrow_mut().begin_attempt() {
        if root.attempts.get() > 0 && can_be_dropped(engine, root) {
            return Halted::Left;
        }

        let next = if is_cancelled(engine, root) {
            Box::pin(attempts::end_cancelled(engine, root)).await
        } else {
            root.attempts.set(root.attempts.get() + 1);
            count(&engine.metrics.attempts_total);
            attempts::attempt(engine, root).await
        };

        root.tree.prune();
        let Next::After(setback) = next else {
            engine.streaks.borrow_mut().note_success(|| root.function_name());
            return Halted::Left;
        };
        if !Box::pin(goes_on_after(engine, root, setback)).await {
            return Halted::Left;
        }
        if is_cancelled(engine, root) {
            root.note(engine, Event::Cancelled);
        }
    }
    Halted::Waits
}

/// Whether the root can be dropped: no caller waits for it, it has left no trace, and no append is under way
/// that could still leave one.
fn can_be_dropped(engine: &Engine, root: &Root) -> bool {
    root.tree.prune();
    root.is_abandoned() && root.tree.is_settled() && !has_effects(engine, root)
}

/// Does what the root's life asks for after an attempt has broken off. Returns whether the root stays here.
async fn goes_on_after(engine: &Rc<Engine>, root: &Root, setback: Setback) -> bool {
    let (id, attempt) = (root.id, root.attempts.get());
    match &setback {
        Setback::Failed { error, .. } => note_failure(engine, root, error),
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
        root.tree.trail.borrow_mut().note_failure(attempt, why, engine.executor.now_ns());
    }

    let mut event = Event::BrokeOff(setback, circumstances(engine, root));
    let answer = loop {
        let Some(action) = root.note(engine, event) else { return true };
        match action {
            Action::Settle => {
                settle(engine, root).await;
                let (has_effects, circumstances) =
                    (has_effects(engine, root), circumstances(engine, root));
                event = Event::Settled { has_effects, circumstances };
            }
            Action::TellRetrying => {
                if let Some(retry) = root.retry(engine.executor.now_ns()) {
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
            Action::Stop => break answer_when_leaving(engine, root, "the engine is stopping"),
        }
    };

    root.answer(&answer);
    // The root has to keep the log from being trimmed until all of its appends are answered.
    root.tree.settled().await;
    false
}

/// Counts a failure of a root's function, and logs it.
fn note_failure(engine: &Engine, root: &Root, error: &str) {
    let (function, attempt) = (root.function_name(), root.attempts.get());
    let in_a_row = engine.streaks.borrow_mut().note_failure(function, engine.executor.now_ns());
    if in_a_row < FAILING_FROM {
        tracing::info!(root = %root.id, attempt, error, "an attempt failed");
    } else if in_a_row.is_multiple_of(FAILING_FROM) {
        let function = root.function_name();
        tracing::warn!(%function, in_a_row, error, "attempts keep failing");
    }
}

pub(super) fn circumstances(engine: &Engine, root: &Root) -> Circumstances {
    let (function, now_ns) = (root.function_name(), engine.executor.now_ns());
    Circumstances {
        now_ns,
        limits: Limits::declared(engine, &function),
        is_failing: engine.streaks.borrow().is_failing(&function, now_ns),
        init: engine.intents.borrow().find(root.id).map(|unfinished| unfinished.init),
        random: engine.random.draw(),
    }
}

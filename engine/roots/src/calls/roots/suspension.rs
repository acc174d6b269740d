//! Takes the roots that rest off this engine, so that they need no memory and do not hold the log.
//!
//! A root that rests for long is suspended, if its journals are known to be whole. Otherwise it stays, and
//! holds the log until a later attempt gets further. If the log fills up before that, the engine gives way in
//! three steps, which all come before any request is refused:
//!
//! - When a quarter of the log is full, roots whose side effects run make a checkpoint, or move.
//! - When the log is half full, the roots that hold it are asked for a checkpoint. Those whose side effects
//!   run [move](super::moves) to its end.
//! - When it is three quarters full, their attempts are ended, and they are suspended. A root whose journals
//!   are not whole is *set aside*: it is parked, and only force cancels it.

use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_host::sync::give_way;
use halfmoon_protocol::Stop;
use halfmoon_protocol::root::{self, Start, Started};
use halfmoon_protocol::suspend::{Reached, Suspension};
use halfmoon_wire::wait::{Failures, Rest};
use halfmoon_wire::{SeqNum, broken};

use super::attempts::{Exit, has_init, settle};
use super::rest::{is_long_rest, is_newly_asked, raise_horizon};
use super::{Root, Whereabouts, surplus};
use crate::base::hold::{Activity, Advice, HoldEvent};
use crate::base::journal::LastLooks;
use crate::base::ops::{EngineOps, Halt};
use crate::base::{Base, Fullness, sources};
use crate::calls::messages::{Invoked, Wait};
use crate::calls::{Calls, sleepers};

/// If more roots than this would be pressed early for their side effects, none is. Their checkpoints would
/// fill the log themselves.
const FLIGHTS_PRESSED_MAX: usize = 256;

/// An attempt is not ended while it has waited this long for a worker, the log or the state store, in ns.
/// That is not the function's fault.
const OUTAGE_AFTER_NS: u64 = 1_000_000_000;

/// A root that has failed for this long after a read, in ns, is suspended, however soon its next attempt is
/// due. So that attempt reads at the end of the log.
const NEW_DATA_AFTER_NS: u64 = 1_000_000_000;
/// If the root is still here after this long, in ns, that is a problem.
const OLD_DATA_SHOWN_NS: u64 = 10_000_000_000;

/// The error of an attempt that is ended because the log fills up.
pub(super) const HOLDS_LOG: &str =
    "the invocation has kept the log from being trimmed until it was nearly full";

/// Presses the roots that hold a log which fills up. Call this a few times a second.
pub(crate) fn relieve_log(calls: &Calls) {
    let fullness = calls.base.fullness();
    calls.admission.borrow_mut().is_pressed = fullness >= Fullness::Crowded;
    if fullness >= Fullness::Filling {
        press_flights(calls);
    }
    if fullness < Fullness::Crowded {
        return;
    }

    let (start, now_ns) = (calls.base.log.start().0, calls.base.now_ns());
    let middle = SeqNum(start + calls.base.log.applied().0.saturating_sub(start) / 2);
    for root in calls.roots.borrow().values().filter(|root| root.horizon.get() <= middle) {
        let tree = &root.tree;
        // A root that waits for its first worker loses nothing if it leaves at once.
        let has_begun = root.is_resting() || !surplus::has_not_begun(&calls.base, root);
        let is_to_blame = tree.longest_wait_ns(now_ns) < OUTAGE_AFTER_NS
            && tree.present_reservation_wait_ns(now_ns) == 0;
        let has_task = root.whereabouts.get() == Whereabouts::Task;
        let pressed = HoldEvent::Pressed { fullness, now_ns, has_begun, has_task };
        if has_begun && !is_to_blame || !tree.note_hold(pressed) {
            continue;
        }

        if has_task {
            tree.changed.notify();
        } else if root.life.borrow().is_resting() {
            calls.rest_table.put(root, 0);
        }
    }
}

/// Presses the roots whose side effects hold a good part of a log that is a quarter full. They lose nothing
/// by that, and a small log can fill up within seconds.
fn press_flights(calls: &Calls) {
    let (log, places) = (&calls.base.log, calls.base.log.places());
    let (end, taken) = (log.applied().0, places.taken.max(1));
    let sixteenth = end.saturating_sub(log.start().0).saturating_mul(places.max / 16) / taken;
    let holds_much = |root: &&Rc<Root>| {
        root.tree.flights.are_any_live() && root.horizon.get().0.saturating_add(sixteenth) <= end
    };
    let roots = calls.roots.borrow();
    let holders = roots.values().filter(holds_much);
    if holders.clone().nth(FLIGHTS_PRESSED_MAX).is_none() {
        for root in holders {
            if root.tree.note_hold(HoldEvent::FlightsPressed) {
                root.tree.changed.notify();
            }
        }
    }
}

/// Lets a root that rests leave this engine, or at least hold less of the log. Returns how it has left.
pub(super) async fn leave_or_move(calls: &Rc<Calls>, root: &Rc<Root>) -> Option<Exit> {
    let advice = || root.tree.hold().advice(Activity::Resting, calls.base.now_ns());
    let has_callers = || root.waiters.borrow().iter().any(|(_, reply)| !reply.is_closed());
    let wants_to_leave = advice() >= Advice::Move
        || fails_on_old_data(&calls.base, root, NEW_DATA_AFTER_NS)
        || (is_long_rest(&calls.base, root) && !has_callers());
    let _turn = root.change.try_acquire().ok().filter(|_| root.life.borrow().is_resting())?;

    if wants_to_leave && let Some(exit) = suspend(calls, root, Journals::Whole).await {
        return Some(exit);
    }
    if advice() != Advice::GoOn {
        raise_horizon(&calls.base, root).await;
    }
    if advice() == Advice::Leave { give_up(calls, root).await } else { None }
}

/// Whether the attempts of a root have failed for this long, perhaps for what they have read last.
fn fails_on_old_data(base: &Base, root: &Root, for_ns: u64) -> bool {
    let (count, failing_ns) = root.life.borrow().failures(base.now_ns());
    count > 0
        && failing_ns >= for_ns
        && has_init(base, root)
        && root.tree.journals.borrow().end_with_looks()
}

/// The problem, if calls keep failing and cannot be moved to the end of the log. It names the first one.
pub(crate) fn old_data_problem(calls: &Calls) -> Option<String> {
    let (base, roots) = (&calls.base, calls.roots.borrow());
    let mut stuck = roots.values().filter(|root| {
        base.now_ns() - root.began_ns >= OLD_DATA_SHOWN_NS
            && root.parked().is_none()
            && fails_on_old_data(base, root, OLD_DATA_SHOWN_NS)
    });
    let (first, others) = (stuck.next()?, stuck.count());
    let others = if others > 0 { format!(" (and {others} more)") } else { String::new() };
    Some(format!(
        "call {} of {}{others} keeps failing, and each attempt reads the same old data; cancel it, and \
         retry it",
        first.id,
        first.function_name()
    ))
}

/// Gets rid of a root that cannot be suspended as it is. Returns how it has left.
async fn give_up(calls: &Rc<Calls>, root: &Rc<Root>) -> Option<Exit> {
    let owner = calls.base.intents.borrow().find(root.id).map(|unfinished| unfinished.owner);
    if owner.is_none_or(|owner| owner == calls.base.me) {
        return suspend(calls, root, Journals::Any).await;
    }

    // The root's own engine goes on with it.
    root.answer(&Invoked::Running);
    Some(Exit::Done)
}

/// Which journals a root may be suspended with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Journals {
    Whole,
    /// The root is set aside, unless its journals are whole.
    Any,
}

/// Suspends a root that rests, if it belongs to this engine. `None`: it stays awake.
async fn suspend(calls: &Rc<Calls>, root: &Rc<Root>, allowed: Journals) -> Option<Exit> {
    // The tasks of aborted callees hand in their journals when they are dropped.
    give_way().await;
    root.tree.prune();
    if !root.tree.is_settled() {
        settle(&calls.base, root).await;
    }

    let mut result = try_suspend(&calls.base, root, Journals::Whole).await;
    if result.is_ok() && allowed == Journals::Any {
        result = try_suspend(&calls.base, root, Journals::Any).await;
    }
    match result {
        Ok(()) => None,
        Err(Stop::Asleep) => {
            count(&calls.base.metrics.suspensions_total);
            calls.sleepers.leftovers.borrow_mut().remember(root.id, &root.tree.notes);
            Some(hand_over_callers(calls, root))
        }
        Err(stop) => {
            tracing::info!(root = %root.id, %stop, "a resting invocation is not suspended yet");
            None
        }
    }
}

/// Stops with [`Stop::Asleep`] if the root is suspended, and returns if it cannot be.
async fn try_suspend(base: &Rc<Base>, root: &Rc<Root>, allowed: Journals) -> Result<(), Halt> {
    match rest_of(base, root) {
        Some((rest, failures)) => suspend_for(base, root, rest, failures, allowed).await,
        None => Ok(()),
    }
}

/// Like [`try_suspend`], for any root whose attempt is over.
pub(super) async fn suspend_for(
    base: &Rc<Base>,
    root: &Root,
    rest: Rest,
    mut failures: Failures,
    allowed: Journals,
) -> Result<(), Halt> {
    let unfinished = base.intents.borrow().find(root.id).copied();
    let Some(unfinished) = unfinished.filter(|unfinished| unfinished.owner == base.me) else {
        return Ok(());
    };

    let looks = if root.life.borrow().is_resting() && !broken!(RetrySeesOldData) {
        LastLooks::Forgotten
    } else {
        LastLooks::Kept
    };
    let has_seen_all = !unfinished.has_unseen_attempts || broken!(HeirSuspends);
    let is_whole = |(_, reached): &(_, Reached)| has_seen_all || reached.is_before_step;
    let mut kept = root.tree.journals.borrow().of_failed(looks);
    if let Some((_, reached)) = &mut kept {
        reached.is_before_step |= root.tree.journals.borrow().are_pinned();
    }

    let (rest, journals, reached) = match (allowed, kept.filter(is_whole)) {
        (Journals::Whole, Some((journals, reached))) => (rest, journals, Some(reached)),
        (Journals::Whole, None) => return Ok(()),
        (Journals::Any, _) => {
            let words = format!(
                "it is set aside: {HOLDS_LOG}, and it is not known how far its attempts have come. It can \
                 undo nothing, so only `cancel --force` ends it. Its last error: "
            );
            failures.error = sources::quote(&words, &failures.error);
            tracing::error!(root = %root.id, error = failures.error, "parked");
            (Rest::SetAside, Vec::new(), None)
        }
    };

    let ops = EngineOps::new(Rc::clone(base), Rc::clone(&root.tree));
    ops.complete_puts().await.map_err(Stop::Ops)?;
    let start = Start { root: root.id, cursor: SeqNum::ZERO, seed: None, request: None };
    let Started::Run(attempt) = root::start(ops, start).await? else { return Ok(()) };
    // The Suspend would carry the request along, and no attempt would be made for it.
    let is_put_off = rest != Rest::SetAside && !root.life.borrow().is_attempted();
    if is_put_off && (is_newly_asked(base, root) || root.life.borrow().is_due()) {
        return Ok(());
    }
    let undo_ns = root.life.borrow().undo_ns();
    if attempt.ticket().is_some() && undo_ns < u64::MAX {
        let in_ns = undo_ns.saturating_sub(base.now_ns());
        failures.undo_ns = base.log.sequencer_time_ns().map(|now_ns| now_ns.saturating_add(in_ns));
    }
    let trail = root.tree.trail.borrow_mut().keep(base);
    let suspension = Suspension {
        journals: Some(journals),
        trail,
        ..sleepers::suspension(base, &attempt, failures)
    };
    Box::pin(attempt.suspend_idle(rest, suspension, reached)).await
}

/// What a root rests for, by the sequencer's clock. `None`: it does not rest, or that clock is not known yet.
fn rest_of(base: &Base, root: &Root) -> Option<(Rest, Failures)> {
    let (here_ns, now_ns) = (base.now_ns(), base.log.sequencer_time_ns()?);
    let (life, attempts) = (root.life.borrow(), root.attempts());
    if let Some(error) = life.parked() {
        return Some((
            Rest::Parked,
            Failures { attempts, error: error.to_owned(), ..Failures::default() },
        ));
    }

    let due_ns = life.due_ns().filter(|_| life.is_resting())?;
    let (count, for_ns) = life.failures(here_ns);
    let first_ns = now_ns.saturating_sub(for_ns);
    // An error without a failure would say that the root was parked.
    let error = life.retry_plan().filter(|_| count > 0).map(|plan| plan.error.clone());
    let error = error.unwrap_or_default();
    let at_ns = now_ns + due_ns.saturating_sub(here_ns);
    Some((Rest::Retrying { at_ns }, Failures { attempts, count, first_ns, error, undo_ns: None }))
}

/// Lets the callers of a root wait without it, because it is suspended, or runs on another engine.
pub(super) fn hand_over_callers(calls: &Calls, root: &Root) -> Exit {
    root.accept();
    for (wait, reply) in root.waiters.take() {
        debug_assert_eq!(wait, Wait::Result);
        sleepers::keep_caller(calls, root.id, reply);
    }
    Exit::HandedOver
}

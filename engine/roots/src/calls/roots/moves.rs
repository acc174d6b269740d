//! Keeps a root from holding the log while its side effects run, without ending them.
//!
//! A root without callees makes a checkpoint there, and its attempt goes on. Any other root *moves*: its
//! attempt is ended, and it is suspended and woken at once. Its [flights](crate::base::flights) run on, and
//! the next attempt takes them over. So a move costs one replay, and needs whole journals.
//!
//! A root also moves if one of its functions fails while it is cancelled. That function is then stopped in
//! all attempts alike (J7 in the journals).

use std::rc::Rc;

use halfmoon_host::sync::give_way;
use halfmoon_protocol::{HOLD_MAX_NS, Stop};
use halfmoon_wire::broken;
use halfmoon_wire::wait::Failures;

use super::attempts::{has_init, settle};
use super::fresh::Freshness;
use super::life::Event;
use super::suspension::{Journals, suspend_for};
use super::{Acceptance, Root};
use crate::base::Base;
use crate::base::hold::{Activity, Advice, HoldEvent};
use crate::base::ops::Halt;
use crate::base::tree::Tree;
use crate::calls::sleepers::{self, Deferral};

/// A move begins when the log and the state store owe the tree no answer. This is the longest wait for such a
/// moment, in ns.
const ANSWERS_WITHIN_NS: u64 = 1_000_000_000;

/// Why the attempt of a root has to end.
pub(super) enum Pressed {
    /// The root moves.
    Move,
    /// The root holds a log that is nearly full, and cannot move.
    Leave,
    /// The root needs an Init, and has begun [unconfirmed](super::fresh).
    Confirm,
}

/// Returns once the attempt of a root has to end. `has_journals` says whether the root can be suspended.
pub(super) async fn wait_until_pressed(base: &Base, root: &Root, has_journals: bool) -> Pressed {
    let (tree, every_ns) = (&root.tree, HOLD_MAX_NS.min(base.move_after_ns));
    loop {
        let is_unconfirmed = root.freshness.get() == Freshness::Unconfirmed;
        if is_unconfirmed && root.acceptance.get() == Acceptance::Asked && !broken!(KeptUnconfirmed)
        {
            if !has_init(base, root) {
                return Pressed::Confirm;
            }
            root.accept();
        }

        if has_flights(tree) {
            let look_ns = (tree.hold().since_ns() + every_ns).max(base.now_ns() + every_ns / 4);
            base.executor.timeout_at(look_ns, tree.changed.notified()).await.ok();
        } else {
            tree.changed.notified().await;
        }

        if flights_hold_for(base, tree, HOLD_MAX_NS) {
            tree.checkpoint_due.notify();
            give_way().await;
        }
        let may_move = must_move_now(base, tree).await && has_journals && can_move(base, root);
        let move_after_ns = may_move.then_some(base.move_after_ns);
        let advice = tree.hold().advice(Activity::Attempting { move_after_ns }, base.now_ns());
        tree.note_hold(HoldEvent::Looked);
        match advice {
            Advice::Move => return Pressed::Move,
            Advice::Leave => return Pressed::Leave,
            Advice::GoOn | Advice::Checkpoint => {}
        }
    }
}

fn has_flights(tree: &Tree) -> bool {
    // If a root moved without one, a callee that computes for long would never end.
    tree.flights.are_any_live() || tree.flights.are_any_left() || broken!(MovedWithoutFlight)
}

/// Whether a tree has flights, and has held the log for this long, in ns, or holds one that fills up.
fn flights_hold_for(base: &Base, tree: &Tree, max_ns: u64) -> bool {
    has_flights(tree)
        && tree.hold().advice(Activity::Sending { max_ns }, base.now_ns()) != Advice::GoOn
}

/// Whether a root has to move, and can begin with that now. A checkpoint that is under way ends first.
async fn must_move_now(base: &Base, tree: &Tree) -> bool {
    let until_ns = base.now_ns() + ANSWERS_WITHIN_NS;
    while flights_hold_for(base, tree, base.move_after_ns) && base.now_ns() < until_ns {
        if !tree.waits_for_store() {
            return true;
        }
        base.executor.timeout_at(until_ns, tree.operation_over()).await.ok();
    }
    false
}

/// Whether a move may succeed. It would lose the failure of a callee that is not joined yet.
fn can_move(base: &Base, root: &Root) -> bool {
    root.tree.blame.borrow().is_none() && base.own_horizon(root.id).is_some()
}

/// Moves a root whose attempt was ended for that. Its next attempt finds out what has come of it.
pub(super) async fn move_to_end(base: &Rc<Base>, root: &Root) {
    root.tree.note_hold(HoldEvent::Moving);
    if let Err(stop) = try_move(base, root).await {
        tracing::info!(root = %root.id, %stop, "an invocation whose side effects run holds the log back");
    }
}

/// Moves a root that has a function to be stopped. Returns whether it has moved. Its undo calls then have all
/// of their attempts.
pub(super) async fn move_to_stop(base: &Rc<Base>, root: &Root) -> bool {
    let has_moved = try_move(base, root).await.unwrap_or(false);
    if has_moved {
        root.note(base, Event::Progressed);
    }
    has_moved
}

/// Returns whether the root has moved.
async fn try_move(base: &Rc<Base>, root: &Root) -> Result<bool, Halt> {
    match defer(base, root, Deferral::Move).await {
        Err(Stop::Asleep) => sleepers::wake_moved(base, root.id).await.map(|()| true),
        not_suspended => not_suspended.map(|()| false),
    }
}

/// Suspends a root whose attempt is over, with its failures so far. This returns if the root stays awake.
pub(super) async fn defer(base: &Rc<Base>, root: &Root, why: Deferral) -> Result<(), Halt> {
    root.tree.prune();
    if !root.tree.is_settled() {
        settle(base, root).await;
    }
    let Some(now_ns) = base.log.sequencer_time_ns() else { return Ok(()) };

    let (count, for_ns) = root.life.borrow().failures(base.now_ns());
    let error = root.life.borrow().trouble().filter(|_| count > 0).unwrap_or_default().to_owned();
    let (attempts, first_ns) = (root.attempts(), now_ns.saturating_sub(for_ns));
    let failures = Failures { attempts, count, first_ns, error, undo_ns: None };
    suspend_for(base, root, why.rest(now_ns), failures, Journals::Whole).await
}

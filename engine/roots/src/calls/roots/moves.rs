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
use halfmoon_wire::wait::{Failures, Rest};

use super::Root;
use super::attempts::settle;
use super::suspension::{Journals, suspend_for};
use crate::base::Base;
use crate::base::ops::Halt;
use crate::base::tree::{Pressure, Tree};
use crate::calls::sleepers;

/// How often a root tries to move away from one position. The first try fails if the root's first attempt has
/// kept too short a journal.
const TRIES_MAX: u32 = 2;
/// How long other engines leave a moving root alone, in ns. After that, they take its engine to be dead.
const WAKE_WITHIN_NS: u64 = 5_000_000_000;
/// A move begins when the log and the state store owe the tree no answer. This is the time between two looks
/// for such a moment, in ns.
const LOOK_EVERY_NS: u64 = 10_000_000;
/// The most looks in a row.
const LOOKS_MAX: u32 = 100;

/// Why the attempt of a root has to end.
pub(super) enum Pressed {
    /// The root moves.
    Move,
    /// The root holds a log that is nearly full, and cannot move.
    Leave,
}

/// Returns once the attempt of a root has to end. `has_journals` says whether the root can be suspended.
pub(super) async fn wait_until_pressed(base: &Base, root: &Root, has_journals: bool) -> Pressed {
    let (tree, every_ns) = (&root.tree, HOLD_MAX_NS.min(base.move_after_ns));
    loop {
        if has_flights(tree) {
            let look_ns = (tree.held_since_ns() + every_ns).max(base.now_ns() + every_ns / 4);
            base.executor.timeout_at(look_ns, tree.changed.notified()).await.ok();
        } else {
            tree.changed.notified().await;
        }

        if flights_hold_for(base, tree, HOLD_MAX_NS) {
            tree.checkpoint_due.notify();
            give_way().await;
        }
        if must_move_now(base, tree).await && has_journals && can_move(base, root) {
            return Pressed::Move;
        }
        let has_respite = tree.respites.get().is_some_and(|all| Rc::strong_count(all) > 1);
        if root.is_pressed.take() && tree.pressure.get() == Pressure::Leave && !has_respite {
            return Pressed::Leave;
        }
    }
}

fn has_flights(tree: &Tree) -> bool {
    tree.flights.are_any_live() || tree.flights.are_any_left() || broken!(MovedWithoutFlight)
}

/// Whether a tree has flights, and has held the log for this long, in ns, or holds one that fills up.
fn flights_hold_for(base: &Base, tree: &Tree, for_ns: u64) -> bool {
    let held_ns = base.now_ns().saturating_sub(tree.held_since_ns());
    has_flights(tree) && (tree.pressure.get() > Pressure::None || held_ns >= for_ns)
}

/// Whether a root has to move, and can begin with that now. A checkpoint that is under way ends first.
async fn must_move_now(base: &Base, tree: &Tree) -> bool {
    for _ in 0..LOOKS_MAX {
        if !flights_hold_for(base, tree, base.move_after_ns) {
            break;
        }
        if !tree.waits_for_store() {
            return true;
        }
        base.executor.sleep(LOOK_EVERY_NS).await;
    }
    false
}

/// Whether a move may succeed. It would lose the failure of a callee that is not joined yet.
fn can_move(base: &Base, root: &Root) -> bool {
    root.tree.failed_moves.get() < TRIES_MAX
        && root.tree.blame.borrow().is_none()
        && base.own_horizon(root.id).is_some()
        && sleepers::can_be_listed(base)
}

/// Moves a root whose attempt was ended for that. Its next attempt finds out what has come of it.
pub(super) async fn move_to_end(base: &Rc<Base>, root: &Root) {
    root.tree.failed_moves.update(|failed| failed + 1);
    if let Err(stop) = try_move(base, root).await {
        tracing::info!(root = %root.id, %stop, "an invocation whose side effects run holds the log back");
    }
}

/// Moves a root that has a function to be stopped. Returns whether it has moved. Its undo calls then have all
/// of their attempts.
pub(super) async fn move_to_stop(base: &Rc<Base>, root: &Root) -> bool {
    let has_moved = try_move(base, root).await.unwrap_or(false);
    if has_moved {
        root.life.borrow_mut().note_progress();
        root.tree.parked_for.take();
    }
    has_moved
}

/// Returns whether the root has moved.
async fn try_move(base: &Rc<Base>, root: &Root) -> Result<bool, Halt> {
    let alone_ns = if broken!(MovedRootIsDue) { 0 } else { WAKE_WITHIN_NS };
    match suspend_until(base, root, |now_ns| now_ns + alone_ns).await {
        Err(Stop::Asleep) => sleepers::wake_moved(base, root.id).await.map(|()| true),
        not_suspended => not_suspended.map(|()| false),
    }
}

/// Suspends a root whose attempt is over, with its failures so far. `until` gets the time of the sequencer's
/// clock, and says when any engine may wake the root. This returns if the root stays awake.
pub(super) async fn suspend_until(
    base: &Rc<Base>,
    root: &Root,
    until: impl FnOnce(u64) -> u64,
) -> Result<(), Halt> {
    root.tree.prune();
    if !root.tree.is_settled() {
        settle(base, root).await;
    }
    let Some(now_ns) = base.log.sequencer_time_ns() else { return Ok(()) };

    let (count, for_ns) = root.life.borrow().failures(base.now_ns());
    let error = root.life.borrow().trouble().filter(|_| count > 0).unwrap_or_default().to_owned();
    let (attempts, first_ns) = (root.attempts.get(), now_ns.saturating_sub(for_ns));
    let rest = Rest::Queued { since_ns: until(now_ns) };
    let failures = Failures { attempts, count, first_ns, error };
    suspend_for(base, root, rest, failures, Journals::Whole).await
}

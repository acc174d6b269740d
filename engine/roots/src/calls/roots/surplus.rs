//! Roots that only wait for admission. A slow function may have a backlog of hours, which must not hold the
//! log. So such roots are suspended before their function begins, and are woken as the function has room.

use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_protocol::suspend::Suspension;
use halfmoon_protocol::{Attempt, Mode};
use halfmoon_wire::wait::Carried;
use halfmoon_wire::{FunctionName, InstanceId};

use super::attempts::has_effects;
use super::{Origin, Root};
use crate::base::Base;
use crate::base::hold::HoldEvent;
use crate::base::ops::{EngineOps, Halt};
use crate::calls::admission::{Kind, Queued};
use crate::calls::seats::Seats;
use crate::calls::sleepers::Deferral;
use crate::calls::{Calls, sleepers};

/// Begins to suspend a root that finds no seat. Returns false if that is not possible now.
pub(crate) fn suspend_queued(calls: &Rc<Calls>, queued: Queued, function: &FunctionName) -> bool {
    let (base, id) = (&calls.base, queued.root);
    let can_leave = knows_all_attempts(base, id) && !calls.roots.borrow().contains_key(&id);
    let Some(horizon) = base.own_horizon(id).filter(|_| can_leave) else { return false };

    let root = Root::new(id, Origin::Log, base.hold(horizon), base.now_ns());
    root.seat.replace(Some(Seats::new(&calls.admission, Kind::Exit).take_for(function, queued)));
    root.tree.note_hold(HoldEvent::NoSeat);
    super::begin(calls, &root)
}

/// Whether no other engine may have attempted the present run of a root, unless it has announced that.
pub(super) fn knows_all_attempts(base: &Base, root: InstanceId) -> bool {
    let intents = base.intents.borrow();
    intents.find(root).is_none_or(|root| root.owner == base.me && !root.has_unseen_attempts)
}

/// Whether the function of a root has not begun in its present run, on any engine.
pub(super) fn has_not_begun(base: &Base, root: &Root) -> bool {
    root.tree.journals.borrow().are_untouched()
        && !root.tree.flights.are_any_left()
        && knows_all_attempts(base, root.id)
}

/// Whether a root has just come to this engine, and no engine has attempted its present run before.
pub(super) fn is_fresh(base: &Base, root: &Root) -> bool {
    root.tree.journals.borrow().are_new() && knows_all_attempts(base, root.id)
}

/// Whether a root has to leave before its function runs in this attempt, and loses nothing by that.
pub(super) fn must_give_way(base: &Base, root: &Root, attempt: &Attempt<EngineOps>) -> bool {
    let identity = attempt.identity();
    let can_sleep = identity.mode == Mode::Halfmoon && identity.seed.is_some();
    root.tree.must_leave(base.now_ns())
        && (has_not_begun(base, root) || can_sleep && is_fresh(base, root))
}

/// Lets a root whose function has not begun give way to the log: it is suspended, or starts over at the end
/// of the log if that has nothing of it. This ends the attempt, even if neither works.
pub(super) async fn give_way(
    base: &Rc<Base>,
    root: &Root,
    attempt: Attempt<EngineOps>,
    why: Deferral,
) -> Result<(), Halt> {
    root.tree.note_hold(HoldEvent::GivingWay);
    root.tree.prune();
    if root.tree.is_settled() && !has_effects(base, root) {
        root.horizon.set(base.log.applied());
        root.tree.note_hold(HoldEvent::NewHorizon(base.now_ns()));
        return Ok(());
    }
    let (Some(reached), Some(now_ns)) = (attempt.reached(false), base.log.sequencer_time_ns())
    else {
        return Ok(());
    };

    let Carried { failures, trail, .. } = attempt.carried().clone();
    let suspension =
        Suspension { journals: None, trail, ..sleepers::suspension(base, &attempt, failures) };
    let result = attempt.suspend_idle(why.rest(now_ns), suspension, Some(reached)).await;
    if let Err(Halt::Asleep) = result {
        count(&base.metrics.suspensions_total);
    }
    result
}

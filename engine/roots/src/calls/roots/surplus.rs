//! Roots that only wait for their turn. A slow function may have a backlog of hours, which must not hold the
//! log. So such roots are suspended before their function begins, and are woken as the function has room.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_protocol::Attempt;
use halfmoon_protocol::suspend::Suspension;
use halfmoon_wire::wait::{Carried, Rest};
use halfmoon_wire::{FunctionName, InstanceId};

use super::attempts::has_effects;
use super::{Origin, Root};
use crate::base::Base;
use crate::base::ops::{EngineOps, Halt};
use crate::base::tree::Pressure;
use crate::calls::seats::Seats;
use crate::calls::{Calls, sleepers};

/// The most roots of one function that wait for a seat, as long as the log has room.
const QUEUED_MAX: usize = 1024;
/// The most roots without a seat that are being suspended at once.
const LEAVING_MAX: usize = 512;

/// Suspends the roots that find no seat.
pub(crate) struct Surplus {
    /// The places of those that are being suspended.
    leaving: Seats,
    /// Whether the log is nearly full, so that no root may wait for a seat.
    pub(super) is_pressed: Cell<bool>,
}

impl Default for Surplus {
    fn default() -> Self {
        Self { leaving: Seats::new(LEAVING_MAX), is_pressed: Cell::new(false) }
    }
}

impl Surplus {
    /// Begins to suspend the last roots in the queue of a function, if they are too many.
    pub(crate) fn suspend(
        &self,
        calls: &Rc<Calls>,
        function: &FunctionName,
        queue: &mut VecDeque<InstanceId>,
    ) {
        let queued_max = if self.is_pressed.get() { 0 } else { QUEUED_MAX };
        while queue.len() > queued_max
            && let Some(id) = queue.back().copied()
            && let Some(horizon) = calls.base.own_horizon(id)
            && sleepers::can_be_listed(&calls.base)
            && knows_all_attempts(&calls.base, id)
            && !calls.roots.borrow().contains_key(&id)
            && let Some(place) = self.leaving.find(function)
        {
            let root = Root::new(id, Origin::Log, calls.base.hold(horizon), calls.base.now_ns());
            root.seat.replace(Some(place));
            root.tree.pressure.set(Pressure::Leave);
            if !super::begin(calls, &root) {
                return;
            }
            queue.pop_back();
        }
    }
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

/// Lets a root whose function has not begun give way to the log: it is suspended, or starts over at the end
/// of the log if that has nothing of it. This ends the attempt, even if neither works.
pub(super) async fn give_way(
    base: &Rc<Base>,
    root: &Root,
    attempt: Attempt<EngineOps>,
) -> Result<(), Halt> {
    root.tree.pressure.set(Pressure::None);
    root.tree.prune();
    if root.tree.is_settled() && !has_effects(base, root) {
        root.horizon.set(base.log.applied());
        root.tree.note_new_horizon(base.now_ns());
        return Ok(());
    }
    let (Some(reached), Some(since_ns)) = (attempt.reached(false), base.log.sequencer_time_ns())
    else {
        return Ok(());
    };

    let Carried { failures, trail, .. } = attempt.carried().clone();
    let suspension =
        Suspension { journals: None, trail, ..sleepers::suspension(base, &attempt, failures) };
    let result = attempt.suspend_idle(Rest::Queued { since_ns }, suspension, Some(reached)).await;
    if let Err(Halt::Asleep) = result {
        count(&base.metrics.suspensions_total);
    }
    result
}

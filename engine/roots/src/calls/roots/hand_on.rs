//! Leaves a root to other engines, because this one lacks something that the root needs
//! ([D1](crate::calls::declines)).

use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_host::sync::give_way;
use halfmoon_protocol::root::{self, Started};
use halfmoon_wire::{SeqNum, broken};

use super::attempts::{Next, has_effects, has_init, next_start, settle};
use super::life::Setback;
use super::setbacks::after_stop;
use super::suspension::hand_over_callers;
use super::task::can_be_dropped;
use super::{Root, moves, surplus};
use crate::base::Base;
use crate::base::ops::{EngineOps, Halt};
use crate::calls::Calls;
use crate::calls::sleepers::Deferral;

/// Whether an attempt elsewhere, or a later one, is likely to do better.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Prospect {
    Good,
    /// A client's request is refused, unless the log has its root.
    Unknown,
}

/// Decides what follows an attempt that this engine could not make, for the reason `why`.
pub(super) async fn hand_on(calls: &Rc<Calls>, root: &Root, why: String, next: Prospect) -> Next {
    let base = &calls.base;
    calls.declines.leave(root.function_name(), base.now_ns());
    // The tasks of aborted callees hand in their journals when they are dropped.
    give_way().await;
    settle(base, root).await;

    let owner = base.intents.borrow().find(root.id).map(|unfinished| unfinished.owner);
    if owner.is_some_and(|owner| owner != base.me) && !calls.declines.is_offered(root.id) {
        return Next::Left(hand_over_callers(calls, root));
    }
    let may_suspend = match owner {
        Some(owner) => owner == base.me,
        None => next == Prospect::Good && may_get_init(base, root),
    };
    if may_suspend && let Err(stop) = suspend(base, root).await {
        return after_stop(calls, root, stop).await;
    }

    // No client would send a detached call again, in a namespace that logs nothing.
    let would_be_lost = !root.is_from_client && !has_effects(base, root);
    Next::After(if would_be_lost { Setback::Outage(why) } else { Setback::Machine(why) })
}

/// Only the function of a webhook can tell whether a request may take its key (K1 in `webhooks`).
fn may_get_init(base: &Base, root: &Root) -> bool {
    let registry = base.registry.borrow();
    let function = registry.function(&root.function_name(), SeqNum::MAX);
    let is_plain = function.is_some_and(|function| function.spec.webhook.is_none());
    (is_plain || broken!(ForgedRequestHandedOn)) && !can_be_dropped(base, root)
}

/// Returns if the root stays awake.
async fn suspend(base: &Rc<Base>, root: &Root) -> Result<(), Halt> {
    let has_journals = !root.tree.journals.borrow().are_new();
    if !has_journals || broken!(DeclinedCallRefused) {
        return Ok(());
    }
    let ops = EngineOps::new(Rc::clone(base), Rc::clone(&root.tree));
    let Started::Run(mut attempt) = root::start(ops, next_start(base, root)).await? else {
        return Ok(());
    };
    // Only the run of the last attempt is known to have had its admission and its time.
    if Some(attempt.identity().run) != root.run.get() || attempt.is_waiter() {
        return Ok(());
    }

    if !has_init(base, root) {
        attempt.keep_result();
        attempt.ensure_init().await?;
    }
    if surplus::has_not_begun(base, root) {
        return surplus::give_way(base, root, *attempt, Deferral::Room).await;
    }
    drop(attempt);
    let result = moves::defer(base, root, Deferral::Room).await;
    if let Err(Halt::Asleep) = result {
        count(&base.metrics.suspensions_total);
    }
    result
}

//! What a parent does to its children, besides waiting for them.

use std::rc::Rc;

use halfmoon_protocol::finish::Finish;
use halfmoon_protocol::{Stop, detached};
use halfmoon_wire::wait::child;
use halfmoon_wire::{Condition, InstanceId, SeqNum};

use super::keys::{end_of, list};
use super::requests::{By, cancel_by};
use crate::base::ops::{EngineOps, Halt};
use crate::base::{Base, Look};
use crate::calls::Calls;

/// Logs a request to cancel a root at its next wait, if it is a child of `parent` that has not ended.
pub(crate) async fn cancel_child(
    base: &Rc<Base>,
    parent: InstanceId,
    child: InstanceId,
) -> Result<(), String> {
    let look = Look::new(base);
    let is_running = detached::is_running_child(&look.ops, parent, child, look.at()).await;
    if is_running.map_err(|stop| stop.to_string())? {
        cancel_by(base, child, By::Parent).await.map_err(|why| why.to_string())?;
    }
    Ok(())
}

/// Deletes the objects of all children of a root, by its Finish if they are few and recent.
pub(crate) async fn forget_children_at_end(
    calls: &Rc<Calls>,
    parent: InstanceId,
    finish: &mut Finish<EngineOps>,
) -> Result<(), Halt> {
    let from = child::object(parent, &[]).key;
    let list_new = |after| calls.sleepers.keys.list_new(&calls.base, &from..&end_of(&from), after);
    if let Some(keys) = finish.children_after().and_then(list_new)
        && finish.forget_children(&keys).await?
    {
        return Ok(());
    }
    forget_children(calls, parent, finish.horizon(), None).await
}

/// Deletes the objects of all children of a root that is about to end. `horizon` is its initial cursor.
/// Nothing is deleted unless `condition` holds.
pub(crate) async fn forget_children(
    calls: &Rc<Calls>,
    parent: InstanceId,
    horizon: SeqNum,
    condition: Option<Condition>,
) -> Result<(), Halt> {
    let mut from = child::object(parent, &[]).key;
    let end = end_of(&from);
    while *from != *end {
        let page = list(calls, &from, &end).await.map_err(Stop::Ops)?;
        detached::forget_children(&Look::new(&calls.base).ops, &page.keys, horizon, condition)
            .await?;
        from = page.end.into();
    }
    Ok(())
}

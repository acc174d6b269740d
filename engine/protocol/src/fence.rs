//! Fences: empty steps that keep the log-free operations of an instance in order.
//!
//! A log-free write takes effect at the cursor of its instance, which is earlier in the log than the moment
//! of the write. So other instances may see two log-free writes to different objects in the wrong order. The
//! same is true of a log-free write and a log-free read after it. A fence between the two operations moves
//! the cursor, and so keeps them in order.
//!
//! Whether a fence is due depends only on the counter and on the last object written. So every attempt makes
//! fences at the same places. The table of the *later* operation decides whether the order matters
//! ([`Order`]).

use crate::payload::Body;
use crate::{Attempt, Object, Ops, Order, ProtocolResult};

/// Makes the fence that is due before a log-free read of a `halfmoon-read` object.
pub(crate) async fn before_read<O: Ops>(
    attempt: &mut Attempt<O>,
    order: Order,
) -> ProtocolResult<(), O> {
    let is_due = order == Order::Sequential && attempt.point.counter > 0;
    if is_due && !broken!(NoFenceBeforeRead) {
        fence(attempt).await?;
    }
    Ok(())
}

/// Makes the fence that is due before a log-free write of `object`. Two writes of one object in a row need
/// none, because the counter orders them.
pub(crate) async fn before_write<O: Ops>(
    attempt: &mut Attempt<O>,
    order: Order,
    object: &Object,
) -> ProtocolResult<(), O> {
    let is_same_object = attempt.last_written.as_ref() == Some(object);
    let is_due = order == Order::Sequential && attempt.point.counter > 0 && !is_same_object;
    if is_due && !broken!(NoFenceBeforeWrite) {
        fence(attempt).await?;
    }
    Ok(())
}

/// Makes an empty step. The cursor moves to its position, and the counter begins at 0 again.
pub(crate) async fn fence<O: Ops>(attempt: &mut Attempt<O>) -> ProtocolResult<(), O> {
    attempt.before_step().await?;
    let step = attempt.step(async |_, _| Ok(Body::Fence)).await?;
    if step.body != Body::Fence {
        return attempt.nondeterministic(&step.body, "a fence");
    }
    Ok(())
}

//! Groups of objects that belong to no function. Each change of a group writes its *guard*, an object that
//! describes the group, on the condition that nobody else has. So the guard always agrees with the group.

use halfmoon_wire::{SeqNum, ValueId};

use crate::ops::Written;
use crate::payload::Body;
use crate::step_log::store_all;
use crate::{Object, Ops, ProtocolResult, change, halfmoon_read};

/// The value of an object at the position `at`. The caller holds the log from there on.
pub async fn read<O: Ops>(
    ops: &O,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    Ok(last_write(ops, object, at).await?.and_then(|written| written.value))
}

/// Like [`read`], with the position of the write. `None`: there was none.
pub async fn last_write<O: Ops>(
    ops: &O,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    halfmoon_read::last_written(ops, object, at).await
}

/// Writes objects in one record, and returns its position. An object without a value is deleted. Writes
/// nothing if `guard` was written after the position `at`. The caller holds the log from there on.
pub async fn write<O: Ops>(
    ops: &O,
    guard: &Object,
    values: &[(&Object, Option<O::Value>)],
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let values = values.iter().map(|(object, value)| (*object, value.as_ref()));
    let writes = store_all(ops, values, |_| ValueId(ops.nonce())).await?;
    change::append(ops, Body::Change { writes }, vec![change::unchanged(guard, at)], at).await
}

//! Groups of objects that belong to no function. Each change of a group writes its *guard*, an object that
//! describes the group, on the condition that nobody else has. So the guard always agrees with the group.

use halfmoon_wire::{SeqNum, ValueId};

use crate::payload::Body;
use crate::step_log::store;
use crate::{INLINE_MAX_BYTES, Object, Ops, ProtocolResult, change, halfmoon_read};

/// The value of an object at the position `at`. The caller holds the log from there on.
pub async fn read<O: Ops>(
    ops: &O,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    Ok(halfmoon_read::last_written(ops, object, at).await?.and_then(|written| written.value))
}

/// Writes objects in one record, and returns its position. An object without a value is deleted. Writes
/// nothing if `guard` was written after the position `at`. The caller holds the log from there on.
pub async fn write<O: Ops>(
    ops: &O,
    guard: &Object,
    values: &[(&Object, Option<O::Value>)],
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let mut writes = Vec::new();
    for (object, value) in values {
        let id = ValueId(ops.nonce());
        let stored = match value {
            Some(value) => Some(store(ops, INLINE_MAX_BYTES, object, id, value).await?),
            None => None,
        };
        writes.push((Object::clone(object), stored));
    }
    change::append(ops, Body::Change { writes }, vec![change::unchanged(guard, at)], at).await
}

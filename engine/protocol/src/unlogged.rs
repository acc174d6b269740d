//! The protocol `unlogged`: reads and writes of the state store, without any promise. The other protocols are
//! compared with this one.
//!
//! - U1. A second attempt does everything again.
//! - U2. The log does not order writes, so the write with the latest time on its engine's clock wins.

use halfmoon_wire::{SeqNum, WriteRank};

use crate::{Attempt, Object, Ops, ProtocolResult, Stop};

/// Reads the cell.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let cell = attempt.ops.get_cell(object).await.map_err(Stop::Ops)?;
    Ok(cell.and_then(|cell| cell.value))
}

/// Writes the cell.
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<&O::Value>,
) -> ProtocolResult<(), O> {
    let cursor = SeqNum(attempt.ops.clock_ns());
    let rank = WriteRank { cursor, counter: 0, instance: attempt.identity.instance };
    attempt.ops.put_cell(object, rank, value).await.map_err(Stop::Ops)
}

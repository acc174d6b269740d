//! The operations on [external tables](crate::stores). The wait for a store counts as the function's own
//! time, so the root can be pressed to leave a log that fills up.

use halfmoon_protocol::ops::{Base, Cell, Object, Value as _};
use halfmoon_wire::{SeqNum, WriteRank};

use super::{EngineOps, OpsError};
use crate::stores::External;
use crate::value::Value;

impl EngineOps {
    pub(super) async fn get_row(
        &self,
        table: External<'_>,
        object: &Object,
    ) -> Result<Option<Cell<Value>>, OpsError> {
        let cell = table.get_cell(&object.key).await?;
        self.take_room(cell.as_ref().and_then(|cell| cell.value.as_ref()))?;
        Ok(cell)
    }

    pub(super) async fn put_row(
        &self,
        table: External<'_>,
        object: &Object,
        rank: WriteRank,
        value: Option<Value>,
    ) -> Result<(), OpsError> {
        let (result, is_over) = table.put_cell(&object.key, rank, value.as_ref()).await;
        self.tree.end_put(object, rank);
        if !is_over {
            // The put may wait for long. So it gets a copy of the value, and the worker gets its buffer back.
            self.tree.begin_put(object, rank, value.map(|value| Value::Bytes(value.bytes())));
        }
        result
    }

    pub(super) async fn get_exported(
        &self,
        table: External<'_>,
        object: &Object,
        cursor: SeqNum,
    ) -> Result<Base<Value>, OpsError> {
        let base = table.exported(&object.key, cursor).await?;
        if let Base::Value(Some(written)) = &base {
            self.take_room(written.value.as_ref())?;
        }
        Ok(base)
    }

    /// Counts a value towards the room of a batch, if this is one.
    fn take_room(&self, value: Option<&Value>) -> Result<(), OpsError> {
        if let (Some(room), Some(value)) = (self.tree.batch_room.get(), value) {
            let left = room.checked_sub(value.len_bytes()).ok_or(OpsError::ArenaFull)?;
            self.tree.batch_room.set(Some(left));
        }
        Ok(())
    }
}

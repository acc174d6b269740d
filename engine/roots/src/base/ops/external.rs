//! The operations on [external tables](crate::stores). The wait for a store counts as the function's own
//! time, so the root can be pressed to leave a log that fills up.

use std::pin::pin;

use halfmoon_host::stages::Stage;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::{Base, Cell, Object, Value as _};
use halfmoon_wire::{SeqNum, WriteRank, broken};

use super::{EngineOps, OpsError};
use crate::base::stores::External;
use crate::base::stores::contract::{StoreError, Ticket};
use crate::base::tree::Put;

/// How often a put that waits for its store looks whether its root has to leave, in ns.
const LOOK_EVERY_NS: u64 = 100_000_000;

impl EngineOps {
    pub(super) async fn get_row(
        &self,
        table: External<'_>,
        object: &Object,
    ) -> Result<Option<Cell<Value>>, OpsError> {
        let _lap = self.lap(Stage::Read);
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
        let ticket = Ticket::default();
        let put = table.put_cell(&object.key, rank, value.as_ref(), ticket.clone());
        let result = self.unless_pressed(put, &ticket).await;

        self.tree.end_put(object, rank);
        if matches!(result, Err(StoreError::Unavailable(_) | StoreError::Hindered(_))) {
            // The put may wait for long. So it gets a copy of the value, and the worker gets its buffer back.
            self.tree.begin_put(object, rank, value.map(|value| Value::Bytes(value.bytes())));
        }
        result.map_err(|error| match ticket.withdraw() && !broken!(UnsentIsUnknown) {
            true => OpsError::Unsent(table.describe(&error)), // E13
            false => OpsError::Store(table.describe(&error)),
        })
    }

    /// Waits for a put. If the root has to leave meanwhile, the put is withdrawn, unless it was sent.
    async fn unless_pressed(
        &self,
        put: impl Future<Output = Result<(), StoreError>>,
        ticket: &Ticket,
    ) -> Result<(), StoreError> {
        let (executor, mut put) = (&self.base.executor, pin!(put));
        let must_leave = || self.tree.must_leave(executor.now_ns());
        // A put that begins later gets no respite, so that one after the other cannot keep the root here.
        let mut respite = (!must_leave()).then(|| self.tree.begin_respite());

        while respite.is_some() {
            let until_ns = executor.now_ns() + LOOK_EVERY_NS;
            if let Ok(result) = executor.timeout_at(until_ns, put.as_mut()).await {
                return result;
            }
            if respite.take_if(|_| must_leave()).is_some() && ticket.withdraw() {
                return Err(StoreError::Unavailable("it gives no connection".to_owned()));
            }
        }
        put.await
    }

    /// Forgets a put that was never sent (E13). `earlier` is the unfinished put that its object had before.
    pub(super) fn forget_unsent(&self, object: &Object, rank: WriteRank, earlier: Option<Put>) {
        if !broken!(UnsentPutKept) {
            self.tree.end_put(object, rank);
        }
        if let Some(Put { rank, value }) = earlier {
            self.tree.begin_put(object, rank, value);
        }
    }

    pub(super) async fn get_exported(
        &self,
        table: External<'_>,
        object: &Object,
        cursor: SeqNum,
    ) -> Result<Base<Value>, OpsError> {
        let _lap = self.lap(Stage::Read);
        let base = self.cached_row(&table, object, cursor).await?;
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

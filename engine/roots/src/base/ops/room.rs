//! Room for large values that the engine reads from the state store. A storage node writes such a value
//! directly into memory that the engine names: the value *lands* there. Usually, this is the memory of the
//! worker whose function reads the value. If there is no worker yet, its arena is full, or too many arenas
//! are locked, the value lands in the engine's own memory ([`Scratch`]).
//!
//! [`Scratch`]: crate::base::scratch::Scratch

use std::any::Any;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_client::{LentMemory, StateError, Value as ReadValue};
use halfmoon_host::LentBuffer;
use halfmoon_host::budget::{Account, Charge};
use halfmoon_host::metrics::{Metrics, count};
use halfmoon_host::stages::Stage;
use halfmoon_host::value::{LandedBuffer, Value};
use halfmoon_protocol::ops::Value as _;

use super::{EngineOps, OpsError};
use crate::base::scratch::Borrowed;

/// The pause between two tries to find room, in ns.
const ROOM_PAUSE_NS: u64 = 2_000_000;
/// The puts that belong to no root may take one part in so many of the memory for calls.
const CHORES_PART: usize = 8;

impl EngineOps {
    /// Counts a value while it is stored, unless a root has counted it. One with patches is built for the
    /// put.
    pub(super) fn charge_put(&self, value: &Value) -> Option<Charge> {
        let account = match value {
            _ if !self.tree.has_root => Account::CHORES,
            Value::Stored(..) => self.tree.account.get()?,
            Value::Bytes(_) | Value::Landed(..) | Value::Lent(_) => return None,
        };
        Some(self.base.memory.charge(account, value.len_bytes()))
    }

    /// Finds room for a value of `len` bytes.
    async fn find_room(&self, len: usize) -> Result<Room, OpsError> {
        let Some(arena) = self.arena.borrow().clone().filter(|arena| arena.admit_landing()) else {
            return self.find_own_room(len).await;
        };
        let lent = arena.lend(len).ok_or(StateError::Unavailable)?;
        let Ok(LentBuffer { buffer, region, memory }) = lent else {
            return self.find_own_room(len).await;
        };

        let landed = Rc::new(LandedBuffer::new(arena, buffer, Arc::clone(&memory)));
        let lent = LentMemory {
            region,
            memory,
            offset: u64::from(buffer.offset),
            capacity: buffer.len,
            hold: Rc::clone(&landed) as Rc<dyn Any>,
        };
        Ok(Room::Arena(lent, landed))
    }

    async fn find_own_room(&self, len: usize) -> Result<Room, OpsError> {
        if let Some(room) = self.tree.batch_room.get() {
            let left = room.checked_sub(len).ok_or(OpsError::ArenaFull)?;
            self.tree.batch_room.set(Some(left));
        }
        let (scratch, memory) = (self.base.scratch.borrow(len).await, &self.base.memory);
        // A wake stores what it has read. Reads are quicker, so they wait for the puts.
        while !self.tree.has_root && memory.of(Account::CHORES) > memory.max() / CHORES_PART {
            self.base.executor.sleep(ROOM_PAUSE_NS).await;
        }
        Ok(Room::Own(scratch))
    }

    /// Reads a value. At first, `read` gets no room, because most values are short. If the value turns out to
    /// be long, `read` is called again with room for it. Returns what `read` has returned, and the room in
    /// which a long value has landed.
    pub(super) async fn read_with_room<T, F>(
        &self,
        read: impl Fn(Option<LentMemory>) -> F,
    ) -> Result<(T, Option<Room>), OpsError>
    where
        F: Future<Output = Result<T, StateError>>,
    {
        let _lap = self.lap(Stage::Read);
        let mut room: Option<Room> = None;
        loop {
            let lent = room.as_ref().map(Room::lend);
            match read(lent).await {
                Ok(value) => return Ok((value, room)),
                Err(StateError::NeedRoom { len }) => {
                    // The old room has to be free before more can be found.
                    drop(room.take());
                    room = Some(self.find_room(len as usize).await?);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Memory in which a value can land.
pub(super) enum Room {
    /// The memory is in the worker's arena.
    Arena(LentMemory, Rc<LandedBuffer>),
    /// The memory is the engine's own.
    Own(Borrowed),
}

impl Room {
    fn lend(&self) -> LentMemory {
        match self {
            Self::Arena(lent, _) => lent.clone(),
            Self::Own(borrowed) => borrowed.lend(),
        }
    }
}

/// Converts a value that the state store has returned into a [`Value`]. A long value is in the room that was
/// lent for it.
pub(super) fn received(metrics: &Metrics, value: ReadValue, room: Option<Room>) -> Value {
    match (value, room) {
        (ReadValue::Bytes(bytes), _) => bytes.into(),
        (ReadValue::Landed { len }, Some(Room::Arena(lent, landed))) => {
            // The buffer can only be given to the worker if there is no other reference to it.
            drop(lent);
            count(&metrics.values_landed_total);
            Value::Landed(landed, len)
        }
        (ReadValue::Landed { len }, Some(Room::Own(borrowed))) => {
            metrics.value_bytes_copied_total.fetch_add(u64::from(len), Ordering::Relaxed);
            borrowed.copy(len).into()
        }
        // Without room, no value can land.
        (ReadValue::Landed { .. }, None) => Vec::new().into(),
    }
}

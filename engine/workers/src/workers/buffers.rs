//! Takes the values of a worker's messages out of the memory that the worker shares with the engine.
//!
//! The worker can change its memory at any time, so the engine copies values before it uses them. Only a long
//! value that is written to a table stays where it lies: storage gets it from there, with a checksum.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use halfmoon_channel::{BadBuffer, Buffer, ChannelError, Data, EngineSide, SendError};
use halfmoon_host::Arena;
use halfmoon_host::metrics::count;
use halfmoon_host::operation::{Message, Operation};
use halfmoon_host::value::{Loan, Value};
use halfmoon_transport::{Memory, memory};
use halfmoon_wire::limits::INLINE_MAX_BYTES;

use super::{Workers, message};

/// The buffers of a worker that has sent a message.
pub(super) struct WorkerBuffers<'a> {
    pub(super) workers: &'a Workers,
    pub(super) arena: &'a Rc<dyn Arena>,
    pub(super) channel: &'a mut EngineSide,
    /// Whether a value may be sent from the arena.
    pub(super) may_lend: bool,
}

impl WorkerBuffers<'_> {
    /// Puts the value that lies in a buffer into its message.
    pub(super) fn load_value(
        &mut self,
        message: &mut Message,
        buffer: Buffer,
    ) -> Result<(), SendError> {
        let value = match message {
            Message::Ask(_, Operation::Write { .. }) => self.take_written(buffer)?,
            Message::Ask(..) => Value::Bytes(self.copy(buffer)?),
            Message::Finish(_) => {
                let copy = self.copy(buffer)?;
                self.channel.release_result(buffer)?;
                Value::Bytes(copy)
            }
        };
        message::set_value(message, value);
        Ok(())
    }

    fn copy(&self, buffer: Buffer) -> Result<Bytes, SendError> {
        self.workers.count_copy(buffer.len_bytes());
        let mut bytes = Vec::with_capacity(buffer.len_bytes());
        self.channel.copy_out(Data::Shared(buffer), &mut bytes)?;
        Ok(bytes.into())
    }

    /// Takes a value that a function writes to a table. The value is copied if it is short, or if its worker
    /// needs the room.
    fn take_written(&mut self, buffer: Buffer) -> Result<Value, SendError> {
        if !self.may_lend || !self.channel.keep(buffer) {
            let bytes = self.copy(buffer)?;
            self.channel.release(buffer)?;
            return Ok(Value::Bytes(bytes));
        }

        let memory: Arc<dyn Memory> = self.channel.region();
        let crc = memory::crc32c(memory.words(), u64::from(buffer.offset), buffer.len_bytes())
            .map_err(|_| ChannelError::Buffer(BadBuffer(buffer)))?;
        count(&self.workers.metrics.value_buffers_lent);
        Ok(Value::Lent(Rc::new(Loan::new(Rc::clone(self.arena), buffer, memory, crc))))
    }
}

impl Workers {
    /// Counts a value that is copied out of a worker's memory.
    pub(super) fn count_copy(&self, len: usize) {
        count_if_large(&self.metrics.value_bytes_copied_out_total, len);
    }
}

/// Adds a copied value to a metric of copied bytes. Short values are not counted.
pub(super) fn count_if_large(copied: &AtomicU64, len: usize) {
    if len > INLINE_MAX_BYTES {
        copied.fetch_add(len as u64, Ordering::Relaxed);
    }
}

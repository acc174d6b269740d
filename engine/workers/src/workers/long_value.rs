//! Copies the long value of a message out of shared memory, in pieces.
//!
//! All other tasks of the engine run between two pieces. The most important ones send the reports by which
//! the engine keeps its lease.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_channel::Buffer;
use halfmoon_host::operation::Message;
use halfmoon_host::sync::give_way;
use halfmoon_transport::{Memory, memory};

use super::{Workers, message};
use crate::pool::WorkerId;

/// Bytes that are copied at a time.
pub(super) const PIECE_BYTES: usize = 256 * 1024;

/// A message whose value is longer than a piece, and still lies in shared memory.
pub(super) struct LongMessage {
    pub(super) message: Message,
    pub(super) buffer: Buffer,
    /// The shared memory. It stays valid even if the worker ends.
    pub(super) arena: Arc<dyn Memory>,
}

impl LongMessage {
    /// Copies the value into its message.
    pub(super) fn load(
        self,
        workers: &Rc<Workers>,
        worker: WorkerId,
    ) -> impl Future<Output = Result<Message, memory::OutOfBounds>> + use<> {
        let Self { mut message, buffer, arena } = self;
        workers.count_copy(buffer.len_bytes());
        let is_result = matches!(message, Message::Finish(_));
        let result_buffer =
            is_result.then(|| ResultBuffer { workers: Rc::clone(workers), worker, buffer });

        async move {
            let value = copy_in_pieces(arena, buffer).await?;
            message::set_value(&mut message, value.into());
            drop(result_buffer);
            Ok(message)
        }
    }
}

/// The buffer of a result. The worker gets it back when this is dropped.
struct ResultBuffer {
    workers: Rc<Workers>,
    worker: WorkerId,
    buffer: Buffer,
}

impl Drop for ResultBuffer {
    fn drop(&mut self) {
        let released = match self.workers.processes.borrow_mut().get_mut(&self.worker) {
            Some(process) if !process.is_killed => process.channel.release_result(self.buffer),
            Some(_) | None => Ok(()),
        };
        if let Err(error) = released {
            self.workers.kill_broken(self.worker, &error);
        }
    }
}

async fn copy_in_pieces(
    arena: Arc<dyn Memory>,
    buffer: Buffer,
) -> Result<Vec<u8>, memory::OutOfBounds> {
    let len = buffer.len_bytes();
    let mut copy = Vec::with_capacity(len);
    while copy.len() < len {
        let offset = u64::from(buffer.offset) + copy.len() as u64;
        let piece_len = PIECE_BYTES.min(len - copy.len());
        memory::append_out(arena.words(), offset, piece_len, &mut copy)?;
        give_way().await;
    }
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use halfmoon_transport::HeapMemory;

    use super::*;

    #[test]
    fn other_tasks_run_after_each_piece_of_a_long_value() {
        const PIECES: usize = 11;
        const OFFSET: u32 = 64;
        let len = (PIECES - 1) * PIECE_BYTES + 7;
        let value: Vec<u8> = (0..=250).cycle().take(len).collect();
        let arena = Arc::new(HeapMemory::new(OFFSET as usize + len));
        memory::copy_in(arena.words(), OFFSET.into(), &value).unwrap();

        let buffer = Buffer { offset: OFFSET, len: u32::try_from(len).unwrap(), generation: 1 };
        let mut copying = pin!(copy_in_pieces(arena, buffer));
        let mut pauses = 0;
        let copy = loop {
            match copying.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(copy) => break copy.unwrap(),
                Poll::Pending => pauses += 1,
            }
        };
        assert_eq!(pauses, PIECES);
        assert!(copy == value, "the copy differs from the value");
    }
}

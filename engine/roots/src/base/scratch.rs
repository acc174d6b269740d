//! Scratch memory: the engine's own memory for large values that are read before there is a worker. These are
//! inputs and recorded results. A storage node writes such a value directly into this memory, which has room
//! for one value at a time.

use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::LentMemory;
use halfmoon_transport::{HeapMemory, Memory, RegionId, memory};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The scratch memory of an engine.
pub struct Scratch {
    memory: Arc<HeapMemory>,
    region: RegionId,
    /// Has one permit, which whoever uses the memory holds.
    turn: Arc<Semaphore>,
}

/// The scratch memory, taken for one value. It is free again once this is dropped and no node can write
/// there.
pub(crate) struct Borrowed {
    memory: Arc<HeapMemory>,
    region: RegionId,
    capacity: u32,
    hold: Rc<OwnedSemaphorePermit>,
}

impl Scratch {
    /// Allocates memory for the longest value. The memory has to be exposed to peers before it is passed to
    /// [`new`](Self::new).
    #[must_use]
    pub fn memory() -> Arc<HeapMemory> {
        Arc::new(HeapMemory::new(VALUE_MAX_BYTES))
    }

    /// Makes scratch memory of `memory`, which peers know as `region`.
    #[must_use]
    pub fn new(memory: Arc<HeapMemory>, region: RegionId) -> Self {
        Self { memory, region, turn: Arc::new(Semaphore::new(1)) }
    }

    /// Waits until the memory is free, and takes it for a value of `len` bytes.
    pub(crate) async fn borrow(&self, len: usize) -> Borrowed {
        let turn =
            Arc::clone(&self.turn).acquire_owned().await.expect("nobody closes the semaphore");
        let capacity = u32::try_from(len.min(self.memory.len_bytes())).unwrap_or(u32::MAX);
        let (memory, hold) = (Arc::clone(&self.memory), Rc::new(turn));
        Borrowed { memory, region: self.region, capacity, hold }
    }
}

impl Borrowed {
    pub(crate) fn lend(&self) -> LentMemory {
        let memory: Arc<dyn Memory> = self.memory.clone();
        let hold = Rc::clone(&self.hold);
        LentMemory { region: self.region, memory, offset: 0, capacity: self.capacity, hold }
    }

    /// Copies out the value of `len` bytes that a storage node has written.
    pub(crate) fn copy(&self, len: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        let copied = memory::append_out(self.memory.words(), 0, len as usize, &mut bytes);
        assert!(copied.is_ok(), "the client has checked that the value fits");
        bytes
    }
}

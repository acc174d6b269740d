//! Copies of long messages that go to several lanes. The adapter sends each lane's write from the one copy.
//!
//! Copies lie back to back in *chunks* of registered memory. A chunk is used again when no write holds it.

use std::rc::Rc;
use std::sync::Arc;

use crate::verbs::{Device, OwnMemory, Registration};

const CHUNK_BYTES: usize = 1 << 20;

/// A peer that hangs holds about a ring of messages. This many chunks leave as much for the other peers. If
/// all are held, each lane makes its own copy.
const CHUNKS_MAX: usize = 8;

/// The chunks. A *position* names a copy: it counts the bytes of all chunks that were ever begun.
#[derive(Default)]
pub(crate) struct SharedCopies {
    chunks: Vec<Chunk>,
    /// The position of the next chunk that is begun.
    next_start: u64,
    /// How many chunks could not be registered. They count towards the limit, so the tries end.
    refused: usize,
}

struct Chunk {
    memory: OwnMemory,
    /// The position of the first byte.
    start: u64,
    used: usize,
}

impl SharedCopies {
    /// The memory and the offset of a copy, if it is still there, and this adapter reaches it.
    pub(crate) fn find(
        &self,
        device: &Arc<Device>,
        position: u64,
    ) -> Option<(Rc<Registration>, usize)> {
        let offset = position % CHUNK_BYTES as u64;
        let chunk = self.chunks.iter().find(|chunk| chunk.start == position - offset)?;
        let registration = chunk.memory.registration();
        registration.is_of(device).then(|| (Rc::clone(registration), offset as usize))
    }

    /// Copies `parts` and `tail`, which have `len` bytes. Returns their position, if there is room.
    pub(crate) fn add(
        &mut self,
        device: &Arc<Device>,
        parts: &[&[u8]],
        tail: &[u8],
        len: usize,
    ) -> Option<u64> {
        let used_max = CHUNK_BYTES.checked_sub(len)?;
        let has_room =
            |chunk: &Chunk| chunk.used <= used_max && chunk.memory.registration().is_of(device);
        let index = self.chunks.iter().position(has_room).or_else(|| self.begin_chunk(device))?;

        let chunk = &mut self.chunks[index];
        let position = chunk.start + chunk.used as u64;
        chunk.memory.put_parts(chunk.used, &[], parts, tail);
        chunk.used += len;
        Some(position)
    }

    /// Empties a chunk that no write holds, or makes a new one. Returns its index.
    fn begin_chunk(&mut self, device: &Arc<Device>) -> Option<usize> {
        let is_free = |chunk: &Chunk| {
            let registration = chunk.memory.registration();
            Rc::strong_count(registration) == 1 && registration.is_of(device)
        };
        let memory = match self.chunks.iter().position(is_free) {
            Some(index) => self.chunks.remove(index).memory,
            None if self.chunks.len() + self.refused >= CHUNKS_MAX => return None,
            None => OwnMemory::new(device, CHUNK_BYTES).inspect_err(|_| self.refused += 1).ok()?,
        };
        self.chunks.push(Chunk { memory, start: self.next_start, used: 0 });
        self.next_start += CHUNK_BYTES as u64;
        Some(self.chunks.len() - 1)
    }

    /// Drops the chunks of an adapter, so that it can be closed.
    pub(crate) fn forget_device(&mut self, device: &Arc<Device>) {
        self.chunks.retain(|chunk| !chunk.memory.registration().is_of(device));
    }
}

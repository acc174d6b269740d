//! The *arena* is the shared memory for values that are too long for a message. Each such value is in a
//! *state buffer*. This file has the names of buffers, their allocator, and the arena as memory that the
//! network may write to.
//!
//! Each side allocates buffers in its own part of the arena. It *gives* a buffer to the other side by a
//! message that names it, and the other side gives it back by a release.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_transport::{Memory, memory};

use crate::layout::{Layout, WORD};
use crate::limits::{BUFFER_ALIGN_BYTES, BUFFERS_MAX, LENT_MAX, VALUE_MAX_BYTES};
use crate::sys::Mapping;

/// The name of a state buffer: a range of the arena, and a generation, because the range may be used again
/// later.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Buffer {
    /// Where the buffer begins, in bytes from the start of the arena. This is a multiple of
    /// [`BUFFER_ALIGN_BYTES`].
    pub offset: u32,
    /// The buffer's length in bytes.
    pub len: u32,
    /// A number that tells this buffer from earlier ones at the same place.
    pub generation: u32,
}

impl Buffer {
    /// The length as a `usize`.
    #[must_use]
    pub fn len_bytes(self) -> usize {
        usize::try_from(self.len).expect("32 bits fit a size")
    }

    pub(crate) fn start(self) -> usize {
        usize::try_from(self.offset).expect("32 bits fit a size")
    }

    /// Whether the buffer is within this range of the arena and follows the rules for buffers.
    pub(crate) fn lies_in(self, from: usize, to: usize) -> bool {
        let start = self.start();
        start >= from
            && start.is_multiple_of(BUFFER_ALIGN_BYTES)
            && self.len_bytes() <= VALUE_MAX_BYTES
            && start.checked_add(self.len_bytes()).is_some_and(|end| end <= to)
    }
}

/// Why no buffer was allocated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AllocError {
    /// The request is longer than a value may be.
    #[error("a value has at most {VALUE_MAX_BYTES} bytes, not {len}")]
    TooLong {
        /// Bytes asked for.
        len: usize,
    },
    /// This part of the arena has no gap of this size. The room is taken by values that the function still
    /// holds.
    #[error("this part of the arena does not have {len} free bytes")]
    Full {
        /// Bytes asked for.
        len: usize,
    },
    /// Too many buffers are in use.
    #[error("more than {BUFFERS_MAX} buffers are in use")]
    TooMany,
}

/// The name does not belong to a buffer in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a state buffer that its sender may name")]
pub struct BadBuffer(pub Buffer);

/// A buffer in use, as its allocator knows it.
#[derive(Clone, Copy, Debug)]
struct Allocation {
    buffer: Buffer,
    /// How many bytes the buffer takes: its length, rounded up to a multiple of [`BUFFER_ALIGN_BYTES`].
    capacity: usize,
    /// Whether the other side has the buffer.
    is_given: bool,
}

/// The allocator of one part of the arena. The allocator is in the private memory of the side that allocates
/// in this part.
///
/// The allocator takes the first gap that fits. The number of buffers is limited, so the search takes little
/// time.
#[derive(Debug)]
pub(crate) struct Allocator {
    /// Where this part of the arena begins.
    from: usize,
    /// Where this part of the arena ends.
    to: usize,
    /// The buffers in use, sorted by offset.
    used: Vec<Allocation>,
    /// The generation of the last buffer.
    generation: u32,
    /// No buffer has ever reached beyond this, so the bytes from here on are still zero.
    untouched: usize,
}

impl Allocator {
    pub(crate) fn engine_part(layout: Layout) -> Self {
        Self::new(0, layout.engine_bytes())
    }

    pub(crate) fn worker_part(layout: Layout) -> Self {
        Self::new(layout.engine_bytes(), layout.arena_bytes())
    }

    fn new(from: usize, to: usize) -> Self {
        Self { from, to, used: Vec::with_capacity(BUFFERS_MAX), generation: 0, untouched: from }
    }

    pub(crate) const fn count(&self) -> usize {
        self.used.len()
    }

    /// Bytes that the buffers in use take.
    pub(crate) fn bytes(&self) -> usize {
        self.used.iter().map(|allocation| allocation.capacity).sum()
    }

    /// Whether the other side has some of the buffers.
    pub(crate) fn any_given(&self) -> bool {
        self.used.iter().any(|allocation| allocation.is_given)
    }

    /// Like [`Self::alloc`]. Also returns how many of the first bytes an earlier buffer may have used.
    pub(crate) fn alloc_to_clear(&mut self, len: usize) -> Result<(Buffer, usize), AllocError> {
        let untouched = self.untouched;
        let buffer = self.alloc(len)?;
        Ok((buffer, untouched.saturating_sub(buffer.start()).min(len)))
    }

    /// Allocates a buffer of `len` bytes. The bytes are not cleared.
    pub(crate) fn alloc(&mut self, len: usize) -> Result<Buffer, AllocError> {
        if len > VALUE_MAX_BYTES {
            return Err(AllocError::TooLong { len });
        }
        if self.used.len() == BUFFERS_MAX {
            return Err(AllocError::TooMany);
        }

        let capacity = len.max(1).next_multiple_of(BUFFER_ALIGN_BYTES);
        let (index, start) = self.gap(capacity).ok_or(AllocError::Full { len })?;
        self.generation = self.generation.wrapping_add(1);
        self.untouched = self.untouched.max(start + capacity);

        let number = |value: usize| u32::try_from(value).expect("the arena is below 4 GiB");
        let buffer =
            Buffer { offset: number(start), len: number(len), generation: self.generation };
        self.used.insert(index, Allocation { buffer, capacity, is_given: false });
        Ok(buffer)
    }

    /// The first gap of this size: the index in `used` for a buffer there, and where the gap begins.
    fn gap(&self, capacity: usize) -> Option<(usize, usize)> {
        let mut start = self.from;
        for (index, allocation) in self.used.iter().enumerate() {
            if allocation.buffer.start() - start >= capacity {
                return Some((index, start));
            }
            start = allocation.buffer.start() + allocation.capacity;
        }
        (self.to - start >= capacity).then_some((self.used.len(), start))
    }

    /// The index of a buffer in `used`.
    fn find(&self, buffer: Buffer) -> Result<usize, BadBuffer> {
        let index = self
            .used
            .binary_search_by_key(&buffer.offset, |allocation| allocation.buffer.offset)
            .map_err(|_| BadBuffer(buffer))?;
        let is_same = self.used[index].buffer.generation == buffer.generation;
        is_same.then_some(index).ok_or(BadBuffer(buffer))
    }

    /// Shortens a buffer to `len` bytes. The bytes that are cut off can be allocated again.
    pub(crate) fn trim(&mut self, buffer: Buffer, len: usize) -> Result<Buffer, BadBuffer> {
        let index = self.find(buffer)?;
        let allocation = &mut self.used[index];
        let len = u32::try_from(len).map_err(|_| BadBuffer(buffer))?;
        if len > allocation.buffer.len {
            return Err(BadBuffer(buffer));
        }
        allocation.buffer.len = len;
        allocation.capacity =
            allocation.buffer.len_bytes().max(1).next_multiple_of(BUFFER_ALIGN_BYTES);
        Ok(allocation.buffer)
    }

    /// Notes that the other side gets a buffer.
    pub(crate) fn give(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        let index = self.find(buffer)?;
        if self.used[index].buffer != buffer {
            return Err(BadBuffer(buffer));
        }
        self.used[index].is_given = true;
        Ok(())
    }

    /// Notes that the other side does not get a buffer after all, because the message was not sent.
    pub(crate) fn undo_give(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        let index = self.find(buffer)?;
        self.used[index].is_given = false;
        Ok(())
    }

    /// Frees a buffer that the other side has released.
    pub(crate) fn free_released(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        let index = self.find(buffer)?;
        if !self.used[index].is_given {
            return Err(BadBuffer(buffer));
        }
        self.used.remove(index);
        Ok(())
    }

    /// Frees a buffer that the other side does not have.
    pub(crate) fn free(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        let index = self.find(buffer)?;
        self.used.remove(index);
        Ok(())
    }
}

/// The buffers that a worker has lent to its engine for writes, and that the engine still needs. The engine
/// has checked only that they are in the worker's part, so they may overlap.
#[derive(Debug)]
pub(crate) struct LentBuffers {
    /// Where the worker's part of the arena begins.
    from: usize,
    /// Where the worker's part of the arena ends.
    to: usize,
    /// The buffers, sorted by offset.
    buffers: Vec<Buffer>,
}

impl LentBuffers {
    pub(crate) fn new(layout: Layout) -> Self {
        let (from, to) = (layout.engine_bytes(), layout.arena_bytes());
        Self { from, to, buffers: Vec::with_capacity(LENT_MAX) }
    }

    /// Adds a buffer, unless the worker might then lack room for its next value, which may have any length.
    /// Returns whether the buffer was added.
    pub(crate) fn add(&mut self, buffer: Buffer) -> bool {
        if self.buffers.len() == LENT_MAX {
            return false;
        }

        let index = self.buffers.partition_point(|lent| lent.offset < buffer.offset);
        self.buffers.insert(index, buffer);
        let leaves_room = self.widest_gap() >= VALUE_MAX_BYTES;
        if !leaves_room {
            self.buffers.remove(index);
        }
        leaves_room
    }

    pub(crate) fn remove(&mut self, buffer: Buffer) {
        if let Some(index) = self.buffers.iter().position(|lent| *lent == buffer) {
            self.buffers.remove(index);
        }
    }

    /// The length of the longest range in the worker's part that no lent buffer takes.
    fn widest_gap(&self) -> usize {
        let (mut end, mut widest) = (self.from, 0);
        for buffer in &self.buffers {
            widest = widest.max(buffer.start().saturating_sub(end));
            end = end.max(buffer.start() + buffer.len_bytes().next_multiple_of(BUFFER_ALIGN_BYTES));
        }
        widest.max(self.to.saturating_sub(end))
    }
}

/// The arena of one worker, as words. A network transport may write values into it, and read the worker's
/// values from it.
#[derive(Debug)]
pub struct Arena {
    mapping: Arc<Mapping>,
    /// The index of the arena's first word in the mapping.
    first: usize,
    /// The number of words in the arena.
    words: usize,
}

impl Arena {
    pub(crate) const fn new(mapping: Arc<Mapping>, layout: Layout) -> Self {
        Self { mapping, first: layout.arena_first(), words: layout.arena_bytes() / WORD }
    }

    /// Copies bytes into a buffer of this side, which must have the same length.
    pub(crate) fn fill(&self, buffer: Buffer, bytes: &[u8]) {
        assert_eq!(bytes.len(), buffer.len_bytes(), "the buffer was made for these bytes");
        let words = &self.words()[buffer.start() / WORD..];
        let (whole, rest) = bytes.as_chunks::<WORD>();
        for (word, chunk) in words.iter().zip(whole) {
            word.store(u64::from_ne_bytes(*chunk), Ordering::Relaxed);
        }
        if !rest.is_empty() {
            // A buffer takes whole words, so the bytes after its end belong to it, too.
            let mut chunk = [0; WORD];
            chunk[..rest.len()].copy_from_slice(rest);
            words[whole.len()].store(u64::from_ne_bytes(chunk), Ordering::Relaxed);
        }
    }

    /// Copies a buffer into `into`, which must have its length.
    pub(crate) fn copy_out(&self, buffer: Buffer, into: &mut [u8]) -> Result<(), BadBuffer> {
        let offset = u64::from(buffer.offset);
        memory::copy_out(self.words(), offset, into).map_err(|_| BadBuffer(buffer))
    }
}

impl Memory for Arena {
    fn words(&self) -> &[AtomicU64] {
        &self.mapping.words()[self.first..self.first + self.words]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::ARENA_BYTES_DEFAULT;

    const MIB: usize = 1024 * 1024;

    /// A buffer that begins this many MiB after the start of the worker's part, which has 32 MiB.
    fn at(mib: usize, len: usize) -> Buffer {
        let number = |value: usize| u32::try_from(value).unwrap();
        Buffer { offset: number(16 * MIB + mib * MIB), len: number(len), generation: 1 }
    }

    #[test]
    fn lent_buffers_leave_room_for_the_longest_value() {
        let mut lent = LentBuffers::new(Layout::new(ARENA_BYTES_DEFAULT));
        assert!(lent.add(at(0, VALUE_MAX_BYTES)));
        assert!(!lent.add(at(16, 1)), "the other half must stay free");
        assert!(!lent.add(at(31, 1)), "the other half must stay free");

        lent.remove(at(0, VALUE_MAX_BYTES));
        assert!(!lent.add(at(15, 2 * MIB)), "there would be 15 MiB before and after this buffer");
        assert!(lent.add(at(0, MIB)) && lent.add(at(0, 3 * MIB)) && lent.add(at(2, MIB)));
    }

    #[test]
    fn only_bytes_that_were_used_have_to_be_cleared() {
        let mut allocator = Allocator::worker_part(Layout::new(ARENA_BYTES_DEFAULT));
        for (len, used) in [(MIB, 0), (3 * MIB, MIB), (100, 100), (4 * MIB, 3 * MIB)] {
            let (buffer, found) = allocator.alloc_to_clear(len).unwrap();
            assert_eq!(found, used);
            allocator.free(buffer).unwrap();
        }
    }

    #[test]
    fn the_number_of_lent_buffers_is_limited() {
        let mut lent = LentBuffers::new(Layout::new(ARENA_BYTES_DEFAULT));
        assert!((0..LENT_MAX).all(|_| lent.add(at(0, 1))));
        assert!(!lent.add(at(0, 1)));
        lent.remove(at(0, 1));
        assert!(lent.add(at(0, 1)));
    }
}

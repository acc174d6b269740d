//! Buffers for direct I/O.

/// The alignment and the unit of direct I/O, in bytes.
pub const BLOCK_BYTES: usize = 4096;

/// Bytes on the heap. Their address and their length are multiples of [`BLOCK_BYTES`]. The bytes keep their
/// address when the buffer is moved.
#[derive(Default)]
pub struct AlignedBuffer {
    /// The blocks, with room before and after them for the alignment. The memory is requested as zeros, so
    /// pages that are not written to are never touched.
    space: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    /// A zeroed buffer of at least `bytes`.
    #[must_use]
    pub fn zeroed(bytes: usize) -> Self {
        let len = bytes.next_multiple_of(BLOCK_BYTES);
        if len == 0 {
            return Self::default();
        }
        let space = vec![0; len + BLOCK_BYTES];
        let start = space.as_ptr().align_offset(BLOCK_BYTES);
        assert!(start <= BLOCK_BYTES, "the room for the alignment is enough");
        Self { space, start, len }
    }

    /// Makes room for at least `bytes`. New bytes are zero.
    pub fn grow(&mut self, bytes: usize) {
        if bytes > self.len {
            let mut larger = Self::zeroed(bytes);
            larger.bytes_mut()[..self.len].copy_from_slice(self.bytes());
            *self = larger;
        }
    }

    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.space[self.start..self.start + self.len]
    }

    /// The bytes, to change them.
    #[must_use]
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.space[self.start..self.start + self.len]
    }

    /// The number of bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

impl Clone for AlignedBuffer {
    fn clone(&self) -> Self {
        let mut copy = Self::zeroed(self.len);
        copy.bytes_mut().copy_from_slice(self.bytes());
        copy
    }
}

impl std::fmt::Debug for AlignedBuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AlignedBuffer({} bytes)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_stays_aligned_and_keeps_its_bytes_when_it_grows_or_is_copied() {
        for bytes in [1, BLOCK_BYTES, BLOCK_BYTES + 1, 1 << 20] {
            let mut buffer = AlignedBuffer::zeroed(bytes);
            assert_eq!(buffer.len(), bytes.next_multiple_of(BLOCK_BYTES));
            assert!(buffer.bytes().iter().all(|byte| *byte == 0));

            buffer.bytes_mut().fill(7);
            let copy = buffer.clone();
            buffer.grow(2 * buffer.len());
            for either in [&copy, &buffer] {
                assert_eq!(either.bytes().as_ptr().align_offset(BLOCK_BYTES), 0);
                assert!(either.bytes()[..copy.len()].iter().all(|byte| *byte == 7));
            }
            assert!(buffer.bytes()[copy.len()..].iter().all(|byte| *byte == 0));
        }
        assert!(AlignedBuffer::default().is_empty());
    }
}

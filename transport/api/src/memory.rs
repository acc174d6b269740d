//! Memory that a peer may write to.
//!
//! A peer, or the kernel on its behalf, may write into such memory at any time. So safe code sees words with
//! interior mutability, and never a byte slice. What is read is a *copy*, and the copy is checked and parsed.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_wire::Crc32c;
use thiserror::Error;

/// A range of memory made of whole words.
///
/// The length in bytes is a multiple of eight, and `words` returns the same words in every call. A transport
/// holds an exposed `Arc<dyn Memory>` for as long as anything may still be written to it.
pub trait Memory: Send + Sync + 'static {
    /// The words.
    fn words(&self) -> &[AtomicU64];

    /// The length in bytes.
    fn len_bytes(&self) -> usize {
        self.words().len() * WORD
    }
}

/// A checksum is computed in pieces of this size, which fit into the L1 cache.
const CRC_PIECE_BYTES: usize = 4096;

/// This many words are copied out without a jump between them.
const LINE_WORDS: usize = 8;

/// Bytes in a word.
pub const WORD: usize = size_of::<u64>();

/// Zeroed memory on the heap.
pub struct HeapMemory {
    words: Box<[AtomicU64]>,
}

impl HeapMemory {
    /// Zeroed memory of at least `len_bytes`, rounded up to whole words.
    pub fn new(len_bytes: usize) -> Self {
        let words = bytemuck::allocation::zeroed_slice_box(len_bytes.div_ceil(WORD));
        Self { words }
    }
}

impl Memory for HeapMemory {
    fn words(&self) -> &[AtomicU64] {
        &self.words
    }
}

impl fmt::Debug for HeapMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeapMemory").field("len_bytes", &self.len_bytes()).finish()
    }
}

/// A range that does not lie within its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{len} bytes at {offset} do not lie within {size} bytes of memory")]
pub struct OutOfBounds {
    /// Offset of the range, in bytes.
    pub offset: u64,
    /// Length of the range, in bytes.
    pub len: u64,
    /// Size of the memory, in bytes.
    pub size: u64,
}

/// Checks that `len` bytes at `offset` lie within `words`. Returns the offset as a `usize`.
pub fn check_bounds(words: &[AtomicU64], offset: u64, len: usize) -> Result<usize, OutOfBounds> {
    let size = words.len() * WORD;
    let refused = OutOfBounds { offset, len: len as u64, size: size as u64 };
    let start = usize::try_from(offset).map_err(|_| refused)?;
    match start.checked_add(len) {
        Some(end) if end <= size => Ok(start),
        Some(_) | None => Err(refused),
    }
}

/// Copies `bytes` to `offset`.
///
/// Whole words are stored whole. If only a part of a word is in the range, its other bytes are left alone.
/// Another thread may change those at the same time, and its change is not lost.
pub fn copy_in(words: &[AtomicU64], offset: u64, bytes: &[u8]) -> Result<(), OutOfBounds> {
    let start = check_bounds(words, offset, bytes.len())?;
    let mut index = start / WORD;

    // The first word, if the range begins within it.
    let skipped = start % WORD;
    let mut rest = bytes;
    if skipped != 0 {
        let (first, after) = rest.split_at(rest.len().min(WORD - skipped));
        replace_bytes(&words[index], skipped, first);
        index += 1;
        rest = after;
    }

    let (whole_words, last) = rest.as_chunks::<WORD>();
    // An empty range may begin after the last word.
    for (word, bytes) in words[index.min(words.len())..].iter().zip(whole_words) {
        word.store(u64::from_ne_bytes(*bytes), Ordering::Release);
    }
    if !last.is_empty() {
        replace_bytes(&words[index + whole_words.len()], 0, last);
    }
    Ok(())
}

/// Fills `into` with the bytes that begin at `offset`.
#[inline(always)]
pub fn copy_out(words: &[AtomicU64], offset: u64, into: &mut [u8]) -> Result<(), OutOfBounds> {
    let start = check_bounds(words, offset, into.len())?;
    let mut index = start / WORD;

    // The first word, if the range begins within it.
    let skipped = start % WORD;
    let mut rest = into;
    if skipped != 0 {
        let (first, after) = rest.split_at_mut(rest.len().min(WORD - skipped));
        let word = words[index].load(Ordering::Acquire).to_ne_bytes();
        first.copy_from_slice(&word[skipped..skipped + first.len()]);
        index += 1;
        rest = after;
    }

    let (whole_words, last) = rest.as_chunks_mut::<WORD>();
    let (lines, further) =
        words[index.min(words.len())..][..whole_words.len()].as_chunks::<LINE_WORDS>();
    let (into_lines, into_further) = whole_words.as_chunks_mut::<LINE_WORDS>();
    for (line, into) in lines.iter().zip(into_lines) {
        load_words(line, into);
    }
    load_words(further, into_further);
    if !last.is_empty() {
        let word = words[index + whole_words.len()].load(Ordering::Acquire).to_ne_bytes();
        last.copy_from_slice(&word[..last.len()]);
    }
    Ok(())
}

#[inline]
fn load_words(words: &[AtomicU64], into: &mut [[u8; WORD]]) {
    for (word, bytes) in words.iter().zip(into) {
        *bytes = word.load(Ordering::Acquire).to_ne_bytes();
    }
}

/// Appends the `len` bytes that begin at `offset` to `into`.
pub fn append_out(
    words: &[AtomicU64],
    offset: u64,
    len: usize,
    into: &mut Vec<u8>,
) -> Result<(), OutOfBounds> {
    check_bounds(words, offset, len)?;
    let before = into.len();
    into.resize(before + len, 0);
    copy_out(words, offset, &mut into[before..])
}

/// The CRC32C of the `len` bytes at `offset`.
pub fn crc32c(words: &[AtomicU64], offset: u64, len: usize) -> Result<u32, OutOfBounds> {
    check_bounds(words, offset, len)?;
    let mut piece = [0; CRC_PIECE_BYTES];
    let (mut crc, mut done) = (Crc32c::default(), 0);
    while done < len {
        let piece = &mut piece[..CRC_PIECE_BYTES.min(len - done)];
        copy_out(words, offset + done as u64, piece)?;
        crc.add(piece);
        done += piece.len();
    }
    Ok(crc.value())
}

/// Replaces some bytes of one word, beginning with the byte at index `first`.
fn replace_bytes(word: &AtomicU64, first: usize, bytes: &[u8]) {
    let replace = |old: u64| {
        let mut new = old.to_ne_bytes();
        new[first..first + bytes.len()].copy_from_slice(bytes);
        Some(u64::from_ne_bytes(new))
    };
    word.try_update(Ordering::AcqRel, Ordering::Acquire, replace)
        .expect("the closure always gives a value");
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn copies_in_and_out_behave_like_those_of_a_byte_vector(
            size in 1usize..24,
            writes in prop::collection::vec((0usize..100, prop::collection::vec(any::<u8>(), 0..40)), 0..12),
            reads in prop::collection::vec((0usize..100, 0usize..160), 0..6),
        ) {
            let memory = HeapMemory::new(size * WORD);
            let mut model = vec![0u8; size * WORD];
            for (offset, bytes) in &writes {
                let start = *offset;
                let fits = start + bytes.len() <= model.len();
                prop_assert_eq!(copy_in(memory.words(), start as u64, bytes).is_ok(), fits);
                if fits {
                    model[start..start + bytes.len()].copy_from_slice(bytes);
                }
            }

            for (start, len) in reads {
                let mut copy = Vec::new();
                let copied = append_out(memory.words(), start as u64, len, &mut copy);
                prop_assert_eq!(copied.is_ok(), start + len <= model.len());
                let crc = crc32c(memory.words(), start as u64, len);
                prop_assert_eq!(crc.is_ok(), copied.is_ok());
                if copied.is_ok() {
                    prop_assert_eq!(&copy[..], &model[start..start + len]);
                    prop_assert_eq!(crc, Ok(halfmoon_wire::crc32c(&copy)));
                }
            }
        }
    }

    #[test]
    fn the_checksum_of_several_pieces_is_that_of_the_whole_range() {
        let memory = HeapMemory::new(3 * CRC_PIECE_BYTES);
        let bytes: Vec<u8> = (0..=250).cycle().take(2 * CRC_PIECE_BYTES + 77).collect();
        copy_in(memory.words(), 5, &bytes).unwrap();
        assert_eq!(crc32c(memory.words(), 5, bytes.len()), Ok(halfmoon_wire::crc32c(&bytes)));
    }

    #[test]
    fn a_range_that_ends_beyond_the_memory_is_refused() {
        let memory = HeapMemory::new(16);
        assert!(check_bounds(memory.words(), u64::MAX, 8).is_err());
        assert!(check_bounds(memory.words(), 8, usize::MAX).is_err());
        assert_eq!(check_bounds(memory.words(), 16, 0), Ok(16));
        assert!(copy_in(memory.words(), 16, &[]).is_ok());
    }
}

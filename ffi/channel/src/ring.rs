//! A ring of messages in shared memory, with one producer and one consumer.
//!
//! An entry begins with a word that has the length of the message in its lower half, and the complement of
//! the length in its upper half. Then comes the message, padded to whole words.
//!
//! The *head* is the position up to which the producer has written, and the *tail* the one up to which the
//! consumer has read. Positions count words and only grow. Each side keeps its own position in private
//! memory, and copies it to shared memory. It reads the other side's position there, and does not trust it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::layout::{RING_CAPACITY, RingPlace, WORD};
use crate::limits::ENTRY_MAX_BYTES;
use crate::sys::Mapping;

/// The other side has written something impossible into the ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RingError {
    /// The other side's position is further away from this side's than the ring is long.
    #[error("the peer's ring position {theirs} is impossible, because ours is {ours}")]
    Position {
        /// The position found in the ring.
        theirs: u64,
        /// This side's own position.
        ours: u64,
    },
    /// The word before a message is not a length.
    #[error("no message begins with {word:#018x}")]
    Entry {
        /// The word.
        word: u64,
    },
}

/// Why a message was not put into the ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PushError {
    /// The ring is full. The other side has to read first.
    Full,
    /// The other side has broken the ring.
    Broken(RingError),
}

/// One end of a ring.
#[derive(Debug)]
struct End {
    mapping: Arc<Mapping>,
    place: RingPlace,
    /// This side's own position: the head for a producer, and the tail for a consumer.
    position: u64,
}

impl End {
    /// The word of the ring at a position.
    fn word(&self, position: u64) -> &AtomicU64 {
        let index = usize::try_from(position % RING_CAPACITY).expect("the ring fits the memory");
        &self.mapping.words()[self.place.first + index]
    }

    /// The number of words from `tail` to `head`. `theirs` is the one of the two that the other side has
    /// written. If the number is impossible, the error names `theirs`.
    fn used_words(&self, head: u64, tail: u64, theirs: u64) -> Result<u64, RingError> {
        match head.checked_sub(tail) {
            Some(used) if used <= RING_CAPACITY => Ok(used),
            Some(_) | None => Err(RingError::Position { theirs, ours: self.position }),
        }
    }
}

/// The end that writes.
#[derive(Debug)]
pub(crate) struct Producer(End);

/// The end that reads.
#[derive(Debug)]
pub(crate) struct Consumer(End);

impl Producer {
    pub(crate) const fn new(mapping: Arc<Mapping>, place: RingPlace) -> Self {
        Self(End { mapping, place, position: 0 })
    }

    /// Puts a message into the ring and makes it visible.
    pub(crate) fn push(&mut self, message: &[u8]) -> Result<(), PushError> {
        assert!(message.len() <= ENTRY_MAX_BYTES, "encoders keep to the limit");
        let end = &mut self.0;
        let tail = end.mapping.words()[end.place.tail].load(Ordering::Acquire);
        let used = end.used_words(end.position, tail, tail).map_err(PushError::Broken)?;
        let entry_words = 1 + message.len().div_ceil(WORD) as u64;
        if RING_CAPACITY - used < entry_words {
            return Err(PushError::Full);
        }

        end.word(end.position).store(entry_word(message.len()), Ordering::Relaxed);
        let (whole_words, rest) = message.as_chunks::<WORD>();
        let mut position = end.position + 1;
        for word in whole_words {
            end.word(position).store(u64::from_le_bytes(*word), Ordering::Relaxed);
            position += 1;
        }
        if !rest.is_empty() {
            let mut word = [0; WORD];
            word[..rest.len()].copy_from_slice(rest);
            end.word(position).store(u64::from_le_bytes(word), Ordering::Relaxed);
        }

        end.position += entry_words;
        end.mapping.words()[end.place.head].store(end.position, Ordering::Release);
        Ok(())
    }
}

impl Consumer {
    pub(crate) const fn new(mapping: Arc<Mapping>, place: RingPlace) -> Self {
        Self(End { mapping, place, position: 0 })
    }

    /// Whether there is nothing to take.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.mapping.words()[self.0.place.head].load(Ordering::Acquire) == self.0.position
    }

    /// Copies the next message out, if there is one, and frees its place. Returns the message's length.
    pub(crate) fn pop(
        &mut self,
        into: &mut [u8; ENTRY_MAX_BYTES],
    ) -> Result<Option<usize>, RingError> {
        let end = &mut self.0;
        let head = end.mapping.words()[end.place.head].load(Ordering::Acquire);
        let used = end.used_words(head, end.position, head)?;
        if used == 0 {
            return Ok(None);
        }

        let word = end.word(end.position).load(Ordering::Relaxed);
        let len = entry_len(word).ok_or(RingError::Entry { word })?;
        let entry_words = 1 + len.div_ceil(WORD) as u64;
        if entry_words > used {
            return Err(RingError::Entry { word });
        }

        const { assert!(ENTRY_MAX_BYTES.is_multiple_of(WORD), "the last word fits as a whole") };
        let words = &mut into.as_chunks_mut::<WORD>().0[..len.div_ceil(WORD)];
        for (word, position) in words.iter_mut().zip(end.position + 1..) {
            *word = end.word(position).load(Ordering::Relaxed).to_le_bytes();
        }

        end.position += entry_words;
        end.mapping.words()[end.place.tail].store(end.position, Ordering::Release);
        Ok(Some(len))
    }
}

/// Whether a ring has something that its consumer has not taken yet. Any thread of the consumer's process may
/// ask.
pub(crate) fn has_more(mapping: &Mapping, place: RingPlace) -> bool {
    let position = |word: usize| mapping.words()[word].load(Ordering::Acquire);
    position(place.head) != position(place.tail)
}

/// The word before a message of this length.
fn entry_word(len: usize) -> u64 {
    let len = u32::try_from(len).expect("an entry is far shorter than 4 GiB");
    u64::from(len) | u64::from(!len) << 32
}

/// The length of the message after this word. Returns `None` if the word is not a valid length word.
fn entry_len(word: u64) -> Option<usize> {
    let len = u32::try_from(word & u64::from(u32::MAX)).ok()?;
    let complement = u32::try_from(word >> 32).ok()?;
    let len_bytes = usize::try_from(len).ok()?;
    (complement == !len && len_bytes <= ENTRY_MAX_BYTES).then_some(len_bytes)
}

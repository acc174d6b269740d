//! Messages over one-sided writes: a ring of bytes for each direction of a lane.
//!
//! The receiver owns the memory, and the sender places entries in it. Nothing but writes goes between them.
//! An entry begins at a multiple of eight bytes:
//!
//! ```text
//! word 0   position of the entry
//! word 1   length of the payload (low half) and kind (high half)
//! word 2   CRC32C (low half) and ring id (high half)
//! then     payload, and zeros up to a multiple of eight
//! ```
//!
//! A *position* counts bytes, and never wraps. The position of the first entry equals the ring's size.
//!
//! The CRC of a message is that of its payload, mixed with its position and length. So a payload for several
//! rings is read only once. A pad has a CRC over position, length, kind and ring id. Every entry repeats the
//! *id* of its ring, so that no entry of an earlier ring is accepted.
//!
//! Two more words go with each ring:
//!
//! - The *extent* is the position up to which the sender has placed entries. This word is in the receiver's
//!   memory. The sender publishes it after the entries (T6). So everything up to the extent is whole, and
//!   the receiver reads nothing beyond it.
//! - The *credit* is the position up to which the receiver has read the ring. This word is in the sender's
//!   memory, and the receiver writes it.
//!
//! A *lap* is one pass through the ring, from its first byte to its last. The rules:
//!
//! - **M1.** An entry is delivered only if three things hold: the extent covers it, its position is the
//!   expected one, and the CRC of a *copy* of it is right. So an entry of which only a part is visible is not
//!   read, and one of an earlier lap is never accepted. Nothing has to be zeroed between laps.
//! - **M2.** The sender never overwrites what the receiver has not read.
//! - **M3.** An entry does not wrap. A pad entry covers the rest of a lap. If not even a header fits there,
//!   both sides skip the rest.
//! - **M4.** If an entry that the extent covers fails its check, it is corrupt, and the lane ends. The same
//!   holds for an extent that goes backwards, or that is more than one lap ahead of what the receiver has
//!   read.

use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_wire::{Crc32c, crc32c};
use thiserror::Error;

use crate::contract::len_of;
use crate::memory::{self, WORD};

/// Bytes of an entry's header.
pub const HEADER_BYTES: usize = 3 * WORD;

/// Smallest ring, in bytes.
pub const MIN_RING_BYTES: usize = 4 << 10;

/// Default size of a ring, in bytes.
pub const DEFAULT_RING_BYTES: usize = 4 << 20;

/// Largest ring, in bytes.
pub const MAX_RING_BYTES: usize = 1 << 30;

/// The longest message of a ring is its size divided by this.
pub const MESSAGE_DIVISOR: usize = 4;

/// The receiver writes the credit each time it has read another `1 / CREDIT_DIVISOR` of the ring.
pub const CREDIT_DIVISOR: usize = 8;

/// The kind of an entry that covers the rest of a lap.
const PAD: u32 = 2;

/// The kind of an entry with a message.
const MESSAGE: u32 = 3;

/// The longest message that a ring of this size carries, in bytes.
///
/// Such a message takes a quarter of the ring, and the pad before it takes less. The credit may lag behind
/// the receiver by up to an eighth of the ring. Together, that is less than the ring. So a sender that waits
/// for room gets it once the receiver has read everything.
pub fn max_message_bytes(ring_bytes: usize) -> usize {
    ring_bytes / MESSAGE_DIVISOR - HEADER_BYTES
}

/// Whether a ring may have this size.
pub fn is_ring_size(bytes: usize) -> bool {
    bytes.is_multiple_of(WORD) && (MIN_RING_BYTES..=MAX_RING_BYTES).contains(&bytes)
}

/// Bytes of an entry with a payload of `len`.
#[inline]
fn entry_bytes(len: usize) -> usize {
    HEADER_BYTES + len.next_multiple_of(WORD)
}

/// The CRC of a payload.
#[inline]
fn crc_of(parts: &[&[u8]]) -> u32 {
    match parts {
        [whole] => crc32c(whole),
        _ => crc_of_several(parts),
    }
}

fn crc_of_several(parts: &[&[u8]]) -> u32 {
    parts.iter().fold(&mut Crc32c::default(), |crc, part| crc.add(part)).value()
}

/// The header of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    position: u64,
    len: u32,
    kind: u32,
    ring_id: u32,
}

impl Header {
    /// The CRC of these fields.
    #[inline(never)]
    fn crc(self) -> u32 {
        let mut bytes = [0; 20];
        bytes[..8].copy_from_slice(&self.position.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.len.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.kind.to_le_bytes());
        bytes[16..].copy_from_slice(&self.ring_id.to_le_bytes());
        crc32c(&bytes)
    }

    /// Ties the CRC of a payload to this entry. What an earlier lap has left at its place has another result.
    fn mix(self, payload_crc: u32) -> u32 {
        payload_crc ^ self.position as u32 ^ (self.position >> 32) as u32 ^ self.len
    }

    #[inline]
    fn encode(self, crc: u32) -> [u8; HEADER_BYTES] {
        let word = |low: u32, high: u32| (u64::from(high) << 32 | u64::from(low)).to_le();
        bytemuck::cast([self.position.to_le(), word(self.len, self.kind), word(crc, self.ring_id)])
    }
}

/// Why an entry cannot be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PlaceError {
    /// The receiver has not read enough yet.
    #[error("the peer's ring is full")]
    Full,
    /// The message is longer than this ring carries.
    #[error("a message of {len} bytes is longer than {limit}")]
    TooLong {
        /// Bytes of the message.
        len: usize,
        /// The longest message.
        limit: usize,
    },
}

/// A credit that contradicts what was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "the credit {credit} is not between the last one, {consumed}, and the end of the entries, {sent}"
)]
pub struct BadCredit {
    credit: u64,
    consumed: u64,
    sent: u64,
}

/// An extent that contradicts what was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the extent {extent} is below the last one, {known}, or more than a lap ahead of {read}")]
pub struct BadExtent {
    extent: u64,
    read: u64,
    known: u64,
}

/// Where the next message goes, and what has to be written around it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// A pad entry to write first: its offset in the ring, and its bytes.
    pub pad: Option<(u64, [u8; HEADER_BYTES])>,
    /// Offset of the entry in the ring, in bytes.
    pub offset: u64,
    /// The entry's header.
    pub header: [u8; HEADER_BYTES],
    /// The number of zero bytes after the payload.
    pub zero_bytes: usize,
    /// The position after the entry.
    next: u64,
}

impl Placement {
    /// Bytes that are written for this placement, including the pad.
    pub fn bytes(&self, payload: usize) -> usize {
        let pad = if self.pad.is_some() { HEADER_BYTES } else { 0 };
        pad + entry_bytes(payload)
    }
}

/// The sender's side of a ring. The writer only computes what to write, and its owner posts the writes.
#[derive(Debug)]
pub struct RingWriter {
    size: u64,
    ring_id: u32,
    /// Where the next entry begins.
    position: u64,
    /// The last credit: the receiver has read the ring up to here.
    credit: u64,
    /// The extent that was written last.
    extent: u64,
    max_message: usize,
}

impl RingWriter {
    /// A writer for an empty ring. `size` must be a ring size, see [`is_ring_size`].
    pub fn new(size: usize, ring_id: u32) -> Self {
        assert!(is_ring_size(size));
        let max_message = max_message_bytes(size);
        let size = size as u64;
        Self { size, ring_id, position: size, credit: size, extent: size, max_message }
    }

    /// Notes the credit, as the receiver has written it.
    #[inline]
    pub fn note_credit(&mut self, credit: u64) -> Result<(), BadCredit> {
        // The word is zero until the first credit arrives.
        if credit == 0 && self.credit == self.size {
            return Ok(());
        }
        if credit < self.credit || credit > self.position {
            let (consumed, sent) = (self.credit, self.position);
            return Err(BadCredit { credit, consumed, sent });
        }
        self.credit = credit;
        Ok(())
    }

    /// Whether a message of `len` bytes could be placed now.
    #[inline]
    pub fn fits(&self, len: usize) -> bool {
        self.free_place(len).is_some()
    }

    /// Finds the place of the next message, and makes its header. The place stays free until
    /// [`commit`](Self::commit) is called.
    pub fn place(&self, parts: &[&[u8]]) -> Result<Placement, PlaceError> {
        self.place_with(parts, &mut None)
    }

    /// Like [`place`](Self::place). `payload_crc` keeps the CRC of `parts` for other rings.
    #[inline]
    pub(crate) fn place_with(
        &self,
        parts: &[&[u8]],
        payload_crc: &mut Option<u32>,
    ) -> Result<Placement, PlaceError> {
        debug_assert!(
            payload_crc.is_none_or(|crc| crc == crc_of(parts)),
            "this is another payload"
        );
        let len = len_of(parts);
        let limit = self.max_message;
        let too_long = PlaceError::TooLong { len, limit };
        if len > limit {
            return Err(too_long);
        }
        let (start, offset) = self.free_place(len).ok_or(PlaceError::Full)?;

        let payload_len = u32::try_from(len).map_err(|_| too_long)?;
        let header =
            Header { position: start, len: payload_len, kind: MESSAGE, ring_id: self.ring_id };
        let crc = header.mix(*payload_crc.get_or_insert_with(|| crc_of(parts)));

        Ok(Placement {
            pad: if start == self.position { None } else { self.pad_before(start) },
            offset,
            header: header.encode(crc),
            zero_bytes: len.next_multiple_of(WORD) - len,
            next: start + entry_bytes(len) as u64,
        })
    }

    /// Marks the place of an entry as used. Call this once the entry is posted.
    pub fn commit(&mut self, placement: &Placement) {
        self.position = placement.next;
    }

    /// Returns the new extent, if entries were committed since the last one was written. The receiver reads
    /// these entries only once it has the new extent.
    pub fn extent_due(&self) -> Option<u64> {
        (self.position != self.extent).then_some(self.position)
    }

    /// Notes that the extent of [`extent_due`](Self::extent_due) was written.
    pub fn note_extent_written(&mut self, extent: u64) {
        self.extent = extent;
    }

    /// Returns the position and the offset where a message of `len` bytes would begin, if there is room. If
    /// it does not fit into the rest of this lap, that is the start of the next one.
    #[inline]
    fn free_place(&self, len: usize) -> Option<(u64, u64)> {
        let (offset, bytes) = (self.position % self.size, entry_bytes(len) as u64);
        let left = self.size - offset;
        let (start, offset) =
            if left < bytes { (self.position + left, 0) } else { (self.position, offset) };
        (start + bytes <= self.credit + self.size).then_some((start, offset))
    }

    /// Returns the pad entry that covers the ring from the current position to `start`, with its offset.
    /// `None` if there is nothing to cover, or no room for a header.
    fn pad_before(&self, start: u64) -> Option<(u64, [u8; HEADER_BYTES])> {
        let payload_bytes = (start - self.position).checked_sub(HEADER_BYTES as u64)?;
        // This is less than MAX_RING_BYTES, so it fits into a u32.
        let len = u32::try_from(payload_bytes).unwrap_or(u32::MAX);
        let header = Header { position: self.position, len, kind: PAD, ring_id: self.ring_id };
        Some((self.position % self.size, header.encode(header.crc())))
    }
}

/// What comes next in a ring.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadResult<'a> {
    /// A message.
    Message(&'a [u8]),
    /// There is no further message.
    Nothing,
    /// An entry that can never become whole (M4).
    Corrupt,
}

/// The receiver's side of a ring.
#[derive(Debug)]
pub struct RingReader {
    size: u64,
    ring_id: u32,
    /// The ring was read up to here.
    position: u64,
    /// Entries are in place up to here.
    extent: u64,
    /// The credit that was written last.
    credit: u64,
    max_message: usize,
    /// The copy of a message that is checked and handed out.
    copy: Vec<u8>,
}

impl RingReader {
    /// A reader for fresh, zeroed memory. `size` must be a ring size, see [`is_ring_size`].
    pub fn new(size: usize, ring_id: u32) -> Self {
        assert!(is_ring_size(size));
        let max_message = max_message_bytes(size);
        let size = size as u64;
        let (position, extent, credit) = (size, size, size);
        Self { size, ring_id, position, extent, credit, max_message, copy: Vec::new() }
    }

    /// Notes the extent, as the sender has written it.
    #[inline]
    pub fn note_extent(&mut self, extent: u64) -> Result<(), BadExtent> {
        // The word is zero until the first extent arrives.
        if extent == 0 && self.extent == self.size {
            return Ok(());
        }
        if extent < self.extent || extent > self.position + self.size {
            let (read, known) = (self.position, self.extent);
            return Err(BadExtent { extent, read, known });
        }
        self.extent = extent;
        Ok(())
    }

    /// Takes the next message that the extent covers.
    ///
    /// `words` are the words of the ring.
    #[inline]
    pub fn next(&mut self, words: &[AtomicU64]) -> ReadResult<'_> {
        // This loops twice at most: after a pad comes the start of a lap, where no pad may be.
        for _ in 0..2 {
            if self.position >= self.extent {
                return ReadResult::Nothing;
            }
            match self.read_entry(words) {
                Entry::BeyondExtent => return ReadResult::Nothing,
                Entry::Corrupt => return ReadResult::Corrupt,
                Entry::Pad { next } => self.position = next,
                Entry::Message { next } => {
                    self.position = next;
                    return ReadResult::Message(&self.copy);
                }
            }
        }
        ReadResult::Corrupt
    }

    /// The position where the next entry begins. At the end of a lap, some bytes may be skipped before that
    /// entry. The skipped bytes count as read only together with the entry, because the sender would refuse a
    /// credit for them until it has placed the entry. The entry's offset in the ring is returned, too.
    #[inline]
    fn expected(&self) -> (u64, u64) {
        let offset = self.position % self.size;
        let left = self.size - offset;
        if left < HEADER_BYTES as u64 { (self.position + left, 0) } else { (self.position, offset) }
    }

    /// Returns the credit, if it has to be written now.
    pub fn credit_due(&self) -> Option<u64> {
        let read_since = self.position - self.credit;
        (read_since >= self.size / CREDIT_DIVISOR as u64).then_some(self.position)
    }

    /// Notes that the credit of [`credit_due`](Self::credit_due) was written.
    pub fn note_credit_written(&mut self, credit: u64) {
        self.credit = credit;
    }

    /// Checks the entry at the expected position. Copies its payload, if it is a message.
    fn read_entry(&mut self, words: &[AtomicU64]) -> Entry {
        let (expected, offset) = self.expected();
        if expected >= self.extent {
            return Entry::BeyondExtent;
        }
        let index = usize::try_from(offset).unwrap_or(usize::MAX) / WORD;
        let Some([word_0, word_1, word_2]) = words.get(index..index + 3) else {
            return Entry::Corrupt;
        };

        let position = u64::from_le(word_0.load(Ordering::Acquire));
        let (len, kind) = halves(word_1);
        let (crc, ring_id) = halves(word_2);
        let header = Header { position, len, kind, ring_id };

        let end_of_lap = expected + self.size - offset;
        let next = expected + entry_bytes(len as usize) as u64;
        if position != expected || ring_id != self.ring_id || next > self.extent.min(end_of_lap) {
            return Entry::Corrupt;
        }

        match kind {
            PAD if header.crc() == crc && next == end_of_lap => Entry::Pad { next },
            MESSAGE if len as usize <= self.max_message => {
                self.copy.resize(len as usize, 0);
                let payload = offset + HEADER_BYTES as u64;
                let is_whole = memory::copy_out(words, payload, &mut self.copy).is_ok()
                    && crc == header.mix(crc32c(&self.copy));
                if is_whole { Entry::Message { next } } else { Entry::Corrupt }
            }
            _ => Entry::Corrupt,
        }
    }
}

/// An entry that was checked. `next` is the position after it.
enum Entry {
    BeyondExtent,
    Corrupt,
    Pad {
        next: u64,
    },
    /// The reader has copied the payload.
    Message {
        next: u64,
    },
}

/// The low and the high half of a word.
fn halves(word: &AtomicU64) -> (u32, u32) {
    let halves: [u32; 2] = bytemuck::cast(word.load(Ordering::Acquire));
    (u32::from_le(halves[0]), u32::from_le(halves[1]))
}

#[cfg(test)]
mod tests;

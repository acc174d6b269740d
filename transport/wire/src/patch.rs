//! A *patch* says how a large value differs from a stored value. So a change costs what it changes.
//!
//! ```text
//! patch:  length of the value u32 | (offset u32 | len u32 | bytes) …
//! ```
//!
//! The ranges are in order, and do not overlap. All other bytes are those of the stored value. A value grows
//! only by ranges, so bytes that were cut off do not come back.

mod layers;

use std::sync::Arc;

use crate::limits::VALUE_MAX_BYTES;
use crate::{DecodeError, Reader, Refused, ValueId, Writer, broken};
pub use layers::{Changes, Layers};

/// The bytes of a length or an offset.
const NUMBER_BYTES: usize = size_of::<u32>();
/// Two values are compared in blocks of this many bytes.
const BLOCK_BYTES: usize = 512;
/// A block that differs is compared in words. Fewer equal bytes would not pay for another range.
const WORD_BYTES: usize = 2 * NUMBER_BYTES;

/// A value that consists of a stored value and a patch.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Patched {
    /// The stored value.
    pub id: ValueId,
    /// What the patch follows. Patches of 0.7.0 do not say.
    pub basis: Option<Basis>,
    /// All changes since the stored patch, or else since the value was stored.
    pub patch: Patch,
}

/// What a patch was made for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Basis {
    /// The [`digest`] of the stored value.
    pub digest: u64,
    /// A patch in the state store. It is applied first.
    pub stored_patch: Option<ValueId>,
}

/// An encoded patch. One from outside has to pass [`Patch::fits`] before it is used. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Patch {
    bytes: Arc<Vec<u8>>,
    /// The least length of a value that this patch fits. `None`: the bytes are no patch.
    needs: Option<usize>,
}

/// Bytes, and their offset in a value.
pub type Range<'a> = (usize, &'a [u8]);

/// The ranges of a patch. They end before one that is incomplete.
#[derive(Clone)]
struct Ranges<'a>(&'a [u8]);

/// A patch that gets its ranges in order.
struct Builder {
    bytes: Vec<u8>,
    /// Where the length of the last range stands in `bytes`, and where that range ends in the value.
    last: Option<(usize, usize)>,
}

/// A hash of a stored value, which comes in `pieces`. Unlike a checksum that the value has of itself, it
/// differs for other bytes.
pub fn digest(pieces: impl IntoIterator<Item: AsRef<[u8]>>) -> u64 {
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    pieces.into_iter().for_each(|piece| hasher.update(piece.as_ref()));
    hasher.digest()
}

/// Writes a range into a whole value, which may grow by that.
pub fn write_at(value: &mut Vec<u8>, offset: usize, bytes: &[u8]) -> Result<(), Refused> {
    value.resize(len_after(value.len(), offset, bytes.len())?, 0);
    value[offset..][..bytes.len()].copy_from_slice(bytes);
    Ok(())
}

/// The length of a value after a range was written. A range leaves no gap.
fn len_after(len: usize, offset: usize, range_len: usize) -> Result<usize, Refused> {
    let end = offset.checked_add(range_len).filter(|end| *end <= VALUE_MAX_BYTES);
    let end = end.ok_or(Refused::RangeBeyondLimit)?;
    if offset > len && !broken!(RangeLeavesGap) {
        return Err(Refused::RangeBeyondEnd { offset: number(offset), len: number(len) });
    }
    Ok(len.max(end))
}

fn number(size: usize) -> u32 {
    u32::try_from(size).expect("a value has less than 4 GiB")
}

fn take_number(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number) as usize, rest))
}

impl Patched {
    /// The stored value, and the stored patch if there is one.
    pub fn ids(&self) -> impl Iterator<Item = ValueId> + use<> {
        std::iter::once(self.id).chain(self.stored_patch())
    }

    /// The patch in the state store that comes before the own one.
    #[must_use]
    pub fn stored_patch(&self) -> Option<ValueId> {
        self.basis?.stored_patch
    }

    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        out.u128(self.id.0);
        self.basis.iter().for_each(|basis| basis.encode(out));
        out.bytes(self.patch.as_bytes());
    }

    pub(crate) fn decode(reader: &mut Reader<'_>, has_basis: bool) -> Result<Self, DecodeError> {
        let id = reader.value_id()?;
        let basis = has_basis.then(|| Basis::decode(reader)).transpose()?;
        Ok(Self { id, basis, patch: reader.copied(VALUE_MAX_BYTES)?.into() })
    }
}

impl Basis {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        out.u64(self.digest).option(self.stored_patch, |out, id| _ = out.u128(id.0));
    }

    /// Takes a basis from the front of `reader`.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { digest: reader.u64()?, stored_patch: reader.option(Reader::value_id)? })
    }
}

impl From<&[u8]> for Patch {
    fn from(encoded: &[u8]) -> Self {
        encoded.to_vec().into()
    }
}

impl From<Vec<u8>> for Patch {
    fn from(encoded: Vec<u8>) -> Self {
        Self { needs: least_stored_len(&encoded), bytes: Arc::new(encoded) }
    }
}

/// How long a stored value has to be, so that it and the patch define each byte of the patch's value.
fn least_stored_len(patch: &[u8]) -> Option<usize> {
    let (len, ranges) = take_number(patch)?;
    let (mut ranges, mut end, mut least) = (Ranges(ranges), 0, 0);
    for (offset, bytes) in &mut ranges {
        if offset.checked_sub(end)? > 0 {
            least = offset;
        }
        end = offset + bytes.len();
    }
    let least = if len.checked_sub(end)? > 0 { len } else { least };
    (ranges.0.is_empty() && len <= VALUE_MAX_BYTES).then_some(least)
}

impl Patch {
    /// The patch that changes nothing of a stored value with this length.
    #[must_use]
    pub fn empty(len: usize) -> Self {
        Builder::new(len).bytes.into()
    }

    /// The patch that writes one range of a value with `len` bytes.
    pub fn of_range(len: usize, offset: usize, bytes: &[u8]) -> Result<Self, Refused> {
        let mut patch = Builder::new(len_after(len, offset, bytes.len())?);
        patch.push((offset, bytes));
        Ok(patch.bytes.into())
    }

    /// The patch that makes a value of `len` bytes from `stored`. The value comes in `pieces`. `None`: the
    /// patch would have more than `max_bytes`.
    pub fn between(
        stored: &[u8],
        len: usize,
        pieces: impl IntoIterator<Item: AsRef<[u8]>>,
        max_bytes: usize,
    ) -> Option<Self> {
        let (mut patch, mut at) = (Builder::new(len), 0);
        for piece in pieces {
            let (old, new) = (stored.get(at..).unwrap_or_default(), piece.as_ref());
            patch.push_differences(at, old, new, max_bytes)?;
            at += new.len();
        }
        Some(patch.bytes.into())
    }

    /// The encoding.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The length of the value that this patch makes.
    #[must_use]
    pub fn value_len(&self) -> usize {
        take_number(&self.bytes).map_or(0, |(len, _)| len)
    }

    /// The ranges, in order.
    pub fn ranges(&self) -> impl Iterator<Item = Range<'_>> + Clone {
        Ranges(self.bytes.get(NUMBER_BYTES..).unwrap_or_default())
    }

    /// Whether this is a patch, and defines each byte of its value with a stored value of this length.
    #[must_use]
    pub fn fits(&self, stored_len: usize) -> bool {
        self.needs.is_some_and(|least| least <= stored_len)
    }

    /// Changes a value that this patch fits.
    pub fn apply(&self, value: &mut Vec<u8>) {
        value.resize(self.value_len(), 0);
        for (offset, bytes) in self.ranges() {
            value[offset..][..bytes.len()].copy_from_slice(bytes);
        }
    }

    /// The patch that does what this one does, and then what `next` does.
    #[must_use]
    pub fn then(&self, next: &Self) -> Self {
        let (len, mut earlier) = (next.value_len(), self.ranges().peekable());
        let mut patch = Builder::new(len);
        patch.bytes.reserve(self.bytes.len() + next.bytes.len());

        let mut from = 0;
        for (until, bytes) in next.ranges().chain([(len, &[][..])]) {
            while let Some(&old) = earlier.peek().filter(|(at, _)| *at < until) {
                patch.push(part(old, from..until));
                if earlier.next_if(|(at, old)| at + old.len() <= until).is_none() {
                    break;
                }
            }
            patch.push((until, bytes));
            from = until + bytes.len();
        }
        patch.bytes.into()
    }

    /// Like `==`, but quick for a clone.
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.bytes, &other.bytes) || self.bytes == other.bytes
    }
}

/// The part of a range that lies within a span. It may be empty.
fn part((at, bytes): Range<'_>, span: std::ops::Range<usize>) -> Range<'_> {
    let end = span.end.saturating_sub(at).min(bytes.len());
    let start = span.start.saturating_sub(at).min(end);
    (at + start, &bytes[start..end])
}

impl<'a> Iterator for Ranges<'a> {
    type Item = Range<'a>;

    fn next(&mut self) -> Option<Range<'a>> {
        let (offset, rest) = take_number(self.0)?;
        let (len, rest) = take_number(rest)?;
        let (bytes, rest) = rest.split_at_checked(len)?;
        self.0 = rest;
        Some((offset, bytes))
    }
}

impl Builder {
    fn new(value_len: usize) -> Self {
        Self { bytes: number(value_len).to_le_bytes().to_vec(), last: None }
    }

    /// Adds the words of `new` that differ from those of `old`. Both begin at the offset `at`. `None`: the
    /// patch has more than `max_bytes`.
    fn push_differences(
        &mut self,
        at: usize,
        old: &[u8],
        new: &[u8],
        max_bytes: usize,
    ) -> Option<()> {
        let differs = |start: usize, new: &[u8]| old.get(start..start + new.len()) != Some(new);
        for (start, block) in (0..).step_by(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES)) {
            if differs(start, block) {
                let words = (start..).step_by(WORD_BYTES).zip(block.chunks(WORD_BYTES));
                for (start, word) in words.filter(|(start, word)| differs(*start, word)) {
                    self.push((at + start, word));
                }
            }
            if self.bytes.len() > max_bytes {
                return None;
            }
        }
        Some(())
    }

    /// Adds a range. It joins the last one if it begins at its end.
    fn push(&mut self, (offset, bytes): Range<'_>) {
        if bytes.is_empty() {
            return;
        }
        let len_at = match self.last {
            Some((len_at, end)) if end == offset => len_at,
            Some(_) | None => {
                Writer(&mut self.bytes).u32(number(offset)).u32(0);
                self.bytes.len() - NUMBER_BYTES
            }
        };
        self.bytes.extend_from_slice(bytes);
        let len = number(self.bytes.len() - len_at - NUMBER_BYTES);
        self.bytes[len_at..][..NUMBER_BYTES].copy_from_slice(&len.to_le_bytes());
        self.last = Some((len_at, offset + bytes.len()));
    }
}

#[cfg(test)]
mod tests;

//! A *patch* says how a large value differs from a stored value. So a change costs what it changes.
//!
//! ```text
//! patch:  length of the value u32 | (offset u32 | len u32 | bytes) …
//! ```
//!
//! The ranges are in order, and do not overlap. All other bytes are those of the stored value. A value grows
//! only by ranges, so bytes that were cut off do not come back.

use crate::limits::VALUE_MAX_BYTES;
use crate::{DecodeError, Reader, Refused, ValueId, Writer, broken};

/// The bytes of a length or an offset.
const NUMBER_BYTES: usize = size_of::<u32>();
/// Two values are compared in blocks of this many bytes.
const BLOCK_BYTES: usize = 512;
/// A block that differs is compared in words. Fewer equal bytes would not pay for another range.
const WORD_BYTES: usize = 2 * NUMBER_BYTES;

/// A value that consists of a stored value and a patch. Since version [`PATCHES`](crate::version::PATCHES).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Patched {
    /// The stored value.
    pub id: ValueId,
    /// All changes since that was stored.
    pub patch: Patch,
}

/// An encoded patch. One from outside has to pass [`Patch::fits`] before it is used.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Patch(Vec<u8>);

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
    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        out.u128(self.id.0).bytes(&self.patch.0);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { id: reader.value_id()?, patch: Patch(reader.copied(VALUE_MAX_BYTES)?) })
    }
}

impl From<&[u8]> for Patch {
    fn from(encoded: &[u8]) -> Self {
        Self(encoded.to_vec())
    }
}

impl Patch {
    /// The patch that changes nothing of a stored value with this length.
    #[must_use]
    pub fn empty(len: usize) -> Self {
        Self(Builder::new(len).bytes)
    }

    /// The patch that makes a value of `len` bytes from `stored`. The value comes in `pieces`. `None`: the
    /// patch would have more than `max_bytes`.
    pub fn between(
        stored: &[u8],
        len: usize,
        pieces: impl IntoIterator<Item: AsRef<[u8]>>,
        max_bytes: usize,
    ) -> Option<Self> {
        let differs = |at: usize, new: &[u8]| stored.get(at..at + new.len()) != Some(new);
        let (mut patch, mut at) = (Builder::new(len), 0);
        for piece in pieces {
            for block in piece.as_ref().chunks(BLOCK_BYTES) {
                if differs(at, block) {
                    let words = (at..).step_by(WORD_BYTES).zip(block.chunks(WORD_BYTES));
                    words.filter(|(at, word)| differs(*at, word)).for_each(|it| patch.push(it));
                }
                if patch.bytes.len() > max_bytes {
                    return None;
                }
                at += block.len();
            }
        }
        Some(Self(patch.bytes))
    }

    /// The encoding.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The length of the value that this patch makes.
    #[must_use]
    pub fn value_len(&self) -> usize {
        take_number(&self.0).map_or(0, |(len, _)| len)
    }

    fn ranges(&self) -> Ranges<'_> {
        Ranges(self.0.get(NUMBER_BYTES..).unwrap_or_default())
    }

    /// Whether this is a patch, and defines each byte of its value with a stored value of this length.
    #[must_use]
    pub fn fits(&self, stored_len: usize) -> bool {
        let (mut ranges, mut end) = (self.ranges(), 0);
        for (offset, bytes) in &mut ranges {
            if !(end..=end.max(stored_len)).contains(&offset) {
                return false;
            }
            end = offset + bytes.len();
        }
        let is_whole = self.0.len() >= NUMBER_BYTES && ranges.0.is_empty();
        let len = self.value_len();
        is_whole && (end..=end.max(stored_len)).contains(&len) && len <= VALUE_MAX_BYTES
    }

    /// The whole value.
    #[must_use]
    pub fn apply(&self, stored: &[u8]) -> Vec<u8> {
        let len = self.value_len();
        let mut value = Vec::with_capacity(len);
        value.extend_from_slice(&stored[..len.min(stored.len())]);
        value.resize(len, 0);
        for (offset, bytes) in self.ranges() {
            value[offset..][..bytes.len()].copy_from_slice(bytes);
        }
        value
    }

    /// This patch, and then a further range.
    pub fn with_range(&self, offset: usize, bytes: &[u8]) -> Result<Self, Refused> {
        let mut patch = Builder::new(len_after(self.value_len(), offset, bytes.len())?);
        patch.bytes.reserve(self.0.len() + 2 * WORD_BYTES + bytes.len());
        let (mut ranges, mut later) = (self.ranges(), self.ranges());
        while let Some((at, old)) = ranges.next().filter(|(at, _)| *at < offset) {
            patch.push((at, &old[..old.len().min(offset - at)]));
            if at + old.len() <= offset {
                later = ranges.clone();
            }
        }

        patch.push((offset, bytes));
        let end = offset + bytes.len();
        for (at, old) in later {
            let covered = end.saturating_sub(at).min(old.len());
            patch.push((at + covered, &old[covered..]));
        }
        Ok(Self(patch.bytes))
    }

    /// What to write, in this order, into memory that has `stored` with the patch `earlier`, so that it has
    /// `stored` with this patch. The ranges that both patches have are left out.
    #[must_use]
    pub fn writes_after<'a>(&'a self, earlier: &Self, stored: &'a [u8]) -> Vec<Range<'a>> {
        let (mut old, mut new) = (earlier.ranges(), self.ranges());
        let (mut undone, mut written) = (Vec::new(), Vec::new());
        loop {
            old.skip_common(&mut new);
            let [old_at, new_at] = [&old, &new].map(|it| it.clone().next().map(|(at, _)| at));
            if old_at.is_some_and(|old_at| new_at.is_none_or(|new_at| old_at <= new_at))
                && let Some((at, bytes)) = old.next()
            {
                let original = stored.get(at..stored.len().min(at + bytes.len()));
                undone.extend(original.map(|it| (at, it)).filter(|_| !broken!(OldRangeStays)));
            } else if let Some(range) = new.next() {
                written.push(range);
            } else {
                undone.append(&mut written);
                return undone;
            }
        }
    }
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

impl Ranges<'_> {
    /// Skips the ranges with which both lists begin.
    fn skip_common(&mut self, other: &mut Ranges<'_>) {
        let blocks = self.0.chunks_exact(BLOCK_BYTES).zip(other.0.chunks_exact(BLOCK_BYTES));
        let whole = blocks.take_while(|(own, other)| own == other).count() * BLOCK_BYTES;
        let rest = self.0[whole..].iter().zip(&other.0[whole..]);
        let equal = whole + rest.take_while(|(own, other)| own == other).count();

        let mut common = Ranges(&self.0[..equal]);
        common.by_ref().for_each(drop);
        let skipped = equal - common.0.len();
        (self.0, other.0) = (&self.0[skipped..], &other.0[skipped..]);
    }
}

impl Builder {
    fn new(value_len: usize) -> Self {
        Self { bytes: number(value_len).to_le_bytes().to_vec(), last: None }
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

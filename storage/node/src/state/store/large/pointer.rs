//! What the embedded database has in place of a large value.
//!
//! ```text
//! pointer:  the first 29 bytes of the value | pieces | their number u32 | mark
//! piece:    segment u64 | offset u32 | len u32 | crc u32
//! ```
//!
//! The first bytes of a cell are its rank, so pointers and cells are compared alike. A value that ends with
//! the mark by itself is followed by the number 0 and another mark.

use halfmoon_log::{Extent, SegmentId};
use halfmoon_wire::limits::STORED_VALUE_MAX_BYTES;
use halfmoon_wire::{Reader, Writer, broken, crc32c};

use crate::limits::FRAGMENT_MAX_BYTES;
use crate::state::entry::CELL_HEAD_BYTES;

const MARK: &[u8; 16] = b"\xffHM-pointer-v1\x00\xfe";

const PIECE_BYTES: usize = 8 + 4 + 4 + 4;

/// The length of a pointer with one piece.
pub(super) const LEAST_BYTES: usize = CELL_HEAD_BYTES + PIECE_BYTES + 4 + MARK.len();

/// No pointer is longer: each piece but the last one fills more than half of an entry.
pub(super) const MAX_BYTES: usize =
    LEAST_BYTES + STORED_VALUE_MAX_BYTES / (FRAGMENT_MAX_BYTES / 2) * PIECE_BYTES;

/// What the database has for a cell or a stored value.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Stored<'a> {
    Value(&'a [u8]),
    Pointer(Pointer),
}

/// Where the pieces of a value are, in their order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Pointer(Vec<Piece>);

/// The part of a value that one entry of the state log has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Piece {
    pub(super) extent: Extent,
    pub(super) crc: u32,
}

/// Encodes a value that lies in these extents, or in none. `None` if it is stored as it is.
pub(super) fn encode(value: &[u8], extents: &[Extent]) -> Option<Vec<u8>> {
    let mut stored = match extents {
        [] if !value.ends_with(MARK) => return None,
        [] => value.to_vec(),
        _ => value[..CELL_HEAD_BYTES].to_vec(),
    };
    let (mut writer, mut rest, mut count) = (Writer(&mut stored), value, 0);
    for Extent { segment, offset, len } in extents {
        let piece;
        (piece, rest) = rest.split_at(*len as usize);
        writer.u64(segment.0).u32(*offset).u32(*len).u32(crc32c(piece));
        count += 1;
    }
    assert!(count == 0 || rest.is_empty(), "the extents have all of the value");
    writer.u32(count).raw(MARK);
    Some(stored)
}

impl<'a> Stored<'a> {
    /// `None` if [`encode`] cannot have returned these bytes.
    pub(super) fn parse(stored: &'a [u8]) -> Option<Self> {
        let Some(marked) = stored.strip_suffix(MARK) else { return Some(Self::Value(stored)) };
        let (front, count) = marked.split_last_chunk()?;
        let count = u32::from_le_bytes(*count);
        if count == 0 {
            return Some(Self::Value(front));
        }

        let mut reader = Reader::new(front.get(CELL_HEAD_BYTES..)?, "pointer");
        let pieces = (0..count).map(|_| {
            let segment = SegmentId(reader.u64().ok()?);
            let extent = Extent { segment, offset: reader.u32().ok()?, len: reader.u32().ok()? };
            Some(Piece { extent, crc: reader.u32().ok()? })
        });
        let pointer = Pointer(pieces.collect::<Option<_>>()?);
        let is_in_order =
            pointer.0.is_sorted_by(|Piece { extent: a, .. }, Piece { extent: b, .. }| {
                (a.segment, a.range().end) <= (b.segment, b.range().start)
            });
        let is_sound = is_in_order && pointer.value_len() <= STORED_VALUE_MAX_BYTES;
        (is_sound && reader.rest().is_empty()).then_some(Self::Pointer(pointer))
    }
}

impl Pointer {
    pub(crate) fn value_len(&self) -> usize {
        self.0.iter().map(|piece| piece.extent.len as usize).sum()
    }

    /// Whether this is the value for which the pointer was made. `stored` are the bytes of the pointer.
    pub(crate) fn led_to(&self, stored: &[u8], value: &[u8]) -> bool {
        let extents: Vec<_> = self.0.iter().map(|piece| piece.extent).collect();
        value.len() == self.value_len()
            && (encode(value, &extents).as_deref() == Some(stored) || broken!(MendTakesAnyValue))
    }

    /// The bytes of the value in each of its segments.
    pub(crate) fn bytes_by_segment(&self) -> impl Iterator<Item = (SegmentId, u32)> {
        self.runs().map(|run| (run[0].extent.segment, run.iter().map(|it| it.extent.len).sum()))
    }

    /// The pieces, grouped by their segments. No group is empty.
    pub(super) fn runs(&self) -> impl Iterator<Item = &[Piece]> {
        self.0.chunk_by(|a, b| a.extent.segment == b.extent.segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXTENTS: [Extent; 3] = [extent(1, 100), extent(1, 200), extent(2, 0)];

    const fn extent(segment: u64, offset: u32) -> Extent {
        Extent { segment: SegmentId(segment), offset, len: 50 }
    }

    #[test]
    fn a_value_that_looks_like_a_pointer_stays_a_value() {
        let mut value = encode(&[7; 150], &EXTENTS).unwrap();
        for _ in 0..3 {
            let stored = encode(&value, &[]).unwrap();
            assert_eq!(Stored::parse(&stored), Some(Stored::Value(&value)));
            value = stored;
        }
        assert_eq!(encode(&MARK[1..], &[]), None);
    }

    #[test]
    fn a_pointer_has_a_run_for_each_segment_and_parses_only_if_it_is_whole_and_in_order() {
        let stored = encode(&[7; 150], &EXTENTS).unwrap();
        let Some(Stored::Pointer(pointer)) = Stored::parse(&stored) else { panic!() };
        assert!(pointer.runs().map(<[_]>::len).eq([2, 1]));

        assert!((1..=stored.len() - MARK.len()).all(|cut| Stored::parse(&stored[cut..]).is_none()));
        assert_eq!(Stored::parse(&encode(&[7; 100], &[EXTENTS[1], EXTENTS[0]]).unwrap()), None);
    }
}

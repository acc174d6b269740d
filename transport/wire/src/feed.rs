//! Change feeds: the commits of one table, in the order of the log.
//!
//! A feed is *open* while [`TABLE`] has an object with the name of the feed's table. The object says after
//! which position the feed has all commits. A fold keeps these as bases of [`CHANGES`], in *pieces*.
//!
//! ```text
//! feed:            nothing                        the feed begins after the record that has written this
//!                  after u64                      the commits up to this position have expired
//! key of a piece:  table | 0 | seq u64 | number u8          big-endian, so that keys sort by the log
//! piece:           time_ns u64 | is_last u8 | change …
//! change:          key_len u16 | key | 0                    the object is deleted
//!                  key_len u16 | key | 1 | len u32 | value
//!                  key_len u16 | key | 2                    the object has a long value
//! ```

use crate::limits::{INLINE_MAX_BYTES, KEY_MAX_BYTES, RECORD_MAX_BYTES};
use crate::payload::{Entry, Object, Stored};
use crate::{DecodeError, Reader, RecordKind, RecordRef, SeqNum, Writer};

/// The table of the open feeds. No name of a user's table has a dot.
pub const TABLE: &str = "halfmoon.feeds";
/// The table of the pieces. No record writes it.
pub const CHANGES: &str = "halfmoon.changes";

/// The most bytes of changes in one piece. So a page of a storage node has whole pieces.
const PIECE_MAX_BYTES: usize = 64 * 1024;
const _: () = assert!(3 * RECORD_MAX_BYTES / PIECE_MAX_BYTES < u8::MAX as usize);

const WHAT: &str = "change of a feed";

/// What one record has written to one table.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Commit {
    /// The position of the record.
    pub seq: SeqNum,
    /// Its timestamp, in ns since 1970.
    pub time_ns: u64,
    /// Valid changes, back to back.
    changes: Vec<u8>,
}

/// A write of one object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Change<'a> {
    /// The object's key.
    pub key: &'a [u8],
    /// What the object has since.
    pub value: NewValue<'a>,
}

/// What an object has after a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewValue<'a> {
    /// It is deleted.
    Deleted,
    /// This value.
    Bytes(&'a [u8]),
    /// A value that is not in the record. So a feed keeps no stored value alive.
    Long,
}

/// A part of a commit, as the state store has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// Its place among the pieces of its commit, from 0.
    pub number: u8,
    /// Whether the commit ends with it.
    pub is_last: bool,
    /// The commit, with the changes of this piece.
    pub part: Commit,
}

/// The object that says whether the feed of a table is open.
#[must_use]
pub fn object(table: &str) -> Object {
    Object { table: TABLE.into(), key: table.as_bytes().into() }
}

/// The position after which a feed has all commits. `value` is that of its object, as written at `seq`.
#[must_use]
pub fn begins_after(seq: SeqNum, value: &[u8]) -> SeqNum {
    value.try_into().map_or(seq, |bytes| SeqNum(u64::from_le_bytes(bytes)))
}

/// The key of a piece in [`CHANGES`].
#[must_use]
pub fn piece_key(table: &str, seq: SeqNum, number: u8) -> Vec<u8> {
    [table.as_bytes(), &[0], &seq.0.to_be_bytes(), &[number]].concat()
}

/// The table, the position and the number in the key of a piece.
#[must_use]
pub fn parse_piece_key(key: &[u8]) -> Option<(&str, SeqNum, u8)> {
    let (number, rest) = key.split_last()?;
    let (table, seq) = rest.split_last_chunk()?;
    let table = str::from_utf8(table.strip_suffix(&[0])?).ok()?;
    Some((table, SeqNum(u64::from_be_bytes(*seq)), *number))
}

/// The commits of a record to the tables that `is_wanted` accepts. `entry` is the record's payload.
pub fn commits<'a>(
    record: &RecordRef<'_>,
    entry: &'a Entry,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Vec<(&'a str, Commit)> {
    let mut all: Vec<(&str, Commit)> = Vec::new();
    let mut has_tag = record.tag_finder();
    let mut unwanted = None;
    for (object, value) in entry.writes().filter(|_| record.kind() == RecordKind::Data) {
        let table = &*object.table;
        if unwanted == Some(table) {
            continue;
        }
        let known = all.iter().rposition(|(known, _)| *known == table);
        if known.is_none() && !is_wanted(table) {
            unwanted = Some(table);
        } else if has_tag(object.tag()) {
            let index = known.unwrap_or(all.len());
            all.extend(
                known.is_none().then(|| (table, Commit::new(record.seq(), record.time_ns()))),
            );
            let value = match value {
                None => NewValue::Deleted,
                Some(Stored::Inline(bytes)) => NewValue::of(bytes),
                Some(Stored::Large(_) | Stored::Patched(_)) => NewValue::Long,
            };
            all[index].1.push(Change { key: &object.key, value });
        }
    }
    all
}

impl<'a> NewValue<'a> {
    /// The value itself, unless it is too long for a record.
    #[must_use]
    pub const fn of(value: &'a [u8]) -> Self {
        if value.len() > INLINE_MAX_BYTES { Self::Long } else { Self::Bytes(value) }
    }
}

impl<'a> Change<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let len = usize::from(reader.u16()?);
        let key = reader.raw(len)?;
        let value = match reader.u8()? {
            _ if len > KEY_MAX_BYTES => return Err(reader.invalid_value(len as u64)),
            0 => NewValue::Deleted,
            1 => NewValue::Bytes(reader.bytes(INLINE_MAX_BYTES)?),
            2 => NewValue::Long,
            other => return Err(reader.invalid_value(other.into())),
        };
        Ok(Self { key, value })
    }
}

impl Commit {
    /// A commit without changes.
    #[must_use]
    pub const fn new(seq: SeqNum, time_ns: u64) -> Self {
        Self { seq, time_ns, changes: Vec::new() }
    }

    /// Adds a change. Its key and its value keep to the limits of a record.
    pub fn push(&mut self, Change { key, value }: Change<'_>) {
        let mut out = Writer(&mut self.changes);
        out.u16(u16::try_from(key.len()).unwrap_or(u16::MAX)).raw(key);
        match value {
            NewValue::Deleted => out.u8(0),
            NewValue::Bytes(bytes) => out.u8(1).bytes(bytes),
            NewValue::Long => out.u8(2),
        };
    }

    /// Adds the changes of the next piece.
    pub fn extend(&mut self, next: &Self) {
        self.changes.extend_from_slice(&next.changes);
    }

    /// The changes, in the order of the record.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        let mut reader = Reader::new(&self.changes, WHAT);
        std::iter::from_fn(move || Change::decode(&mut reader).ok())
    }

    /// The same commit with only the keys that `is_wanted` accepts. `None`: it has none of them.
    #[must_use]
    pub fn only(self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Self> {
        let mut part = Self::new(self.seq, self.time_ns);
        let part = if self.changes().all(|change| is_wanted(change.key)) {
            self
        } else {
            self.changes().filter(|change| is_wanted(change.key)).for_each(|it| part.push(it));
            part
        };
        (part.bytes() > 0).then_some(part)
    }

    /// The bytes of the changes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.changes.len()
    }

    /// The encodings of the commit's pieces, each with its number.
    pub fn pieces(&self) -> impl Iterator<Item = (u8, Vec<u8>)> {
        let mut rest = &self.changes[..];
        (0..=u8::MAX).map_while(move |number| {
            let (mut len, mut reader) = (rest.len(), Reader::new(rest, WHAT));
            if len > PIECE_MAX_BYTES {
                let ends = std::iter::from_fn(|| {
                    Change::decode(&mut reader).ok().map(|_| rest.len() - reader.rest().len())
                });
                len = ends.take_while(|end| *end <= PIECE_MAX_BYTES).last()?;
            }
            let own = rest.split_off(..len).filter(|own| !own.is_empty())?;
            let mut piece = Vec::with_capacity(9 + own.len());
            Writer(&mut piece).u64(self.time_ns).u8(rest.is_empty().into()).raw(own);
            Some((number, piece))
        })
    }
}

impl Piece {
    /// Parses the key and the value of a piece.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(value, WHAT);
        let (_, seq, number) =
            parse_piece_key(key).ok_or(reader.invalid_value(key.len() as u64))?;
        let (time_ns, is_last, changes) = (reader.u64()?, reader.flag()?, reader.rest().to_vec());
        while !reader.rest().is_empty() {
            Change::decode(&mut reader)?;
        }
        Ok(Self { number, is_last, part: Commit { seq, time_ns, changes } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_of_any_size_comes_back_from_its_pieces() {
        let longest = [7; INLINE_MAX_BYTES];
        for (count, len, pieces) in [(1, 0, 1), (5000, 20, 2), (78, INLINE_MAX_BYTES, 26)] {
            let mut commit = Commit::new(SeqNum(300), 17);
            for number in 0..count {
                let values = [NewValue::Bytes(&longest[..len]), NewValue::Deleted, NewValue::Long];
                commit.push(Change {
                    key: &u32::to_be_bytes(number),
                    value: values[number as usize % 3],
                });
            }
            assert_eq!(commit.changes().count(), count as usize);

            let (mut joined, mut ends) = (Commit::new(SeqNum(300), 17), Vec::new());
            for (number, value) in commit.pieces() {
                assert!(value.len() <= 9 + PIECE_MAX_BYTES);
                let key = piece_key("a/t", commit.seq, number);
                let piece = Piece::decode(&key, &value).unwrap();
                assert_eq!(
                    (piece.number, piece.part.seq, piece.part.time_ns),
                    (number, SeqNum(300), 17)
                );
                assert!(Piece::decode(&key, &value[..value.len() - 1]).is_err());
                joined.extend(&piece.part);
                ends.push(piece.is_last);
            }
            assert_eq!(joined, commit);
            assert_eq!(ends, Vec::from_iter((1..=pieces).map(|number| number == pieces)));
        }
    }

    #[test]
    fn the_pieces_of_a_table_follow_each_other_in_the_order_of_the_log() {
        let places = [("a/t", 255, 1), ("a/t", 256, 0), ("a/t", u64::MAX, 0), ("a/t-", 1, 0)];
        let keys = places.map(|(table, seq, number)| piece_key(table, SeqNum(seq), number));
        assert!(keys.is_sorted());
        assert_eq!(parse_piece_key(&keys[0]), Some(("a/t", SeqNum(255), 1)));
    }
}

//! The writes of a state store: their keys and values, and how they become entries of the state log.
//!
//! ```text
//! entry:  len u32 | flags u8 (1 = first, 2 = last of its write) | part of a write
//! write:  rule u8 | key_len u32 | key | value
//!
//! value of a cell:               cursor u64, counter u32, instance u128 | has_value u8 | what was written
//! value of a stored value:       what was written
//! value of a binary's piece:     total u64 | piece
//! ```
//!
//! The package `halfmoon-fold` defines all keys, and the values that a fold writes.

use std::sync::Arc;

use bytes::Bytes;
use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, is_at_least_as_new};
use halfmoon_log::Extent;
use halfmoon_wire::payload::KeptRoot;
use halfmoon_wire::{InstanceId, ObjectKey, Reader, ValueId, WriteRank, Writer};

use crate::limits::LARGE_LEAST_BYTES;

/// Whether the value of this key never changes.
pub(crate) fn is_immutable(key: &[u8]) -> bool {
    ![Kind::Cell, Kind::Base, Kind::Result].iter().any(|kind| kind.matches(key))
}

/// When a write takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum PutRule {
    /// Only if the written value is newer than the current value of its key.
    IfNewer = 0,
    /// Always, because the key can never have a different value.
    Always = 1,
}

impl PutRule {
    /// The rule for writes to this key.
    pub(crate) fn of(key: &[u8]) -> Self {
        if is_immutable(key) { Self::Always } else { Self::IfNewer }
    }
}

/// A write to the state store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Put {
    /// When the write takes effect.
    pub rule: PutRule,
    /// The key.
    pub key: Arc<[u8]>,
    /// The value, as it is stored.
    pub value: Arc<[u8]>,
    /// The number of the write's last entry in the state log; 0 until the write is in the state log.
    pub last_entry: u64,
    /// Where the state log has a large value, durably. The database may leave it there. This is empty for
    /// other values, and for writes from before the node's start.
    pub extents: Vec<Extent>,
}

/// The length of a stored cell's head. The written value follows it.
pub(crate) const CELL_HEAD_BYTES: usize = key::TOMBSTONE_BYTES;

/// The length of the head of a stored piece of a binary. The head says how long the whole binary is, and the
/// piece follows it.
pub(crate) const PIECE_HEAD_BYTES: usize = 8;

/// The flag of an entry with the first part of a write.
const FIRST: u8 = 1;
/// The flag of an entry with the last part of a write.
const LAST: u8 = 2;

/// The length of an entry's head. A part of a write follows it.
const ENTRY_HEAD_BYTES: usize = 4 + 1;

/// The key of the piece of a binary that begins at `offset`.
pub(crate) fn piece_key(hash: &[u8; 32], offset: u64) -> Arc<[u8]> {
    [&*key::binary(hash), &offset.to_be_bytes()].concat().into()
}

/// Returns the offset of the piece with this key.
pub(crate) fn piece_offset(key: &[u8]) -> Option<u64> {
    key.last_chunk().map(|offset| u64::from_be_bytes(*offset))
}

/// Encodes the head of a stored cell. If the cell has a value, the value follows the head.
pub(crate) fn cell_head(rank: WriteRank, has_value: bool) -> Vec<u8> {
    let mut head = Vec::with_capacity(CELL_HEAD_BYTES);
    Writer(&mut head).rank(rank).u8(u8::from(has_value));
    head
}

/// Parses the rank of a stored cell, and whether the cell has a value.
pub(crate) fn parse_cell(stored: &[u8]) -> Option<(WriteRank, bool)> {
    let mut reader = Reader::new(stored, "stored cell");
    Some((reader.rank().ok()?, reader.flag().ok()?))
}

/// Whether `a` is as new as `b`, or newer. Both are stored under `key`, where newer values replace older
/// ones.
pub(crate) fn is_not_older(key: &[u8], a: &[u8], b: &[u8]) -> bool {
    if !Kind::Cell.matches(key) {
        return is_at_least_as_new(key, a, b);
    }
    let rank = |stored| parse_cell(stored).map(|(rank, _)| rank);
    rank(a) >= rank(b)
}

/// Parses the first eight bytes as a little-endian number.
pub(crate) fn parse_u64(stored: &[u8]) -> Option<u64> {
    stored.first_chunk().map(|number| u64::from_le_bytes(*number))
}

/// A key with its value, after parsing.
#[expect(clippy::large_enum_variant, reason = "one entry exists at a time")]
pub(crate) enum StateEntry<'a> {
    Cell {
        object: ObjectKey<'a>,
        rank: WriteRank,
        value: Option<&'a [u8]>,
    },
    Value {
        object: ObjectKey<'a>,
        id: ValueId,
        value: &'a [u8],
    },
    Base {
        object: ObjectKey<'a>,
        base: Base<'a>,
    },
    Result {
        root: InstanceId,
        past: KeptRoot,
    },
    /// A piece of a function's binary.
    Piece {
        /// The hash of the whole binary.
        hash: [u8; 32],
        /// Where the piece begins.
        offset: u64,
        /// The length of the whole binary.
        total: u64,
        bytes: &'a [u8],
    },
    /// A reminder of garbage collection.
    Reminder,
}

impl<'a> StateEntry<'a> {
    /// Parses a key with its value. `None` if no release has ever written such a pair.
    pub(crate) fn parse(key: &'a [u8], stored: &'a [u8]) -> Option<Self> {
        if Kind::Binary.matches(key) {
            let (hash, offset) = key[1..].split_first_chunk()?;
            let offset = u64::from_be_bytes(offset.try_into().ok()?);
            let (total, bytes) = stored.split_first_chunk()?;
            let total = u64::from_le_bytes(*total);
            return Some(Self::Piece { hash: *hash, offset, total, bytes });
        }
        if Kind::Result.matches(key) {
            let root = key::root_of(key)?;
            return Some(Self::Result { root, past: KeptRoot::decode(stored).ok()? });
        }
        if Kind::REMINDERS.iter().any(|kind| kind.matches(key)) {
            return key::parse_reminder(key).map(|_| Self::Reminder);
        }

        let (object, id) = key::parse_object(key)?;
        if let Some(id) = id {
            return Some(Self::Value { object, id, value: stored });
        }
        if Kind::Base.matches(key) {
            return Some(Self::Base { object, base: Base::parse(stored).ok()? });
        }
        let (rank, has_value) = parse_cell(stored).filter(|_| Kind::Cell.matches(key))?;
        let value = if has_value { Some(stored.get(CELL_HEAD_BYTES..)?) } else { None };
        Some(Self::Cell { object, rank, value })
    }
}

/// Splits a write into entries of at most `entry_max` bytes. Calls `append` with the beginning of each, and
/// with its part of the value, which is not copied.
pub(crate) fn split(put: &Put, entry_max: usize, mut append: impl FnMut(&[u8], Bytes)) {
    let mut before_value = Vec::with_capacity(1 + 4 + put.key.len());
    Writer(&mut before_value).u8(put.rule as u8).bytes(&put.key);
    let (mut before_value, mut value) = (&before_value[..], Bytes::from_owner(put.value.clone()));

    let part_max = entry_max.saturating_sub(ENTRY_HEAD_BYTES).max(1);
    let count = (before_value.len() + value.len()).div_ceil(part_max);
    let mut head = Vec::with_capacity(ENTRY_HEAD_BYTES + before_value.len());
    for index in 0..count {
        let own;
        (own, before_value) = before_value.split_at(before_value.len().min(part_max));
        let shared = value.split_to(value.len().min(part_max - own.len()));

        let first = if index == 0 { FIRST } else { 0 };
        let last = if index + 1 == count { LAST } else { 0 };
        let len = u32::try_from(own.len() + shared.len()).expect("an entry fits into a segment");
        head.clear();
        Writer(&mut head).u32(len).u8(first | last).raw(own);
        append(&head, shared);
    }
}

/// Reassembles writes from the entries of a state log.
#[derive(Debug, Default)]
pub(crate) struct PutAssembler {
    /// The parts of the current write.
    partial: Vec<u8>,
    /// Whether `partial` has the first part of the write. It does not if the oldest segment begins with a
    /// later part.
    has_first: bool,
}

impl PutAssembler {
    /// Adds the entries of a batch, of which the first one has the number `first`. Adds the writes that are
    /// complete to `puts`. `None` if the entries do not parse.
    pub(crate) fn add(&mut self, first: u64, body: &[u8], puts: &mut Vec<Put>) -> Option<()> {
        let mut reader = Reader::new(body, "state log entry");
        let mut number = first;
        while !reader.rest().is_empty() {
            let len = usize::try_from(reader.u32().ok()?).ok()?;
            let flags = reader.u8().ok()?;
            let part = reader.raw(len).ok()?;
            if flags & FIRST != 0 {
                // If a crash has interrupted the previous write, its last parts are missing. That write is
                // dropped.
                self.partial.clear();
                self.has_first = true;
            }

            if self.has_first {
                self.partial.extend_from_slice(part);
            }
            if self.has_first && flags & LAST != 0 {
                puts.push(Put::parse(&self.partial, number)?);
                self.has_first = false;
            }
            number += 1;
        }

        Some(())
    }
}

impl Put {
    /// A write that is not in the state log yet.
    pub(crate) fn new(key: Arc<[u8]>, value: Arc<[u8]>) -> Self {
        Self { rule: PutRule::of(&key), key, value, last_entry: 0, extents: Vec::new() }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.value.len() >= LARGE_LEAST_BYTES
    }

    /// Whether the write takes effect if the current value is `current`.
    #[must_use]
    pub fn beats(&self, current: &[u8]) -> bool {
        self.rule == PutRule::Always || !is_not_older(&self.key, current, &self.value)
    }

    /// The size of the write in memory.
    pub(crate) fn len(&self) -> usize {
        self.key.len() + self.value.len() + size_of::<Self>()
    }

    fn parse(write: &[u8], last_entry: u64) -> Option<Self> {
        let mut reader = Reader::new(write, "state write");
        let rule = match reader.u8().ok()? {
            0 => PutRule::IfNewer,
            1 => PutRule::Always,
            _ => return None,
        };
        let key: Arc<[u8]> = reader.bytes(write.len()).ok()?.into();
        Some(Self { rule, last_entry, ..Self::new(key, reader.take_rest().into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_MAX: usize = 100;

    fn put(byte: u8, len: usize, last_entry: u64) -> Put {
        let (key, value) = (Arc::new([byte; 9]), vec![byte; len].into());
        Put { last_entry, ..Put::new(key, value) }
    }

    fn entries_of(put: &Put) -> Vec<Vec<u8>> {
        let mut entries = Vec::new();
        split(put, ENTRY_MAX, |head, value| entries.push([head, &value].concat()));
        entries
    }

    #[test]
    fn the_entries_of_a_write_share_its_value_and_copy_none_of_it() {
        let (put, mut shared) = (put(1, 1000, 0), 0);
        split(&put, ENTRY_MAX, |_, part| {
            assert_eq!(part.as_ptr(), put.value[shared..].as_ptr());
            shared += part.len();
        });
        assert_eq!(shared, put.value.len());
    }

    #[test]
    fn writes_are_read_back_from_their_entries_except_for_incomplete_ones() {
        let mut entries = entries_of(&put(1, 1000, 0));
        // A crash has left only four entries of the first write.
        entries.truncate(4);
        entries.extend(entries_of(&put(2, 10, 0)));
        entries.extend(entries_of(&put(3, 500, 0)));

        let (mut assembler, mut puts) = (PutAssembler::default(), Vec::new());
        let (first_batch, second_batch) = entries.split_at(7);
        assembler.add(1, &first_batch.concat(), &mut puts).unwrap();
        assembler.add(8, &second_batch.concat(), &mut puts).unwrap();
        assert_eq!(puts, [put(2, 10, 5), put(3, 500, entries.len() as u64)]);
    }
}

#[cfg(test)]
mod fuzzing;

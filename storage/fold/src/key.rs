//! The keys of the state store.
//!
//! ```text
//! cell, base:        kind u8 | table_len u16 | table | key
//! stored value:      kind u8 | table_len u16 | table | key | id u128
//! result of a root:  kind u8 | root u128
//! piece of a binary: kind u8 | hash | offset u64
//! reminder:          kind u8 | when u64 | what it is about
//! ```
//!
//! A *reminder* tells garbage collection what to look at later. Its subject is another key, a tombstone, or
//! the binaries that a root may still run. `when` says when the reminder is due: it is a position, a time, or
//! the number of a round. A *round* is a group of items that a node deletes together.
//!
//! All integers are big-endian, so that keys sort by them.

use std::sync::Arc;

use halfmoon_wire::payload::StoredValue;
use halfmoon_wire::{InstanceId, ObjectKey, SeqNum, ValueId, feed};

/// A key of the state store.
pub type Key = Arc<[u8]>;

/// What a key stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kind {
    /// The value of an object where the log begins.
    Base = b'b',
    /// The current value of an object that is written log-free.
    Cell = b'c',
    /// A large value, which never changes.
    Value = b'v',
    /// What is kept of a root with an idempotency key.
    Result = b'r',
    /// A piece of a function's binary.
    Binary = b'f',
    /// A reminder about the base of an object that was deleted at the position `when`.
    DeletionReminder = b'd',
    /// A reminder about a result, which is kept until the time `when`.
    ExpiryReminder = b't',
    /// A reminder about a stored value or a binary that seems to be unused: nothing in the store named it
    /// when the log was folded up to `when`.
    UnnamedReminder = b'u',
    /// A reminder about a cell's tombstone. Every member has the tombstone, or something newer. So the
    /// tombstone can be deleted in the round `when`.
    TombstoneReminder = b'e',
    /// A reminder about the code that a root may still need: one binary, or all functions as they were
    /// deployed at some position. `when` is the position of the record that shows this need.
    NeedReminder = b'n',
}

impl Kind {
    /// All kinds of reminders.
    pub const REMINDERS: [Self; 5] = [
        Self::DeletionReminder,
        Self::ExpiryReminder,
        Self::UnnamedReminder,
        Self::TombstoneReminder,
        Self::NeedReminder,
    ];

    /// Whether `key` is of this kind.
    #[must_use]
    pub fn matches(self, key: &[u8]) -> bool {
        key.first() == Some(&(self as u8))
    }
}

/// The length of a cell's tombstone: cursor u64, counter u32, instance u128, and a zero.
pub const TOMBSTONE_BYTES: usize = 8 + 4 + 16 + 1;

/// The length of the offset at the end of a piece's key.
const OFFSET_BYTES: usize = size_of::<u64>();

/// The length of the prefix that the keys of all pieces of a binary share: the kind, and the hash.
const BINARY_KEY_BYTES: usize = 1 + 32;

/// The length of the kind and of `when`, with which the key of a reminder begins.
const REMINDER_HEAD_BYTES: usize = 1 + size_of::<u64>();

/// The beginning of every key that is about an object.
fn of_object(kind: Kind, object: ObjectKey<'_>) -> Vec<u8> {
    let mut key = Vec::with_capacity(3 + object.table.len() + object.key.len() + 16);
    key.push(kind as u8);
    let len = u16::try_from(object.table.len()).expect("a table's name is at most 256 bytes");
    key.extend_from_slice(&len.to_be_bytes());
    key.extend_from_slice(object.table.as_bytes());
    key.extend_from_slice(object.key);
    key
}

/// The key of an object's cell.
#[must_use]
pub fn cell(object: ObjectKey<'_>) -> Key {
    of_object(Kind::Cell, object).into()
}

/// The key of an object's base.
#[must_use]
pub fn base(object: ObjectKey<'_>) -> Key {
    of_object(Kind::Base, object).into()
}

/// The key of a piece of a commit in the feed of a table.
#[must_use]
pub fn piece(table: &str, seq: SeqNum, number: u8) -> Key {
    base(ObjectKey { table: feed::CHANGES, key: &feed::piece_key(table, seq, number) })
}

/// The key of a stored value of an object.
#[must_use]
pub fn value(object: ObjectKey<'_>, id: ValueId) -> Key {
    let mut key = of_object(Kind::Value, object);
    key.extend_from_slice(&id.0.to_be_bytes());
    key.into()
}

/// The key of a stored value that a record names.
#[must_use]
pub fn value_of(stored: &StoredValue) -> Key {
    let object = ObjectKey { table: &stored.object.table, key: &stored.object.key };
    value(object, stored.id)
}

/// The key of the stored value that a base names. `base` is the key of the base.
#[must_use]
pub fn value_of_base(base: &[u8], id: ValueId) -> Key {
    let mut key = base.to_vec();
    if let Some(kind) = key.first_mut() {
        *kind = Kind::Value as u8;
    }
    key.extend_from_slice(&id.0.to_be_bytes());
    key.into()
}

/// The length and the name of the table in a key that [`base`] has returned.
pub(crate) fn table(base: &[u8]) -> &[u8] {
    &base[1..3 + usize::from(u16::from_be_bytes([base[1], base[2]]))]
}

/// The first key and the end of the stored values in the table of a base.
pub(crate) fn values_of_table(base: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let from = [&[Kind::Value as u8], table(base)].concat();
    let mut end = from.clone();
    // The name of a table is text, so its last byte is not the highest one.
    end[from.len() - 1] += 1;
    (from, end)
}

/// The key of a root's result.
#[must_use]
pub fn result(root: InstanceId) -> Key {
    let mut key = [Kind::Result as u8; 1 + size_of::<u128>()];
    key[1..].copy_from_slice(&root.0.to_be_bytes());
    key.into()
}

/// The root of the result with this key.
#[must_use]
pub fn root_of(result: &[u8]) -> Option<InstanceId> {
    let id = result.strip_prefix(&[Kind::Result as u8])?;
    Some(InstanceId(u128::from_be_bytes(id.try_into().ok()?)))
}

/// Parses the key of a cell, a base or a stored value. Only a stored value has an id.
#[must_use]
pub fn parse_object(key: &[u8]) -> Option<(ObjectKey<'_>, Option<ValueId>)> {
    let (kind, rest) = key.split_first()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (table, key) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
    let table = std::str::from_utf8(table).ok()?;
    if *kind != Kind::Value as u8 {
        return Some((ObjectKey { table, key }, None));
    }
    let (key, id) = key.split_last_chunk()?;
    let id = ValueId(u128::from_be_bytes(*id));
    Some((ObjectKey { table, key }, Some(id)))
}

/// A key after all that begin with this prefix, which ends with the name of a table.
#[must_use]
pub fn after_table(prefix: &[u8]) -> Vec<u8> {
    // The name of a table is text, so its last byte is not the highest one.
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}

/// The key that stands for a whole binary in reminders. The keys of all its pieces begin with it.
#[must_use]
pub fn binary(hash: &[u8; 32]) -> Key {
    [&[Kind::Binary as u8][..], hash].concat().into()
}

/// Returns the hash in the key of a binary ([`binary`]).
#[must_use]
pub fn parse_binary(binary: &[u8]) -> Option<[u8; 32]> {
    let hash = binary.strip_prefix(&[Kind::Binary as u8])?;
    hash.try_into().ok()
}

/// Returns the key of the binary ([`binary`]) to which the piece with this key belongs.
#[must_use]
pub fn binary_of_piece(piece: &[u8]) -> Option<Key> {
    piece.get(..BINARY_KEY_BYTES).map(Arc::from)
}

/// Returns a key that sorts after all pieces of this binary, and before the pieces of the next binary.
pub(crate) fn after_pieces(binary: &[u8]) -> Vec<u8> {
    [binary, &[u8::MAX; OFFSET_BYTES + 1]].concat()
}

/// Whether this is the key of a binary's first piece.
#[must_use]
pub fn is_first_piece(key: &[u8]) -> bool {
    Kind::Binary.matches(key)
        && key.len() == BINARY_KEY_BYTES + OFFSET_BYTES
        && key.ends_with(&[0; OFFSET_BYTES])
}

/// The id that stands for a binary in a set of stored values: the first half of its hash.
#[must_use]
pub fn id_of_binary(hash: &[u8; 32]) -> ValueId {
    let (first_half, _) = hash.split_first_chunk().expect("a hash is longer than an id");
    ValueId(u128::from_be_bytes(*first_half))
}

/// The key of a reminder. `about` is usually another key.
#[must_use]
pub fn reminder(kind: Kind, when: u64, about: &[u8]) -> Key {
    [&[kind as u8][..], &when.to_be_bytes(), about].concat().into()
}

/// The key of a [`Kind::TombstoneReminder`]. `cell` is the key of the cell.
#[must_use]
pub fn tombstone_reminder(round: u64, cell: &[u8], tombstone: &[u8]) -> Key {
    reminder(Kind::TombstoneReminder, round, &[cell, tombstone].concat())
}

/// Parses the key of a reminder. Returns its position, time or round, and what it is about.
#[must_use]
pub fn parse_reminder(key: &[u8]) -> Option<(u64, &[u8])> {
    let (head, about) = key.split_at_checked(REMINDER_HEAD_BYTES)?;
    let when = head.last_chunk()?;
    Some((u64::from_be_bytes(*when), about))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: ObjectKey<'_> = ObjectKey { table: "ns.t", key: b"k" };
    const ID: ValueId = ValueId(7);

    #[test]
    fn keys_of_objects_are_parsed() {
        assert_eq!(parse_object(&value(OBJECT, ID)), Some((OBJECT, Some(ID))));
        assert_eq!(parse_object(&base(OBJECT)), Some((OBJECT, None)));
        assert_eq!(value_of_base(&base(OBJECT), ID), value(OBJECT, ID));
    }

    #[test]
    fn keys_of_reminders_are_parsed() {
        let key = value(OBJECT, ID);
        assert_eq!(parse_reminder(&reminder(Kind::UnnamedReminder, 300, &key)), Some((300, &*key)));
    }

    #[test]
    fn reminders_are_in_the_order_in_which_they_are_due() {
        let reminders =
            [1, 255, 256, 1 << 40].map(|when| reminder(Kind::ExpiryReminder, when, b"\xff"));
        assert!(reminders.is_sorted());
    }
}

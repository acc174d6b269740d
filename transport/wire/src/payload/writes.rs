//! The list of writes in a record.
//!
//! ```text
//! plain:   count u32 | (table, key, value) …
//! packed:  2³¹ + count of tables u32 | table …
//! table:   name | count u32 | (end of the write << 11 | length of its key) u32 … | (key, kind u8, value) …
//! ```
//!
//! A list is packed if it is long and in order. A reader then finds one write by a binary search, and pays
//! nothing for the others.

use std::cmp::Ordering;
use std::sync::Arc;

use super::{Object, Stored, WHAT, put_value, take_object};
use crate::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES, TAGS_MAX, VALUE_MAX_BYTES, narrow};
use crate::{DecodeError, Reader, Writer};

type Write = (Object, Option<Stored>);

const PACKED: u32 = 1 << 31;
const KEY_BITS: u32 = 11;
const _: () = assert!(KEY_MAX_BYTES < 1 << KEY_BITS);
const _: () = assert!(crate::limits::RECORD_MAX_BYTES < 1 << (u32::BITS - KEY_BITS));

/// The kinds of values in a packed list.
const DELETED: u8 = 0;
const INLINE: u8 = 1;
const STORED: u8 = 2;

/// The writes to one table in a packed list.
struct Table<'a> {
    name: &'a str,
    places: &'a [[u8; 4]],
    bytes: &'a [u8],
}

impl<'a> Table<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let (name, count) = (reader.text(TABLE_NAME_MAX_BYTES)?, reader.count(TAGS_MAX)?);
        let (places, _) = reader.raw(count * 4)?.as_chunks();
        let (len, _) = place(places.last().ok_or(reader.invalid_value(0))?);
        Ok(Self { name, places, bytes: reader.raw(len)? })
    }

    /// The key of a write, and the encoding of its value.
    fn get(&self, index: usize) -> Result<(&'a [u8], &'a [u8]), DecodeError> {
        let start = index.checked_sub(1).map_or(0, |before| place(&self.places[before]).0);
        let (end, key_len) = place(&self.places[index]);
        let write = self.bytes.get(start..end).filter(|_| key_len <= KEY_MAX_BYTES);
        let invalid = DecodeError::Value { what: WHAT, value: end as u64 };
        write.and_then(|write| write.split_at_checked(key_len)).ok_or(invalid)
    }

    fn find(&self, key: &[u8]) -> Result<Option<Option<Stored>>, DecodeError> {
        let (mut low, mut high) = (0, self.places.len());
        while low < high {
            let middle = low.midpoint(high);
            let (found, value) = self.get(middle)?;
            match found.cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return take_packed(value).map(Some),
            }
        }
        Ok(None)
    }
}

/// The end of a write, and the length of its key.
fn place(bytes: &[u8; 4]) -> (usize, usize) {
    let word = u32::from_le_bytes(*bytes) as usize;
    (word >> KEY_BITS, word % (1 << KEY_BITS))
}

fn is_to_pack(writes: &[Write]) -> bool {
    writes.len() > narrow::TAGS_MAX && writes.is_sorted_by(|(one, _), (next, _)| one < next)
}

fn saturated(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

pub(super) fn put_writes(out: &mut Writer<'_>, writes: &[Write]) {
    if !is_to_pack(writes) {
        out.u32(saturated(writes.len()));
        return writes.iter().for_each(|(object, value)| put_value(out, object, value.as_ref()));
    }

    let tables = Vec::from_iter(writes.chunk_by(|(one, _), (next, _)| one.table == next.table));
    out.u32(PACKED | saturated(tables.len()));
    for of_table in tables {
        out.text(&of_table[0].0.table).u32(saturated(of_table.len()));
        let places = out.0.len();
        let start = places + 4 * of_table.len();
        out.0.resize(start, 0);
        for (index, (Object { key, .. }, value)) in of_table.iter().enumerate() {
            match value {
                None => _ = out.raw(key).u8(DELETED),
                Some(Stored::Inline(bytes)) => _ = out.raw(key).u8(INLINE).raw(bytes),
                Some(stored) => stored.encode(out.raw(key).u8(STORED)),
            }
            let place = saturated((out.0.len() - start) << KEY_BITS | key.len());
            out.0[places + 4 * index..][..4].copy_from_slice(&place.to_le_bytes());
        }
    }
}

fn take_packed(value: &[u8]) -> Result<Option<Stored>, DecodeError> {
    let mut reader = Reader::new(value, WHAT);
    let stored = match reader.u8()? {
        DELETED => None,
        INLINE => Some(Stored::Inline(reader.take_rest().to_vec())),
        STORED if reader.rest().first() != Some(&0) => Some(Stored::decode(&mut reader)?),
        other => return Err(reader.invalid_value(other.into())),
    };
    reader.finish().map(|()| stored)
}

/// The number of tables, if the list is packed. Otherwise, this takes nothing.
fn take_table_count(reader: &mut Reader<'_>) -> Result<Option<u32>, DecodeError> {
    let count = reader.clone().u32()?.checked_sub(PACKED);
    count.map(|count| reader.u32().map(|_| count)).transpose()
}

/// A reader that skims gets one write without a name for each table of a packed list.
pub(super) fn take_writes(reader: &mut Reader<'_>) -> Result<Vec<Write>, DecodeError> {
    let Some(tables) = take_table_count(reader)? else {
        let count = reader.count(TAGS_MAX)?;
        return (0..count)
            .map(|_| Ok((take_object(reader)?, reader.option(Stored::decode)?)))
            .collect();
    };

    let (mut writes, mut last_name) = (Vec::new(), None);
    for _ in 0..tables {
        let table = Table::decode(reader)?;
        if last_name.replace(table.name) >= Some(table.name)
            || writes.len() + table.places.len() > TAGS_MAX
        {
            return Err(reader.invalid_value(writes.len() as u64));
        }
        if reader.is_skimming() {
            writes.push((Object { table: Arc::default(), key: Arc::default() }, None));
            continue;
        }
        let name = Arc::<str>::from(table.name);
        writes.reserve(table.places.len());
        for index in 0..table.places.len() {
            let (key, value) = table.get(index)?;
            writes
                .push((Object { table: Arc::clone(&name), key: key.into() }, take_packed(value)?));
        }
    }
    let is_valid = reader.is_skimming() || is_to_pack(&writes);
    if is_valid { Ok(writes) } else { Err(reader.invalid_value(tables.into())) }
}

/// What a list writes to an object. Nothing else is copied.
pub(super) fn find_write(
    list: &[u8],
    object: &Object,
) -> Result<Option<Option<Stored>>, DecodeError> {
    let mut reader = Reader::skimming(list, WHAT);
    if let Some(tables) = take_table_count(&mut reader)? {
        for _ in 0..tables {
            let table = Table::decode(&mut reader)?;
            if table.name == &*object.table {
                return table.find(&object.key);
            }
        }
        return Ok(None);
    }

    for _ in 0..reader.count(TAGS_MAX)? {
        let (table, key) = (reader.bytes(VALUE_MAX_BYTES)?, reader.bytes(KEY_MAX_BYTES)?);
        if key == &*object.key && table == object.table.as_bytes() {
            return Reader::new(reader.rest(), WHAT).option(Stored::decode).map(Some);
        }
        reader.option(Stored::decode)?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ValueId;

    fn write(number: usize) -> Write {
        let object =
            Object { table: format!("t{}", number % 3).into(), key: vec![7; number / 3].into() };
        let value = match number % 4 {
            0 => None,
            1 => Some(Stored::Large(ValueId(number as u128))),
            _ => Some(Stored::Inline(vec![1; number % 7])),
        };
        (object, value)
    }

    fn encoded(writes: &[Write]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_writes(&mut Writer(&mut bytes), writes);
        bytes
    }

    fn sorted(count: usize) -> Vec<Write> {
        let mut writes = Vec::from_iter((0..count).map(write));
        writes.sort_by(|one, other| one.0.cmp(&other.0));
        writes
    }

    #[test]
    fn each_write_is_found_and_only_a_long_list_in_order_is_packed() {
        let unsorted = Vec::from_iter((0..100).map(write));
        for (writes, is_packed) in
            [(sorted(64), false), (sorted(65), true), (sorted(3000), true), (unsorted, false)]
        {
            let bytes = encoded(&writes);
            assert_eq!(bytes[3] >= 128, is_packed);
            assert_eq!(take_writes(&mut Reader::new(&bytes, WHAT)).as_ref(), Ok(&writes));
            for (object, value) in &writes {
                assert_eq!(find_write(&bytes, object), Ok(Some(value.clone())));
            }
            assert_eq!(find_write(&bytes, &write(3001).0), Ok(None));
        }
    }

    #[test]
    fn a_packed_list_with_a_changed_byte_is_refused_or_is_the_encoding_of_another() {
        let (writes, bytes) = (sorted(70), encoded(&sorted(70)));
        for (at, bit) in (0..bytes.len()).flat_map(|at| [(at, 1), (at, 0x80)]) {
            let mut changed = bytes.clone();
            changed[at] ^= bit;
            drop(find_write(&changed, &writes[at % 70].0));
            let mut reader = Reader::new(&changed, WHAT);
            if let Ok(other) = take_writes(&mut reader).and_then(|it| reader.finish().map(|()| it))
            {
                assert_eq!(encoded(&other), changed);
            }
            assert!(take_writes(&mut Reader::new(&bytes[..at], WHAT)).is_err());
        }
    }
}

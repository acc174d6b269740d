//! Finds the last write of each object among many. A write that is replaced costs no allocation.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use halfmoon_wire::ObjectKey;
use halfmoon_wire::payload::Object;

use crate::key::{self, Key};
use crate::value::Base;

/// Writes in the order of the log.
#[derive(Default)]
pub(crate) struct LastWrites {
    /// The key and the base of each write, back to back.
    bytes: Vec<u8>,
    tables: BTreeMap<Arc<str>, Vec<Place>>,
}

/// Where a write is among the bytes.
struct Place {
    /// See [`Object::key_prefix`].
    prefix: u64,
    key: usize,
    base: usize,
    end: usize,
}

impl LastWrites {
    pub(crate) fn add(&mut self, object: &Object, base: &Base<'_>) {
        let key = self.bytes.len();
        self.bytes.extend_from_slice(&object.key);
        base.encode_into(&mut self.bytes);
        let (prefix, base, end) = (object.key_prefix(), key + object.key.len(), self.bytes.len());

        let place = Place { prefix, key, base, end };
        match self.tables.get_mut(&object.table) {
            Some(places) => places.push(place),
            None => drop(self.tables.insert(Arc::clone(&object.table), vec![place])),
        }
    }

    /// Calls `keep` with the key and the value of each object's base, in the order of the keys.
    pub(crate) fn for_each(self, mut keep: impl FnMut(Key, Vec<u8>)) {
        let Self { bytes, tables } = self;
        let key_of = |place: &Place| &bytes[place.key..place.base];
        let mut tables = Vec::from_iter(tables);
        tables.sort_by_key(|(name, _)| name.len());

        for (table, mut places) in tables {
            places.sort_unstable_by(|one, other| {
                let rest = |place| (key_of(place), Reverse(place.end));
                one.prefix.cmp(&other.prefix).then_with(|| rest(one).cmp(&rest(other)))
            });
            places.dedup_by(|one, last| one.prefix == last.prefix && key_of(one) == key_of(last));
            for place in &places {
                let key = key::base(ObjectKey { table: &table, key: key_of(place) });
                keep(key, bytes[place.base..place.end].to_vec());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::SeqNum;

    use super::*;

    #[test]
    fn each_object_has_its_last_write_and_the_keys_are_in_order() {
        let keys: [&[u8]; 7] = [b"12345678b", b"\0", b"12345678", b"", b"2", b"12345678a", b"\0\0"];
        let (mut writes, mut expected) = (LastWrites::default(), BTreeMap::new());
        for number in 0..100 {
            let (table, key) = (["b", "aa", "a"][number % 3], keys[number % keys.len()]);
            let base = Base::of(SeqNum(number as u64), None);
            writes.add(&Object { table: table.into(), key: key.into() }, &base);
            expected.insert(key::base(ObjectKey { table, key }), base.encode());
        }

        let mut found = Vec::new();
        writes.for_each(|key, base| found.push((key, base)));
        assert_eq!(found, Vec::from_iter(expected));
    }
}

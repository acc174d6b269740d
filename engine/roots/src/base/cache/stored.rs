//! The stored values that an engine keeps: one for each object, so that a new one takes the room of the last.
//!
//! To keep a value costs a copy, because workers can write to the memory in which it lands or is built (C5).
//! So a value is kept only if its object was read here before.

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_host::value::StoredValue;
use halfmoon_protocol::ops::Object;
use halfmoon_wire::{Tag, ValueId, broken};
use quick_cache::Weighter;
use quick_cache::unsync::{self, DefaultLifecycle};
use rustc_hash::FxBuildHasher;
use tokio::sync::Mutex;

use super::OVERHEAD_BYTES;

/// So many objects can be fetched at once, at best.
const TURNS: usize = 256;

/// The stored values that were read most, up to a number of bytes.
pub(crate) struct StoredValues {
    entries: RefCell<unsync::Cache<Tag, Entry, Weigher, FxBuildHasher>>,
    /// The longest value that is kept, in bytes.
    value_bytes_max: usize,
    turns: Box<[Mutex<()>]>,
}

/// Where a value should land if it is long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Landing {
    /// In the memory of the worker, without a copy. The value is not kept.
    Worker,
    /// In the engine's own memory, because the object is read for the second time.
    Engine,
}

enum Entry {
    /// A value of the object has landed in a worker.
    ReadOnce,
    /// Objects may share a tag.
    Found(Box<Object>, ValueId, Rc<StoredValue>),
}

#[derive(Clone)]
struct Weigher;

impl StoredValues {
    pub(super) fn new(bytes: usize) -> Self {
        let lifecycle = DefaultLifecycle::default();
        let entries = unsync::Cache::with(bytes as u64, Weigher, FxBuildHasher, lifecycle);
        let turns = (0..TURNS).map(|_| Mutex::new(())).collect();
        Self { entries: entries.into(), value_bytes_max: bytes / 2, turns }
    }

    /// The readers of an object take turns to fetch its value. So all but the first ones find it here.
    pub(crate) fn turn(&self, object: &Object) -> &Mutex<()> {
        &self.turns[usize::from(object.tag().0.to_le_bytes()[0]) % TURNS]
    }

    /// The value, or else where it should land.
    pub(crate) fn get(&self, object: &Object, id: ValueId) -> Result<Rc<StoredValue>, Landing> {
        match self.entries.borrow().get(&object.tag()) {
            Some(Entry::Found(own, own_id, value))
                if **own == *object && (*own_id == id || broken!(OtherStoredValueCached)) =>
            {
                Ok(Rc::clone(value))
            }
            Some(Entry::Found(..) | Entry::ReadOnce) => Err(Landing::Engine),
            None => Err(Landing::Worker),
        }
    }

    /// Whether a value of `len` bytes that this engine writes is worth keeping.
    pub(crate) fn wants(&self, object: &Object, len: usize) -> bool {
        len <= self.value_bytes_max && self.entries.borrow().contains_key(&object.tag())
    }

    /// Notes that a value of `len` bytes has landed in the memory of a worker.
    pub(crate) fn note_landed(&self, object: &Object, len: usize) {
        let (mut entries, tag) = (self.entries.borrow_mut(), object.tag());
        if len <= self.value_bytes_max && !entries.contains_key(&tag) {
            entries.insert(tag, Entry::ReadOnce);
        }
    }

    pub(crate) fn keep(&self, object: &Object, id: ValueId, value: Rc<StoredValue>) {
        let (mut entries, tag) = (self.entries.borrow_mut(), object.tag());
        if value.bytes.len() <= self.value_bytes_max {
            entries.insert(tag, Entry::Found(Box::new(object.clone()), id, value));
        } else {
            entries.remove(&tag);
        }
    }

    /// The memory that all entries take, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.entries.borrow().weight()
    }
}

impl Weighter<Tag, Entry> for Weigher {
    fn weight(&self, _tag: &Tag, entry: &Entry) -> u64 {
        let bytes = match entry {
            Entry::ReadOnce => 0,
            Entry::Found(object, _, value) => {
                object.table.len() + object.key.len() + value.bytes.len()
            }
        };
        (OVERHEAD_BYTES + bytes) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn object(key: u8) -> Object {
        Object { table: "t".into(), key: [key].into() }
    }

    fn value(len: usize) -> Rc<StoredValue> {
        StoredValue::new(vec![0; len].into(), &Arc::default())
    }

    #[test]
    fn a_value_is_kept_from_the_second_read_of_its_object_on_unless_it_is_too_long() {
        let values = StoredValues::new(1 << 20);
        for (key, len, is_kept) in [(0, 512 << 10, true), (1, 513 << 10, false)] {
            let (object, id) = (object(key), ValueId(1));
            assert_eq!(values.get(&object, id).err(), Some(Landing::Worker));
            assert!(!values.wants(&object, len));

            values.note_landed(&object, len);
            assert_eq!(values.get(&object, id).err() == Some(Landing::Engine), is_kept);
            assert_eq!(values.wants(&object, len), is_kept);
            values.keep(&object, id, value(len));
            assert_eq!(values.get(&object, id).is_ok(), is_kept);
        }
    }

    #[test]
    fn a_new_value_of_an_object_takes_the_room_of_the_last_one() {
        let values = StoredValues::new(1 << 20);
        for id in 1..20 {
            values.keep(&object(0), ValueId(id), value(100_000));
            assert!(values.get(&object(0), ValueId(id)).is_ok());
            assert_eq!(values.get(&object(0), ValueId(id - 1)).err(), Some(Landing::Engine));
            assert!(values.bytes() < 200_000);
        }
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test: fn() = a_new_value_of_an_object_takes_the_room_of_the_last_one;
        broken::assert_found(&[("OtherStoredValueCached", test)]);
    }
}

//! What an engine keeps of the values that it has fetched, so that a log-free read needs no network.
//!
//! Large values have a [cache of their own](stored). Records never change. The base of an object does, when a
//! write is folded. But the engine applies each write before its index forgets it.
//!
//! - C1. A cached base is the last write of its object in the applied log. So a record with the object's tag
//!   removes it.
//! - C2. A base is not cached if the index has a record with its tag. That record is a later write.
//! - C3. A base is not cached if such a record was applied while the base was fetched.
//! - C4. A reader whose cursor is before a cached base does not get it.
//! - C5. No value is cached from memory to which a worker can write.
//! - C6. A cached row of an external table was fetched after the object's last applied eviction, and after
//!   the table's last adoption. A later write is in the cluster, where readers look first.

mod stored;

use std::cell::RefCell;

use bytes::Bytes;
use halfmoon_protocol::ops::{Base, Object, StreamRecord};
use halfmoon_wire::patch::Patch;
use halfmoon_wire::{RecordRef, SeqNum, Tag, ValueId, broken};
use quick_cache::Weighter;
use quick_cache::unsync::{self, DefaultLifecycle};
use rustc_hash::FxBuildHasher;

pub(crate) use stored::{Landing, StoredValues};

/// The cache has this many parts. When a hash table grows, the engine stands still, so each part is small.
const PARTS: usize = 8;
/// The memory that an entry takes besides its key and its value, in bytes.
const OVERHEAD_BYTES: usize = 320;
/// The values that were read most, up to a number of bytes.
pub(crate) struct Cache {
    parts: [RefCell<unsync::Cache<Key, Entry, Weigher, FxBuildHasher>>; PARTS],
    /// The longest value that is kept, in bytes.
    value_bytes_max: usize,
    pub(crate) stored: StoredValues,
}

/// What is read. The tag is that of the object.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Key {
    Base(Tag),
    Row(Tag),
    Record(Tag, SeqNum),
    Patches(Tag),
}

enum Entry {
    /// The value was asked for. No record with its tag is after the position `since`.
    Wanted {
        since: SeqNum,
    },
    /// An object, and its base or row. Objects may share a tag.
    Found(Box<(Object, Base<Bytes>)>),
    Record(StreamRecord),
    /// The last two stored patches of an object. Some readers are still at the one before the last.
    Patches(Vec<(ValueId, Patch)>),
}

#[derive(Clone)]
struct Weigher;

impl Cache {
    pub(crate) fn new(bytes: usize) -> Self {
        let part_bytes = bytes / PARTS;
        let part = |_| {
            let lifecycle = DefaultLifecycle::default();
            unsync::Cache::with(part_bytes as u64, Weigher, FxBuildHasher, lifecycle).into()
        };
        let stored = StoredValues::new(bytes);
        Self { parts: std::array::from_fn(part), value_bytes_max: part_bytes / 2, stored }
    }

    /// Removes the bases and rows of the objects that an applied record may write (C1, C6).
    pub(crate) fn apply(&self, record: RecordRef<'_>) {
        for tag in record.tags().map(|place| place.tag()) {
            let mut part = self.part(Key::Base(tag)).borrow_mut();
            if !part.is_empty() && !broken!(CacheMissesWrite) {
                part.remove(&Key::Base(tag));
                if !broken!(CachedRowOutlivesWrite) {
                    part.remove(&Key::Row(tag));
                }
            }
        }
    }

    /// Removes all rows, because another cluster may have written them (C6), or their store has gone back.
    pub(crate) fn forget_rows(&self) {
        for part in self.parts.iter().filter(|_| !broken!(CachedRowOutlivesAdoption)) {
            part.borrow_mut().retain(|key, _| !matches!(key, Key::Row(_)));
        }
    }

    /// The base or the row that is cached for an object.
    pub(crate) fn get(&self, key: Key, object: &Object) -> Option<Base<Bytes>> {
        match self.part(key).borrow().get(&key)? {
            Entry::Found(found) if found.0 == *object => Some(found.1.clone()),
            Entry::Found(_) | Entry::Wanted { .. } | Entry::Record(_) | Entry::Patches(_) => None,
        }
    }

    /// Notes that a fetch begins while the log is applied up to `applied`.
    pub(crate) fn want(&self, key: Key, applied: SeqNum) {
        let mut part = self.part(key).borrow_mut();
        if !matches!(part.peek(&key), Some(Entry::Wanted { .. })) {
            part.insert(key, Entry::Wanted { since: applied });
        }
    }

    /// Keeps what a fetch has found. It began at the position `began`.
    pub(crate) fn fill(&self, key: Key, began: SeqNum, object: &Object, base: Base<Bytes>) {
        let mut part = self.part(key).borrow_mut();
        let is_wanted = matches!(part.peek(&key), Some(Entry::Wanted { since }) if *since <= began);
        let fits = len_bytes(&base) <= self.value_bytes_max;
        let found = || Entry::Found(Box::new((object.clone(), base)));
        if broken!(OvertakenBaseCached) {
            part.insert(key, found());
        } else if is_wanted && fits {
            // An insertion would count as a second read.
            let is_soft = true;
            part.replace(key, found(), is_soft).ok(); // C3
        }
    }

    /// A record that was found by this tag.
    pub(crate) fn record(&self, tag: Tag, seq: SeqNum) -> Option<StreamRecord> {
        let key = Key::Record(tag, seq);
        let part = self.part(key).borrow();
        if let Entry::Record(record) = part.get(&key)? { Some(record.clone()) } else { None }
    }

    pub(crate) fn keep_record(&self, tag: Tag, record: StreamRecord) {
        let key = Key::Record(tag, record.seq);
        self.part(key).borrow_mut().insert(key, Entry::Record(record));
    }

    /// A stored patch of the object with this tag. No other put has its id.
    pub(crate) fn patch(&self, tag: Tag, id: ValueId) -> Option<Patch> {
        let part = self.part(Key::Patches(tag)).borrow();
        let Entry::Patches(all) = part.get(&Key::Patches(tag))? else { return None };
        all.iter().find(|(own, _)| *own == id).map(|(_, patch)| patch.clone())
    }

    pub(crate) fn keep_patch(&self, tag: Tag, id: ValueId, patch: Patch) {
        let (key, mut all) = (Key::Patches(tag), vec![(id, patch)]);
        let mut part = self.part(key).borrow_mut();
        if let Some(Entry::Patches(earlier)) = part.peek(&key) {
            all.extend(earlier.first().cloned());
        }
        part.insert(key, Entry::Patches(all));
    }

    /// The memory that all entries take, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.borrow().weight()).sum::<u64>() + self.stored.bytes()
    }

    fn part(&self, key: Key) -> &RefCell<unsync::Cache<Key, Entry, Weigher, FxBuildHasher>> {
        let (Key::Base(tag) | Key::Row(tag) | Key::Record(tag, _) | Key::Patches(tag)) = key;
        &self.parts[usize::from(tag.0.to_le_bytes()[0]) % PARTS]
    }
}

impl Weighter<Key, Entry> for Weigher {
    fn weight(&self, _key: &Key, entry: &Entry) -> u64 {
        let bytes = match entry {
            Entry::Wanted { .. } => 0,
            Entry::Found(found) => {
                let (Object { table, key }, base) = &**found;
                table.len() + key.len() + len_bytes(base)
            }
            Entry::Record(record) => record.payload.len(),
            Entry::Patches(all) => all.iter().map(|(_, patch)| patch.as_bytes().len()).sum(),
        };
        (OVERHEAD_BYTES + bytes) as u64
    }
}

fn len_bytes(base: &Base<Bytes>) -> usize {
    match base {
        Base::Value(Some(written)) => written.value.as_ref().map_or(0, Bytes::len),
        Base::Stored(_, stored) => stored.inline_bytes(),
        Base::Value(None) | Base::TooOld => 0,
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_protocol::ops::Written;

    use super::*;

    fn object(number: u64) -> (Key, Object) {
        let object = Object { table: "t".into(), key: number.to_le_bytes().into() };
        (Key::Base(object.tag()), object)
    }

    /// Reads an object whose value has `len` bytes. Returns whether the cache had it.
    fn read(cache: &Cache, number: u64, len: usize) -> bool {
        let (key, object) = object(number);
        let is_hit = cache.get(key, &object).is_some();
        if !is_hit {
            cache.want(key, SeqNum(1));
            let written = Written { seq: SeqNum(1), value: Some(vec![0; len].into()) };
            cache.fill(key, SeqNum(1), &object, Base::Value(Some(written)));
        }
        is_hit
    }

    #[test]
    fn values_that_are_read_often_outlast_many_that_are_read_once() {
        let cache = Cache::new(1 << 20);
        for round in 1..40 {
            let hits = (0..100).filter(|number| read(&cache, *number, 500)).count();
            assert!(hits == 100 || round == 1, "{hits} hits in round {round}");
            assert!((0..100).all(|number| read(&cache, number, 500)));

            (0..2000).for_each(|number| assert!(!read(&cache, round * 2000 + number, 500)));
            assert!(cache.bytes() <= 1 << 20);
        }
    }

    #[test]
    fn a_value_is_kept_unless_it_is_too_long() {
        let cache = Cache::new(1 << 20);
        for (number, len, is_kept) in [(0, 64 << 10, true), (1, 65 << 10, false)] {
            read(&cache, number, len);
            assert_eq!(read(&cache, number, len), is_kept);
        }
    }

    #[test]
    fn an_object_does_not_get_the_value_of_another_one_with_its_tag() {
        let cache = Cache::new(1 << 20);
        read(&cache, 0, 1);
        assert!(cache.get(object(0).0, &object(1).1).is_none());
    }
}

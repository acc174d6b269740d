//! Keeps recently read or written values in memory. The oldest ones are removed first.
//!
//! The cache may have millions of values, and belongs to the main thread. So no operation goes through all of
//! them, as a single hash table would when it grows.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::CACHED_LARGE_WRITES_BYTES;

/// Stored values by key, up to a number of bytes.
pub(crate) struct Cache {
    /// The values. The hash of a key chooses its table.
    tables: Vec<FxHashMap<Arc<[u8]>, CachedValue>>,
    /// The keys of all values, by the numbers of their insertions.
    insertions: BTreeMap<u64, Arc<[u8]>>,
    insertion_count: u64,
    bytes: usize,
    bytes_max: usize,
    /// The number and the length of each recent [`Self::insert_briefly`].
    brief: VecDeque<(u64, usize)>,
    brief_bytes: usize,
}

struct CachedValue {
    value: Arc<[u8]>,
    /// The number of the insertion of this value.
    insertion: u64,
}

/// The cache has one table for each this many bytes. So a table has a few thousand values at most.
const TABLE_BYTES: usize = 1 << 20;

/// The memory that a value takes besides its key and itself: the heads of two allocations, and its places in
/// a table and among the insertions.
const OVERHEAD_BYTES: usize = 176;

impl Cache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            tables: (0..=bytes_max / TABLE_BYTES).map(|_| FxHashMap::default()).collect(),
            insertions: BTreeMap::new(),
            insertion_count: 0,
            bytes: 0,
            bytes_max,
            brief: VecDeque::new(),
            brief_bytes: 0,
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<[u8]>> {
        self.tables[self.table_of(key)].get(key).map(|cached| &cached.value)
    }

    /// Replaces the value of a key. A value that takes more than a quarter of the cache is not kept.
    pub(crate) fn insert(&mut self, key: Arc<[u8]>, value: Arc<[u8]>) {
        self.remove(&key);
        self.insertion_count += 1;
        if value.len() > self.bytes_max / 4 {
            return;
        }

        let (insertion, table) = (self.insertion_count, self.table_of(&key));
        self.bytes += key.len() + value.len() + OVERHEAD_BYTES;
        self.insertions.insert(insertion, key.clone());
        self.tables[table].insert(key, CachedValue { value, insertion });

        while self.bytes > self.bytes_max
            && let Some((_, oldest)) = self.insertions.pop_first()
        {
            self.remove(&oldest);
        }
    }

    /// Like [`Self::insert`], for a large value that was written. Only the newest ones stay. So they do not
    /// push out what is read, and their memory is soon used again.
    pub(crate) fn insert_briefly(&mut self, key: Arc<[u8]>, value: Arc<[u8]>) {
        let len = value.len();
        self.insert(key, value);
        self.brief.push_back((self.insertion_count, len));
        self.brief_bytes += len;

        while self.brief_bytes > CACHED_LARGE_WRITES_BYTES
            && let Some((insertion, len)) = self.brief.pop_front()
        {
            self.brief_bytes -= len;
            if let Some(oldest) = self.insertions.remove(&insertion) {
                self.remove(&oldest);
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        let table = self.table_of(key);
        if let Some(removed) = self.tables[table].remove(key) {
            self.bytes -= key.len() + removed.value.len() + OVERHEAD_BYTES;
            self.insertions.remove(&removed.insertion);
        }
    }

    fn table_of(&self, key: &[u8]) -> usize {
        usize::try_from(xxh3_64(key) % self.tables.len() as u64).expect("an index is a usize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Arc<[u8]> {
        Arc::new(number.to_le_bytes())
    }

    #[test]
    fn the_newest_values_are_kept_up_to_the_limit() {
        let mut cache = Cache::new(1000);
        for number in 0..500 {
            cache.insert(key(number % 50), vec![1; number as usize % 100].into());
            assert!(cache.bytes <= 1000);
            assert_eq!(cache.insertions.len(), cache.tables[0].len());
        }
        assert_eq!(cache.get(&key(49)).map(|value| value.len()), Some(99));
    }

    #[test]
    fn large_writes_push_out_only_each_other() {
        let mut cache = Cache::new(4 * CACHED_LARGE_WRITES_BYTES);
        let large: Arc<[u8]> = vec![1; CACHED_LARGE_WRITES_BYTES / 2].into();
        cache.insert_briefly(key(0), large.clone());
        cache.insert(key(0), Arc::from([1]));
        (1..20).for_each(|number| cache.insert_briefly(key(number), large.clone()));
        assert!((0..20).filter(|number| cache.get(&key(*number)).is_some()).eq([0, 18, 19]));
    }

    #[test]
    fn many_empty_values_count_with_their_memory_and_spread_over_the_tables() {
        let mut cache = Cache::new(4 * TABLE_BYTES);
        (0..30_000).for_each(|number| cache.insert(key(number), Arc::from([])));
        assert!(cache.get(&key(0)).is_none() && cache.get(&key(10_000)).is_some());
        assert!(cache.tables.iter().all(|table| table.len() < TABLE_BYTES / OVERHEAD_BYTES));
    }

    #[test]
    fn a_value_that_is_too_long_to_cache_still_removes_the_old_value_of_its_key() {
        let mut cache = Cache::new(1000);
        cache.insert(key(1), Arc::from([1]));
        cache.insert(key(1), vec![1; 500].into());
        assert!(cache.get(&key(1)).is_none());
    }

    #[test]
    fn values_that_are_replaced_again_and_again_stay_while_there_is_room() {
        let mut cache = Cache::new(2000);
        for round in 0..100_u8 {
            for number in 0..10 {
                cache.insert(key(number), Arc::from([round]));
            }
            let is_kept = |number| cache.get(&key(number)).is_some_and(|value| **value == [round]);
            assert!((0..10).all(is_kept), "round {round}");
        }
    }
}

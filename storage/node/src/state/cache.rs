//! Keeps recently read or written values in memory. The oldest ones are removed first.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;

/// Stored values by key, up to a number of bytes.
pub(crate) struct Cache {
    values: FxHashMap<Arc<[u8]>, CachedValue>,
    /// All insertions, the oldest first. An insertion is outdated once its value is removed or replaced.
    /// Outdated ones are cleared away lazily.
    insertions: VecDeque<Insertion>,
    insertion_count: u64,
    bytes: usize,
    bytes_max: usize,
}

struct CachedValue {
    value: Arc<[u8]>,
    /// The number of the insertion of this value.
    insertion: u64,
}

struct Insertion {
    number: u64,
    key: Arc<[u8]>,
}

/// The list of insertions may have this many outdated ones, and one more for each value in the cache.
const OUTDATED_MAX: usize = 16;

impl Cache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            values: FxHashMap::default(),
            insertions: VecDeque::new(),
            insertion_count: 0,
            bytes: 0,
            bytes_max,
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<[u8]>> {
        self.values.get(key).map(|cached| &cached.value)
    }

    /// Replaces the value of a key. A value that takes more than a quarter of the cache is not kept.
    pub(crate) fn insert(&mut self, key: Arc<[u8]>, value: Arc<[u8]>) {
        self.remove(&key);
        if value.len() > self.bytes_max / 4 {
            return;
        }

        self.insertion_count += 1;
        let insertion = self.insertion_count;
        self.bytes += key.len() + value.len();
        self.insertions.push_back(Insertion { number: insertion, key: key.clone() });
        self.values.insert(key, CachedValue { value, insertion });

        while self.bytes > self.bytes_max {
            let Some(oldest) = self.insertions.pop_front() else { return };
            if is_current(&self.values, &oldest) {
                self.remove(&oldest.key);
            }
        }
        if self.insertions.len() > 2 * self.values.len() + OUTDATED_MAX {
            self.insertions.retain(|insertion| is_current(&self.values, insertion));
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(removed) = self.values.remove(key) {
            self.bytes -= key.len() + removed.value.len();
        }
    }
}

/// Whether the cache still has the value of this insertion.
fn is_current(values: &FxHashMap<Arc<[u8]>, CachedValue>, insertion: &Insertion) -> bool {
    values.get(&insertion.key).is_some_and(|cached| cached.insertion == insertion.number)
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
            assert!(cache.insertions.len() <= 2 * cache.values.len() + OUTDATED_MAX);
        }
        assert_eq!(cache.get(&key(49)).map(|value| value.len()), Some(99));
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
        let mut cache = Cache::new(1000);
        for round in 0..100_u8 {
            for number in 0..10 {
                cache.insert(key(number), Arc::from([round]));
            }
            let is_kept = |number| cache.get(&key(number)).is_some_and(|value| **value == [round]);
            assert!((0..10).all(is_kept), "round {round}");
        }
    }
}

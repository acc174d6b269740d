//! Counts by a key, for the few keys that are in use at one time.

use std::borrow::Borrow;

use litemap::{Entry, LiteMap};

/// A count for each key. A key whose count is zero takes no memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counts<K>(LiteMap<K, usize>);

impl<K: Ord> Counts<K> {
    /// No counts.
    #[must_use]
    pub const fn new() -> Self {
        Self(LiteMap::new_vec())
    }

    /// The count of a key.
    #[must_use]
    pub fn of<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        self.0.get(key).copied().unwrap_or(0)
    }

    /// The least key that has a count.
    #[must_use]
    pub fn first(&self) -> Option<&K> {
        self.0.first().map(|(key, _)| key)
    }

    /// Raises the count of a key.
    pub fn add(&mut self, key: K, count: usize) {
        match self.0.entry(key) {
            Entry::Occupied(known) => *known.into_mut() += count,
            Entry::Vacant(new) if count > 0 => _ = new.insert(count),
            Entry::Vacant(_) => {}
        }
    }

    /// Lowers the count of a key by what was added before.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q, count: usize)
    where
        K: Borrow<Q>,
    {
        match self.0.get_mut(key) {
            Some(known) if *known > count => *known -= count,
            Some(_) => _ = self.0.remove(key),
            None => {}
        }
    }
}

impl<K: Ord> Default for Counts<K> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_gone_once_its_count_is_zero() {
        let mut counts = Counts::new();
        for (key, count) in [('a', 0), ('c', 1), ('b', 2), ('b', 1)] {
            counts.add(key, count);
        }
        counts.remove(&'b', 2);
        assert_eq!((counts.first(), counts.of(&'b')), (Some(&'b'), 1));
        counts.remove(&'b', 1);
        assert_eq!((counts.first(), counts.of(&'b')), (Some(&'c'), 0));
    }
}

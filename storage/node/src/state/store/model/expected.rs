//! What a store has to have: now, and after a crash.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use halfmoon_fold::{Key, StoreContents};

use crate::{Pair, Put};

#[derive(Default)]
pub(crate) struct Expected {
    current: BTreeMap<Key, Arc<[u8]>>,
    persisted: BTreeMap<Key, Arc<[u8]>>,
    /// The changes since then. A crash may lose any of them.
    unpersisted: Vec<(Key, Option<Arc<[u8]>>)>,
}

impl Expected {
    pub(crate) fn pairs(&self) -> Vec<Pair> {
        self.current.clone().into_iter().collect()
    }

    /// Returns whether the write takes effect. A stored value keeps what it has got first.
    pub(crate) fn put(&mut self, put: &Put) -> bool {
        let is_newer =
            |old: &Arc<[u8]>| !crate::state::entry::is_immutable(&put.key) && put.beats(old);
        let takes_effect = self.current.get(&put.key).is_none_or(is_newer);
        if takes_effect {
            self.change(put.key.clone(), Some(put.value.clone()));
        }
        takes_effect
    }

    pub(crate) fn change(&mut self, key: Key, value: Option<Arc<[u8]>>) {
        match &value {
            Some(value) => self.current.insert(key.clone(), value.clone()),
            None => self.current.remove(&key),
        };
        self.unpersisted.push((key, value));
    }

    pub(crate) fn persist(&mut self) {
        self.persisted = self.current.clone();
        self.unpersisted.clear();
    }

    /// Checks what a store has after a crash. Each key has its persisted value, or a later one.
    pub(crate) fn crash(&mut self, found: Vec<Pair>) {
        self.current = found.into_iter().collect();
        for key in self.current.keys().chain(self.persisted.keys()) {
            let value = self.current.get(key);
            let is_later = || self.unpersisted.contains(&(key.clone(), value.cloned()));
            assert!(
                value == self.persisted.get(key) || is_later(),
                "a persisted write is lost: {key:?}"
            );
        }
    }
}

impl StoreContents for Expected {
    type Value = Arc<[u8]>;
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Infallible> {
        Ok(self.current.get(key).cloned())
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Infallible> {
        let keys = self.current.keys().filter(|key| (from..upto).contains(&&key[..]));
        Ok(keys.take(max).cloned().collect())
    }
}

//! The simulated metadata store: one map, and calls that fail or whose outcome is unknown.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use halfmoon_meta::{CasError, Entry, Expected, MetaError, MetaStore, Revision};

use crate::random::{Concern, Random};

/// A metadata store. Clones are handles to the same one.
#[derive(Clone)]
pub struct SimMeta(Arc<Mutex<Inner>>);

/// The contents of a store at one moment.
#[derive(Default)]
pub(crate) struct MetaSnapshot(BTreeMap<String, Entry>);

struct Inner {
    entries: BTreeMap<String, Entry>,
    revision: u64,
    random: Random,
    /// How many calls in a million fail, or have an unknown outcome.
    trouble: u64,
    /// Whether it takes no writes.
    is_full: bool,
    /// The number of calls that have failed, or had an unknown outcome.
    failed: u64,
}

impl SimMeta {
    /// An empty store.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let random = Random::new(seed, Concern::Meta, 0);
        let (entries, revision, trouble, is_full, failed) = Default::default();
        Self(Arc::new(Mutex::new(Inner { entries, revision, random, trouble, is_full, failed })))
    }

    /// Sets how many calls in a million fail, or have an unknown outcome, from now on.
    pub fn set_trouble(&self, per_million: u64) {
        self.inner().trouble = per_million;
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.inner().is_full = is_full;
    }

    /// The number of calls that failed, or whose outcome was unknown.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.inner().failed
    }

    pub(crate) fn snapshot(&self) -> MetaSnapshot {
        MetaSnapshot(self.inner().entries.clone())
    }

    /// Lets the store go back to an earlier moment.
    pub(crate) fn restore(&self, snapshot: MetaSnapshot) {
        self.inner().entries = snapshot.0;
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Draws whether a call fails, or has an unknown outcome.
    fn has_trouble(&mut self) -> bool {
        let has_trouble = self.random.chance(self.trouble);
        self.failed += u64::from(has_trouble);
        has_trouble
    }

    /// Writes an entry, or deletes it if `value` is `None`. A call that has trouble either fails, or reports
    /// an unknown outcome. After an unknown outcome, the entry may or may not be changed.
    fn change(
        &mut self,
        key: &str,
        expected: Expected,
        value: Option<&[u8]>,
    ) -> Result<Revision, CasError> {
        // A full etcd does not say that it has changed nothing.
        if self.is_full {
            return Err(CasError::Unknown { source: busy() });
        }
        let has_trouble = self.has_trouble();
        if has_trouble && self.random.chance(500_000) {
            return Err(CasError::Failed(busy()));
        }

        let current = self.entries.get(key);
        if !expected.matches(current.map(|entry| entry.revision)) {
            return Err(CasError::Conflict { current: current.cloned() });
        }

        // The outcome is unknown, and nothing is changed.
        if has_trouble && self.random.chance(500_000) {
            return Err(CasError::Unknown { source: busy() });
        }

        self.revision += 1;
        let revision = Revision(self.revision);
        match value {
            Some(value) => {
                let entry = Entry { value: value.to_vec(), revision };
                self.entries.insert(key.to_owned(), entry);
            }
            None => drop(self.entries.remove(key)),
        }

        if has_trouble { Err(CasError::Unknown { source: busy() }) } else { Ok(revision) }
    }
}

/// The error of all calls that fail.
fn busy() -> MetaError {
    MetaError::Busy { path: PathBuf::from("simulated"), waited_ms: 1 }
}

impl MetaStore for SimMeta {
    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        let mut inner = self.inner();
        if inner.has_trouble() { Err(busy()) } else { Ok(inner.entries.get(key).cloned()) }
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let mut inner = self.inner();
        if inner.has_trouble() {
            return Err(busy());
        }

        let from_prefix = inner.entries.range(prefix.to_owned()..);
        let with_prefix = from_prefix.take_while(|(key, _)| key.starts_with(prefix));
        Ok(with_prefix.map(|(key, entry)| (key.clone(), entry.clone())).collect())
    }

    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError> {
        self.inner().change(key, expected, Some(value))
    }

    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
        self.inner().change(key, Expected::At(expected), None).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_meta::cluster;
    use halfmoon_wire::NodeId;

    use super::*;

    #[test]
    fn no_two_calls_get_the_same_epoch_while_the_store_fails() {
        let store = SimMeta::new(3);
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        cluster::create(&store, 1, cluster::Durability::Flush, &members).unwrap();
        store.set_trouble(400_000);
        let mut last = 0;
        for _ in 0..200 {
            if let Ok(info) = cluster::next_epoch(&store, NodeId(9)) {
                assert!(info.epoch().0 > last);
                last = info.epoch().0;
            }
        }

        assert!(last > 50, "only {last} epochs were taken");
        assert!(store.failed() > 50, "only {} calls have failed", store.failed());
    }
}

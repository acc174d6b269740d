//! Puts an engine's address into the metadata store, and removes it again. Threads of their own do that. The
//! store may take seconds, and a main thread that waited for it would miss its lease.

use std::mem;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use halfmoon_meta::{ClusterError, MetaStore, NodeEntry, nodes, versions};
use halfmoon_reactor::pinning::unpinned;
use halfmoon_wire::Versions;

use super::error::{RunError, system};

/// The entry of one incarnation in the metadata store.
pub(super) struct Publication {
    meta: Arc<dyn MetaStore>,
    pub(super) entry: NodeEntry,
    versions: Versions,
    stage: Stage,
}

enum Stage {
    Unpublished,
    Publishing(JoinHandle<Result<(), ClusterError>>),
    Published,
    Withdrawing(JoinHandle<()>),
}

impl Publication {
    pub(super) fn new(meta: Arc<dyn MetaStore>, entry: NodeEntry, versions: Versions) -> Self {
        Self { meta, entry, versions, stage: Stage::Unpublished }
    }

    /// Whether the entry is in the metadata store.
    pub(super) const fn is_published(&self) -> bool {
        matches!(self.stage, Stage::Published)
    }

    /// Begins to publish the entry, or checks whether that is done. Never blocks.
    pub(super) fn publish(&mut self) -> Result<(), RunError> {
        self.stage = match mem::replace(&mut self.stage, Stage::Unpublished) {
            Stage::Unpublished => {
                let (meta, entry, speaks) =
                    (Arc::clone(&self.meta), self.entry.clone(), self.versions);
                let publish = move || {
                    versions::publish(&*meta, &entry, speaks)?;
                    nodes::publish(&*meta, &entry)
                };
                let thread = thread::Builder::new().name("publication".to_owned());
                let thread = unpinned(|| thread.spawn(publish));
                Stage::Publishing(thread.map_err(system("start a thread"))?)
            }
            Stage::Publishing(thread) if thread.is_finished() => {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                Stage::Published
            }
            stage @ (Stage::Publishing(_) | Stage::Published | Stage::Withdrawing(_)) => stage,
        };
        Ok(())
    }

    /// Begins to remove the entry, so that no client is sent here. Never blocks.
    pub(super) fn withdraw(&mut self) {
        let publishing = match mem::replace(&mut self.stage, Stage::Unpublished) {
            Stage::Publishing(thread) => Some(thread),
            Stage::Published => None,
            stage @ (Stage::Unpublished | Stage::Withdrawing(_)) => {
                self.stage = stage;
                return;
            }
        };

        let (meta, entry) = (Arc::clone(&self.meta), self.entry.clone());
        let warn = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "the engine's address stays in the metadata store");
        };
        let withdraw = move || {
            // Even a publication that has failed may have taken effect.
            drop(publishing.map(JoinHandle::join));
            if let Err(error) = nodes::withdraw(&*meta, &entry) {
                warn(&error);
            }
        };
        match unpinned(|| thread::Builder::new().name("withdrawal".to_owned()).spawn(withdraw)) {
            Ok(thread) => self.stage = Stage::Withdrawing(thread),
            Err(error) => warn(&error),
        }
    }

    /// Removes the entry, and waits until that is done.
    pub(super) fn end(mut self) {
        self.withdraw();
        if let Stage::Withdrawing(thread) = self.stage
            && thread.join().is_err()
        {
            tracing::error!("the thread that withdraws this engine's address has panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;

    use halfmoon_meta::{CasError, Entry, Expected, FileStore, MetaError, Revision};
    use halfmoon_wire::{Incarnation, NodeId, Role};

    use super::*;

    const NODE: NodeId = NodeId(21);

    /// A store whose writes wait while the test holds the gate.
    struct GatedStore {
        store: FileStore,
        gate: RwLock<()>,
    }

    impl MetaStore for GatedStore {
        fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
            self.store.get(key)
        }

        fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
            self.store.list(prefix)
        }

        fn compare_and_set(
            &self,
            key: &str,
            expected: Expected,
            value: &[u8],
        ) -> Result<Revision, CasError> {
            let _open = self.gate.read();
            self.store.compare_and_set(key, expected, value)
        }

        fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
            self.store.delete(key, expected)
        }
    }

    #[test]
    fn the_main_thread_does_not_wait_for_a_slow_store_and_leaves_no_entry_behind() {
        for stops_early in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let store = FileStore::open(directory.path()).unwrap();
            let meta = Arc::new(GatedStore { store, gate: RwLock::default() });
            let find = || nodes::find(&*meta, Role::Engine, NODE).unwrap();
            let address = "127.0.0.1:1".parse().unwrap();
            let entry = NodeEntry::new(Role::Engine, NODE, Incarnation(1), address);
            let mut publication = Publication::new(meta.clone(), entry.clone(), Versions::OURS);

            let closed = meta.gate.write().unwrap();
            (0..2).for_each(|_| publication.publish().unwrap());
            assert!(!publication.is_published());
            if stops_early {
                publication.withdraw();
            }
            drop(closed);

            if !stops_early {
                while !publication.is_published() {
                    publication.publish().unwrap();
                    thread::yield_now();
                }
                assert_eq!(find(), Some(entry));
            }

            publication.end();
            assert_eq!(find(), None);
        }
    }
}

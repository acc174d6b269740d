//! Keeps the entry of a sequencer in the store, and notices a *twin*: a second process with its number.
//!
//! Each process puts its entry in the place of any other. A process that has ended does not answer that. So
//! if the entry that a process has displaced is written anew, a twin runs, and this process is the one that
//! ends.

use std::net::SocketAddr;

use halfmoon_wire::{Versions, broken};

use crate::typed::{self, Change};
use crate::{ClusterError, MetaStore, NodeEntry, Revision, nodes, versions};

/// What one process remembers of others with its number.
#[derive(Clone, Debug, Default)]
pub struct Publisher {
    /// The address in the entry that was last displaced, and its revision. A store that has gone back has
    /// that entry again, but with no later revision.
    displaced: Option<(SocketAddr, Revision)>,
}

impl Publisher {
    /// Publishes the entry and the versions of this process, unless the store has the entry. A running
    /// process calls this every second or so.
    ///
    /// # Errors
    /// [`ClusterError::Twin`] if the process has to end, and errors of the store.
    pub fn publish(
        &mut self,
        store: &dyn MetaStore,
        entry: &NodeEntry,
        speaks: Versions,
    ) -> Result<(), ClusterError> {
        let key = nodes::entry_key(entry.role(), entry.node());
        let stored = store.get(&key)?;
        let found: Option<NodeEntry> =
            stored.as_ref().map(|it| typed::decode(&key, it)).transpose()?;
        if found.as_ref() == Some(entry) {
            return Ok(());
        }

        let other = found.as_ref().map(|it| it.address).filter(|it| *it != entry.address);
        let other = other.zip(stored.map(|it| it.revision));
        if let Some(((address, revision), before)) = other.zip(self.displaced)
            && address == before.0
            && revision > before.1
            && !broken!(SequencerTwinStays)
        {
            return Err(ClusterError::Twin { node: entry.node().0, address });
        }

        versions::publish(store, entry, speaks)?;
        typed::change(store, &key, |current: Option<NodeEntry>| match current {
            Some(current) if current == *entry => Ok(Change::Keep(())),
            current if current == found => Ok(Change::Write(entry.clone(), ())),
            // The next call looks at the newer entry.
            _ => Err(ClusterError::Contended { key: key.clone(), attempts: 1 }),
        })?;
        // Until this write, a late one of a process that has ended could still take effect.
        self.displaced = other.or(self.displaced);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_wire::{Incarnation, NodeId, Role};

    use super::*;
    use crate::FileStore;

    #[test]
    fn the_later_of_two_twins_ends_and_a_process_that_has_ended_is_no_twin() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let mut publishers = [(); 3].map(|()| Publisher::default());
        let mut publish = |port: u16| {
            let entry = NodeEntry::new(Role::Sequencer, NodeId(11), Incarnation(1), address(port));
            publishers[usize::from(port)].publish(&store, &entry, Versions::OURS)
        };

        for port in [0, 1, 1, 2, 1] {
            publish(port).unwrap();
        }
        for _ in 0..2 {
            let twin = publish(2).unwrap_err();
            assert_matches!(twin, ClusterError::Twin { address: at, .. } if at == address(1));
            publish(1).unwrap();
        }
        let found = nodes::find(&store, Role::Sequencer, NodeId(11)).unwrap();
        assert_eq!(found.unwrap().address, address(1));
    }
}

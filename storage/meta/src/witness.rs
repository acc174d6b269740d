//! What a running node remembers of the metadata store. Hosts that come back from snapshots take their
//! members of etcd with them, so the store may go back together with the disks that it should expose.
//!
//! Sequencers and storage nodes are *witnesses*: they read all [disk marks](crate::marks) and all counters of
//! incarnations every few seconds, and write back what the store has lost. The record of the cluster has
//! [copies of its own](crate::recover::watch).

use std::collections::BTreeMap;

use halfmoon_wire::{Incarnation, NodeId, broken};

use crate::marks::{self, Mark};
use crate::{ClusterError, MetaStore, nodes};

/// The latest marks and incarnations that one process has seen. It has no more entries than the store has
/// had.
#[derive(Clone, Debug)]
pub struct Witness {
    cluster: u128,
    marks: BTreeMap<NodeId, Mark>,
    incarnations: BTreeMap<NodeId, Incarnation>,
}

impl Witness {
    /// A witness that has seen nothing of this cluster yet.
    #[must_use]
    pub const fn new(cluster: u128) -> Self {
        Self { cluster, marks: BTreeMap::new(), incarnations: BTreeMap::new() }
    }

    /// Reads the store, and brings it up to date where it has gone back.
    ///
    /// # Errors
    /// Errors of the store. The witness forgets nothing.
    pub fn look(&mut self, store: &dyn MetaStore) -> Result<(), ClusterError> {
        let mut found = marks::list_all(store, self.cluster)?;
        for (node, known) in self.marks.iter().filter(|_| !broken!(LaterMarkForgotten)) {
            if known.overrules(found.get(node)) {
                found.insert(*node, marks::restore(store, self.cluster, *node, known)?);
            }
        }
        self.marks = found;

        let found = BTreeMap::from_iter(nodes::incarnations(store)?);
        for (node, known) in &self.incarnations {
            if found.get(node) < Some(known) && !broken!(LaterIncarnationForgotten) {
                nodes::raise_incarnation(store, *node, *known)?;
            }
        }
        for (node, incarnation) in found {
            let known = self.incarnations.entry(node).or_insert(incarnation);
            *known = incarnation.max(*known);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileStore;

    #[test]
    fn no_incarnation_that_a_witness_has_seen_is_given_out_again() {
        let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [newer, older, empty] =
            directories.each_ref().map(|it| FileStore::open(it.path()).unwrap());
        let next = |store| nodes::next_incarnation(store, NodeId(21)).unwrap().0;
        assert_eq!([next(&newer), next(&newer), next(&older)], [1, 2, 1]);

        let mut witness = Witness::new(7);
        witness.look(&newer).unwrap();
        for store in [&older, &empty] {
            witness.look(store).unwrap();
            assert_eq!(next(store), 3);
        }
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = no_incarnation_that_a_witness_has_seen_is_given_out_again;
        broken::assert_found(&[("LaterIncarnationForgotten", test)]);
    }
}

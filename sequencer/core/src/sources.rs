//! From whom each engine gets the stream of records.
//!
//! Each engine needs every record, but the sequencer's network carries only so many copies. So the engines
//! form a tree below the sequencer. A *forwarder* is an engine that takes connections of other engines, and
//! passes the stream on. Forwarders get the upper places of the tree.
//!
//! The tree only saves work. Each engine checks the epoch and the position of every record, wherever that
//! comes from. It follows the sequencer whenever its forwarder fails.

use std::num::NonZeroUsize;

use halfmoon_wire::NodeId;

/// How many engines follow the sequencer, and each forwarder. Six copies of a record cost the sequencer about
/// as much as ordering it, and it also serves storage nodes and standbys. A hundred engines form four levels.
pub const FAN_OUT: NonZeroUsize = NonZeroUsize::new(4).unwrap();

/// An engine that passes the stream on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Forwarder {
    /// The engine's number.
    pub node: NodeId,
    /// Where the engine takes connections.
    pub address: String,
}

/// The tree of engines. The caller names each engine by a key `K`, such as its lane.
#[derive(Debug)]
pub struct Sources<K> {
    fan_out: NonZeroUsize,
    /// The tree, level by level. All forwarders come before the other engines.
    engines: Vec<Engine<K>>,
    /// The engines before this index know their source.
    told: usize,
}

#[derive(Debug)]
struct Engine<K> {
    key: K,
    /// `None`: the engine does not forward.
    own: Option<Forwarder>,
    /// Whom the engine was told to follow. `None`: the sequencer.
    source: Option<Forwarder>,
}

impl<K: Copy + PartialEq> Sources<K> {
    /// An empty tree, in which each node is followed by at most `fan_out` engines. The sequencer also serves
    /// all engines for which no forwarder is left.
    #[must_use]
    pub const fn new(fan_out: NonZeroUsize) -> Self {
        Self { fan_out, engines: Vec::new(), told: 0 }
    }

    /// Adds an engine that follows the sequencer. An engine that is in the tree already keeps its place.
    pub fn add(&mut self, key: K, own: Option<Forwarder>) {
        self.told = 0;
        if let Some(known) = self.engines.iter_mut().find(|engine| engine.key == key) {
            known.source = None;
            return;
        }

        let place = if own.is_some() { self.forwarders() } else { self.engines.len() };
        self.engines.push(Engine { key, own, source: None });
        let last = self.engines.len() - 1;
        self.engines.swap(place, last);
    }

    /// Removes an engine. The last one of its kind takes its place, so that few others get a new source.
    pub fn remove(&mut self, key: K) {
        let Some(mut place) = self.engines.iter().position(|engine| engine.key == key) else {
            return;
        };
        if self.engines[place].own.is_some() {
            let last_forwarder = self.forwarders() - 1;
            self.engines.swap(place, last_forwarder);
            place = last_forwarder;
        }

        self.engines.swap_remove(place);
        self.told = 0;
    }

    /// Returns the next engine that has to be told its new source. The source `None` is the sequencer.
    pub fn next_change(&mut self) -> Option<(K, Option<Forwarder>)> {
        while self.told < self.engines.len() {
            let place = self.told;
            self.told += 1;

            let above = (place / self.fan_out).checked_sub(1);
            let source = above.and_then(|above| self.engines[above].own.clone());
            let engine = &mut self.engines[place];
            if engine.source != source {
                engine.source.clone_from(&source);
                return Some((engine.key, source));
            }
        }
        None
    }

    /// The number of forwarders.
    fn forwarders(&self) -> usize {
        self.engines.partition_point(|engine| engine.own.is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A tree, and whom each engine follows as far as it was told.
    struct Cluster {
        sources: Sources<u32>,
        follows: BTreeMap<u32, Option<u32>>,
    }

    impl Cluster {
        fn new(fan_out: usize) -> Self {
            Self { sources: Sources::new(fan_out.try_into().unwrap()), follows: BTreeMap::new() }
        }

        fn add(&mut self, engine: u32, forwards: bool) {
            let own = Forwarder { node: NodeId(engine), address: engine.to_string() };
            self.sources.add(engine, forwards.then_some(own));
            self.follows.insert(engine, None);
        }

        fn remove(&mut self, engine: u32) {
            self.sources.remove(engine);
            self.follows.remove(&engine);
        }

        /// Tells all engines their sources. Returns how many were told something.
        fn tell(&mut self) -> usize {
            let changes: Vec<_> = std::iter::from_fn(|| self.sources.next_change()).collect();
            for (engine, source) in &changes {
                self.follows.insert(*engine, source.as_ref().map(|source| source.node.0));
            }
            changes.len()
        }

        fn followers_of(&self, source: Option<u32>) -> usize {
            self.follows.values().filter(|followed| **followed == source).count()
        }

        /// The number of forwarders between the sequencer and an engine. A cycle counts as all engines.
        fn depth_of(&self, engine: u32) -> usize {
            let above = std::iter::successors(self.follows[&engine], |up| self.follows[up]);
            above.take(self.follows.len()).count()
        }
    }

    #[test]
    fn the_engines_of_a_small_cluster_are_told_nothing() {
        let mut cluster = Cluster::new(FAN_OUT.get());
        (0..4).for_each(|engine| cluster.add(engine, true));
        assert_eq!(cluster.tell(), 0);
    }

    #[test]
    fn the_loss_of_one_engine_in_a_hundred_moves_only_its_followers_and_the_last_engine() {
        let mut cluster = Cluster::new(FAN_OUT.get());
        (0..100).for_each(|engine| cluster.add(engine, true));
        assert_eq!((cluster.tell(), cluster.followers_of(None)), (96, 4));
        assert_eq!((0..100).map(|engine| cluster.depth_of(engine)).max(), Some(3));

        cluster.remove(3);
        assert_eq!((cluster.tell(), cluster.followers_of(None)), (5, 4));
    }

    proptest! {
        #[test]
        fn each_engine_hangs_below_the_sequencer_and_no_forwarder_has_too_many_followers(
            fan_out in 1usize..4,
            events in prop::collection::vec((0u32..16, any::<bool>()), 0..60),
        ) {
            let forwards = |engine: u32| engine.is_multiple_of(3);
            let mut cluster = Cluster::new(fan_out);
            for (engine, joins) in events {
                if joins { cluster.add(engine, forwards(engine)) } else { cluster.remove(engine) }
                cluster.tell();

                let engines = cluster.follows.len();
                let mut room = 0;
                for engine in cluster.follows.keys().copied() {
                    let most = if forwards(engine) { fan_out } else { 0 };
                    prop_assert!(cluster.followers_of(Some(engine)) <= most);
                    prop_assert!(cluster.depth_of(engine) < engines);
                    room += most;
                }
                prop_assert!(cluster.followers_of(None) <= fan_out.max(engines.saturating_sub(room)));
            }
        }
    }
}

//! The unfinished roots of the cluster, and the engine that owns each of them. Every engine builds this list
//! from two kinds of records: those with the tag *intent*, and those that evict engines.
//!
//! - E1. A root belongs to the engine incarnation that has appended the root's last Init. If that incarnation
//!   is evicted, the root belongs to its heir, and so on. If there are several heirs, the id of the root says
//!   which of them gets it.
//! - E2. An Evict hands over exactly the roots whose last Init lies before it. Nothing of the evicted
//!   incarnation is ordered after it.
//! - E3. A root with an Init is unfinished until its Finish is applied. While it is suspended, it is not
//!   listed here.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::{Evict, Incarnation, InstanceId, NodeId, SeqNum};

/// An incarnation of an engine, as the owner of roots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Owner {
    /// The engine.
    pub engine: NodeId,
    /// The number of the incarnation.
    pub incarnation: Incarnation,
}

/// A root with an Init and without a Finish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unfinished {
    /// The engine that has to end the root.
    pub owner: Owner,
    /// A lower bound of the root's initial cursor. The safe point does not pass it.
    pub horizon: SeqNum,
    /// A lower bound of the position at which the root began. A checkpoint does not change this.
    pub began: SeqNum,
    /// The position of the root's Init.
    pub init: SeqNum,
    /// Whether the owner may not know all that its run has done, apart from what rivals have done.
    pub has_unseen_attempts: bool,
}

impl Unfinished {
    /// A root that `owner` has given a new run, by the record at `init`.
    #[must_use]
    pub const fn new(owner: Owner, horizon: SeqNum, began: SeqNum, init: SeqNum) -> Self {
        Self { owner, horizon, began, init, has_unseen_attempts: false }
    }
}

/// The unfinished roots of the cluster.
#[derive(Debug, Default)]
pub struct Intents {
    roots: BTreeMap<InstanceId, Unfinished>,
    /// The horizons of all roots, by owner. In every turn of its event loop, an engine looks up the lowest
    /// horizon of its own roots here.
    horizons: BTreeSet<(Owner, SeqNum, InstanceId)>,
}

impl Intents {
    /// The ids of all unfinished roots.
    pub fn roots(&self) -> impl Iterator<Item = InstanceId> {
        self.roots.keys().copied()
    }

    /// Notes the first Init of `root`, which is in the record at `init`. `owner` has appended the record, and
    /// `horizon` is the record's horizon.
    pub fn note_init(&mut self, root: InstanceId, owner: Owner, horizon: SeqNum, init: SeqNum) {
        self.note_checkpoint(root, Unfinished::new(owner, horizon, horizon, init));
    }

    /// Notes a checkpoint of `root`, which changes its owner, its horizon, and the position of its Init.
    pub fn note_checkpoint(&mut self, root: InstanceId, now: Unfinished) {
        self.note_finish(root);
        self.roots.insert(root, now);
        self.horizons.insert((now.owner, now.horizon, root));
        assert_rule!(self.horizons.len() == self.roots.len(), "E1: each root has one owner");
    }

    /// Notes that the Finish or a Suspend of `root` is applied. Returns whether the root was unfinished.
    pub fn note_finish(&mut self, root: InstanceId) -> bool {
        let ended = self.roots.remove(&root);
        ended.is_some_and(|ended| self.horizons.remove(&(ended.owner, ended.horizon, root)))
    }

    /// Gives the roots of an evicted incarnation, and of all earlier incarnations of that engine, to the
    /// heirs. Returns the roots that have another owner now.
    pub fn note_evict(&mut self, evict: &Evict) -> Vec<InstanceId> {
        let mut moved = Vec::new();
        for (id, root) in &mut self.roots {
            let is_evicted =
                root.owner.engine == evict.engine && root.owner.incarnation <= evict.incarnation;
            if !is_evicted {
                continue;
            }

            if let Some((engine, incarnation)) = evict.heir_of(*id)
                && root.owner != (Owner { engine, incarnation })
            {
                self.horizons.remove(&(root.owner, root.horizon, *id));
                root.owner = Owner { engine, incarnation };
                root.has_unseen_attempts = true;
                self.horizons.insert((root.owner, root.horizon, *id));
                moved.push(*id);
            }
        }

        assert_rule!(self.horizons.len() == self.roots.len(), "E1: each root has one owner");
        moved
    }

    /// Notes that the owner of a root has forgotten what its attempts have done.
    pub fn note_forgotten(&mut self, root: InstanceId) {
        if let Some(root) = self.roots.get_mut(&root) {
            root.has_unseen_attempts = true;
        }
    }

    /// Looks up an unfinished root.
    #[must_use]
    pub fn find(&self, root: InstanceId) -> Option<&Unfinished> {
        self.roots.get(&root)
    }

    /// The unfinished roots of `owner`.
    pub fn of(&self, owner: Owner) -> impl Iterator<Item = (InstanceId, Unfinished)> {
        let own = self.roots.iter().filter(move |(_, root)| root.owner == owner);
        own.map(|(id, root)| (*id, *root))
    }

    /// The unfinished root with the least horizon. This root keeps the log from being trimmed further.
    #[must_use]
    pub fn oldest(&self) -> Option<(InstanceId, Unfinished)> {
        let oldest = self.roots.iter().min_by_key(|(_, root)| root.horizon);
        oldest.map(|(id, root)| (*id, *root))
    }

    /// The unfinished root that began first.
    #[must_use]
    pub fn first_begun(&self) -> Option<(InstanceId, Unfinished)> {
        let first = self.roots.iter().min_by_key(|(_, root)| root.began);
        first.map(|(id, root)| (*id, *root))
    }

    /// The owner of each unfinished root.
    pub fn owners(&self) -> impl Iterator<Item = Owner> {
        self.roots.values().map(|root| root.owner)
    }

    /// The least horizon of the unfinished roots of `owner`.
    #[must_use]
    pub fn least_horizon(&self, owner: Owner) -> Option<SeqNum> {
        let least = self.horizons.range((owner, SeqNum::ZERO, InstanceId(0))..).next();
        least.filter(|(of, ..)| *of == owner).map(|(_, horizon, _)| *horizon)
    }

    /// The number of unfinished roots in the whole cluster.
    #[must_use]
    pub fn len(&self) -> usize {
        self.roots.len()
    }

    /// Whether every root has ended.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(engine: u32, incarnation: u64) -> Owner {
        Owner { engine: NodeId(engine), incarnation: Incarnation(incarnation) }
    }

    /// The record that evicts `evicted` and names one heir.
    fn evict(evicted: Owner, heir: Owner) -> Evict {
        let heirs = vec![(heir.engine, heir.incarnation)];
        Evict { engine: evicted.engine, incarnation: evicted.incarnation, heirs }
    }

    /// Unfinished roots, each given by its id, its owner and its horizon.
    fn with_roots(roots: &[(u128, Owner, u64)]) -> Intents {
        let mut intents = Intents::default();
        for (id, owner, horizon) in roots {
            intents.note_init(InstanceId(*id), *owner, SeqNum(*horizon), SeqNum(horizon + 1));
        }
        intents
    }

    #[test]
    fn the_heir_gets_what_was_unfinished_and_no_more() {
        let (a, b) = (owner(1, 1), owner(2, 7));
        let mut intents = with_roots(&[(10, a, 5), (11, a, 3), (12, b, 9)]);
        intents.note_finish(InstanceId(11));
        assert_eq!(intents.note_evict(&evict(a, b)), [InstanceId(10)]);
        assert_eq!(intents.of(b).map(|(id, _)| id.0).collect::<Vec<_>>(), [10, 12]);
        assert_eq!(intents.least_horizon(b), Some(SeqNum(5)));
        assert_eq!(intents.least_horizon(a), None);
    }

    #[test]
    fn several_heirs_share_the_roots_evenly_and_each_root_gets_one_owner() {
        let (a, b, c) = (owner(1, 1), owner(2, 1), owner(3, 1));
        let mut intents = with_roots(&[(10, a, 5), (11, a, 6), (12, a, 7), (13, b, 8)]);
        let mut shared = evict(a, b);
        shared.heirs.push((c.engine, c.incarnation));
        assert_eq!(intents.note_evict(&shared).len(), 3);
        assert_eq!(intents.of(a).count(), 0);
        assert_eq!(intents.of(b).map(|(id, _)| id.0).collect::<Vec<_>>(), [10, 12, 13]);
        assert_eq!(intents.of(c).map(|(id, _)| id.0).collect::<Vec<_>>(), [11]);
    }

    #[test]
    fn an_heir_that_dies_hands_on_what_it_inherited() {
        let (a, b, c) = (owner(1, 1), owner(2, 1), owner(3, 1));
        let mut intents = with_roots(&[(10, a, 5)]);
        intents.note_evict(&evict(a, b));
        assert_eq!(intents.note_evict(&evict(b, c)), [InstanceId(10)]);
        assert_eq!(intents.of(c).count(), 1);
    }

    #[test]
    fn an_eviction_covers_every_earlier_incarnation_and_no_later_one() {
        let (first, second, third) = (owner(1, 1), owner(1, 2), owner(1, 3));
        let mut intents = with_roots(&[(10, first, 5), (11, second, 6), (12, third, 7)]);
        let moved = intents.note_evict(&evict(second, third));
        assert_eq!(moved, [InstanceId(10), InstanceId(11)]);
        assert_eq!(intents.of(third).count(), 3);
    }

    #[test]
    fn a_root_with_a_checkpoint_holds_less_of_the_log_and_belongs_to_the_engine_that_made_it() {
        let (a, b) = (owner(1, 1), owner(2, 1));
        let mut intents = with_roots(&[(10, a, 5)]);
        let (horizon, began, init) = (SeqNum(50), SeqNum(5), SeqNum(51));
        intents.note_checkpoint(InstanceId(10), Unfinished::new(b, horizon, began, init));
        assert_eq!(intents.first_begun().map(|(_, root)| root.began), Some(SeqNum(5)));
        assert_eq!((intents.least_horizon(a), intents.least_horizon(b)), (None, Some(SeqNum(50))));
        assert!(intents.note_finish(InstanceId(10)));
        assert!(intents.is_empty());
    }

    #[test]
    fn a_repeated_eviction_moves_no_root_again() {
        let (a, b) = (owner(1, 1), owner(2, 1));
        let mut intents = with_roots(&[(10, a, 5)]);
        intents.note_evict(&evict(a, b));
        assert!(intents.note_evict(&evict(a, b)).is_empty());
    }
}

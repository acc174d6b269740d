//! Explores every sequence of changes of the members, with one to seven of them, and follows one write and
//! one record through it. The record of the cluster and its rules are the real ones.
//!
//! Nodes that differ only in their numbers count as equal, so the exploration ends although the changes do
//! not. A copy, a refill and a recovery are one step each, and ask the worst nodes that the rules allow. The
//! simulator tries their messages and crashes.

use std::collections::{BTreeSet, VecDeque};

use halfmoon_wire::broken;
use halfmoon_wire::{Epoch, NodeId, Versions};

use super::refill_sources;
use crate::cluster::{ClusterInfo, EpochHolder, MEMBERS_MAX, NewCluster};
use crate::{Authentication, Durability};

/// A cluster, and the nodes that have the write or the record.
#[derive(Clone, Debug)]
struct World {
    info: ClusterInfo,
    holders: BTreeSet<u32>,
    /// The members that copy because they have lost a part of the state. They ask no replaced node.
    repairing: BTreeSet<u32>,
    /// The number of the next new member.
    unused: u32,
}

impl World {
    /// A new cluster, in which the first nodes of a quorum are the holders.
    fn founded(members: usize) -> Self {
        let new = NewCluster {
            id: 7,
            durability: Durability::Flush,
            authentication: Authentication::NotRequired,
            lane_version: Versions::OURS.newest(),
            holder: None,
        };
        let info = new.with_members((1..).take(members).collect());
        let holders = (1..).take(info.members.quorum()).collect();
        Self { info, holders, repairing: BTreeSet::new(), unused: 100 }
    }

    fn with(&self, step: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        step(&mut next);
        next
    }

    /// The worlds after each addition, removal and replacement that the rules allow.
    fn changes(&self, members_max: usize) -> Vec<Self> {
        let members = &self.info.members.nodes;
        let without = |old| members.iter().copied().filter(move |node| *node != old);
        let mut sets = vec![[members, &[self.unused][..]].concat()];
        for old in members.iter().copied() {
            sets.push(without(old).collect());
            sets.push(without(old).chain([self.unused]).collect());
        }
        sets.retain(|nodes| (1..=members_max).contains(&nodes.len()));

        let changed = |nodes| {
            let mut next = self.with(|next| next.unused += 1);
            next.info.set_members(nodes).ok().map(|()| next)
        };
        sets.into_iter().filter_map(changed).collect()
    }

    /// The worlds in which a bare quorum of the latest members has become holders, besides those that are.
    fn with_each_quorum(&self) -> Vec<Self> {
        let (members, quorum) = (&self.info.members.nodes, self.info.members.quorum());
        let subsets =
            (0_u32..1 << members.len()).filter(|bits| bits.count_ones() as usize == quorum);
        let chosen = |bits: u32| (0..).zip(members).filter(move |(bit, _)| bits >> bit & 1 == 1);
        let holding =
            |bits| self.with(|next| next.holders.extend(chosen(bits).map(|(_, node)| node)));
        subsets.map(holding).collect()
    }

    /// Begins the next epoch, and records that the latest members have committed in it.
    fn commit(&mut self) {
        let epoch = self.info.epoch().next();
        self.info.holder = Some(EpochHolder::before(epoch, NodeId(0)));
        self.info.note_committed(self.info.members.version, epoch).unwrap();
    }

    /// The members that have all of the state.
    fn whole(&self) -> Vec<u32> {
        let members = self.info.members.nodes.iter().copied();
        members.filter(|node| !self.info.copying.contains(node)).collect()
    }

    fn count_lacking(&self, nodes: &[u32]) -> usize {
        nodes.iter().filter(|node| !self.holders.contains(node)).count()
    }

    /// Lets a node ask `count` of the `sources`. It gets the write only if it cannot miss it. Returns `None`
    /// if there are too few sources.
    fn after_asking(&self, node: u32, sources: &[u32], count: usize) -> Option<Self> {
        let gets_write = self.count_lacking(sources) < count;
        (sources.len() >= count)
            .then(|| self.with(|next| next.holders.extend(gets_write.then_some(node))))
    }

    fn after_copy(&self, node: u32) -> Option<Self> {
        let replaced = if self.repairing.contains(&node) { &[][..] } else { &self.info.replaced };
        let sources = [&self.whole(), replaced].concat();
        let mut next = self.after_asking(node, &sources, self.info.sources_needed())?;
        next.repairing.remove(&node);
        next.info.note_copied(NodeId(node));
        Some(next)
    }

    fn after_refill(&self, node: u32) -> Option<Self> {
        let others: Vec<u32> = self.whole().into_iter().filter(|other| *other != node).collect();
        let count = refill_sources(self.info.members.nodes.len());
        let mut next = self.after_asking(node, &others, count)?;
        next.info.note_refilled(NodeId(node), self.info.epoch());
        Some(next)
    }

    fn after_damage(&self, node: u32) -> Option<Self> {
        let mut next = self.clone();
        next.info.note_lost(NodeId(node)).ok()?;
        next.holders.remove(&node);
        next.repairing.insert(node);
        Some(next)
    }

    /// All that the steps can tell of each node, without its number. Equal shapes have equal futures.
    fn shape(&self) -> Vec<Vec<bool>> {
        let info = &self.info;
        let describe = |node: NodeId| {
            let mut facts = vec![
                self.holders.contains(&node.0),
                self.repairing.contains(&node.0),
                info.copying.contains(&node.0),
                info.refills.is_some(),
                info.refilling().contains(&node),
            ];
            facts.extend(info.recovery_sets().map(|set| set.nodes.contains(&node.0)));
            facts
        };
        let nodes: BTreeSet<NodeId> = info.needed().collect();
        let mut shape: Vec<_> = nodes.into_iter().map(describe).collect();
        shape.sort_unstable();
        shape
    }
}

/// Visits all worlds that `steps` reaches from new clusters. Returns their number, or the first error.
fn explore(
    members_max: usize,
    steps: impl Fn(&World) -> Result<Vec<World>, &'static str>,
) -> Result<usize, String> {
    let mut waiting: VecDeque<World> = (1..=members_max).map(World::founded).collect();
    let mut seen = BTreeSet::new();
    while let Some(world) = waiting.pop_front() {
        let next = steps(&world).map_err(|why| format!("{why}: {world:?}"))?;
        waiting.extend(next.into_iter().filter(|next| seen.insert(next.shape())));
    }
    Ok(seen.len())
}

/// Checks that reads, copies and backups find the write, and returns all next worlds.
///
/// A write of an earlier epoch is complete before a later one is read, because sources promise the epoch
/// first. So each change is in effect at once here.
fn steps_of_state(world: &World) -> Result<Vec<World>, &'static str> {
    let (info, whole) = (&world.info, world.whole());
    if world.count_lacking(&whole) >= info.members.quorum() {
        return Err("a read misses the write");
    }
    if world.count_lacking(&whole) >= info.sources_needed() {
        return Err("a backup misses the write");
    }

    let mut next: Vec<World> =
        info.copying.iter().filter_map(|node| world.after_copy(*node)).collect();
    if next.len() < info.copying.len() {
        return Err("a copy has too few sources");
    }
    for node in whole {
        next.extend(world.after_refill(node));
        next.extend(world.after_damage(node));
        // The end of a refill is reported late.
        if let Some(refills) = &info.refills {
            let epoch = Epoch(refills.after_epoch);
            next.push(world.with(|next| next.info.note_refilled(NodeId(node), epoch)));
        }
    }

    next.extend(world.changes(MEMBERS_MAX).iter().map(|changed| changed.with(World::commit)));
    // From here on, a later write is followed.
    next.extend(world.with(|next| next.holders.clear()).with_each_quorum());
    Ok(next)
}

/// The most members in the exploration of the log, and the most sets that a recovery asks there.
const LOG_MEMBERS_MAX: usize = 5;
const LOG_SETS_MAX: usize = 3;

/// Checks that every recovery finds the record, and returns all next worlds. `may_recover_from` says whether
/// a recovery has asked enough nodes.
fn steps_of_log(
    world: &World,
    may_recover_from: fn(&ClusterInfo, &[NodeId]) -> bool,
) -> Result<Vec<World>, &'static str> {
    let info = &world.info;
    let lacking: Vec<NodeId> =
        info.needed().filter(|node| !world.holders.contains(&node.0)).collect();
    if may_recover_from(info, &lacking) {
        return Err("a recovery misses the record");
    }

    // A quorum commits an opening record, and so gets the record. Or it commits a later record.
    let mut next = world.with(|next| next.holders.clear()).with_each_quorum();
    next.extend(world.with_each_quorum().iter().map(|opened| opened.with(World::commit)));

    if info.recovery_sets().count() < LOG_SETS_MAX {
        for mut changed in world.changes(LOG_MEMBERS_MAX) {
            // The state does not hold any change back.
            (changed.info.copying, changed.info.replaced) = (Vec::new(), Vec::new());
            changed.info.refills = None;
            next.push(changed);
        }
    }
    Ok(next)
}

#[test]
fn no_sequence_of_changes_loses_a_write_to_the_state() {
    let worlds = explore(MEMBERS_MAX, steps_of_state).unwrap();
    assert!(worlds > 500, "only {worlds} worlds");
}

#[test]
fn no_sequence_of_changes_loses_a_record_of_the_log() {
    explore(LOG_MEMBERS_MAX, |world| steps_of_log(world, ClusterInfo::may_recover_from)).unwrap();

    let asks_latest_only = |info: &ClusterInfo, nodes: &[NodeId]| info.members.has_quorum(nodes);
    assert!(explore(LOG_MEMBERS_MAX, |world| steps_of_log(world, asks_latest_only)).is_err());
}

#[test]
fn each_planted_bug_is_found() {
    for rule in [
        "RemovedWithoutRefill",
        "ResizedUnsettled",
        "EarlierRefillCounts",
        "RefilledFromTooFew",
        "UsualSourcesAfterRemoval",
        "RefillsEndEarly",
    ] {
        broken::set(Some(rule));
        let explored = explore(MEMBERS_MAX, steps_of_state);
        broken::set(None);
        assert!(explored.is_err(), "{rule:?} survives");
    }
}

//! Tests the choice of cuts in a small model of storage nodes, a log and writers. Its events come in a random
//! order.

use std::collections::BTreeSet;

use halfmoon_meta::cluster::blocking_set_size;
use halfmoon_wire::{Epoch, EpochStart};

use super::*;

/// The number of seeds that each test runs.
const SEEDS: u64 = 20_000;

/// Random numbers from a seed (splitmix64).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % limit as u64).unwrap()
    }
}

/// A storage node.
#[derive(Default)]
struct Node {
    /// How much of the log the node has.
    accepted: u64,
    /// How much of the log the node has flushed.
    flushed: u64,
    /// The writes that the node has, as indexes of [`World::writes`].
    writes: BTreeSet<usize>,
    /// The highest position of the log that the writer of any of these writes had seen.
    latest: u64,
    /// Set once the node is asked for a snapshot. The node takes the snapshot when its log reaches this
    /// position.
    snapshot_from: Option<u64>,
    snapshot: Option<TakenSnapshot>,
}

/// A snapshot that a node has taken.
#[derive(Clone)]
struct TakenSnapshot {
    /// What the node reports.
    reported: BackupSnapshot,
    /// The writes in the snapshot.
    writes: BTreeSet<usize>,
}

/// The whole model: the storage nodes, the log, and all writes so far.
struct World {
    random: Random,
    nodes: Vec<Node>,
    /// For each record, the number of writes that were acknowledged before it was ordered. The first record
    /// has position 1, and the entry at 0 stands for the empty log.
    log: Vec<usize>,
    /// For each write, how much of the log its writer had seen.
    writes: Vec<u64>,
    /// The number of acknowledged writes. Here, writes are acknowledged in order. That hides no errors,
    /// because a record depends on all writes before it.
    acknowledged: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let count = [1, 3, 5][random.below(3)];
        let nodes = (0..count).map(|_| Node::default()).collect();
        Self { random, nodes, log: vec![0], writes: Vec::new(), acknowledged: 0 }
    }

    fn quorum(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    /// The last position that a quorum has flushed.
    fn committed(&self) -> u64 {
        let mut flushed: Vec<u64> = self.nodes.iter().map(|node| node.flushed).collect();
        flushed.sort_unstable_by(|a, b| b.cmp(a));
        flushed[self.quorum() - 1]
    }

    /// Lets one random event happen.
    fn step(&mut self) {
        let node = self.random.below(self.nodes.len());
        match self.random.below(6) {
            0 => self.log.push(self.acknowledged),
            1 | 2 => self.accept_records(node),
            3 => self.nodes[node].flushed = self.nodes[node].accepted,
            4 => self.begin_write(),
            _ => self.deliver_write(node),
        }
        self.acknowledge_writes();
    }

    /// Runs one turn of a node: it accepts some records, and then takes its snapshot if that is due.
    fn accept_records(&mut self, node: usize) {
        let last = self.log.len() as u64 - 1;
        let more = self.random.below(4) as u64;
        let node = &mut self.nodes[node];
        node.accepted = last.min(node.accepted + more);
        if node.snapshot_from.take_if(|from| node.accepted >= *from).is_some() {
            node.take_snapshot();
        }
    }

    /// Begins a write. Its writer has seen a random part of the committed log.
    fn begin_write(&mut self) {
        let seen = self.random.below(usize::try_from(self.committed()).unwrap() + 1);
        self.writes.push(seen as u64);
    }

    /// Delivers a random write to a node.
    fn deliver_write(&mut self, node: usize) {
        if self.writes.is_empty() {
            return;
        }
        let write = self.random.below(self.writes.len());
        let node = &mut self.nodes[node];
        node.writes.insert(write);
        node.latest = node.latest.max(self.writes[write]);
    }

    /// Acknowledges the writes that a quorum has.
    fn acknowledge_writes(&mut self) {
        while self.acknowledged < self.writes.len() {
            let has_it = |node: &&Node| node.writes.contains(&self.acknowledged);
            if self.nodes.iter().filter(has_it).count() < self.quorum() {
                return;
            }
            self.acknowledged += 1;
        }
    }

    /// Asks the nodes for their snapshots, at different times. All snapshots are for one position, which no
    /// node has yet.
    fn take_snapshots(&mut self) -> Vec<TakenSnapshot> {
        let from = self.log.len() as u64 + 5;
        let mut not_asked: Vec<usize> = (0..self.nodes.len()).collect();
        while self.nodes.iter().any(|node| node.snapshot.is_none()) {
            if !not_asked.is_empty() && self.random.below(3) == 0 {
                let next = self.random.below(not_asked.len());
                self.nodes[not_asked.remove(next)].snapshot_from = Some(from);
            }
            // Until all nodes are asked, the log ends before `from`. So no node is asked too late.
            if not_asked.is_empty() || (self.log.len() as u64) < from {
                self.step();
            }
        }
        self.nodes.iter().filter_map(|node| node.snapshot.clone()).collect()
    }
}

impl Node {
    fn take_snapshot(&mut self) {
        let reported = snapshot(1, self.latest, self.accepted);
        self.snapshot = Some(TakenSnapshot { reported, writes: self.writes.clone() });
    }
}

/// What a node reports with a snapshot.
fn snapshot(epoch: u64, latest: u64, end: u64) -> BackupSnapshot {
    BackupSnapshot {
        epoch: Epoch(epoch),
        end: SeqNum(end),
        latest: SeqNum(latest),
        start: SeqNum::ZERO,
        begins: EpochStart::default(),
        folded: SeqNum::ZERO,
    }
}

/// Runs one seed. Checks that there is a cut, and that it keeps the rules K1 and K2 in `cut.rs`.
fn run(seed: u64) {
    let mut world = World::new(seed);
    for _ in 0..world.random.below(60) {
        world.step();
    }

    let taken = world.take_snapshots();
    let reported: Vec<BackupSnapshot> = taken.iter().map(|snapshot| snapshot.reported).collect();
    let needed = blocking_set_size(world.nodes.len());
    let cut = choose(&reported, needed).expect("the snapshots of a quorum fit together");

    // The log up to the cut may depend on the writes before `first_unneeded`, and on no others.
    let first_unneeded = world.log[usize::try_from(cut.position.0).unwrap()];
    for (write, seen) in world.writes.iter().enumerate() {
        let has_it = |index: &&usize| taken[**index].writes.contains(&write);
        let holders = cut.snapshots.iter().filter(has_it).count();

        // A backup merges any `needed` of the snapshots. So it is sure to have the write only if fewer than
        // `needed` snapshots lack it.
        let is_in_backup = cut.snapshots.len() - holders < needed;
        assert!(write >= first_unneeded || is_in_backup, "write {write} is missing: {cut:?}");

        let is_from_later = *seen > cut.position.0;
        assert!(!is_from_later || holders == 0, "write {write} is from after the cut: {cut:?}");
    }
}

#[test]
fn a_backup_has_all_that_its_log_depends_on_and_nothing_that_came_later() {
    (0..SEEDS).for_each(run);
}

#[test]
fn only_snapshots_of_the_latest_epoch_that_fit_the_cut_are_chosen() {
    let cut = |position, snapshots: &[usize]| {
        Some(Cut { position: SeqNum(position), snapshots: snapshots.to_vec() })
    };

    let one_is_of_an_older_epoch = [snapshot(2, 5, 9), snapshot(2, 7, 8), snapshot(1, 5, 9)];
    assert_eq!(choose(&one_is_of_an_older_epoch, 2), cut(8, &[0, 1]));

    // The first snapshot needs a cut at 6 or earlier, where its node's log ends. The second snapshot needs
    // one at 7 or later, because one of its writers had seen position 7.
    let do_not_fit_together = [snapshot(2, 5, 6), snapshot(2, 7, 8)];
    assert_eq!(choose(&do_not_fit_together, 2), None);
    let with_one_more = [snapshot(2, 5, 6), snapshot(2, 7, 8), snapshot(2, 6, 7)];
    assert_eq!(choose(&with_one_more, 2), cut(7, &[1, 2]));

    assert_eq!(choose(&[], 1), None);
}

#[test]
fn each_planted_bug_is_found() {
    let test = || (0..SEEDS).for_each(run);
    broken::assert_found(&[("CutBeyondSnapshots", test), ("CutBeforeWrites", test)]);
}

#[test]
fn the_reason_why_snapshots_have_no_cut_names_the_node() {
    let reasons = |snapshots: [(u64, u64, u64); 2]| {
        let snapshots = snapshots.map(|(epoch, latest, end)| BackupSnapshot {
            epoch: Epoch(epoch),
            end: SeqNum(end),
            latest: SeqNum(latest),
            start: SeqNum::ZERO,
            begins: EpochStart::default(),
            folded: SeqNum::ZERO,
        });
        assert_eq!(choose(&snapshots, 2), None);
        misfits(&[(NodeId(1), snapshots[0]), (NodeId(2), snapshots[1])]).join("; ")
    };

    assert_eq!(reasons([(1, 5, 9), (2, 5, 9)]), "1 is still in epoch 1, and others are in epoch 2");
    let behind = "2 has the log only up to position 7, but the state needs it up to 8";
    assert_eq!(reasons([(1, 8, 9), (1, 5, 7)]), behind);
}

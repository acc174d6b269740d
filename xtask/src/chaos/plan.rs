//! The faults of a run, and their times. They are drawn from a seed before anything runs.

use std::fmt;
use std::time::Duration;

/// A node of the cluster, by its index in [`NODES`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Node(pub(super) usize);

/// Role and number of a node, for `halfmoon run`.
pub(super) struct NodeOptions {
    pub(super) role: &'static str,
    pub(super) id: u32,
}

/// All nodes. etcd, which has the metadata, counts as a node here, because it can be killed and cut off, too.
pub(super) const NODES: [NodeOptions; 8] = [
    NodeOptions { role: "storage", id: 1 },
    NodeOptions { role: "storage", id: 2 },
    NodeOptions { role: "storage", id: 3 },
    NodeOptions { role: "sequencer", id: 10 },
    NodeOptions { role: "sequencer", id: 11 },
    NodeOptions { role: "engine", id: 21 },
    NodeOptions { role: "engine", id: 22 },
    NodeOptions { role: "etcd", id: 40 },
];

pub(super) const STORAGE: [Node; 3] = [Node(0), Node(1), Node(2)];
pub(super) const FIRST_SEQUENCER: Node = Node(3);
pub(super) const ENGINES: [Node; 2] = [Node(5), Node(6)];
pub(super) const ETCD: Node = Node(7);

impl Node {
    /// The nodes of a cluster, with or without etcd.
    pub(super) fn all(etcd: bool) -> impl Iterator<Item = Self> {
        (0..NODES.len()).map(Self).filter(move |node| etcd || *node != ETCD)
    }

    pub(super) fn role(self) -> &'static str {
        NODES[self.0].role
    }

    pub(super) fn id(self) -> u32 {
        NODES[self.0].id
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            ETCD => f.write_str("etcd"),
            node => write!(f, "{}-{}", node.role(), node.id()),
        }
    }
}

/// The kinds of faults that are counted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Kill,
    KillAll,
    Pause,
    Partition,
    OneWay,
    SlowDisk,
    FullDisk,
    Damage,
    ClockStep,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill -9",
            Self::KillAll => "kill -9 of all",
            Self::Pause => "SIGSTOP",
            Self::Partition => "partition",
            Self::OneWay => "one-way partition",
            Self::SlowDisk => "slow disk",
            Self::FullDisk => "full disk",
            Self::Damage => "damaged state",
            Self::ClockStep => "clock step",
        })
    }
}

/// A fault, and the nodes that it hits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The node is killed, and not restarted before the fault ends.
    Kill(Node),
    /// The sequencer that is active at that moment is killed.
    KillActive,
    /// All nodes except the metadata store are killed at once.
    KillAll,
    /// The node is stopped. When the fault ends, it goes on as if nothing had happened.
    Pause(Node),
    /// No packet passes between these nodes and the others, in either direction.
    Partition(Vec<Node>),
    /// No packet of the first node reaches any of the others.
    OneWay(Node, Vec<Node>),
    /// The node's disk is limited to this many bits per second.
    SlowDisk(Node, u64),
    /// The node's file system is full to the last byte.
    FullDisk(Node),
    /// The node is killed, and a byte in its state store changes.
    Damage(Node),
    /// The node's wall clock steps by this many seconds, forward or back. The step is not undone when the
    /// fault ends.
    ClockStep(Node, i64),
}

/// A fault, and its time in a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PlannedFault {
    /// When the fault begins, since the start of the load.
    pub(super) at: Duration,
    /// How long the fault lasts.
    pub(super) lasting: Duration,
    pub(super) fault: Fault,
}

impl Fault {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Kill(_) | Self::KillActive => Kind::Kill,
            Self::KillAll => Kind::KillAll,
            Self::Pause(_) => Kind::Pause,
            Self::Partition(_) => Kind::Partition,
            Self::OneWay(..) => Kind::OneWay,
            Self::SlowDisk(..) => Kind::SlowDisk,
            Self::FullDisk(_) => Kind::FullDisk,
            Self::Damage(_) => Kind::Damage,
            Self::ClockStep(..) => Kind::ClockStep,
        }
    }

    /// The directions in which packets are lost, each from the first node to the second one.
    pub(super) fn cuts(&self, all: &[Node]) -> Vec<(Node, Node)> {
        match self {
            Self::Partition(group) => {
                let mut cuts = Vec::new();
                for one in group {
                    for other in all.iter().filter(|node| !group.contains(node)) {
                        cuts.extend([(*one, *other), (*other, *one)]);
                    }
                }
                cuts
            }
            Self::OneWay(from, to) => to.iter().map(|to| (*from, *to)).collect(),
            Self::Kill(_)
            | Self::KillActive
            | Self::KillAll
            | Self::Pause(_)
            | Self::SlowDisk(..)
            | Self::FullDisk(_)
            | Self::Damage(_)
            | Self::ClockStep(..) => Vec::new(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[Node]| {
            let names: Vec<String> = nodes.iter().map(Node::to_string).collect();
            names.join(", ")
        };
        match self {
            Self::Kill(node) => write!(f, "kill -9 of {node}"),
            Self::KillActive => f.write_str("kill -9 of the active sequencer"),
            Self::KillAll => f.write_str("kill -9 of all nodes at once"),
            Self::Pause(node) => write!(f, "SIGSTOP of {node}"),
            Self::Partition(group) => write!(f, "partition of {} from the others", list(group)),
            Self::OneWay(from, to) => write!(f, "no packet passes from {from} to {}", list(to)),
            Self::SlowDisk(node, bits) => write!(f, "disk of {node} at {} kbit/s", bits / 1000),
            Self::FullDisk(node) => write!(f, "disk of {node} is full"),
            Self::Damage(node) => write!(f, "kill -9 of {node}, and damage in its state store"),
            Self::ClockStep(node, by) => write!(f, "clock of {node} steps by {by} s"),
        }
    }
}

/// Whether etcd is used, and which optional faults this machine can make. Signals and partitions are always
/// possible.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Capabilities {
    pub(super) etcd: bool,
    pub(super) full_disk: bool,
    pub(super) slow_disk: bool,
    pub(super) clock_step: bool,
}

/// Mean time from one fault to the next.
const FAULT_EVERY: Duration = Duration::from_millis(3300);
/// How long a fault lasts. Most faults last long enough for the other nodes to notice a silent one. They are
/// also short enough for the cluster to do something between two faults.
const LASTS_MS: std::ops::Range<u64> = 300..4500;
/// Rates of a slow disk. A small durable write then takes from a few milliseconds to a few hundred.
const SLOW_BITS_PER_S: [u64; 3] = [500_000, 2_000_000, 10_000_000];
/// The most seconds that a clock is set ahead or back.
const STEP_MAX_S: u64 = 3600;

/// Faults are drawn like cards from this deck: the kinds of faults, and the number of cards of each kind.
/// When the deck is empty, a new one is shuffled. So each kind occurs in a run of usual length.
const DECK: [(Kind, usize); 9] = [
    (Kind::Kill, 4),
    (Kind::KillAll, 1),
    (Kind::Pause, 4),
    (Kind::Partition, 4),
    (Kind::OneWay, 4),
    (Kind::SlowDisk, 2),
    (Kind::FullDisk, 2),
    (Kind::Damage, 1),
    (Kind::ClockStep, 2),
];

/// The faults of a run, in the order of their beginning.
pub(super) fn draw(seed: u64, lasting: Duration, capabilities: Capabilities) -> Vec<PlannedFault> {
    let mut random = Random(seed);
    let all: Vec<Node> = Node::all(capabilities.etcd).collect();
    let count = u32::try_from(lasting.as_millis() / FAULT_EVERY.as_millis()).unwrap_or(u32::MAX);

    let mut deck: Vec<Kind> = Vec::new();
    let mut faults = Vec::new();
    for number in 0..count {
        if deck.is_empty() {
            deck = shuffled_deck(&mut random, capabilities);
        }
        let Some(kind) = deck.pop() else { break };

        let delay = Duration::from_millis(random.below(FAULT_EVERY.as_millis() as u64));
        let mut lasting =
            Duration::from_millis(LASTS_MS.start + random.below(LASTS_MS.end - LASTS_MS.start));
        if kind == Kind::FullDisk {
            // A full disk shows only when the node needs more room, so this fault lasts longer.
            lasting += Duration::from_secs(2);
        }

        let fault = choose_target(&mut random, kind, &all);
        faults.push(PlannedFault { at: FAULT_EVERY * number + delay, lasting, fault });
    }

    faults.sort_by_key(|fault| fault.at);
    faults
}

/// The faults of a run that only has an outage of etcd. etcd is killed, and started again after the time
/// `length`. Then the active sequencer is killed.
pub(super) fn etcd_outage(length: Duration) -> Vec<PlannedFault> {
    let second = Duration::from_secs(1);
    let begins = 5 * second;
    let sequencer_dies = begins + length + 3 * second;
    vec![
        PlannedFault { at: begins, lasting: length, fault: Fault::Kill(ETCD) },
        PlannedFault { at: sequencer_dies, lasting: second, fault: Fault::KillActive },
    ]
}

/// The deck in a random order, without the faults that this machine cannot make.
fn shuffled_deck(random: &mut Random, capabilities: Capabilities) -> Vec<Kind> {
    let is_possible = |kind: Kind| match kind {
        Kind::SlowDisk => capabilities.slow_disk,
        Kind::FullDisk => capabilities.full_disk,
        Kind::ClockStep => capabilities.clock_step,
        Kind::Kill
        | Kind::KillAll
        | Kind::Pause
        | Kind::Partition
        | Kind::OneWay
        | Kind::Damage => true,
    };

    let mut deck = Vec::new();
    for (kind, count) in DECK {
        if is_possible(kind) {
            deck.extend(std::iter::repeat_n(kind, count));
        }
    }

    for last in (1..deck.len()).rev() {
        let other = random.index(last + 1);
        deck.swap(last, other);
    }
    deck
}

/// Draws the nodes that a fault of this kind hits, and its details.
fn choose_target(random: &mut Random, kind: Kind, all: &[Node]) -> Fault {
    let node = all[random.index(all.len())];
    let others: Vec<Node> = all.iter().copied().filter(|other| *other != node).collect();
    let storage = STORAGE[random.index(STORAGE.len())];

    match kind {
        // Only one node in eight is the active sequencer, but its death matters most.
        Kind::Kill if random.below(3) == 0 => Fault::KillActive,
        Kind::Kill => Fault::Kill(node),
        Kind::KillAll => Fault::KillAll,
        Kind::Pause => Fault::Pause(node),
        Kind::Partition if random.below(2) == 0 => Fault::Partition(vec![node]),
        Kind::Partition => {
            let mut group: Vec<Node> =
                all.iter().copied().filter(|_| random.below(2) == 0).collect();
            if group.is_empty() || group.len() == all.len() {
                group = vec![node];
            }
            Fault::Partition(group)
        }
        Kind::OneWay if random.below(2) == 0 => Fault::OneWay(node, others),
        Kind::OneWay => Fault::OneWay(node, vec![others[random.index(others.len())]]),
        Kind::SlowDisk => {
            Fault::SlowDisk(storage, SLOW_BITS_PER_S[random.index(SLOW_BITS_PER_S.len())])
        }
        Kind::FullDisk => Fault::FullDisk(storage),
        // Damage always hits the same node. If two of three nodes lost the same data, it could not be
        // restored.
        Kind::Damage => Fault::Damage(STORAGE[2]),
        Kind::ClockStep => {
            let is_forward = random.below(2) == 0;
            let step_s = i64::try_from(1 + random.below(STEP_MAX_S)).unwrap_or(1);
            // A step of etcd's clock would show nothing, because the cluster does not use that clock.
            let node = if node == ETCD { ENGINES[0] } else { node };
            Fault::ClockStep(node, if is_forward { step_s } else { -step_s })
        }
    }
}

/// A small random generator (SplitMix64), so that a seed always gives the same plan.
pub(super) struct Random(pub(super) u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const ALL: Capabilities =
        Capabilities { etcd: true, full_disk: true, slow_disk: true, clock_step: true };

    #[test]
    fn a_seed_always_draws_the_same_faults_and_another_seed_draws_others() {
        let minute = Duration::from_secs(60);
        assert_eq!(draw(7, minute, ALL), draw(7, minute, ALL));
        assert_ne!(draw(7, minute, ALL), draw(8, minute, ALL));
    }

    #[test]
    fn a_run_of_usual_length_has_all_kinds_of_faults_that_this_machine_can_make() {
        let lasting = Duration::from_secs(80);
        let no_capabilities =
            Capabilities { etcd: false, full_disk: false, slow_disk: false, clock_step: false };
        for seed in 0..50 {
            let kinds = |faults: &[PlannedFault]| -> BTreeSet<Kind> {
                faults.iter().map(|planned| planned.fault.kind()).collect()
            };
            assert_eq!(kinds(&draw(seed, lasting, ALL)).len(), DECK.len(), "seed {seed}");

            let faults = draw(seed, lasting, no_capabilities);
            assert_eq!(kinds(&faults).len(), DECK.len() - 3, "seed {seed}");
            let hits_etcd = |planned: &PlannedFault| planned.fault.to_string().contains("etcd");
            assert!(!faults.iter().any(hits_etcd), "seed {seed}: there is no etcd");
        }
    }

    #[test]
    fn a_partition_cuts_both_directions_and_a_one_way_partition_only_one() {
        let all: Vec<Node> = (0..4).map(Node).collect();
        let cuts = Fault::Partition(vec![Node(0), Node(1)]).cuts(&all);
        assert_eq!(cuts.len(), 8);
        assert!(cuts.contains(&(Node(0), Node(2))) && cuts.contains(&(Node(2), Node(0))));
        assert!(!cuts.contains(&(Node(0), Node(1))));
        assert_eq!(Fault::OneWay(Node(3), vec![Node(1)]).cuts(&all), [(Node(3), Node(1))]);
    }
}

//! The faults of a run, and their times. They are drawn from a seed before anything runs.

use std::fmt;
use std::time::Duration;

use halfmoon_bench::random::{STEP, random_from};

use super::net::Link;

/// A node of the cluster, by its index in [`NODES`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Node(pub(super) usize);

/// Role and number of a node, for `halfmoon run`.
pub(super) struct NodeOptions {
    pub(super) role: &'static str,
    pub(super) id: u32,
}

/// All nodes. etcd, which has the metadata, counts as a node here, because it can be killed and cut off, too.
pub(super) const NODES: [NodeOptions; 10] = [
    NodeOptions { role: "storage", id: 1 },
    NodeOptions { role: "storage", id: 2 },
    NodeOptions { role: "storage", id: 3 },
    NodeOptions { role: "sequencer", id: 10 },
    NodeOptions { role: "sequencer", id: 11 },
    NodeOptions { role: "sequencer", id: 12 },
    NodeOptions { role: "engine", id: 21 },
    NodeOptions { role: "engine", id: 22 },
    NodeOptions { role: "engine", id: 23 },
    NodeOptions { role: "etcd", id: 40 },
];

pub(super) const STORAGE: [Node; 3] = [Node(0), Node(1), Node(2)];
pub(super) const SEQUENCERS: [Node; 3] = [Node(3), Node(4), Node(5)];
pub(super) const ENGINES: [Node; 3] = [Node(6), Node(7), Node(8)];
pub(super) const ETCD: Node = Node(9);

/// A zone. It has one host, with a storage node, a sequencer and an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Zone(usize);

impl Zone {
    pub(super) const ALL: [Self; 3] = [Self(0), Self(1), Self(2)];

    pub(super) fn of(node: Node) -> Self {
        Self(node.0 % Self::ALL.len())
    }

    pub(super) fn next(self) -> Self {
        Self((self.0 + 1) % Self::ALL.len())
    }

    pub(super) fn nodes(self) -> [Node; 3] {
        [STORAGE, SEQUENCERS, ENGINES].map(|role| role[self.0])
    }
}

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
    Reboot,
    Restart,
    Pause,
    Partition,
    OneWay,
    Cut,
    Delay,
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
            Self::Reboot => "reboot",
            Self::Restart => "restart",
            Self::Pause => "SIGSTOP",
            Self::Partition => "partition",
            Self::OneWay => "one-way partition",
            Self::Cut => "broken link",
            Self::Delay => "delay",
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
    /// All nodes of the zone are killed at once.
    Reboot(Zone),
    /// The node is asked to end, and not restarted before the fault ends.
    Restart(Node),
    /// The node is stopped. When the fault ends, it goes on as if nothing had happened.
    Pause(Node),
    /// No packet passes between these nodes and the others, in either direction.
    Partition(Vec<Node>),
    /// No packet of the first node reaches any of the others.
    OneWay(Node, Vec<Node>),
    /// No packet passes between the first nodes and the second ones. Both reach all others.
    Cut(Vec<Node>, Vec<Node>),
    /// A round trip between one of these nodes and any other node takes this long.
    Delay(Vec<Node>, Duration),
    /// The node's disk is limited to this many bits per second.
    SlowDisk(Node, u64),
    /// The node's file system is full to the last byte.
    FullDisk(Node),
    /// The node is killed, and a byte in its state store changes.
    Damage(Node),
    /// The node's wall clock steps by this many seconds, forward or back, and then drifts. That is not undone
    /// when the fault ends.
    ClockStep(Node, i64, Drift),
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
    /// A round trip between any two nodes takes this long.
    pub(super) fn far(round_trip: Duration) -> Self {
        Self::Delay(Node::all(false).collect(), round_trip)
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Kill(_) | Self::KillActive => Kind::Kill,
            Self::KillAll => Kind::KillAll,
            Self::Reboot(_) => Kind::Reboot,
            Self::Restart(_) => Kind::Restart,
            Self::Pause(_) => Kind::Pause,
            Self::Partition(_) => Kind::Partition,
            Self::OneWay(..) => Kind::OneWay,
            Self::Cut(..) => Kind::Cut,
            Self::Delay(..) => Kind::Delay,
            Self::SlowDisk(..) => Kind::SlowDisk,
            Self::FullDisk(_) => Kind::FullDisk,
            Self::Damage(_) => Kind::Damage,
            Self::ClockStep(..) => Kind::ClockStep,
        }
    }

    /// The directions that the fault hits, each from the first node to the second one.
    pub(super) fn links(&self, all: &[Node]) -> Vec<((Node, Node), Link)> {
        let between = |these: &[Node], those: &[Node], link: Link| {
            let mut links = Vec::new();
            for one in these {
                for other in those.iter().filter(|other| *other != one) {
                    links.extend([((*one, *other), link), ((*other, *one), link)]);
                }
            }
            links
        };

        match self {
            Self::Partition(group) => {
                let others = all.iter().copied().filter(|node| !group.contains(node));
                between(group, &others.collect::<Vec<_>>(), Link::Cut)
            }
            Self::OneWay(from, to) => to.iter().map(|to| ((*from, *to), Link::Cut)).collect(),
            Self::Cut(these, those) => between(these, those, Link::Cut),
            Self::Delay(nodes, round_trip) => between(nodes, all, Link::Slow(*round_trip / 2)),
            Self::Kill(_)
            | Self::KillActive
            | Self::KillAll
            | Self::Reboot(_)
            | Self::Restart(_)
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
            Self::Reboot(zone) => write!(f, "kill -9 of {}", list(&zone.nodes())),
            Self::Restart(node) => write!(f, "restart of {node}"),
            Self::Pause(node) => write!(f, "SIGSTOP of {node}"),
            Self::Partition(group) => write!(f, "partition of {} from the others", list(group)),
            Self::OneWay(from, to) => write!(f, "no packet passes from {from} to {}", list(to)),
            Self::Cut(these, those) => {
                write!(f, "no packet passes between {} and {}", list(these), list(those))
            }
            Self::Delay(nodes, round_trip) => {
                let nodes = if nodes.len() > 3 { "all nodes".to_owned() } else { list(nodes) };
                write!(f, "round trips of {nodes} take {} ms", round_trip.as_millis())
            }
            Self::SlowDisk(node, bits) => write!(f, "disk of {node} at {} kbit/s", bits / 1000),
            Self::FullDisk(node) => write!(f, "disk of {node} is full"),
            Self::Damage(node) => write!(f, "kill -9 of {node}, and damage in its state store"),
            Self::ClockStep(node, by, Drift(percent)) => {
                write!(f, "clock of {node} steps by {by} s, and drifts by {percent} %")
            }
        }
    }
}

/// How much time a clock gains, in percent. A negative number: it loses time.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Drift(pub(super) i8);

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
/// The longest round trip between two nodes, in ms.
const ROUND_TRIP_MAX_MS: u64 = 200;
/// The most seconds that a clock is set ahead or back.
const STEP_MAX_S: u64 = 2 * 24 * 3600;
/// The drifts of a clock that has stepped.
const DRIFTS: [Drift; 3] = [Drift(0), Drift(5), Drift(-5)];

/// Faults are drawn like cards from this deck: the kinds of faults, and the number of cards of each kind.
/// When the deck is empty, a new one is shuffled. So each kind occurs in a run of usual length.
const DECK: [(Kind, usize); 13] = [
    (Kind::Kill, 4),
    (Kind::KillAll, 1),
    (Kind::Reboot, 1),
    (Kind::Restart, 2),
    (Kind::Pause, 3),
    (Kind::Partition, 3),
    (Kind::OneWay, 3),
    (Kind::Cut, 3),
    (Kind::Delay, 3),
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
        } else if kind == Kind::Delay {
            // Calls go on during a delay, so the next faults meet it.
            lasting += 2 * FAULT_EVERY;
        }

        let fault = choose_target(&mut random, kind, &all);
        faults.push(PlannedFault { at: FAULT_EVERY * number + delay, lasting, fault });
    }

    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Lets the steps of clocks hit only sequencers, and without a drift. The log then has the true time.
pub(super) fn keep_true_time(faults: &mut [PlannedFault]) {
    for planned in faults {
        if let Fault::ClockStep(node, _, drift) = &mut planned.fault {
            (*node, *drift) = (SEQUENCERS[node.0 % SEQUENCERS.len()], Drift::default());
        }
    }
}

/// The deck in a random order, without the faults that this machine cannot make.
fn shuffled_deck(random: &mut Random, capabilities: Capabilities) -> Vec<Kind> {
    let is_possible = |kind: Kind| match kind {
        Kind::SlowDisk => capabilities.slow_disk,
        Kind::FullDisk => capabilities.full_disk,
        Kind::ClockStep => capabilities.clock_step,
        Kind::Kill
        | Kind::KillAll
        | Kind::Reboot
        | Kind::Restart
        | Kind::Pause
        | Kind::Partition
        | Kind::OneWay
        | Kind::Cut
        | Kind::Delay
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
        // Only one node in ten is the active sequencer, but its death matters most.
        Kind::Kill if random.below(3) == 0 => Fault::KillActive,
        Kind::Kill => Fault::Kill(node),
        Kind::KillAll => Fault::KillAll,
        Kind::Reboot => Fault::Reboot(Zone::of(storage)),
        Kind::Restart if node == ETCD => Fault::Restart(storage),
        Kind::Restart => Fault::Restart(node),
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
        Kind::Cut if random.below(3) == 0 => {
            let zone = Zone::of(storage);
            Fault::Cut(zone.nodes().to_vec(), zone.next().nodes().to_vec())
        }
        Kind::Cut => Fault::Cut(vec![node], vec![others[random.index(others.len())]]),
        Kind::Delay => {
            let round_trip = Duration::from_millis(random.below(ROUND_TRIP_MAX_MS + 1));
            match random.below(3) {
                0 => Fault::far(round_trip),
                1 => Fault::Delay(Zone::of(storage).nodes().to_vec(), round_trip),
                _ => Fault::Delay(vec![node], round_trip),
            }
        }
        Kind::SlowDisk => {
            Fault::SlowDisk(storage, SLOW_BITS_PER_S[random.index(SLOW_BITS_PER_S.len())])
        }
        Kind::FullDisk => Fault::FullDisk(storage),
        // Damage always hits the same node. If two of three nodes lost the same data, it could not be
        // restored.
        Kind::Damage => Fault::Damage(STORAGE[2]),
        Kind::ClockStep => {
            let is_forward = random.below(2) == 0;
            let drawn = random.below(STEP_MAX_S);
            // Short steps are as likely as long ones.
            let step_s = (2 + (drawn >> (drawn % 16))).cast_signed();
            // A step of etcd's clock would show nothing, because the cluster does not use that clock.
            let node = if node == ETCD { ENGINES[0] } else { node };
            Fault::ClockStep(
                node,
                if is_forward { step_s } else { -step_s },
                DRIFTS[(drawn % 3) as usize],
            )
        }
    }
}

/// A small random generator (SplitMix64), so that a seed always gives the same plan.
pub(super) struct Random(pub(super) u64);

impl Random {
    fn next(&mut self) -> u64 {
        let number = random_from(self.0);
        self.0 = self.0.wrapping_add(STEP);
        number
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub(super) fn index(&mut self, len: usize) -> usize {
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
        let minute = Duration::from_mins(1);
        assert_eq!(draw(7, minute, ALL), draw(7, minute, ALL));
        assert_ne!(draw(7, minute, ALL), draw(8, minute, ALL));
    }

    #[test]
    fn a_run_of_usual_length_has_all_kinds_of_faults_that_this_machine_can_make() {
        let lasting = Duration::from_secs(crate::chaos::SECONDS);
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
    fn a_fault_of_the_network_hits_only_its_directions() {
        let all: Vec<Node> = (0..3).map(Node).collect();
        let hit = |fault: Fault| -> BTreeSet<(usize, usize)> {
            fault.links(&all).into_iter().map(|((from, to), _)| (from.0, to.0)).collect()
        };

        assert_eq!(hit(Fault::Partition(vec![Node(0)])), [(0, 1), (0, 2), (1, 0), (2, 0)].into());
        assert_eq!(hit(Fault::OneWay(Node(2), vec![Node(1)])), [(2, 1)].into());
        assert_eq!(hit(Fault::Cut(vec![Node(0)], vec![Node(1)])), [(0, 1), (1, 0)].into());
        let delay = Fault::Delay(vec![Node(1)], Duration::from_millis(60));
        assert_eq!(delay.links(&all)[0].1, Link::Slow(Duration::from_millis(30)));
        assert_eq!(hit(delay), [(0, 1), (1, 0), (1, 2), (2, 1)].into());
    }
}

//! The simulated network. It carries *one-sided writes*, by which a node writes into the memory of another.
//! They arrive later and in a worse order than over any real transport, and some never arrive.
//!
//! A *site* is an endpoint of the network. Each process of a node has one. A *wire* is one direction of a
//! lane between two sites.
//!
//! The network does things that the contract of transports allows, and that real transports rarely do:
//!
//! - The words of a write appear in random order and in several steps. The receiver goes on running between
//!   the steps.
//! - A write whose sender or lane dies may stop half way.
//! - A write may name a range of memory as its source (`Source::Memory`). The network reads that memory when
//!   the write arrives, not when it is posted.
//! - When a lane dies, only a part of what was under way arrives, and its two ends learn of it at different
//!   times.
//! - One direction between two hosts can be cut while the other one works.
//!
//! A seeded generator chooses the virtual time at which each of these things happens.

mod faults;
mod transport;
mod wire;

use std::cell::RefCell;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::ops::RangeInclusive;
use std::rc::Rc;

use halfmoon_transport::lanes::LaneMap;
use halfmoon_transport::regions::Regions;
use halfmoon_transport::{DownReason, LaneId, Occurrence, Token};

use crate::random::{Concern, Random, RareDelay};
use crate::time::{MICRO, MILLI};

pub use transport::SimTransport;
use wire::{Parcel, Wire};

/// One end of a lane refuses writes while more than this many of its bytes are on their way.
pub const QUEUE_BYTES: usize = 8 << 20;

/// Each write counts as if it had this many bytes more. This bounds the number of small writes on their way.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 64;

/// A machine in the network. A cut separates one machine from another, with all of their sites.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Host(pub u32);

/// How a network behaves.
#[derive(Clone, Debug)]
pub struct NetProfile {
    /// The usual one-way delay of a batch of writes, in ns.
    pub delay_ns: RangeInclusive<u64>,
    /// How much longer the way between two zones takes, in ns.
    pub between_zones_ns: u64,
    /// How much later some batches arrive.
    pub late: RareDelay,
    /// Chance in a million that the words of a write appear in random order and in several steps.
    pub torn_chance: u64,
    /// Longest time between two such steps, in ns.
    pub torn_pause_max_ns: u64,
    /// How late peers sometimes notice that a site has ended. This simulates the death of a whole machine.
    pub death_notice_delay: RareDelay,
}

/// Counts of what happened to a network.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct NetCounts {
    /// Writes applied.
    pub writes: u64,
    /// Writes whose words appeared in random order.
    pub torn: u64,
    /// Writes that stopped half way.
    pub half: u64,
    /// Batches that were late.
    pub late: u64,
    /// Lanes that broke. Their ends do not know which writes have arrived.
    pub broken: u64,
    /// How many times a direction between two hosts was cut.
    pub cuts: u64,
}

/// A handle to a simulated network. Clones are handles to the same one.
#[derive(Clone)]
pub struct Net(Rc<RefCell<Network>>);

/// The state of a network. Sites and wires are named by their indices in the lists here.
pub(crate) struct Network {
    now: u64,
    /// What happens next.
    due: BinaryHeap<Reverse<Due>>,
    /// The number of events that were scheduled.
    scheduled: u64,
    random: Random,
    profile: NetProfile,
    sites: Vec<Site>,
    wires: Vec<Wire>,
    /// The site that listens at each address.
    listening: BTreeMap<String, usize>,
    /// The last port that the network has given to a site.
    last_port: u32,
    /// The zone of each host that has one.
    zones: BTreeMap<Host, usize>,
    /// The directions that are cut, from one host to another.
    cuts: BTreeSet<(Host, Host)>,
    counts: NetCounts,
    /// Sites for which something has happened.
    news: Vec<usize>,
}

/// An event, and when it happens. Of two events at the same time, the one that was scheduled first comes
/// first.
struct Due {
    at: u64,
    serial: u64,
    event: Event,
}

/// Something that the network does at a time.
enum Event {
    /// A connection reaches the site that listens, or times out.
    Dial { site: usize, lane: LaneId, to: usize, tries: u32 },
    /// A wire has something to deliver.
    Wire(usize),
    /// One end of a broken lane learns of it.
    Break { site: usize, lane: LaneId, reason: DownReason },
}

/// One endpoint.
struct Site {
    host: Host,
    /// Whether the site's process lives.
    is_alive: bool,
    lanes: LaneMap<LaneEnd>,
    regions: Regions,
    /// What has happened since the site was last polled.
    occurrences: Vec<Occurrence>,
    /// Lanes with posted writes that were not sent yet.
    unsent: Vec<LaneId>,
    has_news: bool,
}

/// One end of a lane.
#[derive(Default)]
struct LaneEnd {
    /// The wire to the peer, once the peer was reached.
    out: Option<usize>,
    /// The wire from the peer, once the peer was reached.
    inbound: Option<usize>,
    /// A greeting that was given before the peer was reached.
    greeting: Option<Vec<u8>>,
    /// Whether the peer has greeted.
    is_up: bool,
    posted: Vec<Parcel>,
    /// The tokens of writes whose sender wants to know when they have completed, in order.
    tokens: VecDeque<Token>,
    bytes_in_flight: usize,
}

impl Default for NetProfile {
    fn default() -> Self {
        Self {
            delay_ns: 5 * MICRO..=40 * MICRO,
            between_zones_ns: 0,
            late: RareDelay { chance: 5000, longest_ns: 5 * MILLI },
            torn_chance: 20_000,
            torn_pause_max_ns: 50 * MICRO,
            death_notice_delay: RareDelay { chance: 200_000, longest_ns: 300 * MILLI },
        }
    }
}

impl Net {
    /// A network without sites.
    #[must_use]
    pub fn new(seed: u64, profile: NetProfile) -> Self {
        Self(Rc::new(RefCell::new(Network {
            now: 0,
            due: BinaryHeap::new(),
            scheduled: 0,
            random: Random::new(seed, Concern::Network, 0),
            profile,
            sites: Vec::new(),
            wires: Vec::new(),
            listening: BTreeMap::new(),
            last_port: 0,
            zones: BTreeMap::new(),
            cuts: BTreeSet::new(),
            counts: NetCounts::default(),
            news: Vec::new(),
        })))
    }

    /// Puts a host into a zone.
    pub fn set_zone(&self, host: Host, zone: usize) {
        self.0.borrow_mut().zones.insert(host, zone);
    }

    /// Adds a site on a host, and returns its transport.
    #[must_use]
    pub fn transport(&self, host: Host) -> SimTransport {
        let mut network = self.0.borrow_mut();
        let site = Site {
            host,
            is_alive: true,
            lanes: LaneMap::new(),
            regions: Regions::new(),
            occurrences: Vec::new(),
            unsent: Vec::new(),
            has_news: false,
        };

        network.sites.push(site);
        SimTransport::new(self.0.clone(), network.sites.len() - 1)
    }

    /// The time of the next event, in ns.
    #[must_use]
    pub fn next_at(&self) -> Option<u64> {
        self.0.borrow().due.peek().map(|Reverse(due)| due.at)
    }

    /// Carries out all events that are due by `now`.
    pub fn advance(&self, now: u64) {
        let mut network = self.0.borrow_mut();
        while network.due.peek().is_some_and(|Reverse(due)| due.at <= now) {
            let Some(Reverse(due)) = network.due.pop() else { break };
            network.now = network.now.max(due.at);
            network.handle(due.event);
        }
        network.now = network.now.max(now);
    }

    /// Takes a site for which something has happened.
    pub fn next_woken_site(&self) -> Option<usize> {
        let mut network = self.0.borrow_mut();
        let site = network.news.pop()?;
        network.sites[site].has_news = false;
        Some(site)
    }

    /// Counts of what happened to the network.
    #[must_use]
    pub fn counts(&self) -> NetCounts {
        self.0.borrow().counts
    }
}

impl Network {
    fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.due.push(Reverse(Due { at, serial: self.scheduled, event }));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Dial { site, lane, to, tries } => self.connect(site, lane, to, tries),
            Event::Wire(wire) => {
                self.wires[wire].scheduled = None;
                self.deliver(wire);
            }
            Event::Break { site, lane, reason } => self.take_down(site, lane, reason),
        }
    }

    /// Draws how long a batch takes to arrive, in ns.
    fn delay(&mut self) -> u64 {
        let usual_ns = self.random.within(self.profile.delay_ns.clone());
        let late_ns = self.random.delay(self.profile.late);
        self.counts.late += u64::from(late_ns.is_some());
        usual_ns + late_ns.unwrap_or(0)
    }

    /// How much longer than usual the way from one site to another takes, in ns.
    fn distance(&self, from: usize, to: usize) -> u64 {
        let zone = |site: usize| self.zones.get(&self.sites[site].host);
        let between_zones_ns = self.profile.between_zones_ns;
        if between_zones_ns > 0 && zone(from) != zone(to) { between_zones_ns } else { 0 }
    }

    /// Reports an occurrence to a site.
    fn tell(&mut self, site: usize, occurrence: Occurrence) {
        self.sites[site].occurrences.push(occurrence);
        self.wake(site);
    }

    fn wake(&mut self, site: usize) {
        let Site { is_alive, has_news, .. } = &mut self.sites[site];
        if *is_alive && !*has_news {
            *has_news = true;
            self.news.push(site);
        }
    }

    /// Whether nothing gets through from one site to another.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        !self.cuts.is_empty() && self.cuts.contains(&(self.sites[from].host, self.sites[to].host))
    }
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.serial) == (other.at, other.serial)
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.serial).cmp(&(other.at, other.serial))
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_transport::conformance::{ADDRESS, Site};

    use super::*;

    /// Makes sites of one network, which often misbehaves in the ways that the contract allows.
    fn sites(seed: u64) -> impl FnMut() -> Site<SimTransport> {
        let profile = NetProfile {
            late: RareDelay { chance: 100_000, longest_ns: MILLI },
            torn_chance: 300_000,
            death_notice_delay: RareDelay { chance: 200_000, longest_ns: MILLI },
            ..NetProfile::default()
        };

        let net = Net::new(seed, profile);
        let clock = Rc::new(std::cell::Cell::new(0));
        move || {
            let (net, clock) = (net.clone(), clock.clone());
            let transport = net.transport(Host(0));
            let wait = move || {
                clock.set(clock.get() + 3 * MICRO);
                net.advance(clock.get());
            };
            Site { transport, wait: Box::new(wait), address: ADDRESS, carrier: None }
        }
    }

    halfmoon_transport::conformance_tests!(sites(1));

    mod another_seed {
        use super::*;
        halfmoon_transport::conformance_tests!(sites(2));
    }
}

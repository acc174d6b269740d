//! Random operations on the lanes between two machines. A seed chooses the adapters, the size of the rings,
//! how often each operation comes, and then the steps.
//!
//! After each step, the counters of all links are computed anew. [`expected`] checks each byte that arrives.
//! From time to time the lanes *settle*: all that was sent has to arrive, and withdrawn memory has to be
//! free.
//!
//! No deadline of the transport passes here. So none can hide that two links wait for each other, and a slow
//! machine changes nothing.

mod expected;

use std::ops::Range;
use std::sync::LazyLock;

use fastrand::Rng;
use halfmoon_transport::{Endpoint, EndpointOptions, Event, SendError, Shared};
use halfmoon_wire::broken;

use super::*;
use crate::stand_in::Allowance;
use expected::{BYTES, Ending, Expected, LANES, Region, WRITE_MAX_BYTES};

const SEEDS: u64 = 12;
/// A planted bug has to be found within these seeds.
const PLANTED_SEEDS_MAX: u64 = 100;
const STEPS: usize = 300;

/// A time that no test reaches.
const NEVER: Duration = Duration::from_hours(24);

/// Lanes settle in far fewer turns than these, unless they wait for each other.
const SETTLE_TURNS_MAX: usize = 5000;

/// An operation of one machine, on one lane.
type Operation = fn(&mut World, usize, usize);

/// Each operation, with the highest weight that a seed may give it.
const OPERATIONS: [(Operation, usize); 14] = [
    (|world, side, lane| world.send(side, lane, 20), 30),
    (World::send_to_all, 10),
    (World::use_up_slots, 6),
    (|world, side, lane| world.write(side, lane, 21), 40),
    (World::write_many, 4),
    (World::prepare, 5),
    (World::expose, 10),
    (World::withdraw, 10),
    (World::expose_source_anew, 3),
    (|world, side, _| world.machines[side].endpoint.flush(), 20),
    (|world, side, _| world.poll(side), 60),
    (World::slow_down, 20),
    (World::end_lane, 2),
    (|world, _, _| world.settle(), 3),
];

/// Memory with [`BYTES`], from which writes leave.
static SOURCE: LazyLock<Arc<HeapMemory>> = LazyLock::new(|| {
    let source = HeapMemory::new(BYTES.len());
    memory::copy_in(source.words(), 0, &BYTES).unwrap();
    Arc::new(source)
});

struct Machine {
    endpoint: Endpoint<Rdma>,
    reactor: SharedReactor,
    /// The region of [`SOURCE`]. Without one, long writes from there are copied.
    source: Option<RegionId>,
}

/// Two machines, called *sides*. The first one dials.
struct World {
    rng: Rng,
    machines: [Machine; 2],
    network: StandIn,
    address: String,
    expected: Expected,
    /// What has happened that is rare.
    seen: Seen,
}

#[derive(Default, Debug)]
struct Seen {
    full_rings: usize,
    full_queues: usize,
    writes_to_withdrawn: usize,
    closed_lanes: usize,
    failed_lanes: usize,
}

impl World {
    fn new(seed: u64, seen: Seen) -> Self {
        let mut rng = Rng::with_seed(seed);
        let profiles = [Profile::MLX5, Profile::BNXT, Profile::IRDMA, Profile::MANA];
        let network = StandIn::new(rng.choice(profiles).unwrap());
        let mut machines = [StandIn::transport, StandIn::second_transport].map(|transport| {
            let reactor = Reactor::shared(Options::default()).unwrap();
            let mut transport = transport(&network, reactor.clone(), Choice::Rdma);
            transport.next_sweep += NEVER;
            let ring_bytes = 1 << rng.u8(14..=22);
            let options = EndpointOptions { ring_bytes, ..EndpointOptions::new(Vec::new()) };
            Machine { endpoint: Endpoint::new(transport, options), reactor, source: None }
        });
        let address = machines[1].endpoint.listen(&format!("{}:0", network.second_address()));
        let (address, expected) = (address.unwrap(), Expected::default());
        Self { rng, machines, network, address, expected, seen }
    }

    fn run(mut self) -> Seen {
        self.settle();
        let weighted = OPERATIONS.iter().flat_map(|&(operation, weight_max)| {
            std::iter::repeat_n(operation, self.rng.usize(..=weight_max))
        });
        let operations = Vec::from_iter(weighted);
        for _ in 0..STEPS {
            let (side, lane) = (self.rng.usize(..2), self.rng.usize(..LANES));
            self.rng.choice(&operations).unwrap()(&mut self, side, lane);
            self.finish_step();
        }
        self.settle();
        self.seen
    }

    /// Waits for the registrations in the background, so that a seed always runs the same way.
    fn finish_step(&mut self) {
        for machine in &mut self.machines {
            let transport = machine.endpoint.transport_mut();
            wait_for("the registrations", || {
                transport.take_registrations();
                !transport.exposures.has_orders()
            });
            assert_counters(transport);
        }
    }

    /// A part of [`BYTES`] with at most `2^bits` bytes. Each number of digits is equally likely.
    fn some_bytes(&mut self, bits: u32, len_max: usize) -> Range<usize> {
        let bits = self.rng.u32(..=bits);
        let len = self.rng.usize((1 << bits) / 2..=1 << bits).min(len_max);
        let start = self.rng.usize(..=BYTES.len() - len);
        start..start + len
    }

    fn send(&mut self, side: usize, lane: usize, bits: u32) {
        let id = self.expected.lanes[lane].ids[side];
        let bytes = self.some_bytes(bits, self.machines[side].endpoint.max_message_bytes(id));
        let (first, second) = BYTES[bytes.clone()].split_at(self.rng.usize(..=bytes.len()));
        let sent = self.machines[side].endpoint.send(id, &[first, second]);
        if self.is_accepted(side, lane, sent) {
            self.expected.note_message(side, lane, bytes);
        }
    }

    fn send_to_all(&mut self, side: usize, lane: usize) {
        let id = self.expected.lanes[lane].ids[side];
        let bytes = self.some_bytes(20, self.machines[side].endpoint.max_message_bytes(id));
        let mut shared = Shared::default();
        for lane in 0..LANES {
            let (id, message) = (self.expected.lanes[lane].ids[side], &BYTES[bytes.clone()]);
            let sent = self.machines[side].endpoint.send_shared(id, &[message], &mut shared);
            if self.is_accepted(side, lane, sent) {
                self.expected.note_message(side, lane, bytes.clone());
            }
        }
    }

    /// Sends short messages, each of which takes a slot of the peer. The peer may do the same meanwhile.
    fn use_up_slots(&mut self, side: usize, lane: usize) {
        let sides = if self.rng.bool() { side..side + 1 } else { 0..2 };
        for _ in 0..self.rng.u32(..2 * verbs::CONTROL_DEPTH) {
            for side in sides.clone() {
                self.send(side, lane, 4);
                self.machines[side].endpoint.flush();
            }
        }
    }

    /// Writes behind the last write to a region of the peer, even if that region is withdrawn.
    fn write(&mut self, side: usize, lane: usize, bits: u32) {
        let bytes = self.some_bytes(bits, WRITE_MAX_BYTES);
        let region = self.region_for(side, lane, bytes.len());
        self.write_to(side, lane, region, bytes);
    }

    fn write_to(&mut self, side: usize, lane: usize, region: usize, bytes: Range<usize>) {
        let source = if self.rng.u8(..3) == 0 {
            Source::Memory { memory: SOURCE.clone(), offset: bytes.start as u64, len: bytes.len() }
        } else {
            Source::bytes(&BYTES[bytes.clone()])
        };
        let token = (self.rng.u8(..4) == 0).then(|| Token(self.rng.u64(..)));
        let (id, to) = (self.expected.lanes[lane].ids[side], self.expected.regions[region].end());
        let posted = self.machines[side].endpoint.write(id, to, source, token);
        if self.is_accepted(side, lane, posted) {
            self.seen.writes_to_withdrawn +=
                usize::from(self.expected.regions[region].is_withdrawn);
            self.expected.note_write(side, lane, region, bytes, token);
        }
    }

    /// Posts enough writes to fill the adapter's queue, the staging area, or the link's queue.
    fn write_many(&mut self, side: usize, lane: usize) {
        let (count, len) = match self.rng.u8(..16) {
            0 => (6, WRITE_MAX_BYTES),
            1..8 => (40, 32 << 10),
            _ => (400, 100),
        };
        for _ in 0..count {
            let start = self.rng.usize(..=BYTES.len() - len);
            let region = self.region_for(side, lane, len);
            self.write_to(side, lane, region, start..start + len);
        }
    }

    /// A region of the peer with room for `len` bytes. If there is none, the peer exposes one.
    fn region_for(&mut self, side: usize, lane: usize, len: usize) -> usize {
        let fitting = self.expected.regions_with_room(1 - side, lane, len);
        self.rng.choice(fitting).unwrap_or_else(|| self.add_region(1 - side, lane, len))
    }

    /// Only a lane that ends may refuse something for another reason than that it is full.
    fn is_accepted(&mut self, side: usize, lane: usize, result: Result<(), SendError>) -> bool {
        let (lane, transport) =
            (&self.expected.lanes[lane], self.machines[side].endpoint.transport());
        match result {
            Ok(()) => {}
            Err(SendError::Full) if transport.has_room(lane.ids[side]) => self.seen.full_rings += 1,
            Err(SendError::Full) if lane.ending.is_none() => self.seen.full_queues += 1,
            Err(error) => assert!(lane.ending.is_some(), "{error}"),
        }
        result.is_ok()
    }

    fn prepare(&mut self, side: usize, lane: usize) {
        let region = self.region_for(side, lane, 0);
        let (id, region) = (self.expected.lanes[lane].ids[side], self.expected.regions[region].id);
        self.machines[side].endpoint.prepare(id, region);
    }

    fn expose(&mut self, side: usize, lane: usize) {
        self.add_region(side, lane, 0);
    }

    /// Exposes at least `len` bytes, to the peer on this lane or to all. Returns the region's index.
    fn add_region(&mut self, side: usize, lane: usize, len: usize) -> usize {
        let memory = Arc::new(HeapMemory::new(len.max(1 << self.rng.u8(16..=21))));
        let state = &self.expected.lanes[lane];
        let only_for = (self.rng.bool() && state.ending.is_none()).then_some(lane);
        let access = only_for.map_or(Access::Any, |_| Access::Lane(state.ids[side]));
        let id = self.machines[side].endpoint.expose(memory.clone(), access).unwrap();
        self.expected.regions.push(Region::new(side, only_for, id, memory));
        self.expected.regions.len() - 1
    }

    fn withdraw(&mut self, side: usize, lane: usize) {
        if let Some(region) = self.rng.choice(self.expected.regions_with_room(side, lane, 0)) {
            let region = &mut self.expected.regions[region];
            self.machines[side].endpoint.withdraw(region.id);
            region.is_withdrawn = true;
        }
    }

    /// Withdraws the memory from which writes leave, or exposes it.
    fn expose_source_anew(&mut self, side: usize, _: usize) {
        let Machine { endpoint, source, .. } = &mut self.machines[side];
        match source.take() {
            Some(region) => endpoint.withdraw(region),
            None => *source = Some(endpoint.expose(SOURCE.clone(), Access::Any).unwrap()),
        }
    }

    fn poll(&mut self, side: usize) {
        let expected = &mut self.expected;
        self.machines[side].endpoint.poll(&mut |event| expected.check(side, event));
    }

    /// Lets an adapter do its requests late, or report them late, or neither.
    fn slow_down(&mut self, side: usize, _: usize) {
        let [requests, reports] =
            [(); 2].map(|()| self.rng.choice([0, 1, 3, 20, 200, usize::MAX, usize::MAX]).unwrap());
        self.network.allow(side, Allowance { requests, reports });
    }

    /// Closes a lane, or lets its requests fail. It is dialled again when the lanes settle.
    fn end_lane(&mut self, side: usize, lane: usize) {
        let (lane, endpoint) = (&mut self.expected.lanes[lane], &mut self.machines[side].endpoint);
        let id = lane.ids[side];
        // A lane without room cannot publish its last messages any more.
        if lane.ending.is_none() && endpoint.transport().has_room(id) && self.rng.bool() {
            endpoint.close(id);
            let phase = &mut endpoint.transport_mut().lanes.get_mut(&id).unwrap().phase;
            let Phase::Closing { deadline, .. } = phase else { panic!("the lane is not closing") };
            *deadline += NEVER;
            lane.ending = Some(Ending::ClosedBy(side));
            self.seen.closed_lanes += 1;
        } else if let Some(link) = endpoint.transport().links.get(id) {
            self.network.break_queue_pair(link.local_end().queue_pair);
            lane.ending = Some(Ending::Failed);
            self.seen.failed_lanes += 1;
        }
    }

    fn settle(&mut self) {
        (0..2).for_each(|side| self.network.allow(side, Allowance::UNLIMITED));
        self.turn_until("all that was sent arrives", Expected::has_all_arrived);
        for lane in 0..LANES {
            if self.expected.lanes[lane].ending.is_some() {
                self.redial(lane);
            }
        }
        self.turn_until("withdrawn memory is free", Expected::is_withdrawn_memory_free);
        self.expected.check_regions();
    }

    /// Lets both sides work, without their TCP connections. A message follows the last write of each lane.
    fn turn_until(&mut self, what: &str, is_done: fn(&Expected) -> bool) {
        for _ in 0..SETTLE_TURNS_MAX {
            if is_done(&self.expected) {
                return;
            }
            for side in 0..2 {
                for lane in 0..LANES {
                    if self.expected.lanes[lane].ends_with_write(side) {
                        self.send(side, lane, 0);
                    }
                }
                self.poll(side);
            }
            self.finish_step();
        }
        panic!("the lanes stand still before {what}");
    }

    fn redial(&mut self, lane: usize) {
        self.wait_until("the end of the lane", |expected| {
            expected.lanes[lane].is_down == [true; 2]
        });
        // Failures of earlier lanes must not make this one use TCP.
        self.machines[0].endpoint.transport_mut().trials = TrialSchedule::new(Instant::now());
        self.machines[0].endpoint.dial(&self.address).unwrap();
        self.wait_until("the new lane", |expected| expected.new_ids.iter().all(Option::is_some));
        self.expected.replace_lane(lane);
        for (machine, id) in self.machines.iter().zip(self.expected.lanes[lane].ids) {
            assert!(machine.endpoint.transport().is_rdma(id));
        }
    }

    /// Lets both sides work, with their TCP connections.
    fn wait_until(&mut self, what: &str, is_done: impl Fn(&Expected) -> bool) {
        wait_for(what, || {
            for side in 0..2 {
                self.poll(side);
                self.machines[side].reactor.borrow_mut().turn().unwrap();
            }
            self.finish_step();
            is_done(&self.expected)
        });
    }
}

fn run_seeds(seeds: u64) -> Seen {
    (0..seeds).fold(Seen::default(), |seen, seed| {
        println!("seed {seed}");
        World::new(seed, seen).run()
    })
}

#[test]
fn random_operations_deliver_each_byte_and_keep_the_counters_right() {
    let seen = run_seeds(SEEDS);
    println!("{seen:?}");
    let Seen { full_rings, full_queues, writes_to_withdrawn, closed_lanes, failed_lanes } = seen;
    assert!(
        ![full_rings, full_queues, writes_to_withdrawn, closed_lanes, failed_lanes].contains(&0)
    );
}

#[test]
fn each_planted_bug_is_found() {
    let bugs = [
        "WriteTakesReservedSlot",
        "ReservedSlotStaysUnused",
        "StagedBytesFreedBeforeReport",
        "StagedBytesFreedWhileQueued",
        "MergedBytesAreNotCounted",
        "RegionRevokedAtOnce",
        "RegionRevokedAfterFirstPeer",
        "WritesGoOnAfterLeaving",
    ];
    let test: fn() = || _ = run_seeds(PLANTED_SEEDS_MAX);
    broken::assert_found(&bugs.map(|bug| (bug, test)));
    broken::assert_found(&[("WithdrawnRegionIsAnnounced", a_withdrawn_region_is_not_announced)]);
}

//! Tests of what Soft-RoCE cannot show: InfiniBand, bad networks, slow registrations, and counts.

mod random;

use std::assert_matches;
use std::sync::atomic::Ordering;

use super::*;
use crate::message::Fabric;
use crate::stand_in::{Profile, StandIn};
use crate::trial_schedule::PATIENCE;
use crate::work::Failure;

/// A node that listens, and a peer on another machine that dials it.
struct Pair {
    machine: StandIn,
    peer: Node,
    node: Node,
    address: String,
    to_node: LaneId,
    to_peer: LaneId,
}

const OVER_RDMA: [Option<Carrier>; 2] = [Some(Carrier::Rdma); 2];

fn over_tcp(at_peer: NoRdma, at_node: NoRdma) -> [Option<Carrier>; 2] {
    [at_peer, at_node].map(|why| Some(Carrier::Tcp(why)))
}

impl Pair {
    fn new(profile: Profile) -> Self {
        let machine = StandIn::new(profile);
        let peer = Node::with(|reactor| machine.transport(reactor, Choice::Auto));
        let mut node = Node::with(|reactor| machine.second_transport(reactor, Choice::Auto));
        let address = node.transport.listen(&format!("{}:0", machine.second_address())).unwrap();
        let none = LaneId::new(0, u32::MAX);
        Self { machine, peer, node, address, to_node: none, to_peer: none }
    }

    /// Dials a lane. Returns what carries it, first at the peer. Neither does if the lane has gone down.
    fn dial(&mut self) -> [Option<Carrier>; 2] {
        (self.to_node, self.to_peer) =
            connect(&mut self.peer, &mut self.node, &self.address, are_greeted);
        [self.peer.transport.carrier(self.to_node), self.node.transport.carrier(self.to_peer)]
    }

    fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        wait_for(what, || {
            self.peer.turn();
            self.node.turn();
            is_done(self)
        });
    }

    fn run_until_down(&mut self) {
        self.run_until("the end of the lane", |pair| {
            pair.peer.down_reason(pair.to_node).is_some()
                && pair.node.down_reason(pair.to_peer).is_some()
        });
    }

    /// Exposes memory of the node.
    fn expose(&mut self) -> (Arc<HeapMemory>, RegionId) {
        let (memory, region, _) =
            expose_to(&mut self.node, self.to_peer, &mut self.peer, self.to_node);
        (memory, region)
    }

    /// Lets the peer write the first word of a region.
    fn write(&mut self, region: RegionId, word: u64) {
        let (to, bytes) = (RemoteSpan { region, offset: 0 }, word.to_le_bytes());
        self.peer.transport.post_write(self.to_node, to, Source::bytes(&bytes), None).unwrap();
    }

    fn publish(&mut self, region: RegionId, offset: u64, word: u64) {
        self.peer.transport.publish(self.to_node, RemoteSpan { region, offset }, word).unwrap();
    }

    fn await_word(&mut self, memory: &HeapMemory, index: usize, word: u64) {
        self.run_until("a word", |_| memory.words()[index].load(Ordering::Acquire) == word.to_le());
    }
}

#[test]
fn machines_whose_ports_differ_talk_in_the_class_of_their_settings() {
    for profile in [Profile::MLX5, Profile::MLX5_IPOIB, Profile::MLX4_INFINIBAND, Profile::IRDMA] {
        let mut pair = Pair::new(profile);
        pair.machine.carry_only(3, 104);
        for node in [&mut pair.peer, &mut pair.node] {
            let settings = &mut node.transport.host.settings;
            (settings.service_level, settings.traffic_class) = (3, 104);
        }
        assert_eq!(pair.dial(), OVER_RDMA, "{profile:?}");
        assert_lane_works(&mut pair.peer, pair.to_node, &mut pair.node, pair.to_peer);
        assert_lane_works(&mut pair.node, pair.to_peer, &mut pair.peer, pair.to_node);
    }
}

#[test]
fn a_report_that_comes_just_before_its_queue_is_armed_keeps_the_node_awake() {
    let mut pair = Pair::new(Profile::MLX5);
    assert_eq!(pair.dial(), OVER_RDMA);
    let (_, region) = pair.expose();
    let queues = pair.node.transport.links.queues.clone();

    // The first report may still make an event. The second one makes none.
    for word in [1, 2] {
        pair.node.transport.poll(&mut Vec::new());
        queues.borrow_mut().take_events(&pair.node.transport.devices[0]);
        assert!(!queues.borrow_mut().ready());
        pair.write(region, word);
        pair.peer.transport.flush();
        pair.peer.turn();
    }
    assert!(queues.borrow_mut().arm(), "the node would sleep, and nothing would wake it");
}

#[test]
fn a_late_report_of_a_link_does_not_reach_the_next_one_in_its_slot() {
    let mut pair = Pair::new(Profile::MLX5);
    assert_eq!(pair.dial(), OVER_RDMA);
    let gone = pair.node.link(pair.to_peer).id();
    pair.node.transport.close(pair.to_peer, DownReason::Closed);
    pair.run_until_down();
    assert_eq!((pair.dial(), pair.to_peer.slot()), (OVER_RDMA, gone.lane_slot()));

    let outcome = Outcome::Failed(Failure { status: IBV_WC_REM_ACCESS_ERR, vendor: 0 });
    let report = Finished { id: gone.sending(), outcome };
    pair.node.transport.links.queues.borrow_mut().finished.push(report);
    pair.node.turn();
    assert_eq!(pair.node.transport.last_failure(), None);
    assert_lane_works(&mut pair.peer, pair.to_node, &mut pair.node, pair.to_peer);
}

#[test]
fn no_packet_goes_to_an_end_that_is_not_connected() {
    let mut pair = Pair::new(Profile::BNXT);
    assert_eq!(pair.dial(), OVER_RDMA);
    assert_eq!(pair.machine.counts().early_packets, 0);
}

#[test]
fn a_narrow_path_ends_on_tcp_whether_the_adapter_gives_up_in_time_or_not() {
    for profile in [Profile::BNXT, Profile::MLX5] {
        let mut pair = Pair::new(profile);
        pair.machine.narrow_path_to(1023);
        assert_eq!(pair.dial(), over_tcp(NoRdma::NarrowPath, NoRdma::NarrowPath));
    }
}

#[test]
fn a_blocked_port_ends_on_tcp_with_the_status_of_the_adapter() {
    let mut pair = Pair::new(Profile::BNXT);
    pair.machine.narrow_path_to(0);
    assert_eq!(pair.dial(), over_tcp(NoRdma::NoConnection, NoRdma::PeerCannot));
    let failure = pair.peer.transport.last_failure().unwrap().to_string();
    assert_eq!(failure, "RDMA failed: no answer on stand_in0 (status 12, vendor error 0x81)");
    assert_eq!(pair.dial(), over_tcp(NoRdma::FailedBefore, NoRdma::PeerCannot));
}

#[test]
fn a_node_that_is_told_to_use_rdma_does_not_dial_for_ever_if_its_adapter_gives_up_late() {
    let mut pair = Pair::new(Profile::MLX5);
    pair.peer.transport.choice = Choice::Rdma;
    pair.machine.narrow_path_to(0);
    assert_eq!(pair.dial(), [None; 2], "at first, the lane ends");

    pair.peer.transport.trials = TrialSchedule::new(Instant::now());
    pair.peer.transport.trials.note_broken_lane(&pair.address, Instant::now() - PATIENCE);
    assert_eq!(pair.dial()[0], Some(Carrier::Tcp(NoRdma::Late)));
    assert_eq!(pair.dial(), over_tcp(NoRdma::FailedBefore, NoRdma::PeerCannot));
}

#[test]
fn a_peer_that_closes_a_young_lane_gets_rdma_again_unless_its_link_has_failed() {
    let mut pair = Pair::new(Profile::MLX5);
    assert_eq!(pair.dial(), OVER_RDMA);
    pair.node.transport.close(pair.to_peer, DownReason::Closed);
    pair.run_until_down();

    assert_eq!(pair.dial(), OVER_RDMA);
    pair.node.transport.devices[0].break_completion_queues();
    pair.run_until_down();
    assert_eq!(pair.dial()[0], Some(Carrier::Tcp(NoRdma::FailedBefore)));
}

#[test]
fn infiniband_lanes_are_in_the_partition_of_their_interface_or_of_the_settings() {
    for (setting, expected) in [(None, 0x8013), (Some(0x12), 0x8012)] {
        let mut pair = Pair::new(Profile::MLX5_IPOIB);
        pair.peer.transport.host.settings.pkey = setting;
        pair.node.transport.host.settings.pkey = setting;
        assert_eq!(pair.dial(), OVER_RDMA);
        let fabric = pair.peer.link(pair.to_node).address().fabric;
        assert_matches!(fabric, Fabric::InfiniBand { pkey, .. } if pkey == expected);
    }
}

#[test]
fn infiniband_ports_that_cannot_talk_use_tcp_and_say_why() {
    use NoRdma::{NoPartition, OtherFabric, PeerCannot};
    for (at_peer, at_node, expected) in [
        (0x8044, 0x8012, over_tcp(NoPartition, PeerCannot)),
        (0x8013, 0x8012, over_tcp(PeerCannot, OtherFabric)),
        // Both are limited members.
        (0xffff, 0xffff, over_tcp(PeerCannot, OtherFabric)),
    ] {
        let mut pair = Pair::new(Profile::MLX5_IPOIB);
        pair.peer.transport.host.settings.pkey = Some(at_peer);
        pair.node.transport.host.settings.pkey = Some(at_node);
        assert_eq!(pair.dial(), expected);
    }
}

#[test]
fn an_infiniband_node_uses_tcp_with_a_node_on_roce() {
    let mut pair = Pair::new(Profile::MLX5);
    pair.peer = Pair::new(Profile::MLX5_IPOIB).peer;
    assert_eq!(pair.dial(), over_tcp(NoRdma::PeerCannot, NoRdma::OtherFabric));
}

#[test]
fn ports_without_a_usable_address_are_not_used() {
    for (profile, port) in [
        (Profile::EFA, Some("stand_in0")),
        (Profile::MLX4_INFINIBAND, None),
        (Profile::MLX4_INFINIBAND, Some("stand_in0:2")),
        (Profile::MLX5, Some("another")),
    ] {
        let mut pair = Pair::new(profile);
        pair.peer.transport.host.settings.port = port.map(|port| port.parse().unwrap());
        assert_eq!(pair.dial()[0], Some(Carrier::Tcp(NoRdma::NoAddress)), "{profile:?}");
    }
}

#[test]
fn watermarks_flow_while_a_large_region_is_registered() {
    for is_withdrawn_meanwhile in [false, true] {
        let mut pair = Pair::new(Profile::MLX5);
        assert_eq!(pair.dial(), OVER_RDMA);
        let (watermark, place) = pair.expose();
        let arena = Arc::new(HeapMemory::new(48 << 20));
        let landing = pair.node.transport.expose(arena.clone(), Access::Any).unwrap();

        let machine = pair.machine.clone();
        let held = machine.hold_registrations();
        for word in 1..=10 {
            assert!(!pair.peer.transport.prepare(pair.to_node, landing));
            pair.write(place, word);
            pair.await_word(&watermark, 0, word);
        }
        assert!(pair.node.transport.exposures.has_orders());
        if is_withdrawn_meanwhile {
            pair.node.transport.withdraw(landing);
        }
        drop(held);

        pair.run_until("the answer", |pair| pair.peer.transport.prepare(pair.to_node, landing));
        pair.write(landing, 1);
        pair.write(place, 11);
        pair.await_word(&watermark, 0, 11);
        pair.await_word(&arena, 0, u64::from(!is_withdrawn_meanwhile));
        pair.node.transport.withdraw(landing);
        pair.run_until("the release of the memory", |_| Arc::strong_count(&arena) == 1);
    }
}

#[test]
fn a_withdrawn_region_is_not_announced() {
    let mut pair = Pair::new(Profile::MLX5);
    assert_eq!(pair.dial(), OVER_RDMA);
    let hold_up_node = |pair: &mut Pair, len| {
        let region = pair.peer.transport.expose(Arc::new(HeapMemory::new(len)), Access::Any);
        let to = RemoteSpan { region: region.unwrap(), offset: 0 };
        pair.node.transport.post_write(pair.to_peer, to, Source::bytes(&[1]), None).unwrap();
    };

    // The control messages about the region wait, each behind a write whose target the node has to ask for.
    let machine = pair.machine.clone();
    hold_up_node(&mut pair, 2 << 20);
    let memory = Arc::new(HeapMemory::new(4096));
    let region = pair.node.transport.expose(memory.clone(), Access::Lane(pair.to_peer)).unwrap();
    let held = machine.hold_registrations();
    hold_up_node(&mut pair, 4096);
    pair.node.transport.withdraw(region);

    // The answer to a question overtakes them. The peer leaves the region, and so it is revoked.
    pair.write(region, 1);
    pair.run_until("the revocation", |_| Arc::strong_count(&memory) == 1);
    drop(held);
    pair.run_until("the controls", |pair| {
        assert_eq!(pair.peer.link(pair.to_node).remote(region), None, "the key is not valid");
        pair.node.link(pair.to_peer).is_empty()
    });
}

#[test]
fn memory_that_cannot_be_locked_ends_on_tcp() {
    let mut pair = Pair::new(Profile::MLX5);
    pair.machine.limit_registrations_to(64 << 10);
    assert_eq!(pair.dial(), over_tcp(NoRdma::Memory, NoRdma::Memory));

    pair.machine.limit_registrations_to(8 << 20);
    assert_eq!(pair.dial(), OVER_RDMA);
    let large = Arc::new(HeapMemory::new(32 << 20));
    pair.node.transport.expose(large, Access::Lane(pair.to_peer)).unwrap();
    pair.run_until_down();
    assert_eq!(pair.dial(), over_tcp(NoRdma::Memory, NoRdma::PeerCannot));
}

#[test]
fn a_node_that_is_told_to_use_rdma_gives_up_if_a_staging_region_cannot_be_locked() {
    for is_at_peer in [false, true] {
        let mut pair = Pair::new(Profile::MLX5);
        pair.peer.transport.choice = Choice::Rdma;
        pair.machine.limit_registrations_to(8 << 20);
        pair.peer.transport.trials.note_broken_lane(&pair.address, Instant::now() - PATIENCE);
        assert_eq!(pair.dial(), OVER_RDMA);

        let (node, lane) = if is_at_peer {
            (&mut pair.peer, pair.to_node)
        } else {
            (&mut pair.node, pair.to_peer)
        };
        node.transport.expose(Arc::new(HeapMemory::new(32 << 20)), Access::Lane(lane)).unwrap();
        pair.run_until_down();
        let carriers = pair.dial();
        println!("seen: {carriers:?}");
        assert_eq!(carriers, over_tcp(NoRdma::Memory, NoRdma::PeerCannot));
    }
}

#[test]
fn nothing_wakes_a_node_or_holds_its_memory_after_a_hardware_adapter_is_taken_away() {
    let mut pair = Pair::new(Profile::MLX5);
    assert_eq!(pair.dial(), OVER_RDMA);
    let (memory, _) = pair.expose();
    pair.machine.take_away();
    pair.run_until_down();
    pair.run_until("the release of the adapter", |pair| pair.machine.counts().open == 0);

    let is_woken = |_: &u32| {
        pair.node.turn();
        pair.node.reactor.borrow().has_done(pair.node.transport.user)
    };
    let (wakes, holders) = ((0..100).filter(is_woken).count(), Arc::strong_count(&memory) - 1);
    println!("seen: {wakes} events in 100 turns, and {holders} holders of the memory");
    // One event of each kind may have been under way.
    assert!(wakes <= 2 && holders == 0);
    assert_eq!(pair.dial(), over_tcp(NoRdma::NoDevice, NoRdma::NoDevice));
}

#[test]
fn a_write_and_the_word_that_publishes_it_are_one_work_request() {
    let mut pair = Pair::new(Profile::BNXT);
    assert_eq!(pair.dial(), OVER_RDMA);
    let (memory, region) = pair.expose();
    pair.publish(region, 8, 1);
    pair.await_word(&memory, 1, 1);

    let before = pair.machine.counts();
    for word in 2..=65 {
        pair.write(region, word);
        pair.publish(region, 8, word);
        pair.peer.transport.flush();
    }
    let after = pair.machine.counts();
    assert_eq!((after.requests - before.requests, after.inline - before.inline), (64, 64));
    assert_eq!(after.reported - before.reported, 2);
    pair.await_word(&memory, 1, 65);
}

#[test]
fn any_word_can_be_published_but_only_within_a_region() {
    for (wrong_region, wrong_offset) in [(0, 4), (0, 4096), (0, u64::MAX - 7), (99, 8)] {
        let mut pair = Pair::new(Profile::MLX5);
        assert_eq!(pair.dial(), OVER_RDMA);
        let (memory, region) = pair.expose();
        for (index, word) in
            [(1, 1), (1, 1 << 24), (1, 2 << 24), (2, 2 << 24), (2, u64::MAX), (2, 3), (2, 2)]
        {
            pair.write(region, word);
            pair.publish(region, 8 * index as u64, word);
            pair.await_word(&memory, index, word);
        }

        pair.publish(RegionId(region.0 + wrong_region), wrong_offset, 1);
        pair.run_until_down();
        assert_eq!(pair.node.down_reason(pair.to_peer), Some(&DownReason::OutOfBounds));
    }
}

#[test]
fn links_share_completion_queues_and_a_poll_names_only_lanes_with_writes() {
    let mut pair = Pair::new(Profile::MLX5);
    for lanes in 1..=65_u64 {
        assert_eq!(pair.dial(), OVER_RDMA);
        assert_eq!(pair.machine.counts().queues, 2 * lanes.div_ceil(64));
    }

    let (_, region) = pair.expose();
    pair.write(region, 1);
    pair.peer.transport.flush();
    for expected in [&[pair.to_peer][..], &[]] {
        pair.node.transport.poll(&mut Vec::new());
        assert_eq!(pair.node.transport.written_lanes(), Some(expected));
    }
}

#[test]
fn writes_that_follow_each_other_are_one_work_request() {
    let mut pair = Pair::new(Profile::BNXT);
    assert_eq!(pair.dial(), OVER_RDMA);
    let (memory, region) = pair.expose();

    let before = pair.machine.counts().requests;
    for index in (0..50).chain(51..100_u64) {
        let (to, bytes) = (RemoteSpan { region, offset: 8 * index }, index.to_le_bytes());
        pair.peer.transport.post_write(pair.to_node, to, Source::bytes(&bytes), None).unwrap();
    }
    pair.await_word(&memory, 99, 99);
    pair.await_word(&memory, 50, 0);
    assert_eq!(pair.machine.counts().requests - before, 2);
}

#[test]
fn a_long_message_is_copied_once_and_its_copy_stays_until_each_lane_has_sent_it() {
    const LEN: usize = 600 << 10;
    let mut pair = Pair::new(Profile::MLX5);
    // There are more messages than chunks.
    let mut copies = [None; 9];
    let lanes = [(); 2].map(|()| {
        assert_eq!(pair.dial(), OVER_RDMA);
        let memory = Arc::new(HeapMemory::new(copies.len() * LEN));
        let region = pair.node.transport.expose(memory.clone(), Access::Any).unwrap();
        pair.run_until("the region", |pair| pair.peer.transport.prepare(pair.to_node, region));
        (pair.to_node, region, memory)
    });

    // The second round uses the chunks again.
    for first in [1, 101] {
        copies.fill(None);
        let positions = lanes.each_ref().map(|(lane, region, _)| {
            for (index, copy) in copies.iter_mut().enumerate() {
                let to = RemoteSpan { region: *region, offset: (index * LEN) as u64 };
                let bytes = vec![first + index as u8; LEN];
                let source = Source::Bytes { head: &bytes[..8], parts: &[&bytes[8..]], tail: &[] };
                pair.peer.transport.post_shared(*lane, to, source, copy).unwrap();
            }
            copies
        });
        assert_eq!((positions[0], copies.iter().flatten().count()), (positions[1], 8));

        for (_, _, memory) in &lanes {
            pair.await_word(memory, memory.words().len() - 1, u64::from_le_bytes([first + 8; 8]));
            for (byte, found) in (first..).zip(bytes_of(memory).chunks(LEN)) {
                assert!(found == vec![byte; LEN], "message {byte} has changed");
            }
        }
        pair.peer.turn();
    }

    pair.machine.unplug();
    pair.run_until("the release of the adapter", |pair| pair.machine.counts().open == 0);
}

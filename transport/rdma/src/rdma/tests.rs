//! Tests with peers that break the rules, and with adapters that fail or are removed.
//!
//! In most tests, a node has lanes with two peers. A `rogue` bypasses its transport, and hands forbidden
//! requests to its adapter. A `friend` keeps to the rules, and its lane must not be harmed.

pub(super) mod adapter;
mod conformance;
mod on_stand_in;

use std::time::Instant;

use halfmoon_reactor::{Options, Reactor};
use halfmoon_transport::{HeapMemory, memory};
use rdma_sys::ibv_wc_status::IBV_WC_REM_ACCESS_ERR;

use super::*;
use crate::link::{Link, rogue};
use crate::verbs;
use crate::work::{Outcome, RemoteKey};
use adapter::RemovableDevice;

/// A node, and what its transport has reported.
struct Node {
    transport: Rdma,
    reactor: SharedReactor,
    occurrences: Vec<Occurrence>,
}

impl Node {
    fn new() -> Self {
        Self::with(adapter::transport)
    }

    fn with(transport: impl FnOnce(SharedReactor) -> Rdma) -> Self {
        let reactor = Reactor::shared(Options::default()).unwrap();
        let transport = transport(reactor.clone());
        Self { transport, reactor, occurrences: Vec::new() }
    }

    fn turn(&mut self) {
        self.transport.poll(&mut self.occurrences);
        self.transport.flush();
        assert_counters(&mut self.transport);
        self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }

    /// Why a lane went down. `None`: it is not down.
    fn down_reason(&self, lane: LaneId) -> Option<&DownReason> {
        self.occurrences.iter().find_map(|occurrence| {
            let Occurrence::Down { lane: down_lane, reason } = occurrence else { return None };
            (*down_lane == lane).then_some(reason)
        })
    }

    fn link(&mut self, lane: LaneId) -> &mut Link {
        self.transport.links.get_mut(lane).unwrap()
    }

    /// How many control messages a lane has taken without telling its peer.
    fn unreturned_controls(&self, lane: LaneId) -> u32 {
        self.transport.links.get(lane).map_or(0, Link::unreturned_controls)
    }

    /// The status of the last request that the test has handed directly to the adapter. `None`: the request
    /// has not failed yet.
    fn failure(&mut self, lane: LaneId) -> Option<u32> {
        let mut all = Vec::new();
        self.transport.links.get(lane)?.completions().take(&mut all);
        let last = all.iter().rfind(|finished| finished.id == rogue::REQUEST_ID)?;
        if let Outcome::Failed(failure) = last.outcome { Some(failure.status) } else { None }
    }
}

/// Checks the counters of all links.
fn assert_counters(transport: &mut Rdma) {
    transport.links.lanes_where(|link| {
        link.assert_counters();
        false
    });
}

/// Calls `is_done` until it returns `true`. `what` names what is waited for.
pub(super) fn wait_for(what: &str, mut is_done: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_mins(1);
    while !is_done() {
        assert!(Instant::now() < end, "timed out waiting for {what}");
    }
}

/// A node that listens at the address of the tests' adapter, and its full address.
fn listening() -> (Node, String) {
    listening_at(&adapter::host())
}

fn listening_at(host: &str) -> (Node, String) {
    let mut node = Node::new();
    let address = node.transport.listen(&format!("{host}:0")).unwrap();
    (node, address)
}

/// Makes `peer` dial `node`. Both send their greetings, and run until `is_done` returns `true`. Returns the
/// peer's lane to the node, and the node's lane to the peer.
fn connect(
    peer: &mut Node,
    node: &mut Node,
    address: &str,
    is_done: impl Fn(&Node, &Node, LaneId) -> bool,
) -> (LaneId, LaneId) {
    peer.occurrences.clear();
    node.occurrences.clear();
    let to_node = peer.transport.dial(address).unwrap();
    peer.transport.greet(to_node, b"peer");

    let mut to_peer = None;
    wait_for("both greetings", || {
        node.turn();
        if let Some(Occurrence::Incoming { lane }) = node.occurrences.first().cloned() {
            node.occurrences.clear();
            node.transport.greet(lane, b"node");
            to_peer = Some(lane);
        }
        peer.turn();
        to_peer.is_some() && is_done(peer, node, to_node)
    });
    (to_node, to_peer.unwrap())
}

fn are_greeted(peer: &Node, node: &Node, _: LaneId) -> bool {
    !peer.occurrences.is_empty() && !node.occurrences.is_empty()
}

/// Connects a new peer to `node` over RDMA. Returns the peer, its lane to the node, and the node's lane to
/// it.
fn new_peer(node: &mut Node, address: &str) -> (Node, LaneId, LaneId) {
    let mut peer = Node::new();
    let (to_node, to_peer) = connect(&mut peer, node, address, are_greeted);
    peer.occurrences.clear();
    node.occurrences.clear();
    assert!(peer.transport.is_rdma(to_node) && node.transport.is_rdma(to_peer));
    assert_eq!(peer.transport.carrier(to_node), Some(Carrier::Rdma));
    (peer, to_node, to_peer)
}

/// Exposes memory of `node` to the peer on a lane. Returns the memory, its region, and what the peer's
/// adapter needs to write there.
fn expose_to(
    node: &mut Node,
    to_peer: LaneId,
    peer: &mut Node,
    to_node: LaneId,
) -> (Arc<HeapMemory>, RegionId, RemoteKey) {
    let memory = Arc::new(HeapMemory::new(4096));
    let region = node.transport.expose(memory.clone(), Access::Lane(to_peer)).unwrap();
    let mut key = None;
    wait_for("the key of the region", || {
        node.turn();
        peer.turn();
        key = peer.link(to_node).remote(region);
        key.is_some()
    });
    (memory, region, key.unwrap())
}

fn bytes_of(memory: &HeapMemory) -> Vec<u8> {
    let mut bytes = Vec::new();
    memory::append_out(memory.words(), 0, memory.len_bytes(), &mut bytes).unwrap();
    bytes
}

/// Checks that the lane of two nodes still carries writes, from `peer` to `node`.
fn assert_lane_works(peer: &mut Node, to_node: LaneId, node: &mut Node, to_peer: LaneId) {
    let (memory, region, _) = expose_to(node, to_peer, peer, to_node);
    let to = RemoteSpan { region, offset: 8 };
    peer.transport.post_write(to_node, to, Source::bytes(&[7; 8]), Some(Token(1))).unwrap();
    wait_for("a completion", || {
        peer.turn();
        node.turn();
        peer.occurrences.contains(&Occurrence::Completed { lane: to_node, token: Token(1) })
    });
    assert_eq!(bytes_of(&memory)[8..16], [7; 8]);
}

#[test]
fn the_adapter_refuses_a_peer_that_goes_on_writing_to_a_withdrawn_region() {
    let (mut node, address) = listening();
    let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
    let (mut rogue, to_node, to_rogue) = new_peer(&mut node, &address);
    let (memory, region, key) = expose_to(&mut node, to_rogue, &mut rogue, to_node);
    rogue.link(to_node).write_anywhere(key, &[1; 64]);
    wait_for("the first write of the rogue", || {
        node.turn();
        bytes_of(&memory)[..64] == [1; 64]
    });

    // From here on, the rogue does not poll. So it never learns that it has to stop writing to the region.
    node.transport.withdraw(region);
    wait_for("the revocation of the region", || {
        node.turn();
        !node.transport.exposures.is_registered(region)
    });

    rogue.link(to_node).write_anywhere(key, &[2; 64]);
    let mut failure = None;
    wait_for("the refusal", || {
        node.turn();
        failure = failure.or(rogue.failure(to_node));
        failure.is_some()
    });
    assert_eq!(failure, Some(IBV_WC_REM_ACCESS_ERR));
    assert_eq!(bytes_of(&memory)[..64], [1; 64]);

    wait_for("the end of its lane", || {
        node.turn();
        node.down_reason(to_rogue).is_some()
    });

    assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
}

#[test]
fn a_withdrawn_region_is_revoked_although_a_write_from_its_memory_still_waits() {
    let (mut node, address) = listening();
    let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
    let (mut rogue, to_node, to_rogue) = new_peer(&mut node, &address);
    let memory = Arc::new(HeapMemory::new(64 << 10));
    let region = node.transport.expose(memory.clone(), Access::Lane(to_rogue)).unwrap();
    let mut key = None;
    wait_for("the key of the region", || {
        node.turn();
        rogue.turn();
        key = rogue.link(to_node).remote(region);
        key.is_some()
    });

    // The node writes from the same memory to the friend. This write waits, because the friend has to be
    // asked where its memory is, and does not poll yet.
    memory::copy_in(memory.words(), 0, &[7; 64 << 10]).unwrap();
    let landing = Arc::new(HeapMemory::new(64 << 10));
    let to = friend.transport.expose(landing.clone(), Access::Any).unwrap();
    let to = RemoteSpan { region: to, offset: 0 };
    let source = Source::Memory { memory: memory.clone(), offset: 0, len: 64 << 10 };
    node.transport.post_write(to_friend, to, source, Some(Token(5))).unwrap();
    node.turn();

    node.transport.withdraw(region);
    wait_for("the revocation of the region", || {
        node.turn();
        !node.transport.exposures.is_registered(region)
    });
    assert_eq!(Arc::strong_count(&memory), 1, "something still holds the memory");

    rogue.link(to_node).write_anywhere(key.unwrap(), &[2; 64]);
    let mut failure = None;
    wait_for("the refusal", || {
        node.turn();
        failure = failure.or(rogue.failure(to_node));
        failure.is_some()
    });
    assert_eq!(failure, Some(IBV_WC_REM_ACCESS_ERR));

    wait_for("the write that waited", || {
        node.turn();
        friend.turn();
        node.occurrences.contains(&Occurrence::Completed { lane: to_friend, token: Token(5) })
    });
    assert_eq!(bytes_of(&landing), [7; 64 << 10]);
    assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
}

#[test]
fn if_a_completion_queue_cannot_be_read_its_lane_goes_down() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    node.transport.devices[0].break_completion_queues();
    wait_for("the end of the lane", || {
        node.turn();
        peer.turn();
        node.down_reason(to_peer).is_some()
    });

    let why = "a completion queue does not work".to_owned();
    assert_eq!(node.down_reason(to_peer), Some(&DownReason::Adapter { why }));
    wait_for("the end of the lane at the peer", || {
        peer.turn();
        node.turn();
        peer.down_reason(to_node).is_some()
    });
}

#[test]
fn a_peer_that_sends_more_control_messages_than_there_is_room_for_loses_its_lane() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    let before = node.unreturned_controls(to_peer);
    // The peer may send 128 control messages (`CONTROL_DEPTH`) before it hears that there is room again. The
    // node takes the control messages but does not flush, so it never says that. The control messages come in
    // two parts, so that the node's adapter does not run out of slots.
    for count in [100, 60] {
        let link = peer.link(to_node);
        (0..count).for_each(|_| link.send_uncounted_control());
        wait_for("the controls, or the end of the lane", || {
            node.transport.poll(&mut node.occurrences);
            node.reactor.borrow_mut().turn().unwrap();
            node.down_reason(to_peer).is_some()
                || node.unreturned_controls(to_peer) == before + count
        });
    }

    assert_eq!(node.down_reason(to_peer), Some(&DownReason::Corrupt));
}

#[test]
fn a_peer_cannot_write_any_more_once_its_lane_is_closed() {
    let (mut node, address) = listening();
    let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
    let (mut rogue, to_node, to_rogue) = new_peer(&mut node, &address);
    let (memory, _, key) = expose_to(&mut node, to_rogue, &mut rogue, to_node);
    node.transport.close(to_rogue, DownReason::Closed);
    wait_for("the end of the lane", || {
        node.turn();
        node.down_reason(to_rogue).is_some()
    });

    rogue.link(to_node).write_anywhere(key, &[2; 64]);
    // When a later write has arrived, the write of the rogue would have arrived, too.
    assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
    assert!(bytes_of(&memory).iter().all(|byte| *byte == 0));
}

#[test]
fn when_a_device_is_removed_its_lanes_go_down_and_the_next_ones_use_tcp() {
    let own = RemovableDevice::new();
    let (mut node, address) = listening_at(RemovableDevice::host());
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    assert_lane_works(&mut peer, to_node, &mut node, to_peer);
    // This region belongs to no lane, so its registration is not dropped when a lane ends.
    let shared = node.transport.expose(Arc::new(HeapMemory::new(4096)), Access::Any).unwrap();
    let to = RemoteSpan { region: shared, offset: 0 };
    peer.transport.post_write(to_node, to, Source::bytes(&[7; 8]), Some(Token(2))).unwrap();
    wait_for("a write to the region for all peers", || {
        peer.turn();
        node.turn();
        peer.occurrences.contains(&Occurrence::Completed { lane: to_node, token: Token(2) })
    });

    peer.occurrences.clear();
    RemovableDevice::remove(|| {
        peer.turn();
        node.turn();
    });
    wait_for("the end of the lane on both sides", || {
        peer.turn();
        node.turn();
        peer.down_reason(to_node).is_some() && node.down_reason(to_peer).is_some()
    });

    // One side ends the lane first. The other learns of it from its device or from the connection.
    let reason = DownReason::Lost(std::io::ErrorKind::NetworkDown);
    let reasons = [peer.down_reason(to_node).cloned(), node.down_reason(to_peer).cloned()];
    assert!(reasons.contains(&Some(reason)), "{reasons:?}");

    let before = node.transport.traffic();
    assert_eq!((before.tcp.bytes, before.rdma.lanes), (0, 0));

    let (to_node, to_peer) = connect(&mut peer, &mut node, &address, are_greeted);
    assert!(!peer.transport.is_rdma(to_node) && !node.transport.is_rdma(to_peer));
    assert_eq!(node.transport.traffic().tcp.lanes, 1);
    drop(own);
}

#[test]
fn a_device_whose_events_cannot_be_read_is_closed_at_once() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    node.transport.devices[0].break_events();
    // The next regular check is far away, so only an event can make the node check its devices.
    node.transport.next_check = Instant::now() + Duration::from_hours(1);
    peer.link(to_node).send_uncounted_control();
    wait_for("the end of the lane", || {
        node.turn();
        peer.turn();
        node.down_reason(to_peer).is_some()
    });

    let reason = DownReason::Lost(std::io::ErrorKind::NetworkDown);
    assert_eq!(node.down_reason(to_peer), Some(&reason));
    assert!(node.transport.devices.is_empty());
}

#[test]
fn if_the_first_words_take_long_the_next_lane_to_that_address_uses_tcp() {
    /// A lane whose peer does not answer.
    struct Case {
        /// The time until the negotiation's deadline. A new negotiation has three seconds (`DECIDE_TIME`).
        left_ms: u64,
        /// Whether the side that dialled closes the lane instead of waiting.
        hangs_up: bool,
        /// Whether the next lane to the same address has to use TCP at once.
        avoids_rdma: bool,
    }

    let (mut node, address) = listening();
    for Case { left_ms, hangs_up, avoids_rdma } in [
        // The deadline is far away. So the negotiation does not count as slow, however slow the test is.
        Case { left_ms: 60_000, hangs_up: true, avoids_rdma: false },
        // The negotiation has taken 300 ms. That is more than `USUAL_TIME`, so it counts as slow.
        Case { left_ms: 2700, hangs_up: true, avoids_rdma: true },
        Case { left_ms: 0, hangs_up: false, avoids_rdma: true },
    ] {
        let mut peer = Node::new();
        // Both sides run only until they have begun to negotiate between RDMA and TCP. The negotiation never
        // comes to a decision, because the node gets no further turn.
        let (to_node, _) = connect(&mut peer, &mut node, &address, |peer, _, lane| {
            let state = peer.transport.lanes.get(&lane);
            let conversation = state.and_then(|state| state.conversation.as_ref());
            conversation.is_some_and(Conversation::has_begun)
        });

        peer.transport.choice = Choice::Auto;
        let conversation =
            peer.transport.lanes.get_mut(&to_node).unwrap().conversation.as_mut().unwrap();
        conversation.deadline = Some(Instant::now() + Duration::from_millis(left_ms));
        if hangs_up {
            peer.transport.close(to_node, DownReason::Closed);
        }

        wait_for("the end of the negotiation", || {
            peer.turn();
            !peer.transport.lanes.contains_key(&to_node)
        });

        assert_eq!(peer.transport.trials.avoids_rdma(&address), avoids_rdma, "{left_ms} ms left");
    }
}

#[test]
fn a_lane_whose_writes_do_not_complete_goes_down_although_its_tcp_connection_lives() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    let (_, region, _) = expose_to(&mut node, to_peer, &mut peer, to_node);

    // The node's end of the link is gone from its adapter. Its TCP connection stays.
    node.transport.links.remove(to_peer);

    let to = RemoteSpan { region, offset: 0 };
    peer.transport.post_write(to_node, to, Source::bytes(&[1; 8]), Some(Token(1))).unwrap();
    wait_for("the end of the lane", || {
        peer.turn();
        peer.down_reason(to_node).is_some()
    });

    // Either the adapter gives up, or the node sees that it has stalled.
    let reason = peer.down_reason(to_node).unwrap().clone();
    let has_stalled = reason == DownReason::Lost(std::io::ErrorKind::TimedOut);
    assert!(has_stalled || reason.to_string().contains("(status 12, "), "{reason}");
    assert_eq!(peer.occurrences, [Occurrence::Down { lane: to_node, reason }]);
}

#[test]
fn the_adapter_refuses_writes_past_the_end_of_a_region_and_writes_with_another_key() {
    for (offset, changed_key_bits) in [(4092, 0), (0, 1)] {
        let (mut node, address) = listening();
        let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
        let (mut rogue, to_node, to_rogue) = new_peer(&mut node, &address);
        let (memory, _, mut key) = expose_to(&mut node, to_rogue, &mut rogue, to_node);

        key.address += offset;
        key.rkey ^= changed_key_bits;
        rogue.link(to_node).write_anywhere(key, &[3; 8]);
        let mut failure = None;
        wait_for("the refusal", || {
            node.turn();
            failure = failure.or(rogue.failure(to_node));
            failure.is_some() && node.down_reason(to_rogue).is_some()
        });

        assert_eq!(failure, Some(IBV_WC_REM_ACCESS_ERR));
        let reason = node.down_reason(to_rogue).unwrap().to_string();
        assert!(reason.contains("(status 5, "), "{reason}");
        assert!(bytes_of(&memory).iter().all(|byte| *byte == 0));
        assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
    }
}

#[test]
fn a_message_that_is_no_control_message_ends_its_lane_and_no_other() {
    let (mut node, address) = listening();
    let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
    let (mut stranger, to_node, to_stranger) = new_peer(&mut node, &address);
    stranger.link(to_node).send_uncounted(&[0xa5; crate::control::CONTROL_BYTES]);
    wait_for("the end of its lane", || {
        node.turn();
        node.down_reason(to_stranger).is_some()
    });
    assert_eq!(node.down_reason(to_stranger), Some(&DownReason::Corrupt));
    assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
}

#[test]
fn a_peer_that_ends_in_the_middle_of_a_long_write_harms_no_other_lane() {
    let (mut node, address) = listening();
    let (mut friend, friend_to_node, to_friend) = new_peer(&mut node, &address);
    let (mut gone, to_node, to_gone) = new_peer(&mut node, &address);
    let memory = Arc::new(HeapMemory::new(8 << 20));
    let region = node.transport.expose(memory.clone(), Access::Lane(to_gone)).unwrap();
    let to = RemoteSpan { region, offset: 0 };
    gone.transport.post_write(to_node, to, Source::bytes(&vec![9; 8 << 20]), None).unwrap();
    wait_for("the beginning of the write", || {
        node.turn();
        gone.turn();
        memory.words()[0].load(std::sync::atomic::Ordering::Acquire) != 0
    });

    drop(gone);
    wait_for("the end of its lane", || {
        node.turn();
        node.down_reason(to_gone).is_some()
    });

    let last = memory.words().last().unwrap();
    assert_eq!(last.load(std::sync::atomic::Ordering::Acquire), 0, "the write was over already");
    assert_lane_works(&mut friend, friend_to_node, &mut node, to_friend);
}

#[test]
fn a_lane_carries_many_more_batches_in_both_directions_than_there_is_room_for_at_once() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    let (at_node, region_of_node, _) = expose_to(&mut node, to_peer, &mut peer, to_node);
    let (_, region_of_peer, _) = expose_to(&mut peer, to_node, &mut node, to_peer);
    let batches = 5 * u64::from(verbs::CONTROL_DEPTH);

    let (mut posted, mut completed) = (0, [0, 0]);
    wait_for("all completions", || {
        for (end, lane, region) in
            [(&mut peer, to_node, region_of_node), (&mut node, to_peer, region_of_peer)]
        {
            if posted < batches {
                let to = RemoteSpan { region, offset: 0 };
                let word = (posted + 1).to_le_bytes();
                let post =
                    end.transport.post_write(lane, to, Source::bytes(&word), Some(Token(posted)));
                assert_eq!(post, Ok(()));
            }
            end.transport.flush();
            end.transport.poll(&mut end.occurrences);
        }
        posted += u64::from(posted < batches);

        for (end, count) in [&mut peer, &mut node].into_iter().zip(&mut completed) {
            for occurrence in end.occurrences.drain(..) {
                let Occurrence::Completed { token, .. } = occurrence else {
                    panic!("{occurrence:?}")
                };
                assert_eq!(token, Token(*count));
                *count += 1;
            }
        }

        completed == [batches; 2]
    });

    assert_eq!(bytes_of(&at_node)[..8], batches.to_le_bytes());
}

#[test]
fn long_writes_leave_a_region_without_a_copy_even_if_no_peer_writes_into_it() {
    let (mut node, address) = listening();
    let (mut peer, to_node, to_peer) = new_peer(&mut node, &address);
    let len = DIRECT_BYTES;
    let [source, target] = [(); 2].map(|()| Arc::new(HeapMemory::new(len)));
    let region = node.transport.expose(target, Access::Lane(to_peer)).unwrap();
    peer.transport.expose(source.clone(), Access::Any).unwrap();

    wait_for("a write that is not copied", || {
        node.turn();
        peer.turn();
        let (copied, to) = (peer.transport.copied_bytes, RemoteSpan { region, offset: 0 });
        let from = Source::Memory { memory: source.clone(), offset: 0, len };
        peer.transport.post_write(to_node, to, from, None).is_ok()
            && peer.transport.copied_bytes == copied
    });
}

//! The tests that every transport passes. Each rule of the [`contract`](crate::contract) has at least one.
//! Other tests send messages over lanes, or have a peer that breaks the rules.
//!
//! The tests of a transport call [`conformance_tests!`](crate::conformance_tests) with a *world*. A world is
//! a closure that creates one transport in each call. All of its transports can reach each other.
//!
//! The tests read no clock. A test fails if what it waits for has not happened after [`TURNS`] turns.

pub mod lanes;
pub mod messages;
pub mod strangers;

use halfmoon_wire::Versions;

use crate::carrier::Carrier;
use crate::contract::{
    DownReason, LaneId, Occurrence, RegionId, RemoteSpan, Source, Token, Transport,
};
use crate::endpoint::greeting::{self, Greeting};
use crate::endpoint::{Endpoint, EndpointOptions, Event};
use crate::mailbox::MIN_RING_BYTES;

/// The number of turns after which a test gives up.
pub const TURNS: usize = 20_000;

/// The address to listen on, for transports that can listen on any address.
pub const ADDRESS: &str = "127.0.0.1:0";

/// A transport under test, and what a test has to know of it.
pub struct Site<T> {
    /// The transport.
    pub transport: T,
    /// Waits for a short time, or until something happens.
    pub wait: Box<dyn FnMut()>,
    /// The address where the transport listens, and where its peers reach it.
    pub address: &'static str,
    /// The value that [`Transport::carrier`] has to return for a lane that is up.
    pub carrier: Option<Carrier>,
}

/// Defines all tests. The argument is an expression that makes a world: `FnMut() -> Site<_>`.
#[macro_export]
macro_rules! conformance_tests {
    ($world:expr) => {
        $crate::conformance_tests!(@each $world, lanes:
            writes_are_applied_and_complete_in_the_order_they_were_posted,
            a_completion_means_that_the_bytes_are_in_place,
            a_large_write_lands_exactly_where_it_was_sent,
            posting_neither_blocks_nor_completes_and_a_full_lane_refuses_writes,
            the_first_failure_kills_the_lane_and_what_had_not_completed_stays_unknown,
            what_was_posted_before_a_close_still_arrives,
            a_write_out_of_bounds_is_not_applied_in_any_part_and_kills_only_its_lane,
            a_write_to_an_unknown_region_or_to_that_of_another_lane_kills_the_lane,
            a_write_to_a_withdrawn_region_is_dropped_and_the_lane_lives,
            a_withdrawal_during_writes_keeps_the_lane_up_and_later_writes_are_dropped,
            a_lane_to_an_address_where_no_node_listens_goes_down,
        );
        $crate::conformance_tests!(@each $world, messages:
            messages_of_all_sizes_arrive_whole_and_in_order,
            a_message_that_arrives_in_pieces_is_not_taken_for_corrupt,
            shared_messages_arrive_on_each_lane_whatever_its_version_and_pace,
            hellos_are_exchanged,
            a_write_is_in_place_before_the_message_after_it,
            a_full_lane_reports_when_it_has_room_again,
            two_nodes_talk_in_the_newest_version_that_both_speak,
            a_message_that_was_sent_before_a_close_still_arrives,
            the_end_of_a_lane_is_reported_even_if_its_slot_is_reused_at_once,
        );
        $crate::conformance_tests!(@each $world, strangers:
            a_version_mismatch_is_reported_whichever_side_has_dialled,
            a_peer_without_a_valid_greeting_is_turned_away,
            a_peer_that_scribbles_over_its_ring_loses_its_lane_and_no_other_does,
            an_impossible_credit_kills_the_lane,
            an_impossible_extent_kills_the_lane,
            a_message_is_delivered_only_once_the_extent_covers_it,
            a_peer_that_dies_in_the_middle_of_a_message_delivers_nothing_of_it,
        );
    };
    (@each $world:expr, $part:ident: $($name:ident,)*) => {
        $(
            #[test]
            fn $name() {
                $crate::conformance::$part::$name($world);
            }
        )*
    };
}

/// Calls `is_done`, which runs a turn of each node, until it returns `true`.
fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    for _ in 0..TURNS {
        if is_done() {
            return;
        }
    }
    panic!("the test timed out waiting for {what}");
}

/// A transport without an endpoint on top, for tests that do what no endpoint would do.
struct BareEnd<T> {
    site: Site<T>,
    /// What has happened and was not taken yet.
    seen: Vec<Occurrence>,
}

impl<T: Transport> BareEnd<T> {
    fn new(site: Site<T>) -> Self {
        Self { site, seen: Vec::new() }
    }

    fn turn(&mut self) {
        self.site.transport.poll(&mut self.seen);
        self.site.transport.flush();
        (self.site.wait)();
    }

    /// Removes and returns the first occurrence that `wanted` accepts.
    fn take(&mut self, wanted: impl Fn(&Occurrence) -> bool) -> Option<Occurrence> {
        let index = self.seen.iter().position(wanted)?;
        Some(self.seen.remove(index))
    }

    fn is_down(&self, lane: LaneId) -> bool {
        self.seen.iter().any(|seen| match seen {
            Occurrence::Down { lane: down, .. } => *down == lane,
            Occurrence::Incoming { .. }
            | Occurrence::Greeted { .. }
            | Occurrence::Completed { .. } => false,
        })
    }
}

/// The two ends of a lane that is up. The sender has dialled.
struct Joined<End> {
    sender: End,
    receiver: End,
    /// The sender's id of the lane.
    to_receiver: LaneId,
    /// The receiver's id of the lane.
    to_sender: LaneId,
}

/// Joins two transports by a lane.
fn bare_pair<T: Transport>(world: &mut impl FnMut() -> Site<T>) -> Joined<BareEnd<T>> {
    let (mut sender, mut receiver) = (BareEnd::new(world()), BareEnd::new(world()));
    let address = receiver.site.transport.listen(receiver.site.address).expect("it listens");
    let (to_receiver, to_sender) = bare_join(&mut sender, &mut receiver, &address);
    Joined { sender, receiver, to_receiver, to_sender }
}

/// Dials from `sender` to where `receiver` listens. Returns both ids of the lane, first that of the sender.
fn bare_join<T: Transport>(
    sender: &mut BareEnd<T>,
    receiver: &mut BareEnd<T>,
    address: &str,
) -> (LaneId, LaneId) {
    let to_receiver = sender.site.transport.dial(address).expect("it dials");
    sender.site.transport.greet(to_receiver, b"from the sender");

    let mut to_sender = None;
    wait_until("both greetings", || {
        sender.turn();
        receiver.turn();
        if let Some(Occurrence::Incoming { lane }) =
            receiver.take(|seen| matches!(seen, Occurrence::Incoming { .. }))
        {
            receiver.site.transport.greet(lane, b"from the receiver");
            to_sender = Some(lane);
        }
        [&*sender, &*receiver]
            .iter()
            .all(|end| end.seen.iter().any(|seen| matches!(seen, Occurrence::Greeted { .. })))
    });

    let to_sender = to_sender.expect("a peer that has greeted has dialled before");
    let heard = sender.take(|seen| matches!(seen, Occurrence::Greeted { .. }));
    assert_eq!(
        heard,
        Some(Occurrence::Greeted { lane: to_receiver, greeting: b"from the receiver".to_vec() })
    );
    let heard = receiver.take(|seen| matches!(seen, Occurrence::Greeted { .. }));
    assert_eq!(
        heard,
        Some(Occurrence::Greeted { lane: to_sender, greeting: b"from the sender".to_vec() })
    );

    assert_eq!(sender.site.transport.carrier(to_receiver), sender.site.carrier);
    assert_eq!(receiver.site.transport.carrier(to_sender), receiver.site.carrier);
    (to_receiver, to_sender)
}

/// An event of an endpoint, with a copy of its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SeenEvent {
    Up {
        lane: LaneId,
        hello: Vec<u8>,
        dialled: bool,
    },
    Message(LaneId, Vec<u8>),
    /// The second field is the token of the write.
    Written(LaneId, u64),
    Room(LaneId),
    Down(LaneId, DownReason),
}

/// An endpoint with a small ring.
struct Node<T> {
    endpoint: Endpoint<T>,
    wait: Box<dyn FnMut()>,
    seen: Vec<SeenEvent>,
    address: &'static str,
    carrier: Option<Carrier>,
}

/// The size of the nodes' rings. A message can have almost 4 KiB.
const RING_BYTES: usize = 4 * MIN_RING_BYTES;

impl<T: Transport> Node<T> {
    fn new(site: Site<T>, hello: &[u8]) -> Self {
        Self::with_ring(site, hello, RING_BYTES)
    }

    fn with_ring(site: Site<T>, hello: &[u8], ring_bytes: usize) -> Self {
        Self::with(site, EndpointOptions { ring_bytes, ..EndpointOptions::new(hello.to_vec()) })
    }

    fn with(site: Site<T>, options: EndpointOptions) -> Self {
        let Site { transport, wait, address, carrier } = site;
        Self {
            endpoint: Endpoint::new(transport, options),
            wait,
            seen: Vec::new(),
            address,
            carrier,
        }
    }

    fn turn(&mut self) {
        let seen = &mut self.seen;
        self.endpoint.poll(&mut |event| {
            seen.push(match event {
                Event::Up { lane, hello, dialled, .. } => {
                    SeenEvent::Up { lane, hello: hello.to_vec(), dialled }
                }
                Event::Message { lane, bytes } => SeenEvent::Message(lane, bytes.to_vec()),
                Event::Written { lane, token } => SeenEvent::Written(lane, token.0),
                Event::Room { lane } => SeenEvent::Room(lane),
                Event::Down { lane, reason } => SeenEvent::Down(lane, reason),
            });
        });
        (self.wait)();
    }

    /// The first lane that has come up.
    fn up(&self) -> Option<LaneId> {
        self.seen.iter().find_map(|seen| match seen {
            SeenEvent::Up { lane, .. } => Some(*lane),
            SeenEvent::Message(..)
            | SeenEvent::Written(..)
            | SeenEvent::Room(_)
            | SeenEvent::Down(..) => None,
        })
    }
}

/// Joins two endpoints by a lane, and clears the events that they have seen so far.
fn pair<T: Transport>(world: &mut impl FnMut() -> Site<T>) -> Joined<Node<T>> {
    let (mut sender, mut receiver) =
        (Node::new(world(), b"sender"), Node::new(world(), b"receiver"));
    let address = receiver.endpoint.listen(receiver.address).expect("it listens");
    let (to_receiver, to_sender) = join(&mut sender, &mut receiver, &address);
    Joined { sender, receiver, to_receiver, to_sender }
}

/// Dials from `sender` to where `receiver` listens, and waits until the lane is up. Returns both ids of the
/// lane, first that of the sender.
fn join<T: Transport>(
    sender: &mut Node<T>,
    receiver: &mut Node<T>,
    address: &str,
) -> (LaneId, LaneId) {
    sender.endpoint.dial(address).expect("it dials");
    wait_until("a lane that is up", || {
        sender.turn();
        receiver.turn();
        sender.up().is_some() && receiver.up().is_some()
    });

    let to_receiver = sender.up().expect("the lane is up");
    let to_sender = receiver.up().expect("the lane is up");
    assert_eq!(sender.endpoint.transport().carrier(to_receiver), sender.carrier);
    assert_eq!(receiver.endpoint.transport().carrier(to_sender), receiver.carrier);

    sender.seen.clear();
    receiver.seen.clear();
    (to_receiver, to_sender)
}

/// An endpoint, and a stranger that has dialled it. The stranger has no endpoint, so it can break the rules.
struct Visit<T> {
    node: Node<T>,
    /// Where the node listens.
    address: String,
    stranger: BareEnd<T>,
    /// The stranger's lane to the node.
    lane: LaneId,
    /// The greeting of the node, which says where the node's ring is.
    greeting: Vec<u8>,
}

impl<T: Transport> Visit<T> {
    /// Lets a stranger dial a new node, and send `greeting`. Returns once the node's greeting has arrived.
    fn new(world: &mut impl FnMut() -> Site<T>, greeting: &[u8]) -> Self {
        let (mut node, mut stranger) = (Node::new(world(), b"node"), BareEnd::new(world()));
        let address = node.endpoint.listen(node.address).expect("it listens");
        let lane = stranger.site.transport.dial(&address).expect("it dials");
        stranger.site.transport.greet(lane, greeting);

        let mut heard = None;
        wait_until("the greeting of the node", || {
            node.turn();
            stranger.turn();
            let greeted = stranger.take(|seen| matches!(seen, Occurrence::Greeted { .. }));
            if let Some(Occurrence::Greeted { greeting, .. }) = greeted {
                heard = Some(greeting);
            }
            heard.is_some()
        });
        Self { node, address, stranger, lane, greeting: heard.expect("the node has greeted") }
    }

    /// Runs turns of both until `is_done`.
    fn wait_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        wait_until(what, || {
            self.node.turn();
            self.stranger.turn();
            is_done(self)
        });
    }

    /// Runs turns of both until the node has lost the lane.
    fn wait_until_down(&mut self) {
        self.wait_until("the end of the lane", |visit| {
            matches!(visit.node.seen.last(), Some(SeenEvent::Down(..)))
        });
    }

    /// What the node's greeting says of its ring.
    fn ring(&self) -> Greeting<'_> {
        greeting::parse(&self.greeting, Versions::OURS).expect("it is a greeting")
    }

    /// Posts a write of the stranger to the region that holds the node's ring.
    fn write(&mut self, offset: u64, bytes: &[u8], token: Option<Token>) {
        let to = RemoteSpan { region: self.ring().region, offset };
        let posted =
            self.stranger.site.transport.post_write(self.lane, to, Source::bytes(bytes), token);
        posted.expect("it is posted");
    }
}

/// A greeting like that of an endpoint. It names a region that does not exist.
fn stranger_greeting() -> Vec<u8> {
    let ring_id = greeting::make_ring_id(1, Versions::OURS);
    greeting::encode(Versions::OURS, RegionId(1), ring_id, RING_BYTES, b"stranger")
}

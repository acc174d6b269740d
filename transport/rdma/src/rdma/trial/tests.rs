//! Tests of lanes that go back to RDMA.

use std::time::Duration;

use halfmoon_reactor::{Options, Reactor, SharedReactor};
use halfmoon_transport::{Carrier, DownReason, Endpoint, EndpointOptions, Event, Transport as _};

use super::super::tests::adapter::{self, RemovableDevice};
use super::super::tests::wait_for;
use super::*;

/// The tests send consecutive numbers as messages. At most this many of them are without an answer at once.
const UNANSWERED_MAX: u64 = 64;

/// The node at one end of a lane.
struct Node {
    endpoint: Endpoint<Rdma>,
    reactor: SharedReactor,
    /// The lane, if it is up.
    lane: Option<LaneId>,
    /// Why lanes went down.
    down_reasons: Vec<DownReason>,
    /// How many numbers have arrived at the receiver, as far as this end knows.
    arrived: u64,
}

impl Node {
    fn new() -> Self {
        let reactor = Reactor::shared(Options::default()).unwrap();
        let transport = adapter::transport(reactor.clone());
        let endpoint = Endpoint::new(transport, EndpointOptions::new(Vec::new()));
        Self { endpoint, reactor, lane: None, down_reasons: Vec::new(), arrived: 0 }
    }

    /// Handles all events. For each number in a message, `update` gets the number and the old value of
    /// `arrived`, and returns the new value.
    fn turn(&mut self, mut update: impl FnMut(u64, u64) -> u64) {
        let Self { endpoint, lane: current, down_reasons, arrived, reactor } = self;
        endpoint.poll(&mut |event| match event {
            Event::Up { lane, .. } => *current = Some(lane),
            Event::Message { bytes, .. } => {
                *arrived = update(u64::from_le_bytes(bytes.try_into().unwrap()), *arrived);
            }
            Event::Down { lane, reason } => {
                *current = current.filter(|current| *current != lane);
                down_reasons.push(reason);
            }
            Event::Written { .. } | Event::Room { .. } => {}
        });

        reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }

    /// Sends a number. Returns `false` if the lane does not take it now.
    fn send(&mut self, number: u64) -> bool {
        let Some(lane) = self.lane else { return false };
        self.endpoint.send(lane, &[&number.to_le_bytes()]).is_ok()
    }

    fn has_link(&self) -> bool {
        self.endpoint.transport().links.get(self.lane.unwrap()).is_some()
    }

    fn carrier(&self) -> Option<Carrier> {
        self.endpoint.transport().carrier(self.lane?)
    }

    fn transport(&mut self) -> &mut Rdma {
        self.endpoint.transport_mut()
    }
}

/// Two ends with traffic between them. The sender sends consecutive numbers, and dials again whenever its
/// lane is down. The receiver answers how many have arrived.
struct Load {
    sender: Node,
    receiver: Node,
    address: String,
    last_dialled: Option<LaneId>,
    /// The next number to send.
    next: u64,
}

impl Load {
    fn new() -> Self {
        let (sender, mut receiver) = (Node::new(), Node::new());
        let address = receiver.endpoint.listen(&format!("{}:0", RemovableDevice::host())).unwrap();
        Self { sender, receiver, address, last_dialled: None, next: 0 }
    }

    /// Makes a lane over TCP, although both ends have an adapter by now.
    fn over_tcp() -> Self {
        let mut load = Self::new();
        load.sender.transport().no_adapter = Some(NoRdma::NoDevice);
        load.run_over("a lane over TCP", is_tcp);
        load.sender.transport().no_adapter = None;
        load
    }

    fn turn(&mut self) {
        let downs_before = self.sender.down_reasons.len();
        self.sender.turn(|count, _| count);
        if self.last_dialled.is_none() || self.sender.down_reasons.len() > downs_before {
            self.last_dialled = Some(self.sender.endpoint.dial(&self.address).unwrap());
            // Numbers without an answer may have arrived or not. They are sent again.
            self.next = self.sender.arrived;
        }

        while self.next < self.sender.arrived + UNANSWERED_MAX && self.sender.send(self.next) {
            self.next += 1;
        }

        self.sender.endpoint.flush();
        let mut has_received = false;
        self.receiver.turn(|number, arrived| {
            has_received = true;
            assert!(number <= arrived, "a number is lost: after {arrived} numbers came {number}");
            arrived.max(number + 1)
        });

        // The count is repeated even if it has not changed, because the last answer may have been lost.
        if has_received {
            self.receiver.send(self.receiver.arrived);
            self.receiver.endpoint.flush();
        }
    }

    /// Begins a trial that will fail, and waits for its end. The lane stays up.
    fn run_failing_trial(&mut self) {
        self.sender.transport().trials.make_all_due(Instant::now());
        self.sender.transport().next_check = Instant::now();
        self.sender.transport().next_sweep = Instant::now();
        for (what, is_under_way) in [("a trial", true), ("its end", false)] {
            wait_for(what, || {
                self.turn();
                self.sender.has_link() == is_under_way
            });
        }
    }

    /// Goes on until the lane uses a transport that `is_wanted` accepts, and has carried some hundred numbers
    /// over it.
    fn run_over(&mut self, what: &str, is_wanted: impl Fn(Carrier) -> bool) {
        let mut goal = None;
        wait_for(what, || {
            self.turn();
            let carriers = [self.sender.carrier(), self.receiver.carrier()];
            if !carriers.iter().all(|carrier| carrier.is_some_and(&is_wanted)) {
                goal = None;
                return false;
            }
            self.sender.arrived > *goal.get_or_insert(self.sender.arrived + 500)
        });
    }
}

fn is_tcp(carrier: Carrier) -> bool {
    carrier != Carrier::Rdma
}

#[test]
fn a_lane_goes_back_to_rdma_when_its_device_is_back_and_no_message_is_lost() {
    let _own = RemovableDevice::new();
    let mut load = Load::new();
    load.run_over("a lane over RDMA", |carrier| carrier == Carrier::Rdma);
    RemovableDevice::remove(|| load.turn());
    load.run_over("a lane over TCP", is_tcp);

    load.sender.down_reasons.clear();
    RemovableDevice::add();
    wait_for("the device at both ends", || {
        load.turn();
        let has_own = |end: &mut Node| {
            end.transport().devices.iter().any(|device| device.name() == RemovableDevice::name())
        };
        has_own(&mut load.sender) && has_own(&mut load.receiver)
    });

    // When the lane over TCP began, at least one side had closed its adapter already. That side now gives
    // `NewDevice` as its reason for TCP. The other side may still have had its adapter open, and then gives
    // another reason.
    let reasons = [load.sender.carrier(), load.receiver.carrier()];
    assert!(reasons.contains(&Some(Carrier::Tcp(NoRdma::NewDevice))), "{reasons:?}");

    load.sender.transport().trials.make_all_due(Instant::now());
    load.run_over("a lane over RDMA again", |carrier| carrier == Carrier::Rdma);
    // The lane has ended only once: to be dialled again over RDMA.
    assert_eq!(load.sender.down_reasons, [DownReason::Renewed]);
}

#[test]
fn a_trial_that_fails_does_not_end_the_lane() {
    let _own = RemovableDevice::new();
    let mut load = Load::over_tcp();
    let lane = load.sender.lane;
    // The peer has no adapter any more, and does not look for one.
    let peer = load.receiver.transport();
    peer.devices.clear();
    peer.open_attempts = 0;
    // The messages of this many trials do not fit into the conversation's ring at once, so the ring wraps.
    for _ in 0..100 {
        load.run_failing_trial();
        assert_eq!(load.sender.carrier(), Some(Carrier::Tcp(NoRdma::PeerCannot)));
    }

    load.run_over("the same lane", is_tcp);
    assert_eq!(load.sender.lane, lane);
    assert_eq!((load.sender.down_reasons.len(), load.receiver.down_reasons.len()), (0, 0));
    assert!(!load.sender.has_link());
}

#[test]
fn if_the_peer_is_busy_with_another_trial_the_next_one_comes_soon() {
    let _own = RemovableDevice::new();
    let mut load = Load::over_tcp();
    let before = load.sender.carrier();

    // The receiver has another trial until this test ends it.
    let in_an_hour = Instant::now() + Duration::from_hours(1);
    assert!(load.receiver.transport().trials.try_join(in_an_hour));
    load.run_failing_trial();
    assert_eq!(load.sender.carrier(), before);

    load.receiver.transport().trials.note_failure(None, Instant::now());
    load.run_over("a lane over RDMA", |carrier| carrier == Carrier::Rdma);
    assert_eq!(load.sender.down_reasons, [DownReason::Renewed]);
}

//! Sends one message after another over an RDMA lane, to count instructions or system calls. Both ends are in
//! this process and poll without sleeping, as busy nodes do.
//!
//! | function | what it does |
//! |---|---|
//! | `post` | what the sender does for one message |
//! | `take` | what the receiver does for one message |
//! | `done` | what the sender does once the adapter has done its work |
//! | `poll_empty` | polls that find nothing, one for each message |
//! | `rest` | one wait of the reactor |
//!
//! Run `target/release/examples/hop` on a machine with an adapter. With the argument `wait`, it sets up its
//! lane and then waits for a line of input. Then a tool can attach to it. Some tools slow the program down so
//! much that it could not set up a lane in time.
#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "an example")]

use std::time::Duration;

use halfmoon_rdma::{Choice, Rdma};
use halfmoon_reactor::{Options, Polling, Reactor, SharedReactor};
use halfmoon_transport::{Carrier, Endpoint, EndpointOptions, Event, LaneId, Transport as _};

/// The number of messages whose cost is counted.
const MESSAGES: usize = 1000;

/// The number of messages that are sent before those, so that every buffer has grown to its size.
const WARM_UP_MESSAGES: usize = 200;

/// Bytes of each message, like an append with a small payload.
const BYTES: usize = 256;

/// After this time, even an emulated adapter has done its work.
const ADAPTER_TIME: Duration = Duration::from_millis(2);

/// One end of the lane, and the reactor that it uses.
struct Node {
    reactor: SharedReactor,
    endpoint: Endpoint<Rdma>,
}

#[inline(never)]
fn post(endpoint: &mut Endpoint<Rdma>, lane: LaneId) {
    endpoint.send(lane, &[&[7; BYTES]]).unwrap();
    endpoint.flush();
}

#[inline(never)]
fn take(endpoint: &mut Endpoint<Rdma>) -> usize {
    poll(endpoint)
}

#[inline(never)]
fn done(endpoint: &mut Endpoint<Rdma>) -> usize {
    poll(endpoint)
}

#[inline(never)]
fn poll_empty(endpoint: &mut Endpoint<Rdma>) -> usize {
    (0..MESSAGES).map(|_| poll(endpoint)).sum()
}

/// Polls an endpoint once. Returns the number of messages that have arrived.
fn poll(endpoint: &mut Endpoint<Rdma>) -> usize {
    let mut arrived = 0;
    endpoint.poll(&mut |event| match event {
        Event::Message { .. } => arrived += 1,
        Event::Down { reason, .. } => panic!("the lane is down: {reason}"),
        Event::Up { .. } | Event::Written { .. } | Event::Room { .. } => {}
    });
    arrived
}

#[inline(never)]
fn rest(reactor: &SharedReactor) {
    reactor.borrow_mut().wait(Duration::ZERO).unwrap();
}

fn node(name: &[u8]) -> Node {
    let options = Options { polling: Polling::Busy, ..Options::default() };
    let reactor = Reactor::shared(options).unwrap();
    let rdma = Rdma::new(reactor.clone(), Choice::Rdma);
    Node { reactor, endpoint: Endpoint::new(rdma, EndpointOptions::new(name.to_vec())) }
}

/// Sends this many messages, one after the other. Returns how often the receiver has polled.
fn exchange(sender: &mut Node, receiver: &mut Node, lane: LaneId, messages: usize) -> usize {
    let (mut taken, mut polls) = (0, 0);
    for sent in 1..=messages {
        post(&mut sender.endpoint, lane);
        while taken < sent {
            std::thread::sleep(ADAPTER_TIME);
            rest(&receiver.reactor);
            taken += take(&mut receiver.endpoint);
            polls += 1;
        }

        // Here the sender takes the receiver's answers, and learns that the adapter has done its work.
        std::thread::sleep(ADAPTER_TIME);
        rest(&sender.reactor);
        done(&mut sender.endpoint);
    }

    polls
}

fn main() {
    let host = halfmoon_rdma::address().unwrap();
    let (mut sender, mut receiver) = (node(b"sender"), node(b"receiver"));
    let address =
        receiver.endpoint.listen(&std::net::SocketAddr::new(host, 0).to_string()).unwrap();
    let lane = sender.endpoint.dial(&address).unwrap();
    while !(sender.endpoint.is_up(lane) && receiver.endpoint.lanes().next().is_some()) {
        for node in [&mut sender, &mut receiver] {
            poll(&mut node.endpoint);
            node.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
        }
    }

    assert_eq!(sender.endpoint.transport().carrier(lane), Some(Carrier::Rdma));
    exchange(&mut sender, &mut receiver, lane, WARM_UP_MESSAGES);

    // Tools wait for this line before they begin to count.
    println!("begin");
    if std::env::args().nth(1).as_deref() == Some("wait") {
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }

    let polls = exchange(&mut sender, &mut receiver, lane, MESSAGES);
    println!("{MESSAGES} messages of {BYTES} bytes, received in {polls} polls");
    assert_eq!(poll_empty(&mut receiver.endpoint), 0);
    println!("end");
}

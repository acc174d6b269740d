//! Sends one message after another over a lane, to count instructions with
//! `valgrind --tool=callgrind target/release/examples/hop tcp`.
//!
//! The function `post` is what the sender does for one message, and `take` what the receiver does. With
//! `local` in place of `tcp`, the lane stays within the process.
#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "an example")]

use std::sync::Arc;
use std::time::Duration;

use halfmoon_reactor::{Options, Reactor};
use halfmoon_tcp::Tcp;
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId, LocalNet, Transport, Wake};

/// The number of messages.
const MESSAGES: usize = 1000;

/// Bytes of each message, like an append with a small payload.
const BYTES: usize = 256;

/// A waker that does nothing, because the example has one thread, which never sleeps.
struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}

#[inline(never)]
fn post<T: Transport>(endpoint: &mut Endpoint<T>, lane: LaneId) {
    endpoint.send(lane, &[&[7; BYTES]]).unwrap();
    endpoint.flush();
}

#[inline(never)]
fn take<T: Transport>(endpoint: &mut Endpoint<T>) -> usize {
    let mut taken = 0;
    endpoint.poll(&mut |event| taken += usize::from(matches!(event, Event::Message { .. })));
    taken
}

/// Sends all messages. `wait` waits for the network.
fn run<T: Transport>(sender: T, receiver: T, mut wait: impl FnMut()) {
    let mut sender = Endpoint::new(sender, EndpointOptions::new(b"sender".to_vec()));
    let mut receiver = Endpoint::new(receiver, EndpointOptions::new(b"receiver".to_vec()));
    let address = receiver.listen("127.0.0.1:0").unwrap();
    let lane = sender.dial(&address).unwrap();
    while !(sender.is_up(lane) && receiver.lanes().next().is_some()) {
        sender.poll(&mut |_| {});
        receiver.poll(&mut |_| {});
        wait();
    }

    let (mut taken, mut polls) = (0, 0);
    for sent in 1..=MESSAGES {
        post(&mut sender, lane);
        while taken < sent {
            sender.poll(&mut |_| {});
            wait();
            taken += take(&mut receiver);
            polls += 1;
        }
    }
    println!("{MESSAGES} messages of {BYTES} bytes, received in {polls} polls");
}

fn main() {
    if std::env::args().nth(1).as_deref() == Some("local") {
        let net = LocalNet::new();
        return run(net.transport(Arc::new(NoWake)), net.transport(Arc::new(NoWake)), || {});
    }
    let reactor = Reactor::shared(Options::default()).unwrap();
    let (sender, receiver) = (Tcp::new(reactor.clone()), Tcp::new(reactor.clone()));
    run(sender, receiver, || {
        reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    });
}

//! Messages over RDMA, on the stand-in for libibverbs. `cargo xtask cost` counts only the instructions of
//! [`send`], [`receive`] or [`poll_idle`], and leaves out those of the stand-in.

use std::time::Duration;

use anyhow::Context as _;
use halfmoon_rdma::stand_in::{Profile, StandIn};
use halfmoon_rdma::{Choice, Rdma};
use halfmoon_reactor::{Backend, Options, Reactor};
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId, SendError};

use crate::message::{MESSAGE_BYTES, message};

/// The lanes between the two ends. Only one of them has messages.
const LANES: usize = 64;

/// Sends messages. Each one is received before the next one is sent.
pub(crate) fn exchange(times: u64) -> anyhow::Result<()> {
    let machine = StandIn::new(Profile::MLX5);
    let reactor = Reactor::shared(Options { backend: Some(Backend::Poll), ..Options::default() })?;
    let [mut sender, mut receiver] = [(); 2].map(|()| {
        Endpoint::new(
            machine.transport(reactor.clone(), Choice::Rdma),
            EndpointOptions::new(Vec::new()),
        )
    });

    let address = receiver.listen("127.0.0.1:0")?;
    for lanes in 1..=LANES {
        sender.dial(&address)?;
        while receiver.lanes().count() < lanes {
            let mut is_down = false;
            sender.poll(&mut |event| is_down |= matches!(event, Event::Down { .. }));
            anyhow::ensure!(!is_down, "a lane is down");
            receiver.poll(&mut |_| {});
            reactor.borrow_mut().wait(Duration::ZERO)?;
        }
    }

    let lane = sender.lanes().next().context("there is no lane")?;
    let (message, before) = (message(), machine.counts().requests);
    for _ in 0..times {
        send(&mut sender, lane, &message)?;
        anyhow::ensure!(receive(&mut receiver) == MESSAGE_BYTES, "a message has not arrived");
        sender.poll(&mut |_| {});
        receiver.poll(&mut |_| {});
        anyhow::ensure!(poll_idle(&mut receiver) == 0, "a poll has found something");
    }

    // The receiver needs a few requests, too, to say that it has room again.
    let requests = machine.counts().requests - before;
    anyhow::ensure!(
        (times..=times + times / 50 + 2).contains(&requests),
        "{requests} work requests"
    );
    Ok(())
}

#[inline(never)]
fn send(endpoint: &mut Endpoint<Rdma>, lane: LaneId, message: &[u8]) -> Result<(), SendError> {
    endpoint.send(lane, std::hint::black_box(&[message]))?;
    endpoint.flush();
    Ok(())
}

/// Returns the bytes that have arrived.
#[inline(never)]
fn receive(endpoint: &mut Endpoint<Rdma>) -> usize {
    let mut arrived = 0;
    endpoint.poll(&mut |event| {
        if let Event::Message { bytes, .. } = event {
            arrived += bytes.len();
        }
    });
    arrived
}

/// Returns the number of events.
#[inline(never)]
fn poll_idle(endpoint: &mut Endpoint<Rdma>) -> usize {
    endpoint.poll(&mut |_| {}).events
}

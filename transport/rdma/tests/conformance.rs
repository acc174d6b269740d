//! The RDMA transport keeps the contract of transports.
#![cfg(feature = "verbs")]
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use halfmoon_rdma::{Choice, Rdma};
use halfmoon_reactor::{Options, Reactor};
use halfmoon_transport::Carrier;
use halfmoon_transport::conformance::Site;

/// The address of an adapter. `cargo xtask rdma` makes the adapter and sets this variable.
const DEVICE: &str = "HALFMOON_TEST_RDMA";

/// The address at which an endpoint listens. The text is leaked, because a `Site` needs a `'static` one.
fn address() -> &'static str {
    let host = std::env::var(DEVICE).expect("`cargo xtask rdma` runs these tests");
    format!("{host}:0").leak()
}

/// Returns a function that makes the endpoints of a test.
fn sites() -> impl FnMut() -> Site<Rdma> {
    move || {
        let reactor = Reactor::shared(Options::default()).unwrap();
        let transport = Rdma::new(reactor.clone(), Choice::Rdma);
        let wait = move || reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
        let carrier = Some(Carrier::Rdma);
        Site { transport, wait: Box::new(wait), address: address(), carrier }
    }
}

halfmoon_transport::conformance_tests!(sites());

//! Each end of a lane says which transport it uses, and why it does not use RDMA.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

use std::time::{Duration, Instant};

use halfmoon_rdma::{Choice, Wire, wire};
use halfmoon_reactor::{Options, Reactor, SharedReactor};
use halfmoon_transport::{Carrier, LaneId, NoRdma, Occurrence, Transport as _};

/// A node, and the reactor that it waits with.
fn node(choice: Choice) -> (Wire, SharedReactor) {
    let reactor = Reactor::shared(Options::default()).unwrap();
    (wire(reactor.clone(), choice), reactor)
}

#[test]
fn each_end_of_a_lane_over_tcp_names_its_own_reason() {
    let (mut a, reactor_of_a) = node(Choice::Tcp);
    let (mut b, reactor_of_b) = node(Choice::Auto);
    let address = b.listen("127.0.0.1:0").unwrap();
    let to_b = a.dial(&address).unwrap();
    a.greet(to_b, b"a");
    assert_eq!(a.carrier(to_b), None);

    let (mut to_a, mut greetings) = (None::<LaneId>, 0);
    let end = Instant::now() + Duration::from_mins(1);
    while greetings < 2 {
        assert!(Instant::now() < end, "the lane did not come up within a minute");
        for (transport, reactor) in [(&mut a, &reactor_of_a), (&mut b, &reactor_of_b)] {
            let mut occurrences = Vec::new();
            transport.poll(&mut occurrences);
            for occurrence in occurrences {
                match occurrence {
                    Occurrence::Incoming { lane } => {
                        to_a = Some(lane);
                        transport.greet(lane, b"b");
                    }
                    Occurrence::Greeted { .. } => greetings += 1,
                    Occurrence::Completed { .. } | Occurrence::Down { .. } => {
                        panic!("{occurrence:?}")
                    }
                }
            }
            transport.flush();
            reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
        }
    }

    let reason_of_b = b.carrier(to_a.unwrap()).and_then(Carrier::why_not_rdma).unwrap();
    assert_eq!(a.carrier(to_b), Some(Carrier::Tcp(NoRdma::NotWanted)));
    // On a machine without an adapter, `b` says that. Otherwise it only knows that `a` offers no RDMA.
    let allowed = [NoRdma::NoLibrary, NoRdma::NoDevice, NoRdma::SoftwareOnly, NoRdma::NotOffered];
    assert!(allowed.contains(&reason_of_b), "{reason_of_b}");
}

//! The TCP transport keeps the contract of transports: over TCP and over Unix sockets, with io_uring and with
//! `poll`, without and with TLS.

use std::time::Duration;

use halfmoon_reactor::{Backend, Options, Reactor};
use halfmoon_tcp::{Tcp, UnixSockets};
use halfmoon_transport::conformance::{ADDRESS, Site};
use halfmoon_transport::{Carrier, NoRdma};

use crate::support::Pki;

/// Returns a function that makes the endpoints of a test. With `pki`, they use TLS, and all of them have the
/// same certificate.
fn sites(backend: Backend, pki: Option<Pki>, carrier: Carrier) -> impl FnMut() -> Site<Tcp> {
    move || {
        let options = Options { backend: Some(backend), ..Options::default() };
        let reactor = Reactor::shared(options).unwrap();
        let certificates = pki.as_ref().map(|pki| pki.certificates("storage-1"));
        let transport = Tcp::with(reactor.clone(), certificates);
        let sockets = if carrier == TCP { UnixSockets::Nowhere } else { UnixSockets::Everywhere };
        let transport = transport.with_unix_sockets(sockets);
        let wait = move || reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
        Site { transport, wait: Box::new(wait), address: ADDRESS, carrier: Some(carrier) }
    }
}

const TCP: Carrier = Carrier::Tcp(NoRdma::NotBuilt);

mod uring {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Uring, None, TCP));
}

mod poll {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Poll, None, TCP));
}

mod tls {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Uring, Some(Pki::new("test")), TCP));
}

mod tls_poll {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Poll, Some(Pki::new("test")), TCP));
}

mod unix {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Uring, None, Carrier::Unix));
}

mod unix_poll {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(Backend::Poll, None, Carrier::Unix));
}

mod unix_tls {
    use super::*;
    halfmoon_transport::conformance_tests!(sites(
        Backend::Uring,
        Some(Pki::new("test")),
        Carrier::Unix
    ));
}

//! How nodes talk: by writing into each other's memory. This package has the contract that every transport
//! keeps, messages on top of that contract, and a transport within one process.
//!
//! Layers, from the bottom:
//!
//! - [`memory`]: memory that a peer may write to. It is `&[AtomicU64]`, and never `&[u8]`.
//! - [`contract`]: what every transport promises, rules T1 to T6.
//! - [`mailbox`]: messages over one-sided writes. A lane has a ring of bytes for each direction.
//! - [`endpoint`]: the interface for roles: dial, listen, send, write, poll.
//!
//! Besides these, [`local`] is the transport between endpoints of one process. The module `conformance`,
//! behind the feature of that name, has the tests that every transport passes. [`polling`] decides when a
//! waiting thread polls for messages instead of sleeping.
//!
//! A role's loop looks like this:
//!
//! ```no_run
//! # use halfmoon_transport::{Endpoint, Event, EndpointOptions, Transport};
//! # fn turn<T: Transport>(endpoint: &mut Endpoint<T>) {
//! let turn = endpoint.poll(&mut |event| match event {
//!     Event::Up { lane, hello, dialled, version } => { /* a peer is there */ }
//!     Event::Message { lane, bytes } => { /* parse it, and hand it to the role */ }
//!     Event::Written { lane, token } => { /* a write with a token is in the peer's memory */ }
//!     Event::Room { lane } => { /* what was refused as `Full` now fits */ }
//!     Event::Down { lane, reason } => { /* whether the last writes arrived is unknown */ }
//! });
//! // … send answers with `endpoint.send`, then:
//! endpoint.flush();
//! // Wait in the reactor, but do not sleep if `turn.more`.
//! # let _more = turn.more;
//! # }
//! ```
#![forbid(unsafe_code)]

pub mod carrier;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
pub mod contract;
pub mod endpoint;
pub mod gauge;
pub mod lanes;
pub mod local;
pub mod mailbox;
pub mod memory;
pub mod metrics;
pub mod polling;
pub mod regions;

pub use carrier::{Carrier, NoRdma, PeerLane};
pub use contract::{
    Access, DialError, DownReason, ExposeError, LaneId, ListenError, Occurrence, PostError,
    RegionId, RemoteSpan, Source, Token, Traffic, Transport, TransportTraffic, Wake,
};
pub use endpoint::{Endpoint, EndpointOptions, Event, SendError, Shared, Turn};
pub use gauge::TrafficGauge;
pub use local::{LocalNet, LocalTransport};
pub use memory::{HeapMemory, Memory};

//! One-sided writes over TCP, and over Unix sockets within a machine. A write travels as a frame, and the
//! receiving node copies it into the region.
//!
//! All small writes to a peer that were posted in one turn leave in one system call. Small frames are
//! received into a buffer, and copied once into the region. The body of a large frame is received directly
//! into the region.

#![forbid(unsafe_code)]

mod connection;
pub mod floor;
mod frame;
pub mod greet;
mod handshakes;
mod offer;
mod socket;
mod tcp;
mod tls;
mod unix;
pub mod users;

pub use tcp::Tcp;
pub use unix::UnixSockets;

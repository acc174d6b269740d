//! Tests of the transport over real sockets.
#![allow(clippy::unwrap_used, reason = "tests")]

mod conformance;
mod lanes;
mod support;
mod tls;

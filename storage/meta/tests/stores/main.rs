//! Tests of the metadata stores, and of what a cluster keeps in them.
#![expect(clippy::unwrap_used, reason = "tests and their helpers")]

mod cluster;
mod conformance;
mod etcd;
mod processes;
mod refusals;
mod secure;

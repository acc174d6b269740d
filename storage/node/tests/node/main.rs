//! Tests of storage nodes with real disks and sockets.
#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

mod copy;
mod crash;
mod first_start;
mod fold;
mod formats;
mod full;
mod log;
mod repair;
mod run;
mod snapshot;
mod state;
mod support;

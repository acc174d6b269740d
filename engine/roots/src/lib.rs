//! The life of roots on one engine: how they are started, attempted, parked, taken over, and ended.
//!
//! ```text
//! commands ─▶ roots ─▶ sessions ⇄ host: workers that run functions
//!                          └─▶ protocols ─▶ log, state store
//! ```
//! Each applied record also updates what the engine knows of the cluster: the deployed functions
//! ([`halfmoon_registry`]) and the unfinished roots.
//!
//! [`Engine`] is one incarnation of an engine, and [`carry_out`] carries out what its clients ask for. The
//! [host](halfmoon_host) runs functions. In `halfmoon-engine`, it runs them in worker processes. In the simulator, it runs
//! them in the engine's own thread.
//!
//! # Words
//! The glossary in `ARCHITECTURE.md` has most words. This package uses a few more:
//!
//! - *Here* means on this engine.
//! - The *tail* is the end of the log.
//! - A root *holds* the log: nothing from the root's horizon on can be trimmed.
//! - A root *rests* while it is parked, or waits for its next attempt.
//! - A *sleeper* is a root that is suspended. It waits or rests, and no engine has it.
//! - A large value *lands* when a storage node writes it directly into memory that the engine has named.
//!
//! # Invariants
//! - One thread, the engine's, holds all state. Other threads reach it by [`command::Commands`].
//! - Nothing here reads a clock, draws a random number, or does I/O by itself: all that is passed in.
//! - A worker that breaks a rule or a time limit, or dies, costs only the attempt that it ran.
//! - The safe point that this engine reports is never above the horizon of one of its roots. This holds from
//!   the root's Init until its Finish is applied.

#![forbid(unsafe_code)]

pub mod command;
mod commands;
pub mod data;
mod deployments;
mod engine;
pub mod history;
mod horizons;
mod journal;
mod listing;
mod ops;
mod releasing;
mod roots;
mod scans;
pub mod schedules;
mod scratch;
mod seats;
pub mod secrets;
mod session;
mod sleepers;
mod status;
pub mod stores;
mod switching;
mod table_keys;
mod tail_lease;
mod takeovers;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod trace;
mod trail;
mod tree;
mod walls;
pub mod webhooks;

pub use commands::carry_out;
pub use engine::{AWAKE_MAX, Engine, Parts};
pub use listing::order;
pub use roots::dismiss;
pub use scratch::Scratch;
pub use status::{describe, describe_deployment};
pub use switching::SetFailed;
pub use tail_lease::{TAIL_LEASE_NS, TailLease};

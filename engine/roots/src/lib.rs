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
//! [host](halfmoon_host) runs functions. In `halfmoon-engine`, it runs them in worker processes. In the
//! simulator, it runs them in the engine's own thread.
//!
//! # Floors
//! The code has three floors. Each may use only those below it, and only this top level names [`Engine`].
//!
//! | floor | has |
//! |---|---|
//! | `calls` | roots, their sessions with workers, sleepers, schedules and webhooks |
//! | `tables` | scans, switches, exports, feeds, requests for objects, and deployments |
//! | `base` | the log, the state store, the registry, secrets, stores, and the operations of the protocols |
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

mod base;
mod calls;
pub mod command;
mod engine;
mod status;
mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use base::scratch::Scratch;
pub use base::tail_lease::{TAIL_LEASE_NS, TailLease};
pub use base::{Parts, secrets, sources, stores, trace};
pub use calls::admission::AWAKE_MAX;
pub use calls::health::MachineTrouble;
pub use calls::{MOVE_AFTER_NS, history, webhooks};
pub use command::carry_out;
pub use engine::Engine;
pub use status::{describe, describe_deployment};
pub use tables::{data, feeds};

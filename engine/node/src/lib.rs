//! The engine role: it runs functions.
//!
//! ```text
//! HTTP ─▶ gateway's threads ─▶ commands ─▶ main thread: roots ⇄ workers (processes)
//!                                              │
//!                                              └─▶ log, state store
//! ```
//! - [`run`] runs an engine: it starts all parts, and its main thread serves them.
//! - [`pool`] decides which worker runs which invocation, and does no I/O.
//! - [`halfmoon_roots`] manages the life of roots: requests, attempts, retries.
//!
//! # Invariants
//! - The main thread never blocks on another thread. The gateway's threads and the thread that starts workers
//!   reach it through queues.
//! - The engine copies what a worker has sent before it parses or stores it, because the worker can change
//!   the original. Only long values that are written to tables go to storage straight from the worker's
//!   memory.
//! - A worker that breaks a rule or a time limit, or dies, costs only the attempts that it ran.

#![forbid(unsafe_code)]

pub mod binaries;
pub mod bundles;
mod config;
mod descendants;
pub mod gateway;
mod lines;
mod manifest_reader;
mod node;
mod own_time;
pub mod pool;
mod process_stat;
mod spawner;
mod status;
mod stores;
mod successor;
#[cfg(test)]
mod tests;
mod workers;

pub use config::{Config, DRAIN_DEFAULT, VERSIONS_KEPT_DEFAULT};
pub use halfmoon_roots::secrets::SecretsKey;
pub use halfmoon_roots::trace::{Kind, Span, Spans, Trace};
pub use halfmoon_sandbox as sandbox;
pub use manifest_reader::lane_version_for;
pub use node::{RunError, run};

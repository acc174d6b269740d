//! The engine role: it runs functions.
//!
//! ```text
//! HTTP ─▶ gateway's threads ─▶ commands ─▶ main thread: roots ⇄ workers (processes)
//!                                              │
//!                                              └─▶ log, state store
//! ```
//! - [`run`] runs an engine: it starts all parts, and its main thread serves them.
//! - [`halfmoon_gateway`] serves HTTP, and [`halfmoon_workers`] runs functions in processes.
//! - [`halfmoon_roots`] manages the life of roots: requests, attempts, retries.
//!
//! # Invariants
//! - The main thread never blocks on another thread. The gateway's threads and the thread that starts workers
//!   reach it through queues.

#![forbid(unsafe_code)]

mod config;
mod node;
mod status;
mod stores;
mod successor;

pub use config::{Config, DRAIN_DEFAULT, STOP_NOTICE_DEFAULT, VERSIONS_KEPT_DEFAULT};
pub use halfmoon_roots::secrets::SecretsKey;
pub use halfmoon_roots::trace::{Kind, Span, Spans, Trace};
pub use halfmoon_sandbox as sandbox;
pub use node::{RunError, run};

//! The worker processes of an engine: the [host](halfmoon_host) in which it runs functions.
//!
//! - [`binaries`] and [`bundles`] keep the programs on disk, and [`manifest_reader`] asks one what it
//!   declares. [`libraries`] names what it needs besides.
//! - [`pool`] decides which worker runs which invocation, and does no I/O.
//! - [`spawner`] starts and ends processes, on a thread of its own.
//! - [`workers`] talks to them, on the engine's main thread. [`lines`] keeps what they print.
//!
//! # Invariants
//! - The engine copies what a worker has sent before it parses or stores it, because the worker can change
//!   the original. Only long values that are written to tables go to storage straight from the worker's
//!   memory.
//! - The errors and lines of a worker have no secret that its namespace has got here (module `masks`).
//! - A worker that breaks a rule or a time limit, or dies, costs only the attempts that it ran.

#![forbid(unsafe_code)]

pub mod binaries;
pub mod bundles;
pub mod descendants;
pub mod libraries;
pub mod lines;
pub mod manifest_reader;
mod masks;
mod own_time;
pub mod pool;
pub mod probes;
mod process_stat;
pub mod spawner;
pub mod workers;

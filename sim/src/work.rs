//! What the clients and functions of a run do: `log` has clients that use the log and the state store
//! directly, and `functions` has clients that call functions.

mod book;
mod caller;
mod counters;
pub(crate) mod functions;
pub(crate) mod log;
mod offers;
mod operations;
mod payroll;
mod programs;
mod queues;
mod sagas;
mod second_store;
mod store;
mod waits;
mod webhook;
mod wide;
mod workers;

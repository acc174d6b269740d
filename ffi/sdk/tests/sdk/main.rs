//! Tests of the SDK as programs use it.

mod crashes;
mod functions;
mod json_tables;
mod limits;
mod many;
mod program;
mod queues;
mod refusals;
mod secrets;
mod typed;
mod waits;

//! The client for C and C++. It is the client of `halfmoon-api` on a thread of its own, so keys, repetitions
//! and the choice of engines follow the rules there.
//!
//! The test `header` generates `include/halfmoon_client.h` from `abi.rs`. The header's preamble has the rules
//! for callers.
#![expect(non_camel_case_types, reason = "names of the C ABI")]
#![expect(clippy::missing_safety_doc, reason = "the header's preamble covers all functions")]

mod abi;
mod answers;
mod driver;
mod feeds;
mod signals;

pub use abi::*;

//! The C ABI of the function SDK. The test `header` generates `include/halfmoon.h` from `app.rs` and
//! `ctx.rs`: the comments of public items become those of the header. The header's preamble has the rules for
//! callers.
//!
//! The functions of the ABI are in `app` and `ctx`. They parse what they get from C with the help of
//! `pointers`, and call the Rust SDK. All unsafe code is about pointers from C. No function unwinds into C: a
//! panic in an `extern "C"` function aborts the process, and the engine attempts the invocation again.
#![expect(non_camel_case_types, reason = "names of the C ABI")]
#![expect(clippy::missing_safety_doc, reason = "the header's preamble covers all functions")]

mod app;
mod ctx;
mod pointers;

pub use app::*;
pub use ctx::*;

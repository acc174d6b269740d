//! The C ABI of the function SDK. The test `header` generates `include/halfmoon.h` from these sources:
//! the comments of public items become those of the header. The header's preamble has the rules for
//! callers.
//!
//! The functions of the ABI parse what they get from C with the help of `pointers` and `errors`, and
//! call the Rust SDK. All unsafe code is about pointers from C. No function unwinds into C: a
//! panic in an `extern "C"` function aborts the process, and the engine attempts the invocation again.
#![expect(non_camel_case_types, reason = "names of the C ABI")]
#![expect(clippy::missing_safety_doc, reason = "the header's preamble covers all functions")]

mod app;
mod buffers;
mod ctx;
mod errors;
mod kept;
mod pointers;
mod testing;
mod txn;

pub use app::*;
pub use buffers::*;
pub use ctx::*;
pub use errors::*;
pub use testing::*;
pub use txn::*;

#[global_allocator]
static ALLOCATOR: halfmoon_crash::Allocator = halfmoon_crash::Allocator;

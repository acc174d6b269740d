//! Write exactly-once stateful functions in Rust.
//!
//! ```no_run
//! use halfmoon::{App, Ctx, JsonFunction, JsonTable, Table};
//!
//! const VISITS: JsonTable<u64> = JsonTable::new("visits");
//! const COUNT: JsonFunction<String, u64> = JsonFunction::new("count");
//!
//! fn count(ctx: &mut Ctx, page: String) -> halfmoon::Result<u64> {
//!     VISITS.change(ctx, page, |old| old.unwrap_or(0) + 1)
//! }
//!
//! fn main() {
//!     let app = App::new().table(Table::from(VISITS).transactional());
//!     halfmoon::serve(app.function_with(COUNT.declare(count)))
//! }
//! ```
//! `halfmoon deploy ./program` asks the program for its functions and tables, and hands the program to the
//! engines. They start it as worker processes. A process runs many invocations at once, each on a thread of
//! its own.
//!
//! # Async functions
//! With the feature `async`, functions can be `async`, and thousands of them can wait at once:
//! `Function::new_async`.
//!
//! # Functions that wait
//! A function can sleep for a month, or wait for a payment, without a thread or memory: [`Function::waits`].
//!
//! # Queues
//! A [`Queue`] runs one call at a time for each key, or keeps calls to a rate, in the whole cluster.
//!
//! # What "exactly once" means
//! An invocation may be *attempted* more than once, because its process is killed or its engine dies. Each
//! attempt runs the function from its beginning. The operations that an earlier attempt has done are not done
//! again: the log has their results.
//!
//! For this to work, a function must do the same operations with the same arguments in every attempt.
//! Everything that it gets through [`Ctx`] is the same in every attempt: values, [`Ctx::now`],
//! [`Ctx::random`]. What it gets from elsewhere is not: from a clock, a file, the network, a map's order of
//! iteration, or a `static`. Wrap that in [`Ctx::side_effect`].
//!
//! # How a function ends
//! - `Ok(bytes)` is the function's result, and is recorded.
//! - An error of its own ([`Error::app`]), or one that an operation returned and the function passed on, is
//!   also a *result*. It is recorded, the caller gets it, and the function is not attempted again.
//! - [`Error::expected`] is such an error, too, but no reason for an alarm. [`Error::InDoubt`] says that a
//!   side effect has reached its [`Limits`], and may have happened.
//! - [`Error::retry`] says that the function cannot go on now. Nothing is recorded, and the function is
//!   attempted again later.
//! - After a panic, a crashed process or a timeout, this *attempt* has failed. The engine makes further ones,
//!   after growing pauses, up to the function's [`retry_for`](Function::retry_for) or
//!   [`max_attempts`](Function::max_attempts).
//! - [`Error::Ended`] says that this attempt is over for a reason outside the function. Every further
//!   operation returns the same error, so pass it on with `?`. What the function returns then is ignored.
#![forbid(unsafe_code)]

mod app;
mod ctx;
#[cfg(feature = "async")]
#[doc(hidden)]
pub mod embed;
mod error;
#[cfg(feature = "json")]
mod json;
mod link;
#[cfg(feature = "async")]
mod mailbox;
mod manifest;
mod ops;
mod queue;
mod refusals;
mod repair;
mod serve;
#[cfg(feature = "async")]
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "json")]
mod typed;
mod value;
pub mod webhook;

pub use app::{App, AppError, Function, Order, Prefer, Protocol, Table};
#[cfg(feature = "async")]
pub use ctx::AsyncCtx;
pub use ctx::Ctx;
pub use error::{Error, Result};
#[cfg(feature = "client")]
pub use halfmoon_api as api;
pub use halfmoon_channel::DESCRIBE_ENV;
pub use halfmoon_channel::limits;
pub use halfmoon_channel::scan::Page;
pub use halfmoon_channel::{AllocError, Draft, EndReason, Level, Refusal};
#[cfg(feature = "json")]
pub use json::json;
#[cfg(all(feature = "json", feature = "async"))]
pub use json::json_async;
pub use ops::calls::Pending;
pub use ops::limits::Limits;
pub use ops::outside::Uuid;
pub use ops::secrets::Secret;
#[cfg(feature = "async")]
pub use ops::transactions::AsyncTxn;
pub use ops::transactions::Txn;
pub use ops::waits::{Changed, Until};
pub use queue::Queue;
#[doc(hidden)]
pub use refusals::note_refusal;
pub use serve::{ServeError, serve, serve_worker};
#[cfg(feature = "json")]
pub use typed::{
    AnyCtx, FunctionCtx, Like,
    function::{JsonCall, JsonFunction},
    table::{JsonTable, TextPage},
};
pub use value::Value;

/// The SDK with which the program was built, as its manifest names it.
pub const SDK: &str = concat!("rust ", env!("CARGO_PKG_VERSION"));

/// The pages with examples in Rust. Doctests compile these examples.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../../README.md")]
    struct Readme;

    #[doc = include_str!("../../../docs/writing-functions.md")]
    struct WritingFunctions;

    #[doc = include_str!("../../../docs/state-buffers.md")]
    struct StateBuffers;

    #[doc = include_str!("../../../docs/waiting.md")]
    struct Waiting;

    #[doc = include_str!("../../../docs/queues.md")]
    struct Queues;

    #[doc = include_str!("../../../docs/providers.md")]
    struct Providers;
    #[doc = include_str!("../../../docs/external-tables.md")]
    struct ExternalTables;

    #[doc = include_str!("../../../docs/secrets.md")]
    struct Secrets;

    #[doc = include_str!("../../../docs/webhooks.md")]
    struct Webhooks;

    #[doc = include_str!("../../../docs/recipes.md")]
    struct Recipes;

    #[doc = include_str!("../../../docs/performance.md")]
    struct Performance;

    #[doc = include_str!("../../../docs/operating/http.md")]
    struct Http;
}

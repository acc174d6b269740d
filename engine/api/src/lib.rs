//! The HTTP API of Halfmoon's engines: its requests and answers as types, and a client.
//!
//! ```no_run
//! use halfmoon_api::{Client, Credentials, Outcome, Request};
//!
//! # async fn example() -> Result<(), halfmoon_api::Error> {
//! let client = Client::new("localhost:8080", &Credentials::default()).expect("an address");
//! match client.send(&Request::invoke("count", "visits").key("order-17")).await? {
//!     Outcome::Returned(returned) => println!("{:?}", returned.result),
//!     Outcome::Running(invocation) => println!("{} goes on", invocation.id),
//! }
//! println!("epoch {}", client.send(&Request::status()).await?.epoch);
//! # Ok(())
//! # }
//! ```
//!
//! # Other releases
//! The answers of older and newer engines parse. A key that is missing gets its default, a key that is not
//! known is skipped, and a word that is not known becomes the variant `Other`. Later releases add fields and
//! variants. So end patterns with `..`, and build values with `..Default::default()`.

#![forbid(unsafe_code)]

pub mod access;
#[cfg(feature = "client")]
mod client;
pub mod feeds;
pub mod functions;
pub mod header;
pub mod history;
// Commands and benchmarks use this module. It is not for other programs, and may change in any release.
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod http;
pub mod invocations;
pub mod logs;
pub mod nodes;
pub mod objects;
pub mod path;
mod problem;
pub mod queues;
pub mod secrets;
pub mod status;
pub mod tables;
#[cfg(test)]
mod tests;
mod words;

// The tests of the client for C play engines with this.
#[cfg(feature = "client")]
#[doc(hidden)]
pub use client::id_of;
#[cfg(feature = "client")]
pub use client::{
    Client, Credentials, Error, ErrorReply, Feed, NotSent, Outcome, Request, Returned, SetupError,
    Token,
};
pub use problem::{ErrorAnswer, ErrorCode, Problem};

/// The description of the API in the format OpenAPI 3.1, as JSON. Engines serve it at [`path::OPENAPI`].
pub const OPENAPI: &str = include_str!("../openapi.json");

//! Connections to PostgreSQL. Workers use them for SQL steps, and engines for external tables.

#![forbid(unsafe_code)]

mod address;
mod certificate;
mod connection;
mod pool;
mod tls;

use std::error::Error as _;
use std::fmt::Write as _;

pub use address::Address;
pub use connection::Connection;
pub use pool::{Lease, Pool, RUNTIME};

/// The error with its causes. It leaves out the details of the database, because they quote users' rows.
#[must_use]
pub fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }

    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        write!(text, ": {cause}").expect("a string takes any text");
    }
    text
}

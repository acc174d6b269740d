//! The work on [external tables](crate::stores) that belongs to no call: exports, prunes and adoptions.
//!
//! These rules let exports keep up. No answer depends on them.
//!
//! - X1. A put has up to 4,096 rows or 4 MiB, or one longer value. It shrinks if it takes over 2 s.
//! - X2. While a put is under way, the next one is read, and the last one is evicted. Number, put and note
//!   stay in order (E12).
//! - X3. An engine leaves a table alone while the log shows that another one exports it.
//! - X4. An engine exports up to four tables of a store at once. A prune repeats while it finds more.
//! - X5. Gets that wait for a connection share a request. That is up to each store.
//! - X6. A table that waits long for a complete export is reported.

mod export;
mod ownership;
mod pace;
mod tend;

pub(crate) use ownership::{adopt, claim_tables};
pub(crate) use tend::run;

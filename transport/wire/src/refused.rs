//! What the protocols refuse. The engine for tests has no protocols, and refuses the same in the same words.

use crate::limits::{TXN_READS_MAX, TXN_WRITES_MAX, TXN_WRITES_MAX_BYTES, VALUE_MAX_BYTES, narrow};

/// A request of the function that the protocols refuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// A function that is declared `read_only`, or one below it, wants to have an effect.
    #[error("a read_only function may not write, call out or record side effects")]
    ReadOnly,
    /// The body of a transaction wants to do something other than read, write or call.
    #[error("this operation is not allowed inside a transaction")]
    InTransaction,
    /// A transaction wants to use a table that is not declared to be transactional.
    #[error("the table is not transactional; declare it so")]
    NotTransactional,
    /// The body of a transaction wants to run two callees at the same time.
    #[error("a transaction calls one function at a time")]
    ParallelInTransaction,
    /// The function wants to write an object that has changed since it has read it. [`conflict`] has the
    /// whole text.
    #[error("the object has changed since this call has read it")]
    Conflict,
    /// No transaction is open.
    #[error("no transaction is open")]
    NoTransaction,
    /// A transaction wants to read too many objects.
    #[error("a transaction may read {TXN_READS_MAX} objects")]
    TooManyReads,
    /// A transaction wants to write too many objects.
    #[error("a transaction may write {TXN_WRITES_MAX} objects")]
    TooManyWrites,
    /// The writes of a transaction do not fit into one record.
    #[error(
        "the writes of a transaction may take {TXN_WRITES_MAX_BYTES} bytes: each takes its key, up to 2 KiB \
         of its value, and 21 bytes, or 59 in a watched table. In a table with a feed, a value of 2 to \
         32 KiB takes its length and 1 KiB"
    )]
    WritesTooLong,
    /// A transaction wants to go beyond the [`narrow`] limits, which hold for its call.
    #[error(
        "a transaction may read {} and write {} objects, or {} in watched tables, if its call has begun \
         before lane version 13",
        narrow::READS_MAX, narrow::WRITES_MAX, narrow::WRITES_MAX / 2
    )]
    TransactionTooLarge,
    /// A function under [`Mode::Unlogged`](crate::payload::Mode::Unlogged) wants to use a logged table.
    #[error("an unlogged function can only use unlogged tables")]
    LoggedTable,
    /// The name of a table or a key is longer than its limit.
    #[error("a table name or key is too long")]
    NameTooLong,
    /// A value is longer than [`crate::limits::VALUE_MAX_BYTES`].
    #[error("the value is too long")]
    ValueTooLong,
    /// A range would make its value longer than [`VALUE_MAX_BYTES`].
    #[error("the range ends beyond the {VALUE_MAX_BYTES} bytes that a value may have")]
    RangeBeyondLimit,
    /// A range would leave a gap after its value.
    #[error(
        "the range begins at {offset}, but the value has only {len} bytes; write the bytes in between first"
    )]
    RangeBeyondEnd {
        /// Where the range begins.
        offset: u32,
        /// The length of the value.
        len: u32,
    },
    /// The value is [`DELETION`](crate::payload::DELETION).
    #[error("this value stands for a deletion in an external table, and cannot be written")]
    ReservedValue,
    /// The call with this number was never begun, or was joined already.
    #[error("no such call is outstanding")]
    NoSuchCall,
    /// The function has ended, waits, or begins a transaction, while callees run.
    #[error("calls are outstanding")]
    CallsOutstanding,
    /// A callee wants to wait, or a function whose tree is not logged by Halfmoon's protocols.
    #[error(
        "only a root can wait, and nothing waits in a namespace that is logged by boki or not at all"
    )]
    CannotWait,
    /// A function wants to spawn with a key that a call with another input has.
    #[error("a call of this function has this idempotency key, and another input")]
    KeyReused,
    /// A function under [`Mode::Unlogged`](crate::payload::Mode::Unlogged) wants to spawn with a key.
    #[error("a spawned call cannot have a key in a namespace that logs nothing")]
    KeyUnlogged,
}

/// The text of [`Refused::Conflict`] for an object. `table` is the name that the function uses.
#[must_use]
pub fn conflict(table: &str, key: &[u8]) -> String {
    /// A longer key would leave no room for the rest.
    const SHOWN_MAX_BYTES: usize = 200;
    let shown = &key[..key.len().min(SHOWN_MAX_BYTES)];
    let shown = str::from_utf8(shown)
        .map_or_else(|_| shown.escape_ascii().to_string(), |key| key.escape_debug().to_string());
    let more = if key.len() > SHOWN_MAX_BYTES { "…" } else { "" };
    format!(
        "\"{shown}{more}\" in the table {table} has changed since this call has read it, so nothing is \
         written. Read it again before the write, or change it with `update` or in a transaction"
    )
}

//! Q9. Finds out whether the database still has the earlier steps, with `gone_back.sql`.

use halfmoon::embed::SqlStep;
use tokio_postgres::SimpleQueryMessage;

const CHECK: &str = include_str!("../gone_back.sql");

/// The statements that come before a transaction.
pub(crate) fn check(earlier: &[SqlStep]) -> String {
    if earlier.is_empty() {
        return String::new();
    }
    let rows = earlier.iter().map(|SqlStep { id, at_s }| format!("('{id}'::uuid, {at_s})"));
    CHECK.replace("EARLIER", &Vec::from_iter(rows).join(", "))
}

/// What these statements have found to be missing.
pub(crate) fn loss_in(answer: &[SimpleQueryMessage]) -> Option<&str> {
    answer.iter().find_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.try_get("gone_back").ok()?
    })
}

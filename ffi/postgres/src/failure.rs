//! Why a transaction has not committed, and what follows from that.

pub(crate) use halfmoon_connections::describe;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::{DbError, Severity, SqlState};

use crate::rivals::Rejection;

/// The classes of SQLSTATE that are about the data: cardinality, values, constraints, triggers, check
/// options, and `raise`. All other errors are about the server, its rights or the program, which a person can
/// mend.
const CLASSES_OF_DATA: [&str; 6] = ["21", "22", "23", "27", "44", "P0"];
/// Deadlocks and serialization failures.
const CLASS_OF_CONFLICTS: &str = "40";

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The body has returned an error, or a value that cannot be sent. That is the step's outcome.
    Refused(Vec<u8>),
    /// The database has refused the data. That is the step's outcome, unless a rival has caused it.
    Rejected(Rejection),
    /// The transaction is rolled back, and may succeed if it runs again.
    Conflict(String),
    /// The attempt has to end. If the commit was sent, the transaction may have happened.
    Trouble(String),
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        let text = describe(&error);
        let Some(error) = error.as_db_error() else { return Self::Trouble(text) };
        let class = error.code().code().get(..2).unwrap_or_default();

        if error.parsed_severity() != Some(Severity::Error) {
            Self::Trouble(text)
        } else if class == CLASS_OF_CONFLICTS || is_of_pooler(error) || has_found_step(error) {
            Self::Conflict(text)
        } else if CLASSES_OF_DATA.contains(&class) || is_too_long(error) {
            Self::Rejected(Rejection::new(error, text))
        } else {
            Self::Trouble(text)
        }
    }
}

impl Failure {
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Refused(error) | Self::Rejected(Rejection { error, .. }) => {
                String::from_utf8_lossy(error).into_owned()
            }
            Self::Conflict(text) | Self::Trouble(text) => text.clone(),
        }
    }
}

/// Whether a pooler has mixed up prepared statements. The driver keeps some with which it looks up the types
/// that users have defined.
pub(crate) fn is_of_pooler(error: &DbError) -> bool {
    [SqlState::UNDEFINED_PSTATEMENT, SqlState::DUPLICATE_PSTATEMENT].contains(error.code())
}

/// Whether a value is too long for an index. Other limits of the server name no constraint.
fn is_too_long(error: &DbError) -> bool {
    *error.code() == SqlState::PROGRAM_LIMIT_EXCEEDED
        && (error.constraint().is_some() || error.file() == Some("indextuple.c"))
}

/// Whether an optimistic run has met the row of its step. The next run finds the outcome there.
fn has_found_step(error: &DbError) -> bool {
    *error.code() == SqlState::UNIQUE_VIOLATION && error.schema() == Some("halfmoon")
}

/// Waits for the database, but not beyond the deadline.
pub(crate) async fn in_time<T>(
    deadline: Instant,
    answer: impl Future<Output = T>,
) -> Result<T, Failure> {
    let late = |_| Failure::Trouble("no answer within the time limit of the function".to_owned());
    timeout_at(deadline, answer).await.map_err(late)
}

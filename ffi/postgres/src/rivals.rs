//! Q10. Decides whether an error about the data is a step's outcome, or may be the work of a rival: another
//! transaction, which has committed during the run.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::error::{DbError, SqlState};

const RIVALS: &str = include_str!("../rivals.sql");

/// The constraints that see the rows of rivals, whatever the snapshot is.
const OF_KEYS: [SqlState; 3] =
    [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION, SqlState::FOREIGN_KEY_VIOLATION];
/// An error about one key is an outcome once it has come so often in a row. Rivals would have to add that
/// key, and remove it again, between all these runs.
const REPEATS_OF_KEY_MAX: u32 = 3;
/// The same for any other error. The second run sees what the rival of the first has done.
const REPEATS_MAX: u32 = 2;
/// So many rejections are an outcome, even if each may have had a rival. They take about 2 s.
const REJECTIONS_MAX: u32 = 32;

/// An error of the database about the data.
#[derive(Clone, Debug)]
pub(crate) struct Rejection {
    /// What the step would record.
    pub(crate) error: Vec<u8>,
    /// Tells this error from others. It may quote rows, so it is never shown.
    sign: String,
    /// After so many equal signs in a row, no rival is the cause. `None`: the sign does not tell that.
    repeats_max: Option<u32>,
    /// False once it is known that no transaction has committed during the run.
    pub(crate) may_have_rival: bool,
}

impl Rejection {
    pub(crate) fn new(error: &DbError, text: String) -> Self {
        // The details name the key, unless the user may not see it.
        let (key, repeats_max) = if OF_KEYS.contains(error.code()) {
            (error.detail(), error.detail().and(Some(REPEATS_OF_KEY_MAX)))
        } else {
            (None, Some(REPEATS_MAX))
        };
        let sign = format!("{text} {}", key.unwrap_or_default());
        Self { error: text.into_bytes(), sign, repeats_max, may_have_rival: true }
    }
}

/// The rejections that the runs of one attempt have met.
pub(crate) struct Rejections {
    /// From then on, there may be no time for a run that only makes sure.
    hurry_at: Instant,
    count: u32,
    /// The sign of the last rejection, and how often it has come in a row.
    last: (String, u32),
}

impl Rejections {
    /// `limit` is the time for all runs.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { hurry_at: Instant::now() + limit / 3, count: 0, last: (String::new(), 0) }
    }

    /// Counts a rejection. Returns whether it is the step's outcome.
    pub(crate) fn add(&mut self, rejection: &Rejection) -> bool {
        let repeats = if self.last.0 == rejection.sign { self.last.1 + 1 } else { 1 };
        self.last = (rejection.sign.clone(), repeats);
        self.count += 1;

        !rejection.may_have_rival
            || rejection.repeats_max.is_some_and(|max| repeats >= max)
            || self.count >= REJECTIONS_MAX
            || self.count > 1 && Instant::now() >= self.hurry_at
    }
}

/// The query that tells whether any transaction has committed since a snapshot.
pub(crate) fn since(snapshot: &str) -> String {
    RIVALS.replace("SNAPSHOT", snapshot)
}

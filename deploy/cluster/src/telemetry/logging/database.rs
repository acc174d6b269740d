//! Passes the warnings and errors of the embedded database on to our log.
//!
//! If one of its threads fails, the database only returns that it is "poisoned". It tells the cause to the
//! crate `log`, and to nobody else.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use log::{Level, LevelFilter, Log, Metadata, Record};

/// The crates of which the database consists.
const CRATES: [&str; 3] = ["fjall", "lsm_tree", "sfa"];

/// The most lines in one [`PERIOD`]. The database logs each read of a damaged block.
const LINES_MAX: u64 = 20;
const PERIOD: Duration = Duration::from_secs(10);

struct DatabaseLog(Mutex<Budget>);

/// Counts the lines of the current period.
struct Budget {
    began: Option<Instant>,
    lines: u64,
}

/// Begins to pass the lines on, unless the process has another receiver for them.
pub(super) fn pass_on() {
    static LOG: DatabaseLog = DatabaseLog(Mutex::new(Budget { began: None, lines: 0 }));
    if log::set_logger(&LOG).is_ok() {
        log::set_max_level(LevelFilter::Warn);
    }
}

impl Budget {
    /// Counts a line. Returns its number in the period, from 1 on.
    fn count(&mut self, now: Instant) -> u64 {
        if self.began.is_none_or(|began| now >= began + PERIOD) {
            *self = Self { began: Some(now), lines: 0 };
        }
        self.lines += 1;
        self.lines
    }
}

impl Log for DatabaseLog {
    fn enabled(&self, line: &Metadata<'_>) -> bool {
        line.target().split("::").next().is_some_and(|name| CRATES.contains(&name))
    }

    fn log(&self, line: &Record<'_>) {
        if !self.enabled(line.metadata()) {
            return;
        }

        let number = self.0.lock().unwrap_or_else(PoisonError::into_inner).count(Instant::now());
        let rest = match number {
            ..LINES_MAX => "",
            LINES_MAX => " (its lines of the next seconds are left out)",
            _ => return,
        };
        let text = format!("the embedded database: {}{rest}", line.args());
        if line.level() == Level::Error {
            tracing::error!(target: "halfmoon_storage", "{text}");
        } else {
            tracing::warn!(target: "halfmoon_storage", "{text}");
        }
    }

    fn flush(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_counted_anew_in_each_period() {
        let (mut budget, now) = (Budget { began: None, lines: 0 }, Instant::now());
        let numbers = [0, 1, 2, 3].map(|halves| budget.count(now + PERIOD * halves / 2));
        assert_eq!(numbers, [1, 2, 1, 2]);
    }
}

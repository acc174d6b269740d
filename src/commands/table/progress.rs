//! Tells a person how far a command has come with the objects of a table.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// The shortest time between two updates of the line.
const SHOW_EVERY: Duration = Duration::from_millis(200);
/// Goes to the beginning of the terminal's line, and clears it.
const CLEAR: &str = "\r\x1b[K";

/// A line on standard error, if that is a terminal. It is cleared when this is dropped.
pub(super) struct Progress {
    verb: &'static str,
    total: Option<u64>,
    began: Instant,
    shown: Option<Instant>,
}

impl Progress {
    pub(super) fn new(verb: &'static str, total: Option<u64>) -> Self {
        Self { verb, total, began: Instant::now(), shown: None }
    }

    pub(super) fn show(&mut self, done: u64) {
        let is_due = self.shown.is_none_or(|shown| shown.elapsed() >= SHOW_EVERY);
        if !is_due || !io::stderr().is_terminal() {
            return;
        }

        self.shown = Some(Instant::now());
        let of = self.total.map(|total| format!(" of {total}")).unwrap_or_default();
        let rate = done as f64 / self.began.elapsed().as_secs_f64();
        write!(io::stderr(), "{CLEAR}{} {done}{of} objects, {rate:.0} a second", self.verb).ok();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.shown.is_some() {
            write!(io::stderr(), "{CLEAR}").ok();
        }
    }
}

/// A number of objects, in words.
pub(super) fn objects(count: u64) -> String {
    if count == 1 { "1 object".to_owned() } else { format!("{count} objects") }
}

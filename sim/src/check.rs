//! Checks the rules that a run must keep, while it runs. The checks draw no random numbers and change
//! nothing. So a run is the same with and without them.

pub(crate) mod external;
pub(crate) mod feeds;
pub(crate) mod functions;
pub(crate) mod lineage;
pub mod log;
pub(crate) mod queues;
pub mod registers;
pub(crate) mod schedule;
pub(crate) mod stores;
pub(crate) mod waits;

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

/// A rule that a run has broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule that does not hold.
    pub rule: &'static str,
    /// What was found instead.
    pub what: String,
    /// The time of the finding, in ns.
    pub at_ns: u64,
}

/// Collects the findings of all checks, and keeps the first violation. Clones are handles to the same judge.
#[derive(Clone, Default, Debug)]
pub struct Judge(Rc<RefCell<Option<Violation>>>);

impl Judge {
    /// Reports a violation. Only the first one is kept.
    pub fn report(&self, at_ns: u64, rule: &'static str, what: impl fmt::Display) {
        let mut found = self.0.borrow_mut();
        if found.is_none() {
            *found = Some(Violation { rule, what: what.to_string(), at_ns });
        }
    }

    /// The first violation.
    #[must_use]
    pub fn verdict(&self) -> Option<Violation> {
        self.0.borrow().clone()
    }

    /// Whether there is a violation.
    #[must_use]
    pub fn has_violation(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.at_ns / 1_000_000;
        write!(f, "{} (at {millis} ms): {}", self.rule, self.what)
    }
}

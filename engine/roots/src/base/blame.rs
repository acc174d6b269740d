//! Which limits a failed attempt counts against.
//!
//! A failure anywhere in a tree ends the attempt of its root. It counts against the limits of the side effect
//! that has failed, or else those of its function, or else those of the nearest caller that declares some. If
//! several functions fail in one attempt, all of their limits hold.

use crate::base::limits::Limits;

/// The failures in one attempt of a tree.
#[derive(Clone, Debug)]
pub(crate) struct Blame {
    /// The first error.
    pub(crate) error: String,
    /// The pause that a function asks for, in ns.
    pub(crate) after_ns: Option<u64>,
    /// The limits of side effects and callees.
    limits: Limits,
    /// Whether the root's own limits hold, too.
    is_of_root: bool,
    /// Whether each function that has failed has come further than before. Earlier failures do not count
    /// then.
    pub(crate) has_progressed: bool,
    /// Whether an undo call has failed.
    pub(crate) is_of_undo: bool,
}

impl Blame {
    /// One failure. Without `limits`, it counts against those of the root.
    pub(crate) fn new(
        error: String,
        after_ns: Option<u64>,
        limits: Option<Limits>,
        has_progressed: bool,
    ) -> Self {
        let (limits, is_of_root) = (limits.unwrap_or(Limits::NONE), limits.is_none());
        Self { error, after_ns, limits, is_of_root, has_progressed, is_of_undo: false }
    }

    /// Adds a later failure in the same attempt.
    pub(crate) fn add(&mut self, later: &Self) {
        self.after_ns = self.after_ns.max(later.after_ns);
        self.limits = self.limits.and(later.limits);
        self.is_of_root |= later.is_of_root;
        self.has_progressed &= later.has_progressed;
        self.is_of_undo |= later.is_of_undo;
    }

    /// From when on the next attempt may have only undo calls left to make, in ns. Until then, it repeats the
    /// work that has failed.
    pub(crate) const fn undo_ns(&self) -> u64 {
        if self.is_of_undo { 0 } else { self.limits.latest_ns() }
    }

    /// All limits that hold, if the root's function has these.
    pub(crate) fn limits(&self, of_root: Limits) -> Limits {
        if self.is_of_root { self.limits.and(of_root) } else { self.limits }
    }
}

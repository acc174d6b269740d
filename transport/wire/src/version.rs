//! Versions of what nodes send and write for each other: messages, records of the log, and entries of the
//! state store.
//!
//! A release speaks its own version, and that of the release before. Two nodes use the newest version that
//! both speak. But every node reads the log, so records are written in the *active version* of the cluster.
//! When all nodes speak a newer version, the active sequencer makes that the active one. The active version
//! never decreases.
//!
//! | version | new in it |
//! |---|---|
//! | 14 | nothing yet |
//!
//! To make another version, add a row, change [`Versions::OURS`], and remove what only the oldest version
//! needed. Stored data of all earlier versions is still read.
//!
//! Code that sends or writes something new first compares the version with a constant from this file.

use std::fmt;

/// The versions that a node speaks: the oldest one, the newest one, and all between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    oldest: u16,
    newest: u16,
}

impl Versions {
    /// The versions that this release speaks.
    pub const OURS: Self = Self { oldest: 13, newest: 14 };

    /// The version `oldest`, and the next `newer` versions after it.
    #[must_use]
    pub const fn from(oldest: u16, newer: u8) -> Self {
        Self { oldest, newest: oldest.saturating_add(newer as u16) }
    }

    /// The versions of this release up to `newest`. The result always includes the oldest version.
    #[must_use]
    pub fn up_to(newest: u16) -> Self {
        let Self { oldest, newest: last } = Self::OURS;
        Self { oldest, newest: newest.clamp(oldest, last) }
    }

    /// The oldest version.
    #[must_use]
    pub const fn oldest(self) -> u16 {
        self.oldest
    }

    /// The newest version.
    #[must_use]
    pub const fn newest(self) -> u16 {
        self.newest
    }

    /// The number of versions after the oldest one.
    #[must_use]
    pub fn newer(self) -> u8 {
        u8::try_from(self.newest - self.oldest).unwrap_or(u8::MAX)
    }

    /// The newest version that two nodes speak, if there is one.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.newer() {
            0 => write!(f, "{}", self.oldest),
            _ => write!(f, "{}-{}", self.oldest, self.newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_use_the_newest_version_that_both_speak() {
        let (old, new, later) = (Versions::from(3, 0), Versions::from(3, 1), Versions::from(4, 1));
        assert_eq!((new.common(new), new.common(later)), (Some(4), Some(4)));
        assert_eq!((old.common(new), new.common(old)), (Some(3), Some(3)));
        assert_eq!((old.common(later), later.common(old)), (None, None));
    }

    #[test]
    fn a_node_can_be_held_at_an_earlier_version() {
        let Versions { oldest, newest } = Versions::OURS;
        assert_eq!(Versions::up_to(oldest).to_string(), oldest.to_string());
        assert_eq!(Versions::up_to(u16::MAX).to_string(), format!("{oldest}-{newest}"));
        assert_eq!(Versions::up_to(0).newest(), oldest);
    }
}

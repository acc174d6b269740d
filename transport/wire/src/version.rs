//! Versions of what nodes send and write for each other: messages, records of the log, and entries of the
//! state store.
//!
//! A release speaks its own version, and at least the one before. Two nodes use the newest version that both
//! speak. But every node reads the log, so records are written in the *active version* of the cluster. When
//! all nodes speak a newer version, the active sequencer makes that the active one. The active version never
//! decreases.
//!
//! | version | new in it |
//! |---|---|
//! | 4 | an engine that stops says so ([`Message::Leave`](crate::Message::Leave)); an [`Evict`](crate::Evict) may name several heirs; backups ask storage nodes for a [view](crate::StateRequest::View) |
//! | 5 | tables are [switched](crate::transition) to another protocol, and engines [list](crate::StateRequest::List) the objects of a table for that |
//! | 6 | an engine sends [several appends](crate::AppendViews) in one message |
//! | 7 | storage nodes get heartbeats, and tell standbys of their [contact](crate::Message::Contact) with the active sequencer; the registry has a record from which on functions keep to the reach of their deployment, and records that remove functions; an Init has a [seed](crate::payload::Seed), and a side effect may have a name; the [tail](crate::Message::Tail) comes with the sequencer's time; members [compare](crate::StateRequest::Compare) their states, and their number may change; nodes tell their [pace](crate::Message::Pace); engines [forward](crate::Message::Source) records to each other; switches record their [progress](crate::transition::Progress), and empty the old place; roots are [suspended](crate::wait), with the condition [`NotBefore`](crate::Condition::NotBefore) and [lists of a range](crate::StateRequest::ListRange); functions [scan](crate::scan) tables, and a root may be [launched](crate::payload::Launch) later, as a child, or by a schedule; tables may be external |
//! | 8 | an Init may have a [lineage](crate::payload::Lineage); a Finish may free its root's idempotency key; a root may be [ready](crate::wait::Ready) to be woken; journals keep secrets; the plan of a schedule remembers the times that have run; roots wait in [lines](crate::wait::line) |
//! | 9 | storage nodes tell the [status of their stores](crate::StoreStatus), and [confirm](crate::StateRequest::ScanUnless) the pages of a copy; engines [list](crate::StateRequest::ListResults) the kept results; an Init may have [terms](crate::payload::Terms); journals keep the inputs of calls; a round may end with a cancel; an image may say from when on its root may only undo; a message for several lanes is checksummed once |
//! | 10 | engines tell their [fitness](crate::health), and storage nodes their [troubles](crate::StoreTroubles); a scan of the state names what does not read back; a deployment counts only the functions and tables that exist; steps may have questions; functions may be private; short results are packed |
//! | 11 | nodes [tell](crate::health::ProbeAnswer) their clocks and their settings; a safe point has the [retention](crate::Retention) of results; a commit may have [patches](crate::patch), and storage nodes only [name](crate::StateReply::StoredBase) the stored value of a base |
//! | 12 | the [tail](crate::Message::Tail) says if its time is in doubt; an image may have a [timer](crate::wait::Timer); a patch has a [basis](crate::patch::Basis); journals and histories may have patches; a commit may have [followed](crate::payload::Followed) others, with the condition [`LastIs`](crate::Condition::LastIs) |
//! | 13 | an Init may say [how long its result is kept](crate::payload::KeptFor); the plan of a schedule may keep the guard of an adoption; a [seed](crate::payload::Seed) may have replays of one version compared, by [questions](crate::payload::Question) and journals; a function that does not wait is told of a cancel; a write is checked against its call's read; the last SQL step of each database is kept |
//!
//! To make another version, add a row, change [`Versions::OURS`], and remove what only the oldest version
//! needed. Code that sends or writes something new first compares the version with a constant from this file.

use std::fmt;

/// From this version on, an engine that stops tells the sequencer.
pub const LEAVING: u16 = 4;

/// From this version on, several engines inherit from an evicted one.
pub const SEVERAL_HEIRS: u16 = 4;

/// From this version on, storage nodes keep views of their state for backups.
pub const VIEWS: u16 = 4;

/// From this version on, tables change their protocol.
pub const SWITCHING: u16 = 5;

/// From this version on, a message may have several appends.
pub const APPEND_BATCHES: u16 = 6;

/// From this version on, storage nodes get heartbeats, and say how long they have had none.
pub const CONTACTS: u16 = 7;

/// From this version on, engines keep functions from calling namespaces that are out of their reach.
pub const WALLS: u16 = 7;

/// From this version on, an Init has a seed, and a side effect may have a name. Once this version is active,
/// the sequencer tells engines its time, which a seed needs.
pub const SEEDS: u16 = 7;

/// From this version on, a member gets the writes to the state that it has missed from other members.
pub const REFILLING: u16 = 7;

/// From this version on, the changes of a table record the progress of its switch, a switch empties the old
/// place of each object, and loads count the writes that wait for an Init.
pub const SWITCH_PROGRESS: u16 = 7;

/// From this version on, roots are suspended. Only a root with a seed is, so a seed shows that it is active.
pub const WAITING: u16 = 7;

/// From this version on, the number of members may change. That needs refills.
pub const RESIZING: u16 = 7;

/// From this version on, storage nodes and sequencers tell their pace.
pub const PACE: u16 = 7;

/// From this version on, engines forward the records of the log to each other.
pub const FORWARDING: u16 = 7;

/// From this version on, functions are removed.
pub const REMOVALS: u16 = 7;

/// From this version on, tables are written from outside, and are dropped.
pub const OUTSIDE_WRITES: u16 = 7;

/// From this version on, tables may be in a store outside the cluster.
pub const EXTERNAL_TABLES: u16 = 7;

/// From this version on, an Init may have a lineage. All else that came with this version asks for it, too.
pub const LINEAGES: u16 = 8;

/// From this version on, the records of calls have what a cancel and a resume need.
pub const REPAIRS: u16 = 9;

/// From this version on, a message for several lanes is checksummed once.
pub const SHARED_CHECKSUMS: u16 = 9;

/// From this version on, nodes tell what keeps them from working.
pub const TROUBLES: u16 = 10;

/// From this version on, a step may have a question, and a function may be private.
pub const QUESTIONS: u16 = 10;

/// Once this version is active, no node goes back to a release that cannot read packed results.
pub const PACKED_RESULTS: u16 = 10;

/// From this version on, nodes compare their clocks and their settings, and the log says how long results
/// are kept.
pub const CLOCKS: u16 = 11;

/// From this version on, a commit may have patches, and an engine fetches the stored value of a base itself.
pub const PATCHES: u16 = 11;

/// From this version on, the sequencer says if its time is in doubt, and a suspended root may have a timer.
pub const TIMERS: u16 = 12;

/// From this version on, a patch may follow a stored patch, and journals and histories may have patches.
pub const STORED_PATCHES: u16 = 12;

/// From this version on, a commit may follow commits that are not in the log yet.
pub const FOLLOWING: u16 = 12;

/// From this version on, new calls get the rules of 0.9.0, and their records may have what those rules need.
pub const SAFE_DEFAULTS: u16 = 13;

/// The versions that a node speaks: the oldest one, the newest one, and all between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    oldest: u16,
    newest: u16,
}

impl Versions {
    /// The versions that this release speaks.
    pub const OURS: Self = Self { oldest: 3, newest: 13 };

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

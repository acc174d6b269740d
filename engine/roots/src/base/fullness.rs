//! How full the log is. It has a limited number of *places*: each record takes one for each of its tags.

use halfmoon_client::TagPlaces;

/// How full the log is. What holds at one level holds at the higher ones, too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Fullness {
    Roomy,
    /// A quarter of the places are taken. Roots whose side effects hold the log make checkpoints, or move.
    Filling,
    /// Half of the places are taken. The other half is for functions: imports, exports and snapshots give
    /// way. The roots that hold the log make checkpoints.
    Crowded,
    /// Three quarters are taken. Switches append nothing, and the roots that hold the log leave the engine.
    NearlyFull,
    /// Seven eighths are taken. New calls are refused, so that those which have begun can end.
    Full,
}

impl Fullness {
    pub(super) const fn of(TagPlaces { taken, max }: TagPlaces) -> Self {
        match max.saturating_sub(taken) {
            free if free <= max / 8 => Self::Full,
            free if free <= max / 4 => Self::NearlyFull,
            free if free <= max / 2 => Self::Crowded,
            _ if taken >= max / 4 => Self::Filling,
            _ => Self::Roomy,
        }
    }
}

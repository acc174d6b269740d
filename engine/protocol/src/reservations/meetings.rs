//! Where wide runs have lost lately (T11 in [`crate::transaction`]).

use std::collections::BTreeMap;

use halfmoon_wire::Tag;

/// A loss counts for this long, in ns. If the runs still meet after that, one more of them is lost.
const COUNTS_FOR_NS: u64 = 10_000_000_000;
/// The most pairs of a function and a table that are known. The runs of further ones may run twice.
const PLACES_MAX: usize = 1024;

/// Until when each loss counts, in ns.
#[derive(Clone, Default, Debug)]
pub(super) struct Meetings(BTreeMap<Tag, u64>);

impl Meetings {
    pub(super) fn note(&mut self, place: Tag, now_ns: u64) {
        self.0.retain(|other, until_ns| *other != place && now_ns < *until_ns);
        if self.0.len() < PLACES_MAX {
            self.0.insert(place, now_ns.saturating_add(COUNTS_FOR_NS));
        }
    }

    pub(super) fn is_recent(&self, place: Tag, now_ns: u64) -> bool {
        self.0.get(&place).is_some_and(|until_ns| now_ns < *until_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_counts_for_a_while_and_then_makes_room() {
        let (mut meetings, late) = (Meetings::default(), Tag(PLACES_MAX as u64));
        (0..=late.0).for_each(|place| meetings.note(Tag(place), 0));
        assert!(meetings.is_recent(Tag(0), COUNTS_FOR_NS - 1) && !meetings.is_recent(late, 0));

        meetings.note(late, COUNTS_FOR_NS);
        assert!(
            !meetings.is_recent(Tag(0), COUNTS_FOR_NS) && meetings.is_recent(late, COUNTS_FOR_NS)
        );
    }
}

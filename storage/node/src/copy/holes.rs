//! Decides whether a copy can pass the holes of its sources (C9).

use std::time::Instant;

use halfmoon_wire::{SeqNum, broken};

use super::{Source, StateCopy};
use crate::state::selection::is_outlined;
use crate::state::{Hole, Pair};

impl StateCopy {
    /// The hole at which the copy stands, and how often it has tried to get past.
    pub(crate) const fn obstacle(&self) -> Option<&(Hole, usize)> {
        self.obstacle.as_ref()
    }

    /// Notes a value that this node has durably. Engines write to it while it copies.
    pub(crate) fn note_own_value(&mut self, own: Pair) {
        self.own_value = (!broken!(OwnValueFillsNoHole)).then_some(own);
    }

    /// How far the log is folded into the next key. `None` if a hole keeps that key from being merged.
    pub(super) fn folded_at(&self, key: &[u8]) -> Option<SeqNum> {
        let (mut most, mut needed) = (None, SeqNum::ZERO);
        for source in &self.sources {
            match self.unfilled_hole(source, key) {
                Some(hole) if is_outlined(&hole.first) && !broken!(HoleInWritesPassed) => {
                    return None;
                }
                // This may be the only source that has folded all that the log has trimmed.
                Some(_) if !broken!(HoleCountsAsFolded) => needed = self.log_start,
                Some(_) | None => most = most.max(Some(source.feed.folded())),
            }
        }
        most.filter(|most| *most >= needed)
    }

    /// Gives up the sources whose holes hold the copy up.
    pub(super) fn avoid_holes(&mut self, now: Instant) {
        let Some(key) = self.next_key().filter(|key| self.folded_at(key).is_none()) else { return };
        let hole_of = |(index, source)| Some((index, self.unfilled_hole(source, key)?.clone()));
        let holes: Vec<_> = self.sources.iter().enumerate().filter_map(hole_of).collect();
        self.inquire(key.clone());

        let tries = self.obstacle.take().map_or(1, |(_, tries)| tries + 1);
        for (index, hole) in holes {
            self.fail(index, now);
            self.obstacle = Some((hole, tries));
        }
        // By the next try, the others may have got the value, or have folded further.
        self.rewind(now);
    }

    fn unfilled_hole<'a>(&self, source: &'a Source, key: &[u8]) -> Option<&'a Hole> {
        let of_sources = self.sources.iter().filter_map(|other| other.feed.front());
        let mut intact = of_sources.chain(&self.own_value);
        let hole = source.feed.hole_at(key).filter(|hole| !self.is_garbage(hole));
        hole.filter(|hole| !intact.any(|pair| hole.is_filled_by(pair)))
    }
}

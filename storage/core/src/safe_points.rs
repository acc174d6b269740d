//! The newest safe points that the records of a log name. Garbage collection folds the log up to a safe point
//! once its record is committed.

use std::collections::VecDeque;

use halfmoon_wire::{RecordRef, SafePoint, SeqNum};

/// The most safe points that are remembered. Only the newest committed one counts, and a record is committed
/// soon after it is accepted. If more safe points than this wait to be committed, the oldest are forgotten.
/// That only delays garbage collection until a later one is committed.
const KNOWN_MAX: usize = 64;

/// The newest safe points of a log.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct SafePoints {
    /// Each safe point, with the position of the record that names it. The oldest is the first.
    known: VecDeque<(SeqNum, SafePoint)>,
}

impl SafePoints {
    /// Adds the safe point of a record. A safe point that does not parse comes from a later release, and is
    /// ignored.
    pub(crate) fn add(&mut self, record: &RecordRef<'_>) {
        if let Ok(safe_point) = SafePoint::parse(record.payload()) {
            self.push(record.seq(), safe_point);
        }
    }

    /// Adds the safe points of the records that follow.
    pub(crate) fn extend(&mut self, later: &Self) {
        later.known.iter().for_each(|(seq, safe_point)| self.push(*seq, *safe_point));
    }

    /// Removes the safe points of records after `to`, because the log was cut there.
    pub(crate) fn cut(&mut self, to: SeqNum) {
        self.known.retain(|(seq, _)| *seq <= to);
    }

    /// Returns the newest safe point that a record up to `upto` names.
    pub(crate) fn find(&self, upto: SeqNum) -> Option<SafePoint> {
        let newest = self.known.iter().rev().find(|(seq, _)| *seq <= upto);
        newest.map(|(_, safe_point)| *safe_point)
    }

    fn push(&mut self, seq: SeqNum, safe_point: SafePoint) {
        self.known.push_back((seq, safe_point));
        if self.known.len() > KNOWN_MAX {
            self.known.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_safe_point_up_to_a_position_is_found() {
        let safe_point = |seq| SafePoint::new(SeqNum(seq), SeqNum(0));
        let mut safe_points = SafePoints::default();
        // The record at 10 names the safe point 1, the one at 20 names 2, and so on.
        for seq in 1..=100 {
            safe_points.push(SeqNum(10 * seq), safe_point(seq));
        }
        assert_eq!(safe_points.find(SeqNum(905)), Some(safe_point(90)));

        assert_eq!(safe_points.known.len(), KNOWN_MAX);
        assert_eq!(safe_points.find(SeqNum(10)), None, "the oldest are forgotten");

        safe_points.cut(SeqNum(899));
        assert_eq!(safe_points.find(SeqNum(905)), Some(safe_point(89)));
    }
}

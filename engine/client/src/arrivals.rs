//! When the latest records have come from the sequencer. That tells the time of ordering an append from the
//! time of flushing it.

use std::collections::VecDeque;

use halfmoon_wire::SeqNum;

/// The most turns that are remembered. Each takes 16 bytes.
const TURNS_MAX: usize = 4096;

/// For each turn in which records came: the position after them, and the time in ns. The oldest is first.
#[derive(Default)]
pub(crate) struct Arrivals(VecDeque<(SeqNum, u64)>);

impl Arrivals {
    /// Notes that the records before `next` are here now.
    #[inline]
    pub(crate) fn note(&mut self, next: SeqNum, now_ns: u64) {
        match self.0.back() {
            Some((last, _)) if *last == next => return,
            // A new epoch has dropped records.
            Some((last, _)) if *last > next => self.0.clear(),
            _ if self.0.len() == TURNS_MAX => _ = self.0.pop_front(),
            _ => {}
        }
        self.0.push_back((next, now_ns));
    }

    /// When the record at `seq` came, unless that is forgotten.
    pub(crate) fn time_ns(&self, seq: SeqNum) -> Option<u64> {
        let index = self.0.partition_point(|(next, _)| *next <= seq);
        self.0.get(index).filter(|_| index > 0).map(|(_, at_ns)| *at_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_the_time_of_the_turn_in_which_it_came_last() {
        let mut arrivals = Arrivals::default();
        let mut after = |turns: &[(u64, u64)]| {
            turns.iter().for_each(|(next, now_ns)| arrivals.note(SeqNum(*next), *now_ns));
            [4, 5, 6, 7, 8].map(|seq| arrivals.time_ns(SeqNum(seq)).unwrap_or(0))
        };
        assert_eq!(after(&[(5, 10), (7, 20), (7, 30), (8, 40)]), [0, 20, 20, 40, 0]);
        assert_eq!(after(&[(6, 50), (9, 60)]), [0, 0, 60, 60, 60]);
        assert_eq!(after(&Vec::from_iter((10..5000).map(|next| (next, 70)))), [0; 5]);
    }
}

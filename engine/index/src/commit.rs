//! Finds out which position is committed: a quorum of the epoch's members has flushed the log up to there.

use halfmoon_wire::{Epoch, NodeId, SeqNum, broken};

/// The watermarks of one epoch, and the position that they commit.
///
/// - A watermark of another epoch does not count, because the log of that epoch may have other records.
/// - A watermark counts only once it reaches the epoch's opening record. Until then, the sequencer of a later
///   epoch may still choose another log.
/// - So an epoch that has just begun has committed nothing yet. Records that the engine has applied in
///   earlier epochs stay applied.
#[derive(Clone, Debug, Default)]
pub struct Commit {
    epoch: Epoch,
    /// The position of the epoch's opening record.
    opening: SeqNum,
    /// The watermark of each member. 0: the member has sent none.
    watermarks: Vec<(NodeId, SeqNum)>,
    committed: SeqNum,
}

impl Commit {
    /// Starts over for an epoch whose first record is at `opening`.
    pub fn enter(&mut self, epoch: Epoch, opening: SeqNum, members: &[NodeId]) {
        self.epoch = epoch;
        self.opening = opening;
        self.watermarks.clear();
        self.watermarks.extend(members.iter().map(|node| (*node, SeqNum::ZERO)));
        self.committed = if broken!(SuffixNotReplicated) {
            SeqNum(opening.0.saturating_sub(1))
        } else {
            SeqNum::ZERO
        };
    }

    /// Takes a node's watermark. Returns the committed position of the current epoch, or 0 if there is none
    /// yet. A watermark never decreases within an epoch, so a lower one is ignored.
    pub fn watermark(&mut self, epoch: Epoch, node: NodeId, seq: SeqNum) -> SeqNum {
        if epoch == self.epoch
            && let Some((_, known)) = self.watermarks.iter_mut().find(|(member, _)| *member == node)
            && seq > *known
        {
            *known = seq;
            self.update_committed();
        }
        self.committed
    }

    /// The committed position of the current epoch. 0: there is none yet.
    #[must_use]
    pub const fn committed(&self) -> SeqNum {
        self.committed
    }

    /// Each member, with the first position of this epoch that it has not flushed.
    pub(crate) fn unflushed(&self) -> impl Iterator<Item = (NodeId, SeqNum)> {
        self.watermarks.iter().map(|(node, seq)| (*node, seq.next().max(self.opening)))
    }

    /// Finds the position that a quorum has reached. With three members, this is the second largest
    /// watermark.
    fn update_committed(&mut self) {
        let quorum = if broken!(CommittedByOne) { 1 } else { self.watermarks.len() / 2 + 1 };
        // There are only a few members, so counting is cheaper than sorting a copy.
        let watermarks = || self.watermarks.iter().map(|(_, seq)| *seq);
        let is_committed = |seq| watermarks().filter(|reached| *reached >= seq).count() >= quorum;
        let committed = watermarks().filter(|seq| *seq >= self.opening && is_committed(*seq)).max();
        if let Some(seq) = committed {
            self.committed = self.committed.max(seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn entered(epoch: u64, opening: u64) -> Commit {
        let mut commit = Commit::default();
        commit.enter(Epoch(epoch), SeqNum(opening), &MEMBERS);
        commit
    }

    #[test]
    fn the_second_largest_of_three_watermarks_is_committed() {
        let mut commit = entered(2, 5);
        assert_eq!(commit.watermark(Epoch(2), NodeId(1), SeqNum(9)), SeqNum(0));
        assert_eq!(commit.watermark(Epoch(2), NodeId(3), SeqNum(7)), SeqNum(7));
        assert_eq!(commit.watermark(Epoch(2), NodeId(2), SeqNum(8)), SeqNum(8));
    }

    #[test]
    fn a_watermark_of_an_old_epoch_counts_for_nothing() {
        let mut commit = entered(2, 5);
        commit.watermark(Epoch(1), NodeId(1), SeqNum(9));
        commit.watermark(Epoch(3), NodeId(3), SeqNum(9));
        assert_eq!(commit.watermark(Epoch(2), NodeId(2), SeqNum(9)), SeqNum(0));
        commit.watermark(Epoch(2), NodeId(1), SeqNum(6));
        commit.enter(Epoch(3), SeqNum(7), &MEMBERS);
        assert_eq!(commit.watermark(Epoch(3), NodeId(2), SeqNum(9)), SeqNum(0));
    }

    #[test]
    fn a_watermark_below_the_opening_record_counts_for_nothing() {
        let mut commit = entered(2, 5);
        commit.watermark(Epoch(2), NodeId(1), SeqNum(4));
        assert_eq!(commit.watermark(Epoch(2), NodeId(2), SeqNum(4)), SeqNum(0));
        commit.watermark(Epoch(2), NodeId(1), SeqNum(5));
        assert_eq!(commit.watermark(Epoch(2), NodeId(3), SeqNum(4)), SeqNum(0));
        assert_eq!(commit.watermark(Epoch(2), NodeId(3), SeqNum(5)), SeqNum(5));
    }

    #[test]
    fn a_node_that_is_no_member_counts_for_nothing() {
        let mut commit = entered(1, 1);
        commit.watermark(Epoch(1), NodeId(1), SeqNum(3));
        assert_eq!(commit.watermark(Epoch(1), NodeId(9), SeqNum(3)), SeqNum(0));
    }

    proptest! {
        #[test]
        fn commit_agrees_with_counting_from_scratch(
            marks in prop::collection::vec((1u64..4, 0u32..4, 0u64..20), 0..40),
        ) {
            let mut commit = entered(2, 5);
            let mut seen = Vec::new();
            for (epoch, node, seq) in marks {
                seen.push((epoch, node, seq));
                let got = commit.watermark(Epoch(epoch), NodeId(node), SeqNum(seq));
                let has_flushed = |node: u32, wanted: u64| {
                    seen.iter().any(|(epoch, from, seq)| *epoch == 2 && *from == node && *seq >= wanted)
                };
                let is_committed =
                    |wanted: u64| (1..=3).filter(|node| has_flushed(*node, wanted)).count() >= 2;
                let expected = (5..20).rev().find(|wanted| is_committed(*wanted)).unwrap_or(0);
                prop_assert_eq!(got, SeqNum(expected));
            }
        }
    }
}

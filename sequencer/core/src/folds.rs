//! The positions up to which the members have folded the log, which means: written it to their state stores.

use halfmoon_wire::{NodeId, SeqNum, broken};

use crate::commit::{MemberProgress, reached_by_quorum};

/// The last report of each member in one epoch.
#[derive(Clone, Debug)]
pub struct Folds {
    /// How far each member has folded the log. The position is 0 for a member that is copying the state, or
    /// has not reported yet.
    members: Vec<MemberProgress>,
    /// How far members have folded the log according to their disk marks.
    marked: Vec<MemberProgress>,
    /// The members whose last report was 0.
    at_zero: Vec<NodeId>,
}

impl Folds {
    /// Starts without any report.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        Self { members: MemberProgress::at_start(members), marked: Vec::new(), at_zero: Vec::new() }
    }

    /// Notes that the state store of a node has everything up to `folded`. A node that has lost some of the
    /// state begins again at 0. Reports of nodes that are not members have no effect.
    pub fn note_folded(&mut self, node: NodeId, folded: SeqNum) {
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.reached = folded;
            self.at_zero.retain(|other| *other != node);
            self.at_zero.extend((folded == SeqNum::ZERO).then_some(node));
        }
    }

    /// Whether a member seems to copy the state: it reports no fold, and another one does.
    #[must_use]
    pub fn has_copy(&self) -> bool {
        !self.at_zero.is_empty() && self.members.iter().any(|it| it.reached > SeqNum::ZERO)
    }

    /// The position up to which every member has folded the log.
    #[must_use]
    pub fn by_all(&self) -> SeqNum {
        self.members.iter().map(|member| member.reached).min().unwrap_or_default()
    }

    /// Notes the folded positions in the disk marks. Those of nodes that are not members have no effect.
    pub fn note_marks(&mut self, marks: impl Iterator<Item = (NodeId, SeqNum)>) {
        let is_member = |node: NodeId| self.members.iter().any(|member| member.node == node);
        let marks = marks.filter(|(node, _)| is_member(*node));
        self.marked = marks.map(|(node, reached)| MemberProgress { node, reached }).collect();
    }

    /// The position up to which every member has folded the log, and cannot go back unnoticed. Tombstones and
    /// results may be deleted because of it.
    #[must_use]
    pub fn by_all_for_good(&self) -> SeqNum {
        let marked = self.marked.iter().filter(|_| !broken!(UnmarkedFoldCounts));
        marked.map(|member| member.reached).fold(self.by_all(), SeqNum::min)
    }

    /// The position up to which a quorum has folded the log. The log may be trimmed up to there.
    #[must_use]
    pub fn by_quorum(&self) -> SeqNum {
        if broken!(FoldedByOne) {
            return self.members.iter().map(|member| member.reached).max().unwrap_or_default();
        }
        reached_by_quorum(&self.members)
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken::assert_found;

    use super::*;

    #[test]
    fn a_fold_counts_for_deletions_only_as_far_as_the_disk_marks_cover_it() {
        let members = [1, 2, 3].map(NodeId);
        let mut folds = Folds::new(&members);
        members.iter().for_each(|node| folds.note_folded(*node, SeqNum(50)));
        assert_eq!(folds.by_all_for_good(), SeqNum(50), "no mark is known yet");

        let marks = [(1, 60), (2, 30), (9, 10)].map(|(node, seq)| (NodeId(node), SeqNum(seq)));
        folds.note_marks(marks.into_iter());
        assert_eq!(folds.by_all_for_good(), SeqNum(30));
        assert_eq!(folds.by_quorum(), SeqNum(50), "the log is trimmed without the metadata store");
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = a_fold_counts_for_deletions_only_as_far_as_the_disk_marks_cover_it;
        assert_found(&[("UnmarkedFoldCounts", test)]);
    }

    #[test]
    fn what_two_of_three_have_folded_is_folded_by_a_quorum() {
        let [one, two, three, stranger] = [1, 2, 3, 9].map(NodeId);
        let mut folds = Folds::new(&[one, two, three]);
        folds.note_folded(one, SeqNum(50));
        folds.note_folded(stranger, SeqNum(60));
        assert_eq!((folds.by_quorum(), folds.by_all()), (SeqNum(0), SeqNum(0)));

        folds.note_folded(two, SeqNum(40));
        folds.note_folded(three, SeqNum(30));
        assert_eq!((folds.by_quorum(), folds.by_all()), (SeqNum(40), SeqNum(30)));

        // The second node has lost some of the state, and copies it.
        assert!(!folds.has_copy());
        folds.note_folded(two, SeqNum(0));
        assert!(folds.has_copy());
        assert_eq!((folds.by_quorum(), folds.by_all()), (SeqNum(30), SeqNum(0)));
    }
}

//! The positions up to which the members have folded the log, which means: written it to their state stores.

use halfmoon_wire::{NodeId, SeqNum, broken};

use crate::commit::{MemberProgress, reached_by_quorum};

/// The last report of each member in one epoch.
#[derive(Clone, Debug)]
pub struct Folds {
    /// How far each member has folded the log. The position is 0 for a member that is copying the state, or
    /// has not reported yet.
    members: Vec<MemberProgress>,
}

impl Folds {
    /// Starts without any report.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        Self { members: MemberProgress::at_start(members) }
    }

    /// Notes that the state store of a node has everything up to `folded`. A node that has lost some of the
    /// state begins again at 0. Reports of nodes that are not members have no effect.
    pub fn note_folded(&mut self, node: NodeId, folded: SeqNum) {
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.reached = folded;
        }
    }

    /// The position up to which every member has folded the log.
    #[must_use]
    pub fn by_all(&self) -> SeqNum {
        self.members.iter().map(|member| member.reached).min().unwrap_or_default()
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
    use super::*;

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
        folds.note_folded(two, SeqNum(0));
        assert_eq!((folds.by_quorum(), folds.by_all()), (SeqNum(30), SeqNum(0)));
    }
}

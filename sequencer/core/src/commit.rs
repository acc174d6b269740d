//! The position up to which the log is committed, which means: flushed by a quorum of storage nodes.

use halfmoon_wire::{NodeId, SeqNum};

/// How far a member has flushed or folded the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberProgress {
    /// The storage node.
    pub node: NodeId,
    /// The last position that the node has reached; 0 if it has not reported one.
    pub reached: SeqNum,
}

/// The committed position of one epoch, as its sequencer knows it.
#[derive(Clone, Debug)]
pub struct Commit {
    opening: SeqNum,
    /// The position up to which each member has flushed the log.
    flushed: Vec<MemberProgress>,
    committed: SeqNum,
}

impl Commit {
    /// Starts without any watermark. `opening` is the position of the epoch's opening record.
    #[must_use]
    pub fn new(opening: SeqNum, members: &[NodeId]) -> Self {
        Self { opening, flushed: MemberProgress::at_start(members), committed: SeqNum::ZERO }
    }

    /// The committed position. It is 0 until the opening record is committed.
    #[must_use]
    pub const fn committed(&self) -> SeqNum {
        self.committed
    }

    /// The position up to which each member has flushed the log.
    #[must_use]
    pub fn members(&self) -> &[MemberProgress] {
        &self.flushed
    }

    /// How far a member has flushed the log, once that includes the opening record. From then on, the member
    /// cuts nothing in this epoch.
    #[must_use]
    pub fn flushed_by(&self, node: NodeId) -> Option<SeqNum> {
        let member = self.flushed.iter().find(|member| member.node == node)?;
        (member.reached >= self.opening).then_some(member.reached)
    }

    /// Notes a watermark: up to `watermark`, the node has flushed the log of this epoch. The caller drops
    /// watermarks of older epochs, because they say nothing about this log.
    ///
    /// `tail` is the last position that was ordered. A watermark is ignored if it is beyond `tail`, or if its
    /// node is not a member. Returns the committed position if it grew.
    pub fn note_watermark(
        &mut self,
        node: NodeId,
        watermark: SeqNum,
        tail: SeqNum,
    ) -> Option<SeqNum> {
        let member = self.flushed.iter_mut().find(|member| member.node == node)?;
        if watermark > tail {
            return None;
        }

        member.reached = member.reached.max(watermark);
        let flushed = reached_by_quorum(&self.flushed);
        // Before the opening record is committed, the log of another epoch may still win.
        if flushed < self.opening || flushed <= self.committed {
            return None;
        }

        self.committed = flushed;
        Some(flushed)
    }
}

impl MemberProgress {
    /// Lists the members at the start of an epoch, when none of them has reported.
    pub(crate) fn at_start(members: &[NodeId]) -> Vec<Self> {
        members.iter().map(|node| Self { node: *node, reached: SeqNum::ZERO }).collect()
    }
}

/// Returns the last position that more than half of the members have reached.
pub(crate) fn reached_by_quorum(members: &[MemberProgress]) -> SeqNum {
    let mut last = SeqNum::ZERO;
    for candidate in members {
        let count = members.iter().filter(|member| member.reached >= candidate.reached).count();
        if count > members.len() / 2 {
            last = last.max(candidate.reached);
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_committed_up_to_where_a_quorum_has_it_but_never_before_the_opening_record() {
        let [one, two, three, stranger] = [1, 2, 3, 9].map(NodeId);
        let mut commit = Commit::new(SeqNum(10), &[one, two, three]);
        let mut note =
            |node, watermark| commit.note_watermark(node, SeqNum(watermark), SeqNum(100));
        assert_eq!(note(one, 9), None, "one node is no quorum");
        assert_eq!(note(two, 9), None, "the opening record is at 10");
        assert_eq!(note(two, 12), None, "only one node has the opening record");
        assert_eq!(note(stranger, 12), None, "this node is not a member");
        assert_eq!(note(three, 101), None, "this position was not ordered");
        assert_eq!(note(three, 11), Some(SeqNum(11)));
        assert_eq!(note(three, 10), None, "a lower watermark changes nothing");
        assert_eq!(note(one, 50), Some(SeqNum(12)));
        assert_eq!(commit.committed(), SeqNum(12));
    }
}

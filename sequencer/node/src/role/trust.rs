//! What the role does not take on trust: that a storage node is the only one with its number, that its disk
//! is as new as it was, that no other sequencer has had this epoch, and that its cluster has no successor.

use halfmoon_meta::marks::Mark;
use halfmoon_meta::recover;
use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, Incarnation, Message, NodeId, SeqNum, broken};

use super::Core;
use crate::host::{Now, Request};

/// The disk marks of storage nodes ([`halfmoon_meta::marks`]).
impl Core {
    pub(super) fn note_marks(&mut self, now: Now, marks: Vec<(NodeId, Mark)>) {
        self.marks = marks;
        self.apply_marks();

        let lanes = self.storage_lanes.all().filter_map(|(_, lane)| lane);
        let is_of_twin = |lane: &LaneId| {
            self.peers.find(*lane).is_some_and(|it| self.is_earlier_twin(it.node, it.incarnation))
        };
        for lane in lanes.filter(is_of_twin).collect::<Vec<_>>() {
            self.closing.push(lane);
            self.lane_down(now, lane);
        }
    }

    /// Tells the open epoch how far the marks cover the folds of its members.
    pub(super) fn apply_marks(&mut self) {
        if let Some(open) = self.stage.open_mut() {
            let marks = self.marks.iter();
            open.folds.note_marks(marks.map(|(node, mark)| (*node, SeqNum(mark.progress.folded))));
        }
    }

    /// Whether a later process has the mark of this storage node. The earlier one may still run, if it cannot
    /// reach the metadata store.
    pub(super) fn is_earlier_twin(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.mark_of(node).is_some_and(|mark| mark.incarnation > incarnation.0)
            && !broken!(EarlierTwinCounts)
    }

    /// Turns a member away whose log ends at `end`, if it has reported more in this epoch. Its disk has gone
    /// back, perhaps by less than its mark shows. Returns whether it has.
    pub(super) fn refuse_shrunk_log(&mut self, now: Now, lane: LaneId, end: SeqNum) -> bool {
        let (Some(open), Some(peer)) = (self.stage.open(), self.peers.find(lane)) else {
            return false;
        };
        let (node, incarnation) = (peer.node, peer.incarnation);
        let has_shrunk = open.commit.flushed_by(node).is_some_and(|reported| end < reported);
        // Other members may report what is only in their memory, or would not learn why they are turned away.
        let flushes = self.mark_of(node).is_some_and(|mark| mark.flushes);
        if !has_shrunk || !flushes || broken!(ShrunkLogTrusted) {
            return false;
        }

        tracing::warn!(%node, %end, "a storage node has less of the log than before: its disk is old");
        self.requests.push_back(Request::ReportOldDisk(node, incarnation));
        self.closing.push(lane);
        self.lane_down(now, lane);
        true
    }

    fn mark_of(&self, node: NodeId) -> Option<&Mark> {
        self.marks.iter().find(|(found, _)| *found == node).map(|(_, mark)| mark)
    }
}

/// After `halfmoon recover --accept-loss`, the nodes that were taken for lost may still run. They go on
/// dialling the member from which the new cluster goes on.
impl Core {
    /// Ends this cluster if the one with the id `other` has taken its place.
    pub(super) fn end_if_succeeded_by(&mut self, other: u128) {
        if recover::is_successor(other, self.options.cluster) && !broken!(SuccessorIgnored) {
            self.requests.push_back(Request::EndCluster);
        }
    }
}

/// The token of the [`Message::Confirm`] before a seal. Requests for the tail have higher tokens.
const SEAL_TOKEN: u64 = 0;

/// A metadata store that has gone back gives an epoch out a second time. Any two quorums have a member in
/// common. So an epoch is new if a quorum had not promised it before this sequencer asked.
impl Core {
    /// Asks a storage node to promise the epoch. A node confirms the epoch before only if it has promised no
    /// later one, and it answers in order.
    pub(super) fn seal(&mut self, lane: LaneId) {
        if self.stage.takeover().is_some() {
            let epoch = self.epoch_before();
            self.peers.tell(lane, &Message::Confirm { epoch, token: SEAL_TOKEN });
        }
        self.peers.tell(lane, &Message::Seal { epoch: self.stage.epoch() });
    }

    /// Notes that a storage node has confirmed an epoch.
    pub(super) fn note_confirmed(&mut self, node: NodeId, epoch: Epoch) {
        if epoch == self.epoch_before()
            && let Some(takeover) = self.stage.takeover_mut()
            && !takeover.unpromised.contains(&node)
        {
            takeover.unpromised.push(node);
        }
    }

    /// Whether another sequencer may have got this node's promise of the epoch. That is also so if the node's
    /// first answer was lost. The price of that doubt is one more epoch.
    pub(super) fn may_have_promised_another(&self, node: NodeId) -> bool {
        let Some(takeover) = self.stage.takeover() else { return false };
        let has_quorum = takeover.recovery.progress().is_some();
        !has_quorum && !takeover.unpromised.contains(&node) && !broken!(UsedEpochBegun)
    }

    fn epoch_before(&self) -> Epoch {
        Epoch(self.stage.epoch().0.saturating_sub(1))
    }
}

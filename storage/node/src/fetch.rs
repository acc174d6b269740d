//! A *fetch* gets records that the sequencer no longer has in memory from other storage nodes. This module
//! decides which node is asked: one after another, until one has the records. The I/O is in `role.rs`.

use std::time::Instant;

use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, NodeId, SeqNum};

use crate::limits::{FETCH_RETRY, FETCH_TIMEOUT};
use crate::patience::Patience;

/// The state of a fetch.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) epoch: Epoch,
    /// The first position that is needed.
    pub(crate) from: SeqNum,
    peers: Vec<NodeId>,
    /// The number of failures so far. Modulo the number of peers, this is the index of the current peer.
    failures: usize,
    stage: Stage,
    /// When to give up on the current peer, or to begin with it.
    deadline: Instant,
    patience: Patience,
    /// The token of the last request. Answers to earlier requests are ignored.
    pub(crate) token: u64,
    /// Lanes to peers that are no longer asked.
    unused_lanes: Vec<LaneId>,
}

/// The stage that the fetch has reached with the current peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Nothing has been done yet. The deadline says when to begin.
    Waiting,
    /// The address of the peer is being looked up.
    LookingUp,
    /// A lane to the peer is coming up.
    Dialling(LaneId),
    /// The request was sent on this lane.
    Asked(LaneId),
}

/// What the role has to do for a fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FetchStep {
    /// Nothing now.
    Wait,
    /// Look up the address of this peer.
    LookUp(NodeId),
    /// Send the request on this lane.
    Ask(LaneId),
}

impl Fetch {
    /// Begins to fetch the records from `from` on. Only a peer that follows `epoch` can send them.
    pub(crate) fn new(epoch: Epoch, from: SeqNum, peers: Vec<NodeId>, now: Instant) -> Self {
        Self {
            epoch,
            from,
            peers,
            failures: 0,
            stage: Stage::Waiting,
            deadline: now,
            patience: Patience::new(FETCH_TIMEOUT, now),
            token: 0,
            unused_lanes: Vec::new(),
        }
    }

    /// Continues from a later position, with the same peer.
    pub(crate) fn continue_from(&mut self, epoch: Epoch, from: SeqNum, now: Instant) -> FetchStep {
        self.epoch = epoch;
        self.from = from;
        match self.stage {
            Stage::Asked(lane) => {
                self.patience.answered(now);
                self.ask(lane, now)
            }
            Stage::Waiting | Stage::LookingUp | Stage::Dialling(_) => FetchStep::Wait,
        }
    }

    /// Returns the step that is due.
    pub(crate) fn next_step(&mut self, now: Instant) -> FetchStep {
        let Some(peer) = self.current_peer().filter(|_| now >= self.deadline) else {
            return FetchStep::Wait;
        };
        if self.stage != Stage::Waiting {
            // The peer has not answered in time.
            self.patience.timed_out();
            self.fail(now);
            return FetchStep::Wait;
        }

        self.stage = Stage::LookingUp;
        self.deadline = self.patience.begin(now);
        FetchStep::LookUp(peer)
    }

    /// Whether the fetch waits for the address of this peer.
    pub(crate) fn wants_address(&self, peer: NodeId) -> bool {
        self.stage == Stage::LookingUp && self.current_peer() == Some(peer)
    }

    /// Notes that the current peer was dialled.
    pub(crate) fn dialled(&mut self, lane: LaneId) {
        self.stage = Stage::Dialling(lane);
    }

    /// Notes that a lane is up. If it leads to the current peer, the next step is to send the request.
    pub(crate) fn lane_up(&mut self, lane: LaneId, now: Instant) -> FetchStep {
        if self.stage == Stage::Dialling(lane) { self.ask(lane, now) } else { FetchStep::Wait }
    }

    pub(crate) fn lane_down(&mut self, lane: LaneId, now: Instant) {
        if self.current_lane() == Some(lane) {
            self.fail(now);
        }
    }

    /// Notes that the current peer does not have the records, or cannot be asked. The next one is asked after
    /// a while.
    pub(crate) fn fail(&mut self, now: Instant) {
        self.unused_lanes.extend(self.current_lane());
        self.failures += 1;
        self.token += 1;
        self.stage = Stage::Waiting;
        self.deadline = now + FETCH_RETRY;
    }

    /// Returns the lanes to close. Each is returned once.
    pub(crate) fn take_unused_lanes(&mut self) -> impl Iterator<Item = LaneId> + '_ {
        self.unused_lanes.drain(..)
    }

    /// Ends the fetch, and returns the lanes to close.
    pub(crate) fn end(mut self) -> Vec<LaneId> {
        self.unused_lanes.extend(self.current_lane());
        self.unused_lanes
    }

    fn current_peer(&self) -> Option<NodeId> {
        let index = self.failures.checked_rem(self.peers.len())?;
        self.peers.get(index).copied()
    }

    fn current_lane(&self) -> Option<LaneId> {
        match self.stage {
            Stage::Dialling(lane) | Stage::Asked(lane) => Some(lane),
            Stage::Waiting | Stage::LookingUp => None,
        }
    }

    fn ask(&mut self, lane: LaneId, now: Instant) -> FetchStep {
        self.stage = Stage::Asked(lane);
        self.deadline = self.patience.begin(now);
        self.token += 1;
        FetchStep::Ask(lane)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn peers_that_are_slower_than_the_first_time_limit_get_enough_time_in_the_end() {
        let (mut now, lane, slow) = (Instant::now(), LaneId::new(1, 0), 7 * FETCH_TIMEOUT);
        let mut fetch = Fetch::new(Epoch(1), SeqNum(1), vec![NodeId(2), NodeId(3)], now);
        let mut is_answered = |fetch: &mut Fetch| {
            now += FETCH_RETRY;
            assert_matches!(fetch.next_step(now), FetchStep::LookUp(_));
            fetch.dialled(lane);
            assert_eq!(fetch.lane_up(lane, now), FetchStep::Ask(lane));
            now += slow;
            fetch.next_step(now);
            fetch.stage == Stage::Asked(lane)
        };
        assert!((0..5).any(|_| is_answered(&mut fetch)));

        assert_eq!(fetch.continue_from(Epoch(1), SeqNum(2), now), FetchStep::Ask(lane));
        fetch.next_step(now + slow);
        assert_eq!(fetch.stage, Stage::Asked(lane), "the next request gets as much time");
    }
}

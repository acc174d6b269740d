//! Merges the *snapshots* that storage nodes keep for a backup into the whole state of the cluster. A
//! snapshot is the state of one node as it was at one moment.

use std::collections::BTreeMap;
use std::time::Instant;

use halfmoon_transport::LaneId;
use halfmoon_wire::{Hello, Incarnation, NodeId, Role, SeqNum, StateReply};

use crate::copy::{CopyStep, PageError, StateCopy};
use crate::state::{Hole, Put};

/// Merges snapshots. Each key is taken from as many nodes as a new member would copy it from. So the result
/// has every write that a quorum has acknowledged. This type does no I/O: the owner of the lanes sends the
/// requests.
#[derive(Debug)]
pub struct MergedSnapshots {
    copy: StateCopy,
    /// The lane of each node whose snapshot can still be read.
    lanes: BTreeMap<NodeId, LaneId>,
    /// How many snapshots each key is taken from.
    needed: usize,
}

impl MergedSnapshots {
    /// Merges the snapshots of these nodes, each with its lane. The first `needed` snapshots are read. The
    /// others are used only if one of those fails.
    #[must_use]
    pub fn new(snapshots: &[(NodeId, LaneId)], needed: usize, now: Instant) -> Self {
        let nodes = snapshots.iter().map(|(node, _)| *node).collect();
        let copy = StateCopy::of_snapshots(nodes, needed, now);
        Self { copy, lanes: snapshots.iter().copied().collect(), needed }
    }

    /// Returns the next request and its lane. The caller calls this until there is none.
    pub fn ask(&mut self, now: Instant) -> Option<(LaneId, Vec<u8>)> {
        while let Some(step) = self.copy.next_step(now) {
            match step {
                CopyStep::Send { lane, message } => return Some((lane, message)),
                CopyStep::LookUp(node) => {
                    // The lanes are up already. So the copy is told at once that the node was dialled, and
                    // has answered.
                    let lane = self.lanes.get(&node).copied();
                    self.copy.dialled(node, lane, now);
                    if let Some(lane) = lane {
                        let (role, incarnation) = (Role::Storage, Incarnation(0));
                        let hello = Hello { cluster: 0, role, node, incarnation };
                        // Each snapshot sends all of its pages, and none is read far ahead.
                        self.copy.lane_up(lane, &hello, false, now);
                    }
                }
                // The lane stays open. Closing it would end the snapshot, which may be needed again.
                CopyStep::Close(_) | CopyStep::ReadOwn { .. } => {}
            }
        }

        None
    }

    /// Passes in the answer to the request with this token. Returns the number of bytes in it.
    ///
    /// # Errors
    /// Fails if the page is invalid.
    pub fn answer(
        &mut self,
        lane: LaneId,
        token: u64,
        reply: &StateReply<'_>,
        now: Instant,
    ) -> Result<usize, PageError> {
        self.copy.add_page(lane, token, reply, now)
    }

    /// Notes that a lane is down, so its snapshot is gone. Returns whether enough snapshots are left.
    pub fn lane_down(&mut self, lane: LaneId, now: Instant) -> bool {
        self.lanes.retain(|_, other| *other != lane);
        self.copy.lane_down(lane, now);
        self.lanes.len() >= self.needed
    }

    /// Returns the next key with its newest value. Keys come in order. `None` if an answer has to arrive
    /// first.
    pub fn take(&mut self) -> Option<Put> {
        self.copy.next()
    }

    /// The hole that no snapshot can fill, once each snapshot was tried with the others.
    #[must_use]
    pub fn lasting_hole(&self) -> Option<&Hole> {
        let (hole, tries) = self.copy.obstacle()?;
        (*tries > 2 * self.lanes.len()).then_some(hole)
    }

    /// Whether all of the state was returned.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.copy.is_over()
    }

    /// The position up to which the log is folded into the returned state.
    #[must_use]
    pub fn folded(&self) -> SeqNum {
        self.copy.folded()
    }
}

//! Gets the writes to the state that this member has missed. The module `refill` decides what to ask of which
//! member. This module sends the requests, and writes the answers.

use halfmoon_transport::LaneId;
use halfmoon_wire::StateReply;

use super::Core;
use crate::NodeError;
use crate::disk::Disk;
use crate::metrics::add;
use crate::refill::{Missed, RefillStep};

impl<D: Disk> Core<D> {
    /// Continues the refill, if there is room for what it brings. A node that copies the state needs none.
    pub(super) fn refill_state(&mut self) -> Result<(), NodeError> {
        if let Some(page) = self.state.take_own_outline() {
            self.refill.add_outline(page, self.now);
        }
        if !self.state.has_all_state() || !self.state.has_room_to_copy() {
            return Ok(());
        }

        while let Some(step) = self.refill.next_step(self.state.tombstone_round(), self.now) {
            match step {
                RefillStep::LookUp(node) => self.helper.find(node)?,
                RefillStep::ReadOutline(after) => self.state.read_own_outline(after),
                RefillStep::Send { lane, message } => self.lanes.send_bytes(lane, message),
                RefillStep::Close(lane) => self.closing.push(lane),
            }
        }
        Ok(())
    }

    /// Handles the answer of a peer that was asked what this node has missed.
    pub(super) fn add_missed_page(&mut self, lane: LaneId, token: u64, reply: &StateReply<'_>) {
        match self.refill.add_answer(lane, token, reply, self.now) {
            Ok(Missed { puts, latest, bytes }) => {
                add(&self.metrics.refilled_bytes, bytes as u64);
                puts.into_iter().for_each(|put| self.state.put_missed(put, latest));
            }
            Err(error) => self.lanes.close(lane, &error),
        }
    }
}

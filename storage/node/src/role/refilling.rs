//! Gets the writes to the state that this member has missed. The module `refill` decides what to ask of which
//! member. This module sends the requests, and writes the answers.

use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, SeqNum, StateReply};

use super::Core;
use crate::NodeError;
use crate::disk::Disk;
use crate::metrics::add;
use crate::refill::{Missed, RefillStep};

/// What the node has to know to tell the metadata store of a refill (R4).
#[derive(Default)]
pub(super) struct RefillReport {
    /// The end of the log, according to the last welcome.
    tail: SeqNum,
    unreported: Option<EndedRefill>,
}

struct EndedRefill {
    began_in: Epoch,
    /// The last entry of the state log that the refill may have written, or compared.
    last_entry: u64,
}

impl RefillReport {
    pub(super) const fn note_welcome(&mut self, tail: SeqNum) {
        self.tail = tail;
    }
}

impl<D: Disk> Core<D> {
    /// Continues the refill, if there is room for what it brings. A node that copies the state needs none.
    pub(super) fn refill_state(&mut self) -> Result<(), NodeError> {
        if let Some(page) = self.state.take_own_outline() {
            self.refill.add_outline(page, self.now);
        }
        self.report_refill()?;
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

    /// Tells the metadata store of a refill that has ended, once this node durably has all that the refill
    /// has brought, and all that was trimmed from the log (R4).
    fn report_refill(&mut self) -> Result<(), NodeError> {
        if let Some(began_in) = self.refill.take_ended() {
            let last_entry = self.state.last_accepted();
            self.refill_report.unreported = Some(EndedRefill { began_in, last_entry });
        }
        let Some(ended) = &self.refill_report.unreported else { return Ok(()) };
        let Some((_, watermark)) = self.replica.watermark() else { return Ok(()) };

        let log = self.replica.log();
        let start = log.safe_point(watermark).map_or(SeqNum::ZERO, |found| found.start);
        let has_folded = watermark >= self.refill_report.tail
            && self.state.durably_folded() >= start.max(log.accepted().trimmed);
        if has_folded && self.state.durable() >= ended.last_entry {
            self.helper.record_refill(ended.began_in)?;
            self.refill_report.unreported = None;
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

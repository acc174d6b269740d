//! The engines to which this one forwards the stream of records. They get the records from this engine's
//! applied log, so nothing is queued for them, and a slow one holds up nobody.

use halfmoon_index::AppliedLog;
use halfmoon_transport::{Endpoint, LaneId, SendError, Transport};
use halfmoon_wire::limits::RECORD_MAX_BYTES;
use halfmoon_wire::{Message, NodeId, SeqNum};

use super::inbox::Fault;

/// The most followers of one engine. The sequencer sends it far fewer, but lanes of earlier ones may linger.
const FOLLOWERS_MAX: usize = 64;

/// The followers of this engine.
#[derive(Default)]
pub(super) struct Followers {
    /// Where this engine takes their connections. `None`: it does not forward.
    pub(super) address: Option<String>,
    engines: Vec<Follower>,
    /// A buffer for the fixed part of stream messages.
    header: Vec<u8>,
}

struct Follower {
    node: NodeId,
    lane: LaneId,
    /// The next record that the engine gets. `None` until it has asked.
    next: Option<SeqNum>,
}

impl Followers {
    /// Takes the lane of another engine. Returns `false` if there are too many.
    pub(super) fn add(&mut self, node: NodeId, lane: LaneId) -> bool {
        let has_room = self.engines.len() < FOLLOWERS_MAX;
        if has_room {
            self.engines.push(Follower { node, lane, next: None });
        }
        has_room
    }

    pub(super) const fn are_any(&self) -> bool {
        !self.engines.is_empty()
    }

    pub(super) fn remove(&mut self, lane: LaneId) {
        self.engines.retain(|follower| follower.lane != lane);
    }

    pub(super) fn lanes(&self) -> impl Iterator<Item = (NodeId, LaneId)> {
        self.engines.iter().map(|follower| (follower.node, follower.lane))
    }

    /// Handles a message, if this is the lane of a follower.
    pub(super) fn hear(&mut self, lane: LaneId, bytes: &[u8]) -> Result<(), Fault> {
        let Some(follower) = self.engines.iter_mut().find(|follower| follower.lane == lane) else {
            return Ok(());
        };
        let Message::Follow { from } = Message::parse(bytes)? else {
            return Err(Fault::Unexpected("by a follower"));
        };
        follower.next = Some(from);
        Ok(())
    }

    /// Sends each follower the records that it lacks, until its lane is full. If they are no longer in
    /// memory, the lane is closed, and the follower turns to the sequencer. Returns whether any were sent.
    pub(super) fn forward<T: Transport>(
        &mut self,
        applied_log: &AppliedLog,
        endpoint: &mut Endpoint<T>,
    ) -> bool {
        let mut has_sent = false;
        for Follower { lane, next, .. } in &mut self.engines {
            while let Some(first) = next.filter(|first| *first < applied_log.next_needed()) {
                let Some((records, after)) = applied_log.span(first, RECORD_MAX_BYTES) else {
                    endpoint.close(*lane);
                    break;
                };

                self.header.clear();
                let epoch = applied_log.epoch();
                Message::Stream { epoch, first, records: &[] }.encode(&mut self.header);
                match endpoint.send(*lane, &[&self.header, records]) {
                    Ok(()) => (*next, has_sent) = (Some(after), true),
                    Err(SendError::Full | SendError::Dead) => break,
                    Err(SendError::TooLong { .. }) => {
                        endpoint.close(*lane);
                        break;
                    }
                }
            }
        }
        has_sent
    }
}

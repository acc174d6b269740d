//! The lanes of a node, and what waits to be sent on them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use halfmoon_transport::{
    Carrier, Endpoint, HeapMemory, LaneId, PeerLane, RegionId, RemoteSpan, SendError, Source,
    Transport,
};
use halfmoon_wire::{Epoch, Hello, Message, NodeId, Role, SeqNum, StateReply, broken};

use crate::limits::{OUTBOX_BUSY_BYTES, OUTBOX_MAX_BYTES};

/// Identifies a request of a peer, so that it can be answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestId {
    pub(crate) lane: LaneId,
    /// The number that the peer has given the request.
    pub(crate) token: u64,
}

/// A lane that is up.
pub(crate) struct Lane {
    /// How the peer has introduced itself.
    pub(crate) hello: Hello,
    /// Where the peer wants to have this node's watermarks.
    watermark_target: Option<WatermarkTarget>,
    /// The *staging region*: memory into which the peer writes a large value before it asks to store it.
    pub(crate) staging: Option<Arc<HeapMemory>>,
    /// What waits to be sent, in order.
    outbox: VecDeque<Outgoing>,
    outbox_bytes: usize,
    is_closing: bool,
}

/// A word in a peer's memory for the watermarks of one epoch.
struct WatermarkTarget {
    epoch: Epoch,
    region: RegionId,
    /// The last watermark that was written there.
    written: SeqNum,
}

/// Something that waits until the lane has room for it.
enum Outgoing {
    Message(Vec<u8>),
    /// A value that is written to the peer's memory, before the message about it is sent.
    Value {
        target: RemoteSpan,
        stored: Arc<[u8]>,
        /// The length of the header in `stored`, which is not sent.
        skip: usize,
    },
}

/// All lanes that are up. Everything that the node sends goes through here.
#[derive(Default)]
pub(crate) struct Lanes {
    up: BTreeMap<LaneId, Lane>,
}

impl Lanes {
    pub(crate) fn add(&mut self, lane: LaneId, hello: Hello) {
        let new = Lane {
            hello,
            watermark_target: None,
            staging: None,
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            is_closing: false,
        };
        self.up.insert(lane, new);
    }

    pub(crate) fn remove(&mut self, lane: LaneId) -> Option<Lane> {
        self.up.remove(&lane)
    }

    pub(crate) fn get(&self, lane: LaneId) -> Option<&Lane> {
        self.up.get(&lane)
    }

    pub(crate) fn get_mut(&mut self, lane: LaneId) -> Option<&mut Lane> {
        self.up.get_mut(&lane)
    }

    /// Finds the lane of the sequencer with this number.
    pub(crate) fn find_sequencer(&self, node: NodeId) -> Option<LaneId> {
        let is_to_sequencer =
            |lane: &Lane| lane.hello.role == Role::Sequencer && lane.hello.node == node;
        self.up.iter().find(|(_, lane)| is_to_sequencer(lane)).map(|(id, _)| *id)
    }

    /// The lanes of engines.
    pub(crate) fn of_engines(&self) -> Vec<LaneId> {
        let is_wanted = |lane: &Lane| lane.hello.role == Role::Engine;
        self.up.iter().filter(|(_, lane)| is_wanted(lane)).map(|(id, _)| *id).collect()
    }

    /// Lists the lanes for operators. `carrier` says whether a lane uses TCP or RDMA.
    pub(crate) fn list(
        &self,
        carrier: impl Fn(LaneId) -> Option<Carrier>,
    ) -> impl Iterator<Item = PeerLane> {
        self.up.iter().map(move |(id, lane)| {
            let Hello { role, node, .. } = lane.hello;
            PeerLane { role, node, carrier: carrier(*id) }
        })
    }

    /// Takes the messages that wait to be sent on a lane.
    #[cfg(test)]
    pub(crate) fn take_messages(&mut self, lane: LaneId) -> Vec<Vec<u8>> {
        let outbox = self.up.get_mut(&lane).map(|lane| std::mem::take(&mut lane.outbox));
        let message =
            |outgoing| if let Outgoing::Message(bytes) = outgoing { Some(bytes) } else { None };
        outbox.into_iter().flatten().filter_map(message).collect()
    }

    /// The number of lanes with a staging region.
    pub(crate) fn staging_count(&self) -> usize {
        self.up.values().filter(|lane| lane.staging.is_some()).count()
    }

    /// Whether so much waits to be sent on a lane that no large value may be added.
    pub(crate) fn is_busy(&self, lane: LaneId) -> bool {
        self.get(lane).is_some_and(|lane| lane.outbox_bytes >= OUTBOX_BUSY_BYTES)
    }

    /// Sends a message. If the lane is gone, the message is dropped.
    pub(crate) fn send(&mut self, lane: LaneId, message: &Message<'_>) {
        self.push(lane, Outgoing::Message(message.to_bytes()));
    }

    /// Sends a message that is encoded already.
    pub(crate) fn send_bytes(&mut self, lane: LaneId, message: Vec<u8>) {
        self.push(lane, Outgoing::Message(message));
    }

    /// Answers a request for the state.
    pub(crate) fn answer(&mut self, request: RequestId, reply: StateReply<'_>) {
        let RequestId { lane, token } = request;
        self.send(lane, &Message::StateAnswer { token, reply });
    }

    /// Writes a stored value to the peer's memory, without its first `skip` bytes. Later messages are sent
    /// after that.
    pub(crate) fn write_value(
        &mut self,
        lane: LaneId,
        target: RemoteSpan,
        stored: Arc<[u8]>,
        skip: usize,
    ) {
        self.push(lane, Outgoing::Value { target, stored, skip });
    }

    /// Closes a lane at the end of the turn, because the peer has broken the protocol, or does not accept
    /// what is sent to it.
    pub(crate) fn close(&mut self, lane: LaneId, why: &dyn std::fmt::Display) {
        if let Some(found) = self.up.get_mut(&lane).filter(|found| !found.is_closing) {
            tracing::warn!(%lane, peer = %found.hello.node, role = ?found.hello.role, %why,
                "closing a lane");
            found.is_closing = true;
        }
    }

    /// Notes the region into which the watermarks of this epoch are written.
    pub(crate) fn set_watermark_region(&mut self, lane: LaneId, epoch: Epoch, region: RegionId) {
        if let Some(found) = self.up.get_mut(&lane) {
            let written = SeqNum::ZERO;
            found.watermark_target = Some(WatermarkTarget { epoch, region, written });
        }
    }

    fn push(&mut self, lane: LaneId, outgoing: Outgoing) {
        let Some(found) = self.up.get_mut(&lane).filter(|found| !found.is_closing) else { return };
        found.outbox_bytes += outgoing.len();
        found.outbox.push_back(outgoing);
        if found.outbox_bytes > OUTBOX_MAX_BYTES {
            self.close(lane, &"the peer does not read the answers that it has asked for");
        }
    }

    /// Sends what is queued, as far as the endpoint has room, and closes the lanes that are marked for
    /// closing. The watermark comes first, because appends wait for it. If it cannot be written now, the next
    /// call writes the latest one.
    pub(crate) fn flush<T: Transport>(
        &mut self,
        endpoint: &mut Endpoint<T>,
        watermark: Option<(Epoch, SeqNum)>,
    ) {
        for (id, lane) in &mut self.up {
            if lane.is_closing {
                endpoint.close(*id);
                continue;
            }

            lane.write_watermark(*id, endpoint, watermark);
            while let Some(outgoing) = lane.outbox.front() {
                match outgoing.send(*id, endpoint) {
                    Ok(()) => {}
                    Err(SendError::Full | SendError::Dead) => break,
                    Err(error @ SendError::TooLong { .. }) => {
                        tracing::error!(lane = %id, %error, "an answer cannot be sent");
                    }
                }
                lane.outbox_bytes -= outgoing.len();
                lane.outbox.pop_front();
            }
        }

        endpoint.flush();
    }
}

impl Lane {
    /// Writes the watermark into the peer's memory, if it has grown and belongs to the epoch that the peer
    /// has asked for.
    fn write_watermark<T: Transport>(
        &mut self,
        lane: LaneId,
        endpoint: &mut Endpoint<T>,
        watermark: Option<(Epoch, SeqNum)>,
    ) {
        let Some(target) = &mut self.watermark_target else { return };
        let Some((epoch, seq)) = watermark else { return };
        let is_other_epoch = target.epoch != epoch && !broken!(OldEpochWatermark);
        if is_other_epoch || target.written >= seq {
            return;
        }

        let span = RemoteSpan { region: target.region, offset: 0 };
        if endpoint.write(lane, span, Source::bytes(&seq.0.to_le_bytes()), None).is_ok() {
            target.written = seq;
        }
    }
}

impl Outgoing {
    fn len(&self) -> usize {
        match self {
            Self::Message(bytes) => bytes.len(),
            Self::Value { stored, skip, .. } => stored.len() - skip,
        }
    }

    fn send<T: Transport>(
        &self,
        lane: LaneId,
        endpoint: &mut Endpoint<T>,
    ) -> Result<(), SendError> {
        match self {
            Self::Message(bytes) => endpoint.send(lane, &[bytes]),
            // The peer may have to register the memory first. Watermarks must not wait for that.
            Self::Value { target, .. } if !endpoint.prepare(lane, target.region) => {
                Err(SendError::Full)
            }
            Self::Value { target, stored, skip } => {
                endpoint.write(lane, *target, Source::bytes(&stored[*skip..]), None)
            }
        }
    }
}

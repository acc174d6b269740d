//! The nodes that are connected, and what waits to be sent to them: messages, and the *stream* of the log's
//! new records.

use std::collections::VecDeque;
use std::ops::Range;

use halfmoon_order::Window;
use halfmoon_order::comparison::NodeReport;
use halfmoon_order::window::Span;
use halfmoon_transport::lanes::LaneMap;
use halfmoon_transport::{Carrier, Endpoint, LaneId, PeerLane, SendError, Shared, Transport};
use halfmoon_wire::health::Setting;
use halfmoon_wire::limits::MESSAGE_MAX_BYTES;
use halfmoon_wire::{Epoch, Hello, Incarnation, Message, NodeId, Role, SeqNum};

use crate::metrics::Snapshot;

/// At most this many bytes of messages wait for room on one lane. If more would wait, the lane is closed.
/// Records of the stream do not count, because they wait in the window.
const OUTBOX_MAX_BYTES: usize = 8 << 20;

/// A standby usually gets new records only with a heartbeat. If it lacks this many, it gets them at once.
const STANDBY_LACKS_MAX: u64 = 256;

/// The bytes of a stream message before its records.
const STREAM_HEADER_BYTES: usize = 17;

/// One stream message has at most this many bytes of records.
const STREAM_MAX_BYTES: usize = MESSAGE_MAX_BYTES - STREAM_HEADER_BYTES;

/// The most stream messages that peers share in one turn. So many long ones are more than a ring takes.
const SHARED_MAX: usize = 32;

/// A node at the other end of a lane.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) role: Role,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The version that the lane uses.
    pub(crate) version: u16,
    /// The next record that the peer gets. `None` if it does not follow the stream.
    pub(crate) next_record: Option<SeqNum>,
    pub(crate) outbox: Outbox,
    /// What the peer has last said about its clock and its settings.
    pub(crate) report: Option<Box<NodeReport>>,
}

/// The stream messages of one turn. Most peers get the same ones, which are checksummed and copied once.
#[derive(Debug, Default)]
pub(crate) struct StreamMessages {
    epoch: Epoch,
    /// Each message, by the positions of its records.
    sent: Vec<(Range<SeqNum>, Shared)>,
    /// A buffer for the fixed part of a message.
    header: Vec<u8>,
}

/// Messages that wait for room on a lane, in order.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The messages, back to back. The buffer is cleared only when all of them are sent.
    bytes: Vec<u8>,
    /// The end in `bytes` of each message that waits.
    ends: VecDeque<usize>,
    /// The messages up to here in `bytes` are sent.
    sent: usize,
}

/// The result of sending a peer what waits for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// The peer has got everything, or as much as the lane has room for.
    Done,
    /// The peer needs records that are older than the window.
    Behind,
    /// The lane cannot be used any more.
    Broken,
}

/// All lanes that are up, with their peers.
#[derive(Debug)]
pub(crate) struct Peers {
    map: LaneMap<Peer>,
    /// The lanes, in the order in which they are served.
    lanes: Vec<LaneId>,
}

impl Peers {
    pub(crate) fn new() -> Self {
        Self { map: LaneMap::new(), lanes: Vec::new() }
    }

    pub(crate) fn add(&mut self, lane: LaneId, hello: &Hello, version: u16) {
        let Hello { role, node, incarnation, .. } = *hello;
        let (next_record, outbox, report) = (None, Outbox::default(), None);
        let peer = Peer { role, node, incarnation, version, next_record, outbox, report };
        self.map.insert(lane, peer);
        // The answer to an append waits for the storage nodes, so they get the stream before all other peers.
        let index = if role == Role::Storage { 0 } else { self.lanes.len() };
        self.lanes.insert(index, lane);
    }

    pub(crate) fn remove(&mut self, lane: LaneId) -> Option<Peer> {
        self.lanes.retain(|other| *other != lane);
        self.map.remove(lane)
    }

    pub(crate) fn find(&self, lane: LaneId) -> Option<&Peer> {
        self.map.get(lane)
    }

    pub(crate) fn find_mut(&mut self, lane: LaneId) -> Option<&mut Peer> {
        self.map.get_mut(lane)
    }

    /// Lists the lanes that are up, for metrics. `carrier` says what carries a lane: TCP or RDMA.
    pub(crate) fn with_carriers(
        &self,
        carrier: impl Fn(LaneId) -> Option<Carrier>,
    ) -> impl Iterator<Item = PeerLane> {
        self.lanes.iter().filter_map(move |lane| {
            let Peer { role, node, .. } = *self.find(*lane)?;
            Some(PeerLane { role, node, carrier: carrier(*lane) })
        })
    }

    pub(crate) fn lanes(&self) -> &[LaneId] {
        &self.lanes
    }

    /// Whether a later incarnation of the same node is connected.
    pub(crate) fn has_later_incarnation(&self, hello: &Hello) -> bool {
        let is_later =
            |peer: &Peer| peer.is_same_node(hello) && peer.incarnation > hello.incarnation;
        self.lanes.iter().filter_map(|lane| self.find(*lane)).any(is_later)
    }

    /// Finds another lane of the same node.
    pub(crate) fn other_lane(&self, lane: LaneId, hello: &Hello) -> Option<LaneId> {
        self.lanes.iter().copied().find(|other| {
            *other != lane && self.find(*other).is_some_and(|peer| peer.is_same_node(hello))
        })
    }

    /// Queues a message, if the lane is up.
    pub(crate) fn tell(&mut self, lane: LaneId, message: &Message<'_>) {
        if let Some(peer) = self.find_mut(lane) {
            peer.outbox.push(message);
        }
    }
}

impl Outbox {
    pub(crate) fn push(&mut self, message: &Message<'_>) {
        message.encode(&mut self.bytes);
        self.ends.push_back(self.bytes.len());
    }

    /// Sends as many messages as the lane has room for.
    fn send<T: Transport>(&mut self, lane: LaneId, endpoint: &mut Endpoint<T>) -> Delivery {
        while let Some(end) = self.ends.front().copied() {
            match endpoint.send(lane, &[&self.bytes[self.sent..end]]) {
                Ok(()) => {
                    self.ends.pop_front();
                    self.sent = end;
                }
                Err(SendError::Full) if self.bytes.len() <= OUTBOX_MAX_BYTES => break,
                Err(SendError::Full | SendError::Dead | SendError::TooLong { .. }) => {
                    return Delivery::Broken;
                }
            }
        }

        if self.ends.is_empty() {
            self.bytes.clear();
            self.sent = 0;
        }

        Delivery::Done
    }

    fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }
}

impl StreamMessages {
    /// Begins a turn. In another epoch, the same positions may have other records.
    pub(crate) fn begin(&mut self, epoch: Epoch) {
        self.epoch = epoch;
        self.sent.clear();
    }

    fn send<T: Transport>(
        &mut self,
        span: Span<'_>,
        lane: LaneId,
        endpoint: &mut Endpoint<T>,
    ) -> Result<(), SendError> {
        let positions = span.first..span.next;
        let known = self.sent.iter().position(|(sent, _)| *sent == positions);
        let index = known.unwrap_or_else(|| {
            self.sent.truncate(SHARED_MAX - 1);
            self.sent.push((positions, Shared::default()));
            self.sent.len() - 1
        });

        self.header.clear();
        Message::Stream { epoch: self.epoch, first: span.first, records: &[] }
            .encode(&mut self.header);
        endpoint.send_shared(lane, &[&self.header, span.records], &mut self.sent[index].1)
    }
}

impl Peer {
    /// Notes what the peer has said about its clock and its settings.
    pub(crate) fn note_report(&mut self, clock_ahead_ns: i64, settings: Vec<Setting>) {
        let (role, node) = (self.role, self.node);
        self.report = Some(Box::new(NodeReport { role, node, clock_ahead_ns, settings }));
    }

    /// Whether the sender of `hello` is this node, in whatever incarnation.
    fn is_same_node(&self, hello: &Hello) -> bool {
        (self.role, self.node) == (hello.role, hello.node)
    }

    /// Sends the messages that wait, and then the stream from the peer's position on, until the lane is full.
    pub(crate) fn deliver<T: Transport>(
        &mut self,
        lane: LaneId,
        stream: &mut StreamMessages,
        window: Option<&Window>,
        endpoint: &mut Endpoint<T>,
        counts: &mut Snapshot,
    ) -> Delivery {
        let had_messages = !self.outbox.is_empty();
        if had_messages && self.outbox.send(lane, endpoint) == Delivery::Broken {
            return Delivery::Broken;
        }

        let (Some(window), Some(next)) = (window, self.next_record.as_mut()) else {
            return Delivery::Done;
        };
        if !self.outbox.is_empty() || *next >= window.next() {
            return Delivery::Done;
        }
        if *next < window.start() {
            return Delivery::Behind;
        }

        // A standby needs the records only when it takes over. So it gets them together with a heartbeat,
        // unless it lacks many.
        let lacking = window.next().0 - next.0;
        if self.role == Role::Sequencer && !had_messages && lacking < STANDBY_LACKS_MAX {
            return Delivery::Done;
        }

        let lane_max = endpoint.max_message_bytes(lane).saturating_sub(STREAM_HEADER_BYTES);
        while let Some(span) = window.span(*next, lane_max.min(STREAM_MAX_BYTES)) {
            match stream.send(span, lane, endpoint) {
                Ok(()) => {
                    *next = span.next;
                    counts.stream_messages += 1;
                    counts.stream_bytes += span.records.len() as u64;
                }
                Err(SendError::Full) => break,
                Err(SendError::Dead | SendError::TooLong { .. }) => return Delivery::Broken,
            }
        }

        Delivery::Done
    }
}

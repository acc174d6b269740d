//! The interface that roles use: lanes that carry messages and one-sided writes.
//!
//! Each side of a lane exposes one *inbound region* to the other. The region holds:
//!
//! - the *credit*: how far the peer has read the ring that this side sends into,
//! - the *extent*: how far the peer has filled the ring from which this side receives,
//! - that ring ([`mailbox`]).
//!
//! The sides learn of each other's region by a greeting. The greeting also carries the *hello*: bytes with
//! which the role introduces itself to the peer.

pub(crate) mod greeting;

use std::fmt;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_wire::Versions;
use thiserror::Error;

use crate::contract::{
    Access, DialError, DownReason, ExposeError, LaneId, ListenError, MAX_WRITE_BYTES, Occurrence,
    PostError, RegionId, RemoteSpan, Source, Token, Transport,
};
use crate::lanes::LaneMap;
use crate::mailbox::{self, DEFAULT_RING_BYTES, PlaceError, ReadResult, RingReader, RingWriter};
use crate::memory::{HeapMemory, Memory, WORD};

pub use greeting::MAX_HELLO_BYTES;

use greeting::Greeting;

/// The most messages that are taken from one lane in one turn, so that no peer keeps the others waiting.
pub const TURN_MESSAGES: usize = 1024;

/// The bytes before the ring in an inbound region.
pub(crate) const HEAD_BYTES: usize = 64;

/// The index of the credit among the words before the ring.
const CREDIT: usize = 0;

/// The index of the extent among the words before the ring.
pub(crate) const EXTENT: usize = 1;

/// How an endpoint is set up.
#[derive(Debug, Clone)]
pub struct EndpointOptions {
    /// The role's hello, which each peer gets when a lane comes up. It has at most [`MAX_HELLO_BYTES`].
    pub hello: Vec<u8>,
    /// The size in bytes of the ring that each lane receives into ([`mailbox::is_ring_size`]). The longest
    /// message that this side can send is a quarter of the *peer's* ring.
    pub ring_bytes: usize,
    /// The versions that this node speaks.
    pub versions: Versions,
}

impl EndpointOptions {
    /// Options with this hello.
    pub fn new(hello: Vec<u8>) -> Self {
        Self { hello, ring_bytes: DEFAULT_RING_BYTES, versions: Versions::OURS }
    }
}

/// What an endpoint reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<'a> {
    /// The lane carries messages and writes from now on.
    Up {
        /// The lane.
        lane: LaneId,
        /// The peer's hello. It is not trusted.
        hello: &'a [u8],
        /// Whether this side dialled.
        dialled: bool,
        /// The newest version that both sides speak. The lane uses it.
        version: u16,
    },
    /// A message has arrived. Everything that the peer wrote on this lane before it is in place.
    Message {
        /// The lane.
        lane: LaneId,
        /// The bytes that were sent.
        bytes: &'a [u8],
    },
    /// A write with a token is in the peer's memory, and so are all writes before it on this lane.
    Written {
        /// The lane.
        lane: LaneId,
        /// The token that was given to [`Endpoint::write`].
        token: Token,
    },
    /// A message or a write that was refused as [`SendError::Full`] now fits.
    Room {
        /// The lane.
        lane: LaneId,
    },
    /// The lane is down. Which of the last messages and writes have arrived is unknown. This event comes
    /// exactly once for every lane that was dialled or was up, or whose peer speaks another version.
    Down {
        /// The lane.
        lane: LaneId,
        /// The reason.
        reason: DownReason,
    },
}

/// The result of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Turn {
    /// The number of events.
    pub events: usize,
    /// Whether there is more to do: poll again before you sleep.
    pub more: bool,
}

/// Why a message was not sent. Such a message has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SendError {
    /// The lane has no room now. [`Event::Room`] follows when it has.
    #[error("the lane is full")]
    Full,
    /// The lane is down, or not up yet.
    #[error("the lane is not up")]
    Dead,
    /// The message is longer than this lane carries, or the source is out of bounds.
    #[error("{len} bytes are too long for this lane, which takes {limit}")]
    TooLong {
        /// The length of the message or the write.
        len: usize,
        /// The most bytes that this peer takes.
        limit: usize,
    },
}

/// What is made only once for a message that goes to several lanes: see [`Endpoint::send_shared`].
#[derive(Debug, Default)]
pub struct Shared {
    crc: Option<u32>,
    /// Where the transport has its copy.
    copy: Option<u64>,
}

/// The lanes of one node, over a transport. An endpoint belongs to one thread.
pub struct Endpoint<T> {
    transport: T,
    lanes: LaneMap<Lane>,
    /// Lanes that went down, and whose slot was given to another lane before the transport reported their
    /// end.
    displaced: Vec<(LaneId, Lane)>,
    /// Lanes that messages were sent on since the last flush.
    sent_on: Vec<LaneId>,
    /// Lanes that the next turn visits, even if their peers write nothing.
    unsettled: Vec<LaneId>,
    options: EndpointOptions,
    /// The number of the last ring. Each lane of this endpoint has a ring with another number.
    last_ring: u32,
    /// A buffer that is reused between turns.
    occurrences: Vec<Occurrence>,
}

/// A lane that the transport has not reported as down.
struct Lane {
    /// Whether this side dialled.
    dialled: bool,
    /// The inbound region, which the peer writes to.
    inbound: Arc<HeapMemory>,
    reader: RingReader,
    /// `None` until the peer has greeted.
    peer: Option<Peer>,
    /// Whether this side has closed the lane. Nothing more is read from it then.
    closing: bool,
    /// The length of the longest message that was refused since the last [`Event::Room`]. `None` if none was.
    longest_refused: Option<usize>,
}

/// What a peer has said in its greeting.
struct Peer {
    /// The version that the lane uses.
    version: u16,
    /// The peer's inbound region.
    inbound: RegionId,
    ring_bytes: usize,
    writer: RingWriter,
}

impl<T: Transport> Endpoint<T> {
    /// An endpoint without lanes.
    ///
    /// # Panics
    /// If the options are out of their limits.
    pub fn new(transport: T, options: EndpointOptions) -> Self {
        assert!(mailbox::is_ring_size(options.ring_bytes));
        assert!(options.hello.len() <= MAX_HELLO_BYTES);
        Self {
            transport,
            lanes: LaneMap::new(),
            displaced: Vec::new(),
            sent_on: Vec::new(),
            unsettled: Vec::new(),
            options,
            last_ring: 0,
            occurrences: Vec::new(),
        }
    }

    /// The transport below.
    pub fn transport(&self) -> &T {
        &self.transport
    }

    /// The transport below, to change it. The caller must not use its lanes, because the endpoint manages
    /// them.
    pub fn transport_mut(&mut self) -> &mut T {
        &mut self.transport
    }

    /// Accepts lanes at `address`. Returns the address with the actual port.
    pub fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        self.transport.listen(address)
    }

    /// Changes the hello of lanes that come up from now on.
    ///
    /// # Panics
    /// If the hello is longer than [`MAX_HELLO_BYTES`].
    pub fn set_hello(&mut self, hello: Vec<u8>) {
        assert!(hello.len() <= MAX_HELLO_BYTES);
        self.options.hello = hello;
    }

    /// Starts a lane. [`Event::Up`] or [`Event::Down`] follows.
    pub fn dial(&mut self, address: &str) -> Result<LaneId, DialError> {
        let lane = self.transport.dial(address)?;
        let dialled = true;
        self.open(lane, dialled);
        Ok(lane)
    }

    /// Takes a lane down. Messages that were sent before still arrive, if the peer takes them. After this,
    /// only [`Event::Down`] is reported for the lane.
    pub fn close(&mut self, lane: LaneId) {
        self.close_with(lane, DownReason::Closed);
    }

    /// Whether a lane is up and was not closed, so that messages can be sent on it.
    pub fn is_up(&self, lane: LaneId) -> bool {
        self.lanes.get(lane).is_some_and(|state| state.peer.is_some() && !state.closing)
    }

    /// The lanes that are up.
    pub fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.lanes.lanes().filter(|lane| self.is_up(*lane))
    }

    /// Whether there are lanes, including those that do not carry messages yet or any more.
    pub fn has_lanes(&self) -> bool {
        self.lanes.lanes().next().is_some()
    }

    /// The version that a lane uses; 0 before the lane is up, and once it is down.
    pub fn version(&self, lane: LaneId) -> u16 {
        let peer = self.lanes.get(lane).and_then(|state| state.peer.as_ref());
        peer.map_or(0, |peer| peer.version)
    }

    /// The longest message that a lane carries, in bytes; 0 before the lane is up, and once it is down.
    pub fn max_message_bytes(&self, lane: LaneId) -> usize {
        let peer = self.lanes.get(lane).and_then(|state| state.peer.as_ref());
        peer.map_or(0, |peer| mailbox::max_message_bytes(peer.ring_bytes))
    }

    /// Lets peers write to `memory`.
    pub fn expose(
        &mut self,
        memory: Arc<dyn Memory>,
        access: Access,
    ) -> Result<RegionId, ExposeError> {
        self.transport.expose(memory, access)
    }

    /// Revokes a region: later writes of peers to it are dropped.
    pub fn withdraw(&mut self, region: RegionId) {
        self.transport.withdraw(region);
    }

    /// Sends a message that consists of `parts`, which are copied during the call. It leaves with the next
    /// [`flush`](Self::flush) or [`poll`](Self::poll).
    pub fn send(&mut self, lane: LaneId, parts: &[&[u8]]) -> Result<(), SendError> {
        self.send_by(lane, parts, &mut None, |transport, to, entry| {
            transport.post_write(lane, to, entry, None)
        })
    }

    /// Like [`send`](Self::send), for a message that other lanes get, too. All calls with one `shared` have
    /// to pass the same bytes.
    pub fn send_shared(
        &mut self,
        lane: LaneId,
        parts: &[&[u8]],
        shared: &mut Shared,
    ) -> Result<(), SendError> {
        self.send_by(lane, parts, &mut shared.crc, |transport, to, entry| {
            transport.post_shared(lane, to, entry, &mut shared.copy)
        })
    }

    /// Places a message in the peer's ring. `post` hands its entry to the transport.
    #[inline]
    fn send_by(
        &mut self,
        lane: LaneId,
        parts: &[&[u8]],
        crc: &mut Option<u32>,
        post: impl FnOnce(&mut T, RemoteSpan, Source<'_>) -> Result<(), PostError>,
    ) -> Result<(), SendError> {
        let state = self.lanes.get_mut(lane).filter(|state| !state.closing);
        let state = state.ok_or(SendError::Dead)?;
        let peer = state.peer.as_mut().ok_or(SendError::Dead)?;

        let placement = match peer.writer.place_with(parts, crc) {
            Ok(placement) if self.transport.has_room(lane) => placement,
            Err(PlaceError::TooLong { len, limit }) => {
                return Err(SendError::TooLong { len, limit });
            }
            Ok(_) | Err(PlaceError::Full) => {
                let len = parts.iter().map(|part| part.len()).sum();
                return Err(self.refuse(lane, len));
            }
        };

        let to = |offset| RemoteSpan { region: peer.inbound, offset: HEAD_BYTES as u64 + offset };
        if let Some((offset, header)) = &placement.pad
            && let Err(error) =
                self.transport.post_write(lane, to(*offset), Source::bytes(header), None)
        {
            return Err(self.send_error(lane, error, 0));
        }

        let tail = &[0; 8][..placement.zero_bytes];
        let entry = Source::Bytes { head: &placement.header, parts, tail };
        // A *pad* is an entry that fills the rest of the ring. If it was posted but the message is refused,
        // the same pad is posted again with the next message.
        if let Err(error) = post(&mut self.transport, to(placement.offset), entry) {
            return Err(self.send_error(lane, error, 0));
        }

        if peer.writer.extent_due().is_none() {
            self.sent_on.push(lane);
        }
        peer.writer.commit(&placement);
        Ok(())
    }

    /// Writes to a region that the peer has named. The write is in place before any message that is sent on
    /// this lane later. If it has a token, [`Event::Written`] follows once it is in place.
    pub fn write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), SendError> {
        if !self.is_up(lane) {
            return Err(SendError::Dead);
        }

        let len = source.len();
        let posted = self.transport.post_write(lane, to, source, token);
        posted.map_err(|error| self.send_error(lane, error, len))
    }

    /// Whether a write to this region would leave at once: see [`Transport::prepare`].
    pub fn prepare(&mut self, lane: LaneId, region: RegionId) -> bool {
        self.transport.prepare(lane, region)
    }

    /// Hands all sent messages to the operating system, with one call per peer and not one per message.
    #[inline]
    pub fn flush(&mut self) {
        let Self { sent_on, lanes, transport, .. } = self;
        // A lane without room is tried again later.
        if !sent_on.is_empty() {
            retain(sent_on, |lane| {
                lanes.get_mut(lane).is_some_and(|state| !state.publish_extent(lane, transport))
            });
        }
        transport.flush();
    }

    /// Takes what has arrived, calls `handle` for each event, and flushes. The call never waits.
    ///
    /// `handle` cannot send, because the endpoint is borrowed. The caller collects its answers, and sends
    /// them after this call.
    pub fn poll(&mut self, handle: &mut impl FnMut(Event<'_>)) -> Turn {
        self.transport.poll(&mut self.occurrences);

        let mut turn = Turn::default();
        let mut count_and_handle = |event: Event<'_>| {
            turn.events += 1;
            handle(event);
        };

        if !self.occurrences.is_empty() {
            let mut occurrences = mem::take(&mut self.occurrences);
            for occurrence in occurrences.drain(..) {
                self.handle_occurrence(occurrence, &mut count_and_handle);
            }
            self.occurrences = occurrences;
        }

        match self.transport.written_lanes() {
            Some(lanes) => lanes.iter().for_each(|lane| self.unsettled.push(*lane)),
            None => self.unsettled.extend(self.lanes.lanes()),
        }
        turn.more = !self.unsettled.is_empty() && self.visit_lanes(&mut count_and_handle);

        self.flush();
        turn
    }

    /// Visits each unsettled lane once. Returns whether one of them may have more messages.
    #[inline(never)]
    fn visit_lanes(&mut self, handle: &mut impl FnMut(Event<'_>)) -> bool {
        let Self { unsettled, lanes, transport, .. } = self;
        if unsettled.len() > 1 {
            unsettled.sort_unstable();
            unsettled.dedup();
        }

        let mut more = false;
        retain(unsettled, |lane| {
            let Some(state) = lanes.get_mut(lane) else { return false };
            let visited = state.read(lane, TURN_MESSAGES, handle).and_then(|has_more| {
                more |= has_more;
                Ok(state.exchange_credit(lane, transport, handle)? || has_more)
            });
            visited.unwrap_or_else(|Corrupt| {
                state.close(lane, transport, DownReason::Corrupt);
                false
            })
        });
        more
    }

    #[inline(never)]
    fn handle_occurrence(&mut self, occurrence: Occurrence, handle: &mut impl FnMut(Event<'_>)) {
        match occurrence {
            Occurrence::Incoming { lane } => {
                let dialled = false;
                self.open(lane, dialled);
            }
            Occurrence::Greeted { lane, greeting } => self.handle_greeting(lane, &greeting, handle),
            Occurrence::Completed { lane, token } => {
                if self.is_up(lane) {
                    handle(Event::Written { lane, token });
                }
            }
            Occurrence::Down { lane, reason } => {
                let state = self.lanes.remove(lane).or_else(|| self.take_displaced(lane));
                let Some(mut state) = state else { return };
                // Messages that arrived before the end still count.
                state.read(lane, usize::MAX, handle).ok();

                // A peer that has dialled and never sent a valid greeting is not reported, unless it is a
                // node of another release.
                let is_other_release = matches!(reason, DownReason::WrongVersion { .. });
                if is_other_release || state.dialled || state.peer.is_some() {
                    handle(Event::Down { lane, reason });
                }
            }
        }
    }

    /// Creates the inbound region of a new lane, and tells the peer of it by a greeting.
    fn open(&mut self, lane: LaneId, dialled: bool) {
        let EndpointOptions { ring_bytes, versions, .. } = self.options;
        let inbound = Arc::new(HeapMemory::new(HEAD_BYTES + ring_bytes));
        self.last_ring = self.last_ring.wrapping_add(1);
        let ring_id = greeting::make_ring_id(self.last_ring, versions);

        let reader = RingReader::new(ring_bytes, ring_id);
        let exposed = self.transport.expose(inbound.clone(), Access::Lane(lane));
        let (peer, closing, longest_refused) = (None, false, None);
        let state = Lane { dialled, inbound, reader, peer, closing, longest_refused };
        self.displaced.extend(self.lanes.insert(lane, state));

        match exposed {
            Ok(region) => {
                let hello = &self.options.hello;
                let greeting = greeting::encode(versions, region, ring_id, ring_bytes, hello);
                self.transport.greet(lane, &greeting);
            }
            Err(_) => self.close_with(lane, DownReason::Closed),
        }
    }

    fn handle_greeting(&mut self, lane: LaneId, bytes: &[u8], handle: &mut impl FnMut(Event<'_>)) {
        let Some(state) = self.lanes.get_mut(lane).filter(|state| !state.closing) else { return };
        let greeting = match greeting::parse(bytes, self.options.versions) {
            Ok(greeting) => greeting,
            Err(reason) => return self.close_with(lane, reason),
        };
        if let Err(reason) = self.transport.verify_peer(lane, greeting.hello) {
            return self.close_with(lane, reason);
        }

        let Greeting { version, region: inbound, ring_id, ring_bytes, hello } = greeting;
        let writer = RingWriter::new(ring_bytes, ring_id);
        state.peer = Some(Peer { version, inbound, ring_bytes, writer });
        // The peer's first messages may be here already.
        self.unsettled.push(lane);
        handle(Event::Up { lane, hello, dialled: state.dialled, version });
    }

    fn close_with(&mut self, lane: LaneId, reason: DownReason) {
        if let Some(state) = self.lanes.get_mut(lane) {
            state.close(lane, &mut self.transport, reason);
        }
    }

    /// Removes and returns a lane that went down, and whose slot another lane has by now.
    fn take_displaced(&mut self, lane: LaneId) -> Option<Lane> {
        let index = self.displaced.iter().position(|(displaced, _)| *displaced == lane)?;
        Some(self.displaced.swap_remove(index).1)
    }

    /// Refuses a message of `len` bytes because the lane is full. [`Event::Room`] follows when it fits.
    fn refuse(&mut self, lane: LaneId, len: usize) -> SendError {
        if let Some(state) = self.lanes.get_mut(lane) {
            if state.longest_refused.is_none() {
                self.unsettled.push(lane);
            }
            state.longest_refused = state.longest_refused.max(Some(len));
        }
        SendError::Full
    }

    /// Turns the error of the transport into one for the role. `len` is the length of the write.
    fn send_error(&mut self, lane: LaneId, error: PostError, len: usize) -> SendError {
        match error {
            // Any length fits once the transport has room again.
            PostError::Full => self.refuse(lane, 0),
            PostError::Dead => SendError::Dead,
            PostError::BadSource => SendError::TooLong { len, limit: MAX_WRITE_BYTES },
        }
    }
}

/// Like [`Vec::retain`], which costs more than its work if there are only one or two lanes.
#[inline(always)]
fn retain(lanes: &mut Vec<LaneId>, mut is_kept: impl FnMut(LaneId) -> bool) {
    let (all, mut kept) = (lanes.as_mut_slice(), 0);
    for index in 0..all.len() {
        if is_kept(all[index]) {
            all.swap(kept, index);
            kept += 1;
        }
    }
    lanes.truncate(kept);
}

/// The peer has written an invalid entry, extent or credit.
struct Corrupt;

impl Lane {
    #[cold]
    fn close(&mut self, lane: LaneId, transport: &mut impl Transport, reason: DownReason) {
        if !self.closing {
            // The peer reads the last messages only if the extent covers them.
            self.publish_extent(lane, transport);
            self.closing = true;
            transport.close(lane, reason);
        }
    }

    /// Reports up to `limit` messages. Returns whether there may be more.
    #[inline(always)]
    fn read(
        &mut self,
        lane: LaneId,
        limit: usize,
        handle: &mut impl FnMut(Event<'_>),
    ) -> Result<bool, Corrupt> {
        if self.closing || self.peer.is_none() {
            return Ok(false);
        }

        let (head, words) = self.inbound.words().split_at(HEAD_BYTES / WORD);
        let extent = u64::from_le(head[EXTENT].load(Ordering::Acquire));
        self.reader.note_extent(extent).map_err(|_| Corrupt)?;

        for _ in 0..limit {
            match self.reader.next(words) {
                ReadResult::Message(bytes) => handle(Event::Message { lane, bytes }),
                ReadResult::Nothing => return Ok(false),
                ReadResult::Corrupt => return Err(Corrupt),
            }
        }
        Ok(true)
    }

    /// Tells the peer how far its ring is filled. Returns `false` if the lane has no room for that now.
    #[inline(always)]
    fn publish_extent(&mut self, lane: LaneId, transport: &mut impl Transport) -> bool {
        let Some(peer) = self.peer.as_mut().filter(|_| !self.closing) else { return true };
        let Some(extent) = peer.writer.extent_due() else { return true };
        let to = RemoteSpan { region: peer.inbound, offset: (EXTENT * WORD) as u64 };
        let posted = transport.publish(lane, to, extent);
        if posted.is_ok() {
            peer.writer.note_extent_written(extent);
        }
        posted != Err(PostError::Full)
    }

    /// Tells the peer how far its messages are read, and learns the same from the peer. Reports when there is
    /// room again. Returns whether the lane still waits for room.
    #[inline]
    fn exchange_credit(
        &mut self,
        lane: LaneId,
        transport: &mut impl Transport,
        handle: &mut impl FnMut(Event<'_>),
    ) -> Result<bool, Corrupt> {
        let Some(peer) = self.peer.as_mut().filter(|_| !self.closing) else { return Ok(false) };

        if let Some(credit) = self.reader.credit_due() {
            let to = RemoteSpan { region: peer.inbound, offset: (CREDIT * WORD) as u64 };
            if transport.post_write(lane, to, Source::bytes(&credit.to_le_bytes()), None).is_ok() {
                self.reader.note_credit_written(credit);
            }
        }

        let credit = u64::from_le(self.inbound.words()[CREDIT].load(Ordering::Acquire));
        peer.writer.note_credit(credit).map_err(|_| Corrupt)?;

        let fits_now = self.longest_refused.is_some_and(|len| peer.writer.fits(len));
        if fits_now && transport.has_room(lane) {
            self.longest_refused = None;
            handle(Event::Room { lane });
        }
        Ok(self.longest_refused.is_some() || self.reader.credit_due().is_some())
    }
}

impl<T> fmt::Debug for Endpoint<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("lanes", &self.lanes.lanes().count()).finish()
    }
}

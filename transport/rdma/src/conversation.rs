//! The conversation of two peers that both offer RDMA. They hold it over the TCP connection of a lane, to
//! decide whether the lane uses RDMA. If it uses TCP, they go on with the conversation in each later *trial*,
//! which checks whether RDMA works by now.
//!
//! Each side exposes a region with a ring, and the other one writes its messages to that ring. `message.rs`
//! describes these messages, and the *first word* that each side writes over RDMA to test the connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use halfmoon_tcp::Tcp;
use halfmoon_transport::mailbox::{MIN_RING_BYTES, ReadResult, RingReader, RingWriter};
use halfmoon_transport::memory::WORD;
use halfmoon_transport::{
    Access, HeapMemory, LaneId, Memory, RegionId, RemoteSpan, Source, Transport as _,
};

use crate::message::Message;

/// The id of every ring. Ids tell apart rings that use the same memory one after the other. Here, each
/// ring has memory of its own.
const RING_ID: u32 = 1;

/// The region begins with two words, and the ring follows them.
const HEAD_BYTES: usize = 2 * WORD;
/// The index of the word with the extent: up to where the peer has written this ring.
const EXTENT: usize = 0;
/// The index of the word with the credit: up to where the peer has read the ring that this side writes to.
const CREDIT: usize = 1;

/// Before its first message, each side writes this word at the end of the peer's ring. It says that the last
/// write of a batch carries an immediate.
const MARK: u64 = u64::from_le_bytes(*b"version2");
/// The index of that word.
const MARK_INDEX: usize = (HEAD_BYTES + MIN_RING_BYTES) / WORD - 1;

/// One side's part of the conversation.
pub(crate) struct Conversation {
    memory: Arc<HeapMemory>,
    /// The region that this side offers, which is `memory`.
    pub(crate) region: RegionId,
    reader: RingReader,
    writer: RingWriter,
    /// The region that the peer offers, once it has greeted.
    peer_region: Option<RegionId>,
    /// Whether the peer's mark has arrived. Without it, the lane does not use RDMA.
    pub(crate) has_mark: bool,
    /// Whether this side has told the peer where the end of its present link is.
    pub(crate) has_sent_end: bool,
    /// The peer's greeting. It is reported once the decision is made.
    pub(crate) greeting: Vec<u8>,
    /// The deadline for the decision. After it, the side that dialled gives up on RDMA, and the other side
    /// stops waiting.
    pub(crate) deadline: Option<Instant>,
    /// Whether the peer's first word has arrived over RDMA.
    pub(crate) word_received: bool,
    /// Whether the peer has said that this side's first word has arrived over RDMA.
    pub(crate) word_delivered: bool,
}

impl Conversation {
    /// Offers a region to the peer of a lane. Returns `None` if the region cannot be exposed.
    pub(crate) fn new(tcp: &mut Tcp, lane: LaneId) -> Option<Self> {
        let memory = Arc::new(HeapMemory::new(HEAD_BYTES + MIN_RING_BYTES));
        let region = tcp.expose(memory.clone(), Access::Lane(lane)).ok()?;
        Some(Self {
            memory,
            region,
            reader: RingReader::new(MIN_RING_BYTES, RING_ID),
            writer: RingWriter::new(MIN_RING_BYTES, RING_ID),
            peer_region: None,
            has_mark: false,
            has_sent_end: false,
            greeting: Vec::new(),
            deadline: None,
            word_received: false,
            word_delivered: false,
        })
    }

    /// Begins the conversation, after the peer has greeted and offered a region as well.
    pub(crate) fn begin(&mut self, peer_region: RegionId, greeting: Vec<u8>, deadline: Instant) {
        self.peer_region = Some(peer_region);
        self.greeting = greeting;
        self.deadline = Some(deadline);
    }

    /// Writes the mark into the peer's ring.
    pub(crate) fn send_mark(&mut self, tcp: &mut Tcp, lane: LaneId) {
        let Some(region) = self.peer_region else { return };
        let to = RemoteSpan { region, offset: (MARK_INDEX * WORD) as u64 };
        // This is the lane's first write, so it fails only if the lane is down.
        tcp.publish(lane, to, MARK).ok();
    }

    /// Begins a trial. As on a new lane, no first word has arrived over RDMA yet.
    pub(crate) const fn begin_trial(&mut self, deadline: Instant) {
        self.has_sent_end = false;
        self.word_received = false;
        self.word_delivered = false;
        self.deadline = Some(deadline);
    }

    /// Whether first words have arrived over RDMA in both directions.
    pub(crate) const fn has_proven_rdma(&self) -> bool {
        self.word_received && self.word_delivered
    }

    /// Whether the peer has greeted.
    pub(crate) fn has_begun(&self) -> bool {
        self.peer_region.is_some()
    }

    /// Sends a message to the peer. Each side sends only a few messages before the other one answers, and the
    /// ring has room for them. If the peer is broken and reads nothing, further messages are lost.
    pub(crate) fn send(&mut self, tcp: &mut Tcp, lane: LaneId, message: Message) {
        let Some(region) = self.peer_region else { return };
        let mut post = |offset: u64, source: Source<'_>| {
            tcp.post_write(lane, RemoteSpan { region, offset }, source, None).is_ok()
        };
        let word_offset = |index: usize| (index * WORD) as u64;
        let ring_offset = |offset: u64| HEAD_BYTES as u64 + offset;

        // First, the peer learns how far this side has read.
        if let Some(credit) = self.reader.credit_due()
            && post(word_offset(CREDIT), Source::bytes(&credit.to_le_bytes()))
        {
            self.reader.note_credit_written(credit);
        }

        // The message gets a place in the peer's ring, perhaps behind padding.
        let credit = u64::from_le(self.memory.words()[CREDIT].load(Ordering::Acquire));
        if self.writer.note_credit(credit).is_err() {
            return;
        }
        let bytes = message.encode();
        let Ok(placement) = self.writer.place(&[&bytes]) else { return };
        if let Some((offset, header)) = &placement.pad
            && !post(ring_offset(*offset), Source::bytes(header))
        {
            return;
        }
        let tail = &[0; 8][..placement.zero_bytes];
        let entry = Source::Bytes { head: &placement.header, parts: &[&bytes], tail };
        if post(ring_offset(placement.offset), entry) {
            self.writer.commit(&placement);
        }

        // The peer reads the message once the extent includes it.
        if let Some(extent) = self.writer.extent_due()
            && post(word_offset(EXTENT), Source::bytes(&extent.to_le_bytes()))
        {
            self.writer.note_extent_written(extent);
        }
    }

    /// The peer's next message; `None` if there is none, and an error if it is corrupt.
    pub(crate) fn receive(&mut self) -> Option<Result<Message, Corrupt>> {
        let (head, words) = self.memory.words().split_at(HEAD_BYTES / WORD);
        let extent = u64::from_le(head[EXTENT].load(Ordering::Acquire));
        self.has_mark |=
            u64::from_le(self.memory.words()[MARK_INDEX].load(Ordering::Acquire)) == MARK;

        if self.reader.note_extent(extent).is_err() {
            return Some(Err(Corrupt));
        }
        match self.reader.next(words) {
            ReadResult::Message(bytes) => Some(Message::parse(bytes).ok_or(Corrupt)),
            ReadResult::Nothing => None,
            ReadResult::Corrupt => Some(Err(Corrupt)),
        }
    }
}

/// The peer has sent bytes that are not a message.
#[derive(Debug)]
pub(crate) struct Corrupt;

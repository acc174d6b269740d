//! The state of one connection: what is queued to leave, and what has arrived.
//!
//! What leaves is queued in *segments*. A segment is either a buffer that collects small frames, or a range
//! of a [`Memory`] that is sent without being copied.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use halfmoon_transport::memory::{self, OutOfBounds};
use halfmoon_transport::{Carrier, DownReason, Memory, NoRdma, Token};

use crate::frame::{HEADER_BYTES, Header, Kind};
use crate::tls::Tls;
use crate::unix;

/// Which node began a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// This node dialled the peer.
    Dialled,
    /// The peer dialled, and this node accepted.
    Accepted,
}

/// The most bytes that one receive takes.
pub(crate) const RECEIVE_BYTES: usize = 256 * 1024;
/// The limit of bytes queued on a lane. Above it, the lane takes no more writes.
pub(crate) const QUEUE_BYTES: usize = 8 << 20;
/// Bodies of at least this length are received directly into the region, and sent directly from their memory.
pub(crate) const LARGE_BYTES: usize = 16 * 1024;

/// The stage of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The lane was dialled, and is not connected yet.
    Connecting,
    /// The lane is connected, and the TLS handshake is not over yet.
    Securing,
    /// The lane is connected, and the peer has not greeted yet.
    Greeting,
    /// The lane carries writes.
    Up,
}

/// The connection of a lane: a TCP connection, or a Unix socket.
pub(crate) struct Connection {
    pub(crate) socket: Arc<OwnedFd>,
    pub(crate) origin: Origin,
    /// Whether this is a Unix socket. The peer is on the same machine then.
    is_unix: bool,
    pub(crate) stage: Stage,
    /// `None`: the lane is not encrypted.
    pub(crate) tls: Option<Box<Tls>>,
    pub(crate) out: Outbound,
    /// Received bytes, already decrypted. The buffer is [`RECEIVE_BYTES`] long. This field holds an empty
    /// vector instead while the reactor has the buffer, and until the TLS handshake is over.
    pub(crate) inbox: Vec<u8>,
    /// How many bytes at the start of `inbox` were handled.
    pub(crate) taken: usize,
    /// How many bytes at the start of `inbox` were received.
    pub(crate) filled: usize,
    /// When the connection began. From then on, the peer has a limited time to greet.
    pub(crate) began: Instant,
    /// A large body that is being received directly into a region.
    pub(crate) body: Option<Body>,
    /// How many signalled writes of the peer are in place, but not acknowledged yet. A write is *signalled*
    /// if its sender gave it a token, to learn when it is complete.
    pub(crate) owed_acks: u64,
    /// If set, the lane goes down for this reason as soon as everything that was posted has left.
    pub(crate) closing: Option<DownReason>,
    /// Whether the reactor has a receive under way.
    pub(crate) receiving: bool,
    /// The region that the peer's greeting offers (see `offer.rs`); 0 if none.
    pub(crate) offered: u32,
}

/// A large body that is being received.
pub(crate) struct Body {
    pub(crate) header: Header,
    /// The memory of the region. `None`: the region was withdrawn, so the bytes are dropped.
    pub(crate) memory: Option<Arc<dyn Memory>>,
    /// How many bytes have arrived.
    pub(crate) done: usize,
}

/// Data that has to leave on a lane.
#[derive(Default)]
pub(crate) struct Outbound {
    segments: VecDeque<Segment>,
    /// Bytes in `segments`, and bytes that the reactor is sending.
    pub(crate) queued: usize,
    /// Whether the reactor has a send under way.
    pub(crate) sending: bool,
    /// Whether a send has failed. Then nothing more leaves, but what the peer has sent before is still
    /// received.
    pub(crate) broken: bool,
    /// The frame at the end of the last segment. If the next write begins where this frame's write ends, the
    /// two are merged.
    last_frame: Option<LastFrame>,
    /// An empty buffer for later use.
    spare: Vec<u8>,
    /// Tokens of signalled writes that were not acknowledged yet, in order.
    pub(crate) tokens: VecDeque<Token>,
}

/// A queued frame that may still grow.
struct LastFrame {
    header: Header,
    /// The place of the header in the segment's buffer.
    header_at: usize,
}

/// Consecutive bytes that leave in one system call.
pub(crate) enum Segment {
    /// A buffer with frames. The bytes before `from` were sent already.
    Bytes { buffer: Vec<u8>, from: usize },
    /// The body of a large frame, in the memory that it is read from.
    Memory { memory: Arc<dyn Memory>, offset: usize, len: usize },
}

impl Connection {
    /// What carries the lane. A lane over TCP also says why it does not use RDMA. This package always answers
    /// [`NoRdma::NotBuilt`]. In nodes, `halfmoon-rdma` replaces that by the real reason.
    pub(crate) fn carrier(&self) -> Option<Carrier> {
        let carrier = if self.is_unix { Carrier::Unix } else { Carrier::Tcp(NoRdma::NotBuilt) };
        (self.stage == Stage::Up).then_some(carrier)
    }

    /// Creates the state of a new connection. With `tls`, it begins with a handshake, and gets its inbox
    /// afterwards.
    pub(crate) fn new(socket: Arc<OwnedFd>, origin: Origin, tls: Option<Box<Tls>>) -> Self {
        let stage = match origin {
            Origin::Dialled => Stage::Connecting,
            Origin::Accepted if tls.is_some() => Stage::Securing,
            Origin::Accepted => Stage::Greeting,
        };
        let inbox = if tls.is_some() { Vec::new() } else { vec![0; RECEIVE_BYTES] };

        Self {
            is_unix: unix::is_unix(&socket),
            socket,
            origin,
            stage,
            tls,
            out: Outbound::default(),
            inbox,
            taken: 0,
            filled: 0,
            began: Instant::now(),
            body: None,
            owed_acks: 0,
            closing: None,
            receiving: false,
            offered: 0,
        }
    }

    /// Whether a flush is sure to do nothing here.
    pub(crate) fn is_flushed(&self) -> bool {
        let has_nothing = self.out.segments.is_empty() && self.closing.is_none();
        self.tls.is_none() && self.owed_acks == 0 && (self.out.sending || has_nothing)
    }

    /// Received bytes that were not handled yet.
    pub(crate) fn unhandled(&self) -> &[u8] {
        &self.inbox[self.taken..self.filled]
    }

    /// Moves the bytes that were not handled to the front of the inbox. They are few: less than one small
    /// frame.
    pub(crate) fn make_room(&mut self) {
        self.inbox.copy_within(self.taken..self.filled, 0);
        self.filled -= self.taken;
        self.taken = 0;
    }

    /// Takes from the inbox what belongs to the body that is being received, if there is one.
    pub(crate) fn take_body_from_inbox(&mut self) -> Result<(), OutOfBounds> {
        let Some(body) = &self.body else { return Ok(()) };
        let missing = body.header.len as usize - body.done;
        let count = missing.min(self.filled - self.taken);
        if let Some(memory) = &body.memory {
            let at = body.header.offset + body.done as u64;
            memory::copy_in(memory.words(), at, &self.inbox[self.taken..self.taken + count])?;
        }
        self.taken += count;
        self.note_body_received(count);
        Ok(())
    }

    /// Notes that `count` more bytes of the body are in place. If these are the last ones, the write is
    /// complete.
    pub(crate) fn note_body_received(&mut self, count: usize) {
        let Some(body) = &mut self.body else { return };
        body.done += count;
        if body.done >= body.header.len as usize {
            self.owed_acks += u64::from(body.header.kind == Kind::Signalled);
            self.body = None;
        }
    }

    /// Notes that `sent` bytes of a segment were sent.
    pub(crate) fn note_sent(&mut self, segment: Segment, sent: usize) {
        match (&mut self.tls, segment) {
            // With TLS, the reactor sends the outbox of `tls`, and no segment of `out`.
            (Some(tls), Segment::Bytes { buffer, from }) => {
                self.out.sending = false;
                tls.note_sent(buffer, from + sent);
            }
            (_, segment) => self.out.note_sent(segment, sent),
        }
    }

    /// The reason for which the lane goes down if the peer has sent bytes that are not a valid frame.
    pub(crate) fn why_not_a_frame(&self) -> DownReason {
        match self.stage {
            Stage::Up => DownReason::Corrupt,
            Stage::Connecting | Stage::Securing | Stage::Greeting if self.has_received_tls() => {
                let why = "it uses TLS, and this node was started without `tls_dir`".to_owned();
                DownReason::Untrusted { why }
            }
            Stage::Connecting | Stage::Securing | Stage::Greeting => DownReason::NotHalfmoon,
        }
    }

    /// The reason for which the lane goes down if the peer has closed the connection.
    pub(crate) fn why_peer_closed(&self) -> DownReason {
        match self.stage {
            Stage::Securing if self.origin == Origin::Dialled => {
                let why = "it ended the connection during the TLS handshake; its log says why, or it was \
                           started without `tls_dir`";
                DownReason::Untrusted { why: why.to_owned() }
            }
            Stage::Greeting if self.has_received_tls() => self.why_not_a_frame(),
            Stage::Connecting | Stage::Securing | Stage::Greeting | Stage::Up => {
                DownReason::PeerClosed
            }
        }
    }

    /// Whether a lane without TLS has received the beginning of a TLS record: a handshake or an alert.
    fn has_received_tls(&self) -> bool {
        self.tls.is_none() && matches!(self.unhandled(), [0x15 | 0x16, 3, ..])
    }

    /// The address of the peer's end.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        rustix::net::getpeername(&*self.socket).ok()??.try_into().ok()
    }
}

impl Outbound {
    /// The buffer to which small frames are appended.
    fn tail(&mut self) -> &mut Vec<u8> {
        if !matches!(self.segments.back(), Some(Segment::Bytes { .. })) {
            let buffer = std::mem::take(&mut self.spare);
            self.segments.push_back(Segment::Bytes { buffer, from: 0 });
        }
        match self.segments.back_mut() {
            Some(Segment::Bytes { buffer, .. }) => buffer,
            Some(Segment::Memory { .. }) | None => &mut self.spare,
        }
    }

    /// Queues a frame whose body is in one piece.
    pub(crate) fn push(&mut self, header: Header, body: &[u8]) {
        self.push_parts(header, body, &[], &[]);
    }

    /// Queues a frame whose body is `first`, then `middle`, then `last`. If a write begins where the previous
    /// write ends, the two are merged, unless that would make a large frame.
    pub(crate) fn push_parts(
        &mut self,
        header: Header,
        first: &[u8],
        middle: &[&[u8]],
        last: &[u8],
    ) {
        let before = self.last_frame.take();
        let tail = self.tail();
        let old_len = tail.len();

        let frame = match before {
            Some(mut frame) if frame.can_take(header) => {
                frame.header.len += header.len;
                let header_end = frame.header_at + HEADER_BYTES;
                tail[frame.header_at..header_end].copy_from_slice(&frame.header.encode());
                frame
            }
            Some(_) | None => {
                tail.extend_from_slice(&header.encode());
                LastFrame { header, header_at: old_len }
            }
        };

        tail.extend_from_slice(first);
        for part in middle {
            tail.extend_from_slice(part);
        }
        tail.extend_from_slice(last);

        let added = tail.len() - old_len;
        self.queued += added;
        self.last_frame = Some(frame);
    }

    /// Queues a body that is sent directly from its memory.
    pub(crate) fn push_memory(&mut self, memory: Arc<dyn Memory>, offset: usize, len: usize) {
        self.last_frame = None;
        self.segments.push_back(Segment::Memory { memory, offset, len });
        self.queued += len;
    }

    /// Takes the segment that has to leave next, unless another one is leaving now.
    pub(crate) fn next(&mut self) -> Option<Segment> {
        if self.sending || self.broken {
            return None;
        }
        let segment = self.segments.pop_front()?;
        self.last_frame = None;
        self.sending = true;
        Some(segment)
    }

    /// Passes up to `max_bytes` of the next segment to `encrypt`. Returns how many bytes it has passed, or
    /// `None` if nothing has to leave. `copy_buffer` is for bytes of a [`Memory`], which have to be copied
    /// first.
    pub(crate) fn encrypt_next<E>(
        &mut self,
        max_bytes: usize,
        copy_buffer: &mut Vec<u8>,
        mut encrypt: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Option<usize>, E> {
        let Some(segment) = self.next() else { return Ok(None) };
        let count = match &segment {
            Segment::Bytes { buffer, from } => {
                let plain = &buffer[*from..];
                let plain = &plain[..plain.len().min(max_bytes)];
                encrypt(plain)?;
                plain.len()
            }
            Segment::Memory { memory, offset, len } => {
                let plain = copy_part(&**memory, *offset, (*len).min(max_bytes), copy_buffer);
                encrypt(plain)?;
                plain.len()
            }
        };
        self.note_sent(segment, count);
        Ok(Some(count))
    }

    /// Notes that `sent` bytes of a segment were sent. The rest goes first in the queue.
    pub(crate) fn note_sent(&mut self, segment: Segment, sent: usize) {
        self.sending = false;
        self.queued = self.queued.saturating_sub(sent);
        match segment {
            Segment::Bytes { mut buffer, from } => {
                if from + sent < buffer.len() {
                    let from = from + sent;
                    self.segments.push_front(Segment::Bytes { buffer, from });
                } else if buffer.capacity() > self.spare.capacity() {
                    buffer.clear();
                    self.spare = buffer;
                }
            }
            Segment::Memory { memory, offset, len } => {
                if sent < len {
                    let (offset, len) = (offset + sent, len - sent);
                    self.segments.push_front(Segment::Memory { memory, offset, len });
                }
            }
        }
    }
}

/// Copies a part of a memory into `buffer`, which grows if it has to. Returns the copy.
fn copy_part<'a>(
    memory: &dyn Memory,
    offset: usize,
    len: usize,
    buffer: &'a mut Vec<u8>,
) -> &'a [u8] {
    if buffer.len() < len {
        buffer.resize(len, 0);
    }
    let part = &mut buffer[..len];
    memory::copy_out(memory.words(), offset as u64, part)
        .expect("the range was checked when the write was posted");
    part
}

/// Whether the failed operation had no effect, and can simply be repeated.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
}

/// The reason for which a lane goes down after a send or a receive has failed.
pub(crate) fn why_lost(error: &io::Error) -> DownReason {
    if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) {
        DownReason::PeerClosed
    } else {
        DownReason::Lost(error.kind())
    }
}

impl LastFrame {
    /// Whether the next frame can be merged into this one.
    fn can_take(&self, next: Header) -> bool {
        let own = self.header;
        let end = own.offset.checked_add(u64::from(own.len));
        own.kind == Kind::Write
            && next.kind == Kind::Write
            && own.region == next.region
            && end == Some(next.offset)
            && (own.len as usize).saturating_add(next.len as usize) < LARGE_BYTES
    }
}

//! What every transport promises: one-sided writes into regions that the peer exposed.
//!
//! The rules, each with a test in `conformance` that every transport runs:
//!
//! - **T1 Order.** The writes of a lane are applied, and complete, in the order in which they were posted.
//!   There is no order between lanes.
//! - **T2 Tearing.** The words of one write become visible in any order. Only an aligned word of eight bytes
//!   is whole.
//! - **T3 Completion.** A write that has completed is in the peer's volatile memory. It is not durable, and
//!   the peer may not have noticed it. A storage node reports separately what is durable.
//! - **T4 Failure.** The first failure ends the lane for good. Whether a write that had not completed was
//!   applied is *unknown*.
//! - **T5 Posting.** `post_write` does not block, does not complete a write within the call, and does not
//!   fail because of the network. The work is done in `poll` and `flush`. If the queue is full, the call
//!   returns an error.
//! - **T6 Publishing.** A processor that sees a *published* word also sees all writes that were posted on
//!   the lane before it. Other writes do not promise that: an adapter may apply them in order, and a
//!   processor may still see a later one first.
//!
//! The contract promises only what the weakest transport can keep. It does not trust the peer:
//!
//! - A write that is out of the bounds of its region, or goes to a region that was never exposed to that
//!   lane, is not applied in any part, and ends the lane.
//! - A write to a region that was withdrawn is dropped, and the lane stays up. The peer may have posted it
//!   before it learned of the withdrawal.

use std::fmt;
use std::sync::Arc;

use halfmoon_wire::Versions;
use thiserror::Error;

use crate::carrier::Carrier;
use crate::memory::Memory;

/// The id of a lane: one connection between two endpoints, in both directions.
///
/// An endpoint keeps its lanes in slots. The id has the slot, and how often the slot was used before. So no
/// two lanes of an endpoint ever have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LaneId {
    slot: u32,
    generation: u32,
}

impl LaneId {
    /// The lane with this slot and generation.
    pub fn new(slot: u32, generation: u32) -> Self {
        Self { slot, generation }
    }

    /// The slot. Slots are numbered from 0, without gaps.
    pub fn slot(self) -> usize {
        self.slot as usize
    }

    /// How often the slot was used before.
    pub fn generation(self) -> u32 {
        self.generation
    }

    /// Slot and generation in one number, such as the token of a reactor's operation. `from_raw` is the
    /// inverse.
    pub fn raw(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.slot)
    }

    /// The lane with this number.
    pub fn from_raw(raw: u64) -> Self {
        Self { slot: raw as u32, generation: (raw >> 32) as u32 }
    }
}

impl fmt::Display for LaneId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lane {}.{}", self.slot, self.generation)
    }
}

/// A region that an endpoint has exposed. The endpoint never reuses the number; 0 is never a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RegionId(pub u32);

/// A place in a peer's region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteSpan {
    /// The region, as the peer named it.
    pub region: RegionId,
    /// The offset in the region, in bytes.
    pub offset: u64,
}

/// A number that is chosen when a write is posted, and comes back when the write has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Token(pub u64);

/// The bytes of a write.
pub enum Source<'a> {
    /// Bytes that are copied during the call, one part after the other.
    Bytes {
        /// The first bytes.
        head: &'a [u8],
        /// The bytes after `head`, part after part.
        parts: &'a [&'a [u8]],
        /// The last bytes.
        tail: &'a [u8],
    },
    /// A range of memory. The transport may read it until the write completes. If the memory changes before
    /// that, either the old or the new words are written.
    Memory {
        /// The memory.
        memory: Arc<dyn Memory>,
        /// Where the range begins, in bytes.
        offset: u64,
        /// The length in bytes.
        len: usize,
    },
}

impl<'a> Source<'a> {
    /// A source of plain bytes.
    pub fn bytes(bytes: &'a [u8]) -> Self {
        Source::Bytes { head: bytes, parts: &[], tail: &[] }
    }

    /// The length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        match self {
            Source::Bytes { head, parts, tail } => head.len() + len_of(parts) + tail.len(),
            Source::Memory { len, .. } => *len,
        }
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The bytes of all parts. Most messages have one or two, and a loop would cost more than their sum.
#[inline]
pub(crate) fn len_of(parts: &[&[u8]]) -> usize {
    match parts {
        [whole] => whole.len(),
        [first, second] => first.len() + second.len(),
        _ => parts.iter().map(|part| part.len()).sum(),
    }
}

/// Which peers may write to a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Every peer with a lane to this endpoint.
    Any,
    /// The peer on this lane. The region is withdrawn when the lane goes down.
    Lane(LaneId),
}

/// What a transport reports from `poll`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Occurrence {
    /// A peer has dialled. Answer with `greet`.
    Incoming {
        /// The new lane.
        lane: LaneId,
    },
    /// The peer's greeting has arrived. The lane carries writes once this side has called `greet`, too.
    Greeted {
        /// The lane.
        lane: LaneId,
        /// What the peer said. It is not trusted.
        greeting: Vec<u8>,
    },
    /// A write with a token has completed (T3), and so have all writes before it on that lane.
    Completed {
        /// The lane.
        lane: LaneId,
        /// The token that was given to `post_write`.
        token: Token,
    },
    /// The lane is down. Nothing more is reported about it. Whether writes that had not completed were
    /// applied is unknown (T4).
    Down {
        /// The lane.
        lane: LaneId,
        /// The reason.
        reason: DownReason,
    },
}

/// Why a lane went down.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DownReason {
    /// This side closed the lane.
    #[error("closed by this side")]
    Closed,
    /// The lane used TCP, but a *trial* has shown that RDMA works now. A trial is a later try to reach the
    /// peer over RDMA. The side that dialled the lane dials it again.
    #[error("ended by this side, to be dialled again over RDMA")]
    Renewed,
    /// The peer closed the lane, or its process ended.
    #[error("the peer closed the connection")]
    PeerClosed,
    /// The peer could not be reached.
    #[error("cannot connect: {0}")]
    Unreachable(std::io::ErrorKind),
    /// The connection broke.
    #[error("connection lost: {0}")]
    Lost(std::io::ErrorKind),
    /// An adapter has reported a failure.
    #[error("RDMA failed: {why}")]
    Adapter {
        /// The status that the adapter has reported, in words and numbers.
        why: String,
    },
    /// The peer did not greet in time.
    #[error("the peer did not greet in time")]
    Silent,
    /// What the peer sent first is not a greeting of a Halfmoon node.
    #[error("the peer is not a Halfmoon node")]
    NotHalfmoon,
    /// There is no version that both sides speak.
    #[error(
        "the peer speaks lane version {theirs}, this node speaks {ours}: \
         the two releases are too far apart, upgrade the older node"
    )]
    WrongVersion {
        /// This side's versions.
        ours: Versions,
        /// The peer's versions.
        theirs: Versions,
    },
    /// One of the two sides has no certificate that the other one accepts, or is not the node that its
    /// certificate names.
    #[error("the peer is not trusted: {why}")]
    Untrusted {
        /// The reason, as a text that follows "the peer is not trusted".
        why: String,
    },
    /// The peer wrote where it may not.
    #[error("the peer wrote outside what was exposed to it")]
    OutOfBounds,
    /// The peer sent an invalid frame, ring entry or credit. A *frame* carries a write over a socket. A
    /// *credit* says how much of a ring the peer has read.
    #[error("the peer sent corrupt bytes")]
    Corrupt,
}

impl DownReason {
    /// Whether a person has to repair something before another try can succeed.
    #[must_use]
    pub const fn needs_operator(&self) -> bool {
        matches!(self, Self::WrongVersion { .. } | Self::Untrusted { .. })
    }
}

/// Why an endpoint cannot listen.
#[derive(Debug, Error)]
pub enum ListenError {
    /// The address does not parse.
    #[error("{address:?} is not an address to listen on; give one like 127.0.0.1:0")]
    BadAddress {
        /// The address, as it was given.
        address: String,
    },
    /// The address is taken.
    #[error("{address} is already in use; stop what listens there or choose another port")]
    InUse {
        /// The address, as it was given.
        address: String,
    },
    /// The system refused.
    #[error("cannot listen on {address}: {source}")]
    Io {
        /// The address, as it was given.
        address: String,
        /// The system's error.
        source: std::io::Error,
    },
}

/// Why a lane could not be dialled. An unreachable peer is not such an error: a [`DownReason`] reports that
/// later.
#[derive(Debug, Error)]
pub enum DialError {
    /// The address does not parse.
    #[error("{address:?} is not an address to dial")]
    BadAddress {
        /// The address, as it was given.
        address: String,
    },
    /// The limit of lanes is reached.
    #[error("all {limit} lanes are in use")]
    TooManyLanes {
        /// The limit.
        limit: usize,
    },
    /// The system refused.
    #[error("cannot dial {address}: {source}")]
    Io {
        /// The address, as it was given.
        address: String,
        /// The system's error.
        source: std::io::Error,
    },
}

/// Why a region was not exposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ExposeError {
    /// The limit of regions is reached.
    #[error("all {limit} regions are in use")]
    TooManyRegions {
        /// The limit.
        limit: usize,
    },
    /// The lane that the region is for is down.
    #[error("the lane is down")]
    Dead,
}

/// Why a write was not posted. Such a write has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PostError {
    /// The lane has no room now.
    #[error("the lane is full")]
    Full,
    /// The lane is down, or not up yet.
    #[error("the lane is not up")]
    Dead,
    /// The source is longer than a write may be, or not within its memory.
    #[error("the write is too long or its source is out of bounds")]
    BadSource,
}

/// The lanes of a node over TCP or over RDMA, and what they have carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TransportTraffic {
    /// The number of lanes that are up.
    pub lanes: u64,
    /// The bytes of writes that were posted on such lanes, since the node started.
    pub bytes: u64,
    /// How many of these bytes came from [`Source::Memory`], and were copied by a processor before they left.
    pub copied: u64,
}

/// What goes over each transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Over TCP, and over Unix sockets within a machine.
    pub tcp: TransportTraffic,
    /// Over RDMA.
    pub rdma: TransportTraffic,
}

/// The longest write, in bytes.
pub const MAX_WRITE_BYTES: usize = 64 << 20;

/// The longest greeting, in bytes.
pub const MAX_GREETING_BYTES: usize = 8 << 10;

/// One-sided writes. The [module](self) describes the rules.
pub trait Transport {
    /// Accepts lanes at `address` from now on. Returns the address with the actual port.
    fn listen(&mut self, address: &str) -> Result<String, ListenError>;

    /// Starts a lane to `address`. The lane is up after [`Occurrence::Greeted`].
    fn dial(&mut self, address: &str) -> Result<LaneId, DialError>;

    /// Sends `greeting`, of at most [`MAX_GREETING_BYTES`], to the peer. This is done once per lane, before
    /// any write. It has no effect on a lane that is down.
    fn greet(&mut self, lane: LaneId, greeting: &[u8]);

    /// Takes the lane down. Writes that were posted before still arrive, if the peer takes them.
    fn close(&mut self, lane: LaneId, reason: DownReason);

    /// Lets peers write to `memory`.
    fn expose(&mut self, memory: Arc<dyn Memory>, access: Access) -> Result<RegionId, ExposeError>;

    /// Revokes a region. Later writes of peers to it are dropped; their lanes stay up.
    ///
    /// Some writes may still land. Over TCP, a receive into the memory may have begun. Over RDMA, the peer
    /// hears of the withdrawal later, and has a second to stop writing. The transport holds a reference to
    /// the memory until nothing can land any more. Wait until that reference is gone before you use the
    /// memory for something else.
    fn withdraw(&mut self, region: RegionId);

    /// Posts a write. If it has a token, its completion is reported.
    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError>;

    /// Posts a write of [`Source::Bytes`] whose `parts` and `tail` go to other lanes, too. A transport may
    /// copy them once for all, and note in `copy` where they are. The first of these calls passes `None`.
    /// `head` ends at the end of a word.
    #[inline]
    fn post_shared(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        _copy: &mut Option<u64>,
    ) -> Result<(), PostError> {
        self.post_write(lane, to, source, None)
    }

    /// Publishes a word (T6). `to` is aligned, and no other kind of write goes there. The word may appear
    /// only when the peer polls, and so after later writes. Over RDMA, this costs nothing if the word is at
    /// the same place as the last one, has grown, and follows a write.
    fn publish(&mut self, lane: LaneId, to: RemoteSpan, word: u64) -> Result<(), PostError> {
        self.post_write(lane, to, Source::bytes(&word.to_le_bytes()), None)
    }

    /// Asks the peer to make a region ready for writes. Returns `false` until it has answered, which ends a
    /// wait. A write that is posted before that is correct, but holds up all later writes of its lane.
    fn prepare(&mut self, _lane: LaneId, _region: RegionId) -> bool {
        true
    }

    /// Whether the lane is up and takes another write now. A lane has room while the bytes in its queue do
    /// not exceed a limit. The length of the new write does not count, so even the longest write can be
    /// posted.
    fn has_room(&self, lane: LaneId) -> bool;

    /// Starts to carry out the posted writes, with few system calls. This does not block.
    fn flush(&mut self);

    /// Does the work that can be done now, and appends to `occurrences` what has happened.
    fn poll(&mut self, occurrences: &mut Vec<Occurrence>);

    /// The lanes on which the last [`poll`](Self::poll) has found writes of the peer. A lane may be named
    /// twice, or without a write. `None`: the transport does not know, so any lane may have some.
    fn written_lanes(&self) -> Option<&[LaneId]> {
        None
    }

    /// Checks whether a peer is the node that it claims to be in `hello`, the part of its greeting in which
    /// its role introduces itself. A transport without certificates cannot know, and accepts every hello.
    ///
    /// # Errors
    /// The reason for which the lane has to end.
    fn verify_peer(&self, _lane: LaneId, _hello: &[u8]) -> Result<(), DownReason> {
        Ok(())
    }

    /// What has gone over the network, for monitoring. A transport without a network reports nothing.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    /// The transport of a lane; `None` if the lane is not up, or uses no network.
    fn carrier(&self, _lane: LaneId) -> Option<Carrier> {
        None
    }
}

/// Wakes the thread that owns an endpoint, as the reactor's waker does.
pub trait Wake: Send + Sync + 'static {
    /// Makes the current or the next wait of that thread return. A repeated call is cheap.
    fn wake(&self);
}

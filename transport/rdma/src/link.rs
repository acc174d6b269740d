//! A *link* is this node's end of the RDMA connection that carries a lane. The link queues writes and control
//! messages for the peer, and handles what the adapter reports.
//!
//! A posted write is not handed to the adapter at once. It joins the *chain*: work requests that `flush`
//! hands over together. A write that cannot leave yet waits in a queue, and so does everything after it. If
//! a chain has writes, the last one carries an immediate, or a control message follows it.
//!
//! The adapter does the requests in order, and reports the end of only a few. When it reports one, all
//! requests before it have ended, too.
//!
//! The registered memory of each end has two parts:
//!
//! - The *slots* receive control messages, one control message each. So a control message may leave only if
//!   the peer has a free slot. An immediate takes a slot, too, and counts as a control message.
//! - The *staging area* holds copies of data that is about to be sent.

mod inbound;
mod outbound;
mod proof;
#[cfg(test)]
mod recount;

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_transport::{Memory, RegionId, RemoteSpan, Token};
use rustc_hash::FxHashMap;

use crate::addresses::PortAddress;
use crate::choice::Settings;
use crate::control::ControlKind;
use crate::message::End;
use crate::staging::Staging;
use crate::verbs::{
    CONTROL_DEPTH, CompletionQueue, Device, QueuePair, RECEIVE_GROUP, Registration, SEND_DEPTH,
};
use crate::work::LinkId;

pub(crate) use inbound::LinkEvent;
use outbound::Owed;

/// The limit of bytes queued on a lane, as over TCP. Above it, the lane takes no more writes.
pub(crate) const QUEUE_BYTES: usize = 8 << 20;

/// Each queued write or control message counts as this many bytes in addition to its data. So the limit of
/// queued bytes also limits how many there are.
const ITEM_BYTES: usize = 64;

/// The size of the staging area.
const STAGING_BYTES: usize = 1 << 20;

/// Data of at least this length is sent directly from its memory, if that is registered already. Other data
/// is copied first.
pub(crate) const DIRECT_BYTES: usize = 16 << 10;

/// A longer write consists of several work requests, which the adapter does one after the other.
const PIECE_BYTES: usize = 256 << 10;

/// Some control messages of the peer are questions, for example where a region is. Each answer is a control
/// message, too, and needs a free slot at the peer. If more than this many answers wait for a slot, the lane
/// ends.
const ANSWERS_MAX: usize = 1024;

/// How long the adapter may have work and make no progress. After that, the lane ends. Most adapters report a
/// failure much earlier, but some software adapters do not.
const STALL_TIME: Duration = Duration::from_secs(5);

/// The size of a slot for a control message.
const CONTROL_SLOT_BYTES: usize = 64;
/// The offset of the slots for control messages that are sent, in a link's buffers. The slots for control
/// messages that arrive come before them.
const SENT_CONTROL_OFFSET: usize = CONTROL_DEPTH as usize * CONTROL_SLOT_BYTES;
/// The offset of the staging area in a link's buffers. The slots come before it.
const STAGING_OFFSET: usize = SENT_CONTROL_OFFSET + SEND_DEPTH * CONTROL_SLOT_BYTES;

/// How far a link has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stage {
    New,
    /// This end receives. It sends nothing, because the peer's end may not be connected yet.
    Connected,
    /// This end has sent its first word.
    Proving,
    /// The link carries the writes of its lane.
    Open,
    /// The link takes no more writes.
    Closing,
}

/// One end of a connection.
pub(crate) struct Link {
    /// Its buffers have the slots for control messages, and then the staging area. It is dropped first, so
    /// the adapter has stopped when other memory is released.
    pair: QueuePair,
    id: LinkId,
    address: PortAddress,
    /// The sequence number of the first packet that this end sends.
    first_packet: u32,
    stage: Stage,
    /// The memory into which the peer writes its first word. `None` once the lane is up.
    proof: Option<Registration>,
    /// Where the peer's regions are, as far as it has said.
    remotes: FxHashMap<u32, Remote>,
    owed: Owed,
    /// Writes and control messages that have to leave after the chain, in order.
    queue: VecDeque<Item>,
    /// Bytes in `queue`, with [`ITEM_BYTES`] for each item.
    queued_bytes: usize,
    /// Control messages that do not wait for writes before them.
    urgent: VecDeque<ControlKind>,
    /// How many control messages in `queue` answer the peer.
    queued_answers: usize,
    /// Which part of the staging area is in use.
    staging: Staging<{ STAGING_BYTES as u64 }>,
    /// How many writes in `queue` still wait for room in the staging area. Later writes get their room after
    /// these.
    unstaged: usize,
    /// Work requests whose end the adapter is going to report.
    batches: VecDeque<Batch>,
    /// The requests after those. They become a batch when a report is asked for.
    unreported: Batch,
    /// Whether the adapter has to report the end of the next chain.
    wants_report: bool,
    /// Since when [`Self::check_stall`] has seen batches, and no report.
    waiting_since: Option<Instant>,
    /// The number of work requests in `batches` and `unreported`.
    unfinished_requests: usize,
    /// The word that this side has published last.
    published: Option<(RemoteSpan, u64)>,
    /// The word that the peer has published last. `None` if its region is withdrawn.
    peer_word: Option<PeerWord>,
    /// Tokens of writes that have not completed yet, in order.
    tokens: VecDeque<Token>,
    counts: Counts,
    /// The region that the peer was asked about. Nothing in `queue` leaves until the peer answers. This
    /// field is also set when a write would go past the end of a region. The peer then ends the lane.
    asked_region: Option<u32>,
    /// The region that the peer was asked to prepare, until it answers. Nothing in `queue` waits for that.
    prepared_region: Option<u32>,
    /// The last region about which the peer has answered that it is withdrawn. Writes to it are dropped.
    dropped_region: Option<u32>,
}

/// Counters for both directions of a link. The counters of control messages wrap around at 2^32.
#[derive(Default)]
struct Counts {
    /// Control messages that were sent.
    controls_sent: u32,
    /// How many of `controls_sent` the peer has reported as taken. Their slots are free again.
    controls_returned: u32,
    /// Control messages of the peer that were taken.
    controls_taken: u32,
    /// How many of `controls_taken` the peer knows of. Their slots are back with the adapter.
    reported_taken: u32,
    /// Signalled writes that were handed to the adapter or dropped. A write is *signalled* if it has a token.
    signalled: u64,
    /// How many of `signalled` the peer has reported as in place.
    placed: u64,
    /// Signalled writes of the peer that are in place here.
    peer_placed: u64,
    /// The value of `peer_placed` that the peer knows.
    reported_placed: u64,
}

impl Counts {
    /// How many of the slots that were taken are back with the adapter.
    const fn controls_freed(&self) -> u32 {
        self.controls_taken - self.controls_taken % RECEIVE_GROUP as u32
    }
}

/// A word of this node that the peer publishes.
struct PeerWord {
    region: RegionId,
    memory: Arc<dyn Memory>,
    index: usize,
    value: u64,
}

/// Where a region of the peer is.
#[derive(Clone, Copy)]
struct Remote {
    address: u64,
    len: u64,
    rkey: u32,
}

/// Something that has to leave.
enum Item {
    Control(ControlKind),
    Write(QueuedWrite),
}

struct QueuedWrite {
    to: RemoteSpan,
    len: usize,
    /// How many bytes have left.
    done: usize,
    data: Data,
    token: Option<Token>,
}

/// Where the bytes of a queued write are.
enum Data {
    /// The bytes are in `staging`, at this offset.
    Staged {
        offset: usize,
        /// The position of `staging` before room was taken for them.
        position_before: u64,
    },
    /// The bytes were copied from the caller, and have to be copied to `staging` before they leave.
    Bytes(Vec<u8>),
    /// The bytes are in memory that is not registered, and have to be copied to `staging` before they leave.
    Memory { memory: Arc<dyn Memory>, offset: usize },
    /// The bytes are in registered memory, and leave directly from there.
    Registered { source: Rc<Registration>, offset: usize },
}

/// Consecutive work requests that the adapter has. It reports the end of the last one.
#[derive(Default)]
struct Batch {
    /// The number of requests.
    requests: usize,
    /// The bytes that they write.
    bytes: usize,
    /// The position up to which `staging` is free when these requests have ended.
    staged_until: u64,
    /// Registrations that are held until the requests have ended.
    sources: Vec<Rc<Registration>>,
}

impl Link {
    /// Makes one end of a connection.
    pub(crate) fn new(
        completions: Rc<CompletionQueue>,
        address: PortAddress,
        id: LinkId,
        first_packet: u32,
    ) -> io::Result<Self> {
        let link = Self {
            proof: Some(proof::register(completions.device())?),
            pair: QueuePair::new(completions, &address, STAGING_OFFSET + STAGING_BYTES)?,
            id,
            address,
            first_packet,
            stage: Stage::New,
            remotes: FxHashMap::default(),
            owed: Owed::Nothing,
            queue: VecDeque::new(),
            queued_bytes: 0,
            urgent: VecDeque::new(),
            queued_answers: 0,
            staging: Staging::default(),
            unstaged: 0,
            batches: VecDeque::new(),
            unreported: Batch::default(),
            wants_report: false,
            waiting_since: None,
            unfinished_requests: 0,
            published: None,
            peer_word: None,
            tokens: VecDeque::new(),
            counts: Counts::default(),
            asked_region: None,
            prepared_region: None,
            dropped_region: None,
        };
        (0..CONTROL_DEPTH as usize)
            .step_by(RECEIVE_GROUP)
            .try_for_each(|first| link.free_slots(first))?;
        Ok(link)
    }

    /// Gives a group of slots to the adapter.
    #[inline(never)]
    fn free_slots(&self, first: usize) -> io::Result<()> {
        self.pair.post_receives(|index| {
            let slot = first + index;
            (self.id.receiving(slot), slot * CONTROL_SLOT_BYTES)
        })
    }

    /// What the peer has to know about this end.
    pub(crate) fn local_end(&self) -> End {
        End {
            gid: self.address.gid,
            queue_pair: self.pair.number(),
            first_packet: self.first_packet,
            mtu: self.address.mtu,
            word_address: self.proof.as_ref().map_or(0, Registration::address),
            word_key: self.proof.as_ref().map_or(0, Registration::rkey),
            fabric: self.address.fabric,
        }
    }

    pub(crate) const fn id(&self) -> LinkId {
        self.id
    }

    pub(crate) const fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) const fn address(&self) -> &PortAddress {
        &self.address
    }

    /// The adapter that the link uses.
    pub(crate) fn device(&self) -> &Arc<Device> {
        self.completions().device()
    }

    /// The queue where the adapter reports what it has done.
    pub(crate) fn completions(&self) -> &CompletionQueue {
        self.pair.completions()
    }

    /// Connects to the peer's end.
    pub(crate) fn connect(&mut self, end: &End, settings: &Settings) -> io::Result<()> {
        self.pair.connect(&self.address, self.first_packet, end, settings)?;
        self.remotes.insert(proof::REGION.0, proof::remote(end));
        self.stage = Stage::Connected;
        Ok(())
    }

    /// Lets the link carry its lane. The peer cannot write to the place of the first word any more.
    pub(crate) fn open(&mut self) {
        self.remotes.remove(&proof::REGION.0);
        self.proof = None;
        self.stage = Stage::Open;
    }

    /// Takes no more writes. The adapter reports the end of a last control message, so the link becomes
    /// empty.
    pub(crate) fn close(&mut self) {
        self.stage = Stage::Closing;
        if !self.is_empty() {
            self.push_control(ControlKind::Counters);
        }
    }

    /// Whether everything that was queued is in the peer's memory.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.unfinished_requests == 0
    }

    /// Returns whether the adapter has not done its work in time. A peer whose process hangs cannot cause
    /// this, because the peer's adapter answers without the process. This is called now and then.
    pub(crate) fn check_stall(&mut self, now: Instant) -> bool {
        if self.batches.is_empty() {
            // On a quiet link, the next report could be far away.
            self.wants_report |= self.unfinished_requests > 0;
            return false;
        }
        now > *self.waiting_since.get_or_insert(now) + STALL_TIME
    }

    /// Whether the link takes another write.
    pub(crate) const fn has_room(&self) -> bool {
        self.queued_bytes <= QUEUE_BYTES
    }
}

#[cfg(test)]
pub(crate) mod rogue {
    //! What a peer does that breaks the rules. No counter includes these requests.

    use super::*;
    use crate::control::{CONTROL_BYTES, ControlMessage};
    use crate::work::RemoteKey;

    /// The id of these requests.
    pub(crate) const REQUEST_ID: u64 = u64::MAX;

    impl Link {
        /// What the peer has said about a region.
        pub(crate) fn remote(&self, region: RegionId) -> Option<RemoteKey> {
            let Remote { address, rkey, .. } = *self.remotes.get(&region.0)?;
            Some(RemoteKey { address, rkey })
        }

        /// Sends bytes as a control message. They leave from the end of the staging area.
        pub(crate) fn send_uncounted(&mut self, control: &[u8; CONTROL_BYTES]) {
            let offset = STAGING_OFFSET + STAGING_BYTES - CONTROL_SLOT_BYTES;
            self.pair.buffers().put(offset, control);
            self.pair.add_control(offset);
            self.pair.post(REQUEST_ID).unwrap();
        }

        /// Sends a valid control message.
        pub(crate) fn send_uncounted_control(&mut self) {
            let Counts { reported_taken: taken, signalled, peer_placed: placed, .. } = self.counts;
            self.send_uncounted(
                &ControlMessage { kind: ControlKind::Counters, taken, signalled, placed }.encode(),
            );
        }

        /// Writes to any address, with any key.
        pub(crate) fn write_anywhere(&mut self, to: RemoteKey, bytes: &[u8]) {
            self.pair.buffers().put(STAGING_OFFSET, bytes);
            self.pair.add_write(None, STAGING_OFFSET, bytes.len(), to);
            self.pair.report_last();
            self.pair.post(REQUEST_ID).unwrap();
        }
    }
}

//! A *link* is this node's end of the RDMA connection that carries a lane. The link queues writes and notes
//! for the peer, and handles what the adapter reports.
//!
//! A posted write is not handed to the adapter at once. `flush` makes a *chain* of everything that may leave:
//! work requests that are handed over together. If there are writes, the chain ends with a note.
//!
//! The adapter does the requests in order, and does not report the end of each. When it reports one, all
//! requests before it have ended, too.
//!
//! The registered memory of each end has two parts:
//!
//! - The *slots* receive notes, one note each. So a note may leave only if the peer has a free slot.
//! - The *staging area* holds copies of data that is about to be sent.

mod inbound;
mod outbound;

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use halfmoon_transport::{DownReason, HeapMemory, Memory, RemoteSpan, Token, memory};
use rustc_hash::FxHashMap;

use crate::addresses::PortAddress;
use crate::message::End;
use crate::note::{NOTE_BYTES, NoteKind};
use crate::staging::Staging;
use crate::verbs::{
    CompletionQueue, Device, NOTES_DEPTH, QueuePair, Reach, Registration, SEND_DEPTH,
};
use crate::work::Failure;
#[cfg(all(test, feature = "verbs"))]
use crate::work::{Operation, WorkRequest};

pub(crate) use inbound::LinkEvent;
use outbound::Chain;

/// The limit of bytes queued on a lane, as over TCP. Above it, the lane takes no more writes.
pub(crate) const QUEUE_BYTES: usize = 8 << 20;

/// Each queued write or note counts as this many bytes in addition to its data. So the limit of queued bytes
/// also limits how many there are.
const ITEM_BYTES: usize = 64;

/// The size of the staging area.
const STAGING_BYTES: usize = 1 << 20;

/// Data of at least this length is sent directly from its memory, if that is registered already. Other data
/// is copied first.
pub(crate) const DIRECT_BYTES: usize = 16 << 10;

/// The most bytes of one work request. A longer write consists of several requests, which the adapter does
/// one after the other.
const PIECE_BYTES: usize = 256 << 10;

/// The number of bytes between two reports of progress within a long chain. With these reports, a busy
/// adapter is not mistaken for one that has stalled, even at 1 MB/s.
const REPORT_BYTES: usize = 4 << 20;

/// Some notes of the peer are questions, for example where a region is. Each answer is a note, too, and needs
/// a free slot at the peer. If more than this many answers wait for a slot, the lane ends.
const ANSWERS_MAX: usize = 1024;

/// How long the adapter may have work and make no progress. After that, the lane ends. Most adapters report a
/// failure much earlier, but some software adapters do not.
const STALL_TIME: Duration = Duration::from_secs(5);

/// The *first word*: each side begins by writing it into the other's memory, to show that writes arrive.
const FIRST_WORD: u64 = u64::from_le_bytes(*b"halfmoon");

/// The region id to which [`FIRST_WORD`] is written. It is valid only until the lane is up. No real region
/// has this id.
const FIRST_WORD_REGION: u32 = 0;

/// The size of a slot for a note.
const NOTE_SLOT_BYTES: usize = 64;
/// The offset of the slots for notes that are sent, in a link's buffers. The slots for notes that arrive come
/// before them.
const SENT_NOTES_OFFSET: usize = NOTES_DEPTH as usize * NOTE_SLOT_BYTES;
/// The offset of the staging area in a link's buffers. The slots come before it.
const STAGING_OFFSET: usize = SENT_NOTES_OFFSET + SEND_DEPTH * NOTE_SLOT_BYTES;

/// The bit that marks the ids of work requests that receive a note. Their other bits are the slot.
const RECEIVE_BIT: u64 = 1 << 63;

/// One end of a connection.
pub(crate) struct Link {
    /// `pair` comes before `buffers`, so that it is dropped first: notes arrive in that memory for as long as
    /// the queue pair exists.
    pair: QueuePair,
    completions: Rc<CompletionQueue>,
    device: Rc<Device>,
    address: PortAddress,
    /// The sequence number of the first packet that this end sends.
    first_packet: u32,
    is_connected: bool,
    /// The slots for notes, followed by the staging area.
    buffers: Registration,
    /// The memory into which the peer writes [`FIRST_WORD`]. `None` once the lane is up.
    first_word: Option<Registration>,
    /// Where the peer's regions are, as far as it has said.
    remotes: FxHashMap<u32, Remote>,
    /// Writes and notes that have to leave, in order.
    queue: VecDeque<Item>,
    /// Bytes in `queue`, with [`ITEM_BYTES`] for each item.
    queued_bytes: usize,
    /// Notes that do not wait for writes before them.
    urgent: VecDeque<NoteKind>,
    /// How many notes in `queue` answer the peer.
    queued_answers: usize,
    /// Which part of the staging area is in use.
    staging: Staging,
    /// How many writes in `queue` still wait for room in the staging area. Later writes get their room after
    /// these.
    unstaged: usize,
    /// Work requests that the adapter has not finished.
    batches: VecDeque<Batch>,
    /// Reused between flushes, so that they do not allocate.
    chain: Chain,
    /// When the adapter last made progress for this link, or was given work while it had none.
    last_progress: Instant,
    /// The number of work requests in `batches`.
    unfinished_requests: usize,
    /// The id of the next work request.
    next_id: u64,
    /// Tokens of writes that have not completed yet, in order.
    tokens: VecDeque<Token>,
    counts: Counts,
    /// The region that the peer was asked about. Nothing in `queue` leaves until the peer answers. This
    /// field is also set when a write would go past the end of a region. The peer then ends the lane.
    asked_region: Option<u32>,
    /// The last region about which the peer has answered that it is withdrawn. Writes to it are dropped.
    dropped_region: Option<u32>,
}

/// Counters for both directions of a link. The counters of notes wrap around at 2^32.
#[derive(Default)]
struct Counts {
    /// Notes that were sent.
    notes_sent: u32,
    /// How many of `notes_sent` the peer has reported as taken. Their slots are free again.
    notes_returned: u32,
    /// Notes of the peer that were taken.
    notes_taken: u32,
    /// The value of `notes_taken` that the peer knows.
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

/// Where a region of the peer is.
#[derive(Clone, Copy)]
struct Remote {
    address: u64,
    len: u64,
    rkey: u32,
}

/// Something that has to leave.
enum Item {
    Note(NoteKind),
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
struct Batch {
    last_id: u64,
    /// The number of requests.
    requests: usize,
    /// The position up to which `staging` is free when these requests have ended.
    staged_until: u64,
    /// Registrations that are held until the requests have ended.
    _sources: Vec<Rc<Registration>>,
}

impl Link {
    /// Makes one end of a connection. Each event of its completion queue carries `key`.
    pub(crate) fn new(
        device: &Rc<Device>,
        address: PortAddress,
        key: u64,
        first_packet: u32,
    ) -> io::Result<Self> {
        let memory = Arc::new(HeapMemory::new(STAGING_OFFSET + STAGING_BYTES));
        let buffers = Registration::new(device, memory, Reach::Local)?;
        let word = Arc::new(HeapMemory::new(size_of::<u64>()));
        let first_word = Some(Registration::new(device, word, Reach::Peer)?);

        let completions = CompletionQueue::new(device, key)?;
        let pair = QueuePair::new(&completions, address.port)?;
        for slot in 0..NOTES_DEPTH as usize {
            pair.post_receive(RECEIVE_BIT | slot as u64, &buffers, slot * NOTE_SLOT_BYTES)?;
        }

        Ok(Self {
            pair,
            completions,
            device: Rc::clone(device),
            address,
            first_packet,
            is_connected: false,
            buffers,
            first_word,
            remotes: FxHashMap::default(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            urgent: VecDeque::new(),
            queued_answers: 0,
            staging: Staging::new(STAGING_BYTES as u64),
            unstaged: 0,
            batches: VecDeque::new(),
            chain: Chain::default(),
            last_progress: Instant::now(),
            unfinished_requests: 0,
            next_id: 0,
            tokens: VecDeque::new(),
            counts: Counts::default(),
            asked_region: None,
            dropped_region: None,
        })
    }

    /// What the peer has to know about this end.
    pub(crate) fn local_end(&self) -> End {
        End {
            gid: self.address.gid,
            queue_pair: self.pair.number(),
            first_packet: self.first_packet,
            mtu: self.address.mtu,
            word_address: self.first_word.as_ref().map_or(0, Registration::address),
            word_key: self.first_word.as_ref().map_or(0, Registration::rkey),
        }
    }

    /// The adapter that the link uses.
    pub(crate) const fn device(&self) -> &Rc<Device> {
        &self.device
    }

    /// The queue where the adapter reports what it has done.
    pub(crate) fn completions(&self) -> &Rc<CompletionQueue> {
        &self.completions
    }

    /// Connects to the peer's end. From now on, the first word can be written to [`FIRST_WORD_REGION`].
    pub(crate) fn connect(&mut self, end: &End) -> io::Result<()> {
        self.pair.connect(&self.address, self.first_packet, end)?;
        let word = Remote { address: end.word_address, len: 8, rkey: end.word_key };
        self.remotes.insert(FIRST_WORD_REGION, word);
        self.is_connected = true;
        Ok(())
    }

    /// Whether this end is connected.
    pub(crate) const fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Queues the first word, and a [`NoteKind::Hello`] after it. The notes with the addresses of regions
    /// were queued earlier, so they arrive before both.
    pub(crate) fn send_first_word(&mut self) {
        let to = RemoteSpan { region: halfmoon_transport::RegionId(FIRST_WORD_REGION), offset: 0 };
        let word = FIRST_WORD.to_le_bytes();
        let data = Data::Bytes(word.to_vec());
        self.unstaged += 1;
        self.push(Item::Write(QueuedWrite { to, len: word.len(), done: 0, data, token: None }));
        self.push_note(NoteKind::Hello);
    }

    /// Whether the peer's first word is in place. If it is missing when the peer's [`NoteKind::Hello`] has
    /// arrived, the peer or an adapter is broken.
    pub(crate) fn has_first_word(&self) -> bool {
        self.first_word.as_ref().is_some_and(|registration| {
            let word = registration.memory().words()[0].load(Ordering::Acquire);
            u64::from_le(word) == FIRST_WORD
        })
    }

    /// Revokes the place of the first word, once the lane is up. From now on, the peer cannot write there any
    /// more.
    pub(crate) fn revoke_first_word(&mut self) {
        self.remotes.remove(&FIRST_WORD_REGION);
        self.first_word = None;
    }

    /// Whether everything that was queued is in the peer's memory.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.batches.is_empty()
    }

    /// Whether the adapter has not done its work in time. A peer whose process hangs cannot cause this,
    /// because the peer's adapter answers without the process.
    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        !self.batches.is_empty() && now > self.last_progress + STALL_TIME
    }

    /// Whether the link takes another write.
    pub(crate) fn has_room(&self) -> bool {
        self.queued_bytes <= QUEUE_BYTES
    }

    /// The content of a slot for notes. Returns `None` if the slot would lie outside `buffers`.
    fn note_bytes(&self, slot: usize) -> Option<[u8; NOTE_BYTES]> {
        let mut bytes = [0; NOTE_BYTES];
        let offset = (slot * NOTE_SLOT_BYTES) as u64;
        memory::copy_out(self.buffers.memory().words(), offset, &mut bytes).ok()?;
        Some(bytes)
    }
}

/// The reason for which a lane goes down after such a failure.
fn down_reason(failure: Failure) -> DownReason {
    DownReason::Lost(match failure {
        Failure::Refused => io::ErrorKind::PermissionDenied,
        Failure::Silent => io::ErrorKind::TimedOut,
        Failure::Flushed => io::ErrorKind::ConnectionAborted,
        Failure::UnreadableQueue | Failure::Other(_) => io::ErrorKind::Other,
    })
}

/// The id of the work requests that tests hand to the adapter directly. No counter includes them.
#[cfg(all(test, feature = "verbs"))]
pub(crate) const TEST_REQUEST_ID: u64 = 1 << 62;

/// What a peer needs to write to memory of this node.
#[cfg(all(test, feature = "verbs"))]
#[derive(Clone, Copy)]
pub(crate) struct RemoteKey {
    pub(crate) address: u64,
    pub(crate) rkey: u32,
}

#[cfg(all(test, feature = "verbs"))]
impl Link {
    /// What the peer has said about a region.
    pub(crate) fn remote(&self, region: halfmoon_transport::RegionId) -> Option<RemoteKey> {
        let Remote { address, rkey, .. } = *self.remotes.get(&region.0)?;
        Some(RemoteKey { address, rkey })
    }

    /// Hands the bytes of a note to the adapter directly. They leave from the end of the staging area.
    fn post_uncounted(&mut self, note: &[u8; NOTE_BYTES], is_reported: bool) {
        let offset = STAGING_OFFSET + STAGING_BYTES - NOTE_SLOT_BYTES;
        memory::copy_in(self.buffers.memory().words(), offset as u64, note).unwrap();
        let operation = Operation::Note { from: &self.buffers, offset };
        let request = WorkRequest { id: TEST_REQUEST_ID, is_reported, operation };
        self.pair.post([request].into_iter()).unwrap();
    }

    /// Writes to any address, with any key.
    pub(crate) fn write_anywhere(&mut self, to: RemoteKey, bytes: &[u8]) {
        memory::copy_in(self.buffers.memory().words(), STAGING_OFFSET as u64, bytes).unwrap();
        let operation = Operation::Write {
            from: &self.buffers,
            offset: STAGING_OFFSET,
            len: bytes.len(),
            address: to.address,
            rkey: to.rkey,
        };
        let request = WorkRequest { id: TEST_REQUEST_ID, is_reported: true, operation };
        self.pair.post([request].into_iter()).unwrap();
    }

    /// Sends a note that no counter includes.
    pub(crate) fn send_uncounted_note(&mut self) {
        let note = crate::note::Note {
            kind: NoteKind::Counters,
            taken: self.counts.notes_taken,
            signalled: self.counts.signalled,
            placed: self.counts.peer_placed,
        };
        self.post_uncounted(&note.encode(), false);
    }

    /// Sends bytes that are not a note.
    pub(crate) fn send_garbage(&mut self) {
        self.post_uncounted(&[0xa5; NOTE_BYTES], true);
    }
}

//! The layout of the shared memory, and its header.
//!
//! ```text
//! at byte
//! 0        word 0: magic
//!          word 1: version of the layout
//!          word 2: size of the memory
//!          word 3: size of a ring
//!          word 4: size of the arena
//!          word 5: newest version of the messages that the engine knows
//!          word 6: the worker's slots that have no thread, one bit each
//!          word 7: newest version of the messages that the worker knows
//! 512      seven words, each in its own cache line: four ring positions, three sleep words
//! 1024     the sleep words of the worker's other threads, four words apart
//! 4096     ring engine → worker
//! +256 KiB ring worker → engine
//! +256 KiB arena: the engine allocates from the first third, and the worker from the rest
//! ```
//! The first 4096 bytes are the header. A thread sets its *sleep word* to say that it sleeps, and has to be
//! woken for a message.

use std::sync::atomic::Ordering;

use crate::limits::{
    ARENA_BYTES_MAX, ARENA_BYTES_MIN, BUFFER_ALIGN_BYTES, RING_BYTES, THREADS_MAX,
};
use crate::message::Slot;
use crate::sys::Mapping;

/// Version of the layout. Engine and worker must agree on it. It is also the version of the messages between
/// an engine and a worker that runs one invocation at a time.
pub const LAYOUT_VERSION: u32 = 2;

/// Version of the messages between an engine and a worker that runs several invocations at once. The worker
/// names it in its hello.
pub const MANY_INVOCATIONS_VERSION: u32 = 3;

/// A worker names this version in its hello if it has mapped the engine's [views](crate::ViewMemory).
pub(crate) const VIEWS_VERSION: u32 = 9;

/// The version of the messages. Each side names it in the header, and does not work with an older peer.
pub(crate) const MESSAGE_VERSION: u32 = 11;

/// The first word of the memory.
const MAGIC: u64 = u64::from_le_bytes(*b"halfmoon");

/// Bytes in a word.
pub(crate) const WORD: usize = 8;
const HEADER_BYTES: usize = 4096;
const RING_WORDS: usize = RING_BYTES / WORD;
const CACHE_LINE_WORDS: usize = 64 / WORD;
/// The worker sets a bit of this word for each slot whose thread the host has refused. If that of the first
/// slot is set, the worker cannot run anything, and ends.
pub(crate) const WITHOUT_THREAD: usize = 6;
const _: () = assert!(THREADS_MAX <= u64::BITS);
/// Before its hello, the worker writes the newest version of the messages that it knows into this word. Those
/// before version 11 leave it at 0.
pub(crate) const WORKER_VERSION: usize = 7;
/// The first of the seven words that have a cache line each.
const CONTROL_WORD: usize = 512 / WORD;

/// Word indices of a ring's two positions and of its entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingPlace {
    /// Position up to which the producer has written, in words.
    pub(crate) head: usize,
    /// Position up to which the consumer has read, in words.
    pub(crate) tail: usize,
    /// First word of the entries.
    pub(crate) first: usize,
}

/// Ring from engine to worker.
pub(crate) const TO_WORKER: RingPlace = RingPlace {
    head: CONTROL_WORD,
    tail: CONTROL_WORD + CACHE_LINE_WORDS,
    first: HEADER_BYTES / WORD,
};
/// Ring from worker to engine.
pub(crate) const TO_ENGINE: RingPlace = RingPlace {
    head: CONTROL_WORD + 2 * CACHE_LINE_WORDS,
    tail: CONTROL_WORD + 3 * CACHE_LINE_WORDS,
    first: HEADER_BYTES / WORD + RING_WORDS,
};
/// In the lower half of this word, the worker's first thread says that it sleeps. The engine wakes it there,
/// with a futex.
pub(crate) const WORKER_SLEEPS: usize = CONTROL_WORD + 4 * CACHE_LINE_WORDS;
/// In the lower half of this word, the engine says that it sleeps.
pub(crate) const ENGINE_SLEEPS: usize = CONTROL_WORD + 5 * CACHE_LINE_WORDS;
/// Like [`WORKER_SLEEPS`], for the thread that takes the messages for async functions.
const TASKS_SLEEP: usize = CONTROL_WORD + 6 * CACHE_LINE_WORDS;
/// Where the sleep words of the worker's other threads begin. They are used like [`WORKER_SLEEPS`].
const THREADS_SLEEP: usize = 1024 / WORD;
/// The distance between the words of two threads.
const THREAD_WORDS: usize = 4;
const _: () = assert!((THREADS_SLEEP + THREADS_MAX as usize * THREAD_WORDS) * WORD <= HEADER_BYTES);

/// The index of the sleep word of the thread that takes this slot's messages.
pub(crate) fn sleep_word(slot: Slot) -> usize {
    match slot.thread() {
        Some(0) => WORKER_SLEEPS,
        Some(thread) => THREADS_SLEEP + thread * THREAD_WORDS,
        None => TASKS_SLEEP,
    }
}

/// The index of the word with the newest version of the messages that the engine knows.
const MESSAGE_VERSION_WORD: usize = 5;

/// The number of words in each ring.
pub(crate) const RING_CAPACITY: u64 = RING_WORDS as u64;

/// The size of an arena is a multiple of this. So both of its parts begin at the alignment of buffers.
const UNIT_BYTES: usize = 3 * BUFFER_ALIGN_BYTES;

const ARENA_OFFSET: usize = HEADER_BYTES + 2 * RING_BYTES;

/// Why this side does not accept the header of a shared memory.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The memory is too small for a channel, or does not begin with the right word.
    #[error("this is not a Halfmoon channel")]
    NotAChannel,
    /// The engine is of another version of Halfmoon, with another layout.
    #[error(
        "this function was built for channel layout {ours}, but the engine uses layout \
         {theirs}: rebuild it"
    )]
    Version {
        /// The engine's layout.
        theirs: u64,
        /// The layout of this program.
        ours: u32,
    },
    /// The engine does not know all messages that this program sends.
    #[error("this program needs an engine of Halfmoon 0.9.0 or later: upgrade the cluster")]
    OldEngine,
    /// The sizes contradict each other.
    #[error("the channel's header contradicts its size")]
    Sizes,
}

/// Sizes of one channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Layout {
    arena_bytes: usize,
}

impl Layout {
    /// A layout whose arena has about this many bytes, as far as the limits allow.
    pub(crate) fn new(arena_bytes: usize) -> Self {
        let within_limits = arena_bytes.clamp(ARENA_BYTES_MIN, ARENA_BYTES_MAX);
        Self { arena_bytes: within_limits.next_multiple_of(UNIT_BYTES) }
    }

    /// Size of the whole memory.
    pub(crate) const fn total_bytes(self) -> usize {
        ARENA_OFFSET + self.arena_bytes
    }

    /// First word of the arena.
    pub(crate) const fn arena_first(self) -> usize {
        _ = self;
        ARENA_OFFSET / WORD
    }

    pub(crate) const fn arena_bytes(self) -> usize {
        self.arena_bytes
    }

    /// Bytes of the engine's part of the arena. The rest is the worker's.
    pub(crate) const fn engine_bytes(self) -> usize {
        self.arena_bytes / 3
    }

    /// Writes the header of a new memory.
    pub(crate) fn write(self, mapping: &Mapping) {
        let words = mapping.words();
        let header = [
            u64::from(LAYOUT_VERSION),
            self.total_bytes() as u64,
            RING_BYTES as u64,
            self.arena_bytes as u64,
            u64::from(MESSAGE_VERSION),
        ];
        for (word, value) in words[1..].iter().zip(header) {
            word.store(value, Ordering::Relaxed);
        }
        // The first word comes last: it says that the others are there.
        words[0].store(MAGIC, Ordering::Release);
    }

    /// Reads the header that the other side wrote.
    pub(crate) fn read(mapping: &Mapping) -> Result<Self, LayoutError> {
        let words = mapping.words();
        if words.len() * WORD <= ARENA_OFFSET || words[0].load(Ordering::Acquire) != MAGIC {
            return Err(LayoutError::NotAChannel);
        }

        let field = |index: usize| words[index].load(Ordering::Relaxed);
        if field(1) != u64::from(LAYOUT_VERSION) {
            return Err(LayoutError::Version { theirs: field(1), ours: LAYOUT_VERSION });
        }

        if field(MESSAGE_VERSION_WORD) < u64::from(MESSAGE_VERSION) {
            return Err(LayoutError::OldEngine);
        }

        let arena_bytes = usize::try_from(field(4)).map_err(|_| LayoutError::Sizes)?;
        if !(ARENA_BYTES_MIN..=ARENA_BYTES_MAX + UNIT_BYTES).contains(&arena_bytes) {
            return Err(LayoutError::Sizes);
        }

        let layout = Self { arena_bytes };
        let are_sizes_right = arena_bytes.is_multiple_of(UNIT_BYTES)
            && field(2) == layout.total_bytes() as u64
            && words.len() * WORD >= layout.total_bytes()
            && field(3) == RING_BYTES as u64;
        if are_sizes_right { Ok(layout) } else { Err(LayoutError::Sizes) }
    }
}

//! Limits of the channel. A worker that exceeds one breaks the channel's rules.

pub use halfmoon_wire::limits::{
    IDEMPOTENCY_KEY_MAX_BYTES, INPUT_MAX_BYTES, KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES,
    TXN_WRITES_MAX, VALUE_MAX_BYTES,
};

/// The most bytes of a function's name in a message.
pub const FUNCTION_NAME_MAX_BYTES: usize = 256;
/// The most functions of one program.
pub const FUNCTIONS_MAX: usize = 256;
/// The most tables that one program may declare.
pub const TABLES_MAX: usize = 256;
/// Longest time that a function may declare for an attempt, in ms.
pub const TIMEOUT_MAX_MS: u64 = 10 * 60 * 1000;
/// The longest time that one try of a side effect may be given, in ms.
pub const STEP_TIMEOUT_MAX_MS: u64 = 24 * 60 * 60 * 1000;
/// The most bytes of a log line, an error text, or the name of an SDK.
pub const TEXT_MAX_BYTES: usize = 1024;
/// Values up to this many bytes are sent in the ring; longer ones in a state buffer.
pub const INLINE_MAX_BYTES: usize = 1024;
/// Longest message in a ring, in bytes.
pub const ENTRY_MAX_BYTES: usize = 4096;
/// Size of each ring, in bytes; a power of two.
pub const RING_BYTES: usize = 256 * 1024;
/// The most unanswered requests of one invocation.
pub const OUTSTANDING_MAX: usize = 128;
/// The most threads of one worker that run functions. A machine with two cores may have 48 workers, and
/// systemd allows a service some 5,000 threads.
pub const THREADS_MAX: u32 = 64;
/// The most async functions that one worker runs at once.
pub const TASKS_MAX: u32 = 4096;
/// The most *parallel* requests of a worker. A request is parallel if its invocation waits for other answers
/// already. The limit bounds the memory that an engine needs for one worker, and still lets each invocation
/// send one request.
pub const PARALLEL_REQUESTS_MAX: usize = 4096;
/// Default size of the arena. A third is for the engine, and the rest for the worker. So the worker has room
/// for its next value, however long, while storage still reads the one before. The memory is sparse: only
/// what is used takes memory of the machine.
pub const ARENA_BYTES_DEFAULT: usize = 48 * 1024 * 1024;
/// Smallest arena, in bytes.
pub const ARENA_BYTES_MIN: usize = 128 * 1024;
/// Largest arena, in bytes.
pub const ARENA_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The most state buffers that each side may have in use at once.
pub const BUFFERS_MAX: usize = 1024;
/// The most state buffers that a worker may have lent for writes at once. The values of further writes are
/// copied. The limit is low, so that the worker keeps most of its buffers if a storage node hangs.
pub const LENT_MAX: usize = BUFFERS_MAX / 4;
/// The most views that a worker may have at once: four for each of its async functions.
pub const VIEWS_MAX: usize = 4 * TASKS_MAX as usize;
/// The largest memory for views, in bytes.
pub const VIEW_MEMORY_BYTES_MAX: usize = 2047 * 1024 * 1024;
/// State buffers and views begin at multiples of this many bytes.
pub const BUFFER_ALIGN_BYTES: usize = 64;

/// The most messages to a worker that wait for room in its ring. A worker with many invocations cannot have
/// more to read than two messages for each slot (a reply, and an invocation or its end), the replies to
/// parallel requests, and the releases.
pub(crate) const BACKLOG_MAX: usize =
    2 * (THREADS_MAX + TASKS_MAX) as usize + PARALLEL_REQUESTS_MAX + BUFFERS_MAX;

/// The most bytes that a release takes in a ring.
const RELEASE_BYTES: usize = 32;

// The ring has room for everything that a worker with one invocation can have to read: a reply to each
// request, a release of each of its buffers, an invocation and a shutdown. So a full ring means that the
// worker has stopped reading.
const _: () = assert!(
    (OUTSTANDING_MAX + 1) * (INLINE_MAX_BYTES + 64)
        + BUFFERS_MAX * RELEASE_BYTES
        + 2 * ENTRY_MAX_BYTES
        <= RING_BYTES
);
// Every message fits into an entry, with its slot and its lengths.
const _: () = assert!(
    TABLE_NAME_MAX_BYTES + KEY_MAX_BYTES + INLINE_MAX_BYTES + TEXT_MAX_BYTES + 64
        <= ENTRY_MAX_BYTES
);
const _: () = assert!(RING_BYTES.is_power_of_two());
const _: () = assert!(ARENA_BYTES_DEFAULT / 3 >= VALUE_MAX_BYTES);

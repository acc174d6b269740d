//! The limits of messages, records, values and calls. A node refuses what is over a limit.

/// The longest record, in bytes. It fits into a segment of 1 MiB, the least that can be set.
pub const RECORD_MAX_BYTES: usize = 944 * 1024;
/// The longest value that is in a record itself, in bytes. Longer ones are in the state store.
pub const INLINE_MAX_BYTES: usize = 32 * 1024;
/// The longest value of which a record, or an engine, can have any number that other limits allow.
pub const SHORT_MAX_BYTES: usize = 2 * 1024;
/// The longest value of an object, in bytes.
pub const VALUE_MAX_BYTES: usize = 16 * 1024 * 1024;
/// The longest input of a function, in bytes.
pub const INPUT_MAX_BYTES: usize = 8 * 1024 * 1024;
/// The most objects that a transaction may read. Its commit has a condition for each.
pub const TXN_READS_MAX: usize = 10_000;
/// The most objects that a transaction may write. Its commit has a tag for each.
pub const TXN_WRITES_MAX: usize = 10_000;
/// The most bytes of the writes of a transaction, as its [tally](crate::tally) counts them.
pub const TXN_WRITES_MAX_BYTES: usize = 850 * 1024;
/// The most tags of a record. A write to a watched table has two.
pub const TAGS_MAX: usize = 2 * TXN_WRITES_MAX + 16;
/// The most conditions of an append. A write has one if its call has read the object earlier.
pub const CONDITIONS_MAX: usize = TXN_READS_MAX + TXN_WRITES_MAX + 128;
/// The longest message with one append, in bytes. The ring of a sequencer has to carry it.
pub const APPEND_MAX_BYTES: usize =
    RECORD_MAX_BYTES + 17 * (TXN_READS_MAX + 128) + 9 * TXN_WRITES_MAX;
/// The longest full name of a table, with its namespace, in bytes.
pub const TABLE_NAME_MAX_BYTES: usize = 256;
/// The longest key of an object, in bytes.
pub const KEY_MAX_BYTES: usize = 1024;
/// The longest message between two nodes, in bytes. Longer values are written directly into the memory of the
/// other node.
pub const MESSAGE_MAX_BYTES: usize = 512 * 1024;
/// The most epochs that the untrimmed part of the log may have.
pub const HISTORY_MAX: usize = 4096;
/// The most heirs of an evicted engine.
pub const HEIRS_MAX: usize = 256;
/// The most bytes of one piece of a function's binary.
pub const BINARY_PIECE_BYTES: usize = 256 * 1024;
/// The longest key in the embedded database of a storage node, in bytes.
///
/// The longest keys are those of the notes that tell garbage collection of a deleted cell. Such a key has
/// three parts:
///
/// - the note's kind, and the round of garbage collection
/// - the cell's key: its kind, the table's name with its length, and the object's key
/// - the cell's tombstone
pub const STORED_KEY_MAX_BYTES: usize = 1 + 8 + 1 + 2 + TABLE_NAME_MAX_BYTES + KEY_MAX_BYTES + 29;
/// The longest value in the embedded database of a storage node, in bytes: a cell's rank and its value.
pub const STORED_VALUE_MAX_BYTES: usize = VALUE_MAX_BYTES + 8 + 4 + 16 + 1;
/// The most bytes of keys and values in one page of a scan. A page is so small that other users of the lane
/// and the disk hardly notice a scan.
pub const SCAN_PAGE_BYTES: usize = 256 * 1024;
/// The most keys in one page of a scan.
pub const SCAN_ITEMS_MAX: usize = 1024;

/// The most levels of a tree of calls, the root included. A call below the last level is refused.
pub const DEPTH_MAX: usize = 16;
/// The most calls that a function may have begun and not joined. Each takes a task, and an engine has room
/// for twice as many tasks.
pub const CALLS_MAX: usize = 32 * 1024;
/// The most bytes of all journals of a tree of calls.
pub const JOURNALS_MAX_BYTES: usize = PIECES_MAX * PIECE_BYTES;
/// The most bytes of journals that are in the image of a suspended root. Longer ones are kept in *pieces* of
/// this size.
pub const PIECE_BYTES: usize = 4 * 1024 * 1024;
/// The most pieces of one root.
pub const PIECES_MAX: usize = 16;
/// The longest idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_MAX_BYTES: usize = 256;
/// The most callees of one tree whose journals or results are kept.
pub const CALLEES_MAX: usize = 64 * 1024;
/// The most calls above a child that are in queues.
pub const QUEUES_ABOVE_MAX: usize = 16;
/// A plain sleep that is shorter than this, in ns, stays in its worker.
pub const SHORT_SLEEP_NS: u64 = 100_000_000;

/// If a timestamp is further ahead of the clock than this, in ns, a wrong clock has made it.
///
/// A smaller difference is usual, because the clocks of two sequencers differ a little, and clocks are
/// adjusted. In that case, the time in the log stands still until the clock has caught up.
pub const CLOCK_WRONG_NS: u64 = 1_000_000_000;

/// Two clocks agree if they differ by no more than this, in ns. Clocks that a time server sets differ by far
/// less. If the log goes from one such clock to another, its time does not go back.
pub const CLOCK_TOLERANCE_NS: u64 = CLOCK_WRONG_NS / 2;

/// The most calls and spawns of one tree whose inputs are remembered for another version. They take 3 MiB of
/// an engine's memory.
pub const STARTS_MAX: usize = 100_000;

/// The limits that all records had before lane version 13. Only the
/// commit of a transaction goes beyond them, and only in a call that has begun since. An earlier call may
/// have got a refusal, which its replays have to get again.
pub mod narrow {
    /// The longest record, in bytes.
    pub const RECORD_MAX_BYTES: usize = 256 * 1024;
    /// The most reads that a record depends on.
    pub const READS_MAX: usize = 96;
    /// The most writes of a record, with the markers of watched objects.
    pub const WRITES_MAX: usize = 48;
    /// The most tags of a record.
    pub const TAGS_MAX: usize = 64;
    /// The most conditions of an append.
    pub const CONDITIONS_MAX: usize = 128;
}

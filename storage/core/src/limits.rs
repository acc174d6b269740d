//! The limits of the log.

/// The length and the offset of every write are multiples of this, as `O_DIRECT` requires on every device. So
/// no two writes share a block, and a write that a loss of power interrupts damages no other one.
pub const BLOCK_BYTES: usize = 4096;
/// The longest body of one batch. More data becomes several batches.
pub const BATCH_BODY_MAX_BYTES: usize = 1 << 20;
/// Opaque entries share a batch only up to this length, so that a long series can be written in steps.
pub const JOINED_ENTRIES_MAX_BYTES: usize = 384 << 10;
/// The longest write. There is room for the first batch of a segment, with the longest history of epochs, and
/// for one more batch of the greatest length.
pub const WRITE_MAX_BYTES: usize = BATCH_BODY_MAX_BYTES + 32 * BLOCK_BYTES;
/// The most writes that are under way at the same time. Recovery does not depend on this number, because each
/// batch says which ones before it were durable.
pub const IN_FLIGHT_MAX: usize = 4;
/// The most bytes that wait for a place on disk. Above this, a node accepts no more of the stream. It asks
/// for the rest when it has room again.
pub const QUEUE_MAX_BYTES: usize = 8 << 20;
/// The most bytes in one run of batches ([`crate::Run`]), unless one batch is longer. A reader reads this
/// much to find a record.
pub const RUN_MAX_BYTES: u64 = 256 << 10;
/// The most bytes that are read from disk for one request.
pub const READ_MAX_BYTES: u64 = 1 << 20;
/// How many bytes are read from disk for each byte of records that is requested. The factor is above 1,
/// because a batch with few records is mostly padding.
pub const DISK_BYTES_PER_REQUESTED_BYTE: u64 = 4;
/// Bytes of the newest records that are kept in memory for readers that catch up.
pub const TAIL_MAX_BYTES: usize = 16 << 20;
/// The factor by which [`TAIL_MAX_BYTES`] grows while the oldest records in memory are not folded yet. So a
/// busy node does not have to read them back from disk to fold them.
pub const TAIL_UNFOLDED_FACTOR: usize = 4;
/// The smallest segment. Such a segment has room for its first batch with the longest history of epochs (just
/// over 64 KiB), and for a batch with the longest narrow record. Only tests have such segments.
pub const SEGMENT_MIN_BYTES: u64 = 512 << 10;
// The smallest one that can be set has room for any record.
const _: () = assert!(halfmoon_wire::limits::RECORD_MAX_BYTES + (76 << 10) <= 1 << 20);
/// The largest segment. Recovery reads one into memory.
pub const SEGMENT_MAX_BYTES: u64 = 1 << 30;

// A read goes to the disk only for a record that is older than those in memory. From there it may cover
// `READ_MAX_BYTES`, and must not reach the writes that are still under way.
const _: () =
    assert!(TAIL_MAX_BYTES as u64 > READ_MAX_BYTES + (IN_FLIGHT_MAX * WRITE_MAX_BYTES) as u64);

//! The newest records of the log. All nodes that follow the stream get their records from here, each from its
//! own position on.

use std::collections::VecDeque;

use halfmoon_wire::limits::RECORD_MAX_BYTES;
use halfmoon_wire::{NewRecord, SeqNum};

/// Size of the window in bytes, if nothing else is configured.
pub const WINDOW_BYTES_DEFAULT: usize = 256 * 1024 * 1024;

/// Size of a chunk in bytes.
pub const CHUNK_BYTES: usize = 1024 * 1024;

/// The fewest chunks that a window has, whatever is configured.
const CHUNKS_MIN: usize = 4;

/// The most dropped chunks that are kept for later use. A busy log is trimmed by many chunks at once. Fresh
/// memory in their place would cost a page fault for every few records.
const SPARE_CHUNKS_MAX: usize = 32;

const _: () = assert!(CHUNK_BYTES >= RECORD_MAX_BYTES);

/// The newest records, back to back, in chunks. Once the window has reached its size, each new chunk replaces
/// the oldest one. But a chunk with a record that is not committed is never dropped. If the oldest chunk has
/// such a record, the window is full.
#[derive(Debug)]
pub struct Window {
    chunks: VecDeque<Chunk>,
    /// Dropped chunks, whose memory is used again.
    spare: Vec<Chunk>,
    chunks_max: usize,
    next: SeqNum,
    /// Records before this position may be dropped.
    needed_from: SeqNum,
}

/// A part of the window. It is allocated and dropped as a whole.
#[derive(Debug)]
struct Chunk {
    first: SeqNum,
    bytes: Vec<u8>,
    /// The end of each record in `bytes`.
    ends: Vec<usize>,
}

/// Whole records from one chunk, back to back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span<'a> {
    /// The position of the first record.
    pub first: SeqNum,
    /// The position after the last record.
    pub next: SeqNum,
    /// The bytes of the records.
    pub records: &'a [u8],
}

impl Window {
    /// Creates an empty window of about `bytes_max` bytes. Its first record has the position `next`.
    #[must_use]
    pub fn new(bytes_max: usize, next: SeqNum) -> Self {
        let chunks_max = (bytes_max / CHUNK_BYTES).max(CHUNKS_MIN);
        Self { chunks: VecDeque::new(), spare: Vec::new(), chunks_max, next, needed_from: next }
    }

    /// The position of the oldest record, or of the next one if the window is empty.
    #[must_use]
    pub fn start(&self) -> SeqNum {
        self.chunks.front().map_or(self.next, |chunk| chunk.first)
    }

    /// The position of the next record.
    #[must_use]
    pub const fn next(&self) -> SeqNum {
        self.next
    }

    /// The bytes of memory in use, in whole chunks.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    /// Whether a record of `len` bytes fits without dropping a record that may still be needed.
    #[must_use]
    pub fn has_room(&self, len: usize) -> bool {
        self.chunks.len() < self.chunks_max
            || self.chunks.back().is_none_or(|chunk| chunk.bytes.len() + len <= CHUNK_BYTES)
            || self.oldest_is_droppable()
    }

    /// Notes that other nodes have the records before `seq`, so that they may be dropped when room is needed.
    pub fn release(&mut self, seq: SeqNum) {
        self.needed_from = self.needed_from.max(seq);
    }

    /// Drops the released records up to `seq`, because no node needs them any more. Only whole chunks are
    /// dropped.
    pub fn drop_up_to(&mut self, seq: SeqNum) {
        let first_kept = seq.next().min(self.needed_from);
        while self.chunks.get(1).is_some_and(|second| second.first <= first_kept) {
            self.drop_oldest();
        }
    }

    /// Appends a record, whose position is [`Self::next`].
    pub fn push(&mut self, record: &NewRecord<'_>) {
        let len = halfmoon_wire::encoded_len(record.tags.len(), record.payload.len());
        let chunk = self.chunk_for(len);
        record.encode(&mut chunk.bytes);
        chunk.ends.push(chunk.bytes.len());
        self.next = self.next.next();
    }

    /// Appends the bytes of one record, whose position is [`Self::next`].
    pub fn push_encoded(&mut self, record: &[u8]) {
        let chunk = self.chunk_for(record.len());
        chunk.bytes.extend_from_slice(record);
        chunk.ends.push(chunk.bytes.len());
        self.next = self.next.next();
    }

    /// Removes the records after `seq`. Other records will take their positions.
    pub fn truncate_after(&mut self, seq: SeqNum) {
        self.chunks.truncate(self.chunks.partition_point(|chunk| chunk.first <= seq));

        if let Some(chunk) = self.chunks.back_mut() {
            let last_kept = usize::try_from(seq.0 - chunk.first.0).unwrap_or(usize::MAX);
            chunk.ends.truncate(last_kept.saturating_add(1));
            chunk.bytes.truncate(chunk.ends.last().copied().unwrap_or(0));
        }

        self.next = self.next.min(seq.next());
        self.needed_from = self.needed_from.min(self.next);
    }

    /// Returns the records from `from` on: as many as fit into `bytes_max`, at least one, and none from the
    /// next chunk. `None` if the window does not have `from`.
    #[must_use]
    pub fn span(&self, from: SeqNum, bytes_max: usize) -> Option<Span<'_>> {
        let index = self.chunks.partition_point(|chunk| chunk.first <= from).checked_sub(1)?;
        let chunk = &self.chunks[index];
        let skipped = usize::try_from(from.0 - chunk.first.0).ok()?;
        if skipped >= chunk.ends.len() {
            return None;
        }

        let start = if skipped == 0 { 0 } else { chunk.ends[skipped - 1] };
        let ends = &chunk.ends[skipped..];
        let count = ends.partition_point(|end| end - start <= bytes_max).max(1);
        let records = &chunk.bytes[start..ends[count - 1]];
        Some(Span { first: from, next: SeqNum(from.0 + count as u64), records })
    }

    /// Whether no record of the oldest chunk is needed.
    fn oldest_is_droppable(&self) -> bool {
        let second = self.chunks.get(1);
        second.is_some_and(|second| second.first <= self.needed_from)
    }

    fn drop_oldest(&mut self) {
        let oldest = self.chunks.pop_front();
        if self.spare.len() < SPARE_CHUNKS_MAX {
            self.spare.extend(oldest);
        }
    }

    /// Returns the chunk for the next `len` bytes. If all records are needed, the window grows beyond its
    /// limit. Callers that may refuse a record ask `has_room` first.
    fn chunk_for(&mut self, len: usize) -> &mut Chunk {
        if self.chunks.back().is_none_or(|chunk| chunk.bytes.len() + len > CHUNK_BYTES) {
            while self.chunks.len() >= self.chunks_max && self.oldest_is_droppable() {
                self.drop_oldest();
            }
            let mut chunk = self.spare.pop().unwrap_or_else(Chunk::new);
            chunk.first = self.next;
            chunk.bytes.clear();
            chunk.ends.clear();
            self.chunks.push_back(chunk);
        }

        let last = self.chunks.len() - 1;
        &mut self.chunks[last]
    }
}

impl Chunk {
    fn new() -> Self {
        // `ends` has room for as many records as a chunk can hold, so it never reallocates while records are
        // ordered.
        let ends = Vec::with_capacity(CHUNK_BYTES / halfmoon_wire::encoded_len(0, 0));
        Self { first: SeqNum::ZERO, bytes: Vec::with_capacity(CHUNK_BYTES), ends }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{Epoch, Origin, RecordKind, Records};

    use super::*;

    fn record(seq: SeqNum, payload: &[u8]) -> NewRecord<'_> {
        NewRecord {
            seq,
            epoch: Epoch(1),
            time_ns: 0,
            origin: Origin::default(),
            horizon: SeqNum::MAX,
            kind: RecordKind::Data,
            tags: &[],
            payload,
        }
    }

    /// A window of the smallest size, to which this many records were added. All but the last may be dropped.
    fn window_after(count: u64, payload: &[u8]) -> Window {
        let mut window = Window::new(0, SeqNum(1));
        for seq in 1..=count {
            window.push(&record(SeqNum(seq), payload));
            window.release(SeqNum(seq));
        }
        window
    }

    #[test]
    fn spans_from_any_position_cover_all_later_records_in_order() {
        let window = window_after(20_000, &[7; 100]);
        for from in [1, 2, 999, 7_000, 20_000] {
            let mut next = SeqNum(from);
            while let Some(span) = window.span(next, 5000) {
                assert!(span.records.len() <= 5000);
                for record in Records::new(span.records) {
                    assert_eq!(record.unwrap().seq(), next);
                    next = next.next();
                }
                assert_eq!(span.next, next);
            }
            assert_eq!(next, window.next());
        }

        assert_eq!(window.span(SeqNum(0), 5000), None);
        assert_eq!(window.span(window.next(), 5000), None);
    }

    #[test]
    fn records_that_are_cut_off_at_the_end_are_replaced() {
        for keep in [0, 1, 7_000, 12_345, 19_999, 20_000, 30_000] {
            let mut window = window_after(20_000, &[7; 100]);
            let untouched = window_after(20_000, &[7; 100]);
            window.truncate_after(SeqNum(keep));
            assert_eq!(window.next(), SeqNum(keep.min(20_000) + 1));
            assert_eq!(window.span(window.next(), 10), None);

            for seq in keep + 1..=20_000 {
                window.push(&record(SeqNum(seq), &[7; 100]));
            }

            let mut next = window.start();
            while let Some(span) = window.span(next, 1) {
                assert_eq!(untouched.span(next, 1).map(|span| span.records), Some(span.records));
                next = span.next;
            }
            assert_eq!(next, SeqNum(20_001));
        }
    }

    #[test]
    fn only_so_many_dropped_chunks_are_kept_and_they_are_used_again() {
        let payload = vec![7; 200 * 1024];
        let mut window = Window::new(WINDOW_BYTES_DEFAULT, SeqNum(1));
        let fill = |window: &mut Window, chunks: usize| {
            while window.chunks.len() < chunks {
                window.push(&record(window.next(), &payload));
            }
        };

        fill(&mut window, 2 * SPARE_CHUNKS_MAX);
        window.release(window.next());
        window.drop_up_to(window.next().prev());
        assert_eq!((window.chunks.len(), window.spare.len()), (1, SPARE_CHUNKS_MAX));

        fill(&mut window, 1 + SPARE_CHUNKS_MAX);
        assert!(window.spare.is_empty());
    }

    #[test]
    fn a_record_that_is_longer_than_the_limit_is_returned_alone() {
        let window = window_after(3, &[7; 1000]);
        let span = window.span(SeqNum(2), 10).unwrap();
        assert_eq!((span.first, span.next), (SeqNum(2), SeqNum(3)));
    }

    #[test]
    fn the_oldest_records_are_dropped_only_when_the_window_is_full_and_they_are_released() {
        let payload = vec![7; 200 * 1024];
        let mut window = Window::new(0, SeqNum(1));
        let len = halfmoon_wire::encoded_len(0, payload.len());
        while window.has_room(len) {
            window.push(&record(window.next(), &payload));
        }
        assert_eq!((window.start(), window.held_bytes()), (SeqNum(1), CHUNKS_MIN * CHUNK_BYTES));

        window.release(SeqNum(5));
        assert!(!window.has_room(len), "the first chunk still has a record that is needed");

        window.release(SeqNum(6));
        assert!(window.has_room(len));
        assert_eq!(window.start(), SeqNum(1));

        window.push(&record(window.next(), &payload));
        assert_eq!((window.start(), window.held_bytes()), (SeqNum(6), CHUNKS_MIN * CHUNK_BYTES));
        assert_eq!(window.span(SeqNum(5), 10), None);
    }
}

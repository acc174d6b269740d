//! Keeps the newest records of a log in memory (its *tail*), for readers that are a little behind, and for
//! folding.
//!
//! Records are copied into a large *chunk* of memory when the log accepts them. Readers share that memory. A
//! chunk is used again once nothing refers to it any more. If a batch grows beyond the end of its chunk, it
//! is copied into memory of its own.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use halfmoon_wire::{Records, SeqNum};

use crate::limits::{BATCH_BODY_MAX_BYTES, TAIL_UNFOLDED_FACTOR};

/// The size of a chunk in bytes. The records of any batch fit into one.
const CHUNK_BYTES: usize = BATCH_BODY_MAX_BYTES;

/// The most chunks that are kept beyond those that the records fill. A fold frees many chunks at once. Fresh
/// memory in their place would cost a page fault for every few records.
const SPARE_CHUNKS_MAX: usize = 32;

/// The newest records of a log, up to a number of bytes.
#[derive(Clone, Debug)]
pub(crate) struct Tail {
    pieces: VecDeque<Piece>,
    /// The bytes of all pieces.
    bytes: usize,
    /// The most bytes that are kept. While the oldest records are not folded, the limit is multiplied by
    /// [`TAIL_UNFOLDED_FACTOR`].
    limit: usize,
    /// The position up to which the log is folded, from the last call of [`Self::note_folded`].
    folded: SeqNum,
    /// The room that is left in the newest chunk.
    room: BytesMut,
    /// Handles of the earlier chunks, the oldest first.
    full_chunks: VecDeque<BytesMut>,
}

/// The records of one batch.
#[derive(Clone, Debug)]
struct Piece {
    first: SeqNum,
    last: SeqNum,
    records: Bytes,
}

/// Consecutive records from the memory of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedRecords {
    /// Whole records, back to back in each part.
    pub parts: Vec<Bytes>,
    /// The position of the last record.
    pub last: SeqNum,
}

impl Tail {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            pieces: VecDeque::new(),
            bytes: 0,
            limit,
            // The state log is never folded, so it keeps this value. All of its entries then count as folded,
            // and the usual limit applies.
            folded: SeqNum::MAX,
            room: BytesMut::with_capacity(CHUNK_BYTES),
            full_chunks: VecDeque::new(),
        }
    }

    /// Notes that the log is folded up to `seq`.
    pub(crate) fn note_folded(&mut self, seq: SeqNum) {
        self.folded = seq;
        self.shorten();
    }

    /// Copies records into the newest chunk. Readers find them only after [`Self::add`].
    pub(crate) fn copy_in(&mut self, records: &[u8]) -> BytesMut {
        if self.room.capacity() < records.len() {
            self.begin_chunk();
        }
        self.room.extend_from_slice(records);
        self.room.split()
    }

    /// Begins the next chunk, in the memory of the oldest one if nothing refers to that any more.
    fn begin_chunk(&mut self) {
        if self.full_chunks.len() > self.bytes / CHUNK_BYTES + SPARE_CHUNKS_MAX {
            self.full_chunks.pop_front();
        }
        self.full_chunks.push_back(std::mem::take(&mut self.room));

        let is_oldest_free = self.full_chunks[0].try_reclaim(CHUNK_BYTES);
        let reused = if is_oldest_free { self.full_chunks.pop_front() } else { None };
        self.room = reused.unwrap_or_else(|| BytesMut::with_capacity(CHUNK_BYTES));
    }

    /// Adds the records of a batch after the last ones. `records` came from [`Self::copy_in`].
    pub(crate) fn add(&mut self, first: SeqNum, last: SeqNum, records: Bytes) {
        if self.pieces.back().is_some_and(|piece| piece.last.next() != first) {
            // A cut removes whole pieces, so it can leave a gap before the new records. Readers expect no
            // gaps, so all older records are dropped.
            self.cut(SeqNum::ZERO);
        }

        self.bytes += records.len();
        self.pieces.push_back(Piece { first, last, records });
        self.shorten();
    }

    /// Removes the oldest pieces until the others keep to the limit.
    fn shorten(&mut self) {
        while self.is_too_long()
            && let Some(piece) = self.pieces.pop_front()
        {
            self.bytes -= piece.records.len();
        }
    }

    fn is_too_long(&self) -> bool {
        let is_folded = self.pieces.front().is_none_or(|oldest| oldest.last <= self.folded);
        let limit = if is_folded { self.limit } else { self.limit * TAIL_UNFOLDED_FACTOR };
        self.bytes > limit
    }

    /// Removes all pieces with records after `to`.
    pub(crate) fn cut(&mut self, to: SeqNum) {
        while self.pieces.back().is_some_and(|piece| piece.last > to)
            && let Some(piece) = self.pieces.pop_back()
        {
            self.bytes -= piece.records.len();
        }
    }

    /// Returns the records from `from` to `upto`: at least one, and further ones as long as all of them have
    /// at most `max_bytes`. `None` if the record at `from` is not in memory.
    pub(crate) fn read(
        &self,
        from: SeqNum,
        upto: SeqNum,
        max_bytes: usize,
    ) -> Option<SharedRecords> {
        let index = self.pieces.partition_point(|piece| piece.last < from);
        self.pieces.get(index).filter(|piece| piece.first <= from && from <= upto)?;

        let mut found = SharedRecords { parts: Vec::new(), last: from.prev() };
        let mut bytes_left = max_bytes;
        for piece in self.pieces.range(index..) {
            let Some((part, last)) = piece.part(from, upto, bytes_left) else { break };
            bytes_left = bytes_left.saturating_sub(part.len());
            found.parts.push(part);
            found.last = last;
            if last < piece.last {
                break;
            }
        }

        Some(found).filter(|found| !found.parts.is_empty())
    }
}

impl Piece {
    /// Returns the records of this piece from `from` to `upto` that fit into `max_bytes`, and the position of
    /// the last one. The record at `from` is returned even if it does not fit.
    fn part(&self, from: SeqNum, upto: SeqNum, max_bytes: usize) -> Option<(Bytes, SeqNum)> {
        if from <= self.first && self.last <= upto && self.records.len() <= max_bytes {
            return Some((self.records.clone(), self.last));
        }

        let (mut start, mut len, mut last) = (0, 0, None);
        for record in Records::again(&self.records).map_while(Result::ok) {
            let (seq, record_len) = (record.seq(), record.bytes().len());
            if seq < from {
                start += record_len;
            } else if seq == from || (seq <= upto && len + record_len <= max_bytes) {
                len += record_len;
                last = Some(seq);
            } else {
                break;
            }
        }

        Some((self.records.slice(start..start + len), last?))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use halfmoon_wire::{Epoch, NewRecord, Origin, RecordKind, encoded_len};

    use super::*;

    const PAYLOAD_BYTES: usize = 24;
    const RECORD_BYTES: usize = encoded_len(0, PAYLOAD_BYTES);

    fn encode(positions: RangeInclusive<u64>, payload_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for seq in positions.map(SeqNum) {
            let record = NewRecord {
                seq,
                epoch: Epoch(1),
                time_ns: 0,
                origin: Origin::default(),
                horizon: SeqNum::MAX,
                kind: RecordKind::Data,
                tags: &[],
                payload: &vec![7; payload_bytes],
            };
            record.encode(&mut bytes);
        }
        bytes
    }

    fn add_batch(tail: &mut Tail, positions: RangeInclusive<u64>, payload_bytes: usize) {
        let (first, last) = (SeqNum(*positions.start()), SeqNum(*positions.end()));
        let records = tail.copy_in(&encode(positions, payload_bytes));
        tail.add(first, last, records.freeze());
    }

    /// Adds the records 1 to 20 to a tail with a limit of three records, whose log is folded up to `folded`.
    /// Returns the oldest record that is kept.
    fn oldest_kept(folded: SeqNum) -> SeqNum {
        let mut tail = Tail::new(3 * RECORD_BYTES);
        tail.note_folded(folded);
        for seq in 1..=20 {
            add_batch(&mut tail, seq..=seq, PAYLOAD_BYTES);
        }
        tail.pieces.front().unwrap().first
    }

    #[test]
    fn records_that_are_not_folded_are_kept_up_to_a_higher_limit() {
        assert_eq!(oldest_kept(SeqNum(20)), SeqNum(18), "three records");
        assert_eq!(oldest_kept(SeqNum(14)), SeqNum(15), "those that are not folded");
        assert_eq!(oldest_kept(SeqNum(0)), SeqNum(9), "four times as many as usual");
    }

    #[test]
    fn a_log_that_is_never_folded_keeps_to_the_usual_limit() {
        let mut tail = Tail::new(3 * RECORD_BYTES);
        for seq in 1..=20 {
            add_batch(&mut tail, seq..=seq, PAYLOAD_BYTES);
        }
        assert_eq!(tail.pieces.len(), 3);
    }

    #[test]
    fn a_read_returns_the_wanted_records_that_fit_and_at_least_one() {
        let mut tail = Tail::new(CHUNK_BYTES);
        for batch in [2..=4, 5..=5, 6..=9] {
            add_batch(&mut tail, batch, PAYLOAD_BYTES);
        }

        for from in 1..=10 {
            for upto in 1..=10 {
                for fitting in 0..=9 {
                    let max_bytes = (fitting + 1) * RECORD_BYTES - 1;
                    let found = tail.read(SeqNum(from), SeqNum(upto), max_bytes);

                    let last = upto.min(9).min(from + fitting.max(1) as u64 - 1);
                    let expected = (2 <= from && from <= last)
                        .then(|| (encode(from..=last, PAYLOAD_BYTES), SeqNum(last)));
                    let found = found.map(|found| (found.parts.concat(), found.last));
                    assert_eq!(found, expected, "from {from} to {upto}, {fitting} fit");
                }
            }
        }
    }

    #[test]
    fn a_chunk_is_used_again_but_not_while_a_reader_has_its_records() {
        const LONG: usize = CHUNK_BYTES / 8;
        let mut tail = Tail::new(2 * LONG);
        add_batch(&mut tail, 1..=1, LONG);
        let held = tail.read(SeqNum(1), SeqNum(1), 0).unwrap();

        for seq in 2..=30 {
            add_batch(&mut tail, seq..=seq, LONG);
        }
        assert!(held.parts.concat() == encode(1..=1, LONG), "the reader's records are unchanged");

        drop(held);
        let chunks = tail.full_chunks.len();
        for seq in 31..=100 {
            add_batch(&mut tail, seq..=seq, LONG);
        }
        assert_eq!(tail.full_chunks.len(), chunks, "no further chunk is allocated");
    }
}

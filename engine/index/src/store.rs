//! Keeps whole records in memory, by position. The records lie in large chunks. When there are too many
//! chunks, the oldest ones are dropped.

use std::collections::VecDeque;

use halfmoon_wire::{RecordRef, SeqNum, limits};

/// Bytes of a chunk. Several of the longest records fit into one.
const CHUNK_BYTES: usize = 1 << 20;

const _: () = assert!(limits::RECORD_MAX_BYTES <= CHUNK_BYTES);

/// Records of a contiguous range of positions.
#[derive(Debug)]
pub(crate) struct Store {
    chunks: VecDeque<Vec<u8>>,
    /// The number of the first chunk. The number of each new chunk is higher by one.
    first_chunk: u32,
    /// Where each record is, in the order of positions.
    locations: VecDeque<Location>,
    /// Position of the first record, if there is one.
    first: SeqNum,
    /// A dropped chunk, to be used again.
    spare: Option<Vec<u8>>,
}

/// Where a record is in memory.
#[derive(Clone, Copy, Debug)]
struct Location {
    /// The number of the chunk.
    chunk: u32,
    /// The offset of the record in the chunk.
    offset: u32,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            chunks: VecDeque::new(),
            first_chunk: 0,
            locations: VecDeque::new(),
            first: SeqNum(1),
            spare: None,
        }
    }

    /// The position of the first record in memory, or of the next one if there is none.
    pub(crate) fn first(&self) -> SeqNum {
        self.first
    }

    /// Bytes of the chunks.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    /// Adds the next record. An empty store begins with it.
    pub(crate) fn push(&mut self, record: &RecordRef<'_>) {
        let bytes = record.bytes();
        if self.chunks.back().is_none_or(|chunk| chunk.len() + bytes.len() > CHUNK_BYTES) {
            let chunk = self.spare.take().unwrap_or_else(|| Vec::with_capacity(CHUNK_BYTES));
            self.chunks.push_back(chunk);
        }

        if self.locations.is_empty() {
            self.first = record.seq();
        }

        let index = self.chunks.len() - 1;
        let chunk = &mut self.chunks[index];
        let offset = u32::try_from(chunk.len()).expect("a chunk is smaller than 4 GiB");
        let index = u32::try_from(index).expect("there are fewer than 2^32 chunks in memory");
        chunk.extend_from_slice(bytes);
        self.locations.push_back(Location { chunk: self.first_chunk.wrapping_add(index), offset });
    }

    /// The record at `seq`, if it is here.
    pub(crate) fn record(&self, seq: SeqNum) -> Option<RecordRef<'_>> {
        let index = usize::try_from(seq.0.checked_sub(self.first.0)?).ok()?;
        let location = self.locations.get(index)?;
        let chunk = self.chunks.get(self.chunk_index(*location))?;
        RecordRef::parse_again(chunk.get(location.offset as usize..)?).ok()
    }

    /// The records from `from` on: as many as fit into `bytes_max`, at least one, and none from the next
    /// chunk. Also returns the position after them. `None` if the record at `from` is not here.
    pub(crate) fn span(&self, from: SeqNum, bytes_max: usize) -> Option<(&[u8], SeqNum)> {
        let first = usize::try_from(from.0.checked_sub(self.first.0)?).ok()?;
        let start = *self.locations.get(first)?;
        let rest = &self.chunks[self.chunk_index(start)][start.offset as usize..];

        // If the rest of the chunk is too long, the span ends where the last record within the limit begins.
        let fits = rest.len() <= bytes_max;
        let limit = (start.chunk.wrapping_sub(self.first_chunk), start.offset as usize + bytes_max);
        let begun = self.locations.partition_point(|location| {
            (location.chunk.wrapping_sub(self.first_chunk), location.offset as usize) <= limit
        });
        let next = if fits { begun } else { (begun - 1).max(first + 1) };

        let end = self.locations.get(next).filter(|end| end.chunk == start.chunk);
        let len = end.map_or(rest.len(), |end| (end.offset - start.offset) as usize);
        Some((&rest[..len], SeqNum(self.first.0 + next as u64)))
    }

    /// Drops the records after `seq`.
    pub(crate) fn truncate_after(&mut self, seq: SeqNum) {
        let keep = usize::try_from((seq.0 + 1).saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        let Some(location) = self.locations.get(keep).copied() else { return };
        let index = self.chunk_index(location);
        self.locations.truncate(keep);
        self.chunks.truncate(index + 1);
        if let Some(chunk) = self.chunks.get_mut(index) {
            chunk.truncate(location.offset as usize);
        }
    }

    /// Drops the oldest chunks while the chunks have more than `limit_bytes` in total. A chunk with a record
    /// after `applied` stays, because the engine has yet to apply that record.
    pub(crate) fn drop_oldest(&mut self, limit_bytes: usize, applied: SeqNum) {
        while self.bytes() > limit_bytes && self.chunks.len() > 1 {
            let in_first = self
                .locations
                .iter()
                .take_while(|location| location.chunk == self.first_chunk)
                .count();
            if self.first.0 + in_first as u64 > applied.next().0 {
                return;
            }

            self.locations.drain(..in_first);
            self.first = SeqNum(self.first.0 + in_first as u64);
            self.first_chunk = self.first_chunk.wrapping_add(1);
            self.spare = self.chunks.pop_front().map(|mut chunk| {
                chunk.clear();
                chunk
            });
        }
    }

    fn chunk_index(&self, location: Location) -> usize {
        location.chunk.wrapping_sub(self.first_chunk) as usize
    }
}

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "tests run on 64 bits")]
mod tests {
    use super::*;
    use halfmoon_wire::{Epoch, NewRecord, Origin, RecordKind};
    use proptest::prelude::*;

    /// Some records are longer than this, and some spans have several records.
    const SPAN_BYTES: usize = 150_000;

    /// The bytes of a record with a payload of this length.
    fn bytes(seq: u64, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        NewRecord {
            seq: SeqNum(seq),
            epoch: Epoch(1),
            time_ns: 0,
            origin: Origin::default(),
            horizon: SeqNum::MAX,
            kind: RecordKind::Data,
            tags: &[],
            payload: &vec![0; len],
        }
        .encode(&mut bytes);
        bytes
    }

    /// An operation on the store.
    #[derive(Clone, Debug)]
    enum Op {
        /// Adds a record with a payload of this length.
        Push(usize),
        /// Drops this many of the latest records.
        Truncate(u64),
        /// Drops the oldest records, so that about this many chunks are left.
        Drop(usize),
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            6 => (0usize..200_000).prop_map(Op::Push),
            1 => (0u64..4).prop_map(Op::Truncate),
            1 => (1usize..4).prop_map(Op::Drop),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_store_has_the_records_that_were_not_dropped(ops in prop::collection::vec(op(), 0..60)) {
            let mut store = Store::new();
            // The length of each record's payload.
            let mut model: Vec<usize> = Vec::new();
            let mut dropped = 0;
            for op in ops {
                match op {
                    Op::Push(len) => {
                        model.push(len);
                        let bytes = bytes(model.len() as u64, len);
                        store.push(&RecordRef::parse(&bytes).unwrap());
                    }
                    Op::Truncate(back) => {
                        let keep = (model.len() as u64).saturating_sub(back).max(dropped);
                        model.truncate(keep as usize);
                        store.truncate_after(SeqNum(keep));
                    }
                    Op::Drop(chunks) => {
                        // The last three records are held back, unless they were dropped before.
                        let applied = (model.len() as u64).saturating_sub(3).max(dropped);
                        store.drop_oldest(chunks * CHUNK_BYTES, SeqNum(applied));
                        while store.record(SeqNum(dropped + 1)).is_none() && dropped < applied {
                            dropped += 1;
                        }
                        let is_kept = store.record(SeqNum(applied + 1)).is_some();
                        prop_assert!(is_kept || applied == model.len() as u64);
                    }
                }

                for seq in dropped + 1..=model.len() as u64 {
                    let record = store.record(SeqNum(seq)).expect("it was not dropped");
                    prop_assert_eq!(record.seq(), SeqNum(seq));
                    prop_assert_eq!(record.payload().len(), model[seq as usize - 1]);
                }

                prop_assert!(store.record(SeqNum(model.len() as u64 + 1)).is_none());

                let mut from = SeqNum(dropped + 1);
                while let Some((span, next)) = store.span(from, SPAN_BYTES) {
                    let records = (from.0..next.0).map(|seq| store.record(SeqNum(seq)).unwrap());
                    let records: Vec<_> = records.map(|record| record.bytes()).collect();
                    prop_assert!(span == records.concat());
                    prop_assert!(span.len() <= SPAN_BYTES || records.len() == 1);
                    from = next;
                }
                prop_assert_eq!(from.0, model.len() as u64 + 1);
            }
        }
    }
}

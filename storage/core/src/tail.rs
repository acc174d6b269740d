//! Keeps the newest records of a log in memory (its *tail*), for readers that are a little behind, and for
//! folding.

use std::collections::VecDeque;

use halfmoon_wire::{Records, SeqNum};

use crate::limits::TAIL_UNFOLDED_TIMES;

/// Records that were added at once.
#[derive(Clone, Debug)]
struct Piece {
    first: SeqNum,
    last: SeqNum,
    bytes: Vec<u8>,
}

/// The newest records of a log, up to a number of bytes.
#[derive(Clone, Debug)]
pub(crate) struct Tail {
    pieces: VecDeque<Piece>,
    bytes: usize,
    /// The most bytes that are kept. While the oldest records are not folded, the limit is multiplied by
    /// [`TAIL_UNFOLDED_TIMES`].
    limit: usize,
    /// The position up to which the log is folded, from the last call of [`Self::note_folded`].
    folded: SeqNum,
    /// Buffers that can be used again, so that a steady stream allocates nothing.
    spare: Vec<Vec<u8>>,
}

/// The most buffers that are kept for later use.
const SPARE_MAX: usize = 8;

impl Tail {
    pub(crate) const fn new(limit: usize) -> Self {
        // The state log is never folded. `SeqNum::MAX` makes all its entries count as folded, so the usual
        // limit applies.
        Self { pieces: VecDeque::new(), bytes: 0, limit, folded: SeqNum::MAX, spare: Vec::new() }
    }

    /// Notes that the log is folded up to `seq`.
    pub(crate) fn note_folded(&mut self, seq: SeqNum) {
        self.folded = seq;
        self.shorten();
    }

    /// Returns an empty buffer.
    pub(crate) fn buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Adds records after the last ones. `bytes` came from [`Self::buffer`].
    pub(crate) fn add(&mut self, first: SeqNum, last: SeqNum, bytes: Vec<u8>) {
        if self.pieces.back().is_some_and(|piece| piece.last.next() != first) {
            // A cut removes whole pieces, so it can leave a gap before the new records. Readers expect no
            // gaps, so all older records are dropped.
            self.cut(SeqNum::ZERO);
        }

        self.bytes += bytes.len();
        self.pieces.push_back(Piece { first, last, bytes });
        self.shorten();
    }

    /// Removes the oldest pieces until the rest is within the limit.
    fn shorten(&mut self) {
        while self.is_too_long()
            && let Some(piece) = self.pieces.pop_front()
        {
            self.recycle(piece);
        }
    }

    fn is_too_long(&self) -> bool {
        let is_folded = self.pieces.front().is_none_or(|oldest| oldest.last <= self.folded);
        let limit = if is_folded { self.limit } else { self.limit * TAIL_UNFOLDED_TIMES };
        self.bytes > limit
    }

    /// Removes all pieces with records after `to`.
    pub(crate) fn cut(&mut self, to: SeqNum) {
        while self.pieces.back().is_some_and(|piece| piece.last > to)
            && let Some(piece) = self.pieces.pop_back()
        {
            self.recycle(piece);
        }
    }

    fn recycle(&mut self, piece: Piece) {
        self.bytes -= piece.bytes.len();
        if self.spare.len() < SPARE_MAX {
            let mut bytes = piece.bytes;
            bytes.clear();
            self.spare.push(bytes);
        }
    }

    /// Copies the records from `from` to `upto` to `out`. At least one is copied, and further ones as long as
    /// `out` has at most `max_bytes`. Returns the last position that was copied, or `None` if the record at
    /// `from` is not in memory.
    pub(crate) fn read(
        &self,
        from: SeqNum,
        upto: SeqNum,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Option<SeqNum> {
        let index = self.pieces.partition_point(|piece| piece.last < from);
        self.pieces.get(index).filter(|piece| piece.first <= from)?;

        let mut last_copied = None;
        for piece in self.pieces.range(index..) {
            for record in Records::new(&piece.bytes) {
                let record = record.ok()?;
                if record.seq() < from {
                    continue;
                }
                let is_full = last_copied.is_some() && out.len() + record.bytes().len() > max_bytes;
                if record.seq() > upto || is_full {
                    return last_copied;
                }
                out.extend_from_slice(record.bytes());
                last_copied = Some(record.seq());
            }
        }

        last_copied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_BYTES: usize = 100;

    /// Adds the records 1 to 20 to a tail with a limit of three records, whose log is folded up to `folded`.
    /// Returns the oldest record that is kept.
    fn oldest_kept(folded: SeqNum) -> SeqNum {
        let mut tail = Tail::new(3 * RECORD_BYTES);
        tail.note_folded(folded);
        for seq in (1..=20).map(SeqNum) {
            tail.add(seq, seq, vec![0; RECORD_BYTES]);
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
        for seq in (1..=20).map(SeqNum) {
            tail.add(seq, seq, vec![0; RECORD_BYTES]);
        }
        assert_eq!(tail.pieces.len(), 3);
    }
}

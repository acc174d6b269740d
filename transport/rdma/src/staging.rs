//! Room for bytes that are being sent. An adapter sends only from registered memory, so other bytes are first
//! copied to this room.
//!
//! The room is a ring. Pieces are taken in order, and given back in the same order. A piece lies at
//! consecutive offsets: it never wraps around the end of the ring.

/// Says which part of the ring is in use. A *position* counts all bytes that were ever taken, with those that
/// were skipped at the end of the ring. Its offset in the ring is the position modulo the ring's size.
#[derive(Debug, Default)]
pub(crate) struct Staging<const SIZE: u64> {
    /// The position after the last piece that was taken.
    taken: u64,
    /// The position up to which pieces were given back.
    given_back: u64,
}

impl<const SIZE: u64> Staging<SIZE> {
    /// Takes a piece of `len` bytes, if there is room. Returns its offset.
    #[inline(always)]
    pub(crate) fn take(&mut self, len: usize) -> Option<usize> {
        if self.given_back == self.taken {
            // Nothing is in use, so the next piece can start at the beginning of the ring.
            self.taken = self.taken.next_multiple_of(SIZE);
            self.given_back = self.taken;
        }
        let start = self.start(len as u64)?;
        self.taken = start + len as u64;
        usize::try_from(start % SIZE).ok()
    }

    /// The length of the longest piece that can be taken now. The end of the ring is used if it has room for
    /// `min_len` bytes, even if the beginning has more. If the result is less than `min_len`, no piece of
    /// `min_len` bytes fits.
    pub(crate) fn longest(&self, min_len: usize) -> usize {
        if self.given_back == self.taken {
            return usize::try_from(SIZE).unwrap_or(usize::MAX);
        }
        let to_end = SIZE - self.taken % SIZE;
        let free = SIZE - (self.taken - self.given_back);
        // There may be too little room at the end of the ring, while there is enough at the beginning.
        let at_end = to_end.min(free);
        let at_beginning = free.saturating_sub(to_end);
        let longest = if at_end >= min_len as u64 { at_end } else { at_beginning };
        usize::try_from(longest).unwrap_or(usize::MAX)
    }

    /// The position after the last piece that was taken.
    pub(crate) const fn position(&self) -> u64 {
        self.taken
    }

    /// Gives back everything that was taken before `position`.
    pub(crate) fn give_back(&mut self, position: u64) {
        self.given_back = self.given_back.max(position.min(self.taken));
    }

    /// The position where the next piece begins, if it fits.
    #[inline]
    fn start(&self, len: u64) -> Option<u64> {
        let to_end = SIZE - self.taken % SIZE;
        let start = if len <= to_end { self.taken } else { self.taken + to_end };
        (len <= SIZE && start + len <= self.given_back + SIZE).then_some(start)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn pieces_never_overlap_and_room_comes_back_in_order() {
        /// A piece that was taken, and the position after it.
        #[derive(Debug)]
        struct Piece {
            offset: usize,
            len: usize,
            end_position: u64,
        }

        let mut staging = Staging::<64>::default();
        let mut held: VecDeque<Piece> = VecDeque::new();
        let mut random = 7u64;
        let mut refused = 0;
        for _ in 0..10_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let len = 1 + (random >> 33) as usize % 40;
            let longest = staging.longest(len);
            match staging.take(len) {
                Some(offset) => {
                    assert!(len <= longest && offset + len <= 64);
                    let is_apart = |other: &Piece| {
                        offset + len <= other.offset || other.offset + other.len <= offset
                    };
                    assert!(held.iter().all(is_apart), "{held:?} and {len} at {offset}");
                    held.push_back(Piece { offset, len, end_position: staging.position() });
                }
                None => {
                    refused += 1;
                    assert!(longest < len);
                    let oldest = held.pop_front().expect("an empty ring has room for every piece");
                    staging.give_back(oldest.end_position);
                }
            }
        }

        assert!(refused > 1000, "the ring was full only {refused} times");
    }

    #[test]
    fn an_empty_ring_takes_a_piece_of_its_own_size() {
        let mut staging = Staging::<64>::default();
        staging.take(10).unwrap();
        assert_eq!(staging.take(64), None);

        staging.give_back(staging.position());
        assert_eq!(staging.longest(64), 64);
        assert_eq!(staging.take(64), Some(0));

        assert_eq!(staging.longest(1), 0);
        assert_eq!(staging.take(1), None);
    }
}

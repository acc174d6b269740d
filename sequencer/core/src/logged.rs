//! The set of appends of one engine incarnation that are in the log.
//!
//! The sequencer finds duplicates with this set. Remembering the highest id would not be enough: a refused
//! append leaves a gap, which the same append may fill when it is sent again.

use std::collections::VecDeque;

use halfmoon_wire::{LocalId, broken};

/// At most this many chunks of 1024 ids are kept for one incarnation. The chunks hold the ids that the engine
/// has not yet reported as answered. An append that would need one more chunk is refused as `Overloaded`.
pub const LOGGED_CHUNKS_MAX: usize = 1024;

/// The number of 64-bit words in a chunk. Each bit stands for an id.
const CHUNK_WORDS: usize = 16;

/// The number of ids in a chunk.
const CHUNK_IDS: u64 = CHUNK_WORDS as u64 * 64;

/// A set of ids of appends.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoggedIds {
    /// All ids up to here are answered. They are in the set, and need no chunk.
    answered: u64,
    /// The chunks, ascending by number. Chunks without an id are left out.
    chunks: VecDeque<Chunk>,
}

/// A set of 1024 consecutive ids, as a bit for each.
#[derive(Clone, Debug)]
struct Chunk {
    number: u64,
    words: [u64; CHUNK_WORDS],
}

/// Where the bit of an id is.
struct BitAddress {
    /// The number of the chunk.
    chunk: u64,
    /// The index of the word in the chunk.
    word: usize,
    /// The word with only this bit set.
    mask: u64,
}

impl LoggedIds {
    /// Whether the append is in the log, or was answered, so that it is never sent again.
    pub(crate) fn contains(&self, id: LocalId) -> bool {
        if id.0 <= self.answered {
            return true;
        }
        if broken!(DedupByHighest) {
            return self.chunks.back().is_some_and(|last| last.highest() >= id.0);
        }

        let address = BitAddress::of(id);
        let found = match self.chunks.back() {
            Some(last) if last.number == address.chunk => Some(last),
            _ => self.find_chunk(address.chunk).ok().and_then(|index| self.chunks.get(index)),
        };
        found.is_some_and(|chunk| chunk.words[address.word] & address.mask != 0)
    }

    /// Whether there is room for the id.
    pub(crate) fn has_room(&self, id: LocalId) -> bool {
        self.chunks.len() < LOGGED_CHUNKS_MAX || self.find_chunk(BitAddress::of(id).chunk).is_ok()
    }

    /// Notes that the append is in the log.
    pub(crate) fn insert(&mut self, id: LocalId) {
        if broken!(DedupForgets) {
            return;
        }

        let address = BitAddress::of(id);
        let index = match self.find_chunk(address.chunk) {
            Ok(index) => index,
            Err(index) => {
                let chunk = Chunk { number: address.chunk, words: [0; CHUNK_WORDS] };
                self.chunks.insert(index, chunk);
                index
            }
        };
        self.chunks[index].words[address.word] |= address.mask;
    }

    /// Notes that all ids up to `up_to` are answered. A lower limit than before has no effect.
    pub(crate) fn note_answered(&mut self, up_to: LocalId) {
        self.answered = self.answered.max(up_to.0);
        let first_needed = self.answered / CHUNK_IDS;
        while self.chunks.front().is_some_and(|chunk| chunk.number < first_needed) {
            self.chunks.pop_front();
        }
    }

    /// Returns the index of a chunk, or else the index at which it has to be inserted. Most ids are in the
    /// last chunk, so this one is compared first.
    fn find_chunk(&self, number: u64) -> Result<usize, usize> {
        match self.chunks.back() {
            None => Err(0),
            Some(last) if last.number == number => Ok(self.chunks.len() - 1),
            Some(last) if last.number < number => Err(self.chunks.len()),
            Some(_) => self.chunks.binary_search_by_key(&number, |chunk| chunk.number),
        }
    }
}

impl Chunk {
    /// The highest id in the chunk.
    fn highest(&self) -> u64 {
        let word = self.words.iter().rposition(|word| *word != 0).unwrap_or(0);
        let bit = u64::from(63 - self.words[word].leading_zeros().min(63));
        self.number * CHUNK_IDS + word as u64 * 64 + bit
    }
}

impl BitAddress {
    fn of(id: LocalId) -> Self {
        let bit = id.0 % CHUNK_IDS;
        let word = usize::try_from(bit / 64).unwrap_or(0);
        Self { chunk: id.0 / CHUNK_IDS, word, mask: 1 << (bit % 64) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// What happens to a set of ids.
    #[derive(Clone, Debug)]
    enum Step {
        /// The append with this id is ordered, unless it is in the log already.
        Order(u64),
        /// The engine reports that all ids up to this one are answered.
        Answer(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            2 => (1u64..5000).prop_map(Step::Order),
            1 => (0u64..2500).prop_map(Step::Answer),
        ];
        prop::collection::vec(step, 0..300)
    }

    proptest! {
        #[test]
        fn the_set_has_exactly_the_ids_that_were_inserted_or_answered(steps in steps()) {
            let (mut ids, mut inserted, mut answered) = (LoggedIds::default(), BTreeSet::new(), 0);
            for step in steps {
                match step {
                    Step::Order(id) => {
                        let is_known = id <= answered || inserted.contains(&id);
                        prop_assert_eq!(ids.contains(LocalId(id)), is_known);
                        if !is_known {
                            ids.insert(LocalId(id));
                            inserted.insert(id);
                        }
                    }
                    Step::Answer(up_to) => {
                        answered = answered.max(up_to);
                        ids.note_answered(LocalId(up_to));
                    }
                }
            }

            for id in 1..5000 {
                let is_known = id <= answered || inserted.contains(&id);
                prop_assert_eq!(ids.contains(LocalId(id)), is_known);
            }
        }
    }

    #[test]
    fn an_engine_that_never_reports_what_is_answered_runs_out_of_room() {
        let mut ids = LoggedIds::default();
        for chunk in 0..LOGGED_CHUNKS_MAX as u64 {
            let id = LocalId(chunk * CHUNK_IDS + 1);
            assert!(ids.has_room(id));
            ids.insert(id);
        }

        let id_in_next_chunk = LocalId(LOGGED_CHUNKS_MAX as u64 * CHUNK_IDS);
        assert!(ids.has_room(LocalId(2)), "its chunk is there");
        assert!(!ids.has_room(id_in_next_chunk));

        ids.note_answered(LocalId(CHUNK_IDS));
        assert!(ids.has_room(id_in_next_chunk));
    }
}

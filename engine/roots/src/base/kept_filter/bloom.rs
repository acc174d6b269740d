//! A Bloom filter of ids. Ids are hashes or random, so their own bits serve as hashes.
//!
//! | bytes for an id | 2 | 1 | 1/2 | 1/4 |
//! |---|---|---|---|---|
//! | other ids that are mistaken | 0.5 % | 3 % | 17 % | 56 % |

use halfmoon_wire::InstanceId;

/// A filter is made for this many ids in each word, if its memory allows.
const IDS_PER_WORD: usize = 4;
/// An id sets this many bits, all in one word. So a look costs one access to memory.
const BITS_PER_ID: usize = 4;
/// A filter is halved at most this often. A smaller one would be full too soon.
const HALVINGS_MAX: u32 = 6;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Bloom {
    words: Box<[u64]>,
    words_max: usize,
    halvings: u32,
    /// How often an id was added.
    len: usize,
    /// The number of ids for which the filter was made.
    capacity: usize,
}

impl Bloom {
    /// A filter that takes all of its memory.
    pub(super) fn new(max_bytes: usize) -> Self {
        let words_max = (max_bytes / size_of::<u64>()).max(1);
        let capacity = IDS_PER_WORD * words_max;
        Self { words: vec![0; words_max].into(), words_max, halvings: 0, len: 0, capacity }
    }

    /// The same ids, in a filter that is made for at least twice as many.
    pub(super) fn shrunk(mut self) -> Self {
        let wanted = 2 * self.len;
        while self.halvings < HALVINGS_MAX && self.words.len() / 2 * IDS_PER_WORD >= wanted.max(1) {
            let joined = |pair: &[u64]| pair.iter().fold(0, |all, word| all | word);
            self.words = self.words.chunks(2).map(joined).collect();
            self.halvings += 1;
        }
        Self { capacity: wanted.max(IDS_PER_WORD * self.words.len()), ..self }
    }

    /// By how many ids the filter is over its capacity.
    pub(super) const fn excess(&self) -> usize {
        self.len.saturating_sub(self.capacity)
    }

    pub(super) fn add(&mut self, id: InstanceId) {
        self.words[self.word_of(id)] |= bits_of(id);
        self.len += 1;
    }

    pub(super) fn may_have(&self, id: InstanceId) -> bool {
        let bits = bits_of(id);
        self.words[self.word_of(id)] & bits == bits
    }

    /// The highest bits of an id are left out, because they choose the shard.
    const fn word_of(&self, id: InstanceId) -> usize {
        ((id.0 >> 64) as u32 as usize % self.words_max) >> self.halvings
    }
}

fn bits_of(id: InstanceId) -> u64 {
    id.0.to_le_bytes()[..BITS_PER_ID].iter().fold(0, |bits, byte| bits | 1 << (byte % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_all_its_ids_in_little_memory_and_is_mistaken_as_the_table_says() {
        const BYTES: usize = 30_008;
        let mut random = fastrand::Rng::with_seed(1);
        let mut draw = |count| Vec::from_iter((0..count).map(|_| InstanceId(random.u128(..))));
        for (count, percent) in
            [(500, 1), (BYTES / 2, 1), (BYTES, 4), (2 * BYTES, 19), (4 * BYTES, 58)]
        {
            let (mut bloom, ids) = (Bloom::new(BYTES), draw(count));
            ids.iter().for_each(|id| bloom.add(*id));
            let bloom = bloom.shrunk();

            assert!(ids.iter().all(|id| bloom.may_have(*id)) && bloom.excess() == 0);
            assert!(size_of_val(&*bloom.words) <= BYTES.min(8 * count));
            let mistaken = draw(10_000).into_iter().filter(|id| bloom.may_have(*id)).count();
            assert!(mistaken < 100 * percent, "{mistaken} with {count} ids");
        }
    }
}

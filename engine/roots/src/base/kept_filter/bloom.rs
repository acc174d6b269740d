//! A Bloom filter of ids that grows with them. Ids are hashes or random, so their own bits serve as hashes.

use halfmoon_wire::InstanceId;

/// A layer is full when it has this many ids for each word. One other id in 250 is then mistaken for them.
const IDS_PER_WORD: usize = 4;
/// An id sets this many bits, all in one word. So a look costs one access to memory for each layer.
const BITS_PER_ID: usize = 6;
/// The layers have the most words divided by these numbers.
const LAYER_DIVISORS: [usize; 5] = [512, 64, 8, 3, 2];

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Bloom {
    /// All layers but the last one are full.
    layers: Vec<Box<[u64]>>,
    words_max: usize,
    len: usize,
    /// The number of ids at which the present layers are full.
    capacity: usize,
    len_max: usize,
}

impl Bloom {
    pub(super) fn new(max_bytes: usize) -> Self {
        let words_max = (max_bytes / size_of::<u64>()).max(2);
        let len_max = IDS_PER_WORD * layer_words(words_max).sum::<usize>();
        Self { layers: Vec::new(), words_max, len: 0, capacity: 0, len_max }
    }

    /// How often an id was added.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Beyond this number of ids, the filter does not grow, and is mistaken more often.
    pub(super) const fn len_max(&self) -> usize {
        self.len_max
    }

    pub(super) fn clear(&mut self) {
        (self.layers, self.len, self.capacity) = (Vec::new(), 0, 0);
    }

    pub(super) fn add(&mut self, id: InstanceId) {
        if self.len == self.capacity
            && let Some(words) = layer_words(self.words_max).nth(self.layers.len())
        {
            self.layers.push(vec![0; words].into());
            self.capacity += IDS_PER_WORD * words;
        }
        let layer = self.layers.last_mut().expect("there is room for one layer");
        layer[word_of(id, layer.len())] |= bits_of(id);
        self.len += 1;
    }

    pub(super) fn may_have(&self, id: InstanceId) -> bool {
        let bits = bits_of(id);
        self.layers.iter().any(|layer| layer[word_of(id, layer.len())] & bits == bits)
    }
}

fn layer_words(words_max: usize) -> impl Iterator<Item = usize> {
    LAYER_DIVISORS.into_iter().map(move |divisor| words_max / divisor).filter(|words| *words > 0)
}

fn bits_of(id: InstanceId) -> u64 {
    id.0.to_le_bytes()[..BITS_PER_ID].iter().fold(0, |bits, byte| bits | 1 << (byte % 64))
}

/// The highest bits of an id are left out, because listed ids come in their order.
const fn word_of(id: InstanceId, words: usize) -> usize {
    (id.0 >> 64) as u32 as usize % words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_filter_keeps_to_its_memory_has_all_ids_and_is_seldom_mistaken() {
        let (mut bloom, mut random) = (Bloom::new(64 << 10), fastrand::Rng::with_seed(1));
        let mut draw = |count| Vec::from_iter((0..count).map(|_| InstanceId(random.u128(..))));
        let ids = draw(bloom.len_max());
        ids.iter().for_each(|id| bloom.add(*id));

        assert!(ids.len() > 30_000 && ids.iter().all(|id| bloom.may_have(*id)));
        assert!(bloom.layers.iter().map(|layer| size_of_val(&**layer)).sum::<usize>() <= 64 << 10);
        assert!(draw(10_000).into_iter().filter(|id| bloom.may_have(*id)).count() < 300);
    }
}

//! Random numbers. Each *concern* of a run, such as the network or the disks, has a seeded generator of its
//! own. So a change in what one concern draws does not change the numbers of the others.

use std::ops::RangeInclusive;

/// What a generator is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u64)]
pub enum Concern {
    /// The plan of the run.
    Plan = 1,
    /// Delays and failures of the network.
    Network,
    /// Delays and failures of disks.
    Disk,
    /// Delays and failures of the metadata store.
    Meta,
    /// Which nodes fail, and when.
    Crash,
    /// Clocks and the pace of nodes.
    Clock,
    /// What clients do.
    Workload,
    /// Which workers die, and when.
    Workers,
    /// Delays and failures of the store of external tables.
    Store,
}

/// SplitMix64: small, quick, and good enough to choose faults with.
#[derive(Clone, Debug)]
pub struct Random(u64);

/// Chances are given in parts of a million.
pub const MILLION: u64 = 1_000_000;

/// A delay that seldom occurs.
#[derive(Clone, Copy, Debug)]
pub struct RareDelay {
    /// Chance in a million that the delay occurs.
    pub chance: u64,
    /// The longest duration, in ns.
    pub longest_ns: u64,
}

impl Random {
    /// The generator of one concern of a seed. If a concern has several generators, each has a different
    /// `salt`.
    #[must_use]
    pub fn new(seed: u64, concern: Concern, salt: u64) -> Self {
        let mut random = Self(seed ^ (concern as u64).wrapping_mul(0xd6e8_feb8_6659_fd93));
        let state = random.draw() ^ salt.wrapping_mul(0xa076_1d64_78bd_642f);
        Self(state)
    }

    /// Draws 64 bits.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`. If the limit is 0, the number is 0, too.
    pub fn below(&mut self, limit: u64) -> u64 {
        let product = u128::from(self.draw()) * u128::from(limit);
        u64::try_from(product >> 64).unwrap_or(0)
    }

    /// A number within a range. All numbers are equally likely.
    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        let (low, high) = range.into_inner();
        low + self.below(high.saturating_sub(low).saturating_add(1))
    }

    /// A number within a range. Low numbers are more likely.
    pub fn skewed(&mut self, range: RangeInclusive<u64>) -> u64 {
        let (low, high) = range.into_inner();
        let limit = self.below(high.saturating_sub(low) + 1);
        low + self.below(limit + 1)
    }

    /// An index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// Returns `true` with a chance of `per_million` in a million.
    pub fn chance(&mut self, per_million: u64) -> bool {
        per_million > 0 && self.below(MILLION) < per_million
    }

    /// The duration of a rare delay in ns, if it occurs this time. Short ones are more likely.
    pub fn delay(&mut self, delay: RareDelay) -> Option<u64> {
        self.chance(delay.chance).then(|| self.skewed(0..=delay.longest_ns))
    }

    /// Picks one of several items. There is none if `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.index(items.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_concern_and_salt_has_numbers_of_its_own() {
        let first = |concern, salt| Random::new(7, concern, salt).draw();
        assert_eq!(first(Concern::Disk, 1), first(Concern::Disk, 1));
        assert_ne!(first(Concern::Disk, 1), first(Concern::Disk, 2));
        assert_ne!(first(Concern::Disk, 1), first(Concern::Network, 1));
    }

    #[test]
    fn numbers_are_within_their_range_and_chances_have_their_frequency() {
        let mut random = Random::new(1, Concern::Plan, 0);
        assert!((0..1000).all(|_| (3..=9).contains(&random.within(3..=9))));
        let hits = (0..10_000).filter(|_| random.chance(MILLION / 4)).count();
        assert!((2200..2800).contains(&hits), "{hits}");
    }
}

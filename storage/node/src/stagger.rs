//! Lets the members of a cluster do their chores at different times.
//!
//! All members get the same bytes. With the same thresholds, all of them would fill a segment or write a
//! table file in the same second, and a quorum would wait for that. So each node has thresholds of its own.

use std::ops::Range;
use std::time::Duration;

use halfmoon_wire::NodeId;

/// Where a node has its thresholds within their ranges, as a fraction of 2^32.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Stagger(u32);

/// 2^32 divided by the golden ratio. The multiples of this number spread evenly, however many there are.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

impl Stagger {
    pub(crate) const fn of(node: NodeId) -> Self {
        Self(node.0.wrapping_mul(GOLDEN_STEP))
    }

    /// This node's threshold in a range.
    pub(crate) fn within(self, range: Range<u64>) -> u64 {
        let offset = (u128::from(range.end - range.start) * u128::from(self.0)) >> u32::BITS;
        range.start + u64::try_from(offset).expect("the offset is within the range")
    }

    /// This node's part of a time.
    pub(crate) fn part_of(self, time: Duration) -> Duration {
        Duration::from_nanos(self.within(0..u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// This node's threshold in the last quarter below a limit.
    pub(crate) fn below(self, limit: u64) -> u64 {
        self.within(limit - limit / 4..limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_consecutive_numbers_have_thresholds_that_are_far_apart() {
        for (members, least_gap) in [(3, 230), (5, 140), (7, 90)] {
            for first in [0, 1, 11, 101, u32::MAX - 7] {
                let threshold = |node| Stagger::of(NodeId(node)).within(1000..2000);
                let mut all: Vec<_> = (first..first + members).map(threshold).collect();
                all.sort_unstable();
                assert!(all.iter().all(|threshold| (1000..2000).contains(threshold)), "{all:?}");
                assert!(all.array_windows().all(|[one, next]| next - one >= least_gap), "{all:?}");
            }
        }
    }
}

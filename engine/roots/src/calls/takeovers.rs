//! Takeovers, in which this engine inherits roots from an evicted engine. This module measures how long it
//! takes until all roots of a takeover have ended.

use std::collections::{BTreeSet, VecDeque};

use halfmoon_api::status;
use halfmoon_wire::{Evict, InstanceId, SeqNum};

/// The most takeovers that are shown. These are the latest ones.
const SHOWN_MAX: usize = 16;

/// The engine's latest takeovers.
#[derive(Default)]
pub(crate) struct Takeovers {
    latest: VecDeque<Takeover>,
    /// The number of inherited roots that have not ended.
    unfinished: u64,
}

/// The roots that this engine has inherited by one eviction.
struct Takeover {
    evict: Evict,
    /// The position of the Evict record.
    at: SeqNum,
    /// The number of inherited roots.
    roots: usize,
    unfinished: BTreeSet<InstanceId>,
    /// When this engine applied the Evict record, in ns.
    began_ns: u64,
    /// The time from `began_ns` to the end of the last root, in ns; `None` while a root is unfinished.
    took_ns: Option<u64>,
}

impl Takeovers {
    /// Notes an eviction that makes this engine an heir of these roots. If there are none, the takeover is
    /// over at once, and this returns the time that it took.
    pub(crate) fn begins(
        &mut self,
        evict: Evict,
        at: SeqNum,
        roots: &[InstanceId],
        now_ns: u64,
    ) -> Option<u64> {
        while self.latest.len() >= SHOWN_MAX {
            self.latest.pop_front();
        }

        let unfinished: BTreeSet<InstanceId> = roots.iter().copied().collect();
        let took_ns = unfinished.is_empty().then_some(0);
        let roots = roots.len();
        self.latest.push_back(Takeover { evict, at, roots, unfinished, began_ns: now_ns, took_ns });

        // A root counts once, even if it is in several takeovers.
        let distinct: BTreeSet<&InstanceId> =
            self.latest.iter().flat_map(|takeover| &takeover.unfinished).collect();
        self.unfinished = distinct.len() as u64;
        took_ns
    }

    /// Notes that the log has the end of a root, on whichever engine it ended. If this was the last root of a
    /// takeover, returns the time that the takeover took. Of several such takeovers, the latest counts.
    pub(crate) fn ends(&mut self, root: InstanceId, now_ns: u64) -> Option<u64> {
        if self.unfinished == 0 {
            return None;
        }

        // A root may be in several takeovers: another engine may have had it in between, and was evicted,
        // too.
        let (mut was_inherited, mut took_ns) = (false, None);
        for takeover in &mut self.latest {
            if !takeover.unfinished.remove(&root) {
                continue;
            }
            was_inherited = true;
            if takeover.unfinished.is_empty() {
                takeover.took_ns = Some(now_ns.saturating_sub(takeover.began_ns));
                took_ns = takeover.took_ns;
            }
        }

        self.unfinished -= u64::from(was_inherited);
        took_ns
    }

    /// The number of inherited roots that have not ended.
    pub(crate) fn unfinished(&self) -> u64 {
        self.unfinished
    }

    /// The latest takeovers for `status`, the oldest first.
    pub(crate) fn show(&self) -> Vec<status::Takeover> {
        let describe = |takeover: &Takeover| status::Takeover {
            engine: takeover.evict.engine.0,
            incarnation: takeover.evict.incarnation.0,
            at: takeover.at.0,
            roots: takeover.roots as u64,
            unfinished: takeover.unfinished.len() as u64,
            took_us: takeover.took_ns.map(|ns| ns / 1000),
        };
        self.latest.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{Incarnation, NodeId};

    use super::*;

    fn evict(engine: u32) -> Evict {
        let heirs = vec![(NodeId(9), Incarnation(1))];
        Evict { engine: NodeId(engine), incarnation: Incarnation(3), heirs }
    }

    fn roots(ids: &[u128]) -> Vec<InstanceId> {
        ids.iter().copied().map(InstanceId).collect()
    }

    #[test]
    fn a_takeover_ends_with_its_last_root() {
        let mut takeovers = Takeovers::default();
        assert_eq!(takeovers.begins(evict(1), SeqNum(50), &roots(&[1, 2]), 1_000), None);
        assert_eq!(takeovers.unfinished(), 2);
        assert_eq!(takeovers.ends(InstanceId(7), 2_000), None, "this root is not inherited");
        assert_eq!(takeovers.ends(InstanceId(2), 3_000), None);
        assert_eq!(takeovers.ends(InstanceId(2), 4_000), None, "a root ends only once");
        assert_eq!(takeovers.ends(InstanceId(1), 5_000_000), Some(4_999_000));
        assert_eq!(takeovers.unfinished(), 0);
        let shown = &takeovers.show()[0];
        assert_eq!((shown.engine, shown.incarnation), (1, 3));
        assert_eq!((shown.roots, shown.unfinished), (2, 0));
        assert_eq!(shown.took_us, Some(4999));
    }

    #[test]
    fn a_takeover_without_roots_is_over_at_once() {
        let mut takeovers = Takeovers::default();
        assert_eq!(takeovers.begins(evict(1), SeqNum(50), &[], 1_000), Some(0));
        assert_eq!(takeovers.show()[0].took_us, Some(0));
    }

    #[test]
    fn only_the_latest_takeovers_are_kept() {
        let mut takeovers = Takeovers::default();
        for engine in 0..40 {
            takeovers.begins(evict(engine), SeqNum(1), &roots(&[engine.into()]), 0);
        }
        assert_eq!(takeovers.show().len(), SHOWN_MAX);
        assert_eq!(takeovers.unfinished(), SHOWN_MAX as u64);
        assert_eq!(takeovers.ends(InstanceId(0), 1), None, "the first takeover is forgotten");
        assert_eq!(takeovers.ends(InstanceId(39), 1), Some(1));
    }

    #[test]
    fn a_root_in_two_takeovers_counts_once_and_ends_both() {
        let mut takeovers = Takeovers::default();
        takeovers.begins(evict(1), SeqNum(50), &roots(&[1]), 1_000);
        takeovers.begins(evict(2), SeqNum(60), &roots(&[1]), 3_000);
        assert_eq!(takeovers.unfinished(), 1);

        assert_eq!(takeovers.ends(InstanceId(1), 7_000), Some(4_000));
        assert_eq!(takeovers.unfinished(), 0);
        let shown = takeovers.show();
        assert_eq!((shown[0].took_us, shown[1].took_us), (Some(6), Some(4)));
    }
}

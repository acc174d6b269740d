//! Runs the filter in every order of appends, folds, trims, expiries, lists, restarts and restores.
//!
//! Each record is the Init of one of two roots. Both are in the second shard, which may be renewed at any
//! time.

use std::collections::{BTreeSet, HashSet, VecDeque};

use halfmoon_wire::{InstanceId, SeqNum};

use super::{KeptFilter, WantedList};

const ROOTS: [InstanceId; 2] = [InstanceId(1 << 127), InstanceId(u128::MAX)];
const RECORDS_MAX: usize = 4;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct World {
    log: Vec<InstanceId>,
    /// The results of this many records have expired.
    expired: usize,
    /// How many records the engine has applied or skipped.
    applied: usize,
    filter: KeptFilter,
    /// A list on its way to the engine: its one root, and whether it is the last list.
    list: Option<(WantedList, Option<InstanceId>, bool)>,
}

impl World {
    /// A new engine, after a restart, or in a cluster that was restored with this log.
    fn with_new_engine(log: &[InstanceId], expired: usize) -> Self {
        Self { log: log.to_vec(), expired, applied: 0, filter: KeptFilter::new(0), list: None }
    }

    fn is_kept(&self, root: InstanceId, upto: usize) -> bool {
        self.log[self.expired.min(upto)..upto].contains(&root)
    }

    fn successors(&self) -> Vec<Self> {
        let (mut all, end) = (Vec::new(), self.log.len());
        let mut after = |change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            all.push(next);
        };

        for root in ROOTS.into_iter().filter(|_| end < RECORDS_MAX) {
            after(&|next| next.log.push(root));
        }
        after(&|next| next.expired = end.min(next.expired + 1));
        // A backup may have results that have expired since.
        (0..=end)
            .for_each(|kept| after(&|next| *next = Self::with_new_engine(&self.log[..kept], 0)));
        if let Some(root) = self.log.get(self.applied) {
            // The record is applied, or was trimmed before the engine got it.
            after(&|next| {
                next.applied += 1;
                next.filter.note_record(SeqNum(next.applied as u64));
                next.filter.note_kept(*root);
            });
            after(&|next| next.applied += 1);
        }

        after(&|next| next.filter.note_start(SeqNum(end as u64)));
        if self.filter.renewal.is_none() {
            after(&|next| next.filter.renew(1));
        }
        if let Some((asked, root, is_last)) = self.list {
            after(&|next| {
                next.list = None;
                next.filter.add_list(asked, root.as_slice(), is_last);
            });
        } else if let Some(wanted) = self.filter.renewal.as_ref().map(|renewal| renewal.wanted) {
            // Each list may come from another node.
            for folded in (0..=end).filter(|folded| *folded as u64 >= wanted.min_folded.0) {
                let is_listed =
                    |root: &_| Some(*root) > wanted.after && self.is_kept(*root, folded);
                let mut roots = ROOTS.into_iter().filter(is_listed);
                let list = Some((wanted, roots.next(), roots.next().is_none()));
                after(&|next| next.list = list);
            }
        }
        all
    }
}

#[test]
pub(crate) fn no_root_with_a_kept_result_is_excluded() {
    let mut open = vec![World::with_new_engine(&[], 0)];
    let (mut seen, mut answers_after_lists) = (HashSet::new(), 0);
    while let Some(world) = open.pop() {
        let applied = SeqNum(world.applied as u64);
        for root in ROOTS.into_iter().filter(|root| world.filter.excludes(*root, applied)) {
            assert!(!world.is_kept(root, world.applied), "{root} in {world:?}");
            answers_after_lists += usize::from(!world.filter.is_complete());
        }
        open.extend(world.successors().into_iter().filter(|next| seen.insert(next.clone())));
    }
    println!("{} states", seen.len());
    assert!(answers_after_lists > 0);
}

#[test]
fn a_filter_with_two_bytes_for_each_result_answers_for_new_keys_day_after_day() {
    const KEPT: usize = 2000;
    let (mut filter, mut random) = (KeptFilter::new(3 * KEPT), fastrand::Rng::with_seed(1));
    let (mut by_age, mut kept) = (VecDeque::new(), BTreeSet::new());
    let (mut asked, mut listed) = (0, 0);
    for seq in (1..=10 * KEPT as u64).map(SeqNum) {
        let root = InstanceId(random.u128(..));
        asked += usize::from(!filter.excludes(root, seq.prev()));
        filter.note_record(seq);
        filter.note_kept(root);
        kept.insert(root);
        by_age.push_back(root);
        if by_age.len() > KEPT {
            let oldest = by_age.pop_front().unwrap();
            assert!(kept.remove(&oldest) && !filter.excludes(oldest, seq));
        }

        filter.note_start(seq);
        if let Some(wanted) = filter.wanted_list(seq) {
            let list =
                Vec::from_iter(kept.iter().copied().filter(|it| Some(*it) > wanted.after).take(64));
            filter.add_list(wanted, &list, list.len() < 64);
            listed += list.len();
        }
    }
    assert!(asked < KEPT / 4 && listed < 13 * KEPT, "asked {asked}, listed {listed}");
}

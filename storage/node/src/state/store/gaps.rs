//! Lets scans leap over deleted keys.
//!
//! The embedded database steps over each deleted key until a merge reaches its last level. In a large store,
//! that may never happen. So the store remembers *gaps*: ranges without keys, which took a scan long to pass.
//! They are only in memory.
//!
//! - E1. After a batch is written, and before that is reported, each gap is split at the keys that it wrote.
//! - E2. A scan may miss keys that are written while it runs. So the gaps that it has found end before the
//!   lowest of them.
//!
//! So no gap has a key whose write was reported. If the split of E1 came before a scan began, the scan finds
//! the key. If it came during the scan, E2 holds. If it comes later, it splits the scan's gaps, too.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_fold::Key;
use halfmoon_wire::broken;

/// A gap is kept if it takes this long to pass. A leap has its own cost, because it begins a new read.
pub(super) const COST_LEAST: Duration = Duration::from_micros(250);

/// The most gaps. Each has two keys. The one that was used longest ago makes room.
const GAPS_MAX: usize = 1024;

/// The gaps of a store.
pub(super) struct Gaps {
    cost_least: Duration,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The gaps by their first keys. They do not overlap.
    gaps: BTreeMap<Key, Gap>,
    /// The scans under way, at most one for each thread. Each has the part of its range that was not written
    /// to since it began (E2).
    scans: BTreeMap<u64, (Key, Key)>,
    /// The number of the last scan.
    last_scan: u64,
}

struct Gap {
    /// The gap ends before this key.
    end: Key,
    /// About how long it takes to pass the gap.
    cost: Duration,
    /// The number of the last scan that has used it.
    used: u64,
}

impl Gaps {
    pub(super) fn new(cost_least: Duration) -> Self {
        Self { cost_least, known: Mutex::default() }
    }

    /// Returns the first `max` keys from `from` on and before `upto`. `read` returns the keys of such a
    /// range, as the database has them at its call.
    pub(super) fn scan<I: Iterator<Item = Result<Key, E>>, E>(
        &self,
        (from, upto): (&[u8], &[u8]),
        max: usize,
        read: impl FnMut(&[u8], &[u8]) -> I,
    ) -> Result<Vec<Key>, E> {
        let number = self.lock().begin_scan(from, upto);
        let mut found = Vec::new();
        let keys = self.read_around_gaps((from, upto), max, read, &mut found);

        let mut known = self.lock();
        if let Some((_, unwritten_end)) = known.scans.remove(&number) {
            for (start, end, cost) in found {
                known.join(start, Gap { end: end.min(unwritten_end.clone()), cost, used: number });
            }
        }
        keys
    }

    /// Notes that these keys have got values (E1, E2).
    pub(super) fn note_written<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut known = self.lock();
        for key in keys {
            for (from, end) in known.scans.values_mut() {
                if **from <= *key && *key < **end && !broken!(GapMissesWrite) {
                    *end = key.into();
                }
            }
            if !broken!(GapOutlivesWrite) {
                known.split(key, self.cost_least);
            }
        }
    }

    /// Does the reads of [`Self::scan`]. Adds empty ranges to `found`, each with the time that it took: those
    /// that took long, and those that extend a gap.
    fn read_around_gaps<I: Iterator<Item = Result<Key, E>>, E>(
        &self,
        (from, upto): (&[u8], &[u8]),
        max: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> I,
        found: &mut Vec<(Key, Key, Duration)>,
    ) -> Result<Vec<Key>, E> {
        let (mut keys, mut from, mut is_after_gap) = (Vec::<Key>::new(), Key::from(from), false);
        while *from < *upto && keys.len() < max {
            let gap = self.lock().first_in(&from, upto);
            let end = gap.as_ref().map_or(upto, |(start, _)| start);

            let (mut began, count_before) = (Instant::now(), keys.len());
            let mut stretch = (*from < *end).then(|| read(&from, end)).into_iter().flatten();
            while keys.len() < max {
                let key = stretch.next().transpose()?;
                let now = Instant::now();
                let cost = now - std::mem::replace(&mut began, now);
                let is_before_gap = key.is_none() && gap.is_some();
                if std::mem::take(&mut is_after_gap) || is_before_gap || cost >= self.cost_least {
                    let start = keys[count_before..].last().map_or(from.clone(), |key| after(key));
                    found.push((start, key.clone().unwrap_or_else(|| end.into()), cost));
                }
                let Some(key) = key else { break };
                keys.push(key);
            }

            let Some((_, end_of_gap)) = gap else { break };
            (from, is_after_gap) = (end_of_gap, true);
        }
        Ok(keys)
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    /// Returns the number of the scan.
    fn begin_scan(&mut self, from: &[u8], upto: &[u8]) -> u64 {
        self.last_scan += 1;
        self.scans.insert(self.last_scan, (from.into(), upto.into()));
        self.last_scan
    }

    /// The last gap that does not begin after this key.
    fn last_upto(&self, key: &[u8]) -> Option<(&Key, &Gap)> {
        self.gaps.range::<[u8], _>((Unbounded, Included(key))).next_back()
    }

    /// The first key of the gap in which this key is.
    fn start_of(&self, key: &[u8]) -> Option<Key> {
        self.last_upto(key).filter(|(_, gap)| *key < *gap.end).map(|(start, _)| start.clone())
    }

    /// The first gap that overlaps a range, which is not empty. Returns its first key and its end.
    fn first_in(&mut self, from: &[u8], upto: &[u8]) -> Option<(Key, Key)> {
        let start = self.start_of(from);
        let range = (Included(start.as_deref().unwrap_or(from)), Excluded(upto));
        let (start, gap) = self.gaps.range_mut::<[u8], _>(range).next()?;
        gap.used = self.last_scan;
        Some((start.clone(), gap.end.clone()))
    }

    /// Adds a gap, as one with those that it touches.
    fn join(&mut self, mut start: Key, mut gap: Gap) {
        if start >= gap.end {
            return;
        }
        while let Some((first, other)) = self.last_upto(&gap.end).filter(|(_, it)| it.end >= start)
        {
            let first = first.clone();
            gap.cost = gap.cost.saturating_add(other.cost);
            gap.end = gap.end.max(other.end.clone());
            self.gaps.remove(&first);
            start = start.min(first);
        }
        self.insert(start, gap);
    }

    /// Takes a key out of its gap. Each side gets half of the cost, so a gap that fills up is soon forgotten.
    fn split(&mut self, key: &[u8], cost_least: Duration) {
        let found = self.start_of(key).and_then(|start| self.gaps.remove_entry(&start));
        let Some((start, gap)) = found else { return };
        let half = Gap { cost: gap.cost / 2, ..gap };
        if half.cost >= cost_least {
            self.insert(start, Gap { end: key.into(), ..half });
            self.insert(after(key), half);
        }
    }

    fn insert(&mut self, start: Key, gap: Gap) {
        if start < gap.end {
            self.gaps.insert(start, gap);
        }
        if self.gaps.len() > GAPS_MAX
            && let Some((oldest, _)) = self.gaps.iter().min_by_key(|(_, gap)| (gap.used, gap.cost))
        {
            self.gaps.remove(&oldest.clone());
        }
    }
}

/// The lowest key after this one.
fn after(key: &[u8]) -> Key {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests;

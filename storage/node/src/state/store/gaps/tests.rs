//! Compares scans that leap over gaps with plain ones.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;

use xxhash_rust::xxh3::xxh3_64;

use super::*;

/// A database that never forgets a deleted key. Every empty range counts as a gap.
struct Model {
    gaps: Gaps,
    /// All keys that were written, each with whether it exists.
    keys: RefCell<BTreeMap<Key, bool>>,
    /// The number of deleted keys in the ranges that were read.
    passed: Cell<usize>,
}

impl Model {
    fn new() -> Self {
        Self { gaps: Gaps::new(Duration::ZERO), keys: RefCell::default(), passed: Cell::new(0) }
    }

    fn write(&self, key: &[u8], exists: bool) {
        self.keys.borrow_mut().insert(key.into(), exists);
        self.gaps.note_written(exists.then_some(key).into_iter());
    }

    fn keys_in(&self, from: &[u8], upto: &[u8], exists: bool) -> Vec<Key> {
        let keys = self.keys.borrow();
        let range = keys.range::<[u8], _>((Included(from), Excluded(upto)));
        range.filter(|(_, found)| **found == exists).map(|(key, _)| key.clone()).collect()
    }

    /// Scans a range. `meanwhile` is called each time that a read has taken its snapshot.
    fn scan(&self, range: (&[u8], &[u8]), max: usize, meanwhile: &dyn Fn()) -> Vec<Key> {
        let Ok(keys) = self.gaps.scan(range, max, |from, upto| {
            self.passed.set(self.passed.get() + self.keys_in(from, upto, false).len());
            let keys = self.keys_in(from, upto, true);
            meanwhile();
            keys.into_iter().map(Ok::<_, Infallible>)
        });
        keys
    }
}

#[test]
fn a_scan_finds_exactly_the_keys_whatever_was_written_during_earlier_scans() {
    let draws = Cell::new(0_u64);
    let draw = |below: u8| xxh3_64(&draws.replace(draws.get() + 1).to_le_bytes()) as u8 % below;
    // Some keys follow each other directly.
    let key = || [draw(6), 0, 0][..=usize::from(draw(3))].to_vec();
    let range = || {
        let mut ends = [key(), key()];
        ends.sort();
        ends
    };

    for _ in 0..100 {
        let model = Model::new();
        let write_and_check = || {
            model.write(&key(), draw(3) == 0);
            let ([from, upto], max) = (range(), usize::from(draw(6)));
            let mut expected = model.keys_in(&from, &upto, true);
            expected.truncate(max);
            assert_eq!(model.scan((&from, &upto), max, &|| {}), expected);
        };
        for _ in 0..30 {
            let [from, upto] = range();
            model.scan((&from, &upto), usize::from(draw(6)), &write_and_check);
            write_and_check();
        }
        assert!(model.gaps.lock().scans.is_empty());
    }
}

#[test]
fn each_deleted_key_of_an_outbox_is_passed_once() {
    let model = Model::new();
    for round in 0..20 {
        for exists in [true, false] {
            (0..10).for_each(|number| model.write(&[1, number, round], exists));
            for _ in 0..3 {
                assert_eq!(model.scan((&[1], &[2]), 99, &|| {}).len(), if exists { 10 } else { 0 });
            }
        }
        assert_eq!((model.passed.take(), model.gaps.lock().gaps.len()), (10, 1));
    }
}

#[test]
fn a_gap_that_is_in_use_stays_when_there_are_too_many() {
    let model = Model::new();
    model.write(&[0, 1], false);
    for number in 0..GAPS_MAX + 10 {
        model.scan((&[0], &[1]), 1, &|| {});
        let other = format!("{number:05}").into_bytes();
        model.scan((&other, &after(&other)), 1, &|| {});
    }
    assert_eq!((model.passed.get(), model.gaps.lock().gaps.len()), (1, GAPS_MAX));
}

#[test]
fn a_gap_that_fills_up_leaves_few_pieces() {
    let gaps = Gaps::new(COST_LEAST);
    gaps.lock().join([0].into(), Gap { end: [255].into(), cost: 8 * COST_LEAST, used: 0 });
    (1..200).for_each(|key| gaps.note_written([&[key][..]].into_iter()));
    assert_eq!(gaps.lock().gaps.len(), 3);
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_scan_finds_exactly_the_keys_whatever_was_written_during_earlier_scans;
    broken::assert_found(&[("GapOutlivesWrite", test), ("GapMissesWrite", test)]);
}

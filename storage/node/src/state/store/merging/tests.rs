//! Tests the node's merges on real files.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;

use fjall::{AbstractTree as _, Readable as _};
use halfmoon_wire::broken;

use super::super::embedded::{Caches, MergedBy};
use super::super::unfinished::list_files;
use super::*;
use crate::NodeError;

const PLENTY: u64 = u64::MAX;

fn open(path: &Path) -> Merges {
    let embedded = Embedded::open_with(path, Caches::SMALL, MergedBy::Node).unwrap();
    Merges::new(&embedded, &embedded.values)
}

impl Merges {
    /// Writes a buffer in which these keys have this value. An empty value deletes them.
    fn write(&self, keys: impl IntoIterator<Item = u32>, value: &[u8]) {
        for key in keys.into_iter().map(u32::to_be_bytes) {
            match value {
                [] => self.keyspace.remove(key).unwrap(),
                value => self.keyspace.insert(key, value).unwrap(),
            }
        }
        self.embedded.flush(&self.keyspace, || true).unwrap();
    }

    /// Goes on until only this many steps are under way.
    fn settle(&mut self, left: usize, room: u64) {
        self.go_on(room).unwrap();
        while self.under_way.len() > left {
            std::thread::sleep(CHECK_EVERY);
            self.go_on(room).unwrap();
        }
    }

    /// Merges a level into the next one on this thread. With a floor of [`PLENTY`], that finds no room.
    fn merge(&self, from: u8, floor: u64) -> fjall::Result<()> {
        let step = Step::Merge { from, into: from + 1 };
        self.unfinished.watch(floor, || make(step, &self.embedded, &self.keyspace))
    }

    /// Begins a step into the last level, which lasts until the result is dropped.
    fn begin_endless(&mut self) -> std::sync::mpsc::Sender<()> {
        let (end, ended) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || ended.recv().or(Ok(())));
        let step = Step::Merge { from: LAST - 1, into: LAST };
        self.under_way.push(Merge { step, claimed_bytes: 0, cleaning: None, thread });
        end
    }

    fn clean(&mut self, room: u64) {
        self.begin_cleaning().unwrap();
        self.settle(0, room);
        assert!(self.cleaning.is_none() && self.embedded.room.claimed.load(Ordering::Relaxed) == 0);
    }
}

#[test]
fn reads_get_the_last_values_while_levels_are_merged_and_cleaned() {
    let dir = tempfile::tempdir().unwrap();
    let (mut merges, mut expected) = (open(dir.path()), BTreeMap::new());
    for round in 0..80_u8 {
        // Some buffers overlap nothing, so the database moves them by itself.
        let first = u32::from(round) * if round % 9 < 3 { 400 } else { 7 };
        let keys = (first..first + 300).step_by(usize::from(round % 5 + 3));
        let value = vec![round; [20, 0, 2000, 500][usize::from(round % 4)]];
        merges.write(keys.clone(), &value);
        expected.extend(keys.map(|key| (key, value.clone())));

        if round % 30 == 29 && merges.cleaning.is_none() {
            merges.begin_cleaning().unwrap();
        }
        merges.settle(if round % 8 == 0 { 0 } else { usize::MAX }, PLENTY);
        for (key, value) in &expected {
            let found = merges.keyspace.get(key.to_be_bytes()).unwrap();
            assert!(found.as_deref().unwrap_or_default() == value, "key {key} in round {round}");
        }
    }
    merges.clean(PLENTY);
    assert_eq!(merges.keyspace.tree.table_count(), 1);
}

#[test]
fn buffers_are_merged_while_a_merge_into_the_last_level_does_not_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut merges = open(dir.path());
    let end = merges.begin_endless();

    for _ in 0..=STORE_UNMERGED_MAX {
        merges.write(0..9, b"value");
        merges.settle(1, PLENTY);
        assert!(merges.keyspace.l0_table_count() < 4);
    }
    drop(end);
}

#[test]
fn a_cleaning_frees_overwritten_long_values_whose_keys_lie_among_many_others() {
    let dir = tempfile::tempdir().unwrap();
    let (mut merges, long) = (open(dir.path()), vec![7; 32 << 10]);
    merges.write(1000..3000, &[7; 100]);
    (0..10).for_each(|file| merges.write(file * 10..file * 10 + 10, &long));
    merges.clean(PLENTY);
    let before = merges.keyspace.disk_space();

    // Each file keeps one value.
    merges.write((0..100).filter(|key| key % 10 > 0), &long);
    merges.settle(0, PLENTY);
    assert!(merges.keyspace.disk_space() > before * 17 / 10);
    merges.clean(PLENTY);
    assert!(merges.keyspace.disk_space() < before * 12 / 10);

    merges.write(0..3000, &[]);
    merges.clean(PLENTY);
    assert_eq!(std::fs::read_dir(merges.keyspace.path().join("blobs")).unwrap().count(), 0);
}

#[test]
fn without_room_for_a_whole_level_only_small_steps_are_made() {
    let dir = tempfile::tempdir().unwrap();
    let mut merges = Merges { small_bytes: 0, ..open(dir.path()) };
    merges.write(0..2000, &[1; 100]);
    merges.clean(PLENTY);
    merges.write(0..9, b"new");
    merges.clean(1000);
    assert!(merges.keyspace.tree.table_count() == 2 && merges.small_step_at.is_some());
    merges.clean(PLENTY);
    assert_eq!(merges.keyspace.tree.table_count(), 1);
}

#[test]
fn a_merge_claims_room_for_the_long_values_that_it_writes_again() {
    let dir = tempfile::tempdir().unwrap();
    let (merges, long) = (open(dir.path()), vec![7; 32 << 10]);
    let Merges { embedded, keyspace, .. } = &merges;
    (0..4).for_each(|file| merges.write((file..40).step_by(4), &long));
    merges.write(0..20, &[]);
    merges.write([99], b"later");
    for from in (0..LAST).rev() {
        make(Step::Merge { from, into: LAST }, embedded, keyspace).unwrap();
    }

    // Two of the four files are written again, each with five values.
    let claim = || rewritten_bytes(keyspace, LAST..=LAST).unwrap();
    assert_eq!(claim(), 10 * long.len() as u64);
    broken::set(Some("LongValuesUnclaimed"));
    assert_eq!(claim(), 0);
    broken::set(None);
}

#[test]
fn during_a_shortage_a_cleaning_is_tried_although_its_claim_does_not_fit() {
    let dir = tempfile::tempdir().unwrap();
    let mut merges = Merges { small_bytes: 0, ..open(dir.path()) };
    merges.write(0..2000, &[1; 100]);
    merges.clean(PLENTY);
    merges.write(1..2000, &[]);
    merges.embedded.room.set_margin(0, true);
    merges.clean(1000);
    assert!(merges.keyspace.disk_space() < 10_000);
}

#[test]
fn a_merge_that_is_tried_in_vain_deletes_its_files_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let merges = open(dir.path());
    let Merges { embedded, keyspace, .. } = &merges;
    (1..=2).for_each(|value| merges.write(0..9, &[value; 2000]));

    let mut expected = None;
    let tried = merges.unfinished.watch(PLENTY, || {
        merges.write(5..9, &[3; 2000]);
        expected = list_files(keyspace).ok();
        let result = make(Step::Merge { from: 0, into: 1 }, embedded, keyspace);
        assert_ne!(list_files(keyspace).ok(), expected);
        result
    });
    assert!(is_store_full(&tried.unwrap_err()));
    merges.unfinished.delete().unwrap();
    assert_eq!(list_files(keyspace).ok(), expected);

    drop(merges);
    let mut merges = open(dir.path());
    merges.clean(PLENTY);
    let read = |key: u32| merges.keyspace.get(key.to_be_bytes()).unwrap().unwrap()[0];
    assert_eq!([0, 8].map(read), [2, 3]);
}

#[test]
fn a_merge_that_is_ended_loses_nothing_and_writes_fail_instead_of_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let merges = open(dir.path());
    (1..=2).for_each(|value| merges.write(0..9, &[value]));
    merges.embedded.brake.end_merges();
    assert!(make(Step::Merge { from: 0, into: LAST }, &merges.embedded, &merges.keyspace).is_err());
    assert!(wait_for_merges(&merges.embedded).is_err());

    drop(merges);
    assert_eq!(*open(dir.path()).keyspace.get([0; 4]).unwrap().unwrap(), [2]);
}

/// Asserts that something holds for a store with six overlapping buffers, and that it does not with this bug.
fn holds_without(bug: &'static str, holds: impl Fn(Merges) -> bool) {
    for bug in [None, Some(bug)] {
        let dir = tempfile::tempdir().unwrap();
        let merges = open(dir.path());
        (1..=6).for_each(|value| merges.write(0..9, &[value; 2000]));
        broken::set(bug);
        assert_eq!(holds(merges), bug.is_none(), "with {bug:?}");
        broken::set(None);
    }
}

#[test]
fn a_merge_whose_room_is_taken_leaves_no_file_and_is_made_later() {
    holds_without("UnfinishedFilesKept", |mut merges| {
        let before = list_files(&merges.keyspace).unwrap();
        // The claim fits into the room that the merge is told. The disk has far less.
        merges.embedded.room.set_margin(PLENTY, false);
        merges.settle(0, PLENTY);
        assert!(merges.failed_at.take().is_some());
        let after = list_files(&merges.keyspace).unwrap();

        merges.embedded.room.set_margin(0, false);
        merges.settle(0, PLENTY);
        after == before && merges.keyspace.l0_table_count() == 0
    });
}

#[test]
fn after_a_failed_merge_the_others_end() {
    holds_without("MergeOutlastsFailure", |merges| {
        merges.merge(0, PLENTY).unwrap_err();
        merges.merge(0, 0).is_err()
    });
}

#[test]
fn no_file_is_deleted_while_a_merge_is_under_way() {
    let dir = tempfile::tempdir().unwrap();
    let mut merges = open(dir.path());
    (1..=2).for_each(|value| merges.write(0..9, &[value]));
    let end = merges.begin_endless();
    merges.merge(0, PLENTY).unwrap_err();
    let files = list_files(&merges.keyspace).unwrap();

    merges.settle(1, PLENTY);
    assert_eq!(list_files(&merges.keyspace).unwrap(), files);
    drop(end);
    merges.settle(0, PLENTY);
    assert!(!list_files(&merges.keyspace).unwrap().contains(files.last().unwrap()));
}

#[test]
fn a_reader_keeps_its_replaced_files_when_unfinished_ones_are_deleted() {
    holds_without("ReplacedFileUnfinished", |merges| {
        let reader = merges.embedded.database.snapshot();
        let needed = list_files(&merges.keyspace).unwrap();
        merges.merge(0, 0).unwrap();
        merges.merge(1, PLENTY).unwrap_err();
        merges.unfinished.delete().unwrap();
        list_files(&merges.keyspace).unwrap().is_superset(&needed)
            && *reader.get(&merges.keyspace, [0; 4]).unwrap().unwrap() == [6; 2000]
    });
}

#[test]
fn the_files_of_a_failed_merge_stay_if_the_disk_may_list_them() {
    holds_without("ListedFileUnfinished", |merges| {
        merges.merge(0, PLENTY).unwrap_err();
        let files = list_files(&merges.keyspace).unwrap();
        let path = merges.keyspace.path().join("current");
        let mut current = std::fs::read(&path).unwrap();
        current[0] += 1;
        std::fs::write(path, current).unwrap();
        merges.unfinished.delete().is_err() && list_files(&merges.keyspace).unwrap() == files
    });
}

#[test]
fn a_failure_of_the_thread_of_the_database_does_not_end_the_node() {
    holds_without("UnknownCauseEndsNode", |Merges { embedded, .. }| {
        embedded.failed()(fjall::Error::Poisoned).may_pass()
    });
}

#[test]
fn a_failure_that_shows_only_after_a_shortage_counts_as_a_full_disk() {
    holds_without("FullDiskForgotten", |Merges { embedded, .. }| {
        let error = || embedded.failed()(fjall::Error::Poisoned);
        assert_matches!(error(), NodeError::Store { .. });
        embedded.room.set_margin(0, true);
        embedded.room.set_margin(0, false);
        error().is_disk_full()
    });
}

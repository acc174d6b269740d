//! Damages the files of a store, and looks at what scans find, and at what can be mended.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Instant;

use halfmoon_fold::{Partition, key};
use halfmoon_wire::broken;
use halfmoon_wire::{ObjectKey, SeqNum, WriteRank};

use super::super::model::rig::{PATIENCE, Rig, list};
use super::super::{Finding, Store};
use super::*;
use crate::error::is_passing;
use crate::state::entry::cell_head;
use crate::{KeyValue as _, KeyValueEvent};

/// A cell of about this length. Its text names its number and its cursor.
fn cell(number: u16, cursor: u64, len: usize) -> Pair {
    let mut value = cell_head(WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() }, true);
    value.extend(format!("<{number}/{cursor}>").bytes());
    value.resize(len, b'.');
    (key::cell(ObjectKey { table: "t", key: &number.to_be_bytes() }), value.into())
}

/// A store that has these pairs in its files, and one changed byte in each of these texts.
fn damaged_store(parts: usize, pairs: &[Pair], texts: &[&str]) -> Rig {
    let mut rig = Rig::new(Partition::new(parts), u64::MAX);
    let puts = pairs.iter().cloned().map(|(key, value)| rig.logged(Put::new(key, value))).collect();
    rig.apply(puts);
    rig.store.close(Instant::now() + PATIENCE);

    let is_journal = |path: &std::path::Path| path.extension().is_some_and(|it| it == "jnl");
    for path in
        list(rig.dir.path()).unwrap().into_keys().filter(|it| it.is_file() && !is_journal(it))
    {
        let (bytes, file) =
            (fs::read(&path).unwrap(), File::options().write(true).open(path).unwrap());
        for text in texts {
            let found = bytes.windows(text.len()).position(|window| window == text.as_bytes());
            found.into_iter().for_each(|at| file.write_all_at(b"!", at as u64).unwrap());
        }
    }
    rig.crash();
    rig.store.keep_snapshot();
    assert_matches!(rig.next_event(), KeyValueEvent::SnapshotKept { .. });
    rig
}

fn damaged_keys(rig: &Rig) -> Vec<Key> {
    std::iter::successors(rig.store.next_damaged(&[]), |key| rig.store.next_damaged(key)).collect()
}

fn findings(rig: &Rig) -> Vec<Finding> {
    let files = rig.store.files();
    let all = files.list().into_iter().map(|file| files.check(file, |_| true).unwrap());
    all.filter(|finding| *finding != Finding::NoDamage).collect()
}

fn find_and_mend(parts: usize, len: usize) {
    let pairs: Vec<_> = (0..5).map(|number| cell(number, 5, len)).collect();
    let mut rig = damaged_store(parts, &pairs, &["<1/5>", "<2/5>"]);
    let keys = [1, 2].map(|index| pairs[index].0.clone());

    // A read finds one of them, and the check of the disk the other one.
    rig.store.read(1, keys[0].clone());
    assert_matches!(rig.next_event(), KeyValueEvent::Unreadable { damage: None, .. });
    assert_eq!(damaged_keys(&rig), keys[..1]);
    assert!(findings(&rig).iter().all(|finding| matches!(finding, Finding::Flawed(_))));
    assert_eq!(damaged_keys(&rig), keys);

    for scan in [Store::scan, Store::scan_snapshot] {
        let (found, holes) = rig.scan(scan, Key::default());
        assert!(found == [0, 3, 4].map(|index| pairs[index].clone()) && holes.len() == 2);
        assert!(holes[0].is_filled_by(&pairs[1]) && holes[1].is_filled_by(&pairs[2]));
        assert!(!holes[0].is_filled_by(&cell(1, 4, len)));
    }

    let offers = [cell(1, 4, len), cell(1, 5, len - 1), pairs[1].clone(), pairs[2].clone()];
    for (offered, left) in offers.into_iter().zip([2, 2, 1, 0]) {
        rig.store.mend(offered);
        assert_matches!(rig.next_event(), KeyValueEvent::MendEnded);
        assert_eq!(damaged_keys(&rig).len(), left);
    }
    assert!(rig.scan(Store::scan, Key::default()) == (pairs, Vec::new()));
    assert_eq!(findings(&rig), []);
}

#[test]
fn a_damaged_value_is_a_hole_until_exactly_that_value_is_offered() {
    for (parts, len) in [(2, 40_000), (2, 2000), (0, 40_000)] {
        find_and_mend(parts, len);
    }
}

#[test]
fn a_damaged_value_of_the_length_of_a_pointer_does_not_keep_its_key_from_being_deleted() {
    let rig = damaged_store(1, &[cell(0, 5, 40_000), cell(1, 5, 1600)], &["<1/5>"]);
    let ((key, _), parts) = (cell(1, 5, 0), rig.parts());
    assert!(parts.keyspace(&key).get(&*key).is_err());
    assert_matches!(parts.large().pointer(parts.keyspace(&key), &key), Ok(None));
}

#[test]
fn each_planted_bug_is_found() {
    broken::assert_found(&[(
        "DamageKeepsKey",
        a_damaged_value_of_the_length_of_a_pointer_does_not_keep_its_key_from_being_deleted,
    )]);
}

#[test]
fn each_error_of_a_bad_sector_is_damage_and_none_that_passes() {
    use rustix::io::Errno;
    let judged = |number: Errno| (is_unreadable(&number.into()), is_passing(&number.into()));
    for number in [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::REMOTEIO, Errno::UCLEAN] {
        assert_eq!(judged(number), (true, false), "{number}");
    }
    for number in [Errno::AGAIN, Errno::CANCELED, Errno::TIMEDOUT, Errno::NOLINK] {
        assert_eq!(judged(number), (false, true), "{number}");
    }
}

#[test]
fn the_planted_bug_is_found_in_segments_and_in_files() {
    broken::set(Some("MendTakesAnyValue"));
    for len in [40_000, 2000] {
        assert!(std::panic::catch_unwind(|| find_and_mend(1, len)).is_err());
    }
}

#[test]
fn a_damaged_table_file_is_a_hole_up_to_the_next_kind_of_keys() {
    let base = |number| {
        let (key, value) = cell(number, 1, 200);
        (Key::from([b"b", &key[1..]].concat()), value)
    };
    let pairs: Vec<_> =
        (0..300).map(base).chain((0..9).map(|number| cell(number, 2, 50))).collect();
    let mut rig = damaged_store(2, &pairs, &["<150/1>"]);
    assert_matches!(findings(&rig)[..], [Finding::Damaged(_)]);

    for scan in [Store::scan, Store::scan_snapshot] {
        let (found, holes) = rig.scan(scan, Key::default());
        let before = found.len() - 9;
        assert!(before > 50 && found == [&pairs[..before], &pairs[300..]].concat());
        let [hole] = &holes[..] else { panic!("{holes:?}") };
        assert!(hole.first <= pairs[before].0 && pairs[299].0 <= hole.last);
    }
    rig.store.scan(1, pairs[149].0.clone());
    assert_matches!(rig.next_event(), KeyValueEvent::Unreadable { damage: Some(_), .. });
}

#[test]
fn too_many_flaws_are_damage_of_the_store() {
    let mut rig = damaged_store(1, &[cell(1, 5, 40_000)], &["<1/5>"]);
    let flaws = &rig.parts().large().flaws;
    assert!(
        (0..DAMAGED_VALUES_MAX).all(|number| flaws.note(&number.to_be_bytes(), Flaw::InSegment))
    );
    assert_matches!(findings(&rig)[..], [Finding::Damaged(_)]);
    rig.store.read(1, cell(1, 5, 0).0);
    assert_matches!(rig.next_event(), KeyValueEvent::Unreadable { damage: Some(_), .. });
}

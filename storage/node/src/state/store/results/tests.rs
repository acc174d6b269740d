//! Tests what becomes of lapsed results in merges and crashes. The model of the store has results, too.

use halfmoon_fold::{Delete, Partition, StoreContents as _, Task};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{End, Init, KeptRoot, Mode, Seed, Status, Stored};
use halfmoon_wire::{FunctionName, NodeId, SeqNum};

use super::super::embedded::{Caches, Embedded, MergedBy};
use super::super::hidden::make;
use super::super::levels::{LAST, Step};
use super::super::model::rig::{PATIENCE, Rig};
use super::super::{Store, fill};
use super::*;
use crate::data_dir::Identity;
use crate::{KeyValue as _, Pair, Put, RoleConfig};

/// What is kept of a root. It has an end if it has a time of expiry.
pub(crate) fn result(number: u64, cursor: u64, until_ns: Option<u64>, input: Vec<u8>) -> Pair {
    let root = InstanceId(xxh3_128(&number.to_le_bytes()));
    let init = Init {
        root,
        cursor: Some(SeqNum(cursor)),
        function: FunctionName::recorded("f"),
        version: [cursor.to_le_bytes()[0]; 32],
        input: Stored::Inline(input),
        fingerprint: 5,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: Some(Seed::default()),
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    };
    let (status, result, point) = (Status::Returned, Stored::Inline(vec![1]), Default::default());
    let end =
        until_ns.map(|kept_until_ns| End { status, result, point, kept_until_ns, trail: None });
    (key::result(root), KeptRoot { init, end }.encode().into())
}

fn lapse_before(rig: &mut Rig, time_ns: u64) {
    rig.store.run_task(Task::Delete(Delete { expiries: 0..time_ns, ..Delete::default() }));
    rig.next_event();
}

#[test]
fn a_lapsed_result_stays_away_and_a_new_one_stays_although_the_clock_was_ahead() {
    let mut rig = Rig::new(Partition::new(1), u64::MAX);
    let (old, new) = (result(1, 1, Some(10), Vec::new()), result(2, 2, Some(20), Vec::new()));
    let check = |rig: &mut Rig, expected: &[Pair]| {
        for _ in 0..2 {
            assert_eq!(rig.scan(Store::scan, Default::default()).0, expected);
            rig.store.persist(1);
            rig.next_event();
            rig.crash();
        }
    };

    rig.apply(vec![Put::new(old.0, old.1)]);
    lapse_before(&mut rig, 1000);
    check(&mut rig, &[]);
    rig.apply(vec![Put::new(new.0.clone(), new.1.clone())]);
    check(&mut rig, &[new]);
}

#[test]
fn merges_drop_a_lapsed_result_with_its_init() {
    let dir = tempfile::tempdir().unwrap();
    let part = Embedded::open_with(dir.path(), Caches::SMALL, MergedBy::Node).unwrap();
    let merge = |from, into| make(Step::Merge { from, into }, &part, &part.values).unwrap();
    let write = |until_ns| {
        let (key, value) = result(1, 1, until_ns, Vec::new());
        part.values.insert(&*key, &*value).unwrap();
        part.flush(&part.values, || true).unwrap();
        key
    };

    write(None);
    merge(0, LAST);
    let key = write(Some(10));
    part.results.lapse_before(&part.values, 10).unwrap();
    merge(0, 1);
    assert!(part.get(&key).unwrap().is_some());

    part.results.lapse_before(&part.values, 11).unwrap();
    merge(1, 2);
    assert_eq!(part.values.get(&*key).unwrap(), None);
}

#[test]
fn a_sample_tells_how_much_has_lapsed_and_a_full_disk_gets_that_back() {
    let mut rig = Rig::new(Partition::new(1), u64::MAX);
    let results = (0..2000).map(|number| result(number, 1, Some(number), vec![0; 500]));
    rig.apply(results.map(|(key, value)| Put::new(key, value)).collect());
    let part = rig.parts().first().clone();
    let lapsed = |since| part.results.lapsed_bytes(&part.values, since).unwrap();
    assert_eq!(lapsed(Cutoff(0)), 0);

    lapse_before(&mut rig, 1000);
    assert!((400_000..800_000).contains(&lapsed(Cutoff(0))) && lapsed(Cutoff(1000)) == 0);

    // The first cleaning comes with the shortage itself.
    rig.store.set_margin(0, true);
    for (time_ns, left) in [(1000, 1000), (2000, 0)] {
        lapse_before(&mut rig, time_ns);
        let began = std::time::Instant::now();
        while part.values.prefix([Kind::Result as u8]).count() != left {
            assert!(began.elapsed() < PATIENCE);
            part.wait_a_moment().unwrap();
        }
    }
}

#[test]
fn a_filled_store_has_small_copies_of_its_result_that_expire_evenly() {
    let mut rig = Rig::new(Partition::new(3), u64::MAX);
    let (key, value) = result(1, 1, Some(5), b"input".to_vec());
    rig.apply(vec![Put::new(key, value)]);
    rig.store.close(std::time::Instant::now() + PATIENCE);

    let config = RoleConfig::new(rig.dir.path().to_owned(), NodeId(1), 1);
    let identity =
        Identity::generate(&RoleConfig { state_parts: Partition::new(3), ..config }).unwrap();
    let bytes = fill(&rig.dir.path().join("store"), &identity, 3000, &(100..200)).unwrap();
    assert!(bytes.is_some_and(|bytes| bytes < 3000 * 100), "{bytes:?}");

    rig.crash();
    lapse_before(&mut rig, 150);
    let (left, holes) = rig.scan(Store::scan, Default::default());
    assert!(holes.is_empty() && (1400..1600).contains(&left.len()), "{}", left.len());
}

#[test]
fn each_planted_bug_is_found() {
    let crashes: fn() = a_lapsed_result_stays_away_and_a_new_one_stays_although_the_clock_was_ahead;
    assert_found(&[
        ("NewResultLapses", crashes),
        ("LapseNotWritten", crashes),
        ("LapseUncoversInit", merges_drop_a_lapsed_result_with_its_init),
    ]);
}

//! Compares state stores with given contents.

use halfmoon_storage::{Base, BaseValue, DirectoryFiller, LogBeginning, Restoration, RoleConfig};
use halfmoon_wire::payload::Object;
use halfmoon_wire::{Epoch, EpochStart, NodeId, SeqNum, ValueId};

use super::*;

/// A key and its value, as they are stored.
type Pair = (Vec<u8>, Vec<u8>);

fn key(kind: u8, object: u8) -> Vec<u8> {
    vec![kind, 0, 1, b't', object]
}

fn cell(object: u8, cursor: u64, value: u8) -> Pair {
    (key(b'c', object), [&cursor.to_le_bytes()[..], &[0; 20], &[1, value]].concat())
}

fn base(object: u8, position: u64, id: u128) -> Pair {
    let base = Base { seq: SeqNum(position), value: BaseValue::Large(ValueId(id)) };
    (key(b'b', object), base.encode())
}

fn value(object: u8, id: u128, value: u8) -> Pair {
    ([key(b'v', object), id.to_be_bytes().to_vec()].concat(), vec![value])
}

/// Compares three stores. Records name the values with these objects and ids.
fn check(stores: [&[Pair]; 3], named: &[(u8, u128)]) -> Report {
    let root = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for (node, pairs) in (1..).zip(stores) {
        let mut config = RoleConfig::new(root.path().join(format!("{node}")), NodeId(node), 1);
        (config.segment_bytes, config.state_segment_bytes) = (512 << 10, 512 << 10);
        let (start, epoch_start) = (SeqNum::ZERO, EpochStart::default());
        let beginning = LogBeginning { start, epoch_start, promised: Epoch(1) };
        let begun = DirectoryFiller::begin(&config, 1, &beginning).unwrap();
        let Restoration::Unfilled(mut filler) = begun else { panic!("the directory is new") };
        pairs.iter().for_each(|(key, value)| filler.add_value(key, value).unwrap());
        filler.finish(start).unwrap().publish().unwrap();
        nodes.push(Inspection::open(&config.data_dir).unwrap());
    }

    let named = named.iter().map(|&(object, id)| StoredValue {
        object: Object { table: "t".into(), key: [object].into() },
        id: ValueId(id),
    });
    let mut report = Report { end: 100, ..Report::default() };
    compare(&nodes, 2, &Vec::from_iter(named), &mut report, |_| {});
    report
}

#[test]
fn stores_that_lag_in_different_ways_are_sound_and_each_item_counts_once() {
    let first = [base(1, 5, 50), cell(1, 1, 0), cell(2, 1, 0), value(1, 60, 0), value(2, 7, 0)];
    let second = [base(1, 6, 60), base(2, 7, 7), cell(1, 2, 1), value(1, 60, 0)];
    let third = [cell(1, 1, 0), cell(2, 1, 0), value(2, 7, 0), value(3, 1, 0)];
    let report = check([&first, &second, &third], &[(1, 60), (1, 60)]);

    assert_eq!(report.first_flaws, [""; 0]);
    let expected = StateReport {
        nodes: 3,
        cells: 2,
        cells_behind: 1,
        values: 3,
        values_named: 2,
        bases: 2,
        binaries: 0,
    };
    assert_eq!(report.state, Some(expected));
}

#[test]
fn copies_that_differ_and_named_values_without_a_quorum_are_flaws() {
    let first = [base(b'a', 5, 1), cell(b'b', 1, 0), value(b'a', 1, 0), value(b'c', 1, 0)];
    let third = [base(b'a', 5, 2), cell(b'b', 1, 1), value(b'c', 1, 1)];
    let report = check([&first, &[], &third], &[(b'd', 1)]);

    let expected = [
        "t/d is needed, and only 0 nodes",
        "node 3: the base of t/a at 5 differs",
        "t/a is needed, and only 1 nodes",
        "node 3: the cell of t/b has the same rank",
        "of t/c differs",
    ];
    assert_eq!(report.first_flaws.len(), expected.len(), "{:?}", report.first_flaws);
    for (flaw, words) in report.first_flaws.iter().zip(expected) {
        assert!(flaw.contains(words), "{flaw}");
    }
}

#[test]
fn each_node_that_was_not_checked_may_be_one_of_the_quorum() {
    let quorum = 2;
    assert_eq!(holders_needed(quorum, 3, 3), 2);
    assert_eq!(holders_needed(quorum, 3, 2), 1);
    assert_eq!(holders_needed(quorum, 3, 1), 0);
    assert_eq!(holders_needed(quorum, 3, 0), 0);

    // There are three members, and the directory of one is lost.
    assert_eq!(holders_needed(quorum, 2, 2), 1);
    // There are four members until a change of members is committed.
    assert_eq!(holders_needed(quorum, 4, 3), 1);
}

//! Tests crashes at any point of a fold or a trim.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use halfmoon_wire::payload::{Object, Stored};
use halfmoon_wire::*;

use crate::support::*;

/// The acknowledged value of each object. `None` stands for a deleted one.
type Values = BTreeMap<u8, Option<Vec<u8>>>;

/// The number of turns of the node between two crashes.
const TURNS: usize = 7;

fn object(key: u8) -> Object {
    Object { table: "ns.t".into(), key: [key].into() }
}

/// Copies a node's files as they are now. A node that crashes at this moment finds the same files when it
/// starts again.
fn copy_files(from: &Path, to: &Path) {
    let mut copy = Command::new("cp");
    copy.args(["-r", "--sparse=always"]).arg(from.join(".")).arg(to);
    assert!(copy.status().unwrap().success());
}

/// Starts a node after a crash, lets it fold its whole log, and checks the value of each object.
fn check_after_crash(dir: &Path, values: &Values, acknowledged: u64) {
    let mut node = Node::open(dir, 1);
    let mut sequencer = Sequencer::open(2, &mut node);
    let upto = sequencer.end;
    assert!(upto >= acknowledged);

    sequencer.report_progress(Progress::default());
    sequencer.wait_until_folded(&mut node, upto);
    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);
    for (key, expected) in values {
        let object = object(*key);
        let (object, at) = (ObjectKey { table: &object.table, key: &object.key }, SeqNum(upto));
        let request = StateRequest::GetBase { object, min_folded: at, cursor: at, landing: None };
        let found = peer.request(&mut node, request, |reply| match reply {
            StateReply::Value(Some((_, Some(ValueSource::Inline(value))))) => Some(value.to_vec()),
            StateReply::Value(None | Some((_, None))) => None,
            other => panic!("{other:?}"),
        });
        assert!(found == *expected, "object {key} has another value");
    }
}

#[test]
fn a_crash_at_any_point_of_a_fold_or_a_trim_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    let metrics = node.role.metrics();
    let (mut values, mut folded) = (Values::new(), 0);

    for round in 0..8u8 {
        for key in 0..60u8 {
            let value = (!(round ^ key).is_multiple_of(5)).then(|| vec![round; 6000]);
            sequencer.write(&object(key), value.clone().map(Stored::Inline));
            values.insert(key, value);
        }

        sequencer.wait_until_durable(&mut node);
        let upto = sequencer.end;
        sequencer.report_progress(Progress {
            start: folded,
            folded_by_all: folded,
            ..Progress::default()
        });
        while metrics.snapshot().folded < upto || metrics.snapshot().log_start < folded {
            for _ in 0..TURNS {
                node.turn();
                sequencer.peer.turn();
            }
            let after_crash = tempfile::tempdir().unwrap();
            copy_files(dir.path(), after_crash.path());
            check_after_crash(after_crash.path(), &values, upto);
        }

        folded = upto;
    }
    assert!(metrics.snapshot().log_start > 0);
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    assert_found(&[(
        "FoldedBeforeDurable",
        a_crash_at_any_point_of_a_fold_or_a_trim_loses_nothing,
    )]);
}

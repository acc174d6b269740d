//! Each test makes a short log of one root and its callees, and looks at the flaws that the audit finds.

use std::assert_matches;

use halfmoon_wire::{
    Epoch, Incarnation, LocalId, NewRecord, NodeId, Origin, RecordKind, Records, TagPlace,
};

use super::*;
use crate::Mode;
use crate::call::{Point, Status};
use crate::payload::{Object, Stored};

const ROOT: InstanceId = InstanceId(7);

/// A record with its tags, and its place among the records of each.
type TaggedEntry = (Entry, Vec<(Tag, u64)>);

/// The Init of [`ROOT`].
fn init() -> Init {
    Init {
        root: ROOT,
        cursor: Some(SeqNum(3)),
        function: halfmoon_wire::FunctionName::recorded("shop.order"),
        version: [1; 32],
        input: Stored::Inline(Vec::new()),
        fingerprint: 9,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: false,
        trace: None,
        seed: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    }
}

/// A record of an instance of the root's tree.
fn entry(instance: InstanceId, body: Body) -> Entry {
    Entry { instance, run: ids::run_of(&init()), init: None, argument_hash: None, body }
}

/// The first record of the root.
fn begin() -> TaggedEntry {
    let first = Entry { init: Some(init()), ..entry(ROOT, Body::Init) };
    (first, vec![(tag::step(ROOT), 0), (tag::init(ids::run_of(&init())), 0), (tag::intent(), 0)])
}

/// A step at this place of an instance.
fn step(instance: InstanceId, place: u64, body: Body) -> TaggedEntry {
    (entry(instance, body), vec![(tag::step(instance), place)])
}

/// The end of the root.
fn end(place: u64) -> TaggedEntry {
    let (result, point) = (Stored::Inline(vec![1]), Point::default());
    step(
        ROOT,
        place,
        Body::Finish { status: Status::Returned, result, point, writes: Vec::new(), trail: None },
    )
}

/// The flaws of a log, and its counts.
fn flaws(log: &[TaggedEntry]) -> (Vec<StepFlaw>, StepCounts) {
    flaws_after(SeqNum::ZERO, SeqNum::MAX, log)
}

/// The flaws of a log that begins after `start`, if all roots in it have this horizon.
fn flaws_after(start: SeqNum, horizon: SeqNum, log: &[TaggedEntry]) -> (Vec<StepFlaw>, StepCounts) {
    let mut bytes = Vec::new();
    for (index, (entry, tags)) in log.iter().enumerate() {
        let tags: Vec<_> = tags.iter().map(|(tag, at)| TagPlace::new(*tag, *at)).collect();
        let record = NewRecord {
            seq: SeqNum(start.0 + index as u64 + 1),
            epoch: Epoch(1),
            time_ns: 0,
            origin: Origin { engine: NodeId(1), incarnation: Incarnation(1), local: LocalId(1) },
            horizon,
            kind: RecordKind::Data,
            tags: &tags,
            payload: &entry.encode(),
        };
        record.encode(&mut bytes);
    }

    let (mut audit, mut flaws) = (StepAudit::after(start), Vec::new());
    for record in Records::new(&bytes) {
        audit.record(record.unwrap(), |flaw| flaws.push(flaw), |_| {});
    }

    (flaws, audit.counts())
}

#[test]
fn a_sound_log_has_no_flaw_and_is_counted() {
    let callee = InstanceId(8);
    let log = [begin(), step(ROOT, 1, Body::Fence), step(callee, 0, Body::Fence), end(2)];
    let (found, counts) = flaws(&log);
    assert_eq!(found, []);
    let expected = StepCounts { roots: 1, unfinished: 0, instances: 2, steps: 2, stored_values: 0 };
    assert_eq!(counts, expected);
    assert_eq!(flaws(&log[..2]).1.unfinished, 1);

    let chosen =
        (entry(ROOT, Body::Resume { current: true, starts: None }), vec![(tag::resume(ROOT), 0)]);
    assert_eq!(flaws(&[begin(), chosen, end(1)]).0, [], "a choice of the version is no step");
}

#[test]
fn a_root_that_began_before_the_log_needs_no_init() {
    let log = [step(ROOT, 1, Body::Fence), end(2)];
    assert_eq!(flaws_after(SeqNum(9), SeqNum(8), &log).0, []);

    // This root began after the start of the log, so its Init cannot have been trimmed.
    let after_start = flaws_after(SeqNum(9), SeqNum(10), &log).0;
    assert_matches!(after_start[..], [StepFlaw::BeforeInit { .. }, _], "{after_start:?}");
}

#[test]
fn each_flaw_is_reported() {
    let found = |log: &[TaggedEntry]| flaws(log).0;
    let early = found(&[step(InstanceId(8), 0, Body::Fence), begin()]);
    assert_matches!(early[..], [StepFlaw::BeforeInit { .. }], "{early:?}");

    let twice = found(&[begin(), begin()]);
    assert_matches!(twice[..], [StepFlaw::MisplacedInit { .. }], "{twice:?}");

    let late = found(&[begin(), end(1), step(ROOT, 2, Body::Fence)]);
    assert_matches!(late[..], [StepFlaw::AfterFinish { .. }], "{late:?}");

    let cancel = (entry(ROOT, Body::Cancel), vec![(tag::cancel(ROOT), 0)]);
    let after = found(&[begin(), cancel.clone(), step(ROOT, 1, Body::Fence), end(2)]);
    assert_matches!(after[..], [StepFlaw::AfterCancel { .. }], "{after:?}");
    let before = found(&[cancel, begin()]);
    assert_matches!(before[..], [StepFlaw::AfterCancel { .. }], "{before:?}");

    let object = Object { table: "t".into(), key: [1].into() };
    let untagged = found(&[begin(), step(ROOT, 1, Body::Write { object, value: None })]);
    assert_matches!(untagged[..], [StepFlaw::MissingTag { .. }], "{untagged:?}");

    // A step of a second root that names the run of the first one.
    let other = Init { fingerprint: 10, root: InstanceId(9), ..init() };
    let mut foreign = Entry { init: Some(other.clone()), ..entry(InstanceId(9), Body::Init) };
    foreign.run = ids::run_of(&other);
    let tags = vec![
        (tag::step(InstanceId(9)), 0),
        (tag::init(ids::run_of(&other)), 0),
        (tag::intent(), 1),
    ];
    let mixed = found(&[begin(), (foreign, tags), step(InstanceId(9), 1, Body::Fence)]);
    assert_matches!(mixed[..], [StepFlaw::ForeignRun { .. }], "{mixed:?}");
}

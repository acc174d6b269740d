//! Tests garbage collection on a running node: what it folds, answers, trims and deletes.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use halfmoon_fold::key::Kind;
use halfmoon_meta::{FileStore, cluster};
use halfmoon_storage::limits::{
    FOLD_AFTER_BYTES, FOLD_PIECE_BYTES, FOLD_SYNC_PIECES, LARGE_LEAST_BYTES, STORE_BUFFER_BYTES,
    STORE_GARBAGE_BYTES,
};
use halfmoon_storage::{NodeError, RoleConfig, Snapshot, Unready};
use halfmoon_wire::payload::{Body, Entry, Init, KeptRoot, Mode, Object, Point, Status, Stored};
use halfmoon_wire::*;

use crate::support::*;

/// The answer to a request for the base of an object.
#[derive(Clone, PartialEq, Debug)]
enum BaseAnswer {
    /// The position of the base, and the stored value that it names.
    Stored(u64, ValueId),
    /// The position of the base, and its value.
    Value(u64, Vec<u8>),
    /// The position of the base. The object was deleted there.
    Deleted(u64),
    /// There is no base.
    None,
    /// The reader has to start over at a newer cursor.
    TooOld,
    /// The node has not folded the log up to where the reader's index begins.
    NotFolded,
}

fn object(key: u8) -> Object {
    Object { table: "ns.t".into(), key: [key].into() }
}

fn object_key(object: &Object) -> ObjectKey<'_> {
    ObjectKey { table: &object.table, key: &object.key }
}

fn inline(value: &[u8]) -> Option<Stored> {
    Some(Stored::Inline(value.to_vec()))
}

/// The positions that a request for a base names.
#[derive(Clone, Copy)]
struct Reader {
    /// The reader's index has all records after this position.
    min_folded: u64,
    /// The position as of which the reader reads.
    cursor: u64,
}

/// A reader whose index begins at its cursor.
fn reader_at(seq: u64) -> Reader {
    Reader { min_folded: seq, cursor: seq }
}

/// Requests the base of an object.
fn base(peer: &mut Peer, node: &mut Node, key: u8, reader: Reader) -> BaseAnswer {
    let object = object(key);
    let (min_folded, cursor) = (SeqNum(reader.min_folded), SeqNum(reader.cursor));
    let request =
        StateRequest::GetBase { object: object_key(&object), min_folded, cursor, landing: None };
    let answer = peer.request(node, request, base_answer);
    let (table, keys) = (&*object.table, &many::encode_keys(&[&object.key]));
    let short = peer.request(
        node,
        StateRequest::GetBases { table, keys, min_folded, cursor },
        short_answer,
    );
    let is_short = !matches!(answer, BaseAnswer::Stored(..) | BaseAnswer::TooOld);
    assert_eq!(short.as_ref(), is_short.then_some(&answer), "a request for many finds the same");

    let BaseAnswer::Stored(seq, id) = answer else { return answer };
    let request = StateRequest::GetValue { object: object_key(&object), id, landing: None };
    match peer.request(node, request, base_answer) {
        BaseAnswer::Value(_, value) => BaseAnswer::Value(seq, value),
        other => panic!("the stored value of a base is {other:?}"),
    }
}

/// The answer for the only key of a request for many. `None`: it takes a request of its own.
fn short_answer(reply: &StateReply<'_>) -> Option<BaseAnswer> {
    let StateReply::Bases(bases) = reply else { return Some(base_answer(reply)) };
    match bases[0] {
        ShortBase::Absent => Some(BaseAnswer::None),
        ShortBase::Present(seq, None) => Some(BaseAnswer::Deleted(seq.0)),
        ShortBase::Present(seq, Some(value)) => Some(BaseAnswer::Value(seq.0, value.to_vec())),
        ShortBase::Other => None,
    }
}

fn base_answer(reply: &StateReply<'_>) -> BaseAnswer {
    match reply {
        StateReply::Value(Some((seq, Some(ValueSource::Inline(value))))) => {
            BaseAnswer::Value(seq.0, value.to_vec())
        }
        StateReply::StoredBase(seq, Stored::Large(id)) => BaseAnswer::Stored(seq.0, *id),
        StateReply::Value(Some((seq, None))) => BaseAnswer::Deleted(seq.0),
        StateReply::Value(None) => BaseAnswer::None,
        StateReply::TooOld => BaseAnswer::TooOld,
        StateReply::Failed(_) => BaseAnswer::NotFolded,
        other => panic!("{other:?}"),
    }
}

/// Stores a large value of an object.
fn put_value(peer: &mut Peer, node: &mut Node, key: u8, id: u128) {
    let object = object(key);
    let (id, value) = (ValueId(id), ValueSource::Inline(b"large"));
    let at = SeqNum::ZERO;
    let request = StateRequest::PutValue { object: object_key(&object), id, at, value };
    peer.request(node, request, |reply| assert_eq!(*reply, StateReply::Done));
}

fn has_value(peer: &mut Peer, node: &mut Node, key: u8, id: u128) -> bool {
    let object = object(key);
    let id = ValueId(id);
    let request = StateRequest::GetValue { object: object_key(&object), id, landing: None };
    peer.request(node, request, |reply| matches!(reply, StateReply::Value(Some(_))))
}

/// Opens a node, with a sequencer and an engine.
fn open_node(dir: &Path) -> (Node, Sequencer, Peer) {
    let mut config = config(dir, 1);
    config.state_parts = halfmoon_storage::Partition::new(2);
    let mut node = Node::try_open(config, dir).unwrap();
    let sequencer = Sequencer::open(1, &mut node);
    let peer = Peer::dial(WireRole::Engine, 200, &mut node);
    (node, sequencer, peer)
}

#[test]
fn a_node_answers_requests_for_a_base_only_within_what_it_has_folded() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    let first = sequencer.write(&object(1), inline(b"old"));
    let second = sequencer.write(&object(1), inline(b"new"));
    let deleted = sequencer.write(&object(2), None);
    sequencer.wait_until_durable(&mut node);
    let reader = Reader { min_folded: first, cursor: deleted };
    assert_eq!(base(&mut peer, &mut node, 1, reader), BaseAnswer::NotFolded);

    // The safe point is now after all of these records, and before the next one.
    sequencer.report_progress(Progress::default());
    let not_folded = sequencer.write(&object(3), inline(b"after the safe point"));
    sequencer.wait_until_folded(&mut node, deleted);

    let reader = reader_at(deleted);
    let new = BaseAnswer::Value(second, b"new".to_vec());
    assert_eq!(base(&mut peer, &mut node, 1, reader), new);
    assert_eq!(base(&mut peer, &mut node, 1, reader), new, "the second answer comes from memory");
    assert_eq!(base(&mut peer, &mut node, 2, reader), BaseAnswer::Deleted(deleted));
    assert_eq!(base(&mut peer, &mut node, 3, reader), BaseAnswer::None);

    let late_index = Reader { min_folded: deleted + 1, cursor: not_folded };
    assert_eq!(base(&mut peer, &mut node, 1, late_index), BaseAnswer::NotFolded);
    let old_cursor = Reader { min_folded: 0, cursor: first };
    assert_eq!(base(&mut peer, &mut node, 1, old_cursor), BaseAnswer::TooOld);
    assert_eq!(base(&mut peer, &mut node, 3, old_cursor), BaseAnswer::TooOld);

    // After another fold, no old value comes from memory.
    let third = sequencer.write(&object(1), inline(b"newest"));
    sequencer.fold_all(&mut node);
    let newest = BaseAnswer::Value(third, b"newest".to_vec());
    assert_eq!(base(&mut peer, &mut node, 1, reader_at(third)), newest);
}

#[test]
fn a_base_is_still_there_after_its_record_is_trimmed_and_the_node_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    let first = sequencer.write(&object(1), inline(b"kept"));
    sequencer.fold_all(&mut node);

    // Write several segments of other records. Then trim everything.
    for _ in 0..20 {
        sequencer.stream(400);
        sequencer.wait_until_durable(&mut node);
    }
    let upto = sequencer.end;
    sequencer.report_progress(Progress { start: upto, folded_by_all: upto, ..Progress::default() });
    sequencer.wait_until_folded(&mut node, upto);

    let metrics = node.role.metrics();
    run_until(&mut [&mut node], &mut [], |_, _| {
        let Snapshot { log_start, log_segments, .. } = metrics.snapshot();
        log_start == upto && log_segments <= 2
    });
    drop(node);

    let mut node = Node::open(dir.path(), 1);
    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);
    let kept = BaseAnswer::Value(first, b"kept".to_vec());
    assert_eq!(base(&mut peer, &mut node, 1, reader_at(upto)), kept);
}

#[test]
fn a_node_folds_records_that_are_only_on_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    for round in 0..100u8 {
        sequencer.write(&object(round % 10), inline(&[round]));
        sequencer.stream(20);
    }
    sequencer.wait_until_durable(&mut node);
    drop(node);

    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(2, &mut node);
    let upto = sequencer.fold_all(&mut node);
    assert!(node.role.metrics().snapshot().log_reads_disk > 0);
    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);
    for key in 0..10 {
        let answer = base(&mut peer, &mut node, key, reader_at(upto));
        let BaseAnswer::Value(_, value) = answer else { panic!("object {key}: {answer:?}") };
        assert_eq!(value, [90 + key], "the value of the last round");
    }
}

#[test]
fn a_node_that_folds_reads_no_part_of_its_log_twice() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    for _ in 0..20 {
        sequencer.stream(400);
        sequencer.wait_until_durable(&mut node);
    }
    let written = node.disk.control.borrow().written_bytes;
    drop(node);

    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(2, &mut node);
    sequencer.fold_all(&mut node);
    let read = node.disk.control.borrow().read_bytes;
    assert!(0 < read && read <= written, "{read} bytes were read of {written}");
}

#[test]
fn a_large_value_is_read_through_its_base_and_deleted_once_it_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    let write = |sequencer: &mut Sequencer, id| {
        sequencer.write(&object(1), Some(Stored::Large(ValueId(id))))
    };
    for id in [1, 2, 3] {
        put_value(&mut peer, &mut node, 1, id);
    }

    write(&mut sequencer, 1);
    let second = write(&mut sequencer, 2);
    sequencer.fold_all(&mut node);
    let large = BaseAnswer::Value(second, b"large".to_vec());
    assert_eq!(base(&mut peer, &mut node, 1, reader_at(second)), large);

    // Nothing names value 1 any more, and nothing has ever named value 3.
    while has_value(&mut peer, &mut node, 1, 1) || has_value(&mut peer, &mut node, 1, 3) {
        sequencer.fold_all(&mut node);
    }
    assert!(has_value(&mut peer, &mut node, 1, 2));
    let upto = sequencer.end - 1;
    assert_eq!(base(&mut peer, &mut node, 1, reader_at(upto)), large);
}

#[test]
fn a_stored_value_is_kept_as_long_as_a_record_that_names_it_may_come() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    sequencer.stream(20);
    sequencer.wait_until_durable(&mut node);
    put_value(&mut peer, &mut node, 1, 1);

    // The root that has stored the value began after all of these records, so the safe point stays before it.
    for safe_point in 2..=20 {
        sequencer.report_progress(Progress { safe_point, ..Progress::default() });
        sequencer.wait_until_folded(&mut node, safe_point - 1);
        assert!(has_value(&mut peer, &mut node, 1, 1));
    }

    let named = sequencer.write(&object(1), Some(Stored::Large(ValueId(1))));
    for _ in 0..5 {
        sequencer.fold_all(&mut node);
    }

    let upto = sequencer.end - 1;
    let large = BaseAnswer::Value(named, b"large".to_vec());
    assert_eq!(base(&mut peer, &mut node, 1, reader_at(upto)), large);
}

/// Stores a binary of one piece. `at` is the position that the engine has reached. Returns the binary's hash.
fn put_binary(peer: &mut Peer, node: &mut Node, bytes: &[u8], at: u64) -> [u8; 32] {
    let (hash, total, at) = (*blake3::hash(bytes).as_bytes(), bytes.len() as u64, SeqNum(at));
    let request = StateRequest::PutBinary { hash, total, offset: 0, at, bytes };
    peer.request(node, request, |reply| assert_eq!(*reply, StateReply::Done));
    hash
}

fn has_binary(peer: &mut Peer, node: &mut Node, hash: [u8; 32]) -> bool {
    let request = StateRequest::GetBinary { hash, offset: 0 };
    peer.request(node, request, |reply| matches!(reply, StateReply::Binary { .. }))
}

/// Deploys a binary. From then on, no function uses the `unused` ones.
fn deploy(sequencer: &mut Sequencer, hash: [u8; 32], unused: &[[u8; 32]]) -> u64 {
    let digits: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let text = format!(r#"{{"version":"{digits}"}}"#);
    let deployment = registry::Deployment { unused: unused.to_vec(), text: text.as_bytes() };
    sequencer.order(RecordKind::Data, &[tag::registry()], &deployment.encode())
}

#[test]
fn a_replaced_binary_is_deleted_unless_it_is_stored_again() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    let [old, new, never] = [&b"old"[..], b"new", b"never deployed"]
        .map(|bytes| put_binary(&mut peer, &mut node, bytes, 0));
    deploy(&mut sequencer, old, &[]);
    deploy(&mut sequencer, new, &[old]);

    // An engine stores the old binary again and again. The safe point never passes the position at which it
    // was last stored.
    for _ in 0..20 {
        let at = sequencer.end;
        put_binary(&mut peer, &mut node, b"old", at);
        sequencer.report_progress(Progress { safe_point: at, ..Progress::default() });
        sequencer.wait_until_folded(&mut node, at - 1);
        assert!(has_binary(&mut peer, &mut node, old), "its deployment may still come");
    }

    deploy(&mut sequencer, old, &[new]);
    while [new, never].iter().any(|hash| has_binary(&mut peer, &mut node, *hash)) {
        sequencer.fold_all(&mut node);
    }

    let metrics = node.role.metrics();
    run_until(&mut [&mut node], &mut [], |_, _| metrics.snapshot().deleted_binaries == 2);
    assert!(has_binary(&mut peer, &mut node, old));
}

#[test]
fn a_deleted_object_has_a_base_until_every_member_has_folded_the_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    sequencer.write(&object(1), inline(b"old"));
    let deleted = sequencer.write(&object(1), None);
    let mut base_after_cycle = |folded_by_all| {
        sequencer.report_progress(Progress { folded_by_all, ..Progress::default() });
        let upto = sequencer.end - 1;
        sequencer.wait_until_folded(&mut node, upto);
        base(&mut peer, &mut node, 1, reader_at(upto))
    };

    // Each cycle of garbage collection begins once the one before has deleted what was due.
    for folded_by_all in [0, deleted - 1, deleted - 1, deleted - 1] {
        assert_eq!(base_after_cycle(folded_by_all), BaseAnswer::Deleted(deleted));
    }
    while base_after_cycle(deleted) != BaseAnswer::None {}
}

#[test]
fn a_tombstone_is_deleted_once_no_older_value_can_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());
    sequencer.stream(20);
    sequencer.wait_until_durable(&mut node);
    let object = ObjectKey { table: "ns.t", key: b"cell" };
    let rank = |cursor| WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() };
    let put = |cursor, at, value| {
        let (rank, at) = (rank(cursor), SeqNum(at));
        StateRequest::PutCell { object, rank, at, value }
    };
    // Whether a write was accepted.
    let write = |peer: &mut Peer, node: &mut Node, request| {
        peer.request(node, request, |reply| match reply {
            StateReply::Done => true,
            StateReply::TooOld => false,
            other => panic!("{other:?}"),
        })
    };
    let has_tombstone = |peer: &mut Peer, node: &mut Node| {
        peer.request(node, StateRequest::GetRank { object }, |reply| match reply {
            StateReply::Rank(found) => found.is_some(),
            other => panic!("{other:?}"),
        })
    };

    let old_value = Some(ValueSource::Inline(b"old"));
    assert!(write(&mut peer, &mut node, put(5, 20, old_value)));
    assert!(write(&mut peer, &mut node, put(6, 20, None)));
    let every_member_has_it = StateRequest::ForgetCell { object, rank: rank(6) };
    assert!(write(&mut peer, &mut node, every_member_has_it));

    // A root that may have read the old value holds back the safe point. It may write that value back.
    for safe_point in 2..=20 {
        let folded_by_all = safe_point - 2;
        sequencer.report_progress(Progress { safe_point, folded_by_all, ..Progress::default() });
        sequencer.wait_until_folded(&mut node, safe_point - 1);
        assert!(has_tombstone(&mut peer, &mut node));
    }
    let late = sequencer.end;
    assert!(write(&mut peer, &mut node, put(5, late, old_value)));

    // That root has ended.
    while has_tombstone(&mut peer, &mut node) {
        let folded = sequencer.end;
        sequencer.report_progress(Progress { folded_by_all: folded - 1, ..Progress::default() });
        sequencer.wait_until_folded(&mut node, folded);
    }
    let is_accepted = write(&mut peer, &mut node, put(5, late, old_value));
    assert!(!is_accepted, "a write that arrives after the end of its root is refused");
    assert!(!has_tombstone(&mut peer, &mut node));

    // A crash does not bring the old value back, either.
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);
    assert!(!has_tombstone(&mut peer, &mut node));
}

/// The bytes of all files in a directory. Files that are deleted in the meantime do not count.
fn bytes_in(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { bytes_in(&entry.path()) } else { metadata.len() };
    }
    bytes
}

#[test]
fn the_disk_space_of_deleted_values_is_freed() {
    store_and_free(LARGE_LEAST_BYTES - 1, "node-1/store/part-1/keyspaces");
}

#[test]
fn the_segments_of_deleted_large_values_are_freed() {
    store_and_free(400_000, "node-1/state");
}

/// Stores values of this length, and waits until they have filled a directory, and have left it again.
fn store_and_free(len: usize, directory: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, mut sequencer, mut peer) = open_node(dir.path());

    let (long, object) = (vec![7; len], object(1));
    let count = 3 * STORE_BUFFER_BYTES / long.len() as u64;
    for id in 0..count {
        let (id, value) = (ValueId(id.into()), ValueSource::Inline(&long));
        let at = SeqNum::ZERO;
        let request = StateRequest::PutValue { object: object_key(&object), id, at, value };
        peer.request(&mut node, request, |reply| assert_eq!(*reply, StateReply::Done));
    }

    // No record ever names these values.
    let values = dir.path().join(directory);
    while bytes_in(&values) < STORE_BUFFER_BYTES {
        peer.request(&mut node, StateRequest::GetRank { object: object_key(&object) }, |_| ());
    }

    while bytes_in(&values) > 2 * STORE_GARBAGE_BYTES {
        sequencer.fold_all(&mut node);
    }
}

/// Requests what is kept of a root.
fn result(peer: &mut Peer, node: &mut Node, root: u128, min_folded: u64) -> Option<KeptRoot> {
    let (root, min_folded) = (InstanceId(root), SeqNum(min_folded));
    let request = StateRequest::GetResult { root, min_folded, landing: None };
    peer.request(node, request, |reply| match reply {
        StateReply::Value(None) => None,
        StateReply::Value(Some((_, Some(ValueSource::Inline(kept))))) => {
            KeptRoot::decode(kept).ok()
        }
        other => panic!("{other:?}"),
    })
}

/// Whether a member that copies the state gets something of this kind from a node.
fn is_copied(peer: &mut Peer, node: &mut Node, kind: Kind) -> bool {
    peer.request(node, StateRequest::Scan { after: b"", offset: 0 }, |reply| match reply {
        StateReply::Page { items, .. } => items.iter().any(|item| kind.matches(item.key)),
        other => panic!("{other:?}"),
    })
}

#[test]
fn a_result_can_be_read_until_it_expires_and_is_copied_until_every_member_has_folded_it() {
    let dir = tempfile::tempdir().unwrap();
    // The time of a record is its position here.
    let config = RoleConfig { keep_results: Duration::from_nanos(100), ..config(dir.path(), 1) };
    let mut node = Node::try_open(config, dir.path()).unwrap();
    let mut sequencer = Sequencer::open(1, &mut node);
    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);

    let (instance, run, point) = (InstanceId(5), RunId(1), Point::default());
    let init = Init {
        root: instance,
        cursor: Some(SeqNum(0)),
        function: FunctionName::recorded("f"),
        version: [0; 32],
        input: Stored::Inline(vec![1]),
        fingerprint: 5,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    };

    let (status, value) = (Status::Returned, Stored::Inline(vec![2]));
    let finish =
        Body::Finish { status, result: value.clone(), point, writes: Vec::new(), trail: None };
    for (init, body) in [(Some(init), Body::Init), (None, finish)] {
        let entry = Entry { instance, run, init, argument_hash: None, body };
        sequencer.order(RecordKind::Data, &[tag::intent()], &entry.encode());
    }

    let finished = sequencer.fold_all(&mut node);
    let kept = result(&mut peer, &mut node, 5, finished).unwrap().end.unwrap();
    assert_eq!((kept.result, kept.kept_until_ns), (value, finished + 100));

    while result(&mut peer, &mut node, 5, finished).is_some() {
        assert!(sequencer.end < 1000, "the result never expires");
        sequencer.fold_all(&mut node);
    }
    assert!(sequencer.end > finished + 100);

    // No member has said that it has folded anything.
    let mut member = Peer::dial(WireRole::Storage, 2, &mut node);
    member.epoch = 1;
    for _ in 0..4 {
        sequencer.fold_all(&mut node);
        assert!(is_copied(&mut member, &mut node, Kind::Result));
    }
    while is_copied(&mut member, &mut node, Kind::Result) {
        assert!(sequencer.end < 1000, "the result is never deleted");
        let upto = sequencer.end;
        sequencer.report_progress(Progress { folded_by_all: upto, ..Progress::default() });
        sequencer.wait_until_folded(&mut node, upto);
    }
}

#[test]
fn a_long_log_is_folded_in_several_parts_and_each_is_made_durable() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    let bytes = 2 * FOLD_SYNC_PIECES * FOLD_PIECE_BYTES;
    let long = vec![7; 100_000];
    for _ in 0..bytes / long.len() {
        sequencer.order(RecordKind::Data, &[], &long);
        sequencer.wait_until_durable(&mut node);
    }
    let last = sequencer.write(&object(1), inline(b"last"));

    sequencer.report_progress(Progress::default());
    let mut reached = Vec::new();
    sequencer.peer.expect(&mut [&mut node], |message| {
        let Message::Folded { seq, .. } = message else { return None };
        reached.push(seq.0);
        (seq.0 >= last).then_some(())
    });
    assert!(reached.iter().any(|seq| (1..last).contains(seq)), "{reached:?}");
}

#[test]
fn a_busy_log_is_folded_before_the_period_is_over() {
    let dir = tempfile::tempdir().unwrap();
    let fold_every = Duration::from_hours(24);
    let config = RoleConfig { fold_every, ..config(dir.path(), 1) };
    let mut node = Node::try_open(config, dir.path()).unwrap();
    let mut sequencer = Sequencer::open(1, &mut node);
    // A node's first cycle of garbage collection is due at once.
    sequencer.write(&object(1), inline(b"first"));
    sequencer.fold_all(&mut node);

    let long = vec![7; 100_000];
    for _ in 0..=FOLD_AFTER_BYTES / long.len() as u64 {
        sequencer.order(RecordKind::Data, &[], &long);
        sequencer.wait_until_durable(&mut node);
    }
    sequencer.write(&object(1), inline(b"last"));
    let upto = sequencer.fold_all(&mut node);

    let mut peer = Peer::dial(WireRole::Engine, 200, &mut node);
    let answer = base(&mut peer, &mut node, 1, reader_at(upto));
    assert_eq!(answer, BaseAnswer::Value(upto, b"last".to_vec()));
}

#[test]
fn a_node_whose_fold_does_not_end_is_not_ready_and_tells_the_engines() {
    use halfmoon_storage::limits::{STORE_LAG_MAX, STORE_WATCH_EVERY};
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.write(&object(1), inline(b"old"));
    sequencer.wait_until_durable(&mut node);

    // After a restart, a fold has to read the record from the disk. That read hangs.
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let mut engine = Peer::dial(WireRole::Engine, 200, &mut node);
    let mut sequencer = Sequencer::open(2, &mut node);
    sequencer.report_progress(Progress::default());
    run_until(&mut [&mut node], &mut [&mut sequencer.peer], |nodes, _| {
        nodes[0].disk.control.borrow().read_bytes > 0
    });
    node.disk.control.borrow_mut().holds_completions = true;

    let is_behind = |message: &Message<'_>| match message {
        Message::Status(status) => Some(status.store.is_behind),
        _ => None,
    };
    node.clock_ahead += STORE_LAG_MAX;
    assert!(engine.expect(&mut [&mut node], is_behind));
    assert_eq!(node.role.unready(), Some(Unready::StoreBehind));
    assert!(node.role.metrics().snapshot().state_lag_seconds >= STORE_LAG_MAX.as_secs());
    let mut later = Peer::dial(WireRole::Engine, 201, &mut node);
    assert!(later.expect(&mut [&mut node], is_behind));

    node.disk.control.borrow_mut().holds_completions = false;
    sequencer.fold_all(&mut node);
    node.clock_ahead += STORE_WATCH_EVERY;
    assert!(!later.expect(&mut [&mut node], is_behind));
    assert_eq!(node.role.unready(), None);
}

/// The value of an object, with the position of its record. `None` if there is no value.
type BaseValue = Option<(u64, Vec<u8>)>;

/// Members with the same log. Each has a sequencer of its own.
struct Members {
    nodes: Vec<Node>,
    sequencers: Vec<Sequencer>,
    /// The position up to which they have folded the log.
    folded: u64,
}

/// The number of objects that [`Members::write_round`] writes.
const OBJECTS: u8 = 60;

impl Members {
    /// Writes the same value of an object at each sequencer.
    fn write(&mut self, key: u8, value: &Option<Stored>) {
        for sequencer in &mut self.sequencers {
            sequencer.write(&object(key), value.clone());
        }
    }

    /// Writes all objects, and deletes every fifth one.
    fn write_round(&mut self, round: u8) {
        for key in 0..OBJECTS {
            let is_deleted = (round ^ key).is_multiple_of(5);
            let value = if is_deleted { None } else { inline(&[round; 9000]) };
            self.write(key, &value);
        }
    }

    /// Trims what was folded before, and waits until the first `count` members have folded the rest.
    fn fold(&mut self, count: usize) {
        let (start, upto) = (self.folded, self.sequencers[0].end);
        for sequencer in &mut self.sequencers {
            sequencer.report_progress(Progress {
                start,
                folded_by_all: start,
                ..Progress::default()
            });
        }
        for (sequencer, node) in self.sequencers.iter_mut().zip(&mut self.nodes).take(count) {
            sequencer.wait_until_folded(node, upto);
        }
        self.folded = upto;
    }

    /// Reads the values of all objects from a node.
    fn read_bases(&mut self, index: usize) -> Vec<BaseValue> {
        let node = &mut self.nodes[index];
        let mut peer = Peer::dial(WireRole::Engine, 200, node);
        let read = |key| match base(&mut peer, node, key, reader_at(self.folded)) {
            BaseAnswer::Value(seq, value) => Some((seq, value)),
            // A deleted object may have a base that says so, or none.
            BaseAnswer::Deleted(_) | BaseAnswer::None => None,
            other => panic!("{other:?}"),
        };
        (0..OBJECTS).map(read).collect()
    }

    /// Checks that the last member has the same values as the first one.
    fn check_last_member(&mut self) {
        let last = self.nodes.len() - 1;
        let expected = self.read_bases(0);
        assert!(expected.iter().any(Option::is_some));
        assert!(self.read_bases(last) == expected, "the new member has other values");
    }
}

fn has_all_state(node: &Node) -> bool {
    node.role.metrics().snapshot().state_whole == 1
}

/// Two members, whose log is empty.
fn two_members(dir: &Path) -> Members {
    let mut nodes = [1, 2].map(|node| Node::open(dir, node)).into_iter().collect::<Vec<_>>();
    let sequencers = nodes.iter_mut().map(|node| Sequencer::open(1, node)).collect();
    Members { nodes, sequencers, folded: 0 }
}

/// Adds a member with an empty disk. When this returns, it has all of the log, and has begun to copy the
/// state.
fn add_member(members: &mut Members, dir: &Path) {
    welcome_member(members, dir);
    members.sequencers[2].wait_until_caught_up(&mut Vec::from_iter(&mut members.nodes));
}

/// Adds a member with an empty disk. When this returns, its welcome is on the way.
fn welcome_member(members: &mut Members, dir: &Path) {
    let new_members = [1, 2, 4].map(NodeId);
    let meta = FileStore::open(dir.join("meta")).unwrap();
    cluster::propose_members(&meta, &new_members).unwrap();
    let Members { nodes, sequencers, folded } = members;
    *sequencers =
        nodes.iter_mut().map(|node| Sequencer::open_with(2, &new_members, node)).collect();
    nodes.push(Node::open(dir, 4));
    let mut nodes = nodes.iter_mut().collect::<Vec<_>>();
    let joined = sequencers[0].join(*folded, &mut nodes);
    sequencers.push(joined);
}

#[test]
fn a_new_member_copies_the_state_while_the_others_fold_and_trim() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = two_members(dir.path());
    for round in 0..3 {
        members.write_round(round);
        members.fold(2);
    }
    add_member(&mut members, dir.path());

    let mut round = 3;
    while !has_all_state(&members.nodes[2]) {
        // The new member has one turn while the others fold a round, so the copy takes several rounds.
        members.nodes[2].turn();
        members.sequencers[2].peer.turn();
        if round < 10 {
            members.write_round(round);
            members.fold(2);
            round += 1;
        } else {
            // The disk of the new member is slow. If there were more rounds, its lane could not hold them.
            members.nodes.iter_mut().for_each(Node::turn);
        }
    }
    assert!(round > 5, "the others should fold several rounds during the copy");

    // Nothing more is written, so no later write can hide a value that the new member has missed.
    members.fold(3);
    members.check_last_member();
}

/// Stops a new member in the middle of its copy. The others go on in a later epoch, and keep `lag_bytes` of
/// log for it. Returns how much of the state it receives after its start, in percent.
fn share_copied_after_restart(lag_bytes: u64) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let open = |node| {
        Node::try_open(RoleConfig { lag_bytes, ..config(dir.path(), node) }, dir.path()).unwrap()
    };
    let mut nodes = Vec::from([1, 2].map(open));
    let sequencers = nodes.iter_mut().map(|node| Sequencer::open(1, node)).collect();
    let mut members = Members { nodes, sequencers, folded: 0 };
    members.write_round(0);
    members.fold(2);
    welcome_member(&mut members, dir.path());

    // The sources pause once the first values are on their way into the new member's database.
    let Members { nodes, sequencers, .. } = &mut members;
    let is_writing = |node: &Node| node.role.metrics().snapshot().state_overlay_bytes > 0;
    let peers = &mut [&mut sequencers[2].peer];
    run_until(&mut Vec::from_iter(&mut *nodes), peers, |nodes, _| is_writing(nodes[2]));
    run_until(&mut [&mut nodes[2]], &mut [], |nodes, _| !is_writing(nodes[0]));
    assert!(!has_all_state(&nodes.pop().unwrap()));

    let new_members = [1, 2, 4].map(NodeId);
    *sequencers = nodes.iter_mut().map(|it| Sequencer::open_with(3, &new_members, it)).collect();
    for round in 1..4 {
        members.write_round(round);
        for (sequencer, node) in members.sequencers.iter_mut().zip(&mut members.nodes) {
            let start = sequencer.fold_all(node);
            sequencer.report_progress(Progress { start, ..Progress::default() });
            run_until(&mut [node], &mut [&mut sequencer.peer], |nodes, _| {
                nodes[0].role.metrics().snapshot().log_start == start && nodes[0].role.is_idle()
            });
            sequencer.history.retain(|start| start.epoch == Epoch(3));
            members.folded = start;
        }
    }

    let Members { nodes, sequencers, folded } = &mut members;
    nodes.push(open(4));
    let mut all = Vec::from_iter(nodes);
    let mut joined = sequencers[0].join(*folded, &mut all);
    joined.wait_until_caught_up(&mut all);
    run_until(&mut all, &mut [], |nodes, _| has_all_state(nodes[2]));
    sequencers.push(joined);
    members.fold(3);
    members.check_last_member();
    100 * members.nodes[2].role.metrics().snapshot().copied_bytes / (48 * 9000)
}

#[test]
fn a_copy_goes_on_after_a_restart_and_folds_what_was_written_meanwhile() {
    assert!(share_copied_after_restart(u64::MAX) < 60);
}

#[test]
fn a_copy_begins_anew_if_the_log_of_the_meantime_is_gone() {
    assert!(share_copied_after_restart(0) >= 90);
}

#[test]
fn a_new_member_deletes_what_it_has_copied_like_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = two_members(dir.path());
    // Nothing ever names the second stored value.
    for node in &mut members.nodes {
        let mut peer = Peer::dial(WireRole::Engine, 200, node);
        put_value(&mut peer, node, 1, 1);
        put_value(&mut peer, node, 1, 2);
    }
    members.write(1, &Some(Stored::Large(ValueId(1))));
    members.fold(2);
    add_member(&mut members, dir.path());
    let mut all = members.nodes.iter_mut().collect::<Vec<_>>();
    run_until(&mut all, &mut [], |nodes, _| has_all_state(nodes[2]));

    // The new member does not know when the values were stored. So it asks how far the log reaches.
    let joined = &mut members.sequencers[2];
    joined.peer.expect(&mut [&mut members.nodes[2]], |message| {
        matches!(message, Message::Sealed { .. }).then_some(())
    });
    joined.welcome_after(members.folded, joined.end + 1);

    members.write(1, &inline(b"small"));
    let mut has_large_values = true;
    while has_large_values {
        members.fold(3);
        has_large_values = false;
        for node in &mut members.nodes {
            let mut peer = Peer::dial(WireRole::Engine, 200, node);
            has_large_values |=
                has_value(&mut peer, node, 1, 1) || has_value(&mut peer, node, 1, 2);
        }
    }
    members.check_last_member();
}

#[test]
fn a_member_that_was_away_while_the_log_was_trimmed_copies_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let open = |node| {
        // No trimmed segments are kept for members that lag behind.
        let config = RoleConfig { lag_bytes: 0, ..config(dir.path(), node) };
        Node::try_open(config, dir.path()).unwrap()
    };
    let mut nodes = [2, 3, 1].map(open).into_iter().collect::<Vec<_>>();
    let sequencers = nodes.iter_mut().map(|node| Sequencer::open(1, node)).collect();
    let mut members = Members { nodes, sequencers, folded: 0 };
    members.write_round(0);
    members.fold(3);

    // Node 1 stops, and the others go on.
    drop((members.nodes.pop(), members.sequencers.pop()));
    for round in 1..10 {
        members.write_round(round);
        members.fold(2);
    }

    // When node 1 is back, it finds that the log lacks what it has to fold next.
    let start = members.nodes[0].role.metrics().snapshot().log_start;
    let Members { nodes, sequencers, .. } = &mut members;
    nodes.push(open(1));
    let mut joined = sequencers[0].join(start, &mut nodes.iter_mut().collect::<Vec<_>>());
    let mut all = nodes.iter_mut().collect::<Vec<_>>();
    run_until(&mut all, &mut [&mut joined.peer], |nodes, _| nodes[2].error.is_some());
    assert_matches!(nodes[2].error, Some(NodeError::FoldLost { .. }));
    drop((nodes.pop(), joined));

    // After a restart, it copies the state.
    nodes.push(open(1));
    nodes[2].turn();
    assert_eq!(nodes[2].role.unready(), Some(Unready::Copying));
    let mut all = nodes.iter_mut().collect::<Vec<_>>();
    let mut joined = sequencers[0].join(start, &mut all);
    joined.wait_until_caught_up(&mut all);
    sequencers.push(joined);
    run_until(&mut all, &mut [], |nodes, _| has_all_state(nodes[2]));
    members.fold(3);
    members.check_last_member();
}

#[test]
fn a_member_that_was_away_during_a_takeover_catches_up_from_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::from([2, 3, 1].map(|node| Node::open(dir.path(), node)));
    let sequencers = nodes.iter_mut().map(|node| Sequencer::open(1, node)).collect();
    let mut members = Members { nodes, sequencers, folded: 0 };
    members.write_round(0);
    members.fold(3);

    // Node 1 stops with a record that the others never get.
    members.sequencers[2].write(&object(1), inline(b"never committed"));
    members.sequencers[2].wait_until_durable(&mut members.nodes[2]);
    members.nodes.pop();
    members.sequencers = members.nodes.iter_mut().map(|node| Sequencer::open(2, node)).collect();
    for (sequencer, node) in members.sequencers.iter_mut().zip(&mut members.nodes) {
        sequencer.write(&object(2), inline(b"of epoch 2"));
        let start = sequencer.fold_all(node);
        sequencer.report_progress(Progress { start, ..Progress::default() });
        run_until(&mut [node], &mut [&mut sequencer.peer], |nodes, _| {
            nodes[0].role.metrics().snapshot().log_start == start
        });
        // The sequencer forgets epoch 1, which has ended before the start of the log.
        sequencer.history.remove(0);
        members.folded = start;
    }

    let Members { nodes, sequencers, folded } = &mut members;
    nodes.push(Node::open(dir.path(), 1));
    assert_eq!(nodes[2].role.unready(), Some(Unready::CatchingUp));
    let mut all = nodes.iter_mut().collect::<Vec<_>>();
    let mut joined = sequencers[0].join(*folded, &mut all);
    joined.wait_until_caught_up(&mut all);
    run_until(&mut all, &mut [], |nodes, _| nodes[2].role.unready().is_none());
    sequencers.push(joined);

    members.fold(3);
    members.check_last_member();
    assert_eq!(members.nodes[2].role.metrics().snapshot().copied_bytes, 0);
}

/// Writes a cell, or deletes it.
fn put_cell(peer: &mut Peer, node: &mut Node, key: &[u8], cursor: u64, value: Option<&[u8]>) {
    let object = ObjectKey { table: "ns.t", key };
    let rank = WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() };
    let (at, value) = (SeqNum::MAX, value.map(ValueSource::Inline));
    let request = StateRequest::PutCell { object, rank, at, value };
    peer.request(node, request, |reply| assert_eq!(*reply, StateReply::Done));
}

/// The cursor of a cell, and its value unless it is deleted.
fn get_cell(peer: &mut Peer, node: &mut Node, key: &[u8]) -> Option<(u64, Option<Vec<u8>>)> {
    let request = StateRequest::GetCell { object: ObjectKey { table: "ns.t", key }, landing: None };
    peer.request(node, request, |reply| match reply {
        StateReply::Cell(cell) => cell.map(|StoredCell { rank, value }| match value {
            Some(ValueSource::Inline(bytes)) => (rank.cursor.0, Some(bytes.to_vec())),
            _ => (rank.cursor.0, None),
        }),
        other => panic!("{other:?}"),
    })
}

fn refilled_bytes(node: &Node) -> u64 {
    node.role.metrics().snapshot().refilled_bytes
}

#[test]
fn a_member_gets_the_cells_and_values_that_it_has_missed_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let [mut one, mut two] = [1, 2].map(|node| Node::open(dir.path(), node));
    let mut to_one = Peer::dial(WireRole::Engine, 200, &mut one);
    let mut to_two = Peer::dial(WireRole::Engine, 200, &mut two);

    // Both have cells that fill several pages.
    let (common, long) = (vec![1; 100_000], vec![2; 400_000]);
    for key in 0..12 {
        put_cell(&mut to_one, &mut one, &[key], 5, Some(&common));
        put_cell(&mut to_two, &mut two, &[key], 5, Some(&common));
    }
    put_cell(&mut to_one, &mut one, &[9], 7, Some(b"newer here"));
    put_value(&mut to_one, &mut one, 1, 1);

    // Node 1 misses these writes.
    put_cell(&mut to_two, &mut two, &[0], 6, Some(b"changed"));
    put_cell(&mut to_two, &mut two, &[1], 6, None);
    put_cell(&mut to_two, &mut two, &[7, 1], 6, Some(&long));
    put_cell(&mut to_two, &mut two, &[7, 2], 6, Some(b"new"));
    put_cell(&mut to_two, &mut two, &[7, 3], 6, None);
    let (hash, offset, at) = (*blake3::hash(b"binary").as_bytes(), 0, SeqNum(1));
    let put_binary = StateRequest::PutBinary { hash, total: 6, offset, at, bytes: b"binary" };
    to_two.request(&mut two, put_binary, |reply| assert_eq!(*reply, StateReply::Done));
    (1..=2).for_each(|id| put_value(&mut to_two, &mut two, 1, id));

    let _sequencers = [&mut one, &mut two].map(|node| Sequencer::open(1, node));
    // Stored values are compared last.
    let mut last = 0;
    while !has_value(&mut to_one, &mut one, 1, 2) {
        run_until(&mut [&mut one, &mut two], &mut [], |nodes, _| refilled_bytes(nodes[0]) > last);
        last = refilled_bytes(&one);
    }

    let mut cell = |key: &[u8]| get_cell(&mut to_one, &mut one, key);
    assert_eq!(cell(&[0]), Some((6, Some(b"changed".to_vec()))));
    assert_eq!(cell(&[1]), Some((6, None)));
    assert!(cell(&[7, 1]) == Some((6, Some(long.clone()))));
    assert_eq!(cell(&[7, 2]), Some((6, Some(b"new".to_vec()))));
    assert_eq!(cell(&[7, 3]), None, "a node without the cell needs no tombstone");
    assert_eq!(cell(&[9]), Some((7, Some(b"newer here".to_vec()))));
    to_one.request(&mut one, StateRequest::GetBinary { hash, offset }, |reply| {
        assert_eq!(*reply, StateReply::Binary { total: 6, bytes: b"binary" });
    });
    assert!(refilled_bytes(&one) < (long.len() + common.len()) as u64);
}

#[test]
fn an_old_value_on_its_way_from_another_member_does_not_outlive_its_tombstone() {
    let dir = tempfile::tempdir().unwrap();
    let mut two = Node::open(dir.path(), 2);
    let mut to_two = Peer::dial(WireRole::Engine, 200, &mut two);
    let long = vec![2; 400_000];
    put_cell(&mut to_two, &mut two, b"cell", 5, Some(&long));
    let _sequencer_two = Sequencer::open(1, &mut two);

    // Node 2 sends the first part of the value, and then stands still.
    let (mut one, mut sequencer, mut to_one) = open_node(dir.path());
    run_until(&mut [&mut two, &mut one], &mut [], |nodes, _| refilled_bytes(nodes[1]) > 0);

    put_cell(&mut to_one, &mut one, b"cell", 6, None);
    let object = ObjectKey { table: "ns.t", key: b"cell" };
    let rank = WriteRank { cursor: SeqNum(6), ..WriteRank::default() };
    to_one.request(&mut one, StateRequest::ForgetCell { object, rank }, |_| ());
    sequencer.stream(10);
    let mut collect = |one: &mut Node| {
        let folded = sequencer.end;
        sequencer.report_progress(Progress { folded_by_all: folded, ..Progress::default() });
        sequencer.wait_until_folded(one, folded);
    };
    // These cycles of garbage collection are enough to delete a tombstone.
    (0..25).for_each(|_| collect(&mut one));

    // The rest of the value arrives, unless node 1 has given up in the meantime.
    put_cell(&mut to_two, &mut two, b"cell", 6, None);
    for _ in 0..50 {
        two.turn();
        one.turn();
    }
    while let Some(cell) = get_cell(&mut to_one, &mut one, b"cell") {
        assert!(cell == (6, None), "the deleted value is back");
        two.turn();
        collect(&mut one);
    }
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    let answers = a_node_answers_requests_for_a_base_only_within_what_it_has_folded;
    assert_found(&[
        ("FoldedPastSafePoint", answers),
        ("BaseNotFolded", answers),
        ("BaseNewerThanCursor", answers),
        ("OldBaseCached", answers),
        ("ValueDeletedEarly", a_stored_value_is_kept_as_long_as_a_record_that_names_it_may_come),
        ("BinaryPutForgotten", a_replaced_binary_is_deleted_unless_it_is_stored_again),
        (
            "DeletionForgotten",
            a_deleted_object_has_a_base_until_every_member_has_folded_the_deletion,
        ),
        (
            "ResultDeletedEarly",
            a_result_can_be_read_until_it_expires_and_is_copied_until_every_member_has_folded_it,
        ),
        ("TombstoneDeletedEarly", a_tombstone_is_deleted_once_no_older_value_can_come_back),
        (
            "TombstoneDeletedDuringRefill",
            an_old_value_on_its_way_from_another_member_does_not_outlive_its_tombstone,
        ),
        ("LateCellTaken", a_tombstone_is_deleted_once_no_older_value_can_come_back),
    ]);
}

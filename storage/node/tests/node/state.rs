//! Tests the state store through a running node: cells, stored values, binaries, large values, restarts, and
//! bad requests.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;

use halfmoon_transport::{Memory, RemoteSpan, Source, memory};
use halfmoon_wire::limits::BINARY_PIECE_BYTES;
use halfmoon_wire::*;
use proptest::prelude::*;

use crate::support::*;

fn object(key: &[u8]) -> ObjectKey<'_> {
    ObjectKey { table: "default/rooms", key }
}

fn rank(cursor: u64) -> WriteRank {
    WriteRank { cursor: SeqNum(cursor), counter: 0, instance: InstanceId(7) }
}

fn assert_done(reply: &StateReply<'_>) {
    assert_eq!(*reply, StateReply::Done);
}

/// A request that writes a cell. Without a value, it deletes the cell.
fn put_cell_request<'a>(key: &'a [u8], cursor: u64, value: Option<&'a [u8]>) -> StateRequest<'a> {
    let (object, value) = (object(key), value.map(ValueSource::Inline));
    StateRequest::PutCell { object, rank: rank(cursor), at: SeqNum::MAX, value }
}

fn put_cell(engine: &mut Peer, node: &mut Node, key: &[u8], cursor: u64, value: Option<&[u8]>) {
    engine.request(node, put_cell_request(key, cursor, value), assert_done);
}

/// The cursor and the value of a cell. A deleted cell has no value.
type Cell = (u64, Option<Vec<u8>>);

/// Reads a cell, and checks that a request for its rank alone finds the same cursor.
fn get_cell(engine: &mut Peer, node: &mut Node, key: &[u8]) -> Option<Cell> {
    let request = StateRequest::GetCell { object: object(key), landing: None };
    let found = engine.request(node, request, |reply| match reply {
        StateReply::Cell(cell) => cell.map(|cell| {
            let value = cell.value.map(|value| match value {
                ValueSource::Inline(bytes) => bytes.to_vec(),
                ValueSource::Staged { .. } => panic!("there is no landing"),
            });
            (cell.rank.cursor.0, value)
        }),
        other => panic!("{other:?}"),
    });

    let request = StateRequest::GetRank { object: object(key) };
    engine.request(node, request, |reply| {
        let cursor = found.as_ref().map(|(cursor, _)| rank(*cursor));
        assert_eq!(*reply, StateReply::Rank(cursor));
    });
    found
}

fn get_value(engine: &mut Peer, node: &mut Node, key: &[u8], id: u128) -> Option<Vec<u8>> {
    let request = StateRequest::GetValue { object: object(key), id: ValueId(id), landing: None };
    engine.request(node, request, |reply| match reply {
        StateReply::Value(None) => None,
        StateReply::Value(Some((SeqNum(0), Some(ValueSource::Inline(bytes))))) => {
            Some(bytes.to_vec())
        }
        other => panic!("{other:?}"),
    })
}

/// Connects an engine. Also returns the number of its staging region, into which it may write large values.
fn engine(node: &mut Node) -> (Peer, u32) {
    let mut engine = Peer::dial(WireRole::Engine, 10, node);
    let region = engine.expect(&mut [node], |message| match message {
        Message::Staging { region, .. } => Some(*region),
        _ => None,
    });
    (engine, region)
}

/// Something that a random test does.
#[derive(Clone, Debug)]
enum Step {
    PutCell {
        key: u8,
        cursor: u64,
        value: Option<u8>,
    },
    PutValue {
        key: u8,
        id: u128,
    },
    /// Read everything that is stored under a key.
    Get {
        key: u8,
    },
    /// Drop the node as it is, and open it again. In between, the embedded database may lose everything.
    Restart {
        loses_database: bool,
    },
}

fn any_step() -> impl Strategy<Value = Step> {
    let key = 0u8..5;
    prop_oneof![
        8 => (key.clone(), 1u64..9, any::<Option<u8>>())
            .prop_map(|(key, cursor, value)| Step::PutCell { key, cursor, value }),
        4 => (key.clone(), 0u128..3).prop_map(|(key, id)| Step::PutValue { key, id }),
        6 => key.prop_map(|key| Step::Get { key }),
        1 => any::<bool>().prop_map(|loses_database| Step::Restart { loses_database }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn the_newest_acknowledged_values_survive_any_restart(
        steps in prop::collection::vec(any_step(), 1..60),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::open(dir.path(), 1);
        let (mut peer, _) = engine(&mut node);
        let mut cells: BTreeMap<u8, Cell> = BTreeMap::new();
        let mut values: BTreeMap<(u8, u128), Vec<u8>> = BTreeMap::new();

        for step in steps {
            match step {
                Step::PutCell { key, cursor, value } => {
                    let value = value.map(|byte| vec![byte; 300]);
                    put_cell(&mut peer, &mut node, &[key], cursor, value.as_deref());
                    let is_newer = cells.get(&key).is_none_or(|(known, _)| *known < cursor);
                    if is_newer {
                        cells.insert(key, (cursor, value));
                    }
                }
                Step::PutValue { key, id } => {
                    let value = vec![key, u8::try_from(id).unwrap()];
                    let key_bytes = [key];
                    let request = StateRequest::PutValue {
                        object: object(&key_bytes),
                        id: ValueId(id),
                        at: SeqNum::ZERO,
                        value: ValueSource::Inline(&value),
                    };
                    peer.request(&mut node, request, assert_done);
                    values.insert((key, id), value);
                }
                Step::Get { key } => {
                    prop_assert_eq!(get_cell(&mut peer, &mut node, &[key]), cells.get(&key).cloned());
                    for id in 0..3 {
                        let found = get_value(&mut peer, &mut node, &[key], id);
                        prop_assert_eq!(found, values.get(&(key, id)).cloned());
                    }
                }
                Step::Restart { loses_database } => {
                    drop(node);
                    if loses_database {
                        fs::remove_dir_all(dir.path().join("node-1/store")).unwrap();
                    }
                    node = Node::open(dir.path(), 1);
                    (peer, _) = engine(&mut node);
                }
            }
        }

        for key in 0..5 {
            prop_assert_eq!(get_cell(&mut peer, &mut node, &[key]), cells.get(&key).cloned());
        }
    }
}

#[test]
fn a_write_is_neither_answered_nor_read_before_it_is_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    put_cell(&mut peer, &mut node, b"k", 1, Some(b"old"));
    assert_eq!(get_cell(&mut peer, &mut node, b"k"), Some((1, Some(b"old".to_vec()))));

    node.disk.control.borrow_mut().holds_completions = true;
    let before = node.disk.control.borrow().writes;
    peer.send_request(put_cell_request(b"k", 2, Some(b"new")));
    peer.send_request(StateRequest::GetCell { object: object(b"k"), landing: None });

    let disk = node.disk.clone();
    run_until(&mut [&mut node], &mut [&mut peer], |_, _| disk.control.borrow().writes > before);
    for _ in 0..20 {
        node.turn();
        peer.turn();
    }
    assert!(peer.inbox.is_empty(), "the node must not answer before the flush");

    node.disk.control.borrow_mut().holds_completions = false;
    run_until(&mut [&mut node], &mut [&mut peer], |_, peers| peers[0].inbox.len() == 2);
    assert_eq!(get_cell(&mut peer, &mut node, b"k"), Some((2, Some(b"new".to_vec()))));
}

#[test]
fn an_older_write_that_is_still_under_way_does_not_hide_a_newer_value() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    put_cell(&mut peer, &mut node, b"k", 5, Some(b"newer"));

    // After a restart, the node cannot tell from its memory that the next write is older than this one.
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    // Once a record is durable, the start of the node is over. From then on, no write completes.
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(1);
    sequencer.wait_until_durable(&mut node);

    node.disk.control.borrow_mut().holds_completions = true;
    peer.send_request(put_cell_request(b"k", 3, Some(b"older")));
    peer.send_request(StateRequest::GetRank { object: object(b"k") });
    let found = peer.expect(&mut [&mut node], |message| match message {
        Message::StateAnswer { reply: StateReply::Rank(found), .. } => Some(*found),
        _ => None,
    });
    assert_eq!(found, Some(rank(5)));

    node.disk.control.borrow_mut().holds_completions = false;
    run_until(&mut [&mut node], &mut [&mut peer], |_, peers| !peers[0].inbox.is_empty());
    assert_eq!(get_cell(&mut peer, &mut node, b"k"), Some((5, Some(b"newer".to_vec()))));
}

#[test]
fn a_failed_flush_of_the_state_log_stops_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    put_cell(&mut peer, &mut node, b"k", 1, Some(b"kept"));

    node.disk.control.borrow_mut().fail_next = Some(std::io::ErrorKind::StorageFull);
    peer.send_request(put_cell_request(b"k", 2, Some(b"lost")));
    run_until(&mut [&mut node], &mut [&mut peer], |nodes, _| nodes[0].error.is_some());
    assert!(peer.inbox.is_empty());

    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let (cursor, _) = get_cell(&mut peer, &mut node, b"k").unwrap();
    assert!(cursor >= 1);
}

#[test]
fn a_large_value_is_written_through_the_staging_region_and_read_into_the_landing() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, region) = engine(&mut node);

    let value: Vec<u8> = (0..3_000_000u32).map(|n| (n * 7 % 251) as u8).collect();
    let to = RemoteSpan { region: halfmoon_transport::RegionId(region), offset: 640 };
    peer.endpoint.write(peer.lane, to, Source::bytes(&value), None).unwrap();
    let len = u32::try_from(value.len()).unwrap();
    let put = StateRequest::PutValue {
        object: object(b"big"),
        id: ValueId(5),
        at: SeqNum::ZERO,
        value: ValueSource::Staged { offset: 640, len, crc: crc32c(&value) },
    };
    peer.request(&mut node, put, assert_done);

    // The value is still there after the node has lost its memory and its embedded database.
    drop(node);
    fs::remove_dir_all(dir.path().join("node-1/store")).unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let (landing, region) = peer.expose(4 << 20);
    let get = |capacity| StateRequest::GetValue {
        object: object(b"big"),
        id: ValueId(5),
        landing: Some(Landing { region, offset: 64, capacity }),
    };

    peer.request(&mut node, get(1000), |reply| {
        assert_eq!(*reply, StateReply::NeedRoom { len });
    });
    peer.request(&mut node, get(len), |reply| {
        let staged = ValueSource::Staged { offset: 0, len, crc: 0 };
        assert_eq!(*reply, StateReply::Value(Some((SeqNum(0), Some(staged)))));
    });
    let mut landed = vec![0; value.len()];
    memory::copy_out(landing.words(), 64, &mut landed).unwrap();
    assert!(landed == value);

    let without_landing =
        StateRequest::GetValue { object: object(b"big"), id: ValueId(5), landing: None };
    peer.request(&mut node, without_landing, |reply| {
        assert_eq!(*reply, StateReply::NeedRoom { len })
    });
}

#[test]
fn a_staged_value_that_is_not_the_one_announced_is_refused_and_its_lane_stays() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, region) = engine(&mut node);

    let value = vec![7; 100_000];
    let to = RemoteSpan { region: halfmoon_transport::RegionId(region), offset: 64 };
    peer.endpoint.write(peer.lane, to, Source::bytes(&value), None).unwrap();
    let (len, crc) = (100_000, crc32c(&value));
    let put = |crc| StateRequest::PutCell {
        object: object(b"k"),
        rank: rank(1),
        at: SeqNum::MAX,
        value: Some(ValueSource::Staged { offset: 64, len, crc }),
    };

    peer.request(&mut node, put(crc ^ 1), |reply| {
        assert_matches!(reply, StateReply::Failed(_));
    });
    assert_eq!(get_cell(&mut peer, &mut node, b"k"), None);

    peer.request(&mut node, put(crc), assert_done);
}

#[test]
fn a_binary_can_be_read_once_all_pieces_are_there_if_its_hash_is_right() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let binary: Vec<u8> = (0..2 * BINARY_PIECE_BYTES + 77).map(|n| (n % 253) as u8).collect();
    let (hash, total) = (*blake3::hash(&binary).as_bytes(), binary.len() as u64);
    let put_piece = |peer: &mut Peer, node: &mut Node, hash, index: usize| {
        let start = index * BINARY_PIECE_BYTES;
        let end = (start + BINARY_PIECE_BYTES).min(binary.len());
        let (at, bytes) = (SeqNum(1), &binary[start..end]);
        let request = StateRequest::PutBinary { hash, total, offset: start as u64, at, bytes };
        peer.request(node, request, assert_done);
    };

    let get = |peer: &mut Peer, node: &mut Node, hash, offset| {
        let request = StateRequest::GetBinary { hash, offset };
        peer.request(node, request, |reply| match reply {
            StateReply::NoBinary => None,
            StateReply::Binary { total: found, bytes } => {
                assert_eq!(*found, total);
                Some(bytes.to_vec())
            }
            other => panic!("{other:?}"),
        })
    };

    assert_eq!(get(&mut peer, &mut node, hash, 0), None);

    put_piece(&mut peer, &mut node, hash, 0);
    put_piece(&mut peer, &mut node, hash, 2);
    assert_eq!(get(&mut peer, &mut node, hash, 0), None, "a piece is missing");

    put_piece(&mut peer, &mut node, hash, 1);
    let mut found = Vec::new();
    while let Some(piece) = get(&mut peer, &mut node, hash, found.len() as u64) {
        if piece.is_empty() {
            break;
        }
        found.extend(piece);
    }
    assert!(found == binary);

    let middle = get(&mut peer, &mut node, hash, 1000).unwrap();
    assert_eq!(middle[..], binary[1000..BINARY_PIECE_BYTES]);

    for index in 0..3 {
        put_piece(&mut peer, &mut node, [9; 32], index);
    }
    assert_eq!(get(&mut peer, &mut node, [9; 32], 0), None, "its hash is wrong");
}

#[test]
fn segments_of_the_state_log_are_dropped_once_the_database_has_their_entries_durably() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let value = vec![5; 30_000];
    let rounds = 60u64;

    // Write many cells at once, so that the state log is ahead of the database.
    for first in (1..=rounds).step_by(12) {
        for cursor in first..first + 12 {
            for key in [1, 2] {
                peer.send_request(put_cell_request(&[key], cursor, Some(&value)));
            }
        }

        run_until(&mut [&mut node], &mut [&mut peer], |_, peers| peers[0].inbox.len() == 24);
        peer.inbox.clear();
    }

    let segments = || {
        let files = fs::read_dir(dir.path().join("node-1/state")).unwrap();
        files.filter(|file| file.as_ref().unwrap().path().is_file()).count()
    };
    // The cells had 3.6 MB in all, and a segment has 0.5 MiB. So most segments have to be dropped.
    run_until(&mut [&mut node], &mut [&mut peer], |_, _| segments() <= 4);

    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    for key in [1, 2] {
        let (cursor, _) = get_cell(&mut peer, &mut node, &[key]).unwrap();
        assert_eq!(cursor, rounds);
    }

    // Without the database's files the state is gone, and the node must not report it as absent.
    drop((node, peer));
    fs::remove_dir_all(dir.path().join("node-1/store")).unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let request = StateRequest::GetRank { object: object(&[1]) };
    peer.request(&mut node, request, |reply| {
        assert_eq!(*reply, StateReply::Failed("this node still copies the state"));
    });
}

#[test]
fn a_request_that_breaks_the_rules_closes_its_lane_and_harms_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut good, _) = engine(&mut node);
    let outside = ValueSource::Staged { offset: u64::MAX - 3, len: 8, crc: 0 };
    let beyond = ValueSource::Staged { offset: (4 << 20) - 4, len: 8, crc: 0 };
    let endless = ValueSource::Staged { offset: 0, len: u32::MAX, crc: 0 };
    let put = |value| StateRequest::PutValue {
        object: object(b"x"),
        id: ValueId(1),
        at: SeqNum::ZERO,
        value,
    };

    let piece = StateRequest::PutBinary {
        hash: [0; 32],
        total: 3,
        offset: 2,
        at: SeqNum(1),
        bytes: b"four",
    };
    for request in [put(outside), put(beyond), put(endless), piece] {
        let (mut bad, _) = engine(&mut node);
        bad.send_request(request);
        run_until(&mut [&mut node], &mut [&mut bad], |_, peers| peers[0].is_down);
    }

    put_cell(&mut good, &mut node, b"k", 1, Some(b"value"));
    assert_eq!(get_cell(&mut good, &mut node, b"k"), Some((1, Some(b"value".to_vec()))));
}

#[test]
fn a_request_with_a_landing_that_was_not_exposed_closes_only_its_own_lane() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut bad, _) = engine(&mut node);
    let (mut good, _) = engine(&mut node);
    put_cell(&mut good, &mut node, b"k", 1, Some(&[1; 9000]));
    let landing = Some(Landing { region: 4_000_000, offset: 0, capacity: 10_000 });
    bad.send_request(StateRequest::GetCell { object: object(b"k"), landing });
    run_until(&mut [&mut node], &mut [&mut bad], |_, peers| peers[0].is_down);
    assert_eq!(get_cell(&mut good, &mut node, b"k"), Some((1, Some(vec![1; 9000]))));
}

#[test]
fn every_write_to_the_disk_is_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    let (mut peer, _) = engine(&mut node);
    sequencer.stream(5);
    sequencer.wait_until_durable(&mut node);
    put_cell(&mut peer, &mut node, b"k", 1, None);
    let disk = node.disk.control.borrow();
    assert!(disk.writes > 4);
    assert_eq!(disk.writes, disk.durable_writes);
}

#[test]
fn requests_of_an_epoch_that_has_ended_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    let object = ObjectKey { table: "t", key: b"k" };
    let put = |id, bytes| StateRequest::PutValue {
        object,
        id: ValueId(id),
        at: SeqNum::ZERO,
        value: ValueSource::Inline(bytes),
    };

    let get = |id| StateRequest::GetValue { object, id: ValueId(id), landing: None };
    let mut answer_in = |epoch, node: &mut Node, request| {
        peer.epoch = epoch;
        peer.request(node, request, |reply| match reply {
            StateReply::Done => "done".to_owned(),
            StateReply::Value(None) => "absent".to_owned(),
            StateReply::Value(Some(_)) => "there".to_owned(),
            StateReply::Failed(why) => (*why).to_owned(),
            other => panic!("{other:?}"),
        })
    };

    Sequencer::open(2, &mut node);
    assert_eq!(answer_in(2, &mut node, put(1, b"one")), "done");

    let sequencer = Sequencer::open(3, &mut node);
    for request in [put(2, b"two"), get(1)] {
        assert_eq!(answer_in(2, &mut node, request), "the epoch is over");
    }
    assert_eq!(answer_in(3, &mut node, get(1)), "there");
    assert_eq!(answer_in(3, &mut node, get(2)), "absent");

    // A node that has not promised the epoch yet serves peers that are in it.
    assert_eq!(answer_in(4, &mut node, put(2, b"two")), "done");

    drop(sequencer);
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let (mut peer, _) = engine(&mut node);
    peer.epoch = 2;
    let refused = peer.request(&mut node, get(1), |reply| matches!(reply, StateReply::Failed(_)));
    assert!(refused, "the promise holds after a restart");
}

//! Tests the snapshots that a running node keeps for backups. A snapshot is the state as it was at one
//! moment.

use std::collections::BTreeMap;
use std::time::Instant;

use halfmoon_storage::MergedSnapshots;
use halfmoon_wire::*;

use crate::support::*;

const OBSERVER: u32 = 900;

/// Sends the write of a cell, without waiting. The writer knows the log up to `at`.
fn send_put(peer: &mut Peer, key: u8, cursor: u64, at: u64) {
    let key = [key];
    let object = ObjectKey { table: "t", key: &key };
    let rank = WriteRank { cursor: SeqNum(cursor), counter: 0, instance: InstanceId(1) };
    let value = Some(ValueSource::Inline(b"v"));
    peer.send_request(StateRequest::PutCell { object, rank, at: SeqNum(at), value });
}

/// Waits until one more write is acknowledged.
fn wait_for_answer(peer: &mut Peer, node: &mut Node) {
    peer.expect(&mut [node], |message| match message {
        Message::StateAnswer { reply, .. } => {
            assert_eq!(*reply, StateReply::Done);
            Some(())
        }
        _ => None,
    });
}

/// Requests a snapshot at a position of the log.
fn take_snapshot(peer: &mut Peer, node: &mut Node, from: u64) -> Result<BackupSnapshot, String> {
    peer.request(node, StateRequest::Snapshot { from: SeqNum(from) }, |reply| match reply {
        StateReply::Snapshot(snapshot) => Ok(*snapshot),
        StateReply::Failed(why) => Err((*why).to_owned()),
        other => panic!("{other:?}"),
    })
}

/// Reads the snapshot. Returns the cursor of each cell, by key.
fn read_snapshot(peer: &mut Peer, node: &mut Node) -> BTreeMap<u8, u64> {
    let mut merged = MergedSnapshots::new(&[(NodeId(1), peer.lane)], 1, Instant::now());
    let mut cells = BTreeMap::new();
    while !merged.is_over() {
        while let Some((_, request)) = merged.ask(Instant::now()) {
            peer.endpoint.send(peer.lane, &[&request]).unwrap();
        }

        let lane = peer.lane;
        peer.expect(&mut [node], |message| match message {
            Message::StateAnswer { token, reply } => {
                Some(merged.answer(lane, *token, reply, Instant::now()).unwrap())
            }
            _ => None,
        });
        while let Some(put) = merged.take() {
            if put.key.first() == Some(&b'c') {
                let cursor = u64::from_le_bytes(*put.value.first_chunk().unwrap());
                cells.insert(*put.key.last().unwrap(), cursor);
            }
        }
    }

    cells
}

#[test]
fn a_snapshot_has_what_was_accepted_before_it_and_nothing_later() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(9);
    sequencer.wait_until_durable(&mut node);
    let end = sequencer.end;
    let mut engine = Peer::dial(WireRole::Engine, 200, &mut node);
    let mut backup = Peer::dial(WireRole::Observer, OBSERVER, &mut node);
    send_put(&mut engine, 1, 3, end);
    wait_for_answer(&mut engine, &mut node);

    // When the snapshot is taken, these writes are accepted, but neither flushed nor in the database.
    node.disk.control.borrow_mut().holds_completions = true;
    send_put(&mut engine, 1, 4, end);
    send_put(&mut engine, 2, 5, end - 1);
    run_until(&mut [&mut node], &mut [&mut engine], |nodes, _| {
        nodes[0].role.metrics().snapshot().state_requests == 3
    });

    backup.send_request(StateRequest::Snapshot { from: SeqNum(end) });
    run_until(&mut [&mut node], &mut [&mut backup], |nodes, _| {
        nodes[0].role.metrics().snapshot().views == 1
    });

    // These are accepted later.
    send_put(&mut engine, 2, 7, end);
    send_put(&mut engine, 3, 8, end);
    run_until(&mut [&mut node], &mut [&mut engine], |nodes, _| {
        nodes[0].role.metrics().snapshot().state_requests == 5
    });
    node.disk.control.borrow_mut().holds_completions = false;

    let snapshot = backup.expect(&mut [&mut node], |message| match message {
        Message::StateAnswer { reply: StateReply::Snapshot(snapshot), .. } => Some(*snapshot),
        _ => None,
    });
    assert_eq!(
        (snapshot.epoch, snapshot.end, snapshot.latest),
        (Epoch(1), SeqNum(end), SeqNum(end))
    );
    let expected = BTreeMap::from([(1, 4), (2, 5)]);
    assert_eq!(read_snapshot(&mut backup, &mut node), expected);

    // The test has not taken the answers to the four writes before this one yet.
    send_put(&mut engine, 1, 9, end);
    for _ in 0..5 {
        wait_for_answer(&mut engine, &mut node);
    }
    assert_eq!(read_snapshot(&mut backup, &mut node), expected, "the snapshot must not change");
}

#[test]
fn a_snapshot_that_waits_for_a_write_is_not_folded_beyond_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(9);
    sequencer.wait_until_durable(&mut node);
    let mut engine = Peer::dial(WireRole::Engine, 200, &mut node);
    let mut backup = Peer::dial(WireRole::Observer, OBSERVER, &mut node);
    send_put(&mut engine, 1, 3, sequencer.end);
    wait_for_answer(&mut engine, &mut node);

    // The flush of this write takes long, and those of the log do not.
    node.disk.control.borrow_mut().holds_completions = true;
    send_put(&mut engine, 1, 4, sequencer.end);
    run_until(&mut [&mut node], &mut [&mut engine], |nodes, _| {
        !nodes[0].disk.done.borrow().is_empty()
    });
    backup.send_request(StateRequest::Snapshot { from: SeqNum(sequencer.end) });
    run_until(&mut [&mut node], &mut [&mut backup], |nodes, _| {
        nodes[0].role.metrics().snapshot().views == 1
    });
    let slow = node.disk.done.take();
    node.disk.control.borrow_mut().holds_completions = false;

    for _ in 0..3 {
        sequencer.stream(1);
        sequencer.report_progress(Progress::default());
        sequencer.wait_until_durable(&mut node);
    }
    node.disk.done.borrow_mut().extend(slow);
    let snapshot = backup.expect(&mut [&mut node], |message| match message {
        Message::StateAnswer { reply: StateReply::Snapshot(snapshot), .. } => Some(*snapshot),
        _ => None,
    });
    assert!(snapshot.folded <= snapshot.end, "{snapshot:?}");
    sequencer.fold_all(&mut node);
}

#[test]
fn a_snapshot_waits_for_its_position_and_names_the_latest_position_that_a_writer_knew() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut backup = Peer::dial(WireRole::Observer, OBSERVER, &mut node);
    assert!(take_snapshot(&mut backup, &mut node, 0).unwrap_err().contains("no sequencer"));

    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(4);
    sequencer.wait_until_durable(&mut node);
    let (end, from) = (sequencer.end, sequencer.end + 3);
    backup.send_request(StateRequest::Snapshot { from: SeqNum(from) });
    sequencer.stream(6);
    sequencer.wait_until_durable(&mut node);
    let snapshot = backup.expect(&mut [&mut node], |message| match message {
        Message::StateAnswer { reply: StateReply::Snapshot(snapshot), .. } => Some(*snapshot),
        _ => None,
    });
    assert!(snapshot.end.0 >= from && snapshot.latest.0 <= end, "{snapshot:?}");

    // This engine passes on a cell that it has read from another node. Its cursor is after the end of the log
    // here.
    let mut engine = Peer::dial(WireRole::Engine, 200, &mut node);
    send_put(&mut engine, 1, sequencer.end + 5, 2);
    // The table of this cell is unlogged, so the cell has a time in place of a position.
    send_put(&mut engine, 2, 1_700_000_000_000_000_000, 3);
    wait_for_answer(&mut engine, &mut node);
    wait_for_answer(&mut engine, &mut node);
    // The log does not grow, so the snapshot is taken after a while.
    let snapshot = take_snapshot(&mut backup, &mut node, u64::MAX).unwrap();
    assert_eq!((snapshot.end.0, snapshot.latest.0), (sequencer.end, sequencer.end + 5));

    let mut other = Peer::dial(WireRole::Observer, OBSERVER + 1, &mut node);
    assert!(take_snapshot(&mut other, &mut node, 0).unwrap_err().contains("another backup"));
    drop(backup);
    run_until(&mut [&mut node], &mut [&mut other], |nodes, _| {
        nodes[0].role.lanes().all(|lane| lane.node != NodeId(OBSERVER))
    });
    take_snapshot(&mut other, &mut node, 0).unwrap();
}

#[test]
fn a_tombstone_that_is_repeated_counts_with_its_cursor() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(9);
    sequencer.wait_until_durable(&mut node);

    let mut engine = Peer::dial(WireRole::Engine, 200, &mut node);
    let object = ObjectKey { table: "t", key: b"k" };
    let rank = WriteRank { cursor: SeqNum(4), ..WriteRank::default() };
    engine.send_request(StateRequest::PutCell { object, rank, at: SeqNum::MAX, value: None });
    wait_for_answer(&mut engine, &mut node);

    let mut backup = Peer::dial(WireRole::Observer, OBSERVER, &mut node);
    assert_eq!(take_snapshot(&mut backup, &mut node, 0).unwrap().latest, SeqNum(4));
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    let test = a_snapshot_has_what_was_accepted_before_it_and_nothing_later;
    assert_found(&[
        ("SnapshotMissesWrites", test),
        ("SnapshotHasLaterWrites", test),
        ("SnapshotFoldedFurther", a_snapshot_that_waits_for_a_write_is_not_folded_beyond_its_log),
    ]);
}

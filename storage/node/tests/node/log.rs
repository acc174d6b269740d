//! Tests the log of a running storage node: streams, seals, watermarks, reads, nodes that lag behind, and
//! failing disks.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use halfmoon_storage::limits::STAGINGS_MAX;
use halfmoon_storage::{NodeError, RoleConfig};
use halfmoon_wire::health::{Health, Probe, Setting};
use halfmoon_wire::*;

use crate::support::*;

#[test]
fn acknowledged_records_are_there_after_the_node_was_killed() {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = 0;
    for epoch in 1..=10 {
        let mut node = Node::open(dir.path(), 1);
        let mut sequencer = Sequencer::open(epoch, &mut node);
        assert!(sequencer.end >= acknowledged, "epoch {epoch} lacks acknowledged records");
        for _ in 0..20 {
            sequencer.stream(13);
        }
        sequencer.wait_until_durable(&mut node);
        acknowledged = sequencer.end;

        // These records are under way when the node is dropped.
        sequencer.stream(5);
        node.turn();
    }

    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(11, &mut node);
    let seqs = sequencer.read_all(&mut node);
    assert_eq!(seqs, (1..=sequencer.end).collect::<Vec<_>>());
    assert!(node.role.metrics().snapshot().log_reads_disk > 0, "some records come from the disk");
}

#[test]
fn a_node_writes_only_the_watermarks_of_the_requested_epoch_into_an_engines_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    let mut engine = Peer::dial(WireRole::Engine, 10, &mut node);
    let (word, region) = engine.expose_word();
    let (word_of_epoch_2, region_of_epoch_2) = engine.expose_word();

    engine.send(&Message::WatermarkHere { epoch: Epoch(2), region: region_of_epoch_2 });
    engine.send(&Message::WatermarkHere { epoch: Epoch(1), region });
    sequencer.stream(7);
    sequencer.wait_until_durable(&mut node);

    run_until(&mut [&mut node], &mut [&mut engine], |_, _| read_watermark(&word) == 7);
    assert_eq!(read_watermark(&word_of_epoch_2), 0);

    // Once the node has promised epoch 2, it publishes nothing of epoch 1 any more.
    sequencer.stream(3);
    let mut next = Sequencer::open(2, &mut node);
    next.stream(1);
    next.wait_until_durable(&mut node);
    assert!(read_watermark(&word) <= 7);
}

#[test]
fn records_that_a_new_epoch_lacks_are_cut_and_do_not_come_back_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut first = Sequencer::open(1, &mut node);
    first.stream(10);
    first.wait_until_durable(&mut node);

    // Other nodes have opened epoch 2, with a log that has only six of these records.
    let mut second = Sequencer {
        peer: Peer::dial(WireRole::Sequencer, 101, &mut node),
        epoch: 2,
        history: vec![
            EpochStart { epoch: Epoch(1), first: SeqNum(1) },
            EpochStart { epoch: Epoch(2), first: SeqNum(7) },
        ],
        end: 6,
        members: MEMBERS.to_vec(),
    };

    second.welcome(1);
    assert_eq!(second.expect_follow(&mut node), 7);

    second.stream(2);
    second.wait_until_durable(&mut node);
    assert_eq!(second.read_all(&mut node), (1..=8).collect::<Vec<_>>());

    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let mut third = Sequencer::open(3, &mut node);
    assert_eq!(third.end, 8);
    assert_eq!(third.history[..2], second.history[..]);
    assert_eq!(third.read_all(&mut node), (1..=8).collect::<Vec<_>>());
}

#[test]
fn a_promise_still_holds_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    Sequencer::open(5, &mut node);

    drop(node);
    let mut node = Node::open(dir.path(), 1);
    let mut old = Peer::dial(WireRole::Sequencer, 100, &mut node);
    old.send(&Message::Seal { epoch: Epoch(4) });
    let promised = old.expect(&mut [&mut node], |message| match message {
        Message::Sealed { promised, .. } => Some(*promised),
        _ => None,
    });
    assert_eq!(promised, Epoch(5));

    // The node does not confirm that epoch 4 is still current, either. It answers only the second request.
    old.send(&Message::Confirm { epoch: Epoch(4), token: 1 });
    old.send(&Message::Confirm { epoch: Epoch(5), token: 2 });
    let token = old.expect(&mut [&mut node], |message| match message {
        Message::Confirmed { token, .. } => Some(*token),
        _ => None,
    });
    assert_eq!(token, 2);
}

#[test]
fn a_node_tells_its_clock_and_keeps_the_time_of_the_log_for_the_next_sequencer() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    node.role.use_clock(|| 7);
    let probe = |node: &mut Node, epoch: u32, log_time_ns| {
        let mut sequencer = Peer::dial(WireRole::Sequencer, 100 + epoch, node);
        let probe = Probe { epoch: Epoch(epoch.into()), asked_ns: 5, log_time_ns };
        sequencer.send(&Message::Health(Health::Probe(probe)));
        sequencer.expect(&mut [node], |message| match message {
            Message::Health(Health::ProbeAnswer(answer)) => Some(answer.clone()),
            _ => None,
        })
    };

    let first = probe(&mut node, 1, None);
    assert_eq!((first.asked_ns, first.clock_ns, first.log_time_ns), (5, 7, None));
    assert_eq!(first.settings, [Setting::new("keep_results_s", 86_400)]);

    probe(&mut node, 1, Some(1 << 60));
    node.clock_ahead += Duration::from_nanos(1 << 40);
    assert!(probe(&mut node, 2, None).log_time_ns >= Some((1 << 60) + (1 << 40)));
}

#[test]
fn an_empty_node_fetches_records_that_the_sequencer_no_longer_has_from_another_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut up_to_date = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut up_to_date);
    for _ in 0..30 {
        sequencer.stream(100);
    }
    sequencer.wait_until_durable(&mut up_to_date);

    let mut empty = Node::open(dir.path(), 3);
    let mut second = Sequencer {
        peer: Peer::dial(WireRole::Sequencer, 100, &mut empty),
        epoch: 1,
        history: sequencer.history.clone(),
        end: sequencer.end,
        members: MEMBERS.to_vec(),
    };

    // The node also asks node 2, which does not exist.
    second.welcome(2901);
    let from = second.peer.expect(&mut [&mut empty, &mut up_to_date], |message| match message {
        Message::Follow { from } => Some(from.0),
        _ => None,
    });
    assert!(from >= 2901);

    second.end = from - 1;
    second.wait_until_durable(&mut empty);
    assert_eq!(second.read_all(&mut empty), (1..from).collect::<Vec<_>>());
}

#[test]
fn missing_records_are_fetched_from_the_members_of_the_current_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let mut up_to_date = Node::open(dir.path(), 1);
    let mut first = Sequencer::open(1, &mut up_to_date);
    for _ in 0..10 {
        first.stream(100);
    }
    first.wait_until_durable(&mut up_to_date);

    let mut empty = Node::open(dir.path(), 3);
    let mut second = Sequencer {
        peer: Peer::dial(WireRole::Sequencer, 100, &mut empty),
        epoch: 1,
        history: first.history.clone(),
        end: first.end,
        // Node 2 does not exist.
        members: vec![NodeId(2), NodeId(3)],
    };

    second.welcome(901);
    for _ in 0..100 {
        empty.turn();
        second.peer.turn();
    }

    let is_follow = |bytes: &Vec<u8>| matches!(Message::parse(bytes), Ok(Message::Follow { .. }));
    assert!(!second.peer.inbox.iter().any(is_follow), "no member has the records");

    // Node 1 is a member of the next epoch.
    let mut next = Sequencer::open(2, &mut up_to_date);
    next.stream(1);
    next.wait_until_durable(&mut up_to_date);
    (second.epoch, second.history, second.end) = (2, next.history.clone(), next.end);
    second.members = MEMBERS.to_vec();
    second.welcome(901);
    let from = second.peer.expect(&mut [&mut empty, &mut up_to_date], |message| match message {
        Message::Follow { from } => Some(from.0),
        _ => None,
    });
    assert!(from >= 901);
}

#[test]
fn a_failed_flush_stops_the_node_and_its_records_are_not_acknowledged() {
    for is_short in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::open(dir.path(), 1);
        let mut sequencer = Sequencer::open(1, &mut node);
        sequencer.stream(9);
        sequencer.wait_until_durable(&mut node);
        {
            let mut disk = node.disk.control.borrow_mut();
            disk.shorten_next = is_short;
            disk.fail_next = (!is_short).then_some(std::io::ErrorKind::Other);
        }
        for _ in 0..40 {
            sequencer.stream(30);
        }

        run_until(&mut [&mut node], &mut [&mut sequencer.peer], |nodes, _| {
            nodes[0].error.is_some()
        });
        let error = node.error.take().unwrap();
        assert_matches!(error, NodeError::Flush { .. }, "{error}");
        assert!(error.to_string().contains("start the node again"), "{error}");

        for bytes in &sequencer.peer.inbox {
            let message = Message::parse(bytes).unwrap();
            assert!(!matches!(message, Message::Durable { seq, .. } if seq > SeqNum(9)));
        }

        drop(node);
        let mut node = Node::open(dir.path(), 1);
        assert!(Sequencer::open(2, &mut node).end >= 9);
    }
}

#[test]
fn a_node_without_room_for_a_segment_says_so_and_does_not_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.stream(9);
    sequencer.wait_until_durable(&mut node);

    // The next segment's file is written to a device that is always full.
    let new = dir.path().join("node-1/log/pool/new");
    std::os::unix::fs::symlink("/dev/full", new).unwrap();
    let lacks_room = |bytes: &Vec<u8>| {
        let Ok(Message::Status(status)) = Message::parse(bytes) else { return false };
        status.store.troubles.shortage == Shortage::Dire
    };
    // Send one message in each turn, because all of them together do not fit into the lane.
    let mut next = 10;
    run_until(&mut [&mut node], &mut [&mut sequencer.peer], |nodes, peers| {
        if next < 6000 {
            let (first, bytes) = (SeqNum(next), records(next..=next + 99, 1));
            peers[0].send(&Message::Stream { epoch: Epoch(1), first, records: &bytes });
            next += 100;
        }
        assert!(nodes[0].error.is_none(), "{:?}", nodes[0].error);
        peers[0].send(&Message::AskStatus);
        next >= 6000 && peers[0].inbox.iter().any(lacks_room)
    });

    let mut acknowledged = 9;
    for bytes in &sequencer.peer.inbox {
        if let Ok(Message::Durable { seq, .. }) = Message::parse(bytes) {
            acknowledged = acknowledged.max(seq.0);
        }
    }
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    assert!(Sequencer::open(2, &mut node).end >= acknowledged);
}

/// Changes one bit in the first segment of node 1.
fn damage(dir: &std::path::Path, offset: u64) {
    let path = dir.join("node-1/log/0000000000000001.seg");
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

#[test]
fn a_node_starts_after_an_unfinished_write_but_not_with_a_damaged_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    for _ in 0..5 {
        sequencer.stream(1);
        sequencer.wait_until_durable(&mut node);
    }

    drop(node);
    // Each batch has one block: Start, Open, Promise, and then five batches with a record each. Nothing on
    // the disk says that the last one was durable, so the damage looks like an unfinished write.
    damage(dir.path(), 7 * 4096 + 100);
    let mut node = Node::open(dir.path(), 1);
    assert_eq!(Sequencer::open(2, &mut node).end, 4);

    // Later batches say that the second record was durable.
    drop(node);
    damage(dir.path(), 4 * 4096 + 100);
    let error = Node::try_open(config(dir.path(), 1), dir.path()).err().unwrap();
    let text = error.to_string();
    assert_matches!(error, NodeError::Corrupt { .. }, "{text}");
    assert!(text.contains("segment 1 is damaged at byte 16384"), "{text}");
    assert!(text.contains("`halfmoon node replace OLD NEW`"), "{text}");
}

#[test]
fn a_node_refuses_a_directory_that_it_cannot_use() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 1);
    let refusal = |config| Node::try_open(config, dir.path()).err().unwrap();
    assert_matches!(refusal(config(dir.path(), 1)), NodeError::Locked { .. });

    // The directory belongs to node 1.
    drop(node);
    let mut node = Node::open(dir.path(), 1);
    Sequencer::open(1, &mut node);
    drop(node);
    let other_node = RoleConfig { node: NodeId(2), ..config(dir.path(), 1) };
    assert!(refusal(other_node).to_string().contains("its own directory"));

    // All segments are lost.
    let segments = dir.path().join("node-1/log");
    for file in fs::read_dir(&segments).unwrap() {
        let path = file.unwrap().path();
        if path.is_file() {
            fs::remove_file(path).unwrap();
        }
    }
    assert_matches!(refusal(config(dir.path(), 1)), NodeError::Corrupt { .. });

    // The directory cannot be created.
    fs::write(dir.path().join("file"), "").unwrap();
    let data_dir = dir.path().join("file/data");
    let in_file = RoleConfig { data_dir, ..config(dir.path(), 1) };
    assert!(refusal(in_file).to_string().contains("data directory that it may write to"));
}

#[test]
fn a_node_refuses_an_invalid_segment_size() {
    let dir = tempfile::tempdir().unwrap();
    let config = RoleConfig { segment_bytes: 1000, ..config(dir.path(), 1) };
    let error = Node::try_open(config, dir.path()).err().unwrap();
    assert!(error.to_string().contains("multiple of 4096"), "{error}");
}

#[test]
fn a_peer_that_breaks_the_rules_is_disconnected_and_harms_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut node);

    let bad_messages: [&[u8]; 4] = [
        b"",
        b"\xffnoise",
        &Message::Seal { epoch: Epoch(9) }.to_bytes(),
        &Message::Tail { token: 1, seq: SeqNum(1), time_ns: None, doubt_ns: 0 }.to_bytes(),
    ];
    for bad_message in bad_messages {
        let mut engine = Peer::dial(WireRole::Engine, 10, &mut node);
        engine.endpoint.send(engine.lane, &[bad_message]).unwrap();
        run_until(&mut [&mut node], &mut [&mut engine], |_, peers| peers[0].is_down);
    }

    let mut false_sequencer = Peer::dial(WireRole::Sequencer, 102, &mut node);
    let after_a_gap = record(5, 1, b"payload");
    false_sequencer.send(&Message::Stream {
        epoch: Epoch(1),
        first: SeqNum(1),
        records: &after_a_gap,
    });
    run_until(&mut [&mut node], &mut [&mut false_sequencer], |_, peers| peers[0].is_down);
    sequencer.stream(4);
    sequencer.wait_until_durable(&mut node);
}

/// While a node lags behind, its sequencer gets new records, and can no longer send the oldest ones. So the
/// node asks other nodes again and again.
#[test]
fn a_node_that_catches_up_closes_the_lanes_that_it_no_longer_needs() {
    let dir = tempfile::tempdir().unwrap();
    let mut up_to_date = Node::open(dir.path(), 1);
    let mut sequencer = Sequencer::open(1, &mut up_to_date);
    for _ in 0..60 {
        sequencer.stream(300);
    }
    sequencer.wait_until_durable(&mut up_to_date);

    let mut behind = Node::open(dir.path(), 3);
    let mut second = Sequencer {
        peer: Peer::dial(WireRole::Sequencer, 100, &mut behind),
        epoch: 1,
        history: sequencer.history.clone(),
        end: sequencer.end,
        members: vec![NodeId(1), NodeId(3)],
    };

    let mut from = 1;
    let mut rounds = 0;
    while from + 100 < second.end {
        second.welcome(from + 1);
        from = second.peer.expect(&mut [&mut behind, &mut up_to_date], |message| match message {
            Message::Follow { from } => Some(from.0),
            _ => None,
        });
        rounds += 1;
    }

    let lanes = up_to_date.role.endpoint_mut().lanes().count();
    assert!(lanes <= 3, "{lanes} lanes after {rounds} rounds");
}

#[test]
fn an_engine_gets_a_staging_region_once_another_engine_has_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut dial = |id| Peer::dial(WireRole::Engine, id, &mut node);
    let mut engines: Vec<Peer> = (0..STAGINGS_MAX as u32).map(|index| dial(10 + index)).collect();
    let mut last = dial(9);
    for _ in 0..20 {
        node.turn();
        last.turn();
    }
    assert!(last.inbox.is_empty());

    engines.truncate(32);
    last.expect(&mut [&mut node], |message| {
        matches!(message, Message::Staging { .. }).then_some(())
    });
}

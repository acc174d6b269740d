//! Tests of standbys and takeovers.

use std::net::TcpListener;

use halfmoon_sequencer::{Now, Request, Turn};
use halfmoon_wire::{Condition, Epoch, Message, SeqNum, Tag};

use crate::cluster::*;
use crate::peers::*;

/// The condition that tag 1 has this length.
fn length(length: u64) -> [Condition; 1] {
    [Condition::Length { tag: Tag(1), length }]
}

#[test]
fn a_standby_takes_over_at_once_without_reading_the_log_again() {
    let mut cluster = Cluster::new();
    let engine = cluster.connect_engine(FIRST);
    for local in 1..=50 {
        cluster.engines[engine].append(1, local, &length(local - 1), &[7; 300]);
    }
    cluster.wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(51));
    cluster.add_standby(SECOND);

    let before = cluster.now;
    cluster.kill(FIRST);
    cluster.wait_until_open(SECOND);
    assert_eq!(cluster.now, before, "the takeover does not wait");
    assert_eq!(cluster.store.epoch_requests, [EpochRequest { node: SECOND, after: 1 }]);
    assert_eq!(cluster.recovery_reads(), 0);

    // The new sequencer knows the log, and continues it.
    let engine = cluster.connect_engine(SECOND);
    cluster.engines[engine].send(&Message::Follow { from: SeqNum(1) });
    cluster.engines[engine].append(2, 50, &length(49), &[7; 300]);
    cluster.engines[engine].append(2, 51, &length(50), &[7; 300]);
    cluster.wait_until(|cluster| cluster.engines[engine].stream().len() == 53);

    let locals: Vec<u64> =
        cluster.engines[engine].stream().iter().map(|record| record.origin().local.0).collect();
    // Opening records have the id 0.
    assert_eq!(locals[..51], (0..=50).collect::<Vec<_>>());
    assert_eq!(locals[51..], [0, 51], "append 50 was in the log already");
    assert_eq!(cluster.role(SECOND).metrics().snapshot().duplicates, 1);
}

#[test]
fn a_standby_takes_over_from_a_silent_sequencer_after_the_suspicion_timeout() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.pass_time(3 * SUSPECT_MS);
    assert_eq!(cluster.store.epoch_requests, [], "an idle sequencer sends heartbeats");

    cluster.pause(FIRST);
    cluster.pass_time(SUSPECT_MS - 30);
    assert_eq!(cluster.store.epoch_requests, []);

    cluster.pass_time(60);
    assert_eq!(cluster.store.epoch_requests, [EpochRequest { node: SECOND, after: 1 }]);

    cluster.wait_until_open(SECOND);
}

#[test]
fn a_standby_that_was_paused_does_not_suspect_the_active_sequencer() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);

    cluster.pause(SECOND);
    cluster.pass_time(500);
    cluster.now.mono_ns += 60_000 * MS;

    // The standby goes on, and gets no new heartbeat during its first turns.
    cluster.resume(SECOND);
    cluster.pause(FIRST);
    cluster.turns(20);
    cluster.resume(FIRST);
    cluster.pass_time(500);
    assert_eq!(cluster.store.epoch_requests, []);
}

#[test]
fn one_of_two_standbys_takes_over_and_the_other_watches_it() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.add_standby(THIRD);
    cluster.kill(FIRST);
    cluster.wait_until(|cluster| cluster.store.epoch_requests.len() == 2);

    let winner = cluster.store.active;
    let loser = if winner == SECOND { THIRD } else { SECOND };
    cluster.wait_until_open(winner);
    cluster.wait_until_learned(loser);
    cluster.pass_time(3 * SUSPECT_MS);
    assert_eq!(cluster.store.epoch, 2, "the loser does not take another epoch");

    cluster.kill(winner);
    cluster.wait_until_open(loser);
    assert_eq!((cluster.store.epoch, cluster.store.active), (3, loser));
}

#[test]
fn the_next_standby_takes_over_from_one_that_dies_during_its_takeover() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.add_standby(THIRD);
    cluster.kill(FIRST);
    cluster.wait_until(|cluster| cluster.store.epoch == 2);
    let (winner, loser) =
        if cluster.store.active == SECOND { (SECOND, THIRD) } else { (THIRD, SECOND) };
    cluster.kill(winner);
    cluster.wait_while_time_passes(|cluster| cluster.store.epoch == 3);
    assert_eq!(cluster.store.active, loser);

    cluster.wait_until_open(loser);
}

#[test]
fn a_sequencer_that_has_just_taken_over_gets_the_whole_suspicion_timeout() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.add_standby(THIRD);

    // The address of the sequencer that takes over is not published yet.
    cluster.store.addresses.clear();
    cluster.kill(FIRST);
    cluster.wait_until(|cluster| cluster.store.epoch_requests.len() == 2);
    cluster.turns(50);
    assert_eq!(cluster.store.epoch_requests.len(), 2, "no time has passed");
    cluster.pause(cluster.store.active);

    cluster.pass_time(SUSPECT_MS - 30);
    assert_eq!(cluster.store.epoch, 2);

    cluster.pass_time(100);
    assert_eq!(cluster.store.epoch, 3, "the winner has not sent a heartbeat in time");
}

#[test]
fn a_sequencer_that_is_started_again_stands_by() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.kill(FIRST);
    cluster.wait_until_open(SECOND);
    cluster.add_standby(FIRST);
    cluster.pass_time(3 * SUSPECT_MS);
    assert_eq!((cluster.store.epoch, cluster.store.active), (2, SECOND));

    cluster.kill(SECOND);
    cluster.wait_until_open(FIRST);
    assert_eq!((cluster.store.epoch, cluster.store.active), (3, FIRST));
}

#[test]
fn what_a_deposed_sequencer_still_orders_is_never_committed() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    let engine = cluster.connect_engine(FIRST);
    cluster.engines[engine].send(&Message::Follow { from: SeqNum(1) });
    cluster.engines[engine].append(1, 1, &length(0), b"before");
    cluster.wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(2));
    cluster.wait_until_learned(SECOND);

    // The first sequencer is paused while an append is on its way to it.
    cluster.pause(FIRST);
    cluster.engines[engine].append(1, 2, &length(1), b"to the old one");
    cluster.engines[engine].send(&Message::AskTail { token: 7 });
    cluster.pass_time(2 * SUSPECT_MS);
    cluster.wait_until_open(SECOND);
    let other = cluster.connect_engine(SECOND);
    cluster.engines[other].append(2, 2, &length(1), b"to the new one");
    cluster.wait_until(|cluster| cluster.role(SECOND).status().committed == SeqNum(4));

    // The first sequencer continues, and orders the append.
    cluster.resume(FIRST);
    cluster.wait_until(|cluster| cluster.role(FIRST).status().tail == SeqNum(3));
    cluster.engines[engine].append(1, 3, &length(2), b"more");
    cluster.wait_until(|cluster| cluster.role(FIRST).status().tail == SeqNum(4));
    cluster.wait_until(|cluster| cluster.storage.iter().all(|node| node.late_messages >= 2));
    let committed = cluster.role(FIRST).status().committed;
    assert_eq!(committed, SeqNum(2), "the records of the deposed sequencer are not committed");
    assert_eq!(cluster.engines[engine].tails(), [], "the request for the tail is not answered");

    for node in &cluster.storage {
        assert_eq!(node.log.len(), 4);
        assert!(node.log.iter().all(|bytes| !String::from_utf8_lossy(bytes).contains("old one")));
    }

    // The first sequencer learns that its epoch is over, and becomes a standby. Its engines notice.
    assert!(cluster.role(FIRST).note_taken_epoch(Epoch(2)));
    cluster.wait_until(|cluster| cluster.engines[engine].is_down);
    cluster.wait_until_learned(FIRST);
    assert_eq!(cluster.role(FIRST).status().standby.unwrap().learned, SeqNum(4));
}

#[test]
fn a_sequencer_stands_by_when_storage_nodes_have_promised_a_higher_epoch() {
    let mut cluster = Cluster::new();
    cluster.start(SECOND);
    (cluster.store.epoch, cluster.store.active) = (2, SECOND);
    cluster.role(SECOND).begin_epoch(new_epoch(2));
    cluster.wait_until_open(SECOND);

    // When the first sequencer dials the storage nodes again, it learns what they have promised.
    cluster.storage.iter_mut().for_each(Storage::close_lanes);
    cluster.wait_until_learned(FIRST);
    cluster.wait_until_open(SECOND);
}

#[test]
fn a_standby_that_lacks_many_records_gets_them_before_the_next_heartbeat() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    let engine = cluster.connect_engine(FIRST);
    cluster.wait_until_learned(SECOND);
    for local in 1..=300 {
        cluster.engines[engine].append(1, local, &length(local - 1), b"one of many");
    }
    // No time passes here, so there is no heartbeat.
    cluster
        .wait_until(|cluster| cluster.role(SECOND).status().standby.unwrap().learned > SeqNum(256));
}

#[test]
fn a_standby_forgets_learned_records_that_no_storage_node_has() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    let engine = cluster.connect_engine(FIRST);
    cluster.engines[engine].append(1, 1, &length(0), b"kept");
    cluster.wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(2));
    cluster.wait_until_learned(SECOND);

    cluster.hang_storage();
    cluster.engines[engine].append(1, 2, &length(1), b"lost");
    cluster.engines[engine].append(1, 3, &length(2), b"lost");
    let learned = |cluster: &mut Cluster| cluster.role(SECOND).status().standby.unwrap().learned;
    cluster.wait_until(|cluster| {
        cluster.now.mono_ns += MS;
        learned(cluster) == SeqNum(4)
    });
    assert_eq!(cluster.role(SECOND).status().standby.unwrap().committed, SeqNum(2));

    cluster.kill(FIRST);
    cluster.turns(5);
    cluster.resume_storage();
    cluster.storage.iter_mut().for_each(Storage::close_lanes);
    cluster.wait_until(|cluster| {
        cluster.now.mono_ns += MS;
        cluster.role(SECOND).status().committed == SeqNum(3)
    });

    // Another append takes the position of the lost record.
    let engine = cluster.connect_engine(SECOND);
    cluster.engines[engine].append(2, 9, &length(1), b"instead");
    cluster.wait_until(|cluster| cluster.role(SECOND).status().committed == SeqNum(4));
    assert_eq!(cluster.engines[engine].refusals(), []);
}

#[test]
fn a_standby_reads_from_storage_what_the_active_sequencer_no_longer_has() {
    let mut cluster = Cluster::with_window(0);
    let engine = cluster.connect_engine(FIRST);
    for local in 1..=60 {
        cluster.engines[engine].append(1, local, &length(local - 1), &vec![7; 200 * 1024]);
        cluster.wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(local + 1));
    }

    // The second storage node does not answer, and the others send three records at a time.
    cluster.storage[1].is_hanging = true;
    cluster.add_standby(SECOND);
    assert!(cluster.standby_reads() > 5);

    cluster.storage[1].is_hanging = false;
    cluster.kill(FIRST);
    cluster.wait_until_open(SECOND);
    assert_eq!(cluster.role(SECOND).status().tail, SeqNum(62));
    assert_eq!(cluster.recovery_reads(), 0);
}

#[test]
fn a_standby_that_reaches_no_quorum_of_storage_does_not_take_over() {
    let mut cluster = Cluster::new();
    cluster.cut_off = Some(SECOND);
    cluster.add_standby(SECOND);
    cluster.kill(FIRST);
    cluster.pass_time(4 * SUSPECT_MS);
    assert_eq!(cluster.store.epoch_requests, [], "its epoch could not open");

    cluster.cut_off = None;
    cluster.wait_while_time_passes(|cluster| cluster.store.epoch == 2);
    cluster.wait_until_open(SECOND);
}

#[test]
fn another_standby_takes_over_if_the_first_one_finds_no_quorum_of_storage() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.add_standby(THIRD);

    // The storage nodes do not hear the winner any more once it has taken the epoch.
    cluster.kill(FIRST);
    cluster.wait_until(|cluster| cluster.store.epoch == 2);
    let winner = cluster.store.active;
    cluster.storage.iter_mut().for_each(|node| node.deaf_to = Some(winner));
    cluster.wait_while_time_passes(|cluster| cluster.store.epoch > 2);

    assert_ne!(cluster.store.active, winner);
    cluster.wait_until_open(cluster.store.active);
}

#[test]
fn while_the_metadata_store_does_not_answer_no_standby_suspects_the_active_sequencer() {
    let mut cluster = Cluster::new();
    cluster.store.is_slow = true;
    cluster.start(SECOND);
    cluster.pass_time(3 * SUSPECT_MS);
    assert_eq!(cluster.store.waiting, [SECOND], "a standby asks once, and waits for the answer");

    cluster.store.is_slow = false;
    cluster.answer(SECOND, Request::FindActiveSequencer);
    cluster.wait_until_learned(SECOND);
    cluster.pass_time(3 * SUSPECT_MS);
    assert_eq!(cluster.store.epoch_requests, []);
}

#[test]
fn if_a_storage_node_hangs_while_its_log_is_read_another_one_is_asked() {
    let mut cluster = Cluster::new();
    let engine = cluster.connect_engine(FIRST);
    cluster.engines[engine].append(1, 1, &length(0), b"kept");
    cluster.wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(2));
    cluster.kill(FIRST);

    // No standby has learned the log, so it is read from a storage node, which hangs.
    cluster.storage.iter_mut().for_each(|node| node.answers_recoveries = false);
    cluster.start(SECOND);
    cluster.wait_while_time_passes(|cluster| {
        cluster.storage.iter().any(|node| node.recovery_reads > 0)
    });
    cluster.storage.iter_mut().for_each(|node| node.answers_recoveries = true);
    cluster.wait_while_time_passes(|cluster| cluster.role(SECOND).status().is_open);
    assert_eq!(cluster.role(SECOND).status().tail, SeqNum(3));
}

#[test]
fn a_standby_reads_a_long_log_from_storage_and_only_its_end_from_the_active_sequencer() {
    let mut cluster = Cluster::new();
    let engine = cluster.connect_engine(FIRST);
    for local in 1..=4200 {
        cluster.engines[engine].append(1, local, &length(local - 1), b"");
        if local % 100 == 0 {
            cluster
                .wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(local + 1));
        }
    }

    // The active sequencer has all records in memory. But a standby follows it only for the last 4096
    // (`FOLLOW_WITHIN`), so it reads the first hundred from storage.
    let sent_bytes = |cluster: &mut Cluster| cluster.role(FIRST).metrics().snapshot().stream_bytes;
    let before = sent_bytes(&mut cluster);
    cluster.add_standby(SECOND);
    let sent_to_second = sent_bytes(&mut cluster) - before;
    let reads = cluster.standby_reads();
    assert!(reads >= 100 / RECORDS_PER_READ, "the standby has read from storage {reads} times");

    // If no storage node sends the records, the active sequencer does.
    for node in &mut cluster.storage {
        node.has_nothing_for_standbys = true;
    }
    let before = sent_bytes(&mut cluster);
    cluster.add_standby(THIRD);
    assert!(sent_bytes(&mut cluster) - before > sent_to_second);
}

/// Starts the second sequencer, and breaks the link between the two: both dial an address that accepts
/// connections and sends nothing. The link stays silent as long as the listener lives. After that,
/// connections are refused.
fn start_behind_broken_link(cluster: &mut Cluster) -> TcpListener {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let nowhere = silent.local_addr().unwrap().to_string();
    cluster.start(SECOND);
    cluster.store.addresses = [FIRST, SECOND].map(|node| (node, nowhere.clone())).into();
    silent
}

#[test]
fn a_standby_does_not_take_over_while_a_quorum_of_storage_hears_the_active_sequencer() {
    let mut cluster = Cluster::new();
    let silent = start_behind_broken_link(&mut cluster);
    // Each sequencer has also lost the storage node beside the other one.
    cluster.storage[0].deaf_to = Some(SECOND);
    cluster.storage[1].deaf_to = Some(FIRST);
    cluster.pass_seconds(3);
    drop(silent);
    cluster.pass_seconds(2);
    assert_eq!(cluster.store.epoch_requests, []);

    cluster.kill(FIRST);
    cluster.wait_while_time_passes(|cluster| cluster.role(SECOND).status().is_open);
    assert_eq!(cluster.store.epoch, 2);
}

#[test]
fn a_sequencer_without_a_quorum_gives_way_to_one_that_has_it() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    // The standby needs the one storage node that still hears the active sequencer.
    cluster.storage[1].deaf_to = Some(FIRST);
    cluster.storage[2].is_hanging = true;
    cluster.wait_while_time_passes(|cluster| cluster.role(SECOND).status().is_open);

    cluster.pass_seconds(3);
    assert_eq!(cluster.store.epoch_requests, [EpochRequest { node: SECOND, after: 1 }]);
}

#[test]
fn a_sequencer_that_has_given_way_goes_on_if_no_other_has_a_quorum() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);
    cluster.storage[1].is_hanging = true;
    cluster.storage[2].is_hanging = true;
    cluster.pass_seconds(2);

    cluster.storage[1].deaf_to = Some(SECOND);
    cluster.storage[1].is_hanging = false;
    cluster.pass_seconds(1);
    cluster.storage[1].deaf_to = None;
    cluster.pass_seconds(1);
    assert_eq!(cluster.store.epoch_requests, []);
}

#[test]
fn a_standby_learns_the_log_from_storage_nodes_that_are_slow() {
    let mut cluster = Cluster::new();
    let engine = cluster.connect_engine(FIRST);
    for local in 1..=4100 {
        cluster.engines[engine].append(1, local, &length(local - 1), b"");
        if local % 100 == 0 {
            cluster
                .wait_until(|cluster| cluster.role(FIRST).status().committed == SeqNum(local + 1));
        }
    }

    cluster.storage.iter_mut().for_each(|node| node.read_ms = 600);
    cluster.start(SECOND);
    let learned = |cluster: &mut Cluster| cluster.role(SECOND).status().standby.unwrap().learned;
    cluster.wait_while_time_passes(|cluster| learned(cluster) >= SeqNum(4101));
}

#[test]
fn an_epoch_opens_although_all_storage_nodes_are_slow() {
    for hanging in [0, 1] {
        let mut cluster = Cluster::new();
        cluster.kill(FIRST);
        cluster.storage.iter_mut().for_each(|node| node.read_ms = 3000);
        cluster.storage[..hanging].iter_mut().for_each(|node| node.is_hanging = true);
        cluster.start(SECOND);
        cluster.wait_while_time_passes(|cluster| cluster.role(SECOND).status().is_open);
        if hanging > 0 {
            assert_eq!(
                cluster.recovery_reads(),
                1,
                "no other node can be asked, so the late answer counts"
            );
        }
    }
}

#[test]
fn a_sequencer_without_a_quorum_sleeps_between_its_turns() {
    let mut cluster = Cluster::new();
    cluster.add_standby(SECOND);

    // The first sequencer has to begin a new epoch, and reaches no storage node.
    cluster.cut_off = Some(FIRST);
    cluster.storage.iter_mut().for_each(Storage::close_lanes);
    cluster.role(FIRST).begin_epoch(new_epoch(2));
    (cluster.store.epoch, cluster.store.active) = (2, FIRST);

    // The other sequencer watches the first one on a new lane, and is then paused, so that it does not take
    // over.
    cluster.pass_time(SUSPECT_MS / 2);
    assert_eq!(cluster.role(SECOND).status().standby.unwrap().watched, Some(FIRST));

    cluster.pause(SECOND);
    cluster.pass_time(4 * SUSPECT_MS);
    let now = cluster.now;
    let without_sleep = (0..100).filter(|turn| {
        let now = Now { mono_ns: now.mono_ns + turn * MS, ..now };
        let Turn { more, deadline_ns } = cluster.role(FIRST).turn(now).unwrap();
        more || deadline_ns.is_some_and(|at_ns| at_ns <= now.mono_ns)
    });
    assert!(without_sleep.count() < 50, "most turns must be followed by a sleep");
}

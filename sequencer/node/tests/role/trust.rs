//! Twins of storage nodes, disks that have gone back, and epochs that are given out twice.

use std::time::{Duration, Instant};

use halfmoon_meta::FileStore;
use halfmoon_meta::marks::{self, Entrant, History, Keeper, Mark, Process, Progress, Step};
use halfmoon_meta::recover::successor_id;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::{Incarnation, NodeId, SeqNum};

use crate::cluster::Cluster;
use crate::peers::*;

/// The marks of a cluster in which this process of the first storage node has written one.
fn marks_of(incarnation: u64) -> Vec<(NodeId, Mark)> {
    let directory = tempfile::tempdir().unwrap();
    let store = FileStore::open(directory.path()).unwrap();
    let (node, incarnation, address) = (STORAGE[0], Incarnation(incarnation), String::new());
    let process = Process { cluster: 1, node, incarnation, address, flushes: true, place: 1 };

    let (history, progress) = (History::default(), Progress::default());
    let step =
        Entrant::new(process, Duration::ZERO).step(&store, &history, &progress, Instant::now());
    let Ok(Step::Serve(admission)) = step else { panic!("{step:?}") };
    Keeper::begin(&store, &admission, &history, progress).unwrap();
    marks::list(&store, 1).unwrap()
}

/// A cluster in which each storage node has reported the opening record.
fn open_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.wait_until(|it| it.role(FIRST).members().all(|member| member.durable > SeqNum::ZERO));
    cluster
}

fn is_first_connected(cluster: &mut Cluster) -> bool {
    cluster.role(FIRST).members().next().unwrap().is_connected
}

#[test]
fn a_storage_node_does_not_count_once_a_later_process_has_its_mark() {
    let mut cluster = open_cluster();
    let now = cluster.now;
    cluster.role(FIRST).note_marks(now, marks_of(1));
    assert!(is_first_connected(&mut cluster));

    cluster.role(FIRST).note_marks(now, marks_of(2));
    assert!(!is_first_connected(&mut cluster));
    cluster.pass_seconds(2);
    assert!(!is_first_connected(&mut cluster), "it is turned away when it is dialled again");
}

#[test]
fn a_member_that_comes_back_with_less_than_it_has_reported_is_old() {
    let mut cluster = open_cluster();
    let now = cluster.now;
    cluster.role(FIRST).note_marks(now, marks_of(1));
    cluster.storage[0].log.clear();
    cluster.storage[0].close_lanes();

    cluster.wait_while_time_passes(|it| {
        !it.store.old_disks.is_empty() || !it.storage[0].log.is_empty()
    });
    assert_eq!(cluster.store.old_disks.first(), Some(&STORAGE[0]));
    assert!(!is_first_connected(&mut cluster));
}

#[test]
fn an_epoch_that_a_quorum_has_promised_to_another_sequencer_is_not_opened() {
    let mut cluster = open_cluster();
    // Another sequencer has got these promises, and has died before it has written anything.
    cluster.storage.iter_mut().for_each(|storage| storage.promised = 2);
    cluster.store.epoch = 2;
    cluster.role(FIRST).begin_epoch(new_epoch(2));

    cluster.wait_while_time_passes(|it| it.role(FIRST).status().is_open);
    assert_eq!(cluster.role(FIRST).status().epoch.0, 3);
}

#[test]
fn a_cluster_ends_when_it_meets_its_successor_and_not_for_any_other() {
    let mut cluster = open_cluster();
    for other in [CLUSTER + 1, successor_id(CLUSTER + 1, 77)] {
        cluster.greet_from(other, FIRST);
        assert!(!cluster.store.has_ended);
    }
    cluster.greet_from(successor_id(CLUSTER, 77), FIRST);
    assert!(cluster.store.has_ended);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("SuccessorIgnored", a_cluster_ends_when_it_meets_its_successor_and_not_for_any_other),
        ("EarlierTwinCounts", a_storage_node_does_not_count_once_a_later_process_has_its_mark),
        ("ShrunkLogTrusted", a_member_that_comes_back_with_less_than_it_has_reported_is_old),
        ("UsedEpochBegun", an_epoch_that_a_quorum_has_promised_to_another_sequencer_is_not_opened),
    ]);
}

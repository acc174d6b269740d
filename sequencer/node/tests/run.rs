//! Tests of whole sequencers, each on a thread of its own, with a metadata store on disk.
#![allow(missing_docs, clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use halfmoon_meta::{Durability, FileStore, MetaStore, NodeEntry, cluster, disks, nodes};
use halfmoon_reactor::{Options, Reactor};
use halfmoon_sequencer::{Config, RunError, run};
use halfmoon_tcp::Tcp;
use halfmoon_transport::{Endpoint, EndpointOptions, Event};
use halfmoon_wire::health::{Health, ProbeAnswer};
use halfmoon_wire::{Epoch, Hello, Incarnation, Message, NodeId, NodeStatus, Role, SeqNum};

/// The first sequencer.
const FIRST: NodeId = NodeId(10);
/// The second sequencer.
const SECOND: NodeId = NodeId(11);
/// The most checks of a storage node that a sequencer makes before it replaces the node.
const CHECKS: u32 = 20;

/// Runs a storage node with an empty log, which promises and accepts everything, until `stop` is set.
fn run_storage(store: &Arc<dyn MetaStore>, node: NodeId, stop: &AtomicBool) {
    run_storage_counting(store, node, stop, &AtomicU32::new(0));
}

/// Does the same as [`run_storage`]. Counts in `checks` how often the node is asked for its status.
fn run_storage_counting(
    store: &Arc<dyn MetaStore>,
    node: NodeId,
    stop: &AtomicBool,
    checks: &AtomicU32,
) {
    let reactor = Reactor::shared(Options::default()).unwrap();
    let cluster = cluster::read(&**store).unwrap().id();
    let hello = Hello { cluster, role: Role::Storage, node, incarnation: Incarnation(1) };
    let mut endpoint =
        Endpoint::new(Tcp::new(reactor.clone()), EndpointOptions::new(hello.to_bytes()));
    let address = endpoint.listen("127.0.0.1:0").unwrap().parse().unwrap();
    let entry = NodeEntry::new(Role::Storage, node, Incarnation(1), address);
    nodes::publish(&**store, &entry).unwrap();

    while !stop.load(Ordering::Relaxed) {
        let mut answers = Vec::new();
        endpoint.poll(&mut |event| {
            let Event::Message { lane, bytes } = event else { return };
            let answer = match Message::parse(bytes).unwrap() {
                Message::Seal { epoch } => {
                    Message::Sealed { promised: epoch, history: vec![], end: SeqNum(0) }
                }
                Message::Welcome { .. } => Message::Follow { from: SeqNum(1) },
                Message::Stream { epoch, first, .. } => Message::Durable { epoch, seq: first },
                Message::AskStatus => {
                    checks.fetch_add(1, Ordering::Relaxed);
                    Message::Status(NodeStatus::default())
                }
                Message::Confirm { epoch, token } => Message::Confirmed { epoch, token },
                Message::Health(Health::Probe(probe)) => {
                    Message::Health(Health::ProbeAnswer(Box::new(ProbeAnswer {
                        epoch: probe.epoch,
                        asked_ns: probe.asked_ns,
                        clock_ns: u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_nanos()).unwrap(),
                        log_time_ns: None,
                        keep_results_ns: None,
                        settings: Vec::new(),
                    })))
                }
                Message::AskContact => Message::Contact { epoch: Epoch(0), silence_ns: u64::MAX },
                Message::Progress { .. } | Message::Heartbeat { .. } | Message::Health(_) => return,
                other => panic!("{other:?}"),
            };
            answers.push((lane, answer.to_bytes()));
        });
        for (lane, answer) in answers {
            endpoint.send(lane, &[&answer]).unwrap();
        }

        endpoint.flush();
        reactor.borrow_mut().wait(Duration::from_millis(2)).unwrap();
    }
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(20);
    while !is_done() {
        assert!(Instant::now() < end, "what the test waits for has not happened");
        thread::yield_now();
    }
}

#[test]
fn a_standby_takes_over_when_the_active_sequencer_ends_or_hangs() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    cluster::create(&*store, 77, Durability::Flush, &[NodeId(1)]).unwrap();
    let (stop_storage, stop) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
    let stop_first = Arc::new(AtomicBool::new(false));
    let first = Config::new(Arc::clone(&store), FIRST, "127.0.0.1:0");
    let second = Config { node: SECOND, is_standby: true, ..first.clone() };
    let published = |node| nodes::find(&*store, Role::Sequencer, node).unwrap();
    let holder = || {
        let holder = cluster::read(&*store).unwrap().holder?;
        Some((holder.node(), holder.epoch().0))
    };

    let committed = || cluster::read(&*store).unwrap().members.committed_in();
    thread::scope(|scope| {
        scope.spawn(|| run_storage(&store, NodeId(1), &stop_storage));
        let first_run = scope.spawn(|| run(first.clone(), Arc::clone(&stop_first)));
        wait_until(|| committed() == Some(Epoch(1)));

        // The first sequencer ends, and the second one takes over.
        let second_run = scope.spawn(|| run(second, Arc::clone(&stop)));
        wait_until(|| published(SECOND).is_some());
        stop_first.store(true, Ordering::Relaxed);
        first_run.join().unwrap().unwrap();
        wait_until(|| holder() == Some((SECOND, 2)) && committed() == Some(Epoch(2)));
        assert_eq!(published(FIRST), None, "a sequencer that ends withdraws its address");

        // The first sequencer starts again, and stands by.
        let first_run = scope.spawn(|| run(first.clone(), Arc::clone(&stop)));
        wait_until(|| published(FIRST).is_some());
        assert_eq!(holder(), Some((SECOND, 2)));

        // A third sequencer takes an epoch and sends nothing. One of the other two takes over.
        cluster::take_epoch(&*store, NodeId(12), Epoch(2)).unwrap();
        wait_until(|| committed() > Some(Epoch(3)));
        assert!([FIRST, SECOND].contains(&holder().unwrap().0));

        stop.store(true, Ordering::Relaxed);
        first_run.join().unwrap().unwrap();
        second_run.join().unwrap().unwrap();
        assert_eq!((published(FIRST), published(SECOND)), (None, None));

        stop_storage.store(true, Ordering::Relaxed);
    });
}

#[test]
fn proposed_members_come_into_effect_with_a_new_epoch_of_the_same_sequencer() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    let [one, two, dead, new] = [1, 2, 3, 4].map(NodeId);
    cluster::create(&*store, 77, Durability::Flush, &[one, two, dead]).unwrap();
    let (stop_storage, stop) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
    let config = Config::new(Arc::clone(&store), FIRST, "127.0.0.1:0");
    let committed = || cluster::read(&*store).unwrap().members.committed_in();
    thread::scope(|scope| {
        for node in [one, two, new] {
            let (store, stop) = (&store, &stop_storage);
            scope.spawn(move || run_storage(store, node, stop));
        }

        let sequencer = scope.spawn(|| run(config, Arc::clone(&stop)));
        wait_until(|| committed() == Some(Epoch(1)));
        cluster::propose_members(&*store, &[one, two, new]).unwrap();
        wait_until(|| committed() == Some(Epoch(2)));
        let info = cluster::read(&*store).unwrap();
        assert_eq!(info.members.nodes(), [one, two, new]);
        assert_eq!(info.recovery_sets().count(), 1, "the earlier members are not needed any more");
        assert_eq!(info.holder.unwrap().node(), FIRST);

        stop.store(true, Ordering::Relaxed);
        sequencer.join().unwrap().unwrap();
        stop_storage.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_storage_node_that_stays_away_is_replaced_by_a_spare_that_is_unused_and_running() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    let [one, two, three, used_spare, new_spare] = [1, 2, 3, 4, 5].map(NodeId);
    cluster::create(&*store, 77, Durability::Flush, &[one, two, three]).unwrap();

    // Two spares do not qualify: `used_spare` has stored something before, and `dead_spare` is published but
    // does not run.
    for node in [one, two, three, used_spare] {
        disks::claim(&*store, node, 9).unwrap();
    }
    let nowhere = "127.0.0.1:1".parse().unwrap();
    let dead_spare = NodeEntry::new(Role::Storage, NodeId(0), Incarnation(1), nowhere);
    nodes::publish(&*store, &dead_spare).unwrap();

    let (stop_storage, stop) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
    let (stop_three, stop_standby) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
    let replace_after = Duration::from_millis(500);
    let config = Config { replace_after, ..Config::new(Arc::clone(&store), FIRST, "127.0.0.1:0") };
    let standby = Config { node: SECOND, is_standby: true, ..config.clone() };
    let members = || cluster::read(&*store).unwrap().members;
    let checks = AtomicU32::new(0);
    thread::scope(|scope| {
        for node in [one, two, used_spare, new_spare] {
            let (store, stop) = (&store, &stop_storage);
            scope.spawn(move || run_storage(store, node, stop));
        }

        let three_run = scope.spawn(|| run_storage_counting(&store, three, &stop_three, &checks));
        let active_run = scope.spawn(|| run(config, Arc::clone(&stop)));
        wait_until(|| members().committed_in() == Some(Epoch(1)));
        let standby_run = scope.spawn(|| run(standby, Arc::clone(&stop_standby)));

        // All members answer for longer than a node may be gone, so none is replaced.
        wait_until(|| checks.load(Ordering::Relaxed) > CHECKS);
        assert_eq!(members().version, 1);

        stop_three.store(true, Ordering::Relaxed);
        three_run.join().unwrap();
        wait_until(|| members().version == 2 && members().committed_in() > Some(Epoch(1)));
        assert_eq!(members().nodes(), [one, two, new_spare]);

        // The standby ends first. Otherwise it would take over.
        stop_standby.store(true, Ordering::Relaxed);
        standby_run.join().unwrap().unwrap();
        stop.store(true, Ordering::Relaxed);
        active_run.join().unwrap().unwrap();

        stop_storage.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_sequencer_does_not_start_without_a_cluster_or_at_an_address_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    let config = Config::new(Arc::clone(&store), FIRST, "127.0.0.1:0");
    let error = run(config.clone(), Arc::default()).unwrap_err();
    assert_matches!(error, RunError::Meta(_), "{error}");

    cluster::create(&*store, 77, Durability::Flush, &[NodeId(1)]).unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap().to_string();
    let error = run(Config { listen, ..config }, Arc::default()).unwrap_err();
    assert!(error.to_string().contains("already in use"), "{error}");
}

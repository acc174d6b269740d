//! Tests whole nodes: how they start, wait as spares, publish their addresses, and end.

use std::assert_matches;
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use halfmoon_meta::{Durability, FileStore, MetaStore, cluster, disks, nodes};
use halfmoon_storage::{Config, NodeError, RoleConfig, ScrubPace, run, run_with};
use halfmoon_tcp::greet::{Next, Reply, greet};
use halfmoon_wire::{Epoch, Hello, Incarnation, Message, NodeId, NodeStatus, Role};

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(20);

fn config(dir: &std::path::Path, meta: &Arc<dyn MetaStore>, listen: &str) -> Config {
    let mut role = RoleConfig::new(dir.join("data"), NodeId(1), 7);
    role.segment_bytes = 1 << 20;
    role.state_segment_bytes = 1 << 20;
    Config::new(role, meta.clone(), listen.to_owned())
}

/// Founds a cluster with the storage nodes 1 to 3. Returns its metadata store.
fn found_cluster(dir: &std::path::Path) -> Arc<dyn MetaStore> {
    let meta = FileStore::open(dir.join("meta")).unwrap();
    cluster::create(&meta, 7, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
    Arc::new(meta)
}

/// Runs a node until it serves, and stops it.
fn serve_once(config: Config) -> Result<(), NodeError> {
    let stop = AtomicBool::new(false);
    run_with(config, &stop, |_| stop.store(true, Ordering::Relaxed))
}

#[test]
fn a_node_that_has_lost_its_disk_does_not_serve() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let config = config(dir.path(), &meta, "127.0.0.1:0");
    serve_once(config.clone()).unwrap();
    serve_once(config.clone()).unwrap();

    // The directory is gone.
    let (data, moved) = (dir.path().join("data"), dir.path().join("moved"));
    std::fs::rename(&data, &moved).unwrap();
    let error = serve_once(config.clone()).unwrap_err();
    assert_matches!(error, NodeError::DiskLost { node: NodeId(1), .. }, "{error}");

    // The directory is replaced by one that a node with the same number has created in another cluster.
    std::fs::remove_dir_all(&data).unwrap();
    let elsewhere = found_cluster(&dir.path().join("elsewhere"));
    serve_once(Config { meta: elsewhere, ..config.clone() }).unwrap();
    let error = serve_once(config.clone()).unwrap_err();
    assert_matches!(error, NodeError::Meta(_), "{error}");

    // The directory is back.
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&moved, &data).unwrap();
    serve_once(config).unwrap();
}

#[test]
fn a_start_that_cannot_listen_leaves_the_mark_alone() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    serve_once(config(dir.path(), &meta, "127.0.0.1:0")).unwrap();
    let marks = meta.list("marks/").unwrap();
    assert_eq!(marks.len(), 1);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    serve_once(config(dir.path(), &meta, &taken.local_addr().unwrap().to_string())).unwrap_err();
    assert_eq!(meta.list("marks/").unwrap(), marks);
}

#[test]
fn a_failed_start_that_takes_the_mark_is_found() {
    let test = a_start_that_cannot_listen_leaves_the_mark_alone;
    halfmoon_wire::broken::assert_found(&[("FailedStartTakesMark", test)]);
}

#[test]
fn a_replaced_node_serves_until_the_new_member_has_copied_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let config = config(dir.path(), &meta, "127.0.0.1:0");
    serve_once(config.clone()).unwrap();
    cluster::propose_members(&*meta, &[4, 2, 3].map(NodeId)).unwrap();
    serve_once(config.clone()).unwrap();
    cluster::mark_committed(&*meta, 2, Epoch(1)).unwrap();
    serve_once(config.clone()).unwrap();
    cluster::mark_copied(&*meta, NodeId(4)).unwrap();
    let error = serve_once(config).unwrap_err();
    assert_matches!(error, NodeError::NoLongerMember { node: NodeId(1) }, "{error}");
}

/// The status that the node at this address reports. `None` if it does not answer.
fn status_of(address: std::net::SocketAddr) -> Option<NodeStatus> {
    let hello =
        Hello { cluster: 7, role: Role::Observer, node: NodeId(99), incarnation: Incarnation(1) };
    let mut status = None;
    greet(&[address.to_string()], &hello.to_bytes(), TIMEOUT, |_, heard| match heard {
        Reply::Hello(_) => Next::Ask(Message::AskStatus.to_bytes()),
        Reply::Message(bytes) => {
            let Message::Status(found) = Message::parse(bytes).unwrap() else { return Next::Wait };
            status = Some(found);
            Next::Done
        }
    })
    .unwrap();
    status
}

#[test]
fn a_spare_promises_nothing_and_serves_once_it_is_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let four = NodeId(4);
    // The node has a fixed port, like a node on a machine of its own.
    let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut config = config(dir.path(), &meta, &listen.to_string());
    config.role.node = four;
    let stop = Arc::new(AtomicBool::new(false));
    let (started, serves) = channel();
    let node = thread::spawn({
        let (stop, config) = (stop.clone(), config.clone());
        move || run_with(config, &stop, |metrics| started.send(metrics).unwrap())
    });
    let published = || nodes::find(&*meta, Role::Storage, four).unwrap();
    while published().is_none() {
        thread::yield_now();
    }

    let spare = published().unwrap();
    assert_eq!(spare.address, listen);
    assert_eq!(status_of(listen), Some(NodeStatus::default()));

    // A sequencer that mistakes the spare for a member gets no promise.
    let sequencer =
        Hello { cluster: 7, role: Role::Sequencer, node: NodeId(10), incarnation: Incarnation(1) };
    let (mut has_asked, mut has_answer) = (false, false);
    let timeout = Duration::from_millis(200);
    greet(&[listen.to_string()], &sequencer.to_bytes(), timeout, |_, heard| match heard {
        Reply::Hello(_) => {
            has_asked = true;
            Next::Ask(Message::Seal { epoch: Epoch(1) }.to_bytes())
        }
        Reply::Message(_) => {
            has_answer = true;
            Next::Done
        }
    })
    .unwrap();
    assert!(has_asked && !has_answer);
    assert_eq!(disks::find(&*meta, four).unwrap(), None, "a spare claims no disk");

    // No other process can wait with the same directory.
    let error = serve_once(Config { listen: "127.0.0.1:0".into(), ..config.clone() }).unwrap_err();
    assert_matches!(error, NodeError::Locked { .. }, "{error}");

    cluster::propose_members(&*meta, &[1, 2, 4].map(NodeId)).unwrap();
    serves.recv().unwrap();
    let member = published().unwrap();
    assert_eq!(member.address, listen);
    assert!(member.incarnation() > spare.incarnation());
    assert!(disks::find(&*meta, four).unwrap().is_some());

    stop.store(true, Ordering::Relaxed);
    node.join().unwrap().unwrap();
    assert_eq!(published(), None);
}

#[test]
fn a_spare_that_is_stopped_withdraws_its_address_and_can_start_again() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let mut config = config(dir.path(), &meta, "127.0.0.1:0");
    config.role.node = NodeId(4);
    let published = || nodes::find(&*meta, Role::Storage, NodeId(4)).unwrap();

    for _ in 0..2 {
        let stop = Arc::new(AtomicBool::new(false));
        let node = thread::spawn({
            let (stop, config) = (stop.clone(), config.clone());
            move || run(config, &stop)
        });
        while published().is_none() {
            thread::yield_now();
        }
        stop.store(true, Ordering::Relaxed);
        node.join().unwrap().unwrap();
        assert_eq!(published(), None);
    }
}

#[test]
fn a_replaced_node_does_not_wait_as_a_spare() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let mut config = config(dir.path(), &meta, "127.0.0.1:0");
    config.role.node = NodeId(1);
    serve_once(config.clone()).unwrap();
    cluster::propose_members(&*meta, &[2, 3, 5].map(NodeId)).unwrap();
    cluster::mark_committed(&*meta, 2, Epoch(1)).unwrap();
    cluster::mark_copied(&*meta, NodeId(5)).unwrap();
    let error = serve_once(config.clone()).unwrap_err();
    assert_matches!(error, NodeError::NoLongerMember { .. }, "{error}");

    // An empty directory changes nothing, because the cluster knows the node.
    config.role.data_dir = dir.path().join("empty");
    let error = serve_once(config).unwrap_err();
    assert_matches!(error, NodeError::NoLongerMember { .. }, "{error}");
}

#[test]
fn a_node_publishes_its_address_when_it_serves_and_withdraws_it_when_it_stops() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    for no_uring in [false, true] {
        let mut config = config(dir.path(), &meta, "127.0.0.1:0");
        config.no_uring = no_uring;
        let stop = Arc::new(AtomicBool::new(false));
        let (started, serves) = channel();
        let node = thread::spawn({
            let stop = stop.clone();
            move || run_with(config, &stop, |metrics| started.send(metrics).unwrap())
        });
        let metrics = serves.recv().unwrap();
        assert_eq!(metrics.snapshot().flush_before_ack, 1);

        let entry = nodes::find(&*meta, Role::Storage, NodeId(1)).unwrap().unwrap();
        assert_ne!(entry.address.port(), 0);

        stop.store(true, Ordering::Relaxed);
        node.join().unwrap().unwrap();
        assert!(nodes::find(&*meta, Role::Storage, NodeId(1)).unwrap().is_none());
    }
}

#[test]
fn a_node_that_is_stopped_no_longer_waits_for_the_writes_of_an_earlier_process() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let config = config(dir.path(), &meta, "127.0.0.1:0");
    serve_once(config.clone()).unwrap();

    for log in ["log", "state"] {
        // A write that is under way holds a lock on its segment. The test takes that lock in its place.
        let segment = dir.path().join("data").join(log).join("0000000000000001.seg");
        let writing = File::options().write(true).open(segment).unwrap();
        writing.lock().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let (ended, ends) = channel();
        thread::spawn({
            let (stop, config) = (stop.clone(), config.clone());
            move || ended.send(run(config, &stop)).unwrap()
        });
        let early_end = ends.recv_timeout(Duration::from_millis(300));
        assert!(early_end.is_err(), "the node should wait, but has ended: {early_end:?}");

        stop.store(true, Ordering::Relaxed);
        ends.recv_timeout(TIMEOUT).unwrap().unwrap();
    }

    serve_once(config).unwrap();
}

#[test]
fn a_node_whose_port_is_in_use_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = config(dir.path(), &meta, &address);
    let error = run(config, &AtomicBool::new(false)).unwrap_err();
    assert_matches!(error, NodeError::Listen(_));
    assert!(error.to_string().contains("already in use"), "{error}");
}

#[test]
fn a_running_node_finds_damage_in_its_log_and_stops() {
    let dir = tempfile::tempdir().unwrap();
    let meta = found_cluster(dir.path());
    let pace = ScrubPace { every: Duration::from_millis(1), bytes_per_s: u64::MAX };
    let config = Config { scrub: pace, ..config(dir.path(), &meta, "127.0.0.1:0") };

    // Write something in a first run, and check it in a second one.
    serve_once(config.clone()).unwrap();
    let (started, serves) = channel();
    let node = thread::spawn(move || {
        run_with(config, &AtomicBool::new(false), |metrics| started.send(metrics).unwrap())
    });
    let metrics = serves.recv_timeout(TIMEOUT).unwrap();
    let scrubs = || metrics.snapshot().scrubs;
    while scrubs() < 2 {
        thread::yield_now();
    }
    assert!(!node.is_finished(), "the node should run while there is no damage");

    let segment = dir.path().join("data/log/0000000000000001.seg");
    let file = File::options().read(true).write(true).open(segment).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, 64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], 64).unwrap();
    file.sync_all().unwrap();
    let error = node.join().unwrap().unwrap_err();
    assert_matches!(error, NodeError::Corrupt { .. }, "{error}");
}

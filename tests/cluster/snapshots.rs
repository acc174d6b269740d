//! Directories that come back from snapshots or run twice, and a metadata store that is lost.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use halfmoon_meta::{MetaStore, cluster, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};

use crate::manual_cluster::{ManualCluster, NODES, Node};
use crate::support::{block_on, example, freeze, halfmoon, process, text};
use crate::waiting::{until, until_changed};

/// The exit code after which a service manager does not start a node again.
const UNUSABLE: Option<i32> = Some(65);

/// A running cluster with the functions of `each_kind`.
struct Cluster {
    /// The nodes end before their directories are deleted.
    nodes: BTreeMap<&'static str, Node>,
    files: ManualCluster,
}

impl Cluster {
    fn new() -> Self {
        let files = ManualCluster::new(&["--without-authentication"]);
        let mut cluster = Self { nodes: BTreeMap::new(), files };
        NODES.iter().for_each(|(_, number)| cluster.start(number));
        cluster.files.until_up(None, NODES.len());
        cluster.ask(&["deploy", &example("each_kind")]);
        cluster
    }

    fn start(&mut self, number: &str) {
        let (role, number) = NODES.into_iter().find(|(_, found)| *found == number).unwrap();
        let http: &[&str] = if role == "engine" { &["--http", "127.0.0.1:0"] } else { &[] };
        self.nodes.insert(number, self.files.node((role, number), http));
    }

    fn kill(&mut self, number: &str) {
        self.nodes.remove(number);
    }

    fn store(&self) -> std::sync::Arc<dyn MetaStore> {
        halfmoon_meta::open(&self.files.path("meta")).unwrap()
    }

    /// Waits until a condition on the metadata holds.
    fn until(&self, what: &str, condition: impl Fn(&dyn MetaStore) -> bool) {
        let store = self.store();
        until_changed(Path::new(&self.files.path("meta")), what, || condition(&*store));
    }

    /// The address of the engine that runs now.
    fn server(&self) -> String {
        let find = |store: &dyn MetaStore| {
            let entry = nodes::find(store, Role::Engine, NodeId(21)).unwrap()?;
            entry.gateway.filter(|_| entry.pid == self.nodes["21"].pid())
        };
        self.until("the engine", |store| find(store).is_some());
        find(&*self.store()).unwrap().to_string()
    }

    fn ask(&self, arguments: &[&str]) -> String {
        self.files.succeed(&[arguments, &["--server", &self.server()]].concat())
    }

    /// Counts a call with this key. Returns the count.
    fn count(&self, key: u32) -> u32 {
        let count = self.ask(&["invoke", "count", "paid", "--key", &key.to_string()]);
        count.trim().parse().unwrap()
    }

    /// Copies the directory of a storage node, as it is at one moment.
    fn snapshot(&self, number: &str, name: &str) {
        let pid = process(self.nodes[number].pid());
        freeze(pid);
        let paths = [&format!("storage-{number}"), name].map(|name| self.files.path(name));
        assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());
        kill_process(pid, Signal::CONT).unwrap();
    }

    /// Stops a storage node, so that its mark has all of its writes, and gives it the directory `name`.
    fn roll_back(&mut self, number: &str, name: &str) {
        assert!(self.nodes.remove(number).unwrap().stop());
        let directory = self.files.path(&format!("storage-{number}"));
        std::fs::remove_dir_all(&directory).unwrap();
        std::fs::rename(self.files.path(name), directory).unwrap();
    }

    /// Runs `halfmoon recover`. Returns whether it has succeeded, and what it has printed.
    fn recover(&self, more: &[&str]) -> (bool, String) {
        let output = self.files.command(None, &[&["recover"], more].concat());
        (output.status.success(), text(&output.stdout) + &text(&output.stderr))
    }

    fn wipe_metadata(&self) {
        let store = self.store();
        while let Some((key, entry)) = store.list("").unwrap().into_iter().find(|(key, _)| {
            // Running nodes write these again.
            !["reports/", "marks/", "incarnations/"].iter().any(|prefix| key.starts_with(prefix))
        }) {
            store.delete(&key, entry.revision).ok();
        }
    }
}

/// Waits until the status of an engine has a problem with this text.
fn until_problem(server: &str, problem: &str) {
    let status = || text(&halfmoon(&["status", "--server", server]).stdout);
    block_on(until(problem, async || status().contains(problem)));
}

#[test]
fn an_old_disk_gives_no_vote_and_is_rebuilt_once_the_other_members_run() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.count(1), 1);
    cluster.snapshot("2", "snapshot");
    cluster.kill("3");
    assert_eq!([2, 3, 4].map(|key| cluster.count(key)), [2, 3, 4]);

    // Only node 1 has the last three calls now. The other two are a quorum.
    let server = cluster.server();
    cluster.kill("11");
    cluster.kill("1");
    cluster.roll_back("2", "snapshot");
    ["2", "3", "11"].into_iter().for_each(|number| cluster.start(number));
    until_problem(&server, "storage node 2 has an old disk");

    cluster.start("1");
    cluster.nodes["2"].until_logged("this node has all of the state");
    cluster.kill("1");
    assert_eq!([4, 5].map(|key| cluster.count(key)), [4, 5]);
}

#[test]
fn a_copy_of_a_running_node_ends_and_names_it_and_a_stopped_node_can_move() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.count(1), 1);
    cluster.snapshot("2", "clone");
    let mut twin = cluster.files.node_in("clone", ("storage", "2"), &[]);
    assert_eq!(twin.until_exit(), UNUSABLE);
    let original = nodes::find(&*cluster.store(), Role::Storage, NodeId(2)).unwrap().unwrap();
    assert!(twin.log().contains(&format!("also runs at {}", original.address)), "{}", twin.log());

    assert!(cluster.nodes.remove("2").unwrap().stop());
    let paths = ["storage-2", "moved"].map(|name| cluster.files.path(name));
    assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());
    let moved = cluster.files.node_in("moved", ("storage", "2"), &[]);
    cluster.kill("3");
    assert_eq!(cluster.count(2), 2);
    assert!(!moved.log().contains("older than"), "{}", moved.log());
}

#[test]
fn a_copy_that_cannot_listen_takes_nothing_from_its_original() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.count(1), 1);
    assert!(cluster.nodes.remove("2").unwrap().stop());
    let paths = ["storage-2", "copy"].map(|name| cluster.files.path(name));
    assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("--listen={}", taken.local_addr().unwrap());
    assert_eq!(cluster.files.node_in("copy", ("storage", "2"), &[&listen]).until_exit(), Some(1));
    cluster.start("2");
    cluster.nodes["2"].until_logged("storage node serves");
    assert!(!cluster.nodes["2"].log().contains("older than"), "{}", cluster.nodes["2"].log());
}

#[test]
fn a_frozen_engine_that_was_started_elsewhere_ends_when_it_goes_on() {
    let mut cluster = Cluster::new();
    let http = ["--http", "127.0.0.1:0"];
    let _heir = cluster.files.node(("engine", "22"), &http);
    cluster.files.until_up(None, NODES.len() + 1);
    let mut earlier = cluster.nodes.remove("21").unwrap();
    freeze(process(earlier.pid()));
    cluster.nodes["11"].until_logged("engine evicted");

    cluster.nodes.insert("21", cluster.files.node_in("later", ("engine", "21"), &http));
    assert_eq!(cluster.count(1), 1);
    kill_process(process(earlier.pid()), Signal::CONT).unwrap();
    assert_eq!(earlier.until_exit(), UNUSABLE, "{}", earlier.log());
    assert_eq!(cluster.count(2), 2);
}

#[test]
fn a_lost_metadata_store_is_named_and_rebuilt_from_the_storage_nodes() {
    let mut cluster = Cluster::new();
    assert_eq!([1, 2].map(|key| cluster.count(key)), [1, 2]);
    let server = cluster.server();
    cluster.kill("3");
    cluster.wipe_metadata();
    until_problem(&server, "the metadata store has lost this cluster");

    // A node that starts reports, too.
    cluster.start("3");
    assert_eq!(cluster.nodes.get_mut("3").unwrap().until_exit(), Some(1));
    let founded = cluster.files.command(None, &["found", "--without-authentication"]);
    assert!(text(&founded.stderr).contains("halfmoon recover"), "{}", text(&founded.stderr));

    let (is_recovered, said) = cluster.recover(&[]);
    assert!(is_recovered && said.contains("nothing is lost"), "{said}");
    cluster.nodes.clear();
    NODES.iter().for_each(|(_, number)| cluster.start(number));
    assert_eq!([2, 3].map(|key| cluster.count(key)), [2, 3]);
}

#[test]
fn the_cluster_goes_on_from_one_member_if_the_loss_is_accepted_and_the_others_stay_out() {
    let mut cluster = Cluster::new();
    cluster.kill("1");
    assert_eq!([1, 2].map(|key| cluster.count(key)), [1, 2]);
    cluster.nodes.retain(|number, _| *number == "3");
    let before = cluster::read(&*cluster.store()).unwrap();

    let (is_recovered, said) = cluster.recover(&[]);
    assert!(!is_recovered && said.contains("--accept-loss"), "{said}");
    assert!(said.contains("switch off the hosts of storage nodes 1, 2"), "{said}");
    assert_eq!(cluster::read(&*cluster.store()).unwrap(), before);
    let (is_recovered, said) = cluster.recover(&["--accept-loss"]);
    assert!(is_recovered && said.contains("from storage node 3 alone"), "{said}");

    assert_eq!(cluster.nodes.get_mut("3").unwrap().until_exit(), Some(1));
    ["2", "3", "11", "21"].into_iter().for_each(|number| cluster.start(number));
    assert_eq!(cluster.nodes.get_mut("2").unwrap().until_exit(), UNUSABLE);
    assert_eq!([2, 3].map(|key| cluster.count(key)), [2, 3]);
}

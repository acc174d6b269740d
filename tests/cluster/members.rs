//! Storage nodes are lost and replaced while requests flow.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use halfmoon_api::nodes::{NodeRole, Nodes};
use halfmoon_meta::{ClusterInfo, FileStore, MemberSet, cluster};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::orders::{Acknowledged, check, send};
use crate::support::{
    Dev, HALFMOON, Scratch, block_on, freeze, halfmoon, process, process_of, text,
};
use crate::waiting::{until, until_changed};

fn info(data: &Path) -> ClusterInfo {
    cluster::read(&FileStore::open(data.join("meta")).unwrap()).unwrap()
}

fn members(data: &Path) -> Vec<u32> {
    info(data).members.nodes().iter().map(|node| node.0).collect()
}

/// Waits until a condition on the cluster's members holds.
fn until_members(data: &Path, what: &str, condition: impl Fn(&MemberSet) -> bool) {
    until_changed(&data.join("meta"), what, || condition(&info(data).members));
}

/// Removes the disk of a storage node, and kills the node. The node cannot start again.
pub fn lose_disk(data: &Path, node: u32) {
    let store = FileStore::open(data.join("meta")).unwrap();
    let directory = data.join(format!("storage-{node}"));
    std::fs::rename(&directory, directory.with_extension("lost")).unwrap();
    kill_process(process_of(&store, Role::Storage, NodeId(node)), Signal::KILL).unwrap();
}

/// Runs `halfmoon node` with these arguments. Returns its exit code and its output.
pub fn node(data: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let cluster = ["--data-dir", data.to_str().unwrap()];
    let output = halfmoon(&[&["node"], arguments, &cluster].concat());
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

/// Storage nodes by number, and the state of each.
type States = BTreeMap<u64, String>;

/// The state of each storage node, as `halfmoon node list` shows it.
fn states(data: &Path) -> States {
    let (code, output) = node(data, &["list", "--json"]);
    assert_eq!(code, Some(0), "{output}");
    let list: Value = serde_json::from_str(&output).unwrap();
    let nodes = list["nodes"].as_array().unwrap().iter();
    nodes
        .filter(|node| node["role"] == "storage")
        .map(|node| (node["node"].as_u64().unwrap(), node["state"].as_str().unwrap().to_owned()))
        .collect()
}

/// Whether all of these storage nodes are in this state.
fn are_all(data: &Path, nodes: &[u64], state: &str) -> bool {
    let states = states(data);
    nodes.iter().all(|node| states.get(node).is_some_and(|known| known == state))
}

#[test]
fn a_storage_node_that_lost_its_disk_is_replaced_under_load() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--spares", "1"]);
    dev.deploy(*HALFMOON);
    let acknowledged = Acknowledged::default();

    let expected = |states: &[(u64, &str)]| -> States {
        states.iter().map(|(node, state)| (*node, (*state).to_owned())).collect()
    };

    block_on(async {
        let with_spare = expected(&[(1, "up"), (2, "up"), (3, "up"), (4, "spare")]);
        until("a spare", async || states(&data) == with_spare).await;
        send(&dev, "before", &acknowledged).await;

        lose_disk(&data, 2);
        send(&dev, "without", &acknowledged).await;

        let (code, message) = node(&data, &["replace", "2", "4", "--no-wait"]);
        assert_eq!(code, Some(0), "{message}");
        assert!(message.contains("proposed: members 1, 3, 4"), "{message}");
        send(&dev, "replaced", &acknowledged).await;

        until_members(&data, "the change to take effect", |members| {
            members.committed_in().is_some()
        });

        // Running the command again waits for the same change.
        let (code, message) = node(&data, &["replace", "2", "4"]);
        assert_eq!(code, Some(0), "{message}");
        assert!(message.contains("4 is whole, in the place of 2"), "{message}");

        send(&dev, "whole", &acknowledged).await;
        check(&dev, &acknowledged).await;

        let replaced = [(1, "up"), (2, "left"), (3, "up"), (4, "up"), (5, "spare")];
        let replaced = expected(&replaced);
        until("a new spare", async || states(&data) == replaced).await;
    });

    dev.until_logged("storage 2 is no longer a member and ends");
    assert!(dev.stop());
    let output = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(output.status.success(), "{}", text(&output.stdout));

    // After a restart, the cluster runs its members, and not the node that was replaced.
    std::fs::remove_dir_all(data.join("storage-2")).unwrap();
    let dev = Dev::start(&data);
    block_on(check(&dev, &acknowledged));
    assert_eq!(states(&data).values().filter(|state| *state == "up").count(), 3);
    assert!(!data.join("storage-2").exists(), "the replaced node was not started");
    assert!(dev.stop());
}

#[test]
fn three_members_become_five_and_then_three_others_under_load() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--spares", "2"]);
    dev.deploy(*HALFMOON);
    let acknowledged = Acknowledged::default();
    let change = async |words: [&'static str; 2], expected: &str| {
        let (code, message) = node(&data, &[words[0], words[1], "--no-wait"]);
        assert_eq!(code, Some(0), "{message}");
        send(&dev, &words.concat(), &acknowledged).await;
        let (code, message) = node(&data, &words);
        assert!(code == Some(0) && message.contains(expected), "{message}");
    };

    block_on(async {
        until("spares", async || are_all(&data, &[4, 5], "spare")).await;
        send(&dev, "before", &acknowledged).await;
        change(["add", "4"], "4 is whole; the members are 1, 2, 3, 4").await;
        change(["add", "5"], "5 is whole; the members are 1, 2, 3, 4, 5").await;

        // Five members do without two. Then neither of the other three can go.
        lose_disk(&data, 1);
        lose_disk(&data, 2);
        send(&dev, "without", &acknowledged).await;
        let (code, message) = node(&data, &["remove", "5"]);
        assert!(code == Some(1) && message.contains("these are down: 1, 2"), "{message}");

        change(["remove", "1"], "1 is not needed any more; the members are 2, 3, 4, 5").await;
        change(["remove", "2"], "2 is not needed any more; the members are 3, 4, 5").await;
        lose_disk(&data, 3);
        send(&dev, "after", &acknowledged).await;
        check(&dev, &acknowledged).await;
    });
    assert!(dev.stop());
}

#[test]
fn an_impossible_replacement_is_refused_with_advice() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--engines", "1", "--spares", "2", "--segment-mib", "1"]);
    block_on(until("spares", async || are_all(&data, &[4, 5], "spare")));

    for (arguments, parts) in [
        (["7", "4"], &["storage node 7 is not a member", "the members are 1, 2, 3"][..]),
        (["2", "3"], &["storage node 3 is a member already"]),
        (["2", "2"], &["storage node 2 is a member already"]),
        (["2", "9"], &["storage node 9 does not run", "halfmoon run --role storage --node 9"]),
    ] {
        let (code, message) = node(&data, &[&["replace"][..], &arguments].concat());
        assert_eq!(code, Some(1), "{message}");
        for part in parts {
            assert!(message.contains(part), "{part:?} in {message}");
        }
    }

    assert_eq!((members(&data), info(&data).members.version), (vec![1, 2, 3], 1));

    // Only one member is replaced at a time. Node 4 does not copy anything while it is stopped.
    let store = FileStore::open(data.join("meta")).unwrap();
    freeze(process_of(&store, Role::Storage, NodeId(4)));
    let (code, message) = node(&data, &["replace", "2", "4"]);
    assert_eq!(code, Some(1), "a node that hangs counts as down: {message}");
    cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
    let (code, message) = node(&data, &["replace", "3", "5", "--json"]);
    assert_eq!(code, Some(1), "{message}");
    assert!(message.contains("replace one member at a time"), "{message}");
    assert_eq!(members(&data), [1, 3, 4]);

    // The command can be interrupted. The change goes on.
    let command = Command::new(*HALFMOON)
        .args(["node", "replace", "2", "4", "--data-dir", data.to_str().unwrap()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut command = RunningCommand(command);
    let mut lines = BufReader::new(command.0.stdout.take().unwrap()).lines();
    let first = lines.next().unwrap().unwrap();
    assert!(first.contains("proposed") || first.contains("4 copies the state"), "{first}");

    kill_process(process(command.0.id()), Signal::INT).unwrap();
    assert!(lines.any(|line| line.unwrap().contains("interrupted: the change goes on")));
    assert_eq!(command.0.wait().unwrap().code(), Some(75));
    assert_eq!(members(&data), [1, 3, 4]);
    drop(dev);
}

/// A command that does not outlive its test.
struct RunningCommand(Child);

impl Drop for RunningCommand {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn a_storage_node_that_is_gone_for_long_is_replaced_automatically() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--spares", "1", "--replace-after-s", "1"]);
    dev.deploy(*HALFMOON);
    let acknowledged = Acknowledged::default();
    block_on(async {
        send(&dev, "before", &acknowledged).await;
        lose_disk(&data, 3);
        until_members(&data, "a change", |members| members.nodes() == [1, 2, 4].map(NodeId));
        until_members(&data, "the change to take effect", |members| {
            members.committed_in().is_some()
        });
        send(&dev, "after", &acknowledged).await;
        check(&dev, &acknowledged).await;
    });
    let message = dev.until_logged("a spare takes its place");
    assert!(message.contains("old=3") && message.contains("new=4"), "{message}");
    assert!(dev.stop());
}

#[test]
fn every_node_is_listed_with_its_state() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--engines", "1", "--segment-mib", "1"]);
    let has_standby = async || node(&data, &["list"]).1.contains("up, standby");
    block_on(until("a standby sequencer", has_standby));

    let (code, listed) = node(&data, &["list"]);
    assert_eq!(code, Some(0), "{listed}");
    assert!(listed.contains("members 1, 2, 3 (version 1)"), "{listed}");
    assert!(listed.contains("up, active"), "{listed}");
    assert_eq!(listed.lines().filter(|line| line.contains(" up")).count(), 6, "{listed}");

    let (_, listed) = node(&data, &["list", "--json"]);
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed["members"], json!([1, 2, 3]));
    let nodes = listed["nodes"].as_array().unwrap();
    let storage = nodes.iter().find(|node| node["node"] == 2).unwrap();
    assert_eq!(storage["epoch_promised"], listed["epoch"]);
    assert!(storage["watermark"].as_u64().unwrap() > 0, "{storage}");

    // An engine has the same list, for those who reach nothing else.
    let server = dev.engines[0].to_string();
    let of_engine = halfmoon(&["node", "list", "--json", "--server", &server]);
    let of_engine: Nodes = serde_json::from_slice(&of_engine.stdout).unwrap();
    assert_eq!((&of_engine.members[..], of_engine.nodes.len()), (&[1, 2, 3][..], nodes.len()));
    for node in of_engine.nodes.iter().filter(|node| node.role != NodeRole::Engine) {
        assert!(node.round_trip_us.is_some() && node.machine.is_some(), "{node:?}");
        assert_eq!(node.flush_us.is_some(), node.role == NodeRole::Storage, "{node:?}");
    }

    // A node that hangs counts as down, although its system still accepts connections.
    let pid = process(u32::try_from(storage["pid"].as_u64().unwrap()).unwrap());
    freeze(pid);
    assert!(are_all(&data, &[2], "down"));
    kill_process(pid, Signal::CONT).unwrap();
    assert!(are_all(&data, &[1, 2, 3], "up"));
    assert!(dev.stop());
    // The nodes are listed even if none runs.
    assert!(are_all(&data, &[1, 2, 3], "down"));
    let both =
        [("HALFMOON_SERVER", server.as_str()), ("HALFMOON_DATA_DIR", data.to_str().unwrap())];
    let listed = Command::new(*HALFMOON).args(["node", "list"]).envs(both).output().unwrap();
    assert!(text(&listed.stdout).contains("members 1, 2, 3"), "{}", text(&listed.stderr));
}

//! `halfmoon verify` on the disks of a cluster: sound ones, and ones with different kinds of damage.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use halfmoon_meta::{FileStore, cluster, disks};
use halfmoon_wire::NodeId;
use serde_json::{Value, json};

use crate::support::{Dev, HALFMOON, Scratch, block_on, example, halfmoon, text};
use crate::waiting::{until_changed, until_logs_are_equal};

/// Arguments for a cluster that keeps its whole log, so that there is something to check.
const WITHOUT_COLLECTION: [&str; 2] = ["--collect", "false"];

/// Runs a cluster in this directory, and makes some calls. All nodes are killed and started again in between.
fn use_cluster(data: &Path) {
    let dev = Dev::start_with(data, &WITHOUT_COLLECTION);
    dev.deploy(*HALFMOON);
    block_on(async {
        for number in 0..20 {
            let id = format!("verify-{number}");
            dev.result("order", &json!({ "id": id }), Some(&id)).await;
        }
    });
    dev.kill_everything();
    let dev = Dev::start_with(data, &WITHOUT_COLLECTION);
    block_on(dev.result("order", &json!({ "id": "last" }), Some("last")));
    until_logs_are_equal(data);
    assert!(dev.stop());
}

/// Runs `halfmoon verify`. Returns whether everything is sound, and the report.
pub fn verify(data: &Path) -> (bool, Value) {
    let output = halfmoon(&["verify", "--json", "--data-dir", data.to_str().unwrap()]);
    let report = serde_json::from_slice(&output.stdout);
    (output.status.success(), report.unwrap_or_else(|_| json!(text(&output.stderr))))
}

/// How many stored values one storage node has.
fn stored_values(data: &Path, node: u32) -> u64 {
    let directory = data.join(format!("storage-{node}"));
    let output = halfmoon(&["verify", "--json", directory.to_str().unwrap()]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    report["state"]["values"].as_u64().unwrap()
}

/// The oldest segment of a storage node's log.
fn first_segment(data: &Path, node: u32) -> PathBuf {
    let files = std::fs::read_dir(data.join(format!("storage-{node}/log"))).unwrap();
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "seg"));
    files.into_iter().min().unwrap()
}

/// Flips a bit in the header of the batch that begins at this block of a segment.
fn flip_bit(segment: &Path, block: u64) {
    const BLOCK_BYTES: u64 = 4096;
    const AT_IN_HEADER: u64 = 20;
    let file = std::fs::File::options().read(true).write(true).open(segment).unwrap();
    let at = block * BLOCK_BYTES + AT_IN_HEADER;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

#[test]
fn the_disks_of_a_killed_cluster_are_sound_and_damage_is_found() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    use_cluster(&data);
    let (is_sound, report) = verify(&data);
    assert!(is_sound, "{report:#}");
    assert_eq!(report["flaws"], 0);
    assert_eq!(report["unfinished_roots"], 0, "{report:#}");
    for counted in ["records", "roots", "steps", "on_quorum"] {
        assert!(report[counted].as_u64().unwrap() >= 20, "{counted}: {report:#}");
    }
    assert!(report["epochs"].as_u64().unwrap() >= 2, "{report:#}");
    assert_eq!(report["state"]["nodes"], 3);
    assert_eq!(report["state"]["binaries"], 1);

    // One bit in the middle of the flushed data is wrong.
    let segment = first_segment(&data, 2);
    flip_bit(&segment, 2);
    let (is_sound, report) = verify(&data);
    assert!(!is_sound, "{report:#}");
    let flaws = report["first_flaws"].to_string();
    assert!(flaws.contains("damaged") && flaws.contains("storage-2"), "{flaws}");
    flip_bit(&segment, 2);

    // If one disk is gone, the others are still checked.
    let lost = scratch.path("lost");
    std::fs::rename(data.join("storage-3"), &lost).unwrap();
    let (is_sound, report) = verify(&data);
    assert!(!is_sound && report["replicas"].as_array().unwrap().len() == 2, "{report:#}");
    assert!(report["first_flaws"].to_string().contains("storage-3 holds nothing"), "{report:#}");
    std::fs::rename(&lost, data.join("storage-3")).unwrap();

    // The directories may be anywhere, if they are named.
    let moved = scratch.path("moved");
    std::fs::rename(data.join("storage-1"), &moved).unwrap();
    let output =
        halfmoon(&["verify", data.join("storage-2").to_str().unwrap(), moved.to_str().unwrap()]);
    assert!(output.status.success(), "{}", text(&output.stdout));
    assert!(text(&output.stdout).ends_with("flaws 0\n"));
}

#[test]
fn a_member_that_has_not_copied_the_state_may_lack_values() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let arguments = ["--engines", "1", "--segment-mib", "1", "--collect", "false"];
    let dev = Dev::start_with(&data, &arguments);
    dev.deploy(&example("unruly"));
    let store = FileStore::open(data.join("meta")).unwrap();

    // Node 3 has joined, so it will not copy the state later. It gets this store back, which lacks the next
    // writes.
    until_logs_are_equal(&data);
    assert!(dev.stop());
    let (node_3, earlier) = (data.join("storage-3"), scratch.path("earlier"));
    assert!(Command::new("cp").arg("-a").args([&node_3, &earlier]).status().unwrap().success());
    let dev = Dev::start_with(&data, &arguments);
    for _ in 0..3 {
        let output = halfmoon(&["invoke", "grow", "200000", "--server", &dev.server()]);
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    until_logs_are_equal(&data);
    assert!(dev.stop());
    for folder in ["state", "store"] {
        std::fs::remove_dir_all(node_3.join(folder)).unwrap();
        std::fs::rename(earlier.join(folder), node_3.join(folder)).unwrap();
    }
    let (is_sound, report) = verify(&data);
    assert!(is_sound, "{report:#}");
    assert!(report["state"]["values_named"].as_u64().unwrap() >= 3, "{report:#}");
    assert_eq!(stored_values(&data, 1), report["state"]["values"]);
    assert!(stored_values(&data, 3) < stored_values(&data, 1), "node 3 has missed nothing");

    // Node 4 takes the place of node 2, and is stopped before it has copied the state.
    let set = cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
    let epoch = cluster::read(&store).unwrap().epoch();
    cluster::mark_committed(&store, set.version, epoch).unwrap();
    let meta = data.join("meta");
    let mut node_4 = Command::new(*HALFMOON)
        .args(["run", "--role", "storage", "--node", "4", "--segment-mib", "1", "--data-dir"])
        .arg(data.join("storage-4"))
        .args(["--until-stdin-ends", "--meta"])
        .arg(&meta)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();

    until_changed(&meta, "a member", || disks::find(&store, NodeId(4)).unwrap().is_some());
    drop(node_4.stdin.take());
    assert!(node_4.wait().unwrap().success());
    let (is_sound, report) = verify(&data);
    assert!(is_sound, "node 1 has the values, and node 4 cannot have them yet: {report:#}");
    assert!(report["notes"].to_string().contains("node 4 has not copied all"), "{report:#}");

    // If node 4 claims to have copied everything, the values that it lacks are a flaw.
    let identity = data.join("storage-4/identity");
    let content = std::fs::read_to_string(&identity).unwrap();
    assert!(content.contains("whole no\n"), "{content}");
    std::fs::write(&identity, content.replace("whole no\n", "whole yes\n")).unwrap();
    let (is_sound, report) = verify(&data);
    assert!(
        !is_sound && report["first_flaws"].to_string().contains("and only 1 nodes have it"),
        "{report:#}"
    );
}

#[test]
fn the_log_of_a_running_cluster_can_be_checked() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    dev.deploy(*HALFMOON);
    block_on(dev.result("order", &json!({ "id": "one" }), Some("one")));
    let (is_sound, report) = verify(&data);
    assert!(is_sound, "{report:#}");
    assert!(report["records"].as_u64().unwrap() > 0);
    assert_eq!(report["state"], Value::Null, "the state of running nodes is not checked");
    assert!(report["notes"].to_string().contains("is running"));
    assert!(dev.stop());
}

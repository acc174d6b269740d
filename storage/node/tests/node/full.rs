//! Tests a storage node on a full disk.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use halfmoon_wire::payload::{Object, Stored};

use crate::support::*;

/// The environment variable with the directory of a small file system. It is set while the test runs there.
const DISK: &str = "HALFMOON_TEST_DISK";

/// Runs a test of this file again, with a file system of this size. Only that run sees the file system.
fn run_on_small_disk(test: &str, size: &str) {
    let dir = tempfile::tempdir().unwrap();
    // Only root can mount a file system. If the user is not root, a user namespace may help.
    for namespaces in [&["--mount"][..], &["--mount", "--map-root-user"]] {
        let mut unshare = Command::new("unshare");
        let mount = format!("mount -t tmpfs -o size={size} none \"${DISK}\"; exec \"$@\"");
        unshare.args(namespaces).args(["sh", "-ec", &mount, "sh"]).env(DISK, dir.path());
        let can_mount = unshare.arg("true").stderr(Stdio::null()).status();
        if can_mount.is_ok_and(|status| status.success()) {
            let mut command = Command::new("unshare");
            command.args(namespaces).args(["sh", "-ec", &mount, "sh"]).env(DISK, dir.path());
            command.arg(std::env::current_exe().unwrap());
            command.args(["--exact", &format!("full::{test}"), "--nocapture"]);
            assert!(command.status().unwrap().success());
            return;
        }
    }

    skip(test, "no file system can be mounted here, neither as root nor in a user namespace");
}

/// The room that is left on the full disk. It is too little for a segment, but enough for small files of the
/// embedded database. Without any room for these, the node would have to restart.
const LEFT_BYTES: u64 = 256 << 10;

/// Fills a file system with this file, except for [`LEFT_BYTES`].
fn fill(file: &Path) {
    let mut ballast = File::create(file).unwrap();
    let error = loop {
        if let Err(error) = ballast.write_all(&[1; 4096]) {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    ballast.set_len(ballast.metadata().unwrap().len() - LEFT_BYTES).unwrap();
}

#[test]
fn a_node_with_a_full_disk_makes_room_by_folding_and_trimming() {
    let Some(disk) = std::env::var_os(DISK) else {
        let test = "a_node_with_a_full_disk_makes_room_by_folding_and_trimming";
        return run_on_small_disk(test, "32m");
    };
    let (disk, ballast) = (Path::new(&disk), Path::new(&disk).join("ballast"));
    let reserve = disk.join("node-1/reserve");
    let mut node = Node::open(disk, 1);
    let mut sequencer = Sequencer::open(1, &mut node);
    sequencer.wait_until_durable(&mut node);
    assert!(reserve.exists());
    fill(&ballast);

    // Each round writes some records, and trims those of the round before.
    let mut folded = 0;
    let mut do_round = |sequencer: &mut Sequencer, node: &mut Node, round: u8| {
        let object = Object { table: "ns.t".into(), key: [round % 7].into() };
        sequencer.write(&object, Some(Stored::Inline(vec![round; 1000])));
        sequencer.stream(400);
        sequencer.wait_until_durable(node);
        let end = sequencer.end;
        sequencer.report_progress(Progress {
            start: folded,
            folded_by_all: folded,
            ..Progress::default()
        });
        sequencer.wait_until_folded(node, end);
        folded = end;
    };
    // There is no room for the records of all rounds together.
    for round in 0..60 {
        do_round(&mut sequencer, &mut node, round);
    }
    assert!(!reserve.exists(), "the node should have used the reserved room");

    // Once the disk has room again, the node reserves some of it again.
    std::fs::remove_file(ballast).unwrap();
    while !reserve.exists() {
        do_round(&mut sequencer, &mut node, 0);
    }
}

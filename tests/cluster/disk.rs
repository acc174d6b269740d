//! Disks that are full, read-only or damaged.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use halfmoon_meta::FileStore;
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};

use crate::support::{
    Dev, HALFMOON, Scratch, block_on, example, freeze, halfmoon, process_of, skip, text,
};
use crate::waiting::{until, until_logs_are_equal};

/// Makes a command that runs `halfmoon` in a mount namespace of its own, after the shell commands in
/// `prepare`. The mounts end with the process. `None` if the system does not allow that.
pub fn in_own_mounts(prepare: &str) -> Option<Command> {
    // The first options work for root. The second ones work for other users, by making them root in a user
    // namespace.
    for options in [&["--mount"][..], &["--mount", "--map-root-user"]] {
        let mut trial = Command::new("unshare");
        trial.args(options).args(["sh", "-ec", "mount -t tmpfs none /mnt"]);
        if trial.stderr(Stdio::null()).status().is_ok_and(|status| status.success()) {
            let mut command = Command::new("unshare");
            let script = format!("{prepare}\nexec \"$@\"");
            command.args(options).args(["sh", "-ec", &script, "sh", *HALFMOON]);
            return Some(command);
        }
    }
    None
}

pub const NO_MOUNTS: &str =
    "no file system can be mounted here, neither as root nor in a user namespace";

/// Adds one to a counter, and checks the new count.
fn count(dev: &Dev, expected: u64) {
    let output = halfmoon(&["invoke", "count", "calls", "--server", &dev.server()]);
    assert_eq!(text(&output.stdout), format!("{expected}\n"), "{}", text(&output.stderr));
}

/// Fills a file system to the last byte.
pub fn fill(file: &Path) {
    let mut ballast = File::create(file).unwrap();
    let block = vec![1; 1 << 20];
    let error = loop {
        if let Err(error) = ballast.write_all(&block) {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

#[test]
fn a_full_disk_stops_its_node_with_advice_and_the_cluster_goes_on() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let disk = data.join("storage-1");
    let prepare = format!("mkdir -p {0}; mount -t tmpfs -o size=256m none {0}", disk.display());
    let Some(command) = in_own_mounts(&prepare) else {
        return skip("a_full_disk_stops_its_node_with_advice_and_the_cluster_goes_on", NO_MOUNTS);
    };

    let dev = Dev::start_by(command, &data, &["--segment-mib", "1"]);
    dev.deploy(&example("unruly"));
    count(&dev, 1);

    // The disk is mounted only in the namespace of `halfmoon dev`, so the test reaches it through `/proc`.
    let disk = PathBuf::from(format!("/proc/{}/root", dev.pid().as_raw_nonzero()))
        .join(disk.strip_prefix("/").unwrap());
    let ballast = disk.join("ballast");
    fill(&ballast);

    let server = dev.server();
    for _ in 0..60 {
        let output = halfmoon(&["invoke", "grow", "200000", "--server", &server]);
        assert_eq!(text(&output.stdout), "200000\n", "{}", text(&output.stderr));
    }

    let message = dev.until_logged("the disk is full");
    assert!(message.contains("the node goes on by itself"), "{message}");
    assert!(message.contains("storage-1"), "{message}");
    count(&dev, 2);

    let status = || text(&halfmoon(&["status", "--data-dir", data.to_str().unwrap()]).stdout);
    // Under load, the node may be starting again at this moment.
    let is_shown = async || status().contains("storage 1 is down: the disk is full");
    block_on(until("the node that is down", is_shown));

    // Once the disk has room, the node comes back. The cluster needs it while another one is stopped.
    std::fs::remove_file(&ballast).unwrap();
    let meta = FileStore::open(data.join("meta")).unwrap();
    let other = process_of(&meta, Role::Storage, NodeId(2));
    freeze(other);
    count(&dev, 3);
    kill_process(other, Signal::CONT).unwrap();
    assert!(dev.stop());
}

#[test]
fn the_error_names_a_read_only_data_directory() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let prepare = format!("mkdir {0}; mount -t tmpfs -o ro none {0}", data.display());
    let Some(mut command) = in_own_mounts(&prepare) else {
        return skip("the_error_names_a_read_only_data_directory", NO_MOUNTS);
    };
    let output = command.args(["dev", "--port", "0", "--data-dir"]).arg(&data).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    let expected = [data.to_str().unwrap(), "Read-only", "--data-dir"];
    assert!(expected.iter().all(|part| message.contains(part)), "{message}");
}

#[test]
fn a_damaged_segment_stops_its_node_with_advice_and_the_cluster_goes_on() {
    let scratch = Scratch::new();
    let data = scratch.path("data");

    let dev = Dev::start_with(&data, &["--segment-mib", "1"]);
    dev.deploy(&example("unruly"));
    for calls in 1..=5 {
        count(&dev, calls);
        until_logs_are_equal(&data);
    }
    assert!(dev.stop());

    let segment = data.join("storage-2/log/0000000000000001.seg");
    let file = File::options().read(true).write(true).open(segment).unwrap();
    // The first batch begins after the segment's header. This flips a bit in its first byte.
    const FIRST_BATCH_AT: u64 = 4096;
    let mut byte = [0];
    file.read_exact_at(&mut byte, FIRST_BATCH_AT).unwrap();
    file.write_all_at(&[byte[0] ^ 1], FIRST_BATCH_AT).unwrap();

    let dev = Dev::start_with(&data, &["--segment-mib", "1"]);
    let message = dev.until_logged("is damaged at byte");
    assert!(
        message.contains("storage-2") && message.contains("halfmoon node replace"),
        "{message}"
    );
    count(&dev, 6);
    assert!(dev.stop());
}

//! Tests of a cluster's environment: the kernel, the terminal, other users, and files that are in use.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{PidfdFlags, Signal, getpgid, kill_process, pidfd_open, test_kill_process};
use serde_json::{Value, json};

use crate::support::{Dev, HALFMOON, Scratch, block_on, children, example, halfmoon, skip, text};
use crate::waiting::{until, until_changed, until_ended};

/// Builds a library that makes the kernel look older to a program. `None` without a C compiler.
fn old_kernel(scratch: &Scratch) -> Option<PathBuf> {
    let (source, library) = (scratch.path("old_kernel.c"), scratch.path("old_kernel.so"));
    fs::write(&source, include_str!("old_kernel.c")).unwrap();
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    built.is_ok_and(|status| status.success()).then_some(library)
}

#[test]
fn on_a_kernel_with_an_old_io_uring_nodes_use_poll_and_doctor_says_so() {
    let scratch = Scratch::new();
    let Some(library) = old_kernel(&scratch) else {
        let name = "on_a_kernel_with_an_old_io_uring_nodes_use_poll_and_doctor_says_so";
        return skip(name, "there is no C compiler");
    };

    let mut command = Command::new(*HALFMOON);
    command.env("LD_PRELOAD", &library);
    let dev =
        Dev::start_by(command, &scratch.path("data"), &["--engines", "1", "--segment-mib", "1"]);

    let status = halfmoon(&["status", "--json", "--server", &dev.server()]);
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["backend"], "poll");

    let mut doctor = Command::new(*HALFMOON);
    let output = doctor.env("LD_PRELOAD", &library).args(["doctor", "--json"]).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = report["findings"].as_array().unwrap();
    let ring = findings.iter().find(|finding| finding["check"] == "io_uring").unwrap();
    assert_eq!(ring["grade"], "problem");
    assert!(ring["found"].as_str().unwrap().contains("nodes fall back to poll"), "{ring}");
}

#[test]
fn backups_restores_and_checks_with_and_without_io_uring_fit_together() {
    let scratch = Scratch::new();
    let Some(library) = old_kernel(&scratch) else {
        let name = "backups_restores_and_checks_with_and_without_io_uring_fit_together";
        return skip(name, "there is no C compiler");
    };
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    let run = |has_io_uring: bool, arguments: &[&str]| {
        let mut command = Command::new(*HALFMOON);
        command.envs((!has_io_uring).then_some(("LD_PRELOAD", &library)));
        let output = command.args(arguments).arg("--json").output().unwrap();
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };

    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1", "--segment-mib", "1"]);
    dev.deploy(&example("each_kind"));
    for has_io_uring in [true, false] {
        let (backups, new) = (path("backups"), path(&format!("new-{has_io_uring}")));
        let backup = run(has_io_uring, &["backup", &backups, "--data-dir", &path("data")]);
        assert_eq!(run(!has_io_uring, &["backup", &backups, "--check"]), backup);
        run(!has_io_uring, &["restore", &backups, "--data-dir", &new, "--members", "1"]);

        let report = run(has_io_uring, &["verify", "--data-dir", &new]);
        assert_eq!(report["end"], backup["position"]);
        assert_eq!(report["state"]["binaries"], 1);
    }
}

#[test]
fn nodes_do_not_get_ctrl_c_and_end_when_their_supervisor_is_killed() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--segment-mib", "1"]);
    let group_of_command = getpgid(Some(dev.pid())).unwrap();
    let nodes = children(dev.pid());
    assert_eq!(nodes.len(), 7);

    for node in &nodes {
        assert_ne!(
            getpgid(Some(*node)).unwrap(),
            group_of_command,
            "a terminal would send its signals to the node"
        );
    }

    let nodes: Vec<_> =
        nodes.iter().map(|node| pidfd_open(*node, PidfdFlags::empty()).unwrap()).collect();
    kill_process(dev.pid(), Signal::KILL).unwrap();
    nodes.iter().for_each(until_ended);
}

#[test]
fn sighup_ends_the_dev_command_but_not_a_node() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--segment-mib", "1"]);
    let nodes = children(dev.pid());
    for node in &nodes {
        kill_process(*node, Signal::HUP).unwrap();
    }
    dev.until_log("a line of each node", |log| log.matches("SIGHUP").count() >= nodes.len());
    assert!(nodes.iter().all(|node| test_kill_process(*node).is_ok()));
    assert_eq!(children(dev.pid()), nodes, "none was started again");

    kill_process(dev.pid(), Signal::HUP).unwrap();
    assert!(dev.wait_for_success());
}

/// The files at and below `path` that other users may read, write or enter.
fn open_to_others(path: &Path) -> Vec<PathBuf> {
    let Ok(metadata) = fs::symlink_metadata(path) else { return Vec::new() };
    let mut open = Vec::new();
    if metadata.permissions().mode() & 0o077 != 0 {
        open.push(path.to_owned());
    }
    if metadata.is_dir() {
        let below = fs::read_dir(path).into_iter().flatten().flatten();
        open.extend(below.flat_map(|entry| open_to_others(&entry.path())));
    }
    open
}

#[test]
fn only_the_owner_can_read_a_clusters_state_even_if_others_could_before() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let arguments = ["--segment-mib", "1", "--engines", "1"];
    let metrics_dir = scratch.path("metrics");
    fs::create_dir(&metrics_dir).unwrap();

    for round in 1..=2 {
        let metrics = ["--metrics-dir", metrics_dir.to_str().unwrap()];
        let dev = Dev::start_with(&data, &[&arguments[..], &metrics].concat());
        dev.deploy(&example("unruly"));
        let output = halfmoon(&["invoke", "count", "a", "--server", &dev.server()]);
        assert_eq!(text(&output.stdout), format!("{round}\n"), "{}", text(&output.stderr));
        assert_eq!(open_to_others(&data), [] as [PathBuf; 0], "round {round}");

        // Monitoring runs as another user.
        let figures = metrics_dir.join("halfmoon-storage-1.prom");
        until_changed(&metrics_dir, "lanes among the metrics", || {
            let text = fs::read_to_string(&figures).unwrap_or_default();
            text.contains("halfmoon_lanes_tcp{own_role=\"storage\",own_node=\"1\"}")
        });
        assert_eq!(fs::metadata(figures).unwrap().permissions().mode() & 0o777, 0o644);

        assert!(dev.stop());
        // Earlier releases left the directories like this.
        for path in [&data, &data.join("storage-1"), &data.join("storage-1/log")] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
    }
}

#[test]
fn a_node_waits_while_its_directory_is_in_use_and_status_says_so() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let arguments = ["--segment-mib", "1", "--engines", "1"];
    assert!(Dev::start_with(&data, &arguments).stop());
    let lock = File::options().write(true).open(data.join("storage-2/lock")).unwrap();
    lock.lock().unwrap();
    let dev = Dev::start_with(&data, &arguments);

    let status = || halfmoon(&["status", "--json", "--data-dir", data.to_str().unwrap()]);
    let down = || {
        let status: Value = serde_json::from_slice(&status().stdout).unwrap_or_default();
        status["down"].clone()
    };
    block_on(until("the node that is down", async || down()[0]["node"] == json!(2)));

    let why = down()[0]["why"].as_str().unwrap().to_owned();
    assert!(why.contains("is in use by another storage node"), "{why}");

    drop(lock);
    block_on(until("the return of the node", async || down() == json!([])));

    let lines = dev.log().matches("is in use by another storage node").count();
    assert_eq!(lines, 1, "one line, however often it was tried:\n{}", dev.log());
    let meta = FileStore::open(data.join("meta")).unwrap();
    assert!(nodes::find(&meta, Role::Storage, NodeId(2)).unwrap().is_some());
    assert!(dev.stop());
}

#[test]
fn listing_nodes_does_not_create_a_missing_metadata_store() {
    let scratch = Scratch::new();
    let nowhere = scratch.path("nowhere");
    let output = halfmoon(&["node", "list", "--meta", nowhere.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("no metadata store in"), "{}", text(&output.stderr));
    assert!(!nowhere.exists());
}

#[test]
fn empty_variables_and_relative_xdg_directories_count_as_not_set() {
    let scratch = Scratch::new();
    let home = scratch.path("home");
    let settings_with = |variables: &[(&str, &str)], arguments: &[&str]| {
        let mut command = Command::new(*HALFMOON);
        command.env_clear().env("HOME", &home).envs(variables.iter().copied());
        let output = command.args(["config", "--json"]).args(arguments).output().unwrap();
        let config: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert!(output.status.success(), "{}", text(&output.stderr));
        config["settings"].clone()
    };

    let default_data_dir = home.join(".local/share/halfmoon/dev");

    for xdg in ["", "data"] {
        let empty = [("HALFMOON_PORT", ""), ("HALFMOON_DATA_DIR", ""), ("HALFMOON_CONFIG", "")];
        let base = [("XDG_DATA_HOME", xdg), ("XDG_CONFIG_HOME", xdg)];
        let settings = settings_with(&[&empty[..], &base].concat(), &[]);
        assert_eq!(settings["data_dir"], json!({"value": default_data_dir, "from": "default"}));
        assert_eq!(settings["port"], json!({"value": 8080, "from": "default"}));
    }

    let variables =
        [("HALFMOON_DATA_DIR", "~/x"), ("HALFMOON_PORT", "\"81\""), ("HALFMOON_POLLING", "Busy")];
    let settings = settings_with(&variables, &["--meta=~/m"]);
    assert_eq!(settings["data_dir"], json!({"value": home.join("x"), "from": "environment"}));
    assert_eq!(settings["port"], json!({"value": 81, "from": "environment"}));
    assert_eq!(settings["polling"]["value"], "busy");
    assert_eq!(settings["meta"]["value"], json!(home.join("m")));
}

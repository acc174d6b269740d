//! Functions reach their own files and processes only.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Dev, HALFMOON, Scratch, example, halfmoon, skip, text};

/// The names of all nodes that `dev` runs here, for their shared certificate.
const HOLDERS: [&str; 6] =
    ["storage-1", "storage-2", "storage-3", "sequencer-10", "sequencer-11", "engine-21"];

/// The id of a user who has no name and owns no files.
const OTHER_USER: u32 = 54_321;

/// A cluster with certificates and tokens, which some user runs on this machine.
struct GuardedCluster {
    scratch: Scratch,
    /// The user who runs the cluster. `None` means the user of this test.
    user: Option<u32>,
    /// A token that allows everything.
    token: String,
}

impl GuardedCluster {
    fn new(user: Option<u32>) -> Self {
        let mut cluster = Self { scratch: Scratch::new(), user, token: String::new() };
        let [pki, tokens, keys] = ["pki", "tokens", "keys"].map(|name| cluster.path(name));
        let issue = [&["cert", "issue", &pki], &HOLDERS[..], &["--out", &keys]].concat();
        cluster.succeed(&["cert", "new", &pki, "--cluster", "prod"]);
        cluster.succeed(&issue);
        cluster.succeed(&["cert", "issue", &pki, "alice"]);
        let add = ["token", "add", "root", "--rights", "admin", "--tokens", &tokens];
        cluster.token = cluster.succeed(&add).trim().to_owned();

        for place in ["keys", "keys/ca.pem", "keys/cert.pem", "keys/key.pem", "tokens"] {
            std::os::unix::fs::chown(cluster.path(place), user, user).unwrap();
        }
        cluster
    }

    fn path(&self, name: &str) -> String {
        self.scratch.path(name).to_str().unwrap().to_owned()
    }

    /// Runs a command that has to succeed, as a user of the cluster.
    fn succeed(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(*HALFMOON);
        command.env("HALFMOON_TOKEN", &self.token).env("HALFMOON_DATA_DIR", self.path("data"));
        if !self.token.is_empty() {
            command.env("HALFMOON_TLS_DIR", self.path("pki/alice"));
        }
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Starts the cluster, and deploys two programs. The first one has a worker, so that the second one can
    /// look for another process.
    fn start(&self, sandbox: &str) -> Dev {
        let mut command = Command::new(*HALFMOON);
        if let Some(user) = self.user {
            command.uid(user).gid(user).env("HOME", self.path("home"));
        }
        let [keys, tokens] = ["keys", "tokens"].map(|name| self.path(name));
        let arguments = ["--segment-mib", "1", "--engines", "1", "--sandbox", sandbox];
        let secrets = ["--tls-dir", &keys, "--tokens", &tokens];
        let data = self.scratch.path("data");
        let dev = Dev::start_by(command, &data, &[&arguments[..], &secrets].concat());

        for program in ["unruly", "prying"] {
            self.succeed(&["deploy", &example(program)]);
        }
        self.succeed(&["invoke", "count", "others"]);
        dev
    }

    /// Calls a function that looks for files of its cluster, other functions and other processes. Returns
    /// what it has found.
    fn pry(&self) -> Vec<String> {
        let places = ["data", "keys", "tokens"].map(|name| self.path(name));
        let found = self.succeed(&["invoke", "pry", &json!(places).to_string()]);
        serde_json::from_str(&found).unwrap()
    }
}

/// Whether a user can run the programs of this build.
fn can_run(user: u32) -> bool {
    let mut command = Command::new(*HALFMOON);
    command.arg("--version").uid(user).gid(user).current_dir("/");
    command.output().is_ok_and(|output| output.status.success())
}

#[test]
fn a_function_that_looks_for_files_keys_functions_and_processes_finds_nothing() {
    let name = "a_function_that_looks_for_files_keys_functions_and_processes_finds_nothing";
    let mut users = vec![None];
    if !rustix::process::geteuid().is_root() {
        skip(name, "only root can test an engine that runs as root");
    } else if can_run(OTHER_USER) {
        users.push(Some(OTHER_USER));
    } else {
        skip(name, "other users cannot run the programs of this build");
    }

    for user in users {
        let cluster = GuardedCluster::new(user);
        let dev = cluster.start("auto");
        let status: Value = serde_json::from_str(&cluster.succeed(&["status", "--json"])).unwrap();
        let sandbox = status["sandbox"].to_string();
        if sandbox.contains("can read") || sandbox.contains("can be") {
            skip(name, &sandbox);
            continue;
        }

        assert_eq!(cluster.pry(), [] as [String; 0], "{user:?}, {sandbox}");
        assert!(dev.stop());

        // Without the sandbox, the function finds all of this. So it does look in the right places.
        let dev = cluster.start("off");
        let found = cluster.pry();
        for expected in [
            "/meta/",
            "/storage-1/",
            "/binaries/",
            "/keys/key.pem",
            "/tokens",
            "environment of process",
            "signals to process",
        ] {
            let is_found = found.iter().any(|found| found.contains(expected));
            assert!(is_found, "{user:?}, {expected}: {found:#?}");
        }
        assert!(dev.stop());
    }
}

#[test]
fn the_log_names_the_setting_that_opens_a_file_to_functions() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--segment-mib", "1", "--engines", "1"]);
    dev.deploy(&example("unruly"));
    let output = halfmoon(&[
        "invoke",
        "wait",
        "/root/not-open",
        "--timeout",
        "5",
        "--server",
        &dev.server(),
    ]);
    assert!(!output.status.success());
    let message = dev.until_logged("sandbox_write");
    assert!(message.contains("wait"), "{message}");
    assert!(dev.stop());
}

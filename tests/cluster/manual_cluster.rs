//! A cluster whose nodes are started one by one, as on several machines, with certificates.

use std::fs::File;
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

use rustix::process::{PidfdFlags, Signal, kill_process, pidfd_open};
use serde_json::Value;

use crate::support::{HALFMOON, Scratch, TIMEOUT, halfmoon, process, text};
use crate::waiting::{holds_in_time, until_ended};

/// Each setting that opens a port, with a loopback address of its own. So a test can tell from an address
/// which setting has opened the port.
pub const ADDRESSES: [(&str, &str); 4] = [
    ("listen", "127.0.0.1"),
    ("http", "127.0.0.2"),
    ("admin", "127.0.0.3"),
    ("forward", "127.0.0.4"),
];

/// The role and the number of each node of a small cluster.
pub const NODES: [(&str, &str); 5] =
    [("storage", "1"), ("storage", "2"), ("storage", "3"), ("sequencer", "11"), ("engine", "21")];

/// A node that ends with its test.
pub struct Node {
    process: Child,
    pub role: &'static str,
    log: String,
}

impl Node {
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The log of the node.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Waits for the end of the node. Returns its exit code.
    pub fn until_exit(&mut self) -> Option<i32> {
        until_ended(&pidfd_open(process(self.pid()), PidfdFlags::empty()).unwrap());
        self.process.wait().unwrap().code()
    }

    /// Waits for a text in the node's log.
    pub fn until_logged(&self, text: &str) {
        let is_logged = holds_in_time(self.log.as_ref(), || self.log().contains(text));
        assert!(is_logged, "{text:?} was never logged:\n{}", self.log());
    }

    /// Sends SIGTERM. Returns whether the node exited with code 0.
    pub fn stop(mut self) -> bool {
        kill_process(process(self.pid()), Signal::TERM).unwrap();
        self.process.wait().unwrap().success()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait().map(drop)).ok();
    }
}

/// The directory that has the cluster's metadata and certificates, and the data of its nodes.
pub struct ManualCluster(Scratch);

impl ManualCluster {
    /// Founds the cluster `prod`, and makes the authority of its certificates. `terms` are more arguments for
    /// `halfmoon found`.
    pub fn new(terms: &[&str]) -> Self {
        let cluster = Self(Scratch::new());
        cluster.succeed(&[&["found", "--meta", &cluster.path("meta")], terms].concat());
        cluster.succeed(&["cert", "new", &cluster.path("pki"), "--cluster", "prod"]);
        cluster
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path(name).to_str().unwrap().to_owned()
    }

    /// Runs a command that has to succeed. Returns its output.
    pub fn succeed(&self, arguments: &[&str]) -> String {
        let output = halfmoon(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Makes a certificate. Returns its directory.
    pub fn certificate(&self, holder: &str) -> String {
        let hosts = ADDRESSES.map(|(_, address)| address).join(",");
        self.succeed(&["cert", "issue", &self.path("pki"), holder, "--host", &hosts]);
        self.path(&format!("pki/{holder}"))
    }

    /// The command that runs a node.
    pub fn run(&self, role: &str, number: &str, more: &[&str]) -> Command {
        self.run_in(&format!("{role}-{number}"), (role, number), more)
    }

    fn run_in(&self, name: &str, (role, number): (&str, &str), more: &[&str]) -> Command {
        let mut command = Command::new(*HALFMOON);
        command.args(["run", "--role", role, "--node", number, "--segment-mib", "1"]);
        command.args(["--data-dir", &self.path(name)]);
        command.args(["--meta", &self.path("meta")]).args(more).stdin(Stdio::null());
        command
    }

    /// Starts a node.
    pub fn node(&self, (role, number): (&'static str, &str), more: &[&str]) -> Node {
        self.node_in(&format!("{role}-{number}"), (role, number), more)
    }

    /// Starts a node on the directory with this name.
    pub fn node_in(&self, name: &str, (role, number): (&'static str, &str), more: &[&str]) -> Node {
        let log = self.path(&format!("{name}.log"));
        let mut command = self.run_in(name, (role, number), more);
        let file = File::options().create(true).append(true).open(&log).unwrap();
        Node { process: command.stderr(file).spawn().unwrap(), role, log }
    }

    /// Starts a node with a certificate of its own.
    pub fn node_with_certificate(
        &self,
        (role, number): (&'static str, &str),
        more: &[&str],
    ) -> Node {
        let own = self.certificate(&format!("{role}-{number}"));
        self.node((role, number), &[&["--tls-dir", &own], more].concat())
    }

    /// Runs a command on this cluster with the certificate of this user, or without one.
    pub fn command(&self, holder: Option<&str>, arguments: &[&str]) -> Output {
        let meta = self.path("meta");
        let tls = holder.map(|holder| self.path(&format!("pki/{holder}")));
        let mut arguments = [arguments, &["--meta", &meta]].concat();
        arguments.extend(tls.iter().flat_map(|tls| ["--tls-dir", tls]));
        halfmoon(&arguments)
    }

    /// The output of `halfmoon node list`.
    pub fn list(&self, holder: Option<&str>) -> Value {
        let listed = self.command(holder, &["node", "list", "--json"]);
        serde_json::from_slice(&listed.stdout).unwrap_or_default()
    }

    /// Waits until this many nodes are up. Returns the output of `halfmoon node list`.
    pub fn until_up(&self, holder: Option<&str>, count: usize) -> Value {
        let end = Instant::now() + TIMEOUT;
        loop {
            let listed = self.list(holder);
            let nodes = listed["nodes"].as_array().cloned().unwrap_or_default();
            // An engine publishes itself once it has read the log from the others.
            if nodes.len() == count
                && nodes.iter().all(|node| node["incarnation"].is_u64() && node["state"] == "up")
            {
                return listed;
            }
            assert!(Instant::now() < end, "{listed}");
        }
    }
}

//! Runs a real etcd for a test. Tests of several packages share this file.
#![allow(dead_code, unreachable_pub, reason = "each test uses a part")]
#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_meta::{Access, EtcdStore, MetaStore};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// How long etcd may take to come up.
const UP_WITHIN: Duration = Duration::from_mins(1);

/// An etcd with one member, which only one test uses.
pub struct Etcd {
    child: Child,
    /// The address for clients, as `host:port`.
    clients: String,
    /// The address for other members, as `host:port`.
    peers: String,
    directory: tempfile::TempDir,
    /// The directory of the certificate, if clients have to use TLS.
    tls: Option<PathBuf>,
}

impl Etcd {
    /// Starts an etcd for the test with this name. If none is installed, this notes the test as skipped, and
    /// returns `None`.
    pub fn start(test: &str) -> Option<Self> {
        Self::start_with(test, None)
    }

    /// Starts an etcd. If `tls` names the directory of a certificate, clients have to use TLS, and need a
    /// certificate of the same authority.
    pub fn start_with(test: &str, tls: Option<PathBuf>) -> Option<Self> {
        if Command::new("etcd").arg("--version").stdout(Stdio::null()).status().is_err() {
            note_skipped(test, "etcd is not installed");
            return None;
        }

        // Another process may take a port between its choice and its use. Then etcd ends, and is started
        // again.
        let end = Instant::now() + UP_WITHIN;
        while Instant::now() < end {
            let [clients, peers] =
                [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
            let directory = tempfile::tempdir().unwrap();
            let child = spawn(&clients, &peers, directory.path().to_owned(), tls.as_deref());
            let mut etcd = Self { child, clients, peers, directory, tls: tls.clone() };
            if etcd.is_up_before(end) {
                return Some(etcd);
            }
        }
        panic!("etcd does not come up");
    }

    /// Waits until etcd answers. Returns `false` if etcd exits first, or if `end` is reached.
    fn is_up_before(&mut self, end: Instant) -> bool {
        let store = self.open("ready");
        while Instant::now() < end && self.child.try_wait().unwrap().is_none() {
            if store.get("ready").is_ok() {
                return true;
            }
            std::thread::yield_now();
        }
        false
    }

    /// The address for clients, as `host:port`.
    pub fn address(&self) -> &str {
        &self.clients
    }

    /// Opens the store under a prefix of its own.
    pub fn open(&self, prefix: &str) -> Arc<dyn MetaStore> {
        let Some(tls) = &self.tls else {
            return halfmoon_meta::open(&format!("etcd://{}/{prefix}", self.clients)).unwrap();
        };
        let certificates = halfmoon_tls::Certificates::open(tls).ok();
        let access = Access { certificates, password: None };
        let address = format!("etcds://{}/{prefix}", self.clients);
        Arc::new(EtcdStore::with(&address, access).unwrap())
    }

    /// Pauses the process with a signal, and waits until all of its threads have stopped.
    pub fn pause(&self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::STOP).unwrap();
        let (_, status) = waitpid(Some(pid), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped(), "{status:?}");
    }

    pub fn resume(&self) {
        kill_process(Pid::from_child(&self.child), Signal::CONT).unwrap();
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Starts etcd again, with the same data and addresses.
    pub fn start_again(&mut self) {
        let directory = self.directory.path().to_owned();
        self.child = spawn(&self.clients, &self.peers, directory, self.tls.as_deref());
        assert!(self.is_up_before(Instant::now() + UP_WITHIN), "etcd does not come back");
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Starts the process of etcd.
fn spawn(clients: &str, peers: &str, directory: PathBuf, tls: Option<&Path>) -> Child {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let (clients, peers) = (format!("{scheme}://{clients}"), format!("http://{peers}"));
    let mut etcd = Command::new("etcd");
    if let Some(tls) = tls {
        etcd.arg("--client-cert-auth").arg("--trusted-ca-file").arg(tls.join("ca.pem"));
        etcd.arg("--cert-file").arg(tls.join("cert.pem"));
        etcd.arg("--key-file").arg(tls.join("key.pem"));
    }
    etcd.args(["--name", "one", "--initial-cluster", &format!("one={peers}")])
        .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
        .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
        .arg("--data-dir")
        .arg(directory)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

pub fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Notes that a test cannot run here, so that it does not count as passed.
fn note_skipped(test: &str, why: &str) {
    if let Ok(path) = std::env::var("HALFMOON_SKIP_FILE") {
        let mut file = std::fs::OpenOptions::new().append(true).open(path).unwrap();
        writeln!(file, "{test}: {why}").unwrap();
    }
}

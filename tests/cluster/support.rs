//! A cluster of real processes for a test, and requests to it.

use std::fs::Permissions;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client, Reply, RequestError};
use halfmoon_meta::{MetaStore, nodes};
use halfmoon_wire::{NodeId, Role};
use hyper::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::waiting::holds_in_time;

/// The `halfmoon` command under test: that of this build, unless a variable names another one.
/// `cargo xtask test --all` names an optimized one, which is several times faster.
pub static HALFMOON: LazyLock<&str> = LazyLock::new(|| match std::env::var("PROGRAM_UNDER_TEST") {
    Ok(program) => program.leak(),
    Err(_) => env!("CARGO_BIN_EXE_halfmoon"),
});

/// How long anything may take before a test gives up.
pub const TIMEOUT: Duration = Duration::from_mins(1);
/// A test that fails shows this much of the log of its cluster.
const LOG_LINES_SHOWN: usize = 100;

/// A `halfmoon dev` with all processes that it has started.
pub struct Dev {
    process: Child,
    /// The file with the log of the cluster.
    log: PathBuf,
    /// The addresses of the engines.
    pub engines: Vec<SocketAddr>,
}

/// The path of an example of this build.
pub fn example(name: &str) -> String {
    crate::built::example(name).to_str().unwrap().to_owned()
}

/// Notes that a test cannot run here. Without this, the test would look as if it had passed.
pub fn skip(test: &str, why: &str) {
    if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE") {
        let mut file = std::fs::File::options().create(true).append(true).open(file).unwrap();
        writeln!(file, "{test}: {why}").unwrap();
    }
}

/// Runs the command with these arguments. Returns its output.
pub fn halfmoon(arguments: &[&str]) -> Output {
    Command::new(*HALFMOON).args(arguments).output().unwrap()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts a process id to the type that `rustix` uses.
pub fn process(number: u32) -> Pid {
    Pid::from_raw(i32::try_from(number).unwrap()).unwrap()
}

/// The process of a running node, which the node has published in the metadata store.
pub fn process_of(store: &dyn MetaStore, role: Role, node: NodeId) -> Pid {
    process(nodes::find(store, role, node).unwrap().unwrap().pid)
}

/// Sends a GET request to an engine.
pub async fn get(engine: SocketAddr, path: &str) -> Reply {
    let call =
        Call { method: Method::GET, path, headers: &[], body: Bytes::new(), timeout: TIMEOUT };
    Client::new(engine).send(call).await.unwrap()
}

/// Sends a POST request to an engine.
pub async fn post(
    engine: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<Reply, RequestError> {
    let body = Bytes::copy_from_slice(body.as_bytes());
    let call = Call { method: Method::POST, path, headers, body, timeout: TIMEOUT };
    Client::new(engine).send(call).await
}

impl Dev {
    /// Starts a cluster in `data` and waits until it says that it is up.
    pub fn start(data: &Path) -> Self {
        Self::start_with(data, &[])
    }

    /// Starts a cluster in `data`, with more arguments for `halfmoon dev`.
    pub fn start_with(data: &Path, arguments: &[&str]) -> Self {
        Self::start_by(Command::new(*HALFMOON), data, arguments)
    }

    /// Starts a cluster with a prepared command: `halfmoon` itself, or a wrapper that takes the same
    /// arguments.
    pub fn start_by(mut halfmoon: Command, data: &Path, arguments: &[&str]) -> Self {
        let log = data.with_extension("log");
        let file = std::fs::File::options().create(true).append(true).open(&log).unwrap();
        // Functions may write to the directory above `data`, so that they can share files with the test.
        let mut process = halfmoon
            .env("HALFMOON_SANDBOX_WRITE", data.parent().unwrap())
            .args(["dev", "--port", "0", "--data-dir"])
            .arg(data)
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(file)
            .spawn()
            .unwrap();

        // The command prints the address of each engine. Its last line begins with `next:`.
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut engines = Vec::new();
        for line in lines {
            let line = line.unwrap();
            if let Some((_, address)) = line.split_once("http://") {
                engines.push(address.parse().unwrap());
            }
            if line.starts_with("next:") {
                return Self { process, log, engines };
            }
        }

        process.wait().unwrap();
        let log = std::fs::read_to_string(log).unwrap_or_default();
        panic!("the cluster did not come up:\n{log}");
    }

    /// Sends SIGKILL to every process of the cluster at once, workers included.
    pub fn kill_everything(mut self) {
        kill_process_tree(self.pid());
        self.process.wait().unwrap();
    }

    /// Sends SIGTERM. Returns whether the command succeeded.
    pub fn stop(self) -> bool {
        kill_process(self.pid(), Signal::TERM).unwrap();
        self.wait_for_success()
    }

    /// Waits for the end of the command. Returns whether it succeeded.
    pub fn wait_for_success(mut self) -> bool {
        self.process.wait().unwrap().success()
    }

    pub fn pid(&self) -> Pid {
        process(self.process.id())
    }

    /// The log of the cluster, from standard error.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Waits for a text in the cluster's log. Returns the first line that has it.
    pub fn until_logged(&self, text: &str) -> String {
        self.until_log(text, |log| log.contains(text));
        let log = self.log();
        log.lines().find(|line| line.contains(text)).unwrap().to_owned()
    }

    /// Waits until a condition on the cluster's log holds. `what` names the condition if it never does.
    pub fn until_log(&self, what: &str, condition: impl Fn(&str) -> bool) {
        let is_logged = holds_in_time(&self.log, || condition(&self.log()));
        assert!(is_logged, "{what:?} was never logged:\n{}", self.log());
    }

    /// The address of the first engine, as `--server` takes it.
    pub fn server(&self) -> String {
        self.engines[0].to_string()
    }

    /// Makes the functions of a binary available. The programs of these tests share some names, and the
    /// later one gets them.
    pub fn deploy(&self, binary: &str) {
        let output =
            halfmoon(&["deploy", binary, "--replace", "--keep", "--server", &self.server()]);
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    /// Invokes a function at the first engine.
    pub async fn invoke(
        &self,
        function: &str,
        input: &Value,
        key: Option<&str>,
    ) -> Result<Reply, RequestError> {
        let headers: Vec<(&str, &str)> =
            key.map(|key| ("idempotency-key", key)).into_iter().collect();
        let path = format!("/v1/functions/{function}/invoke");
        post(self.engines[0], &path, &headers, &input.to_string()).await
    }

    /// Invokes a function that must succeed. Returns its JSON result.
    pub async fn result(&self, function: &str, input: &Value, key: Option<&str>) -> Value {
        let reply = self.invoke(function, input, key).await.unwrap();
        assert_eq!(reply.status, 200, "{function}: {}", text(&reply.body));
        serde_json::from_slice(&reply.body).unwrap()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            kill_process_tree(self.pid());
        }
        self.process.wait().ok();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            eprintln!("the log of the cluster ends with:\n{last}");
        }
    }
}

/// Kills a process and all its descendants with SIGKILL.
///
/// The process is frozen first, because it would restart the others. It is killed last: when it ends, the
/// kernel lets its stopped children go on, and they would handle what they were meant to miss.
fn kill_process_tree(pid: Pid) {
    freeze(pid);
    let mut descendants = children(pid);
    let mut index = 0;
    while let Some(parent) = descendants.get(index) {
        descendants.extend(children(*parent));
        index += 1;
    }
    for process in descendants.into_iter().chain([pid]) {
        // The process may have ended by itself.
        kill_process(process, Signal::KILL).ok();
    }
}

/// Sends SIGSTOP, and waits until it has taken effect. One thread gets the signal, and the others go on until
/// that one has had a processor.
pub fn freeze(pid: Pid) {
    kill_process(pid, Signal::STOP).unwrap();
    let goes_on = |thread: PathBuf| {
        let status = std::fs::read_to_string(thread.join("status")).unwrap_or_default();
        status.contains("State:\tR") || status.contains("State:\tS")
    };
    let end = Instant::now() + TIMEOUT;
    while threads(pid).any(goes_on) {
        assert!(Instant::now() < end, "a process does not stop");
        std::thread::yield_now();
    }
}

/// The folder of each thread of a process, in `/proc`.
fn threads(pid: Pid) -> impl Iterator<Item = PathBuf> {
    let folders = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()));
    folders.into_iter().flatten().flatten().map(|folder| folder.path())
}

/// The running processes that a process has started.
pub fn children(pid: Pid) -> Vec<Pid> {
    let mut children = Vec::new();
    for thread in threads(pid) {
        // The process may have ended by itself.
        let numbers = std::fs::read_to_string(thread.join("children")).unwrap_or_default();
        children.extend(numbers.split_whitespace().map(|number| process(number.parse().unwrap())));
    }
    children
}

/// A directory for one test.
pub struct Scratch(tempfile::TempDir);

impl Scratch {
    pub fn new() -> Self {
        // The directory is on the disk of the build. On many machines, /tmp is in memory.
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        // If root runs the test, functions run as another user, who also has to write here.
        std::fs::set_permissions(directory.path(), Permissions::from_mode(0o777)).unwrap();
        Self(directory)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

/// Runs a future to its end.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// A value that threads share.
pub type Shared<T> = Arc<std::sync::Mutex<T>>;

//! Runs a whole cluster in a directory, as a user starts it, while tests cut its power or kill its processes.
//! Clients make reservations, and an audit finds the acknowledged ones that are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::http;

/// How long a cluster may take until it is up, also after a loss of power on a slow disk.
const UP_MAX: Duration = Duration::from_secs(60);
/// The pause between two checks of a condition.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// How long the clients may take to collect the answers that are required before a crash. Also how long one
/// call may take.
const ANSWERS_MAX: Duration = Duration::from_secs(120);
/// The HTTP status with which a gateway says that a call is still running.
const STILL_RUNNING: u16 = 202;
/// The number of clients.
const CLIENTS: usize = 4;
/// The number of hotels in the travel application. It has as many flights.
const HOTELS: usize = 80;
/// The number of parts in which the application's tables are filled.
const POPULATE_PARTS: usize = 8;
/// One in this many reservations has a long input.
const LONG_EVERY: usize = 7;
/// The number of spaces that pad the JSON of a long input. Such an input does not fit into a record, so
/// storage nodes keep it as a stored value that spans many pages.
const LONG_BYTES: usize = 300_000;
/// The number of reservations that are looked up at once.
const LOOKED_UP_AT_ONCE: usize = 100;

/// A running program with all its descendants. They are killed when this is dropped.
pub(crate) struct ProcessTree {
    child: Child,
}

impl ProcessTree {
    pub(crate) fn start(command: &mut Command) -> anyhow::Result<Self> {
        let child = command.stdin(Stdio::null()).spawn()?;
        Ok(Self { child })
    }

    /// Takes the program's standard output, if it goes to a pipe.
    pub(crate) fn output(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// The ids of the process and of all its descendants, including those with a process group of their own.
    pub(crate) fn process_ids(&self) -> Vec<String> {
        let mut process_ids = vec![self.child.id().to_string()];
        let mut next = 0;
        while let Some(parent) = process_ids.get(next) {
            process_ids.extend(children(parent));
            next += 1;
        }
        process_ids
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        // The parent is killed first, because otherwise it would restart its children.
        let process_ids = self.process_ids();
        let mut kill = Command::new("kill");
        // If the processes have ended by themselves, there is nothing to kill.
        let _gone = kill.arg("-KILL").args(process_ids).stderr(Stdio::null()).status();
        let _status = self.child.wait();
    }
}

/// The running processes that a process has started.
fn children(pid: &str) -> Vec<String> {
    let mut children = Vec::new();
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let pids = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(pids.split_whitespace().map(str::to_owned));
    }
    children
}

/// A running cluster.
pub(crate) struct Cluster {
    processes: ProcessTree,
    gateways: Vec<SocketAddr>,
}

impl Cluster {
    /// Starts a cluster on the files in `data`, and waits until it is up.
    pub(crate) fn start(program: &Path, data: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(["dev", "--port", "0", "--segment-mib", "4", "--data-dir"]).arg(data);
        // After a loss of power, the nodes log many warnings.
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut processes = ProcessTree::start(&mut command)?;
        let lines = read_lines(processes.output().context("no output")?);

        let began = Instant::now();
        let mut gateways = Vec::new();
        loop {
            let line = match lines.recv_timeout(UP_MAX.saturating_sub(began.elapsed())) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => {
                    anyhow::bail!("the cluster is not up after {} s", UP_MAX.as_secs())
                }
                Err(RecvTimeoutError::Disconnected) => {
                    anyhow::bail!("the cluster ended before it was up")
                }
            };
            if let Some((_, address)) = line.split_once(": http://") {
                gateways.push(address.trim().parse().context(line.clone())?);
            }
            // This line comes after the last gateway.
            if line.trim_start().starts_with("state:") {
                anyhow::ensure!(!gateways.is_empty(), "the cluster names no gateway");
                return Ok(Self { processes, gateways });
            }
        }
    }

    /// Waits until every storage node has recovered by itself and has all of the state.
    pub(crate) fn wait_until_whole(&self, program: &Path, data: &Path) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let mut list = Command::new(program);
            let output = list.args(["node", "list", "--json", "--data-dir"]).arg(data).output()?;
            let listed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let nodes = listed["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            let storage = nodes.iter().filter(|node| node["role"] == "storage");
            let states: Vec<_> = storage.map(|node| node["state"].as_str()).collect();
            if !states.is_empty() && states.iter().all(|state| *state == Some("up")) {
                return Ok(());
            }
            anyhow::ensure!(began.elapsed() < UP_MAX, "the storage nodes are {states:?}");
            std::thread::sleep(POLL_EVERY);
        }
    }

    pub(crate) fn gateways(&self) -> &[SocketAddr] {
        &self.gateways
    }

    fn client(&self) -> Client<'_> {
        Client { gateways: &self.gateways }
    }

    /// Deploys the travel application, which is in the program itself, and fills its tables.
    pub(crate) fn deploy(&self, program: &Path) -> anyhow::Result<()> {
        let path = "/v1/deploy?namespace=travel&protocol=halfmoon-read";
        let reply = http::post(self.client().first(), path, "deploy", &fs::read(program)?)?;
        anyhow::ensure!(reply.status == 200, "not deployed: {}", reply.text());
        for part in 0..POPULATE_PARTS {
            let body = json!({ "part": part, "atomic": true });
            self.client().invoke("populate", &format!("populate-{part}"), &body)?;
        }
        Ok(())
    }
}

/// Reads a program's output to its end on a thread, so that the program never blocks on it.
fn read_lines(output: ChildStdout) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            // Once the cluster is up, these lines have no receiver any more.
            sender.send(line).ok();
        }
    });
    receiver
}

/// A client of a cluster. It uses all gateways.
#[derive(Clone, Copy)]
struct Client<'a> {
    gateways: &'a [SocketAddr],
}

impl Client<'_> {
    fn first(self) -> SocketAddr {
        self.gateway(0)
    }

    fn gateway(self, number: usize) -> SocketAddr {
        self.gateways[number % self.gateways.len()]
    }

    /// Calls a function, and returns its result.
    fn invoke(self, function: &str, key: &str, input: &Value) -> anyhow::Result<Value> {
        self.invoke_with(function, key, &input.to_string())
    }

    fn invoke_with(self, function: &str, key: &str, body: &str) -> anyhow::Result<Value> {
        let path = format!("/v1/functions/travel.{function}/invoke");
        // The key decides which gateway gets the request. So all gateways are used.
        let number = key.bytes().map(usize::from).sum();
        let began = Instant::now();
        loop {
            let reply = http::post(self.gateway(number), &path, key, body.as_bytes())?;
            // The client waits for the result by sending the request with the same key again.
            if reply.status == STILL_RUNNING && began.elapsed() < ANSWERS_MAX {
                continue;
            }
            anyhow::ensure!(reply.status == 200, "{function}: {}: {}", reply.status, reply.text());
            return Ok(serde_json::from_slice(&reply.body)?);
        }
    }

    /// Makes a reservation, or asks again for one that was made. The same number always means the same
    /// reservation.
    fn reserve(self, number: usize) -> anyhow::Result<Value> {
        let id = id(number);
        let (hotel, flight) = (number % HOTELS, (number / 7) % HOTELS);
        let input =
            json!({ "op": "reserve", "id": id, "hotel": hotel, "flight": flight, "atomic": true });
        let mut body = input.to_string();
        if number.is_multiple_of(LONG_EVERY) {
            body.push_str(&" ".repeat(LONG_BYTES));
        }
        let mut reply = self.invoke_with("frontend", &id, &body)?;
        Ok(reply["row"].take())
    }
}

fn id(number: usize) -> String {
    format!("reservation-{number}")
}

/// The reservations that were acknowledged to clients.
#[derive(Default)]
pub(crate) struct Acknowledged {
    /// The number of the next reservation.
    next: usize,
    /// The answer to each acknowledged reservation, by its number.
    replies: BTreeMap<usize, Value>,
}

impl Acknowledged {
    /// The number of acknowledged reservations.
    pub(crate) fn len(&self) -> usize {
        self.replies.len()
    }

    /// Runs clients that make reservations. Once they have `answers` answers, calls `crash` with the
    /// cluster's processes. The clients keep sending during the crash.
    pub(crate) fn reserve_until_crash(
        &mut self,
        cluster: Cluster,
        answers: usize,
        crash: impl FnOnce(ProcessTree) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Cluster { processes, gateways } = cluster;
        let next = AtomicUsize::new(self.next);
        let has_crashed = AtomicBool::new(false);
        let replies = Mutex::new(BTreeMap::new());

        let run_client = || {
            let client = Client { gateways: &gateways };
            while !has_crashed.load(Ordering::SeqCst) {
                let number = next.fetch_add(1, Ordering::SeqCst);
                // Without an answer, the reservation may or may not have been made. The audit ignores it.
                if let Ok(reply) = client.reserve(number)
                    && let Ok(mut replies) = replies.lock()
                {
                    replies.insert(number, reply);
                }
            }
        };

        let count = || replies.lock().map_or(0, |replies| replies.len());
        std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(run_client);
            }

            let began = Instant::now();
            while count() < answers && began.elapsed() < ANSWERS_MAX {
                std::thread::sleep(Duration::from_millis(1));
            }

            let is_enough = count() >= answers;
            let result = crash(processes);
            has_crashed.store(true, Ordering::SeqCst);
            anyhow::ensure!(is_enough, "{} answers in {} s", count(), ANSWERS_MAX.as_secs());
            result
        })?;

        self.next = next.into_inner();
        self.replies.extend(replies.into_inner().unwrap_or_default());
        Ok(())
    }

    /// Counts the acknowledged reservations that are missing, or differ from what their clients were told.
    pub(crate) fn count_missing(&self, cluster: &Cluster) -> anyhow::Result<usize> {
        let client = cluster.client();
        let numbers: Vec<usize> = self.replies.keys().copied().collect();
        let mut missing = BTreeSet::new();

        // Every acknowledged reservation has to be in the state.
        for (index, numbers) in numbers.chunks(LOOKED_UP_AT_ONCE).enumerate() {
            let ids: Vec<String> = numbers.iter().copied().map(id).collect();
            let key = format!("inspect-{}-{index}", self.next);
            let found = client.invoke("inspect", &key, &json!({ "ids": ids, "atomic": true }))?;
            for number in numbers {
                let row = found["rows"].get(id(*number)).unwrap_or(&Value::Null);
                if self.replies.get(number) != Some(row) {
                    missing.insert(*number);
                }
            }
        }

        // The latest reservations are sent again, and have to get the same answers.
        for number in numbers.iter().rev().take(LOOKED_UP_AT_ONCE) {
            let reply = client.reserve(*number)?;
            if self.replies.get(number) != Some(&reply) {
                missing.insert(*number);
            }
        }
        Ok(missing.len())
    }
}

//! Starts the cluster in a directory: all of it with `halfmoon dev`, as a user does, or node by node.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_cluster::Layout;
use halfmoon_cluster::cluster_nodes::{self, State};
use halfmoon_wire::{NodeId, Role};

use crate::gateways::{Gateways, RETRY_PAUSE};
use crate::process::{ProcessTree, ends_in_time, signal};

/// How long a cluster may take until it is up, also after a loss of power on a slow disk.
const UP_MAX: Duration = Duration::from_secs(90);
/// The most flaws of disks that are shown.
const FLAWS_MAX: usize = 5;

/// A cluster, whether it runs or not.
#[derive(Clone)]
pub(crate) struct Cluster {
    /// The program that runs the nodes.
    pub(crate) program: PathBuf,
    pub(crate) layout: Layout,
    /// The address of the metadata store, unless that is in the cluster's directory.
    pub(crate) etcd: Option<String>,
    /// The size of a segment.
    pub(crate) segment_mib: u32,
}

/// Says how many parts a state store gets. Earlier releases would refuse the flag, and ignore this variable.
const STATE_PARTS: &str = "HALFMOON_STATE_PARTS";

/// A cluster that `halfmoon dev` runs. It is killed when this is dropped.
pub(crate) struct Dev {
    pub(crate) processes: ProcessTree,
    pub(crate) gateways: Gateways,
}

impl Cluster {
    /// The cluster in the directory `data`, with segments of 4 MiB.
    pub(crate) fn new(program: &Path, data: PathBuf) -> anyhow::Result<Self> {
        let layout = Layout::new(Some(data))?;
        Ok(Self { program: program.to_owned(), layout, etcd: None, segment_mib: 4 })
    }

    /// The address of the metadata store.
    pub(crate) fn meta(&self) -> anyhow::Result<String> {
        self.etcd.clone().map_or_else(|| self.layout.meta(), Ok)
    }

    /// Starts all nodes, and waits until they are up. Their logs are dropped.
    pub(crate) fn start(&self) -> anyhow::Result<Dev> {
        self.start_with(&[], Stdio::null())
    }

    /// Like [`Self::start`], with further flags of `halfmoon dev`, and a place for the logs.
    pub(crate) fn start_with(&self, flags: &[&str], log: Stdio) -> anyhow::Result<Dev> {
        let mut command = Command::new(&self.program);
        command.args(["dev", "--port", "0", "--segment-mib", &self.segment_mib.to_string()]);
        command.env(STATE_PARTS, std::env::var_os(STATE_PARTS).unwrap_or_else(|| "3".into()));
        command.args(flags).arg("--data-dir").arg(self.layout.root());
        command.args(self.etcd.iter().flat_map(|address| ["--meta", address]));
        let mut processes = ProcessTree::start(command.stdout(Stdio::piped()).stderr(log))?;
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
            // This is the last line.
            if line.trim_start().starts_with("next:") {
                anyhow::ensure!(!gateways.is_empty(), "the cluster names no gateway");
                return Ok(Dev { processes, gateways: Gateways::new(gateways) });
            }
        }
    }

    /// Adds to a command the arguments that run one node. The node ends when its standard input closes. So it
    /// never outlives this process, even after a kill.
    pub(crate) fn add_node(
        &self,
        command: &mut Command,
        role: &str,
        id: u32,
        log: File,
    ) -> anyhow::Result<()> {
        command.args(["run", "--until-stdin-ends", "--role", role, "--node", &id.to_string()]);
        command.args(["--segment-mib", &self.segment_mib.to_string(), "--meta", &self.meta()?]);
        command.arg("--data-dir").arg(self.layout.node(role, NodeId(id)));
        command.env(STATE_PARTS, (1 + id % 3).to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        Ok(())
    }

    /// Waits until every storage node has recovered by itself and has all of the state.
    pub(crate) fn wait_until_whole(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let nodes = cluster_nodes::list(&self.layout.open()?)?.nodes;
            let storage = nodes.iter().filter(|node| node.role == Role::Storage);
            let states: Vec<State> = storage.map(|node| node.state).collect();
            if !states.is_empty() && states.iter().all(|state| *state == State::Up) {
                return Ok(());
            }
            anyhow::ensure!(began.elapsed() < UP_MAX, "the storage nodes are {states:?}");
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Has `halfmoon verify` check the disks, and returns its report. A flaw is an error, which names the
    /// first ones. The whole report is then in the file `keep`.
    pub(crate) fn verify(&self, keep: &Path) -> anyhow::Result<String> {
        let mut command = Command::new(&self.program);
        let output = command.args(["verify", "--data-dir"]).arg(self.layout.root()).output()?;
        let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            return Ok(report);
        }

        std::fs::write(keep, &report)?;
        let flaws: Vec<_> =
            report.lines().filter(|line| line.contains("FLAW")).take(FLAWS_MAX).collect();
        let summary =
            format!("{}\n  …\n  {}", flaws.join("\n  "), report.lines().last().unwrap_or_default());
        anyhow::bail!("halfmoon verify reports flaws ({}):\n  {summary}", keep.display())
    }
}

impl Dev {
    /// Asks the cluster to end, and waits for that.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        let child = &mut self.processes.child;
        signal(child.id(), "TERM");
        anyhow::ensure!(ends_in_time(child), "halfmoon dev does not end when it is asked to");
        let status = child.wait()?;
        anyhow::ensure!(status.success(), "halfmoon dev ended with {status}");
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

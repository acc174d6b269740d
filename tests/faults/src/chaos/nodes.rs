//! The processes and disks of the cluster. Faults kill, stop and damage them, and processes that have ended
//! are restarted.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_wire::NodeId;

use super::guard::Guard;
use super::net::{self, PORT};
use super::plan::{Drift, ETCD, Node, STORAGE};
use crate::cluster::Cluster;
use crate::process::{ends_in_time, signal, wait_until};
use crate::run::{must_run, target};
use crate::volume::{Volume, VolumeKind};

/// Pause before a node that has ended is restarted.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// The timeout of each attempt to connect to etcd.
const CONNECT_WITHIN: Duration = Duration::from_millis(500);
/// Size of a segment in MiB. It is small, so that nodes often need a new segment, and then notice a full
/// disk.
pub(super) const SEGMENT_MIB: u32 = 1;
/// Sizes of the files that fill a disk, in KiB. The small files fill the space that the large ones leave.
const BALLAST_KIB: [u32; 6] = [1 << 18, 1 << 14, 1 << 10, 1 << 6, 1 << 2, 1];
/// The most characters that are shown of a node's last line.
const LAST_LINE_MAX_CHARS: usize = 120;
/// Where Debian's libfaketime is, below the library folder.
const FAKETIME: &str = "faketime/libfaketime.so.1";

/// The setup of a run: where its files are, and which optional tools it uses.
#[derive(Clone)]
pub(super) struct Setup {
    /// The folder of this run.
    pub(super) folder: PathBuf,
    /// The cluster, with the program under test.
    pub(super) cluster: Cluster,
    /// Further flags of all nodes.
    pub(super) settings: Vec<String>,
    /// A storage node that is set to forget results at once. That must have no effect.
    pub(super) forgetful: Option<Node>,
    /// The disk that each storage node gets. `None`: all of them use the disk of the folder.
    pub(super) disk_kind: Option<VolumeKind>,
    /// The library that shifts a process's clock.
    pub(super) faketime: Option<PathBuf>,
}

impl Setup {
    /// All nodes, with etcd if it has the metadata.
    pub(super) fn nodes(&self) -> Vec<Node> {
        Node::all(self.cluster.etcd.is_some()).collect()
    }

    /// The data directory of a node.
    pub(super) fn data(&self, node: Node) -> PathBuf {
        match node {
            ETCD => self.folder.join("etcd"),
            node => self.cluster.layout.node(node.role(), NodeId(node.id())),
        }
    }

    /// The file to which a node logs.
    pub(super) fn log(&self, node: Node) -> PathBuf {
        self.folder.join(format!("{node}.log"))
    }

    /// The file that says how much a node's clock is shifted.
    fn clock(&self, node: Node) -> PathBuf {
        self.folder.join(format!("{node}.clock"))
    }
}

/// Finds the library that shifts clocks, if it is installed.
pub(crate) fn find_faketime() -> Option<PathBuf> {
    let folders =
        ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    folders.into_iter().map(|folder| Path::new(folder).join(FAKETIME)).find(|path| path.exists())
}

struct Process {
    node: Node,
    /// The program with which the node is started.
    program: PathBuf,
    /// `None`: the process does not run.
    child: Option<Child>,
    /// When the process was found to have ended.
    ended: Instant,
    /// The number of faults that keep the process down.
    kept_down_by: u32,
}

/// All processes, and the disks of the storage nodes.
pub(super) struct Nodes {
    setup: Setup,
    processes: Vec<Process>,
    disks: Vec<(Node, Volume)>,
    /// How often a node has ended without being killed or asked to.
    pub(super) ended: usize,
    /// Whether etcd is started without room for any write.
    pub(super) is_etcd_full: bool,
    /// The guard is the last field, so that it is dropped last.
    _guard: Guard,
}

impl Nodes {
    /// Makes the disks and the metadata store, and has `program` create a cluster on them. The nodes do not
    /// run yet.
    pub(super) fn create(setup: Setup, program: &Path) -> anyhow::Result<Self> {
        let mut disks = Vec::new();
        if let Some(kind) = setup.disk_kind {
            for node in STORAGE {
                let folder = setup.folder.join(format!("disk-{node}"));
                let mount = setup.data(node);
                disks.push((node, Volume::create_at(kind, folder, mount)?));
            }
        }

        fs::create_dir_all(setup.cluster.layout.root())?;
        let mounts: Vec<PathBuf> = disks.iter().flat_map(|(_, disk)| disk.mounts()).collect();
        let guard = Guard::start(&mounts)?;

        let ended = Instant::now();
        let process = |node| Process {
            node,
            program: program.to_owned(),
            child: None,
            ended,
            kept_down_by: 0,
        };
        let processes = setup.nodes().into_iter().map(process).collect();
        let mut nodes =
            Self { setup, processes, disks, _guard: guard, ended: 0, is_etcd_full: false };

        if nodes.setup.cluster.etcd.is_some() {
            nodes.start(ETCD)?;
            wait_until("etcd takes connections", || {
                std::net::TcpStream::connect_timeout(&net::gateway(ETCD), CONNECT_WITHIN).is_ok()
            })?;
        }

        // The nodes of `halfmoon dev` have the same names as those of this run.
        let cluster = Cluster { program: program.to_owned(), ..nodes.setup.cluster.clone() };
        let log = File::create(nodes.setup.folder.join("founding.log"))?;
        cluster.start_with(&["--standbys", "2", "--engines", "3"], log.into())?.stop()?;
        Ok(nodes)
    }

    fn process(&mut self, node: Node) -> anyhow::Result<&mut Process> {
        self.processes.iter_mut().find(|process| process.node == node).context("no such node")
    }

    /// Starts a node, unless it runs or is kept down.
    pub(super) fn start(&mut self, node: Node) -> anyhow::Result<()> {
        let program = self.process(node)?.program.clone();
        let mut command = if node == ETCD {
            self.etcd_command()?
        } else {
            self.halfmoon_command(node, &program)?
        };
        let process = self.process(node)?;
        if process.child.is_none() && process.kept_down_by == 0 {
            process.child = Some(command.spawn().context("cannot run nsenter")?);
        }
        Ok(())
    }

    /// Opens the file to which a node logs.
    fn log(&self, node: Node) -> anyhow::Result<File> {
        Ok(File::options().create(true).append(true).open(self.setup.log(node))?)
    }

    fn halfmoon_command(&self, node: Node, program: &Path) -> anyhow::Result<Command> {
        let (setup, address) = (&self.setup, net::address(node));
        let mut command = net::inside(node);
        setup.cluster.add_node(command.arg(program), node.role(), node.id(), self.log(node)?)?;
        command.args(["--listen", &format!("{address}:0"), "--http", &format!("{address}:{PORT}")]);
        if setup.forgetful == Some(node) {
            let others =
                setup.settings.iter().filter(|flag| !flag.starts_with("--keep-results-s="));
            command.args(others).arg("--keep-results-s=0");
        } else {
            command.args(&setup.settings);
        }

        if let Some(faketime) = &setup.faketime {
            let clock = setup.clock(node);
            if !clock.exists() {
                fs::write(&clock, "+0\n")?;
            }
            command
                .env("LD_PRELOAD", faketime)
                .env("FAKETIME_TIMESTAMP_FILE", clock)
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }

        Ok(command)
    }

    fn etcd_command(&self) -> anyhow::Result<Command> {
        let client_url = format!("http://{}", net::gateway(ETCD));
        let peer_url = format!("http://{}:2380", net::address(ETCD));
        let mut command = net::inside(ETCD);
        command
            .args(["setpriv", "--pdeathsig", "KILL", "etcd", "--name", "one"])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("one={peer_url}"), "--data-dir"])
            .arg(self.setup.data(ETCD))
            .args(self.is_etcd_full.then_some("--quota-backend-bytes=1"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(self.log(ETCD)?);
        Ok(command)
    }

    /// Kills a node and keeps it down.
    pub(super) fn kill(&mut self, node: Node) -> anyhow::Result<()> {
        let process = self.process(node)?;
        process.kept_down_by += 1;
        if let Some(mut child) = process.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Asks a node to end, and keeps it down.
    pub(super) fn ask_to_end(&mut self, node: Node) -> anyhow::Result<()> {
        let process = self.process(node)?;
        process.kept_down_by += 1;
        drop(process.child.as_mut().and_then(|child| child.stdin.take()));
        Ok(())
    }

    /// Asks a node to end, and starts it again with another program.
    pub(super) fn upgrade(&mut self, node: Node, program: &Path) -> anyhow::Result<()> {
        self.ask_to_end(node)?;
        let process = self.process(node)?;
        process.program = program.to_owned();
        if let Some(mut child) = process.child.take() {
            anyhow::ensure!(ends_in_time(&mut child), "{node} does not end when it is asked to");
        }
        self.release(node)
    }

    /// Undoes one [`Self::kill`] or [`Self::ask_to_end`], and starts the node if no other fault keeps it
    /// down.
    pub(super) fn release(&mut self, node: Node) -> anyhow::Result<()> {
        let process = self.process(node)?;
        process.kept_down_by = process.kept_down_by.saturating_sub(1);
        self.start(node)
    }

    /// Stops a node with SIGSTOP. Returns its process id, for [`Self::resume`].
    pub(super) fn pause(&mut self, node: Node) -> anyhow::Result<Option<u32>> {
        let pid = self.process(node)?.child.as_ref().map(Child::id);
        if let Some(pid) = pid {
            signal(pid, "STOP");
        }
        Ok(pid)
    }

    /// Resumes a stopped node, if it is still the process with the id `stopped`.
    pub(super) fn resume(&mut self, node: Node, stopped: Option<u32>) -> anyhow::Result<()> {
        let current = self.process(node)?.child.as_ref().map(Child::id);
        if let Some(pid) = current
            && current == stopped
        {
            signal(pid, "CONT");
        }
        Ok(())
    }

    fn disk(&self, node: Node) -> anyhow::Result<&Volume> {
        let found = self.disks.iter().find(|(owner, _)| *owner == node);
        found.map(|(_, disk)| disk).context("the node has no disk of its own")
    }

    pub(super) fn set_rate(&self, node: Node, bits_per_s: Option<u64>) -> anyhow::Result<()> {
        self.disk(node)?.set_rate(bits_per_s)
    }

    /// Fills a node's file system to the last block.
    pub(super) fn fill(&self, node: Node) -> anyhow::Result<()> {
        let folder = self.disk(node)?.mount_point().join("ballast");
        fs::create_dir_all(&folder)?;
        for kib in BALLAST_KIB {
            let size = format!("{kib}KiB");
            for number in 0.. {
                let file = folder.join(format!("{kib}-{number}"));
                if must_run(Command::new("fallocate").args(["-l", &size]).arg(file)).is_err() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Makes room again on a file system that [`Self::fill`] has filled.
    pub(super) fn make_room(&self, node: Node) -> anyhow::Result<()> {
        match fs::remove_dir_all(self.disk(node)?.mount_point().join("ballast")) {
            // An overlapping fault of this kind has already removed the files.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            other => Ok(other?),
        }
    }

    /// Changes a byte in the middle of the newest journal of a node's state store. The node must not run.
    pub(super) fn damage(&self, node: Node) -> anyhow::Result<()> {
        let store = self.setup.data(node).join("store");
        let mut journals = Vec::new();
        for entry in fs::read_dir(store)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "jnl") {
                journals.push(path);
            }
        }

        // The name of a journal is its number. To find the highest number, names are compared first by their
        // length, and then as text.
        let newest = journals.into_iter().max_by_key(|path| (path.as_os_str().len(), path.clone()));
        let Some(newest) = newest else { return Ok(()) };

        let bytes = fs::read(&newest)?;
        // The file is padded with zeros. Only the part before them is in use.
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(()) };
        let file = File::options().write(true).open(&newest)?;
        Ok(file.write_all_at(&[bytes[last / 2] ^ 1], (last / 2) as u64)?)
    }

    /// Sets a node's wall clock ahead or back, and lets it drift.
    pub(super) fn set_clock(&self, node: Node, by_s: i64, drift: Drift) -> anyhow::Result<()> {
        // The file is replaced by a rename, so that the node never reads half of it.
        let new = self.setup.folder.join("clock-new");
        let speed = match drift {
            Drift(0) => String::new(),
            Drift(percent) => format!(" x{}", 1.0 + f64::from(percent) / 100.0),
        };
        fs::write(&new, format!("{by_s:+}{speed}\n"))?;
        Ok(fs::rename(new, self.setup.clock(node))?)
    }

    /// Restarts nodes that have ended, after a pause. If one has ended by itself since the last call, returns
    /// a sentence that says how.
    pub(super) fn restart_ended(&mut self) -> anyhow::Result<Option<String>> {
        let mut newly_ended = None;
        let mut due = Vec::new();
        for process in &mut self.processes {
            if let Some(child) = &mut process.child
                && newly_ended.is_none()
                && let Some(status) = child.try_wait()?
            {
                let was_asked = process.node != ETCD && child.stdin.is_none();
                (process.child, process.ended) = (None, Instant::now());
                newly_ended = (!was_asked).then_some((process.node, status));
            } else if process.child.is_none() && process.ended.elapsed() > RESTART_PAUSE {
                due.push(process.node);
            }
        }

        for node in due {
            self.start(node)?;
        }
        self.ended += usize::from(newly_ended.is_some());
        Ok(newly_ended.map(|(node, status)| self.describe_exit(node, status)))
    }

    /// Describes how a node has ended, with the last line of its log.
    fn describe_exit(&self, node: Node, status: ExitStatus) -> String {
        let bytes = fs::read(self.setup.log(node)).unwrap_or_default();
        let log = String::from_utf8_lossy(&bytes);
        let mut last = log.lines().last().unwrap_or("its log is empty").to_owned();
        if last.chars().count() > LAST_LINE_MAX_CHARS {
            last = last.chars().take(LAST_LINE_MAX_CHARS).chain(['…']).collect();
        }
        format!("{node} has ended by itself ({status}): {last}")
    }

    /// Asks all nodes except the metadata store to end, engines first, and waits for them. Kills those that
    /// do not end in time, and returns them.
    pub(super) fn stop(&mut self) -> anyhow::Result<Vec<Node>> {
        let mut killed = Vec::new();
        for role in ["engine", "sequencer", "storage"] {
            for process in &mut self.processes {
                if process.node.role() != role {
                    continue;
                }
                let Some(mut child) = process.child.take() else { continue };
                drop(child.stdin.take());
                if !ends_in_time(&mut child) {
                    let node = process.node;
                    killed.push(node);
                    child.kill()?;
                    anyhow::ensure!(ends_in_time(&mut child), "{node} cannot be killed");
                }
            }
        }
        Ok(killed)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in &mut self.processes {
            if let Some(child) = &mut process.child {
                // The process may have ended by itself.
                child.kill().ok();
                // Do not wait for the process: it may be blocked on its disk.
                child.try_wait().ok();
            }
        }
    }
}

/// The folder of a run, in the build directory.
pub(super) fn folder(seed: u64) -> PathBuf {
    target().join(format!("chaos-{seed}-{}", std::process::id()))
}

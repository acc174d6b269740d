//! Keeps the nodes of a cluster on one machine running as child processes.

mod down;
mod node;
mod parts;
mod trouble;
mod usage;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_meta::{ClusterError, cluster, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags};

use self::down::DownFile;
pub use self::down::{DownNode, down_nodes};
use self::node::Node;
pub use self::usage::Usage;
use crate::local::layout::{self, EnginePorts, Layout, OpenCluster};
use crate::local::partition::Relays;
use crate::node::child_messages::ChildMessages;
use crate::node::options::Common;
use crate::node::settings::NodeSettings;
use crate::node::{notify, roles};
use crate::telemetry::lanes;
use crate::{Cluster, LaneTraffic, private};

/// How often the supervisor looks after its children while one of them is down or leaves.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// The same while all of them run. The end of a child is noticed at once.
const IDLE_CHECK_EVERY: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// The pause before a sequencer is restarted while there are others. One of them takes over, and on a small
/// machine it needs the processors for that.
const SEQUENCER_PAUSE: Duration = Duration::from_secs(1);
/// How often the supervisor checks which nodes are members.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// How long a child may take to end after it was asked to. Then it is killed.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// The role of a child.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A storage node.
    Storage,
    /// A sequencer, whether active or standby.
    Sequencer,
    /// An engine.
    Engine,
}

/// The state that the supervisor's thread shares with its owner.
struct Shared {
    /// The path of the supervisor's own program, which also runs the nodes.
    binary: PathBuf,
    layout: Layout,
    opened: OpenCluster,
    options: Options,
    /// Where nodes listen. This is determined once, because the adapter may be gone when a node is started
    /// again.
    listen: SocketAddr,
    nodes: Mutex<Nodes>,
    /// The relays in front of the nodes, if nodes are to be cut off.
    relays: Option<Relays>,
}

/// All nodes of the cluster on this machine.
struct Nodes {
    by_id: BTreeMap<NodeId, Node>,
    /// The traffic of processes that have ended.
    past_traffic: LaneTraffic,
    /// Whether the cluster is to stop, so that no node is started again.
    is_stopping: bool,
    /// The file that tells other processes which nodes are down.
    down_file: DownFile,
}

/// A cluster of child processes. When it is dropped, it kills those that still run.
pub struct Supervisor {
    shared: Arc<Shared>,
    watcher: Option<std::thread::JoinHandle<()>>,
}

/// The nodes of a cluster on one machine, and how they are run.
pub struct Options {
    /// The engines, and where each serves HTTP.
    pub ports: EnginePorts,
    /// The number of standby sequencers.
    pub standbys: u32,
    /// The number of spare storage nodes.
    pub spares: u32,
    /// The settings of every node.
    pub settings: NodeSettings,
    /// The options of this command that its nodes get too.
    pub common: Common,
    /// Whether nodes dial each other through relays, so that they can be cut off.
    pub relays: bool,
    /// Whether children log to `NODE.log` instead of to this process's standard error.
    pub log_files: bool,
}

impl Kind {
    /// The name of the role, in directories and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Sequencer => "sequencer",
            Self::Engine => "engine",
        }
    }

    const fn role(self) -> Role {
        match self {
            Self::Storage => Role::Storage,
            Self::Sequencer => Role::Sequencer,
            Self::Engine => Role::Engine,
        }
    }
}

impl Supervisor {
    /// Starts all nodes. They find each other through the metadata store.
    pub fn start(layout: Layout, opened: OpenCluster, options: Options) -> anyhow::Result<Self> {
        let binary = std::env::current_exe().context("cannot find the path of this program")?;
        crate::node::version::choose_first(&*opened.meta, &options.settings)?;
        let storage = layout.storage_nodes(&*opened.meta, options.spares)?;
        let mut by_id: BTreeMap<_, _> =
            storage.into_iter().map(|id| (id, Node::new(Kind::Storage, id, ANY))).collect();

        let standbys = (0..options.standbys).map(layout::standby);
        for id in [layout::SEQUENCER].into_iter().chain(standbys) {
            by_id.insert(id, Node::new(Kind::Sequencer, id, ANY));
        }
        for (id, http) in options.ports.engines() {
            by_id.insert(id, Node::new(Kind::Engine, id, http));
        }

        let past_traffic = LaneTraffic::default();
        let down_file = DownFile::start(layout.root());
        let nodes = Mutex::new(Nodes { by_id, past_traffic, is_stopping: false, down_file });
        let relays = options.relays.then(Relays::start).transpose()?;
        options.settings.rdma.choose();
        let listen = roles::listen(None, options.settings.transport)?;
        let shared = Shared { binary, layout, opened, options, listen, nodes, relays };
        let shared = Arc::new(shared);

        let watched = Arc::clone(&shared);
        let watcher = std::thread::Builder::new().name("supervisor".into()).spawn(move || {
            let mut follow_at = Instant::now() + FOLLOW_EVERY;
            while watched.keep_running() {
                if follow_at <= Instant::now() {
                    watched.follow_members();
                    follow_at = Instant::now() + FOLLOW_EVERY;
                }
                watched.wait_for_news();
            }
        })?;
        Ok(Self { shared, watcher: Some(watcher) })
    }

    /// The cluster, as benchmarks see it.
    pub fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::clone(&self.shared) as Arc<dyn Cluster>
    }

    /// Asks every child to end, engines first, and waits for them.
    pub fn stop(mut self) {
        // An engine with running functions may take this long to end.
        let drain = self.shared.options.settings.drain();
        self.end(STOP_WITHIN + drain);
    }

    /// Ends the supervisor's thread, and then all children. Kills the children that take longer than
    /// `within`.
    fn end(&mut self, within: Duration) {
        self.shared.opened.ends.store(true, Ordering::Release);
        self.shared.lock().is_stopping = true;
        if let Some(watcher) = self.watcher.take()
            && watcher.join().is_err()
        {
            tracing::error!("the supervisor's thread has panicked");
        }

        let deadline = Instant::now() + within;
        let active = self.shared.active_sequencer();
        let mut nodes = self.shared.lock();
        // Standbys end before the active sequencer. Otherwise, they would take over from it.
        let is_standby = |node: &Node| node.kind == Kind::Sequencer && Some(node.id) != active;
        let groups: [&dyn Fn(&Node) -> bool; 4] = [
            &|node| node.kind == Kind::Engine,
            &is_standby,
            &|node| node.kind == Kind::Sequencer,
            &|node| node.kind == Kind::Storage,
        ];

        for is_in_group in groups {
            let group = nodes.by_id.values_mut().filter(|node| is_in_group(node));
            let mut children: Vec<&mut Child> =
                group.filter_map(|node| node.child.as_mut()).collect();
            for child in &mut children {
                ask_to_end(child);
            }
            for child in children {
                wait_or_kill(child, deadline);
            }
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        if self.watcher.is_some() {
            self.end(Duration::ZERO);
        }
    }
}

/// Asks a child to end. The nodes of a supervisor end when their standard input does.
fn ask_to_end(child: &mut Child) {
    drop(child.stdin.take());
}

/// Waits for a child that was asked to end, and kills it if it takes too long.
fn wait_or_kill(child: &mut Child, deadline: Instant) {
    while Instant::now() < deadline {
        match child.try_wait() {
            Ok(None) => std::thread::sleep(Duration::from_millis(5)),
            Ok(Some(_)) | Err(_) => return,
        }
    }
    tracing::warn!(pid = child.id(), "the node did not end in time, so it is killed");
    if let Err(error) = child.kill().and_then(|()| child.wait().map(drop)) {
        tracing::error!(%error, pid = child.id(), "the node cannot be killed");
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a child ends, but no longer than others may wait for the supervisor.
    fn wait_for_news(&self) {
        let watch = |node: &Node| {
            let child = node.child.as_ref().filter(|_| node.leaves_by.is_none())?;
            rustix::process::pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok()
        };
        let children: Option<Vec<_>> = self.lock().by_id.values().map(watch).collect();
        let Some(children) = children else { return std::thread::sleep(CHECK_EVERY) };
        let mut fds =
            Vec::from_iter(children.iter().map(|child| PollFd::new(child, PollFlags::IN)));
        rustix::event::poll(&mut fds, Some(&IDLE_CHECK_EVERY)).ok();
    }

    /// Restarts each node that has ended, once its pause is over. Returns `false` if the cluster is to stop.
    fn keep_running(&self) -> bool {
        let mut nodes = self.lock();
        if nodes.is_stopping {
            return false;
        }

        let Nodes { by_id, past_traffic, down_file, .. } = &mut *nodes;
        by_id.retain(|_, node| {
            let has_left = has_left(node);
            if has_left && let Some(traffic) = self.traffic_of(node) {
                past_traffic.add(traffic.ended());
            }
            !has_left
        });

        let sequencers = by_id.values().filter(|node| node.kind == Kind::Sequencer).count();
        for node in by_id.values_mut() {
            if self.note_end(node, past_traffic) && node.kind == Kind::Sequencer && sequencers > 1 {
                node.not_before = node.not_before.max(Instant::now() + SEQUENCER_PAUSE);
            }
            self.start_if_due(node);
        }

        down_file.write(by_id.values().filter_map(Node::down).collect());
        true
    }

    /// Returns whether a node's process has ended since the last check. If so, notes the reason, and adds the
    /// node's traffic to `past_traffic`.
    fn note_end(&self, node: &mut Node, past_traffic: &mut LaneTraffic) -> bool {
        let directory = self.layout.node(node.kind.name(), node.id);
        let Some(child) = &mut node.child else { return false };
        match child.try_wait() {
            Ok(None) => {
                node.messages.read();
                return false;
            }
            Ok(Some(status)) => {
                if let Some(traffic) = self.traffic_of(node) {
                    past_traffic.add(traffic.ended());
                }
                node.ended(status, &directory);
            }
            Err(error) => node.not_started(&error.into(), &directory),
        }
        true
    }

    fn start_if_due(&self, node: &mut Node) {
        let directory = self.layout.node(node.kind.name(), node.id);
        if !node.is_due(&directory) {
            return;
        }
        match self.spawn(node) {
            Ok(mut child) => {
                node.messages = ChildMessages::of(&mut child);
                node.child = Some(child);
            }
            Err(error) => node.not_started(&error, &directory),
        }
    }

    /// Runs a node for every member and every spare. Ends the nodes that the cluster does not need any more.
    fn follow_members(&self) {
        let meta = &*self.opened.meta;
        let read = || {
            let info = cluster::read(meta)?;
            let wanted = self.layout.storage_nodes(meta, self.options.spares)?;
            Ok::<_, ClusterError>((info, wanted))
        };
        let (info, wanted) = match read() {
            Ok(result) => result,
            Err(error) => return tracing::debug!(%error, "the members are not known"),
        };

        self.check_recovery();
        let mut nodes = self.lock();
        for id in &wanted {
            nodes.by_id.entry(*id).or_insert_with(|| {
                tracing::info!("storage {id} will run on this machine");
                Node::new(Kind::Storage, *id, ANY)
            });
        }

        for node in nodes.by_id.values_mut() {
            let is_wanted = info.is_needed(node.id) || wanted.contains(&node.id);
            if node.kind != Kind::Storage || node.leaves_by.is_some() || is_wanted {
                continue;
            }
            tracing::info!(
                "storage {} is no longer a member and ends; its directory is no longer needed: {}",
                node.id,
                self.layout.node(node.kind.name(), node.id).display()
            );
            node.leaves_by = Some(Instant::now() + STOP_WITHIN);
            node.child.iter_mut().for_each(ask_to_end);
        }
    }

    /// Finds the nodes that serve again after trouble. A node serves once its present process has published
    /// its address.
    fn check_recovery(&self) {
        let is_in_trouble = |node: &Node| node.trouble.is_some() && node.child.is_some();
        if !self.lock().by_id.values().any(is_in_trouble) {
            return;
        }

        // The metadata store may take long to answer, so the lock is not held meanwhile.
        let Ok(published) = nodes::list(&*self.opened.meta) else { return };
        for node in self.lock().by_id.values_mut().filter(|node| is_in_trouble(node)) {
            let process = node.child.as_ref().map(Child::id);
            let is_serving = published.iter().any(|entry| {
                entry.role() == node.kind.role()
                    && entry.node() == node.id
                    && Some(entry.pid) == process
            });
            node.check_recovery(is_serving);
        }
    }

    /// The traffic on the lanes of a node's process.
    fn traffic_of(&self, node: &Node) -> Option<LaneTraffic> {
        let process = node.child.as_ref()?.id();
        lanes::read(&self.layout.node(node.kind.name(), node.id), process)
    }

    /// The sequencer that has taken the last epoch.
    fn active_sequencer(&self) -> Option<NodeId> {
        Some(cluster::read(&*self.opened.meta).ok()?.holder?.node())
    }

    /// Starts the process of a node.
    fn spawn(&self, node: &mut Node) -> anyhow::Result<Child> {
        let directory = self.layout.node(node.kind.name(), node.id);
        node.started = Instant::now();
        // The node's directory may be on a disk of its own. So its free space is measured again once the
        // directory exists. Until then, that of the cluster's directory is used.
        node.free_bytes_at_start = trouble::free_bytes(self.layout.root());
        private::directory(&directory)
            .with_context(|| format!("cannot make {}", directory.display()))?;
        node.free_bytes_at_start = trouble::free_bytes(&directory);

        let mut command = Command::new(&self.binary);
        command
            .args(["run", "--role", node.kind.name(), "--until-stdin-ends", "--one-machine"])
            .args(["--node", &node.id.to_string()])
            .arg("--data-dir")
            .arg(&directory)
            .arg("--meta")
            .arg(self.layout.meta()?)
            .args(self.options.common.arguments())
            .args(self.options.settings.arguments())
            .args(node.is_standby().then_some("--standby"))
            .args(node.is_reason_logged().then_some("--quiet-start"))
            // Only this process notifies the service manager, once all nodes are ready.
            .env_remove(notify::SOCKET)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Keeps Ctrl-C from reaching the nodes. This process ends them in order.
            .process_group(0);

        let mut listen = self.listen;
        if let (Some(relays), Kind::Sequencer | Kind::Storage) = (&self.relays, node.kind) {
            let addresses = relays.addresses(node.id).context("cannot start a relay")?;
            listen = addresses.listen;
            command.args(["--advertise", &addresses.advertise.to_string()]);
        }
        command.args(["--listen", &listen.to_string()]);
        if node.kind == Kind::Engine {
            command.args(["--http", &node.http.to_string()]);
            if self.options.ports.engines().count() > halfmoon_sequencer::FAN_OUT.get() {
                command.args(["--forward", &listen.to_string()]);
            }
        }

        if self.options.log_files {
            let log = log_file(&directory.with_extension("log"))?;
            command.stdout(log.try_clone()?).stderr(log);
        }

        let child = command.spawn();
        let child = child.with_context(|| format!("cannot start {}", self.binary.display()))?;
        self.relays.iter().for_each(|relays| relays.note_process(node.id, child.id()));
        Ok(child)
    }
}

/// Whether a node that was replaced has ended. Kills it if it takes too long.
fn has_left(node: &mut Node) -> bool {
    let Some(leaves_by) = node.leaves_by else { return false };
    let Some(child) = &mut node.child else { return true };
    if leaves_by <= Instant::now()
        && let Err(error) = child.kill()
    {
        tracing::error!(%error, pid = child.id(), "the node cannot be killed");
    }
    !matches!(child.try_wait(), Ok(None))
}

fn log_file(path: &Path) -> anyhow::Result<std::fs::File> {
    private::file()
        .append(true)
        .open(path)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Any free port on the loopback address.
const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

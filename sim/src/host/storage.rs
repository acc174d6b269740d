//! A simulated storage node: the real role on a simulated disk.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use halfmoon_fold::DeletedCounts;
use halfmoon_log::LogId;
use halfmoon_meta::marks::{
    self, Admission, Entrant, History, Keeper, Progress, Standing, Step, Verdict,
};
use halfmoon_meta::{ClusterError, NodeEntry, cluster, disks, nodes, recover};
use halfmoon_storage::{Metrics, NodeError, NodeParts, Role, RoleConfig};
use halfmoon_transport::{Endpoint, EndpointOptions};
use halfmoon_wire::{Epoch, Hello, Incarnation, NodeId, Role as WireRole, SeqNum};

use super::{CLUSTER, Env, Identity, Machine, TurnResult, listen_at};
use crate::disk::{Crash, DiskSnapshot, Drive, Registry, SimDisk};
use crate::meta::SimMeta;
use crate::net::{Host, SimTransport};
use crate::plan::{Collect, Marks};
use crate::time::{Clock, MILLI};

/// The longest time between two turns, in ns. It is the same as in a real storage node.
const SLEEP_MAX_NS: u64 = 50 * MILLI;

/// The size of a segment in bytes. This is the smallest size allowed, so that a run uses many segments.
const SEGMENT_BYTES: u64 = 512 << 10;

/// Bytes of the log that are kept for members that lag. The limit is so low that some members lag further
/// behind, and have to copy the state.
const LAG_BYTES: u64 = 2 * SEGMENT_BYTES;

/// Bytes of the region where engines leave large values.
const STAGING_BYTES: usize = 256 << 10;

const KEEPS_RECORDS: &str = "no sequencer lacks a record that a storage node knows to be committed";
const READS_BACK: &str = "what was flushed reads back after any crash";
const GOES_ON: &str =
    "a storage node stops only for lack of room, when a write fails, or to copy the state again";

/// The machine of a storage node.
pub(crate) struct StorageHost {
    env: Env,
    machine: usize,
    node: NodeId,
    host: Host,
    clock: Clock,
    collect: Collect,
    marks: Marks,
    drive: Drive,
    /// The file `history` on the disk.
    history: History,
    /// Changes with each loss of power, and differs from that of all other machines.
    place: u64,
    /// A process that may not serve yet.
    entering: Option<Entering>,
    process: Option<Process>,
    /// How far the disk had got when a process of the node has last looked at its mark.
    looked_at: Progress,
    /// Counts of what earlier processes have deleted.
    deleted: DeletedCounts,
    /// Whether the machine is lost, with its disk, or has left the node to a twin.
    is_lost: bool,
}

/// The metadata store, as the helper of a node uses it.
struct SimRegistry {
    meta: SimMeta,
    node: NodeId,
}

impl Registry for SimRegistry {
    fn find(&self, node: NodeId) -> Option<SocketAddr> {
        let found = nodes::find(&self.meta, WireRole::Storage, node).ok()?;
        found.map(|entry| entry.address)
    }

    fn mark_copied(&self) -> bool {
        cluster::mark_copied(&self.meta, self.node).is_ok()
    }

    fn mark_lost(&self) -> bool {
        cluster::mark_lost(&self.meta, self.node).is_ok()
    }

    fn mark_refilled(&self, began_in: Epoch) -> bool {
        cluster::mark_refilled(&self.meta, self.node, began_in).is_ok()
    }
}

/// The directory of a node at one moment.
pub(crate) struct Directory {
    node: NodeId,
    disk: DiskSnapshot,
    history: History,
    progress: Progress,
}

/// A process that has not begun to write.
struct Entering {
    entrant: Entrant,
    incarnation: Incarnation,
    /// What it has read back. `None` if the disk is going to be emptied.
    parts: Option<NodeParts<SimDisk>>,
}

/// A storage node that is up.
struct Process {
    role: Role<SimTransport, SimDisk>,
    metrics: Arc<Metrics>,
    /// What this process publishes in the metadata store.
    entry: NodeEntry,
    is_published: bool,
    admission: Admission,
    /// `None` until the process has written its first mark.
    keeper: Option<Keeper>,
    next_look_at: u64,
}

impl StorageHost {
    pub(crate) fn new(
        env: Env,
        identity: Identity,
        (collect, marks): (Collect, Marks),
        drive: Drive,
    ) -> Self {
        let Identity { machine, node, host, clock } = identity;
        Self {
            env,
            machine,
            node,
            host,
            clock,
            collect,
            marks,
            drive,
            history: History::default(),
            place: (machine as u64) << 32,
            entering: None,
            process: None,
            looked_at: Progress::default(),
            deleted: DeletedCounts::default(),
            is_lost: false,
        }
    }

    /// Copies the directory, if the node serves with all of the state, and no write is under way.
    pub(crate) fn snapshot(&self) -> Option<Directory> {
        let Process { role, .. } = self.process.as_ref().filter(|it| it.is_published)?;
        let holdings = role.holdings();
        (role.is_idle() && holdings.has_all_state).then(|| Directory {
            node: self.node,
            disk: self.drive.snapshot(),
            history: self.history.clone(),
            progress: holdings.progress,
        })
    }

    /// Whether the node has written since this copy, and has looked at its mark after that. Until then, the
    /// copy is in the window in which it cannot be noticed.
    pub(crate) const fn has_outgrown(&self, copy: &Directory) -> bool {
        !copy.progress.covers(&self.looked_at)
    }

    /// Switches the machine off, and gives it this directory.
    pub(crate) fn restore(&mut self, copy: Directory) {
        self.crash(Crash::Power);
        self.drive.restore(copy.disk);
        (self.node, self.history, self.looked_at) = (copy.node, copy.history, Progress::default());
    }

    /// Whether the node answers others.
    pub(crate) fn serves(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_published)
    }

    /// Counts of what the node has deleted.
    pub(crate) fn deleted(&self) -> DeletedCounts {
        let DeletedCounts { mut values, mut binaries } = self.deleted;
        if let Some(Process { metrics, .. }) = &self.process {
            values += metrics.deleted_versions.load(Ordering::Relaxed);
            binaries += metrics.deleted_binaries.load(Ordering::Relaxed);
        }
        DeletedCounts { values, binaries }
    }

    /// The position up to which the log is folded and trimmed here. 0: the node is down.
    pub(crate) fn collected(&self) -> SeqNum {
        let Some(process) = &self.process else { return SeqNum::ZERO };
        let folded = process.metrics.folded.load(Ordering::Relaxed);
        let log_start = process.metrics.log_start.load(Ordering::Relaxed);
        SeqNum(folded.min(log_start))
    }

    pub(crate) fn drive(&self) -> &Drive {
        &self.drive
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    /// Destroys the machine and its disk. The node never starts again.
    pub(crate) fn lose(&mut self) {
        self.crash(Crash::Power);
        self.is_lost = true;
    }

    /// Whether the machine is lost, with its disk.
    pub(crate) const fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Whether the node's process may start. A node that was replaced, and from which no other node needs
    /// anything, does not start.
    pub(crate) fn may_start(&self) -> bool {
        if self.is_lost {
            return false;
        }
        match cluster::read(&self.env.meta) {
            Ok(info) => info.is_needed(self.node),
            // The metadata store has failed. The node starts, and finds out for itself whether it is needed.
            Err(_) => true,
        }
    }

    fn config(&self) -> RoleConfig {
        RoleConfig {
            segment_bytes: SEGMENT_BYTES,
            state_segment_bytes: SEGMENT_BYTES,
            staging_bytes: STAGING_BYTES,
            fold_every: Duration::from_nanos(self.collect.fold_ns),
            keep_results: Duration::from_nanos(self.collect.keep_results_ns),
            lag_bytes: LAG_BYTES,
            ..RoleConfig::new(PathBuf::new(), self.node, CLUSTER)
        }
    }

    /// What the machine's clock shows, as an `Instant` for the role.
    fn instant(&self) -> Instant {
        self.env.base + Duration::from_nanos(self.clock.local_time(self.env.now()))
    }

    /// Starts a process. Returns `None` if that has failed.
    fn enter(&self) -> Option<Entering> {
        let (node, place) = (self.node, self.place);
        recover::compare(&self.env.meta, CLUSTER, &mut self.history.record.clone(), Epoch(0))
            .ok()?;
        let incarnation = nodes::next_incarnation(&self.env.meta, node).ok()?;
        let address = listen_at(self.host);
        let process =
            marks::Process { cluster: CLUSTER, node, incarnation, address, flushes: true, place };

        let entrant = Entrant::new(process, Duration::from_nanos(self.marks.answer_within_ns));
        let will_empty = entrant.will_empty(&self.env.meta, &self.history).ok()?;
        let parts = if will_empty { None } else { Some(self.read_back()?) };
        Some(Entering { entrant, incarnation, parts })
    }

    fn read_back(&self) -> Option<NodeParts<SimDisk>> {
        let env = &self.env;
        let registry = Box::new(SimRegistry { meta: env.meta.clone(), node: self.node });
        let report = |error: &NodeError| {
            env.judge.report(env.now(), READS_BACK, format!("node {}: {error}", self.node));
        };
        self.drive.open(&self.config(), registry).inspect_err(report).ok()
    }

    /// Takes the next step of a process that may not serve yet. `None`: the process ends.
    fn go_on_entering(&mut self, mut entering: Entering) -> Option<()> {
        let progress = entering.parts.as_ref().map_or_else(Progress::default, |parts| {
            halfmoon_storage::progress(&parts.log.log, &parts.state_log.log, SeqNum::ZERO)
        });
        let meta = &self.env.meta;
        let (admission, parts) =
            match entering.entrant.step(meta, &self.history, &progress, self.instant()) {
                Ok(Step::Serve(admission)) => (admission, entering.parts),
                Ok(Step::Empty(admission)) => {
                    tracing::info!(node = %self.node, "the old disk is emptied");
                    self.drive.empty(LogId(disks::find(meta, self.node).ok()??));
                    (admission, None)
                }
                Ok(Step::WaitForTwin | Step::WaitForMembers) => {
                    self.entering = Some(entering);
                    return Some(());
                }
                Ok(Step::LeaveToTwin(_)) => {
                    self.is_lost = true;
                    return None;
                }
                Ok(Step::Leave) | Err(_) => return None,
            };

        let parts = parts.or_else(|| self.read_back())?;
        self.process = Some(self.begin(entering.incarnation, admission, parts)?);
        Some(())
    }

    /// Publishes the node once its logs have begun, and then looks at its mark now and then. `None`: the
    /// process ends.
    fn use_meta(&mut self) -> Option<()> {
        let (meta, now, process) = (&self.env.meta, self.env.now(), self.process.as_mut()?);
        if !process.is_published && process.role.has_begun() {
            match process.publish(meta, &mut self.history) {
                Err(ClusterError::MarkChanged { .. }) => return None,
                published => process.is_published = published.is_ok(),
            }
        }

        let is_due = process.is_published && now >= process.next_look_at;
        let Some(keeper) = process.keeper.as_ref().filter(|_| is_due) else { return Some(()) };
        process.next_look_at = now + self.marks.every_ns;
        let holdings = process.role.holdings();
        recover::watch(meta, (CLUSTER, self.node), &mut self.history.record, holdings).ok();
        match keeper.look(meta, Standing::Serving, holdings.progress) {
            Ok(Verdict::Serve) => {
                self.looked_at = holdings.progress;
                nodes::publish(meta, &process.entry).ok();
            }
            Ok(Verdict::LeaveToTwin(_)) => {
                self.is_lost = true;
                return None;
            }
            Ok(Verdict::Old) => return None,
            Err(_) => {}
        }
        Some(())
    }

    /// Runs one turn. Returns the time of the next one. `None`: the process ends.
    fn take_turn(&mut self) -> Option<u64> {
        let now = self.env.now();
        if let Some(entering) = self.entering.take() {
            self.go_on_entering(entering)?;
        }
        if self.entering.is_some() {
            return Some(now + self.marks.step_ns);
        }

        self.use_meta()?;
        let (instant, env, node) = (self.instant(), &self.env, self.node);
        let process = self.process.as_mut()?;
        let report =
            |rule, error: &NodeError| env.judge.report(now, rule, format!("node {node}: {error}"));
        let more = process.role.turn(instant).inspect_err(|error| {
            let is_disk_error = matches!(error, NodeError::Flush { .. } | NodeError::Full { .. });
            if !is_disk_error && !error.is_state_lost() {
                report(GOES_ON, error);
            }
        });
        let more = more.ok()?;
        process.role.check_log().inspect_err(|error| report(KEEPS_RECORDS, error)).ok()?;

        let folded = process.metrics.folded.load(Ordering::Relaxed);
        env.shared.note_folded(node, SeqNum(folded));
        if more || !process.is_published && process.role.has_begun() {
            return Some(now);
        }
        let look_at = if process.is_published { process.next_look_at } else { u64::MAX };
        Some(look_at.min(now + SLEEP_MAX_NS))
    }

    /// Makes the role of a process that may serve. Returns `None` if that has failed.
    fn begin(
        &self,
        incarnation: Incarnation,
        admission: Admission,
        parts: NodeParts<SimDisk>,
    ) -> Option<Process> {
        let (env, config) = (&self.env, self.config());
        let role = WireRole::Storage;
        let hello = Hello { cluster: CLUSTER, role, node: self.node, incarnation };
        let transport = env.transport(self.machine, self.host);
        let endpoint = Endpoint::new(transport, EndpointOptions::new(hello.to_bytes()));
        let mut role = match Role::from_parts(config, endpoint, parts, self.instant()) {
            Ok(role) => role,
            Err(error) => {
                env.judge.report(env.now(), READS_BACK, format!("node {}: {error}", self.node));
                return None;
            }
        };

        let address = role.endpoint_mut().listen(&listen_at(self.host)).ok()?.parse().ok()?;
        let entry = NodeEntry::new(WireRole::Storage, self.node, incarnation, address);
        let metrics = role.metrics();
        let (is_published, keeper, next_look_at) = (false, None, 0);
        Some(Process { role, metrics, entry, is_published, admission, keeper, next_look_at })
    }
}

impl Process {
    /// Claims the disk for this node, writes the first mark, tells the role what the metadata store says of
    /// the cluster, and publishes the node's address.
    fn publish(&mut self, meta: &SimMeta, history: &mut History) -> Result<(), ClusterError> {
        let node = self.entry.node();
        disks::claim(meta, node, self.role.log_id())?;
        if self.keeper.is_none() {
            history.note(&self.admission);
            let progress = self.role.holdings().progress;
            self.keeper = Some(Keeper::begin(meta, &self.admission, history, progress)?);
        }
        self.role.learn(&cluster::read(meta)?);
        nodes::publish(meta, &self.entry)
    }
}

impl Machine for StorageHost {
    fn host(&self) -> Host {
        self.host
    }

    fn is_up(&self) -> bool {
        self.process.is_some() || self.entering.is_some()
    }

    fn start(&mut self) -> bool {
        self.entering = self.enter();
        self.entering.is_some()
    }

    fn turn(&mut self) -> TurnResult {
        let Some(next_at) = self.take_turn() else {
            self.crash(Crash::Process);
            return TurnResult::Died;
        };
        TurnResult::SleepUntil(next_at)
    }

    fn crash(&mut self, crash: Crash) {
        // The metrics of the process are about to be dropped, so its counts are saved.
        self.deleted = self.deleted();
        (self.entering, self.process) = (None, None);
        self.place += u64::from(crash == Crash::Power);
        self.drive.crash(crash);
    }
}

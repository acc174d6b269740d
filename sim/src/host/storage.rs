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
use halfmoon_meta::recover::{self, Presence};
use halfmoon_meta::{ClusterError, NodeEntry, Witness, cluster, disks, nodes};
use halfmoon_storage::{Metrics, NodeError, NodeParts, Role, RoleConfig};
use halfmoon_transport::{Endpoint, EndpointOptions};
use halfmoon_wire::{Epoch, Hello, Incarnation, NodeId, Role as WireRole, SeqNum};

use super::{CLUSTER, Env, Identity, Machine, TurnResult, listen_at};
use crate::disk::{Crash, DiskSnapshot, Drive, Registry, SimDisk};
use crate::meta::SimMeta;
use crate::net::{Host, SimTransport};
use crate::plan::{Collect, Marks};
use crate::time::{Clock, MILLI, WallClock};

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
    wall_clock: WallClock,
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
    /// Until this time, the metadata store cannot be reached from here.
    cut_off_until: u64,
    /// Whether an old disk was emptied here.
    is_rebuilt: bool,
    fate: Fate,
}

/// Whether a machine goes on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    GoesOn,
    /// It goes on, but the other members have lost committed records.
    MayBeAhead,
    /// It has ended because of that.
    Ahead,
    /// It is lost, with its disk, or has left the node to a twin.
    Lost,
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
    pub(crate) progress: Progress,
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
    witness: Witness,
    next_look_at: u64,
}

impl StorageHost {
    pub(crate) fn new(
        env: Env,
        identity: Identity,
        (collect, marks): (Collect, Marks),
        drive: Drive,
    ) -> Self {
        let Identity { machine, node, host, clock, wall_clock } = identity;
        Self {
            env,
            machine,
            node,
            host,
            clock,
            wall_clock,
            collect,
            marks,
            drive,
            history: History::default(),
            place: (machine as u64) << 32,
            entering: None,
            process: None,
            looked_at: Progress::default(),
            deleted: DeletedCounts::default(),
            cut_off_until: 0,
            is_rebuilt: false,
            fate: Fate::GoesOn,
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

    /// Cuts the power, and copies the directory.
    pub(crate) fn switch_off(&mut self) -> Directory {
        self.crash(Crash::Power);
        let (disk, history) = (self.drive.snapshot(), self.history.clone());
        Directory { node: self.node, disk, history, progress: self.looked_at }
    }

    /// How far the disk has got, if the node is up.
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.process.as_ref().map(|process| process.role.holdings().progress)
    }

    /// How far the log is folded according to the node's last mark.
    pub(crate) const fn marked(&self) -> SeqNum {
        SeqNum(self.looked_at.folded)
    }

    /// Whether the directory has a copy of the cluster's record, and says that it has all of the state. Both
    /// are so from shortly after its first start.
    pub(crate) fn can_report(&self) -> bool {
        self.history.record.is_some() && self.drive.has_all_state()
    }

    /// Cuts the machine off from the metadata store until this time.
    pub(crate) const fn cut_off_from_meta(&mut self, until: u64) {
        self.cut_off_until = until;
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

    /// How far the node has folded the log. Zero if it is down.
    pub(crate) fn folded(&self) -> SeqNum {
        SeqNum(self.process.as_ref().map_or(0, |it| it.metrics.folded.load(Ordering::Relaxed)))
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    /// Destroys the machine and its disk. The node never starts again.
    pub(crate) fn lose(&mut self) {
        self.crash(Crash::Power);
        self.fate = Fate::Lost;
    }

    /// Whether the machine is lost, with its disk.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.fate, Fate::Lost)
    }

    /// Allows the node to end because it has committed records that the others lack.
    pub(crate) const fn expect_to_be_ahead(&mut self) {
        self.fate = Fate::MayBeAhead;
    }

    /// Whether it has ended for that reason.
    pub(crate) const fn is_ahead(&self) -> bool {
        matches!(self.fate, Fate::Ahead)
    }

    /// Whether the node has emptied an old disk.
    pub(crate) const fn is_rebuilt(&self) -> bool {
        self.is_rebuilt
    }

    /// Whether the node's process may start. A node that was replaced, and from which no other node needs
    /// anything, does not start.
    pub(crate) fn may_start(&self) -> bool {
        if self.is_lost() {
            return false;
        }
        match cluster::read(&self.env.meta) {
            Ok(info) => info.is_needed(self.node),
            // The metadata store has failed. The node starts, and finds out for itself whether it is needed.
            Err(_) => true,
        }
    }

    /// Sets how long the node wants results to be kept, in ns, from its next start on.
    pub(crate) const fn set_keep_results(&mut self, keep_ns: u64) {
        self.collect.keep_results_ns = keep_ns;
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
        let mut record = self.history.record.clone();
        if recover::compare(&self.env.meta, CLUSTER, &mut record, Epoch(0)).ok()?
            == Presence::Absent
        {
            let holdings = self.drive.holdings(&self.read_back()?);
            self.drive.crash(Crash::Process);
            recover::watch(&self.env.meta, (CLUSTER, node), &mut record, holdings).ok();
            return None;
        }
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
                    self.is_rebuilt = true;
                    (admission, None)
                }
                Ok(Step::WaitForTwin | Step::WaitForMembers) => {
                    self.entering = Some(entering);
                    return Some(());
                }
                Ok(Step::LeaveToTwin(_)) => {
                    self.fate = Fate::Lost;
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
        if now < self.cut_off_until && now >= process.next_look_at {
            process.next_look_at = now + self.marks.every_ns;
        }
        if !process.is_published && process.role.has_begun() && now >= process.next_look_at {
            match process.publish(meta, &mut self.history) {
                Ok(()) => process.is_published = true,
                Err(ClusterError::MarkChanged { .. } | ClusterError::NoCluster) => return None,
                Err(_) => process.next_look_at = now + MILLI,
            }
        }

        let is_due = process.is_published && now >= process.next_look_at;
        let Some(keeper) = process.keeper.as_ref().filter(|_| is_due) else { return Some(()) };
        process.next_look_at = now + self.marks.every_ns;
        let holdings = process.role.holdings();
        if self.marks.are_witnessed {
            process.witness.look(meta).ok();
        }
        recover::watch(meta, (CLUSTER, self.node), &mut self.history.record, holdings).ok();
        match keeper.look(meta, Standing::Serving, holdings.progress) {
            Ok(Verdict::Serve) => {
                self.looked_at = holdings.progress;
                nodes::publish(meta, &process.entry).ok();
            }
            Ok(Verdict::LeaveToTwin(_)) => {
                self.fate = Fate::Lost;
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
            let is_disk_error = matches!(error, NodeError::Flush { .. });
            if !is_disk_error && !error.is_state_lost() {
                report(GOES_ON, error);
            }
        });
        let more = more.ok()?;
        if let Err(error) = process.role.check_log() {
            match self.fate {
                Fate::MayBeAhead => self.fate = Fate::Ahead,
                Fate::GoesOn | Fate::Ahead | Fate::Lost => report(KEEPS_RECORDS, &error),
            }
            return None;
        }

        let folded = process.metrics.folded.load(Ordering::Relaxed);
        env.shared.note_folded(node, SeqNum(folded));
        let look_at = if process.role.has_begun() { process.next_look_at } else { u64::MAX };
        Some(if more { now } else { look_at.clamp(now, now + SLEEP_MAX_NS) })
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

        let (clock, shared) = (self.wall_clock.clone(), env.shared.clone());
        role.use_clock(move || clock.time_ns(shared.now()));
        let address = role.endpoint_mut().listen(&listen_at(self.host)).ok()?.parse().ok()?;
        let entry = NodeEntry::new(WireRole::Storage, self.node, incarnation, address);
        let metrics = role.metrics();
        let (is_published, keeper, next_look_at) = (false, None, 0);
        let witness = Witness::new(CLUSTER);
        Some(Process {
            role,
            metrics,
            entry,
            is_published,
            admission,
            keeper,
            witness,
            next_look_at,
        })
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

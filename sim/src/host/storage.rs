//! A simulated storage node: the real role on a simulated disk.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use halfmoon_fold::DeletedCounts;
use halfmoon_meta::{ClusterError, NodeEntry, cluster, disks, nodes};
use halfmoon_storage::{Metrics, NodeError, Role, RoleConfig};
use halfmoon_transport::{Endpoint, EndpointOptions};
use halfmoon_wire::{Epoch, Hello, NodeId, Role as WireRole, SeqNum};

use super::{CLUSTER, Env, Identity, Machine, TurnResult, listen_at};
use crate::disk::{Crash, Drive, Registry, SimDisk};
use crate::meta::SimMeta;
use crate::net::{Host, SimTransport};
use crate::plan::Collect;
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
    drive: Drive,
    process: Option<Process>,
    /// Counts of what earlier processes have deleted.
    deleted: DeletedCounts,
    /// Whether the machine is lost, with its disk.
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

/// A storage node that is up.
struct Process {
    role: Role<SimTransport, SimDisk>,
    metrics: Arc<Metrics>,
    /// What this process publishes in the metadata store.
    entry: NodeEntry,
    is_published: bool,
}

impl StorageHost {
    pub(crate) fn new(env: Env, identity: Identity, collect: Collect, drive: Drive) -> Self {
        let Identity { machine, node, host, clock } = identity;
        let (process, deleted, is_lost) = (None, DeletedCounts::default(), false);
        Self { env, machine, node, host, clock, collect, drive, process, deleted, is_lost }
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
    fn begin(&self) -> Option<Process> {
        let env = &self.env;
        let incarnation = nodes::next_incarnation(&env.meta, self.node).ok()?;
        let registry = Box::new(SimRegistry { meta: env.meta.clone(), node: self.node });
        let config = self.config();
        let parts = match self.drive.open(&config, registry) {
            Ok(parts) => parts,
            Err(error) => {
                env.judge.report(env.now(), READS_BACK, format!("node {}: {error}", self.node));
                return None;
            }
        };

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
        Some(Process { role, metrics, entry, is_published: false })
    }
}

impl Process {
    /// Claims the disk for this node, tells the role what the metadata store says of the cluster, and
    /// publishes the node's address.
    fn publish(&mut self, meta: &SimMeta) -> Result<(), ClusterError> {
        let node = self.entry.node();
        disks::claim(meta, node, self.role.log_id())?;
        self.role.learn(&cluster::read(meta)?);
        nodes::publish(meta, &self.entry)
    }
}

impl Machine for StorageHost {
    fn host(&self) -> Host {
        self.host
    }

    fn is_up(&self) -> bool {
        self.process.is_some()
    }

    fn start(&mut self) -> bool {
        self.process = self.begin();
        self.process.is_some()
    }

    fn turn(&mut self) -> TurnResult {
        let (now, instant) = (self.env.now(), self.instant());
        let Some(process) = &mut self.process else { return TurnResult::Died };
        match process.role.turn(instant) {
            Ok(more) => {
                let folded = process.metrics.folded.load(Ordering::Relaxed);
                self.env.shared.note_folded(self.node, SeqNum(folded));
                if !process.is_published && process.role.has_begun() {
                    process.is_published = process.publish(&self.env.meta).is_ok();
                }
                TurnResult::SleepUntil(if more { now } else { now + SLEEP_MAX_NS })
            }
            Err(error) => {
                let is_disk_error =
                    matches!(error, NodeError::Flush { .. } | NodeError::Full { .. });
                if !is_disk_error && !error.is_state_lost() {
                    self.env.judge.report(now, GOES_ON, format!("node {}: {error}", self.node));
                }
                self.crash(Crash::Process);
                TurnResult::Died
            }
        }
    }

    fn crash(&mut self, crash: Crash) {
        // The metrics of the process are about to be dropped, so its counts are saved.
        self.deleted = self.deleted();
        self.process = None;
        self.drive.crash(crash);
    }
}

//! The settings of a storage node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_fold::Partition;
use halfmoon_log::limits::TAIL_MAX_BYTES;
use halfmoon_log::{Contents, LogConfig, LogId};
use halfmoon_meta::MetaStore;
use halfmoon_rdma::Choice;
use halfmoon_reactor::Polling;
use halfmoon_transport::{ListenError, TrafficGauge};
use halfmoon_wire::{NodeId, Versions};

use crate::NodeError;
use crate::limits::{LAG_LEAST_BYTES, LAG_ROOM_SHARE, LAG_SEGMENTS_MAX};
use crate::metrics::Metrics;
use crate::scrub::ScrubPace;

/// When a node counts data as durable, and acknowledges it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Durability {
    /// Once the data is flushed. It then survives a loss of power on all machines.
    #[default]
    Flush,
    /// Once the data is in memory. It is lost if a quorum of nodes crashes at the same time. Operators have
    /// to choose this explicitly.
    MemoryQuorum,
}

/// The settings of the storage role.
#[derive(Clone, Debug)]
pub struct RoleConfig {
    /// The directory of the node's files. Each node needs its own.
    pub data_dir: PathBuf,
    /// The number of the node.
    pub node: NodeId,
    /// The id of the cluster.
    pub cluster: u128,
    /// The size of a segment of the log, in bytes.
    pub segment_bytes: u64,
    /// The size of a segment of the state log, in bytes.
    pub state_segment_bytes: u64,
    /// The size of each engine's *staging region*, in bytes. The engine writes large values there before it
    /// asks the node to store them.
    pub staging_bytes: usize,
    /// The memory of the state store's caches, in bytes.
    pub caches_bytes: u64,
    /// The parts of the state store, if the directory is new. Only tests set `None`: it then gets format 2.
    pub state_parts: Option<Partition>,
    /// When the node acknowledges data.
    pub durability: Durability,
    /// How often the node folds new records of the log into the state store.
    pub fold_every: Duration,
    /// How long the node wants the result of a root with an idempotency key to be kept, counted from the end
    /// of the root. The sequencer finds the time that a quorum allows.
    pub keep_results: Duration,
    /// The most bytes of the trimmed log that are kept for members that lag behind.
    pub lag_bytes: u64,
    /// Removes the flush from writes. The tests of power loss then have to fail.
    #[cfg(feature = "fault-injection")]
    pub no_flush: bool,
}

/// A callback that gets the reason when the node has to wait, and `None` once it serves.
pub type OnWait = Arc<dyn Fn(Option<&NodeError>) + Send + Sync>;

/// Why the cluster cannot count on a node that serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unready {
    /// The node lacks some of the state.
    #[error("the node copies the state from the other members")]
    Copying,
    /// The node lacks some of the log, or does not know yet whether it does.
    #[error("the node catches up with the log")]
    CatchingUp,
    /// The embedded database is too slow for its writes, or hangs.
    #[error("the node's state store is more than a minute behind its writes")]
    StoreBehind,
}

/// A callback that gets the reason when the cluster cannot count on the node, and `None` once it can.
pub type OnUnready = Arc<dyn Fn(Option<Unready>) + Send + Sync>;

/// The settings of a node with a thread of its own.
#[derive(Clone)]
pub struct Config {
    /// The settings of the role.
    pub role: RoleConfig,
    /// The metadata store of the cluster.
    pub meta: Arc<dyn MetaStore>,
    /// The address to listen on, such as `127.0.0.1:0`. The actual port is published.
    pub listen: String,
    /// The address that is published, if it is not the one listened on.
    pub advertise: Option<SocketAddr>,
    /// How the main thread waits for work.
    pub polling: Polling,
    /// How often and how fast the disk is checked for damage.
    pub scrub: ScrubPace,
    /// Whether to use `poll` instead of io_uring.
    pub no_uring: bool,
    /// Whether the cluster may have nodes on other machines, which outlive a snapshot of this one.
    pub has_other_machines: bool,
    /// The lane versions that this node supports.
    pub versions: Versions,
    /// The choice between TCP and RDMA.
    pub transport: Choice,
    /// Where the node notes the traffic on its lanes, for metrics.
    pub traffic: Arc<TrafficGauge>,
    /// The metrics of the node.
    pub metrics: Arc<Metrics>,
    /// Called when the node has to wait, for example for room on its disk, and when it serves again.
    pub on_wait: OnWait,
    /// Called before the node serves, and each time that its readiness changes.
    pub on_unready: OnUnready,
}

/// The parts of a state store that is the only one on this machine.
#[must_use]
pub fn parts_of_machine() -> Partition {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let parts = processors / crate::limits::STORE_PROCESSORS_PER_PART;
    Partition::new(parts.min(Partition::PARTS_MAX.into())).unwrap_or_default()
}

impl RoleConfig {
    /// Creates settings with default values.
    #[must_use]
    pub fn new(data_dir: PathBuf, node: NodeId, cluster: u128) -> Self {
        Self {
            data_dir,
            node,
            cluster,
            segment_bytes: crate::limits::SEGMENT_DEFAULT_BYTES,
            state_segment_bytes: crate::limits::SEGMENT_DEFAULT_BYTES,
            staging_bytes: crate::limits::STAGING_DEFAULT_BYTES,
            caches_bytes: crate::limits::CACHES_DEFAULT_BYTES,
            state_parts: Some(Partition::ONE),
            durability: Durability::Flush,
            fold_every: crate::limits::FOLD_EVERY,
            keep_results: crate::limits::KEEP_RESULTS,
            lag_bytes: crate::limits::LAG_MAX_BYTES,
            #[cfg(feature = "fault-injection")]
            no_flush: std::env::var_os("HALFMOON_TEST_NO_DSYNC").is_some(),
        }
    }

    pub(crate) fn keep_results_ns(&self) -> u64 {
        u64::try_from(self.keep_results.as_nanos()).unwrap_or(u64::MAX)
    }

    /// The settings of the log with this id.
    #[must_use]
    pub const fn log(&self, id: LogId) -> LogConfig {
        LogConfig {
            id,
            segment_bytes: self.segment_bytes,
            contents: Contents::Records,
            tail_bytes: TAIL_MAX_BYTES,
        }
    }

    /// The settings of the state log with this id. The state log is only replayed at a start, so none of it
    /// is kept in memory.
    #[must_use]
    pub const fn state_log(&self, id: LogId) -> LogConfig {
        LogConfig {
            id,
            segment_bytes: self.state_segment_bytes,
            contents: Contents::Opaque,
            tail_bytes: 0,
        }
    }

    /// How many trimmed segments are kept for members that lag behind, with this much room on the disk.
    pub(crate) fn lag_segments(&self, free_bytes: u64) -> u64 {
        let by_room = (free_bytes / LAG_ROOM_SHARE).min(LAG_SEGMENTS_MAX * self.segment_bytes);
        by_room.max(LAG_LEAST_BYTES).min(self.lag_bytes) / self.segment_bytes
    }

    /// The memory of each of the state store's two caches, in bytes.
    pub(crate) const fn cache_bytes(&self) -> u64 {
        self.caches_bytes / 2
    }

    /// Whether writes are flushed. Only a test turns this off.
    pub(crate) const fn flushes(&self) -> bool {
        #[cfg(feature = "fault-injection")]
        if self.no_flush {
            return false;
        }
        true
    }
}

impl Config {
    /// The address to publish. `bound` is the one on which the node listens.
    pub(crate) fn published(&self, bound: String) -> Result<SocketAddr, ListenError> {
        let bound = bound.parse().map_err(|_| ListenError::BadAddress { address: bound })?;
        Ok(self.advertise.unwrap_or(bound))
    }

    /// Creates settings with default values.
    #[must_use]
    pub fn new(role: RoleConfig, meta: Arc<dyn MetaStore>, listen: String) -> Self {
        Self {
            role,
            meta,
            listen,
            advertise: None,
            polling: Polling::Sleeping,
            scrub: ScrubPace::default(),
            no_uring: false,
            has_other_machines: false,
            versions: Versions::OURS,
            transport: Choice::default(),
            traffic: Arc::default(),
            metrics: Arc::default(),
            on_wait: Arc::new(|_| {}),
            on_unready: Arc::new(|_| {}),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_that_is_kept_for_an_absent_member_follows_the_free_disk() {
        let config = RoleConfig::new(PathBuf::new(), NodeId(1), 1);
        assert_eq!([0, 2, 20, 1000].map(|gib| config.lag_segments(gib << 30)), [8, 8, 80, 256]);

        let with_short_segments = RoleConfig { segment_bytes: 4 << 20, ..config };
        assert_eq!(with_short_segments.lag_segments(1 << 40), LAG_SEGMENTS_MAX);
    }
}

//! The settings of an engine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_gateway::tokens::Tokens;
use halfmoon_gateway::{AllowedHosts, IsOtherUser, NodeLister};
use halfmoon_host::metrics::OfHost;
use halfmoon_meta::MetaStore;
use halfmoon_rdma::Choice;
use halfmoon_roots::secrets::SecretsKey;
use halfmoon_roots::trace::Spans;
use halfmoon_tls::Certificates;
use halfmoon_transport::TrafficGauge;
use halfmoon_wire::{NodeId, Versions};
use halfmoon_workers::bundles::Runtimes;
use halfmoon_workers::pool::PoolConfig;

/// The default of [`Config::stop_notice`]. It is enough for a balancer that probes twice a second.
pub const STOP_NOTICE_DEFAULT: Duration = Duration::from_secs(1);
/// The default of [`Config::drain`]. Docker kills a container 10 s after it has asked it to stop.
pub const DRAIN_DEFAULT: Duration = Duration::from_secs(8);
/// How many earlier versions of each function are kept, unless the settings say otherwise.
pub const VERSIONS_KEPT_DEFAULT: u8 = 3;

/// The settings of an engine.
#[derive(Clone)]
pub struct Config {
    /// The metadata store of the cluster.
    pub meta: Arc<dyn MetaStore>,
    /// The number of this node.
    pub node: NodeId,
    /// The directory for the binaries of functions. If it is lost, the engine fetches them again.
    pub data_dir: PathBuf,
    /// The address for HTTP requests, which is published in the metadata store. Port 0 means any free port.
    pub http: SocketAddr,
    /// The address for requests that show or change the cluster. `None` means the same as `http`.
    pub admin: Option<SocketAddr>,
    /// The tokens that HTTP requests need. `None` means that they need none.
    pub tokens: Option<Arc<Tokens>>,
    /// Set if the engine takes no HTTP requests from other users of this machine.
    pub is_other_user: Option<IsOtherUser>,
    /// The further names under which browsers may use an engine without tokens.
    pub allowed_hosts: AllowedHosts,
    /// The certificates with which the engine serves HTTPS. `None` means that it serves HTTP.
    pub certificates: Option<Certificates>,
    /// The HTTP address that others use to reach this engine, if it differs from `http`.
    pub advertise: Option<SocketAddr>,
    /// Where other engines connect to get the records of the log. `None`: this engine does not forward.
    pub forward: Option<SocketAddr>,
    /// How many workers there may be.
    pub pool: PoolConfig,
    /// Memory that one worker may take, in MiB; 0 means no limit.
    pub worker_memory_mib: u32,
    /// The memory of this engine's host or container, in MiB.
    pub host_memory_mib: u32,
    /// The file in which the kernel counts the processes that it has killed there for lack of memory.
    pub kills_file: PathBuf,
    /// Whether workers poll for a while before they sleep.
    pub workers_poll: bool,
    /// The memory for values that were fetched from storage nodes, in bytes.
    pub cache_bytes: usize,
    /// The memory for the bodies, inputs, journals and unsent answers of calls, in bytes.
    pub call_memory_bytes: usize,
    /// What functions may reach.
    pub sandbox: halfmoon_sandbox::Options,
    /// The interpreters that run bundles.
    pub runtimes: Runtimes,
    /// How long this engine still takes calls when it is stopped, although it is not ready.
    pub stop_notice: Duration,
    /// How long running invocations get to end when this engine is stopped. Another engine finishes those
    /// that still run after that, if they are in the log.
    pub drain: Duration,
    /// How many earlier versions of each function a deployment keeps for a rollback.
    pub versions_kept: usize,
    /// The key with which secrets are encrypted. Without one, this engine sets and reads no secret.
    pub secrets_key: Option<SecretsKey>,
    /// The lane versions that this node speaks.
    pub versions: Versions,
    /// How the engine's main thread does its I/O.
    pub reactor: halfmoon_reactor::Options,
    /// The transport of lanes.
    pub transport: Choice,
    /// Counts the traffic of the lanes.
    pub traffic: Arc<TrafficGauge>,
    /// Prints further metrics, which the engine shows with its own.
    pub more_metrics: OfHost,
    /// Lists the nodes of the cluster, for clients that ask.
    pub nodes: NodeLister,
    /// Where the spans of traced invocations go, if there is a collector for them.
    pub spans: Option<Arc<Spans>>,
}

impl Config {
    /// The usual settings for this machine.
    #[must_use]
    pub fn new(
        meta: Arc<dyn MetaStore>,
        node: NodeId,
        data_dir: impl Into<PathBuf>,
        http: SocketAddr,
    ) -> Self {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        Self {
            meta,
            node,
            data_dir: data_dir.into(),
            http,
            admin: None,
            tokens: None,
            is_other_user: None,
            allowed_hosts: AllowedHosts::default(),
            certificates: None,
            advertise: None,
            forward: None,
            pool: PoolConfig::for_cores(cores),
            worker_memory_mib: 0,
            host_memory_mib: u32::MAX,
            kills_file: "/proc/vmstat".into(),
            workers_poll: true,
            cache_bytes: 32 << 20,
            call_memory_bytes: 512 << 20,
            sandbox: halfmoon_sandbox::Options::default(),
            runtimes: Runtimes::default(),
            stop_notice: STOP_NOTICE_DEFAULT,
            drain: DRAIN_DEFAULT,
            versions_kept: VERSIONS_KEPT_DEFAULT.into(),
            secrets_key: None,
            versions: Versions::OURS,
            reactor: halfmoon_reactor::Options::default(),
            transport: Choice::default(),
            traffic: Arc::default(),
            more_metrics: Arc::new(String::new),
            nodes: NodeLister::default(),
            spans: None,
        }
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("node", &self.node)
            .field("data_dir", &self.data_dir)
            .field("http", &self.http)
            .field("pool", &self.pool)
            .finish_non_exhaustive()
    }
}

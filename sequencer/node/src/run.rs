//! Runs the sequencer role on a thread, with a reactor, a transport, clocks and the metadata store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use halfmoon_meta::{ClusterError, MetaStore, NodeEntry, cluster, nodes};
use halfmoon_order::leases::SAFE_POINT_PERIOD_NS;
use halfmoon_rdma::{Choice, Wire, wire};
use halfmoon_reactor::{Reactor, ReactorError};
use halfmoon_transport::metrics::note_turn;
use halfmoon_transport::{ListenError, TrafficGauge};
use halfmoon_wire::health::Setting;
use halfmoon_wire::{NodeId, Role as WireRole, Versions};

use crate::host::{Now, Options, Request, RoleError, Turn};
use crate::members::MembersGauge;
use crate::meta_thread::{MetaThread, MetaWorker, Notice};
use crate::metrics::Metrics;
use crate::replacer::Replacer;
use crate::role::Role;

/// The longest sleep between two turns. If no message arrives, this is how late the sequencer notices a stop,
/// the end of a lease, or a due safe point.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// How long an engine's lease lasts, in ms, if nothing else is configured.
pub const LEASE_MS_DEFAULT: u32 = 2000;

/// How long the active sequencer may be silent before a standby takes over, in ms, if nothing else is
/// configured. This is the time of twenty heartbeats. A busy machine rarely holds up a process for that long.
pub const SUSPECT_MS_DEFAULT: u32 = 400;

/// How long a storage node may be gone before a spare replaces it, in seconds, if nothing else is configured.
/// This is longer than a machine takes to restart, or a node to be upgraded. Nothing is replaced if no spare
/// is running.
pub const REPLACE_AFTER_S_DEFAULT: u32 = 300;

/// The settings of a sequencer's process.
#[derive(Clone)]
pub struct Config {
    /// The metadata store of the cluster.
    pub meta: Arc<dyn MetaStore>,
    /// The number of this node.
    pub node: NodeId,
    /// The address to listen on, such as `127.0.0.1:0`.
    pub listen: String,
    /// The address that is published, if it is not the one listened on.
    pub advertise: Option<SocketAddr>,
    /// How long an engine may be silent before its roots are taken over, in ms.
    pub lease_ms: u32,
    /// The size of the window in bytes: the latest records, which are kept in memory.
    pub window_bytes: usize,
    /// The most *places* that the log may have. A record takes one place for each of its tags. At the limit,
    /// appends with tags are refused until the log is trimmed.
    pub places_max: u64,
    /// Whether the beginning of the log is trimmed once it is folded into the state store. If not, the whole
    /// log is kept, and appends are refused when it has reached `places_max`.
    pub collect: bool,
    /// How long the active sequencer may be silent before this one takes over, in ms.
    pub suspect_ms: u32,
    /// How long a storage node may be gone before the active sequencer replaces it by a spare. Zero: nodes
    /// are never replaced automatically.
    pub replace_after: Duration,
    /// Whether this sequencer waits for others to take over when it finds no active one at its start.
    pub is_standby: bool,
    /// The versions that this node speaks.
    pub versions: Versions,
    /// The settings of the reactor.
    pub reactor: halfmoon_reactor::Options,
    /// The choice between TCP and RDMA.
    pub transport: Choice,
    /// The traffic on the lanes, for metrics.
    pub traffic: Arc<TrafficGauge>,
    /// The metrics of the sequencer.
    pub metrics: Arc<Metrics>,
    /// The state of each member of the log, for metrics.
    pub members: Arc<MembersGauge>,
}

/// Why a sequencer did not start, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The metadata store does not say which cluster this is.
    #[error("the sequencer has no cluster: {0}")]
    Meta(#[from] ClusterError),
    /// Another process has this sequencer's number.
    #[error(transparent)]
    Twin(ClusterError),
    /// A new cluster goes on in the place of this sequencer's.
    #[error("{}", ClusterError::Ended)]
    Ended,
    /// The reactor cannot be created, or has failed.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
    /// The address cannot be listened on.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The address that was listened on cannot be published.
    #[error("the sequencer's own address {address:?} is not an address")]
    Address {
        /// The address, as the system returned it.
        address: String,
    },
    /// A helper thread did not start.
    #[error("the sequencer's helper thread did not start: {0}")]
    Thread(#[source] std::io::Error),
    /// The role has ended.
    #[error(transparent)]
    Role(#[from] RoleError),
}

impl Config {
    /// The default settings for a node on one machine.
    #[must_use]
    pub fn new(meta: Arc<dyn MetaStore>, node: NodeId, listen: impl Into<String>) -> Self {
        Self {
            meta,
            node,
            listen: listen.into(),
            advertise: None,
            lease_ms: LEASE_MS_DEFAULT,
            window_bytes: halfmoon_order::window::WINDOW_BYTES_DEFAULT,
            places_max: crate::PLACES_MAX_DEFAULT,
            collect: true,
            suspect_ms: SUSPECT_MS_DEFAULT,
            replace_after: Duration::from_secs(REPLACE_AFTER_S_DEFAULT.into()),
            is_standby: false,
            versions: Versions::OURS,
            reactor: halfmoon_reactor::Options::default(),
            transport: Choice::default(),
            traffic: Arc::default(),
            metrics: Arc::default(),
            members: Arc::default(),
        }
    }
}

/// Runs a sequencer until `stop` is set. The sequencer is a standby while another one is active, takes over
/// when there is none, and becomes a standby again when another one has taken over. Its address is in the
/// metadata store the whole time.
///
/// Suppose that no sequencer is active when this one starts. If the metadata store lists another sequencer,
/// this one waits for [`Config::suspect_ms`] before it takes over, because the other one may be a standby
/// that knows the log already. It also waits if [`Config::is_standby`] is set. Otherwise it takes over at
/// once.
#[expect(clippy::needless_pass_by_value, reason = "a config is used for one run only")]
pub fn run(config: Config, stop: Arc<AtomicBool>) -> Result<(), RunError> {
    let reactor = Reactor::shared(config.reactor)?;
    let cluster = cluster::read(&*config.meta)?.id();
    let options = role_options(&config, cluster)?;
    let mut role = Role::new(wire(reactor.clone(), config.transport), options);
    role.publish_metrics_in(Arc::clone(&config.metrics));
    let address = role.listen(&config.listen)?;
    let bound = address.parse().ok();
    let published = config.advertise.or(bound).ok_or(RunError::Address { address })?;

    let store = Arc::clone(&config.meta);
    let waker = reactor.borrow().waker();
    let worker = MetaWorker::new(store, waker, (cluster, config.node), published, config.versions);
    let meta_thread = MetaThread::start(worker).map_err(RunError::Thread)?;
    let _replacer = Replacer::start(&config, cluster).map_err(RunError::Thread)?;
    tracing::info!(address = %published, "sequencer started");

    let _pinned = halfmoon_reactor::pinning::pin();
    let clock = Clock { start: Instant::now() };
    while !stop.load(Ordering::Relaxed) {
        let now = clock.now();
        while let Some(notice) = meta_thread.next_notice() {
            pass_notice(&mut role, &config.members, now, notice)?;
        }

        let turn = match role.turn(now) {
            Ok(turn) => turn,
            Err(error @ RoleError::Deposed { .. }) => {
                tracing::warn!(%error, "this sequencer stands by");
                role.stand_by();
                continue;
            }
            Err(error @ RoleError::Recovery(_)) => return Err(error.into()),
        };

        while let Some(request) = role.next_request() {
            meta_thread.ask(request);
            if request == Request::EndCluster {
                return Err(RunError::Ended);
            }
        }

        let at = clock.start + Duration::from_nanos(now.mono_ns);
        if config.traffic.update_if_due(at, || role.traffic(), role.lanes()) {
            config.members.note(role.members());
            config.members.note_clocks(role.clocks());
        }

        note_turn(at.elapsed());
        reactor.borrow_mut().wait(sleep_after(turn, now))?;
    }

    // This turn sends the last messages.
    let last = role.turn(clock.now());
    config.traffic.note(role.traffic());
    match last {
        // It does not matter any more if another sequencer has taken over.
        Ok(_) | Err(RoleError::Deposed { .. }) => Ok(()),
        Err(error @ RoleError::Recovery(_)) => Err(error.into()),
    }
}

fn role_options(config: &Config, cluster: u128) -> Result<Options, RunError> {
    let is_other_sequencer =
        |entry: &NodeEntry| entry.role() == WireRole::Sequencer && entry.node() != config.node;
    let has_others = nodes::list(&*config.meta)?.iter().any(is_other_sequencer);
    Ok(Options {
        cluster,
        node: config.node,
        waits_for_first_heartbeat: config.is_standby || has_others,
        lease_ms: config.lease_ms,
        window_bytes: config.window_bytes,
        fan_out: halfmoon_order::FAN_OUT,
        places_max: config.places_max,
        collect: config.collect,
        safe_point_period_ns: SAFE_POINT_PERIOD_NS,
        suspect_ms: config.suspect_ms,
        versions: config.versions,
        settings: vec![
            Setting::new("collect", config.collect),
            Setting::new("replace_after_s", config.replace_after.as_secs()),
        ],
    })
}

/// Returns how long to wait for messages after a turn that has begun at `now`.
fn sleep_after(turn: Turn, now: Now) -> Duration {
    if turn.more {
        return Duration::ZERO;
    }
    let Some(deadline_ns) = turn.deadline_ns else { return SLEEP_MAX };
    Duration::from_nanos(deadline_ns.saturating_sub(now.mono_ns)).min(SLEEP_MAX)
}

/// Passes a result of the metadata thread to the role.
fn pass_notice(
    role: &mut Role<Wire>,
    gauge: &MembersGauge,
    now: Now,
    notice: Notice,
) -> Result<(), RunError> {
    match notice {
        Notice::StorageAddress { node, address } => {
            role.note_storage_address(now, node, address.as_deref());
        }
        Notice::View(view) => role.note_view(now, view),
        Notice::EpochTaken(new) => {
            tracing::info!(epoch = new.epoch.0, "this sequencer has taken the epoch");
            role.begin_epoch(new);
        }
        Notice::Marks(marks) => role.note_marks(now, marks),
        Notice::Problems(count) => gauge.note_problems(count),
        Notice::Twin(error) => return Err(RunError::Twin(error)),
        Notice::Ended => return Err(RunError::Ended),
        Notice::StoreFailed => role.note_store_failure(now),
        Notice::NewVersion(version) => role.use_version(version),
        Notice::Deposed { by: epoch } => {
            let was_active = role.note_taken_epoch(epoch);
            if was_active {
                tracing::warn!(
                    epoch = epoch.0,
                    "another sequencer has taken over; this one stands by"
                );
            }
        }
    }
    Ok(())
}

/// The clocks of the machine.
struct Clock {
    start: Instant,
}

impl Clock {
    fn now(&self) -> Now {
        let ns = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono_ns: ns(self.start.elapsed()), wall_ns: ns(wall) }
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("node", &self.node)
            .field("listen", &self.listen)
            .field("lease_ms", &self.lease_ms)
            .field("window_bytes", &self.window_bytes)
            .field("collect", &self.collect)
            .field("suspect_ms", &self.suspect_ms)
            .field("replace_after", &self.replace_after)
            .field("is_standby", &self.is_standby)
            .finish_non_exhaustive()
    }
}

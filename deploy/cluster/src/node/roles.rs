//! Runs one node in this process, until it is asked to stop.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use halfmoon_gateway::NodeLister;
use halfmoon_gateway::tokens::Tokens;
use halfmoon_meta::{
    ClusterError, ClusterInfo, Durability, MetaError, MetaStore, NodeEntry, UntilStopped, cluster,
    nodes,
};
use halfmoon_rdma::Choice;
use halfmoon_tcp::users;
use halfmoon_tls::Certificates;
use halfmoon_wire::{NodeId, Role};

use crate::node::exit_reason::ExitReason;
use crate::node::health::Health;
use crate::node::options::{RoleName, Run};
use crate::node::settings::{NodeSettings, Transport};
use crate::node::watched_store::WatchedStore;
use crate::node::{certificate, child_messages, exposure, notify, reach, stop, version};
use crate::output::{complain, print};
use crate::telemetry::backup::BackupMetric;
use crate::telemetry::lanes::{self, LanesFile};
use crate::telemetry::logging;
use crate::telemetry::monitor::{self, Monitor};
use crate::telemetry::process_metrics::ProcessMetrics;
use crate::telemetry::traces::Exporter;
use crate::{cluster_nodes, private, secrets_key};

/// Runs one node in the foreground. The exit code shows whether a restart can help. `explain` may add to an
/// error before it is printed.
pub fn run(options: &Run, explain: impl FnOnce(anyhow::Error) -> anyhow::Error) -> ExitCode {
    logging::be_quiet(options.quiet_start);
    let Err(error) = run_until_asked(options) else { return ExitCode::SUCCESS };
    let reason = ExitReason::of(&error);
    if options.until_stdin_ends {
        // The supervisor logs the reason, and does so only once.
        print(&child_messages::end_message(&error));
    } else {
        complain(&explain(error));
    }
    reason.code().into()
}

/// Runs one node until it is asked to stop, or fails.
fn run_until_asked(options: &Run) -> anyhow::Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&stop);
    stop::on_request(options.until_stdin_ends, options.settings.drain(), move || {
        stop_flag.store(true, Ordering::Release);
        notify::stopping();
    })?;

    // An engine keeps its umask, because the processes of its functions would inherit the stricter one.
    if options.role != RoleName::Engine {
        private::by_default();
    }

    let health = Health::new(Arc::default());
    let store = halfmoon_meta::open_existing(&options.meta)?;
    let store = UntilStopped::new(store, Arc::clone(&stop));
    let meta: Arc<dyn MetaStore> = Arc::new(WatchedStore::new(store, Arc::clone(&health)));
    if !wait_for_store(&*meta, &stop)? {
        return Ok(());
    }
    version::raise_old_cluster(&*meta)?;
    if options.role == RoleName::Storage {
        meet_store(options, &meta, &stop)?;
        // The store may have got the cluster back from this directory.
        version::raise_old_cluster(&*meta)?;
    }

    options.settings.rdma.choose();
    let checked_health = Arc::clone(&health);
    notify::keep_alive(move || checked_health.check(Instant::now()).is_ok())?;
    let role_options = RoleOptions {
        node: NodeId(options.node),
        data_dir: options.data_dir.clone(),
        listen: match options.role {
            // An engine has no such address, so it needs no adapter to start.
            RoleName::Engine => ANY,
            RoleName::Sequencer | RoleName::Storage => {
                listen(options.listen, options.settings.transport)?
            }
        },
        advertise: options.advertise,
        http: options.http,
        admin: options.admin,
        forward: options.forward,
        health: Arc::clone(&health),
        settings: options.settings.clone(),
        is_standby: options.standby,
        suspect_ms: options.suspect_ms,
        is_supervised: options.until_stdin_ends,
        is_on_one_machine: options.one_machine,
        is_of_dev: options.is_of_dev(),
    };

    check_before_start(options, &role_options, &*meta)?;
    let address = options.forward.unwrap_or(own_address(options.role, &role_options));
    let address =
        options.advertise.filter(|_| address.ip().is_unspecified()).unwrap_or(address).ip();
    let _claim =
        options.processor.map(|processor| processor.choose(address, &*meta)).transpose()?;
    certificate::watch()?;
    if notify::is_wanted() || options.quiet_start || options.http.is_some() {
        tell_when_ready(options, Arc::clone(&meta), health, Arc::clone(&stop))?;
    }

    match run_role(options.role, role_options, meta, Arc::clone(&stop)) {
        // The node was asked to end, so it does not wait for a store that does not answer.
        Err(error) if stop.load(Ordering::Acquire) && is_store_away(&error) => {
            tracing::info!("{error:#}");
        }
        result => result?,
    }
    tracing::info!("stopped");
    Ok(())
}

fn own_address(role: RoleName, options: &RoleOptions) -> SocketAddr {
    match role {
        RoleName::Engine => options.http.unwrap_or(ANY),
        RoleName::Sequencer | RoleName::Storage => options.listen,
    }
}

/// Refuses a node that other nodes could not reach or understand, or that would not be protected.
fn check_before_start(
    options: &Run,
    role_options: &RoleOptions,
    meta: &dyn MetaStore,
) -> anyhow::Result<()> {
    let own_address = own_address(options.role, role_options);
    anyhow::ensure!(
        options.forward.is_none_or(|address| !address.ip().is_unspecified()),
        "other engines are told the address of --forward, so it has to name one address of this machine"
    );
    reach::check(options, role_options.advertise.unwrap_or(own_address), meta)?;
    version::hold(meta, &options.settings)?;
    let info = cluster::read(meta)?;
    certificate::check(options, role_options.listen, &info)?;
    version::check(&info, &options.settings)?;
    exposure::check(options, &info)?;
    certificate::check_is_not_needed(options, meta, &info)
}

/// Waits until the metadata store answers. So a node can be started before etcd, or while etcd elects a
/// leader. Returns `false` if the node was asked to end first.
fn wait_for_store(meta: &dyn MetaStore, stop: &AtomicBool) -> anyhow::Result<bool> {
    while !stop.load(Ordering::Acquire) {
        let Err(error) = cluster::find(meta) else { return Ok(true) };
        if matches!(error, ClusterError::Store(MetaError::ShuttingDown)) {
            return Ok(false);
        }
        let is_away =
            matches!(error, ClusterError::Store(MetaError::Etcd { .. } | MetaError::Busy { .. }));
        if !is_away {
            return Err(error.into());
        }
        std::thread::sleep(CHECK_EVERY);
    }
    Ok(false)
}

/// Lets a storage node compare its directory with the metadata store, which may have lost the cluster.
fn meet_store(options: &Run, meta: &Arc<dyn MetaStore>, stop: &AtomicBool) -> anyhow::Result<()> {
    let role = halfmoon_storage::RoleConfig::new(options.data_dir.clone(), NodeId(options.node), 0);
    let mut config = halfmoon_storage::Config::new(role, Arc::clone(meta), String::new());
    options.settings.set_up_storage(&mut config, !options.one_machine);
    match halfmoon_storage::meet_store(&config.role, &**meta, stop).map_err(anyhow::Error::from) {
        Err(error) if is_store_away(&error) => Ok(()),
        result => result,
    }
}

/// Whether the error is [`MetaError::ShuttingDown`]. A transparent error hides its source, so each such
/// wrapper is named.
fn is_store_away(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let inner = if let Some(halfmoon_storage::NodeError::Meta(inner)) = cause.downcast_ref() {
            Some(inner)
        } else if let Some(halfmoon_sequencer::RunError::Meta(inner)) = cause.downcast_ref() {
            Some(inner)
        } else if let Some(halfmoon_engine::RunError::Meta(inner)) = cause.downcast_ref() {
            Some(inner)
        } else {
            cause.downcast_ref()
        };
        matches!(inner, Some(ClusterError::Store(MetaError::ShuttingDown)))
            || matches!(cause.downcast_ref(), Some(MetaError::ShuttingDown))
    })
}

/// How often this process checks whether the metadata store answers, and then whether its node serves.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// The pause after a failed check. The metadata store may be away for a while.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Starts a thread that waits until the node serves. Then the thread tells the service manager and `health`,
/// and turns the node's log on again. A node serves once it has published its address in the metadata store.
fn tell_when_ready(
    options: &Run,
    meta: Arc<dyn MetaStore>,
    health: Arc<Health>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let (role, node) = (Role::from(options.role), NodeId(options.node));
    let process = std::process::id();
    // An earlier process of the node may have had the same process id, as is usual in containers. So the
    // entry also has to differ from the one that is there now.
    let earlier = nodes::find(&*meta, role, node)?;
    let is_of_this_process =
        move |entry: &NodeEntry| entry.pid == process && Some(entry) != earlier.as_ref();

    std::thread::Builder::new().name("ready".into()).spawn(move || {
        while !stop.load(Ordering::Acquire) {
            match nodes::find(&*meta, role, node) {
                Ok(Some(entry)) if is_of_this_process(&entry) => {
                    logging::be_quiet(false);
                    health.note_started();
                    return notify::ready();
                }
                Ok(_) => std::thread::sleep(CHECK_EVERY),
                Err(error) => {
                    tracing::debug!(%error, "cannot check whether this node is ready; trying again");
                    std::thread::sleep(RETRY_PAUSE);
                }
            }
        }
    })?;
    Ok(())
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Self {
        match name {
            RoleName::Sequencer => Self::Sequencer,
            RoleName::Storage => Self::Storage,
            RoleName::Engine => Self::Engine,
        }
    }
}

/// Any free port on the loopback address.
pub(crate) const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The address to listen on: `asked`, if there is one. Otherwise, any free port on the loopback address, or
/// on the adapter's address if the transport is RDMA.
pub fn listen(asked: Option<SocketAddr>, transport: Transport) -> anyhow::Result<SocketAddr> {
    match (asked, transport) {
        (Some(asked), _) => Ok(asked),
        (None, Transport::Rdma) => {
            let adapter = halfmoon_rdma::address().map_err(anyhow::Error::msg)?;
            Ok(SocketAddr::new(adapter, 0))
        }
        (None, Transport::Auto | Transport::Tcp) => Ok(ANY),
    }
}

impl From<Transport> for Choice {
    fn from(transport: Transport) -> Self {
        match transport {
            Transport::Auto => Self::Auto,
            Transport::Tcp => Self::Tcp,
            Transport::Rdma => Self::Rdma,
        }
    }
}

/// What a node needs to run its role, besides the metadata store.
pub(crate) struct RoleOptions {
    pub(crate) node: NodeId,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: SocketAddr,
    /// The address to publish instead of `listen`, or instead of `http` for an engine.
    pub(crate) advertise: Option<SocketAddr>,
    /// Where an engine takes requests, or another role serves its metrics and health.
    pub(crate) http: Option<SocketAddr>,
    /// Where an engine takes requests that show or change the cluster.
    pub(crate) admin: Option<SocketAddr>,
    /// Where an engine takes the connections of other engines.
    pub(crate) forward: Option<SocketAddr>,
    pub(crate) health: Arc<Health>,
    pub(crate) settings: NodeSettings,
    pub(crate) is_standby: bool,
    pub(crate) suspect_ms: u32,
    /// Whether a supervisor reads this process's standard output.
    pub(crate) is_supervised: bool,
    /// Whether all nodes of the cluster share this machine.
    pub(crate) is_on_one_machine: bool,
    /// Whether `dev`, `demo` or `bench` has started the node. It then keeps other users out.
    pub(crate) is_of_dev: bool,
}

/// Runs a role until it is asked to stop, or fails.
pub(crate) fn run_role(
    role: RoleName,
    options: RoleOptions,
    meta: Arc<dyn MetaStore>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    if options.is_of_dev {
        users::keep_others_out();
    }
    let process_metrics = Arc::new(ProcessMetrics {
        role: role.into(),
        node: options.node,
        directory: options.data_dir.clone(),
        health: Arc::clone(&options.health),
    });
    let tokens = options.settings.tokens.as_deref().map(Tokens::open).transpose()?.map(Arc::new);
    let resources = HttpResources { process_metrics, tokens };

    let owner = lanes::LanesOwner {
        role: role.into(),
        node: options.node,
        directory: &options.data_dir,
        monitoring: options.settings.metrics_dir.as_deref(),
    };
    let _lanes = LanesFile::start(&owner, options.health.traffic())?;
    let (directory, health) = (options.data_dir.clone(), Arc::clone(&options.health));
    let _shortages = super::shortages::Watch::start(
        (role.into(), options.node),
        directory,
        health,
        Arc::clone(&meta),
    )?;

    match role {
        RoleName::Sequencer => run_sequencer(&options, &resources, meta, stop),
        RoleName::Storage => run_storage(options, &resources, meta, &stop),
        RoleName::Engine => run_engine(options, resources, meta, stop),
    }
}

/// What a node of any role shows over HTTP, and to which clients.
struct HttpResources {
    process_metrics: Arc<ProcessMetrics>,
    /// The tokens that requests need. `None`: they need none.
    tokens: Option<Arc<Tokens>>,
}

impl HttpResources {
    /// Serves the health and the metrics of a sequencer or storage node, if the node has an HTTP address.
    /// `role_metrics` prints the metrics of the role.
    fn serve(
        &self,
        options: &RoleOptions,
        role_metrics: impl Fn() -> String + Send + Sync + 'static,
    ) -> anyhow::Result<Option<Monitor>> {
        let Some(address) = options.http else { return Ok(None) };
        let (traffic, process_metrics) =
            (options.health.traffic(), Arc::clone(&self.process_metrics));
        let metrics = move || {
            let lanes = lanes::to_prometheus(traffic.read(), &traffic.lanes());
            role_metrics() + &process_metrics.to_prometheus() + &lanes
        };
        let node = monitor::Node {
            health: Arc::clone(&options.health),
            metrics: Arc::new(metrics),
            tokens: self.tokens.clone(),
            allowed_hosts: options.settings.allowed_hosts.clone(),
            address,
        };
        Monitor::start(node).map(Some)
    }
}

fn run_sequencer(
    options: &RoleOptions,
    resources: &HttpResources,
    meta: Arc<dyn MetaStore>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let backup = options.http.map(|_| BackupMetric::start(Arc::clone(&meta))).transpose()?;
    let listen = options.listen.to_string();
    let mut config = halfmoon_sequencer::Config::new(meta, options.node, listen);
    options.settings.set_up_sequencer(&mut config);
    config.is_standby = options.is_standby;
    config.suspect_ms = options.suspect_ms;
    config.advertise = options.advertise;
    config.traffic = options.health.traffic();

    let (metrics, members) = (Arc::clone(&config.metrics), Arc::clone(&config.members));
    let _monitor = resources.serve(options, move || {
        let backup = backup.as_ref().map(BackupMetric::to_prometheus).unwrap_or_default();
        metrics.to_prometheus() + &members.to_prometheus() + &backup
    })?;
    Ok(halfmoon_sequencer::run(config, stop)?)
}

fn run_storage(
    options: RoleOptions,
    resources: &HttpResources,
    meta: Arc<dyn MetaStore>,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let role = storage_role(options.node, options.data_dir.clone(), &cluster::read(&*meta)?);
    let mut config = halfmoon_storage::Config::new(role, meta, options.listen.to_string());
    options.settings.set_up_storage(&mut config, !options.is_on_one_machine);
    config.advertise = options.advertise;
    config.traffic = options.health.traffic();

    let metrics = Arc::clone(&config.metrics);
    let _monitor = resources.serve(&options, move || metrics.to_prometheus())?;

    let health = Arc::clone(&options.health);
    config.on_unready = Arc::new(move |why| health.note_incomplete(why));

    // The node calls this when it begins to wait for something, and with `None` when it serves again.
    let RoleOptions { health, is_supervised, .. } = options;
    config.on_wait = Arc::new(move |why| {
        health.note_waiting(why.map(ToString::to_string));
        if is_supervised {
            print(&child_messages::waiting_message(why));
        }
    });
    Ok(halfmoon_storage::run(config, stop)?)
}

fn run_engine(
    options: RoleOptions,
    resources: HttpResources,
    meta: Arc<dyn MetaStore>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let HttpResources { process_metrics, tokens } = resources;
    let http = options.http.unwrap_or(ANY);
    let store = Arc::clone(&meta);
    let mut config = halfmoon_engine::Config::new(meta, options.node, options.data_dir, http);
    config.nodes = NodeLister::new(move || match cluster_nodes::list(&store) {
        Ok(nodes) => Ok(nodes.document()),
        Err(error) => Err(format!("{error:#}")),
    });
    options.settings.set_up_engine(&mut config);
    config.advertise = options.advertise;
    config.admin = options.admin;
    config.forward = options.forward;
    config.is_other_user = (options.is_of_dev && tokens.is_none()).then_some(users::is_other_user);
    config.tokens = tokens;
    config.secrets_key =
        options.settings.secrets_key.as_deref().map(secrets_key::read).transpose()?;
    config.certificates = Certificates::chosen();
    config.traffic = options.health.traffic();
    config.more_metrics = Arc::new(move || process_metrics.to_prometheus());

    let exporter = Exporter::start(options.node)?;
    config.spans = exporter.as_ref().map(Exporter::spans);
    Ok(halfmoon_engine::run(config, stop)?)
}

/// Which storage node this is, and when it acknowledges data.
fn storage_role(
    node: NodeId,
    data_dir: PathBuf,
    info: &ClusterInfo,
) -> halfmoon_storage::RoleConfig {
    let mut role = halfmoon_storage::RoleConfig::new(data_dir, node, info.id());
    role.durability = match info.durability {
        Durability::Flush => halfmoon_storage::Durability::Flush,
        Durability::MemoryQuorum => halfmoon_storage::Durability::MemoryQuorum,
    };
    role
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abandoned_store_is_recognized_by_its_type_in_the_error_of_each_role() {
        let away = || ClusterError::Store(MetaError::ShuttingDown);
        let errors: [anyhow::Error; 5] = [
            away().into(),
            ClusterError::Unknown(MetaError::ShuttingDown).into(),
            halfmoon_storage::NodeError::Meta(away()).into(),
            halfmoon_sequencer::RunError::Meta(away()).into(),
            halfmoon_engine::RunError::Meta(away()).into(),
        ];
        assert!(errors.iter().all(is_store_away));
        assert!(!is_store_away(&anyhow::anyhow!("{}", away())));
    }
}

//! The start of an engine: its lanes, its workers and its gateway.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use halfmoon_api::status::Clients;
use halfmoon_channel::Doorbell;
use halfmoon_client::{Driver, MetaDirectory, Options};
use halfmoon_gateway::{Addresses, Context, Gateway, Peers};
use halfmoon_host::Host;
use halfmoon_host::budget::Budget;
use halfmoon_host::ids::RandomSource;
use halfmoon_host::metrics::Metrics;
use halfmoon_meta::{ClusterError, Durability, MetaStore, NodeEntry, cluster, nodes, pause};
use halfmoon_protocol::intents::Owner;
use halfmoon_rdma::wire;
use halfmoon_reactor::{Reactor, SharedReactor};
use halfmoon_roots::command::Commands;
use halfmoon_roots::{Engine, MachineTrouble, Parts, Scratch};
use halfmoon_sandbox::Sandbox;
use halfmoon_transport::Wake;
use halfmoon_wire::{Incarnation, Role};
use halfmoon_workers::binaries::Binaries;
use halfmoon_workers::descendants::WorkerMarker;
use halfmoon_workers::manifest_reader::SandboxedManifestReader;
use halfmoon_workers::spawner::{Rations, ThreadedSpawner};
use halfmoon_workers::workers::Workers;

use super::bell::WatchedBell;
use super::error::{RunError, system};
use super::neighbours::Neighbours;
use super::pause::PauseWatch;
use super::publication::Publication;
use super::{Lanes, Node, Phase, WORK_MAX, nanos};
use crate::config::Config;
use crate::status::Constants;
use crate::stores;
use crate::successor::SuccessorWatch;

/// What all incarnations in one process share. So a later one starts even if the disk takes no writes.
pub(super) struct Machine {
    binaries: Binaries,
    sandbox: Arc<Sandbox>,
    marker: WorkerMarker,
    /// The trouble with which the last incarnation has ended. `None` before the first one has.
    pub(super) last_trouble: Option<MachineTrouble>,
}

impl Machine {
    pub(super) fn prepare(config: &Config) -> Result<Self, RunError> {
        // This makes the data directory first, because the sandbox can only hide a directory that exists.
        let binaries = Binaries::open(&config.data_dir)?.with_runtimes(config.runtimes.clone());
        let sandbox = Arc::new(make_sandbox(config)?);
        let name = seeded_random_source().map_err(system("read random numbers"))?.draw();
        let marker = WorkerMarker::create(&config.data_dir, name)
            .map_err(system("write to the engine's data directory"))?;
        Ok(Self { binaries, sandbox, marker, last_trouble: None })
    }
}

/// Makes the sandbox of functions, and logs what it protects.
fn make_sandbox(config: &Config) -> Result<Sandbox, RunError> {
    let mut options = config.sandbox.clone();
    options.hidden.push(config.data_dir.clone());
    options.read.extend(config.runtimes.paths_to_show());
    let sandbox = Sandbox::new(&options)?;

    let protections = sandbox.protections();
    let listed: Vec<String> = protections.iter().map(ToString::to_string).collect();
    let listed = listed.join("; ");
    if protections.iter().all(|protection| protection.is_active) {
        tracing::info!("sandbox of functions: {listed}");
    } else {
        tracing::warn!("sandbox of functions: {listed}");
    }
    Ok(sandbox)
}

/// Takes the next incarnation, and notes it in the engine's directory. A metadata store that has gone back
/// would give one out again, and the sequencer would take new appends for duplicates.
fn next_incarnation(config: &Config) -> Result<Incarnation, ClusterError> {
    let path = config.data_dir.join("incarnation");
    let last = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    let last = Incarnation(last.unwrap_or(0));
    let incarnation = nodes::next_incarnation_after(&*config.meta, config.node, last)?;

    let write = || {
        let mut options = File::options();
        // The numbers grow, so the new one covers the old one. A crash then never leaves the file empty.
        let mut file = options.create(true).truncate(false).write(true).mode(0o600).open(&path)?;
        file.write_all(format!("{}\n", incarnation.0).as_bytes())?;
        file.sync_all()
    };
    if let Err(error) = write() {
        tracing::warn!(%error, path = %path.display(), "the engine cannot note its incarnation");
    }
    Ok(incarnation)
}

impl Node {
    pub(super) fn start(config: Config, machine: &Machine) -> Result<Self, RunError> {
        let reactor = Reactor::shared(config.reactor)?;
        let (waker, cluster) = (reactor.borrow().waker(), cluster::read(&*config.meta)?);
        let incarnation = next_incarnation(&config)?;
        let metrics = Arc::new(Metrics::of(config.traffic.clone(), config.more_metrics.clone()));
        let random = Arc::new(seeded_random_source().map_err(system("read random numbers"))?);

        let mut driver = make_lanes(&config, &reactor, cluster.id(), incarnation)?;
        let (scratch, memory) = (Scratch::memory(), Budget::new(config.call_memory_bytes));

        let doorbell = Doorbell::new().map_err(system("make the workers' doorbell"))?;
        let workers = make_workers(&config, machine, waker.clone(), &doorbell, &metrics)?;

        let engine = Engine::new(Parts {
            me: Owner { engine: config.node, incarnation },
            executor: driver.executor(),
            log: driver.log(),
            state: driver.state(),
            host: Rc::clone(&workers) as Rc<dyn Host>,
            scratch: Scratch::new(scratch.clone(), driver.expose(scratch)?),
            cache_bytes: config.cache_bytes,
            memory: Arc::clone(&memory),
            metrics: Arc::clone(&metrics),
            random: Arc::clone(&random),
            clock_ns: Box::new(unix_time_ns),
            spans: config.spans.clone(),
            versions_kept: config.versions_kept,
            awake_max: halfmoon_roots::AWAKE_MAX,
            move_after_ns: halfmoon_roots::MOVE_AFTER_NS,
            piece_bytes: halfmoon_wire::limits::PIECE_BYTES,
            inline_max_bytes: halfmoon_wire::limits::INLINE_MAX_BYTES,
            secrets_key: config.secrets_key.clone(),
            stores: stores::parts(cluster.id(), &config.sandbox, waker.clone()),
        });

        let commands = make_commands(&config, waker);
        let context = Context {
            commands: Arc::clone(&commands),
            lines: Arc::clone(&workers.lines),
            memory,
            metrics,
            random,
            binaries: machine.binaries.clone(),
            manifest_reader: Arc::new(SandboxedManifestReader(Arc::clone(&machine.sandbox))),
            peers: peers(&config, cluster.id()),
            nodes: config.nodes.clone(),
            tokens: config.tokens.clone(),
            is_other_user: config.is_other_user,
            allowed_hosts: config.allowed_hosts.clone(),
            certificates: config.certificates.clone(),
        };
        let gateway = Gateway::start(addresses(&config), context)?;

        let entry = node_entry(&config, incarnation, gateway.addresses());
        let constants = constants(&config, cluster.durability, &reactor.borrow(), &machine.sandbox);
        let successor = watch_for_successor(&config, incarnation)?;

        Ok(Self {
            publication: Publication::new(Arc::clone(&config.meta), entry, config.versions),
            bell: WatchedBell::new(&doorbell, &workers, &reactor)?,
            neighbours: start_neighbours(&config, &reactor)?,
            began: set_up(&engine, machine),
            pause: pause_if_restored_so(&config, &engine)?,
            config,
            reactor,
            driver,
            engine,
            workers,
            commands,
            gateway: Some(gateway),
            constants,
            successor,
            last_turn: Duration::ZERO,
            next_chores: Duration::ZERO,
            is_restarted: machine.last_trouble.is_some(),
            phase: Phase::Serving,
        })
    }
}

fn watch_for_successor(
    config: &Config,
    incarnation: Incarnation,
) -> Result<SuccessorWatch, RunError> {
    SuccessorWatch::new(Arc::clone(&config.meta), config.node, incarnation)
        .map_err(system("start a thread"))
}

fn make_commands(config: &Config, waker: impl Wake) -> Arc<Commands> {
    let commands = Commands::new(move || waker.wake());
    commands.watch(Arc::clone(&config.traffic));
    commands
}

fn start_neighbours(config: &Config, reactor: &SharedReactor) -> Result<Neighbours, RunError> {
    Neighbours::start(Arc::clone(&config.meta), config.node, reactor.borrow().waker())
        .map_err(system("start a thread"))
}

const fn addresses(config: &Config) -> Addresses {
    Addresses { http: config.http, admin: config.admin }
}

/// Pauses the engine if the cluster is paused.
fn pause_if_restored_so(config: &Config, engine: &Engine) -> Result<Option<PauseWatch>, RunError> {
    if !pause::is_paused(&*config.meta).map_err(ClusterError::from)? {
        return Ok(None);
    }
    tracing::warn!(
        "the cluster is paused: restored calls and schedules wait for `halfmoon wake on`"
    );
    engine.pause();
    PauseWatch::new(Arc::clone(&config.meta)).map(Some).map_err(system("start a thread"))
}

/// Makes the engine's side of the lanes to other nodes.
fn make_lanes(
    config: &Config,
    reactor: &SharedReactor,
    cluster: u128,
    incarnation: Incarnation,
) -> Result<Lanes, RunError> {
    let meta: Arc<dyn MetaStore> = Arc::clone(&config.meta);
    let waker = reactor.borrow().waker();
    let directory = MetaDirectory::new(meta, waker).map_err(system("start a thread"))?;
    let mut options = Options::new(cluster, Role::Engine, config.node, incarnation);
    options.versions = config.versions;
    let transport = wire(reactor.clone(), config.transport);
    let mut driver = Driver::new(transport, directory, &options, 0);
    if let Some(address) = config.forward {
        driver.forward_at(&address.to_string()).map_err(RunError::Forward)?;
    }
    Ok(driver)
}

fn make_workers(
    config: &Config,
    machine: &Machine,
    waker: impl Wake,
    doorbell: &Doorbell,
    metrics: &Arc<Metrics>,
) -> Result<Rc<Workers>, RunError> {
    let spawner = start_spawner(config, machine, waker)?;
    let workers = Workers::new(config.pool, spawner, doorbell.clone(), Arc::clone(metrics));
    workers.limit_views(config.cache_bytes);
    workers.use_memory(config.host_memory_mib);
    Ok(workers)
}

/// Starts the thread that looks after worker processes.
fn start_spawner(
    config: &Config,
    Machine { binaries, sandbox, marker, .. }: &Machine,
    waker: impl Wake,
) -> Result<Box<ThreadedSpawner>, RunError> {
    let (binaries, sandbox, marker) = (binaries.clone(), Arc::clone(sandbox), marker.clone());
    let wake = move || waker.wake();
    let rations = Rations {
        memory_mib: config.worker_memory_mib,
        may_poll: config.workers_poll,
        kills_file: config.kills_file.clone(),
    };
    ThreadedSpawner::start(binaries, sandbox, marker, rations, wake)
        .map(Box::new)
        .map_err(system("start the thread that starts workers"))
}

/// Adds to an engine what it has only on a real machine. Returns the beginning of its clock.
fn set_up(engine: &Rc<Engine>, machine: &Machine) -> Instant {
    let began = Instant::now();
    engine.executor().limit_runs(nanos(WORK_MAX), move || nanos(began.elapsed()));
    engine.survey_secrets();
    engine.inherit_trouble(machine.last_trouble.clone().unwrap_or_default());
    began
}

/// The other engines of the cluster with this id.
fn peers(config: &Config, cluster: u128) -> Peers {
    Peers::new(Arc::clone(&config.meta), cluster, config.node)
        .with_certificates(config.certificates.clone())
}

/// A source of random numbers, seeded by the operating system.
fn seeded_random_source() -> std::io::Result<RandomSource> {
    let mut seed = [0; 32];
    File::open("/dev/urandom")?.read_exact(&mut seed)?;
    Ok(RandomSource::seeded(seed))
}

/// The machine's clock, in ns since 1970.
fn unix_time_ns() -> u64 {
    nanos(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The constants that `status` shows.
fn constants(
    config: &Config,
    durability: Durability,
    reactor: &Reactor,
    sandbox: &Sandbox,
) -> Constants {
    Constants {
        durability: match durability {
            Durability::Flush => "flush",
            Durability::MemoryQuorum => "memory-quorum",
        },
        backend: format!("{:?}", reactor.backend()).to_lowercase(),
        polling: config.reactor.polling.name(),
        has_tls: config.certificates.is_some(),
        is_rdma_allowed: config.transport.allows_rdma(config.certificates.is_some()),
        clients: match (&config.tokens, config.is_other_user) {
            (Some(_), _) => Clients::WithToken,
            (None, Some(_)) => Clients::OwnUser,
            (None, None) => Clients::Anybody,
        },
        sandbox: sandbox.protections().iter().map(ToString::to_string).collect(),
    }
}

/// The entry of an engine in the metadata store, for other nodes and for commands.
fn node_entry(config: &Config, incarnation: Incarnation, listening: Addresses) -> NodeEntry {
    let http = config.advertise.unwrap_or(listening.http);
    let mut entry = NodeEntry::new(Role::Engine, config.node, incarnation, http);
    entry.gateway = Some(http);
    entry.https = config.certificates.is_some();
    entry.admin = listening.admin.map(|admin| {
        // Others reach both addresses at the same host.
        let host = config.advertise.map_or(admin.ip(), |advertise| advertise.ip());
        SocketAddr::new(host, admin.port())
    });
    entry
}

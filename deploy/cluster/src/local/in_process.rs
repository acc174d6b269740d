//! Runs all nodes of a cluster as threads of this process, for debuggers and small machines.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use halfmoon_api::Credentials;
use halfmoon_meta::{cluster, nodes};
use halfmoon_wire::{NodeId, Role};

use crate::engine_server;
use crate::http::Server;
use crate::local::layout::{self, Layout, OpenCluster};
use crate::local::partition::CutDirection;
use crate::local::supervisor::Options;
use crate::node::health::Health;
use crate::node::options::RoleName;
use crate::node::roles::{RoleOptions, listen, run_role};
use crate::telemetry::lanes;
use crate::{Cluster, Joining, LaneTraffic, Part};

/// All nodes of a cluster as threads of this process.
pub struct InProcess {
    engines: Group,
    /// The sequencer and the storage nodes.
    others: Group,
    cluster: Arc<ThreadCluster>,
}

/// Nodes that end together.
#[derive(Default)]
struct Group {
    /// Whether the nodes were asked to end.
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
}

/// The cluster, as benchmarks see it.
struct ThreadCluster {
    opened: OpenCluster,
    engines: usize,
    /// The directories of all nodes.
    directories: Vec<PathBuf>,
}

impl InProcess {
    /// Starts all nodes.
    pub fn start(layout: &Layout, opened: OpenCluster, options: &Options) -> anyhow::Result<Self> {
        let Options { settings, ports, spares, .. } = options;
        settings.rdma.choose();
        let listen = listen(None, settings.transport)?;
        crate::node::version::choose_first(&*opened.meta, settings)?;
        let (mut engines, mut others) = (Group::default(), Group::default());
        let mut directories = Vec::new();

        let mut start = |role: RoleName, name: &str, node: NodeId, http: Option<SocketAddr>| {
            let data_dir = layout.node(name, node);
            std::fs::create_dir_all(&data_dir)
                .with_context(|| format!("cannot make {}", data_dir.display()))?;
            directories.push(data_dir.clone());
            let meta = layout.open()?;

            // Threads of one process die together, so a standby would be of no use.
            let (is_standby, suspect_ms) = (false, halfmoon_sequencer::SUSPECT_MS_DEFAULT);
            let options = RoleOptions {
                node,
                data_dir,
                listen,
                advertise: None,
                http,
                admin: None,
                forward: None,
                health: Health::new(Arc::default()),
                settings: settings.clone(),
                is_standby,
                suspect_ms,
                is_supervised: false,
                is_on_one_machine: true,
                is_of_dev: true,
            };

            let group = if matches!(role, RoleName::Engine) { &mut engines } else { &mut others };
            let stop = Arc::clone(&group.stop);
            let run = move || {
                run_role(role, options, meta, stop)
                    .with_context(|| format!("the {role:?} ended").to_lowercase())
            };
            let thread = std::thread::Builder::new().name(format!("{name}-{node}")).spawn(run)?;
            group.threads.push(thread);
            anyhow::Ok(())
        };

        for (node, http) in ports.engines() {
            start(RoleName::Engine, "engine", node, Some(http))?;
        }

        start(RoleName::Sequencer, "sequencer", layout::SEQUENCER, None)?;
        for node in layout.storage_nodes(&*opened.meta, *spares)? {
            start(RoleName::Storage, "storage", node, None)?;
        }

        Ok(Self {
            engines,
            others,
            cluster: Arc::new(ThreadCluster {
                opened,
                engines: ports.engines().count(),
                directories,
            }),
        })
    }

    /// The cluster, as benchmarks see it. Its parts cannot be killed one by one.
    pub fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::clone(&self.cluster) as Arc<dyn Cluster>
    }

    /// Ends all nodes. Returns the error of the first one that has failed.
    pub fn stop(self) -> anyhow::Result<()> {
        // Engines end first, because the functions that still run need the log and the state store.
        let engines = self.engines.end();
        let others = self.others.end();
        engines.and(others)
    }
}

impl Group {
    /// Asks the nodes to end, and waits for them. Returns the error of the first one that has failed.
    fn end(self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Release);
        let mut first_failure = Ok(());
        for thread in self.threads {
            let result = thread.join().unwrap_or_else(|_| anyhow::bail!("a role panicked"));
            first_failure = first_failure.and(result);
        }
        first_failure
    }
}

impl Cluster for ThreadCluster {
    fn engines(&self) -> usize {
        self.engines
    }

    fn gateway(&self, engine: usize) -> Option<Server> {
        let id = layout::engine(u32::try_from(engine).ok()?);
        let entry = nodes::find(&*self.opened.meta, Role::Engine, id).ok()??;
        engine_server(&Credentials::own(), &entry, entry.gateway?).ok()
    }

    fn kill_for(&self, part: Part, _down: Duration) -> anyhow::Result<()> {
        anyhow::bail!("{part:?} is a thread of this process and cannot be killed by itself")
    }

    fn pause(&self, part: Part) -> anyhow::Result<u32> {
        anyhow::bail!("{part:?} is a thread of this process and cannot be stopped by itself")
    }

    fn resume(&self, pid: u32) -> anyhow::Result<()> {
        anyhow::bail!("process {pid} was not stopped")
    }

    fn cut(&self, _part: Part, _direction: CutDirection) -> anyhow::Result<bool> {
        Ok(false)
    }

    fn heal(&self) {}

    fn lose_storage(&self, index: usize) -> anyhow::Result<u32> {
        anyhow::bail!("{:?} is a thread of this process and cannot be lost", Part::Storage(index))
    }

    fn replace_storage(&self, old: u32) -> anyhow::Result<u32> {
        anyhow::bail!("storage node {old} is a thread of this process and cannot be replaced")
    }

    fn joining(&self, node: u32) -> anyhow::Result<Joining> {
        Ok(Joining::of(&cluster::read(&*self.opened.meta)?, NodeId(node)))
    }

    fn lane_traffic(&self) -> Option<LaneTraffic> {
        let mut total = LaneTraffic::default();
        for directory in &self.directories {
            if let Some(traffic) = lanes::read(directory, std::process::id()) {
                total.add(traffic);
            }
        }
        Some(total)
    }

    fn kill_process(&self, _pid: u32) -> bool {
        false
    }
}

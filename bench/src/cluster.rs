//! The cluster that a benchmark or the demo runs on. Most start one of their own.

mod remote;
mod survey;

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::settings::NodeSettings;
use halfmoon_cluster::supervisor::Options;
use halfmoon_cluster::{EnginePorts, Gateways, Layout, Supervisor, secrets_key, stop};
use halfmoon_meta::Durability;
use halfmoon_rdma::Choice;
use halfmoon_reactor::Polling;
use halfmoon_verify::Report;
use halfmoon_wire::NodeId;
pub(crate) use remote::Remote;
pub(crate) use survey::Survey;

use crate::early_end;
use crate::log_client::LogClient;

/// The node id of the benchmark's log client, which joins the cluster like an engine.
const BENCH_NODE: NodeId = NodeId(99);
/// How long a cluster may take to come up.
pub(crate) const UP_WITHIN: Duration = Duration::from_mins(1);

/// The options of a cluster that a benchmark starts.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Local {
    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

/// The nodes of a cluster, besides its three members and its first sequencer.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) engines: u32,
    pub(crate) standbys: u32,
    pub(crate) spares: u32,
    pub(crate) durability: Durability,
    /// Whether nodes dial each other through relays, which can cut them off.
    pub(crate) relays: bool,
}

impl Shape {
    /// A cluster that flushes, and has no spare.
    pub(crate) const fn new(engines: u32, standbys: u32) -> Self {
        Self { engines, standbys, spares: 0, durability: Durability::Flush, relays: false }
    }
}

/// A cluster that this process has started.
pub(crate) struct OwnCluster {
    pub(crate) layout: Layout,
    pub(crate) supervisor: Supervisor,
    polling: Polling,
    transport: Choice,
}

impl OwnCluster {
    /// Starts the cluster in a directory, or founds one there. Its nodes log to files. They need no token,
    /// and replace no member by themselves.
    pub(crate) fn start(
        directory: &Path,
        shape: Shape,
        settings: &NodeSettings,
        common: &Common,
    ) -> anyhow::Result<Self> {
        let Shape { engines, standbys, spares, durability, relays } = shape;
        let layout = Layout::new(Some(directory.to_owned()))?;
        let opened = layout.open_or_create(durability, None)?;
        let secrets_key = Some(secrets_key::in_directory(layout.root())?);
        let options = Options {
            ports: EnginePorts::new(0, engines)?,
            standbys,
            spares,
            settings: NodeSettings {
                replace_after_s: 0,
                tokens: None,
                secrets_key,
                ..settings.clone()
            },
            common: common.clone(),
            relays,
            log_files: true,
        };

        let supervisor = Supervisor::start(layout.clone(), opened, options)?;
        Ok(Self {
            layout,
            supervisor,
            polling: settings.polling.polling(),
            transport: settings.transport.into(),
        })
    }

    /// Calls `act` with the cluster, and then stops the cluster.
    pub(crate) fn run<R>(self, act: impl FnOnce(&Self) -> anyhow::Result<R>) -> anyhow::Result<R> {
        let result = act(&self).with_context(|| log_files_hint(self.layout.root()))?;
        self.supervisor.stop();
        Ok(result)
    }

    pub(crate) fn gateways(&self) -> Arc<Gateways> {
        Arc::new(Gateways::new(self.supervisor.cluster()))
    }

    /// Joins the cluster as a client of its log.
    pub(crate) fn log_client(&self) -> anyhow::Result<LogClient> {
        LogClient::join(self.layout.open()?, BENCH_NODE, self.polling, self.transport)
    }
}

impl Local {
    /// Starts a cluster, calls `act` with it, and stops it.
    pub(crate) fn with_cluster<R>(
        &self,
        shape: Shape,
        common: &Common,
        act: impl FnOnce(&OwnCluster) -> anyhow::Result<R>,
    ) -> anyhow::Result<R> {
        with_directory(self.data_dir.as_ref(), |directory| {
            OwnCluster::start(&directory.join("state"), shape, &self.settings, common)?.run(act)
        })
    }
}

/// Checks the disks of a cluster that has stopped.
pub(crate) fn verify(layout: &Layout, progress: impl FnMut(&str)) -> anyhow::Result<Report> {
    let (directories, info) = layout.storage_directories()?;
    Ok(halfmoon_verify::verify(&directories, Some(&info), progress)?)
}

/// A hint for error messages that says where the nodes' log files are.
pub(crate) fn log_files_hint(directory: &Path) -> String {
    format!("the nodes' logs are in {}/*.log", directory.display())
}

/// Runs a measurement until it ends. Returns an error if the user interrupts the measurement.
pub(crate) fn run_until_interrupted<R>(
    measurement: impl Future<Output = anyhow::Result<R>>,
) -> anyhow::Result<R> {
    run_through(1, measurement)
}

/// The same for a measurement that checks its figures afterwards. An interrupt ends its load, and only a
/// second one ends the checks.
pub(crate) fn run_and_wind_up<R>(
    measurement: impl Future<Output = anyhow::Result<R>>,
) -> anyhow::Result<R> {
    run_through(2, measurement)
}

fn run_through<R>(
    interrupts: u32,
    measurement: impl Future<Output = anyhow::Result<R>>,
) -> anyhow::Result<R> {
    let mut result = None;
    block_until_interrupted(interrupts, Box::pin(async { result = Some(measurement.await) }))?;
    result.context("interrupted")?
}

/// This is not generic, so it is compiled once, and not for each measurement.
fn block_until_interrupted(
    interrupts: u32,
    mut work: Pin<Box<dyn Future<Output = ()> + '_>>,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        for _ in 0..interrupts {
            tokio::select! {
                () = &mut work => return,
                () = stop::wait_for_sigterm_sigint_or_sighup() => early_end::interrupt(),
            }
        }
        // The work may return the figures that it has so far.
        poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx).is_ready())).await;
    });
    Ok(())
}

/// Calls `act` with the directory, or with a temporary one that is removed after a success.
pub(crate) fn with_directory<R>(
    directory: Option<&PathBuf>,
    act: impl FnOnce(&Path) -> anyhow::Result<R>,
) -> anyhow::Result<R> {
    let path = match directory {
        Some(directory) => directory.clone(),
        // On many machines, /tmp is in memory, where a flush costs nothing.
        None => std::env::current_dir()?.join(format!("halfmoon-bench-{}", std::process::id())),
    };
    std::fs::create_dir_all(&path).with_context(|| format!("cannot make {}", path.display()))?;

    let result = act(&path);
    if directory.is_none() && result.is_ok() {
        std::fs::remove_dir_all(&path).ok();
    }
    result
}

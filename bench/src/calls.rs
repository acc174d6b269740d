//! Benchmarks that call functions, on a cluster of their own or on one that runs already.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_bench::benchmark::{Benchmark, Results};
use halfmoon_bench::page::Provenance;
use halfmoon_cluster::{Cluster, EnginePorts, Gateways, Layout, Supervisor, wait_until_up};
use halfmoon_meta::Durability;

use super::figures::{local_provenance, options_text, publish};
use super::{cluster_options, log_files_hint, run_until_interrupted, with_directory};
use crate::cli::Common;
use crate::cli::bench::FunctionBenchmark;
use crate::commands::demo::{machine, version};
use crate::commands::remote::Remote;

/// How long the cluster may take to come up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of engines in a cluster that the command starts.
const ENGINES: u32 = 2;

/// Runs the benchmark, prints its figures, and writes a report if the user has asked for one.
pub(super) fn run<B>(arguments: &FunctionBenchmark<B>, common: &Common) -> anyhow::Result<ExitCode>
where
    B: Benchmark + clap::Args + std::fmt::Debug,
{
    let (results, provenance) = results(arguments, common)?;
    publish(B::NAME.title, &[results], &provenance, &arguments.report)
}

/// Runs the benchmark.
pub(super) fn results<B>(
    arguments: &FunctionBenchmark<B>,
    common: &Common,
) -> anyhow::Result<(Results, Provenance)>
where
    B: Benchmark + clap::Args + std::fmt::Debug,
{
    let (figures, provenance) = match &arguments.cluster {
        Some(meta) => measure_running_cluster(meta, arguments)?,
        None => with_directory(arguments.data_dir.as_ref(), |directory| {
            measure_new_cluster(directory, arguments, common)
        })?,
    };
    let load = options_text(&arguments.options);
    Ok((Results::new(B::NAME, load, &figures), provenance))
}

/// Runs the benchmark on a new cluster on this machine.
fn measure_new_cluster<B>(
    directory: &Path,
    arguments: &FunctionBenchmark<B>,
    common: &Common,
) -> anyhow::Result<(B::Figures, Provenance)>
where
    B: Benchmark + clap::Args + std::fmt::Debug,
{
    let layout = Layout::new(Some(directory.join("state")))?;
    let opened = layout.open_or_create(Durability::Flush, None)?;
    let options = cluster_options(EnginePorts::new(0, ENGINES)?, 0, &arguments.settings, common);
    let supervisor = Supervisor::start(layout.clone(), opened, options)?;

    let figures =
        measure(supervisor.cluster(), arguments).with_context(|| log_files_hint(&layout))?;
    let traffic = supervisor.cluster().lane_traffic();
    supervisor.stop();

    Ok((figures, Provenance { carried: traffic, ..local_provenance("in turn".to_owned()) }))
}

/// Runs the benchmark on a cluster that is already running.
fn measure_running_cluster<B>(
    meta: &str,
    arguments: &FunctionBenchmark<B>,
) -> anyhow::Result<(B::Figures, Provenance)>
where
    B: Benchmark + clap::Args + std::fmt::Debug,
{
    let cluster = Remote::open(meta, arguments.trust.credentials()?)?;
    let provenance = Provenance {
        version: version(),
        host: format!("the engines {}; clients on {}", cluster.names(), machine()),
        transport: "as the nodes are set".to_owned(),
        carried: None,
        durability: cluster.durability()?,
        load: "in turn".to_owned(),
    };
    Ok((measure(Arc::new(cluster), arguments)?, provenance))
}

/// Waits until the cluster is up, and runs the benchmark.
fn measure<B>(
    cluster: Arc<dyn Cluster>,
    arguments: &FunctionBenchmark<B>,
) -> anyhow::Result<B::Figures>
where
    B: Benchmark + clap::Args,
{
    let gateways = Arc::new(Gateways::new(cluster));
    let say = |line: String| drop(writeln!(std::io::stderr(), "{line}"));
    run_until_interrupted(async {
        wait_until_up(&gateways, STARTUP_TIMEOUT).await?;
        arguments.options.run(Arc::clone(&gateways), &say).await
    })
}

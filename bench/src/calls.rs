//! Benchmarks that call functions, on a cluster of their own or on one that runs already.

use std::fmt::Debug;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use halfmoon_cluster::options::{Common, Trust};
use halfmoon_cluster::{Cluster, Gateways, paths, wait_until_up};
use halfmoon_meta::machine;

use crate::benchmark::{Benchmark, Results};
use crate::cluster::{Local, Remote, Shape, Survey, UP_WITHIN, run_until_interrupted};
use crate::report::page::Provenance;
use crate::report::{Report, local_provenance, options_text, publish, say};

/// The number of engines in a cluster that the command starts.
const ENGINES: u32 = 2;

/// The id of the option `--cluster`. Without a value, the option gets one from the settings.
pub const CLUSTER_OPTION: &str = "running_cluster";

/// The options that name a cluster which runs already.
#[derive(Debug, Clone, Args)]
pub(crate) struct Running {
    /// Use a cluster that runs already. Name its engines as `https://HOST:PORT[,https://HOST:PORT…]`, or its
    /// metadata: a directory, or `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`. Without a value, it is the cluster
    /// of the setting `server` or `meta` [default: start one on this machine].
    #[arg(id = CLUSTER_OPTION, long = "cluster", value_name = "CLUSTER", num_args = 0..=1,
        value_parser = paths::meta())]
    pub(crate) cluster: Option<String>,

    #[command(flatten)]
    pub(crate) trust: Trust,
}

impl Running {
    /// Calls `measure` with the cluster, if one is named, and removes what that has deployed. Returns the
    /// result, and where it has come from.
    pub(crate) fn measure<R>(
        &self,
        measure: impl FnOnce(Arc<dyn Cluster>) -> anyhow::Result<R>,
    ) -> anyhow::Result<Option<(R, Provenance)>> {
        let Some(address) = &self.cluster else { return Ok(None) };
        let (remote, listed) = Remote::open(address, self.trust.credentials()?)?;
        let (engines, remote) = (remote.names(), Arc::new(remote));
        let cluster = Arc::clone(&remote) as Arc<dyn Cluster>;

        let mut survey = Survey::new(listed);
        let mut look = || {
            run_until_interrupted(async {
                survey.look(&Gateways::new(Arc::clone(&cluster))).await;
                Ok(())
            })
        };
        look()?;
        let result = measure(Arc::clone(&cluster)).and_then(|result| look().map(|()| result));
        // The figures count even if something is left.
        if let Err(error) = remote.clean_up() {
            halfmoon_cluster::output::complain(&error);
        }
        let result = result?;

        let (sequencers, clients) = (survey.sequencers(), machine::describe());
        let provenance = Provenance {
            host: format!(
                "the engines {engines}; the active sequencer {sequencers}; clients on {clients}"
            ),
            transport: survey.transports(),
            durability: survey.durability(),
            cluster: survey.tables(),
            ..local_provenance("in turn".to_owned())
        };
        Ok(Some((result, provenance)))
    }
}

/// A benchmark that calls functions, on a new cluster or on one that runs already.
#[derive(Debug, Args)]
#[command(mut_arg(CLUSTER_OPTION, |cluster| cluster.conflicts_with("data_dir")))]
pub struct FunctionBenchmark<Options: Args> {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    pub(crate) report: Report,

    #[command(flatten)]
    pub(crate) running: Running,

    #[command(flatten)]
    pub(crate) local: Local,
}

impl<B: Benchmark + Args + Debug> FunctionBenchmark<B> {
    /// Runs the benchmark, prints its figures, and writes a report if the user has asked for one.
    pub(crate) fn run(&self, common: &Common) -> anyhow::Result<ExitCode> {
        let (results, provenance) = self.results(common)?;
        publish(B::NAME.title, &[results], &provenance, &self.report)
    }

    /// Runs the benchmark.
    pub(crate) fn results(&self, common: &Common) -> anyhow::Result<(Results, Provenance)> {
        self.on_cluster(common, |cluster| measure(&self.options, cluster))
    }

    /// Calls `measure` with the cluster that the options name, or with a new one.
    pub(crate) fn on_cluster<R>(
        &self,
        common: &Common,
        measure: impl Fn(Arc<dyn Cluster>) -> anyhow::Result<R>,
    ) -> anyhow::Result<(R, Provenance)> {
        if let Some(measured) = self.running.measure(&measure)? {
            return Ok(measured);
        }

        self.local.with_cluster(Shape::new(ENGINES, 0), common, |own| {
            let results = measure(own.supervisor.cluster())?;
            let carried = own.supervisor.cluster().lane_traffic();
            Ok((results, Provenance { carried, ..local_provenance("in turn".to_owned()) }))
        })
    }
}

/// Waits until the cluster is up, and runs the benchmark.
pub(crate) fn measure<B: Benchmark + Debug>(
    benchmark: &B,
    cluster: Arc<dyn Cluster>,
) -> anyhow::Result<Results> {
    let gateways = Arc::new(Gateways::new(cluster));
    let figures = run_until_interrupted(async {
        wait_until_up(&gateways, UP_WITHIN).await?;
        benchmark.run(gateways, &say).await
    })?;
    Ok(Results::new(B::NAME, options_text(benchmark), &figures))
}

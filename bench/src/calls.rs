//! Benchmarks that call functions, on a cluster of their own or on one that runs already.

use std::fmt::Debug;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use halfmoon_cluster::options::{Common, Trust};
use halfmoon_cluster::{Cluster, Gateways, paths, wait_until_up};

use crate::benchmark::{Benchmark, Results};
use crate::cluster::{Local, Paths, Remote, Shape, UP_WITHIN, run_until_interrupted};
use crate::report::page::Provenance;
use crate::report::{Report, local_provenance, machine, options_text, publish, say};

/// The number of engines in a cluster that the command starts.
const ENGINES: u32 = 2;

/// The options that name a cluster which runs already.
#[derive(Debug, Clone, Args)]
pub(crate) struct Running {
    /// Use a cluster that runs already, whose metadata is here: a directory, or
    /// `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]` [default: start one on this machine].
    #[arg(long, value_name = "META", value_parser = paths::meta())]
    pub(crate) cluster: Option<String>,

    #[command(flatten)]
    trust: Trust,
}

impl Running {
    /// Calls `measure` with the cluster, if one is named. Returns the result, and where it has come from.
    pub(crate) fn measure<R>(
        &self,
        measure: impl FnOnce(Arc<dyn Cluster>) -> anyhow::Result<R>,
    ) -> anyhow::Result<Option<(R, Provenance)>> {
        let Some(meta) = &self.cluster else { return Ok(None) };
        let cluster = Remote::open(meta, self.trust.credentials()?)?;
        let (engines, durability) = (cluster.names(), cluster.durability()?);
        let cluster: Arc<dyn Cluster> = Arc::new(cluster);

        let mut paths = Paths::default();
        let mut look = || {
            run_until_interrupted(async {
                paths.look(&Gateways::new(Arc::clone(&cluster))).await;
                Ok(())
            })
        };
        look()?;
        let result = measure(Arc::clone(&cluster))?;
        look()?;

        let (sequencers, clients) = (paths.sequencers(), machine());
        let provenance = Provenance {
            host: format!(
                "the engines {engines}; the active sequencer {sequencers}; clients on {clients}"
            ),
            transport: paths.transports(),
            durability,
            ..local_provenance("in turn".to_owned())
        };
        Ok(Some((result, provenance)))
    }
}

/// A benchmark that calls functions, on a new cluster or on one that runs already.
#[derive(Debug, Args)]
#[command(mut_arg("cluster", |cluster| cluster.conflicts_with("data_dir")))]
pub struct FunctionBenchmark<Options: Args> {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    report: Report,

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
        if let Some(measured) = self.running.measure(|cluster| self.measure(cluster))? {
            return Ok(measured);
        }

        self.local.with_cluster(Shape::new(ENGINES, 0), common, |own| {
            let results = self.measure(own.supervisor.cluster())?;
            let carried = own.supervisor.cluster().lane_traffic();
            Ok((results, Provenance { carried, ..local_provenance("in turn".to_owned()) }))
        })
    }

    /// Waits until the cluster is up, and runs the benchmark.
    pub(crate) fn measure(&self, cluster: Arc<dyn Cluster>) -> anyhow::Result<Results> {
        let gateways = Arc::new(Gateways::new(cluster));
        let figures = run_until_interrupted(async {
            wait_until_up(&gateways, UP_WITHIN).await?;
            self.options.run(gateways, &say).await
        })?;
        Ok(Results::new(B::NAME, options_text(&self.options), &figures))
    }
}

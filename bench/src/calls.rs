//! Benchmarks that call functions, on a cluster of their own or on one that runs already.

use std::fmt::Debug;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use halfmoon_cluster::options::{Common, Trust};
use halfmoon_cluster::{Gateways, paths, wait_until_up};

use crate::benchmark::{Benchmark, Results};
use crate::cluster::{Local, Remote, Shape, UP_WITHIN, run_until_interrupted};
use crate::report::page::Provenance;
use crate::report::{Report, local_provenance, machine, options_text, publish, say};

/// The number of engines in a cluster that the command starts.
const ENGINES: u32 = 2;

/// A benchmark that calls functions, on a new cluster or on one that runs already.
#[derive(Debug, Args)]
pub struct FunctionBenchmark<Options: Args> {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    report: Report,

    /// Use a cluster that runs already, whose metadata is here: a directory, or
    /// `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]` [default: start one on this machine].
    #[arg(long, value_name = "META", value_parser = paths::meta(), conflicts_with = "data_dir")]
    cluster: Option<String>,

    #[command(flatten)]
    trust: Trust,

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
        let local = local_provenance("in turn".to_owned());
        let Some(meta) = &self.cluster else {
            return self.local.with_cluster(Shape::new(ENGINES, 0), common, |own| {
                let results = self.measure(&own.gateways())?;
                let carried = own.supervisor.cluster().lane_traffic();
                Ok((results, Provenance { carried, ..local }))
            });
        };

        let cluster = Remote::open(meta, self.trust.credentials()?)?;
        let provenance = Provenance {
            host: format!("the engines {}; clients on {}", cluster.names(), machine()),
            transport: "as the nodes are set".to_owned(),
            durability: cluster.durability()?,
            ..local
        };
        Ok((self.measure(&Arc::new(Gateways::new(Arc::new(cluster))))?, provenance))
    }

    /// Waits until the cluster is up, and runs the benchmark.
    fn measure(&self, gateways: &Arc<Gateways>) -> anyhow::Result<Results> {
        let figures = run_until_interrupted(async {
            wait_until_up(gateways, UP_WITHIN).await?;
            self.options.run(Arc::clone(gateways), &say).await
        })?;
        Ok(Results::new(B::NAME, options_text(&self.options), &figures))
    }
}

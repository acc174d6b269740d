//! `halfmoon bench scale`: measures what an append costs each node, and simulates larger clusters.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_bench::benchmark::Results;
use halfmoon_bench::page::Provenance;
use halfmoon_bench::scale::{self, Cluster};
use halfmoon_cluster::{EnginePorts, Layout, Supervisor};
use halfmoon_meta::Durability;

use super::figures::{local_provenance, options_text, publish};
use super::{cluster_options, log_files_hint, with_directory};
use crate::cli::bench::BenchScale;
use crate::cli::{Common, NodeSettings, PollingName};

pub(super) fn run(arguments: &BenchScale, common: &Common) -> anyhow::Result<ExitCode> {
    let (results, provenance) = results(arguments, common)?;
    publish(results.title, &[results], &provenance, &arguments.report)
}

pub(super) fn results(
    arguments: &BenchScale,
    common: &Common,
) -> anyhow::Result<(Results, Provenance)> {
    let options = &arguments.options;
    // The nodes sleep instead of polling. Otherwise the time of polling would count as the cost of appends.
    let settings = &NodeSettings { polling: PollingName::Sleeping, ..arguments.settings.clone() };

    let costs = with_directory(arguments.data_dir.as_ref(), |directory| {
        let layout = Layout::new(Some(directory.join("state")))?;
        let opened = layout.open_or_create(Durability::Flush, None)?;
        let cluster_options = cluster_options(EnginePorts::new(0, 0)?, 0, settings, common);
        let supervisor = Supervisor::start(layout.clone(), opened, cluster_options)?;

        let usage = supervisor.usage();
        let cluster = Cluster { meta: &|| layout.open(), nodes: &*usage, settings, directory };
        let costs = scale::measure(&cluster, Duration::from_secs(options.seconds))
            .with_context(|| log_files_hint(&layout))?;
        supervisor.stop();
        Ok(costs)
    })?;

    let results =
        Results::new(scale::NAME, options_text(options), &scale::simulate(options, costs));
    Ok((results, local_provenance("costs of an append measured under load".to_owned())))
}

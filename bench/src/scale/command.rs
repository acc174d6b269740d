//! `halfmoon bench scale`: measures what an append costs each node, and simulates larger clusters.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::settings::{NodeSettings, PollingName};

use super::{Cluster, NAME, Options, measure, simulate};
use crate::benchmark::Results;
use crate::cluster::{Local, OwnCluster, Shape, with_directory};
use crate::report::{Report, local_provenance, options_text, publish};

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    report: Report,

    #[command(flatten)]
    pub(crate) local: Local,
}

pub(crate) fn run(arguments: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let results = results(arguments, common)?;
    let provenance = local_provenance("costs of an append measured under load".to_owned());
    publish(NAME.title, &[results], &provenance, &arguments.report)
}

pub(crate) fn results(arguments: &Arguments, common: &Common) -> anyhow::Result<Results> {
    let Arguments { options, local, .. } = arguments;
    // The nodes sleep instead of polling. Otherwise the time of polling would count as the cost of appends.
    let settings = &NodeSettings { polling: PollingName::Sleeping, ..local.settings.clone() };

    let costs = with_directory(local.data_dir.as_ref(), |directory| {
        OwnCluster::start(&directory.join("state"), Shape::new(0, 0), settings, common)?.run(
            |own| {
                let (usage, layout) = (own.supervisor.usage(), &own.layout);
                let cluster =
                    Cluster { meta: &|| layout.open(), nodes: &*usage, settings, directory };
                measure(&cluster, Duration::from_secs(options.seconds))
            },
        )
    })?;
    Ok(Results::new(NAME, options_text(options), &simulate(options, costs)))
}

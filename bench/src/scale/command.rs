//! `halfmoon bench scale`: measures what an append and an update cost each node, and simulates larger
//! clusters.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::settings::{NodeSettings, PollingName};

use super::{Cluster, NAME, Options, measure, simulate, updates};
use crate::benchmark::Results;
use crate::cluster::{Local, OwnCluster, Shape, run_until_interrupted, with_directory};
use crate::early_end;
use crate::report::{Report, local_provenance, options_text, publish};

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    pub(crate) report: Report,

    #[command(flatten)]
    pub(crate) local: Local,
}

pub(crate) fn run(arguments: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let results = results(arguments, common)?;
    let provenance = local_provenance("costs measured under load".to_owned());
    publish(NAME.title, &[results], &provenance, &arguments.report)
}

pub(crate) fn results(arguments: &Arguments, common: &Common) -> anyhow::Result<Results> {
    let Arguments { options, local, .. } = arguments;
    // The nodes sleep instead of polling. Otherwise the time of polling would count as the cost of appends.
    let settings = &NodeSettings { polling: PollingName::Sleeping, ..local.settings.clone() };
    let lasting = Duration::from_secs(options.seconds);

    let (costs, of_update) = with_directory(local.data_dir.as_ref(), |directory| {
        let log = OwnCluster::start(&directory.join("state"), Shape::new(0, 0), settings, common)?;
        let costs = log.run(|own| {
            let (usage, layout) = (own.supervisor.usage(), &own.layout);
            measure(
                &Cluster {
                    meta: &|| layout.open(),
                    nodes: &*usage,
                    settings,
                    directory,
                    payload_bytes: options.size as usize,
                },
                lasting,
            )
        })?;

        let settings = NodeSettings {
            keep_results_s: updates::KEEP_RESULTS_S,
            state_parts: Some(updates::STORE_PARTS),
            ..settings.clone()
        };
        let shape = Shape::new(updates::ENGINES, 0);
        early_end::watch_for_interrupt()?;
        let calls = OwnCluster::start(&directory.join("calls"), shape, &settings, common)?;
        let of_update = calls.run(|own| {
            let usage = own.supervisor.usage();
            let measured = updates::measure(own.gateways(), &*usage, options.objects, 3 * lasting);
            run_until_interrupted(early_end::unless_interrupted(measured))
        });
        Ok((costs, early_end::keep(true, of_update)?))
    })?;
    Ok(Results::new(NAME, options_text(options), &simulate(options, costs, of_update)))
}

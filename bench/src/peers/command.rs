//! `halfmoon bench peers`: Halfmoon beside other systems that do the same work.

use std::path::PathBuf;
use std::process::ExitCode;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::settings::NodeSettings;

use super::{Measured, NAME, Options, Subject, appends, calls};
use crate::benchmark::Results;
use crate::cluster::{OwnCluster, Shape, with_directory};
use crate::early_end::{self, in_parts};
use crate::report::{Report, local_provenance, options_text, publish, say};

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    pub(crate) report: Report,

    /// Directory for the data of all systems [default: a temporary one in this directory].
    #[arg(long)]
    data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

pub(crate) fn run(arguments: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let results = results(arguments, common)?;
    publish(NAME.title, &[results], &local_provenance("in turn".to_owned()), &arguments.report)
}

pub(crate) fn results(arguments: &Arguments, common: &Common) -> anyhow::Result<Results> {
    let Arguments { options, settings, .. } = arguments;
    anyhow::ensure!(
        options.rate.is_empty() || options.wants(Subject::Updates),
        "--rate is for keyed updates beside PostgreSQL, which --only or --peer leaves out"
    );

    early_end::watch_for_interrupt()?;
    let measured = with_directory(arguments.data_dir.as_ref(), |directory| {
        let start = |name: &str, engines| {
            OwnCluster::start(&directory.join(name), Shape::new(engines, 0), settings, common)
        };
        let peers = directory.join("peers");
        let subjects = [
            ("log", Subject::Records),
            ("functions", Subject::Functions),
            ("updates", Subject::Updates),
            ("ranges", Subject::Ranges),
            ("batches", Subject::Batches),
        ];
        let wanted = subjects.into_iter().filter(|(_, subject)| options.wants(*subject));
        let all = in_parts(wanted, |(name, subject)| {
            if subject == Subject::Records {
                // This cluster has no engines, because they would only use up processor time.
                start(name, 0)?
                    .run(|own| appends(options, settings, &mut own.log_client()?, &peers, &say))
            } else {
                start(name, 1)?
                    .run(|own| calls(options, subject, settings, own.gateways(), &peers, &say))
            }
        })?;
        Ok(all.into_iter().fold(Measured::default(), Measured::and))
    })?;
    Ok(Results::new(NAME, options_text(options), &measured))
}

//! `halfmoon bench peers`: Halfmoon beside other systems that do the same work.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_bench::benchmark::Results;
use halfmoon_bench::log_client::LogClient;
use halfmoon_bench::page::Provenance;
use halfmoon_bench::peers::{self, Measured, Subject};
use halfmoon_cluster::{EnginePorts, Gateways, Layout, Supervisor};
use halfmoon_meta::Durability;

use super::figures::{local_provenance, options_text, publish};
use super::{BENCH_NODE, cluster_options, log_files_hint, with_directory};
use crate::cli::Common;
use crate::cli::bench::BenchPeers;

pub(super) fn run(arguments: &BenchPeers, common: &Common) -> anyhow::Result<ExitCode> {
    let (results, provenance) = results(arguments, common)?;
    publish(results.title, &[results], &provenance, &arguments.report)
}

pub(super) fn results(
    arguments: &BenchPeers,
    common: &Common,
) -> anyhow::Result<(Results, Provenance)> {
    let BenchPeers { options, settings, .. } = arguments;
    let say = |line: String| drop(writeln!(std::io::stderr(), "{line}"));
    let measured = with_directory(arguments.data_dir.as_ref(), |directory| {
        let mut measured = Measured::default();
        if options.wants(Subject::Records) {
            // This cluster has no engines, because they would only use up processor time.
            let data = directory.join("log");
            let appends = with_cluster(arguments, 0, &data, common, |layout, _| {
                let mut log =
                    LogClient::join(layout.open()?, BENCH_NODE, settings.polling.polling())?;
                peers::appends(options, settings, &mut log, &directory.join("peers"), &say)
            });
            measured = measured.and(appends?);
        }

        if options.wants(Subject::Functions) {
            let data = directory.join("functions");
            let calls = with_cluster(arguments, 1, &data, common, |_, supervisor| {
                let gateways = Gateways::new(supervisor.cluster()).into();
                peers::calls(options, settings, gateways, &directory.join("peers"), &say)
            });
            measured = measured.and(calls?);
        }
        Ok(measured)
    })?;

    let results = Results::new(peers::NAME, options_text(options), &measured);
    Ok((results, local_provenance("in turn".to_owned())))
}

/// Starts a cluster with this number of engines, calls `act` with it, and stops it.
fn with_cluster(
    arguments: &BenchPeers,
    engines: u32,
    directory: &Path,
    common: &Common,
    act: impl FnOnce(&Layout, &Supervisor) -> anyhow::Result<Measured>,
) -> anyhow::Result<Measured> {
    let layout = Layout::new(Some(directory.to_owned()))?;
    let opened = layout.open_or_create(Durability::Flush, None)?;
    let options = cluster_options(EnginePorts::new(0, engines)?, 0, &arguments.settings, common);
    let supervisor = Supervisor::start(layout.clone(), opened, options)?;
    let measured = act(&layout, &supervisor).with_context(|| log_files_hint(&layout))?;
    supervisor.stop();
    Ok(measured)
}

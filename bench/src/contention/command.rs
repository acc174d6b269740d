//! `halfmoon bench contention`: many clients change the same objects.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use halfmoon_bench::contention::{self, Load, Options, Pair, Round};
use halfmoon_cluster::{EnginePorts, Gateways, Layout, Supervisor};
use halfmoon_meta::Durability;
use serde_json::json;

use crate::cli::{BenchContention, Common};
use crate::commands::bench::{
    cluster_options, function_binary, log_files_hint, run_until_interrupted, with_directory,
};
use crate::commands::print;

/// The rate of one client is compared with that of this many clients.
const MANY_CLIENTS: u32 = 64;

pub(super) fn run(options: &BenchContention, common: &Common) -> anyhow::Result<ExitCode> {
    let (rounds, pairs) =
        with_directory(options.data_dir.as_ref(), |directory| measure(options, common, directory))?;
    let is_exact = rounds.iter().all(Round::is_exact) && pairs.iter().all(Pair::is_exact);
    if options.json {
        print(&as_json(options, &rounds, ratio(&pairs), is_exact).to_string());
    } else {
        show(options, ratio(&pairs), is_exact);
    }
    Ok(if is_exact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the loads on a new cluster. Returns a round for each number of clients, and the pairs of measurements
/// that compare one client with [`MANY_CLIENTS`].
fn measure(
    options: &BenchContention,
    common: &Common,
    directory: &Path,
) -> anyhow::Result<(Vec<Round>, Vec<Pair>)> {
    let layout = Layout::new(Some(directory.join("state")))?;
    let opened = layout.open_or_create(Durability::Flush, None)?;
    let cluster_options = cluster_options(EnginePorts::new(0, 2)?, 0, &options.settings, common);
    let supervisor = Supervisor::start(layout.clone(), opened, cluster_options)?;

    let binary = function_binary()?;
    let seconds = if options.quick { 1 } else { options.seconds };
    let load = Options { clients: options.clients.clone(), lasting: Duration::from_secs(seconds) };
    let say = |round: &Round| {
        if !options.json {
            print_round(round);
        }
    };

    if !options.json {
        print("clients  load        calls/s    p50 ms    p99 ms    calls   failed  happened");
    }

    let gateways = Arc::new(Gateways::new(supervisor.cluster()));
    let is_compared = [1, MANY_CLIENTS].iter().all(|clients| options.clients.contains(clients));
    let results = run_until_interrupted(async {
        let rounds = contention::run(Arc::clone(&gateways), &binary, &load, &say).await?;
        let pairs = match is_compared {
            true => contention::compare(&gateways, MANY_CLIENTS, load.lasting / 2).await?,
            false => Vec::new(),
        };
        Ok((rounds, pairs))
    });

    let results = results.with_context(|| log_files_hint(&layout))?;
    supervisor.stop();
    Ok(results)
}

fn print_round(round: &Round) {
    let Round { clients, counter, orders, dispatched } = round;
    for (name, load) in [("counter", counter), ("orders", orders)] {
        let Load { rate_per_s, p50_ms, p99_ms, succeeded, failed, happened, failure } = load;
        print(&format!(
            "{clients:>7}  {name:<9} {rate_per_s:>9.0} {p50_ms:>9.1} {p99_ms:>9.1} {succeeded:>8} \
             {failed:>8} {happened:>9}"
        ));
        failure.iter().for_each(|failure| print(&format!("  the first failure: {failure}")));
    }
    print(&format!("{clients:>7}  dispatched {dispatched} of {} orders", orders.succeeded));
}

/// The rate of [`MANY_CLIENTS`] on the counter, as a multiple of one client's rate: the median of all pairs.
fn ratio(pairs: &[Pair]) -> Option<f64> {
    let mut ratios: Vec<f64> =
        pairs.iter().map(|pair| pair.many.rate_per_s / pair.one.rate_per_s).collect();
    ratios.sort_unstable_by(f64::total_cmp);
    ratios.get(ratios.len() / 2).copied()
}

/// Prints the summary. `is_exact` says whether each call took effect exactly once.
fn show(options: &BenchContention, ratio: Option<f64>, is_exact: bool) {
    if let Some(ratio) = ratio {
        print(&format!(
            "{MANY_CLIENTS} clients change one counter {ratio:.2} times as fast as 1 (median of pairs, in \
             turn)"
        ));
    }
    print(&format!(
        "durability: flush; transport: {}; two engines; all roles on this machine",
        options.settings.transport.on_one_machine()
    ));
    print(match is_exact {
        true => "every call happened exactly once",
        false => "NOT every call happened exactly once",
    });
}

fn as_json(
    options: &BenchContention,
    rounds: &[Round],
    ratio: Option<f64>,
    is_exact: bool,
) -> serde_json::Value {
    json!({
        "rounds": rounds,
        "ratio_64_to_1": ratio,
        "exact": is_exact,
        "engines": 2,
        "durability": "flush",
        "transport": options.settings.transport.on_one_machine(),
    })
}

//! `halfmoon bench failover --role engine`: how long other engines take to finish the calls of a dead one.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use halfmoon_bench::failover::{
    self, Death, EngineOptions, EngineOutcome, EngineRun, median_and_worst,
};
use halfmoon_cluster::{EnginePorts, Gateways, Layout};
use serde_json::json;

use crate::cli::{BenchFailover, Common, DeathName};
use crate::commands::bench::{
    function_binary, log_files_hint, run_until_interrupted, with_directory,
};
use crate::commands::print;

/// The default number of reservations per second.
const RATE_PER_S: u32 = 150;

pub(super) fn run(options: &BenchFailover, common: &Common) -> anyhow::Result<ExitCode> {
    let outcome =
        with_directory(options.data_dir.as_ref(), |directory| measure(options, common, directory))?;
    if options.json {
        print(&as_json(options, &outcome).to_string());
    } else {
        show(options, &outcome);
    }
    let has_passed = outcome.findings.clean();
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn rate(options: &BenchFailover) -> u32 {
    options.rate.unwrap_or(RATE_PER_S)
}

fn measure(
    options: &BenchFailover,
    common: &Common,
    directory: &Path,
) -> anyhow::Result<EngineOutcome> {
    let layout = Layout::new(Some(directory.join("state")))?;
    let supervisor = super::start_cluster(&layout, options, EnginePorts::new(0, 2)?, common)?;
    let binary = function_binary()?;
    let plan = EngineOptions {
        runs: options.runs,
        rate_per_s: rate(options),
        death: match options.how {
            DeathName::Kill => Death::Kill,
            DeathName::Stop => Death::Stop,
        },
    };

    let say = |number: u32, run: &EngineRun| {
        if !options.json {
            print(&format!(
                "{number:>5} {:>6} {:>11.1} {:>12.1}",
                run.roots, run.evicted_ms, run.takeover_ms
            ));
        }
    };

    if !options.json {
        print("  run  roots  evicted ms  takeover ms");
    }
    let gateways = Arc::new(Gateways::new(supervisor.cluster()));
    let outcome = run_until_interrupted(failover::run_engines(gateways, &binary, &plan, &say))
        .with_context(|| log_files_hint(&layout))?;
    supervisor.stop();
    Ok(outcome)
}

const fn death_text(options: &BenchFailover) -> &'static str {
    match options.how {
        DeathName::Kill => "engine killed",
        DeathName::Stop => "engine stopped, and later resumed,",
    }
}

fn show(options: &BenchFailover, outcome: &EngineOutcome) {
    let EngineOutcome { runs, acknowledged, unknown, findings } = outcome;
    let (takeover, takeover_worst) = median_and_worst(runs.iter().map(|run| run.takeover_ms));
    let (evicted, evicted_worst) = median_and_worst(runs.iter().map(|run| run.evicted_ms));
    let roots: u64 = runs.iter().map(|run| run.roots).sum();
    print(&format!(
        "{} {} times under {} reservations/s, with {roots} roots unfinished there in all",
        death_text(options),
        runs.len(),
        rate(options)
    ));

    print(&format!(
        "until the last of its roots had ended: median {takeover:.1} ms, worst {takeover_worst:.1} ms"
    ));
    print(&format!(
        "of that, until the engine was evicted: median {evicted:.1} ms, worst \
         {evicted_worst:.1} ms"
    ));

    for example in &findings.examples {
        print(&format!("  damaged: {example}"));
    }
    print(&format!(
        "{acknowledged} reservations acknowledged, {unknown} without an answer; durability: flush; \
         all roles on this machine"
    ));
    print(&format!("lost {}, doubled {}", findings.lost, findings.doubled));
}

fn as_json(options: &BenchFailover, outcome: &EngineOutcome) -> serde_json::Value {
    let EngineOutcome { runs, acknowledged, unknown, findings } = outcome;
    let (takeover_median_ms, takeover_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.takeover_ms));
    let (evicted_median_ms, evicted_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.evicted_ms));
    json!({
        "what": death_text(options),
        "rate_per_s": rate(options),
        "standbys": options.standbys,
        "takeover_median_ms": takeover_median_ms,
        "takeover_worst_ms": takeover_worst_ms,
        "evicted_median_ms": evicted_median_ms,
        "evicted_worst_ms": evicted_worst_ms,
        "roots_taken_over": runs.iter().map(|run| run.roots).sum::<u64>(),
        "acknowledged": acknowledged,
        "unknown": unknown,
        "lost": findings.lost,
        "doubled": findings.doubled,
        "contradicted": findings.contradicted,
        "runs": runs,
        "durability": "flush",
        "transport": options.settings.transport.on_one_machine(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use halfmoon_bench::audit::Findings;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: BenchFailover,
    }

    #[test]
    fn the_result_names_the_transport_between_the_nodes() {
        let runs = Vec::new();
        let outcome =
            EngineOutcome { runs, acknowledged: 0, unknown: 0, findings: Findings::default() };

        for (chosen, used) in [("auto", "unix"), ("tcp", "tcp"), ("rdma", "rdma")] {
            let options = Arguments::parse_from(["failover", "--transport", chosen]).options;
            assert_eq!(as_json(&options, &outcome)["transport"], used);
        }
    }
}

//! `halfmoon bench failover`: how long clients wait when a node dies, and whether anything is lost.

mod engine;
mod storage;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use halfmoon_bench::benchmark::Results;
use halfmoon_bench::failover::{
    self, Death, Deaths, Findings, Options, Run, Victim, median_and_worst, verify,
};
use halfmoon_bench::log_client::LogClient;
use halfmoon_bench::page::Provenance;
use halfmoon_cluster::{EnginePorts, Layout, Supervisor};
use serde_json::json;

use super::figures::local_provenance;
use super::{
    BENCH_NODE, READER_NODE, cluster_options, log_files_hint, with_directory, without_collection,
};
use crate::cli::{BenchFailover, Common, DeathName, Durability, VictimName};
use crate::commands::print;

/// The default number of appends that are started per second.
const RATE_PER_S: u32 = 10_000;

pub(super) fn run(options: &BenchFailover, common: &Common) -> anyhow::Result<ExitCode> {
    if options.replace {
        anyhow::ensure!(options.role == VictimName::Storage, "--replace goes with --role storage");
        return super::replace::run(options, common);
    }
    if options.role == VictimName::Engine {
        return engine::run(options, common);
    }

    let (runs, findings) =
        with_directory(options.data_dir.as_ref(), |directory| measure(options, common, directory))?;
    if options.json {
        print(&as_json(options, &runs, &findings).to_string());
    } else {
        show(options, &runs, &findings);
    }
    let has_passed = findings.lost == 0 && findings.doubled == 0;
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the benchmark for the report of `bench all`, which kills only sequencers.
pub(super) fn results(
    options: &BenchFailover,
    common: &Common,
) -> anyhow::Result<(Results, Provenance)> {
    let (runs, findings) = with_directory(options.data_dir.as_ref(), |directory| {
        // `json` turns off the progress lines, which would otherwise be mixed with the results.
        measure(&BenchFailover { json: true, ..options.clone() }, common, directory)
    })?;
    let load = format!("runs: {}, appends/s: {}", options.runs, rate(options));
    let results = Results::new(failover::NAME, load, &Deaths { runs, findings });
    Ok((results, local_provenance("one death after the other".to_owned())))
}

/// Starts a cluster for a benchmark.
fn start_cluster(
    layout: &Layout,
    options: &BenchFailover,
    ports: EnginePorts,
    common: &Common,
) -> anyhow::Result<Supervisor> {
    let opened = layout.open_or_create(Durability::Flush.into(), None)?;
    let settings = match options.role {
        VictimName::Engine => options.settings.clone(),
        VictimName::Sequencer | VictimName::Storage => without_collection(&options.settings),
    };
    let cluster_options = cluster_options(ports, options.standbys, &settings, common);
    Supervisor::start(layout.clone(), opened, cluster_options)
}

/// Kills nodes under load, and then compares the log with all answers. Returns the figures of each run, and
/// what the comparison has found.
fn measure(
    options: &BenchFailover,
    common: &Common,
    directory: &Path,
) -> anyhow::Result<(Vec<Run>, Findings)> {
    let say = |text: &str| {
        if !options.json {
            print(text);
        }
    };

    let layout = Layout::new(Some(directory.join("state")))?;
    let supervisor = start_cluster(&layout, options, EnginePorts::new(0, 0)?, common)?;
    let logs = || log_files_hint(&layout);
    let polling = options.settings.polling.polling();
    let mut client = LogClient::join(layout.open()?, BENCH_NODE, polling).with_context(logs)?;

    let cluster = supervisor.cluster();
    let plan = plan(options);
    let mut runs = Vec::new();
    let mut appends = Vec::new();
    say(if plan.victim == Victim::Storage { storage::HEADER } else { HEADER });
    for index in 0..options.runs {
        let run = failover::run(&mut client, &cluster, &plan, index, &mut appends)
            .with_context(|| format!("run {}; {}", index + 1, logs()))?;
        say(&table_row(index + 1, &run));
        runs.push(run);
    }

    say("reading the log back …");
    let findings = verify(layout.open()?, READER_NODE, &appends).with_context(logs)?;
    drop(client);
    supervisor.stop();
    Ok((runs, findings))
}

/// Appends started per second.
pub(super) fn rate(options: &BenchFailover) -> u32 {
    options.rate.unwrap_or(RATE_PER_S)
}

/// The plan for killing sequencers or storage nodes. The plan for engines is made in the module [`engine`].
fn plan(options: &BenchFailover) -> Options {
    Options {
        runs: options.runs,
        rate_per_s: rate(options),
        size_bytes: options.size as usize,
        victim: match options.role {
            VictimName::Sequencer | VictimName::Engine => Victim::Sequencer,
            VictimName::Storage => Victim::Storage,
        },
        death: match options.how {
            DeathName::Kill => Death::Kill,
            DeathName::Stop => Death::Stop,
        },
        standbys: options.standbys,
    }
}

const HEADER: &str = "  run   gap ms  gap before ms  gap after ms  latency max ms  p99 before ms  \
                      p99 after ms  acknowledged  unknown";

fn table_row(number: u32, run: &Run) -> String {
    if let Some(phases) = &run.phases {
        return storage::table_row(number, run, phases);
    }
    format!(
        "{number:>5} {:>8.1} {:>14.1} {:>13.1} {:>15.1} {:>14.2} {:>13.2} {:>13} {:>8}",
        run.gap_ms,
        run.gap_before_ms,
        run.gap_after_ms,
        run.latency_max_ms,
        run.p99_before_ms,
        run.p99_after_ms,
        run.acknowledged,
        run.unknown
    )
}

fn show(options: &BenchFailover, runs: &[Run], findings: &Findings) {
    let (gap, gap_worst) = median_and_worst(runs.iter().map(|run| run.gap_ms));
    let (latency, latency_worst) = median_and_worst(runs.iter().map(|run| run.latency_max_ms));
    let (before, before_worst) = median_and_worst(runs.iter().map(|run| run.gap_before_ms));
    let (after, after_worst) = median_and_worst(runs.iter().map(|run| run.gap_after_ms));

    print(&format!(
        "{} {} times under {} appends/s: gap median {gap:.1} ms, worst {gap_worst:.1} ms",
        death_text(options),
        runs.len(),
        rate(options)
    ));

    if options.role == VictimName::Storage {
        storage::show(runs);
    } else {
        print(&format!(
            "longest gap in the 1.5 s before: median {before:.1} ms, worst {before_worst:.1} ms; after \
             appends flow again: median {after:.1} ms, worst {after_worst:.1} ms"
        ));
    }

    print(&format!(
        "longest latency from the scheduled start: median {latency:.1} ms, worst {latency_worst:.1} ms"
    ));
    print(&format!(
        "{} acknowledged, {} without an answer ({} of them in the log); durability: flush; all roles \
         on this machine",
        findings.acknowledged, findings.unknown, findings.unknown_present
    ));
    print(&format!("lost {}, doubled {}", findings.lost, findings.doubled));
}

/// What happens to the nodes, as the beginning of a line of results.
const fn death_text(options: &BenchFailover) -> &'static str {
    match (options.role, options.how) {
        (VictimName::Engine, _) => "engine",
        (VictimName::Sequencer, DeathName::Kill) => "sequencer killed",
        (VictimName::Sequencer, DeathName::Stop) => "sequencer stopped, and later resumed,",
        (VictimName::Storage, DeathName::Kill) => "storage node killed",
        (VictimName::Storage, DeathName::Stop) => "storage node stopped, and later resumed,",
    }
}

fn as_json(options: &BenchFailover, runs: &[Run], findings: &Findings) -> serde_json::Value {
    let (gap_median_ms, gap_worst_ms) = median_and_worst(runs.iter().map(|run| run.gap_ms));
    let (before_median_ms, before_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.gap_before_ms));
    let (after_median_ms, after_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.gap_after_ms));
    let (latency_max_median_ms, latency_max_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.latency_max_ms));
    let (p99_after_median_ms, p99_after_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.p99_after_ms));
    let (p99_before_median_ms, _) = median_and_worst(runs.iter().map(|run| run.p99_before_ms));

    let mut all = json!({
        "what": death_text(options),
        "rate_per_s": rate(options),
        "size_bytes": options.size,
        "standbys": options.standbys,
        "gap_median_ms": gap_median_ms,
        "gap_worst_ms": gap_worst_ms,
        "gap_before_median_ms": before_median_ms,
        "gap_before_worst_ms": before_worst_ms,
        "gap_after_median_ms": after_median_ms,
        "gap_after_worst_ms": after_worst_ms,
        "latency_max_median_ms": latency_max_median_ms,
        "latency_max_worst_ms": latency_max_worst_ms,
        "p99_before_median_ms": p99_before_median_ms,
        "p99_after_median_ms": p99_after_median_ms,
        "p99_after_worst_ms": p99_after_worst_ms,
        "acknowledged": findings.acknowledged,
        "unknown": findings.unknown,
        "unknown_present": findings.unknown_present,
        "lost": findings.lost,
        "doubled": findings.doubled,
        "runs": runs,
        "durability": "flush",
        "transport": options.settings.transport.on_one_machine(),
    });

    if options.role == VictimName::Storage {
        all["storage"] = storage::as_json(runs);
    }
    all
}

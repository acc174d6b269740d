//! `halfmoon bench endless`: whether disks, memory and latency stay level while nodes are killed.

mod compare;

use std::cell::Cell;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_bench::endless::{self, Figure, Options, Outcome, Sample, Space, Verdict};
use halfmoon_cluster::{EnginePorts, Gateways, Layout, Supervisor};
use halfmoon_meta::Durability;
use halfmoon_verify::Report;
use serde_json::json;

use crate::cli::{BenchEndless, Common, NodeSettings};
use crate::commands::bench::{
    cluster_options, function_binary, log_files_hint, run_until_interrupted, with_directory,
};
use crate::commands::{print, verify};

/// How long the load lasts, by default.
const MINUTES: u64 = 60;
/// The number of lines that are printed while the load runs.
const PROGRESS_LINES: u32 = 30;

/// The results of the whole run.
struct RunResults {
    outcome: Outcome,
    figures: Vec<Figure>,
    space: Space,
    /// The time from the restart of all nodes to the first answer.
    first_answer: Duration,
    /// The check of the disks afterwards.
    report: Report,
}

impl RunResults {
    /// Whether each call happened once, the disks have no flaw, neither disk nor memory has grown, and no
    /// storage node takes too much space.
    fn has_passed(&self) -> bool {
        let is_level = self.figures.iter().all(|figure| figure.verdict != Verdict::Grows);
        self.outcome.is_exact()
            && self.report.flaws == 0
            && is_level
            && self.space.is_within_limit()
    }
}

pub(super) fn run(options: &BenchEndless, common: &Common) -> anyhow::Result<ExitCode> {
    if let Some(pairs) = options.compare {
        return compare::run(options, pairs, common);
    }

    let results =
        with_directory(options.data_dir.as_ref(), |directory| measure(options, common, directory))?;
    if options.json {
        print(&as_json(options, &results).to_string());
    } else {
        show(options, &results);
    }
    Ok(if results.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure(
    options: &BenchEndless,
    common: &Common,
    directory: &Path,
) -> anyhow::Result<RunResults> {
    let layout = Layout::new(Some(directory.join("state")))?;
    let (outcome, first_answer) = run_until_interrupted(load_and_restart(options, common, &layout))
        .with_context(|| log_files_hint(&layout))?;
    let report = verify::cluster(&layout, |_| {})?;
    let figures = endless::figures(&outcome);
    let space = endless::space(&outcome);
    Ok(RunResults { outcome, figures, space, first_answer, report })
}

/// Starts the cluster of a data directory.
fn start(layout: &Layout, settings: &NodeSettings, common: &Common) -> anyhow::Result<Supervisor> {
    let opened = layout.open_or_create(Durability::Flush, None)?;
    let cluster_options = cluster_options(EnginePorts::new(0, 2)?, 1, settings, common);
    Supervisor::start(layout.clone(), opened, cluster_options)
}

/// Runs the load, stops all nodes, starts them again, and waits for the first answer. Returns the outcome of
/// the load, and how long that answer took.
async fn load_and_restart(
    options: &BenchEndless,
    common: &Common,
    layout: &Layout,
) -> anyhow::Result<(Outcome, Duration)> {
    let load = Options {
        clients: options.clients,
        lasting: Duration::from_secs(options.minutes.unwrap_or(MINUTES) * 60),
        kills: true,
    };

    let line_every_s = load.lasting.as_secs_f64() / f64::from(PROGRESS_LINES);
    let next_line_s = Cell::new(0.0);
    let say = |sample: &Sample| {
        if !options.json && sample.seconds >= next_line_s.get() {
            next_line_s.set(sample.seconds + line_every_s);
            print_sample(sample);
        }
    };

    if !options.json {
        print("minutes   calls/s    p50 ms    p99 ms");
    }

    let supervisor = start(layout, &options.settings, common)?;
    let gateways = Arc::new(Gateways::new(supervisor.cluster()));
    let outcome =
        endless::run(gateways, &function_binary()?, load, supervisor.usage(), &say).await?;
    supervisor.stop();

    let begin = Instant::now();
    let supervisor = start(layout, &options.settings, common)?;
    endless::first_answer(&Gateways::new(supervisor.cluster())).await?;
    let first_answer = begin.elapsed();
    supervisor.stop();
    Ok((outcome, first_answer))
}

fn print_sample(sample: &Sample) {
    let Sample { seconds, rate_per_s, p50_ms, p99_ms, .. } = sample;
    print(&format!("{:>7.1} {rate_per_s:>9.0} {p50_ms:>9.1} {p99_ms:>9.1}", seconds / 60.0));
}

fn show(options: &BenchEndless, results: &RunResults) {
    let RunResults { outcome, figures, space, first_answer, report } = results;
    print("");
    for figure in figures {
        let (median, per_hour) =
            figure.trend.map_or((0.0, 0.0), |trend| (trend.median, trend.per_hour));
        let level = match figure.verdict {
            Verdict::Level => "level",
            Verdict::Grows => "GROWS",
            Verdict::TooShort => "too short to tell",
            Verdict::NotJudged => "",
        };
        let Figure { name, unit, .. } = figure;
        print(&format!(
            "{name:<18} {:<48} {median:>8.1} {unit:<3} {per_hour:>+9.1} an hour  {level}",
            figure.plot()
        ));
    }

    let Outcome { succeeded, failed, counted, happened, kills, live_bytes, .. } = outcome;
    print(&format!(
        "calls {succeeded}, failed {failed}; counted {counted}, happened {happened}; kills {kills}"
    ));
    outcome.failure.iter().for_each(|failure| print(&format!("the first failure: {failure}")));
    print(&format!(
        "the objects that exist have {} MiB; the fullest storage node took {:.0} MiB, of {:.0} MiB allowed{}",
        live_bytes >> 20,
        space.taken_mib,
        space.allowed_mib,
        if space.is_within_limit() { "" } else { ": TOO MUCH" }
    ));

    print(&format!("first answer {:.2} s after a new start", first_answer.as_secs_f64()));
    report.first_flaws.iter().for_each(|flaw| print(&format!("FLAW on a disk: {flaw}")));
    print(&format!("disks of {} storage nodes: flaws {}", report.replicas.len(), report.flaws));
    print(&format!(
        "durability: flush; transport: {}; two engines; all roles on this machine",
        options.settings.transport.on_one_machine()
    ));
}

fn as_json(options: &BenchEndless, results: &RunResults) -> serde_json::Value {
    let RunResults { outcome, figures, space, first_answer, report } = results;
    json!({
        "load": outcome,
        "figures": figures,
        "space": space,
        "first_answer_s": first_answer.as_secs_f64(),
        "flaws_on_disks": report.flaws,
        "well": results.has_passed(),
        "engines": 2,
        "durability": "flush",
        "transport": options.settings.transport.on_one_machine(),
    })
}

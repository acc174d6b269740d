//! `halfmoon bench endless`: its options and its output.

use std::cell::Cell;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_cluster::Layout;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use halfmoon_verify::Report;
use serde_json::json;

use super::figures::{Figure, Space, Verdict, figures, space};
use super::{Latency, Options, Outcome, Sample, compare, run_load, sleepers, sum_of_counters};
use crate::cluster::{
    Local, OwnCluster, Shape, log_files_hint, run_and_wind_up, verify, with_directory,
};
use crate::early_end::print_json;
use crate::report::exit_code;

/// How long the load lasts, by default.
const MINUTES: u64 = 60;
/// The nodes of the cluster.
pub(super) const SHAPE: Shape = Shape::new(2, 1);
/// The number of lines that are printed while the load runs.
const PROGRESS_LINES: u32 = 30;

// Kept results take disk space, and this benchmark waits for disk usage to stop growing. So results are only
// kept for a minute by default.
/// The options of the command.
#[derive(Debug, clap::Args)]
#[command(mut_arg("keep_results_s", |arg| arg.default_value("60")))]
// Larger caches would still be filling when the trend of the memory is judged, and would look like a leak.
#[command(mut_arg("state_cache_mib", |arg| arg.default_value("64")))]
pub struct Arguments {
    /// Print one JSON object, with all samples.
    #[arg(long)]
    pub(super) json: bool,

    /// Minutes that a load lasts [default: 60; with --compare: 1].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(super) minutes: Option<u64>,

    /// Only compare the latency with and without garbage collection, on this many pairs of new clusters. No
    /// node is killed.
    #[arg(long, value_name = "PAIRS", value_parser = clap::value_parser!(u32).range(1..=100))]
    compare: Option<u32>,

    /// Only let this many calls sleep, and measure what they cost and how they are woken. The run fails if
    /// one wakes early, twice or never.
    #[arg(long, value_name = "CALLS", conflicts_with_all = ["compare", "minutes"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    sleepers: Option<u32>,

    /// Clients at once. Each sends the next call when it has the answer to the last one.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(super) clients: u32,

    #[command(flatten)]
    pub(crate) local: Local,
}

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

pub(crate) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    if let Some(pairs) = options.compare {
        return compare::run(options, pairs, common);
    }
    if let Some(count) = options.sleepers {
        return sleepers::run(options, count, common);
    }

    let results = with_directory(options.local.data_dir.as_ref(), |directory| {
        measure(options, common, directory)
    })?;
    if options.json {
        print_json(as_json(options, &results));
    } else {
        show(options, &results);
    }
    Ok(exit_code(results.has_passed()))
}

fn measure(options: &Arguments, common: &Common, directory: &Path) -> anyhow::Result<RunResults> {
    let state = directory.join("state");
    let (outcome, first_answer) = run_and_wind_up(load_and_restart(options, common, &state))
        .with_context(|| log_files_hint(&state))?;
    let report = verify(&Layout::new(Some(state))?, |_| {})?;
    let (figures, space) = (figures(&outcome), space(&outcome));
    Ok(RunResults { outcome, figures, space, first_answer, report })
}

/// Runs the load, stops all nodes, starts them again, and waits for the first answer. Returns the outcome of
/// the load, and how long that answer took.
async fn load_and_restart(
    options: &Arguments,
    common: &Common,
    state: &Path,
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
        print(&format!("minutes   calls/s {}", Latency::HEADER));
    }

    let own = OwnCluster::start(state, SHAPE, &options.local.settings, common)?;
    let outcome = run_load(&own, load, &say).await?;
    own.supervisor.stop();

    let begin = Instant::now();
    let own = OwnCluster::start(state, SHAPE, &options.local.settings, common)?;
    sum_of_counters(&own.gateways()).await?;
    let first_answer = begin.elapsed();
    own.supervisor.stop();
    Ok((outcome, first_answer))
}

fn print_sample(sample: &Sample) {
    let Sample { seconds, rate_per_s, latency, .. } = sample;
    print(&format!("{:>7.1} {rate_per_s:>9.0} {}", seconds / 60.0, latency.cells()));
}

fn show(options: &Arguments, results: &RunResults) {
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

    let Latency { p50_ms, p99_ms, slowest } = outcome.latency;
    print(&format!("all calls: p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms, {}", slowest.described()));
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
        options.local.settings.transport.on_one_machine()
    ));
}

fn as_json(options: &Arguments, results: &RunResults) -> serde_json::Value {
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
        "transport": options.local.settings.transport.on_one_machine(),
    })
}

//! `halfmoon bench failover`: its options, and its output for sequencers and storage nodes.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use halfmoon_cluster::options::{Common, STANDBYS};
use halfmoon_cluster::output::print;
use halfmoon_cluster::settings::NodeSettings;
use serde_json::json;

use super::figures::{Deaths, NAME};
use super::{
    Death, Findings, Run, Victim, engine, median_and_worst, replace, run_once, storage, verify,
};
use crate::benchmark::Results;
use crate::cluster::{Local, OwnCluster, Shape, with_directory};
use crate::early_end::{in_parts, print_json, watch_for_interrupt};
use crate::report::exit_code;

/// The default number of appends that are started per second.
const APPENDS_PER_S: u32 = 10_000;
/// The default number of reservations per second, if engines die.
const RESERVATIONS_PER_S: u32 = 150;

/// The options of the command.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Print one JSON object.
    #[arg(long)]
    pub(super) json: bool,

    /// Number of nodes to kill, one after the other.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) runs: u32,

    /// Appends started per second, on a schedule [default: 10000]. With `--role engine`: reservations per
    /// second, at most [default: 150].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,

    /// Bytes of a record's payload. Not used with `--role engine`.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    pub(super) size: u32,

    /// The role of the nodes to kill.
    #[arg(long, value_enum, default_value_t = Victim::Sequencer)]
    pub(super) role: Victim,

    /// How to kill them.
    #[arg(long, value_enum, default_value_t = Death::Kill)]
    pub(super) how: Death,

    /// With `--role storage`: instead of killing nodes, remove the disk of one, and replace that node with a
    /// spare. This option measures the latency of appends before, during and after each step.
    #[arg(long, requires = "role")]
    replace: bool,

    /// With `--replace`: MiB of state that the new member has to copy.
    #[arg(long, default_value_t = 64, requires = "replace",
        value_parser = clap::value_parser!(u32).range(0..=65_536))]
    pub(super) state_mib: u32,

    /// Standby sequencers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(STANDBYS))]
    pub(super) standbys: u32,

    #[command(flatten)]
    pub(crate) local: Local,
}

impl Arguments {
    /// Appends or reservations per second.
    pub(super) fn rate(&self) -> u32 {
        let default = if self.role == Victim::Engine { RESERVATIONS_PER_S } else { APPENDS_PER_S };
        self.rate.unwrap_or(default)
    }

    /// Starts a cluster without engines. It collects no garbage, because the whole log is compared with all
    /// answers at the end.
    pub(super) fn start_log(
        &self,
        directory: &Path,
        common: &Common,
    ) -> anyhow::Result<OwnCluster> {
        let shape = Shape { spares: self.replace.into(), ..Shape::new(0, self.standbys) };
        let settings = NodeSettings { collect: false, ..self.local.settings.clone() };
        OwnCluster::start(&directory.join("state"), shape, &settings, common)
    }

    /// What happens to the nodes, as the beginning of a line of results.
    pub(super) fn death_text(&self) -> String {
        let victim = match self.role {
            Victim::Sequencer => "sequencer",
            Victim::Storage => "storage node",
            Victim::Engine => "engine",
        };
        match self.how {
            Death::Kill => format!("{victim} killed"),
            Death::Stop => format!("{victim} stopped, and later resumed,"),
        }
    }
}

pub(crate) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    if options.replace {
        anyhow::ensure!(options.role == Victim::Storage, "--replace goes with --role storage");
        return replace::run(options, common);
    }
    if options.role == Victim::Engine {
        return engine::run(options, common);
    }

    let (runs, findings) = measure(options, common)?;
    if options.json {
        print_json(as_json(options, &runs, &findings));
    } else {
        show(options, &runs, &findings);
    }
    Ok(exit_code(findings.lost == 0 && findings.doubled == 0))
}

/// Runs the benchmark for the report of `bench all`, which kills only sequencers.
pub(crate) fn results(options: &Arguments, common: &Common) -> anyhow::Result<Results> {
    // `json` turns off the progress lines, which would otherwise be mixed with the results.
    let (runs, findings) = measure(&Arguments { json: true, ..options.clone() }, common)?;
    let load = format!("runs: {}, appends/s: {}", runs.len(), options.rate());
    Ok(Results::new(NAME, load, &Deaths { runs, findings }))
}

/// Kills nodes under load, and then compares the log with all answers. Returns the figures of each run, and
/// what the comparison has found.
fn measure(options: &Arguments, common: &Common) -> anyhow::Result<(Vec<Run>, Findings)> {
    let say = |text: &str| {
        if !options.json {
            print(text);
        }
    };

    watch_for_interrupt()?;
    with_directory(options.local.data_dir.as_ref(), |directory| {
        options.start_log(directory, common)?.run(|own| {
            let (mut client, cluster) = (own.log_client()?, own.supervisor.cluster());
            let mut appends = Vec::new();
            say(if options.role == Victim::Storage { storage::HEADER } else { HEADER });
            // An interrupt lets the present run end, so that all nodes are back for the comparison.
            let runs = in_parts(0..options.runs, |index| {
                let run = run_once(&mut client, &cluster, options, index, &mut appends)
                    .with_context(|| format!("run {}", index + 1))?;
                say(&table_row(index + 1, &run));
                Ok(run)
            })?;

            say("reading the log back …");
            Ok((runs, verify(own.layout.open()?, &appends)?))
        })
    })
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

fn show(options: &Arguments, runs: &[Run], findings: &Findings) {
    let (gap, gap_worst) = median_and_worst(runs.iter().map(|run| run.gap_ms));
    let (latency, latency_worst) = median_and_worst(runs.iter().map(|run| run.latency_max_ms));
    let (before, before_worst) = median_and_worst(runs.iter().map(|run| run.gap_before_ms));
    let (after, after_worst) = median_and_worst(runs.iter().map(|run| run.gap_after_ms));

    print(&format!(
        "{} {} times under {} appends/s: gap median {gap:.1} ms, worst {gap_worst:.1} ms",
        options.death_text(),
        runs.len(),
        options.rate()
    ));

    if options.role == Victim::Storage {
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

fn as_json(options: &Arguments, runs: &[Run], findings: &Findings) -> serde_json::Value {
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
        "what": options.death_text(),
        "rate_per_s": options.rate(),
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
        "transport": options.local.settings.transport.on_one_machine(),
    });

    if options.role == Victim::Storage {
        all["storage"] = storage::as_json(runs);
    }
    all
}

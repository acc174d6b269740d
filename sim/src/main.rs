//! The command of the simulator: it runs clusters from many seeds, and reports what was found to be wrong.

#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line tool")]

#[cfg(feature = "mutants")]
mod mutants;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use halfmoon_sim::plan::Scenario;
use halfmoon_sim::{Outcome, Report, run, run_scenario};

/// The time between two lines of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Parser)]
#[command(name = "halfmoon-sim", about = "Runs a whole cluster from one seed, again and again")]
struct Arguments {
    /// Number of seeds [default: 200; with --seed: 1]
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed
    #[arg(long)]
    seed: Option<u64>,
    /// Run this scenario only
    #[arg(long)]
    scenario: Option<Scenario>,
    /// Number of runs at once
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Plant every known bug in turn; each has to be found
    #[cfg(feature = "mutants")]
    #[arg(long)]
    mutants: bool,
    /// Plant this bug
    #[cfg(feature = "mutants")]
    #[arg(long)]
    mutant: Option<String>,
    /// Log what the nodes do, with the virtual time, on standard error
    #[arg(long)]
    verbose: bool,
    /// Print one JSON object on standard output
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let first = arguments.seed.unwrap_or(1);
    let seeds = arguments.seeds.unwrap_or(if arguments.seed.is_some() { 1 } else { 200 });
    #[cfg(feature = "mutants")]
    if arguments.mutants {
        return mutants::plant_all();
    }

    #[cfg(feature = "mutants")]
    if let Some(name) = &arguments.mutant {
        return mutants::plant_one(name, first, arguments.seeds);
    }

    if arguments.verbose {
        show_log_lines();
    }

    let begun = Instant::now();
    let report = run_seeds(first, seeds, &arguments);
    let wall = begun.elapsed();
    if arguments.json {
        println!("{}", report.to_json(wall));
    } else {
        println!("{}", report.to_text(wall));
        println!("seeds {}, violations {}", report.seeds, report.violations.len());
    }

    if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Shows the log lines of nodes, with the virtual time.
fn show_log_lines() {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::new("debug"))
        .with_timer(VirtualTime)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
}

/// Puts the virtual time at the front of log lines.
struct VirtualTime;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(
        &self,
        out: &mut tracing_subscriber::fmt::format::Writer<'_>,
    ) -> std::fmt::Result {
        write!(out, "{:>9.3} ms", halfmoon_sim::now_ns() as f64 / 1e6)
    }
}

/// Runs all seeds on several threads, and shows the progress.
fn run_seeds(first: u64, seeds: u64, arguments: &Arguments) -> Report {
    let jobs = arguments.jobs.max(1);
    let end = first.saturating_add(seeds);
    let (next, is_done) = (AtomicU64::new(first), AtomicBool::new(false));
    let report = Mutex::new(Report::default());

    thread::scope(|scope| {
        let run_next_seeds = || {
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= end {
                    return;
                }
                let outcome = run_seed(seed, arguments.scenario);
                lock(&report).add(seed, &outcome);
            }
        };

        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(run_next_seeds)).collect();
        scope.spawn(|| show_progress(&report, seeds, &is_done));

        for worker in workers {
            if worker.join().is_err() {
                let last = next.load(Ordering::Relaxed);
                lock(&report).panicked(last.saturating_sub(jobs), last);
            }
        }

        is_done.store(true, Ordering::Relaxed);
    });

    report.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs one seed. Prints what was found to be wrong, and how to repeat the run.
fn run_seed(seed: u64, scenario: Option<Scenario>) -> Outcome {
    let (outcome, option) = match scenario {
        Some(scenario) => {
            let option = format!(" --scenario {scenario:?}").to_lowercase();
            (run_scenario(scenario, seed), option)
        }
        None => (run(seed), String::new()),
    };

    if let Some(violation) = &outcome.violation {
        eprintln!("seed {seed}: {violation}");
        eprintln!("replay: cargo xtask sim --seed {seed}{option}");
    }

    outcome
}

/// Prints a line now and then, until all seeds are done.
fn show_progress(report: &Mutex<Report>, seeds: u64, is_done: &AtomicBool) {
    let mut last_line = Instant::now();
    while !is_done.load(Ordering::Relaxed) {
        thread::park_timeout(Duration::from_millis(50));
        if last_line.elapsed() >= PROGRESS_EVERY {
            last_line = Instant::now();
            let report = lock(report);
            let violations = report.violations.len();
            eprintln!("{} of {seeds} seeds, {violations} violations", report.seeds);
        }
    }
}

fn lock(report: &Mutex<Report>) -> MutexGuard<'_, Report> {
    report.lock().unwrap_or_else(PoisonError::into_inner)
}

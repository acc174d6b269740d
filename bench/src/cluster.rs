//! `halfmoon bench`: the benchmarks, and what they share. Most of them start a cluster of their own.

mod all;
mod compare;
mod contention;
mod endless;
mod engines;
mod failover;
mod figures;
mod log;
mod peers;
mod replace;
mod scale;
mod transport;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use halfmoon_bench::steal::ProcessorTime;
use halfmoon_cluster::supervisor::Options;
use halfmoon_cluster::{EnginePorts, Layout, stop};
use halfmoon_wire::NodeId;

use crate::cli::{Bench, Common, NodeSettings};

/// The node id of the benchmark's log client, which joins the cluster like an engine.
const BENCH_NODE: NodeId = NodeId(99);
/// The id of the client that reads the log at the end.
const READER_NODE: NodeId = NodeId(98);

pub(crate) fn run(what: &Bench, common: &Common) -> anyhow::Result<ExitCode> {
    let before = ProcessorTime::now();
    let code = run_benchmark(what, common)?;

    let has_measured = !matches!(what, Bench::Compare(_));
    if has_measured
        && let Some((before, after)) = before.zip(ProcessorTime::now())
        && let Some(warning) = before.warning_until(after)
    {
        drop(writeln!(std::io::stderr(), "warning: {warning}"));
    }
    Ok(code)
}

fn run_benchmark(what: &Bench, common: &Common) -> anyhow::Result<ExitCode> {
    match what {
        Bench::All(options) => all::run(options, common),
        Bench::Compare(options) => compare::run(options),
        Bench::Log(options) => log::run(options, common),
        Bench::Contention(options) => contention::run(options, common),
        Bench::Endless(options) => endless::run(options, common),
        Bench::Failover(options) => failover::run(options, common),
        Bench::Transport(options) => transport::run(options),
        Bench::Functions(options) => engines::run(options, common),
        Bench::Ops(options) => engines::run(options, common),
        Bench::Peers(options) => peers::run(options, common),
        Bench::Overhead(options) => engines::run(options, common),
        Bench::Scale(options) => scale::run(options, common),
        Bench::Switching(options) => engines::run(options, common),
        Bench::Travel(options) => engines::run(options, common),
        Bench::Recovery(options) => engines::run(options, common),
    }
}

/// The options of a cluster that a benchmark starts: no spares, no tokens, and the nodes' logs in files.
fn cluster_options(
    ports: EnginePorts,
    standbys: u32,
    settings: &NodeSettings,
    common: &Common,
) -> Options {
    Options {
        ports,
        standbys,
        spares: 0,
        settings: NodeSettings { replace_after_s: 0, tokens: None, ..settings.clone() },
        common: common.clone(),
        relays: false,
        log_files: true,
    }
}

/// Turns garbage collection off in these settings, for benchmarks that compare the whole log with all answers
/// at the end.
fn without_collection(settings: &NodeSettings) -> NodeSettings {
    NodeSettings { collect: false, ..settings.clone() }
}

/// The path of this program, which is also a binary with the functions of the benchmarks.
fn function_binary() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this program")
}

/// A hint for error messages that says where the nodes' log files are.
fn log_files_hint(layout: &Layout) -> String {
    format!("the nodes' logs are in {}/*.log", layout.root().display())
}

/// Runs a measurement until it ends. Returns an error if the user interrupts the measurement.
fn run_until_interrupted<R>(
    measurement: impl Future<Output = anyhow::Result<R>>,
) -> anyhow::Result<R> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        tokio::select! {
            result = measurement => result,
            () = stop::wait_for_sigterm_sigint_or_sighup() => Err(anyhow::anyhow!("interrupted")),
        }
    })
}

/// Calls `act` with the directory, or with a temporary one that is removed after a success.
fn with_directory<R>(
    directory: Option<&PathBuf>,
    act: impl FnOnce(&Path) -> anyhow::Result<R>,
) -> anyhow::Result<R> {
    let path = match directory {
        Some(directory) => directory.clone(),
        // On many machines, /tmp is in memory, where a flush costs nothing.
        None => std::env::current_dir()?.join(format!("halfmoon-bench-{}", std::process::id())),
    };
    std::fs::create_dir_all(&path).with_context(|| format!("cannot make {}", path.display()))?;

    let result = act(&path);
    if directory.is_none() && result.is_ok() {
        std::fs::remove_dir_all(&path).ok();
    }
    result
}

//! `cargo xtask compare`: tells whether one build is faster than another. Both run a cluster at once, and
//! `halfmoon bench call` loads them in turn.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::run::{must_run, succeeds};

/// Keyed updates of 100 bytes.
const USUAL_CALLS: [&str; 3] = ["update_sized", "[{random:1000000},100]", "--keyed"];
/// These last for two minutes.
const USUAL_ROUNDS: [&str; 2] = ["--clients=1,64", "--rounds=24"];
/// How long an engine may take to read the keys of a day.
const KEYS_READ_WITHIN: Duration = Duration::from_hours(1);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The `halfmoon` command of the first build
    first: PathBuf,
    /// That of the second build. It also makes the load
    second: PathBuf,
    /// Deploy this program in place of the functions that each build has for its benchmarks
    #[arg(long, value_name = "FILE")]
    functions: Option<PathBuf>,
    /// Begin the second cluster with this many results, which expire meanwhile
    #[arg(long, value_name = "COUNT", conflicts_with = "functions")]
    kept_results: Option<u64>,
    /// The arguments of `halfmoon bench call` [default: keyed updates of 100 bytes, from 1 and 64 clients]
    #[arg(last = true)]
    load: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let Arguments { first, second, functions, kept_results, load } = arguments;
    let mut other = Cluster::new("second", second, functions.as_ref().unwrap_or(second))?;
    if let Some(count) = kept_results {
        fill(&mut other, *count)?;
    }
    let one = Cluster::new("first", first, functions.as_ref().unwrap_or(first))?;

    let mut command = one.command_of(&other, &["bench", "call"]);
    command.args(load).args(USUAL_CALLS.iter().chain(&USUAL_ROUNDS).filter(|_| load.is_empty()));
    command.arg("--second").arg(other.meta());
    succeeds(command.arg(format!("--processes={},{}", one.process(), other.process())))
}

/// Takes a cluster to its second day.
fn fill(cluster: &mut Cluster, results: u64) -> anyhow::Result<()> {
    // The first of these calls are folded and trimmed by their end.
    let mut calls = cluster.command(&["bench", "call", "--rounds=1", "--seconds=10"]);
    must_run(calls.args(USUAL_CALLS).stdout(Stdio::null()))?;
    cluster.stop();
    let is_filled = succeeds(&mut cluster.command(&["bench", "fill", &results.to_string()]))?;
    anyhow::ensure!(is_filled, "the stores are not filled");
    cluster.start()?;
    cluster.wait_for_line("has read the idempotency keys", KEYS_READ_WITHIN)
}

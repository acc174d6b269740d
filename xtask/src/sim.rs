//! `cargo xtask sim`: simulates a whole cluster, once for each seed.

use std::process::Command;

use anyhow::Context as _;

use crate::run::{Output, Tally, announce, root, tee};
use crate::{build, git};

/// The core runs the same first seeds each time, and some that follow from the commit.
const FIRST_SEEDS: u64 = 200;
const NEW_SEEDS: u64 = 100;
/// It runs this many twice, and compares the results.
const REPEATED_SEEDS: u64 = 20;
/// The stage of the ledger runs this many after those.
const LONG_SEEDS: u64 = 3000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// How many seeds to run [default: 1 with --seed, otherwise 200]
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed
    #[arg(long)]
    seed: Option<u64>,
    /// Run only this scenario: log, bulk, functions, contention or lasting
    #[arg(long)]
    scenario: Option<String>,
    /// Plant every known bug in turn; each has to be found
    #[arg(long)]
    mutants: bool,
    /// How many seeds to run at the same time
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Print what the nodes log, with the simulated time, to standard error
    #[arg(long)]
    verbose: bool,
    /// Print one JSON object to standard output instead of text
    #[arg(long)]
    json: bool,
}

/// Runs seeds. Returns whether nothing was wrong. The simulator prints its own results.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    if arguments.mutants {
        return mutants();
    }

    let mut command = Command::new(build::simulator(&[])?);
    if let Some(scenario) = &arguments.scenario {
        command.args(["--scenario", scenario]);
    }
    for (name, value) in [("--seeds", arguments.seeds), ("--seed", arguments.seed)] {
        if let Some(value) = value {
            command.args([name.to_owned(), value.to_string()]);
        }
    }
    command.args(["--jobs".to_owned(), arguments.jobs.to_string()]);
    for (name, is_set) in [("--verbose", arguments.verbose), ("--json", arguments.json)] {
        if is_set {
            command.arg(name);
        }
    }

    // With `--json`, the standard output must have nothing but the JSON.
    if !arguments.json {
        announce(&command);
    }
    succeeds(&mut command)
}

/// Plants every bug that the simulator has to find. Returns whether each was found.
pub(crate) fn mutants() -> anyhow::Result<bool> {
    let mut command = Command::new(build::simulator(&["--features=halfmoon-sim/mutants"])?);
    command.arg("--mutants");
    announce(&command);
    succeeds(&mut command)
}

pub(crate) fn all_mutants() -> anyhow::Result<Tally> {
    Ok(Tally::of("sim --mutants", mutants()?))
}

/// Runs the seeds that have to pass before a change lands.
pub(crate) fn short() -> anyhow::Result<Tally> {
    let mut tally = seeds(1, FIRST_SEEDS)?;
    tally.add(seeds(seed_of(&git::head(root())?)?, NEW_SEEDS)?);
    tally.add(Tally::of("a seed runs the same way twice", counts()? == counts()?));
    Ok(tally)
}

/// All that the simulator counts in the first seeds, down to single events.
fn counts() -> anyhow::Result<serde_json::Value> {
    let mut command = Command::new(build::released()?.join("halfmoon-sim"));
    command.args([&format!("--seeds={REPEATED_SEEDS}"), "--jobs=2", "--json"]);
    let mut report: serde_json::Value = serde_json::from_slice(&command.output()?.stdout)?;
    for of_this_machine in ["wall_s", "appends_per_s"] {
        report[of_this_machine].take();
    }
    Ok(report)
}

pub(crate) fn long() -> anyhow::Result<Tally> {
    seeds(seed_of(&git::head(root())?)? + NEW_SEEDS, LONG_SEEDS)
}

/// The first new seed of a commit. With 40 bits, two commits hardly ever share a seed.
fn seed_of(commit: &str) -> anyhow::Result<u64> {
    Ok(u64::from_str_radix(commit.get(..10).context("the hash is too short")?, 16)?)
}

/// Runs some seeds in a row. Each violation is a failure, with the command that repeats it.
fn seeds(first: u64, count: u64) -> anyhow::Result<Tally> {
    let options = [format!("--seed={first}"), format!("--seeds={count}"), "--jobs=2".to_owned()];
    let mut command = Command::new(build::released()?.join("halfmoon-sim"));
    let is_progress = |line: &str| line.ends_with(" violations");
    let (is_clean, lines) = tee(command.args(&options), Output::Stderr, |it| !is_progress(it))?;
    Ok(judge(&format!("cargo xtask sim {}", options.join(" ")), is_clean, &lines))
}

/// Reads the simulator's standard error. A panic ends it, so then only `command` can repeat the failure.
fn judge(command: &str, is_clean: bool, lines: &[String]) -> Tally {
    let violations = lines.windows(2).filter(|pair| pair[1].starts_with("replay: "));
    let failed = Vec::from_iter(violations.map(|pair| format!("{}\n    {}", pair[0], pair[1])));
    if failed.is_empty() {
        Tally::of(command, is_clean)
    } else {
        Tally { failed, ..Tally::default() }
    }
}

/// Runs the simulator. Returns whether it succeeded.
fn succeeds(command: &mut Command) -> anyhow::Result<bool> {
    Ok(command.status().context("cannot run the simulator")?.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_says_how_to_repeat_it() {
        let seed = seed_of("00000000ff12345678").unwrap();
        let lines =
            ["3 of 9 seeds", "seed 255: money is lost", "replay: cargo xtask sim --seed 255"];
        let found = judge("all seeds", false, &lines.map(str::to_owned)).failed;
        assert_eq!(found, [format!("seed {seed}: money is lost\n    {}", lines[2])]);
        assert_eq!(judge("all seeds", false, &[]).failed, ["all seeds"]);
        assert_eq!(judge("all seeds", true, &[]).passed, 1);
    }
}

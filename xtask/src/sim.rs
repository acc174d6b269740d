//! `cargo xtask sim`: simulates a whole cluster, once for each seed.

use std::process::Command;

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, announce};

/// The number of seeds in `ci`.
const CI_SEEDS: u64 = 300;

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

/// Runs the seeds that have to pass before a change lands.
pub(crate) fn short() -> anyhow::Result<Tally> {
    let mut command = Command::new(build::released()?.join("halfmoon-sim"));
    command.args(["--seeds".to_owned(), CI_SEEDS.to_string(), "--jobs".to_owned(), "2".to_owned()]);
    announce(&command);
    Ok(Tally::of("sim", succeeds(&mut command)?))
}

/// Runs the simulator. Returns whether it succeeded.
fn succeeds(command: &mut Command) -> anyhow::Result<bool> {
    Ok(command.status().context("cannot run the simulator")?.success())
}

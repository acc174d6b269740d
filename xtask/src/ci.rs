//! `cargo xtask ci`: all that must pass before a change lands.

use std::process::Command;

use crate::run::{self, Tally, cargo, succeeds};
use crate::{build, cost, hosts, sim, test, tidy};

/// How long the benchmark `endless` runs.
const ENDLESS_MINUTES: &str = "3";

/// The name of every test that plants bugs.
const PLANTED: &str = "each_planted_bug_is_found";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail when anything had to be skipped: for machines that can run everything
    #[arg(long)]
    no_skips: bool,
}

/// Runs everything, the quick checks first. Returns whether everything passed.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    // The hosts and the optimized programs take minutes, so they are made in the background.
    hosts::prepare_in_background();
    let _build = build::release_in_background()?;

    let mut tally = Tally::default();
    tally.check("cargo fmt", || succeeds(cargo().args(["fmt", "--all", "--check"])))?;
    tally.stage("tidy", tidy::run)?;
    tally.stage("ansible-lint", hosts::lint)?;
    tally.check("clippy", clippy)?;
    tally.check("documentation", documentation)?;
    tally.add(test::run(&test::Arguments::default())?);
    tally.check("halfmoon bench endless", endless)?;
    tally.check("sim", sim::short)?;
    tally.stage("cost", cost::run)?;

    tally.print_details();
    let skips_fail = arguments.no_skips && !tally.skipped.is_empty();
    if skips_fail {
        println!("{} were skipped, and --no-skips was given", tally.skipped.len());
    }
    println!("{} passed, {} failed", tally.passed, tally.failed.len());
    Ok(tally.failed.is_empty() && !skips_fail)
}

fn clippy() -> anyhow::Result<bool> {
    succeeds(cargo().args(["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))
}

fn documentation() -> anyhow::Result<bool> {
    let mut command = cargo();
    command.args(["doc", "--workspace", "--no-deps", "--quiet"]).env("RUSTDOCFLAGS", "-Dwarnings");
    succeeds(&mut command)
}

/// Runs the benchmark `endless` for a short time. It fails if disks or memory grow, if a call is lost or
/// takes effect twice, or if a disk has a flaw.
fn endless() -> anyhow::Result<bool> {
    let mut command = Command::new(build::program()?);
    command.args(["bench", "endless", "--minutes", ENDLESS_MINUTES]).current_dir(run::target());
    succeeds(&mut command)
}

/// Plants the bugs that tests have to find, and returns whether every bug was caught.
/// (`cargo xtask sim --mutants` plants those that the simulator has to find.)
///
/// The program `mutants` plants the bugs of the protocols, and prints which test has caught each. The tests
/// named `each_planted_bug_is_found` plant those of other packages. `cargo xtask test` does both, too.
pub(crate) fn mutants() -> anyhow::Result<bool> {
    let tally = test::run(&test::Arguments::named(PLANTED))?;
    let mut command = cargo();
    command.args(["run", "--quiet", "--package", "halfmoon-protocol"]);
    command.args(["--features", "mutants", "--bin", "mutants"]);
    Ok(succeeds(&mut command)? && tally.passed > 0 && tally.failed.is_empty())
}

//! `cargo xtask ci`: all that must pass before a change lands.

use std::path::Path;
use std::process::Command;

use crate::run::{self, Tally, cargo, side_by_side, succeeds};
use crate::{build, cost, hosts, page, python, sim, site, test, tidy};

/// How long the benchmark `endless` runs.
const ENDLESS_MINUTES: &str = "3";

/// The nice value of a process that runs only if no other one wants to.
const LOWEST_PRIORITY: i32 = 19;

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
    // The hosts take minutes, so they are made in the background.
    hosts::prepare_in_background();

    let mut tally = Tally::default();
    tally.check("cargo fmt", || succeeds(cargo().args(["fmt", "--all", "--check"])))?;
    tally.stage("tidy", tidy::run)?;
    tally.add(side_by_side(tests, in_idle_time)?);

    tally.print_details();
    let skips_fail = arguments.no_skips && !tally.skipped.is_empty();
    if skips_fail {
        println!("{} were skipped, and --no-skips was given", tally.skipped.len());
    }
    println!("{} passed, {} failed", tally.passed, tally.failed.len());
    Ok(tally.failed.is_empty() && !skips_fail)
}

fn tests() -> anyhow::Result<Tally> {
    let mut tally = test::run(&test::Arguments::default())?;

    // Both mostly wait.
    let program = build::program()?;
    tally.add(side_by_side(
        || Tally::of_stage("tests of Python", || python::test(&program)),
        || Tally::of_stage("halfmoon bench endless", || endless(&program)),
    )?);
    Ok(tally)
}

/// Runs the checks that only compute. They get the processors whenever the tests wait.
fn in_idle_time() -> anyhow::Result<Tally> {
    // On Linux, this holds only for this thread, and for the processes that it starts.
    rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;

    let mut tally = Tally::default();
    tally.stage("in idle time: build and lints of Python", python::lint)?;
    tally.stage("in idle time: clippy", || {
        lint("clippy", &["--all-targets", "--", "-D", "warnings"])
    })?;
    tally.stage("in idle time: documentation", || lint("doc", &["--no-deps"]))?;
    tally.stage("in idle time: the pages of the site", site::check)?;
    tally.stage("in idle time: ansible-lint", hosts::lint)?;
    tally.stage("in idle time: eslint and tsc", page::lint)?;
    tally.check("in idle time: sim", sim::short)?;
    tally.stage("in idle time: cost", cost::run)?;
    Ok(tally)
}

/// Runs a command of cargo that must have no warning. Its messages are part of the result, so that they are
/// not lost among those of the tests.
fn lint(name: &str, options: &[&str]) -> anyhow::Result<Tally> {
    let mut command = cargo();
    command.args([name, "--workspace", "--quiet"]).args(options);
    // Cargo locks its folder, and the builds of the tests must not wait for this one.
    command.env("CARGO_TARGET_DIR", run::target().join("lints")).env("RUSTDOCFLAGS", "-Dwarnings");
    run::announce(&command);
    Ok(Tally::judged(name, run::must_run(&mut command)))
}

/// Runs the benchmark `endless` for a short time. It fails if disks or memory grow, if a call is lost or
/// takes effect twice, or if a disk has a flaw.
fn endless(program: &Path) -> anyhow::Result<Tally> {
    let mut command = Command::new(program);
    command.args(["bench", "endless", "--minutes", ENDLESS_MINUTES]).current_dir(run::target());
    Ok(Tally::of("halfmoon bench endless", succeeds(&mut command)?))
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

//! `cargo xtask ci`: all that must pass before a change lands.

use std::process::Command;

use clap::builder::PossibleValuesParser;

use crate::run::{self, Tally, cargo, succeeds};
use crate::stages::{self, Suite, When};
use crate::{build, ledger, mongodb, release, test, tidy};

/// How long the benchmark `endless` runs.
const ENDLESS_MINUTES: &str = "3";

const CLIPPY_OPTIONS: [&str; 4] = ["--all-targets", "--", "-D", "warnings"];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail when anything had to be skipped: for machines that can run everything
    #[arg(long, overrides_with = "no_skips")]
    no_skips: bool,
    /// Also run all stages of the ledger
    #[arg(long, group = "stages")]
    all: bool,
    /// Run only the stages of the ledger that are due
    #[arg(long, group = "stages")]
    due: bool,
    /// Run only this stage. May be repeated
    #[arg(long, group = "stages", value_name = "STAGE")]
    #[arg(value_parser = PossibleValuesParser::new(stages::all().map(|stage| stage.name)))]
    only: Vec<String>,
    /// Leave out what `cargo xtask test` has just run
    #[arg(long)]
    after_test: bool,
}

/// Runs the core, the quick checks first, or the stages that the arguments select. Returns whether everything
/// passed.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let Arguments { no_skips, all, due, only, after_test } = arguments;
    let mut tally = if *due {
        let due = ledger::print_due()?;
        stages::run(&|stage| due.contains(&stage.name))?
    } else if !only.is_empty() {
        stages::run(&|stage| only.iter().any(|name| name == stage.name))?
    } else {
        let first = if *after_test { Suite::AllTests } else { Suite::QuickTests };
        stages::run(&|stage| stage.suite >= first && (*all || stage.when == When::Always))?
    };

    if only.is_empty() && !ledger::print_due()?.is_empty() && release::is_dated()? {
        tally.add(Tally::failure("this commit is a release, and stages are due"));
    }
    Ok(tally.conclude(*no_skips))
}

pub(crate) fn format() -> anyhow::Result<Tally> {
    Ok(Tally::of("cargo fmt", succeeds(cargo().args(["fmt", "--all", "--check"]))?))
}

/// Packages and wheels ship the feature `mongodb`, and no other stage of the core compiles it.
pub(crate) fn clippy() -> anyhow::Result<Tally> {
    lint("clippy", &[&[mongodb::FEATURE], &CLIPPY_OPTIONS[..]].concat())
}

pub(crate) fn clippy_without_mongodb() -> anyhow::Result<Tally> {
    lint("clippy", &CLIPPY_OPTIONS)
}

pub(crate) fn documentation() -> anyhow::Result<Tally> {
    lint("doc", &["--no-deps", mongodb::FEATURE])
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
pub(crate) fn endless() -> anyhow::Result<Tally> {
    let mut command = Command::new(build::program()?);
    command.args(["bench", "endless", "--minutes", ENDLESS_MINUTES]).current_dir(run::target());
    Ok(Tally::of("halfmoon bench endless", succeeds(&mut command)?))
}

/// Plants the bugs that tests have to find, and returns whether every bug was caught.
/// (`cargo xtask sim --mutants` plants those that the simulator has to find.)
///
/// The program `mutants` plants the bugs of the protocols, and prints which test has caught each. Tests plant
/// those of other packages. `cargo xtask test --all` does both, too.
pub(crate) fn mutants() -> anyhow::Result<bool> {
    let files = tidy::files()?;
    let names = tidy::planted::test_names(&files);
    let mut tally = test::named(names.iter().copied())?;
    tally.add(mongodb::planted_bugs()?);
    tally.print_details();
    println!("{tally}");

    let mut command = cargo();
    command.args(["run", "--quiet", "--bin=mutants", "--profile", test::EXHAUSTIVE_PROFILE]);
    command.args(test::EXHAUSTIVE);
    Ok(succeeds(&mut command)? && tally.passed > 0 && tally.failed.is_empty())
}

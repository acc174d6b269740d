//! `cargo xtask ci`: all that must pass before a change lands.

use std::process::Command;
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;

use crate::run::{self, Tally, cargo, succeeds};
use crate::stages::{self, Deadlines, Selection, Suite};
use crate::{build, mongodb, test, tidy};

/// How long the benchmark `endless` runs.
const ENDLESS_MINUTES: &str = "3";

/// After this time, the stages that only run if time is left do not begin.
const OPTIONAL_STAGES_BEGIN_WITHIN: Duration = Duration::from_secs(60 * 60);
/// After this time, no stage begins. So a slow machine ends within 90 minutes, too.
const STAGES_BEGIN_WITHIN: Duration = Duration::from_secs(75 * 60);

const CLIPPY_OPTIONS: [&str; 4] = ["--all-targets", "--", "-D", "warnings"];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail when anything had to be skipped: for machines that can run everything
    #[arg(long)]
    no_skips: bool,
    /// Also run `sim --mutants` and `mongodb`, make the documentation and the portable wheels, and skip
    /// nothing for lack of time
    #[arg(long)]
    all: bool,
    /// Run only this stage of `--all`. May be repeated
    #[arg(long, value_name = "STAGE", value_parser = PossibleValuesParser::new(stages::names()))]
    only: Vec<String>,
    /// Leave out what `cargo xtask test` has just run. Its time counts towards the limit
    #[arg(long, value_name = "SECONDS")]
    after_test: Option<u64>,
}

/// Runs everything, the quick checks first. Returns whether everything passed.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let first = if arguments.after_test.is_some() { Suite::AllTests } else { Suite::QuickTests };
    let selection = if arguments.all || !arguments.only.is_empty() {
        Selection { names: arguments.only.clone(), ..Selection::of(first..=Suite::CiAll) }
    } else {
        let spent = Duration::from_secs(arguments.after_test.unwrap_or(0));
        let [optional, last] = [OPTIONAL_STAGES_BEGIN_WITHIN, STAGES_BEGIN_WITHIN]
            .map(|within| Instant::now() + within.saturating_sub(spent));
        Selection {
            deadlines: Some(Deadlines { optional, last }),
            ..Selection::of(first..=Suite::Ci)
        }
    };
    let tally = selection.run()?;

    tally.print_details();
    let skips_fail = arguments.no_skips && !tally.skipped.is_empty();
    if skips_fail {
        println!("{} were skipped, and --no-skips was given", tally.skipped.len());
    }
    println!("{tally}");
    Ok(tally.failed.is_empty() && !skips_fail)
}

pub(crate) fn format() -> anyhow::Result<Tally> {
    Ok(Tally::of("cargo fmt", succeeds(cargo().args(["fmt", "--all", "--check"]))?))
}

pub(crate) fn clippy() -> anyhow::Result<Tally> {
    lint("clippy", &CLIPPY_OPTIONS)
}

/// Packages and wheels ship this feature. Its driver takes minutes to check.
pub(crate) fn clippy_with_mongodb() -> anyhow::Result<Tally> {
    lint("clippy", &[&[mongodb::FEATURE], &CLIPPY_OPTIONS[..]].concat())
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
    command.args(["run", "--quiet", "--package", "halfmoon-protocol"]);
    command.args(["--features", "mutants", "--bin", "mutants"]);
    Ok(succeeds(&mut command)? && tally.passed > 0 && tally.failed.is_empty())
}

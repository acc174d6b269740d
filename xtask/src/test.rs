//! `cargo xtask test`: runs the quick tests, or everything that this machine can run.

mod groups;

use std::fs;
use std::path::Path;

use anyhow::Context as _;

pub(crate) use self::groups::Group;
use crate::run::{Output, Tally, cargo, has, target, tee};
use crate::stages::{self, Suite};
use crate::{build, run};

/// If a test finds that it cannot run here, it appends a line `name: why` to the file that this variable
/// names, and returns. It is then counted as skipped, and not as passed.
const SKIP_FILE: &str = "HALFMOON_SKIP_FILE";

/// The arguments of cargo for the exhaustive tests, and their profile.
pub(crate) const EXHAUSTIVE: &[&str] = &["--package=halfmoon-protocol", "--features=mutants"];
pub(crate) const EXHAUSTIVE_PROFILE: &str = "exhaustive";

/// How many lines of a failed test's output are repeated at the end. The message of a panic is among them,
/// unless the test has printed more than that.
const DETAIL_LINES_MAX: usize = 40;

/// Of this many tests that pass, one is shown, with the count so far.
const PROGRESS_EVERY: u64 = 25;

#[derive(clap::Args, Default)]
pub(crate) struct Arguments {
    /// Run only tests whose names contain this. This leaves out all layers except the unit and integration
    /// tests
    filter: Option<String>,
    /// Run only the tests of this package, again without the other layers
    #[arg(long, short)]
    package: Option<String>,
    /// Also run the slow tests, those of Python, and whole clusters under faults. Some of these need root
    #[arg(long, conflicts_with_all = ["filter", "package"])]
    all: bool,
    /// Fail when anything had to be skipped: for machines that can run everything
    #[arg(long)]
    no_skips: bool,
}

/// Runs the tests that the arguments select. Returns whether all have passed.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<bool> {
    Ok(run(arguments)?.conclude(arguments.no_skips))
}

fn run(arguments: &Arguments) -> anyhow::Result<Tally> {
    if arguments.all {
        return stages::run(&|stage| stage.suite <= Suite::AllTests);
    }
    if arguments.filter.is_none() && arguments.package.is_none() {
        let tally = stages::run(&|stage| stage.suite == Suite::QuickTests)?;
        let others = stages::all().filter(|stage| stage.suite == Suite::AllTests);
        let others = Vec::from_iter(others.map(|stage| stage.name)).join(", ");
        println!("`cargo xtask test --all` also runs: {others}");
        return Ok(tally);
    }

    let names = arguments.filter.as_deref();
    let mut tally = Tally::timed("unit and integration tests", || {
        cargo_tests(&packages(arguments), names, None)
    })?;
    if arguments.filter.is_none() {
        tally.add(Tally::timed("doctests", || doc_tests(arguments))?);
    }
    Ok(tally)
}

/// Runs the tests of a group. Clusters are several times faster with the optimized program, but the quick
/// tests do not wait for its build.
pub(crate) fn group(group: Group) -> anyhow::Result<Tally> {
    let program = (group != Group::Quick).then(build::program).transpose()?;
    let filters = group.filters(&groups::slow_names()?);
    let tally =
        cargo_tests(&["--workspace"], filters.iter().map(String::as_str), program.as_deref())?;
    anyhow::ensure!(tally != Tally::default(), "the group {group:?} has no tests");
    Ok(tally)
}

/// Runs the exhaustive tests of the protocols. No other build has them.
pub(crate) fn exhaustive() -> anyhow::Result<Tally> {
    let profile = if has("cargo-nextest") { "--cargo-profile" } else { "--profile" };
    let build = [EXHAUSTIVE, &[profile, EXHAUSTIVE_PROFILE]].concat();
    let tally = cargo_tests(&build, ["check::"], None)?;
    anyhow::ensure!(tally != Tally::default(), "there are no exhaustive tests");
    Ok(tally)
}

/// Runs the unit and integration tests whose names contain one of these.
pub(crate) fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Tally> {
    cargo_tests(&["--workspace"], names, None)
}

pub(crate) fn all_doctests() -> anyhow::Result<Tally> {
    doc_tests(&Arguments::default())
}

fn packages(arguments: &Arguments) -> Vec<&str> {
    match &arguments.package {
        Some(package) => vec!["--package", package],
        None => vec!["--workspace"],
    }
}

/// Runs unit and integration tests, with nextest if it is installed. `build` are arguments of cargo.
/// `filters` are those of libtest, which nextest knows, too. `tests/cluster` runs `program`, if there is one,
/// and not the command of its own build.
fn cargo_tests<'a>(
    build: &[&str],
    filters: impl IntoIterator<Item = &'a str>,
    program: Option<&Path>,
) -> anyhow::Result<Tally> {
    fs::create_dir_all(target())?;
    let skip_file = target().join(format!("skipped-{}", std::process::id()));
    fs::write(&skip_file, "").with_context(|| format!("cannot write {}", skip_file.display()))?;

    let nextest = has("cargo-nextest");
    let mut command = cargo();
    if nextest {
        command.args(["nextest", "run", "--status-level=pass"]);
    } else {
        // Doctests are a stage of their own, because nextest does not run them. But with `--tests`, cargo
        // does not build the examples that tests deploy.
        build::tests(build)?;
        command.args(["test", "--quiet", "--no-fail-fast", "--tests"]);
    }
    command.args(build).arg("--").args(filters).env(SKIP_FILE, &skip_file);
    command.envs(program.map(|program| (build::PROGRAM_UNDER_TEST, program)));

    let output = if nextest { Output::Stderr } else { Output::Stdout };
    let mut passed = 0;
    let (ok, lines) = tee(&mut command, output, |line| {
        let is_pass = matches!(nextest_result(line), Some(("PASS", _)));
        passed += u64::from(is_pass);
        !is_pass || passed.is_multiple_of(PROGRESS_EVERY)
    })?;
    let mut tally = if nextest { nextest_tally(&lines) } else { cargo_tally(&lines) };
    if !ok && tally.failed.is_empty() {
        tally.add(Tally::failure("unit and integration tests"));
    }

    for line in fs::read_to_string(&skip_file)?.lines() {
        tally.passed = tally.passed.saturating_sub(1);
        tally.skipped.push(line.to_owned());
    }
    fs::remove_file(&skip_file)?;
    Ok(tally)
}

fn doc_tests(arguments: &Arguments) -> anyhow::Result<Tally> {
    let mut command = cargo();
    command.args(["test", "--quiet", "--doc", "--no-fail-fast"]).args(packages(arguments));
    // A package without a library has no doctests, and cargo would report an error.
    if let Some(package) = &arguments.package
        && !has_library(package)?
    {
        return Ok(Tally::default());
    }

    let (ok, lines) = tee(&mut command, Output::Stdout, |_| true)?;
    let mut tally = cargo_tally(&lines);
    if !ok && tally.failed.is_empty() {
        tally.add(Tally::failure("doctests"));
    }
    Ok(tally)
}

fn has_library(package: &str) -> anyhow::Result<bool> {
    let metadata = run::metadata()?;
    let packages = metadata["packages"].as_array().context("no packages")?;
    let found = packages.iter().find(|found| found["name"] == package);
    let targets = found.and_then(|found| found["targets"].as_array());
    Ok(targets.into_iter().flatten().any(|target| target["kind"][0] == "lib"))
}

/// Reads what nextest prints at the end: a line with the counts, and then each failed test with its output.
/// The line is like `Summary [ 1.2s] 24 tests run: 23 passed (1 slow), 1 failed, 2 skipped`.
fn nextest_tally(lines: &[String]) -> Tally {
    let mut tally = Tally::default();
    let mut lines = lines.iter().skip_while(|line| !line.trim_start().starts_with("Summary ["));
    let counts = lines.next().and_then(|line| line.split_once("run:"));
    for part in counts.map_or("", |(_, counts)| counts).split(',') {
        if let Some((count, "passed")) = first_words(part) {
            tally.passed += count;
        }
    }

    let mut is_failure = false;
    for line in lines {
        if let Some((status, name)) = nextest_result(line) {
            is_failure = !matches!(status, "SLOW" | "LEAK" | "PASS");
            if is_failure {
                tally.failed.push(name.to_owned());
            }
        } else if is_failure
            && line.starts_with("    ")
            && let Some(failed) = tally.failed.last_mut()
        {
            append_detail(failed, line);
        }
    }
    tally
}

/// Reads a result of nextest, `FAIL [ 0.143s] (3/3) package test`. Returns the status, and the package
/// with the test.
fn nextest_result(line: &str) -> Option<(&str, &str)> {
    let (status, rest) = line.split_once(" [")?;
    let (seconds, rest) = rest.split_once("s] (")?;
    seconds.trim_start_matches(['>', ' ']).parse::<f64>().ok()?;
    let (_, name) = rest.split_once(") ")?;
    Some((status.trim(), name))
}

/// Adds a line of output to the entry of a failed test, unless the entry is too long already.
fn append_detail(failed: &mut String, line: &str) {
    if !line.trim().is_empty() && failed.lines().count() <= DETAIL_LINES_MAX {
        failed.push('\n');
        failed.push_str(line);
    }
}

/// The number and the word that a part of a summary begins with, such as `23 passed (1 slow)`.
fn first_words(part: &str) -> Option<(u64, &str)> {
    let mut words = part.split_whitespace();
    Some((words.next()?.parse().ok()?, words.next()?))
}

/// Adds up libtest's lines, `test result: ok. 13 passed; 0 failed; 1 ignored; …`. Before such a line, libtest
/// lists the failed tests, each on an indented line.
pub fn cargo_tally(lines: &[String]) -> Tally {
    let mut tally = Tally::default();
    let mut is_list = false;
    for line in lines {
        if let Some((_, counts)) =
            line.strip_prefix("test result: ").and_then(|rest| rest.split_once(". "))
        {
            for part in counts.split(';') {
                if let Some((count, "passed")) = first_words(part) {
                    tally.passed += count;
                }
            }
        }

        is_list = line == "failures:" || is_list && line.starts_with("    ");
        if is_list && let Some(name) = line.strip_prefix("    ") {
            tally.failed.push(name.to_owned());
        }
    }
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn the_summary_of_nextest_gives_the_passed_count_and_the_failures() {
        let output = lines(
            "        FAIL [   0.143s] (2/5) halfmoon-log trims
     Summary [   1.2s] 5 tests run: 3 passed (1 slow), 1 failed, 1 timed out, 2 skipped
        SLOW [> 60.000s] (1/5) halfmoon-log fills
        FAIL [   0.143s] (2/5) halfmoon-log trims
  stderr ───

    assertion `left == right` failed
     TIMEOUT [ 300.012s] (5/5) halfmoon-cli::cluster starts
error: test run failed",
        );
        let trims = "halfmoon-log trims\n    assertion `left == right` failed";
        let failed = vec![trims.to_owned(), "halfmoon-cli::cluster starts".to_owned()];
        assert_eq!(nextest_tally(&output), Tally { passed: 3, failed, ..Tally::default() });
        assert_eq!(nextest_tally(&lines("")), Tally::default());
    }

    #[test]
    fn the_results_of_libtest_give_the_passed_count_and_the_failures() {
        let output = lines(
            "failures:

---- trims stdout ----
assertion failed

failures:
    trims

test result: FAILED. 12 passed; 1 failed; 0 ignored; 0 measured; 3 filtered out; finished in 0.47s
test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.01s",
        );
        let failed = vec!["trims".to_owned()];
        assert_eq!(cargo_tally(&output), Tally { passed: 14, failed, ..Tally::default() });
    }
}

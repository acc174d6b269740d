//! `cargo xtask mongodb`: tests the feature `mongodb`, with real servers. The feature changes those of Tokio,
//! so half of the tests are built again. The clusters are made of the command from the wheel, which has it.

use std::path::Path;

use crate::run::{Output, Tally, cargo, has, tee};
use crate::test::cargo_tally;
use crate::{build, python};

/// The argument of cargo that turns the feature on.
pub(crate) const FEATURE: &str = "--features=halfmoon-cli/mongodb";

/// The names of the tests that need the feature have this part.
pub(crate) const FILTER: &str = "mongo::";

pub(crate) fn run() -> anyhow::Result<Tally> {
    if let Some(why) = why_unavailable().or_else(python::why_unavailable) {
        return Ok(Tally::skip("mongodb", why));
    }

    let program = python::command_from_wheel()?;
    build::tests(&["--workspace", FEATURE])?;
    tests(&["--tests", "--workspace"], FILTER, Some(&program))
}

/// Plants the bugs that only a real server shows.
pub(crate) fn planted_bugs() -> anyhow::Result<Tally> {
    match why_unavailable() {
        Some(why) => Ok(Tally::skip("the planted bugs of MongoDB", why)),
        None => tests(&["--lib", "--workspace"], "on_a_replica_set_each_planted_bug", None),
    }
}

fn why_unavailable() -> Option<&'static str> {
    (!has("mongod") || !has("mongos")).then_some("it needs `mongod` and `mongos`")
}

/// Runs the tests whose names contain `filter`. `targets` are arguments of cargo.
fn tests(targets: &[&str], filter: &str, program: Option<&Path>) -> anyhow::Result<Tally> {
    let mut command = cargo();
    command.args(["test", "--quiet", "--no-fail-fast", FEATURE]).args(targets);
    // A test has up to seven servers, and may take longer than nextest allows.
    command.args(["--", filter, "--test-threads=1", "--nocapture"]);
    command.envs(program.map(|program| (build::PROGRAM_UNDER_TEST, program)));

    let (ok, lines) = tee(&mut command, Output::Stdout, |_| true)?;
    let mut tally = cargo_tally(&lines);
    if !ok && tally.failed.is_empty() {
        tally.add(Tally::failure("mongodb"));
    }
    Ok(tally)
}

//! `cargo xtask mongodb`: tests the feature `mongodb`, with real servers. The feature changes those of Tokio,
//! so half of the tests are built again. The clusters are made of the command from the wheel, which has it.

use crate::run::{Output, Tally, cargo, has, tee};
use crate::test::cargo_tally;
use crate::{build, python};

/// The argument of cargo that turns the feature on.
pub(crate) const FEATURE: &str = "--features=halfmoon-cli/mongodb";

pub(crate) fn run() -> anyhow::Result<Tally> {
    if !has("mongod") || !has("mongos") {
        return Ok(Tally::skip("mongodb", "it needs `mongod` and `mongos`"));
    }
    if let Some(why) = python::why_unavailable() {
        return Ok(Tally::skip("mongodb", why));
    }

    let program = python::command_from_wheel()?;
    build::tests(&["--workspace", FEATURE])?;
    let mut command = cargo();
    command.args(["test", "--quiet", "--no-fail-fast", "--tests", "--workspace", FEATURE]);
    // A test has up to seven servers, and may take longer than nextest allows.
    command.args(["--", "mongo::", "--test-threads=1", "--nocapture"]);
    command.env(build::PROGRAM_UNDER_TEST, program);

    let (ok, lines) = tee(&mut command, Output::Stdout, |_| true)?;
    let mut tally = cargo_tally(&lines);
    if !ok && tally.failed.is_empty() {
        tally.add(Tally::failure("mongodb"));
    }
    Ok(tally)
}

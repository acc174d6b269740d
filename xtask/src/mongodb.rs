//! `cargo xtask mongodb`: lints and tests the feature `mongodb`, with real servers. The feature changes
//! those of Tokio, so half of the tree is built again. No other check has it.

use crate::run::{Output, Tally, cargo, has, tee};
use crate::test::cargo_tally;
use crate::{build, ci};

/// The argument of cargo that turns the feature on.
pub(crate) const FEATURE: &str = "--features=halfmoon-cli/mongodb";

pub(crate) fn run() -> anyhow::Result<Tally> {
    let mut tally = ci::lint("clippy", &[FEATURE, "--all-targets", "--", "-D", "warnings"])?;
    if !has("mongod") || !has("mongos") {
        tally.add(Tally::skip("mongodb", "it needs `mongod` and `mongos`"));
        return Ok(tally);
    }

    let program = build::released_with(&[FEATURE])?.join("halfmoon");
    build::tests(&["--workspace", FEATURE])?;
    let mut command = cargo();
    command.args(["test", "--quiet", "--no-fail-fast", "--tests", "--workspace", FEATURE]);
    // A test has up to seven servers, and may take longer than nextest allows.
    command.args(["--", "mongo::", "--test-threads=1", "--nocapture"]);
    command.env(build::PROGRAM_UNDER_TEST, program);

    let (ok, lines) = tee(&mut command, Output::Stdout, |_| true)?;
    tally.add(cargo_tally(&lines));
    if !ok && tally.failed.is_empty() {
        tally.add(Tally::failure("mongodb"));
    }
    Ok(tally)
}

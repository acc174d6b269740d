//! Checks the scripts of the web page, with a linter and against the types of the HTTP API.

use std::process::Command;

use crate::run::{Tally, has, root, succeeds};

pub(crate) fn lint() -> anyhow::Result<Tally> {
    const NAME: &str = "eslint and tsc";
    if !has("npm") {
        return Ok(Tally::skip(NAME, "no npm here; install Node.js 26"));
    }

    let npm = |arguments: &[&str]| {
        succeeds(
            Command::new("npm").args(arguments).current_dir(root().join("engine/gateway/page")),
        )
    };
    let is_installed = npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"])?;
    Ok(Tally::of(NAME, is_installed && npm(&["run", "check"])?))
}

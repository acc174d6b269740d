//! Questions to git.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;

/// Runs git in a repository. Returns what it prints, without the last line break.
pub(crate) fn ask(repository: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(repository).stdin(Stdio::null());
    let output = git.output().context("cannot run git")?;
    let why = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "git {}: {}", arguments.join(" "), why.trim());
    Ok(String::from_utf8(output.stdout)?.trim_end_matches('\n').to_owned())
}

/// The hash of the commit that is checked out.
pub(crate) fn head(repository: &Path) -> anyhow::Result<String> {
    ask(repository, &["rev-parse", "HEAD"])
}

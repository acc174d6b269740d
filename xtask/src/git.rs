//! Questions to git.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;

use crate::run::root;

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

/// Whether the workspace's commit has the tag of its version.
pub(crate) fn is_release() -> bool {
    let tags = ask(root(), &["tag", "--points-at", "HEAD"]).unwrap_or_default();
    tags.lines().any(|tag| tag == concat!("v", env!("CARGO_PKG_VERSION")))
}

//! Where a new project gets the Rust SDK from.

use std::iter::repeat_n;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;

use super::Files;

/// The sources of the SDK and the manifest of their workspace, each with its path.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sdk_files.rs"));
/// The folder of their copy in a project.
const COPY: &str = "vendor/halfmoon";
/// The tables of a manifest that a build of a library reads.
const NEEDED: [&str; 6] = [
    "[package]",
    "[features]",
    "[dependencies]",
    "[lib]",
    "[workspace.package]",
    "[workspace.dependencies]",
];

/// The source of the dependency, in TOML, and the files that the project needs for it.
pub(super) fn source(given: Option<&Path>, project: &Path) -> anyhow::Result<(String, Files)> {
    // A string of JSON is also one of TOML.
    let Some(given) = given else { return Ok((format!("path = \"{COPY}/ffi/sdk\""), copy())) };
    if let Some(url) = given.to_str().and_then(git_url) {
        return Ok((format!("git = {}", json!(url)), Files::new()));
    }

    let sdk = given.canonicalize().ok().filter(|sdk| sdk.join("src/serve.rs").exists());
    let sdk = sdk.with_context(|| {
        format!(
            "{} is not the SDK; name a git URL of Halfmoon or the folder ffi/sdk of a clone, or leave out \
             --sdk",
            given.display()
        )
    })?;
    let relative = given.is_relative().then(|| seen_from(project, &sdk)).flatten();
    let path = serde_json::to_string(&relative.unwrap_or(sdk))
        .context("cannot write the path of the SDK")?;
    Ok((format!("path = {path}"), Files::new()))
}

/// Cargo does not take git's short form `USER@HOST:PATH`.
fn git_url(text: &str) -> Option<String> {
    if text.contains("://") {
        return Some(text.strip_prefix("git+").unwrap_or(text).to_owned());
    }
    let (host, path) =
        text.split_once(':').filter(|(host, _)| host.contains('@') && !host.contains('/'))?;
    Some(format!("ssh://{host}/{}", path.trim_start_matches('/')))
}

/// The way to `sdk` from a project that may not exist yet.
fn seen_from(project: &Path, sdk: &Path) -> Option<PathBuf> {
    let project = std::path::absolute(project).ok()?;
    let existing = project.ancestors().find(|folder| folder.exists())?;
    let project = existing.canonicalize().ok()?.join(project.strip_prefix(existing).ok()?);

    let shared = project.components().zip(sdk.components()).take_while(|(a, b)| a == b).count();
    let up = repeat_n(Component::ParentDir, project.components().count() - shared);
    Some(up.chain(sdk.components().skip(shared)).collect())
}

fn copy() -> Files {
    let copy = |&(path, text): &(&str, &str)| {
        let text = if path.ends_with("Cargo.toml") { needed_tables(text) } else { text.to_owned() };
        (format!("{COPY}/{path}"), text)
    };
    FILES.iter().map(copy).collect()
}

/// A manifest without what names files that the copy lacks. That of the workspace loses its own package.
fn needed_tables(manifest: &str) -> String {
    let is_workspace = manifest.starts_with("[workspace]");
    let mut is_needed = false;
    let keeps = |line: &&str| {
        if line.starts_with('[') {
            is_needed =
                NEEDED.contains(&line.trim_end()) && is_workspace == line.starts_with("[workspace");
        }
        is_needed && !line.starts_with('#')
    };
    manifest.split_inclusive('\n').filter(keeps).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_written_as_cargo_takes_it_and_a_relative_path_stays_relative() {
        let source = |given: &str| source(Some(Path::new(given)), Path::new("ffi/shop")).unwrap().0;
        assert_eq!(source("https://example.org/a.git"), r#"git = "https://example.org/a.git""#);
        assert_eq!(source("git@example.org:b/a.git"), r#"git = "ssh://git@example.org/b/a.git""#);
        assert_eq!(source("ffi/sdk"), r#"path = "../sdk""#);
    }
}

//! The licences of the crates that a program links. Packages and wheels carry them in one file.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;

use crate::run::cargo;

pub(crate) const FILE: &str = "LICENSE-THIRD-PARTY";
/// How the names of the files with such texts begin.
const NAMES: [&str; 6] = ["COPYING", "COPYRIGHT", "LICENCE", "LICENSE", "NOTICE", "UNLICENSE"];

/// The text of that file for the package in this folder, with all of its features.
pub(crate) fn of(folder: &Path) -> anyhow::Result<String> {
    let ask = |arguments: &[&str]| {
        let output = cargo()
            .current_dir(folder)
            .args(arguments)
            .args(["--locked", "--all-features"])
            .output()?;
        anyhow::ensure!(
            output.status.success(),
            "cargo: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    };
    let tree = ask(&["tree", "--edges=normal,no-proc-macro", "--prefix=none"])?;
    let linked: BTreeSet<&str> = tree.lines().collect();
    let metadata: Value = serde_json::from_str(&ask(&["metadata", "--format-version=1"])?)?;

    let mut notices =
        "This program links the following crates. Their licences follow the list.\n\n".to_owned();
    let mut users_of: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in metadata["packages"].as_array().context("no packages")? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // The lines of our own crates also have a path, so they do not match.
        let name = format!("{} v{}", field("name"), field("version"));
        if !linked.contains(name.as_str()) {
            continue;
        }

        writeln!(notices, "{name}  {}  {}", field("license"), field("repository"))?;
        let files =
            licence_files(Path::new(field("manifest_path")).parent().context("no folder")?)?;
        if files.is_empty() {
            writeln!(
                notices,
                "    Its source has no text of that licence. Authors: {}",
                package["authors"]
            )?;
        }
        for file in files {
            let text = String::from_utf8_lossy(&fs::read(file)?).trim().to_owned();
            users_of.entry(text).or_default().insert(name.clone());
        }
    }

    for (text, users) in users_of {
        write!(notices, "\n{:=<80}\n{}\n\n{text}\n", "", Vec::from_iter(users).join("\n"))?;
    }
    Ok(notices)
}

/// Also those in deeper folders, because some crates bring a library in C.
fn licence_files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type()?.is_dir() {
            files.extend(licence_files(&entry.path())?);
        } else if NAMES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".RS") {
            files.push(entry.path());
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_notices_have_what_is_linked_and_nothing_of_the_tests() {
        let notices = super::of(&crate::run::root().join("ffi/c")).unwrap();
        assert!(notices.contains("\nxxhash-rust v") && notices.contains("Boost Software License"));
        assert!(!notices.contains("proptest") && !notices.contains("halfmoon-wire"));
    }
}

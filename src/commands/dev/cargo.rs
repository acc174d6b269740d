//! Builds a project in Rust, and finds the files that the build has read.

use std::fs;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;

use super::dependencies::paths_in;
use super::watch::Inputs;

/// The keys of cargo's messages that matter here.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Message {
    package_id: String,
    manifest_path: Option<PathBuf>,
    target: Target,
    executable: Option<PathBuf>,
    message: Diagnostic,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Target {
    kind: Vec<String>,
    src_path: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Diagnostic {
    rendered: Option<String>,
}

/// Returns the executable of the project. Cargo and the compiler print why there is none. Also after an
/// error, `inputs` has the files in which it may be mended.
pub(super) fn build(project: &Path, inputs: &mut Inputs) -> anyhow::Result<Vec<u8>> {
    inputs.insert(project.join("Cargo.toml"));
    add_sources(&project.join("src"), inputs);

    let has_colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let format = if has_colours { "json-diagnostic-rendered-ansi" } else { "json" };
    let mut cargo = Command::new("cargo");
    // Cargo and rustup look for their settings from the working directory upwards.
    cargo.args(["build", "--message-format", format]).current_dir(project);
    let output = cargo.stderr(Stdio::inherit()).output().context("cannot run cargo")?;

    let mut executables = Vec::new();
    for line in output.stdout.split(|byte| *byte == b'\n') {
        // A macro may print other lines.
        let Ok(message) = serde_json::from_slice::<Message>(line) else { continue };
        if let Some(text) = &message.message.rendered {
            write!(std::io::stderr(), "{text}").ok();
        }
        if message.package_id.contains("path+file://") {
            inputs.extend(message.manifest_path);
            let Target { kind, src_path } = &message.target;
            // The directory of a build script is the whole package.
            match src_path.parent() {
                Some(directory) if kind != &["custom-build"] => add_sources(directory, inputs),
                Some(_) => inputs.extend([src_path.clone()]),
                None => {}
            }
        }
        executables.extend(message.executable);
    }
    ensure!(output.status.success(), "{} is not deployed", project.display());

    let executable = only_one(project, &executables)?;
    // These include the files of `include_str!`.
    let dependencies = fs::read_to_string(executable.with_extension("d")).unwrap_or_default();
    inputs.extend(paths_in(&dependencies).map(|path| project.join(path)));
    fs::read(executable).with_context(|| format!("cannot read {}", executable.display()))
}

fn only_one<'a>(project: &Path, executables: &'a [PathBuf]) -> anyhow::Result<&'a Path> {
    match executables {
        [executable] => Ok(executable),
        [] => {
            bail!("{} has no program; name the directory of a package with one", project.display())
        }
        [first, ..] => bail!(
            "{} has {} programs; name one, as in `halfmoon dev {}`, and run `cargo build` yourself",
            project.display(),
            executables.len(),
            first.display()
        ),
    }
}

/// Adds a directory, and the sources below it. Links to directories are not followed.
fn add_sources(directory: &Path, inputs: &mut Inputs) {
    // Cargo marks its own directory with this file.
    if directory.join("CACHEDIR.TAG").exists() || !inputs.insert(directory.to_owned()) {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            add_sources(&path, inputs);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            inputs.insert(path);
        }
    }
}

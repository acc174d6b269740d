//! Where a new project gets the SDK from.

use std::fs;
use std::iter::repeat_n;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;
use toml::{Table, Value};

use super::Files;

/// The sources of the SDK and the manifest of their workspace, each with its path.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sdk_files.rs"));
/// The folder of their copy. It is not in `vendor`, which `cargo vendor` empties.
pub(super) const COPY: &str = "halfmoon-sdk";

/// Where a project gets the SDK from.
pub(super) struct Source {
    /// The source of the dependency, in TOML.
    pub(super) dependency: String,
    /// The folder of the copy that the command has chosen, as the project sees it.
    pub(super) copy: Option<String>,
    /// The files of that copy, unless it exists.
    pub(super) files: Files,
}

/// The source for a project. The members of a workspace share one copy, because a program can have only one.
pub(super) fn source(
    given: Option<&Path>,
    project: &Path,
    workspace: Option<&Path>,
) -> anyhow::Result<Source> {
    if let Some(given) = given {
        return Ok(Source {
            dependency: given_source(given, project)?,
            copy: None,
            files: Files::new(),
        });
    }

    let shared = workspace.map(|root| root.join(COPY));
    let folder = shared.as_ref().and_then(|shared| seen_from(project, shared));
    let folder = folder.map_or(COPY.to_owned(), |folder| folder.display().to_string());
    let files =
        if shared.is_some_and(|shared| shared.exists()) { Files::new() } else { copy(&folder)? };
    Ok(Source { dependency: format!("path = \"{folder}/ffi/sdk\""), copy: Some(folder), files })
}

fn given_source(given: &Path, project: &Path) -> anyhow::Result<String> {
    // A string of JSON is also one of TOML.
    if let Some(url) = given.to_str().and_then(git_url) {
        return Ok(format!("git = {}", json!(url)));
    }

    let places = [given.to_owned(), given.join("ffi/sdk"), given.join(COPY).join("ffi/sdk")];
    let sdk = places
        .iter()
        .find(|sdk| sdk.join("src/serve.rs").exists())
        .and_then(|sdk| sdk.canonicalize().ok());
    let sdk = sdk.with_context(|| {
        format!(
            "{} is not the SDK; name a git URL of Halfmoon, a clone, or a project with a copy, or leave out \
             --sdk",
            given.display()
        )
    })?;
    let relative = given.is_relative().then(|| seen_from(project, &sdk)).flatten();
    let path = serde_json::to_string(&relative.unwrap_or(sdk))
        .context("cannot write the path of the SDK")?;
    Ok(format!("path = {path}"))
}

/// The root of the workspace around a project, if its members include the project.
pub(super) fn workspace_of(project: &Path) -> Option<PathBuf> {
    let project = resolved(project)?;
    let (root, workspace) = project.ancestors().skip(1).find_map(|folder| {
        let mut manifest: Table =
            fs::read_to_string(folder.join("Cargo.toml")).ok()?.parse().ok()?;
        Some((folder, manifest.remove("workspace")?))
    })?;

    let listed = |key| workspace.get(key).and_then(Value::as_array).into_iter().flatten();
    let paths = |key| listed(key).filter_map(Value::as_str).map(|path| root.join(path));
    // With `*` in the root, the copy would have to be a member, too.
    let is_member = |path: PathBuf| {
        path == project || path == project.with_file_name("*") && path != root.join("*")
    };
    (paths("members").any(is_member) && !paths("exclude").any(|path| project.starts_with(path)))
        .then(|| root.to_owned())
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

/// The real path of a project that may not exist yet.
fn resolved(project: &Path) -> Option<PathBuf> {
    let project = std::path::absolute(project).ok()?;
    let existing = project.ancestors().find(|folder| folder.exists())?;
    Some(existing.canonicalize().ok()?.join(project.strip_prefix(existing).ok()?))
}

/// The way to `sdk` from such a project.
fn seen_from(project: &Path, sdk: &Path) -> Option<PathBuf> {
    let project = resolved(project)?;
    let shared = project.components().zip(sdk.components()).take_while(|(a, b)| a == b).count();
    let up = repeat_n(Component::ParentDir, project.components().count() - shared);
    Some(up.chain(sdk.components().skip(shared)).collect())
}

/// The copy for a project in Rust.
fn copy(folder: &str) -> anyhow::Result<Files> {
    copy_without(folder, "ffi/c/")
}

/// The copy for a project in C or C++. Cargo builds it by itself, even if a workspace is around it.
pub(super) fn copy_for_c() -> anyhow::Result<Files> {
    let mut files = copy_without(COPY, "ffi/postgres/")?;
    let manifest = files.iter_mut().find(|(path, _)| path.ends_with("ffi/c/Cargo.toml"));
    manifest.context("no manifest")?.1 += "\n[workspace]\n";
    Ok(files)
}

fn copy_without(folder: &str, left_out: &str) -> anyhow::Result<Files> {
    let (_, root) = FILES.iter().find(|(path, _)| *path == "Cargo.toml").context("no manifest")?;
    let workspace = &root.parse::<Table>()?["workspace"];

    let mut files =
        vec![(format!("{folder}/rustfmt.toml"), "disable_all_formatting = true\n".to_owned())];
    for &(path, text) in
        FILES.iter().filter(|(path, _)| *path != "Cargo.toml" && !path.starts_with(left_out))
    {
        let is_manifest = path.ends_with("Cargo.toml");
        let text = if is_manifest {
            standing_alone(text.parse()?, workspace).to_string()
        } else {
            text.to_owned()
        };
        files.push((format!("{folder}/{path}"), text));
    }
    Ok(files)
}

/// A manifest that inherits nothing, so that its package builds in any workspace. It has no tests, whose
/// files the copy lacks.
fn standing_alone(mut manifest: Table, workspace: &Value) -> Table {
    manifest.retain(|name, _| ["package", "features", "dependencies"].contains(&name));
    for (name, table) in &mut manifest {
        for (key, value) in table.as_table_mut().into_iter().flatten() {
            if let Some(own) = value.as_table_mut()
                && own.remove("workspace").is_some()
            {
                let inherited = workspace[name][key].clone();
                *value =
                    if name == "package" { inherited } else { dependency(inherited, own).into() };
            }
        }
    }
    let off = ["test", "doctest", "bench"].map(|key| (key.to_owned(), false.into()));
    manifest.insert("lib".to_owned(), Table::from_iter(off).into());
    manifest
}

/// A dependency of the workspace, with what a package adds to it. Each package is two folders deep.
fn dependency(inherited: Value, own: &Table) -> Table {
    let mut whole = if let Value::Table(table) = inherited {
        table
    } else {
        Table::from_iter([("version".to_owned(), inherited)])
    };
    if let Some(Value::String(path)) = whole.get_mut("path") {
        path.insert_str(0, "../../");
    }
    for (key, value) in own.clone() {
        match (whole.get_mut(&key), value) {
            (Some(Value::Array(features)), Value::Array(more)) => features.extend(more),
            (_, value) => drop(whole.insert(key, value)),
        }
    }
    whole
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_written_as_cargo_takes_it_and_a_relative_path_stays_relative() {
        let source = |given: &str| given_source(Path::new(given), Path::new("ffi/shop")).unwrap();
        assert_eq!(source("https://example.org/a.git"), r#"git = "https://example.org/a.git""#);
        assert_eq!(source("git@example.org:b/a.git"), r#"git = "ssh://git@example.org/b/a.git""#);
        assert_eq!(source("ffi/sdk"), r#"path = "../sdk""#);
    }
}

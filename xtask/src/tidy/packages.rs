//! Checks which packages depend on each other, and which of them have unsafe code.

use std::collections::BTreeSet;

use anyhow::Context as _;
use serde_json::Value;

use super::source::{has_unsafe_code, is_test_file};
use super::{TextFile, Violation};

/// What a package may do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// No I/O, no clock, no lock, no unsafe code.
    Pure,
    /// I/O, but no unsafe code.
    Impure,
    /// I/O, and unsafe code in at most this many files.
    Unsafe { files: usize },
}

struct Package {
    name: &'static str,
    kind: Kind,
    /// The packages of this workspace that this one may depend on. They come before it in [`PACKAGES`].
    may_use: &'static [&'static str],
    /// Whether the package may also depend on all packages in [`NODE_PACKAGES`].
    is_node: bool,
}

impl Package {
    fn may_use(&self, name: &str) -> bool {
        self.may_use.contains(&name) || self.is_node && NODE_PACKAGES.contains(&name)
    }
}

const fn package(name: &'static str, kind: Kind, may_use: &'static [&'static str]) -> Package {
    Package { name, kind, may_use, is_node: false }
}

/// A package with code of a node. It uses the transports and the metadata store.
const fn node(name: &'static str, may_use: &'static [&'static str]) -> Package {
    Package { name, kind: Impure, may_use, is_node: true }
}

use Kind::{Impure, Pure, Unsafe};

/// All packages of the workspace. Each comes after those that it may depend on.
const PACKAGES: &[Package] = &[
    package("halfmoon-wire", Pure, &[]),
    package("halfmoon-order", Pure, &["halfmoon-wire"]),
    package("halfmoon-log", Pure, &["halfmoon-wire"]),
    package("halfmoon-fold", Pure, &["halfmoon-wire"]),
    package("halfmoon-index", Pure, &["halfmoon-wire"]),
    package("halfmoon-protocol", Pure, &["halfmoon-wire"]),
    package("halfmoon-fuzz", Impure, &["halfmoon-wire"]),
    package("halfmoon-transport", Impure, &["halfmoon-wire"]),
    package("halfmoon-reactor", Unsafe { files: 2 }, &["halfmoon-transport"]),
    package("halfmoon-files", Impure, &["halfmoon-reactor"]),
    package("halfmoon-tls", Impure, &["halfmoon-wire"]),
    package("halfmoon-api", Impure, &["halfmoon-wire", "halfmoon-tls"]),
    package("halfmoon-meta", Impure, &["halfmoon-wire", "halfmoon-tls"]),
    package(
        "halfmoon-tcp",
        Impure,
        &["halfmoon-wire", "halfmoon-transport", "halfmoon-reactor", "halfmoon-tls"],
    ),
    package(
        "halfmoon-rdma",
        Unsafe { files: 3 },
        &["halfmoon-wire", "halfmoon-transport", "halfmoon-reactor", "halfmoon-tcp"],
    ),
    package("halfmoon-channel", Unsafe { files: 2 }, &["halfmoon-wire", "halfmoon-transport"]),
    package("halfmoon-crash", Unsafe { files: 3 }, &[]),
    package("halfmoon", Impure, &["halfmoon-api", "halfmoon-channel", "halfmoon-crash"]),
    package("halfmoon-c", Unsafe { files: 7 }, &["halfmoon", "halfmoon-channel", "halfmoon-crash"]),
    package("halfmoon-c-client", Unsafe { files: 3 }, &["halfmoon-api"]),
    package("halfmoon-connections", Impure, &[]),
    package("halfmoon-postgres", Impure, &["halfmoon", "halfmoon-connections"]),
    node("halfmoon-sequencer", &["halfmoon-order"]),
    node("halfmoon-storage", &["halfmoon-log", "halfmoon-fold", "halfmoon-files"]),
    node("halfmoon-backup", &["halfmoon-fold", "halfmoon-storage", "halfmoon-files"]),
    node("halfmoon-verify", &["halfmoon-order", "halfmoon-protocol", "halfmoon-storage"]),
    node("halfmoon-client", &["halfmoon-index"]),
    package(
        "halfmoon-registry",
        Impure,
        &["halfmoon-wire", "halfmoon-protocol", "halfmoon-channel"],
    ),
    package(
        "halfmoon-host",
        Impure,
        &[
            "halfmoon-wire",
            "halfmoon-transport",
            "halfmoon-protocol",
            "halfmoon-channel",
            "halfmoon-client",
            "halfmoon-registry",
        ],
    ),
    package(
        "halfmoon-roots",
        Impure,
        &[
            "halfmoon-wire",
            "halfmoon-transport",
            "halfmoon-protocol",
            "halfmoon-channel",
            "halfmoon-client",
            "halfmoon-registry",
            "halfmoon-host",
            "halfmoon-api",
        ],
    ),
    package("halfmoon-feeds", Impure, &["halfmoon-wire", "halfmoon-api", "halfmoon-roots"]),
    package("halfmoon-sandbox", Unsafe { files: 1 }, &[]),
    package(
        "halfmoon-workers",
        Impure,
        &[
            "halfmoon-api",
            "halfmoon-crash",
            "halfmoon-channel",
            "halfmoon-client",
            "halfmoon-host",
            "halfmoon-registry",
            "halfmoon-sandbox",
            "halfmoon-transport",
            "halfmoon-wire",
        ],
    ),
    package(
        "halfmoon-gateway",
        Impure,
        &[
            "halfmoon-api",
            "halfmoon-channel",
            "halfmoon-feeds",
            "halfmoon-host",
            "halfmoon-meta",
            "halfmoon-protocol",
            "halfmoon-registry",
            "halfmoon-roots",
            "halfmoon-tls",
            "halfmoon-wire",
            "halfmoon-workers",
        ],
    ),
    node(
        "halfmoon-engine",
        &[
            "halfmoon-workers",
            "halfmoon-gateway",
            "halfmoon-protocol",
            "halfmoon-channel",
            "halfmoon-client",
            "halfmoon-registry",
            "halfmoon-host",
            "halfmoon-roots",
            "halfmoon-sandbox",
            "halfmoon-connections",
        ],
    ),
    node(
        "halfmoon-cluster",
        &["halfmoon-sequencer", "halfmoon-storage", "halfmoon-gateway", "halfmoon-engine"],
    ),
    node(
        "halfmoon-bench",
        &[
            "halfmoon",
            "halfmoon-storage",
            "halfmoon-verify",
            "halfmoon-channel",
            "halfmoon-client",
            "halfmoon-cluster",
            "halfmoon-host",
        ],
    ),
    node(
        "halfmoon-cli",
        &[
            "halfmoon-storage",
            "halfmoon-backup",
            "halfmoon-client",
            "halfmoon-workers",
            "halfmoon-gateway",
            "halfmoon-engine",
            "halfmoon-cluster",
            "halfmoon-bench",
            "halfmoon-verify",
            "halfmoon",
        ],
    ),
    Package {
        kind: Unsafe { files: 1 },
        ..node(
            "halfmoon-sim",
            &[
                "halfmoon-log",
                "halfmoon-fold",
                "halfmoon-protocol",
                "halfmoon-sequencer",
                "halfmoon-storage",
                "halfmoon-channel",
                "halfmoon-client",
                "halfmoon-registry",
                "halfmoon-host",
                "halfmoon-roots",
                "halfmoon-feeds",
            ],
        )
    },
    package(
        "halfmoon-cost",
        Impure,
        &[
            "halfmoon-wire",
            "halfmoon-order",
            "halfmoon-log",
            "halfmoon-index",
            "halfmoon-transport",
            "halfmoon-reactor",
            "halfmoon-tcp",
            "halfmoon-rdma",
            "halfmoon-client",
            "halfmoon-protocol",
            "halfmoon-channel",
            "halfmoon-registry",
            "halfmoon-host",
            "halfmoon-roots",
            "halfmoon-meta",
            "halfmoon-sequencer",
            "halfmoon-storage",
        ],
    ),
    package("halfmoon-programs", Impure, &["halfmoon", "halfmoon-postgres"]),
    package("xtask", Impure, &[]),
    package(
        "halfmoon-faults",
        Impure,
        &[
            "halfmoon-wire",
            "halfmoon-api",
            "halfmoon-cluster",
            "halfmoon-bench",
            "halfmoon-programs",
            "xtask",
        ],
    ),
];

/// The packages that nodes of all roles use.
const NODE_PACKAGES: [&str; 8] = [
    "halfmoon-wire",
    "halfmoon-transport",
    "halfmoon-reactor",
    "halfmoon-tcp",
    "halfmoon-rdma",
    "halfmoon-meta",
    "halfmoon-tls",
    "halfmoon-api",
];

/// Crates that a pure package may depend on: buffers, maps, codecs, hashes, error types.
const PURE_MAY_USE: &[&str] = &[
    "blake3",
    "bytemuck",
    "bytes",
    "crc-fast",
    "hashbrown",
    "indexmap",
    "rustc-hash",
    "thiserror",
    "xxhash-rust",
];

/// The Python SDK is not part of the workspace. This is its manifest, and the most files with unsafe code.
const PYTHON: (&str, usize) = ("ffi/python/Cargo.toml", 1);

pub(super) fn check(metadata: &Value, files: &[TextFile]) -> anyhow::Result<Vec<Violation>> {
    let mut violations = Vec::from_iter(count_unsafe_files(PYTHON.0, PYTHON.1, files));
    for member in members(metadata)? {
        let name = member["name"].as_str().context("a package without a name")?;
        let manifest = relative(member["manifest_path"].as_str().unwrap_or_default());
        let Some(package) = PACKAGES.iter().find(|package| package.name == name) else {
            let message =
                format!("package {name} is not in the table of xtask/src/tidy/packages.rs");
            violations.push(Violation::new(&manifest, 0, message));
            continue;
        };
        violations.extend(check_dependencies(package, member, &manifest));
        violations.extend(check_unsafe_code(package, member, &manifest, files));
        if package.kind == Pure {
            violations.extend(check_bans(&manifest, files));
        }
    }
    Ok(violations)
}

/// The packages of the workspace.
pub(super) fn members(metadata: &Value) -> anyhow::Result<impl Iterator<Item = &Value>> {
    let ids: BTreeSet<&str> = metadata["workspace_members"]
        .as_array()
        .context("no workspace members")?
        .iter()
        .filter_map(Value::as_str)
        .collect();
    let packages = metadata["packages"].as_array().context("no packages")?;
    let is_member =
        move |package: &&Value| package["id"].as_str().is_some_and(|id| ids.contains(id));
    Ok(packages.iter().filter(is_member))
}

/// The path of a file relative to the root of the workspace.
pub(super) fn relative(path: &str) -> String {
    let root = crate::run::root().to_string_lossy();
    path.strip_prefix(&*root).unwrap_or(path).trim_start_matches('/').to_owned()
}

fn check_dependencies(package: &Package, member: &Value, manifest: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for dependency in member["dependencies"].as_array().into_iter().flatten() {
        // Tests may depend on anything.
        if dependency["kind"] == "dev" {
            continue;
        }
        let name = dependency["name"].as_str().unwrap_or_default();
        let is_member = PACKAGES.iter().any(|package| package.name == name);
        if is_member && !package.may_use(name) {
            let message = format!("{} must not depend on {name}", package.name);
            violations.push(Violation::new(manifest, 0, message));
        }
        if !is_member && package.kind == Pure && !PURE_MAY_USE.contains(&name) {
            let message = format!("{} is pure and must not depend on {name}", package.name);
            violations.push(Violation::new(manifest, 0, message));
        }
    }
    violations
}

/// If a package may have unsafe code, this counts the files that have some. In all other packages,
/// `#![forbid(unsafe_code)]` has to be in the main file of each target.
fn check_unsafe_code(
    package: &Package,
    member: &Value,
    manifest: &str,
    files: &[TextFile],
) -> Vec<Violation> {
    if let Unsafe { files: files_max } = package.kind {
        return Vec::from_iter(count_unsafe_files(manifest, files_max, files));
    }

    let mut violations = Vec::new();
    for target in member["targets"].as_array().into_iter().flatten() {
        let path = relative(target["src_path"].as_str().unwrap_or_default());
        let Some(file) = files.iter().find(|file| file.path == path) else { continue };
        if is_in_src(manifest, &path) && !file.text.contains("#![forbid(unsafe_code)]") {
            violations.push(Violation::new(&path, 1, "#![forbid(unsafe_code)] is missing"));
        }
        if !is_in_src(manifest, &path) && has_unsafe_code(&file.text) {
            violations.push(Violation::new(&path, 1, "unsafe code"));
        }
    }
    violations
}

fn count_unsafe_files(manifest: &str, files_max: usize, files: &[TextFile]) -> Option<Violation> {
    let unsafe_files: Vec<&str> = files
        .iter()
        .filter(|file| is_in_src(manifest, &file.path) && file.path.ends_with(".rs"))
        .filter(|file| !is_test_file(&file.path) && has_unsafe_code(&file.text))
        .map(|file| file.path.as_str())
        .collect();
    let message =
        format!("unsafe code in more than {files_max} files: {}", unsafe_files.join(", "));
    (unsafe_files.len() > files_max).then(|| Violation::new(manifest, 0, message))
}

/// Whether a file is in the folder `src` beside this manifest.
fn is_in_src(manifest: &str, path: &str) -> bool {
    let folder = manifest.strip_suffix("Cargo.toml").unwrap_or(manifest);
    path.strip_prefix(folder).is_some_and(|rest| rest.starts_with("src/"))
}

/// Checks that a pure package has the `clippy.toml` that bans clocks, locks and files. The file is the same
/// in all pure packages.
fn check_bans(manifest: &str, files: &[TextFile]) -> Option<Violation> {
    let folder = manifest.strip_suffix("Cargo.toml").unwrap_or(manifest);
    let find = |path: &str| files.iter().find(|file| file.path == path);
    let path = format!("{folder}clippy.toml");
    let Some(file) = find(&path) else {
        let message = "missing: a pure package bans clocks, locks and files";
        return Some(Violation::new(&path, 0, message));
    };
    let model = find("transport/wire/clippy.toml")?;
    let differs = file.text != model.text;
    differs.then(|| Violation::new(&path, 0, format!("differs from {}", model.path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_may_use_only_earlier_ones_and_a_pure_one_only_pure_ones() {
        for (index, package) in PACKAGES.iter().enumerate() {
            for used in package.may_use {
                let position = PACKAGES.iter().position(|other| other.name == *used);
                assert!(
                    position.is_some_and(|position| position < index),
                    "{} on {used}",
                    package.name
                );
            }
            let is_pure = |name: &str| PACKAGES.iter().any(|p| p.name == name && p.kind == Pure);
            assert!(package.kind != Pure || package.may_use.iter().all(|name| is_pure(name)));
        }
    }

    #[test]
    fn the_python_sdk_has_a_limit_for_unsafe_code_too() {
        let no_members = serde_json::json!({"workspace_members": [], "packages": []});
        let files = ["buffers", "step"].map(|name| TextFile {
            path: format!("ffi/python/src/{name}.rs"),
            text: "unsafe { read() }".to_owned(),
        });
        assert_eq!(check(&no_members, &files[..1]).unwrap().len(), 0);
        assert_eq!(check(&no_members, &files).unwrap().len(), 1);
    }

    #[test]
    fn a_dependency_that_the_table_does_not_allow_is_a_violation() {
        let wire = PACKAGES.first().unwrap();
        let member = serde_json::json!({"dependencies": [
            {"name": "halfmoon-order", "kind": null},
            {"name": "tokio", "kind": null},
            {"name": "bytemuck", "kind": null},
            {"name": "proptest", "kind": "dev"},
        ]});
        let violations = check_dependencies(wire, &member, "Cargo.toml");
        let messages: Vec<_> = violations.iter().map(|violation| &*violation.message).collect();
        assert_eq!(
            messages,
            [
                "halfmoon-wire must not depend on halfmoon-order",
                "halfmoon-wire is pure and must not depend on tokio"
            ]
        );
    }
}

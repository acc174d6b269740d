//! `cargo xtask bindings`: makes the bindings of libibverbs that every build gives to `rdma-sys`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::run::{self, Tally, has, root};

const FILE: &str = "transport/rdma/bindgen/bindings.rs.in";

/// The options with a pattern. They are taken from the build script of `rdma-sys`.
const PATTERNS: [&str; 6] = [
    "allowlist_function",
    "allowlist_type",
    "blocklist_type",
    "bitfield_enum",
    "constified_enum_module",
    "rustified_enum",
];

/// The other options. The types of threads come from the crate `libc`, because their sizes depend on the
/// processor.
const OPTIONS: [&str; 7] = [
    "--blocklist-type=_*(pthread|atomic_wide)_.*",
    "--no-derive-debug",
    "--no-doc-comments",
    "--no-layout-tests",
    "--no-prepend-enum-name",
    "--size_t-is-usize",
    "--disable-untagged-union",
];

/// Writes the bindings.
pub(crate) fn command() -> anyhow::Result<Tally> {
    fs::write(root().join(FILE), heading()? + &generate()?)?;
    Ok(Tally::default())
}

/// Checks that the bindings are what [`command`] writes. That needs the same versions of the tools.
pub(crate) fn check() -> anyhow::Result<Tally> {
    let known = fs::read_to_string(root().join(FILE)).context(FILE)?;
    let heading = match heading() {
        Ok(heading) => heading,
        Err(why) => return Ok(Tally::skip("bindings", why)),
    };
    let Some(known) = known.strip_prefix(&heading) else {
        return Ok(Tally::skip(
            "bindings",
            format!("{FILE} is from other versions than those here"),
        ));
    };
    let verdict = (known == generate()?).then_some(());
    Ok(Tally::judged("bindings", verdict.ok_or("they differ: run `cargo xtask bindings`")))
}

/// The first line of the file, with the versions that this machine has.
fn heading() -> anyhow::Result<String> {
    anyhow::ensure!(has("bindgen"), "bindgen is missing (packages bindgen and libclang-dev)");
    let bindgen = output(Command::new("bindgen").arg("--version"))?;
    let versions =
        output(Command::new("pkg-config").args(["--modversion", "libibverbs", "librdmacm"]))
            .context("the headers are missing (packages libibverbs-dev and librdmacm-dev)")?;
    let (bindgen, version) = (bindgen.trim(), versions.lines().next().unwrap_or_default());
    Ok(format!("// Made by `cargo xtask bindings`, with {bindgen}, for libibverbs {version}.\n"))
}

fn generate() -> anyhow::Result<String> {
    let folder = folder_of_rdma_sys()?;
    let mut bindgen = Command::new("bindgen");
    bindgen.arg(folder.join("src/bindings.h")).args(OPTIONS).current_dir(root());
    for line in fs::read_to_string(folder.join("build.rs"))?.lines() {
        let call = line.trim().strip_prefix('.').and_then(|call| call.split_once("(\""));
        if let Some((option, rest)) = call.filter(|(option, _)| PATTERNS.contains(option))
            && let Some((pattern, _)) = rest.split_once('"')
        {
            bindgen.arg(format!("--{}={pattern}", option.replace('_', "-")));
        }
    }
    output(&mut bindgen)
}

fn folder_of_rdma_sys() -> anyhow::Result<PathBuf> {
    let metadata = run::metadata()?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let package = packages.find(|package| package["name"] == "rdma-sys");
    let manifest = package.and_then(|package| package["manifest_path"].as_str());
    Ok(Path::new(manifest.context("rdma-sys is no dependency")?).with_file_name(""))
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

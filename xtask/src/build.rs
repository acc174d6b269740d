//! Builds the programs that checks run.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use crate::git;
use crate::run::{Output, Tally, cargo, must_run, root, succeeds, target, tee};

/// The packages that checks run with optimizations, as cargo arguments. Each build names all of them, and an
/// example. Otherwise, most packages would get different features each time, and would be rebuilt.
const OPTIMIZED: &[&str] = &[
    "--package=halfmoon-cli",
    "--package=halfmoon-sim",
    "--package=halfmoon-cost",
    "--package=halfmoon-programs",
    "--example=programs",
];

/// The commit of the last release, 0.9.0.
const LAST_RELEASE: &str = "ae0ca259";

/// The variable that names the command which `tests/cluster` runs.
pub(crate) const PROGRAM_UNDER_TEST: &str = "PROGRAM_UNDER_TEST";

/// Builds `halfmoon` with optimizations, and returns its path.
pub fn program() -> anyhow::Result<PathBuf> {
    Ok(released()?.join("halfmoon"))
}

/// Builds `halfmoon` without optimizations, and returns its path.
pub(crate) fn debug_program() -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--quiet", "--workspace", "--bin=halfmoon", "--example=relay"]);
    anyhow::ensure!(succeeds(&mut command)?, "halfmoon does not build");
    Ok(target().join("debug/halfmoon"))
}

/// Builds `halfmoon` of the last release, and returns its path.
pub(crate) fn last_release() -> anyhow::Result<PathBuf> {
    let folder = target().join(format!("release-{LAST_RELEASE}"));
    let archive = folder.with_extension("tar");
    fs::create_dir_all(&folder)?;
    git::ask(root(), &["archive", &format!("--output={}", archive.display()), LAST_RELEASE])?;
    // The files get the time of the commit, so a second build has nothing to do.
    must_run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&folder))?;

    let mut command = cargo();
    command.args(["build", "--quiet", "--release", "--locked", "--target-dir=target"]);
    anyhow::ensure!(succeeds(command.current_dir(&folder))?, "the last release does not build");
    Ok(folder.join("target/release/halfmoon"))
}

pub(crate) fn all_tests() -> anyhow::Result<Tally> {
    tests(&["--workspace"]).map(|()| Tally::default())
}

pub(crate) fn all_optimized() -> anyhow::Result<Tally> {
    released().map(|_| Tally::default())
}

/// Builds tests, and the programs that they run. `packages` are arguments of cargo.
pub(crate) fn tests(packages: &[&str]) -> anyhow::Result<()> {
    let mut command = cargo();
    command.args(["test", "--no-run"]).args(packages);
    let is_progress = |line: &str| !line.trim_start().starts_with("Executable ");
    let (is_built, _) = tee(&mut command, Output::Stderr, is_progress)?;
    anyhow::ensure!(is_built, "the tests do not build");
    Ok(())
}

/// Returns a script that runs `halfmoon` with a planted bug: its reactor never flushes. Only the build for
/// the tests can have this bug.
pub fn without_flushes() -> anyhow::Result<PathBuf> {
    let script = debug_program()?.with_file_name("halfmoon-without-flushes");
    fs::write(&script, "#!/bin/sh\nPLANTED_NO_FLUSH=1 exec \"${0%/*}/halfmoon\" \"$@\"\n")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

/// Builds the program of `tests/faults`, and returns its path. It is not optimized: such a build aborts at a
/// panic, and would leave mounts and processes behind.
pub(crate) fn faults() -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    // With an example, all packages get the features that they have in tests. So they are built only once.
    command.args([
        "build",
        "--quiet",
        "--workspace",
        "--bin=halfmoon-faults",
        "--example=programs",
    ]);
    anyhow::ensure!(succeeds(&mut command)?, "the tests of faults do not build");
    Ok(target().join("debug/halfmoon-faults"))
}

/// Builds the programs with the profile `checks`. Returns their folder.
pub fn released() -> anyhow::Result<PathBuf> {
    let examples = [
        "--example=relay",
        "--example=orders",
        "--example=large_values",
        "--example=events",
        "--example=update",
    ];
    optimized(&[&["--bins"], &examples[..]].concat())
}

/// Builds the simulator with the profile `checks`, and returns its path. `options` are arguments of cargo.
pub(crate) fn simulator(options: &[&str]) -> anyhow::Result<PathBuf> {
    Ok(optimized(&[&["--bin=halfmoon-sim"], options].concat())?.join("halfmoon-sim"))
}

fn optimized(arguments: &[&str]) -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--quiet", "--profile=checks"]).args(OPTIMIZED).args(arguments);
    // The command is not printed, because the standard output of `sim --json` has nothing but the JSON.
    anyhow::ensure!(command.status()?.success(), "the programs do not build");
    Ok(target().join("checks"))
}

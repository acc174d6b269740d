//! Profile-guided optimization: a first build of the command counts its branches under some loads, and the
//! second one lays out its code by these counts.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::Context as _;

use crate::run::{has, must_run, succeeds, target};

/// The arguments of the benchmarks that train a build.
const LOADS: [&str; 4] = [
    "functions --rounds=2 --tail-seconds=0 --overload-seconds=0 --transport=tcp",
    "travel --rounds=1 --load=20,80",
    "contention --quick",
    "ops --rounds=20",
];

/// What the compiler needs for the first build, besides the place of the counts.
const COUNTING: [&str; 4] = [
    // The slow link changes no count. To turn it off in the profile would change the names of all functions.
    "-Clto=off",
    "-Clinker-plugin-lto=no",
    // Zig cannot link the code that writes the counts.
    "-Clinker=cc",
    // Otherwise it keeps the unused functions of rdma-sys, which call a library that is not linked.
    "-Clink-arg=-Wl,--gc-sections,-zstart-stop-gc",
];

/// The library by which a build is compared with its counts. The command itself may have no names.
const CHECKED: &str = "halfmoon_storage";

#[derive(clap::Args, Default)]
pub(crate) struct Training {
    /// Build the command once, without profile-guided optimization
    #[arg(long)]
    no_pgo: bool,
}

/// Builds the command with `second`, and returns its path. If LLVM's tools are there, `first` makes the build
/// that is trained. Both must use the same tool and features: counts belong to the names of functions, and
/// these depend on how cargo is run.
pub(crate) fn build(
    first: &mut Command,
    second: &mut Command,
    profile: &str,
    training: &Training,
) -> anyhow::Result<PathBuf> {
    if training.no_pgo || profile == "dev" {
        return build_in(&target(), second, profile);
    }
    let Some(tool) = profdata()? else {
        eprintln!("this build is not profile-guided; for that: rustup component add llvm-tools");
        return build_in(&target(), second, profile);
    };
    let folder = target().join("pgo");
    let (counts, merged) = (folder.join("counts"), folder.join(format!("{profile}.profdata")));

    let generate = format!("-Cprofile-generate={}", counts.display());
    add_flags(first, &[&COUNTING[..], &[&generate]].concat());
    build_in(&folder, first, profile)
        .and_then(|program| train(&program, &counts))
        .context("the training has failed; --no-pgo builds without it")?;

    // Code that has not run, such as that of RDMA, is left out. With counts of 0, it would be made small.
    must_run(Command::new(&tool).args(["merge", "--sparse", "--output"]).args([&merged, &counts]))?;
    add_flags(second, &[&format!("-Cprofile-use={}", merged.display())]);
    let program = build_in(&target(), second, profile)?;

    let counted = Command::new(&tool).args(["show", "--function", CHECKED]).arg(merged).output()?;
    let library = fs::read(newest_library(
        &program.with_file_name("build").join(CHECKED.replace('_', "-")),
    )?)?;
    anyhow::ensure!(
        shares_function(&String::from_utf8(counted.stdout)?, &library),
        "the counts fit no function of the second build; --no-pgo builds without them"
    );
    Ok(program)
}

/// The last build of [`CHECKED`] in the folder of its package.
fn newest_library(folder: &Path) -> anyhow::Result<PathBuf> {
    let is_library = |entry: &fs::DirEntry| {
        entry.file_name().to_string_lossy().starts_with(&format!("lib{CHECKED}-"))
            && entry.path().extension().is_some_and(|extension| extension == "rlib")
    };
    let outputs =
        fs::read_dir(folder)?.flatten().flat_map(|it| fs::read_dir(it.path().join("out")));
    let builds = outputs.flatten().flatten().filter(is_library);
    let newest = builds.max_by_key(|entry| entry.metadata().and_then(|it| it.modified()).ok());
    Ok(newest.with_context(|| format!("{} has no {CHECKED}", folder.display()))?.path())
}

/// Whether the library has a function that `llvm-profdata show` has listed. The compiler ignores counts that
/// fit no name, and does not say so.
fn shares_function(listing: &str, library: &[u8]) -> bool {
    let library = String::from_utf8_lossy(library);
    let names = listing.lines().filter_map(|line| line.trim().strip_suffix(':'));
    names.filter(|name| name.contains(CHECKED)).any(|name| library.contains(name))
}

fn train(program: &Path, counts: &Path) -> anyhow::Result<()> {
    if counts.exists() {
        fs::remove_dir_all(counts)?;
    }
    fs::create_dir(counts)?;
    for load in LOADS {
        let mut bench = Command::new(program);
        bench.arg("bench").args(load.split(' ')).current_dir(counts);
        // The user's settings may name a real cluster.
        anyhow::ensure!(succeeds(bench.env_clear())?, "`bench {load}` has failed");
    }
    Ok(())
}

/// Runs a build in this folder, and returns the path of the command.
fn build_in(folder: &Path, build: &mut Command, profile: &str) -> anyhow::Result<PathBuf> {
    // With a target, the flags of the compiler do not hold for build scripts and macros.
    let host = rustc("--print=host-tuple")?;
    build.args(["--profile", profile, "--target", &host]).env("CARGO_TARGET_DIR", folder);
    anyhow::ensure!(succeeds(build)?, "the command does not build");
    Ok(folder.join(host).join(if profile == "dev" { "debug" } else { profile }).join("halfmoon"))
}

/// Adds flags of the compiler to those in `RUSTFLAGS`.
fn add_flags(build: &mut Command, flags: &[&str]) {
    let own = env::var("RUSTFLAGS").unwrap_or_default();
    let all: Vec<_> = own.split_whitespace().chain(flags.iter().copied()).collect();
    build.env("CARGO_ENCODED_RUSTFLAGS", all.join("\x1f"));
}

/// The program that merges counts. It has to be of the compiler's version of LLVM.
pub(crate) fn profdata() -> anyhow::Result<Option<PathBuf>> {
    let of_rustup = Path::new(&rustc("--print=target-libdir")?).with_file_name("bin/llvm-profdata");
    if of_rustup.exists() {
        return Ok(Some(of_rustup));
    }
    let version = rustc("-vV")?;
    let major = version.split_once("LLVM version: ").and_then(|(_, rest)| rest.split('.').next());
    let name = format!("llvm-profdata-{}", major.context("rustc names no version of LLVM")?);
    Ok(has(&name).then(|| name.into()))
}

/// What the compiler prints for this option.
fn rustc(option: &str) -> anyhow::Result<String> {
    let output = Command::new("rustc").arg(option).output().context("cannot run rustc")?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_fit_only_a_build_whose_functions_have_the_same_hashes() {
        let listing = "Counters:\n  _ZN16halfmoon_storage4turn17h01E:\n    Counters: 3\n";
        assert!(shares_function(listing, b"\xff_ZN16halfmoon_storage4turn17h01E\0"));
        assert!(!shares_function(listing, b"Counters\xff_ZN16halfmoon_storage4turn17h02E\0"));
    }
}

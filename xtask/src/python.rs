//! `cargo xtask python`: builds, lints and tests the Python SDK, in a virtual environment of its own.
//! Also `cargo xtask wheels`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::build::{self, PROGRAM_UNDER_TEST};
use crate::run::{self, Tally, announce, must_run, outside_package, root, succeeds, target};
use crate::{notices, pgo};

const NAME: &str = "the Python SDK";
/// The code in Python that is outside of the SDK's folder, as seen from there.
const OUTSIDE: [&str; 3] = ["../../bench/chores", "../../examples/tickets", "../../xtask/site"];
/// The linker of Zig links against an older C library than that of this machine.
const ZIG: &str = "ziglang==0.17.1";
/// With these, a wheel runs from glibc 2.28 on, as in Debian 10 and RHEL 8.
const PORTABLE: [&str; 3] = ["--zig", "--compatibility", "manylinux_2_28"];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The profile of cargo; `dev` builds faster
    #[arg(long, default_value = "release")]
    profile: String,
    #[command(flatten)]
    training: pgo::Training,
}

/// Makes the wheels of the SDK and of the command, and one without native code for clients.
pub(crate) fn wheels(Arguments { profile, training }: &Arguments) -> anyhow::Result<()> {
    install_tools()?;
    must_run(tool("pip").args(["install", "--quiet", ZIG]))?;
    for package in [".", "ffi/python"].map(|folder| root().join(folder)) {
        fs::write(package.join(notices::FILE), notices::of(&package)?)?;
    }
    let wheels = target().join("wheels");
    let sdk = build_wheel(profile, &PORTABLE, &wheels)?;
    make_pure_wheel(&sdk, &wheels.join("client"))?;

    let [mut first, mut second] = ["maturin"; 2].map(tool);
    for maturin in [&mut first, &mut second] {
        maturin.current_dir(root()).arg("build").args(PORTABLE);
    }
    pgo::build(
        first.arg("--auditwheel=skip"),
        second.arg("--out").arg(&wheels),
        profile,
        training,
    )?;
    println!("to install: pip install {}/*.whl", wheels.display());
    Ok(())
}

/// Makes the wheels and installs them, as one of many checks.
pub(crate) fn check_wheels() -> anyhow::Result<Tally> {
    if let Some(why) = why_unavailable() {
        return Ok(Tally::skip("wheels", why));
    }
    let mut tally = Tally::judged("wheels", command_from_wheel().map(drop));
    if pgo::profdata()?.is_none() {
        tally.add(Tally::skip("the profile-guided wheel", "rustup component add llvm-tools"));
    }
    Ok(tally)
}

/// Makes the wheels, and installs them as a user does. Returns the command that they have brought.
pub(crate) fn command_from_wheel() -> anyhow::Result<PathBuf> {
    let training = pgo::Training::default();
    once_per_run("wheels", || wheels(&Arguments { profile: "release".to_owned(), training }))?;

    let environment = folder().join("installed");
    let program = |name: &str| environment.join("bin").join(name);
    must_run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&environment))?;
    let mut pip = Command::new(program("pip"));
    let wheels = fs::read_dir(target().join("wheels"))?.flatten().map(|wheel| wheel.path());
    // The folder with the wheel for clients is there, too.
    must_run(pip.args(["install", "--quiet"]).args(wheels.filter(|path| path.is_file())))?;
    must_run(Command::new(program("python")).args(["-c", "import halfmoon._native"]))?;
    must_run(Command::new(program("halfmoon")).arg("--version"))?;
    Ok(program("halfmoon"))
}

/// Builds the SDK into a folder, which then has nothing else. Returns the path of the wheel.
fn build_wheel(profile: &str, options: &[&str], folder: &Path) -> anyhow::Result<PathBuf> {
    // The folder may not exist yet.
    fs::remove_dir_all(folder).ok();
    let mut maturin = tool("maturin");
    maturin.args(["build", "--strip"]).args(options);
    must_run(maturin.args(["--profile", profile, "--out"]).arg(folder))?;
    only_entry(folder)
}

fn make_pure_wheel(sdk: &Path, into: &Path) -> anyhow::Result<()> {
    let unpacked = folder().join("unpacked");
    fs::remove_dir_all(&unpacked).ok();
    must_run(tool("wheel").args(["unpack", "--dest"]).args([&unpacked, sdk]))?;
    let files = only_entry(&unpacked)?;
    fs::remove_file(files.join("halfmoon/_native.abi3.so"))?;

    fs::create_dir(into)?;
    must_run(tool("wheel").args(["pack", "--dest-dir"]).args([into, &files]))?;
    let tags = ["tags", "--remove", "--python-tag=py3", "--abi-tag=none", "--platform-tag=any"];
    must_run(tool("wheel").args(tags).arg(only_entry(into)?))
}

fn only_entry(folder: &Path) -> anyhow::Result<PathBuf> {
    let entry = fs::read_dir(folder)?.next().context("a tool has made no file")?;
    Ok(entry?.path())
}

/// Lints and tests.
pub(crate) fn run() -> anyhow::Result<Tally> {
    let mut tally = Tally::timed("lints of Python", lint)?;
    tally.add(Tally::timed("tests of Python", || test(&build::debug_program()?))?);
    Ok(tally)
}

pub(crate) fn lint() -> anyhow::Result<Tally> {
    with_sdk(|| {
        let mut tally = Tally::default();
        let everywhere = [&["--config=pyproject.toml", "."], &OUTSIDE[..]].concat();
        for (name, command) in [
            ("cargo fmt in ffi/python", in_package("cargo").args(["fmt", "--check"])),
            (
                "clippy in ffi/python",
                in_package("cargo").args(["clippy", "-q", "--", "-Dwarnings"]),
            ),
            ("ruff format", tool("ruff").args(["format", "--check"]).args(&everywhere)),
            ("ruff check", tool("ruff").arg("check").args(&everywhere)),
            ("mypy", &mut tool("mypy")),
            (
                "mypy outside of the SDK",
                tool("mypy").args(OUTSIDE).env("MYPYPATH", OUTSIDE.join(":")),
            ),
        ] {
            announce(command);
            tally.add(Tally::judged(name, must_run(command)));
        }
        Ok(tally)
    })
}

/// Runs the tests. Their clusters are made of `program`.
pub(crate) fn test(program: &Path) -> anyhow::Result<Tally> {
    let mut pytest = tool("pytest");
    pytest.args(["--quiet", "-rfEs"]).env(PROGRAM_UNDER_TEST, program);
    // The tests with clusters mostly wait, so there are more of them than processors.
    pytest.args(["--numprocesses=3", "--dist=worksteal"]);
    with_sdk(|| Ok(Tally::of("pytest", succeeds(&mut pytest)?)))
}

/// Packs the orders of `chaos --programs`, and returns the bundle. `None`: this machine has no Python.
pub fn orders() -> anyhow::Result<Option<PathBuf>> {
    let bundle = folder().join("orders.zip");
    let mut pack = tool("python");
    pack.args(["-m", "halfmoon.bundle", "tests/apps/random_orders.py"]).arg(&bundle);
    let tally = with_sdk(|| Ok(Tally::judged("the bundle of orders", must_run(&mut pack))))?;
    anyhow::ensure!(tally.failed.is_empty(), "{}", tally.failed.join("\n"));
    Ok(tally.skipped.is_empty().then_some(bundle))
}

/// Runs checks once the SDK is built and installed.
fn with_sdk(checks: impl FnOnce() -> anyhow::Result<Tally>) -> anyhow::Result<Tally> {
    if let Some(why) = why_unavailable() {
        return Ok(Tally::skip(NAME, why));
    }
    match once_per_run("sdk", install) {
        Ok(()) => checks(),
        Err(why) => Ok(Tally::judged(NAME, Err(why))),
    }
}

/// Several stages need the SDK and the wheels, some of them side by side. Only the first one of a run makes
/// each.
fn once_per_run(name: &str, make: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    fs::create_dir_all(folder())?;
    let lock = fs::File::create(folder().join(format!("{name}.lock")))?;
    lock.lock()?;
    let stamp = folder().join(format!("{name}.made-by"));
    if !fs::read_to_string(&stamp).is_ok_and(|run| run == run::id()) {
        make()?;
        fs::write(stamp, run::id())?;
    }
    Ok(())
}

/// Why this machine cannot make a virtual environment.
pub(crate) fn why_unavailable() -> Option<&'static str> {
    let probe = "import ensurepip, sys; sys.exit(sys.version_info < (3, 11))";
    let is_missing = must_run(Command::new("python3").args(["-c", probe])).is_err();
    is_missing.then_some("no Python 3.11 or later with venv here; install python3-venv")
}

fn install() -> anyhow::Result<()> {
    install_tools()?;
    let wheel = build_wheel("dev", &[], &folder().join("wheels"))?;
    must_run(tool("pip").args(["install", "--quiet", "--force-reinstall", "--no-deps"]).arg(wheel))
}

fn install_tools() -> anyhow::Result<()> {
    let files = ["ffi/python/requirements-dev.txt", "examples/tickets/requirements.txt"];
    make_environment(&folder().join("venv"), &files)
}

/// Makes a virtual environment, unless it exists, and installs what these files of the repository name.
pub(crate) fn make_environment(environment: &Path, requirements: &[&str]) -> anyhow::Result<()> {
    let pip = environment.join("bin/pip");
    if !pip.exists() {
        must_run(Command::new("python3").args(["-m", "venv"]).arg(environment))?;
    }
    let options = requirements.iter().map(|file| format!("--requirement={file}"));
    must_run(Command::new(pip).args(["install", "--quiet"]).args(options).current_dir(root()))
}

/// The folder of the virtual environment and of the builds.
fn folder() -> PathBuf {
    target().join("python")
}

/// A program of the virtual environment.
fn tool(name: &str) -> Command {
    let programs = folder().join("venv/bin");
    let mut command = in_package(programs.join(name));
    // maturin finds Zig through this Python.
    command.env("CARGO_ZIGBUILD_PYTHON_PATH", programs.join("python"));
    command
}

fn in_package(program: impl AsRef<Path>) -> Command {
    let mut command = outside_package(program.as_ref());
    command.current_dir(root().join("ffi/python")).env("CARGO_TARGET_DIR", folder());
    command
}

//! Runs other programs, and counts their results.

use std::io::{BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;

/// The results of a number of checks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: u64,
    /// The names of failed checks. Each name may be followed by the cause, on the same line or on indented
    /// lines.
    pub(crate) failed: Vec<String>,
    /// Checks that could not run on this machine, and why: `name: why`.
    pub(crate) skipped: Vec<String>,
    /// How long each stage took.
    pub(crate) times: Vec<(&'static str, Duration)>,
}

impl Tally {
    /// One check that passed or failed.
    pub(crate) fn of(name: &str, ok: bool) -> Self {
        if ok { Self { passed: 1, ..Self::default() } } else { Self::failure(name) }
    }

    /// One check with its verdict. A failure is also printed at once.
    pub(crate) fn judged(name: &str, verdict: Result<(), impl std::fmt::Display>) -> Self {
        let Err(why) = verdict else { return Self::of(name, true) };
        let failure = format!("{name}: {why:#}");
        println!("failed: {failure}");
        Self::failure(failure)
    }

    /// One check that failed. `name` may include the cause.
    pub(crate) fn failure(name: impl Into<String>) -> Self {
        Self { failed: vec![name.into()], ..Self::default() }
    }

    /// One check that could not run on this machine.
    pub(crate) fn skip(name: &str, why: impl std::fmt::Display) -> Self {
        Self { skipped: vec![format!("{name}: {why}")], ..Self::default() }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed.extend(other.failed);
        self.skipped.extend(other.skipped);
        self.times.extend(other.times);
    }

    /// Runs a stage of checks, and adds its results and its time.
    pub(crate) fn stage(
        &mut self,
        name: &'static str,
        checks: impl FnOnce() -> anyhow::Result<Self>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        self.add(checks()?);
        self.times.push((name, began.elapsed()));
        Ok(())
    }

    /// Runs a stage that is one check.
    pub(crate) fn check(
        &mut self,
        name: &'static str,
        passes: impl FnOnce() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.stage(name, || Ok(Self::of(name, passes()?)))
    }

    /// Prints the time of each stage, then what was skipped, and then what failed.
    pub(crate) fn print_details(&self) {
        for (stage, time) in &self.times {
            println!("{:>5} s  {stage}", time.as_secs());
        }
        for skipped in &self.skipped {
            println!("skipped: {skipped}");
        }
        for failed in &self.failed {
            println!("failed: {failed}");
        }
    }
}

/// The folder of the workspace.
pub(crate) fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().unwrap_or(package)
}

/// The `cargo` that runs this program.
pub(crate) fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// The directory for everything that cargo builds.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Prints a command that is about to run.
pub(crate) fn announce(command: &Command) {
    let words: Vec<_> = std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy())
        .collect();
    let program = words.first().map_or("", |word| word.rsplit('/').next().unwrap_or(word));
    println!("$ {program} {}", words.get(1..).unwrap_or_default().join(" "));
}

/// Runs a command, and shows its output. Returns whether it succeeded.
pub(crate) fn succeeds(command: &mut Command) -> anyhow::Result<bool> {
    announce(command);
    let program = command.get_program().to_string_lossy().into_owned();
    let status = command.stdin(Stdio::null()).status();
    Ok(status.with_context(|| format!("cannot run {program}"))?.success())
}

/// Which output of a program [`tee`] collects.
#[derive(Clone, Copy)]
pub(crate) enum Output {
    Stdout,
    Stderr,
}

/// Runs a command and shows its output. Returns whether it succeeded, and the lines of one of its outputs.
pub(crate) fn tee(command: &mut Command, output: Output) -> anyhow::Result<(bool, Vec<String>)> {
    announce(command);
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::null());
    match output {
        Output::Stdout => command.stdout(Stdio::piped()),
        Output::Stderr => command.stderr(Stdio::piped()),
    };

    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;
    let lines = match output {
        Output::Stdout => child.stdout.take().map(pass_through).transpose()?,
        Output::Stderr => child.stderr.take().map(pass_through).transpose()?,
    };
    Ok((child.wait()?.success(), lines.unwrap_or_default()))
}

/// Prints each line that is read, and returns all lines.
fn pass_through(from: impl Read) -> anyhow::Result<Vec<String>> {
    let mut reader = BufReader::new(from);
    let mut lines = Vec::new();
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 {
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        println!("{text}");
        lines.push(text);
        line.clear();
    }
    Ok(lines)
}

/// Whether a program is in `PATH` or in `/usr/sbin`.
pub(crate) fn has(program: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(program).is_file()))
        || Path::new("/usr/sbin").join(program).is_file()
}

/// The output of `cargo metadata`.
pub(crate) fn metadata() -> anyhow::Result<serde_json::Value> {
    let output = cargo().args(["metadata", "--format-version", "1", "--locked"]).output()?;
    anyhow::ensure!(
        output.status.success(),
        "cargo metadata: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout)
        .context("the output of `cargo metadata` is not valid JSON")
}

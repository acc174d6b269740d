//! Runs other programs, and counts their results.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Instant, SystemTime};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

/// How many words of a command are printed. Only a list of tests has more.
const ANNOUNCED_WORDS_MAX: usize = 16;

/// The variable by which the process of a stage gets the [`id`].
pub(crate) const ID: &str = "HALFMOON_XTASK_RUN";

/// The results of a number of checks.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The number of checks that have passed.
    pub passed: u64,
    /// The names of failed checks. Each name may be followed by the cause, on the same line or on indented
    /// lines.
    pub failed: Vec<String>,
    /// Checks that could not run on this machine, and why: `name: why`.
    pub skipped: Vec<String>,
    /// How long each stage took.
    pub(crate) times: Vec<(String, Time)>,
}

/// How long a stage took.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Time {
    seconds: u64,
    /// The time of all programs that it has run and waited for. It rises on a busy machine.
    processor_seconds: u64,
}

/// The processor time of all programs that this process has waited for.
fn processor_seconds() -> anyhow::Result<u64> {
    let stat = procfs::process::Process::myself()?.stat()?;
    Ok(u64::try_from(stat.cutime + stat.cstime)? / procfs::ticks_per_second())
}

impl Tally {
    /// One check that passed or failed.
    pub fn of(name: &str, ok: bool) -> Self {
        if ok { Self { passed: 1, ..Self::default() } } else { Self::failure(name) }
    }

    /// One check with its verdict. A failure is also printed at once.
    pub fn judged(name: &str, verdict: Result<(), impl std::fmt::Display>) -> Self {
        let Err(why) = verdict else { return Self::of(name, true) };
        let failure = format!("{name}: {why:#}");
        println!("failed: {failure}");
        Self::failure(failure)
    }

    /// One check that failed. `name` may include the cause.
    pub fn failure(name: impl Into<String>) -> Self {
        Self { failed: vec![name.into()], ..Self::default() }
    }

    /// One check that could not run on this machine.
    pub fn skip(name: &str, why: impl std::fmt::Display) -> Self {
        Self { skipped: vec![format!("{name}: {why}")], ..Self::default() }
    }

    /// Adds the results of other checks.
    pub fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed.extend(other.failed);
        self.skipped.extend(other.skipped);
        self.times.extend(other.times);
    }

    /// Runs a stage of checks. Returns its results, with its time. This process must run nothing beside it.
    pub(crate) fn timed(
        name: &str,
        checks: impl FnOnce() -> anyhow::Result<Self>,
    ) -> anyhow::Result<Self> {
        println!("== {name}");
        let (began, used) = (Instant::now(), processor_seconds()?);
        let mut tally = checks()?;
        let (seconds, processor_seconds) = (began.elapsed().as_secs(), processor_seconds()? - used);
        tally.times.push((name.to_owned(), Time { seconds, processor_seconds }));
        Ok(tally)
    }

    /// The path of a new file, in which another process reports its results.
    pub(crate) fn new_file() -> anyhow::Result<PathBuf> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        std::fs::create_dir_all(target())?;
        let (process, number) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        Ok(target().join(format!("tally-{}-{process}-{number}", id())))
    }

    /// Reads such a file, and deletes it.
    pub(crate) fn take(file: &Path) -> anyhow::Result<Self> {
        let tally = serde_json::from_slice(&std::fs::read(file)?)?;
        std::fs::remove_file(file)?;
        Ok(tally)
    }

    /// Prints the details and the closing line. Returns whether all has passed.
    pub(crate) fn conclude(&self, no_skips: bool) -> bool {
        self.print_details();
        let skips_fail = no_skips && !self.skipped.is_empty();
        if skips_fail {
            println!("{} were skipped, and --no-skips was given", self.skipped.len());
        }
        println!("{self}");
        self.failed.is_empty() && !skips_fail
    }

    /// Prints the time of each stage, then what was skipped, and then what failed.
    pub fn print_details(&self) {
        for (stage, Time { seconds, processor_seconds }) in &self.times {
            println!("{seconds:>5} s, {processor_seconds:>5} s of processors  {stage}");
        }
        for skipped in &self.skipped {
            println!("skipped: {skipped}");
        }
        for failed in &self.failed {
            println!("failed: {failed}");
        }
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { passed, failed, skipped, .. } = self;
        write!(f, "{passed} passed, {} failed, {} skipped", failed.len(), skipped.len())
    }
}

/// Runs a command in the folder of the workspace. The command returns whether everything went well.
pub fn main(command: impl FnOnce() -> anyhow::Result<bool>) -> ExitCode {
    let result = std::env::set_current_dir(root()).map_err(anyhow::Error::from);
    match result.and_then(|()| command()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// A name of the command that the user has typed. All its stages have the same one.
pub(crate) fn id() -> &'static str {
    static OF_RUN: LazyLock<String> = LazyLock::new(|| {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        std::env::var(ID).unwrap_or_else(|_| now.as_nanos().to_string())
    });
    &OF_RUN
}

/// Runs two series of checks at the same time. `second` gets a thread of its own.
pub(crate) fn side_by_side(
    first: impl FnOnce() -> anyhow::Result<Tally>,
    second: impl FnOnce() -> anyhow::Result<Tally> + Send,
) -> anyhow::Result<Tally> {
    std::thread::scope(|scope| {
        let second = scope.spawn(second);
        let mut tally = first()?;
        tally.add(second.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        Ok(tally)
    })
}

/// The folder of the workspace.
pub fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().unwrap_or(package)
}

/// The `cargo` that runs this program.
pub fn cargo() -> Command {
    outside_package(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A command without the variables by which `cargo run` describes this package. The build script of `ring`
/// depends on them. So a build with them would rebuild all packages above `ring`, and so would the next build
/// without them.
pub(crate) fn outside_package(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// The directory for everything that cargo builds.
pub fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Prints a command that is about to run.
pub(crate) fn announce(command: &Command) {
    let words: Vec<_> = std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy())
        .collect();
    let program = words.first().map_or("", |word| word.rsplit('/').next().unwrap_or(word));
    let shown = words.get(1..words.len().min(ANNOUNCED_WORDS_MAX)).unwrap_or_default();
    let more = if words.len() > ANNOUNCED_WORDS_MAX { " …" } else { "" };
    println!("$ {program} {}{more}", shown.join(" "));
}

/// Runs a command, and shows its output. Returns whether it succeeded.
pub fn succeeds(command: &mut Command) -> anyhow::Result<bool> {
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
/// Of these lines, it shows only those that `is_shown` accepts.
pub(crate) fn tee(
    command: &mut Command,
    output: Output,
    is_shown: impl FnMut(&str) -> bool,
) -> anyhow::Result<(bool, Vec<String>)> {
    announce(command);
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::null());
    match output {
        Output::Stdout => command.stdout(Stdio::piped()),
        Output::Stderr => command.stderr(Stdio::piped()),
    };

    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;
    let lines = match output {
        Output::Stdout => {
            child.stdout.take().map(|pipe| pass_through(pipe, is_shown)).transpose()?
        }
        Output::Stderr => {
            child.stderr.take().map(|pipe| pass_through(pipe, is_shown)).transpose()?
        }
    };
    Ok((child.wait()?.success(), lines.unwrap_or_default()))
}

/// Prints lines as they are read, and returns all lines.
fn pass_through(
    from: impl Read,
    mut is_shown: impl FnMut(&str) -> bool,
) -> anyhow::Result<Vec<String>> {
    let mut reader = BufReader::new(from);
    let mut lines = Vec::new();
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 {
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        if is_shown(&text) {
            println!("{text}");
        }
        lines.push(text);
        line.clear();
    }
    Ok(lines)
}

/// Whether a program is in `PATH` or in `/usr/sbin`.
pub fn has(program: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(program).is_file()))
        || Path::new("/usr/sbin").join(program).is_file()
}

/// The output of `cargo metadata`, with the dependencies that only packages and wheels have.
pub(crate) fn metadata() -> anyhow::Result<serde_json::Value> {
    let output = cargo()
        .args(["metadata", "--format-version=1", "--locked", crate::mongodb::FEATURE])
        .output()?;
    anyhow::ensure!(
        output.status.success(),
        "cargo metadata: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout)
        .context("the output of `cargo metadata` is not valid JSON")
}

/// Runs a program that must succeed.
pub fn must_run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let why = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{program}: {}", why.trim());
    Ok(())
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    let output = Command::new("id").arg("-u").output();
    output.is_ok_and(|output| output.stdout.trim_ascii() == b"0")
}

//! Gets the manifest of a function binary, by running the binary in the sandbox of functions.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_channel::manifest::{self, PRINTED_MAX_BYTES};
use halfmoon_registry::manifest::Manifest;
use halfmoon_registry::variables::{self, Variables};
use halfmoon_sandbox::{Options, Process, Sandbox};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::bundles::{self, Runnable, Runtimes};
use crate::own_time::OwnTime;
use crate::spawner::LEAKS_VARIABLE;
use crate::{binaries, descendants};

/// The environment variable that makes a function binary print its manifest and exit.
const DESCRIBE_ENV: &str = "HALFMOON_DESCRIBE";
/// How much [own time](crate::own_time) a binary may take to print its manifest.
const PRINT_WITHIN: Duration = Duration::from_secs(10);
/// How long that may take on an overloaded machine. A client waits two minutes for a deployment.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// The pause between two looks at the process.
const LOOK_EVERY: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// The most bytes of the binary's error output that are passed on to the client.
const ERRORS_MAX_BYTES: u64 = 1024;
/// The same for a bundle. These are the last bytes, because a traceback comes after what the program prints.
const TRACEBACK_MAX_BYTES: usize = 4096;

/// Gets the manifests of binaries.
pub trait ManifestReader: Send + Sync {
    /// Runs the executable at `path` so that it prints its manifest, and returns what it prints. Blocks for a
    /// few seconds at most, unless the machine is overloaded.
    fn read_manifest(
        &self,
        path: &Path,
        variables: Variables,
    ) -> Result<Vec<u8>, ReadManifestError>;

    /// Does the same for a bundle.
    fn read_manifest_of_bundle(
        &self,
        bundle: &Runnable,
        variables: Variables,
    ) -> Result<Vec<u8>, ReadManifestError>;
}

/// Why a binary has given no manifest.
#[derive(Debug, thiserror::Error)]
pub enum ReadManifestError {
    /// The binary could not be started.
    #[error("it cannot be run on this machine: {0}")]
    Start(io::Error),
    /// The binary took too long.
    #[error("it did not describe itself within {0:?}")]
    Timeout(Duration),
    /// The machine did not let the binary get far enough.
    #[error("this machine is overloaded: the binary has waited {0:?} for processors or disks")]
    Overloaded(Duration),
    /// The machine has refused a thread that reads what the binary prints.
    #[error("this engine gets no further thread: {0}")]
    NoThread(io::Error),
    /// The binary ended with an error.
    #[error("it ended with {status} when asked to describe itself{}", after_colon(stderr))]
    Failed {
        /// The exit status.
        status: std::process::ExitStatus,
        /// The beginning of its error output.
        stderr: String,
    },
}

impl ReadManifestError {
    /// Whether the error says nothing about the binary.
    #[must_use]
    pub fn is_of_machine(&self) -> bool {
        matches!(self, Self::Overloaded(_) | Self::NoThread(_))
            || matches!(self, Self::Start(error) if error.kind() == io::ErrorKind::WouldBlock)
    }
}

/// The error output with a colon in front, or nothing if it is empty.
fn after_colon(stderr: &str) -> String {
    if stderr.is_empty() { String::new() } else { format!(": {stderr}") }
}

/// Runs each binary in a process of its own.
#[derive(Clone, Debug)]
pub struct SandboxedManifestReader(pub Arc<Sandbox>);

impl ManifestReader for SandboxedManifestReader {
    fn read_manifest(
        &self,
        path: &Path,
        variables: Variables,
    ) -> Result<Vec<u8>, ReadManifestError> {
        let started = binaries::start_executable(&self.0, path, &environment(variables), &[]);
        let (process, [output, errors]) = started.map_err(ReadManifestError::Start)?;
        collect(&process, output, read_on_thread(errors, ERRORS_MAX_BYTES), PRINT_WITHIN)
    }

    fn read_manifest_of_bundle(
        &self,
        bundle: &Runnable,
        variables: Variables,
    ) -> Result<Vec<u8>, ReadManifestError> {
        let started = bundle.start(&self.0, &environment(variables), &[]);
        let (process, [output, errors]) = started.map_err(ReadManifestError::Start)?;
        collect(&process, output, read_end_on_thread(errors), bundles::START_WITHIN)
    }
}

/// The lane version that an engine has to know to take a program with all its declarations; 0 if every engine
/// does. The program describes itself on this machine, in a sandbox, with variables written as `NAME=VALUE`.
/// `scratch` is an empty directory. Blocks.
pub fn lane_version_for(
    program: &[u8],
    variables: &[String],
    runtimes: &Runtimes,
    scratch: &Path,
) -> Result<u16, Box<dyn std::error::Error + Send + Sync>> {
    let options = Options { read: runtimes.paths_to_show(), ..Options::default() };
    let reader = SandboxedManifestReader(Arc::new(Sandbox::new(&options)?));
    let variables = variables::of(&variables::trailer(variables.iter().map(String::as_str))?);

    let path = scratch.join("program");
    let printed = if bundles::is_bundle(program) {
        bundles::unpack(program, &path)?;
        reader.read_manifest_of_bundle(&Runnable::open(&path, runtimes)?, variables)?
    } else {
        binaries::write_executable(&path, program)?;
        reader.read_manifest(&path, variables)?
    };
    Ok(Manifest::parse(&printed)?.needs().map_or(0, |(version, _)| version))
}

/// The environment in which a program describes itself. Its functions and tables may depend on its variables.
fn environment(variables: Variables) -> Vec<(OsString, OsString)> {
    let mut all = variables;
    all.entry(LEAKS_VARIABLE.0.into()).or_insert(LEAKS_VARIABLE.1.into());
    let all = all.into_iter().chain([(DESCRIBE_ENV.into(), "1".into())]);
    all.map(|(name, value)| (name.into(), value.into())).collect()
}

/// Waits for a process that describes itself. Returns its manifest, or else all of its output.
fn collect(
    process: &Process,
    output: OwnedFd,
    errors: io::Result<JoinHandle<Vec<u8>>>,
    within: Duration,
) -> Result<Vec<u8>, ReadManifestError> {
    // A manifest that is cut here is still too long, and is refused later.
    let output = read_on_thread(output, PRINTED_MAX_BYTES as u64);

    let readers =
        output.and_then(|output| Ok([output, errors?])).map_err(ReadManifestError::NoThread);

    let ended = readers.and_then(|readers| wait_for_end(process, within).map(|()| readers));
    // Processes that the binary has started would keep its pipes open.
    process.kill();
    descendants::kill_group(process.pid());
    let status = process.wait().map_err(ReadManifestError::Start)?;

    let [output, errors] = ended?.map(|reader| reader.join().unwrap_or_default());
    if !status.success() {
        let stderr = String::from_utf8_lossy(&errors).trim().to_owned();
        return Err(ReadManifestError::Failed { status, stderr });
    }
    Ok(manifest::find(&output).unwrap_or(&output).to_vec())
}

/// Waits for the end of the process, unless that takes too long.
fn wait_for_end(process: &Process, within: Duration) -> Result<(), ReadManifestError> {
    let began = Instant::now();
    let mut own_time = OwnTime::new(process.pid(), began);
    let pidfd = descendants::open(process.pid());
    let mut fds: Vec<_> = pidfd.iter().map(|pidfd| PollFd::new(pidfd, PollFlags::IN)).collect();

    while !process.has_ended().map_err(ReadManifestError::Start)? {
        if own_time.measure(Instant::now()) >= within {
            return Err(ReadManifestError::Timeout(within));
        }
        if began.elapsed() >= WAIT_MAX {
            return Err(ReadManifestError::Overloaded(WAIT_MAX));
        }
        // If the poll is interrupted, the loop simply runs once more.
        rustix::event::poll(&mut fds, Some(&LOOK_EVERY)).ok();
    }
    Ok(())
}

/// Reads a pipe to its end, and keeps the first `limit` bytes.
fn read_on_thread(pipe: OwnedFd, limit: u64) -> io::Result<JoinHandle<Vec<u8>>> {
    std::thread::Builder::new().spawn(move || {
        let (mut bytes, mut pipe) = (Vec::new(), File::from(pipe));
        // If reading fails, what was read before still counts.
        pipe.by_ref().take(limit).read_to_end(&mut bytes).ok();
        io::copy(&mut pipe, &mut io::sink()).ok();
        bytes
    })
}

/// Reads a pipe to its end, and keeps the last [`TRACEBACK_MAX_BYTES`].
fn read_end_on_thread(pipe: OwnedFd) -> io::Result<JoinHandle<Vec<u8>>> {
    std::thread::Builder::new().spawn(move || {
        let (mut bytes, pipe) = (Vec::new(), File::from(pipe));
        while (&pipe).take(TRACEBACK_MAX_BYTES as u64).read_to_end(&mut bytes).is_ok_and(|n| n > 0)
        {
            bytes.drain(..bytes.len().saturating_sub(TRACEBACK_MAX_BYTES));
        }
        bytes
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// Writes a shell script, which stands for a function binary. The directory has to be kept.
    fn write_script(script: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("binary");
        let script = format!("#!/bin/sh\n{script}\n");
        binaries::write_executable(&path, script.as_bytes()).unwrap();
        (directory, path)
    }

    fn reader() -> SandboxedManifestReader {
        let options = Options::default();
        SandboxedManifestReader(Arc::new(Sandbox::new(&options).unwrap()))
    }

    #[test]
    fn what_a_binary_prints_is_its_manifest() {
        let (_directory, path) = write_script("echo manifest $HALFMOON_DESCRIBE $MODE");
        let variables = [("MODE".to_owned(), "test".to_owned())].into();
        assert_eq!(reader().read_manifest(&path, variables).unwrap(), b"manifest 1 test\n");
    }

    #[test]
    fn a_process_that_a_binary_leaves_behind_is_not_waited_for() {
        let (_directory, path) = write_script("sleep 1000 & echo manifest");
        assert_eq!(reader().read_manifest(&path, Variables::new()).unwrap(), b"manifest\n");
    }

    #[test]
    fn the_error_has_the_status_and_the_error_output_of_a_binary_that_fails() {
        let (_directory, path) = write_script("echo no such thing >&2; exit 3");
        let error = reader().read_manifest(&path, Variables::new()).unwrap_err().to_string();
        assert!(error.contains("no such thing") && error.contains('3'), "{error}");
    }

    #[test]
    fn a_binary_that_does_not_exist_does_not_start() {
        let outcome = reader().read_manifest(Path::new("/nonexistent"), Variables::new());
        assert!(matches!(outcome, Err(ReadManifestError::Start(_))));
    }
}

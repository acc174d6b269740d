//! Gets the manifest of a function binary, by running the binary in the sandbox of functions.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_channel::manifest::{self, PRINTED_MAX_BYTES};
use halfmoon_registry::variables::Variables;
use halfmoon_sandbox::{Process, Sandbox};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::bundles::{self, Runnable};
use crate::lines::lock;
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
/// How long a binary may go on after it has printed its manifest. It may wait for a thread that never ends.
const END_WITHIN: Duration = Duration::from_secs(1);
/// The most bytes of what the binary has printed that are passed on to the client. These are the last bytes.
const QUOTED_MAX_BYTES: usize = 4096;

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
    #[error("it did not describe itself within {within:?}{}", after_colon(printed))]
    Timeout {
        /// The time that it had.
        within: Duration,
        /// Its last lines.
        printed: String,
    },
    /// The machine did not let the binary get far enough.
    #[error("this machine is overloaded: the binary has waited {0:?} for processors or disks")]
    Overloaded(Duration),
    /// The machine has refused a thread that reads what the binary prints.
    #[error("this engine gets no further thread: {0}")]
    NoThread(io::Error),
    /// The binary ended with an error.
    #[error("it ended with {status} when asked to describe itself{}", after_colon(printed))]
    Failed {
        /// The exit status.
        status: std::process::ExitStatus,
        /// Its last lines.
        printed: String,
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

/// The lines with a colon in front, or nothing if there are none.
fn after_colon(printed: &str) -> String {
    if printed.is_empty() { String::new() } else { format!(": {printed}") }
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
        collect(&process, output, errors, PRINT_WITHIN)
    }

    fn read_manifest_of_bundle(
        &self,
        bundle: &Runnable,
        variables: Variables,
    ) -> Result<Vec<u8>, ReadManifestError> {
        let started = bundle.start(&self.0, &environment(variables), &[]);
        let (process, [output, errors]) = started.map_err(ReadManifestError::Start)?;
        collect(&process, output, errors, bundles::START_WITHIN)
    }
}

/// The environment in which a program describes itself. Its functions and tables may depend on its variables.
fn environment(variables: Variables) -> Vec<(OsString, OsString)> {
    let mut all = variables;
    all.entry(LEAKS_VARIABLE.0.into()).or_insert(LEAKS_VARIABLE.1.into());
    let all = all.into_iter().chain([(DESCRIBE_ENV.into(), "1".into())]);
    all.map(|(name, value)| (name.into(), value.into())).collect()
}

/// Waits for a process that describes itself. Returns its manifest, or else all of its output.
///
/// How it ends after its manifest does not matter. The `main` of a worker never gets that far.
fn collect(
    process: &Process,
    output: OwnedFd,
    errors: OwnedFd,
    within: Duration,
) -> Result<Vec<u8>, ReadManifestError> {
    let printed = Arc::default();
    let readers = read_on_thread(output, Arc::clone(&printed))
        .and_then(|output| Ok((output, read_end_on_thread(errors)?)))
        .map_err(ReadManifestError::NoThread);

    let ended = readers.and_then(|readers| Ok((wait_for_end(process, within, &printed)?, readers)));
    // Processes that the binary has started would keep its pipes open.
    process.kill();
    descendants::kill_group(process.pid());
    let status = process.wait().map_err(ReadManifestError::Start)?;

    let (has_ended, (output, errors)) = ended?;
    output.join().ok();
    let (errors, output) = (errors.join().unwrap_or_default(), lock(&printed));
    if let Some(manifest) = manifest::find(&output) {
        return Ok(manifest.to_vec());
    }

    let end_of_output = &output[output.len().saturating_sub(QUOTED_MAX_BYTES)..];
    let last = if errors.trim_ascii().is_empty() { end_of_output } else { &errors };
    let printed = String::from_utf8_lossy(last).trim().to_owned();
    match has_ended {
        true if status.success() => Ok(output.clone()),
        true => Err(ReadManifestError::Failed { status, printed }),
        false => Err(ReadManifestError::Timeout { within, printed }),
    }
}

/// Waits for the end of the process, unless that takes too long. Returns whether it has ended.
fn wait_for_end(
    process: &Process,
    within: Duration,
    printed: &Mutex<Vec<u8>>,
) -> Result<bool, ReadManifestError> {
    let began = Instant::now();
    let mut own_time = OwnTime::new(process.pid(), began);
    let pidfd = descendants::open(process.pid());
    let mut fds: Vec<_> = pidfd.iter().map(|pidfd| PollFd::new(pidfd, PollFlags::IN)).collect();
    let (mut searched_bytes, mut described_at) = (0, None);

    while !process.has_ended().map_err(ReadManifestError::Start)? {
        let printed = lock(printed);
        if described_at.is_none() && printed.len() > searched_bytes {
            (searched_bytes, described_at) =
                (printed.len(), manifest::find(&printed).map(|_| Instant::now()));
        }
        drop(printed);

        let stays = described_at.is_some_and(|at| at.elapsed() >= END_WITHIN);
        if stays || own_time.measure(Instant::now()) >= within {
            return Ok(false);
        }
        if began.elapsed() >= WAIT_MAX {
            return Err(ReadManifestError::Overloaded(WAIT_MAX));
        }
        // If the poll is interrupted, the loop simply runs once more.
        rustix::event::poll(&mut fds, Some(&LOOK_EVERY)).ok();
    }
    Ok(true)
}

/// Reads a pipe to its end, and adds its first [`PRINTED_MAX_BYTES`] to `printed` as they come. A manifest
/// that is cut here is still too long, and is refused later.
fn read_on_thread(pipe: OwnedFd, printed: Arc<Mutex<Vec<u8>>>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().spawn(move || {
        let (mut bytes, mut pipe) = ([0; QUOTED_MAX_BYTES], File::from(pipe));
        loop {
            match pipe.read(&mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // If reading fails, what was read before still counts.
                Ok(0) | Err(_) => return,
                Ok(len) => {
                    let mut printed = lock(&printed);
                    let len = len.min(PRINTED_MAX_BYTES - printed.len());
                    printed.extend(&bytes[..len]);
                }
            }
        }
    })
}

/// Reads a pipe to its end, and keeps the last [`QUOTED_MAX_BYTES`].
fn read_end_on_thread(pipe: OwnedFd) -> io::Result<JoinHandle<Vec<u8>>> {
    std::thread::Builder::new().spawn(move || {
        let (mut bytes, pipe) = (Vec::new(), File::from(pipe));
        while (&pipe).take(QUOTED_MAX_BYTES as u64).read_to_end(&mut bytes).is_ok_and(|n| n > 0) {
            bytes.drain(..bytes.len().saturating_sub(QUOTED_MAX_BYTES));
        }
        bytes
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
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
        let options = halfmoon_sandbox::Options::default();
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
    fn what_a_binary_does_after_its_manifest_does_not_count() {
        for rest in ["kill -ABRT $$", "exec sleep 1000"] {
            let (_directory, path) = write_script(&format!("echo '{{\"functions\":[]}}'; {rest}"));
            let manifest = reader().read_manifest(&path, Variables::new()).unwrap();
            assert_eq!(manifest, br#"{"functions":[]}"#, "{rest}");
        }
    }

    #[test]
    fn the_error_has_the_last_lines_of_either_output() {
        for script in
            ["seq 9999 >&2; echo no licence >&2; exit 1", "seq 9999; echo no licence; exit 1"]
        {
            let (_directory, path) = write_script(script);
            let error = reader().read_manifest(&path, Variables::new()).unwrap_err().to_string();
            assert!(error.ends_with("9999\nno licence") && error.len() < 5000, "{error}");
        }
    }

    #[test]
    fn a_binary_that_does_not_exist_does_not_start() {
        let outcome = reader().read_manifest(Path::new("/nonexistent"), Variables::new());
        assert_matches!(outcome, Err(ReadManifestError::Start(_)));
    }
}

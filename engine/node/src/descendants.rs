//! Finds and kills the descendants of workers: the processes that a worker has started, and those that these
//! have started.
//!
//! Each worker leads a process group. So Ctrl-C in a terminal does not reach the worker, and the engine can
//! kill the whole group at once. Daemons leave their group. But a descendant that has left it still has the
//! worker's *mark* in its environment, and is found by that. Only a process that has also cleared its
//! environment is missed.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal};

use crate::pool::WorkerId;

/// The environment variable that holds the mark.
const MARK_ENV: &str = "HALFMOON_WORKER";
/// The file in the engine's data directory that holds the name of the last [`WorkerMarker`].
const NAME_FILE: &str = "workers";
/// How many times to look for processes that were started while others were killed. With each pass, the
/// remaining ones have less time to start another.
const PASSES_MAX: u32 = 16;
/// How many times to look again at a process without an environment. It may be in the middle of `exec`, and
/// about to get one. Some processes never have one.
const UNKNOWN_PASSES_MAX: u32 = 4;

/// Marks the workers of one incarnation of an engine. Each mark consists of the marker's unique name and the
/// worker's number.
#[derive(Clone, Debug)]
pub(crate) struct WorkerMarker(String);

impl WorkerMarker {
    /// Makes a marker with a new name. If the last engine on this data directory was killed, its workers may
    /// have left processes behind. These are killed now.
    pub(crate) fn create(data_dir: &Path, name: u128) -> io::Result<Self> {
        let path = data_dir.join(NAME_FILE);
        let marker = Self(format!("{name:032x}"));
        match fs::read_to_string(&path) {
            Ok(last) if last.len() == marker.0.len() => Self(last).kill_all(),
            // No engine has run here yet, or the name was not written completely.
            Ok(_) | Err(_) => {}
        }

        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.write_all(marker.0.as_bytes())?;
        Ok(marker)
    }

    /// The environment variable that marks a worker, and with it all processes that it will start.
    pub(crate) fn mark(&self, worker: WorkerId) -> (&'static str, String) {
        (MARK_ENV, format!("{}.{}", self.0, worker.0))
    }

    /// Kills the processes that a worker has left behind.
    pub(crate) fn kill_descendants_of(&self, worker: WorkerId) {
        kill_marked(format!("{MARK_ENV}={}.{}\0", self.0, worker.0).as_bytes());
    }

    /// Kills the processes that all workers have left behind.
    pub(crate) fn kill_all(&self) {
        kill_marked(format!("{MARK_ENV}={}.", self.0).as_bytes());
    }
}

/// Kills the whole process group of a worker. The group's number is the worker's process id.
pub(crate) fn kill_group(worker: Pid) {
    match rustix::process::kill_process_group(worker, Signal::KILL) {
        // The group is empty.
        Ok(()) | Err(rustix::io::Errno::SRCH) => {}
        Err(error) => tracing::warn!(%error, pid = worker.as_raw_nonzero(), "cannot kill a group"),
    }
}

/// What the environment of a process says about its origin.
enum Origin {
    Worker,
    Elsewhere,
    /// The process has no environment, or none yet.
    Unknown,
}

/// Kills all processes whose environment contains the mark.
fn kill_marked(mark: &[u8]) {
    for pass in 0..PASSES_MAX {
        let Ok(all) = fs::read_dir("/proc") else { return };
        let pids = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let (mut killed, mut unknown) = (0, 0);
        for pid in pids.filter_map(Pid::from_raw) {
            match origin(pid, mark) {
                Origin::Worker => killed += usize::from(kill_if_marked(pid, mark)),
                Origin::Elsewhere => {}
                Origin::Unknown => unknown += 1,
            }
        }

        if killed > 0 {
            tracing::info!(killed, "killed processes that a worker had left behind");
        } else if unknown == 0 || pass >= UNKNOWN_PASSES_MAX {
            return;
        } else {
            std::thread::sleep(Duration::from_millis(1 << pass));
        }
    }
}

fn origin(pid: Pid, mark: &[u8]) -> Origin {
    let directory = format!("/proc/{}", pid.as_raw_nonzero());
    match fs::read(format!("{directory}/environ")) {
        Ok(environment) if environment.is_empty() => {
            // The kernel's own threads run no program, and neither do dead processes.
            let runs_program = fs::read_link(format!("{directory}/exe")).is_ok();
            if runs_program { Origin::Unknown } else { Origin::Elsewhere }
        }
        Ok(environment) if environment.windows(mark.len()).any(|part| part == mark) => {
            Origin::Worker
        }
        // The environment of another user's process cannot be read. Such a process is not the worker's.
        Ok(_) | Err(_) => Origin::Elsewhere,
    }
}

/// Kills a process if it has the mark. Another process may have got this process id since the mark was read.
/// So this opens the process first, reads the mark again, and sends the signal to the open process.
fn kill_if_marked(pid: Pid, mark: &[u8]) -> bool {
    let Ok(process) = rustix::process::pidfd_open(pid, PidfdFlags::empty()) else { return false };
    matches!(origin(pid, mark), Origin::Worker)
        && rustix::process::pidfd_send_signal(&process, Signal::KILL).is_ok()
}

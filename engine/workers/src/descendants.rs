//! Finds and kills the descendants of workers: the processes that a worker has started, and those that these
//! have started.
//!
//! Each worker leads a process group. So Ctrl-C in a terminal does not reach the worker, and the engine can
//! kill the whole group at once. Daemons leave their group. But a descendant that has left it still has the
//! worker's *mark* in its environment, and is found by that. A process that has also cleared its environment
//! is only found if the spawner has seen it while its parent lived.

use std::fs;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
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

/// Marks the workers of one process of an engine. Each mark consists of the marker's unique name and the
/// worker's number.
#[derive(Clone, Debug)]
pub struct WorkerMarker(String);

impl WorkerMarker {
    /// Makes a marker with a new name. If the last engine on this data directory was killed, its workers may
    /// have left processes behind. These are killed now.
    pub fn create(data_dir: &Path, name: u128) -> io::Result<Self> {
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
        self.kill_marked(|marked| marked == worker);
    }

    /// Kills the processes that all workers have left behind.
    pub fn kill_all(&self) {
        self.kill_marked(|_| true);
    }

    /// What the mark of a process says.
    pub(crate) fn origin(&self, pid: Pid) -> Origin {
        let directory = format!("/proc/{}", pid.as_raw_nonzero());
        // The environment of another user's process cannot be read. Such a process is not the worker's.
        let Ok(environment) = fs::read(format!("{directory}/environ")) else {
            return Origin::Elsewhere;
        };
        if environment.is_empty() {
            // The kernel's own threads run no program, and neither do dead processes.
            let runs_program = fs::read_link(format!("{directory}/exe")).is_ok();
            return if runs_program { Origin::Unknown } else { Origin::Elsewhere };
        }

        let prefix = format!("{MARK_ENV}={}.", self.0);
        let number = environment.split(|byte| *byte == 0).find_map(|variable| {
            str::from_utf8(variable.strip_prefix(prefix.as_bytes())?).ok()?.parse().ok()
        });
        number.map_or(Origin::Elsewhere, |number| Origin::Worker(WorkerId(number)))
    }

    /// Kills all processes with the mark of a worker that `is_meant` selects.
    fn kill_marked(&self, is_meant: impl Fn(WorkerId) -> bool) {
        for pass in 0..PASSES_MAX {
            let Ok(all) = fs::read_dir("/proc") else { return };
            let pids = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
            let (mut killed, mut unknown) = (0, 0);
            for pid in pids.filter_map(Pid::from_raw) {
                match self.origin(pid) {
                    marked @ Origin::Worker(worker) if is_meant(worker) => {
                        killed += usize::from(kill_if(pid, || self.origin(pid) == marked));
                    }
                    Origin::Worker(_) | Origin::Elsewhere => {}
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
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Worker(WorkerId),
    Elsewhere,
    /// The process has no environment, or none yet.
    Unknown,
}

/// Kills a process if it is still the one that is meant. Another process may have got its id meanwhile. So
/// this opens the process first, then asks `is_meant`, and sends the signal to the open process.
pub(crate) fn kill_if(pid: Pid, is_meant: impl FnOnce() -> bool) -> bool {
    let opened = open(pid);
    is_meant()
        && match opened {
            Some(process) => rustix::process::pidfd_send_signal(&process, Signal::KILL).is_ok(),
            None => rustix::process::kill_process(pid, Signal::KILL).is_ok(),
        }
}

/// A descriptor of a process, which becomes readable when the process ends. `None` if the process is gone,
/// and before Linux 5.3.
pub(crate) fn open(pid: Pid) -> Option<OwnedFd> {
    // Linux before 5.10 takes no flags.
    rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok()
}

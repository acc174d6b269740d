//! One worker process, as the thread that has started it sees it.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use std::{fs, io};

use halfmoon_sandbox::{Process, Snapshot};
use rustix::process::Pid;

use super::Label;
use super::output::Outputs;
use crate::descendants;
use crate::own_time::OwnTime;

/// The `oom_score_adj` of workers; the maximum is 1000. When memory is short, the kernel should kill a worker
/// rather than a node.
const OOM_SCORE: &str = "500";

pub(super) struct Child {
    process: Process,
    /// Becomes readable when the process ends. Without it, the end is noticed at the next check.
    pub(super) pidfd: Option<OwnedFd>,
    /// The own time of the process, and how much of it the start may take. `None` once that is over.
    start: Option<(OwnTime, Duration)>,
    /// Why the spawner thread has killed the process, if the process has broken a limit.
    fault: Option<String>,
    pub(super) outputs: Outputs,
}

impl Child {
    /// Takes charge of a process that has just started, and the pipes to which it prints.
    pub(super) fn new(
        process: Process,
        pipes: [OwnedFd; 2],
        label: Label,
        start_within: Duration,
    ) -> io::Result<Self> {
        let pidfd = descendants::open(process.pid());
        let start = Some((OwnTime::new(process.pid(), Instant::now()), start_within));
        raise_oom_score(process.pid());
        Ok(Self { process, pidfd, start, fault: None, outputs: Outputs::new(label, pipes)? })
    }

    pub(super) const fn pid(&self) -> Pid {
        self.process.pid()
    }

    /// Kills the process and its process group.
    pub(super) fn kill(&self) {
        self.process.kill();
        descendants::kill_group(self.pid());
    }

    /// Kills the process because it has broken a limit. [`Self::reap`] returns the first such reason.
    pub(super) fn kill_for(&mut self, fault: String) {
        self.fault.get_or_insert(fault);
        self.kill();
    }

    /// Returns the time for the start once: when the process has used it up.
    pub(super) fn used_up_start(&mut self, now: Instant) -> Option<Duration> {
        self.start
            .take_if(|(own_time, limit)| own_time.measure(now) >= *limit)
            .map(|(_, limit)| limit)
    }

    /// What the paths of the sandbox meant when the process started.
    pub(super) const fn snapshot(&self) -> &Snapshot {
        self.process.snapshot()
    }

    /// Waits for the end of the process.
    pub(super) fn wait(&self) {
        self.process.wait().ok();
    }

    /// If the process has ended, says how, and kills the rest of its process group.
    pub(super) fn reap(&mut self) -> Option<String> {
        // The process stays a zombie. So the number of its group cannot be reused before the group is killed
        // below.
        match self.process.has_ended() {
            Ok(false) => return None,
            Ok(true) => {}
            Err(error) => tracing::error!(%error, "cannot check whether a worker has ended"),
        }

        descendants::kill_group(self.pid());
        let status = self.process.wait();
        if let Some(fault) = self.fault.take() {
            return Some(fault);
        }
        Some(match status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        })
    }
}

/// Makes the kernel kill a worker rather than a node when memory is short.
fn raise_oom_score(pid: Pid) {
    let file = format!("/proc/{}/oom_score_adj", pid.as_raw_nonzero());
    if let Err(error) = fs::write(file, OOM_SCORE) {
        tracing::debug!(%error, "cannot set the oom_score_adj of a worker");
    }
}

//! One worker process, as the thread that has started it sees it.

use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use halfmoon_sandbox::{Process, Snapshot};
use rustix::process::{Pid, Signal};

use super::Label;
use super::output::Outputs;
use crate::descendants;
use crate::own_time::OwnTime;

/// The `oom_score_adj` of workers, which is the maximum. When memory is short, the kernel should kill a
/// worker rather than a node, even if the node has most of a small container.
const OOM_SCORE: &str = "1000";

/// A process frees its memory before it is gone. So an earlier measure counts on, less one part in so many
/// for each later one.
const FADING_PART: u64 = 8;

/// How a process has ended.
pub(super) enum End {
    /// The kernel has killed it for lack of memory. It had about this much.
    ForMemory {
        mib: u64,
    },
    Other(String),
}

pub(super) struct Child {
    process: Process,
    /// Becomes readable when the process ends. Without it, the end is noticed at the next check.
    pub(super) pidfd: Option<OwnedFd>,
    /// The own time of the process, and how much of it the start may take. `None` once that is over.
    start: Option<(OwnTime, Duration)>,
    /// Why the spawner thread has killed the process, if the process has broken a limit.
    fault: Option<String>,
    /// The memory that the process has had lately.
    mib: u64,
    /// How many processes the kernel had killed for lack of memory when this one started.
    kills_before: u64,
    pub(super) outputs: Outputs,
}

impl Child {
    /// Takes charge of a process that has just started, and the pipes to which it prints.
    pub(super) fn new(
        process: Process,
        pipes: [OwnedFd; 2],
        label: Label,
        start_within: Duration,
        kills_before: u64,
    ) -> io::Result<Self> {
        let pidfd = descendants::open(process.pid());
        let start = Some((OwnTime::new(process.pid(), Instant::now()), start_within));
        raise_oom_score(process.pid());
        let outputs = Outputs::new(label, pipes)?;
        Ok(Self { process, pidfd, start, fault: None, mib: 0, kills_before, outputs })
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

    /// Notes how much memory the process has now.
    pub(super) fn note_memory(&mut self, mib: u64) {
        self.mib = mib.max(self.mib - self.mib.div_ceil(FADING_PART));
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
    pub(super) fn reap(&mut self, kills_file: &Path) -> Option<End> {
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
            return Some(End::Other(fault));
        }
        // The kernel counts a kill before it sends the signal. It does not tell whom it has killed.
        let is_for_memory =
            |signal| signal == Signal::KILL.as_raw() && count_kills(kills_file) > self.kills_before;
        Some(match status {
            Ok(status) if status.signal().is_some_and(is_for_memory) => {
                End::ForMemory { mib: self.mib }
            }
            Ok(status) => End::Other(status.to_string()),
            Err(error) => End::Other(error.to_string()),
        })
    }
}

/// How many processes the kernel has killed for lack of memory, by the file in which it counts them.
pub(super) fn count_kills(file: &Path) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}

/// Makes the kernel kill a worker rather than a node when memory is short.
fn raise_oom_score(pid: Pid) {
    let file = format!("/proc/{}/oom_score_adj", pid.as_raw_nonzero());
    if let Err(error) = fs::write(file, OOM_SCORE) {
        tracing::debug!(%error, "cannot set the oom_score_adj of a worker");
    }
}

//! One worker process, as the thread that has started it sees it.

use std::os::fd::OwnedFd;
use std::{fs, io};

use halfmoon_sandbox::Process;
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions};

use super::Label;
use super::output::{Output, OutputKind};
use crate::descendants;

/// The `oom_score_adj` of workers; the maximum is 1000. When memory is short, the kernel should kill a worker
/// rather than a node.
const OOM_SCORE: &str = "500";

pub(super) struct Child {
    process: Process,
    /// Becomes readable when the process ends.
    pub(super) pidfd: OwnedFd,
    /// Why the spawner thread has killed the process, if the process has broken a limit.
    fault: Option<String>,
    pub(super) outputs: [Output; 2],
    label: Label,
}

impl Child {
    /// Takes charge of a process that has just started, and the pipes to which it prints.
    pub(super) fn new(
        process: Process,
        [standard_output, standard_error]: [OwnedFd; 2],
        label: Label,
    ) -> io::Result<Self> {
        let pidfd = match rustix::process::pidfd_open(process.pid(), PidfdFlags::NONBLOCK) {
            Ok(pidfd) => pidfd,
            Err(error) => {
                process.kill();
                process.wait()?;
                return Err(error.into());
            }
        };

        raise_oom_score(process.pid());
        let outputs = [
            Output::new(OutputKind::Standard, standard_output)?,
            Output::new(OutputKind::Error, standard_error)?,
        ];
        Ok(Self { process, pidfd, fault: None, outputs, label })
    }

    pub(super) const fn pid(&self) -> Pid {
        self.process.pid()
    }

    /// Logs what the process has printed.
    pub(super) fn read_outputs(&mut self) {
        for output in &mut self.outputs {
            output.read(&self.label);
        }
    }

    /// Kills the process and its process group.
    pub(super) fn kill(&self) {
        self.process.kill();
        descendants::kill_group(self.pid());
    }

    /// Kills the process if it takes more memory than it may.
    pub(super) fn limit_memory(&mut self, max_mib: u64) {
        if self.fault.is_some() {
            return;
        }
        let taken_mib = memory_mib(self.pid());
        if taken_mib > max_mib {
            self.fault = Some(format!(
                "it used {taken_mib} MiB of memory, but the limit is {max_mib} (worker_memory_mib)"
            ));
            self.kill();
        }
    }

    /// Waits for the end of the process.
    pub(super) fn wait(&self) {
        self.process.wait().ok();
    }

    /// If the process has ended, says how, and kills the rest of its process group.
    pub(super) fn reap(&mut self) -> Option<String> {
        // `NOWAIT` leaves the process a zombie. So the number of its group cannot be reused before the group
        // is killed below.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        match rustix::process::waitid(WaitId::Pid(self.pid()), options) {
            Ok(None) | Err(rustix::io::Errno::INTR) => return None,
            Ok(Some(_)) => {}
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

/// Memory that a process has to itself, in MiB. Memory that it shares with the engine is not counted.
fn memory_mib(pid: Pid) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()));
    let status = status.unwrap_or_default();
    let mut own_kib = 0;
    for line in status.lines() {
        let count = line.strip_prefix("RssAnon:").or_else(|| line.strip_prefix("VmSwap:"));
        let count = count.and_then(|count| count.trim().strip_suffix(" kB"));
        own_kib += count.and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
    }
    own_kib / 1024
}

/// Makes the kernel kill a worker rather than a node when memory is short.
fn raise_oom_score(pid: Pid) {
    let file = format!("/proc/{}/oom_score_adj", pid.as_raw_nonzero());
    if let Err(error) = fs::write(file, OOM_SCORE) {
        tracing::debug!(%error, "cannot set the oom_score_adj of a worker");
    }
}

//! The processes that a test starts, and waits for.

use std::fs;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// How long a process may take to end when it is asked to, and a device to appear or to go.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// A running program with all its descendants. They are killed when this is dropped.
pub(crate) struct ProcessTree {
    pub(crate) child: Child,
}

impl ProcessTree {
    pub(crate) fn start(command: &mut Command) -> anyhow::Result<Self> {
        let child = command.stdin(Stdio::null()).spawn()?;
        Ok(Self { child })
    }

    /// Takes the program's standard output, if it goes to a pipe.
    pub(crate) fn output(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// The ids of the process and of all its descendants, including those with a process group of their own.
    pub(crate) fn process_ids(&self) -> Vec<String> {
        let mut process_ids = vec![self.child.id().to_string()];
        let mut next = 0;
        while let Some(parent) = process_ids.get(next) {
            process_ids.extend(children(parent));
            next += 1;
        }
        process_ids
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        // The id of a process that was waited for may belong to another one by now.
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }

        // The parent is killed first, because otherwise it would restart its children.
        let process_ids = self.process_ids();
        let mut kill = Command::new("kill");
        // If the processes have ended by themselves, there is nothing to kill.
        let _gone = kill.arg("-KILL").args(process_ids).stderr(Stdio::null()).status();
        let _status = self.child.wait();
    }
}

/// The running processes that a process has started.
fn children(pid: &str) -> Vec<String> {
    let mut children = Vec::new();
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let pids = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(pids.split_whitespace().map(str::to_owned));
    }
    children
}

/// Sends a signal to a process. If the process is gone, nothing happens.
pub(crate) fn signal(pid: u32, name: &str) {
    let mut kill = Command::new("kill");
    kill.args([format!("-{name}"), pid.to_string()]).stderr(Stdio::null()).status().ok();
}

/// Waits for the end of a process. Returns `false` if that takes longer than [`WAIT_MAX`].
pub(crate) fn ends_in_time(child: &mut Child) -> bool {
    wait_until("it ends", || matches!(child.try_wait(), Ok(Some(_)))).is_ok()
}

/// Waits until a condition holds, for [`WAIT_MAX`] at most. `what` describes the condition.
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) -> anyhow::Result<()> {
    let began = Instant::now();
    while !holds() {
        anyhow::ensure!(began.elapsed() < WAIT_MAX, "waited too long until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

//! Runs a stage in a process of its own, so that it can be ended at its time limit, with all that it has
//! started.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{
    Pid, Signal, kill_current_process_group, kill_process_group, test_kill_process_group,
};

use super::Stage;
use crate::run::{self, Tally};

/// The time between the request to end and the kill. nextest takes 10 s to end its tests, which have process
/// groups of their own.
const GRACE: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    name: String,
    /// The file that gets the results
    tally: PathBuf,
}

/// Runs a stage, and returns its results with its time.
pub(super) fn run(stage: &Stage) -> anyhow::Result<Tally> {
    let Stage { name, minutes, .. } = *stage;
    let file = Tally::new_file()?;
    // A build may have replaced the file of this program.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("xtask").args(["stage", name]).arg(&file).env(run::ID, run::id());
    Ok(match within(Duration::from_mins(minutes), GRACE, &mut command)? {
        Some(status) if status.success() => Tally::take(&file)?,
        Some(status) => anyhow::bail!("the stage `{name}` has ended with {status}"),
        None => Tally::judged(name, Err(format!("it has not ended within {minutes} min"))),
    })
}

/// The process of a stage.
pub(crate) fn command(Arguments { name, tally }: &Arguments) -> anyhow::Result<()> {
    // Ctrl-C does not reach this process group. But it ends the parent, which closes the input.
    std::thread::spawn(|| {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        kill_current_process_group(Signal::INT).ok();
    });
    let stage = super::all().find(|stage| stage.name == name).context("no such stage")?;
    Ok(fs::write(tally, serde_json::to_vec(&Tally::timed(name, || stage.check())?)?)?)
}

/// Runs a command in a new process group. `None`: it has reached the limit, and the group was ended.
fn within(
    limit: Duration,
    grace: Duration,
    command: &mut Command,
) -> anyhow::Result<Option<ExitStatus>> {
    let mut child = command.process_group(0).stdin(Stdio::piped()).spawn()?;
    if holds_within(limit, || has_ended(&mut child)) {
        return Ok(Some(child.wait()?));
    }

    let group = Pid::from_child(&child);
    kill_process_group(group, Signal::TERM)?;
    if !holds_within(grace, || has_ended(&mut child) && test_kill_process_group(group).is_err()) {
        // The last process may have ended just now.
        kill_process_group(group, Signal::KILL).ok();
    }
    Ok(None)
}

fn has_ended(child: &mut Child) -> bool {
    !matches!(child.try_wait(), Ok(None))
}

fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !condition() {
        if began.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(LOOK_EVERY);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_ends_in_time_has_its_status() {
        let status = within(Duration::MAX, GRACE, Command::new("sh").args(["-c", "exit 3"]));
        assert_eq!(status.unwrap().unwrap().code(), Some(3));
    }

    #[test]
    fn a_command_that_hangs_is_ended_with_its_children_even_if_they_ignore_the_request() {
        let (mut output, writer) = io::pipe().unwrap();
        let mut hangs = Command::new("sh");
        hangs.args(["-c", "trap '' TERM; sleep infinity & wait"]).stdout(writer);
        let short = Duration::from_millis(300);
        assert_eq!(within(short, short, &mut hangs).unwrap(), None);

        // The output ends only when no process has it any more.
        drop(hangs);
        io::copy(&mut output, &mut io::sink()).unwrap();
    }
}

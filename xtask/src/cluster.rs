//! A cluster of one build on this machine, for `cargo xtask compare` and `cost`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::run::{must_run, target};

const UP_WITHIN: Duration = Duration::from_mins(5);

/// A cluster is stopped and deleted when this is dropped.
pub(crate) struct Cluster {
    program: PathBuf,
    /// The words of a command that runs the cluster, if there is one.
    wrapper: Vec<String>,
    folder: PathBuf,
    process: Option<Child>,
}

impl Cluster {
    /// Starts a new cluster, and deploys these functions.
    pub(crate) fn new(name: &str, program: &Path, functions: &Path) -> anyhow::Result<Self> {
        Self::wrapped(name, program, functions, &[])
    }

    /// Like [`Self::new`], but another command runs the cluster, such as valgrind.
    pub(crate) fn wrapped(
        name: &str,
        program: &Path,
        functions: &Path,
        wrapper: &[&str],
    ) -> anyhow::Result<Self> {
        let folder = target().join(format!("cluster-{}-{name}", std::process::id()));
        fs::create_dir_all(&folder)?;
        let (program, wrapper) =
            (std::path::absolute(program)?, wrapper.iter().map(|it| (*it).to_owned()));
        let mut cluster = Self { program, wrapper: wrapper.collect(), folder, process: None };
        cluster.start()?;
        must_run(cluster.command(&["deploy"]).arg(functions))?;
        Ok(cluster)
    }

    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        let output = File::create(self.folder.join("log"))?;
        let mut dev = self.command(&["dev", "--port=0", "--engines=1"]);
        if let Some((first, rest)) = self.wrapper.split_first() {
            let inner = std::mem::replace(&mut dev, Command::new(first));
            dev.args(rest).arg(inner.get_program()).args(inner.get_args());
            dev.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        }
        let process = dev.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn();
        self.process =
            Some(process.with_context(|| format!("cannot run {}", self.program.display()))?);
        self.wait_for_line("is up after", UP_WITHIN)
    }

    pub(crate) fn stop(&mut self) {
        if let Some(mut process) = self.process.take()
            && matches!(process.try_wait(), Ok(None))
        {
            kill_process(Pid::from_child(&process), Signal::TERM).ok();
            process.wait().ok();
        }
    }

    /// Waits until the cluster has logged these words since its last start.
    pub(crate) fn wait_for_line(&mut self, words: &str, within: Duration) -> anyhow::Result<()> {
        let (process, began) = (self.process.as_mut().context("it is stopped")?, Instant::now());
        while let said = fs::read_to_string(self.folder.join("log"))?
            && !said.contains(words)
        {
            let may_come = process.try_wait()?.is_none() && began.elapsed() < within;
            ensure!(may_come, "{} does not say {words:?}: {said}", self.program.display());
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// The process that has started the nodes; 0 while the cluster is stopped.
    pub(crate) fn process(&self) -> u32 {
        self.process.as_ref().map_or(0, Child::id)
    }

    /// The host and the port at which the engine takes calls.
    pub(crate) fn engine_address(&self) -> anyhow::Result<String> {
        let said = fs::read_to_string(self.folder.join("log"))?;
        let address = said.lines().find_map(|line| line.strip_prefix("  engine 0: http://"));
        Ok(address.context("the cluster has not named its engine")?.to_owned())
    }

    pub(crate) fn meta(&self) -> PathBuf {
        self.folder.join("data/meta")
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        self.command_of(self, arguments)
    }

    /// A command for this cluster, with the program of another one. The user's settings file does not count.
    pub(crate) fn command_of(&self, other: &Self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&other.program);
        command.args(arguments).arg("--data-dir").arg(self.folder.join("data"));
        command.env("XDG_CONFIG_HOME", &self.folder);
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop();
        fs::remove_dir_all(&self.folder).ok();
    }
}

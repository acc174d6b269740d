//! `cargo xtask compare`: tells whether one build is faster than another. Both run a cluster at once, and
//! `halfmoon bench call` loads them in turn.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::run::{must_run, succeeds, target};

/// Keyed updates of 100 bytes, for two minutes.
const USUAL_LOAD: [&str; 5] =
    ["update_sized", "[{random:1000000},100]", "--keyed", "--clients=1,64", "--rounds=24"];
const UP_WITHIN: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The `halfmoon` command of the first build
    first: PathBuf,
    /// That of the second build. It also makes the load
    second: PathBuf,
    /// Deploy this program in place of the functions that each build has for its benchmarks
    #[arg(long, value_name = "FILE")]
    functions: Option<PathBuf>,
    /// The arguments of `halfmoon bench call` [default: keyed updates of 100 bytes, from 1 and 64 clients]
    #[arg(last = true)]
    load: Vec<String>,
}

/// A cluster of one build. It is stopped and deleted when this is dropped.
struct Cluster {
    process: Child,
    folder: PathBuf,
}

pub(crate) fn run(
    Arguments { first, second, functions, load }: &Arguments,
) -> anyhow::Result<bool> {
    let one = Cluster::start("first", first, functions.as_ref().unwrap_or(first))?;
    let other = Cluster::start("second", second, functions.as_ref().unwrap_or(second))?;

    let mut command = command_in(&one.folder, second, &["bench", "call"])?;
    command.args(load).args(USUAL_LOAD.iter().filter(|_| load.is_empty()));
    command.arg("--second").arg(other.folder.join("data/meta"));
    succeeds(command.arg(format!("--processes={},{}", one.process.id(), other.process.id())))
}

impl Cluster {
    fn start(name: &str, program: &Path, functions: &Path) -> anyhow::Result<Self> {
        let folder = target().join(format!("compare-{}-{name}", std::process::id()));
        fs::create_dir_all(&folder)?;
        let log = folder.join("log");
        let output = File::create(&log)?;

        let mut dev = command_in(&folder, program, &["dev", "--port=0", "--engines=1"])?;
        let process = dev.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn();
        let process = process.with_context(|| format!("cannot run {}", program.display()))?;
        let mut cluster = Self { process, folder };

        let deadline = Instant::now() + UP_WITHIN;
        while let said = fs::read_to_string(&log)?
            && !said.contains("is up after")
        {
            let may_come_up = cluster.process.try_wait()?.is_none() && Instant::now() < deadline;
            ensure!(may_come_up, "the {name} cluster does not come up: {said}");
            std::thread::sleep(Duration::from_millis(50));
        }
        must_run(command_in(&cluster.folder, program, &["deploy"])?.arg(functions))?;
        Ok(cluster)
    }
}

/// A command for the cluster in this folder. The user's file of settings does not count.
fn command_in(folder: &Path, program: &Path, arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new(std::path::absolute(program)?);
    command
        .args(arguments)
        .arg("--data-dir")
        .arg(folder.join("data"))
        .env("XDG_CONFIG_HOME", folder);
    Ok(command)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            kill_process(Pid::from_child(&self.process), Signal::TERM).ok();
            self.process.wait().ok();
        }
        fs::remove_dir_all(&self.folder).ok();
    }
}

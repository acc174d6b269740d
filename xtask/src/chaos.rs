//! `cargo xtask chaos`: a cluster of real processes, each in a network of its own, under faults that are
//! drawn from a seed.
//!
//! A seed always gives the same faults at the same times. The processes may react differently each time,
//! because they are real.

#[path = "../../bench/src/audit.rs"]
#[expect(unreachable_pub, reason = "the audit that the demo has, which is public there")]
mod audit;
mod cluster;
mod guard;
mod judge;
mod load;
mod net;
mod plan;
mod run;

use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, has};
use crate::volume::{VolumeKind, is_root};
use plan::Capabilities;

/// How long faults happen by default, in seconds.
const SECONDS: u64 = 75;
/// How long faults happen if `chaos` runs as one of many tests, in seconds.
const SECONDS_AMONG_TESTS: u64 = 30;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    step: Option<Step>,
    #[command(flatten)]
    options: Options,
}

#[derive(Clone, clap::Args)]
struct Options {
    /// How long faults happen
    #[arg(long, default_value_t = SECONDS, value_parser = clap::value_parser!(u64).range(5..=86_400))]
    seconds: u64,
    /// The seed that the faults are drawn from [default: the time]
    #[arg(long)]
    seed: Option<u64>,
    /// Where the cluster's metadata is [default: etcd, if it is installed]
    #[arg(long)]
    meta: Option<Meta>,
    /// Instead of faults from a seed: kill etcd, start it again after this many seconds, and then kill the
    /// active sequencer
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    etcd_outage: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Meta {
    /// etcd, in a namespace of its own. It can be cut off and killed like the nodes.
    Etcd,
    /// A directory. All nodes reach it, whatever is cut.
    Directory,
}

#[derive(clap::Subcommand)]
enum Step {
    /// The run itself. `chaos` starts it in namespaces of its own
    #[command(hide = true)]
    Inside(Options),
}

/// Runs everything, or the given step.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    match &arguments.step {
        Some(Step::Inside(options)) => run::run(options).map(|ok| Tally::of("chaos", ok)),
        None => {
            let tally = in_namespaces(&arguments.options)?;
            tally.print_details();
            Ok(tally)
        }
    }
}

/// A short run, as one of many tests.
pub(crate) fn short() -> anyhow::Result<Tally> {
    println!("$ chaos");
    let (seed, meta, etcd_outage) = (None, None, None);
    in_namespaces(&Options { seconds: SECONDS_AMONG_TESTS, seed, meta, etcd_outage })
}

/// Starts the run in its own network namespace and mount namespace. They disappear when it ends.
fn in_namespaces(options: &Options) -> anyhow::Result<Tally> {
    if let Some(why) = missing(options) {
        return Ok(Tally::skip("chaos", why));
    }
    build::program()?;

    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]).arg(std::env::current_exe()?).args(["chaos", "inside"]);
    command.args(["--seconds", &options.seconds.to_string()]);
    let seed = options.seed.map_or_else(new_seed, Ok)?;
    command.args(["--seed", &seed.to_string()]);
    if let Some(meta) = options.meta {
        command.args(["--meta", if meta == Meta::Etcd { "etcd" } else { "directory" }]);
    }
    if let Some(outage) = options.etcd_outage {
        command.args(["--etcd-outage", &outage.to_string()]);
    }

    let status = command.stdin(Stdio::null()).status().context("cannot run unshare")?;
    let mut tally = Tally::of(&format!("chaos, seed {seed}"), status.success());
    tally.skipped = machine_support(options.uses_etcd()).skipped;
    Ok(tally)
}

/// A new seed: the current time in seconds.
fn new_seed() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

/// Why this machine cannot run `chaos`. `None` if it can.
fn missing(options: &Options) -> Option<String> {
    if !is_root() {
        return Some("network namespaces and mounts need root".to_owned());
    }
    let programs = ["unshare", "nsenter", "ip", "mount"];
    if let Some(program) = programs.into_iter().find(|program| !has(program)) {
        return Some(format!("no {program} here; install util-linux, mount and iproute2"));
    }

    let wants_etcd = options.meta == Some(Meta::Etcd) || options.etcd_outage.is_some();
    if wants_etcd && !has_etcd() {
        return Some("no etcd here; install etcd-server".to_owned());
    }

    let trial = ["--net", "--mount", "ip", "link", "add", "bridge", "type", "bridge"];
    let output = Command::new("unshare").args(trial).stdin(Stdio::null()).output().ok()?;
    if output.status.success() {
        return None;
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Some(format!("a network namespace cannot be made: {}", error.trim()))
}

fn has_etcd() -> bool {
    has("etcd") && has("setpriv")
}

impl Options {
    fn uses_etcd(&self) -> bool {
        self.meta.map_or_else(has_etcd, |meta| meta == Meta::Etcd)
    }

    /// How long faults happen.
    fn lasting(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// Which faults this machine supports.
struct MachineSupport {
    /// The kinds of faults that depend on the machine, and whether it can make them.
    capabilities: Capabilities,
    /// The disks that storage nodes get. `None`: the nodes get no separate disks.
    disk_kind: Option<VolumeKind>,
    /// The faults that the machine cannot make, and why.
    skipped: Vec<String>,
}

/// Finds out which faults this machine supports. `etcd` says whether the run uses etcd.
fn machine_support(etcd: bool) -> MachineSupport {
    let mut skipped = Vec::new();
    if !etcd && !has_etcd() {
        skipped.push("chaos, metadata out of reach: no etcd here; install etcd-server".to_owned());
    }

    let disk_kind =
        match (VolumeKind::RateLimited.why_unavailable(), VolumeKind::FileSystem.why_unavailable())
        {
            (None, _) => Some(VolumeKind::RateLimited),
            (Some(why), None) => {
                skipped.push(format!("chaos, slow disks: {why}"));
                Some(VolumeKind::FileSystem)
            }
            (Some(why), Some(_)) => {
                skipped.push(format!("chaos, slow and full disks: {why}"));
                None
            }
        };

    let clock_step = cluster::find_faketime().is_some();
    if !clock_step {
        skipped.push("chaos, clock steps: no libfaketime here; install it".to_owned());
    }

    let full_disk = disk_kind.is_some() && has("fallocate");
    let slow_disk = disk_kind == Some(VolumeKind::RateLimited);
    let capabilities = Capabilities { etcd, full_disk, slow_disk, clock_step };
    MachineSupport { capabilities, disk_kind, skipped }
}

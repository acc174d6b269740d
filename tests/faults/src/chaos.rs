//! `cargo xtask chaos`: a cluster of real processes, each in a network of its own, under faults that are
//! drawn from a seed.
//!
//! A seed always gives the same faults at the same times. The processes may react differently each time,
//! because they are real.

mod driver;
mod guard;
mod lasting;
mod lone;
mod net;
mod nodes;
mod plan;
mod programs;
mod run;
mod scenario;
mod snapshots;
mod stage;
mod travel;
mod verdict;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, has, is_root};
use crate::volume::VolumeKind;
pub(crate) use nodes::find_faketime;
use plan::Capabilities;

/// How long faults happen by default, in seconds. Each kind of fault occurs in this time.
const SECONDS: u64 = 110;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    step: Option<Step>,
    #[command(flatten)]
    options: Options,
    /// How many seeds to run, one after the other
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Test this program instead of an optimized build of the workspace
    #[arg(long, requires = "functions")]
    halfmoon: Option<PathBuf>,
    /// Deploy this build of the example `programs`, and with --programs the example `orders` beside it
    #[arg(long)]
    functions: Option<PathBuf>,
    /// Deploy this bundle of ffi/python/tests/apps/random_orders.py with --programs, instead of packing one
    #[arg(long, requires = "programs")]
    bundle: Option<PathBuf>,
}

#[derive(Clone, clap::Args)]
#[command(group = clap::ArgGroup::new("case"))]
struct Options {
    /// Instead of the travel application: random programs that are compared with a model, with switches,
    /// deployments, backups, keys that expire, and orders that reach a provider and PostgreSQL
    #[arg(long)]
    programs: bool,
    /// How long faults happen
    #[arg(long, default_value_t = SECONDS, value_parser = clap::value_parser!(u64).range(5..=86_400))]
    seconds: u64,
    /// The seed that the faults and programs are drawn from [default: the time]
    #[arg(long)]
    seed: Option<u64>,
    /// Where the cluster's metadata is [default: etcd, if it is installed]
    #[arg(long)]
    meta: Option<Meta>,
    /// Instead of faults from a seed: kill etcd, start it again after this many seconds, and then kill the
    /// active sequencer
    #[arg(long, group = "case", value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    etcd_outage: Option<u64>,
    /// Instead of faults from a seed: a round trip between any two nodes takes this long
    #[arg(long, group = "case", value_name = "MS")]
    round_trip_ms: Option<u64>,
    /// Instead of faults from a seed: reboot the three hosts in turn. No node may copy the state
    #[arg(long, group = "case")]
    reboots: bool,
    /// Instead of faults from a seed: cut two of the three zones from each other. There may be two takeovers
    #[arg(long, group = "case")]
    split: bool,
    /// Instead of faults from a seed: a disk comes back from a snapshot, a node of each role gets a twin, and
    /// etcd goes back, is full, and is wiped
    #[arg(long, group = "case")]
    snapshots: bool,
    /// Instead of faults from a seed: links and disks that half work, and stay so. Calls have to go on, and
    /// the status has to name the node
    #[arg(long, group = "case")]
    lasting: bool,
    /// Instead of faults from a seed: begin with this program of an earlier release, and upgrade one node
    /// after the other
    #[arg(long, group = "case", value_name = "PROGRAM")]
    upgrade_from: Option<PathBuf>,
}

/// The programs that a run needs.
#[derive(clap::Args)]
struct Built {
    /// The program under test
    halfmoon: PathBuf,
    /// The functions that run random programs
    functions: PathBuf,
    /// The functions for orders in Python
    bundle: Option<PathBuf>,
}

impl Built {
    /// Builds the programs with optimizations.
    fn released() -> anyhow::Result<Self> {
        let folder = build::released()?;
        let functions = folder.join("examples/programs");
        Ok(Self { halfmoon: folder.join("halfmoon"), functions, bundle: None })
    }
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
    Inside {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        built: Built,
    },
}

/// Runs everything, or the given step.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    let Arguments { step, options, seeds, halfmoon, functions, bundle } = arguments;
    if let Some(Step::Inside { options, built }) = step {
        return run::run(options, built).map(|ok| Tally::of("chaos", ok));
    }

    let built = || {
        let bundle = match bundle {
            None if options.programs => xtask::python::orders()?,
            bundle => bundle.clone(),
        };
        match (halfmoon.clone(), functions.clone()) {
            (Some(halfmoon), Some(functions)) => Ok(Built { halfmoon, functions, bundle }),
            (_, Some(functions)) => Ok(Built { functions, bundle, ..Built::released()? }),
            (_, None) => Ok(Built { bundle, ..Built::released()? }),
        }
    };
    let tally = run_seeds(options, *seeds, built)?;
    tally.print_details();
    println!("{tally}");
    Ok(tally)
}

/// Makes a run for each of some seeds in a row, if this machine can.
fn run_seeds(
    options: &Options,
    seeds: u64,
    build: impl FnOnce() -> anyhow::Result<Built>,
) -> anyhow::Result<Tally> {
    if let Some(why) = missing(options) {
        return Ok(Tally::skip("chaos", why));
    }
    let built = build()?;

    let mut tally = Tally::default();
    tally.skipped = machine_support(options.uses_etcd()).skipped;
    if options.programs {
        tally.skipped.extend(programs::skipped(&built));
    }
    let first = options.seed.map_or_else(new_seed, Ok)?;
    for seed in (0..seeds).map(|number| first.wrapping_add(number)) {
        tally.add(in_namespaces(&Options { seed: Some(seed), ..options.clone() }, &built)?);
    }
    Ok(tally)
}

/// Starts the run in its own network namespace and mount namespace. They disappear when it ends.
fn in_namespaces(options: &Options, built: &Built) -> anyhow::Result<Tally> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]).arg(std::env::current_exe()?).args(["chaos", "inside"]);
    command.args(options.flags()).args([&built.halfmoon, &built.functions]).args(&built.bundle);

    let status = command.stdin(Stdio::null()).status().context("cannot run unshare")?;
    Ok(Tally::of(&format!("chaos {}", options.flags().join(" ")), status.success()))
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

    if !Path::new("/dev/net/tun").exists() {
        return Some("delays need /dev/net/tun".to_owned());
    }

    let wants_etcd =
        options.meta == Some(Meta::Etcd) || options.etcd_outage.is_some() || options.snapshots;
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

    /// The flags that give these options.
    fn flags(&self) -> Vec<String> {
        let meta = if self.uses_etcd() { "etcd" } else { "directory" };
        let flags = [
            self.programs.then(|| "--programs".to_owned()),
            Some(format!("--seconds={}", self.seconds)),
            self.seed.map(|seed| format!("--seed={seed}")),
            Some(format!("--meta={meta}")),
            self.etcd_outage.map(|seconds| format!("--etcd-outage={seconds}")),
            self.round_trip_ms.map(|ms| format!("--round-trip-ms={ms}")),
            self.reboots.then(|| "--reboots".to_owned()),
            self.split.then(|| "--split".to_owned()),
            self.snapshots.then(|| "--snapshots".to_owned()),
            self.lasting.then(|| "--lasting".to_owned()),
            self.upgrade_from.as_ref().map(|older| format!("--upgrade-from={}", older.display())),
        ];
        flags.into_iter().flatten().collect()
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

    let clock_step = find_faketime().is_some();
    if !clock_step {
        skipped.push("chaos, clock steps: no libfaketime here; install it".to_owned());
    }

    let full_disk = disk_kind.is_some() && has("fallocate");
    let slow_disk = disk_kind == Some(VolumeKind::RateLimited);
    let capabilities = Capabilities { etcd, full_disk, slow_disk, clock_step };
    MachineSupport { capabilities, disk_kind, skipped }
}

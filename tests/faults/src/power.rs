//! `cargo xtask power`: cuts the power in the middle of writes, and kills processes whose writes are still
//! under way on a slow disk.
//!
//! Killing a process loses nothing that it wrote, because the system's page cache outlives the process. So
//! durability is tested on devices that forget what was not flushed ([`VolumeKind`]). First, a small writer
//! shows that each device really forgets unflushed writes, and keeps flushed ones.
//!
//! Then a whole cluster is tested. Its clients make *reservations* in a test application, and no acknowledged
//! reservation may be lost. Neither may a write to the large values that another client overwrites.

mod documents;
mod reservations;
mod throttle;
mod writer;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::{Cluster, Dev};
use crate::process::ProcessTree;
use crate::run::{Tally, target};
use crate::volume::{Volume, VolumeKind};
use crate::{Program, build};
use documents::Documents;
use reservations::{Acknowledged, client};
use throttle::{Throttle, UNLIMITED_BYTES_PER_S};
use writer::{FILE, Mode};

/// The number of blocks that the writer acknowledges before its power is cut. It goes on writing meanwhile.
const BLOCKS_BEFORE_CUT: usize = 100;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    step: Option<Step>,
    /// How often a cluster under load loses power, in each of two ways
    #[arg(long, default_value_t = LOSSES, value_parser = clap::value_parser!(u32).range(1..=100))]
    losses: u32,
    /// How often a cluster on a slow disk is killed and started again at once
    #[arg(long, default_value_t = KILLS, value_parser = clap::value_parser!(u32).range(1..=100))]
    kills: u32,
    #[command(flatten)]
    program: Program,
}

#[derive(clap::Subcommand)]
enum Step {
    /// The small writer. `power` starts it on the device
    #[command(hide = true)]
    Write(writer::Arguments),
}

/// Runs everything, or the given step.
pub(crate) fn command(arguments: Arguments) -> anyhow::Result<Tally> {
    match arguments.step {
        Some(Step::Write(arguments)) => writer::run(&arguments).map(|()| Tally::default()),
        None => {
            let tally = run(&arguments.program, arguments.losses, arguments.kills)?;
            tally.print_details();
            println!("{tally}");
            Ok(tally)
        }
    }
}

/// What must happen to a writer's acknowledged blocks when the power is cut.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// All blocks are there.
    Kept,
    /// At least one block is gone. Otherwise, the device would not reveal a missing flush.
    Lost,
}

/// The expected effect of a loss of power, for each kind of volume and each kind of write. If a file system
/// is shut down, direct writes to existing blocks are kept even if they were not flushed. So a device with a
/// cache is tested, too.
const EXPECTED: &[(VolumeKind, Mode, Fate)] = &[
    (VolumeKind::FileSystem, Mode::BufferedSync, Fate::Kept),
    (VolumeKind::FileSystem, Mode::Buffered, Fate::Lost),
    (VolumeKind::FileSystem, Mode::DirectSync, Fate::Kept),
    (VolumeKind::Device, Mode::BufferedSync, Fate::Kept),
    (VolumeKind::Device, Mode::Buffered, Fate::Lost),
    (VolumeKind::Device, Mode::DirectSync, Fate::Kept),
    (VolumeKind::Device, Mode::Direct, Fate::Lost),
];

/// How often a cluster loses power in one check, by default.
const LOSSES: u32 = 3;
/// How often a cluster on a slow disk is killed in one check, by default.
const KILLS: u32 = 2;
/// How many bytes the cluster may write per second before it is killed. A small write then takes half a
/// second.
const SLOW_BYTES_PER_S: u64 = 16 << 10;
/// How long the cluster runs at this rate before it is killed. By then, its writes wait for the disk.
const SLOW_BEFORE_KILL: Duration = Duration::from_millis(800);
/// How long the writes of the killed cluster stay slow. Meanwhile, the restarted nodes read their logs.
const SLOW_AFTER_KILL: Duration = Duration::from_secs(3);
/// A cluster that does not flush has to lose something within this many losses of power.
const LOSSES_WITHOUT_FLUSHES: u32 = 10;

/// Runs every check that this machine can run.
fn run(program: &Program, losses: u32, kills: u32) -> anyhow::Result<Tally> {
    let mut tally = check_devices()?;
    tally.add(check_clusters(program, losses)?);
    let name = "kill -9 on a slow disk, and a start at once";
    tally.add(match VolumeKind::FileSystem.why_unavailable().or_else(Throttle::why_unavailable) {
        Some(why) => Tally::skip(name, why),
        None => report(name, kill_cluster(&program.path()?, kills)),
    });
    Ok(tally)
}

/// Kills a cluster while its writes are held back, and restarts it before these writes have ended.
fn kill_cluster(program: &Path, kills: u32) -> anyhow::Result<String> {
    let volume = Volume::create(VolumeKind::FileSystem)?;
    let mut acknowledged = Acknowledged::default();
    let cluster = Cluster::new(program, volume.mount_point().join("cluster"))?;
    let mut dev = cluster.start()?;
    client(&dev.gateways).deploy(program)?;

    let throttle = Throttle::new(&volume.mount_point())?;
    for round in 1..=kills {
        acknowledged.reserve_until_crash(dev, 20, None, |processes| {
            throttle.set(SLOW_BYTES_PER_S)?;
            processes.process_ids().iter().for_each(|process| throttle.add(process));
            std::thread::sleep(SLOW_BEFORE_KILL);
            drop(processes);
            Ok(())
        })?;

        // The next cluster starts while the writes of the killed one are still held back.
        let restarted = std::thread::scope(|scope| {
            let release = scope.spawn(|| {
                std::thread::sleep(SLOW_AFTER_KILL);
                throttle.set(UNLIMITED_BYTES_PER_S)
            });
            let restarted = cluster.start();
            release.join().map_err(|_| anyhow::anyhow!("the writes stay slow"))?.and(restarted)
        });

        let after = || format!("after kill number {round}");
        dev = restarted.with_context(after)?;
        cluster.wait_until_whole().with_context(after)?;
        let missing = acknowledged.count_missing(&dev.gateways)?;
        anyhow::ensure!(missing == 0, "{missing} acknowledged reservations are missing");
    }

    verify(&cluster, dev)?;
    let count = acknowledged.len();
    Ok(format!("killed {kills} times; {count} reservations acknowledged, 0 missing; disks sound"))
}

/// Stops a cluster, and has `halfmoon verify` check its disks.
fn verify(cluster: &Cluster, dev: Dev) -> anyhow::Result<()> {
    drop(dev);
    cluster.verify(&target().join("power-verify.out")).map(drop)
}

/// Checks that a whole cluster keeps what it has acknowledged, and that a loss would be noticed.
fn check_clusters(program: &Program, losses: u32) -> anyhow::Result<Tally> {
    let mut tally = Tally::default();
    let mut kinds = Vec::new();
    for kind in [VolumeKind::FileSystem, VolumeKind::Device] {
        match kind.why_unavailable() {
            Some(why) => {
                tally.add(Tally::skip(&format!("power loss by {kind}, a cluster under load"), why));
            }
            None => kinds.push(kind),
        }
    }

    if kinds.is_empty() {
        return Ok(tally);
    }

    let program = program.path()?;
    let unflushed = build::without_flushes()?;

    for kind in kinds {
        let name = format!("power loss by {kind}, a cluster under load");
        let audit = cut_cluster_power(kind, &program, &program, losses);
        tally.add(report(&name, audit.and_then(expect_nothing_missing)));
        if kind == VolumeKind::Device {
            let name = format!("power loss by {kind}, a cluster that does not flush");
            let audit = cut_cluster_power(kind, &unflushed, &program, LOSSES_WITHOUT_FLUSHES);
            tally.add(report(&name, audit.and_then(expect_loss)));
        }
    }
    Ok(tally)
}

/// What happened to a cluster's acknowledged reservations.
#[derive(Default)]
struct Audit {
    /// How often the cluster has lost power.
    losses: u32,
    acknowledged: usize,
    /// Acknowledged reservations that are missing, or differ from what their clients were told.
    missing: usize,
    /// Why the cluster did not come up again, or did not answer.
    broken: Option<anyhow::Error>,
}

/// Judges a cluster that flushes. Returns a summary.
fn expect_nothing_missing(audit: Audit) -> anyhow::Result<String> {
    let Audit { losses, acknowledged, missing, broken } = audit;
    if let Some(error) = broken {
        return Err(error.context(format!("after loss of power number {losses}")));
    }
    anyhow::ensure!(
        missing == 0,
        "{missing} of {acknowledged} acknowledged reservations are missing after {losses} losses"
    );
    Ok(format!(
        "all nodes at once lost power {losses} times; {acknowledged} reservations acknowledged, 0 \
         missing; large values read back, and kept segments were freed"
    ))
}

/// Judges a cluster that does not flush. It has to lose a reservation, or so much that it does not come up
/// again. Returns a summary.
fn expect_loss(audit: Audit) -> anyhow::Result<String> {
    let Audit { losses: _, acknowledged, missing, broken } = audit;
    if let Some(error) = broken {
        return Ok(format!("broken after {acknowledged} reservations, as expected ({error:#})"));
    }
    anyhow::ensure!(
        missing > 0,
        "none of {acknowledged} is missing, so a missing flush would not be noticed"
    );
    Ok(format!("{missing} of {acknowledged} acknowledged reservations lost, as expected"))
}

/// Prints the result of a check, and counts it.
fn report(name: &str, result: anyhow::Result<String>) -> Tally {
    Tally::judged(name, result.map(|summary| println!("{name}: {summary}")))
}

/// Cuts a cluster's power `losses` times while it takes reservations, or until something is missing.
/// `functions` is a binary with the travel application.
fn cut_cluster_power(
    kind: VolumeKind,
    program: &Path,
    functions: &Path,
    losses: u32,
) -> anyhow::Result<Audit> {
    let mut volume = Volume::create(kind)?;
    let mut acknowledged = Acknowledged::default();
    let cluster = Cluster::new(program, volume.mount_point().join("cluster"))?;
    let mut dev = cluster.start()?;
    client(&dev.gateways).deploy(functions)?;
    // The cluster that does not flush only has to show that a lost reservation is noticed.
    let flushes = program == functions;
    let mut documents =
        flushes.then(|| Documents::until_segment_is_freed(&cluster, &dev.gateways)).transpose()?;

    let mut audit = Audit::default();
    for round in 1..=losses {
        // The number of answers differs each time, so the power is cut at different points of the load.
        let answers = 20 + 13 * (round as usize % 7);
        acknowledged.reserve_until_crash(dev, answers, documents.as_mut(), |processes| {
            volume.lose_power(processes)
        })?;
        volume.restore()?;
        (audit.losses, audit.acknowledged) = (round, acknowledged.len());

        let restarted = cluster.start().and_then(|dev| {
            cluster.wait_until_whole()?;
            let missing = acknowledged.count_missing(&dev.gateways)?;
            documents.iter().try_for_each(|documents| documents.check(&dev.gateways))?;
            Ok((missing, dev))
        });
        match restarted {
            Ok((0, restarted)) => dev = restarted,
            Ok((missing, _)) => return Ok(Audit { missing, ..audit }),
            Err(error) => return Ok(Audit { broken: Some(error), ..audit }),
        }
    }

    if let Err(error) = verify(&cluster, dev) {
        audit.broken = Some(error);
    }
    Ok(audit)
}

/// Checks that the devices themselves behave as expected.
fn check_devices() -> anyhow::Result<Tally> {
    let mut tally = Tally::default();
    for (kind, mode, fate) in EXPECTED {
        let name = format!("power loss by {kind}, {mode} writes");
        if let Some(why) = kind.why_unavailable() {
            tally.add(Tally::skip(&name, why));
            continue;
        }
        let result = cut_writer_power(*kind, *mode).and_then(|lost| {
            let is_expected = (lost > 0) == (*fate == Fate::Lost);
            anyhow::ensure!(is_expected, "{lost} acknowledged blocks are missing");
            Ok(format!("{lost} acknowledged blocks lost, as expected"))
        });
        tally.add(report(&name, result));
    }
    Ok(tally)
}

/// Cuts the writer's power, and counts the acknowledged blocks that are gone.
fn cut_writer_power(kind: VolumeKind, mode: Mode) -> anyhow::Result<usize> {
    let mut volume = Volume::create(kind)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["power", "write", "--mode", &mode.to_string(), "--file"]);
    command.arg(volume.mount_point().join(FILE)).stdout(Stdio::piped());
    // The writer complains when its device is gone.
    command.stderr(Stdio::null());

    let mut processes = ProcessTree::start(&mut command)?;
    let output = processes.output().context("the writer has no output")?;
    let mut lines = BufReader::new(output).lines();
    let mut acknowledged = 0;
    while acknowledged < BLOCKS_BEFORE_CUT {
        let line = lines.next().context("the writer ended early")??;
        acknowledged += usize::from(line == "acknowledged");
    }

    volume.lose_power(processes)?;
    // Blocks that the writer has acknowledged just before it died count, too, because the system had reported
    // them as written.
    acknowledged += lines.map_while(Result::ok).filter(|line| line == "acknowledged").count();
    volume.restore()?;

    let file = volume.mount_point().join(FILE);
    let bytes = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok((0..acknowledged).filter(|number| !writer::has_block(&bytes, *number)).count())
}

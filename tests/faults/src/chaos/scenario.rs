//! The faults of a run: those of a seed, or one case that operators meet.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use super::driver::Driver;
use super::plan::{self, Capabilities, ETCD, Fault, Node, PlannedFault, STORAGE, Zone};
use super::stage::Stage;
use super::{lasting, snapshots};

/// How long the clients work without a fault, before and after each step of a case.
pub(super) const CALM: Duration = Duration::from_secs(5);
/// How long a host is down when it is rebooted.
const REBOOT_TAKES: Duration = Duration::from_secs(20);
/// How long the clients go on after an upgrade. The cluster begins to use the new lane version meanwhile.
const AFTER_UPGRADE: Duration = Duration::from_secs(20);
/// The most takeovers that a broken link between two zones may cause.
const SPLIT_TAKEOVERS_MAX: u64 = 2;
/// A storage node logs one of these when it copies the state.
const COPIES: [&str; 2] = ["copies the state", "copies it from its peers"];

/// What happens to the cluster while its clients work.
pub(super) enum Scenario {
    /// Faults that are drawn from a seed. With `keeps_time`, they leave the time of the log exact.
    Random { seed: u64, lasting: Duration, capabilities: Capabilities, keeps_time: bool },
    /// etcd is away for this long. Once it is back, the active sequencer is killed.
    EtcdOutage(Duration),
    /// All nodes are far from each other.
    Far { round_trip: Duration, lasting: Duration },
    /// The host of each zone is rebooted, one after the other.
    Reboots,
    /// For this long, the zone of the active sequencer and another zone reach only the third one.
    Split(Duration),
    /// Disks and etcd come back from snapshots, and nodes get twins.
    Snapshots,
    /// Links and disks half work, for as long as the cluster needs to deal with that.
    Lasting(Capabilities),
    /// The nodes are restarted with this program, one after the other.
    Upgrade(PathBuf),
}

impl Scenario {
    /// Makes the faults. Returns an error if the cluster does not bear them as it should.
    pub(super) fn play(&self, stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
        match self {
            Self::Random { seed, lasting, capabilities, keeps_time } => {
                let mut faults = plan::draw(*seed, *lasting, *capabilities);
                if *keeps_time {
                    plan::keep_true_time(&mut faults);
                }
                driver.carry_out(&faults, *lasting)?;
                expect_differences(driver, &faults)
            }
            Self::EtcdOutage(lasting) => etcd_outage(stage, driver, *lasting),
            Self::Far { round_trip, lasting } => {
                expect_answers(stage, driver, Fault::far(*round_trip), *lasting)
            }
            Self::Reboots => reboots(stage, driver),
            Self::Split(lasting) => split(stage, driver, *lasting),
            Self::Snapshots => snapshots::play(stage, driver),
            Self::Lasting(machine) => lasting::play(stage, driver, *machine),
            Self::Upgrade(program) => {
                for node in Node::all(false) {
                    driver.pass(CALM)?;
                    driver.cluster.upgrade(node, program)?;
                    driver.wait_until_ready()?;
                    stage.print(&format!("{node} is upgraded"));
                }
                driver.pass(AFTER_UPGRADE)
            }
        }
    }
}

/// Waits until the status names the setting that differs, and the sequencers and engines whose clocks are far
/// off. If the clocks of the members do not agree, the cluster's time may be that of any of them.
fn expect_differences(driver: &mut Driver<'_>, faults: &[PlannedFault]) -> anyhow::Result<()> {
    driver.expect_problem("storage nodes differ in keep_results_s")?;
    let mut steps_s = BTreeMap::new();
    for planned in faults {
        if let Fault::ClockStep(node, by_s, _) = planned.fault {
            steps_s.insert(node, by_s);
        }
    }

    steps_s.retain(|node, by_s| !STORAGE.contains(node) && by_s.abs() > 60);
    steps_s.keys().try_for_each(|node| {
        driver.expect_problem(&format!("the clock of {} {} is", node.role(), node.id()))
    })
}

/// Keeps up a fault, and checks that clients still get answers towards its end.
fn expect_answers(
    stage: &Stage,
    driver: &mut Driver<'_>,
    fault: Fault,
    lasting: Duration,
) -> anyhow::Result<()> {
    driver.pass(CALM)?;
    let began = stage.now();
    driver.during(fault, |driver| driver.pass(lasting))?;

    let answers = stage.answers();
    let count = |time: Range<Duration>| answers.iter().filter(|at| time.contains(*at)).count();
    let ended = began + lasting;
    let (all, late) = (count(began..ended), count(ended - lasting / 4..ended));
    stage.print(&format!("{all} requests were answered meanwhile, {late} in the last quarter"));
    anyhow::ensure!(late > 0, "requests do not go on during the fault");
    Ok(())
}

/// Checks that requests go on without etcd, and that a standby takes over once etcd is back.
fn etcd_outage(stage: &Stage, driver: &mut Driver<'_>, lasting: Duration) -> anyhow::Result<()> {
    expect_answers(stage, driver, Fault::Kill(ETCD), lasting)?;
    driver.pass(CALM)?;

    let before = epoch(stage)?;
    driver.during(Fault::KillActive, |driver| driver.pass(2 * CALM))?;
    let after = epoch(stage)?;
    stage.print(&format!("with etcd again, the cluster has gone from epoch {before} to {after}"));
    anyhow::ensure!(after > before, "no standby has taken over from the dead sequencer");
    Ok(())
}

/// Checks that storage nodes catch up from the log after a reboot, although a sequencer took over meanwhile.
fn reboots(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    let mut waiting = Zone::ALL.to_vec();
    while !waiting.is_empty() {
        driver.pass(CALM)?;
        let active = Zone::of(driver.active_sequencer());
        let zone = waiting.remove(waiting.iter().position(|zone| *zone == active).unwrap_or(0));
        driver.during(Fault::Reboot(zone), |driver| driver.pass(REBOOT_TAKES))?;
        driver.wait_until_ready()?;
    }
    driver.pass(CALM)?;

    for node in STORAGE {
        let log = fs::read_to_string(stage.setup.log(node))?;
        if let Some(line) = log.lines().find(|line| COPIES.iter().any(|text| line.contains(text))) {
            anyhow::bail!("{node} has not caught up from the log: {line}");
        }
    }
    stage.print("no node has copied the state");
    Ok(())
}

/// Checks that sequencers do not depose each other while a link between two zones is broken.
fn split(stage: &Stage, driver: &mut Driver<'_>, lasting: Duration) -> anyhow::Result<()> {
    let before = epoch(stage)?;
    let zone = Zone::of(driver.active_sequencer());
    let fault = Fault::Cut(zone.nodes().to_vec(), zone.next().nodes().to_vec());
    expect_answers(stage, driver, fault, lasting)?;
    driver.pass(CALM)?;

    let takeovers = epoch(stage)? - before;
    stage.print(&format!("takeovers: {takeovers}"));
    anyhow::ensure!(takeovers <= SPLIT_TAKEOVERS_MAX, "there were {takeovers} takeovers");
    Ok(())
}

fn epoch(stage: &Stage) -> anyhow::Result<u64> {
    stage.gateways.epoch().context("no engine answers")
}

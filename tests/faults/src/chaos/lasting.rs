//! The case `--lasting`: nodes half work, and each fault stays until the cluster has dealt with it. While a
//! sequencer, an engine and a quorum are sound, calls have to end, and the log has to be trimmed. The status
//! has to name each fault, and no node once the fault is gone.

use std::process::Command;

use super::driver::Driver;
use super::net;
use super::plan::{Capabilities, ENGINES, Fault, Node, STORAGE};
use super::scenario::CALM;
use super::stage::Stage;
use crate::gateways::is_ready;
use crate::run::must_run;

/// Each sentence that blames a node has one of these phrases.
const BLAMES: [&str; 4] = ["storage node ", "sequencer", "cannot commit", "cannot start"];

/// The rate of a disk that cannot keep up, in bits per second. The writes under way end at this rate, so a
/// slower disk would stay slow for minutes after the fault.
const SLOW_BITS_PER_S: u64 = 200_000;

/// This many requests have to be answered during a fault.
const ANSWERS_MIN: usize = 20;

pub(super) fn play(
    stage: &Stage,
    driver: &mut Driver<'_>,
    machine: Capabilities,
) -> anyhow::Result<()> {
    driver.pass(CALM)?;
    expect_health(stage, driver)?;

    let (most, active) = (STORAGE[1..].to_vec(), driver.active_sequencer());
    let mut faults = vec![
        (Fault::Cut(vec![ENGINES[0]], most.clone()), "engine 21 cannot commit: no quorum"),
        (Fault::OneWay(active, vec![ENGINES[1]]), "engine 22 cannot commit: no active sequencer"),
        (Fault::OneWay(STORAGE[0], vec![active]), "storage node 1 does not answer sequencer"),
    ];
    if machine.full_disk {
        faults.push((Fault::FullDisk(STORAGE[1]), "storage node 2 "));
    }
    if machine.slow_disk {
        faults.push((Fault::SlowDisk(STORAGE[2], SLOW_BITS_PER_S), "storage node 3 "));
    }
    for (fault, words) in faults {
        driver.during(fault, |driver| {
            driver.expect_problem(words)?;
            expect_progress(stage, driver)
        })?;
        expect_health(stage, driver)?;
    }

    // Only the standbys reach engines.
    let fault = Fault::Cut(vec![driver.active_sequencer()], ENGINES.to_vec());
    driver.during(fault, |driver| expect_progress(stage, driver))?;
    expect_health(stage, driver)?;

    make_read_only(stage, driver, ENGINES[2])?;
    expect_health(stage, driver)?;

    // Nothing can go on without a quorum, but all lanes are still up.
    driver.during(Fault::Pause(most[0]), |driver| {
        driver.during(Fault::Pause(most[1]), |driver| {
            driver.expect_problem("storage node 2 does not answer")?;
            driver.expect_problem("storage node 3 does not answer")
        })
    })?;
    expect_health(stage, driver)
}

/// Makes the directory of an engine read-only, until the others have gone on without it.
fn make_read_only(stage: &Stage, driver: &mut Driver<'_>, engine: Node) -> anyhow::Result<()> {
    let data = stage.setup.data(engine);
    must_run(Command::new("mount").args(["--bind", "--read-only"]).args([&data, &data]))?;
    stage.print(&format!("the disk of {engine} is read-only"));

    let mut bear = || {
        driver.expect_problem("Read-only file system")?;
        driver.expect("the engine is not ready", || !is_ready(net::gateway(engine)))?;
        expect_progress(stage, driver)
    };
    let borne = bear();
    must_run(Command::new("umount").arg("--lazy").arg(&data))?;
    borne
}

/// Waits until clients have got answers, and the log is trimmed beyond its present end. No call that runs now
/// can be left then.
fn expect_progress(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    let statuses = || stage.gateways.statuses().into_iter().flatten();
    let end = statuses().map(|status| status.committed).max().unwrap_or(u64::MAX);
    let answers = stage.answers().len() + ANSWERS_MIN;

    driver.expect("calls end", || stage.answers().len() >= answers)?;
    driver.expect("the log is trimmed", || {
        statuses().any(|status| status.applied.saturating_sub(status.log.records) > end)
    })
}

fn expect_health(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    driver.wait_until_ready()?;
    driver.expect("the status names no node", || {
        !stage.gateways.problems().iter().any(|it| BLAMES.iter().any(|phrase| it.contains(phrase)))
    })
}

//! Kills or stops engines while functions run on them. Measures how long it takes until other engines have
//! finished all roots of the dead one, and checks that each effect has happened once.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use halfmoon_cluster::{Gateways, Part, wait_until_up};
use serde::Serialize;
use tokio::time::Instant;

use super::{CATCH_UP, Death, LOAD_BEFORE};
use crate::audit::{ClientAnswer, Findings};
use crate::demo::{self, ChangingClient, Protocol, SharedAnswers};
use crate::takeover::{EngineWork, Incarnation, until_taken_over, work_of};
use crate::travel::Travel;

/// The number of clients. Each sends its next reservation when it has the answer to the last one. They start
/// together, so that many reservations run at once.
const CLIENTS: u32 = 32;
/// An engine is killed when it has at least this many unfinished roots.
const ROOTS_WANTED: u64 = 4;
/// How long to wait until the engine has that many roots. After that, the engine is killed anyway.
const ROOTS_WITHIN: Duration = Duration::from_secs(2);
/// How often an engine's roots are polled.
const POLL_EVERY: Duration = Duration::from_millis(1);
/// How long a takeover may take.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(60);
/// How long the cluster may take to come up, and an engine to come back.
const UP_WITHIN: Duration = Duration::from_secs(60);

/// The options of the benchmark.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// How often an engine dies.
    pub runs: u32,
    /// The maximum number of reservations per second, for all clients together.
    pub rate_per_s: u32,
    /// The way in which an engine dies.
    pub death: Death,
}

/// The results for one death of an engine.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct EngineRun {
    /// The number of roots that another engine had to finish.
    pub roots: u64,
    /// The time from the death until the engine was evicted, as its heir saw it.
    pub evicted_ms: f64,
    /// The time from the death to the end of the last of these roots.
    pub takeover_ms: f64,
}

/// The results for all deaths.
#[derive(Clone, Debug)]
pub struct EngineOutcome {
    /// The results for each death.
    pub runs: Vec<EngineRun>,
    /// Reservations that were answered, including those that were sold out.
    pub acknowledged: u64,
    /// Reservations without an answer.
    pub unknown: u64,
    /// The findings of the audit.
    pub findings: Findings,
}

/// Kills the engines of a cluster, in turn. `say` gets the result of every run, with its number from 1.
pub async fn run(
    gateways: Arc<Gateways>,
    binary: &Path,
    options: &EngineOptions,
    say: &dyn Fn(u32, &EngineRun),
) -> anyhow::Result<EngineOutcome> {
    let protocol = Protocol::HalfmoonRead;
    let binary = Bytes::from(std::fs::read(binary).context("cannot read the function binary")?);
    wait_until_up(&gateways, UP_WITHIN).await?;
    demo::deploy(&gateways, protocol, binary).await?;
    demo::populate(&gateways, &Travel, protocol).await?;

    let answers = SharedAnswers::default();
    let load_goes_on = Arc::new(AtomicBool::new(true));
    let mut clients = tokio::task::JoinSet::new();
    let seed = demo::fresh_seed();
    for number in 0..CLIENTS {
        let client = ChangingClient {
            gateways: Arc::clone(&gateways),
            app: &Travel,
            protocol,
            number,
            clients: CLIENTS,
            seed,
            answers: answers.clone(),
            changes_min: 0,
            keeps_sending: Arc::clone(&load_goes_on),
            interval: Duration::from_secs_f64(f64::from(CLIENTS) / f64::from(options.rate_per_s)),
        };
        clients.spawn(client.run());
    }

    let mut runs = Vec::new();
    for number in 1..=options.runs {
        tokio::time::sleep(LOAD_BEFORE).await;
        let engine = number as usize % gateways.cluster().engines();
        let run = fail_engine(&gateways, engine, options.death).await;
        let run = run.with_context(|| format!("run {number}"))?;
        say(number, &run);
        runs.push(run);
        wait_until_up(&gateways, UP_WITHIN).await?;
        tokio::time::sleep(CATCH_UP).await;
    }

    load_goes_on.store(false, Ordering::Release);
    while clients.join_next().await.is_some() {}

    let answers = answers.take();
    let findings = demo::audit(&gateways, &Travel, protocol, &answers).await?;
    let unknown = answers.values().filter(|answer| **answer == ClientAnswer::Unknown).count();
    Ok(EngineOutcome {
        runs,
        acknowledged: (answers.len() - unknown) as u64,
        unknown: unknown as u64,
        findings,
    })
}

/// Kills or stops an engine in the middle of its work, and waits until other engines have finished that work.
async fn fail_engine(
    gateways: &Gateways,
    engine: usize,
    death: Death,
) -> anyhow::Result<EngineRun> {
    let incarnation = busy_incarnation(gateways, engine).await?;
    let part = Part::Engine(engine);
    let stopped_process = match death {
        Death::Kill => {
            gateways.cluster().kill(part)?;
            None
        }
        Death::Stop => Some(gateways.cluster().pause(part)?),
    };

    let died = Instant::now();
    let takeover = until_taken_over(gateways, incarnation, TAKEN_OVER_WITHIN).await;
    let elapsed = died.elapsed();
    if let Some(process) = stopped_process {
        gateways.cluster().resume(process)?;
    }

    let takeover = takeover.with_context(|| {
        format!("its roots have not ended elsewhere after {} s", TAKEN_OVER_WITHIN.as_secs())
    })?;
    let since_eviction = Duration::from_micros(takeover.took_us.unwrap_or(0));
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    Ok(EngineRun {
        roots: takeover.roots,
        evicted_ms: ms(elapsed.saturating_sub(since_eviction)),
        takeover_ms: ms(elapsed),
    })
}

/// Waits until an engine has [`ROOTS_WANTED`] unfinished roots, or until [`ROOTS_WITHIN`] has passed. Returns
/// the engine's incarnation.
async fn busy_incarnation(gateways: &Gateways, engine: usize) -> anyhow::Result<Incarnation> {
    let deadline = Instant::now() + ROOTS_WITHIN;
    loop {
        if let Some(EngineWork { incarnation, unfinished_roots }) = work_of(gateways, engine).await
            && (unfinished_roots >= ROOTS_WANTED || Instant::now() > deadline)
        {
            return Ok(incarnation);
        }
        anyhow::ensure!(Instant::now() < deadline + ROOTS_WITHIN, "the engine does not answer");
        tokio::time::sleep(POLL_EVERY).await;
    }
}

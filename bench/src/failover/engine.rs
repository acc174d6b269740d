//! Kills or stops engines while functions run on them. Measures how long it takes until other engines have
//! finished all roots of the dead one, and checks that each effect has happened once.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use halfmoon_api::status::Status;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use halfmoon_cluster::{Gateways, Part, wait_until_up};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use super::{Arguments, CATCH_UP, Death, LOAD_BEFORE, median_and_worst};
use crate::apps::audit::{ClientAnswer, Findings};
use crate::apps::travel::Travel;
use crate::benchmark::own_binary;
use crate::cluster::{Shape, UP_WITHIN, run_and_wind_up};
use crate::demo::{self, ChangingClient, Protocol, SharedAnswers};
use crate::early_end;
use crate::report::exit_code;
use crate::takeover::{status, until_taken_over};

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
const TAKEN_OVER_WITHIN: Duration = Duration::from_mins(1);

/// The results for one death of an engine.
#[derive(Clone, Copy, Debug, Serialize)]
struct EngineRun {
    /// The number of roots that another engine had to finish.
    roots: u64,
    /// The time from the death until the engine was evicted, as its heir saw it.
    evicted_ms: f64,
    /// The time from the death to the end of the last of these roots.
    takeover_ms: f64,
}

/// The results for all deaths.
#[derive(Clone, Debug)]
struct EngineOutcome {
    /// The results for each death.
    runs: Vec<EngineRun>,
    /// Reservations that were answered, including those that were sold out.
    acknowledged: u64,
    /// Reservations without an answer.
    unknown: u64,
    /// The findings of the audit.
    findings: Findings,
}

pub(super) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let say = |line: &str| {
        if !options.json {
            print(line);
        }
    };

    let outcome = options.local.with_cluster(Shape::new(2, options.standbys), common, |own| {
        say("  run  roots  evicted ms  takeover ms");
        run_and_wind_up(measure(own.gateways(), options, &say))
    })?;
    if options.json {
        early_end::print_json(as_json(options, &outcome));
    } else {
        show(options, &outcome);
    }
    Ok(exit_code(outcome.findings.clean()))
}

/// Kills the engines of a cluster, in turn. `say` gets a line for every run.
async fn measure(
    gateways: Arc<Gateways>,
    options: &Arguments,
    say: &dyn Fn(&str),
) -> anyhow::Result<EngineOutcome> {
    let protocol = Protocol::HalfmoonRead;
    wait_until_up(&gateways, UP_WITHIN).await?;
    demo::deploy(&gateways, protocol, own_binary()?).await?;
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
            interval: Duration::from_secs_f64(f64::from(CLIENTS) / f64::from(options.rate())),
        };
        clients.spawn(client.run());
    }

    let mut runs = Vec::new();
    // An interrupt lets the present run end, so that all engines are back for the audit.
    for number in 1..=options.runs {
        let measured = async {
            early_end::check_interrupted()?;
            tokio::time::sleep(LOAD_BEFORE).await;
            let engine = number as usize % gateways.cluster().engines();
            let run = fail_engine(&gateways, engine, options.how).await?;
            let EngineRun { roots, evicted_ms, takeover_ms } = run;
            say(&format!("{number:>5} {roots:>6} {evicted_ms:>11.1} {takeover_ms:>12.1}"));
            runs.push(run);
            wait_until_up(&gateways, UP_WITHIN).await?;
            tokio::time::sleep(CATCH_UP).await;
            anyhow::Ok(())
        };
        let measured = measured.await.with_context(|| format!("run {number}"));
        if early_end::keep(!runs.is_empty(), measured)?.is_none() {
            break;
        }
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
    let dead = busy_status(gateways, engine).await?;
    let part = Part::Engine(engine);
    let stopped_process = match death {
        Death::Kill => {
            gateways.cluster().kill(part)?;
            None
        }
        Death::Stop => Some(gateways.cluster().pause(part)?),
    };

    let died = Instant::now();
    let takeover = until_taken_over(gateways, &dead, TAKEN_OVER_WITHIN).await;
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
/// the engine's status.
async fn busy_status(gateways: &Gateways, engine: usize) -> anyhow::Result<Status> {
    let deadline = Instant::now() + ROOTS_WITHIN;
    loop {
        if let Some(status) = status(gateways, engine).await
            && (status.unfinished_roots >= ROOTS_WANTED || Instant::now() > deadline)
        {
            return Ok(status);
        }
        anyhow::ensure!(Instant::now() < deadline + ROOTS_WITHIN, "the engine does not answer");
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn show(options: &Arguments, outcome: &EngineOutcome) {
    let EngineOutcome { runs, acknowledged, unknown, findings } = outcome;
    let (takeover, takeover_worst) = median_and_worst(runs.iter().map(|run| run.takeover_ms));
    let (evicted, evicted_worst) = median_and_worst(runs.iter().map(|run| run.evicted_ms));
    let roots: u64 = runs.iter().map(|run| run.roots).sum();
    print(&format!(
        "{} {} times under {} reservations/s, with {roots} roots unfinished there in all",
        options.death_text(),
        runs.len(),
        options.rate()
    ));

    print(&format!(
        "until the last of its roots had ended: median {takeover:.1} ms, worst {takeover_worst:.1} ms"
    ));
    print(&format!(
        "of that, until the engine was evicted: median {evicted:.1} ms, worst \
         {evicted_worst:.1} ms"
    ));

    for example in &findings.examples {
        print(&format!("  damaged: {example}"));
    }
    print(&format!(
        "{acknowledged} reservations acknowledged, {unknown} without an answer; durability: flush; \
         all roles on this machine"
    ));
    print(&format!("lost {}, doubled {}", findings.lost, findings.doubled));
}

fn as_json(options: &Arguments, outcome: &EngineOutcome) -> serde_json::Value {
    let EngineOutcome { runs, acknowledged, unknown, findings } = outcome;
    let (takeover_median_ms, takeover_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.takeover_ms));
    let (evicted_median_ms, evicted_worst_ms) =
        median_and_worst(runs.iter().map(|run| run.evicted_ms));
    json!({
        "what": options.death_text(),
        "rate_per_s": options.rate(),
        "standbys": options.standbys,
        "takeover_median_ms": takeover_median_ms,
        "takeover_worst_ms": takeover_worst_ms,
        "evicted_median_ms": evicted_median_ms,
        "evicted_worst_ms": evicted_worst_ms,
        "roots_taken_over": runs.iter().map(|run| run.roots).sum::<u64>(),
        "acknowledged": acknowledged,
        "unknown": unknown,
        "lost": findings.lost,
        "doubled": findings.doubled,
        "contradicted": findings.contradicted,
        "runs": runs,
        "durability": "flush",
        "transport": options.local.settings.transport.on_one_machine(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Arguments,
    }

    #[test]
    fn the_result_names_the_transport_between_the_nodes() {
        let runs = Vec::new();
        let outcome =
            EngineOutcome { runs, acknowledged: 0, unknown: 0, findings: Findings::default() };

        for (chosen, used) in [("auto", "unix"), ("tcp", "tcp"), ("rdma", "rdma")] {
            let options = Line::parse_from(["failover", "--transport", chosen]).options;
            assert_eq!(as_json(&options, &outcome)["transport"], used);
        }
    }
}

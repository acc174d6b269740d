//! `halfmoon bench endless --sleepers`: what many suspended calls cost, and how they are woken. The calls are
//! delayed starts, because the binary of the benchmarks is also deployed where no function may wait.
//!
//! 1. A first batch sleeps, and is woken at once. The engines' memory after that is the base.
//! 2. The sleepers are made. Their time leaves room for the next two steps.
//! 3. A further batch is woken at a steady rate. That shows the lateness.
//! 4. Everything is stopped, and started again.
//! 5. All sleepers are due at one moment. That shows the highest rate of wakes.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::status::Status;
use halfmoon_cluster::Gateways;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use serde::Serialize;
use tokio::task::JoinSet;

use super::command::{Arguments, SHAPE};
use super::functions::{Batch, Wakes};
use super::{NAMESPACE, POLL_EVERY, STUCK_AFTER, deploy};
use crate::cluster::{
    OwnCluster, UP_WITHIN, log_files_hint, run_until_interrupted, with_directory,
};
use crate::report::exit_code;

/// The most calls of the first batch.
const WARM_UP_MAX: u32 = 50_000;
/// The time between two wakes of the steady batch.
const STEADY_STEP: Duration = Duration::from_millis(2);
/// The number of calls of the steady batch.
const STEADY_CALLS: u32 = 5_000;
/// The time that is left for the steady batch and for the new start.
const MEASURES_TAKE: Duration = Duration::from_secs(45);
/// The number of sleepers that one call makes.
const MADE_AT_ONCE: u32 = 100;

/// The results of the run.
#[derive(Serialize)]
struct Results {
    sleepers: u32,
    made_per_s: f64,
    /// The memory of the largest engine after the first batch, and with all sleepers.
    engine_mib: [u64; 2],
    /// The records that the log has while all of them sleep.
    log_records: u64,
    first_answer_s: f64,
    steady: Woken,
    all_at_once: Woken,
    /// Whether the sleepers still slept when everything else was measured.
    measured_in_time: bool,
}

/// How the calls of a batch were woken.
#[derive(Default, PartialEq, Debug, Serialize)]
struct Woken {
    early: u32,
    twice: u32,
    never: u32,
    late_p50_ms: f64,
    late_p99_ms: f64,
    late_max_ms: f64,
}

pub(super) fn run(options: &Arguments, count: u32, common: &Common) -> anyhow::Result<ExitCode> {
    let results = with_directory(options.local.data_dir.as_ref(), |directory| {
        let state = directory.join("state");
        run_until_interrupted(measure(options, count, common, &state))
            .with_context(|| log_files_hint(&state))
    })?;

    if options.json {
        print(&serde_json::to_string(&results)?);
    } else {
        show_verdict(&results);
    }
    Ok(exit_code(results.steady.is_exact() && results.all_at_once.is_exact()))
}

async fn measure(
    options: &Arguments,
    count: u32,
    common: &Common,
    state: &Path,
) -> anyhow::Result<Results> {
    let say = |line: String| {
        if !options.json {
            print(&line);
        }
    };
    let start = || OwnCluster::start(state, SHAPE, &options.local.settings, common);
    let own = start()?;
    let gateways = own.gateways();
    deploy(&gateways).await?;

    // The calls of this batch are woken while it is made, so each takes longer than a sleeper will.
    let (warm_up, began) = (count.min(WARM_UP_MAX), Instant::now());
    make(&gateways, options.clients, batch("first", warm_up, Duration::ZERO, Duration::ZERO))
        .await?;
    let time_of_one = began.elapsed() / warm_up;
    wait_until_left(&gateways, 0).await?;
    let base_mib = engine_mib(&own);

    let sleepers = batch("all", count, time_of_one * count + MEASURES_TAKE, Duration::ZERO);
    let began = Instant::now();
    make(&gateways, options.clients, sleepers.clone()).await?;
    let made_per_s = f64::from(count) / began.elapsed().as_secs_f64();
    say(format!("{count} sleepers, made at {made_per_s:.0} a second"));

    let steady = batch(
        "steady",
        STEADY_CALLS,
        2 * time_of_one * STEADY_CALLS + Duration::from_secs(5),
        STEADY_STEP,
    );
    make(&gateways, options.clients, steady.clone()).await?;
    sleep_until(steady.first + STEADY_STEP * STEADY_CALLS).await;
    let log_records = wait_until_left(&gateways, count.into()).await?.log.records;
    let full_mib = engine_mib(&own);
    say(format!("the log has {log_records} records"));
    say(format!(
        "memory of the largest engine: {base_mib} MiB without them, {full_mib} MiB with them"
    ));
    own.supervisor.stop();
    // This holds the lock of the cluster's directory, too.
    drop(gateways);

    let (began, own) = (Instant::now(), start()?);
    let gateways = own.gateways();
    gateways.invoke(&Request::invoke(&format!("{NAMESPACE}.tally"), "\"any\""), UP_WITHIN).await?;
    let (first_answer_s, measured_in_time) =
        (began.elapsed().as_secs_f64(), SystemTime::now() < sleepers.first);
    say(format!("first answer {first_answer_s:.2} s after a new start"));

    let so_far = woken(&gateways, &steady).await?;
    say(format!(
        "at {:.0} wakes a second: late by {:.1} ms (p50), {:.1} ms (p99)",
        STEADY_STEP.as_secs_f64().recip(),
        so_far.late_p50_ms,
        so_far.late_p99_ms
    ));

    sleep_until(sleepers.first).await;
    wait_until_left(&gateways, 0).await?;
    let (steady, all_at_once) =
        (woken(&gateways, &steady).await?, woken(&gateways, &sleepers).await?);
    own.supervisor.stop();
    Ok(Results {
        sleepers: count,
        made_per_s,
        engine_mib: [base_mib, full_mib],
        log_records,
        first_answer_s,
        steady,
        all_at_once,
        measured_in_time,
    })
}

fn batch(name: &str, count: u32, first_in: Duration, step: Duration) -> Batch {
    Batch { name: name.to_owned(), numbers: 0..count, first: SystemTime::now() + first_in, step }
}

async fn sleep_until(time: SystemTime) {
    tokio::time::sleep(time.duration_since(SystemTime::now()).unwrap_or_default()).await;
}

/// Starts the calls of a batch.
async fn make(gateways: &Arc<Gateways>, clients: u32, batch: Batch) -> anyhow::Result<()> {
    let mut running = JoinSet::new();
    for first in batch.numbers.clone().step_by(MADE_AT_ONCE as usize) {
        if running.len() >= clients as usize
            && let Some(ended) = running.join_next().await
        {
            ended??;
        }

        let part =
            Batch { numbers: first..batch.numbers.end.min(first + MADE_AT_ONCE), ..batch.clone() };
        let call =
            Request::invoke(&format!("{NAMESPACE}.put_to_sleep"), serde_json::to_vec(&part)?);
        let (call, gateways) = (call.key(&format!("{}-{first}", batch.name)), Arc::clone(gateways));
        running.spawn(async move { gateways.invoke(&call, UP_WITHIN).await.map(drop) });
    }
    running.join_all().await.into_iter().collect()
}

/// Waits until no more than `left` calls are unfinished, or until their number stops changing.
async fn wait_until_left(gateways: &Gateways, left: u64) -> anyhow::Result<Status> {
    let (mut last, mut changed) = (0, Instant::now());
    loop {
        let status = gateways.ask(&Request::status()).await?;
        let unfinished = status.unfinished_roots_of_cluster;
        if unfinished != last {
            (last, changed) = (unfinished, Instant::now());
        }

        let is_counted = status.suspended.as_ref().is_some_and(|suspended| suspended.counted);
        if (unfinished <= left && is_counted) || changed.elapsed() > STUCK_AFTER {
            return Ok(status);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn engine_mib(own: &OwnCluster) -> u64 {
    let engines = own.supervisor.usage()().into_iter().filter(|node| node.role == "engine");
    engines.map(|engine| engine.memory_bytes >> 20).max().unwrap_or(0)
}

/// Reads what the calls of a batch have noted.
async fn woken(gateways: &Gateways, batch: &Batch) -> anyhow::Result<Woken> {
    let (mut keys, mut after) = (Vec::new(), None);
    loop {
        let call = Request::invoke(
            &format!("{NAMESPACE}.list_wakes"),
            serde_json::to_vec(&(&batch.name, after))?,
        );
        let (part, next): Wakes = serde_json::from_slice(
            &gateways.invoke(&call.linearizable(), UP_WITHIN).await?.result,
        )?;
        keys.extend(part);
        after = next;
        if after.is_none() {
            return Woken::of(&keys, batch.numbers.len());
        }
    }
}

impl Woken {
    /// Judges the keys that `count` calls have left.
    fn of(keys: &[String], count: usize) -> anyhow::Result<Self> {
        let (mut woken, mut wakes, mut late_us) =
            (Self::default(), vec![0_u32; count], Vec::<f64>::new());
        for key in keys {
            let [_, number, lateness] = key.split('/').collect::<Vec<_>>()[..] else {
                anyhow::bail!("{key} is no wake")
            };
            *wakes
                .get_mut(number.parse::<usize>()?)
                .with_context(|| format!("{key} is of no call"))? += 1;
            match lateness.parse() {
                Ok(us) => late_us.push(us),
                Err(_) => woken.early += 1,
            }
        }
        for wakes in wakes {
            woken.never += u32::from(wakes == 0);
            woken.twice += u32::from(wakes > 1);
        }

        late_us.sort_by(f64::total_cmp);
        let ms = |percent: usize| {
            late_us
                .get(late_us.len().saturating_sub(1) * percent / 100)
                .map_or(0.0, |us| us / 1000.0)
        };
        Ok(Self { late_p50_ms: ms(50), late_p99_ms: ms(99), late_max_ms: ms(100), ..woken })
    }

    const fn is_exact(&self) -> bool {
        self.early + self.twice + self.never == 0
    }
}

fn show_verdict(results: &Results) {
    let Results { sleepers, steady, all_at_once, .. } = results;
    print(&format!(
        "all due at once: {:.0} wakes a second",
        f64::from(*sleepers) * 1000.0 / all_at_once.late_max_ms
    ));

    let sum = |count: fn(&Woken) -> u32| count(steady) + count(all_at_once);
    print(&format!(
        "early {}, twice {}, never {}",
        sum(|woken| woken.early),
        sum(|woken| woken.twice),
        sum(|woken| woken.never)
    ));
    if !results.measured_in_time {
        print(
            "the machine has become slower, and the sleepers were due too soon: the figures do not count",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakes_that_are_early_repeated_or_missing_are_counted() {
        let keys = ["b/0/1000", "b/0/3000", "b/1/early", "b/3/2000"].map(str::to_owned);
        let expected = Woken {
            early: 1,
            twice: 1,
            never: 1,
            late_p50_ms: 2.0,
            late_p99_ms: 2.0,
            late_max_ms: 3.0,
        };
        assert_eq!(Woken::of(&keys, 4).unwrap(), expected);
        assert!(Woken::of(&keys[..1], 1).unwrap().is_exact());
    }
}

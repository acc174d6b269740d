//! The benchmark `endless`: a mixed load that runs for a long time, while parts of the cluster are killed. It
//! shows whether disk usage, memory and latency stay level, and checks that each call takes effect exactly
//! once.

mod command;
mod compare;
mod figures;
mod functions;
mod load;
mod sleepers;
mod trend;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::tables::Protocol;
use halfmoon_cluster::supervisor::Usage;
use halfmoon_cluster::{Gateways, Part, wait_until_up};
use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::benchmark::own_binary;
use crate::cluster::{OwnCluster, UP_WITHIN};
use crate::early_end::{self, unless_interrupted};
use crate::faults;
use crate::load::{Slowest, quantile_ms};
pub use command::Arguments;
pub(crate) use command::run;
pub(crate) use functions::add_to;
use load::Clients;

/// The namespace of most functions. Reads are not logged there.
const NAMESPACE: &str = "endless";
/// The namespace of the functions that use carts. Writes are not logged there.
const CARTS_NAMESPACE: &str = "endless-carts";
/// How long the sum of all counters may stay the same before the missing calls count as lost.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// How often the sum of all counters is polled.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The most samples of a load. Each one covers at least a second.
const SAMPLES_MAX: u32 = 240;
/// The pause between two kills.
const KILL_EVERY: Duration = Duration::from_secs(15);
/// What is killed, in turn. The last engine and the last storage node are never killed, because only a
/// long-running process shows whether its memory grows.
const VICTIMS: [Victim; 5] = [
    Victim::Part(Part::Engine(0)),
    Victim::Worker,
    Victim::Part(Part::Storage(0)),
    Victim::Sequencer,
    Victim::Part(Part::Storage(1)),
];

#[derive(Clone, Copy)]
enum Victim {
    Part(Part),
    /// A process that runs functions.
    Worker,
    /// The active sequencer. It is only killed in the first half of the load, so that its successor runs long
    /// enough to show whether its memory grows.
    Sequencer,
}

/// Options of the benchmark.
#[derive(Clone, Copy, Debug)]
struct Options {
    /// The number of clients. Each sends its next call when it has the answer to the last one.
    clients: u32,
    /// How long the load lasts.
    lasting: Duration,
    /// Whether parts of the cluster are killed meanwhile.
    kills: bool,
}

/// The figures of one interval of the load.
#[derive(Clone, Debug, Serialize)]
struct Sample {
    /// The end of this interval, in seconds since the load began.
    seconds: f64,
    /// Successful calls per second.
    rate_per_s: f64,
    #[serde(flatten)]
    latency: Latency,
    /// The disk and memory usage of all nodes at the end of this interval.
    nodes: Vec<Usage>,
}

/// The latency of some calls.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Latency {
    /// The median.
    p50_ms: f64,
    /// The time within which 99 of 100 calls end.
    p99_ms: f64,
    #[serde(flatten)]
    slowest: Slowest,
}

impl Latency {
    fn of(latency_us: &Histogram<u64>) -> Self {
        let [p50_ms, p99_ms] = [0.5, 0.99].map(|share| quantile_ms(latency_us, share));
        Self { p50_ms, p99_ms, slowest: Slowest::of(latency_us) }
    }

    /// The columns of [`Self::cells`].
    const HEADER: &str = "   p50 ms    p99 ms  p99.9 ms    max ms";

    fn cells(&self) -> String {
        let [p999, max] = self.slowest.cells_ms();
        format!("{:>9.2} {:>9.2} {p999:>9} {max:>9}", self.p50_ms, self.p99_ms)
    }
}

/// The results of a load.
#[derive(Clone, Debug, Serialize)]
struct Outcome {
    /// The figures over time.
    samples: Vec<Sample>,
    /// The latency of all calls.
    latency: Latency,
    /// The number of successful calls.
    succeeded: u64,
    /// The number of calls that failed, or had no answer in time.
    failed: u64,
    /// The error of the first failed call.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// The number of successful calls that add one to a counter.
    counted: u64,
    /// The sum of all counters. It must equal `counted`.
    happened: u64,
    /// The number of processes that were killed.
    kills: u32,
    /// The size of all objects that exist.
    live_bytes: u64,
}

impl Outcome {
    /// Whether each call took effect exactly once.
    const fn is_exact(&self) -> bool {
        self.failed == 0 && self.counted == self.happened
    }
}

/// Deploys the functions, writes each object once, and runs the load. `say` gets each sample. An interrupt
/// ends the load with the samples that it has.
async fn run_load(
    own: &OwnCluster,
    options: Options,
    say: &dyn Fn(&Sample),
) -> anyhow::Result<Outcome> {
    let (gateways, usage) = (own.gateways(), own.supervisor.usage());
    unless_interrupted(deploy(&gateways)).await?;
    unless_interrupted(load::fill(&gateways, options.clients)).await?;

    let mut clients = Clients::start(&gateways, options.clients);
    let kills = Arc::<AtomicU32>::default();
    let killer = tokio::spawn(kill(Arc::clone(&gateways), options, Arc::clone(&kills)));

    let sample_every = (options.lasting / SAMPLES_MAX).max(Duration::from_secs(1));
    let begin = Instant::now();
    let mut last_sample = begin;
    let mut samples = Vec::new();
    while begin.elapsed() < options.lasting {
        let waited = unless_interrupted(async {
            tokio::time::sleep_until(last_sample + sample_every).await;
            Ok(())
        });
        if early_end::keep(!samples.is_empty(), waited.await)?.is_none() {
            break;
        }
        let usage = Arc::clone(&usage);
        let nodes = tokio::task::spawn_blocking(move || usage()).await?;
        let sample = clients.sample(begin.elapsed(), last_sample.elapsed(), nodes);
        last_sample = Instant::now();
        say(&sample);
        samples.push(sample);
    }

    killer.abort();
    let calls = clients.stop().await?;
    let happened = wait_for_sum(&gateways, calls.counted).await?;
    Ok(Outcome {
        samples,
        latency: calls.latency,
        succeeded: calls.succeeded,
        failed: calls.failed,
        failure: calls.failure,
        counted: calls.counted,
        happened,
        kills: kills.load(Ordering::Relaxed),
        live_bytes: functions::live_bytes(),
    })
}

async fn deploy(gateways: &Gateways) -> anyhow::Result<()> {
    let binary = own_binary()?;
    wait_until_up(gateways, UP_WITHIN).await?;
    for (namespace, protocol) in
        [(NAMESPACE, Protocol::HalfmoonRead), (CARTS_NAMESPACE, Protocol::HalfmoonWrite)]
    {
        let (namespace, protocol) = (Some(namespace.to_owned()), Some(protocol));
        let query = DeployQuery { namespace, protocol, ..DeployQuery::default() };
        gateways.deploy(&query, binary.clone()).await?;
    }
    Ok(())
}

/// Kills one process after the other, if the options say so. Counts them in `kills`.
async fn kill(gateways: Arc<Gateways>, options: Options, kills: Arc<AtomicU32>) {
    let begin = Instant::now();
    for victim in VICTIMS.iter().cycle() {
        if !options.kills || begin.elapsed() + KILL_EVERY >= options.lasting {
            break;
        }
        tokio::time::sleep(KILL_EVERY).await;
        let cluster = gateways.cluster();
        let is_killed = match *victim {
            Victim::Part(part) => cluster.kill(part).is_ok(),
            Victim::Sequencer if begin.elapsed() * 2 > options.lasting => false,
            Victim::Sequencer => cluster.kill(Part::Sequencer).is_ok(),
            Victim::Worker => faults::kill_any_worker(&gateways).await,
        };
        kills.fetch_add(is_killed.into(), Ordering::Relaxed);
    }
}

async fn sum_of_counters(gateways: &Gateways) -> anyhow::Result<u64> {
    let mut sum = 0;
    for counter in load::counters() {
        // The read is linearizable, so that the count includes all calls that were answered before it.
        let call = Request::invoke(&format!("{NAMESPACE}.tally"), json!(counter).to_string());
        let count = gateways.invoke(&call.linearizable(), UP_WITHIN).await?.result;
        sum += serde_json::from_slice::<u64>(&count)
            .with_context(|| format!("a counter is not a number: {count:?}"))?;
    }
    Ok(sum)
}

/// Waits until the counters have reached this sum, or until their sum stops growing. Returns their sum.
async fn wait_for_sum(gateways: &Gateways, expected: u64) -> anyhow::Result<u64> {
    let mut last_sum = 0;
    let mut last_progress = Instant::now();
    loop {
        let sum = sum_of_counters(gateways).await?;
        if sum > last_sum {
            (last_sum, last_progress) = (sum, Instant::now());
        }
        if sum >= expected || last_progress.elapsed() > STUCK_AFTER {
            return Ok(sum);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

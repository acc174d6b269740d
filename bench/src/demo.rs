//! The demo: an application that runs under each protocol in turn.
//!
//! First the demo measures the latency of the *mix*: the application's usual blend of requests, most of which
//! only read. Then clients send only requests that change something, while parts of the cluster are killed.
//! An audit checks all changes, including those of the mix.

mod command;
mod page;
mod requests;
mod results;
mod time_line;

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_api::Request;
use halfmoon_cluster::Gateways;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::apps::Application;
use crate::apps::audit::{ClientAnswer, Findings};
use crate::faults::{Faults, Plan, carry_out};
use crate::load::{Calls, fitting_rate, pace_remarks, quantile_ms};
use crate::report::page::digits;
use crate::takeover::Watch;
pub use command::{Arguments, run};
pub(crate) use requests::{
    ChangingClient, SharedAnswers, audit, deploy, deploy_stored, fresh_seed, populate,
    send_mix_request,
};
use requests::{MeasuredMix, measure_mix, mix};
use time_line::TimeLine;

/// The default rate of the mix, on a machine that is fast enough.
const RATE: u32 = 50;

/// A protocol of the demo and the benchmarks. Each has a namespace of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// Reads append nothing.
    HalfmoonRead,
    /// Writes append nothing.
    HalfmoonWrite,
    /// Everything is logged.
    Boki,
    /// Nothing is logged. This protocol shows the damage that retries do without a log.
    Unlogged,
    /// The system chooses between `halfmoon-read` and `halfmoon-write`.
    Auto,
}

/// The options of the demo.
#[derive(Clone, Debug)]
pub struct Options {
    /// The application.
    pub app: &'static dyn Application,
    /// The binary or the bundle that has the application's functions.
    pub program: Bytes,
    /// The protocols. The mix is measured in slices of time. The protocols take turns in this order, one
    /// slice each.
    pub protocols: Vec<Protocol>,
    /// The number of slices for each protocol.
    pub slices: u32,
    /// How long one slice lasts.
    pub slice: Duration,
    /// Requests of the mix per second. `None`: as many as fit the machine.
    pub rate_per_s: Option<f64>,
    /// The number of clients that send changes while parts of the cluster are killed. Each sends its next
    /// request when it has the answer to the last one.
    pub clients: u32,
    /// The minimum number of changes that these clients send under each protocol.
    pub changes: u32,
    /// The number of changes per second that these clients send together.
    pub changes_per_s: f64,
    /// What happens to the cluster under each protocol.
    pub faults: Plan,
    /// The address of the database that has the application's tables, if the cluster does not have them.
    pub store: Option<String>,
}

/// The results for one protocol.
#[derive(Debug)]
pub struct Outcome {
    /// The protocol.
    pub protocol: Protocol,
    /// Requests of the mix per second.
    pub rate_per_s: f64,
    /// The requests of the mix, by slice.
    pub slices: Vec<Calls>,
    /// The number of requests: the successful ones of the mix, and all changes that were sent during the
    /// faults.
    pub requests: u64,
    /// The number of records that requests of the mix have appended.
    pub appends: u64,
    /// Changes that were acknowledged.
    pub acknowledged: u64,
    /// What happened to the cluster.
    pub faults: Faults,
    /// For each engine that died with unfinished roots: the time until all of them had ended, in ms.
    pub takeovers_ms: Vec<f64>,
    /// The findings of the audit.
    pub findings: Findings,
    /// When the faults happened, and when changes were confirmed meanwhile.
    time_line: TimeLine,
    /// The answers to all changes, including those of the mix.
    answers: SharedAnswers,
}

impl Protocol {
    /// All protocols except `Auto`. The baselines, `boki` and `unlogged`, come last.
    pub const FIXED: [Self; 4] =
        [Self::HalfmoonRead, Self::HalfmoonWrite, Self::Boki, Self::Unlogged];

    /// The name in options, tables and reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::HalfmoonRead => "halfmoon-read",
            Self::HalfmoonWrite => "halfmoon-write",
            Self::Boki => "boki",
            Self::Unlogged => "unlogged",
            Self::Auto => "auto",
        }
    }

    /// What the protocol logs, in a few words.
    const fn what_is_logged(self) -> &'static str {
        match self {
            Self::HalfmoonRead => "logs writes",
            Self::HalfmoonWrite => "logs reads",
            Self::Boki => "logs both",
            Self::Unlogged => "logs nothing",
            Self::Auto => "logs one of both",
        }
    }

    /// Whether a change is one transaction. The baselines, `boki` and `unlogged`, have no transactions.
    /// Under them, objects are changed one after the other, and no two requests change the same ones at the
    /// same time.
    #[must_use]
    pub const fn has_transactions(self) -> bool {
        matches!(self, Self::HalfmoonRead | Self::HalfmoonWrite | Self::Auto)
    }

    /// A call of a function in the namespace of this protocol.
    pub(crate) fn call(self, function: &str, input: &Value) -> Request<halfmoon_api::Outcome> {
        Request::invoke(&format!("{}.{function}", self.name()), input.to_string())
    }

    /// Whether each effect must happen exactly once.
    #[must_use]
    pub const fn is_logged(self) -> bool {
        !matches!(self, Self::Unlogged)
    }
}

/// Prints a line of progress.
type Say<'a> = &'a (dyn Fn(String) + Send + Sync);

/// Runs the demo on a cluster that is up. `say` gets a line of progress now and then.
async fn run_protocols(
    gateways: &Arc<Gateways>,
    options: &Options,
    say: Say<'_>,
) -> anyhow::Result<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    for &protocol in &options.protocols {
        let (binary, tables) = (options.program.clone(), options.app.tables());
        match &options.store {
            Some(address) => deploy_stored(gateways, protocol, binary, &tables, address).await?,
            None => deploy(gateways, protocol, binary).await?,
        }
        populate(gateways, options.app, protocol).await?;
        say(format!("{}: deployed and populated", protocol.name()));
        outcomes.push(Outcome::new(protocol));
    }

    measure_latencies(gateways, options, &mut outcomes, say).await;
    for outcome in &mut outcomes {
        change_during_faults(gateways, options, outcome, say).await?;
        say_lane_traffic(gateways, say);
    }
    Ok(outcomes)
}

/// Measures the latency of the mix under all protocols, in slices.
async fn measure_latencies(
    gateways: &Arc<Gateways>,
    options: &Options,
    outcomes: &mut [Outcome],
    say: Say<'_>,
) {
    let mut fitting = RATE;
    for outcome in outcomes.iter().filter(|_| options.rate_per_s.is_none()) {
        fitting = fitting_rate(fitting, mix(gateways, options.app, outcome, Arc::default())).await;
    }

    // The first second of each protocol does not count, because engines start their workers then.
    for outcome in &mut *outcomes {
        outcome.rate_per_s = options.rate_per_s.unwrap_or(fitting.into());
        measure_mix(gateways, options.app, outcome, Duration::from_secs(1)).await;
    }
    say_lane_traffic(gateways, say);

    for slice in 1..=options.slices {
        let mut medians = Vec::new();
        for outcome in &mut *outcomes {
            let MeasuredMix { calls, appends } =
                measure_mix(gateways, options.app, outcome, options.slice).await;
            let (name, p50) =
                (outcome.protocol.name(), digits(quantile_ms(&calls.latency_us, 0.5)));
            medians.push(match calls.failed {
                0 => format!("{name} {p50}"),
                failed => format!("{name} {p50} ({failed} failed)"),
            });

            outcome.requests += calls.succeeded();
            outcome.appends += appends;
            outcome.slices.push(calls);
        }
        say(format!("mix, slice {slice} of {}, p50 in ms: {}", options.slices, medians.join(", ")));
    }
    remarks(outcomes).into_iter().for_each(say);
}

/// What there is to say about the pace of the mix.
fn remarks(outcomes: &[Outcome]) -> Vec<String> {
    let all = Vec::from_iter(outcomes.iter().map(|it| (it.protocol.name(), it.latency())));
    pace_remarks(all.iter().filter_map(|(name, calls)| calls.paced(name)))
}

/// Prints how many bytes each transport has carried so far, if the cluster knows.
fn say_lane_traffic(gateways: &Gateways, say: Say<'_>) {
    if let Some(traffic) = gateways.cluster().lane_traffic() {
        say(traffic.described());
    }
}

impl Outcome {
    fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            rate_per_s: RATE.into(),
            slices: Vec::new(),
            requests: 0,
            appends: 0,
            acknowledged: 0,
            faults: Faults::default(),
            takeovers_ms: Vec::new(),
            findings: Findings::default(),
            time_line: TimeLine::default(),
            answers: SharedAnswers::default(),
        }
    }

    /// The latencies of all slices together.
    #[must_use]
    pub fn latency(&self) -> Calls {
        let mut all = Calls::new();
        for slice in &self.slices {
            all.merge(slice);
        }
        all
    }

    /// Appends per request of the mix.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^53, for a ratio")]
    pub fn appends_per_request(&self) -> f64 {
        let requests: u64 = self.slices.iter().map(Calls::succeeded).sum();
        if requests == 0 { 0.0 } else { self.appends as f64 / requests as f64 }
    }
}

/// Injects the planned faults while clients send changes. Then audits all changes.
async fn change_during_faults(
    gateways: &Arc<Gateways>,
    options: &Options,
    outcome: &mut Outcome,
    say: Say<'_>,
) -> anyhow::Result<()> {
    let protocol = outcome.protocol;
    let answers = outcome.answers.clone();
    let answers_to_mix = answers.len();

    let began = Instant::now();
    let faults_go_on = Arc::new(AtomicBool::new(true));
    let mut clients = tokio::task::JoinSet::new();
    let seed = fresh_seed();
    for client in 0..options.clients {
        let client = ChangingClient {
            gateways: Arc::clone(gateways),
            app: options.app,
            protocol,
            number: client,
            clients: options.clients,
            seed,
            answers: answers.clone(),
            changes_min: options.changes.div_ceil(options.clients),
            keeps_sending: Arc::clone(&faults_go_on),
            interval: Duration::from_secs_f64(f64::from(options.clients) / options.changes_per_s),
        };
        clients.spawn(client.run());
    }

    let say_faults = |faults: &Faults| {
        let answered = answers.len() - answers_to_mix;
        let (name, faults) = (protocol.name(), faults.described());
        say(format!("kills under {name:<14} {faults}; {answered} changes answered"));
    };
    // A file gets the first faults, and their total.
    let (is_watched, is_first) = (std::io::stdout().is_terminal(), AtomicBool::new(true));
    let progress = |faults: &Faults| {
        if is_first.swap(false, Ordering::Relaxed) || is_watched {
            say_faults(faults);
        }
    };
    let mut changing_functions = Vec::new();
    for function in options.app.functions().changes {
        changing_functions.push(format!("{}.{function}", protocol.name()));
    }

    let mut watch = Watch::new(Arc::clone(gateways));
    let faults =
        carry_out(options.faults, Arc::clone(gateways), changing_functions, progress, &mut watch)
            .await;
    outcome.takeovers_ms = watch.ended_ms().await;

    faults_go_on.store(false, Ordering::Release);
    let confirmed_at = clients.join_all().await.concat();
    let (faults, events) = faults?;
    say_faults(&faults);
    outcome.faults = faults;
    outcome.time_line = TimeLine::new(began, &events, &confirmed_at);

    let answers = answers.take();
    let acknowledged = answers.values().filter(|answer| matches!(answer, ClientAnswer::Done(_)));
    outcome.acknowledged = acknowledged.count() as u64;
    outcome.requests += (answers.len() - answers_to_mix) as u64;
    outcome.findings = audit(gateways, options.app, protocol, &answers).await?;
    say_results(outcome, say);
    Ok(())
}

/// Prints how long the takeovers took, and the findings of the audit.
fn say_results(outcome: &Outcome, say: Say<'_>) {
    if !outcome.takeovers_ms.is_empty() {
        let times: Vec<String> =
            outcome.takeovers_ms.iter().map(|ms| format!("{ms:.0} ms")).collect();
        say(format!("the calls of dead engines ended after {}", times.join(", ")));
    }

    say(format!(
        "audit of {:<14} {} acknowledged, {} effects, lost {}, doubled {}, contradicted {}",
        outcome.protocol.name(),
        outcome.acknowledged,
        outcome.findings.effects,
        outcome.findings.lost,
        outcome.findings.doubled,
        outcome.findings.contradicted,
    ));
}

//! Puts the loads on the clusters. A machine changes its speed within seconds, so two clusters take turns in
//! short slices. Each round gives one ratio of the two, and the rounds give its interval.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use halfmoon_api::{Error, Request, header};
use halfmoon_cluster::output::{printable, with_causes};
use halfmoon_cluster::{Cluster, Gateways, returned, wait_until_up};

use super::figures::Measured;
use super::inputs::Inputs;
use super::processes::time_of_tree;
use super::stages::ByLatency;
use super::{Arguments, Options};
use crate::cluster::{Survey, UP_WITHIN};
use crate::demo::fresh_seed;
use crate::early_end::in_rounds;
use crate::load::{
    Arrivals, Calls, EndedCall, Notes, Schedule, closed_loop_with, fitting_rate, open_loop_with,
    quantile_ms,
};
use crate::random::random_from;
use crate::report::say;
use crate::rounds::{Rounds, median};

/// The default rate, for a function that is fast enough.
const RATE: u32 = 100;
/// The shortest slice.
const SLICE_MIN: Duration = Duration::from_millis(50);
/// A slice has about this many calls at least, and lasts for this many latencies.
const SLICE_CALLS_MIN: u32 = 10;
/// How long each load runs before it is measured. Engines start their workers then.
const WARM_UP: Duration = Duration::from_millis(500);
/// If builds are compared, one call in so many asks for its stages.
const TIMED_ONE_IN: u64 = 16;

#[derive(Clone, Copy)]
pub(super) enum Load {
    Rate(u32, Arrivals),
    Clients(u32),
}

/// One load, on all clusters.
pub(super) struct Trial {
    pub(super) load: Load,
    pub(super) tracks: Vec<Track>,
    /// For each round: the median of the slices' ratios of median latencies, and of rates.
    pub(super) ratios: [Vec<f64>; 2],
    /// The number of slices in a round.
    slices: u32,
}

/// One load, on one cluster.
pub(super) struct Track {
    pub(super) rounds: Rounds<()>,
    pub(super) answers: Answers,
    /// The processor time of a call in each round, if that is known.
    pub(super) processor_us: Vec<f64>,
}

/// What a call has ended with, if that is a normal end.
struct Answer {
    /// The header with its stages.
    server_timing: Option<String>,
    is_expected_error: bool,
}

/// What is kept of the answers to a load.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) stages: ByLatency,
    pub(super) expected_errors: u64,
}

impl Notes<Answer> for Answers {
    fn note(&mut self, EndedCall { due, latency, answer }: EndedCall<Answer>) {
        self.expected_errors += u64::from(answer.is_expected_error);
        self.stages.note(EndedCall { due, latency, answer: answer.server_timing });
    }
}

impl Answers {
    fn merge(&mut self, other: Self) {
        self.stages.merge(other.stages);
        self.expected_errors += other.expected_errors;
    }
}

/// Calls the function on one cluster.
struct Caller {
    /// The name of the cluster. It is empty if there is only one.
    name: &'static str,
    gateways: Gateways,
    process: Option<u32>,
    function: String,
    inputs: Arc<Inputs>,
    /// What the keys begin with, if calls have some.
    run: Option<u64>,
    calls: AtomicU64,
}

pub(super) async fn run(
    arguments: &Arguments,
    inputs: &Arc<Inputs>,
    clusters: Vec<Arc<dyn Cluster>>,
) -> anyhow::Result<Measured> {
    let Arguments { function, options, processes, .. } = arguments;
    let names = if clusters.len() == 1 { &[""][..] } else { &["first", "second"] };
    let mut callers = Vec::new();
    for (index, cluster) in clusters.into_iter().enumerate() {
        let caller = Arc::new(Caller {
            name: names[index],
            gateways: Gateways::new(cluster),
            process: processes.get(index).copied(),
            function: function.clone(),
            inputs: Arc::clone(inputs),
            run: options.keyed.then(fresh_seed),
            calls: AtomicU64::new(0),
        });
        wait_until_up(&caller.gateways, UP_WITHIN).await?;
        caller.call().await.map_err(|error| {
            anyhow!(
                "the first call of {function} has no result: {}",
                printable(&with_causes(&error))
            )
        })?;
        callers.push(caller);
    }

    let (lasting, rounds) = (options.repeats.lasting(), options.repeats.rounds);
    let (mut trials, mut floors) = (Vec::new(), Vec::new());
    for load in loads(options, &callers).await {
        trials.push(Trial::warm_up(load, &callers, lasting).await);
        // The members remember only their latest flushes. Those under the lightest load are the floor.
        for caller in &callers[floors.len()..] {
            let mut survey = Survey::default();
            survey.look(&caller.gateways).await;
            floors.push((caller.name, survey.floor()));
        }
    }

    in_rounds(rounds, async |round| {
        for trial in &mut trials {
            trial.run_round(&callers, lasting).await;
        }
        say(format!("round {round} of {rounds}"));
        Ok(())
    })
    .await?;
    Ok(Measured::new(&floors, &trials))
}

/// The loads, the lightest first.
async fn loads(options: &Options, callers: &[Arc<Caller>]) -> Vec<Load> {
    let mut sizes = [&options.rate[..], &options.clients].concat();
    if sizes.is_empty() {
        let mut rate = RATE;
        for caller in callers {
            rate = fitting_rate(rate, |_| async { caller.call().await.map(drop) }).await;
        }
        sizes.push(rate);
    }

    sizes.sort_unstable();
    sizes.dedup();
    let load = |size| match options.clients.is_empty() {
        true => Load::Rate(size, options.arrivals),
        false => Load::Clients(size),
    };
    sizes.into_iter().map(load).collect()
}

impl Trial {
    /// Runs the load without measuring it, and finds out how short its slices can be.
    async fn warm_up(load: Load, callers: &[Arc<Caller>], round: Duration) -> Self {
        let (mut tracks, mut slice) =
            (Vec::new(), if callers.len() == 1 { round } else { SLICE_MIN });
        for caller in callers {
            let (calls, _) = caller.load(load, WARM_UP, Schedule::lasting).await;
            let latency = Duration::from_micros(calls.latency_us.value_at_quantile(0.5));
            let gap = calls.elapsed.div_f64(calls.succeeded().max(1) as f64);
            slice = slice.max(SLICE_CALLS_MIN * latency.max(gap));

            let rounds = Rounds::new((), label(caller.name, &load.to_string()));
            tracks.push(Track { rounds, answers: Answers::default(), processor_us: Vec::new() });
        }
        let slices = (round.div_duration_f64(slice) as u32).max(1);
        Self { load, tracks, ratios: Default::default(), slices }
    }

    async fn run_round(&mut self, callers: &[Arc<Caller>], lasting: Duration) {
        let before = Vec::from_iter(callers.iter().map(|caller| caller.processor_time()));
        let mut rounds = vec![Calls::new(); callers.len()];
        let mut slices = vec![Vec::new(); callers.len()];
        let mut answers = Vec::from_iter(callers.iter().map(|_| Answers::default()));
        for _ in 0..self.slices {
            let first = usize::from(random_from(fresh_seed()).is_multiple_of(2));
            for side in (0..callers.len()).map(|turn| (first + turn) % callers.len()) {
                let (calls, of_slice) =
                    callers[side].load(self.load, lasting / self.slices, Schedule::round).await;
                slices[side].push([quantile_ms(&calls.latency_us, 0.5), calls.rate_per_s()]);
                rounds[side].merge(&calls);
                answers[side].merge(of_slice);
            }
        }

        if let [first, second] = &slices[..] {
            for (figure, ratios) in self.ratios.iter_mut().enumerate() {
                let of_slices =
                    first.iter().zip(second).map(|(one, other)| other[figure] / one[figure]);
                // A slice without a success has no figures.
                ratios.push(median(of_slices.filter(|ratio| ratio.is_normal())));
            }
        }
        // A cluster works on after its slices, so its processor time is counted for the whole round.
        for (side, (track, calls)) in self.tracks.iter_mut().zip(rounds).enumerate() {
            if let Some((before, now)) = before[side].zip(callers[side].processor_time()) {
                let spent_us = now.saturating_sub(before).as_secs_f64() * 1e6;
                track.processor_us.push(spent_us / calls.succeeded().max(1) as f64);
            }
            track.rounds.add(calls);
            track.answers.merge(std::mem::take(&mut answers[side]));
        }
    }
}

impl Caller {
    /// Prepares the next call.
    fn call(self: &Arc<Self>) -> impl Future<Output = anyhow::Result<Answer>> + Send + use<> {
        let number = self.calls.fetch_add(1, Ordering::Relaxed);
        let mut request = Request::invoke(&self.function, self.inputs.of_call(number));
        if self.process.is_none() || number.is_multiple_of(TIMED_ONE_IN) {
            request = request.header(header::TIMING, true);
        }
        if let Some(run) = self.run {
            request = request.key(&format!("bench-{run:x}-{number:x}"));
        }
        let caller = Arc::clone(self);
        async move {
            let (server_timing, is_expected_error) = match caller.gateways.ask(&request).await {
                Err(Error::Answered(reply)) if reply.is_expected => (reply.server_timing, true),
                outcome => (returned(outcome?)?.server_timing, false),
            };
            Ok(Answer { server_timing, is_expected_error })
        }
    }

    async fn load(
        self: &Arc<Self>,
        load: Load,
        lasting: Duration,
        schedule: fn(Duration, f64) -> Schedule,
    ) -> (Calls, Answers) {
        let caller = Arc::clone(self);
        match load {
            Load::Clients(clients) => {
                closed_loop_with(clients, lasting, move |_, _| caller.call()).await
            }
            Load::Rate(rate, arrivals) => {
                let schedule = Schedule { arrivals, ..schedule(lasting, rate.into()) };
                open_loop_with(schedule, move |_| caller.call()).await
            }
        }
    }

    fn processor_time(&self) -> Option<Duration> {
        self.process.map(time_of_tree)
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rate(rate, _) => write!(f, "{rate} a second"),
            Self::Clients(clients) => write!(f, "{clients} at once"),
        }
    }
}

/// The name of something on a cluster.
pub(super) fn label(cluster: &str, what: &str) -> String {
    if cluster.is_empty() { what.to_owned() } else { format!("{cluster}, {what}") }
}

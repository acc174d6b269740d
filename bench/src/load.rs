//! The two kinds of loads.
//!
//! - In an *open loop*, calls start on a schedule, and latency counts from the scheduled start. So a stall
//!   counts for every call that it delays.
//! - In a *closed loop*, each client waits for an answer before its next call.

mod alarm;
mod open;
mod pace;
mod slowest;

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
pub(crate) use open::open_loop_with;
pub use open::{Arrivals, Schedule, open_loop};
pub(crate) use pace::{Pace, pace_remarks};
pub use slowest::Slowest;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The longest latency that is measured, in µs. Longer ones count as this one.
const LATENCY_MAX_US: u64 = 120_000_000;
/// How long [`fitting_rate`] makes calls.
const TRIAL: Duration = Duration::from_millis(500);
/// The rates that it chooses from. They are few, so that two runs on one machine usually get the same.
const ROUND_RATES: [u32; 7] = [100, 50, 25, 10, 5, 2, 1];

/// The calls of a load.
#[derive(Clone, Debug)]
pub struct Calls {
    /// Latencies of successful calls, in µs.
    pub latency_us: Histogram<u64>,
    /// The number of failed calls.
    pub failed: u64,
    /// The error of the first failed call.
    pub failure: Option<String>,
    /// The time at which the load began.
    pub began: SystemTime,
    /// The time from the first call to the end of the last one.
    pub elapsed: Duration,
    /// How well the schedule was kept, if there was one.
    pub(crate) pace: Option<Pace>,
}

/// A call that begins when it is polled.
pub(crate) type Call = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// One client of a closed loop. With one type for all loads, Tokio's tasks are compiled only once.
type ClientTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A call that has succeeded.
pub(crate) struct EndedCall<T = ()> {
    /// The scheduled start.
    pub(crate) due: Instant,
    /// The time from the scheduled start to the end of the call.
    pub(crate) latency: Duration,
    pub(crate) answer: T,
}

/// What a benchmark keeps of its successful calls, besides their latencies.
pub(crate) trait Notes<T = ()>: Default + Send + 'static {
    fn note(&mut self, call: EndedCall<T>);
}

impl Notes for () {
    fn note(&mut self, _call: EndedCall) {}
}

impl<T: Send + 'static> Notes<T> for Vec<EndedCall<T>> {
    fn note(&mut self, call: EndedCall<T>) {
        self.push(call);
    }
}

/// The results of a load under way, which all its clients share.
#[derive(Default)]
struct Tally<N>(Mutex<(Calls, N)>);

impl<N: Default> Tally<N> {
    fn lock(&self) -> MutexGuard<'_, (Calls, N)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a call that has ended. Returns its latency.
    fn note<T>(&self, due: Instant, end: Instant, result: anyhow::Result<T>) -> Duration
    where
        N: Notes<T>,
    {
        let latency = end - due;
        let (calls, notes) = &mut *self.lock();
        calls.note(latency, result.map(|answer| notes.note(EndedCall { due, latency, answer })));
        latency
    }

    /// Counts a task as a failed call if it has panicked.
    fn unless_failed<T>(&self, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.lock().0.fail(error.to_string())).ok()
    }

    fn take(&self, elapsed: Duration) -> (Calls, N) {
        let (calls, notes) = std::mem::take(&mut *self.lock());
        (Calls { elapsed, ..calls }, notes)
    }
}

impl Calls {
    /// No calls yet.
    #[must_use]
    pub fn new() -> Self {
        Self {
            latency_us: histogram(),
            failed: 0,
            failure: None,
            began: SystemTime::now(),
            elapsed: Duration::ZERO,
            pace: None,
        }
    }

    /// Adds the calls of another load, which took place at another time.
    pub fn merge(&mut self, other: &Self) {
        self.elapsed += other.elapsed;
        if let Some(pace) = &other.pace {
            self.pace.get_or_insert_default().merge(pace);
        }
        self.latency_us.add(&other.latency_us).expect("both have the same bounds");
        self.failed += other.failed;
        self.failure = self.failure.take().or_else(|| other.failure.clone());
    }

    /// Records the latency of a successful call, or counts a failed one.
    pub fn note(&mut self, latency: Duration, result: anyhow::Result<()>) {
        match result {
            Ok(()) => self.latency_us.saturating_record(micros(latency)),
            Err(failure) => self.fail(format!("{failure:#}")),
        }
    }

    fn fail(&mut self, failure: String) {
        self.failed += 1;
        self.failure.get_or_insert_with(|| halfmoon_cluster::output::printable(&failure));
    }

    /// What a report has to say about the pace of this load, which has this name.
    pub(crate) fn remarks(&self, name: &str) -> Vec<String> {
        pace_remarks(self.paced(name))
    }

    /// What [`pace_remarks`] needs to know of this load.
    pub(crate) fn paced<'a>(&'a self, name: &'a str) -> Option<(&'a str, &'a Pace, [f64; 2])> {
        Some((
            name,
            self.pace.as_ref()?,
            [0.5, 0.99].map(|share| quantile_ms(&self.latency_us, share)),
        ))
    }

    /// The number of successful calls.
    #[must_use]
    pub fn succeeded(&self) -> u64 {
        self.latency_us.len()
    }

    /// Successful calls per second.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "a count far below 2^53, for a rate")]
    pub fn rate_per_s(&self) -> f64 {
        self.succeeded() as f64 / self.elapsed.as_secs_f64()
    }
}

impl Default for Calls {
    fn default() -> Self {
        Self::new()
    }
}

/// An empty histogram for latencies: in µs, with three significant digits.
#[must_use]
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).expect("constant, valid bounds")
}

/// A quantile of the latencies, in ms.
#[must_use]
pub fn quantile_ms(latency_us: &Histogram<u64>, quantile: f64) -> f64 {
    Duration::from_micros(latency_us.value_at_quantile(quantile)).as_secs_f64() * 1e3
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Runs a closed loop for the time `lasting`. `call` gets the number of the client and the number of the
/// call, both counted from 0.
pub async fn closed_loop<F, R>(clients: u32, lasting: Duration, call: F) -> Calls
where
    F: Fn(u32, u64) -> R + Clone + Send + 'static,
    R: Future<Output = anyhow::Result<()>> + Send,
{
    let (calls, ()) = closed_loop_with(clients, lasting, call).await;
    calls
}

/// Like [`closed_loop`], with notes of the answers.
pub(crate) async fn closed_loop_with<F, R, T, N>(
    clients: u32,
    lasting: Duration,
    call: F,
) -> (Calls, N)
where
    F: Fn(u32, u64) -> R + Clone + Send + 'static,
    R: Future<Output = anyhow::Result<T>> + Send,
    N: Notes<T>,
{
    let (tally, begin) = (Arc::new(Tally::<N>::default()), Instant::now());
    let mut running = JoinSet::new();
    for client in 0..clients {
        let (call, tally) = (call.clone(), Arc::clone(&tally));
        running.spawn::<ClientTask>(Box::pin(async move {
            for number in 0.. {
                let start = Instant::now();
                if start >= begin + lasting {
                    break;
                }
                let result = call(client, number).await;
                tally.note(start, Instant::now(), result);
            }
        }));
    }

    while let Some(ended) = running.join_next().await {
        tally.unless_failed(ended);
    }
    tally.take(begin.elapsed())
}

/// A rate at which calls do not queue up: at most `usual`, and at most half of what one client reaches.
pub(crate) async fn fitting_rate<R>(usual: u32, call: impl Fn(u64) -> R) -> u32
where
    R: Future<Output = anyhow::Result<()>>,
{
    let (mut calls, begin) = (Calls::new(), Instant::now());
    // The first call on each engine starts a worker. Most have to come after those.
    for number in (0..).take_while(|number| *number < 7 || begin.elapsed() < TRIAL) {
        let start = Instant::now();
        let result = call(number).await;
        calls.note(start.elapsed(), result);
    }
    let most = 500.0 / quantile_ms(&calls.latency_us, 0.5);
    ROUND_RATES.into_iter().find(|rate| f64::from(*rate) <= most).unwrap_or(1).min(usual)
}

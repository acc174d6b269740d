//! The two kinds of loads.
//!
//! - In an *open loop*, calls start on a schedule, and latency counts from the scheduled start. So a stall
//!   counts for every call that it delays.
//! - In a *closed loop*, each client waits for an answer before its next call.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

/// The most calls of an open loop that are under way at once. Further calls wait, and their latency includes
/// the wait.
const IN_FLIGHT_MAX: usize = 512;
/// The longest latency that is measured, in µs. Longer ones count as this one.
const LATENCY_MAX_US: u64 = 120_000_000;

/// The schedule of a load.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The number of calls that start in a second.
    pub rate_per_s: f64,
    /// The total number of calls.
    pub count: u64,
}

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
}

/// A call of an open loop that has ended.
pub(crate) struct EndedCall {
    /// The scheduled start.
    pub(crate) due: Instant,
    /// The time from the scheduled start to the end of the call.
    pub(crate) latency: Duration,
    pub(crate) result: anyhow::Result<()>,
}

impl Schedule {
    /// A schedule of `duration` at `rate_per_s`.
    #[must_use]
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate times a duration, both positive and far below 2^53"
    )]
    pub fn lasting(duration: Duration, rate_per_s: f64) -> Self {
        Self { rate_per_s, count: (duration.as_secs_f64() * rate_per_s).ceil() as u64 }
    }

    pub(crate) fn start_of(&self, index: u64) -> Duration {
        #[expect(clippy::cast_precision_loss, reason = "the number of a call, far below 2^53")]
        Duration::from_secs_f64(index as f64 / self.rate_per_s)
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
        }
    }

    /// Adds the calls of another load, which took place at another time.
    pub fn merge(&mut self, other: &Self) {
        self.add(other);
        self.elapsed += other.elapsed;
    }

    /// Adds the calls of another client of the same load.
    fn add(&mut self, other: &Self) {
        self.latency_us.add(&other.latency_us).expect("both have the same bounds");
        self.failed += other.failed;
        self.failure = self.failure.take().or_else(|| other.failure.clone());
    }

    /// Records the latency of a successful call, or counts a failed one.
    pub fn note(&mut self, latency: Duration, result: anyhow::Result<()>) {
        match result {
            Ok(()) => {
                let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
                self.latency_us.saturating_record(us);
            }
            Err(failure) => self.fail(format!("{failure:#}")),
        }
    }

    fn fail(&mut self, failure: String) {
        self.failed += 1;
        self.failure.get_or_insert(failure);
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

/// Runs an open loop. `call` gets the number of each call, counted from 0.
pub async fn open_loop<F, R>(schedule: Schedule, call: F) -> Calls
where
    F: Fn(u64) -> R,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let mut calls = Calls::new();
    let note = |ended: EndedCall| calls.note(ended.latency, ended.result);
    let elapsed = open_loop_with(schedule, call, note).await;
    calls.elapsed = elapsed;
    calls
}

/// Runs an open loop, and passes each call to `note` when it has ended. Returns how long the load took.
pub(crate) async fn open_loop_with<F, R>(
    schedule: Schedule,
    call: F,
    note: impl FnMut(EndedCall),
) -> Duration
where
    F: Fn(u64) -> R,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    open_loop_by(tokio::time::sleep_until, schedule, call, note).await
}

/// Sleeps in a thread of its own. Tokio's timer wakes up to a millisecond late.
pub(crate) async fn sleep_exactly_until(due: Instant) {
    let sleep = move || std::thread::sleep(due.saturating_duration_since(Instant::now()));
    tokio::task::spawn_blocking(sleep).await.ok();
}

/// Like [`open_loop_with`], and `sleep_until` waits for the start of each call.
pub(crate) async fn open_loop_by<F, R, S: Future<Output = ()>>(
    sleep_until: fn(Instant) -> S,
    schedule: Schedule,
    call: F,
    mut note: impl FnMut(EndedCall),
) -> Duration
where
    F: Fn(u64) -> R,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut running = JoinSet::new();
    let begin = Instant::now();

    // A call that has panicked counts as failed.
    let mut note_joined = |joined: Result<EndedCall, JoinError>| {
        note(joined.unwrap_or_else(|panic| EndedCall {
            due: begin,
            latency: Duration::ZERO,
            result: Err(panic.into()),
        }));
    };

    for index in 0..schedule.count {
        let due = begin + schedule.start_of(index);
        sleep_until(due).await;
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { break };
        let work = call(index);
        running.spawn(async move {
            let result = work.await;
            drop(slot);
            EndedCall { due, latency: due.elapsed(), result }
        });

        while let Some(joined) = running.try_join_next() {
            note_joined(joined);
        }
    }

    while let Some(joined) = running.join_next().await {
        note_joined(joined);
    }
    begin.elapsed()
}

/// Runs a closed loop for the time `lasting`. `call` gets the number of the client and the number of the
/// call, both counted from 0.
pub async fn closed_loop<F, R>(clients: u32, lasting: Duration, call: F) -> Calls
where
    F: Fn(u32, u64) -> R + Clone + Send + 'static,
    R: Future<Output = anyhow::Result<()>> + Send,
{
    let mut all = Calls::new();
    let begin = Instant::now();
    let mut running = JoinSet::new();
    for client in 0..clients {
        let call = call.clone();
        running.spawn(async move {
            let mut calls = Calls::new();
            for number in 0.. {
                let start = Instant::now();
                if start >= begin + lasting {
                    break;
                }
                let result = call(client, number).await;
                calls.note(start.elapsed(), result);
            }
            calls
        });
    }

    while let Some(ended) = running.join_next().await {
        match ended {
            Ok(calls) => all.add(&calls),
            Err(error) => all.fail(error.to_string()),
        }
    }

    all.elapsed = begin.elapsed();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A call that panics without printing a message.
    async fn panicking_call(_number: u64) -> anyhow::Result<()> {
        std::panic::resume_unwind(Box::new("a bug"))
    }

    #[test]
    fn every_call_that_panics_counts_as_failed() {
        // The last call has to wait for a slot, so another call ends while the loop still starts calls.
        let count = u64::try_from(IN_FLIGHT_MAX).unwrap() + 1;
        let schedule = Schedule { rate_per_s: 1e9, count };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let calls = runtime.block_on(open_loop(schedule, panicking_call));
        assert_eq!((calls.failed, calls.succeeded()), (count, 0));
    }
}

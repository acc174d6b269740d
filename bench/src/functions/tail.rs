//! The tail of latencies: a light load on a schedule, for minutes. Beside it, a bare writer flushes on the
//! same disk and on the same schedule. If that one stalls, too, the disk was busy.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_reactor::floor::durable_writes;
use serde::Serialize;
use tokio::sync::oneshot;

use super::Caller;
use crate::load::{Calls, EndedCall, Notes, Schedule, open_loop_with, quantile_ms};
use crate::report::page::digits;
use crate::report::plot::{Axis, Line, Plot, Point, Width, is_carried};
use crate::rounds::{Interval, Overall, Rounds};

const NAME: &str = "update on a schedule";
/// The load is cut into this many rounds, so that it can be compared with another one.
const ROUNDS: usize = 10;

/// The results.
#[derive(Debug, Serialize)]
pub(super) struct Tail {
    rate_per_s: u32,
    pub(super) calls: Series,
    /// `None`: the cluster is not on this machine.
    bare_flush: Option<Series>,
    /// The figures of the calls for the table.
    #[serde(skip)]
    pub(super) overall: Overall,
}

/// The latencies of calls or flushes. They count from the scheduled starts.
#[derive(Debug, Serialize)]
pub(super) struct Series {
    p50_ms: f64,
    /// `None`: there were too few calls for this quantile.
    p99_ms: Option<f64>,
    p999_ms: Option<f64>,
    /// The longest latency of those that were due in each second.
    longest_ms: Vec<f64>,
    pub(super) failed: u64,
    #[serde(skip)]
    all: Calls,
}

/// A series while it is measured.
#[derive(Default)]
struct Samples {
    all: Calls,
    longest: Vec<Duration>,
}

/// The calls while they are measured.
#[derive(Default)]
struct ByTime {
    samples: Samples,
    rounds: [Calls; ROUNDS],
}

impl Tail {
    pub(super) async fn measure(
        caller: &Caller,
        rate_per_s: u32,
        lasting: Duration,
    ) -> anyhow::Result<Self> {
        // The first call on each engine starts a worker.
        caller.clone().load(1, Duration::from_secs(1), u16::MAX.into()).await;

        let schedule = Schedule::lasting(lasting, rate_per_s.into());
        let flushes =
            caller.deployed.directory().map(|directory| flush_beside(directory, schedule));
        let caller = caller.clone();
        let call = move |number| {
            let round = usize::try_from(number * ROUNDS as u64 / schedule.count).unwrap_or(0);
            let (call, due) = (caller.call(number), schedule.start_of(number));
            async move { call.await.map(|()| (due, round)) }
        };
        let (all, ByTime { mut samples, rounds }) = open_loop_with(schedule, call).await;
        let overall = overall(&all, rounds);
        samples.all = all;

        let mut bare_flush = None;
        if let Some(flushes) = flushes {
            let times = flushes.await?.context("cannot flush beside the cluster")?;
            bare_flush = Some(Samples::in_turn(schedule, times.concat()).series(lasting));
        }
        Ok(Self { rate_per_s, calls: samples.series(lasting), bare_flush, overall })
    }

    fn all_series(&self) -> impl Iterator<Item = (&'static str, &Series)> {
        let flushes = self.bare_flush.iter().map(|series| ("bare flush", series));
        std::iter::once((NAME, &self.calls)).chain(flushes)
    }

    pub(super) fn intervals(&self) -> impl Iterator<Item = Interval> {
        self.all_series().map(|(name, series)| Interval::new(name, &series.all))
    }

    pub(super) fn plot(&self) -> String {
        let line = |(name, series): (&str, &Series)| {
            let point = |(second, ms): (u32, &f64)| Point::new(second.into(), *ms);
            Line::new(name, (0..).zip(&series.longest_ms).filter(|it| *it.1 > 0.0).map(point))
        };
        Plot {
            title: "The longest latency in each second",
            x: Axis::linear("seconds"),
            y: Axis::logarithmic("ms"),
            lines: self.all_series().map(line).collect(),
            width: Width::Full,
        }
        .svg()
    }

    pub(super) fn summary(&self) -> Vec<String> {
        let (rate, seconds) = (self.rate_per_s, self.calls.longest_ms.len());
        let calls =
            format!("{rate} keyed updates a second, for {seconds} s: {}.", self.calls.text());
        let flushes =
            self.bare_flush.iter().map(|it| format!("A bare flush beside them: {}.", it.text()));
        let failure = self.calls.all.failure.iter().map(|it| format!("the first failure: {it}"));
        std::iter::once(calls)
            .chain(flushes)
            .chain(self.calls.all.remarks(NAME))
            .chain(failure)
            .collect()
    }
}

impl Series {
    fn text(&self) -> String {
        let mut parts = vec![format!("p50 {} ms", digits(self.p50_ms))];
        for (name, ms) in [("p99", self.p99_ms), ("p99.9", self.p999_ms)] {
            parts.extend(
                ms.map(|ms| format!("{name} {} ms ({} ×)", digits(ms), digits(ms / self.p50_ms))),
            );
        }
        parts.push(format!("at most {} ms", digits(quantile_ms(&self.all.latency_us, 1.0))));
        parts.join(", ")
    }
}

impl Samples {
    /// The latencies of work that has taken these times, and was done in turn. So a stall delays what
    /// follows.
    fn in_turn(schedule: Schedule, times: Vec<Duration>) -> Self {
        let (mut samples, mut end) = (Self::default(), Duration::ZERO);
        for (number, time) in (0..).zip(times) {
            let due = schedule.start_of(number);
            end = end.max(due) + time;
            samples.note(due, end.saturating_sub(due));
        }
        samples
    }

    fn note(&mut self, due: Duration, latency: Duration) {
        let second = usize::try_from(due.as_secs()).expect("a load lasts an hour at most");
        self.longest.resize(self.longest.len().max(second + 1), Duration::ZERO);
        self.longest[second] = self.longest[second].max(latency);
        self.all.note(latency, Ok(()));
    }

    fn series(self, elapsed: Duration) -> Series {
        let ms = |share| quantile_ms(&self.all.latency_us, share);
        let carried_ms = |share| is_carried(share, self.all.succeeded()).then(|| ms(share));
        Series {
            p50_ms: ms(0.5),
            p99_ms: carried_ms(0.99),
            p999_ms: carried_ms(0.999),
            longest_ms: self.longest.iter().map(|it| it.as_secs_f64() * 1e3).collect(),
            failed: self.all.failed,
            all: Calls { elapsed, ..self.all },
        }
    }
}

/// A call answers when it was due, and in which round.
impl Notes<(Duration, usize)> for ByTime {
    fn note(&mut self, call: EndedCall<(Duration, usize)>) {
        let (due, round) = call.answer;
        self.samples.note(due, call.latency);
        self.rounds[round].note(call.latency, Ok(()));
    }
}

fn overall(all: &Calls, parts: [Calls; ROUNDS]) -> Overall {
    let mut rounds = Rounds::new((), NAME.to_owned());
    for part in parts.into_iter().filter(|part| part.succeeded() > 0) {
        let elapsed = all.elapsed.mul_f64(part.succeeded() as f64 / all.succeeded() as f64);
        rounds.add(Calls { elapsed, pace: all.pace.clone(), ..part });
    }
    Overall { failed: all.failed, ..rounds.overall() }
}

/// Starts the bare writer. Nothing waits for its thread if the benchmark is interrupted.
fn flush_beside(
    directory: &Path,
    schedule: Schedule,
) -> oneshot::Receiver<std::io::Result<Vec<Vec<Duration>>>> {
    let (directory, (send, times)) = (directory.to_owned(), oneshot::channel());
    let (count, interval) = (usize::try_from(schedule.count).unwrap_or(0), schedule.start_of(1));
    let write = move || durable_writes(&directory, 1, count, interval, Default::default());
    std::thread::spawn(move || send.send(write()).ok());
    times
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_for_all_flushes_that_it_delays() {
        let lasting = Duration::from_secs(10);
        let mut times = vec![Duration::from_millis(1); 1000];
        times[190] = Duration::from_millis(200);

        let series = Samples::in_turn(Schedule::lasting(lasting, 100.0), times).series(lasting);
        assert_eq!(
            series.longest_ms[..4].iter().map(|ms| ms.round()).collect::<Vec<_>>(),
            [1.0, 200.0, 110.0, 1.0]
        );
        assert!(series.p99_ms.unwrap() > 100.0 && series.p999_ms.is_none(), "{series:?}");
    }
}

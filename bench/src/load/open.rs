//! The load generator: it starts calls on a schedule, on as many threads as the rate needs.

use std::future::Future;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use halfmoon_api::http::Stopwatch;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Handle};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, timeout_at};

use super::alarm::Alarm;
use super::pace::{Pace, Queueing};
use super::{Calls, Notes, Tally};
use crate::demo::fresh_seed;
use crate::random::random_from;

/// The usual value of [`Schedule::in_flight_max`].
const IN_FLIGHT_MAX: usize = 512;
/// One thread starts at most this many calls in a second, if the machine has enough processors.
const RATE_PER_THREAD: f64 = 10_000.0;
/// A load ends if a call has waited for room for this long. It would take far longer than was asked for.
const BEHIND_MAX: Duration = Duration::from_secs(30);
/// The time that threads get before the first call is due.
const HEAD_START: Duration = Duration::from_millis(1);
/// This long before a further call is due, its thread decides whether it starts. Tokio's timers are coarse.
const DECIDED_BEFORE: Duration = Duration::from_millis(2);

/// How the starts of calls are spread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Arrivals {
    /// At equal distances.
    Even,
    /// At random, as those of many independent users are.
    Poisson,
}

/// The schedule of a load.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The number of calls that start in a second.
    pub rate_per_s: f64,
    /// The number of calls.
    pub count: u64,
    /// Whether further calls start until those are answered. Otherwise, a stall near the end counts only for
    /// the few calls that were left.
    pub goes_on: bool,
    /// How their starts are spread.
    pub arrivals: Arrivals,
    /// The most calls of one thread that are under way at once. Further calls wait, and their latency
    /// includes the wait.
    pub in_flight_max: usize,
}

impl Schedule {
    /// An even schedule of `duration` at `rate_per_s`.
    #[must_use]
    pub fn lasting(duration: Duration, rate_per_s: f64) -> Self {
        let count = (duration.as_secs_f64() * rate_per_s).ceil() as u64;
        let (arrivals, in_flight_max) = (Arrivals::Even, IN_FLIGHT_MAX);
        Self { rate_per_s, count, goes_on: false, arrivals, in_flight_max }
    }

    /// The same for one round or slice of a load. It [goes on](Self::goes_on) through a stall.
    pub(crate) fn round(duration: Duration, rate_per_s: f64) -> Self {
        Self { goes_on: true, ..Self::lasting(duration, rate_per_s) }
    }

    /// When a call starts on an even schedule.
    pub(crate) fn start_of(&self, index: u64) -> Duration {
        Duration::from_secs_f64(index as f64 / self.rate_per_s)
    }

    /// The number and the start of each call.
    fn starts(self, seed: u64) -> impl Iterator<Item = (u64, Duration)> {
        let end = if self.goes_on { u64::MAX } else { self.count };
        (0..end).scan(0.0, move |gaps: &mut f64, index| {
            let start = Duration::from_secs_f64(*gaps / self.rate_per_s);
            *gaps += match self.arrivals {
                Arrivals::Even => 1.0,
                Arrivals::Poisson => {
                    -(random_from(seed ^ index).max(1) as f64 / u64::MAX as f64).ln()
                }
            };
            Some((index, start))
        })
    }

    /// Half of the processors are left to others.
    fn threads(&self) -> usize {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        ((self.rate_per_s / RATE_PER_THREAD).ceil() as usize).min(processors / 2).max(1)
    }
}

/// Runs an open loop. `call` gets the number of each call, counted from 0. Its future begins a little early,
/// and has to send its request from its own task. The request leaves when it is due.
pub async fn open_loop<F, R>(schedule: Schedule, call: F) -> Calls
where
    F: Fn(u64) -> R + Send + Sync + 'static,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let (calls, ()) = open_loop_with(schedule, call).await;
    calls
}

/// Like [`open_loop`], with notes of the answers.
pub(crate) async fn open_loop_with<F, R, T, N>(schedule: Schedule, call: F) -> (Calls, N)
where
    F: Fn(u64) -> R + Send + Sync + 'static,
    R: Future<Output = anyhow::Result<T>> + Send + 'static,
    T: 'static,
    N: Notes<T>,
{
    let tally = Arc::new(Tally::<N>::default());
    let shared = Arc::clone(&tally);
    let prepare = move |number, due, stopwatch: Stopwatch| -> Prepared {
        let (work, tally) = (call(number), Arc::clone(&shared));
        Box::pin(async move {
            let (result, end) = stopwatch.time(work).await;
            (number, tally.note(due, end, result))
        })
    };

    let (elapsed, pace, failures) = generate(schedule, schedule.threads(), Arc::new(prepare)).await;
    let (mut calls, notes) = tally.take(elapsed);
    failures.into_iter().for_each(|failure| calls.fail(failure));
    (Calls { pace: Some(pace), ..calls }, notes)
}

/// A call that begins when it is polled. It returns its number and its latency.
type Prepared = std::pin::Pin<Box<dyn Future<Output = (u64, Duration)> + Send>>;
/// Prepares the call with this number, which is due at this time.
type Prepare = Arc<dyn Fn(u64, Instant, Stopwatch) -> Prepared + Send + Sync>;

/// Returns how long the load took, its pace, and the errors of calls or threads that broke off.
async fn generate(
    schedule: Schedule,
    threads: usize,
    prepare: Prepare,
) -> (Duration, Pace, Vec<String>) {
    // Each call under way has a connection. If there are too few files, it counts as failed.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();

    let (runtimes, mut shares) = (runtimes(threads), JoinSet::new());
    let (seed, begin) = (fresh_seed(), Instant::now() + HEAD_START);
    for (index, runtime) in runtimes.iter().enumerate() {
        let starts = schedule.starts(seed).skip(index).step_by(runtimes.len());
        let starts = starts.map(move |(number, start)| (number, begin + start));
        shares.spawn_on(start_calls(schedule, starts, Arc::clone(&prepare)), runtime);
    }

    let (mut pace, mut failures) = (Pace::default(), Vec::new());
    while let Some(share) = shares.join_next().await {
        match share.unwrap_or_else(|panic| Err(panic.into())) {
            Ok((own, errors)) => {
                pace.merge(&own);
                failures.extend(errors);
            }
            Err(error) => failures.push(format!("the load generator has failed: {error}")),
        }
    }
    // The last call has its share of the time, too.
    let last = Schedule { goes_on: false, ..schedule }.starts(seed).last();
    let last_gap = last.map(|(_, start)| start + schedule.start_of(1));
    (begin.elapsed().max(last_gap.unwrap_or_default()), pace, failures)
}

/// Starts the calls of one thread, and waits for their ends. Also returns what has broken off.
async fn start_calls(
    schedule: Schedule,
    starts: impl Iterator<Item = (u64, Instant)>,
    prepare: Prepare,
) -> io::Result<(Pace, Vec<String>)> {
    let (mut alarm, mut running) = (Alarm::new()?, JoinSet::new());
    let (mut pace, mut queueing, mut errors) =
        (Pace::default(), Queueing::new(schedule), Vec::new());
    // The calls under way that are among the schedule's count.
    let awaited = AtomicU64::new(0);
    let mut note = |ended: Result<_, tokio::task::JoinError>| {
        let is_awaited = !matches!(ended, Ok((number, _)) if number >= schedule.count);
        awaited.store(awaited.load(Relaxed).saturating_sub(is_awaited.into()), Relaxed);
        match ended {
            Ok((number, latency)) => queueing.note(number, latency),
            Err(panic) => errors.push(panic.to_string()),
        }
    };

    // A call that waits for room is late because of the cluster, and so are those behind it.
    let (mut had_no_room, mut ended_at) = (None, None);
    for (number, due) in starts {
        std::iter::from_fn(|| running.try_join_next()).for_each(&mut note);
        if number < schedule.count {
            awaited.fetch_add(1, Relaxed);
        } else {
            let until = due - DECIDED_BEFORE;
            while Instant::now() < until
                && let Ok(Some(ended)) = timeout_at(until, running.join_next()).await
            {
                note(ended);
            }
            if awaited.load(Relaxed) == 0 {
                break;
            }
        }

        if running.len() >= schedule.in_flight_max {
            running.join_next().await.into_iter().for_each(&mut note);
            had_no_room = Some(Instant::now());
            if due.elapsed() > BEHIND_MAX {
                ended_at = Some(number).filter(|sent| *sent < schedule.count);
                break;
            }
        }

        let stopwatch = Stopwatch::holding();
        let begin = || drop(running.spawn(prepare(number, due, stopwatch.clone())));
        alarm.wait_until(due, begin).await?;
        let lateness = had_no_room.map_or(due, |until| due.max(until)).elapsed();
        stopwatch.start();
        // The call is sent before this task does anything else.
        yield_now().await;
        pace.note_start(lateness);
    }

    while let Some(ended) = running.join_next().await {
        note(ended);
    }
    errors.extend(ended_at.map(|sent| {
        format!(
            "the load was {BEHIND_MAX:?} behind, and has ended after {sent} of {} calls",
            schedule.count
        )
    }));
    pace.note_end(had_no_room.is_some() || queueing.has_grown());
    Ok((pace, errors))
}

/// This runtime, and others on threads of their own. Those stay, so that their connections do.
fn runtimes(count: usize) -> Vec<Handle> {
    static OTHERS: Mutex<Vec<Handle>> = Mutex::new(Vec::new());
    let start = || -> io::Result<Handle> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("load".to_owned());
        thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(handle)
    };

    let mut others = OTHERS.lock().unwrap_or_else(PoisonError::into_inner);
    // With too few threads, the report says that the generator was late.
    while others.len() + 1 < count
        && let Ok(handle) = start()
    {
        others.push(handle);
    }
    std::iter::once(Handle::current()).chain(others.iter().cloned()).take(count).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::io::{BufRead as _, BufReader, Write as _};

    use halfmoon_api::{Client, Request};

    use super::*;

    /// A call that panics without printing a message.
    async fn panicking_call(_number: u64) -> anyhow::Result<()> {
        std::panic::resume_unwind(Box::new("a bug"))
    }

    #[tokio::test]
    async fn every_call_that_panics_counts_as_failed() {
        let schedule =
            Schedule { in_flight_max: 2, ..Schedule::lasting(Duration::from_millis(1), 9e3) };
        let calls = open_loop(schedule, panicking_call).await;
        assert_eq!((calls.failed, calls.succeeded()), (schedule.count, 0));
    }

    #[tokio::test]
    async fn a_round_goes_on_while_one_of_its_calls_stalls() {
        // The last call of the round is answered once twenty further ones were due.
        let (started, _) = tokio::sync::watch::channel(0);
        let call = move |number| {
            started.send_replace(number);
            let mut started = started.subscribe();
            async move {
                let stall = started.wait_for(|latest| number != 4 || *latest >= 24);
                tokio::time::timeout(Duration::from_secs(30), stall).await??;
                Ok(())
            }
        };
        let calls = open_loop(Schedule::round(Duration::from_millis(5), 1000.0), call).await;
        assert!(calls.failed == 0 && calls.succeeded() >= 25, "{calls:?}");
    }

    #[tokio::test]
    async fn several_threads_start_each_call_once() {
        let (sender, started) = std::sync::mpsc::channel();
        let prepare = move |number, _, _| -> Prepared {
            let sender = sender.clone();
            Box::pin(async move {
                sender.send((number, std::thread::current().id())).unwrap();
                (number, Duration::ZERO)
            })
        };
        let schedule = Schedule::lasting(Duration::from_millis(50), 1000.0);
        assert_eq!(generate(schedule, 3, Arc::new(prepare)).await.2, [""; 0]);

        let (mut numbers, threads): (Vec<u64>, HashSet<_>) = started.try_iter().unzip();
        numbers.sort_unstable();
        assert_eq!((numbers, threads.len()), (Vec::from_iter(0..50), 3));
    }

    #[tokio::test]
    async fn no_request_arrives_early_and_a_latency_ends_with_the_last_byte_of_the_answer() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Arc::new(Client::from(listener.local_addr().unwrap()));
        let even = Schedule::lasting(Duration::from_millis(200), 200.0);
        let server = std::thread::spawn(move || {
            let serve = |_| {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                let arrived = Instant::now();
                stream.write_all(b"HTTP/1.0 200 OK\r\ncontent-length: 12\r\n\r\n").unwrap();
                let answered = Instant::now();
                stream.write_all(b"halfmoon_a 1").unwrap();
                (arrived, answered)
            };
            Vec::from_iter((0..even.count).map(serve))
        });

        let call = move |_| {
            let client = Arc::clone(&client);
            async move { Ok(client.send(&Request::metrics()).await.map(|_| Instant::now())?) }
        };
        let (calls, ended): (_, Vec<_>) =
            open_loop_with(Schedule { in_flight_max: 1, ..even }, call).await;
        assert_eq!(calls.succeeded(), even.count);
        for (call, (arrived, answered)) in ended.iter().zip(server.join().unwrap()) {
            let times = [call.due, arrived, answered, call.due + call.latency, call.answer];
            assert!(times.is_sorted(), "{times:?}");
        }
    }

    #[test]
    fn random_arrivals_have_the_rate_and_exponential_gaps() {
        let even = Schedule::lasting(Duration::from_secs(100), 100.0);
        let starts = Vec::from_iter(Schedule { arrivals: Arrivals::Poisson, ..even }.starts(7));
        assert!((97..103).contains(&starts[9999].1.as_secs()), "{:?}", starts[9999]);

        // One gap in e is longer than the mean.
        let long = starts.array_windows().filter(|[one, next]| next.1 > one.1 + even.start_of(1));
        assert!((3500..3850).contains(&long.count()));
    }
}

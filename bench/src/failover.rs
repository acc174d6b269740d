//! The benchmark `failover`: how long appends stall when a node dies or hangs under load. Afterwards, each
//! append must be in the log exactly once.
//!
//! This file measures the deaths of sequencers and storage nodes. `engine.rs` measures those of engines, and
//! `replace.rs` the replacement of a storage node that has lost its disk.

mod command;
mod engine;
mod figures;
mod phases;
mod replace;
mod storage;
mod verify;

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::ValueEnum;
use halfmoon_client::{AppendRequest, Appended, Executor, Log, LogError};
use halfmoon_cluster::{Cluster, Part};
use halfmoon_wire::SeqNum;
use serde::Serialize;

use crate::load::Slowest;
use crate::log_client::{LogClient, TAG, nanos};
use crate::rounds::median;
pub use command::Arguments;
pub(crate) use command::{results, run};
use phases::Phases;
use verify::{Findings, verify};

/// How long the load runs before a node dies. That is enough for a standby to learn the log.
const LOAD_BEFORE: Duration = Duration::from_millis(1500);
/// How long the load runs after the death of a sequencer, or after a storage node is back.
const LOAD_AFTER: Duration = Duration::from_millis(1500);
/// How long a storage node is down.
const STORAGE_DOWN_FOR: Duration = Duration::from_millis(1500);
/// How long a node that was killed may take to come back.
const BACK_WITHIN: Duration = Duration::from_secs(20);
/// The pause after a node is back, in which it catches up.
const CATCH_UP: Duration = Duration::from_millis(1500);
/// How long the last answers of a run may take.
const ANSWERS_WITHIN: Duration = Duration::from_secs(30);
/// The byte that fills a payload after the append's number. A client's first append only tests the log, and
/// is filled with zeros instead.
pub(crate) const FILLER: u8 = 7;
/// The pause in ns before a refused append is retried, or a condition is checked again.
const BUSY_PAUSE_NS: u64 = 1_000_000;

/// The role of the nodes that die.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Victim {
    /// The active sequencer.
    Sequencer,
    /// One storage node after the other. Each is down for 1.5 s.
    Storage,
    /// One engine after the other, while functions run on it.
    Engine,
}

/// The way in which a node dies. A killed sequencer is started again at once, and a storage node after a
/// while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Death {
    /// With SIGKILL.
    Kill,
    /// With SIGSTOP. The node goes on once another one has taken over.
    Stop,
}

/// The results for one death.
#[derive(Clone, Debug, Serialize)]
struct Run {
    /// The gap that the death causes: the longest time between two acknowledgements, from the last one before
    /// the death until appends flow again.
    ///
    /// Appends flow again when one is acknowledged that was due after the death. If a sequencer died, only
    /// its successor can have ordered that append.
    gap_ms: f64,
    /// The longest time between two acknowledgements later on, when appends flow again. It shows the stalls
    /// that the machine itself causes, and those that the node's restart causes.
    gap_after_ms: f64,
    /// The longest time between two acknowledgements before the death. It shows the stalls that the machine
    /// itself causes.
    gap_before_ms: f64,
    /// The longest latency of an append. All latencies count from the scheduled start.
    latency_max_ms: f64,
    /// p99 of the latency of appends that were due before the death.
    p99_before_ms: f64,
    /// p99 of the latency of appends that were due after the death.
    p99_after_ms: f64,
    /// The number of appends that were acknowledged.
    acknowledged: u64,
    /// The number of appends without an answer.
    unknown: u64,
    /// The number of epochs that began.
    epochs: u64,
    /// If a storage node died: the appends before, while it was down, and after.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    phases: Option<Phases>,
}

/// An append of the load.
#[derive(Clone, Copy, Debug)]
struct Append {
    /// The append's number. Its payload begins with it.
    number: u64,
    /// The scheduled start, in ns.
    due_ns: u64,
    /// `None`: there was no answer.
    answer: Option<Answer>,
}

/// The acknowledgement of an append.
#[derive(Clone, Copy, Debug)]
struct Answer {
    /// When the answer came, in ns.
    at_ns: u64,
    /// The position of the record in the log.
    position: SeqNum,
}

impl Append {
    /// The position of the record in the log, if the append was acknowledged.
    fn position(&self) -> Option<SeqNum> {
        self.answer.map(|answer| answer.position)
    }

    /// When the append was acknowledged, if it was.
    fn answered_ns(&self) -> Option<u64> {
        self.answer.map(|answer| answer.at_ns)
    }

    /// The time from the scheduled start to the acknowledgement, if there was one.
    fn latency_ns(&self) -> Option<u64> {
        Some(self.answered_ns()?.saturating_sub(self.due_ns))
    }
}

/// The appends of a run, shared by the tasks that make them.
type SharedAppends = Rc<RefCell<Vec<Append>>>;

/// The time in which a node was dead.
#[derive(Clone, Copy)]
struct Outage {
    died: Instant,
    /// The moment from which the node could run again.
    back: Instant,
}

/// Does one run: kills or stops a node under load, and measures the appends. Adds them to `appends`, which
/// collects the appends of all runs. `number` is the number of the run, counted from 0.
fn run_once(
    client: &mut LogClient,
    cluster: &Arc<dyn Cluster>,
    options: &Arguments,
    number: u32,
    appends: &mut Vec<Append>,
) -> anyhow::Result<Run> {
    if options.role == Victim::Sequencer {
        wait_for_standbys(client, options.standbys)?;
    }

    let epochs_before = client.driver.metrics().epochs;
    let begin = client.begin + Duration::from_nanos(client.driver.executor().now_ns());
    let death = schedule_death(Arc::clone(cluster), options, number, begin + LOAD_BEFORE)?;

    let run_appends = SharedAppends::default();
    let load = load(client, options, appends.len() as u64, Rc::clone(&run_appends));
    client.run(options.lasting() + ANSWERS_WITHIN, load)??;
    let run_appends = run_appends.take();

    let Outage { died, back } =
        death.join().map_err(|_| anyhow::anyhow!("the thread that kills nodes panicked"))??;
    let (died_ns, back_ns) = (nanos(died - client.begin), nanos(back - client.begin));
    let epochs = client.driver.metrics().epochs - epochs_before;
    let mut measured = measure(&run_appends, died_ns, epochs)?;
    if options.role == Victim::Storage {
        let lanes_lost_ns = client.lanes_lost_ns.iter().copied();
        let noticed_ns = lanes_lost_ns.filter(|at_ns| (died_ns..back_ns).contains(at_ns)).min();
        let moments = phases::Moments { died_ns, back_ns, noticed_ns };
        measured.phases = Some(phases::measure(&run_appends, moments));
    }

    appends.extend(run_appends);
    Ok(measured)
}

impl Arguments {
    /// How long the load of a run lasts.
    fn lasting(&self) -> Duration {
        match self.role {
            Victim::Sequencer | Victim::Engine => LOAD_BEFORE + LOAD_AFTER,
            Victim::Storage => LOAD_BEFORE + STORAGE_DOWN_FOR + LOAD_AFTER,
        }
    }
}

/// Starts a thread that kills or stops a node at the moment `at`.
fn schedule_death(
    cluster: Arc<dyn Cluster>,
    options: &Arguments,
    number: u32,
    at: Instant,
) -> anyhow::Result<thread::JoinHandle<anyhow::Result<Outage>>> {
    let (part, down) = match (options.role, options.how) {
        (Victim::Sequencer, Death::Kill) => (Part::Sequencer, Duration::ZERO),
        (Victim::Sequencer, Death::Stop) => (Part::Sequencer, LOAD_AFTER / 2),
        (Victim::Storage, _) => (Part::Storage(number as usize % 3), STORAGE_DOWN_FOR),
        (Victim::Engine, _) => unreachable!("engines die under another load"),
    };

    let death = options.how;
    let thread = thread::Builder::new().name("death".into()).spawn(move || {
        thread::sleep(at.saturating_duration_since(Instant::now()));
        match death {
            Death::Kill => {
                cluster.kill_for(part, down)?;
                let died = Instant::now();
                Ok(Outage { died, back: died + down })
            }
            Death::Stop => {
                let process = cluster.pause(part)?;
                let died = Instant::now();
                thread::sleep(down);
                cluster.resume(process)?;
                Ok(Outage { died, back: Instant::now() })
            }
        }
    })?;
    Ok(thread)
}

/// Waits until there are as many standbys as there should be, and until they have caught up.
fn wait_for_standbys(client: &mut LogClient, standbys: u32) -> anyhow::Result<()> {
    let (log, executor) = (client.driver.log(), client.driver.executor());
    let all_stand_by = async move {
        let count_standbys = |log: &Log| {
            let lanes = log.sequencers();
            lanes.iter().filter(|lane| lane.is_up && !lane.is_active).count()
        };
        while count_standbys(&log) < standbys as usize {
            executor.sleep(BUSY_PAUSE_NS).await;
        }
        executor.sleep(nanos(CATCH_UP)).await;
    };
    client.run(BACK_WITHIN, all_stand_by).context("there is no standby sequencer")
}

/// Makes appends on the schedule, and waits for all answers. `first` is the number of the first append.
fn load(
    client: &LogClient,
    options: &Arguments,
    first: u64,
    appends: SharedAppends,
) -> impl Future<Output = anyhow::Result<()>> + 'static {
    let (log, executor, begin) = (client.driver.log(), client.driver.executor(), client.begin);
    let (rate_per_s, size_bytes) = (u64::from(options.rate()), options.size as usize);
    let count = rate_per_s * options.lasting().as_millis() as u64 / 1000;
    async move {
        let from_ns = executor.now_ns();

        let mut tasks = Vec::new();
        for index in 0..count {
            let due_ns = from_ns + index * 1_000_000_000 / rate_per_s;
            if due_ns > executor.now_ns() {
                executor.sleep_until(due_ns).await;
            }

            let number = first + index;
            appends.borrow_mut().push(Append { number, due_ns, answer: None });
            let (log, appends) = (log.clone(), Rc::clone(&appends));
            let executor_of_task = executor.clone();
            let append = async move {
                let payload = payload(number, size_bytes);
                let position = append(&log, &executor_of_task, &payload).await?;
                let at_ns = nanos(begin.elapsed());
                let index = usize::try_from(index)?;
                appends.borrow_mut()[index].answer = Some(Answer { at_ns, position });
                anyhow::Ok(())
            };
            tasks.push(executor.spawn(append).map_err(|_| anyhow::anyhow!("too many tasks"))?);
        }

        for task in tasks {
            task.await.map_err(|_| anyhow::anyhow!("a task was aborted"))??;
        }
        anyhow::Ok(())
    }
}

/// The payload of the append with this number.
fn payload(number: u64, size_bytes: usize) -> Vec<u8> {
    let mut payload = vec![FILLER; size_bytes];
    payload[..8].copy_from_slice(&number.to_le_bytes());
    payload
}

/// Appends a record, and waits until it is committed. Returns its position.
async fn append(log: &Log, executor: &Executor, payload: &[u8]) -> anyhow::Result<SeqNum> {
    let request = AppendRequest { horizon: SeqNum::MAX, conditions: &[], tags: &[TAG], payload };
    loop {
        match log.append(&request).await {
            Ok(Appended::At(position)) => return Ok(position),
            // There is no room for more appends yet.
            Err(LogError::Busy) => executor.sleep(BUSY_PAUSE_NS).await,
            other => anyhow::bail!("an unconditional append ended as {other:?}"),
        }
    }
}

/// Computes the results of a run from its appends, and from the time at which the node died.
fn measure(appends: &[Append], died_ns: u64, epochs: u64) -> anyhow::Result<Run> {
    let due_after_death = appends.iter().filter(|append| append.due_ns > died_ns);
    let resumed_ns = due_after_death.filter_map(Append::answered_ns).min();
    let resumed_ns =
        resumed_ns.context("no append that was due after the death was acknowledged")?;

    let answers_ns = answers_ns(appends);
    let before = latencies_ns(appends, 0..died_ns);
    let after = latencies_ns(appends, died_ns..u64::MAX);
    let longest = before.last().max(after.last()).copied().unwrap_or(0);
    Ok(Run {
        gap_ms: ms(longest_gap_ns(&answers_ns, died_ns..resumed_ns + 1)),
        gap_after_ms: ms(longest_gap_ns(&answers_ns, resumed_ns + 1..u64::MAX)),
        gap_before_ms: ms(longest_gap_ns(&answers_ns, 0..died_ns)),
        latency_max_ms: ms(longest),
        p99_before_ms: ms(percentile(&before, 99)),
        p99_after_ms: ms(percentile(&after, 99)),
        acknowledged: answers_ns.len() as u64,
        unknown: (appends.len() - answers_ns.len()) as u64,
        epochs,
        phases: None,
    })
}

/// The times of all acknowledgements, sorted.
fn answers_ns(appends: &[Append]) -> Vec<u64> {
    let mut answers: Vec<u64> = appends.iter().filter_map(Append::answered_ns).collect();
    answers.sort_unstable();
    answers
}

/// The latencies of the appends that were due within `due_ns`, sorted.
fn latencies_ns(appends: &[Append], due_ns: Range<u64>) -> Vec<u64> {
    let due = appends.iter().filter(|append| due_ns.contains(&append.due_ns));
    let mut latencies: Vec<u64> = due.filter_map(Append::latency_ns).collect();
    latencies.sort_unstable();
    latencies
}

/// The longest gap between two consecutive acknowledgements. Only gaps that end within `end_ns` count.
fn longest_gap_ns(answers_ns: &[u64], end_ns: Range<u64>) -> u64 {
    let pairs = answers_ns.windows(2).filter(|pair| end_ns.contains(&pair[1]));
    pairs.map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

/// A percentile of sorted values, or 0 if there are none.
fn percentile(sorted: &[u64], percent: usize) -> u64 {
    sorted.get(sorted.len().saturating_sub(1) * percent / 100).copied().unwrap_or(0)
}

/// The slowest of some latencies, which are sorted.
fn slowest(sorted_ns: &[u64]) -> Slowest {
    let last = sorted_ns.len().saturating_sub(1) as f64;
    let at = |share: f64| sorted_ns.get((last * share) as usize).copied();
    Slowest::new(sorted_ns.len() as u64, |share| ms(at(share).unwrap_or(0)))
}

#[expect(clippy::cast_precision_loss, reason = "a duration far below 2^53 ns")]
fn ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}

/// The median of some values, and the highest one.
fn median_and_worst(values: impl IntoIterator<Item = f64>) -> (f64, f64) {
    let values: Vec<f64> = values.into_iter().collect();
    let worst = values.iter().copied().fold(0.0, f64::max);
    (median(values), worst)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// An append that was due after `due` ms, and answered after `answered` ms.
    fn append(number: u64, due: u64, answered: Option<u64>) -> Append {
        let answer =
            answered.map(|answered| Answer { at_ns: answered * MS, position: SeqNum(number + 1) });
        Append { number, due_ns: due * MS, answer }
    }

    #[test]
    fn the_gap_ends_with_the_first_answer_that_only_a_successor_can_have_given() {
        let appends = [
            append(0, 0, Some(1)),
            append(1, 10, Some(31)),
            append(2, 20, Some(33)),
            append(3, 30, Some(72)),
            append(4, 34, Some(37)),
            append(5, 40, Some(75)),
            append(6, 60, None),
            append(7, 80, Some(125)),
        ];
        let run = measure(&appends, 35 * MS, 1).unwrap();
        let is_near = |figure: f64, expected: f64| (figure - expected).abs() < 0.01;
        assert!(is_near(run.gap_before_ms, 30.0), "from 1 to 31: {run:?}");
        assert!(
            is_near(run.gap_ms, 35.0),
            "from 37, a late answer of the dead node, to 72: {run:?}"
        );
        assert!(is_near(run.gap_after_ms, 50.0), "from 75 to 125: {run:?}");
        assert!(is_near(run.latency_max_ms, 45.0), "{run:?}");
        assert_eq!((run.acknowledged, run.unknown), (7, 1));
    }

    #[test]
    fn the_median_is_in_the_middle_and_the_worst_is_the_highest() {
        assert_eq!(median_and_worst([3.0, 1.0, 9.0]), (3.0, 9.0));
        assert_eq!(median_and_worst([4.0, 2.0]), (3.0, 4.0));
        assert_eq!(median_and_worst([]), (0.0, 0.0));
    }

    #[test]
    fn there_is_no_result_without_an_answer_to_an_append_after_the_death() {
        let appends = [append(0, 0, Some(1)), append(1, 60, None)];
        assert!(measure(&appends, 35 * MS, 1).is_err());
    }
}

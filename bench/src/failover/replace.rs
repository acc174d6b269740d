//! A storage node loses its disk under load, and is replaced. Measures how long appends take in each phase:
//! before the loss, while the node is gone, while the members change, while the new member copies the state,
//! and afterwards. Checks that every value of the state is still there.

mod command;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_client::{Executor, NewValue, State, StateError, Value};
use halfmoon_cluster::{Cluster, Joining};
use halfmoon_wire::ValueId;
use serde::Serialize;

use super::{
    ANSWERS_WITHIN, Answer, Append, Arguments, BUSY_PAUSE_NS, SharedAppends, answers_ns, append,
    latencies_ns, longest_gap_ns, ms, payload, percentile, slowest,
};
use crate::log_client::{LogClient, nanos};
use crate::random::random_from;
pub(super) use command::run;

/// How long the load runs before the loss, and after the copy.
const LOAD_BEFORE_AND_AFTER: Duration = Duration::from_secs(5);
/// How long the node is gone before it is replaced.
const GONE_FOR: Duration = Duration::from_secs(3);
/// The timeout of each long wait: for a spare, for the new epoch, for the copy of the state, and for writing
/// or reading all values.
const WAIT_MAX: Duration = Duration::from_mins(10);
/// How often the progress of the replacement is polled.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// The most appends without an answer. Further ones wait before they are made.
const UNANSWERED_MAX: u64 = 32_768;
/// The size of each value in the state store.
const VALUE_BYTES: u64 = 64 << 10;
/// The table that holds the values.
const TABLE: &str = "bench/replace";
/// The number of values that are written or read at once.
const VALUES_AT_ONCE: u64 = 32;

/// The appends of one phase.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct Phase {
    /// The name of the phase.
    name: &'static str,
    /// How long the phase lasted.
    lasted_s: f64,
    /// The number of acknowledged appends that were due in this phase.
    appends: u64,
    /// The median latency of these appends, from the scheduled start.
    p50_ms: f64,
    /// The latency that 99 of 100 of them do not exceed.
    p99_ms: f64,
    /// The same for 999 of 1,000, if there are enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    p999_ms: Option<f64>,
    /// The longest latency of these appends.
    latency_max_ms: f64,
    /// The longest gap between two consecutive acknowledgements, of all gaps that ended in this phase.
    gap_ms: f64,
}

/// The results.
#[derive(Clone, Debug, Serialize)]
struct Replaced {
    /// The node that lost its disk.
    old: u32,
    /// The node that has replaced it.
    new: u32,
    /// The number of values that were written to the state store.
    values: u64,
    /// The number of values that were gone or different afterwards.
    values_damaged: u64,
    /// The phases: before, gone, change, copy, after.
    phases: Vec<Phase>,
}

/// The nodes of a replacement, and when each of its phases ended.
struct Timeline {
    /// The node that lost its disk.
    old: u32,
    /// The node that has replaced it.
    new: u32,
    phase_ends: Vec<PhaseEnd>,
}

struct PhaseEnd {
    phase: &'static str,
    /// When the phase ended, in the client's time.
    end_ns: u64,
}

/// Fills the state, replaces a node under load, and reads the state back. Adds all appends to `appends`.
/// `say` gets lines of progress.
///
/// # Errors
/// The node could not be replaced. Damaged values are not an error: they are counted in the result.
fn replace(
    client: &mut LogClient,
    cluster: &Arc<dyn Cluster>,
    options: &Arguments,
    appends: &mut Vec<Append>,
    say: &(dyn Fn(String) + Sync),
) -> anyhow::Result<Replaced> {
    let values = (u64::from(options.state_mib) << 20).div_ceil(VALUE_BYTES);
    say(format!("writing {} MiB of state …", options.state_mib));
    for_each_value(client, values, put)?;

    let begin_ns = client.driver.executor().now_ns();
    let run_appends = SharedAppends::default();
    let client_begin = client.begin;
    let is_over = Arc::new(AtomicBool::new(false));
    let load = load(client, options, Rc::clone(&run_appends), Arc::clone(&is_over));
    let timeline = thread::scope(|scope| {
        let cluster = Arc::clone(cluster);
        let timeline = scope.spawn(move || {
            let timeline = lose_and_replace(&*cluster, client_begin, say);
            is_over.store(true, Ordering::Release);
            timeline
        });
        client.run(3 * WAIT_MAX + ANSWERS_WITHIN, load)??;
        timeline.join().map_err(|_| anyhow::anyhow!("the thread that replaces nodes panicked"))?
    })?;

    let Timeline { old, new, phase_ends } = timeline;
    let phases = measure(&run_appends.borrow(), begin_ns, &phase_ends);
    appends.extend(run_appends.take());

    say("reading the state back …".to_owned());
    let values_damaged = for_each_value(client, values, is_damaged)?;
    Ok(Replaced { old, new, values, values_damaged, phases })
}

/// Takes the cluster through all phases. This runs on its own thread during the load. `client_begin` is the
/// moment from which the client counts its time.
fn lose_and_replace(
    cluster: &dyn Cluster,
    client_begin: Instant,
    say: &(dyn Fn(String) + Sync),
) -> anyhow::Result<Timeline> {
    let mut phase_ends = Vec::new();
    let mut end_phase = |phase| {
        phase_ends.push(PhaseEnd { phase, end_ns: nanos(client_begin.elapsed()) });
    };

    thread::sleep(LOAD_BEFORE_AND_AFTER);
    let old = cluster.lose_storage(1)?;
    end_phase("before");
    say(format!("storage node {old} has lost its disk …"));

    thread::sleep(GONE_FOR);
    let new = wait_for("a spare", || cluster.replace_storage(old).ok())?;
    end_phase("gone");

    let wait_for_stage = |wanted: Joining| {
        wait_for("the change of members", || match cluster.joining(new) {
            Ok(stage) if stage == wanted || stage == Joining::Whole => Some(()),
            Ok(_) | Err(_) => None,
        })
    };
    wait_for_stage(Joining::Copying)?;
    end_phase("change");
    say(format!("storage node {new} is a member and is copying the state …"));

    wait_for_stage(Joining::Whole)?;
    end_phase("copy");
    say(format!("storage node {new} has copied the state …"));

    thread::sleep(LOAD_BEFORE_AND_AFTER);
    end_phase("after");
    Ok(Timeline { old, new, phase_ends })
}

/// Polls `look` until it returns a result. `what` names the awaited result in the error.
fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        if let Some(result) = look() {
            return Ok(result);
        }
        anyhow::ensure!(Instant::now() < deadline, "gave up waiting for {what} after {WAIT_MAX:?}");
        thread::sleep(POLL_EVERY);
    }
}

/// Makes appends on the schedule until `is_over` is set, and waits for all answers.
fn load(
    client: &LogClient,
    options: &Arguments,
    appends: SharedAppends,
    is_over: Arc<AtomicBool>,
) -> impl Future<Output = anyhow::Result<()>> + 'static {
    let (rate_per_s, size_bytes) = (u64::from(options.rate()), options.size as usize);
    let (log, executor, begin) = (client.driver.log(), client.driver.executor(), client.begin);
    async move {
        let from_ns = executor.now_ns();
        let unanswered = Rc::new(Cell::new(0));
        let failure = Rc::new(RefCell::new(None));
        for number in 0.. {
            let due_ns = from_ns + number * 1_000_000_000 / rate_per_s;
            executor.sleep_until(due_ns).await;
            while unanswered.get() >= UNANSWERED_MAX {
                executor.sleep(BUSY_PAUSE_NS).await;
            }

            if is_over.load(Ordering::Acquire) || failure.borrow().is_some() {
                break;
            }
            appends.borrow_mut().push(Append { number, due_ns, answer: None });
            unanswered.set(unanswered.get() + 1);

            let (log, appends) = (log.clone(), Rc::clone(&appends));
            let executor_of_task = executor.clone();
            let (unanswered, failure) = (Rc::clone(&unanswered), Rc::clone(&failure));
            let append = async move {
                let payload = payload(number, size_bytes);
                match append(&log, &executor_of_task, &payload).await {
                    Ok(position) => {
                        let answer = Answer { at_ns: nanos(begin.elapsed()), position };
                        appends.borrow_mut()[number as usize].answer = Some(answer);
                    }
                    Err(error) => *failure.borrow_mut() = Some(error),
                }
                unanswered.set(unanswered.get() - 1);
            };
            executor.spawn(append).map_err(|_| anyhow::anyhow!("too many tasks"))?;
        }

        while unanswered.get() > 0 {
            executor.sleep(BUSY_PAUSE_NS).await;
        }
        failure.take().map_or(Ok(()), Err)
    }
}

/// Measures the appends in each phase. An append belongs to the phase in which it was due, and a gap to the
/// phase in which it ended.
fn measure(appends: &[Append], begin_ns: u64, phase_ends: &[PhaseEnd]) -> Vec<Phase> {
    let answers_ns = answers_ns(appends);
    let mut phases = Vec::new();
    let mut from_ns = begin_ns;
    for PhaseEnd { phase, end_ns } in phase_ends {
        let latencies_ns = latencies_ns(appends, from_ns..*end_ns);
        phases.push(Phase {
            name: phase,
            lasted_s: ms(end_ns.saturating_sub(from_ns)) / 1e3,
            appends: latencies_ns.len() as u64,
            p50_ms: ms(percentile(&latencies_ns, 50)),
            p99_ms: ms(percentile(&latencies_ns, 99)),
            p999_ms: slowest(&latencies_ns).p999_ms,
            latency_max_ms: ms(latencies_ns.last().copied().unwrap_or(0)),
            gap_ms: ms(longest_gap_ns(&answers_ns, from_ns..*end_ns)),
        });
        from_ns = *end_ns;
    }
    phases
}

/// Calls `function` with the number of each value. Several calls run at once. Returns how many of them
/// returned `true`.
fn for_each_value<F>(
    client: &mut LogClient,
    values: u64,
    function: impl Fn(State, Executor, u64) -> F + Copy + 'static,
) -> anyhow::Result<u64>
where
    F: Future<Output = anyhow::Result<bool>> + 'static,
{
    let (state, executor) = (client.driver.state(), client.driver.executor());
    let count = async move {
        let mut tasks = Vec::new();
        for first in 0..VALUES_AT_ONCE {
            let (state, executor_of_task) = (state.clone(), executor.clone());
            let count = async move {
                let mut count = 0;
                for number in (first..values).step_by(VALUES_AT_ONCE as usize) {
                    let result = function(state.clone(), executor_of_task.clone(), number).await?;
                    count += u64::from(result);
                }
                anyhow::Ok(count)
            };
            tasks.push(executor.spawn(count).map_err(|_| anyhow::anyhow!("too many tasks"))?);
        }

        let mut count = 0;
        for task in tasks {
            count += task.await.map_err(|_| anyhow::anyhow!("a task was aborted"))??;
        }
        anyhow::Ok(count)
    };
    client.run(WAIT_MAX, count)?
}

/// The value with this number. It repeats one word, which depends on the number.
fn value(number: u64) -> Vec<u8> {
    let word = random_from(number).to_le_bytes();
    word.repeat(VALUE_BYTES as usize / word.len())
}

const fn value_id(number: u64) -> ValueId {
    ValueId(number as u128 + 1)
}

/// Writes a value. Always returns `false`, because [`for_each_value`] needs a result and there is nothing to
/// count.
async fn put(state: State, executor: Executor, number: u64) -> anyhow::Result<bool> {
    let key = number.to_be_bytes();
    loop {
        let bytes = NewValue::Bytes(value(number).into());
        let deadline_ns = executor.now_ns() + ANSWERS_WITHIN.as_nanos() as u64;
        match state.put_value(TABLE, &key, value_id(number), bytes, deadline_ns).await {
            Ok(()) => return Ok(false),
            // The value may have been written. It can be sent again, because it has the same id.
            Err(StateError::Unknown) => {}
            Err(error) => return Err(error).context("the state was not written"),
        }
    }
}

/// Whether a value is gone or different.
async fn is_damaged(state: State, executor: Executor, number: u64) -> anyhow::Result<bool> {
    let deadline_ns = executor.now_ns() + ANSWERS_WITHIN.as_nanos() as u64;
    let key = number.to_be_bytes();
    let read = state.get_value(TABLE, &key, value_id(number), None, deadline_ns).await;
    match read.context("the state was not read back")? {
        Some(Value::Bytes(bytes)) => Ok(bytes != value(number)),
        Some(Value::Landed { .. }) | None => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::SeqNum;

    use super::*;

    const MS: u64 = 1_000_000;

    fn append(number: u64, due: u64, answered: u64) -> Append {
        let answer = Answer { at_ns: answered * MS, position: SeqNum(number + 1) };
        Append { number, due_ns: due * MS, answer: Some(answer) }
    }

    #[test]
    fn an_append_belongs_to_the_phase_in_which_it_was_due_and_a_gap_to_that_in_which_it_ended() {
        let appends = [
            append(0, 10, 11),
            append(1, 20, 23),
            append(2, 25, 48),
            append(3, 30, 49),
            Append { number: 4, due_ns: 26 * MS, answer: None },
        ];
        let phase_ends = [
            PhaseEnd { phase: "before", end_ns: 22 * MS },
            PhaseEnd { phase: "gone", end_ns: 50 * MS },
        ];
        let phases = measure(&appends, 10 * MS, &phase_ends);
        let [before, gone] = &phases[..] else { panic!("{phases:?}") };

        let is_near = |figure: f64, expected: f64| (figure - expected).abs() < 0.01;
        assert_eq!((before.appends, gone.appends), (2, 2));
        assert!(is_near(before.latency_max_ms, 3.0), "{before:?}");
        assert!(is_near(gone.latency_max_ms, 23.0), "{gone:?}");
        assert!(is_near(before.gap_ms, 0.0), "only one answer has come by then: {before:?}");
        assert!(is_near(gone.gap_ms, 25.0), "from 23 to 48: {gone:?}");
        assert!(is_near(before.lasted_s, 0.012), "{before:?}");
        assert!(is_near(gone.lasted_s, 0.028), "{gone:?}");
    }

    #[test]
    fn values_have_the_same_size_and_differ() {
        assert_eq!(value(3).len() as u64, VALUE_BYTES);
        assert_ne!(value(3), value(4));
    }
}

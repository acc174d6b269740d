//! The metrics of one engine, and their text for Prometheus.

mod functions;

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use halfmoon_transport::{TrafficGauge, carrier, metrics};

use crate::stages::{Stage, Stages};
pub use functions::{ByFunction, Ends, FUNCTIONS_COUNTED_MAX};

/// Prints metrics that only the host of the engine knows, such as those of its process.
pub type OfHost = Arc<dyn Fn() -> String + Send + Sync>;

halfmoon_transport::define_metrics! {
    "halfmoon_", others: Others;
    ready: gauge "1 if this node serves, 0 if it starts, stops, or waits for something.";
    requests_total: counter "Requests to run a function.";
    requests_refused_total: counter "Requests refused for want of room.";
    call_memory_bytes: gauge "Memory of bodies, inputs, journals and answers that are not sent yet.";
    call_memory_max_bytes: gauge "The budget for that memory.";
    keys_deadlocked: gauge "Keys of queues whose calls wait for each other, as far as they were found.";
    roots_finished_total: counter "Roots that ended with a result or an error of the function.";
    roots_failed_total: counter "Roots that ended with an error of the function.";
    roots_given_up_total: counter "Roots without effects that were given up because their attempts failed.";
    roots_parked_total: counter "Roots that were parked because they failed too often.";
    parked: gauge "Roots that this engine has parked, and that wait to be resumed or cancelled.";
    suspended_waiting: gauge "Suspended roots of the whole cluster whose functions wait.";
    suspended_retrying: gauge "Suspended roots of the whole cluster that wait for their next attempt.";
    suspended_parked: gauge "Suspended roots of the whole cluster that are parked.";
    failed_unnoticed: gauge "Roots of the cluster that failed while nobody waited, and are still listed.";
    suspensions_total: counter "Roots that this engine has suspended.";
    wakes_total: counter "Suspended roots that this engine has woken.";
    wake_backlog_seconds: gauge "For how long the most overdue root should have been woken.";
    schedules_blocked: gauge "Schedules that are over a minute late, or without times.";
    roots_taken_over_total: counter "Roots inherited from evicted engines.";
    roots_taken_over_unfinished: gauge "Roots inherited from evicted engines that have not ended.";
    roots_unfinished: gauge "Roots that run, wait or are parked here.";
    attempts_total: counter "Attempts of roots.";
    calls_total: counter "Calls between functions.";
    appends_init_total: counter "Init records appended alone.";
    appends_step_total: counter "Steps appended, fences left out.";
    appends_fence_total: counter "Fences appended.";
    appends_finish_total: counter "Finish records appended.";
    appends_conflict_total: counter "Appends that lost to another record.";
    batches_lost_total: counter "Calls that started over because the log refused a batch of their writes.";
    turns_total: counter "Waits of transactions and writes for objects that others have reserved or claimed.";
    turns_claimed_total: counter "Turns on objects for which the other engines were asked.";
    transaction_runs_lost_total: counter "Runs of the bodies of transactions that had to be repeated.";
    commit_groups_total: counter "Groups in which commits on busy objects were sent.";
    commits_grouped_total: counter "Commits in these groups.";
    reads_total: counter "Reads of objects by functions.";
    writes_total: counter "Writes of objects by functions.";
    cache_hits_total: counter "Reads that found their value among those that the engine has fetched before.";
    cache_misses_total: counter "Reads that fetched a value which the engine could have kept.";
    cache_bytes: gauge "Memory of the fetched values that the engine keeps.";
    view_bytes: gauge "Memory in which functions read large values in place.";
    export_age_seconds: gauge "Longest time for which an external table has waited for a complete export.";
    values_landed_total: counter "Large values that storage wrote straight into a worker's memory.";
    value_bytes_copied_total: counter "Bytes of large values that the engine copied on their way in.";
    value_bytes_copied_out_total: counter "Bytes of large values that the engine copied on their way out.";
    value_buffers_lent: gauge "Buffers of functions whose values may still be on their way to storage.";
    workers: gauge "Worker processes.";
    workers_busy: gauge "Worker processes that run an invocation.";
    invocations_running: gauge "Invocations that have a place in a worker.";
    workers_started_total: counter "Worker processes started.";
    workers_killed_total: counter "Worker processes killed for breaking a rule or a deadline.";
    workers_died_total: counter "Worker processes that ended, and were not killed by their engine.";
    queue_waiting: gauge "Invocations that wait for a worker.";
    applied_seqnum: gauge "The log is applied up to here.";
    log_places: gauge "Places that the records in the log have within their tags.";
    log_places_max: gauge "Limit of places: above it, nothing is ordered until the log is trimmed.";
    log_records: gauge "Records that are in the log, and not trimmed.";
    log_bytes: gauge "Bytes of the records that are in the log, and not trimmed.";
    log_applied_bytes_total: counter "Bytes of all records that this engine has applied.";
    safe_point_age_seconds: gauge "Age of the safe point; a long invocation holds it.";
    secrets_unreadable: gauge "Secrets that were encrypted with another key than this engine's.";
    forwarder_unreachable: gauge "1 if this engine has not reached its forwarder for five seconds.";
    lanes_tcp: gauge "Lanes to other nodes that are up, over TCP.";
    lanes_rdma: gauge "Lanes to other nodes that are up, over RDMA.";
    lane_bytes_tcp_total: counter "Bytes written to other nodes over TCP.";
    lane_bytes_rdma_total: counter "Bytes written to other nodes over RDMA.";
    lane_bytes_copied_total: counter "Bytes of large values that were copied before they left.";
}

type Bounds = [u64; 16];

/// Upper bounds of the latency buckets, in µs.
pub const BOUNDS_US: [u64; 16] = [
    100, 200, 300, 500, 750, 1_000, 1_500, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 500_000,
    2_500_000, 30_000_000,
];
/// The same for one stage of a request.
const STAGE_BOUNDS_US: Bounds = [
    5, 10, 20, 35, 60, 100, 200, 350, 600, 1_000, 2_000, 5_000, 20_000, 100_000, 1_000_000,
    30_000_000,
];

/// The metrics that are more than a number.
#[derive(Default)]
struct Others {
    latency: Histogram,
    stages: [Histogram; Stage::ALL.len()],
    functions: ByFunction,
    takeovers: Summary,
    traffic: Arc<TrafficGauge>,
    of_host: Option<OfHost>,
    #[expect(clippy::disallowed_types, reason = "the engine's thread only tries the lock")]
    queues: std::sync::Mutex<Vec<QueueLoad>>,
}

/// The calls of the whole cluster that are in one queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueLoad {
    /// The queue's full name.
    pub name: String,
    /// The calls that have had their turn, and have not ended.
    pub running: u64,
    /// The calls that wait for their turn.
    pub waiting: u64,
    /// For how long the oldest of those has waited, in seconds.
    pub oldest_wait_s: u64,
}

/// A histogram of the latencies of requests.
#[derive(Debug, Default)]
struct Histogram {
    /// The number of requests up to each bound, without those in earlier buckets. The last one is for all
    /// longer requests.
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

/// The number of takeovers and their total time, as a Prometheus summary.
#[derive(Debug, Default)]
struct Summary {
    count: AtomicU64,
    sum_us: AtomicU64,
}

impl Metrics {
    /// Notes that all roots of an evicted engine have ended. `after` is the time since the eviction.
    pub fn taken_over(&self, after: Duration) {
        let us = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
        self.others.takeovers.count.fetch_add(1, Ordering::Relaxed);
        self.others.takeovers.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Replaces what the metrics say of queues, unless they are being printed.
    pub fn set_queues(&self, queues: Vec<QueueLoad>) {
        if let Ok(mut shown) = self.others.queues.try_lock() {
            *shown = queues;
        }
    }

    /// Makes the metrics of an engine. `traffic` measures its lanes.
    #[must_use]
    pub fn of(traffic: Arc<TrafficGauge>, of_host: OfHost) -> Self {
        let others = Others { traffic, of_host: Some(of_host), ..Others::default() };
        Self { others, ..Self::default() }
    }

    /// Notes that a request was answered with a result. `after` is the time that it took.
    pub fn answered(&self, after: Duration) {
        let us = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
        self.others.latency.add(&BOUNDS_US, us);
    }

    /// The metrics of each function.
    #[must_use]
    pub const fn functions(&self) -> &ByFunction {
        &self.others.functions
    }

    /// Notes where the time of such a request has gone.
    pub fn note_stages(&self, stages: &Stages) {
        for (histogram, stage) in self.others.stages.iter().zip(Stage::ALL) {
            histogram.add(&STAGE_BOUNDS_US, stages[stage].into());
        }
    }
}

/// Adds one.
pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Others {
    fn print(&self, text: &mut String) {
        let name = "halfmoon_request_seconds";
        metrics::describe(text, name, "histogram", "Time to a result, at the gateway.");
        self.latency.print(&BOUNDS_US, name, None, text);

        let name = "halfmoon_request_stage_seconds";
        metrics::describe(text, name, "histogram", "Time of a request in each of its stages.");
        for (histogram, stage) in self.stages.iter().zip(Stage::ALL) {
            histogram.print(&STAGE_BOUNDS_US, name, Some(("stage", stage.name())), text);
        }

        self.functions.print(text);
        self.takeovers.print(text);
        self.queues.lock().iter().for_each(|queues| print_queues(queues, text));
        carrier::print(&self.traffic.lanes(), text);
        text.extend(self.of_host.iter().map(|of_host| of_host()));
    }
}

fn print_queues(queues: &[QueueLoad], text: &mut String) {
    let mut print = |name, help, value: fn(&QueueLoad) -> u64| {
        let name = format!("halfmoon_queue_{name}");
        metrics::describe(text, &name, "gauge", help);
        for queue in queues {
            let _ok = writeln!(text, "{name}{{queue=\"{}\"}} {}", queue.name, value(queue));
        }
    };
    print("calls_running", "Calls of the cluster that have their turn in a queue.", |it| {
        it.running
    });
    print("calls_waiting", "Calls of the cluster that wait for their turn.", |it| it.waiting);
    print("oldest_wait_seconds", "For how long the oldest of those has waited.", |it| {
        it.oldest_wait_s
    });
}

impl fmt::Debug for Others {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Others").finish_non_exhaustive()
    }
}

impl Histogram {
    fn add(&self, bounds_us: &Bounds, us: u64) {
        count(&self.buckets[bounds_us.partition_point(|bound| *bound < us)]);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    fn print(
        &self,
        bounds_us: &Bounds,
        name: &str,
        label: Option<(&str, &str)>,
        text: &mut String,
    ) {
        let label = label.map(|(label, value)| format!("{label}=\"{value}\""));
        let (first, only) =
            label.map(|label| (format!("{label},"), format!("{{{label}}}"))).unwrap_or_default();

        // In the format of Prometheus, each bucket also counts the requests of all earlier ones.
        let mut total = 0;
        let bounds = bounds_us.iter().map(|us| Seconds(*us).to_string()).chain(["+Inf".to_owned()]);
        for (bucket, bound) in self.buckets.iter().zip(bounds) {
            total += bucket.load(Ordering::Relaxed);
            let _ok = writeln!(text, "{name}_bucket{{{first}le=\"{bound}\"}} {total}");
        }

        let sum = Seconds(self.sum_us.load(Ordering::Relaxed));
        let _ok = writeln!(text, "{name}_sum{only} {sum}\n{name}_count{only} {total}");
    }
}

impl Summary {
    fn print(&self, text: &mut String) {
        let name = "halfmoon_takeover_seconds";
        let help = "Time from an engine's eviction to the end of the last root inherited from it.";
        metrics::describe(text, name, "summary", help);
        let sum = Seconds(self.sum_us.load(Ordering::Relaxed));
        let count = self.count.load(Ordering::Relaxed);
        let _ok = writeln!(text, "{name}_sum {sum}\n{name}_count {count}");
    }
}

/// A time in µs, which is printed in seconds.
struct Seconds(u64);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use halfmoon_transport::{Carrier, NoRdma, PeerLane, Traffic};
    use halfmoon_wire::{NodeId, Role};

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the gauge wants any instant")]
    fn every_lane_is_shown_with_its_transport_and_the_reason_for_it() {
        let lane = |role, node, carrier| PeerLane { role, node: NodeId(node), carrier };
        let lanes = [
            lane(Role::Sequencer, 10, Some(Carrier::Rdma)),
            lane(Role::Storage, 2, Some(Carrier::Tcp(NoRdma::NotOffered))),
        ];
        let traffic = Arc::<TrafficGauge>::default();
        traffic.update_if_due(Instant::now(), Traffic::default, lanes.into_iter());
        let text = Metrics::of(traffic, Arc::new(|| "of_host 1\n".to_owned())).to_prometheus();
        for line in [
            "of_host 1\n",
            "halfmoon_lane{role=\"sequencer\",node=\"10\",transport=\"rdma\",why=\"\"} 1\n",
            "halfmoon_lane{role=\"storage\",node=\"2\",transport=\"tcp\",why=\"not-offered\"} 1\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn each_stage_has_a_histogram() {
        let (metrics, mut stages) = (Metrics::default(), Stages::default());
        stages[Stage::Worker] = 21;
        metrics.note_stages(&stages);
        let text = metrics.to_prometheus();
        for line in [
            "bucket{stage=\"worker\",le=\"0.000020\"} 0\n",
            "bucket{stage=\"worker\",le=\"0.000035\"} 1\n",
            "sum{stage=\"worker\"} 0.000021\n",
            "bucket{stage=\"function\",le=\"0.000005\"} 1\n",
        ] {
            assert!(text.contains(&format!("halfmoon_request_stage_seconds_{line}")), "{text}");
        }
    }

    #[test]
    fn counters_and_latencies_are_shown() {
        let metrics = Metrics::default();
        count(&metrics.requests_total);
        metrics.answered(Duration::from_micros(250));
        metrics.answered(Duration::from_mins(1));
        metrics.taken_over(Duration::from_millis(1500));
        let text = metrics.to_prometheus();
        assert!(text.contains("\nhalfmoon_requests_total 1\n"), "{text}");
        assert!(text.contains("halfmoon_request_seconds_bucket{le=\"0.000200\"} 0\n"), "{text}");
        assert!(text.contains("halfmoon_request_seconds_bucket{le=\"0.000300\"} 1\n"), "{text}");
        assert!(text.contains("halfmoon_request_seconds_bucket{le=\"+Inf\"} 2\n"), "{text}");
        assert!(text.contains("halfmoon_request_seconds_sum 60.000250\n"), "{text}");
        let takeovers =
            "halfmoon_takeover_seconds_sum 1.500000\nhalfmoon_takeover_seconds_count 1\n";
        assert!(text.contains(takeovers), "{text}");
        assert_eq!(metrics.snapshot().requests_total, 1);
    }
}

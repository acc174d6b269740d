//! Simulates the path of appends through a cluster of any size, as a chain of *stages*, each with a queue.
//! The same costs and the same seed give the same figures.
//!
//! ```text
//! engine ─ sequencer ─ its network ─ storage node ─ disk ─ network of an engine ─ engine
//! ```
//!
//! The engine at the end is one that forwards records to as many others as any engine does. Records pass
//! through forwarders while storage nodes flush them, so that way adds no delay.
//!
//! All logs have the same load, so one of them stands for all. Each stage takes all records that wait, does
//! the work for all of them, and passes them on.

use halfmoon_cluster::FAN_OUT;
use serde::Serialize;

use super::costs::Costs;
use crate::random::random_from;
use crate::rounds::median;

/// The number of storage nodes of a log.
const STORAGE_NODES: f64 = 3.0;
/// The time that is simulated, in s.
const SIMULATED_S: f64 = 0.05;
/// The minimum number of records that are simulated, even if they take longer than [`SIMULATED_S`].
const RECORDS_MIN: u32 = 2000;
/// The most records that are simulated.
const RECORDS_MAX: u32 = 50_000;
/// A cluster is overloaded if the last records take longer than the earlier ones by this factor.
const OVERLOAD_FACTOR: f64 = 1.5;

/// The size of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Size {
    /// The number of engines. Each one follows all logs.
    pub engines: u32,
    /// The number of logs. Each has a sequencer and three storage nodes, all on machines of their own.
    pub logs: u32,
}

/// The capacity of a cluster.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Capacity {
    /// The highest rate of appends, for all engines together.
    pub highest_per_s: f64,
    /// What prevents a higher rate.
    pub limit: Limit,
    /// The median latency of an append at half of the highest rate, in µs.
    pub p50_us: f64,
    /// The latency that 99 of 100 appends do not exceed at half of the highest rate.
    pub p99_us: f64,
}

/// The bottleneck of a cluster: the work that first saturates a processor or a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// The sequencer orders records.
    Ordering,
    /// The sequencer copies records to engines.
    Copying,
    /// The sequencer's network carries these copies.
    Sending,
    /// A storage node stores records.
    Storing,
    /// An engine makes appends of its own.
    Appending,
    /// An engine follows the appends of others, and forwards them.
    Following,
    /// An engine's network carries the appends of others.
    Receiving,
}

/// A limit in words, and what would help against it.
pub(super) struct LimitInWords {
    pub(super) limit: &'static str,
    pub(super) remedy: &'static str,
}

impl Limit {
    pub(super) const fn described(self) -> LimitInWords {
        const FOLLOW_LESS: &str = "engines that follow fewer records";
        let (limit, remedy) = match self {
            Self::Ordering => ("sequencer: ordering", "more logs"),
            Self::Copying => ("sequencer: copies for engines", FOLLOW_LESS),
            Self::Sending => ("network of the sequencer", FOLLOW_LESS),
            Self::Storing => ("storage nodes", "more logs"),
            Self::Appending => ("engines: own appends", "more engines"),
            Self::Following => ("engines: appends of others", FOLLOW_LESS),
            Self::Receiving => ("network of engines", FOLLOW_LESS),
        };
        LimitInWords { limit, remedy }
    }
}

/// A stage on the path of a record, with its queue.
#[derive(Clone, Copy)]
struct Stage {
    /// The time for each record.
    record_ns: f64,
    /// The additional time for each batch of waiting records.
    batch_ns: f64,
    /// The delay to the next stage.
    delay_ns: f64,
    /// The limit of the cluster, if this stage is the slowest one.
    limit: Limit,
}

impl Stage {
    const fn new(record_ns: f64, limit: Limit) -> Self {
        Self { record_ns, batch_ns: 0.0, delay_ns: 0.0, limit }
    }
}

/// The number of engines that follow the sequencer, and the most that follow one forwarder.
pub(super) fn followers(engines: u32) -> (f64, f64) {
    let fan_out = u32::try_from(FAN_OUT.get()).unwrap_or(u32::MAX);
    (engines.min(fan_out).into(), engines.saturating_sub(fan_out).min(fan_out).into())
}

/// What one append costs the sequencer of a cluster with so many engines, in ns.
pub(super) fn sequencer_ns(costs: &Costs, engines: u32) -> f64 {
    costs.order_ns + (STORAGE_NODES + followers(engines).0) * costs.copy_ns
}

/// The stages on the path of a record, in order. `gbit_per_s` is the bandwidth of each node's network.
fn stages(costs: &Costs, size: Size, gbit_per_s: f64) -> [Stage; 6] {
    let (engines, logs) = (f64::from(size.engines), f64::from(size.logs));
    let (of_sequencer, of_forwarder) = followers(size.engines);
    let copies = STORAGE_NODES + of_sequencer;
    let copying_ns = copies * costs.copy_ns;
    let sequencer_limit =
        if costs.order_ns >= copying_ns { Limit::Ordering } else { Limit::Copying };

    // An engine follows the records of all logs, and appends its share of them.
    let appending_ns = logs * costs.append_ns / engines;
    let following_ns = logs * (costs.follow_ns + of_forwarder * costs.copy_ns);
    let engine_limit =
        if appending_ns >= following_ns { Limit::Appending } else { Limit::Following };

    let record_on_network_ns = costs.record_bytes * 8.0 / gbit_per_s;
    let delay_ns = costs.delay_us * 1e3;
    let flush_ns = costs.flush_us * 1e3;
    [
        Stage::new(sequencer_ns(costs, size.engines), sequencer_limit),
        Stage { delay_ns, ..Stage::new(copies * record_on_network_ns, Limit::Sending) },
        Stage::new(costs.store_ns, Limit::Storing),
        Stage { batch_ns: flush_ns, delay_ns, ..Stage::new(0.0, Limit::Storing) },
        Stage::new(logs * of_forwarder.max(1.0) * record_on_network_ns, Limit::Receiving),
        Stage::new(appending_ns + following_ns, engine_limit),
    ]
}

/// Finds the highest rate of a cluster, and its latency at half that rate.
#[must_use]
pub fn capacity(costs: &Costs, size: Size, gbit_per_s: f64, seed: u64) -> Capacity {
    let stages = stages(costs, size, gbit_per_s);
    let mut slowest = stages[0];
    for stage in stages {
        if stage.record_ns >= slowest.record_ns {
            slowest = stage;
        }
    }

    // No rate can be higher than that of the slowest stage. Close to that bound, bursts make queues grow,
    // even though the stage could handle the average load. So lower rates are tried until one is steady.
    let bound_per_s = 1e9 / slowest.record_ns;
    let mut log_per_s = bound_per_s / 2.0;
    for percent in (50..=100_u32).rev() {
        let rate_per_s = bound_per_s * f64::from(percent) / 100.0;
        if !is_overloaded(&latencies(costs, &stages, rate_per_s, seed)) {
            log_per_s = rate_per_s;
            break;
        }
    }

    let mut at_half = latencies(costs, &stages, log_per_s / 2.0, seed);
    at_half.sort_unstable_by(f64::total_cmp);
    let percentile_us =
        |percent: usize| at_half.get(at_half.len() * percent / 100).copied().unwrap_or(0.0) / 1e3;
    Capacity {
        highest_per_s: log_per_s * f64::from(size.logs),
        limit: slowest.limit,
        p50_us: percentile_us(50),
        p99_us: percentile_us(99),
    }
}

/// Simulates appends to one log. Returns their latencies in ns, in the order in which they start.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "counts and random numbers far below 2^53"
)]
fn latencies(costs: &Costs, stages: &[Stage], rate_per_s: f64, seed: u64) -> Vec<f64> {
    let count = ((rate_per_s * SIMULATED_S) as u32).clamp(RECORDS_MIN, RECORDS_MAX);
    let mut starts_ns = Vec::new();
    let mut now_ns = 0.0;
    for number in 0..u64::from(count) {
        // Appends start independently of each other, so the times between them are distributed exponentially.
        let random = (random_from(seed ^ number) >> 11) as f64 / (1_u64 << 53) as f64;
        now_ns -= (1.0 - random).ln() * 1e9 / rate_per_s;
        starts_ns.push(now_ns);
    }

    let delay_ns = costs.delay_us * 1e3;
    let mut times_ns: Vec<f64> = starts_ns.iter().map(|start_ns| start_ns + delay_ns).collect();
    for stage in stages {
        stage.pass(&mut times_ns);
    }
    times_ns.iter().zip(&starts_ns).map(|(end_ns, start_ns)| end_ns - start_ns).collect()
}

impl Stage {
    /// Passes records through this stage. `times_ns` has their arrival times, sorted. Each time is replaced
    /// by the time at which the record reaches the next stage.
    fn pass(&self, times_ns: &mut [f64]) {
        let mut free_ns = 0.0;
        let mut first = 0;
        while let Some(arrival_ns) = times_ns.get(first) {
            // The stage takes everything that has arrived by the time at which it is free.
            let begin_ns = f64::max(free_ns, *arrival_ns);
            let waiting = times_ns[first..].partition_point(|arrival_ns| *arrival_ns <= begin_ns);
            let mut end_ns = begin_ns + self.batch_ns;
            for time_ns in &mut times_ns[first..first + waiting] {
                end_ns += self.record_ns;
                *time_ns = end_ns + self.delay_ns;
            }
            free_ns = end_ns;
            first += waiting;
        }
    }
}

/// Whether the last tenth of the latencies is much higher than the first half.
fn is_overloaded(latencies: &[f64]) -> bool {
    let (half, tenth) = (latencies.len() / 2, latencies.len() / 10);
    let first = median(latencies[..half].iter().copied());
    let last = median(latencies[latencies.len() - tenth..].iter().copied());
    last > OVERLOAD_FACTOR * first
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::scale) const COSTS: Costs = Costs {
        order_ns: 500.0,
        copy_ns: 100.0,
        store_ns: 700.0,
        append_ns: 3000.0,
        follow_ns: 300.0,
        record_bytes: 300.0,
        delay_us: 10.0,
        flush_us: 50.0,
        checked_ns: 1600.0,
    };

    const GBIT_PER_S: f64 = 25.0;
    const SEED: u64 = 7;

    fn capacity_of(engines: u32, logs: u32) -> Capacity {
        capacity(&COSTS, Size { engines, logs }, GBIT_PER_S, SEED)
    }

    #[test]
    fn the_limit_is_the_work_that_takes_the_most_time() {
        assert_eq!(capacity_of(1, 1).limit, Limit::Appending);
        // Each record goes to 11 nodes: 1.1 µs of the processor, and 1.06 µs of the network.
        assert_eq!(capacity_of(100, 1).limit, Limit::Copying);
        // Each engine follows all 64 logs, so it handles 64 times as many records as one sequencer.
        assert_eq!(capacity_of(100, 64).limit, Limit::Following);

        let slow_ordering = Costs { order_ns: 50_000.0, ..COSTS };
        let size = Size { engines: 10, logs: 1 };
        assert_eq!(capacity(&slow_ordering, size, GBIT_PER_S, SEED).limit, Limit::Ordering);
        let slow_network_gbit_per_s = 1.0;
        let size = Size { engines: 100, logs: 1 };
        assert_eq!(capacity(&COSTS, size, slow_network_gbit_per_s, SEED).limit, Limit::Sending);
    }

    #[test]
    fn the_highest_rate_is_close_to_what_the_slowest_stage_can_do() {
        let highest = capacity_of(100, 1).highest_per_s;
        let bound = 1e9 / (500.0 + 7.0 * 100.0);
        assert!((bound * 0.8..=bound).contains(&highest), "{highest} of {bound}");
    }

    #[test]
    fn an_append_takes_at_least_three_delays_and_a_flush() {
        let Capacity { p50_us, p99_us, .. } = capacity_of(10, 1);
        assert!(p50_us >= 80.0 && p99_us > p50_us, "{p50_us} {p99_us}");
    }

    #[test]
    fn the_same_seed_gives_the_same_figures() {
        assert_eq!(format!("{:?}", capacity_of(30, 4)), format!("{:?}", capacity_of(30, 4)));
    }

    #[test]
    fn a_stage_takes_all_waiting_records_at_once() {
        let stage = Stage { record_ns: 1.0, batch_ns: 10.0, delay_ns: 5.0, limit: Limit::Storing };
        let mut times_ns = [0.0, 1.0, 2.0, 100.0];
        stage.pass(&mut times_ns);
        assert_eq!(times_ns, [16.0, 27.0, 28.0, 116.0]);
    }
}

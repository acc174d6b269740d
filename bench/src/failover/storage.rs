//! `halfmoon bench failover --role storage`: the latency of appends in three phases, before a storage node
//! dies, while it is down, and after it is back.

use halfmoon_cluster::output::print;
use serde_json::{Value, json};

use super::{Phases, Run, median_and_worst, ms, percentile, slowest};

pub(super) const HEADER: &str = "       before ms          node down ms              back ms   p50, by \
     before   longest stall ms  lane lost\n  run   p50     p99       p50     p99       p50     p99    \
     down    back      down    back   after ms  acknowledged  unknown";

pub(super) fn table_row(number: u32, run: &Run, phases: &Phases) -> String {
    let lane_lost = phases.noticed_ms.map_or("never".to_owned(), |ms| format!("{ms:.1}"));
    format!(
        "{number:>5} {:>5.2} {:>7.2} {:>9.2} {:>7.2} {:>9.2} {:>7.2} {:>7.2} {:>7.2} {:>9.1} {:>7.1} \
         {lane_lost:>10} {:>13} {:>8}",
        phases.p50_before_ms,
        phases.p99_before_ms,
        phases.p50_down_ms,
        phases.p99_down_ms,
        phases.p50_back_ms,
        phases.p99_back_ms,
        phases.p50_down_ratio,
        phases.p50_back_ratio,
        phases.stall_down_ms,
        phases.stall_back_ms,
        run.acknowledged,
        run.unknown
    )
}

/// Returns the median and the worst value of a figure over all runs.
fn of_all_runs(runs: &[Run], figure: fn(&Phases) -> f64) -> (f64, f64) {
    median_and_worst(runs.iter().filter_map(|run| run.phases.as_ref()).map(figure))
}

/// The latencies of each phase in all runs together, sorted.
fn latencies_ns(runs: &[Run]) -> [Vec<u64>; 3] {
    std::array::from_fn(|phase| {
        let all = runs.iter().filter_map(|run| run.phases.as_ref());
        let mut all = Vec::from_iter(all.flat_map(|it| &it.latencies_ns[phase]).copied());
        all.sort_unstable();
        all
    })
}

pub(super) fn show(runs: &[Run]) {
    let phases = ["before", "while the node is down", "after it is back"];
    for (phase, all) in phases.into_iter().zip(latencies_ns(runs)) {
        let [p50, p99] = [50, 99].map(|percent| ms(percentile(&all, percent)));
        let slowest = slowest(&all).described();
        print(&format!("all appends {phase}: p50 {p50:.2} ms, p99 {p99:.2} ms, {slowest}"));
    }

    let (down, down_worst) = of_all_runs(runs, |phases| phases.p50_down_ratio);
    let (back, back_worst) = of_all_runs(runs, |phases| phases.p50_back_ratio);
    print(&format!(
        "p50 relative to before: median {down:.2}, worst {down_worst:.2} while the node is down; median \
         {back:.2}, worst {back_worst:.2} after it is back"
    ));

    let lane_lost_ms = lane_lost_ms(runs);
    let (lost, lost_worst) = median_and_worst(lane_lost_ms.iter().copied());
    let lane = if lane_lost_ms.is_empty() {
        "no lane to the node went down".to_owned()
    } else {
        format!(
            "the lane to the node went down after {lost:.1} ms (median), {lost_worst:.1} ms (worst), in \
             {} of {} runs",
            lane_lost_ms.len(),
            runs.len()
        )
    };

    let (stall, stall_worst) = of_all_runs(runs, longest_stall_ms);
    print(&format!("longest stall: median {stall:.1} ms, worst {stall_worst:.1} ms; {lane}"));
}

fn longest_stall_ms(phases: &Phases) -> f64 {
    phases.stall_down_ms.max(phases.stall_back_ms)
}

/// The times until the client's lane to the node went down. Runs in which it stayed up are left out.
fn lane_lost_ms(runs: &[Run]) -> Vec<f64> {
    runs.iter().filter_map(|run| run.phases.as_ref()?.noticed_ms).collect()
}

pub(super) fn as_json(runs: &[Run]) -> Value {
    let median = |figure| of_all_runs(runs, figure).0;
    let worst = |figure| of_all_runs(runs, figure).1;
    let lane_lost_ms = lane_lost_ms(runs);
    let (lost_median_ms, lost_worst_ms) = median_and_worst(lane_lost_ms.iter().copied());
    let [before, down, back] = latencies_ns(runs);

    // If no lane went down, there is no figure.
    let if_any = |ms: f64| (!lane_lost_ms.is_empty()).then_some(ms);
    json!({
        "p50_before_ms": ms(percentile(&before, 50)),
        "p99_before_ms": ms(percentile(&before, 99)),
        "p50_down_ms": ms(percentile(&down, 50)),
        "p99_down_ms": ms(percentile(&down, 99)),
        "p50_back_ms": ms(percentile(&back, 50)),
        "p99_back_ms": ms(percentile(&back, 99)),
        "p50_down_median_ratio": median(|phases| phases.p50_down_ratio),
        "p50_down_worst_ratio": worst(|phases| phases.p50_down_ratio),
        "p50_back_median_ratio": median(|phases| phases.p50_back_ratio),
        "p50_back_worst_ratio": worst(|phases| phases.p50_back_ratio),
        "stall_median_ms": median(longest_stall_ms),
        "stall_worst_ms": worst(longest_stall_ms),
        "noticed_median_ms": if_any(lost_median_ms),
        "noticed_worst_ms": if_any(lost_worst_ms),
        "noticed_runs": lane_lost_ms.len(),
    })
}

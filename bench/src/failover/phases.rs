//! Appends in the three phases of a storage node's death: before it died, while it was down, and after it was
//! back.

use std::time::Duration;

use serde::Serialize;

use super::{Append, answers_ns, latencies_ns, longest_gap_ns, ms, percentile};

/// The latency of appends in each phase, from their scheduled start. p50 is the median, and p99 the latency
/// that 99 of 100 appends do not exceed.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Phases {
    /// p50 of appends that were due before the death.
    pub(super) p50_before_ms: f64,
    /// p99 of appends that were due before the death.
    pub(super) p99_before_ms: f64,
    /// p50 of appends that were due while the node was down.
    pub(super) p50_down_ms: f64,
    /// p99 of appends that were due while the node was down.
    pub(super) p99_down_ms: f64,
    /// p50 of appends that were due after the node was back.
    pub(super) p50_back_ms: f64,
    /// p99 of appends that were due after the node was back.
    pub(super) p99_back_ms: f64,
    /// p50 while the node was down, divided by p50 before.
    pub(super) p50_down_ratio: f64,
    /// p50 after the node was back, divided by p50 before.
    pub(super) p50_back_ratio: f64,
    /// The longest time without an acknowledgement while the node was down.
    pub(super) stall_down_ms: f64,
    /// The longest time without an acknowledgement after the node was back.
    pub(super) stall_back_ms: f64,
    /// The time from the death until this client's lane to the node went down. `None`: the lane did not go
    /// down, which is allowed.
    pub(super) noticed_ms: Option<f64>,
    /// How long the node was down.
    pub(super) down_ms: f64,
    /// The latencies of each phase.
    #[serde(skip)]
    pub(super) latencies_ns: [Vec<u64>; 3],
}

/// The moments of a run, in ns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moments {
    pub(super) died_ns: u64,
    pub(super) back_ns: u64,
    /// When the client's lane to the node went down, if it did.
    pub(super) noticed_ns: Option<u64>,
}

/// Measures each phase. An append belongs to the phase in which it was due.
pub(super) fn measure(appends: &[Append], moments: Moments) -> Phases {
    let Moments { died_ns, back_ns, noticed_ns } = moments;
    let answers_ns = answers_ns(appends);
    let before = latencies_ns(appends, 0..died_ns);
    let down = latencies_ns(appends, died_ns..back_ns);
    let back = latencies_ns(appends, back_ns..u64::MAX);

    let p50_ms = |sorted: &[u64]| ms(percentile(sorted, 50));
    let p99_ms = |sorted: &[u64]| ms(percentile(sorted, 99));
    let ratio =
        |sorted: &[u64]| if before.is_empty() { 0.0 } else { p50_ms(sorted) / p50_ms(&before) };

    Phases {
        p50_before_ms: p50_ms(&before),
        p99_before_ms: p99_ms(&before),
        p50_down_ms: p50_ms(&down),
        p99_down_ms: p99_ms(&down),
        p50_back_ms: p50_ms(&back),
        p99_back_ms: p99_ms(&back),
        p50_down_ratio: ratio(&down),
        p50_back_ratio: ratio(&back),
        stall_down_ms: ms(longest_gap_ns(&answers_ns, died_ns..back_ns)),
        stall_back_ms: ms(longest_gap_ns(&answers_ns, back_ns..u64::MAX)),
        noticed_ms: noticed_ns.map(|at_ns| ms(at_ns.saturating_sub(died_ns))),
        down_ms: Duration::from_nanos(back_ns.saturating_sub(died_ns)).as_secs_f64() * 1e3,
        latencies_ns: [before, down, back],
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::SeqNum;

    use super::super::Answer;
    use super::*;

    #[test]
    fn an_append_belongs_to_the_phase_in_which_it_was_due() {
        const MS: u64 = 1_000_000;
        let append = |due: u64, latency: u64| {
            let answer = Some(Answer { at_ns: (due + latency) * MS, position: SeqNum(1) });
            Append { number: due, due_ns: due * MS, answer }
        };
        let appends = [
            append(0, 2),
            append(10, 4),
            append(20, 90),
            append(30, 6),
            append(40, 8),
            append(50, 1),
            append(60, 3),
        ];
        let moments = Moments { died_ns: 20 * MS, back_ns: 50 * MS, noticed_ns: Some(23 * MS) };
        let phases = measure(&appends, moments);

        let is_near = |figure: f64, expected: f64| (figure - expected).abs() < 0.01;
        assert!(is_near(phases.p50_before_ms, 2.0), "{phases:?}");
        assert!(is_near(phases.p50_down_ms, 8.0), "{phases:?}");
        assert!(is_near(phases.p50_down_ratio, 4.0), "{phases:?}");
        assert!(is_near(phases.p99_down_ms, 8.0), "the second of three: {phases:?}");
        assert!(is_near(phases.p50_back_ms, 1.0), "{phases:?}");
        assert!(is_near(phases.down_ms, 30.0), "{phases:?}");
        assert!(is_near(phases.stall_down_ms, 22.0), "from 14 to 36: {phases:?}");
        assert!(is_near(phases.stall_back_ms, 47.0), "from 63 to 110: {phases:?}");
        assert!(is_near(phases.noticed_ms.unwrap(), 3.0), "{phases:?}");
    }
}

//! Whether the figures of an open loop can be trusted: the generator has to be on time, and the cluster
//! has to keep up.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::ser::SerializeStruct as _;
use serde::{Serialize, Serializer};

use super::{LATENCY_MAX_US, Schedule, micros, quantile_ms};
use crate::report::page::digits;
use crate::report::plot::is_carried;

/// A quantile of the latencies is spoilt if the same quantile of the lateness is more than this share of it.
const LATE_SHARE_MAX: f64 = 0.2;
/// A queue has grown if calls wait longer by this share of the load's time, and by [`QUEUE_FACTOR`].
const QUEUE_SHARE: f64 = 0.02;
const QUEUE_FACTOR: u32 = 3;

/// How well the schedule of a load was kept, in all its slices.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    /// How long after its time the generator has started each call.
    lateness_us: Histogram<u64>,
    slices: u32,
    /// The slices in which calls have piled up.
    overloaded: u32,
}

/// The shortest latencies in the first and in the last quarter of a load. A stall changes neither of them.
pub(super) struct Queueing {
    schedule: Schedule,
    first: Option<Duration>,
    last: Option<Duration>,
}

impl Pace {
    pub(super) fn note_start(&mut self, lateness: Duration) {
        self.lateness_us.saturating_record(micros(lateness));
    }

    pub(super) fn note_end(&mut self, is_overloaded: bool) {
        self.slices += 1;
        self.overloaded += u32::from(is_overloaded);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.lateness_us.add(&other.lateness_us).expect("both have the same bounds");
        self.slices += other.slices;
        self.overloaded += other.overloaded;
    }

    /// Whether calls have piled up in so many slices that medians show it.
    pub(crate) const fn is_overloaded(&self) -> bool {
        self.overloaded > 0 && 2 * self.overloaded >= self.slices
    }

    fn spoils(&self, share: f64, latency_ms: f64) -> bool {
        is_carried(share, self.lateness_us.len())
            && quantile_ms(&self.lateness_us, share) > LATE_SHARE_MAX * latency_ms
    }
}

impl Default for Pace {
    fn default() -> Self {
        let lateness_us =
            Histogram::new_with_max(LATENCY_MAX_US, 2).expect("constant, valid bounds");
        Self { lateness_us, slices: 0, overloaded: 0 }
    }
}

impl Serialize for Pace {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut pace = serializer.serialize_struct("Pace", 3)?;
        pace.serialize_field("late_p50_us", &self.lateness_us.value_at_quantile(0.5))?;
        pace.serialize_field("late_p99_us", &self.lateness_us.value_at_quantile(0.99))?;
        pace.serialize_field("overloaded", &self.is_overloaded())?;
        pace.end()
    }
}

impl Queueing {
    pub(super) const fn new(schedule: Schedule) -> Self {
        Self { schedule, first: None, last: None }
    }

    pub(super) fn note(&mut self, number: u64, latency: Duration) {
        let shortest = match 4 * number / self.schedule.count {
            0 => &mut self.first,
            3 => &mut self.last,
            _ => return,
        };
        *shortest = Some(shortest.map_or(latency, |known| known.min(latency)));
    }

    pub(super) fn has_grown(&self) -> bool {
        let notable = self.schedule.start_of(self.schedule.count).mul_f64(QUEUE_SHARE);
        let ends = self.first.zip(self.last);
        ends.is_some_and(|(first, last)| last > first * QUEUE_FACTOR && last > first + notable)
    }
}

/// What a report has to say about the pace of loads. Each comes with its name, its median and its p99 in ms.
pub(crate) fn pace_remarks<'a>(
    loads: impl IntoIterator<Item = (&'a str, &'a Pace, [f64; 2])>,
) -> Vec<String> {
    let (mut all, mut overloaded, mut medians, mut tails) =
        (Pace::default(), vec![], vec![], vec![]);
    for (name, pace, [p50_ms, p99_ms]) in loads {
        all.merge(pace);
        overloaded.extend(pace.is_overloaded().then_some(name));
        medians.extend(pace.spoils(0.5, p50_ms).then_some(name));
        tails.extend(pace.spoils(0.99, p99_ms).then_some(name));
    }
    if all.slices == 0 {
        return Vec::new();
    }

    let [p50, p99] = [0.5, 0.99].map(|share| digits(quantile_ms(&all.lateness_us, share)));
    let mut lines =
        vec![format!("The load generator was late by {p50} ms at p50, and {p99} ms at p99.")];
    for (names, trouble) in [
        (overloaded, "calls came faster than they ended, so these latencies are those of a queue"),
        (medians, "the load generator was so late that it has spoilt these medians"),
        (tails, "the load generator was so late that it has spoilt the p99 of these loads"),
    ] {
        lines.extend(
            (!names.is_empty()).then(|| format!("warning: {trouble}: {}", names.join("; "))),
        );
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_grows_is_an_overload_and_a_stall_is_none() {
        let has_grown = |latency_ms: fn(u64) -> u64| {
            let mut queueing = Queueing::new(Schedule::lasting(Duration::from_secs(1), 1000.0));
            (0..1000).for_each(|call| queueing.note(call, Duration::from_millis(latency_ms(call))));
            queueing.has_grown()
        };
        assert!(has_grown(|call| 1 + call / 20));
        assert!(!has_grown(|call| if call > 800 { 1100 - call } else { 1 }));
    }

    #[test]
    fn a_warning_names_the_figures_that_lateness_has_spoilt() {
        let mut pace = Pace::default();
        (0..1000).for_each(|call| {
            pace.note_start(Duration::from_micros(if call < 20 { 900 } else { 2 }))
        });
        pace.note_end(false);

        let said = pace_remarks([("fast", &pace, [0.1, 1.0]), ("slow", &pace, [9.0, 20.0])]);
        assert!(said.len() == 2 && said[1].ends_with("the p99 of these loads: fast"), "{said:?}");
    }
}

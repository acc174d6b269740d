//! The figures of the load over time, and whether they stay level.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::trend::{Measurement, Trend};
use super::{Outcome, Sample};

/// A trend leaves out the beginning of the load: this much time, or a third of the load's duration if that is
/// less.
const SETTLED_AFTER: Duration = Duration::from_mins(5);
/// A figure is level if it grows by no more than this share of its median, or by no more than its noise. The
/// noise is how much the figure varies without a leak.
const GROWTH_SHARE: f64 = 0.1;
/// The noise of disk usage. A log grows and shrinks by whole files.
const DISK_NOISE_MIB: f64 = 256.0;
/// The noise of a sequencer's memory.
const SEQUENCER_NOISE_MIB: f64 = 32.0;
/// The noise of a storage node's memory. The two write buffers of its database (32 MiB) and the tail of its
/// log (up to 64 MiB) fill and empty again and again.
const STORAGE_NOISE_MIB: f64 = 96.0;
/// The noise of an engine's memory. An engine keeps the newest 64 MiB of the log in memory, with an index,
/// and a slow machine needs minutes to write that much.
const ENGINE_NOISE_MIB: f64 = 96.0;
/// The disk space of a storage node that does not depend on the objects. It holds the segments that are
/// prepared or not full, the embedded database's journal and deleted values, and the reserve for a full disk.
const DISK_FIXED_MIB: f64 = 1229.0;
/// The space that a storage node may take for objects, as a multiple of their size.
const DISK_FACTOR: f64 = 2.0;
/// The maximum number of bars in a plot.
const BARS_MAX: usize = 48;
/// The bars of a plot, the lowest first.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Whether a figure stays level. JSON has `true`, `false`, or `null` if that is not known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(into = "Option<bool>")]
pub(super) enum Verdict {
    /// It has not grown by more than is allowed, and would not within an hour.
    Level,
    /// It has grown by more than is allowed.
    Grows,
    /// It would grow by more than is allowed if it went on like this for an hour.
    TooShort,
    /// It is not judged, because other programs on the machine affect it.
    NotJudged,
}

impl From<Verdict> for Option<bool> {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Level => Some(true),
            Verdict::Grows => Some(false),
            Verdict::TooShort | Verdict::NotJudged => None,
        }
    }
}

/// A figure over time.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct Figure {
    /// What was measured.
    pub(super) name: String,
    /// The unit of the figure.
    pub(super) unit: &'static str,
    /// The trend of the figure, without the first minutes.
    pub(super) trend: Option<Trend>,
    /// Whether the figure stays level.
    #[serde(rename = "is_level")]
    pub(super) verdict: Verdict,
    #[serde(skip)]
    measurements: Vec<Measurement>,
}

impl Figure {
    /// A figure whose growth is judged. Growth up to `noise` does not count.
    fn judged(name: &str, unit: &'static str, measurements: Vec<Measurement>, noise: f64) -> Self {
        let figure = Self::new(name, unit, measurements);
        let stays_level =
            |trend: Trend| Trend { growth: trend.per_hour, ..trend }.is_level(GROWTH_SHARE, noise);
        let verdict = match figure.trend {
            Some(trend) if !trend.is_level(GROWTH_SHARE, noise) => Verdict::Grows,
            Some(trend) if stays_level(trend) => Verdict::Level,
            Some(_) | None => Verdict::TooShort,
        };
        Self { verdict, ..figure }
    }

    /// A figure whose growth is only reported, and not judged.
    fn new(name: &str, unit: &'static str, measurements: Vec<Measurement>) -> Self {
        let end_s = measurements.last().map_or(0.0, |last| last.seconds);
        let settled_s = SETTLED_AFTER.as_secs_f64().min(end_s / 3.0);
        let first_settled = measurements.partition_point(|one| one.seconds < settled_s);
        let trend = Trend::of(&measurements[first_settled..]);
        Self { name: name.to_owned(), unit, trend, verdict: Verdict::NotJudged, measurements }
    }

    /// The figure over time as a row of bars. The highest bar stands for the highest value.
    pub(super) fn plot(&self) -> String {
        let highest_value = |measurements: &[Measurement]| {
            measurements.iter().map(|measurement| measurement.value).fold(0.0, f64::max)
        };
        let highest = highest_value(&self.measurements).max(f64::MIN_POSITIVE);

        let count = self.measurements.len();
        let bars = BARS_MAX.min(count);
        let mut plot = String::new();
        for bar in 0..bars {
            // Each bar stands for about as many measurements as the others.
            let of_bar = &self.measurements[bar * count / bars..(bar + 1) * count / bars];
            plot.push(bar_of_height(highest_value(of_bar) / highest));
        }
        plot
    }
}

/// The bar for a share of the highest value. The height is rounded up, so only zero gets the lowest bar.
fn bar_of_height(share: f64) -> char {
    let mut height = 0.0;
    for bar in BARS {
        if share * 7.0 <= height {
            return bar;
        }
        height += 1.0;
    }
    BARS[BARS.len() - 1]
}

/// The disk space that a storage node has used, and its limit, in MiB.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Space {
    /// The peak usage of the fullest node.
    pub(super) taken_mib: f64,
    /// The limit for a node: twice the size of the objects that exist, plus a fixed amount.
    pub(super) allowed_mib: f64,
}

impl Space {
    /// Whether the usage stayed within the limit.
    pub(super) fn is_within_limit(&self) -> bool {
        self.taken_mib <= self.allowed_mib
    }
}

/// The disk space that was used during the load.
pub(super) fn space(outcome: &Outcome) -> Space {
    Space {
        taken_mib: outcome.samples.iter().map(fullest_disk).fold(0.0, f64::max),
        allowed_mib: DISK_FACTOR * mib(outcome.live_bytes) + DISK_FIXED_MIB,
    }
}

/// The disk space of the fullest storage node in MiB.
fn fullest_disk(sample: &Sample) -> f64 {
    let disks = sample.nodes.iter().filter(|usage| usage.role == "storage");
    disks.map(|usage| mib(usage.disk_bytes)).fold(0.0, f64::max)
}

/// The figures of the load over time.
pub(super) fn figures(outcome: &Outcome) -> Vec<Figure> {
    let over_time = |value: fn(&Sample) -> f64| -> Vec<Measurement> {
        let measurement =
            |sample: &Sample| Measurement { seconds: sample.seconds, value: value(sample) };
        outcome.samples.iter().map(measurement).collect()
    };
    let memory = |role| memory_of_oldest(&outcome.samples, role);

    vec![
        Figure::judged("disk, fullest node", "MiB", over_time(fullest_disk), DISK_NOISE_MIB),
        Figure::judged("memory, sequencer", "MiB", memory("sequencer"), SEQUENCER_NOISE_MIB),
        Figure::judged("memory, storage", "MiB", memory("storage"), STORAGE_NOISE_MIB),
        Figure::judged("memory, engine", "MiB", memory("engine"), ENGINE_NOISE_MIB),
        Figure::new("latency, p50", "ms", over_time(|sample| sample.latency.p50_ms)),
        Figure::new("latency, p99", "ms", over_time(|sample| sample.latency.p99_ms)),
        Figure::new("calls per second", "/s", over_time(|sample| sample.rate_per_s)),
    ]
}

/// The memory of the process that ran longest in a role. A new process begins with little memory, so only a
/// long run shows a leak.
fn memory_of_oldest(samples: &[Sample], role: &str) -> Vec<Measurement> {
    let mut by_process: BTreeMap<u32, Vec<Measurement>> = BTreeMap::new();
    for sample in samples {
        for node in sample.nodes.iter().filter(|node| node.role == role) {
            let memory = Measurement { seconds: sample.seconds, value: mib(node.memory_bytes) };
            by_process.entry(node.process).or_default().push(memory);
        }
    }
    by_process.into_values().max_by_key(Vec::len).unwrap_or_default()
}

#[expect(clippy::cast_precision_loss, reason = "a size, for a figure")]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use halfmoon_cluster::supervisor::Usage;

    use super::*;
    use crate::endless::Latency;

    fn sample(minute: u32, nodes: Vec<Usage>) -> Sample {
        let seconds = f64::from(minute) * 60.0;
        Sample { seconds, rate_per_s: 100.0, latency: Latency::default(), nodes }
    }

    fn engine(process: u32, mib: u32) -> Usage {
        let memory_bytes = u64::from(mib) << 20;
        Usage { role: "engine", node: 21, process, memory_bytes, disk_bytes: 0 }
    }

    #[test]
    fn a_process_that_is_killed_again_and_again_does_not_hide_the_leak_of_another() {
        let mut samples = Vec::new();
        for minute in 0..60 {
            let killed = engine(100 + minute / 5, 50);
            let leaking = engine(7, 50 + minute * 4);
            samples.push(sample(minute, vec![killed, leaking]));
        }

        let memory = memory_of_oldest(&samples, "engine");
        assert_eq!(memory.len(), 60);
        let figure = Figure::judged("memory", "MiB", memory, ENGINE_NOISE_MIB);
        assert_eq!(figure.verdict, Verdict::Grows);
    }

    #[test]
    fn a_short_run_does_not_call_a_steep_rise_level() {
        let measurement = |second: u32| Measurement {
            seconds: second.into(),
            value: 200.0 + f64::from(second) / 5.0,
        };
        let measurements = (0..180).map(measurement).collect();
        let figure = Figure::judged("memory", "MiB", measurements, ENGINE_NOISE_MIB);
        assert_eq!(figure.verdict, Verdict::TooShort);
        assert!(serde_json::json!(figure)["is_level"].is_null());
    }

    #[test]
    fn growth_in_the_first_minutes_does_not_count() {
        let measurement = |minute: u32| Measurement {
            seconds: f64::from(minute) * 60.0,
            value: f64::from(minute.min(5)) * 1000.0,
        };
        let figure = Figure::judged("disk", "MiB", (0..60).map(measurement).collect(), 1.0);
        assert_eq!(figure.verdict, Verdict::Level);
    }

    #[test]
    fn a_plot_has_bars_as_high_as_the_figure() {
        let plot = |values: &[f64]| {
            let measurement = |value: &f64| Measurement { seconds: 0.0, value: *value };
            Figure::new("", "", values.iter().map(measurement).collect()).plot()
        };
        assert_eq!(plot(&[0.0, 3.5, 7.0]), "▁▅█");
        assert_eq!(plot(&[7.0; 500]), "█".repeat(BARS_MAX));
        assert_eq!(plot(&[]), "");
        assert_eq!(plot(&[0.0]), "▁");
    }
}

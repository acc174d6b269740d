//! Loads that are measured in several rounds.
//!
//! The speed of a machine changes from minute to minute. So each round measures all loads that are to be
//! compared, one after the other. A rate is the median of the rounds. A percentile is of all their calls: a
//! median of the rounds' percentiles would hide a stall that only some rounds have.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use serde::Serialize;

use crate::load::{Calls, Pace, Slowest, pace_remarks, quantile_ms};
use crate::report::page::{RoundFigures, digits};
use crate::report::plot::{Point, is_carried};

/// If the rounds of a load differ by more than this factor, their median says little.
const ROUNDS_FACTOR_MAX: f64 = 3.0;

/// How often and for how long loads are measured.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Repeats {
    /// Number of rounds. Each round measures every load once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,

    /// Duration of each load in seconds.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
}

impl Repeats {
    /// How long a load lasts.
    pub(crate) const fn lasting(self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// The figures of a load, over all its rounds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Overall {
    /// Successful calls per second: the median of the rounds.
    pub rate_per_s: f64,
    /// The rates of the slowest round and of the fastest one.
    pub rate_range_per_s: [f64; 2],
    /// The median latency.
    pub p50_ms: f64,
    /// The lowest and the highest of the rounds' median latencies.
    pub p50_range_ms: [f64; 2],
    /// The latency that 99 of 100 calls do not exceed.
    pub p99_ms: f64,
    /// The latencies beyond that.
    #[serde(flatten)]
    pub slowest: Slowest,
    /// The number of calls that succeeded, in all rounds.
    pub calls: u64,
    /// The number of calls that failed, in all rounds.
    pub failed: u64,
    /// The error of the first failed call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// How well the schedule was kept, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pace: Option<Pace>,
    /// The name of the load.
    #[serde(skip)]
    pub(crate) name: String,
    #[serde(skip)]
    pub(crate) rounds: RoundFigures,
}

/// The results of a benchmark whose loads are measured in rounds.
#[derive(Debug, Serialize)]
pub struct Measured<Kind> {
    /// All loads.
    pub loads: Vec<Load<Kind>>,
    #[serde(skip)]
    pub(crate) latencies: Vec<Interval>,
}

/// The result for one load.
#[derive(Clone, Debug, Serialize)]
pub struct Load<Kind> {
    /// How the load differs from the others.
    #[serde(flatten)]
    pub kind: Kind,
    /// The figures.
    #[serde(flatten)]
    pub overall: Overall,
}

/// The names of the columns that [`Overall::cells`] fills.
pub(crate) const COLUMNS: [&str; 9] =
    ["calls/s", "range", "p50 ms", "range", "p99 ms", "p99.9 ms", "max ms", "failed", "calls"];

/// A load, and its calls in each round so far.
pub(crate) struct Rounds<Kind> {
    pub(crate) kind: Kind,
    /// The name of the load in the log of latencies.
    name: String,
    calls: Vec<Calls>,
}

/// The latencies of a load in one round. The log format of `HdrHistogram` calls this an interval.
#[derive(Clone, Debug)]
pub struct Interval {
    /// The name of the load.
    pub name: String,
    /// The time at which the round began.
    pub began: SystemTime,
    /// How long the round lasted.
    pub lasting: Duration,
    /// The latencies of successful calls, in µs.
    pub latency_us: Histogram<u64>,
}

impl<Kind: Copy> Measured<Kind> {
    /// The results once all rounds are over.
    pub(crate) fn new(all: &[Rounds<Kind>]) -> Self {
        let mut loads = Vec::new();
        let mut latencies = Vec::new();
        for rounds in all {
            loads.push(Load { kind: rounds.kind, overall: rounds.overall() });
            latencies.extend(rounds.intervals());
        }
        Self { loads, latencies }
    }
}

impl<Kind> Rounds<Kind> {
    pub(crate) const fn new(kind: Kind, name: String) -> Self {
        Self { kind, name, calls: Vec::new() }
    }

    /// Adds a round.
    pub(crate) fn add(&mut self, calls: Calls) {
        self.calls.push(calls);
    }

    pub(crate) fn overall(&self) -> Overall {
        let rates = || self.calls.iter().map(Calls::rate_per_s);
        let all = self.all();
        let mut rounds = RoundFigures::new();
        // On a schedule, the rate was asked for.
        rounds.insert(
            "calls/s".to_owned(),
            rates().filter(|rate| rate.is_finite() && all.pace.is_none()).collect(),
        );
        for (share, figure) in [(0.5, "p50 ms"), (0.99, "p99 ms"), (0.999, "p99.9 ms")] {
            if is_carried(share, all.succeeded()) {
                rounds.insert(figure.to_owned(), self.quantiles_ms(share).collect());
            }
        }

        Overall {
            rate_per_s: median(rates()),
            rate_range_per_s: range(rates()),
            p50_ms: quantile_ms(&all.latency_us, 0.5),
            p50_range_ms: range(self.quantiles_ms(0.5).filter(|ms| *ms > 0.0)),
            p99_ms: quantile_ms(&all.latency_us, 0.99),
            slowest: Slowest::of(&all.latency_us),
            calls: all.succeeded(),
            failed: all.failed,
            failure: all.failure,
            pace: all.pace,
            name: self.name.clone(),
            rounds,
        }
    }

    /// The calls of all rounds together.
    pub(crate) fn all(&self) -> Calls {
        let mut all = Calls::new();
        self.calls.iter().for_each(|calls| all.merge(calls));
        all
    }

    /// A quantile of the latencies in each round, in ms. It is zero for a round without a success.
    pub(crate) fn quantiles_ms(&self, share: f64) -> impl Iterator<Item = f64> + Clone {
        self.calls.iter().map(move |calls| quantile_ms(&calls.latency_us, share))
    }

    pub(crate) fn intervals(&self) -> impl Iterator<Item = Interval> {
        self.calls.iter().map(|calls| Interval::new(&self.name, calls))
    }
}

impl Interval {
    /// The latencies of a load with this name.
    #[must_use]
    pub fn new(name: &str, calls: &Calls) -> Self {
        Self {
            name: name.to_owned(),
            began: calls.began,
            lasting: calls.elapsed,
            latency_us: calls.latency_us.clone(),
        }
    }
}

impl Overall {
    /// The rate as a point of a plot.
    pub(crate) const fn rate_at(&self, x: f64) -> Point {
        Point { x, y: self.rate_per_s, range: self.rate_range_per_s }
    }

    /// The median latency as a point of a plot.
    pub(crate) const fn p50_at(&self, x: f64) -> Point {
        Point { x, y: self.p50_ms, range: self.p50_range_ms }
    }

    /// The latency that 99 of 100 calls do not exceed, as a point of a plot.
    pub(crate) const fn p99_at(&self, x: f64) -> Point {
        Point::new(x, self.p99_ms)
    }

    /// The texts for a row of a table.
    pub(crate) fn cells(&self) -> [String; 9] {
        let range = |[low, high]: [f64; 2]| format!("{}–{}", digits(low), digits(high));
        let [p999, max] = self.slowest.cells_ms();
        let if_measured = |cell: String| if self.calls > 0 { cell } else { String::new() };
        [
            digits(self.rate_per_s),
            range(self.rate_range_per_s),
            if_measured(digits(self.p50_ms)),
            if_measured(range(self.p50_range_ms)),
            if is_carried(0.99, self.calls) { digits(self.p99_ms) } else { String::new() },
            p999,
            if_measured(max),
            self.failed.to_string(),
            self.calls.to_string(),
        ]
    }
}

/// The median of some values, or zero if there are none.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    if values.is_empty() {
        return 0.0;
    }
    values.sort_unstable_by(f64::total_cmp);
    // An even number of values has two in the middle.
    let (lower, upper) = (values[(values.len() - 1) / 2], values[values.len() / 2]);
    lower.midpoint(upper)
}

/// The lowest and the highest value, or zeros if there are none.
pub(crate) fn range(values: impl Iterator<Item = f64> + Clone) -> [f64; 2] {
    [values.clone().reduce(f64::min).unwrap_or(0.0), values.fold(0.0, f64::max)]
}

/// What a summary has to say about these loads: their pace, whether their rounds agree, and the first
/// failure.
pub(crate) fn remarks<'a>(all: impl IntoIterator<Item = &'a Overall>) -> Vec<String> {
    let all = Vec::from_iter(all);
    let differs = |[low, high]: [f64; 2]| high > low * ROUNDS_FACTOR_MAX;
    let uneven = all.iter().filter(|it| differs(it.rate_range_per_s) || differs(it.p50_range_ms));
    let warning = Some(uneven.count()).filter(|count| *count > 0).map(|count| {
        format!(
            "warning: in {count} of {} loads, the rounds differ by more than a factor of \
             {ROUNDS_FACTOR_MAX}; was the machine busy with other work?",
            all.len()
        )
    });

    let failure = all.iter().find_map(|overall| overall.failure.as_ref());
    let paced =
        all.iter().filter_map(|it| Some((&*it.name, it.pace.as_ref()?, [it.p50_ms, it.p99_ms])));
    let failure = failure.map(|it| format!("the first failure: {it}"));
    pace_remarks(paced).into_iter().chain(warning).chain(failure).collect()
}

/// Merges the latencies of all rounds of each load. The key is the name of the load.
pub(crate) fn merged(all: &[Interval]) -> BTreeMap<&str, Histogram<u64>> {
    let mut merged: BTreeMap<&str, Histogram<u64>> = BTreeMap::new();
    for interval in all {
        let latency_us = merged.entry(&interval.name).or_insert_with(crate::load::histogram);
        latency_us.add(&interval.latency_us).expect("both have the same bounds");
    }
    merged
}

/// Writes latencies in the format of interval logs, which tools for `HdrHistogram` read. By default, those
/// take values for ns, and read only intervals without a tag. So the first load is also there without one.
///
/// # Errors
/// The log cannot be written.
pub fn write_log(output: &mut impl io::Write, all: &[Interval]) -> io::Result<()> {
    let mut serializer = V2DeflateSerializer::new();
    let start = all.iter().map(|interval| interval.began).min().unwrap_or(SystemTime::UNIX_EPOCH);
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment(
            "latencies in ns, and their maximum in ms; lines without a tag repeat the first load",
        )
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(output, &mut serializer)?;
    for Interval { name, began, lasting, latency_us } in all {
        let since_start = began.duration_since(start).unwrap_or_default();
        // Tags cannot have these characters.
        let tag = name.replace([' ', ',', '\n'], "_");
        let (latency_ns, is_first) = (in_ns(latency_us), *name == all[0].name);
        for tag in [Tag::new(&tag)].into_iter().chain(is_first.then_some(None)) {
            log.write_histogram(&latency_ns, since_start, *lasting, tag)
                .map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    Ok(())
}

fn in_ns(latency_us: &Histogram<u64>) -> Histogram<u64> {
    let latency_ns = Histogram::new_with_max(latency_us.high() * 1000, latency_us.sigfig());
    let mut latency_ns = latency_ns.expect("the bounds are those of a histogram");
    for step in latency_us.iter_recorded() {
        let us = latency_us.median_equivalent(step.value_iterated_to());
        latency_ns.saturating_record_n(us * 1000, step.count_at_value());
    }
    latency_ns
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;

    /// A load of `count` successful calls in one second, all with this latency.
    fn calls(latency_ms: u64, count: u64) -> Calls {
        let mut calls = Calls::new();
        (0..count).for_each(|_| calls.note(Duration::from_millis(latency_ms), Ok(())));
        calls.elapsed = Duration::from_secs(1);
        calls
    }

    #[test]
    fn a_rate_is_the_median_of_the_rounds_and_ranges_span_all_rounds() {
        let mut rounds = Rounds::new((), "load".to_owned());
        rounds.add(calls(9, 10));
        rounds.add(calls(1, 30));
        rounds.add(calls(2, 20));
        let mut with_failure = calls(2, 20);
        with_failure.note(Duration::ZERO, Err(anyhow::anyhow!("refused")));
        rounds.add(with_failure);

        let overall = rounds.overall();
        assert!((overall.rate_per_s - 20.0).abs() < 0.1, "{overall:?}");
        assert!((overall.rate_range_per_s[1] - 30.0).abs() < 0.1, "{overall:?}");
        assert!((overall.p50_ms - 2.0).abs() < 0.1, "{overall:?}");
        assert!((overall.p50_range_ms[1] - 9.0).abs() < 0.1, "{overall:?}");
        assert_eq!((overall.failed, overall.failure.as_deref()), (1, Some("refused")));

        let said = remarks([&overall]);
        assert!(said[0].starts_with("warning: in 1 of 1 loads") && said[1].ends_with("refused"));
        rounds.calls.drain(..1);
        assert_eq!(remarks([&rounds.overall()]), said[1..]);
    }

    #[test]
    fn a_stall_in_one_round_of_ten_shows_in_the_percentiles() {
        let mut rounds = Rounds::new((), "load".to_owned());
        (0..9).for_each(|_| rounds.add(calls(1, 1000)));
        rounds.add(calls(900, 200));
        let cell = |rounds: &Rounds<()>, name| {
            let column = COLUMNS.iter().position(|column| *column == name).unwrap();
            rounds.overall().cells()[column].clone()
        };
        let cells = ["p50 ms", "p99 ms", "p99.9 ms", "max ms"].map(|name| cell(&rounds, name));
        assert_eq!(cells, ["1.00", "900", "", "900"]);

        rounds.add(calls(1, 800));
        assert_eq!(cell(&rounds, "p99.9 ms"), "900");
    }

    #[test]
    fn a_round_without_a_success_has_no_latency() {
        let mut rounds = Rounds::new((), "load".to_owned());
        rounds.add(calls(0, 0));
        assert_eq!(rounds.overall().cells()[2..7], [""; 5]);
        rounds.add(calls(1, 5));
        assert_eq!(rounds.overall().cells()[2..4], ["1.00", "1.00–1.00"]);
    }

    #[test]
    fn the_log_of_latencies_can_be_parsed() {
        let mut rounds = Rounds::new((), "1 read, 64 clients".to_owned());
        rounds.add(calls(3, 5));
        let all: Vec<Interval> = rounds.intervals().collect();
        assert_eq!(merged(&all)["1 read, 64 clients"].len(), 5);

        let mut log = Vec::new();
        write_log(&mut log, &all).unwrap();
        let intervals: Vec<_> = IntervalLogIterator::new(&log)
            .filter_map(|entry| match entry.unwrap() {
                LogEntry::Interval(interval) => Some(interval),
                LogEntry::StartTime(_) | LogEntry::BaseTime(_) => None,
            })
            .collect();
        assert!(intervals.len() == 2 && intervals[1].tag().is_none());
        let bytes = BASE64_STANDARD.decode(intervals[1].encoded_histogram()).unwrap();
        let ns: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
        assert_eq!((ns.len(), ns.max() / 10_000), (5, 300));
        assert_eq!(intervals[0].tag().unwrap().as_str(), "1_read__64_clients");
        assert_eq!(intervals[0].duration(), Duration::from_secs(1));
    }
}

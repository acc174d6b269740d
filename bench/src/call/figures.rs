//! The results of `bench call`, and their plots.

use std::time::Duration;

use halfmoon_host::stages::Stage;
use serde::{Deserialize, Serialize};

use super::measure::{Load, Track, Trial, label};
use super::stages::{self, NETWORK, Split};
use crate::benchmark::Figures;
use crate::ratio::{ERRORS, Errors, Ratio};
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width, distribution, is_carried};
use crate::report::stack;
use crate::rounds::{COLUMNS, Interval, Overall, median, merged, remarks};

/// The name of the figure for the processor time of a call.
const PROCESSOR: &str = "processor µs";

#[derive(Serialize)]
pub(super) struct Measured {
    clusters: Vec<Side<Overall>>,
    /// The second cluster beside the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    comparisons: Vec<Comparison>,
    #[serde(skip)]
    latencies: Vec<Interval>,
}

/// The results on one cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Side<M = Plotted> {
    pub(crate) name: String,
    /// The least time of a call with one append. It is empty if the engines do not tell.
    pub(crate) floor_us: Split,
    pub(crate) loads: Vec<Row<M>>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Row<M> {
    load: String,
    #[serde(flatten)]
    overall: M,
    /// The calls that have ended with an expected error. They are measured like those with a result.
    #[serde(default)]
    expected_errors: u64,
    /// The stages of the median call, and of the slowest hundredth.
    median_us: Split,
    slowest_us: Split,
}

/// What the plots need of [`Overall`]. They are drawn from the JSON, so that `compare` can draw them, too.
#[derive(Deserialize)]
pub(crate) struct Plotted {
    rate_per_s: f64,
    p50_ms: f64,
    p50_range_ms: [f64; 2],
    p99_ms: f64,
    calls: u64,
}

#[derive(Serialize)]
struct Comparison {
    load: String,
    figure: &'static str,
    first: f64,
    second: f64,
    #[serde(flatten)]
    ratio: Option<Ratio>,
    verdict: &'static str,
}

impl Measured {
    /// `floors` has the name of each cluster, with the least times of a round trip and of an append.
    pub(super) fn new(floors: &[(&str, Option<[Duration; 2]>)], trials: &[Trial]) -> Self {
        let side = |(index, (name, floor)): (usize, &(&str, Option<[Duration; 2]>))| {
            let floor_us = floor.iter().flatten().map(|time| time.as_secs_f64() * 1e6);
            Side {
                name: (*name).to_owned(),
                floor_us: [NETWORK, Stage::Flush.name()]
                    .map(str::to_owned)
                    .into_iter()
                    .zip(floor_us)
                    .collect(),
                loads: trials
                    .iter()
                    .map(|trial| Row::new(trial.load, &trial.tracks[index]))
                    .collect(),
            }
        };
        let tracks = trials.iter().flat_map(|trial| &trial.tracks);
        Self {
            clusters: floors.iter().enumerate().map(side).collect(),
            comparisons: trials.iter().flat_map(compare).collect(),
            latencies: tracks.flat_map(|track| track.rounds.intervals()).collect(),
        }
    }

    fn rows(&self) -> impl Iterator<Item = &Row<Overall>> {
        self.clusters.iter().flat_map(|side| &side.loads)
    }
}

impl Row<Overall> {
    fn new(load: Load, track: &Track) -> Self {
        let mut overall = track.rounds.overall();
        if !track.processor_us.is_empty() {
            overall.rounds.insert(PROCESSOR.to_owned(), track.processor_us.clone());
        }
        let slowest_us =
            is_carried(0.99, overall.calls).then(|| track.answers.stages.split(0.99..1.0));
        let (median_us, slowest_us) =
            (track.answers.stages.split(0.45..0.55), slowest_us.unwrap_or_default());
        let expected_errors = track.answers.expected_errors;
        Self { load: load.to_string(), overall, expected_errors, median_us, slowest_us }
    }
}

fn compare(trial: &Trial) -> Vec<Comparison> {
    let [first, second] = &trial.tracks[..] else { return Vec::new() };
    let sides = [first, second].map(|track| Row::new(trial.load, track).overall);
    let failed = sides.each_ref().map(|side| side.failed as f64);
    let errors = Errors {
        counts: [failed, [first, second].map(|track| track.answers.expected_errors as f64)],
        calls: Some(sides.each_ref().map(|side| (side.calls + side.failed) as f64)),
    };
    let comparison = |figure, [first, second]: [f64; 2], ratio| {
        let (load, verdict) = (trial.load.to_string(), errors.verdict(figure, ratio));
        Comparison { load, figure, first, second, ratio, verdict }
    };
    let of_all_calls = |ms: fn(&Overall) -> Option<f64>| Some([ms(&sides[0])?, ms(&sides[1])?]);

    let compare_in = |(figure, of_slices, of_calls): (_, Option<&Vec<f64>>, Option<[f64; 2]>)| {
        let [first, second] = sides.each_ref().map(|side| side.rounds.get(figure));
        let (first, second) = (first.filter(|it| !it.is_empty())?, second?);
        let of_rounds = first.iter().zip(second).map(|(first, second)| second / first).collect();
        let mut ratio = Ratio::paired(of_slices.unwrap_or(&of_rounds))?;
        if let (None, Some([first, second])) = (of_slices, of_calls) {
            ratio = ratio.of_all_calls(second / first);
        }

        let medians = [first, second].map(|rounds| median(rounds.iter().copied()));
        Some(comparison(figure, of_calls.unwrap_or(medians), Some(ratio)))
    };
    // A slice is too short for a tail.
    let [p50, rate] = trial.ratios.each_ref().map(Some);
    let figures = [
        ("p50 ms", p50, of_all_calls(|it| Some(it.p50_ms))),
        ("p99 ms", None, of_all_calls(|it| Some(it.p99_ms))),
        ("p99.9 ms", None, of_all_calls(|it| it.slowest.p999_ms)),
        ("calls/s", rate, None),
        (PROCESSOR, None, None),
    ];
    let of_errors = ERRORS.into_iter().zip(errors.counts).filter(|(_, it)| it[0] + it[1] > 0.0);
    let of_errors = of_errors.map(|(figure, counts)| comparison(figure, counts, None));
    figures.into_iter().filter_map(compare_in).chain(of_errors).collect()
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |Row { overall, expected_errors, .. }: &Row<Overall>| {
            let cells = overall.cells().into_iter().chain([expected_errors.to_string()]);
            [overall.name.clone()].into_iter().chain(cells).collect()
        };
        Table::new(
            &["load"],
            &[&COLUMNS[..], &ERRORS[1..]].concat(),
            self.rows().map(row).collect(),
        )
        .with_rounds(self.rows().map(|row| &row.overall))
    }

    fn plots(&self) -> String {
        let sides = Vec::<Side>::deserialize(serde_json::json!(self.clusters)).unwrap_or_default();
        let merged = merged(&self.latencies);
        let loads = self.rows().map(|row| (row.overall.name.clone(), &merged[&*row.overall.name]));
        plots(&sides) + &distribution("Latency of all calls", loads)
    }

    fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for Row { overall: Overall { name, .. }, median_us, slowest_us, .. } in self.rows() {
            lines.extend(describe(&format!("{name}: the median call"), median_us));
            lines.extend(describe(&format!("{name}: the slowest hundredth"), slowest_us));
        }
        if self.rows().any(|row| row.median_us.is_empty()) {
            lines.push("Calls that were suspended have no stages.".to_owned());
        }
        for Side { name, floor_us, .. } in &self.clusters {
            let floor = describe(&label(name, "the floor: a call with one append"), floor_us);
            lines.push(
                floor.unwrap_or(label(name, "the floor is not known: it needs the right admin.")),
            );
        }

        for Comparison { load, figure, first, second, ratio, verdict } in &self.comparisons {
            let (first, second) = (digits(*first), digits(*second));
            let ratio = ratio.map(|ratio| format!(", {ratio}")).unwrap_or_default();
            lines.push(format!(
                "{load}, {figure}: first {first}, second {second}{ratio}: {verdict}"
            ));
        }
        if self.clusters.len() > 1 && self.comparisons.iter().all(|it| it.ratio.is_none()) {
            lines.push("A comparison needs at least two rounds with successful calls.".to_owned());
        }
        lines.extend(remarks(self.rows().map(|row| &row.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.rows().map(|row| row.overall.failed).sum()
    }
}

fn describe(what: &str, split: &Split) -> Option<String> {
    let part = |name| split.get(name).filter(|us| **us >= 0.5).map(|us| format!("{name} {us:.0}"));
    let parts = Vec::from_iter(stages::names().into_iter().filter_map(part));
    let sum: f64 = split.values().sum();
    (!parts.is_empty()).then(|| format!("{what} takes {sum:.0} µs: {}.", parts.join(", ")))
}

/// Draws the latency against the load, and the stages.
pub(crate) fn plots(sides: &[Side]) -> String {
    let mut rows = Vec::from_iter(sides.iter().flat_map(|side| {
        side.loads.iter().enumerate().map(|(index, row)| (index, label(&side.name, &row.load), row))
    }));
    rows.sort_by_key(|(index, ..)| *index);

    let floors = || sides.iter().map(|side| (label(&side.name, "floor"), &side.floor_us));
    let medians = rows.iter().map(|(_, name, row)| (name.clone(), &row.median_us));
    let slowest = rows.iter().map(|(_, name, row)| (name.clone(), &row.slowest_us));
    plot_by_load(sides)
        + &plot_stages("The median call, in µs", medians, floors())
        + &plot_stages("The slowest hundredth of the calls, in µs", slowest, floors())
}

fn plot_by_load(sides: &[Side]) -> String {
    let mut lines = Vec::new();
    for Side { name, loads, .. } in sides.iter().filter(|side| side.loads.len() > 1) {
        let all = || loads.iter().map(|row| &row.overall);
        let p50 =
            |it: &Plotted| Point { x: it.rate_per_s.round(), y: it.p50_ms, range: it.p50_range_ms };
        lines.push(Line::new(label(name, "p50"), all().map(p50)));

        let carried = all().filter(|it| is_carried(0.99, it.calls));
        let p99 = Vec::from_iter(carried.map(|it| Point::new(it.rate_per_s.round(), it.p99_ms)));
        lines.extend((!p99.is_empty()).then(|| Line::new(label(name, "p99"), p99)));
    }
    if lines.is_empty() {
        return String::new();
    }
    let (x, y) = (Axis::linear("answers/s"), Axis::logarithmic("ms"));
    Plot { title: "Latency against load", x, y, lines, width: Width::Full }.svg()
}

fn plot_stages<'a>(
    title: &str,
    calls: impl Iterator<Item = (String, &'a Split)>,
    floors: impl Iterator<Item = (String, &'a Split)>,
) -> String {
    let names = stages::names();
    let bar = |(name, split): (String, &Split)| {
        let values = names.iter().map(|name| split.get(*name).copied().unwrap_or(0.0));
        (!split.is_empty()).then(|| (name, values.collect()))
    };

    let mut bars = Vec::from_iter(calls.filter_map(bar));
    if bars.is_empty() {
        return String::new();
    }
    bars.extend(floors.filter_map(bar));
    stack::svg(title, &names, &bars)
}

//! `halfmoon bench compare`: lists the figures that differ between reports.

mod page;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_cluster::output::{print, show};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::ratio::{ERRORS, Errors, NOT_COMPARABLE, Ratio, STALL_FACTOR, is_clear};
use crate::report::JSON;
use crate::report::page::{Table, digits};
use crate::rounds::median;

/// A figure without an interval is shown if it differs by more than this factor.
const NOTABLE_FACTOR: f64 = 1.1;

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The directory of the first report, or the JSON file in it.
    before: PathBuf,

    /// The directory of the second report, or the JSON file in it. Further ones are compared with the first,
    /// too.
    #[arg(required = true)]
    after: Vec<PathBuf>,

    /// Also show figures that differ by no more than noise.
    #[arg(long)]
    all: bool,

    /// Print one JSON object.
    #[arg(long)]
    json: bool,

    /// Write a page that draws all runs together.
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

/// The parts of a run's report that are compared.
#[derive(Debug, Deserialize)]
struct Run {
    #[serde(skip)]
    name: String,
    benchmarks: Vec<Benchmark>,
    #[serde(default)]
    provenance: serde_json::Value,
}

#[derive(Debug, Deserialize)]
struct Benchmark {
    name: String,
    table: Table,
    #[serde(default)]
    summary: Vec<String>,
    #[serde(default)]
    figures: serde_json::Value,
}

/// A figure that both runs have.
#[derive(Clone, Debug, Serialize)]
struct Change {
    /// The name of the second run.
    run: String,
    /// The name of the benchmark.
    benchmark: String,
    /// What was measured.
    #[serde(rename = "of")]
    measured: String,
    /// The name of the figure, with its unit.
    figure: String,
    /// The value in the first run.
    before: f64,
    /// The value in the second run.
    after: f64,
    /// `None` unless both runs have several rounds.
    #[serde(flatten)]
    ratio: Option<Ratio>,
    verdict: &'static str,
    /// Whether the difference is more than noise.
    is_clear: bool,
}

/// The key by which the figures of two runs are matched.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct FigureKey {
    benchmark: String,
    /// What was measured.
    measured: String,
    /// The name of the figure, with its unit.
    figure: String,
}

/// The value of a figure.
#[derive(Clone, Debug)]
struct Value {
    median: f64,
    /// A percentile of all calls. Reports of earlier releases have only the median of its rounds.
    of_all_calls: Option<f64>,
    /// The values of the rounds, as far as the report has them.
    rounds: Vec<f64>,
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let places = std::iter::once(&arguments.before).chain(&arguments.after);
    let runs: Vec<Run> = places.map(|place| read(place)).collect::<Result<_, _>>()?;
    let mut changes = Vec::new();
    for run in &runs[1..] {
        let own = compare(&runs[0], run);
        anyhow::ensure!(
            !own.is_empty(),
            "{} and {} have no figure in common",
            runs[0].name,
            run.name
        );
        changes.extend(own);
    }

    if let Some(file) = &arguments.page {
        let written = std::fs::write(file, page::html(&runs, &changes));
        written.with_context(|| format!("cannot write {}", file.display()))?;
    }
    if arguments.json {
        print(&json!({ "changes": changes }).to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let is_shown = |change: &&Change| arguments.all || change.is_notable();
    let shown: Vec<&Change> = changes.iter().filter(is_shown).collect();
    if !shown.is_empty() {
        show(table(shown.iter().copied()).text().trim_end());
    }

    let clear = changes.iter().filter(|change| change.is_clear).count();
    print(&format!("{clear} of {} figures differ by more than noise", changes.len()));
    Ok(ExitCode::SUCCESS)
}

/// Reads a report: its directory, or the JSON file in it.
fn read(place: &Path) -> anyhow::Result<Run> {
    let file = if place.is_dir() { place.join(JSON) } else { place.to_owned() };
    let text = std::fs::read_to_string(&file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    let run = serde_json::from_str(&text)
        .with_context(|| format!("{} is not a report", file.display()))?;
    Ok(Run { name: place.display().to_string(), ..run })
}

/// Compares all figures that both runs have.
fn compare(before: &Run, after: &Run) -> Vec<Change> {
    let (run, both) = (&after.name, [before, after].map(figures));
    let mut changes = Vec::new();
    for (key, before) in &both[0] {
        let Some(after) = both[1].get(key) else { continue };
        let FigureKey { benchmark, measured, figure } = key.clone();
        let mut ratio = Ratio::unpaired(&before.rounds, &after.rounds);
        let of_all_calls = before.of_all_calls.zip(after.of_all_calls);
        if let Some((before, after)) = of_all_calls.filter(|both| both.0.min(both.1) > 0.0) {
            ratio = ratio.map(|ratio| ratio.of_all_calls(after / before));
        }

        let (before, after) = of_all_calls.unwrap_or((before.median, after.median));
        let verdict = errors(&both, key).verdict(&figure, ratio);
        changes.push(Change {
            run: run.clone(),
            benchmark,
            measured,
            figure,
            before,
            after,
            ratio,
            verdict,
            is_clear: is_clear(verdict),
        });
    }
    changes
}

/// The errors in the row of a figure.
fn errors(both: &[BTreeMap<FigureKey, Value>; 2], key: &FigureKey) -> Errors {
    let values = |figure: &str| {
        let key = FigureKey { figure: figure.to_owned(), ..key.clone() };
        both.each_ref().map(|figures| figures.get(&key).map(|value| value.median))
    };
    let counts = ERRORS.map(|figure| values(figure).map(Option::unwrap_or_default));
    let ([first, second], failed) = (values("calls"), counts[0]);
    Errors { counts, calls: first.zip(second).map(|it| [it.0 + failed[0], it.1 + failed[1]]) }
}

/// The changes as a table.
fn table<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Table {
    let row = |change: &Change| {
        let Change { run, benchmark, measured, figure, before, after, ratio, .. } = change;
        vec![
            run.clone(),
            benchmark.clone(),
            measured.clone(),
            figure.clone(),
            digits(*before),
            digits(*after),
            match ratio {
                Some(ratio) => ratio.to_string(),
                None if *before > 0.0 => format!("× {:.2}", after / before),
                None => String::new(),
            },
            change.verdict.to_owned(),
        ]
    };
    let rows = changes.into_iter().map(row).collect();
    Table::new(&["run", "benchmark", "of", "figure"], &["before", "after", "ratio", ""], rows)
}

impl Change {
    /// Whether the change is clear, or large and without an interval.
    fn is_notable(&self) -> bool {
        let factor = if self.figure.starts_with("max ") { STALL_FACTOR } else { NOTABLE_FACTOR };
        let is_large = self.before.max(self.after) > self.before.min(self.after) * factor;
        // The number of calls only says how many were measured.
        self.is_clear
            || self.verdict == NOT_COMPARABLE
            || self.ratio.is_none() && is_large && self.figure != "calls"
    }
}

/// Collects the figures of a run.
fn figures(run: &Run) -> BTreeMap<FigureKey, Value> {
    let mut figures = BTreeMap::new();
    for Benchmark { name, table, .. } in &run.benchmarks {
        for (index, row) in table.rows.iter().enumerate() {
            let (keys, cells) = row.split_at(table.keys.min(row.len()));
            let mut values = printed(table.columns.iter().skip(table.keys).zip(cells));
            // This column came with the percentiles of all calls.
            let is_of_all_calls = values.contains_key("max ms");
            for (figure, rounds) in table.rounds.get(index).into_iter().flatten() {
                // A round without a success has no latency.
                let is_measured = |value: &f64| *value > 0.0 || !figure.ends_with(" ms");
                let rounds = Vec::from_iter(rounds.iter().copied().filter(is_measured));
                let median = match values.get(figure) {
                    Some(printed) if rounds.is_empty() => printed.median,
                    _ => median(rounds.iter().copied()),
                };
                let is_percentile =
                    is_of_all_calls && ["p5", "p9"].iter().any(|it| figure.starts_with(it));
                let of_all_calls = values.get(figure).filter(|_| is_percentile).map(|it| it.median);
                values.insert(figure.clone(), Value { median, of_all_calls, rounds });
            }

            let key =
                |figure| FigureKey { benchmark: name.clone(), measured: keys.join(", "), figure };
            figures.extend(values.into_iter().map(|(figure, value)| (key(figure), value)));
        }
    }
    figures
}

/// The figures in the cells of a row. Reports of earlier releases have no others. A column named `range`
/// belongs to the figure before it, and has the lowest and the highest value of any round.
fn printed<'a>(cells: impl Iterator<Item = (&'a String, &'a String)>) -> BTreeMap<String, Value> {
    let (mut values, mut cells) = (BTreeMap::new(), cells.peekable());
    while let Some((column, cell)) = cells.next() {
        let range =
            cells.next_if(|(next, _)| *next == "range").and_then(|(_, cell)| parse_range(cell));
        // Cells with text are not figures. Neither are columns that begin with `asked`: they describe the
        // load.
        if let Ok(median) = cell.parse()
            && !column.starts_with("asked")
        {
            let rounds = range.map_or_else(Vec::new, |[low, high]| vec![low, median, high]);
            values.insert(column.clone(), Value { median, of_all_calls: None, rounds });
        }
    }
    values
}

/// Parses a range, such as `90–110`. One without a width is of a single round.
fn parse_range(text: &str) -> Option<[f64; 2]> {
    let (low, high) = text.split_once('–').filter(|(low, high)| low != high)?;
    Some([low.parse().ok()?, high.parse().ok()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run with one row of figures. Only the tail has its measurements.
    fn run(rate: &str, range: &str, p999: &[f64]) -> Run {
        let columns = ["work", "clients", "asked/s", "calls/s", "range", "limit"];
        let row = ["nothing", "64", "7", rate, range, "text"];
        let rounds = [json!({ "p99.9 ms": p999 })];
        let table = json!({ "columns": columns, "keys": 2, "rows": [row], "rounds": rounds });
        let run =
            json!({ "benchmarks": [{ "name": "functions", "table": table }], "provenance": 1 });
        serde_json::from_value(run).unwrap()
    }

    #[test]
    fn only_an_interval_makes_a_change_better_or_worse() {
        let before = run("100", "90–110", &[3.0, 3.5, 2.8]);
        let verdicts =
            |after: Run| Vec::from_iter(compare(&before, &after).iter().map(|it| it.verdict));
        assert_eq!(verdicts(run("120", "111–130", &[3.6, 4.4, 3.9])), ["no difference"; 2]);
        assert_eq!(verdicts(run("300", "290–310", &[103.0, 90.0, 110.0])), ["better", "worse"]);
        assert_eq!(verdicts(run("300", "300–300", &[103.0])), ["no interval"; 2]);
    }

    #[test]
    fn a_release_that_answers_only_its_cheap_calls_is_worse() {
        let run = |p50: f64, [failed, expected, calls]: [&str; 3]| -> Run {
            let table = json!({
                "columns": ["load", "failed", "expected errors", "calls"], "keys": 1,
                "rows": [["30 a second", failed, expected, calls]],
                "rounds": [{ "p50 ms": [p50, p50 * 1.01, p50] }],
            });
            serde_json::from_value(json!({ "benchmarks": [{ "name": "call", "table": table }] }))
                .unwrap()
        };
        let verdicts = |counts| {
            let changes = compare(&run(300.0, ["0", "0", "240"]), &run(2.0, counts));
            Vec::from_iter(
                changes
                    .iter()
                    .filter(|it| it.is_notable())
                    .map(|it| format!("{}: {}", it.figure, it.verdict)),
            )
        };
        assert_eq!(verdicts(["0", "0", "240"]), ["p50 ms: better"]);
        assert_eq!(verdicts(["216", "0", "24"]), ["failed: worse", "p50 ms: not comparable"]);
        assert_eq!(
            verdicts(["0", "216", "240"]),
            ["expected errors: worse", "p50 ms: not comparable"]
        );
    }

    #[test]
    fn a_stall_in_one_round_is_named() {
        let run = |max: &str, p99: &str, last_round: f64| -> Run {
            let rounds = [3.0, 3.2, 2.9, 3.1, 3.0, 2.8, 3.3, 3.0, 3.1, last_round];
            let table = json!({
                "columns": ["load", "p99 ms", max], "keys": 1,
                "rows": [["200 a second", p99, "1000"]], "rounds": [{ "p99 ms": rounds }],
            });
            serde_json::from_value(json!({ "benchmarks": [{ "name": "call", "table": table }] }))
                .unwrap()
        };
        let p99 = |before: &Run, after: &Run| {
            let change = compare(before, after).pop().unwrap();
            (change.after, change.verdict, change.is_notable())
        };

        let (calm, stalled) = (run("max ms", "3.10", 3.0), run("max ms", "900", 990.0));
        assert_eq!(p99(&calm, &stalled), (900.0, "worse in some rounds", true));
        assert_eq!(p99(&stalled, &calm), (3.1, "better in some rounds", true));
        assert_eq!(p99(&calm, &run("max ms", "4.00", 5.0)), (4.0, "no difference", false));
        // An earlier release has only medians of the rounds, which are compared with their like.
        assert_eq!(p99(&run("failed", "3.00", 990.0), &stalled).1, "no difference");
    }

    #[test]
    fn a_large_change_without_an_interval_is_shown_unless_it_is_the_number_of_calls() {
        let mut changes = compare(&run("100", "", &[3.0]), &run("50", "", &[3.1]));
        assert!(changes[0].is_notable() && !changes[1].is_notable());
        assert_eq!(
            table(&changes).rows[0][1..],
            ["functions", "nothing, 64", "calls/s", "100", "50.0", "× 0.50", "no interval"]
        );
        assert!(!Change { figure: "calls".to_owned(), ..changes.remove(0) }.is_notable());
    }
}

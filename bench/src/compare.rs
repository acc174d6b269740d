//! `halfmoon bench compare`: lists the figures that differ between two reports.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_cluster::output::print;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::report::JSON;
use crate::report::page::{Table, digits};

/// A figure without a range of rounds counts as changed if it differs by more than this factor.
const NOISE_FACTOR: f64 = 1.1;

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The directory of the first report, or the JSON file in it.
    before: PathBuf,

    /// The directory of the second report, or the JSON file in it.
    after: PathBuf,

    /// Also show figures that differ by no more than the spread of the rounds.
    #[arg(long)]
    all: bool,

    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// The parts of a run's report that are compared.
#[derive(Debug, Deserialize)]
struct Run {
    benchmarks: Vec<Benchmark>,
}

#[derive(Debug, Deserialize)]
struct Benchmark {
    name: String,
    table: Table,
}

/// A figure that both runs have.
#[derive(Clone, Debug, Serialize)]
struct Change {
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
    /// Whether the difference is more than noise: the ranges of the two runs do not overlap. If the figure
    /// has no range, the values must differ by more than a tenth.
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
#[derive(Clone, Copy, Debug)]
struct Value {
    median: f64,
    /// The lowest and the highest value of any round, if the report has them.
    range: Option<[f64; 2]>,
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let changes = compare(&read(&arguments.before)?, &read(&arguments.after)?);
    anyhow::ensure!(!changes.is_empty(), "the two reports have no figure in common");
    if arguments.json {
        print(&json!({ "changes": changes }).to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let is_shown = |change: &&Change| arguments.all || change.is_clear;
    let shown: Vec<&Change> = changes.iter().filter(is_shown).collect();
    if !shown.is_empty() {
        print(table(shown.iter().copied()).text().trim_end());
    }

    let clear = changes.iter().filter(|change| change.is_clear).count();
    print(&format!(
        "{clear} of {} figures differ by more than the spread of the rounds",
        changes.len()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Reads a report: its directory, or the JSON file in it.
fn read(place: &Path) -> anyhow::Result<Run> {
    let file = if place.is_dir() { place.join(JSON) } else { place.to_owned() };
    let text = std::fs::read_to_string(&file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a report", file.display()))
}

/// Compares all figures that both runs have.
fn compare(before: &Run, after: &Run) -> Vec<Change> {
    let after = figures(after);
    let mut changes = Vec::new();
    for (key, before) in figures(before) {
        let Some(after) = after.get(&key) else { continue };
        let FigureKey { benchmark, measured, figure } = key;
        changes.push(Change {
            benchmark,
            measured,
            figure,
            before: before.median,
            after: after.median,
            is_clear: is_clear(before, *after),
        });
    }
    changes
}

/// The changes as a table.
fn table<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Table {
    let row = |change: &Change| {
        let Change { benchmark, measured, figure, before, after, .. } = change;
        vec![
            benchmark.clone(),
            measured.clone(),
            figure.clone(),
            digits(*before),
            digits(*after),
            if *before > 0.0 { format!("× {}", digits(after / before)) } else { String::new() },
            change.verdict().to_owned(),
        ]
    };
    let rows = changes.into_iter().map(row).collect();
    Table::new(&["benchmark", "of", "figure"], &["before", "after", "ratio", ""], rows)
}

impl Change {
    /// Says whether the second run is `better` or `worse`. The text is empty if the change is only noise.
    fn verdict(&self) -> &'static str {
        // The number of calls only says how many were measured.
        if !self.is_clear || self.figure == "calls" {
            return "";
        }
        // Rates should be high, and times should be low.
        let is_rate = self.figure.ends_with("/s");
        let is_higher = self.after > self.before;
        if is_higher == is_rate { "better" } else { "worse" }
    }
}

/// Collects the figures in the tables of a run. A column named `range` belongs to the figure before it, and
/// has the lowest and the highest value of any round.
fn figures(run: &Run) -> BTreeMap<FigureKey, Value> {
    let mut figures = BTreeMap::new();
    for Benchmark { name, table } in &run.benchmarks {
        for row in &table.rows {
            let (keys, cells) = row.split_at(table.keys.min(row.len()));
            let columns = table.columns.iter().skip(table.keys).map(String::as_str);
            let mut cells = columns.zip(cells).peekable();

            while let Some((column, cell)) = cells.next() {
                let range_cell = cells.next_if(|(next_column, _)| *next_column == "range");
                // Cells with text are not figures. Neither are columns that begin with `asked`: they describe
                // the load.
                let Ok(median) = cell.parse() else { continue };
                if column.starts_with("asked") {
                    continue;
                }

                let key = FigureKey {
                    benchmark: name.clone(),
                    measured: keys.join(", "),
                    figure: column.to_owned(),
                };
                let range = range_cell.and_then(|(_, cell)| parse_range(cell));
                figures.insert(key, Value { median, range });
            }
        }
    }
    figures
}

/// Parses a range, such as `90–110`.
fn parse_range(text: &str) -> Option<[f64; 2]> {
    let (low, high) = text.split_once('–')?;
    Some([low.parse().ok()?, high.parse().ok()?])
}

/// Whether a change is more than noise: the ranges do not overlap. Without ranges, the values must differ by
/// more than [`NOISE_FACTOR`].
fn is_clear(before: Value, after: Value) -> bool {
    if let (Some([before_low, before_high]), Some([after_low, after_high])) =
        (before.range, after.range)
    {
        return before_low > after_high || before_high < after_low;
    }
    let lower = before.median.min(after.median);
    let higher = before.median.max(after.median);
    higher > lower * NOISE_FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run with one row of figures.
    fn run(rate: &str, range: &str, p99: &str) -> Run {
        let columns = ["work", "clients", "asked/s", "calls/s", "range", "p99 ms", "limit"];
        let row = ["nothing", "64", "7", rate, range, p99, "text"];
        let table = json!({ "columns": columns, "keys": 2, "rows": [row] });
        let run =
            json!({ "benchmarks": [{ "name": "functions", "table": table }], "provenance": 1 });
        serde_json::from_value(run).unwrap()
    }

    #[test]
    fn only_a_change_beyond_the_spread_is_clear() {
        let before = run("100", "90–110", "5");
        let verdicts = |after: &Run| -> Vec<(String, &'static str)> {
            let changes = compare(&before, after);
            changes.iter().map(|change| (change.figure.clone(), change.verdict())).collect()
        };
        let unclear = [("calls/s".to_owned(), ""), ("p99 ms".to_owned(), "")];
        assert_eq!(verdicts(&run("120", "108–130", "5.4")), unclear);
        let clear = [("calls/s".to_owned(), "better"), ("p99 ms".to_owned(), "worse")];
        assert_eq!(verdicts(&run("120", "111–130", "5.6")), clear);
    }

    #[test]
    fn more_calls_are_not_worse() {
        let rate = compare(&run("100", "90–110", "5"), &run("200", "190–210", "5")).remove(0);
        assert_eq!(rate.verdict(), "better");
        assert_eq!(Change { figure: "calls".to_owned(), ..rate }.verdict(), "");
    }

    #[test]
    fn a_change_names_what_was_measured() {
        let changes = compare(&run("100", "90–110", "5"), &run("50", "40–60", "5"));
        let row = &table(&changes).rows[0];
        assert_eq!(
            row[..],
            ["functions", "nothing, 64", "calls/s", "100", "50.0", "× 0.500", "worse"]
        );
    }
}

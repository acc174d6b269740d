//! The page that draws several runs together.

use serde::Deserialize as _;

use super::{Benchmark, Change, Run, figures, table};
use crate::call::{self, Side};
use crate::report::page::{Table, escape, head};
use crate::report::plot::{Bar, Bars};
use crate::rounds::range;

pub(super) fn html(runs: &[Run], changes: &[Change]) -> String {
    let names = Vec::from_iter(runs.iter().map(|run| run.name.as_str()));
    let mut page = head(&names.join(" beside "));
    for Benchmark { name, .. } in &runs[0].benchmarks {
        let plots = match name == call::NAME.command {
            true => call::plots(&Vec::from_iter(runs.iter().flat_map(sides))),
            false => bars(runs, name),
        };
        page += &format!("<h2>bench {}</h2><div class='plots'>{plots}</div>", escape(name));
    }

    let shown = changes.iter().filter(|change| change.ratio.is_some() || change.is_notable());
    page += &format!(
        "<h2>Beside {}</h2><p>Each ratio has its 99 % interval. The runs came one after the other, so \
         a machine that has changed its speed looks like a difference.</p>{}",
        escape(names[0]),
        table(shown).html()
    );
    page.extend(runs.iter().map(describe));
    page + "</html>\n"
}

/// The clusters in a run of `bench call`, under the name of the run.
fn sides(run: &Run) -> Vec<Side> {
    let all =
        run.benchmarks.iter().flat_map(|it| Vec::<Side>::deserialize(&it.figures["clusters"]));
    let rename = |side: Side| Side {
        name: format!("{} {}", run.name, side.name).trim_end().to_owned(),
        ..side
    };
    all.flatten().map(rename).collect()
}

/// A plot for each median of a benchmark, with a bar for each run.
fn bars(runs: &[Run], benchmark: &str) -> String {
    let all = Vec::from_iter(runs.iter().map(figures));
    let keys = all[0].keys().filter(|key| key.benchmark == benchmark && key.figure.contains("p50"));

    let mut plots = String::new();
    for key in keys {
        let bars = runs.iter().zip(&all).filter_map(|(run, figures)| {
            let value = figures.get(key)?;
            let (rounds, value) = (&value.rounds, value.of_all_calls.unwrap_or(value.median));
            let range = range(rounds.iter().copied().chain([value]));
            Some(Bar { name: run.name.clone(), value, range, is_highlighted: true })
        });
        let title = format!("{}: {}", key.measured, key.figure);
        plots += &Bars { title: &title, bars: bars.collect(), extends_to: 0.0 }.svg();
    }
    plots
}

/// The warnings of a run, and its cluster.
fn describe(run: &Run) -> String {
    let said = |key: &str| run.provenance[key].as_str();
    let mut html = format!("<h2>The run {}</h2>", escape(&run.name));

    let lines = run.benchmarks.iter().flat_map(|benchmark| &benchmark.summary);
    for warning in lines.filter_map(|line| line.strip_prefix("warning: ")).chain(said("warning")) {
        html += &format!("<p class='bad'>warning: {}</p>", escape(warning));
    }

    let facts =
        Vec::from_iter(["transport", "version", "date", "host"].into_iter().filter_map(said));
    html += &format!("<p>{}</p>", escape(&facts.join(" · ")));
    let tables = Vec::<Table>::deserialize(&run.provenance["cluster"]).unwrap_or_default();
    if !tables.is_empty() {
        let tables = Vec::from_iter(tables.iter().map(Table::html)).join("<p></p>");
        html += &format!("<details><summary>Its nodes and lanes</summary>{tables}</details>");
    }
    html
}

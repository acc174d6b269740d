//! The figures of a report about sequencers that die.

use serde::Serialize;

use super::{Findings, Run};
use crate::benchmark::{Figures, Name};
use crate::report::page::{Table, digits};
use crate::report::plot::{Bar, Bars};
use crate::rounds::{median, range};

/// The names of the benchmark.
pub(super) const NAME: Name =
    Name { command: "failover", title: "The sequencer is killed under load" };

/// The results for all deaths of sequencers.
#[derive(Debug, Serialize)]
pub(super) struct Deaths {
    /// One result for each death.
    pub(super) runs: Vec<Run>,
    /// What the check of the log has found afterwards.
    pub(super) findings: Findings,
}

impl Figures for Deaths {
    fn table(&self) -> Table {
        let mut rows = Vec::new();
        for (index, run) in self.runs.iter().enumerate() {
            rows.push(vec![
                (index + 1).to_string(),
                digits(run.gap_before_ms),
                digits(run.gap_ms),
                digits(run.gap_after_ms),
                digits(run.latency_max_ms),
            ]);
        }
        let figures = ["gap before ms", "gap ms", "gap after ms", "latency max ms"];
        Table::new(&["run"], &figures, rows)
    }

    fn plots(&self) -> String {
        let bar = |name: &str, gap_ms: fn(&Run) -> f64, is_highlighted| {
            let gaps = self.runs.iter().map(gap_ms);
            Bar {
                name: name.to_owned(),
                value: median(gaps.clone()),
                range: range(gaps),
                is_highlighted,
            }
        };
        let bars = vec![
            bar("before", |run| run.gap_before_ms, false),
            bar("when it dies", |run| run.gap_ms, true),
            bar("afterwards", |run| run.gap_after_ms, false),
        ];
        let title = "Longest time without an acknowledgement, in ms";
        Bars { title, bars, extends_to: 0.0 }.svg()
    }

    fn summary(&self) -> Vec<String> {
        let gap = median(self.runs.iter().map(|run| run.gap_ms));
        let Findings { acknowledged, lost, doubled, .. } = self.findings;
        vec![format!(
            "When a sequencer dies, appends stall for {} ms (the median of {} deaths). Of \
             {acknowledged} appends, {lost} were lost and {doubled} doubled.",
            digits(gap),
            self.runs.len()
        )]
    }

    fn failed(&self) -> u64 {
        self.findings.lost + self.findings.doubled
    }
}

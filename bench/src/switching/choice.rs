//! Steady loads: compares the table whose protocol the system chooses with tables that keep their protocol.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use super::{Load, Options, PROTOCOLS, Prefer, admin};
use crate::demo::Protocol;
use crate::early_end::{self, in_rounds, unless_interrupted};
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width};
use crate::rounds::{COLUMNS, Interval, Overall, Rounds, median, range, remarks};

/// The pause after a load, before the size of the log is read. Some records of a call are appended only after
/// its answer.
const LAST_RECORDS_WITHIN: Duration = Duration::from_millis(200);

/// The results for all loads.
#[derive(Debug, Serialize)]
pub(super) struct Choice {
    /// What the system was told to optimize.
    prefer: Prefer,
    loads: Vec<SteadyLoad>,
}

/// The results for one share of reads under one protocol.
#[derive(Clone, Debug, Serialize)]
struct SteadyLoad {
    reads_percent: u32,
    protocol: Protocol,
    /// The protocols that the table had at the ends of the rounds. Under `auto`, there may be two.
    logged_by: BTreeSet<String>,
    #[serde(flatten)]
    overall: Overall,
    /// The growth of the log for each call: the median of all rounds.
    log_bytes: f64,
    /// The lowest and the highest growth in a round.
    log_bytes_range: [f64; 2],
    /// What a call cost in each round: time in ms, or bytes of the log, depending on what the system was told
    /// to optimize.
    #[serde(skip)]
    costs: Vec<f64>,
}

/// The rounds so far of one share of reads under one protocol.
struct Measurements {
    reads_percent: u32,
    rounds: Rounds<Protocol>,
    log_bytes: Vec<f64>,
    logged_by: BTreeSet<String>,
}

/// Runs all loads. For each share of reads, all protocols are measured in turn.
pub(super) async fn measure(load: &Load<'_>) -> anyhow::Result<(Choice, Vec<Interval>)> {
    let Options { reads, prefer, repeats, .. } = load.options;
    let (mut loads, mut latencies) = (Vec::new(), Vec::new());
    for reads_percent in reads {
        let settled = unless_interrupted(load.settle(*reads_percent));
        if early_end::reason().is_some()
            || early_end::keep(!loads.is_empty(), settled.await)?.is_none()
        {
            break;
        }
        let mut all = PROTOCOLS.map(|protocol| Measurements::new(*reads_percent, protocol));
        let finished = in_rounds(repeats.rounds, async |_| {
            for measurements in &mut all {
                measurements.round(load).await?;
            }
            // In the next round, the protocols come in another order.
            all.rotate_left(1);
            Ok(())
        });
        if early_end::keep(!loads.is_empty(), finished.await)?.is_none() {
            break;
        }
        all.sort_by_key(|measurements| {
            PROTOCOLS.iter().position(|protocol| *protocol == measurements.rounds.kind)
        });
        loads.extend(all.iter().map(|measurements| measurements.result(*prefer)));
        latencies.extend(all.iter().flat_map(|measurements| measurements.rounds.intervals()));
    }
    Ok((Choice { prefer: *prefer, loads }, latencies))
}

impl Measurements {
    fn new(reads_percent: u32, protocol: Protocol) -> Self {
        let name = format!("{}, {reads_percent} % reads", protocol.name());
        let rounds = Rounds::new(protocol, name);
        Self { reads_percent, rounds, log_bytes: Vec::new(), logged_by: BTreeSet::new() }
    }

    #[expect(clippy::cast_precision_loss, reason = "bytes and calls far below 2^53, for a ratio")]
    async fn round(&mut self, load: &Load<'_>) -> anyhow::Result<()> {
        let protocol = self.rounds.kind;
        let bytes_before = admin::log_bytes(&load.gateways).await?;
        let calls = load.run(protocol, self.reads_percent, load.options.repeats.lasting()).await;
        tokio::time::sleep(LAST_RECORDS_WITHIN).await;
        let growth = admin::log_bytes(&load.gateways).await?.saturating_sub(bytes_before);

        self.log_bytes.push(growth as f64 / calls.succeeded().max(1) as f64);
        self.logged_by.insert(admin::table(&load.gateways, protocol).await?.protocol.to_string());
        self.rounds.add(calls);
        Ok(())
    }

    fn result(&self, prefer: Prefer) -> SteadyLoad {
        SteadyLoad {
            reads_percent: self.reads_percent,
            protocol: self.rounds.kind,
            logged_by: self.logged_by.clone(),
            overall: self.rounds.overall(),
            log_bytes: median(self.log_bytes.iter().copied()),
            log_bytes_range: range(self.log_bytes.iter().copied()),
            costs: match prefer {
                Prefer::Time => self.rounds.quantiles_ms(0.5).collect(),
                Prefer::Space => self.log_bytes.clone(),
            },
        }
    }
}

impl SteadyLoad {
    /// What a call cost: the median of all rounds.
    fn cost(&self) -> f64 {
        median(self.costs.iter().copied())
    }
}

impl Choice {
    /// What a call cost, in % of its cost under the better fixed protocol, at the same share of reads.
    fn percent_of_better(&self, load: &SteadyLoad) -> f64 {
        let under_fixed_protocol = self.loads.iter().filter(|other| {
            other.reads_percent == load.reads_percent && other.protocol != Protocol::Auto
        });
        let better = under_fixed_protocol.min_by(|one, other| one.cost().total_cmp(&other.cost()));
        let better_costs = better.map_or(&[][..], |better| better.costs.as_slice());

        // The speed of the machine changes, so costs are compared within each round.
        let rounds = load.costs.iter().zip(better_costs);
        median(rounds.map(|(cost, better_cost)| 100.0 * cost / better_cost))
    }

    /// The loads on the table whose protocol the system chooses.
    fn under_auto(&self) -> impl Iterator<Item = &SteadyLoad> {
        self.loads.iter().filter(|load| load.protocol == Protocol::Auto)
    }

    pub(super) fn table(&self) -> Table {
        let row = |load: &SteadyLoad| {
            let keys = [load.reads_percent.to_string(), load.protocol.name().to_owned()];
            let [low, high] = load.log_bytes_range.map(digits);
            let figures = [
                digits(load.log_bytes),
                format!("{low}–{high}"),
                format!("{:.0}", self.percent_of_better(load)),
                load.logged_by.iter().map(String::as_str).collect::<Vec<_>>().join(", "),
            ];
            keys.into_iter().chain(load.overall.cells()).chain(figures).collect()
        };
        let more_figures = ["log B/call", "range", "% of better", "logged by"];
        let figures: Vec<&str> = COLUMNS.into_iter().chain(more_figures).collect();
        Table::new(&["reads %", "protocol"], &figures, self.loads.iter().map(row).collect())
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    pub(super) fn plot(&self) -> String {
        let line = |protocol: Protocol| {
            let loads = self.loads.iter().filter(|load| load.protocol == protocol);
            let points = loads.map(|load| {
                let range = range(load.costs.iter().copied());
                Point { x: f64::from(load.reads_percent), y: load.cost(), range }
            });
            Line::new(protocol.name(), points)
        };
        let (title, y) = match self.prefer {
            Prefer::Time => ("Median latency by the share of reads", "ms"),
            Prefer::Space => ("Growth of the log by the share of reads", "bytes per call"),
        };
        Plot {
            title,
            x: Axis::linear("reads, in % of all operations"),
            y: Axis::linear(y),
            lines: PROTOCOLS.map(line).into(),
            width: Width::Full,
        }
        .svg()
    }

    pub(super) fn summary(&self) -> Vec<String> {
        let (mut shares, mut percents) = (Vec::new(), Vec::new());
        let mut protocols: BTreeSet<&String> = BTreeSet::new();
        for load in self.under_auto() {
            shares.push(load.reads_percent.to_string());
            percents.push(format!("{:.0}", self.percent_of_better(load)));
            protocols.extend(&load.logged_by);
        }

        let cost = match self.prefer {
            Prefer::Time => "the median latency",
            Prefer::Space => "the growth of the log",
        };
        let mut lines = vec![format!(
            "With {} % reads, {cost} under auto is {} % of that under the better of the two \
             protocols.",
            shares.join(", "),
            percents.join(", ")
        )];
        if let (1, Some(protocol)) = (protocols.len(), protocols.first()) {
            lines.push(format!(
                "The system left its table with {protocol} at each of these shares."
            ));
        }
        lines.extend(remarks(self.loads.iter().map(|load| &load.overall)));
        lines
    }

    pub(super) fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A load whose calls cost this much in one round, and twice as much in two others.
    fn steady(reads_percent: u32, protocol: Protocol, cost: f64, logged_by: &str) -> SteadyLoad {
        let mut measurements = Measurements::new(reads_percent, protocol);
        measurements.logged_by.insert(logged_by.to_owned());
        measurements.log_bytes = vec![cost, 2.0 * cost, 2.0 * cost];
        measurements.result(Prefer::Space)
    }

    /// With 10 % reads, `halfmoon-write` is the better protocol, and with 90 % reads `halfmoon-read`.
    fn choice(prefer: Prefer, auto_at_10: SteadyLoad, auto_at_90: SteadyLoad) -> Choice {
        let loads = vec![
            steady(10, Protocol::HalfmoonRead, 8.0, "halfmoon-read"),
            steady(10, Protocol::HalfmoonWrite, 4.0, "halfmoon-write"),
            auto_at_10,
            steady(90, Protocol::HalfmoonRead, 2.0, "halfmoon-read"),
            steady(90, Protocol::HalfmoonWrite, 5.0, "halfmoon-write"),
            auto_at_90,
        ];
        Choice { prefer, loads }
    }

    #[test]
    fn the_choice_is_compared_with_the_better_protocol_at_each_share_of_reads() {
        let choice = choice(
            Prefer::Time,
            steady(10, Protocol::Auto, 4.2, "halfmoon-write"),
            steady(90, Protocol::Auto, 2.0, "halfmoon-read"),
        );
        let lines = choice.summary();
        assert_eq!(lines.len(), 1);
        let expected = "With 10, 90 % reads, the median latency under auto is 105, 100 % of";
        assert!(lines[0].starts_with(expected), "{lines:?}");
    }

    #[test]
    fn costs_are_compared_within_each_round() {
        let mut auto = steady(10, Protocol::Auto, 4.0, "halfmoon-write");
        let choice =
            choice(Prefer::Space, auto.clone(), steady(90, Protocol::Auto, 2.0, "halfmoon-read"));

        // Under the better protocol, the rounds cost 4, 8 and 8.
        auto.costs = vec![4.4, 8.8, 4.0];
        assert!((choice.percent_of_better(&auto) - 110.0).abs() < 1e-6);
        auto.costs.clear();
        assert_eq!(choice.percent_of_better(&auto), 0.0, "there are no rounds");
    }

    #[test]
    fn the_summary_says_if_the_system_never_switches_its_table() {
        let choice = choice(
            Prefer::Time,
            steady(10, Protocol::Auto, 8.0, "halfmoon-read"),
            steady(90, Protocol::Auto, 2.0, "halfmoon-read"),
        );
        assert!(choice.summary()[1].contains("left its table with halfmoon-read"));

        let table = choice.table();
        let row = &table.rows[2];
        assert_eq!(table.columns.len(), row.len());
        assert_eq!(row[1], "auto");
        assert_eq!((table.columns[13].as_str(), row[13].as_str()), ("% of better", "200"));
        assert_eq!((table.columns[14].as_str(), row[14].as_str()), ("logged by", "halfmoon-read"));
    }
}

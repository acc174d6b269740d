//! The benchmark `overhead`: what each protocol costs, from functions that mostly write to functions that
//! mostly read. The *store* is where the values are kept: the cluster's own state store, or a slow external
//! store. A pause in each operation simulates the external store. `paper` has the layout of the Halfmoon
//! paper.

mod paper;
mod published;
pub(crate) mod stored;

use std::sync::Arc;
use std::time::Duration;

use halfmoon_cluster::Gateways;
use serde::Serialize;

use crate::apps::work::{Deployed, ReadsAndWrites, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::Protocol;
use crate::early_end::in_rounds;
use crate::load::{Call, Schedule, fitting_rate, open_loop};
use crate::report::page::Table;
use crate::report::plot::{Axis, Line, Plot, Point, Width};
use crate::rounds::{self, COLUMNS, Interval, Repeats, Rounds, remarks};

/// The default rate, on a machine that is fast enough.
const RATE: u32 = 100;

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Where the values are, and what is appended for them.
    #[arg(long, value_enum, default_value_t = Layout::Own, conflicts_with = "store_us")]
    pub layout: Layout,

    /// Percentage of operations that are reads; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [10, 30, 50, 70, 90],
        value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: Vec<u32>,

    /// Delay in microseconds that is added to each read and write, as with a slow external store; may be
    /// given several times.
    #[arg(long, value_name = "MICROSECONDS", value_delimiter = ',', default_values_t = [0, 2500],
        value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub store_us: Vec<u64>,

    /// Calls started per second, on a schedule [default: 100, or fewer on a slow machine].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: Option<u32>,

    /// Reads and writes in each call.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub operations: u32,

    /// How often and for how long loads are measured.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// Where the values are, and what is appended for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Layout {
    /// The cluster's own tables.
    Own,
    /// As in the Halfmoon paper: an external store, for which a pause stands, and two appends for a logged
    /// write.
    Paper,
}

/// The results: one for each store, each share of reads and each protocol.
#[derive(Debug, Serialize)]
pub struct Measured {
    loads: Vec<Load>,
    /// What only the layout of the paper has.
    #[serde(skip_serializing_if = "Option::is_none")]
    paper: Option<paper::Figures>,
    #[serde(skip)]
    latencies: Vec<Interval>,
}

type Load = rounds::Load<Kind>;

/// How a load differs from the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Kind {
    /// How much longer each read and write takes, in µs.
    pub store_us: u64,
    /// How many of 100 operations are reads.
    pub reads_percent: u32,
    /// The protocol.
    pub protocol: Protocol,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name =
        Name { command: "overhead", title: "What logging costs, by the share of reads" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        if self.layout == Layout::Paper {
            return paper::run(self, gateways, say).await;
        }

        let deployed = Deployed::new(gateways, &Protocol::FIXED, Values::RELAXED, say).await?;
        self.sweep(&deployed, say).await
    }
}

impl Options {
    /// Measures each protocol at each share of reads.
    async fn sweep(
        &self,
        deployed: &Arc<Deployed>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let mut loads = Vec::new();
        for store_us in self.store_us.iter().copied() {
            for reads_percent in self.reads.iter().copied() {
                for protocol in Protocol::FIXED {
                    let name = format!(
                        "{}, {reads_percent} % reads, store {store_us} µs",
                        protocol.name()
                    );
                    loads.push(Rounds::new(Kind { store_us, reads_percent, protocol }, name));
                }
            }
        }

        let slowest = Kind { store_us: 0, reads_percent: 10, protocol: Protocol::Boki };
        let rate = self.rate(self.calls(deployed, slowest, 0), say).await;
        for protocol in Protocol::FIXED {
            let warm_up = Kind { store_us: 0, reads_percent: 50, protocol };
            open_loop(
                Schedule::lasting(Duration::from_secs(1), rate),
                self.calls(deployed, warm_up, 0),
            )
            .await;
        }
        in_rounds(self.repeats.rounds, async |round| {
            for rounds in &mut loads {
                let schedule = Schedule::round(self.repeats.lasting(), rate);
                rounds.add(open_loop(schedule, self.calls(deployed, rounds.kind, round)).await);
            }
            say(format!("round {round} of {}", self.repeats.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured::new(&loads, None))
    }

    /// The rate that the user has asked for, or one that fits the slowest calls.
    async fn rate(
        &self,
        slowest: impl Fn(u64) -> Call,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> f64 {
        let rate = match self.rate {
            Some(rate) => rate,
            None => fitting_rate(RATE, slowest).await,
        };
        say(format!("{rate} calls a second"));
        rate.into()
    }

    /// Returns a function that makes the call with a given number.
    fn calls(
        &self,
        deployed: &Arc<Deployed>,
        Kind { store_us, reads_percent, protocol }: Kind,
        round: u32,
    ) -> impl Fn(u64) -> Call + Send + Sync + use<> {
        let (deployed, operations) = (Arc::clone(deployed), self.operations);
        move |number| {
            let seed = u64::from(round) << 48 | u64::from(reads_percent) << 40 | number;
            let values = Values::RELAXED;
            let work = ReadsAndWrites { seed, operations, reads_percent, store_us, values };
            Box::pin(deployed.read_and_write(protocol, work))
        }
    }
}

impl Measured {
    fn new(all: &[Rounds<Kind>], paper: Option<paper::Figures>) -> Self {
        let rounds::Measured { loads, latencies } = rounds::Measured::new(all);
        Self { loads, paper, latencies }
    }

    /// The added latency of each store that was measured, in µs.
    fn stores(&self) -> Vec<u64> {
        let mut stores: Vec<u64> = self.loads.iter().map(|load| load.kind.store_us).collect();
        stores.dedup();
        stores
    }

    /// The median latencies of a protocol, by the share of reads.
    fn latencies_of(&self, store_us: u64, protocol: Protocol) -> Vec<Point> {
        let mut points = Vec::new();
        for Load { kind, overall } in &self.loads {
            if kind.store_us == store_us && kind.protocol == protocol {
                points.push(overall.p50_at(f64::from(kind.reads_percent)));
            }
        }
        points.sort_unstable_by(|one, other| one.x.total_cmp(&other.x));
        points
    }

    /// The median latencies of all protocols, as lines of a plot.
    fn lines(&self, store_us: u64) -> Vec<Line> {
        Protocol::FIXED
            .map(|protocol| Line::new(protocol.name(), self.latencies_of(store_us, protocol)))
            .into()
    }

    /// Compares the better of Halfmoon's protocols with the baselines.
    fn comparison(&self, store_us: u64) -> String {
        let [read, write, boki, unlogged] =
            Protocol::FIXED.map(|protocol| self.latencies_of(store_us, protocol));

        let (mut shares, mut times_unlogged, mut less_than_boki) = (vec![], vec![], vec![]);
        for (index, read) in read.iter().enumerate() {
            let better_ms = f64::min(read.y, write[index].y);
            shares.push(read.x.to_string());
            times_unlogged.push(format!("{:.2}", better_ms / unlogged[index].y));
            less_than_boki.push(format!("{:.0}", 100.0 * (1.0 - better_ms / boki[index].y)));
        }

        format!(
            "With {} % reads, the better of Halfmoon's two protocols takes {} times as long as \
             unlogged, and {} % less than boki.",
            shares.join(", "),
            times_unlogged.join(", "),
            less_than_boki.join(", ")
        )
    }

    /// What the figures say about one store.
    fn summary_of(&self, store_us: u64) -> Vec<String> {
        let [read, write, ..] =
            Protocol::FIXED.map(|protocol| self.latencies_of(store_us, protocol));
        let mut lines =
            vec![format!("{}. {}", describe_store(store_us), self.comparison(store_us))];
        if let Some(share) = crossing(&read, &write) {
            lines.push(format!("With {share:.0} % reads or more, halfmoon-read is faster."));
        }
        lines
    }
}

/// Describes a store by how much longer its operations take.
fn describe_store(store_us: u64) -> String {
    if store_us == 0 {
        return "The cluster's own store".to_owned();
    }
    let ms = Duration::from_micros(store_us).as_secs_f64() * 1e3;
    format!("A store that takes {ms} ms longer")
}

/// The x at which the first line falls below the second one. Both have points at the same values of x.
fn crossing(first: &[Point], second: &[Point]) -> Option<f64> {
    let count = first.len().min(second.len());
    for index in 1..count {
        let distance_before = first[index - 1].y - second[index - 1].y;
        let distance = first[index].y - second[index].y;
        if distance_before > 0.0 && distance <= 0.0 {
            let (from, to) = (first[index - 1].x, first[index].x);
            return Some(from + (to - from) * distance_before / (distance_before - distance));
        }
    }
    None
}

/// Plots latencies by the share of reads.
fn plot(title: &str, lines: Vec<Line>, width: Width) -> String {
    let x = Axis::linear("reads, in % of all operations");
    let y = Axis::linear("median latency of a call, ms");
    Plot { title, x, y, lines, width }.svg()
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load| {
            let Kind { store_us, reads_percent, protocol } = load.kind;
            let keys =
                [protocol.name().to_owned(), reads_percent.to_string(), store_us.to_string()];
            keys.into_iter().chain(load.overall.cells()).collect()
        };
        let keys = ["protocol", "reads %", "store µs"];
        Table::new(&keys, &COLUMNS, self.loads.iter().map(row).collect())
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        if let Some(paper) = &self.paper {
            return paper.plots(self);
        }
        let stores = self.stores();
        let width = if stores.len() == 1 { Width::Full } else { Width::Half };
        stores
            .into_iter()
            .map(|store_us| plot(&describe_store(store_us), self.lines(store_us), width))
            .collect()
    }

    fn summary(&self) -> Vec<String> {
        let mut lines = match &self.paper {
            Some(paper) => paper.summary(),
            None => {
                self.stores().into_iter().flat_map(|store_us| self.summary_of(store_us)).collect()
            }
        };
        lines.extend(remarks(self.loads.iter().map(|load| &load.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_lines_cross_where_seven_of_ten_operations_are_reads() {
        let [read, write, _] = published::LATENCIES.map(|latencies| latencies.points());
        let share = crossing(&read, &write).unwrap();
        assert!((70.0..71.0).contains(&share), "{share}");
        assert_eq!(crossing(&write, &read), None);
    }
}

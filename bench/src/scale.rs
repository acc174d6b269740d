//! The benchmark `scale`: how many appends and keyed updates clusters of other sizes could make, and what
//! limits them first. It measures what one of each costs on this machine. The rest is a simulation.

mod command;
mod costs;
mod hosts;
mod model;
mod times;
mod turns;
mod updates;

use serde::Serialize;

use crate::benchmark::{Figures, Name};
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width};
pub use command::Arguments;
pub(crate) use command::{results, run};
use costs::CHECKED_ENGINES;
pub use costs::{Cluster, Costs, measure};
pub use hosts::{Hosts, Part};
use model::LimitInWords;
pub use model::{Capacity, Limit, Size, capacity};
pub use turns::{Spent, Split};
pub use updates::UpdateCosts;

/// The names of the benchmark.
pub const NAME: Name = Name { command: "scale", title: "Clusters of other sizes, simulated" };

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Numbers of engines; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 3, 10, 30, 100, 300, 1000],
        value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub engines: Vec<u32>,

    /// Numbers of logs; may be given several times. Clusters of this release have one.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4, 16, 64],
        value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub logs: Vec<u32>,

    /// Speed of each node's network in Gbit/s.
    #[arg(long, value_name = "GBIT", default_value_t = 25,
        value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub network: u32,

    /// Size of each append in bytes. A value of up to 32 KiB is in its record.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub size: u32,

    /// Seconds for which the costs of an append are measured. Those of an update take nine times as long.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,

    /// Objects of 512 bytes in the table on which updates are measured.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub objects: u64,

    /// Seed of the simulation.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// The results.
#[derive(Debug, Serialize)]
pub struct Simulated {
    /// What an append costs.
    pub costs: Costs,
    /// The capacity of a cluster of each size.
    pub clusters: Vec<(Size, Capacity)>,
    /// The keyed updates that three large hosts would carry. `None` if the run has ended before updates were
    /// measured.
    pub hosts: Option<Hosts>,
}

/// Simulates clusters of all sizes.
#[must_use]
pub fn simulate(options: &Options, costs: Costs, of_update: Option<UpdateCosts>) -> Simulated {
    let gbit_per_s = f64::from(options.network);
    let mut clusters = Vec::new();
    for logs in options.logs.iter().copied() {
        for engines in options.engines.iter().copied() {
            let size = Size { engines, logs };
            clusters.push((size, capacity(&costs, size, gbit_per_s, options.seed)));
        }
    }
    Simulated { costs, clusters, hosts: of_update.map(|of_update| Hosts::new(of_update, &costs)) }
}

impl Hosts {
    fn summary(&self) -> [String; 3] {
        let Self { costs, limits, .. } = self;
        let us = |ns: f64| digits(ns / 1e3);
        let costs = format!(
            "Processor time of one keyed update: {} µs in its engine's main thread, {} µs in the gateway, \
             {} µs in a worker, {} µs in each other engine, and {} µs in the sequencer. In each storage \
             node: {} µs in the main thread, {} µs in the first writing thread of the state store, and \
             {} µs in other threads, of which {} µs are for merges.",
            us(costs.engine_ns),
            us(costs.gateway_ns),
            us(costs.worker_ns),
            us(costs.applying_ns),
            us(costs.sequencer_ns),
            us(costs.storage_ns),
            us(costs.store_writer_ns),
            us(costs.store_others_ns),
            us(costs.store_merges_ns)
        );

        let (first, next) = (limits[0], limits[1]);
        let rate = format!(
            "{} would carry {} keyed updates a second. The first limit is {}. The next one is {}, at {}.",
            Self::description(),
            digits(first.updates_per_s),
            first.name,
            next.name,
            digits(next.updates_per_s)
        );
        let of_store = limits.iter().filter(|part| part.name.ends_with("state store"));
        let of_store: Vec<_> = of_store
            .map(|part| format!("{} for {}", digits(part.updates_per_s), part.name))
            .collect();
        [costs, rate, format!("The limits of the state store: {}.", of_store.join(", "))]
    }

    fn summary_of_turns(&self) -> Vec<String> {
        let us = |ns: f64| digits(ns / 1e3);
        let line = |(name, split): (_, Split)| {
            format!(
                "A turn costs {name} {} µs, and the records of an update {} µs. So an update under {} \
                 clients should cost {} µs, and it has cost {}.",
                us(split.turn_ns),
                us(split.records_ns),
                updates::CLIENTS[1],
                us(split.ns_with(split.check.turns)),
                us(split.check.ns)
            )
        };
        let correction = format!(
            "The rates assume {} updates in a turn. With as many turns as were measured, the hosts would \
             carry {}.",
            turns::UPDATES_OF_BUSY_TURN,
            digits(self.with_measured_turns.updates_per_s)
        );
        updates::SHARED.into_iter().zip(self.costs.splits).map(line).chain([correction]).collect()
    }
}

impl Simulated {
    /// Groups the clusters by their number of logs.
    fn by_logs(&self) -> impl Iterator<Item = &[(Size, Capacity)]> {
        self.clusters.chunk_by(|(one, _), (next, _)| one.logs == next.logs)
    }
}

impl Figures for Simulated {
    fn table(&self) -> Table {
        let row = |(size, capacity): &(Size, Capacity)| {
            let LimitInWords { limit, remedy } = capacity.limit.described();
            vec![
                size.engines.to_string(),
                size.logs.to_string(),
                digits(capacity.highest_per_s),
                digits(capacity.p50_us),
                digits(capacity.p99_us),
                limit.to_owned(),
                remedy.to_owned(),
            ]
        };
        let figures = ["appends/s", "p50 µs", "p99 µs", "first limit", "what would help"];
        Table::new(&["engines", "logs"], &figures, self.clusters.iter().map(row).collect())
    }

    fn plots(&self) -> String {
        let line = |clusters: &[(Size, Capacity)]| {
            let (Size { logs, .. }, _) = clusters[0];
            let name = if logs == 1 { "1 log".to_owned() } else { format!("{logs} logs") };
            let points = clusters.iter().map(|(size, capacity)| {
                Point::new(f64::from(size.engines), capacity.highest_per_s)
            });
            Line::new(name, points)
        };
        Plot {
            title: "Peak appends per second, for all engines together",
            x: Axis::logarithmic("engines"),
            y: Axis::logarithmic("appends/s"),
            lines: self.by_logs().map(line).collect(),
            width: Width::Full,
        }
        .svg()
    }

    fn summary(&self) -> Vec<String> {
        let Costs { order_ns, copy_ns, store_ns, append_ns, follow_ns, .. } = self.costs;
        let us = |ns: f64| digits(ns / 1e3);
        let mut lines = vec![format!(
            "Processor time of one append: {} µs in its engine, {} µs in the sequencer and {} µs more for \
             each node that gets it, {} µs in a storage node, and {} µs in each other engine.",
            us(append_ns),
            us(order_ns),
            us(copy_ns),
            us(store_ns),
            us(follow_ns)
        )];

        lines.push(format!(
            "With {CHECKED_ENGINES} engines that forward records, an append has cost the sequencer {} µs. \
             The simulation assumes {} µs.",
            us(self.costs.checked_ns),
            us(model::sequencer_ns(&self.costs, CHECKED_ENGINES))
        ));

        for clusters in self.by_logs() {
            let best = clusters
                .iter()
                .max_by(|(_, one), (_, other)| one.highest_per_s.total_cmp(&other.highest_per_s));
            let Some((size, capacity)) = best else { continue };
            let logs = if size.logs == 1 { "one log" } else { &format!("{} logs", size.logs) };
            let LimitInWords { limit, remedy } = capacity.limit.described();
            lines.push(format!(
                "With {logs}, {} engines make the most appends: {} a second. The first limit there is \
                 \"{limit}\". What would help: {remedy}.",
                size.engines,
                digits(capacity.highest_per_s)
            ));
        }
        lines.extend(self.hosts.iter().flat_map(Hosts::summary));
        lines.extend(self.hosts.iter().flat_map(Hosts::summary_of_turns));
        lines
    }

    fn failed(&self) -> u64 {
        0
    }
}

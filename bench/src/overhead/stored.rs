//! The second part of `bench stores`: the experiment of the Halfmoon paper, on an external table in a real
//! PostgreSQL.

use std::sync::Arc;

use halfmoon_cluster::Gateways;
use serde::Serialize;

use super::{Load, Measured, Options, crossing, plot, published};
use crate::apps::work::Deployed;
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::Protocol;
use crate::report::page::Table;
use crate::report::plot::{Line, Width};
use crate::rounds::{COLUMNS, Interval, remarks};
use crate::stores::Database;

/// The loads of `overhead`, on an external table.
#[derive(Debug)]
pub(crate) struct Sweep(pub(crate) Options);

/// The results: one for each share of reads and each protocol.
#[derive(Debug, Serialize)]
pub(crate) struct Swept {
    #[serde(flatten)]
    measured: Measured,
    /// The share of reads from which on `halfmoon-read` is faster, if the lines cross.
    crossing_reads_percent: Option<f64>,
}

impl Benchmark for Sweep {
    type Figures = Swept;

    const NAME: Name =
        Name { command: "external-tables", title: "External tables, by the share of reads" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Swept> {
        let database = Database::start().await?;
        let deployed = Deployed::stored(gateways, &database.address(), say).await?;
        Ok(Swept::new(self.0.sweep(&deployed, say).await?))
    }
}

impl Swept {
    fn new(measured: Measured) -> Self {
        let [read, write, ..] = Protocol::FIXED.map(|protocol| measured.latencies_of(0, protocol));
        Self { measured, crossing_reads_percent: crossing(&read, &write) }
    }

    fn describe_crossing(&self) -> String {
        let [read, write, ..] =
            Protocol::FIXED.map(|protocol| self.measured.latencies_of(0, protocol));
        match self.crossing_reads_percent {
            Some(percent) => format!("halfmoon-read is faster from {percent:.0} % reads on."),
            None if read.iter().zip(&write).all(|(read, write)| read.y <= write.y) => {
                "halfmoon-read is faster at each share, so the lines do not cross. Its write is one \
                 append, and does not wait for the store. In the paper, it is two appends and a request."
                    .to_owned()
            }
            None => "halfmoon-read does not become faster with more reads.".to_owned(),
        }
    }
}

impl Figures for Swept {
    fn table(&self) -> Table {
        let row = |Load { kind, overall }: &Load| {
            let keys = [kind.protocol.name().to_owned(), kind.reads_percent.to_string()];
            keys.into_iter().chain(overall.cells()).collect()
        };
        let rows = self.measured.loads.iter().map(row).collect();
        Table::new(&["protocol", "reads %"], &COLUMNS, rows)
            .with_rounds(self.measured.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let published = published::LATENCIES
            .map(|latencies| Line::new(latencies.protocol.name(), latencies.points()));
        plot("Here: an external table in PostgreSQL", self.measured.lines(0), Width::Half)
            + &plot(published::TITLE, published.into(), Width::Half)
    }

    fn summary(&self) -> Vec<String> {
        let comparison = self.measured.comparison(0);
        let mut lines = vec![
            format!("{comparison} Published: {} % less.", published::BELOW_BOKI),
            format!("{} Published: from {} % on.", self.describe_crossing(), published::CROSSING),
        ];
        lines.extend(remarks(self.measured.loads.iter().map(|load| &load.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        self.measured.latencies()
    }

    fn failed(&self) -> u64 {
        self.measured.failed()
    }
}

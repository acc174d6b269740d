//! What all benchmarks have in common. All of them have [`Figures`]. Those that call functions also implement
//! [`Benchmark`].
//!
//! To add a benchmark that calls functions, add a module to this package. Then add the benchmark to the lists
//! in `command.rs` and `all.rs`. `calls.rs` starts the cluster, prints the figures and writes the report.

use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_cluster::Gateways;
use serde::Serialize;
use serde_json::{Value, json};

use crate::report::page::Table;
use crate::rounds::Interval;

/// The names of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Name {
    /// The name of the command.
    pub command: &'static str,
    /// The title of the report.
    pub title: &'static str,
}

/// A benchmark that calls functions. The type with the benchmark's options implements this trait.
pub trait Benchmark {
    /// The results.
    type Figures: Figures;

    /// The names of the benchmark.
    const NAME: Name;

    /// Runs the benchmark on a cluster that is up. `say` gets a line of progress now and then.
    fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> impl Future<Output = anyhow::Result<Self::Figures>>;
}

/// The results of a benchmark. They are serialized into the JSON report.
pub trait Figures: Serialize {
    /// All figures, with a row for each measurement.
    fn table(&self) -> Table;

    /// The plots of the report, as SVG with a heading.
    fn plots(&self) -> String;

    /// What the figures say, in a few lines.
    fn summary(&self) -> Vec<String>;

    /// All latencies behind the figures.
    fn latencies(&self) -> &[Interval] {
        &[]
    }

    /// The number of calls that failed.
    fn failed(&self) -> u64;
}

/// The results of one benchmark, ready for a report.
#[derive(Debug, Serialize)]
pub struct Results {
    /// The name of the command.
    pub name: &'static str,
    /// The title.
    pub title: &'static str,
    /// The options of the benchmark, as text.
    pub load: String,
    /// What the figures say, in a few lines.
    pub summary: Vec<String>,
    /// All figures, with a row for each measurement.
    pub table: Table,
    /// All figures, as JSON.
    pub figures: Value,
    /// The plots, as SVG with a heading.
    #[serde(skip)]
    pub plots: String,
    /// All latencies behind the figures.
    #[serde(skip)]
    pub latencies: Vec<Interval>,
    /// The number of calls that failed.
    pub failed: u64,
}

impl Results {
    /// The results of the benchmark with this name.
    #[must_use]
    pub fn new(name: Name, load: String, figures: &impl Figures) -> Self {
        Self {
            name: name.command,
            title: name.title,
            load,
            summary: figures.summary(),
            table: figures.table(),
            figures: json!(figures),
            plots: figures.plots(),
            latencies: figures.latencies().to_vec(),
            failed: figures.failed(),
        }
    }
}

/// Reads this program's own binary. It contains the functions that benchmarks deploy.
pub(crate) fn own_binary() -> anyhow::Result<Bytes> {
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let binary = std::fs::read(&program);
    Ok(Bytes::from(binary.with_context(|| format!("cannot read {}", program.display()))?))
}

//! The benchmark `ops`: how long each operation of a function takes under each protocol, and how many records
//! it appends to the log.

use std::sync::Arc;

use anyhow::Context as _;
use halfmoon_cluster::Gateways;
use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::json;

use crate::apps::work::{Deployed, Operation, Timed, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::Protocol;
use crate::early_end::in_rounds;
use crate::load::Slowest;
use crate::report::page::{Table, digits};
use crate::report::plot::{Bar, Bars};

/// The number of operations that one call does. The call measures how long each of them takes.
const OPERATIONS_PER_CALL: u32 = 20;
/// The longest latency that is measured, in ns. Longer ones count as this one.
const LATENCY_MAX_NS: u64 = 60_000_000_000;

const OPERATIONS: [Operation; 4] =
    [Operation::Read, Operation::Write, Operation::Call, Operation::SideEffect];

/// Options of the benchmark.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Options {
    /// Number of rounds. Each round runs every operation 20 times under each protocol.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rounds: u32,
}

/// The results: one for each protocol and operation.
#[derive(Debug, Serialize)]
pub struct Measured {
    /// All operations.
    pub operations: Vec<Latency>,
}

/// The latency of one operation under one protocol, as the function sees it.
#[derive(Clone, Debug, Serialize)]
pub struct Latency {
    /// The protocol.
    pub protocol: Protocol,
    /// The name of the operation.
    pub operation: &'static str,
    /// The median.
    pub p50_us: f64,
    /// The latency that 99 of 100 operations do not exceed.
    pub p99_us: f64,
    /// The latencies beyond that.
    #[serde(flatten)]
    pub slowest: Slowest,
    /// The number of records that one operation appends to the log.
    pub appends: f64,
}

/// The measurements so far of one operation under one protocol.
#[derive(Clone)]
struct Measurements {
    protocol: Protocol,
    operation: Operation,
    latency_ns: Histogram<u64>,
    /// The number of records that all calls with operations have appended.
    appends: u64,
    /// The number of records that all calls without operations have appended. These calls are the baseline:
    /// there is one for each call with operations.
    baseline_appends: u64,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = Name { command: "ops", title: "Operations of functions" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let deployed = Deployed::new(gateways, &Protocol::FIXED, Values::USUAL, say).await?;
        let mut all = Vec::new();
        for operation in OPERATIONS {
            for protocol in Protocol::FIXED {
                all.push(Measurements::new(protocol, operation));
            }
        }

        let rounds = in_rounds(self.rounds, async |round| {
            // An unfinished round would spoil the appends of an operation.
            let mut next = all.clone();
            for measurements in &mut next {
                measurements.round(&deployed, deployed.seed ^ u64::from(round - 1) << 32).await?;
            }
            all = next;
            if round.is_multiple_of(10) {
                say(format!("round {round} of {}", self.rounds));
            }
            Ok(())
        })
        .await?;

        let operations = all.iter().map(|measurements| measurements.result(rounds)).collect();
        Ok(Measured { operations })
    }
}

impl Measurements {
    fn new(protocol: Protocol, operation: Operation) -> Self {
        let latency_ns =
            Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3).expect("constant, valid bounds");
        Self { protocol, operation, latency_ns, appends: 0, baseline_appends: 0 }
    }

    /// Makes one call without operations, and one with them.
    async fn round(&mut self, deployed: &Deployed, seed: u64) -> anyhow::Result<()> {
        let operation = self.operation;
        let without = json!(Timed { seed, operation, times: 0 });
        let reply = deployed.call(self.protocol, "timed", &without).await?;
        self.baseline_appends += reply.appends;

        let with = json!(Timed { seed, operation, times: OPERATIONS_PER_CALL });
        let reply = deployed.call(self.protocol, "timed", &with).await?;
        self.appends += reply.appends;

        let times_ns: Vec<u64> =
            serde_json::from_slice(&reply.result).context("`timed` answered without its times")?;
        for ns in times_ns {
            self.latency_ns.saturating_record(ns);
        }
        Ok(())
    }

    #[expect(clippy::cast_precision_loss, reason = "counts and times far below 2^53")]
    fn result(&self, rounds: u32) -> Latency {
        let quantile_us = |share| self.latency_ns.value_at_quantile(share) as f64 / 1e3;
        let appends = self.appends.saturating_sub(self.baseline_appends) as f64;
        Latency {
            protocol: self.protocol,
            operation: self.operation.name(),
            p50_us: quantile_us(0.5),
            p99_us: quantile_us(0.99),
            slowest: Slowest::new(self.latency_ns.len(), |share| quantile_us(share) / 1e3),
            appends: appends / f64::from(rounds) / f64::from(OPERATIONS_PER_CALL),
        }
    }
}

impl Measured {
    /// The latencies of an operation under all protocols.
    fn of(&self, operation: Operation) -> impl Iterator<Item = &Latency> {
        self.operations.iter().filter(move |latency| latency.operation == operation.name())
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |latency: &Latency| {
            let [p999, max] = latency.slowest.cells_us();
            vec![
                latency.operation.to_owned(),
                latency.protocol.name().to_owned(),
                digits(latency.p50_us),
                digits(latency.p99_us),
                p999,
                max,
                format!("{:.2}", latency.appends),
            ]
        };
        let rows = self.operations.iter().map(row).collect();
        Table::new(
            &["operation", "protocol"],
            &["p50 µs", "p99 µs", "p99.9 µs", "max µs", "appends"],
            rows,
        )
    }

    fn plots(&self) -> String {
        let slowest = self.operations.iter().map(|latency| latency.p50_us).fold(0.0, f64::max);
        let bar = |latency: &Latency| Bar {
            name: latency.protocol.name().to_owned(),
            value: latency.p50_us,
            range: [latency.p50_us; 2],
            is_highlighted: matches!(
                latency.protocol,
                Protocol::HalfmoonRead | Protocol::HalfmoonWrite
            ),
        };
        let plot = |operation: Operation| {
            let title = format!("{}: median latency in µs", operation.name());
            let bars = self.of(operation).map(bar).collect();
            Bars { title: &title, bars, extends_to: slowest }.svg()
        };
        OPERATIONS.map(plot).concat()
    }

    fn summary(&self) -> Vec<String> {
        let appends = |operation: Operation| {
            let mut by_protocol = Vec::new();
            for Latency { protocol, appends, .. } in self.of(operation) {
                by_protocol.push(format!("{} {appends:.2}", protocol.name()));
            }
            format!("{}: {}", operation.name(), by_protocol.join(", "))
        };
        vec![format!("Records that one operation appends: {}.", OPERATIONS.map(appends).join("; "))]
    }

    fn failed(&self) -> u64 {
        0
    }
}

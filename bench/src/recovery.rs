//! The benchmark `recovery`: how long a call takes if its function crashes partway through.

use std::sync::Arc;

use halfmoon_cluster::Gateways;
use serde::Serialize;
use serde_json::json;

use crate::apps::work::{Deployed, Fragile, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::Protocol;
use crate::early_end::in_rounds;
use crate::load::Calls;
use crate::random::random_from;
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width};
use crate::rounds::{self, COLUMNS, Interval, Rounds, remarks};

/// Options of the benchmark.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Options {
    /// Operations in each call. Each one reads a value, writes one, and records the answer of a service.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub operations: u32,

    /// Microseconds that the service takes to answer.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 5000,
        value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub service_us: u64,

    /// Calls of each kind in a round, one after the other.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub calls: u64,

    /// Number of rounds. Each round measures a crash at each place, under each protocol.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
}

/// The points at which a call crashes, in % of its operations.
const CRASHES_PERCENT: [u32; 5] = [0, 25, 50, 75, 100];

/// The results: one for each protocol and each moment of the crash.
pub type Measured = rounds::Measured<Kind>;

type Load = rounds::Load<Kind>;

/// The kind of a call: its protocol, and when it crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Kind {
    /// The protocol.
    pub protocol: Protocol,
    /// The number of operations after which the first attempt crashes. `None`: there is no crash.
    pub crashes_after: Option<u32>,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name =
        Name { command: "recovery", title: "Calls whose function crashes partway through" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let deployed = Deployed::new(gateways, &Protocol::FIXED, Values::USUAL, say).await?;
        let mut crashes = vec![None];
        crashes.extend(CRASHES_PERCENT.map(|percent| Some(self.operations * percent / 100)));
        // With few operations, several percentages round to the same number.
        crashes.dedup();

        let mut loads = Vec::new();
        for crashes_after in crashes {
            for protocol in Protocol::FIXED {
                let kind = Kind { protocol, crashes_after };
                let name = format!("{}, crash {}", protocol.name(), kind.crash());
                loads.push(Rounds::new(kind, name));
            }
        }

        // The first calls do not count, because engines start their workers then.
        for protocol in Protocol::FIXED {
            self.calls(&deployed, Kind { protocol, crashes_after: None }, 0).await;
        }
        in_rounds(self.rounds, async |round| {
            for rounds in &mut loads {
                rounds.add(self.calls(&deployed, rounds.kind, round).await);
            }
            say(format!("round {round} of {}", self.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured::new(&loads))
    }
}

impl Options {
    /// Makes the calls of one kind, one after the other.
    async fn calls(&self, deployed: &Deployed, kind: Kind, round: u32) -> Calls {
        let Self { operations, service_us, .. } = *self;
        let Kind { protocol, crashes_after } = kind;
        let mut calls = Calls::new();
        let begin = tokio::time::Instant::now();
        for number in 0..self.calls {
            let seed = random_from(deployed.seed ^ u64::from(round) << 32 ^ number);
            let work = json!(Fragile { seed, operations, service_us, crashes_after });
            let start = tokio::time::Instant::now();
            let result = deployed.call(protocol, "fragile", &work).await.map(drop);
            calls.note(start.elapsed(), result);
        }
        calls.elapsed = begin.elapsed();
        calls
    }
}

impl Kind {
    /// When the crash comes, in words.
    fn crash(self) -> String {
        match self.crashes_after {
            None => "none".to_owned(),
            Some(operations) => format!("after {operations}"),
        }
    }
}

impl Measured {
    /// The median latency of the calls of one kind.
    fn p50_ms(&self, protocol: Protocol, crashes_after: Option<u32>) -> Option<f64> {
        let kind = Kind { protocol, crashes_after };
        Some(self.loads.iter().find(|load| load.kind == kind)?.overall.p50_ms)
    }

    /// How much longer a call takes if it crashes after this many operations, in ms.
    fn cost_ms(&self, protocol: Protocol, crashes_after: u32) -> Option<f64> {
        Some(self.p50_ms(protocol, Some(crashes_after))? - self.p50_ms(protocol, None)?)
    }

    /// The numbers of operations after which calls have crashed, in order.
    fn crashes(&self) -> Vec<u32> {
        let mut crashes: Vec<u32> =
            self.loads.iter().filter_map(|load| load.kind.crashes_after).collect();
        crashes.dedup();
        crashes
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load| {
            let keys = [load.kind.protocol.name().to_owned(), load.kind.crash()];
            keys.into_iter().chain(load.overall.cells()).collect()
        };
        Table::new(&["protocol", "crash"], &COLUMNS, self.loads.iter().map(row).collect())
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let line = |protocol: Protocol| {
            let points = self.crashes().into_iter().filter_map(|crashes_after| {
                // On a busy machine, a call with a crash may be faster than one without.
                let cost_ms = self.cost_ms(protocol, crashes_after)?.max(0.0);
                Some(Point::new(f64::from(crashes_after), cost_ms))
            });
            Line::new(protocol.name(), points)
        };
        Plot {
            title: "How much longer a call takes if it crashes once",
            x: Axis::linear("operations before the crash"),
            y: Axis::linear("ms more than without a crash"),
            lines: Protocol::FIXED.map(line).into(),
            width: Width::Full,
        }
        .svg()
    }

    fn summary(&self) -> Vec<String> {
        let last_crash = self.crashes().last().copied().unwrap_or_default();
        let mut costs = Vec::new();
        for protocol in Protocol::FIXED {
            if let Some(ms) = self.cost_ms(protocol, last_crash) {
                costs.push(format!("{} ms under {}", digits(ms), protocol.name()));
            }
        }

        let mut lines = vec![format!(
            "A crash after the last operation costs {}. Without a log, all operations are done again.",
            costs.join(", ")
        )];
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

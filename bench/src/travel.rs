//! The benchmark `travel`: the latency of the travel application at rising loads, up to the highest rate that
//! the cluster answers.

use std::sync::Arc;

use halfmoon_cluster::Gateways;
use serde::Serialize;

use crate::apps::travel::Travel;
use crate::benchmark::{Benchmark, Figures, Name, own_binary};
use crate::demo::{Protocol, deploy, fresh_seed, populate, send_mix_request};
use crate::early_end::in_rounds;
use crate::load::{Calls, Schedule, closed_loop, open_loop};
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width};
use crate::rounds::{self, COLUMNS, Interval, Overall, Repeats, Rounds, median, remarks};

/// The number of clients with which the highest rate is measured.
const CLIENTS: u32 = 64;
/// A load is *steady* if p99 is at most this many times as long as p50.
const STEADY_FACTOR: f64 = 10.0;

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Loads, in % of the highest rate; may be given several times.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',',
        default_values_t = [10, 20, 40, 60, 80, 90, 100],
        value_parser = clap::value_parser!(u32).range(1..=200))]
    pub load: Vec<u32>,

    /// How often and for how long loads are measured.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// The results: one for each protocol and load.
pub type Measured = rounds::Measured<Kind>;

type Load = rounds::Load<Kind>;

/// How a load differs from the others.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Kind {
    /// The protocol.
    pub protocol: Protocol,
    /// The load in % of the highest rate.
    pub load_percent: u32,
    /// Requests started per second, on a schedule.
    pub asked_per_s: f64,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = Name { command: "travel", title: "The travel application at rising loads" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let binary = own_binary()?;
        for protocol in Protocol::FIXED {
            deploy(&gateways, protocol, binary.clone()).await?;
            populate(&gateways, &Travel, protocol).await?;
            say(format!("{}: deployed and populated", protocol.name()));
        }

        let mut loads = Vec::new();
        for (protocol, highest_per_s) in self.highest_rates(&gateways).await {
            say(format!("{}: up to {highest_per_s:.0} requests/s", protocol.name()));
            for load_percent in self.load.iter().copied() {
                let asked_per_s = highest_per_s * f64::from(load_percent) / 100.0;
                let name = format!("{}, {load_percent} % of the highest rate", protocol.name());
                loads.push(Rounds::new(Kind { protocol, load_percent, asked_per_s }, name));
            }
        }

        // The loads that are to be compared are measured one right after the other.
        loads.sort_by_key(|rounds| rounds.kind.load_percent);
        in_rounds(self.repeats.rounds, async |round| {
            for rounds in &mut loads {
                let Kind { protocol, asked_per_s, .. } = rounds.kind;
                let schedule = Schedule::round(self.repeats.lasting(), asked_per_s);
                let request = requests(&gateways, protocol);
                rounds.add(open_loop(schedule, move |number| request(0, number)).await);
            }
            say(format!("round {round} of {}", self.repeats.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured::new(&loads))
    }
}

impl Options {
    /// Measures the highest rate under each protocol, in requests per second. This is the rate that
    /// [`CLIENTS`] clients reach in a closed loop.
    async fn highest_rates(&self, gateways: &Arc<Gateways>) -> Vec<(Protocol, f64)> {
        let mut rates = Protocol::FIXED.map(|protocol| (protocol, Vec::new()));
        // Round 0 warms everything up.
        for round in 0..=self.repeats.rounds {
            for (protocol, rates) in &mut rates {
                let request = requests(gateways, *protocol);
                let calls: Calls = closed_loop(CLIENTS, self.repeats.lasting(), request).await;
                if round > 0 {
                    rates.push(calls.rate_per_s());
                }
            }
        }
        rates.into_iter().map(|(protocol, rates)| (protocol, median(rates).max(1.0))).collect()
    }
}

/// Returns a function that sends a request of the application's usual mix. Its arguments are the number of
/// the client and the number of the request.
fn requests(
    gateways: &Arc<Gateways>,
    protocol: Protocol,
) -> impl Fn(u32, u64) -> Request + Clone + Send + Sync + use<> {
    let (gateways, seed) = (Arc::clone(gateways), fresh_seed());
    move |client, number| {
        let gateways = Arc::clone(&gateways);
        let number = u64::from(client) << 32 | number;
        Box::pin(async move {
            let sent = send_mix_request(&gateways, &Travel, protocol, seed, number).await;
            sent.reply.map(drop)
        })
    }
}

type Request = std::pin::Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

impl Measured {
    /// The loads under a protocol.
    fn loads_under(&self, protocol: Protocol) -> impl Iterator<Item = &Load> {
        self.loads.iter().filter(move |load| load.kind.protocol == protocol)
    }

    /// The load in % up to which all loads are steady. `None`: even the lowest load is not steady.
    fn steady_percent(&self, protocol: Protocol) -> Option<u32> {
        let is_steady = |load: &&Load| load.overall.p99_ms <= STEADY_FACTOR * load.overall.p50_ms;
        self.loads_under(protocol).take_while(is_steady).last().map(|load| load.kind.load_percent)
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load| {
            let Kind { protocol, load_percent, asked_per_s } = load.kind;
            let keys = [protocol.name().to_owned(), load_percent.to_string()];
            keys.into_iter().chain([digits(asked_per_s)]).chain(load.overall.cells()).collect()
        };
        let loads = || Protocol::FIXED.into_iter().flat_map(|protocol| self.loads_under(protocol));
        let figures: Vec<&str> = ["asked/s"].into_iter().chain(COLUMNS).collect();
        Table::new(&["protocol", "load %"], &figures, loads().map(row).collect())
            .with_rounds(loads().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let plot = |title, point: fn(&Overall, f64) -> Point| {
            let line = |protocol: Protocol| {
                let loads = self.loads_under(protocol);
                let points = loads.map(|load| point(&load.overall, load.kind.asked_per_s));
                Line::new(protocol.name(), points)
            };
            Plot {
                title,
                x: Axis::linear("requests started per second"),
                y: Axis::logarithmic("ms, from the scheduled start"),
                lines: Protocol::FIXED.map(line).into(),
                width: Width::Half,
            }
            .svg()
        };

        plot("Median latency", Overall::p50_at)
            + &plot("99th percentile of latency", Overall::p99_at)
    }

    fn summary(&self) -> Vec<String> {
        let about = |protocol: Protocol| {
            let Kind { load_percent, asked_per_s, .. } =
                self.loads_under(protocol).max_by_key(|load| load.kind.load_percent)?.kind;
            let highest_per_s = asked_per_s * 100.0 / f64::from(load_percent);
            let steady = match self.steady_percent(protocol) {
                Some(percent) => {
                    format!("Up to {percent} % of that, p99 is at most {STEADY_FACTOR} times p50.")
                }
                None => {
                    format!("Even at the lowest load, p99 is more than {STEADY_FACTOR} times p50.")
                }
            };
            let name = protocol.name();
            Some(format!("{name}: at most {} requests a second. {steady}", digits(highest_per_s)))
        };
        let remarks = remarks(self.loads.iter().map(|load| &load.overall));
        Protocol::FIXED.into_iter().filter_map(about).chain(remarks).collect()
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}

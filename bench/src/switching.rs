//! The benchmark `switching`: how well the system chooses the protocol of a table.
//!
//! The benchmark has two parts. In `flips.rs`, the load changes again and again, so that the system
//! *switches* the table to the other protocol while functions use it. In `choice.rs`, the load is steady, and
//! the table is compared with tables that keep their protocol.

pub(crate) mod admin;
mod choice;
mod flips;

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use halfmoon_cluster::Gateways;
use serde::Serialize;
use tokio::time::Instant;

use crate::apps::work::{Deployed, ReadsAndWrites, VALUE_COUNT, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::{Protocol, fresh_seed};
use crate::load::{Call, Calls, Schedule, fitting_rate, open_loop};
use crate::report::page::Table;
use crate::rounds::{Interval, Repeats};
use choice::Choice;
use flips::Flips;

/// The protocols that are compared. Under the last one, the system chooses.
const PROTOCOLS: [Protocol; 3] = [Protocol::HalfmoonRead, Protocol::HalfmoonWrite, Protocol::Auto];
/// The size of the largest value that is kept in the log. For a larger value, the log has only an id.
const LOGGED_MAX_BYTES: u32 = 32 * 1024;
/// The default size of a value with `--prefer time`. Such values are kept outside the log. At this size, the
/// share of reads decides which protocol is faster.
const VALUE_BYTES_FOR_TIME: u32 = 40_000;
/// The number of values, if they are kept outside the log. A switch copies them all, and the system makes
/// none that does not pay.
const LARGE_VALUE_COUNT: u64 = 200;
/// The default size of a value with `--prefer space`.
const VALUE_BYTES_FOR_SPACE: u32 = 256;
/// The system has made its choice if it leaves a table alone for this long. If the other protocol is 5 %
/// better, the system waits about 12 s before a switch. It waits longer only for a smaller gain.
const SETTLED_AFTER: Duration = Duration::from_secs(13);
/// How long the system may take to make its choice.
const SETTLED_WITHIN: Duration = Duration::from_secs(90);
/// How often the table is polled until the system has made its choice.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// The default rate, on a machine that is fast enough.
const RATE: u32 = 50;

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// How often the share of reads flips between 90 % and 10 %.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub flips: u32,

    /// Seconds between two flips.
    #[arg(long, value_name = "SECONDS", default_value_t = 5,
        value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub flip_every: u32,

    /// Percentage of operations that are reads when the protocols are compared; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [10, 30, 50, 70, 90],
        value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: Vec<u32>,

    /// Whether the system chooses protocols for speed or for a small log. With `space`, only the protocols
    /// are compared, by the growth of the log.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Prefer::Time)]
    pub prefer: Prefer,

    /// Size of a value in bytes. Values of more than 32 KiB are kept outside the log [default: 40000; with
    /// --prefer space: 256].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub value_bytes: Option<u32>,

    /// Calls started per second, on a schedule [default: 50, or fewer on a slow machine].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: Option<u32>,

    /// Reads and writes in each call.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub operations: u32,

    /// How often and for how long protocols are compared.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// What the system optimizes when it chooses a protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Prefer {
    /// Low latency of calls.
    Time,
    /// Few bytes in the log.
    Space,
}

/// The results of both parts.
#[derive(Debug, Serialize)]
pub struct Measured {
    /// The results of the part in which the load flips. `None`: `--prefer space` leaves that part out.
    flips: Option<Flips>,
    choice: Choice,
    #[serde(skip)]
    latencies: Vec<Interval>,
}

/// Makes calls that use the tables of a cluster.
struct Load<'a> {
    options: &'a Options,
    gateways: Arc<Gateways>,
    deployed: Arc<Deployed>,
    /// The calls that start in a second.
    rate: u32,
    say: &'a (dyn Fn(String) + Send + Sync),
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name =
        Name { command: "switching", title: "Tables whose protocol the system chooses" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let (prefer, values) = (self.prefer, self.values());
        anyhow::ensure!(
            prefer == Prefer::Time || values.bytes <= LOGGED_MAX_BYTES as usize,
            "--prefer space compares the growth of the log, but values of more than {LOGGED_MAX_BYTES} bytes \
             are kept outside it; choose a smaller --value-bytes"
        );

        let deployed = Deployed::new(Arc::clone(&gateways), &PROTOCOLS, values, say).await?;
        admin::let_system_choose(&gateways, Protocol::Auto, prefer).await?;

        let mut load =
            Load { options: self, gateways, deployed, rate: self.rate.unwrap_or(RATE), say };
        if self.rate.is_none() {
            load.rate = fitting_rate(RATE, load.calls(Protocol::HalfmoonRead, 10)).await;
            say(format!("{} calls a second", load.rate));
        }
        // The first calls do not count, because engines start their workers then.
        for protocol in PROTOCOLS {
            load.run(protocol, 50, Duration::from_secs(1)).await;
        }

        let mut latencies = Vec::new();
        let flips = match prefer {
            Prefer::Time => {
                let (flips, interval) = flips::measure(&load).await?;
                latencies.push(interval);
                Some(flips)
            }
            Prefer::Space => None,
        };

        let (choice, intervals) = choice::measure(&load).await?;
        latencies.extend(intervals);
        Ok(Measured { flips, choice, latencies })
    }
}

impl Options {
    fn values(&self) -> Values {
        let usual = match self.prefer {
            Prefer::Time => VALUE_BYTES_FOR_TIME,
            Prefer::Space => VALUE_BYTES_FOR_SPACE,
        };
        let bytes = self.value_bytes.unwrap_or(usual);
        let count = if bytes > LOGGED_MAX_BYTES { LARGE_VALUE_COUNT } else { VALUE_COUNT };
        Values { is_relaxed: true, bytes: bytes as usize, count }
    }
}

impl Load<'_> {
    /// Returns a function that makes the call with a given number.
    fn calls(
        &self,
        protocol: Protocol,
        reads_percent: u32,
    ) -> impl Fn(u64) -> Call + Send + Sync + use<> {
        let (deployed, first) = (Arc::clone(&self.deployed), fresh_seed());
        let (operations, values) = (self.options.operations, self.options.values());
        move |number| {
            let seed = first.wrapping_add(number);
            let work = ReadsAndWrites { seed, operations, reads_percent, store_us: 0, values };
            Box::pin(deployed.read_and_write(protocol, work))
        }
    }

    /// Starts calls on a schedule, for the time `lasting`.
    async fn run(&self, protocol: Protocol, reads_percent: u32, lasting: Duration) -> Calls {
        let schedule = Schedule::round(lasting, f64::from(self.rate));
        open_loop(schedule, self.calls(protocol, reads_percent)).await
    }

    /// Makes calls until the system has stopped switching the table, for at most [`SETTLED_WITHIN`].
    async fn settle(&self, reads_percent: u32) -> anyhow::Result<()> {
        let begin = Instant::now();
        let mut last_change = begin;
        let mut table = admin::table(&self.gateways, Protocol::Auto).await?;
        while last_change.elapsed() < SETTLED_AFTER {
            if begin.elapsed() >= SETTLED_WITHIN {
                (self.say)(format!(
                    "{reads_percent} % reads: the system keeps switching the table; measuring anyway"
                ));
                return Ok(());
            }
            self.run(Protocol::Auto, reads_percent, POLL_EVERY).await;

            let before = table.protocol;
            table = admin::table(&self.gateways, Protocol::Auto).await?;
            if table.switching_to.is_some() || table.protocol != before {
                last_change = Instant::now();
            }
        }

        let expected = admin::expected(&table, self.options.prefer).unwrap_or_default();
        (self.say)(format!("{reads_percent} % reads: {}{expected}", table.protocol));
        Ok(())
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        self.choice.table()
    }

    fn plots(&self) -> String {
        self.flips.as_ref().map(Flips::plot).unwrap_or_default() + &self.choice.plot()
    }

    fn summary(&self) -> Vec<String> {
        let flips = self.flips.as_ref().map(Flips::summary).unwrap_or_default();
        flips.into_iter().chain(self.choice.summary()).collect()
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.flips.as_ref().map_or(0, Flips::failed) + self.choice.failed()
    }
}

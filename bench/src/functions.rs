//! The benchmark `functions`: how long calls take over HTTP, and how many the cluster answers in a second.

use std::sync::Arc;
use std::time::Duration;

use halfmoon_cluster::Gateways;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::apps::work::{Deployed, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::{Protocol, fresh_seed};
use crate::load::{Calls, closed_loop};
use crate::random::random_from;
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width, distribution};
use crate::rounds::{
    self, COLUMNS, Interval, Load, Medians, Repeats, Rounds, first_failure, merged,
};

/// The kinds of work that this benchmark measures.
const WORK: [Work; 3] = [
    Work::NOTHING,
    Work {
        name: "1 read, 1 write",
        function: "read_and_write",
        appends: 1,
        input: |seed| json!(seed),
    },
    Work::STEPS,
];

/// The work that a call does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    pub(crate) name: &'static str,
    /// The function that does this work.
    pub(crate) function: &'static str,
    /// The number of appends that a call waits for, one after the other.
    pub(crate) appends: u32,
    /// Returns the input of a call with this seed.
    pub(crate) input: fn(u64) -> Value,
}

impl Work {
    pub(crate) const NOTHING: Self =
        Self { name: "nothing", function: "nothing", appends: 0, input: |_| Value::Null };
    /// There is one append more than there are steps: before the first step, the call waits for its Init
    /// record.
    pub(crate) const STEPS: Self =
        Self { name: "10 recorded steps", function: "steps", appends: 11, input: |_| json!(10) };
}

/// Whether each call has an idempotency key of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    With,
    Without,
}

impl Serialize for Work {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of concurrent clients; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64],
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: Vec<u32>,

    /// How often and for how long loads are measured.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// The results: one for each kind of work and each number of clients.
pub type Measured = rounds::Measured<Kind>;

/// The parameters of one measured load: the work, and the number of clients.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Kind {
    /// What each call does.
    work: Work,
    /// The number of clients at once.
    clients: u32,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = Name { command: "functions", title: "Calls of functions" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let deployed =
            Deployed::new(gateways, &[Protocol::HalfmoonRead], Values::USUAL, say).await?;

        // Warm up without measuring, because engines start workers only when they are needed.
        let most_clients = self.clients.iter().copied().max().unwrap_or(1);
        for work in WORK {
            load(&deployed, work, Keys::Without, most_clients, Duration::from_secs(1), 0).await;
        }

        let mut loads = Vec::new();
        for work in WORK {
            for clients in self.clients.iter().copied() {
                let name = format!("{}, {clients} at once", work.name);
                loads.push(Rounds::new(Kind { work, clients }, name));
            }
        }

        for round in 1..=self.repeats.rounds {
            for rounds in &mut loads {
                let Kind { work, clients } = rounds.kind;
                rounds.add(
                    load(&deployed, work, Keys::Without, clients, self.repeats.lasting(), round)
                        .await,
                );
            }
            say(format!("round {round} of {}", self.repeats.rounds));
        }
        Ok(Measured::new(&loads))
    }
}

/// Runs clients that call the function for one kind of work. `round` goes into the seeds, so each round has
/// different inputs.
pub(crate) async fn load(
    deployed: &Arc<Deployed>,
    work: Work,
    keys: Keys,
    clients: u32,
    lasting: Duration,
    round: u32,
) -> Calls {
    let (deployed, load_id) = (Arc::clone(deployed), fresh_seed());
    let call = move |client: u32, number: u64| {
        let deployed = Arc::clone(&deployed);
        let call_id = u64::from(round) << 48 | u64::from(client) << 32 | number;
        let input = (work.input)(random_from(deployed.seed ^ call_id));
        let mut call = Protocol::HalfmoonRead.call(work.function, &input);
        if keys == Keys::With {
            call = call.key(&format!("{load_id:x}-{call_id:x}"));
        }
        async move { deployed.send(call).await.map(drop) }
    };
    closed_loop(clients, lasting, call).await
}

impl Measured {
    /// The loads with this work.
    fn with_work(&self, work: Work) -> impl Iterator<Item = &Load<Kind>> {
        self.loads.iter().filter(move |load| load.kind.work.name == work.name)
    }

    /// Plots one figure against the number of clients. `point` selects the figure.
    fn plot(&self, title: &str, unit: &str, point: fn(&Medians, f64) -> Point) -> String {
        let mut lines = Vec::new();
        for work in WORK {
            let loads = self.with_work(work);
            let points = loads.map(|load| point(&load.medians, f64::from(load.kind.clients)));
            lines.push(Line::new(work.name, points));
        }
        Plot {
            title,
            x: Axis::logarithmic("clients at once"),
            y: Axis::logarithmic(unit),
            lines,
            width: Width::Half,
        }
        .svg()
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load<Kind>| {
            let keys = [load.kind.work.name.to_owned(), load.kind.clients.to_string()];
            keys.into_iter().chain(load.medians.cells()).collect()
        };
        Table::new(&["a call does", "clients"], &COLUMNS, self.loads.iter().map(row).collect())
    }

    fn plots(&self) -> String {
        let merged = merged(&self.latencies);
        let loads = merged.iter().map(|(name, latency_us)| ((*name).to_owned(), latency_us));
        self.plot("Calls per second", "calls/s", Medians::rate_at)
            + &self.plot("Median latency", "ms", Medians::p50_at)
            + &distribution("Latency of all calls", loads)
    }

    fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for work in WORK {
            let few = self.with_work(work).min_by_key(|load| load.kind.clients);
            let many = self.with_work(work).max_by_key(|load| load.kind.clients);
            let (Some(few), Some(many)) = (few, many) else { continue };
            lines.push(format!(
                "A call that does {} takes {} ms with {} at once. With {} at once, the rate is {} a second.",
                work.name,
                digits(few.medians.p50_ms),
                few.kind.clients,
                many.kind.clients,
                digits(many.medians.rate_per_s)
            ));
        }
        lines.extend(first_failure(self.loads.iter().map(|load| &load.medians)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.medians.failed).sum()
    }
}

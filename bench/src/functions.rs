//! The benchmark `functions`: how long calls take over HTTP, and how many the cluster answers in a second.

mod overload;
mod tail;

use std::sync::Arc;
use std::time::Duration;

use halfmoon_api::{Outcome, Request};
use halfmoon_cluster::Gateways;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::apps::work::{Deployed, VALUE_COUNT, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::demo::{Protocol, fresh_seed};
use crate::early_end::{self, in_rounds, unless_interrupted};
use crate::load::{Calls, Schedule, closed_loop, open_loop};
use crate::random::random_from;
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Line, Plot, Point, Width, distribution};
use crate::rounds::{self, COLUMNS, Interval, Load, Overall, Repeats, Rounds, merged, remarks};
use overload::Overload;
use tail::Tail;

/// The kinds of work that this benchmark measures.
const WORK: [(Work, Keys); 5] = [
    (Work::NOTHING, Keys::Without),
    (Work::READ_AND_WRITE, Keys::Without),
    (Work::STEPS, Keys::Without),
    (Work::READS, Keys::Without),
    (Work::UPDATE, Keys::With),
];

/// The work that a call does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    pub(crate) name: &'static str,
    /// The function that does this work.
    pub(crate) function: &'static str,
    /// The number of appends that a call waits for, one after the other.
    pub(crate) appends: u32,
    /// Returns the input of a call with this seed, for this number of objects.
    pub(crate) input: fn(u64, u64) -> Value,
}

impl Work {
    pub(crate) const NOTHING: Self =
        Self { name: "nothing", function: "nothing", appends: 0, input: |_, _| Value::Null };
    /// There is one append more than there are steps: before the first step, the call waits for its Init
    /// record.
    pub(crate) const STEPS: Self =
        Self { name: "10 recorded steps", function: "steps", appends: 11, input: |_, _| json!(10) };
    const READ_AND_WRITE: Self = Self {
        name: "1 read, 1 write",
        function: "read_and_write",
        appends: 1,
        input: |seed, _| json!(seed),
    };
    const READS: Self = Self {
        name: "10 reads",
        function: "read_objects",
        appends: 0,
        input: |seed, objects| json!([seed, objects]),
    };
    const UPDATE: Self =
        Self { name: "1 keyed update", function: "update_object", appends: 1, ..Self::READS };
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

    /// Number of objects in the table of the ten reads and of the update.
    #[arg(long, default_value_t = VALUE_COUNT,
        value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub objects: u64,

    /// For how many seconds updates start on a schedule, before all other loads; 0 leaves that out.
    #[arg(long, default_value_t = 180, value_parser = clap::value_parser!(u64).range(0..=3600))]
    pub tail_seconds: u64,

    /// Updates on a schedule that start in each second.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub tail_rate: u32,

    /// For how many seconds each load around and beyond a function's capacity lasts; 0 leaves them out.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=600))]
    pub overload_seconds: u64,

    /// How often and for how long loads are measured.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// The results.
#[derive(Debug, Serialize)]
pub struct Measured {
    /// One load for each kind of work and each number of clients.
    #[serde(flatten)]
    rounds: rounds::Measured<Kind>,
    /// The calls on a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    tail: Option<Tail>,
    /// The loads beyond the capacity.
    #[serde(skip_serializing_if = "Option::is_none")]
    overload: Option<Overload>,
}

/// Makes the calls of one kind of work.
#[derive(Clone)]
pub(crate) struct Caller {
    deployed: Arc<Deployed>,
    work: Work,
    /// What the keys begin with, if calls have some.
    load_id: Option<u64>,
    objects: u64,
}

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

        deployed.fill_objects(self.objects).await?;
        say(format!("{} objects written", self.objects));
        let caller = |work, keys| Caller::new(&deployed, work, keys, self.objects);

        // Stalls come with the chores of storage nodes. So the cluster has to be as new in each run.
        let mut tail = None;
        if self.tail_seconds > 0 {
            say(format!("{} updates a second, for {} s", self.tail_rate, self.tail_seconds));
            let lasting = Duration::from_secs(self.tail_seconds);
            tail = Some(
                Tail::measure(&caller(Work::UPDATE, Keys::With), self.tail_rate, lasting).await?,
            );
        }

        // Warm up without measuring, because engines start workers only when they are needed.
        let most_clients = self.clients.iter().copied().max().unwrap_or(1);
        let mut loads = Vec::new();
        for (work, keys) in WORK {
            caller(work, keys).load(most_clients, Duration::from_secs(1), 0).await;
            for clients in self.clients.iter().copied() {
                let name = format!("{}, {clients} at once", work.name);
                loads.push((Rounds::new(Kind { work, clients }, name), keys));
            }
        }

        in_rounds(self.repeats.rounds, async |round| {
            for (rounds, keys) in &mut loads {
                let Kind { work, clients } = rounds.kind;
                rounds.add(caller(work, *keys).load(clients, self.repeats.lasting(), round).await);
            }
            say(format!("round {round} of {}", self.repeats.rounds));
            Ok(())
        })
        .await?;

        let mut rounds =
            rounds::Measured::new(&Vec::from_iter(loads.into_iter().map(|load| load.0)));
        rounds.latencies.extend(tail.iter().flat_map(Tail::intervals));

        let mut overload = None;
        if self.overload_seconds > 0 && early_end::reason().is_none() {
            say("loads beyond the capacity of a function".to_owned());
            let measured = Overload::measure(&deployed, Duration::from_secs(self.overload_seconds));
            overload = early_end::keep(true, unless_interrupted(measured).await)?;
        }
        Ok(Measured { rounds, tail, overload })
    }
}

impl Caller {
    pub(crate) fn new(deployed: &Arc<Deployed>, work: Work, keys: Keys, objects: u64) -> Self {
        let load_id = (keys == Keys::With).then(fresh_seed);
        Self { deployed: Arc::clone(deployed), work, load_id, objects }
    }

    /// Runs clients that make one call after the other. `round` goes into the seeds, so each round has
    /// different inputs.
    pub(crate) async fn load(self, clients: u32, lasting: Duration, round: u32) -> Calls {
        let call = move |client: u32, number: u64| {
            self.call(u64::from(round) << 48 | u64::from(client) << 32 | number)
        };
        closed_loop(clients, lasting, call).await
    }

    /// Starts calls on a schedule.
    pub(crate) async fn load_on(self, schedule: Schedule, round: u32) -> Calls {
        open_loop(schedule, move |number| self.call(u64::from(round) << 48 | number)).await
    }

    fn call(&self, call_id: u64) -> impl Future<Output = anyhow::Result<()>> + Send + use<> {
        let (deployed, call) = (Arc::clone(&self.deployed), self.request(call_id));
        async move { deployed.send(call).await.map(drop) }
    }

    fn request(&self, call_id: u64) -> Request<Outcome> {
        let input = (self.work.input)(random_from(self.deployed.seed ^ call_id), self.objects);
        let mut call = Protocol::HalfmoonRead.call(self.work.function, &input);
        if let Some(load_id) = self.load_id {
            call = call.key(&format!("{load_id:x}-{call_id:x}"));
        }
        call
    }
}

impl Measured {
    /// The loads with this work.
    fn with_work(&self, work: Work) -> impl Iterator<Item = &Load<Kind>> {
        self.rounds.loads.iter().filter(move |load| load.kind.work.name == work.name)
    }

    /// Plots one figure against the number of clients. `point` selects the figure.
    fn plot(&self, title: &str, unit: &str, point: fn(&Overall, f64) -> Point) -> String {
        let mut lines = Vec::new();
        for (work, _) in WORK {
            let loads = self.with_work(work);
            let points = loads.map(|load| point(&load.overall, f64::from(load.kind.clients)));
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
        let loads = self.rounds.loads.iter();
        let loads = loads.map(|it| (it.kind.work.name, it.kind.clients.to_string(), &it.overall));
        let tail =
            self.tail.iter().map(|it| (Work::UPDATE.name, "on a schedule".to_owned(), &it.overall));
        let all = loads.chain(tail);

        let row = |(work, clients, overall): (&str, String, &Overall)| {
            [work.to_owned(), clients].into_iter().chain(overall.cells()).collect()
        };
        Table::new(&["a call does", "clients"], &COLUMNS, all.clone().map(row).collect())
            .with_rounds(all.map(|(.., overall)| overall))
    }

    fn plots(&self) -> String {
        let merged = merged(&self.rounds.latencies);
        let loads = merged.iter().map(|(name, latency_us)| ((*name).to_owned(), latency_us));
        self.plot("Calls per second", "calls/s", Overall::rate_at)
            + &self.plot("Median latency", "ms", Overall::p50_at)
            + &distribution("Latency of all calls", loads)
            + &self.tail.as_ref().map(Tail::plot).unwrap_or_default()
            + &self.overload.as_ref().map(Overload::plot).unwrap_or_default()
    }

    fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (work, _) in WORK {
            let few = self.with_work(work).min_by_key(|load| load.kind.clients);
            let many = self.with_work(work).max_by_key(|load| load.kind.clients);
            let (Some(few), Some(many)) = (few, many) else { continue };
            lines.push(format!(
                "A call that does {} takes {} ms with {} at once. With {} at once, the rate is {} a second.",
                work.name,
                digits(few.overall.p50_ms),
                few.kind.clients,
                many.kind.clients,
                digits(many.overall.rate_per_s)
            ));
        }
        lines.extend(self.tail.iter().flat_map(Tail::summary));
        lines.extend(self.overload.iter().flat_map(Overload::summary));
        lines.extend(remarks(self.rounds.loads.iter().map(|load| &load.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.rounds.latencies
    }

    fn failed(&self) -> u64 {
        let of_rounds: u64 = self.rounds.loads.iter().map(|load| load.overall.failed).sum();
        of_rounds
            + self.tail.as_ref().map_or(0, |tail| tail.calls.failed)
            + self.overload.as_ref().map_or(0, Overload::failed)
    }
}

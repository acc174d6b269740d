//! The benchmark `feeds`: how soon a reader hears of a commit, what readers cost, and how fast one catches
//! up. Each figure is measured beside its counterpart, in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon::{App, AsyncCtx, Result, Table, json_async};
use halfmoon_api::feeds::{ChangesQuery, EventKind};
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::{Client, Feed, Request};
use halfmoon_cluster::{Gateways, returned};
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::benchmark::{Benchmark, Figures, Name, own_binary};
use crate::cluster::UP_WITHIN;
use crate::demo::fresh_seed;
use crate::early_end::in_rounds;
use crate::load::{Calls, closed_loop};
use crate::random::random_from;
use crate::ratio::Ratio;
use crate::report::page::{self, digits};
use crate::rounds::{Repeats, median};

/// With this variable, the binary has only the functions of this benchmark. So no other one declares a feed.
pub(crate) const VARIABLE: &str = "BENCH_FEEDS";
const NAMESPACE: &str = "feeds";
const FED: &str = "fed";
const PLAIN: &str = "plain";
/// The clients of the updates, and of the batches.
const CLIENTS: [u32; 2] = [64, 4];
const BATCH_OBJECTS: u64 = 1000;

/// What is compared: a figure, its counterpart, and their unit.
const COMPARED: [[&str; 3]; 3] = [
    ["from an answer to its event at another engine", "a lone call", "ms"],
    ["updates with a feed and its readers", "without a feed", "calls/s"],
    ["a reader that catches up", "the batches that wrote", "objects/s"],
];

/// Options of the benchmark.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Options {
    /// Readers, each of one key, with a connection of its own.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=2000))]
    pub readers: u64,

    /// Keys over which the updates are spread evenly.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,

    /// The rounds.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// For each round, the figures of `COMPARED` with their counterparts.
#[derive(Debug, Serialize)]
pub struct Measured {
    rounds: Vec<[[f64; 2]; 3]>,
}

pub(crate) fn app() -> App {
    let fed = Table::new(FED).feed(Duration::from_mins(10));
    App::new()
        .table(fed)
        .table(Table::new(PLAIN).transactional())
        .async_function("add", json_async(add))
}

/// Adds one to so many counters, from the one with the number `first` on.
async fn add(ctx: &mut AsyncCtx, (table, first, count): (String, u64, u64)) -> Result<()> {
    let keys = Vec::from_iter((first..first + count).map(|key| key.to_string()));
    ctx.transaction(async |txn| {
        for (key, old) in keys.iter().zip(txn.read_many(&table, &keys).await?) {
            let old: u64 = old.and_then(|old| str::from_utf8(&old).ok()?.parse().ok()).unwrap_or(0);
            txn.write(&table, key, (old + 1).to_string()).await?;
        }
        Ok(())
    })
    .await
}

/// The engines: the first one gets the calls, and the last one the readers.
struct Engines {
    gateways: Arc<Gateways>,
    readers: Arc<Client>,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = Name { command: "feeds", title: "Change feeds" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let query = DeployQuery { namespace: Some(NAMESPACE.to_owned()), ..DeployQuery::default() };
        gateways
            .send_deployment(Request::deploy(own_binary()?, &query).env(&format!("{VARIABLE}=1")))
            .await?;
        let last = gateways.admin(gateways.cluster().engines() - 1).context("an engine is down")?;
        let readers = Arc::new(Client::of_servers([last.server().clone()]).namespace(NAMESPACE));
        let (engines, lasting) = (Engines { gateways, readers }, self.repeats.lasting());
        engines.updates(PLAIN, self.keys, Duration::from_secs(1)).await?;

        let mut rounds = Vec::new();
        in_rounds(self.repeats.rounds, async |round| {
            let delay = engines.delay(lasting).await?;
            // The loads swap their places, because each inherits the fold of the one before.
            let mut updates = [0.0; 2];
            for is_plain in [round % 2 == 0, round % 2 == 1] {
                updates[usize::from(is_plain)] = match is_plain {
                    true => engines.updates(PLAIN, self.keys, lasting).await?.rate_per_s(),
                    false => engines.updates_with_readers(self, lasting).await?,
                };
            }
            rounds.push([delay, updates, engines.catch_up(lasting).await?]);
            say(format!("round {round} of {}", self.repeats.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured { rounds })
    }
}

async fn call(gateways: &Gateways, table: &str, first: u64, count: u64) -> anyhow::Result<()> {
    let request =
        Request::invoke(&format!("{NAMESPACE}.add"), json!([table, first, count]).to_string());
    returned(gateways.client(0).context("an engine is down")?.ask(&request).await?).map(drop)
}

/// Waits for the next commit, and returns the number of its changes.
async fn next_commit(feed: &mut Feed<'_>) -> anyhow::Result<u64> {
    loop {
        let event = feed.next().await?;
        if event.kind == EventKind::Commit {
            return Ok(event.changes.len() as u64);
        }
    }
}

fn checked(calls: Calls) -> anyhow::Result<Calls> {
    calls.failure.clone().map_or(Ok(calls), |failure| Err(anyhow::Error::msg(failure)))
}

impl Engines {
    /// The medians of the time from an answer to its event, and of the time of the call, in ms. An event that
    /// comes before its answer counts as 0.
    async fn delay(&self, lasting: Duration) -> anyhow::Result<[f64; 2]> {
        let mut feed = self.readers.changes(FED, ChangesQuery::default());
        feed.next().await?;
        let (mut times, end) = (Vec::new(), Instant::now() + lasting);
        while Instant::now() < end {
            let began = Instant::now();
            let answer = async { call(&self.gateways, FED, 0, 1).await.map(|()| Instant::now()) };
            let event =
                async { timeout(UP_WITHIN, next_commit(&mut feed)).await?.map(|_| Instant::now()) };
            let (answered, heard) = tokio::try_join!(answer, event)?;
            times.push([heard - answered, answered - began].map(|time| time.as_secs_f64() * 1e3));
        }
        Ok([0, 1].map(|which| median(times.iter().map(|pair| pair[which]))))
    }

    async fn updates(
        &self,
        table: &'static str,
        keys: u64,
        lasting: Duration,
    ) -> anyhow::Result<Calls> {
        let gateways = Arc::clone(&self.gateways);
        let update = move |client, number| {
            let gateways = Arc::clone(&gateways);
            async move { call(&gateways, table, key_of(client, number, keys), 1).await }
        };
        checked(closed_loop(CLIENTS[0], lasting, update).await)
    }

    async fn updates_with_readers(
        &self,
        options: &Options,
        lasting: Duration,
    ) -> anyhow::Result<f64> {
        let (mut readers, (begun, mut all_begun)) =
            (JoinSet::new(), tokio::sync::mpsc::channel::<()>(1));
        let heard = Arc::new(AtomicU64::new(0));
        for key in 0..options.readers {
            let (client, begun, heard) =
                (Arc::clone(&self.readers), begun.clone(), Arc::clone(&heard));
            readers.spawn(async move {
                let mut feed =
                    client.changes(FED, ChangesQuery::default().key(key.to_string().as_bytes()));
                feed.next().await?;
                drop(begun);
                while heard.fetch_add(next_commit(&mut feed).await?, Relaxed) < u64::MAX {}
                anyhow::Ok(())
            });
        }
        drop(begun);
        all_begun.recv().await;

        let rate_per_s = self.updates(FED, options.keys, lasting).await?.rate_per_s();
        if let Some(ended) = readers.try_join_next() {
            ended?.context("a reader has ended")?;
        }
        anyhow::ensure!(heard.load(Relaxed) > 0, "no reader has heard of an update");
        Ok(rate_per_s)
    }

    /// The objects per second that a reader gets from the disks, and that batches have written before.
    async fn catch_up(&self, lasting: Duration) -> anyhow::Result<[f64; 2]> {
        let after = Some(self.readers.changes(FED, ChangesQuery::default()).next().await?.cursor);
        let (gateways, seed) = (Arc::clone(&self.gateways), fresh_seed());
        let batch = move |client: u32, number| {
            let (gateways, first) =
                (Arc::clone(&gateways), random_from(seed ^ u64::from(client) << 32 ^ number) >> 24);
            async move { call(&gateways, FED, first, BATCH_OBJECTS).await }
        };
        let batches = checked(closed_loop(CLIENTS[1], lasting, batch).await)?;

        let end = self.readers.changes(FED, ChangesQuery::default()).next().await?.position;
        call(&self.gateways, PLAIN, 0, 1).await?;
        let until = Instant::now() + UP_WITHIN;
        while self.readers.send(&Request::status()).await?.safe_point <= end {
            anyhow::ensure!(Instant::now() < until, "the log is not trimmed");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let (mut feed, began) = (
            self.readers.changes(FED, ChangesQuery { after, ..ChangesQuery::default() }),
            Instant::now(),
        );
        let mut objects = 0;
        for _ in 0..batches.succeeded() {
            objects += timeout(UP_WITHIN, next_commit(&mut feed)).await??;
        }
        anyhow::ensure!(
            objects == batches.succeeded() * BATCH_OBJECTS,
            "the reader has got {objects} objects"
        );
        Ok([
            objects as f64 / began.elapsed().as_secs_f64(),
            batches.rate_per_s() * BATCH_OBJECTS as f64,
        ])
    }
}

fn key_of(client: u32, number: u64, keys: u64) -> u64 {
    random_from(u64::from(client) << 32 ^ number) % keys
}

impl Measured {
    /// The medians of a figure and of its counterpart, and their ratio.
    fn cells(&self, index: usize) -> [String; 3] {
        let [own, other] =
            [0, 1].map(|which| median(self.rounds.iter().map(|it| it[index][which])));
        let ratios = Vec::from_iter(self.rounds.iter().map(|it| it[index][0] / it[index][1]));
        let ratio = Ratio::paired(&ratios).filter(|_| ratios.iter().all(|ratio| *ratio > 0.0));
        [
            digits(own),
            digits(other),
            ratio.map_or_else(|| format!("× {:.2}", own / other), |it| it.to_string()),
        ]
    }
}

impl Figures for Measured {
    fn table(&self) -> page::Table {
        let row = |(index, names): (usize, [&str; 3])| {
            names.map(str::to_owned).into_iter().chain(self.cells(index)).collect()
        };
        let rows = COMPARED.into_iter().enumerate().map(row).collect();
        page::Table::new(
            &["figure", "beside", "unit"],
            &["median", "its counterpart", "ratio"],
            rows,
        )
    }

    fn plots(&self) -> String {
        String::new()
    }

    fn summary(&self) -> Vec<String> {
        let note = "The first engine gets the calls, and the last one the readers. The load and the \
                    readers share one thread.";
        vec![note.to_owned()]
    }

    fn failed(&self) -> u64 {
        0
    }
}

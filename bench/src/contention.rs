//! The benchmark `contention`: many clients change the same objects at once. It measures how fast they are,
//! and checks that each call takes effect exactly once.

mod command;
mod functions;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_cluster::{Gateways, returned, wait_until_up};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::benchmark::own_binary;
use crate::cluster::UP_WITHIN;
use crate::early_end::in_rounds;
use crate::load::{Slowest, closed_loop, quantile_ms};
pub use command::Arguments;
pub(crate) use command::run;
use functions::Order;
pub(crate) use functions::add_to;
use verdict::Verdict;

/// The namespace of the benchmark's functions.
const NAMESPACE: &str = "contention";
/// How long a call may take before it counts as failed. With 256 clients, each call waits for 255 others.
const CALL_WITHIN: Duration = Duration::from_mins(1);
/// How long the number of dispatched orders may stay the same before the missing ones count as lost.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// How often the number of dispatched orders is polled.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How often one client is compared with many. The speed of a machine varies, so the median is used.
const PAIRS: u32 = 5;
/// The number of other items in an order.
const OTHER_ITEMS: u64 = 4;
/// The number of items from which the other items are chosen.
const ITEMS: u64 = 1000;

/// The results of one load. Each client sends its next call when it has the answer to the last one.
#[derive(Clone, Debug, Serialize)]
struct Load {
    /// Successful calls per second.
    rate_per_s: f64,
    /// The median time of successful calls.
    p50_ms: f64,
    /// The time within which 99 of 100 successful calls ended.
    p99_ms: f64,
    #[serde(flatten)]
    slowest: Slowest,
    /// The number of successful calls.
    succeeded: u64,
    /// The number of failed calls.
    failed: u64,
    /// The error of the first failed call.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// The number of effects found in the tables. It must equal `succeeded`.
    happened: u64,
}

/// The results for one number of clients.
#[derive(Clone, Debug, Serialize)]
struct Round {
    /// The number of clients.
    clients: u32,
    /// The load in which all clients add one to the same counter.
    counter: Load,
    /// The load in which each call orders five items, one of which is in all orders. A spawned function
    /// dispatches the order, and the call does not wait for it.
    orders: Load,
    /// The number of dispatched orders. It must equal the number of successful ones.
    dispatched: u64,
    /// The load in which each call prepares for 5 ms, reads a shared setting, and changes its customer and
    /// one stock.
    checkout: Load,
}

/// Two loads on one counter, measured one right after the other.
#[derive(Clone, Debug, Serialize)]
struct Pair {
    /// The load of one client.
    one: Load,
    /// The load of many clients.
    many: Load,
}

/// The same clients on one counter, and on a counter each, measured one right after the other.
#[derive(Clone, Debug, Serialize)]
struct Objects {
    /// The number of engines that get the calls.
    engines: usize,
    one: Load,
    many: Load,
}

impl Load {
    const fn verdict(&self) -> Verdict {
        Verdict::of(self.succeeded, self.failed, self.happened)
    }
}

impl Round {
    const fn verdicts(&self) -> [Verdict; 4] {
        let Self { counter, orders, dispatched, checkout, .. } = self;
        let of_spawned = Verdict::of(orders.succeeded, orders.failed, *dispatched);
        [counter.verdict(), orders.verdict(), of_spawned, checkout.verdict()]
    }
}

/// Deploys the functions, and runs a round for each number of clients. `say` gets the results of each round.
async fn run_rounds(
    gateways: &Arc<Gateways>,
    clients: &[u32],
    lasting: Duration,
    say: &dyn Fn(&Round),
) -> anyhow::Result<Vec<Round>> {
    wait_until_up(gateways, UP_WITHIN).await?;
    let query = DeployQuery { namespace: Some(NAMESPACE.to_owned()), ..DeployQuery::default() };
    gateways.deploy(&query, own_binary()?).await?;
    warm_up(gateways).await?;

    let mut rounds = Vec::new();
    in_rounds(clients.len().try_into()?, async |number| {
        let number = number as usize - 1;
        let clients = clients[number];
        let counter_name = format!("round-{number}");
        let counter = load_counter(gateways, clients, lasting, &counter_name).await?;

        let purchase = move |client, call| ("purchase", json!(order(number, client, call)));
        let mut orders = load(gateways, clients, lasting, purchase).await;
        orders.happened = count(gateways, "taken", &best_seller(number)).await?;
        let dispatched = wait_for_dispatched(gateways, number, orders.succeeded).await?;

        let item = counter_name.clone();
        let buy = move |client, _| ("checkout", json!([format!("customer-{client}"), item]));
        let mut checkout = load(gateways, clients, lasting, buy).await;
        checkout.happened = count(gateways, "taken", &counter_name).await?;

        let round = Round { clients, counter, orders, dispatched, checkout };
        say(&round);
        rounds.push(round);
        Ok(())
    })
    .await?;
    Ok(rounds)
}

/// Compares one client with `many` clients on one counter, several times. Call this after [`run_rounds`],
/// which deploys the functions.
async fn compare(
    gateways: &Arc<Gateways>,
    many: u32,
    lasting: Duration,
) -> anyhow::Result<Vec<Pair>> {
    let mut pairs = Vec::new();
    in_rounds(PAIRS, async |number| {
        let one = load_counter(gateways, 1, lasting, &format!("one-{number}")).await?;
        let many = load_counter(gateways, many, lasting, &format!("many-{number}")).await?;
        pairs.push(Pair { one, many });
        Ok(())
    })
    .await?;
    Ok(pairs)
}

/// Compares one counter with many, several times for one engine and for all. Call this after [`run_rounds`].
async fn compare_objects(
    gateways: &Arc<Gateways>,
    clients: u32,
    lasting: Duration,
) -> anyhow::Result<Vec<Objects>> {
    let mut all = Vec::new();
    in_rounds(2 * PAIRS, async |number| {
        let engines = if number.is_multiple_of(2) { gateways.cluster().engines() } else { 1 };
        let counters = async |objects| {
            let name =
                move |client: u32| format!("{objects}-objects-{number}-{}", client % objects);
            let add_one = move |client, _| ("bump", json!(name(client)));
            let mut load = load_on(gateways, engines, clients, lasting, add_one).await;
            for client in 0..objects {
                load.happened += count(gateways, "tally", &name(client)).await?;
            }
            anyhow::Ok(load)
        };
        all.push(Objects { engines, one: counters(1).await?, many: counters(clients).await? });
        Ok(())
    })
    .await?;
    Ok(all)
}

/// Runs clients that keep adding one to the counter `name`. Then reads the counter.
async fn load_counter(
    gateways: &Arc<Gateways>,
    clients: u32,
    lasting: Duration,
    name: &str,
) -> anyhow::Result<Load> {
    let input = json!(name);
    let add_one = move |_, _| ("bump", input.clone());
    let mut load = load(gateways, clients, lasting, add_one).await;
    load.happened = count(gateways, "tally", name).await?;
    Ok(load)
}

/// Sends some calls, so that every engine starts its workers.
async fn warm_up(gateways: &Arc<Gateways>) -> anyhow::Result<()> {
    let add_one = |client, _| ("bump", json!(format!("warm-up-{client}")));
    let Load { failed, failure, .. } = load(gateways, 32, Duration::from_secs(1), add_one).await;
    anyhow::ensure!(failed == 0, "the first calls failed: {}", failure.unwrap_or_default());
    Ok(())
}

/// The item that is in all orders of a round. Rounds share no count, because a call without an answer can
/// take effect during a later round.
fn best_seller(round: usize) -> String {
    format!("best-seller-{round}")
}

/// The counter of a round's dispatched orders.
fn dispatched_counter(round: usize) -> String {
    format!("dispatched-{round}")
}

/// The order that a client places with its call of this number.
fn order(round: usize, client: u32, call: u64) -> Order {
    let mut items = vec![best_seller(round)];
    for index in 0..OTHER_ITEMS {
        let item = (u64::from(client) * 7 + call * OTHER_ITEMS + index) % ITEMS;
        items.push(format!("item-{item:03}"));
    }
    Order { id: format!("{round}-{client}-{call}"), items, counter: dispatched_counter(round) }
}

/// Runs clients that each send the next call when they have the answer to the last one. `next_call` returns
/// the function to call and its input. Its arguments are the number of the client and the number of the call.
async fn load(
    gateways: &Arc<Gateways>,
    clients: u32,
    lasting: Duration,
    next_call: impl Fn(u32, u64) -> (&'static str, serde_json::Value) + Clone + Send + 'static,
) -> Load {
    load_on(gateways, gateways.cluster().engines(), clients, lasting, next_call).await
}

/// Like [`load`], with only so many of the engines.
async fn load_on(
    gateways: &Arc<Gateways>,
    engines: usize,
    clients: u32,
    lasting: Duration,
    next_call: impl Fn(u32, u64) -> (&'static str, serde_json::Value) + Clone + Send + 'static,
) -> Load {
    let gateways = Arc::clone(gateways);
    let call = move |client: u32, call: u64| {
        let gateways = Arc::clone(&gateways);
        let (function, input) = next_call(client, call);
        async move {
            let engine = client as usize % engines;
            invoke(&gateways, engine, function, &input).await.map(drop)
        }
    };
    let calls = closed_loop(clients, lasting, call).await;

    Load {
        rate_per_s: calls.rate_per_s(),
        p50_ms: quantile_ms(&calls.latency_us, 0.5),
        p99_ms: quantile_ms(&calls.latency_us, 0.99),
        slowest: Slowest::of(&calls.latency_us),
        succeeded: calls.succeeded(),
        failed: calls.failed,
        failure: calls.failure,
        happened: 0,
    }
}

/// Sends a call to one engine, and does not repeat it.
async fn invoke(
    gateways: &Gateways,
    engine: usize,
    function: &str,
    input: &serde_json::Value,
) -> anyhow::Result<Bytes> {
    let client = gateways.client(engine).context("the engine is down")?;
    let call = Request::invoke(&format!("{NAMESPACE}.{function}"), input.to_string());
    let outcome = client.ask(&call.linearizable().deadline(CALL_WITHIN)).await;
    Ok(returned(outcome.with_context(|| function.to_owned())?)?.result)
}

/// Calls a function that returns a number.
async fn count(gateways: &Gateways, function: &str, input: &str) -> anyhow::Result<u64> {
    let count = invoke(gateways, 0, function, &json!(input)).await?;
    serde_json::from_slice(&count).with_context(|| format!("{function} answered {count:?}"))
}

/// Waits until this many orders are dispatched, or until their number stops growing. Returns the number.
async fn wait_for_dispatched(
    gateways: &Gateways,
    round: usize,
    expected: u64,
) -> anyhow::Result<u64> {
    let mut last_count = 0;
    let mut last_progress = Instant::now();
    loop {
        let count = count(gateways, "tally", &dispatched_counter(round)).await?;
        if count > last_count {
            (last_count, last_progress) = (count, Instant::now());
        }
        if count >= expected || last_progress.elapsed() > STUCK_AFTER {
            return Ok(count);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

//! Functions that do a given amount of work for benchmarks, and [`Deployed`], which deploys and calls them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon::{App, AsyncCtx, Ctx, Function, Order, Result, Table, json as handler, json_async};
use halfmoon_api::{Outcome, Request, Returned};
use halfmoon_cluster::{Gateways, returned};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::declare;
use crate::benchmark::own_binary;
use crate::demo::{Protocol, deploy_stored, fresh_seed};
use crate::random::random_from;

/// The table of values.
const VALUES: &str = "bench_values";
/// The table of values with `Order::Relaxed`: others may see writes to different values in another order.
pub(crate) const RELAXED: &str = "bench_relaxed";
/// The table of values that transactions change.
const UPDATED: &str = "bench_updated";
/// The table whose size is an option.
const OBJECTS: &str = "bench_objects";
/// The size of a value in that table.
const OBJECT_BYTES: usize = 512;
/// The number of values in each other table.
pub(crate) const VALUE_COUNT: u64 = 2000;
/// The number of large values of which ranges are written, and the size of each.
pub(crate) const BOOKS: u64 = 6;
pub(crate) const BOOK_BYTES: u64 = 4 << 20;
/// The usual size of a value.
pub(crate) const VALUE_BYTES: usize = 256;
/// The number of values that one call of `fill` writes.
const VALUES_PER_FILL: u64 = 200;
/// The most calls of `fill` at once.
const FILLS_MAX: usize = 10;
/// How long one call of `fill` may take.
const FILL_WITHIN: Duration = Duration::from_mins(2);
/// How long a call may take before it counts as failed.
const CALL_WITHIN: Duration = Duration::from_secs(30);

/// The values that a function reads and writes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Values {
    /// Whether the values are in the table with `Order::Relaxed`.
    pub(crate) is_relaxed: bool,
    /// The size of each value.
    pub(crate) bytes: usize,
    /// The number of values, at most [`VALUE_COUNT`].
    pub(crate) count: u64,
}

/// The input of `mix`: reads and writes of values. The seed chooses the values.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadsAndWrites {
    pub(crate) seed: u64,
    pub(crate) operations: u32,
    /// How many of 100 operations are reads.
    pub(crate) reads_percent: u32,
    /// How much longer each operation takes, in µs, as if the values were in a store outside the cluster.
    pub(crate) store_us: u64,
    pub(crate) values: Values,
}

/// The input of `external`: reads and writes of an external store, with the appends that the paper's version
/// of a protocol makes around them. Each request to the store is a pause of `work.store_us`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct External {
    pub(crate) work: ReadsAndWrites,
    pub(crate) protocol: Protocol,
}

/// The result of `external`: how long each of its appends and pauses has taken, in µs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExternalTimes {
    pub(crate) appends_us: Vec<f64>,
    pub(crate) pauses_us: Vec<f64>,
}

/// One part of an operation on an external store.
#[derive(Clone, Copy)]
enum Part {
    /// The request to the store.
    Store,
    /// The log is searched for the newest version of the value.
    LookUp,
    /// A record is appended that has this many bytes of the function.
    Append(usize),
}

/// The input of `fill`: the values that the call writes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Fill {
    /// The number of the first value.
    first: u64,
    values: Values,
}

/// The input of `fragile`, a function whose first attempt can be told to crash.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Fragile {
    pub(crate) seed: u64,
    /// The number of operations. Each one reads a value, writes one, and records the answer of a service.
    pub(crate) operations: u32,
    /// How long the service takes to answer, in µs.
    pub(crate) service_us: u64,
    /// The number of operations before the crash, if there is one.
    pub(crate) crashes_after: Option<u32>,
}

/// An operation that a function can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation {
    Read,
    Write,
    /// A call of a function that does nothing.
    Call,
    /// A side effect, whose result is recorded.
    SideEffect,
}

/// The input of `timed`: an operation that is repeated, and timed each time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Timed {
    pub(crate) seed: u64,
    pub(crate) operation: Operation,
    pub(crate) times: u32,
}

impl Operation {
    /// The name in figures.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Call => "call",
            Self::SideEffect => "side effect",
        }
    }
}

impl ReadsAndWrites {
    /// Whether the operation with this number is a read.
    fn is_read(&self, number: u32) -> bool {
        // The reads are spread evenly over a cycle of 100 operations. Each call begins at a random place in
        // the cycle. So all calls have nearly the same number of reads, and loads can be compared after a
        // short time.
        let operation = random_from(self.seed) % 100 + u64::from(number);
        let reads_before = |operation: u64| operation * u64::from(self.reads_percent) / 100;
        reads_before(operation + 1) > reads_before(operation)
    }
}

impl Values {
    /// The values that most benchmarks use.
    pub(crate) const USUAL: Self =
        Self { is_relaxed: false, bytes: VALUE_BYTES, count: VALUE_COUNT };
    /// The usual values, in the table with `Order::Relaxed`.
    pub(crate) const RELAXED: Self = Self { is_relaxed: true, ..Self::USUAL };

    const fn table(self) -> &'static str {
        if self.is_relaxed { RELAXED } else { VALUES }
    }
}

/// Adds the tables and the functions to an application.
pub(crate) fn add_to(app: App) -> App {
    app.table(Table::new(VALUES))
        .table(declare(RELAXED).order(Order::Relaxed))
        .table(Table::new(UPDATED).transactional())
        .table(Table::new(OBJECTS).transactional())
        .async_function("nothing", async |_: &mut AsyncCtx, _: &[u8]| Ok(Vec::new()))
        .async_function("read_and_write", json_async(read_and_write))
        .async_function("steps", json_async(steps))
        .async_function("update", json_async(update))
        .function_with(Function::new_async("ten_writes", json_async(ten_writes)).batched())
        .function_with(
            Function::new_async("ten_reads_and_writes", json_async(ten_reads_and_writes)).batched(),
        )
        .function_with(Function::new_async("read_objects", json_async(read_objects)).read_only())
        .async_function("update_one", json_async(update_one))
        .async_function("update_sized", json_async(update_sized))
        .async_function("write_range", json_async(write_range))
        .async_function("update_object", json_async(update_object))
        .function_with(Function::new_async("fill_objects", json_async(fill_objects)).batched())
        .function_with(Function::new("pause", handler(pause)).concurrency(1))
        .function("mix", handler(mix))
        .function("external", handler(external))
        .function("timed", handler(timed))
        .function("fragile", handler(fragile))
        .function("fill", handler(fill))
}

/// The key of the value that this random number chooses.
fn key(random: u64) -> String {
    format!("{:04}", random % VALUE_COUNT)
}

/// Reads a value, and writes another one.
async fn read_and_write(ctx: &mut AsyncCtx, seed: u64) -> Result<()> {
    ctx.read(VALUES, key(random_from(seed))).await?;
    ctx.write(VALUES, key(random_from(!seed)), [7; VALUE_BYTES]).await
}

/// Keeps its place for this many ms.
fn pause(_: &mut Ctx, ms: u64) -> Result<()> {
    std::thread::sleep(Duration::from_millis(ms));
    Ok(())
}

/// Does a sequence of reads and writes, with the given share of reads.
fn mix(ctx: &mut Ctx, work: ReadsAndWrites) -> Result<()> {
    let table = work.values.table();
    for number in 0..work.operations {
        // The pause stands for one request to an external store. Each operation would make one such request,
        // whatever the protocol.
        std::thread::sleep(Duration::from_micros(work.store_us));
        let random = random_from(work.seed ^ u64::from(number)) % work.values.count;
        if work.is_read(number) {
            ctx.read(table, key(random))?;
        } else {
            ctx.write(table, key(random), vec![7; work.values.bytes])?;
        }
    }
    Ok(())
}

/// Does reads and writes as the paper's system does, with the real log, and pauses in place of the store.
fn external(ctx: &mut Ctx, External { work, protocol }: External) -> Result<ExternalTimes> {
    use Part::{Append, LookUp, Store};

    let mut times = ExternalTimes::default();
    for number in 0..work.operations {
        // A logged read has its value in the record. A write has only its beginning and its end there.
        let parts: &[Part] = match (protocol, work.is_read(number)) {
            (Protocol::Boki | Protocol::HalfmoonWrite, true) => &[Store, Append(work.values.bytes)],
            (Protocol::Boki | Protocol::HalfmoonRead, false) => &[Append(0), Store, Append(0)],
            (Protocol::HalfmoonRead, true) => &[LookUp, Store],
            (Protocol::HalfmoonWrite | Protocol::Unlogged | Protocol::Auto, _) => &[Store],
        };

        for part in parts {
            let begin = Instant::now();
            let took_us = || begin.elapsed().as_secs_f64() * 1e6;
            match *part {
                Store => {
                    std::thread::sleep(Duration::from_micros(work.store_us));
                    times.pauses_us.push(took_us());
                }
                LookUp => drop(
                    ctx.read(work.values.table(), key(random_from(work.seed ^ u64::from(number))))?,
                ),
                Append(bytes) => {
                    ctx.side_effect(|| vec![7; bytes])?;
                    times.appends_us.push(took_us());
                }
            }
        }
    }
    Ok(times)
}

/// Changes a value in one transaction.
async fn update(ctx: &mut AsyncCtx, seed: u64) -> Result<()> {
    ctx.update(UPDATED, key(random_from(seed)), |_| vec![7; VALUE_BYTES]).await.map(drop)
}

/// Replaces a value of this size, which cannot be compressed, in one transaction.
async fn update_sized(ctx: &mut AsyncCtx, (seed, bytes): (u64, usize)) -> Result<()> {
    let value = noise(seed, bytes);
    let key = format!("{bytes}/{}", key(random_from(seed)));
    ctx.update(UPDATED, key, |_| value.clone()).await.map(drop)
}

/// The same for one object that all calls want.
async fn update_one(ctx: &mut AsyncCtx, (seed, bytes): (u64, usize)) -> Result<()> {
    let value = noise(seed, bytes);
    ctx.update(UPDATED, "one", |_| value.clone()).await.map(drop)
}

/// Bytes that cannot be compressed.
pub(crate) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    for (word, number) in value.as_chunks_mut().0.iter_mut().zip(0..) {
        *word = random_from(seed ^ number).to_le_bytes();
    }
    value
}

/// The number of a value of this size, and the offset of a word in it. Values that are longer than
/// [`BOOK_BYTES`] are fewer, so that they take no more memory.
pub(crate) fn word_in_book(seed: u64, bytes: u64) -> (u64, u64) {
    let books = (BOOKS * BOOK_BYTES / bytes).clamp(1, BOOKS);
    (random_from(seed) % books, random_from(!seed) % (bytes / 8) * 8)
}

/// Adds one to a word of a value of this size, in one transaction. The first such call makes the value.
async fn write_range(ctx: &mut AsyncCtx, (seed, bytes): (u64, u64)) -> Result<()> {
    let (book, offset) = word_in_book(seed, bytes);
    let (key, offset) = (format!("book/{bytes}/{book}"), offset as usize);
    ctx.transaction(async |txn| match txn.read(UPDATED, &key).await? {
        Some(book) => {
            let word = book.views::<u64>()?[offset / 8].wrapping_add(1);
            txn.write_at(UPDATED, &key, offset, word.to_ne_bytes()).await
        }
        None => txn.write(UPDATED, &key, noise(seed, bytes as usize)).await,
    })
    .await
}

/// The key of the object with this number. Neighbours are far apart, as keys of users are.
fn object_key(number: u64) -> String {
    format!("{:016x}", random_from(number))
}

/// A value that cannot be compressed.
fn object_value(seed: u64) -> Vec<u8> {
    let words = std::iter::successors(Some(seed), |word| Some(random_from(*word)));
    words.flat_map(u64::to_le_bytes).take(OBJECT_BYTES).collect()
}

/// Reads ten of the first `objects` objects, one after the other.
async fn read_objects(ctx: &mut AsyncCtx, (seed, objects): (u64, u64)) -> Result<()> {
    for number in 0..10 {
        let found = ctx.read(OBJECTS, object_key(random_from(seed ^ number) % objects)).await?;
        assert!(found.is_some(), "all objects were written");
    }
    Ok(())
}

/// Changes one of the first `objects` objects, in a transaction.
async fn update_object(ctx: &mut AsyncCtx, (seed, objects): (u64, u64)) -> Result<()> {
    let key = object_key(random_from(seed) % objects);
    ctx.update(OBJECTS, key, |_| object_value(seed)).await.map(drop)
}

/// Writes [`VALUES_PER_FILL`] objects, beginning with number `first`.
async fn fill_objects(ctx: &mut AsyncCtx, first: u64) -> Result<()> {
    for number in first..first + VALUES_PER_FILL {
        ctx.write(OBJECTS, object_key(number), object_value(number)).await?;
    }
    Ok(())
}

/// The keys of ten values that belong together, like the state of a virtual object in Restate. The seed
/// chooses one of [`VALUE_COUNT`] such groups.
fn group(seed: u64) -> impl Iterator<Item = String> {
    let group = key(random_from(seed));
    (0..10).map(move |number| format!("{group}/{number}"))
}

/// Writes ten values, one after the other.
async fn ten_writes(ctx: &mut AsyncCtx, seed: u64) -> Result<()> {
    for key in group(seed) {
        ctx.write(VALUES, key, [7; VALUE_BYTES]).await?;
    }
    Ok(())
}

/// Reads a value and then writes it, ten times.
async fn ten_reads_and_writes(ctx: &mut AsyncCtx, seed: u64) -> Result<()> {
    for key in group(seed) {
        ctx.read(VALUES, &key).await?;
        ctx.write(VALUES, &key, [7; VALUE_BYTES]).await?;
    }
    Ok(())
}

/// Runs `count` side effects. The result of each is recorded as a step.
async fn steps(ctx: &mut AsyncCtx, count: u32) -> Result<()> {
    for number in 0..count {
        ctx.side_effect(async { number.to_le_bytes().to_vec() }).await?;
    }
    Ok(())
}

/// Does operations that each read, write, and ask a simulated service. In the first attempt, the process
/// exits after `crashes_after` operations, if that is set.
fn fragile(ctx: &mut Ctx, work: Fragile) -> Result<()> {
    let crash_if_due = |ctx: &Ctx, done: u32| {
        if ctx.attempt() == 1 && work.crashes_after == Some(done) {
            std::process::exit(1);
        }
    };

    for number in 0..work.operations {
        crash_if_due(ctx, number);
        let seed = work.seed ^ u64::from(number);
        ctx.read(VALUES, key(random_from(seed)))?;
        ctx.write(VALUES, key(random_from(!seed)), [7; VALUE_BYTES])?;
        ctx.side_effect(|| {
            std::thread::sleep(Duration::from_micros(work.service_us));
            vec![7]
        })?;
    }
    crash_if_due(ctx, work.operations);
    Ok(())
}

/// Returns how long each operation has taken, in ns. A second attempt may return other times, because they
/// are not recorded.
fn timed(ctx: &mut Ctx, work: Timed) -> Result<Vec<u64>> {
    let mut times_ns = Vec::new();
    for number in 0..work.times {
        let key = key(random_from(work.seed ^ u64::from(number)));
        let begin = Instant::now();
        match work.operation {
            Operation::Read => drop(ctx.read(VALUES, key)?),
            Operation::Write => ctx.write(VALUES, key, [7; VALUE_BYTES])?,
            Operation::Call => drop(ctx.call("nothing", [])?),
            Operation::SideEffect => drop(ctx.side_effect(|| vec![7])?),
        }
        times_ns.push(u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX));
    }
    Ok(times_ns)
}

/// Writes [`VALUES_PER_FILL`] values, beginning with number `first`.
fn fill(ctx: &mut Ctx, Fill { first, values }: Fill) -> Result<()> {
    for number in first..first + VALUES_PER_FILL {
        ctx.write(values.table(), key(number), vec![7; values.bytes])?;
    }
    Ok(())
}

/// The functions, deployed once for each protocol.
pub(crate) struct Deployed {
    pub(crate) gateways: Arc<Gateways>,
    /// A number that differs between runs.
    pub(crate) seed: u64,
}

impl Deployed {
    /// Deploys the functions under these protocols, and writes the values.
    pub(crate) async fn new(
        gateways: Arc<Gateways>,
        protocols: &[Protocol],
        values: Values,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Arc<Self>> {
        let binary = own_binary()?;
        for protocol in protocols {
            crate::demo::deploy(&gateways, *protocol, binary.clone()).await?;
            fill_all(&gateways, *protocol, values).await?;
            say(format!("{}: deployed, and {} values written", protocol.name(), values.count));
        }
        Ok(Arc::new(Self { gateways, seed: fresh_seed() }))
    }

    /// Like [`Self::new`] with all protocols, but [`Values::RELAXED`] are in the database at `address`.
    pub(crate) async fn stored(
        gateways: Arc<Gateways>,
        address: &str,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Arc<Self>> {
        let binary = own_binary()?;
        for protocol in Protocol::FIXED {
            deploy_stored(&gateways, protocol, binary.clone(), &[RELAXED], address).await?;
            fill_all(&gateways, protocol, Values::RELAXED).await?;
            say(format!("{}: deployed, and {VALUE_COUNT} values written", protocol.name()));
        }
        Ok(Arc::new(Self { gateways, seed: fresh_seed() }))
    }

    /// Writes this many objects into the table whose size is an option.
    pub(crate) async fn fill_objects(&self, objects: u64) -> anyhow::Result<()> {
        let call = |first| Protocol::HalfmoonRead.call("fill_objects", &json!(first));
        fill_by(&self.gateways, objects, call).await
    }

    /// The directory of the cluster, if it is on this machine.
    pub(crate) fn directory(&self) -> Option<&Path> {
        self.gateways.cluster().directory()
    }

    /// Reads and writes values in one call. The seed has to differ between the calls of a run.
    pub(crate) fn read_and_write(
        self: &Arc<Self>,
        protocol: Protocol,
        work: ReadsAndWrites,
    ) -> impl Future<Output = anyhow::Result<()>> + Send + use<> {
        let deployed = Arc::clone(self);
        let input = json!(ReadsAndWrites { seed: random_from(self.seed ^ work.seed), ..work });
        async move { deployed.call(protocol, "mix", &input).await.map(drop) }
    }

    /// Calls a function once.
    pub(crate) async fn call(
        &self,
        protocol: Protocol,
        function: &str,
        input: &Value,
    ) -> anyhow::Result<Returned> {
        self.send(protocol.call(function, input)).await
    }

    /// Sends a call once.
    pub(crate) async fn send(&self, call: Request<Outcome>) -> anyhow::Result<Returned> {
        let call = call.timeout(CALL_WITHIN);
        returned(self.gateways.ask(&call).await.with_context(|| format!("{call:?}"))?)
    }
}

/// Writes all values under a protocol, with many calls at once.
async fn fill_all(
    gateways: &Arc<Gateways>,
    protocol: Protocol,
    values: Values,
) -> anyhow::Result<()> {
    let call = |first| protocol.call("fill", &json!(Fill { first, values }));
    fill_by(gateways, values.count, call).await
}

/// Writes `count` values. `call` gets the number of the first value of each call.
async fn fill_by(
    gateways: &Arc<Gateways>,
    count: u64,
    call: impl Fn(u64) -> Request<Outcome>,
) -> anyhow::Result<()> {
    let mut running = JoinSet::new();
    for number in 0..count.div_ceil(VALUES_PER_FILL) {
        if running.len() >= FILLS_MAX {
            running.join_next().await.transpose()?.transpose()?;
        }
        let (gateways, call) = (Arc::clone(gateways), call(number * VALUES_PER_FILL));
        running.spawn(async move { gateways.invoke(&call, FILL_WITHIN).await.map(drop) });
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    Ok(())
}

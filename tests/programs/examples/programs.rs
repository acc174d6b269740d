//! The functions that carry out a [`Program`].

use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::time::{Duration, SystemTime};

use halfmoon::limits::KEY_MAX_BYTES;
use halfmoon::{
    App, AsyncCtx, Ctx, Error, Function, Order, Prefer, Protocol, Refusal, Result, Txn, Value,
};
use halfmoon_programs::{
    Access, Action, Books, End, KEYS, NUMBERS, Object, Op, Program, Report, Stamp, Table, WAITS,
};

/// The bytes of a range that [`Action::Amend`] writes. Some take a buffer, and the last one may not.
const RANGE_BYTES: usize = 1500;
/// The most ranges of one [`Action::Scatter`].
const SCATTERED_MAX: usize = 300;
/// The table with turns, counters, and the last number that each client has drawn.
const BOOKS: &str = "books";
/// The key of the counter that all transactions of a namespace change.
const TRANSACTIONS: &str = "transactions";

/// A table with the default settings, and the key of its counter.
const TALLIES: (&str, &str) = ("tallies", "all");

/// The key of the counter of scheduled runs that should not have happened.
const WRONG_RUNS: &str = "wrong runs";

/// The watched table.
const PROMISES: &str = "promises";
/// The pause of [`Op::RetryLater`]. No caller waits for that long.
const LONG_PAUSE: Duration = Duration::from_millis(5500);
/// Later attempts do not fail on purpose. With several operations that may fail, a call could need dozens of
/// attempts, and the pauses between those grow to half a minute.
const UNLUCKY_ATTEMPTS_MAX: u32 = 12;

/// Runs a program, unless its turn has been taken.
fn run(ctx: &mut Ctx, program: Program) -> Result<Report> {
    let Program { client, number, ops, end, .. } = program;
    if end == End::Look {
        return Ok(Report { number, ..carry_out(ctx, (client, ops))? });
    }

    let turn = format!("turn/{client}");
    let last: Report = ctx.read_json(BOOKS, &turn)?.unwrap_or_default();
    if last.number >= number {
        return Ok(Report { is_repeat: true, ..last });
    }

    let report = Report { number, ..carry_out(ctx, (client, ops))? };
    ctx.write_json(BOOKS, &turn, &report)?;
    if end == End::Fail {
        return Err(Error::app(serde_json::to_string(&report).map_err(Error::app)?));
    }
    Ok(report)
}

/// Carries out the operations of a client.
fn carry_out(ctx: &mut Ctx, (client, ops): (u32, Vec<Op>)) -> Result<Report> {
    let mut run = Run::of(client);
    for op in ops {
        run.operate(ctx, op)?;
    }
    Ok(run.report)
}

/// Carries out the accesses of a client, as an async function.
async fn carry_out_async(
    ctx: &mut AsyncCtx,
    (client, accesses): (u32, Vec<Access>),
) -> Result<Report> {
    let mut run = Run::of(client);
    for (object, action) in accesses {
        let (table, key) = run.place(object);
        match action {
            Action::Read => drop(run.see(object, ctx.read(table, key).await?)?),
            Action::Write(stamp) => ctx.write(table, key, stamp.value()).await?,
            Action::Delete => ctx.delete(table, key).await?,
            Action::Bump | Action::Amend | Action::Scatter => {
                let old = run.see(object, ctx.read(table, &key).await?)?;
                ctx.write(table, key, action.after(old).value()).await?;
            }
        }
    }
    Ok(run.report)
}

/// Counts a message as received.
fn receive(ctx: &mut Ctx, client: u32) -> Result<()> {
    count(ctx, &format!("received/{client}"))
}

/// Sleeps, and then resolves a promise with its own key.
fn keep_promise(ctx: &mut Ctx, (key, ms): (String, u16)) -> Result<()> {
    ctx.sleep(Duration::from_millis(ms.into()))?;
    ctx.resolve(PROMISES, &key, &key).map(drop)
}

/// Spawns [`keep_promise`], and waits for it without a deadline.
fn await_promise(ctx: &mut Ctx, ms: u16) -> Result<()> {
    let key = ctx.uuid()?.to_string();
    ctx.spawn("keep_promise", serde_json::to_vec(&(&key, ms)).map_err(Error::app)?)?;
    if ctx.promise(PROMISES, &key, None)?.as_deref() != Some(key.as_bytes()) {
        return Err(Error::app("a promise has another value"));
    }
    ctx.delete(PROMISES, &key)
}

/// Sleeps, and checks that it is not woken early.
fn sleep(ctx: &mut Ctx, ms: u16) -> Result<()> {
    let deadline = ctx.after(Duration::from_millis(ms.into()))?;
    ctx.wait(&[], deadline)?;
    if ctx.now()? < deadline {
        return Err(Error::app("a sleep has ended early"));
    }
    Ok(())
}

/// Sleeps, and then carries out the operations of a client.
fn carry_out_later(ctx: &mut Ctx, (ms, client, ops): (u16, u32, Vec<Op>)) -> Result<Report> {
    sleep(ctx, ms)?;
    carry_out(ctx, (client, ops))
}

/// Sleeps, unless it is cancelled, and then counts a message as received.
fn receive_later(ctx: &mut Ctx, (client, ms): (u32, u16)) -> Result<()> {
    match sleep(ctx, ms) {
        Ok(()) | Err(Error::Cancelled) => receive(ctx, client),
        Err(error) => Err(error),
    }
}

/// Counts a message as received, unless it has begun before its time.
fn receive_at(ctx: &mut Ctx, (client, time): (u32, SystemTime)) -> Result<()> {
    if ctx.now()? < time { Ok(()) } else { receive(ctx, client) }
}

/// Runs by a schedule, and checks its planned time against the clock, and against that of the last run.
fn beat(ctx: &mut Ctx, planned: &[u8]) -> Result<Vec<u8>> {
    let time = humantime::parse_rfc3339(&String::from_utf8_lossy(planned)).map_err(Error::app);
    let is_new = ctx.read(BOOKS, "beat")?.is_none_or(|last| *last < *planned);
    let now = ctx.now()?;
    if !is_new || !time.is_ok_and(|time| time <= now) {
        count(ctx, WRONG_RUNS)?;
    }
    ctx.write(BOOKS, "beat", planned).map(|()| Vec::new())
}

/// Reads the counters of a client.
fn books(ctx: &mut Ctx, client: u32) -> Result<Books> {
    let last: Report = ctx.read_json(BOOKS, format!("turn/{client}"))?.unwrap_or_default();
    let tallies = ctx.read_json(TALLIES.0, TALLIES.1)?.unwrap_or_default();
    let mut counter = |key: &str| ctx.read_json(BOOKS, key).map(Option::unwrap_or_default);
    Ok(Books {
        turn: last.number,
        sent: counter(&format!("sent/{client}"))?,
        received: counter(&format!("received/{client}"))?,
        transactions: counter(TRANSACTIONS)?,
        tallies,
        wrong_runs: counter(WRONG_RUNS)?,
    })
}

/// Adds one to a counter.
fn count(ctx: &mut Ctx, key: &str) -> Result<()> {
    ctx.update(BOOKS, key, one_more).map(drop)
}

fn transact_widely(txn: &mut Txn<'_>) -> Result<()> {
    let keys = Vec::from_iter((0..300).map(|copy| format!("copy/{copy}")));
    let mut tables = vec![(BOOKS, &keys[..])];
    tables.extend(has_waits().then_some((PROMISES, &keys[..100])));

    let mut copies = Vec::new();
    for (table, keys) in &tables {
        copies.extend(txn.read_many(table, keys)?);
    }
    if copies.iter().any(|copy| copy.as_deref() != copies[0].as_deref()) {
        return Err("the copies of a wide transaction differ".into());
    }
    let count = one_more(txn.read(BOOKS, TRANSACTIONS)?.as_deref());
    txn.write(BOOKS, TRANSACTIONS, &count)?;
    for (table, keys) in tables {
        keys.iter().try_for_each(|key| txn.write(table, key, &count))?;
    }
    Ok(())
}

/// Whether this binary has functions that wait, and the watched table.
fn has_waits() -> bool {
    std::hint::black_box(&WAITS).ends_with(b"1")
}

fn one_more(counter: Option<&[u8]>) -> Vec<u8> {
    let old: Option<u64> = counter.and_then(|bytes| serde_json::from_slice(bytes).ok());
    (old.unwrap_or(0) + 1).to_string().into_bytes()
}

/// A number that differs between attempts.
fn chance() -> u64 {
    RandomState::new().hash_one(0)
}

/// Whether this attempt fails at an operation that may fail.
fn is_unlucky(ctx: &Ctx) -> bool {
    ctx.attempt() <= UNLUCKY_ATTEMPTS_MAX && chance().is_multiple_of(2)
}

/// The operations of one function, while they are carried out.
struct Run {
    client: u32,
    report: Report,
}

impl Run {
    fn of(client: u32) -> Self {
        Self { client, report: Report::default() }
    }

    fn operate(&mut self, ctx: &mut Ctx, op: Op) -> Result<()> {
        match op {
            Op::Access(access) => self.access(ctx, access)?,
            Op::ReadLatest(object) => {
                let (table, key) = self.place(object);
                self.see(object, ctx.read_latest(table, key)?)?;
            }
            Op::ReadMany(table, keys) => self.read_many(ctx, table, &keys)?,
            Op::WriteDraft(object, stamp) => {
                let ((table, key), value) = (self.place(object), stamp.value());
                let mut draft = ctx.draft(value.len())?;
                draft.copy_from_slice(&value);
                ctx.write_draft(table, key, draft)?;
            }
            Op::Fence => ctx.fence()?,
            Op::Transaction(accesses) => {
                let client = self.client;
                self.add(ctx.transaction(|txn| Self::of(client).transact(txn, &accesses))?);
            }
            Op::Refused(accesses) => self.transact_in_vain(ctx, &accesses)?,
            Op::WideTransaction => ctx.transaction(transact_widely)?,
            Op::Tally(between) => self.tally(ctx, between)?,
            Op::Call(ops) => self.add(ctx.call_json("carry_out", &(self.client, ops))?),
            Op::Parallel(lists) => self.call_at_once(ctx, lists)?,
            Op::Spawn => {
                count(ctx, &format!("sent/{}", self.client))?;
                ctx.spawn("receive", self.client.to_string())?;
            }
            Op::Now => self.report.times_ns.push(ctx.now_ns()?),
            Op::Random => self.draw(ctx, |ctx| Ok(ctx.random()?.to_string()))?,
            Op::Uuid => self.draw(ctx, |ctx| Ok(ctx.uuid()?.to_string()))?,
            Op::SideEffect => {
                self.draw(ctx, |ctx| ctx.side_effect_json(|| chance().to_string()))?;
            }
            Op::NamedEffect => self.draw(ctx, |ctx| {
                ctx.name_next_effect("chance").try_side_effect_json(|| Ok(chance().to_string()))
            })?,
            Op::Retry if is_unlucky(ctx) => return Err(Error::retry("as planned")),
            Op::Crash if is_unlucky(ctx) => std::process::exit(1),
            Op::RetryLater if is_unlucky(ctx) => {
                return Err(Error::retry_after(LONG_PAUSE, "as planned"));
            }
            Op::Retry | Op::RetryLater | Op::Crash => {}
            Op::Sleep(ms) => sleep(ctx, ms)?,
            Op::Promise(ms) => await_promise(ctx, ms)?,
            Op::Scan(table) => self.scan(ctx, table)?,
            Op::Child(ms, ops) => self.call_child(ctx, ms, &ops)?,
            Op::Unjoined(ms) => {
                count(ctx, &format!("sent/{}", self.client))?;
                drop(ctx.begin_call("receive_later", serde_json::to_vec(&(self.client, ms))?)?);
            }
            Op::SpawnAt(ms) => {
                count(ctx, &format!("sent/{}", self.client))?;
                let time = ctx.after(Duration::from_millis(ms.into()))?;
                ctx.spawn_at(time, "receive_at", serde_json::to_vec(&(self.client, time))?)?;
            }
        }
        Ok(())
    }

    fn tally(&mut self, ctx: &mut Ctx, between: Vec<Op>) -> Result<()> {
        let (table, key) = TALLIES;
        let old = ctx.read(table, key)?;
        let may_conflict = !between.is_empty();
        between.into_iter().try_for_each(|op| self.operate(ctx, op))?;
        match ctx.write(table, key, one_more(old.as_deref())) {
            Err(Error::Refused { code: Refusal::Conflict, .. }) if may_conflict => {
                self.tally(ctx, Vec::new())
            }
            written => written,
        }
    }

    fn call_child(&mut self, ctx: &mut Ctx, ms: u16, ops: &[Op]) -> Result<()> {
        self.add(ctx.call_json("carry_out_later", &(ms, self.client, ops))?);
        for key in 0..KEYS {
            let (table, key) = self.place(Object(Table::Transactional, key));
            ctx.read(table, key)?;
        }
        ctx.read(BOOKS, format!("drawn/{}", self.client)).map(drop)
    }

    fn read_many(&mut self, ctx: &mut Ctx, table: Table, keys: &[u8]) -> Result<()> {
        let objects = keys.iter().map(|key| Object(table, *key));
        let keys: Vec<_> = objects.clone().map(|object| self.place(object).1).collect();
        for (object, value) in objects.zip(ctx.read_many(table.name(), &keys)?) {
            self.see(object, value)?;
        }
        Ok(())
    }

    fn scan(&mut self, ctx: &mut Ctx, table: Table) -> Result<()> {
        let (prefix, mut after) = (format!("{}/", self.client), None);
        loop {
            let page = ctx.scan(table.name(), &prefix, after.as_deref())?;
            for key in page.keys.iter().filter(|_| table != Table::Unlogged) {
                let number = serde_json::from_slice(&key[prefix.len()..])?;
                self.report.values.push(Some(Stamp(number, 0)));
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    fn access(&mut self, ctx: &mut Ctx, (object, action): Access) -> Result<()> {
        let (table, key) = self.place(object);
        match action {
            Action::Read => self.see(object, ctx.read(table, key)?).map(drop),
            Action::Write(stamp) => ctx.write(table, key, stamp.value()),
            Action::Delete => ctx.delete(table, key),
            Action::Bump | Action::Amend | Action::Scatter => {
                let old = self.see(object, ctx.read(table, &key)?)?;
                ctx.write(table, key, action.after(old).value())
            }
        }
    }

    /// The body of a transaction.
    fn transact(mut self, txn: &mut Txn<'_>, accesses: &[Access]) -> Result<Report> {
        for (object, action) in accesses.iter().copied() {
            let (table, key) = self.place(object);
            match action {
                Action::Read => drop(self.see(object, txn.read(table, key)?)?),
                Action::Write(stamp) => txn.write(table, key, stamp.value())?,
                Action::Delete => txn.delete(table, key)?,
                Action::Bump => {
                    let old = self.see(object, txn.read(table, &key)?)?;
                    txn.write(table, key, action.after(old).value())?;
                }
                Action::Scatter => {
                    let old = self.see(object, txn.read(table, &key)?)?;
                    let new = action.after(old).value();
                    if old.is_none() {
                        txn.write(table, &key, &new)?;
                    }
                    let len = new.len().div_ceil(SCATTERED_MAX);
                    for (index, range) in new.chunks(len).enumerate().rev() {
                        txn.write_at(table, &key, index * len, range)?;
                    }
                }
                Action::Amend => {
                    let old = self.see(object, txn.read(table, &key)?)?;
                    let (new, old) = (action.after(old).value(), old.map(Stamp::value));
                    let mut old = old.iter().flat_map(|old| old.chunks(RANGE_BYTES));
                    for (offset, range) in (0..).step_by(RANGE_BYTES).zip(new.chunks(RANGE_BYTES)) {
                        if old.next() != Some(range) {
                            txn.write_at(table, &key, offset, range)?;
                        }
                    }
                }
            }
        }

        let count = one_more(txn.read(BOOKS, TRANSACTIONS)?.as_deref());
        txn.write(BOOKS, TRANSACTIONS, count)?;
        Ok(self.report)
    }

    fn transact_in_vain(&self, ctx: &mut Ctx, accesses: &[Access]) -> Result<()> {
        let ended = ctx.transaction(|txn| {
            drop(txn.write(BOOKS, [0; KEY_MAX_BYTES + 1], ""));
            Self::of(self.client).transact(txn, accesses)
        });
        match ended {
            Err(Error::TooLong(_)) => Ok(()),
            ended => ended.and(Err(Error::app("half a transaction is committed"))),
        }
    }

    fn call_at_once(&mut self, ctx: &mut Ctx, lists: Vec<Vec<Access>>) -> Result<()> {
        let mut pending = Vec::new();
        for accesses in lists {
            let input = serde_json::to_vec(&(self.client, accesses)).map_err(Error::app)?;
            pending.push(ctx.begin_call("carry_out_async", input)?);
        }
        for result in ctx.join_all(pending)? {
            self.add(result?.json()?);
        }
        Ok(())
    }

    /// Draws something at random, and checks that every attempt draws the same. Only the write of the first
    /// attempt counts, so a later attempt reads what the first one has drawn.
    fn draw(&mut self, ctx: &mut Ctx, draw: fn(&mut Ctx) -> Result<String>) -> Result<()> {
        let (key, drawn) = (format!("drawn/{}", self.client), draw(ctx)?);
        ctx.write_json(BOOKS, &key, &drawn)?;
        let first: String = ctx.read_json(BOOKS, &key)?.unwrap_or_default();
        if first != drawn {
            return Err(Error::app(format!("one attempt drew {first}, and another {drawn}")));
        }
        self.report.drawn.push(drawn);
        Ok(())
    }

    /// The table and the key of an object.
    fn place(&self, Object(table, key): Object) -> (&'static str, String) {
        (table.name(), format!("{}/{key}", self.client))
    }

    /// Notes what a read has found, and returns its stamp.
    fn see(&mut self, object: Object, value: Option<Value>) -> Result<Option<Stamp>> {
        let damaged = || Error::app(format!("the value of {object:?} is damaged"));
        let stamp = value.map(|value| Stamp::of(&value).ok_or_else(damaged)).transpose()?;
        if object.0 != Table::Unlogged {
            self.report.values.push(stamp);
        }
        Ok(stamp)
    }

    /// Adds what a part of the program has seen.
    fn add(&mut self, part: Report) {
        self.report.values.extend(part.values);
        self.report.drawn.extend(part.drawn);
        self.report.times_ns.extend(part.times_ns);
    }
}

fn declare(table: Table) -> halfmoon::Table {
    let declared = halfmoon::Table::new(table.name());
    match table {
        Table::ReadsFree => declared.protocol(Protocol::HalfmoonRead),
        Table::WritesFree => declared.protocol(Protocol::HalfmoonWrite),
        Table::Relaxed => declared.protocol(Protocol::HalfmoonWrite).order(Order::Relaxed),
        Table::Chosen => declared.prefer(Prefer::Time),
        Table::Boki => declared.protocol(Protocol::Boki),
        Table::Unlogged => declared.protocol(Protocol::Unlogged),
        Table::Transactional => declared.transactional(),
    }
}

/// Keeps its place for this many ms.
fn toil(_: &mut Ctx, ms: u64) -> Result<()> {
    std::thread::sleep(Duration::from_millis(ms));
    Ok(())
}

/// Serves a program that starts only on the host with this address.
fn serve_only_at(address: &str) -> ! {
    if let Err(error) = std::net::TcpListener::bind((address, 0)) {
        writeln!(std::io::stderr(), "cannot listen at {address}: {error}").ok();
        std::process::exit(1);
    }
    let count = |ctx: &mut Ctx, key: String| {
        ctx.side_effect(Vec::new)?;
        ctx.update("counts", key, |old| [old.unwrap_or_default(), b"."].concat())
            .map(|count| count.len())
    };
    let app = App::new().table(halfmoon::Table::new("counts").transactional());
    halfmoon::serve(app.function("count", halfmoon::json(count)))
}

/// Serves a program that gives two tables feeds.
fn serve_feeds(keep: Duration) -> ! {
    // A counter takes each number once, and only after the one before.
    let next_number = |ctx: &mut Ctx, (counter, number): (u64, u64)| {
        let key = counter.to_string();
        ctx.transaction(|txn| {
            let old = txn
                .read(NUMBERS, &key)?
                .map_or(Ok(0), |old| serde_json::from_slice::<u64>(&old))?;
            if old + 1 == number { txn.write(NUMBERS, &key, number.to_string()) } else { Ok(()) }
        })
    };
    let tables =
        [NUMBERS, Table::Transactional.name()].map(|it| halfmoon::Table::new(it).feed(keep));
    let app = tables.into_iter().fold(App::new(), App::table);
    halfmoon::serve(app.function("next_number", halfmoon::json(next_number)))
}

fn main() {
    if let Ok(Ok(keep_s)) = std::env::var(halfmoon_programs::FEEDS_S).map(|it| it.parse()) {
        serve_feeds(Duration::from_secs(keep_s));
    }
    if let Ok(address) = std::env::var(halfmoon_programs::ONLY_AT) {
        serve_only_at(&address);
    }
    let app = Table::ALL.into_iter().map(declare).fold(App::new(), App::table);
    let app = app
        .table(halfmoon::Table::new(BOOKS).transactional())
        .table(TALLIES.0)
        .function("carry_out", halfmoon::json(carry_out))
        .async_function("carry_out_async", halfmoon::json_async(carry_out_async))
        .function("receive", halfmoon::json(receive))
        .function_with(Function::new("toil", halfmoon::json(toil)).concurrency(1))
        .function("books", halfmoon::json(books));

    let run = Function::new("run", halfmoon::json(run));
    if !has_waits() {
        halfmoon::serve(app.function_with(run))
    }
    let app = app
        .table(halfmoon::Table::new(PROMISES).watched())
        .function_with(run.waits().batched())
        .function_with(Function::new("carry_out_later", halfmoon::json(carry_out_later)).waits())
        .function_with(Function::new("receive_later", halfmoon::json(receive_later)).waits())
        .function("receive_at", halfmoon::json(receive_at))
        .function_with(Function::new("beat", beat).schedule("*/3 * * * * *", "UTC"))
        .function_with(Function::new("keep_promise", halfmoon::json(keep_promise)).waits());
    halfmoon::serve(app)
}

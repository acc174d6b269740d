//! Calls that have read and written, and go on later. The old clusters in `tests/cluster/formats` have this
//! program from version 9 on. All values are numbers, and both tables have feeds.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use halfmoon::{App, Ctx, Error, Function, JsonTable, Refusal, Result, Table, json};

const COUNTS: JsonTable<u64> = JsonTable::new("counts");
const WIDE: JsonTable<u64> = JsonTable::new("wide");
/// More objects than a narrow record can have.
const WIDE_OBJECTS: u32 = 2000;
/// The longest time of a feed.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Adds one to a count, without a transaction. Returns the new count.
fn add(ctx: &mut Ctx, name: String) -> Result<u64> {
    let new = COUNTS.get(ctx, &name)?.unwrap_or(0) + 1;
    COUNTS.put(ctx, &name, new).map(|()| new)
}

/// Adds one to each object of the table `wide`, in one record.
fn add_to_all(ctx: &mut Ctx, (): ()) -> Result<()> {
    let keys = Vec::from_iter((0..WIDE_OBJECTS).map(|key| format!("{key:04}")));
    ctx.transaction(|txn| {
        for (key, old) in keys.iter().zip(txn.read_many(WIDE.name(), &keys)?) {
            let old: u64 = old.map_or(Ok(0), |old| old.json())?;
            txn.write(WIDE.name(), key, (old + 1).to_string())?;
        }
        Ok(())
    })
}

/// Reads the count with this name, and writes it back after the promise `go`. Before and after that wait, it
/// adds to counts of its own. Returns `None` if another writer has changed the count meanwhile.
fn keep(ctx: &mut Ctx, name: String) -> Result<Option<u64>> {
    add(ctx, format!("{name}/before"))?;
    ctx.call_json::<u64>("add", &format!("{name}/callee"))?;
    let new = COUNTS.get(ctx, &name)?.unwrap_or(0) + 1;
    ctx.promise("promises", "go", None)?;
    add(ctx, format!("{name}/after"))?;
    match COUNTS.put(ctx, &name, new) {
        Err(Error::Refused { code: Refusal::Conflict, .. }) => Ok(None),
        written => written.map(|()| Some(new)),
    }
}

/// Adds to the count `slow`, so slowly that another call comes between. Then it waits for `go`.
fn add_slowly(ctx: &mut Ctx, (): ()) -> Result<u64> {
    let new = COUNTS.get(ctx, "slow")?.unwrap_or(0) + 1;
    std::thread::sleep(Duration::from_secs(if new == 1 { 3 } else { 0 }));
    COUNTS.put(ctx, "slow", new)?;
    ctx.promise("promises", "go", None).map(|_| new)
}

/// Reads and writes, and then runs until a time, in seconds since 1970. It makes a checkpoint each minute.
fn run_until(ctx: &mut Ctx, until: u64) -> Result<u64> {
    let before = add(ctx, "long/before".to_owned())?;
    let old = COUNTS.get(ctx, "long")?.unwrap_or(0);
    ctx.side_effect(|| {
        let time = UNIX_EPOCH + Duration::from_secs(until);
        std::thread::sleep(time.duration_since(SystemTime::now()).unwrap_or_default());
        Vec::new()
    })?;
    COUNTS.put(ctx, "long", old + before).map(|()| old + before)
}

fn main() {
    let app = App::new()
        .table(Table::new(COUNTS.name()).feed(YEAR))
        .table(Table::new(WIDE.name()).feed(YEAR))
        .table(Table::new("promises").watched())
        .function("add", json(add))
        .function("add_to_all", json(add_to_all))
        .function_with(Function::new("keep", json(keep)).waits())
        .function_with(Function::new("keep_batched", json(keep)).waits().batched())
        .function_with(Function::new("add_slowly", json(add_slowly)).waits())
        .function_with(
            Function::new("run_until", json(run_until)).timeout(Duration::from_mins(10)),
        );
    halfmoon::serve(app)
}

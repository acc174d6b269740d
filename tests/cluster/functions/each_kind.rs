//! One function for each kind of data that a cluster keeps. The old clusters in `tests/cluster/formats` were
//! written with this program.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use halfmoon::{App, Ctx, Error, Protocol, Result, Table};

/// Values of this length are kept outside the log.
const LARGE: usize = 100_000;

/// The value that belongs to a name: the name itself, repeated up to [`LARGE`] bytes if it begins with
/// `large`.
fn value(name: &str) -> Vec<u8> {
    let len = if name.starts_with("large") { LARGE } else { name.len() };
    name.bytes().cycle().take(len).collect()
}

/// Writes the value of a name to both tables.
fn store(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    let name = String::from_utf8_lossy(name);
    ctx.write("reads_free", name.as_bytes(), value(&name))?;
    ctx.write("writes_free", name.as_bytes(), value(&name))?;
    Ok(Vec::new())
}

/// Deletes the value of a name from both tables.
fn forget(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    ctx.delete("reads_free", name)?;
    ctx.delete("writes_free", name)?;
    Ok(Vec::new())
}

/// Returns the state of a name in both tables: `whole`, `none`, or `damaged`.
fn look(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    let expected = value(&String::from_utf8_lossy(name));
    let mut words = Vec::new();
    for table in ["reads_free", "writes_free"] {
        words.push(match ctx.read(table, name)? {
            None => "none",
            Some(found) if *found == *expected => "whole",
            Some(_) => "damaged",
        });
    }
    Ok(words.join(" ").into_bytes())
}

/// Adds one to a counter, and returns the new count.
fn count(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    ctx.update("counters", name, |old| {
        let old = old.and_then(|bytes| std::str::from_utf8(bytes).ok()?.parse().ok());
        let count: u64 = old.unwrap_or(0);
        (count + 1).to_string().into_bytes()
    })
}

/// Starts [`count`], and does not wait for it.
fn count_later(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    ctx.spawn("count", name)?;
    Ok(Vec::new())
}

/// Fails with an error that is recorded.
fn refuse(_: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    Err(format!("{} is refused", String::from_utf8_lossy(name)).into())
}

/// Writes a UUID, and waits for a time, in seconds since 1970. Returns `same` if the attempt that ends has
/// drawn the UUID that the first one has written.
fn draw(ctx: &mut Ctx, until: &[u8]) -> Result<Vec<u8>> {
    let until = String::from_utf8_lossy(until).parse().map_err(Error::app)?;
    let uuid = ctx.uuid()?.to_string();
    ctx.write("reads_free", "drawn", &uuid)?;

    let is_time = || SystemTime::now() > UNIX_EPOCH + Duration::from_secs(until);
    ctx.try_side_effect(|| is_time().then(Vec::new).ok_or_else(|| Error::retry("too early")))?;
    let is_same = ctx.read("reads_free", "drawn")?.is_some_and(|first| *first == *uuid.as_bytes());
    Ok(if is_same { "same" } else { "another" }.into())
}

fn main() {
    let app = App::new()
        .table(Table::new("reads_free").protocol(Protocol::HalfmoonRead))
        .table(Table::new("writes_free").protocol(Protocol::HalfmoonWrite))
        .table(Table::new("counters").transactional())
        .function("store", store)
        .function("forget", forget)
        .function("look", look)
        .function("count", count)
        .function("count_later", count_later)
        .function("refuse", refuse)
        .function("draw", draw);
    halfmoon::serve(app)
}

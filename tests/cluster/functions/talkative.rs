//! Functions that log, print, fail and wait, for the tests that look into calls.

use std::path::Path;
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Level, Result, Table};

/// Does one thing of each kind. Its first two attempts fail, and then it waits for a payment.
fn charge(ctx: &mut Ctx, customer: &[u8]) -> Result<Vec<u8>> {
    ctx.log(Level::Info, "charging")?;
    println!("printed \x1b[31mred");
    ctx.read("notes", customer)?;
    ctx.call("audit", customer)?;
    ctx.update("counters", customer, |_| b"1".to_vec())?;

    let attempt = ctx.attempt();
    ctx.name_next_effect("provider");
    ctx.try_side_effect(|| if attempt < 3 { Err(Error::retry("away")) } else { Ok(Vec::new()) })?;
    ctx.spawn("audit", "spawned")?;

    ctx.log(Level::Warn, "waiting")?;
    ctx.promise("payments", customer, None)?;
    ctx.log(Level::Warn, "waiting")?;
    ctx.delete("notes", customer)?;
    Ok(b"paid".to_vec())
}

fn audit(ctx: &mut Ctx, customer: &[u8]) -> Result<Vec<u8>> {
    ctx.log(Level::Info, "auditing")?;
    ctx.write("notes", customer, "seen").map(|()| Vec::new())
}

/// Is parked unless a file exists.
fn gate(ctx: &mut Ctx, file: &[u8]) -> Result<Vec<u8>> {
    ctx.write("notes", "gate", "reached")?;
    ctx.log(Level::Info, "at the gate")?;
    ctx.try_side_effect(|| std::fs::read(&*String::from_utf8_lossy(file)).map_err(Error::retry))?;
    ctx.log(Level::Info, "through the gate").map(|()| Vec::new())
}

/// Keeps its worker until a file exists.
fn hold(_: &mut Ctx, file: &[u8]) -> Result<Vec<u8>> {
    while !Path::new(&*String::from_utf8_lossy(file)).exists() {
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(Vec::new())
}

fn main() {
    let app = App::new()
        .table("notes")
        .table(Table::new("counters").transactional())
        .table(Table::new("payments").watched())
        .function_with(Function::new("charge", charge).waits().isolated())
        .function("audit", audit)
        .function_with(Function::new("gate", gate).max_attempts(1))
        .function_with(Function::new("hold", hold).concurrency(1))
        .function_with(Function::new("broken", |_, _| panic!("a bug")).max_attempts(1))
        .function("plain", |ctx, key| ctx.update("notes", key, |_| Vec::new()))
        .function("many", |ctx, _| {
            (0..1000).try_for_each(|number| ctx.read("notes", number.to_string()).map(drop))?;
            Ok(Vec::new())
        });
    halfmoon::serve(app)
}

//! Payments by SQL steps. Nothing in the database would refuse one that is made twice.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Result, Table, json, json_async};
use halfmoon_postgres::Postgres;

const BANK: Postgres = Postgres::new("bank");
const PAY: &str = "insert into payments (name) values ($1) returning receipt";

/// Refuses some payments. A body that runs again gets another receipt, and so may decide otherwise.
fn check(receipt: i32) -> Result<i32> {
    if receipt % 20 == 0 { Err("no funds".into()) } else { Ok(receipt) }
}

fn pay(ctx: &mut Ctx, name: String) -> Result<i32> {
    BANK.transaction(ctx, |sql| check(sql.query_one(PAY, &[&name])?.get(0)))
}

async fn pay_async(ctx: &mut AsyncCtx, name: String) -> Result<i32> {
    BANK.transaction_async(ctx, async |sql| check(sql.query_one(PAY, &[&name]).await?.get(0))).await
}

/// Never refuses.
fn give(ctx: &mut Ctx, name: String) -> Result<i32> {
    BANK.transaction(ctx, |sql| Ok(sql.query_one(PAY, &[&name])?.get(0)))
}

/// Pays three times. In between, it makes the files `gates.1` and `gates.2`, and waits until they are gone.
/// Its second attempt is its last, and so makes a checkpoint.
fn instalments(ctx: &mut Ctx, gates: String) -> Result<Vec<i32>> {
    let mut receipts = vec![give(ctx, "instalment 0".to_owned())?];
    if File::create_new(&gates).is_ok() {
        return Err(Error::retry("its first attempt ends early"));
    }

    for number in 1..=2 {
        let gate = format!("{gates}.{number}");
        if File::create_new(format!("{gate}.reached")).is_ok() {
            File::create(&gate).map_err(Error::retry)?;
        }
        while Path::new(&gate).exists() {
            std::thread::sleep(Duration::from_millis(5));
        }
        receipts.push(give(ctx, format!("instalment {number}"))?);
    }
    Ok(receipts)
}

/// Pays, waits for its promise in `renewals`, and pays again. Counts its payments in `paid`.
fn subscribe(ctx: &mut Ctx, name: String) -> Result<[i32; 2]> {
    let pay = |ctx: &mut Ctx| -> Result<i32> {
        let receipt = give(ctx, name.clone())?;
        let paid = ctx.read("paid", &name)?.map_or(Vec::new(), |paid| paid.to_vec());
        ctx.write("paid", &name, [&paid[..], b"x"].concat())?;
        Ok(receipt)
    };

    let first = pay(ctx)?;
    ctx.promise("renewals", &name, None)?;
    Ok([first, pay(ctx)?])
}

fn main() {
    let instalments = Function::new("instalments", json(instalments));
    let app = App::new()
        .table("paid")
        .table(Table::new("renewals").watched())
        .function_with(Function::new("subscribe", json(subscribe)).waits())
        .function("pay", json(pay))
        .async_function("pay_async", json_async(pay_async))
        .function("give", json(give))
        .function_with(instalments.max_attempts(2).timeout(Duration::from_mins(2)));
    halfmoon::serve(app)
}

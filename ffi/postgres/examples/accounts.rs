//! The functions that `halfmoon bench stores` measures.

use halfmoon::{App, AsyncCtx, Result, json_async};
use halfmoon_postgres::{Isolation, Postgres};

/// Two engines then have as many connections as the plain transactions of 64 clients, and the same level.
const BANK: Postgres = Postgres::new("bank").connections(32).isolation(Isolation::ReadCommitted);

async fn deposit(ctx: &mut AsyncCtx, account: i32) -> Result<i64> {
    BANK.transaction_async(ctx, async |sql| {
        let deposit = "update accounts set cents = cents + 1 where id = $1 returning cents";
        Ok(sql.query_one(deposit, &[&account]).await?.get(0))
    })
    .await
}

async fn nothing(_: &mut AsyncCtx, _account: i32) -> Result<()> {
    Ok(())
}

fn main() {
    let app = App::new().async_function("deposit", json_async(deposit));
    halfmoon::serve(app.async_function("nothing", json_async(nothing)))
}

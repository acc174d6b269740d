//! A bank whose tables are external, and have no cells.

use halfmoon::{App, Ctx, Result, Table, json};

/// Moves cents between two accounts. Then it counts, outside of the transaction, how often it has run.
fn transfer(ctx: &mut Ctx, (id, from, to, cents): (String, String, String, i64)) -> Result<()> {
    ctx.transaction(|txn| {
        for (account, cents) in [(&from, -cents), (&to, cents)] {
            let balance = number(txn.read("accounts", account)?)? + cents;
            txn.write("accounts", account, balance.to_string())?;
        }
        Ok(())
    })?;

    let runs = number(ctx.read("transfers", &id)?)? + 1;
    ctx.write("transfers", &id, runs.to_string())
}

fn number(value: Option<halfmoon::Value>) -> Result<i64> {
    Ok(value.map(|value| serde_json::from_slice(&value)).transpose()?.unwrap_or(0))
}

fn main() {
    let app = App::new().table(Table::new("accounts").store("db").transactional());
    halfmoon::serve(
        app.table(Table::new("transfers").store("db")).function("transfer", json(transfer)),
    )
}

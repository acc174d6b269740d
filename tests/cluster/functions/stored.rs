//! External tables, one for each protocol, and accounts between which transactions move money.

use halfmoon::{App, Ctx, Protocol, Result, Table, json};

const TABLES: [(&str, Protocol); 4] = [
    ("halfmoon_read", Protocol::HalfmoonRead),
    ("halfmoon_write", Protocol::HalfmoonWrite),
    ("boki", Protocol::Boki),
    ("unlogged", Protocol::Unlogged),
];

fn number(value: Option<halfmoon::Value>) -> Result<i64> {
    Ok(value.map(|value| serde_json::from_slice(&value)).transpose()?.unwrap_or(0))
}

/// Moves one cent to the account `key`, and then adds one to this key in each table.
fn add(ctx: &mut Ctx, key: String) -> Result<()> {
    ctx.transaction(|txn| {
        for (account, cents) in [("bank", -1), (&*key, 1)] {
            let balance = number(txn.read("accounts", account)?)? + cents;
            txn.write("accounts", account, balance.to_string())?;
        }
        Ok(())
    })?;

    for (table, _) in TABLES {
        let next = number(ctx.read(table, &key)?)? + 1;
        ctx.write(table, &key, next.to_string())?;
    }
    Ok(())
}

/// Writes to the cluster, and then to the store without reading it first.
fn click(ctx: &mut Ctx, key: String) -> Result<()> {
    ctx.write("local", &key, "1")?;
    ctx.write("halfmoon_write", &key, "1")
}

/// Deletes a key in each table. Returns what one read finds there then, for this key and for the other one.
fn delete(ctx: &mut Ctx, keys: [String; 2]) -> Result<Vec<i64>> {
    let mut found = Vec::new();
    for (table, _) in TABLES {
        ctx.delete(table, &keys[0])?;
        for value in ctx.read_many(table, &keys)? {
            found.push(number(value)?);
        }
    }
    Ok(found)
}

/// The number of keys in each table.
fn keys(ctx: &mut Ctx, (): ()) -> Result<Vec<usize>> {
    TABLES.into_iter().map(|(table, _)| Ok(ctx.scan(table, "", None)?.keys.len())).collect()
}

fn main() {
    let mut app =
        App::new().table("local").table(Table::new("accounts").store("db").transactional());
    for (table, protocol) in TABLES {
        app = app.table(Table::new(table).store("db").protocol(protocol));
    }
    let app = app.function("add", json(add)).function("click", json(click));
    halfmoon::serve(app.function("delete", json(delete)).function("keys", json(keys)))
}

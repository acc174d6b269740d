//! What the clients of `orders.rs` call. The command has such functions, too. But without optimizations, it
//! is so large that a slow machine takes minutes to deploy it.

use std::collections::BTreeMap;

use halfmoon::{App, Ctx, JsonTable, Result, json};
use serde::{Deserialize, Serialize};

const ORDERS: JsonTable<u32> = JsonTable::new("orders");

#[derive(Deserialize)]
struct Order {
    id: String,
}

/// Counts how often an order is processed.
fn order(ctx: &mut Ctx, Order { id }: Order) -> Result<u32> {
    let count = ORDERS.get(ctx, &id)?.unwrap_or(0) + 1;
    ORDERS.put(ctx, &id, count)?;
    Ok(count)
}

#[derive(Deserialize)]
struct Wanted {
    ids: Vec<String>,
}

#[derive(Serialize)]
struct Counts {
    orders: BTreeMap<String, Option<u32>>,
}

fn inspect(ctx: &mut Ctx, Wanted { ids }: Wanted) -> Result<Counts> {
    let counts = ids.into_iter().map(|id| ORDERS.get(ctx, &id).map(|count| (id, count)));
    Ok(Counts { orders: counts.collect::<Result<_>>()? })
}

fn main() {
    let app = App::new().table(ORDERS);
    halfmoon::serve(app.function("order", json(order)).function("inspect", json(inspect)))
}

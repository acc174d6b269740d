//! The functions of the benchmark: a counter, and a shop whose best seller is in every order.

use std::time::Duration;

use halfmoon::{App, Ctx, Function, Result, Table, json as handler};
use serde::{Deserialize, Serialize};

/// The table of counters, by name.
const COUNTERS: &str = "tallies";
/// The table that counts, for each item, how many units were taken from stock.
const TAKEN: &str = "taken";
/// The table of orders, by id.
const ORDERS: &str = "contended_orders";
/// The state of an order whose items are taken.
const ORDER_TAKEN: &str = "taken";
/// The state of an order that was sent out.
const ORDER_DISPATCHED: &str = "dispatched";

/// How long a checkout takes before its transaction, as for the check of an address.
const PREPARATION: Duration = Duration::from_millis(5);

/// An order: one unit of each item.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) id: String,
    pub(super) items: Vec<String>,
    /// The counter that counts the order when it is dispatched.
    pub(super) counter: String,
}

/// Adds the tables and functions to an application.
pub(crate) fn add_to(app: App) -> App {
    app.table(Table::new(COUNTERS).transactional())
        .table(Table::new(TAKEN).transactional())
        .table(Table::new(ORDERS).transactional())
        .function("bump", handler(bump))
        .function("purchase", handler(purchase))
        .function("checkout", handler(checkout))
        .function("dispatch", handler(dispatch))
        .function_with(Function::new("tally", handler(tally)).read_only())
        .function_with(Function::new("taken", handler(taken)).read_only())
}

/// Parses a number. A value that does not exist counts as 0.
fn number(value: Option<&[u8]>) -> u64 {
    value.and_then(|bytes| std::str::from_utf8(bytes).ok()?.parse().ok()).unwrap_or(0)
}

/// Adds one to a counter, and returns the new count.
fn bump(ctx: &mut Ctx, name: String) -> Result<u64> {
    let count = ctx.update(COUNTERS, &name, |old| (number(old) + 1).to_string().into_bytes())?;
    Ok(number(Some(&count)))
}

/// Takes one unit of each item in one transaction. Then spawns the function that dispatches the order.
fn purchase(ctx: &mut Ctx, order: Order) -> Result<()> {
    ctx.transaction(|txn| {
        for item in &order.items {
            let taken = number(txn.read(TAKEN, item)?.as_deref());
            txn.write(TAKEN, item, (taken + 1).to_string())?;
        }
        txn.write(ORDERS, &order.id, ORDER_TAKEN)
    })?;
    ctx.spawn("dispatch", serde_json::to_vec(&(&order.id, &order.counter))?).map(drop)
}

/// Prepares an order for [`PREPARATION`]. Then reads a setting, and changes the customer and the stock of one
/// item.
fn checkout(ctx: &mut Ctx, (customer, item): (String, String)) -> Result<()> {
    std::thread::sleep(PREPARATION);
    ctx.transaction(|txn| {
        let price = 100 + number(txn.read(COUNTERS, "tax")?.as_deref());
        let spent = number(txn.read(COUNTERS, &customer)?.as_deref());
        txn.write(COUNTERS, &customer, (spent + price).to_string())?;
        let taken = number(txn.read(TAKEN, &item)?.as_deref());
        txn.write(TAKEN, &item, (taken + 1).to_string())
    })
}

/// Marks the order as dispatched, and adds one to the counter of dispatched orders.
fn dispatch(ctx: &mut Ctx, (id, counter): (String, String)) -> Result<()> {
    ctx.transaction(|txn| {
        if txn.read(ORDERS, &id)?.as_deref() != Some(ORDER_TAKEN.as_bytes()) {
            return Err("this order does not exist, or has already been dispatched".into());
        }
        txn.write(ORDERS, &id, ORDER_DISPATCHED)?;
        let count = number(txn.read(COUNTERS, &counter)?.as_deref());
        txn.write(COUNTERS, &counter, (count + 1).to_string())
    })
}

/// Returns the value of a counter.
fn tally(ctx: &mut Ctx, name: String) -> Result<u64> {
    Ok(number(ctx.read(COUNTERS, name)?.as_deref()))
}

/// Returns how many units of an item were taken.
fn taken(ctx: &mut Ctx, item: String) -> Result<u64> {
    Ok(number(ctx.read(TAKEN, item)?.as_deref()))
}

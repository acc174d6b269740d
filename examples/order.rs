//! An order that waits for its payment. `docs/waiting.md` explains it.

use std::time::Duration;

use halfmoon::{App, Ctx, JsonFunction, JsonTable, Result, Table};

const SEATS: JsonTable<String> = JsonTable::new("seats");
const REMINDERS: JsonTable<String> = JsonTable::new("reminders");
const PAYMENTS: JsonTable<String> = JsonTable::new("payments");
const ORDER: JsonFunction<(String, String), String> = JsonFunction::new("order");
const FREE_SEAT: JsonFunction<String> = JsonFunction::new("free_seat");

fn order(ctx: &mut Ctx, (order_id, seat): (String, String)) -> Result<String> {
    SEATS.put(ctx, &seat, "held")?;
    FREE_SEAT.undo(ctx, &seat)?;

    let deadline = ctx.after(Duration::from_hours(3 * 24))?;
    if PAYMENTS.promise(ctx, &order_id, deadline)?.is_none() {
        REMINDERS.put(ctx, &order_id, "please pay")?;
        PAYMENTS.promise(ctx, &order_id, None)?;
    }

    PAYMENTS.delete(ctx, &order_id)?;
    SEATS.put(ctx, &seat, "sold")?;
    Ok("sold".to_owned())
}

fn main() {
    let app = App::new()
        .table(SEATS)
        .table(REMINDERS)
        .table(Table::from(PAYMENTS).watched())
        .function_with(ORDER.declare(order).waits())
        .function_with(FREE_SEAT.declare(|ctx, seat| SEATS.delete(ctx, seat)));
    halfmoon::serve(app)
}

//! An order that waits for its payment. `docs/waiting.md` explains it.

use std::time::Duration;

use halfmoon::{App, Ctx, Function, Result, Table};

const THREE_DAYS: Duration = Duration::from_secs(3 * 24 * 3600);

fn order(ctx: &mut Ctx, seat: &[u8]) -> Result<Vec<u8>> {
    ctx.write("seats", seat, "held")?;
    ctx.undo("free_seat", seat);

    let deadline = ctx.after(THREE_DAYS)?;
    if ctx.promise("payments", seat, deadline)?.is_none() {
        ctx.write("reminders", seat, "please pay")?;
        ctx.promise("payments", seat, None)?;
    }

    ctx.delete("payments", seat)?;
    ctx.write("seats", seat, "sold")?;
    Ok(b"sold".to_vec())
}

fn free_seat(ctx: &mut Ctx, seat: &[u8]) -> Result<Vec<u8>> {
    ctx.delete("seats", seat).map(|()| Vec::new())
}

fn main() {
    let app = App::new()
        .table("seats")
        .table("reminders")
        .table(Table::new("payments").watched())
        .function_with(Function::new("order", order).waits())
        .function("free_seat", free_seat);
    halfmoon::serve(app)
}

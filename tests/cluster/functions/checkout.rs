//! An order with steps of many kinds. The picture of the web page in the docs shows one of its calls.

use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Level, Result, Table};

/// How long the provider of payments takes to answer.
const PROVIDER_TAKES: Duration = Duration::from_millis(80);

/// Holds a seat until the order is confirmed, and then charges for it. The provider is away at first.
fn checkout(ctx: &mut Ctx, order: &[u8]) -> Result<Vec<u8>> {
    ctx.call("hold_seat", "12A")?;
    ctx.promise("confirmations", "order-17", None)?;

    let is_first = ctx.attempt() == 1;
    ctx.name_next_effect("charge").try_side_effect(|| {
        std::thread::sleep(PROVIDER_TAKES);
        match is_first {
            true => Err(Error::retry_after(PROVIDER_TAKES, "the provider answered 503")),
            false => Ok(br#"{"receipt": "r-4711"}"#.to_vec()),
        }
    })?;

    ctx.write("seats", "12A", "sold")?;
    ctx.spawn("send_ticket", order)?;
    ctx.log(Level::Info, "sold")?;
    Ok(br#"{"ticket": "T-1042", "cents": 4900}"#.to_vec())
}

fn hold_seat(ctx: &mut Ctx, seat: &[u8]) -> Result<Vec<u8>> {
    ctx.update("seats", seat, |_| b"held".to_vec())?;
    Ok(br#"{"cents": 4900}"#.to_vec())
}

fn main() {
    let app = App::new()
        .table(Table::new("seats").transactional())
        .table(Table::new("confirmations").watched())
        .function_with(Function::new("checkout", checkout).waits())
        .function("hold_seat", hold_seat)
        .function("send_ticket", |_, _| Ok(Vec::new()));
    halfmoon::serve(app)
}

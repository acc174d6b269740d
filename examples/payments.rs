//! Functions that wait for an external service. Thousands of them wait at once, in a few processes.
//!
//! Start a service that answers `POST` over HTTP, for example at port 9000. Then run
//! `halfmoon deploy target/debug/examples/payments` and
//! `halfmoon invoke charge '{"order":"o-17","provider":"127.0.0.1:9000"}'`.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use halfmoon::{App, AsyncCtx, Ctx, Error, JsonFunction, JsonTable, Result, Table};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const ORDERS: JsonTable<u64> = JsonTable::new("orders");

#[derive(serde::Deserialize)]
struct Order {
    order: String,
    provider: String,
}

/// Charges an order, and adds one to its counter. The provider is asked until it answers, and the order is
/// counted once.
async fn charge(ctx: &mut AsyncCtx, order: Order) -> Result<String> {
    let receipt: String = ctx.try_side_effect_json(ask(&order)).await?;
    let count = ORDERS.change(ctx, &order.order, |old| old.unwrap_or(0) + 1).await?;
    Ok(format!("{receipt} {count}"))
}

/// Asks the provider. If a request is sent again, the provider recognizes it by the order's key.
async fn ask(order: &Order) -> Result<String> {
    let mut provider =
        tokio::net::TcpStream::connect(&order.provider).await.map_err(Error::retry)?;
    provider.write_all(request(order).as_bytes()).await.map_err(Error::retry)?;
    let mut answer = String::new();
    provider.read_to_string(&mut answer).await.map_err(Error::retry)?;
    receipt(&answer)
}

/// Does the same as [`charge`]. This function is not `async`, so each call has a thread of its own.
fn charge_on_thread(ctx: &mut Ctx, order: Order) -> Result<String> {
    let receipt: String = ctx.try_side_effect_json(|| {
        let mut provider = std::net::TcpStream::connect(&order.provider).map_err(Error::retry)?;
        provider.write_all(request(&order).as_bytes()).map_err(Error::retry)?;
        let mut answer = String::new();
        provider.read_to_string(&mut answer).map_err(Error::retry)?;
        receipt(&answer)
    })?;
    let count = ORDERS.change(ctx, &order.order, |old| old.unwrap_or(0) + 1)?;
    Ok(format!("{receipt} {count}"))
}

fn request(order: &Order) -> String {
    format!(
        "POST /charges HTTP/1.1\r\nhost: {}\r\nidempotency-key: {}\r\ncontent-length: 0\r\n\
         connection: close\r\n\r\n",
        order.provider, order.order
    )
}

/// Returns the body of the provider's answer. A provider that cannot answer now is asked again later.
fn receipt(answer: &str) -> Result<String> {
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(Error::retry(format!("the provider said {answer:?}"))),
    }
}

fn main() {
    let functions = [
        JsonFunction::new("charge").declare_async(charge),
        JsonFunction::new("charge_on_thread").declare(charge_on_thread),
    ];
    let mut app = App::new().table(Table::from(ORDERS).transactional());
    for function in functions {
        // Some providers take minutes.
        app = app.function_with(function.timeout(Duration::from_mins(5)));
    }
    halfmoon::serve(app)
}

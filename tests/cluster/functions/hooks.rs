//! Webhooks that count events, and a function that tells its environment.

use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, JsonTable, Result, Table};

const COUNTS: JsonTable<u64> = JsonTable::new("counts");

/// Counts the events whose signature begins with the secret.
fn event(ctx: &mut Ctx, request: Request) -> Result<Response> {
    let secret = ctx.secret("signing")?;
    ctx.now()?;
    let signature = request.header("X-Signature").ok_or("a private detail")?;
    if !signature.starts_with(secret.text()?) {
        return Ok(Response::text(401, "wrong signature"));
    }
    Response::json(201, &ctx.change(COUNTS, "events", |old| old.unwrap_or(0) + 1)?)
}

/// Counts all events, and tells the count in headers.
fn tally(ctx: &mut Ctx, _: Request) -> Result<Response> {
    let count = ctx.change(COUNTS, "all", |old| old.unwrap_or(0) + 1)?;
    Ok(Response::text(200, "thanks").header("X-Count", &count.to_string()).header("x-count", "end"))
}

async fn echo(_: &mut AsyncCtx, request: Request) -> Result<Response> {
    Ok(Response::new(200, "text/html", request.encode()))
}

/// Counts an event if the query says so, and then ends as the body says.
fn unlucky(ctx: &mut Ctx, request: Request) -> Result<Response> {
    if request.query == "count" {
        ctx.change(COUNTS, "unlucky", |old| old.unwrap_or(0) + 1)?;
    } else {
        COUNTS.get(ctx, "unlucky")?;
    }
    match &request.body[..] {
        b"fails" => Err(Error::app("no warehouse")),
        b"retries" => Err(Error::retry_after(std::time::Duration::from_mins(10), "away")),
        _ => Ok(Response::text(500, "sorry")),
    }
}

fn variable(_: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    std::env::var(&*String::from_utf8_lossy(name)).map(String::into_bytes).map_err(Error::app)
}

fn main() {
    let signed = Webhook::new().header("X-Signature").key_header("x-event-id").public(10_000);
    let nosy = Webhook::new().header("authorization").header("x-wanted").without_key();
    let keyless = if std::env::var("FORGETS_KEY").is_ok() { Webhook::new() } else { nosy.clone() };
    let app = App::new()
        .function_with(Function::webhook("unlucky", keyless, unlucky))
        .table(Table::from(COUNTS).transactional())
        .function_with(Function::webhook("event", signed, event))
        .function_with(Function::webhook_async("private", nosy.clone(), echo))
        .function_with(Function::webhook_async("rare", nosy.public(1), echo))
        .function_with(Function::webhook("tally", Webhook::new().key_field("event.id"), tally))
        .function("variable", variable);
    halfmoon::serve(app)
}

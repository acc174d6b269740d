//! Functions on the engine in memory, with a real PostgreSQL.
//!
//! The first call of each such engine has the same random numbers. So two engines make two attempts of one
//! step, which know nothing of each other.

mod cases;
mod connections;
mod rules;
mod server;
mod transactions;

use halfmoon::testing::{Ended, FakeEngine, FakeError, harness};
use halfmoon::{App, Ctx, Error, Result};
use serde::Serialize;

use self::server::Server;
use crate::Postgres;

const SHOP: Postgres = Postgres::new("shop");

/// How a call has ended.
#[derive(PartialEq, Debug)]
enum End {
    Returned(String),
    Failed(String),
    /// Each attempt has failed. This is the reason of the last one.
    Parked(String),
}

impl End {
    fn of(ended: Result<Ended, FakeError>) -> Self {
        match ended {
            Ok(Ended::Returned(bytes)) => Self::Returned(String::from_utf8(bytes).unwrap()),
            Ok(Ended::Failed(bytes)) => Self::Failed(String::from_utf8(bytes).unwrap()),
            Err(FakeError::Parked { text, .. }) => Self::Parked(text),
            Err(other) => panic!("{other}"),
        }
    }

    fn is_parked_with(&self, words: &str) -> bool {
        matches!(self, Self::Parked(text) if text.contains(words))
    }

    fn has_failed_with(&self, words: &str) -> bool {
        matches!(self, Self::Failed(text) if text.contains(words))
    }
}

fn returned(json: &str) -> End {
    End::Returned(json.to_owned())
}

fn engine(address: &str, app: &App) -> FakeEngine {
    let mut engine = harness(app).unwrap();
    engine.set_secret("shop", address);
    engine
}

/// Makes the first call of a new engine.
fn call<T: Serialize>(
    address: &str,
    function: impl Fn(&mut Ctx) -> Result<T> + Send + Sync + 'static,
) -> End {
    let app = App::new().function("f", halfmoon::json(move |ctx: &mut Ctx, ()| function(ctx)));
    End::of(engine(address, &app).invoke("f", b""))
}

/// Like [`call`], after all steps and payments were forgotten.
fn call_anew<T: Serialize>(
    server: &Server,
    function: impl Fn(&mut Ctx) -> Result<T> + Send + Sync + 'static,
) -> End {
    server.sql("delete from halfmoon.steps; delete from payments");
    call(&server.address(), function)
}

/// A server with a table of payments.
fn shop() -> Option<Server> {
    let server = Server::start()?;
    server.sql("create table payments (id serial, cents int check (cents > 0))");
    Some(server)
}

const PAY: &str = "insert into payments (cents) values ($1) returning cents";

fn pay(ctx: &mut Ctx) -> Result<i32> {
    SHOP.transaction(ctx, |sql| Ok(sql.query_one(PAY, &[&7])?.get(0)))
}

/// The database, once the call has come to this attempt. Only the first one makes an optimistic run.
fn from_attempt(attempt: u32, ctx: &Ctx) -> Result<Postgres> {
    if ctx.attempt() < attempt { Err(Error::retry("not yet")) } else { Ok(SHOP) }
}

fn payments(server: &Server) -> u32 {
    server.sql("select count(*) from payments").parse().unwrap()
}

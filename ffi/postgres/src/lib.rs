//! *SQL steps* for Halfmoon functions: transactions in your own PostgreSQL that commit exactly once.
//!
//! ```no_run
//! use halfmoon::{Ctx, Result};
//! use halfmoon_postgres::Postgres;
//!
//! /// The secret `shop_db` has the address: `postgres://USER:PASSWORD@HOST/DATABASE`.
//! const SHOP: Postgres = Postgres::new("shop_db");
//!
//! fn take(ctx: &mut Ctx, item: String) -> Result<i32> {
//!     SHOP.transaction(ctx, |sql| {
//!         let take = "update stock set n = n - 1 where item = $1 and n > 0 returning n";
//!         Ok(sql.query_opt(take, &[&item])?.ok_or("sold out")?.get(0))
//!     })
//! }
//! ```
//!
//! A step is a side effect whose transaction also stores its own result, in the table `halfmoon.steps`. An
//! attempt that finds the result there commits nothing else. `schema.sql` has the table and the rules, Q1 to
//! Q10. `docs/sql.md` is the manual.
#![forbid(unsafe_code)]

mod early;
mod failure;
mod gone_back;
mod outcome;
mod parameter;
mod pool;
mod rivals;
mod sql;
mod statement;
mod step;
mod survey;
#[cfg(test)]
mod tests;

use std::time::Duration;

use halfmoon::embed::{Given, Needs, in_database, in_database_async};
use halfmoon::limits::TIMEOUT_MAX_MS;
use halfmoon::{AsyncCtx, Ctx, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use tokio_postgres::{Row, types};

use crate::early::Early;
use crate::pool::{Pool, RUNTIME};
pub use crate::sql::{AsyncSql, Parameters, Sql};
use crate::step::Job;

/// The connections of one worker to one database, unless the program chooses. PostgreSQL allows 100 by
/// default, and a few workers share them.
const CONNECTIONS_DEFAULT: u16 = 8;

/// A database. The value is only its name: the calls of one worker share the connections.
#[derive(Clone, Copy, Debug)]
pub struct Postgres {
    secret: &'static str,
    connections: u16,
    isolation: Isolation,
}

/// The isolation level of a transaction, as PostgreSQL defines it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Isolation {
    /// Steps act as if they ran one after the other. This is the default.
    Serializable,
    /// A step reads one snapshot. Two steps may together break a rule over several rows.
    RepeatableRead,
    /// A step that reads a row, and then writes it, may overwrite the change of another one.
    ReadCommitted,
}

impl Isolation {
    const fn name(self) -> &'static str {
        match self {
            Self::Serializable => "serializable",
            Self::RepeatableRead => "repeatable read",
            Self::ReadCommitted => "read committed",
        }
    }
}

impl Postgres {
    /// The database whose address is in the secret with this name.
    #[must_use]
    pub const fn new(secret: &'static str) -> Self {
        Self { secret, connections: CONNECTIONS_DEFAULT, isolation: Isolation::Serializable }
    }

    /// Sets the most connections of one worker. The default is 8. Further calls wait for one.
    ///
    /// # Panics
    /// If `count` is 0.
    #[must_use]
    pub const fn connections(self, count: u16) -> Self {
        assert!(count > 0, "a database needs a connection");
        Self { connections: count, ..self }
    }

    /// Sets the isolation level of transactions, whatever the database's own default is.
    #[must_use]
    pub const fn isolation(self, isolation: Isolation) -> Self {
        Self { isolation, ..self }
    }

    /// Makes transactions serializable, as they are by default.
    #[must_use]
    pub const fn serializable(self) -> Self {
        self.isolation(Isolation::Serializable)
    }

    /// Runs `body` in a transaction that commits exactly once, however often the function is attempted.
    ///
    /// `body` may run several times, so it should have no effects but its statements.
    ///
    /// # Errors
    /// - [`Error::App`](halfmoon::Error::App): the transaction has not happened, and never will. `body` has
    ///   returned an error, or the database has refused its data.
    /// - Any other error: the transaction may have happened. Pass the error on, so that the next attempt
    ///   finds out. After [`Error::InDoubt`](halfmoon::Error::InDoubt), none does.
    pub fn transaction<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut Ctx,
        body: impl FnMut(&mut Sql<'_, '_>) -> Result<T>,
    ) -> Result<T> {
        self.run(ctx, Needs { secret: self.secret, writes: true }, body)
    }

    /// Runs `body` in a transaction that only reads, and records its result. That costs less than
    /// [`Postgres::transaction`], and works on a standby.
    pub fn read<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut Ctx,
        body: impl FnMut(&mut Sql<'_, '_>) -> Result<T>,
    ) -> Result<T> {
        self.run(ctx, Needs { secret: self.secret, writes: false }, body)
    }

    /// [`Postgres::transaction`] for async functions.
    pub async fn transaction_async<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut AsyncCtx,
        body: impl AsyncFnMut(&mut AsyncSql<'_>) -> Result<T>,
    ) -> Result<T> {
        self.run_async(ctx, Needs { secret: self.secret, writes: true }, body).await
    }

    /// [`Postgres::read`] for async functions.
    pub async fn read_async<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut AsyncCtx,
        body: impl AsyncFnMut(&mut AsyncSql<'_>) -> Result<T>,
    ) -> Result<T> {
        self.run_async(ctx, Needs { secret: self.secret, writes: false }, body).await
    }

    fn run<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut Ctx,
        needs: Needs<'_>,
        mut body: impl FnMut(&mut Sql<'_, '_>) -> Result<T>,
    ) -> Result<T> {
        let prepare = self.preparation(ctx.attempt());
        let body = async |sql: &mut AsyncSql<'_>| {
            outcome::of_value(&tokio::task::block_in_place(|| body(&mut Sql::new(sql)))?)
        };

        let run = |(job, early): Prepared| RUNTIME.block_on(job.run(early, body));
        in_database(ctx, needs, prepare, run, outcome::parse)
    }

    async fn run_async<T: Serialize + DeserializeOwned>(
        &self,
        ctx: &mut AsyncCtx,
        needs: Needs<'_>,
        mut body: impl AsyncFnMut(&mut AsyncSql<'_>) -> Result<T>,
    ) -> Result<T> {
        let prepare = self.preparation(ctx.attempt());
        let body = async |sql: &mut AsyncSql<'_>| outcome::of_value(&body(sql).await?);

        let run = async |(job, early): Prepared| Box::pin(job.run(early, body)).await;
        in_database_async(ctx, needs, prepare, run, outcome::parse).await
    }

    /// What happens before the engine has said whether the transaction has to run.
    fn preparation(self, attempt: u32) -> impl FnOnce(Given) -> Prepared {
        move |Given { secret, step, earlier, is_first, time_limit: of_try }| {
            let (pool, limit) = (Pool::of(&self, secret.bytes()), time_limit(of_try));
            let job = Job { database: self, pool, step, earlier, limit, attempt };
            let early = is_first.then(|| job.begin_early()).flatten();
            (job, early)
        }
    }
}

type Prepared = (Job, Option<Early>);

/// How long a step may take. That is a little less than its try may, so that the error usually names the
/// database, and the engine need not end the worker.
fn time_limit(of_try: Option<Duration>) -> Duration {
    of_try.unwrap_or(Duration::from_millis(TIMEOUT_MAX_MS)) * 9 / 10
}

/// Doctests compile the examples of the manual.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sql.md")]
struct Manual;

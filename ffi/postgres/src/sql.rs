//! The handles with which the body of a transaction runs statements.

use halfmoon::{Error, Result};
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use crate::failure::{Failure, in_time, is_of_pooler};
use crate::parameter::{Parameter, fit_times};
use crate::pool::{Connection, RUNTIME};
use crate::rivals::Rejection;
use crate::statement::ends_transaction;

/// The most queries that a connection remembers. One that it has forgotten costs one more round trip.
const DESCRIBED_MAX: usize = 256;

/// The values for `$1`, `$2` and so on.
pub type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// A transaction of a blocking function.
///
/// If a statement fails, the transaction has failed, whatever the body does with the error. Later statements
/// return the same error.
pub struct Sql<'a, 'b>(&'a mut AsyncSql<'b>);

/// A transaction of an async function. The methods are those of [`Sql`], which describes them.
pub struct AsyncSql<'a> {
    connection: &'a mut Connection,
    deadline: Instant,
    /// Why a statement has failed.
    pub(crate) failure: Option<Failure>,
    /// Whether the connection must not be used again.
    pub(crate) is_spoiled: bool,
}

impl<'a, 'b> Sql<'a, 'b> {
    pub(crate) const fn new(sql: &'a mut AsyncSql<'b>) -> Self {
        Self(sql)
    }

    /// Runs one statement. Returns the number of rows that it has changed.
    pub fn execute(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<u64> {
        RUNTIME.block_on(self.0.execute(statement, parameters))
    }

    /// Runs one statement, and returns its rows.
    pub fn query(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<Vec<Row>> {
        RUNTIME.block_on(self.0.query(statement, parameters))
    }

    /// Runs a statement that returns exactly one row.
    pub fn query_one(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<Row> {
        RUNTIME.block_on(self.0.query_one(statement, parameters))
    }

    /// Runs a statement that returns at most one row.
    pub fn query_opt(
        &mut self,
        statement: &str,
        parameters: Parameters<'_>,
    ) -> Result<Option<Row>> {
        RUNTIME.block_on(self.0.query_opt(statement, parameters))
    }
}

impl<'a> AsyncSql<'a> {
    pub(crate) const fn new(connection: &'a mut Connection, deadline: Instant) -> Self {
        Self { connection, deadline, failure: None, is_spoiled: false }
    }

    /// Runs one statement. Returns the number of rows that it has changed.
    pub async fn execute(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<u64> {
        self.run(statement, parameters, async |connection, typed| {
            connection.client.execute_typed(statement, typed).await
        })
        .await
    }

    /// Runs one statement, and returns its rows.
    pub async fn query(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<Vec<Row>> {
        self.run(statement, parameters, async |connection, typed| {
            describe(connection, statement, typed).await?;
            connection.client.query_typed(statement, typed).await
        })
        .await
    }

    /// Runs a statement that returns exactly one row.
    pub async fn query_one(&mut self, statement: &str, parameters: Parameters<'_>) -> Result<Row> {
        let row = self.query_opt(statement, parameters).await?;
        row.ok_or_else(|| Error::app("a query has returned no row"))
    }

    /// Runs a statement that returns at most one row.
    pub async fn query_opt(
        &mut self,
        statement: &str,
        parameters: Parameters<'_>,
    ) -> Result<Option<Row>> {
        let mut rows = self.query(statement, parameters).await?;
        match rows.len() {
            0 | 1 => Ok(rows.pop()),
            count => Err(Error::app(format!("a query has returned {count} rows, and not one"))),
        }
    }

    async fn run<T>(
        &mut self,
        statement: &str,
        parameters: Parameters<'_>,
        send: impl AsyncFnOnce(&mut Connection, Typed<'_>) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T> {
        if let Some(failure) = &self.failure {
            return Err(error_of(failure));
        }

        // This stays if the body drops the future. Nobody then knows whether the statement has failed.
        self.failure = Some(Failure::Trouble("the body has not awaited a statement".to_owned()));
        let answer = self.send(statement, parameters, send).await;
        self.failure = answer.as_ref().err().cloned();
        answer.map_err(|failure| error_of(&failure))
    }

    async fn send<T>(
        &mut self,
        statement: &str,
        parameters: Parameters<'_>,
        send: impl AsyncFnOnce(&mut Connection, Typed<'_>) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, Failure> {
        if ends_transaction(statement) {
            let why = "the body must not end its transaction; it rolls back by returning an error";
            return Err(Failure::Trouble(why.to_owned()));
        }

        let encoded = (1..).zip(parameters).map(|(number, value)| Parameter::new(number, *value));
        let mut encoded = encoded.collect::<Result<Vec<_>, _>>()?;
        let fit = fit_times(&self.connection.client, statement, parameters, &mut encoded);
        in_time(self.deadline, fit).await??;
        let typed: Vec<(&(dyn ToSql + Sync), Type)> =
            encoded.iter().map(|value| (value as _, value.kind.clone())).collect();

        let answer = in_time(self.deadline, send(self.connection, &typed)).await?;
        answer.map_err(|error| {
            self.is_spoiled = error.as_db_error().is_some_and(is_of_pooler);
            error.into()
        })
    }
}

/// Parameters with their types.
type Typed<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// Lets the client look up the types of a query's columns. If it did so while many rows arrive, it would wait
/// for ever, because the answer would be behind them.
async fn describe(
    connection: &mut Connection,
    query: &str,
    parameters: Typed<'_>,
) -> Result<(), tokio_postgres::Error> {
    if connection.described.contains(query) {
        return Ok(());
    }

    // The prepared statement is closed at once, while a pooler still gives this client the same session.
    let types: Vec<Type> = parameters.iter().map(|(_, kind)| kind.clone()).collect();
    drop(connection.client.prepare_typed(query, &types).await?);

    if connection.described.len() >= DESCRIBED_MAX {
        connection.described.clear();
    }
    connection.described.insert(query.to_owned());
    Ok(())
}

/// A failure as the body sees it.
fn error_of(failure: &Failure) -> Error {
    match failure {
        Failure::Refused(error) | Failure::Rejected(Rejection { error, .. }) => {
            Error::app_bytes(error.clone())
        }
        Failure::Conflict(text) | Failure::Trouble(text) => Error::retry(text),
    }
}

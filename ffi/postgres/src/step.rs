//! Carries out a step, with the statements that `schema.sql` lists.
//!
//! These statements have only numbers and hexadecimal digits as values. So they need no parameters, and
//! several of them fit into one message.

use std::sync::Arc;
use std::time::Duration;

use halfmoon::{Error, Result, Uuid};
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::failure::{Failure, describe, in_time};
use crate::pool::{Lease, Pool, RUNTIME};
use crate::{AsyncSql, Postgres, outcome};

pub(crate) const SCHEMA: &str = include_str!("../schema.sql");

/// How often one attempt begins a transaction that meets conflicts. After that, the engine makes further
/// attempts, with longer pauses.
const RUNS_MAX: u32 = 8;
/// How long a worker deletes old steps before it leaves the rest for its next turn.
const PRUNE_TIME_MAX: Duration = Duration::from_secs(30);

/// What names a step in the database. It is the same in every attempt.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    id: Uuid,
    /// In seconds since 1970.
    at_s: u64,
}

impl Step {
    pub(crate) const fn new(id: Uuid, now_ns: u64) -> Self {
        Self { id, at_s: now_ns / 1_000_000_000 }
    }
}

/// A transaction that an attempt has to make.
pub(crate) struct Job<'a> {
    pub(crate) database: &'a Postgres,
    pub(crate) address: &'a [u8],
    /// `None`: the transaction only reads.
    pub(crate) step: Option<Step>,
    pub(crate) limit: Duration,
}

/// Why a run of a transaction has no outcome.
enum Stop {
    Failed(Failure),
    /// The body has returned an error that ends the attempt.
    Ended(Error),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Job<'_> {
    /// Returns the outcome once it is final. An error ends the attempt.
    pub(crate) async fn run(
        &self,
        mut body: impl AsyncFnMut(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
    ) -> Result<Vec<u8>> {
        let name = self.database.secret;
        let pool = Pool::of(self.database, self.address)
            .map_err(|why| Error::retry(format!("the secret {name}: {why}")))?;
        let deadline = Instant::now() + self.limit;

        let (mut refusal, mut runs): (Option<Vec<u8>>, u32) = (None, 0);
        let trouble = loop {
            // Q3. A rival may have succeeded since the rollback. Then this finds the rival's outcome.
            let body = async |sql: &mut AsyncSql<'_>| match &refusal {
                Some(error) => Ok(outcome::of_error(error)),
                None => body(sql).await,
            };

            runs += 1;
            match self.run_once(&pool, deadline, body).await {
                Ok(outcome) => return Ok(outcome),
                Err(Stop::Ended(error)) => return Err(error),
                Err(Stop::Failed(Failure::Refused(error))) if self.step.is_none() => {
                    return Ok(outcome::of_error(&error));
                }
                Err(Stop::Failed(Failure::Refused(error))) if refusal.is_none() => {
                    refusal = Some(error);
                }
                Err(Stop::Failed(Failure::Conflict(_))) if runs < RUNS_MAX => {
                    sleep(Duration::from_millis(fastrand::u64(..1 << runs))).await;
                }
                Err(Stop::Failed(failure)) => break failure.text(),
            }
        };
        Err(Error::retry(format!(
            "PostgreSQL {name} at {}: {trouble}",
            pool.connections.address().place()
        )))
    }

    async fn run_once(
        &self,
        pool: &Arc<Pool>,
        deadline: Instant,
        body: impl AsyncFnOnce(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
    ) -> Result<Vec<u8>, Stop> {
        let mut lease =
            in_time(deadline, pool.connections.lease()).await?.map_err(Failure::Trouble)?;
        let (outcome, is_spoiled) = self.transact(&mut lease, deadline, body).await;

        let is_usable = match &outcome {
            Ok(_) => true,
            Err(Stop::Failed(Failure::Trouble(_))) => false,
            Err(_) if is_spoiled => false,
            Err(_) => {
                let rollback = lease.connection.client.batch_execute("rollback");
                matches!(in_time(deadline, rollback).await, Ok(Ok(())))
            }
        };
        if is_usable {
            pool.connections.give_back(lease);
        }

        if let Some(step) = self.step.filter(|_| outcome.is_ok() && pool.take_turn_to_prune()) {
            RUNTIME.spawn(prune(Arc::clone(pool), self.database.secret, step.at_s));
        }
        outcome
    }

    /// Also returns whether the body has spoiled the connection.
    async fn transact(
        &self,
        lease: &mut Lease,
        deadline: Instant,
        body: impl AsyncFnOnce(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
    ) -> (Result<Vec<u8>, Stop>, bool) {
        let connection = &mut lease.connection;
        match in_time(deadline, self.begin(&connection.client)).await.flatten() {
            Ok(None) => {}
            // Q7
            Ok(Some(stored)) => {
                let committed = commit(&connection.client, "commit", deadline).await;
                return (committed.map(|()| stored), false);
            }
            Err(failure) => return (Err(failure.into()), false),
        }

        let mut sql = AsyncSql::new(connection, deadline);
        let returned = body(&mut sql).await;
        let AsyncSql { failure, is_spoiled, .. } = sql;
        let outcome = match judge(returned, failure) {
            Ok(outcome) => outcome,
            Err(stop) => return (Err(stop), is_spoiled),
        };

        // Q1
        let end = self.step.map_or_else(String::new, |Step { id, at_s }| {
            format!("select halfmoon.end_step('{id}', {at_s}, decode('{}', 'hex'));", hex(&outcome))
        });
        (commit(&connection.client, &(end + "commit"), deadline).await.map(|()| outcome), false)
    }

    /// Begins the transaction. Returns the outcome that an earlier attempt has stored.
    async fn begin(&self, client: &Client) -> Result<Option<Vec<u8>>, Failure> {
        let level = if self.database.is_serializable { "isolation level serializable" } else { "" };
        let limit_ms = self.limit.as_millis().max(1);
        let Some(Step { id, at_s }) = self.step else {
            let begin = format!(
                "begin {level} read only; set local statement_timeout = {limit_ms}; \
                 set local idle_in_transaction_session_timeout = {limit_ms}"
            );
            return Ok(client.batch_execute(&begin).await.map(|()| None)?);
        };

        let begin = format!(
            "begin {level}; select encode(halfmoon.begin_step('{id}', {at_s}, {limit_ms}), 'hex')"
        );
        let mut answer = client.simple_query(&begin).await;
        let missing = [SqlState::UNDEFINED_SCHEMA, SqlState::UNDEFINED_FUNCTION];
        if answer.as_ref().is_err_and(|error| error.code().is_some_and(|c| missing.contains(c))) {
            create_schema(client).await?;
            answer = client.simple_query(&begin).await;
        }

        let not_hex = || Failure::Trouble("the stored result is damaged".to_owned());
        value_of(&answer?).map(|text| unhex(text).ok_or_else(not_hex)).transpose()
    }
}

/// Decides what a body has come to. The failure of a statement counts even if the body has ignored it. The
/// body may only put a refusal into its own words.
fn judge(returned: Result<Vec<u8>>, failure: Option<Failure>) -> Result<Vec<u8>, Stop> {
    match (returned, failure) {
        (Ok(outcome), None) => Ok(outcome),
        (Ok(_), Some(failure))
        | (_, Some(failure @ (Failure::Conflict(_) | Failure::Trouble(_)))) => Err(failure.into()),
        (Err(error @ (Error::Retry { .. } | Error::Ended(_) | Error::Channel(_))), _) => {
            Err(Stop::Ended(error))
        }
        (Err(Error::App(error)), _) => Err(Failure::Refused(error).into()),
        (Err(error), _) => Err(Failure::Refused(error.to_string().into_bytes()).into()),
    }
}

/// Sends the statements that end with the commit. Deferred constraints fail here.
async fn commit(client: &Client, statements: &str, deadline: Instant) -> Result<(), Stop> {
    let answer = in_time(deadline, client.batch_execute(statements)).await;
    match answer.and_then(|answer| Ok(answer?)) {
        Err(Failure::Trouble(why)) => {
            let text = format!("it is unknown whether the transaction has committed: {why}");
            Err(Failure::Trouble(text).into())
        }
        answer => Ok(answer?),
    }
}

async fn create_schema(client: &Client) -> Result<(), Failure> {
    let create = format!("rollback; begin isolation level read committed; {SCHEMA} commit");
    client.batch_execute(&create).await.map_err(|error| {
        Failure::Trouble(format!(
            "cannot create the schema halfmoon: {}; `halfmoon sql schema` prints it for an administrator",
            describe(&error)
        ))
    })
}

/// Deletes old steps. No call waits for this, so a failure is only printed, into the log of the engine.
#[expect(clippy::print_stderr, reason = "the engine logs what its workers print")]
async fn prune(pool: Arc<Pool>, name: &str, now_s: u64) {
    let prune =
        format!("begin isolation level read committed; select halfmoon.prune({now_s}); commit");
    let prune_all = async {
        let began = Instant::now();
        loop {
            let lease = pool.connections.lease().await.map_err(Failure::Trouble)?;
            let answer = lease.connection.client.simple_query(&prune).await?;
            pool.connections.give_back(lease);
            if value_of(&answer) != Some("t") || began.elapsed() > PRUNE_TIME_MAX {
                return Ok(());
            }
        }
    };

    if let Err(failure) = in_time(Instant::now() + 2 * PRUNE_TIME_MAX, prune_all).await.flatten() {
        eprintln!("PostgreSQL {name}: cannot delete old steps: {}", failure.text());
    }
}

/// The first value of an answer, unless it is null.
fn value_of(answer: &[SimpleQueryMessage]) -> Option<&str> {
    answer.iter().find_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0)
    })
}

fn hex(bytes: &[u8]) -> String {
    let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

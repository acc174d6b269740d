//! Carries out a step, with the statements that `schema.sql` lists.
//!
//! These statements have only numbers and hexadecimal digits as values. So they need no parameters, and
//! several of them fit into one message.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use halfmoon::embed::{ErrorKind, SqlStep as Step};
use halfmoon::{Error, Result};
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};

use crate::early::{Early, has_run};
use crate::failure::{Failure, describe, in_time};
use crate::pool::{Connection, Pool, RUNTIME};
use crate::rivals::{self, Rejections};
use crate::survey::Survey;
use crate::{AsyncSql, Isolation, Postgres, gone_back, outcome};

pub(crate) const SCHEMA: &str = include_str!("../schema.sql");
const BEFORE_END: &str = include_str!("../before_end.sql");
const AFTER_END: &str = include_str!("../after_end.sql");

/// The errors of a statement that needs the schema.
const SCHEMA_IS_MISSING: [SqlState; 3] =
    [SqlState::UNDEFINED_SCHEMA, SqlState::UNDEFINED_FUNCTION, SqlState::UNDEFINED_TABLE];
const STRICTEST_ON_STANDBY: Isolation = Isolation::RepeatableRead;

/// How often one attempt begins a transaction that meets conflicts. Of the steps that change one row at the
/// same time, only one commits. After that, the engine makes further attempts, with longer pauses.
const RUNS_MAX: u32 = 100;
/// The longest pause before such a run doubles this often, from 1 ms on. So all runs take about 6 s.
const DOUBLINGS_MAX: u32 = 7;
/// How long a worker deletes old steps before it leaves the rest for its next turn.
const PRUNE_TIME_MAX: Duration = Duration::from_secs(30);

/// A transaction that an attempt has to make.
pub(crate) struct Job {
    pub(crate) database: Postgres,
    /// An error says what is wrong with the address.
    pub(crate) pool: Result<Arc<Pool>, String>,
    /// `None`: the transaction only reads.
    pub(crate) step: Option<Step>,
    /// Steps that have committed.
    pub(crate) earlier: Vec<Step>,
    pub(crate) limit: Duration,
    /// The number of the attempt. It begins again at 1 on another engine, so it is only a hint.
    pub(crate) attempt: u32,
}

/// How a transaction runs.
#[derive(Clone, Copy)]
enum Run {
    /// It only reads.
    Read,
    /// It adds the step's row after the body, and fails if there is one.
    Optimistic(Step),
    /// It locks the step's row first, and skips the body if the row has an outcome.
    Pessimistic(Step),
}

/// How a transaction has begun.
enum Begun {
    /// The body has to run. Only a pessimistic run knows its snapshot.
    Anew { run: Run, snapshot: Option<String> },
    /// An earlier attempt has stored this outcome.
    Stored(Vec<u8>),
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

impl Job {
    /// Begins the first run in the background, if that needs only one message.
    pub(crate) fn begin_early(&self) -> Option<Early> {
        let pool = self.pool.as_ref().ok()?;
        let survey = match self.first_run() {
            Run::Read => pool.last_survey(false)?,
            Run::Optimistic(_) => pool.last_survey(true)?,
            Run::Pessimistic(_) => return None,
        };
        Early::begin(
            Arc::clone(pool),
            self.begin_with(self.level(survey), &survey.set_limits(self.limit_ms())),
            Instant::now() + self.limit,
        )
    }

    /// Returns the outcome once it is final. An error ends the attempt.
    pub(crate) async fn run(
        &self,
        mut early: Option<Early>,
        mut body: impl AsyncFnMut(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
    ) -> Result<Vec<u8>> {
        let name = self.database.secret;
        let wrong_address = |why| Error::retry(format!("the secret {name}: {why}"));
        let pool = self.pool.as_ref().map_err(wrong_address)?;
        let deadline = Instant::now() + self.limit;

        let (mut refusal, mut runs): (Option<Vec<u8>>, u32) = (None, 0);
        let mut rejections = Rejections::new(self.limit);
        let trouble = loop {
            runs += 1;
            let run = match self.step {
                Some(step) if runs > 1 => Run::Pessimistic(step),
                Some(_) | None => self.first_run(),
            };

            // An optimistic body may fail only because it meets the changes of its own step.
            let mut is_in_doubt = false;
            let body = async |sql: &mut AsyncSql<'_>| match (&refusal, run) {
                // Q3. A rival may have succeeded since the rollback. Then this finds the rival's outcome.
                (Some(error), _) => Ok(outcome::of_error(error)),
                (None, Run::Read | Run::Pessimistic(_)) => body(sql).await,
                (None, Run::Optimistic(_)) => {
                    let returned = AssertUnwindSafe(body(sql)).catch_unwind().await;
                    let returned = returned.unwrap_or_else(|_| Err(Error::retry("a panic")));
                    is_in_doubt = returned.is_err() || sql.failure.is_some();
                    returned
                }
            };

            let ended = match self.run_once(pool, run, early.take(), deadline, body).await {
                // Q10
                Err(Stop::Failed(Failure::Rejected(rejection))) if rejections.add(&rejection) => {
                    Err(Failure::Refused(rejection.error).into())
                }
                ended => ended,
            };
            match ended {
                Ok(outcome) => return Ok(outcome),
                Err(Stop::Ended(Error::Retry { .. }) | Stop::Failed(Failure::Trouble(_)))
                    if is_in_doubt && Instant::now() < deadline => {}
                Err(Stop::Ended(error)) => return Err(error),
                Err(Stop::Failed(Failure::Refused(error))) if self.step.is_none() => {
                    return Ok(outcome::of_error(&error));
                }
                Err(Stop::Failed(Failure::Refused(error))) if refusal.is_none() => {
                    refusal = Some(error);
                }
                Err(Stop::Failed(Failure::Conflict(_) | Failure::Rejected(_)))
                    if runs < RUNS_MAX =>
                {
                    let pause_ms = fastrand::u64(..1 << runs.min(DOUBLINGS_MAX));
                    sleep(Duration::from_millis(pause_ms)).await;
                }
                Err(Stop::Failed(failure)) => break failure.text(),
            }
        };
        Err(Error::retry(format!(
            "PostgreSQL {name} at {}: {trouble}",
            pool.connections.address().place()
        )))
    }

    /// In a later attempt, the step may well have happened. Its body need not run then.
    const fn first_run(&self) -> Run {
        match self.step {
            None => Run::Read,
            Some(step) if self.attempt == 1 => Run::Optimistic(step),
            Some(step) => Run::Pessimistic(step),
        }
    }

    async fn run_once(
        &self,
        pool: &Arc<Pool>,
        run: Run,
        early: Option<Early>,
        deadline: Instant,
        body: impl AsyncFnOnce(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
    ) -> Result<Vec<u8>, Stop> {
        let open = async {
            if let Some(early) = early
                && let Some(lease) = early.take().await
            {
                return Ok((lease, Ok(Begun::Anew { run, snapshot: None })));
            }
            let lease = pool.connections.lease().await.map_err(Failure::Trouble)?;
            let begun = self.begin(pool, &lease.connection.client, run).await;
            Ok((lease, begun))
        };
        let (mut lease, begun) = in_time(deadline, open).await.flatten()?;
        let query_of_rivals = match &begun {
            Ok(Begun::Anew { snapshot, .. }) => snapshot.as_deref().map(rivals::since),
            Ok(Begun::Stored(_)) | Err(_) => None,
        };
        let (mut outcome, is_spoiled) =
            transact(&mut lease.connection, begun, deadline, body).await;

        let mut is_usable = match &outcome {
            Ok(_) => true,
            Err(Stop::Failed(Failure::Trouble(_))) => false,
            Err(_) if is_spoiled => false,
            Err(_) => has_run(&lease, &format!("rollback; {AFTER_END}"), deadline).await,
        };
        if let Err(Stop::Failed(Failure::Rejected(rejection))) = &mut outcome
            && let Some(query) = query_of_rivals.filter(|_| is_usable)
        {
            match in_time(deadline, lease.connection.client.simple_query(&query)).await {
                Ok(Ok(answer)) => rejection.may_have_rival = value_of(&answer) != Some("f"),
                Ok(Err(_)) | Err(_) => is_usable = false,
            }
        }
        if is_usable {
            pool.connections.give_back(lease);
        }

        if let Some(step) = self.step.filter(|_| outcome.is_ok() && pool.take_turn_to_prune()) {
            RUNTIME.spawn(prune(Arc::clone(pool), self.database.secret, step.at_s));
        }
        outcome
    }

    /// Begins the transaction. An optimistic run becomes a pessimistic one if the schema is missing.
    async fn begin(&self, pool: &Pool, client: &Client, run: Run) -> Result<Begun, Failure> {
        let step = match run {
            Run::Read | Run::Optimistic(_) => {
                let survey = pool.survey(client, self.step.is_some()).await?;
                let Some(step) = self.step.filter(|_| !survey.has_schema) else {
                    let limits = survey.set_limits(self.limit_ms());
                    self.send_begin(client, self.level(survey), &limits).await?;
                    return Ok(Begun::Anew { run, snapshot: None });
                };
                step
            }
            Run::Pessimistic(step) => step,
        };

        let (Step { id, at_s }, limit_ms) = (step, self.limit_ms());
        let lock = format!(
            "select encode(halfmoon.begin_step('{id}', {at_s}, {limit_ms}), 'hex'), \
             txid_current_snapshot()"
        );
        let answer = self.send_begin(client, self.database.isolation, &lock).await?;
        let snapshot = first_row(&answer).and_then(|row| row.try_get(1).ok()?).map(str::to_owned);
        match value_of(&answer).map(|text| hex::decode(text).ok()) {
            None => Ok(Begun::Anew { run: Run::Pessimistic(step), snapshot }),
            Some(Some(stored)) => Ok(Begun::Stored(stored)),
            Some(None) => Err(Failure::Trouble("the stored result is damaged".to_owned())),
        }
    }

    /// Begins a transaction with these statements, unless the database has gone back (Q9).
    async fn send_begin(
        &self,
        client: &Client,
        level: Isolation,
        first: &str,
    ) -> Result<Vec<SimpleQueryMessage>, Failure> {
        let begin = self.begin_with(level, first);
        let mut answer = client.simple_query(&begin).await;
        let code = answer.as_ref().err().and_then(tokio_postgres::Error::code);
        if code.is_some_and(|code| SCHEMA_IS_MISSING.contains(code)) {
            create_schema(client).await?;
            answer = client.simple_query(&begin).await;
        } else if self.step.is_none() && code == Some(&SqlState::FEATURE_NOT_SUPPORTED) {
            // The survey was of another server.
            let begin = self.begin_with(STRICTEST_ON_STANDBY, first);
            answer = client.simple_query(&format!("rollback; {begin}")).await;
        }

        let answer = answer?;
        match gone_back::loss_in(&answer) {
            Some(loss) => Err(Failure::Trouble(loss.to_owned())),
            None => Ok(answer),
        }
    }

    fn begin_with(&self, level: Isolation, first: &str) -> String {
        let (check, level) = (gone_back::check(&self.earlier), level.name());
        let access = if self.step.is_none() { "read only" } else { "" };
        format!("{check} begin isolation level {level} {access}; {first}")
    }

    /// The level of a read or an optimistic run.
    fn level(&self, survey: Survey) -> Isolation {
        let is_too_strict = self.database.isolation == Isolation::Serializable
            && self.step.is_none()
            && survey.is_standby;
        if is_too_strict { STRICTEST_ON_STANDBY } else { self.database.isolation }
    }

    fn limit_ms(&self) -> i64 {
        i64::try_from(self.limit.as_millis()).unwrap_or(i64::MAX).max(1)
    }
}

/// Runs the body if that is needed, and commits. Also returns whether the body has spoiled the connection.
async fn transact(
    connection: &mut Connection,
    begun: Result<Begun, Failure>,
    deadline: Instant,
    body: impl AsyncFnOnce(&mut AsyncSql<'_>) -> Result<Vec<u8>>,
) -> (Result<Vec<u8>, Stop>, bool) {
    let run = match begun {
        Ok(Begun::Anew { run, .. }) => run,
        // Q7
        Ok(Begun::Stored(stored)) => {
            let committed = commit(connection, "", deadline).await;
            return (committed.map(|()| stored), false);
        }
        Err(failure) => return (Err(failure.into()), false),
    };

    let mut sql = AsyncSql::new(connection, deadline);
    let returned = body(&mut sql).await;
    let AsyncSql { failure, is_spoiled, .. } = sql;
    let outcome = match judge(returned, failure) {
        Ok(outcome) => outcome,
        Err(stop) => return (Err(stop), is_spoiled),
    };

    // Q1
    let arguments =
        |Step { id, at_s }| format!("'{id}', {at_s}, decode('{}', 'hex')", hex::encode(&outcome));
    let end = match run {
        Run::Read => String::new(),
        Run::Optimistic(step) => format!("call halfmoon.add_step({});", arguments(step)),
        Run::Pessimistic(step) => {
            format!("select halfmoon.end_step({});", arguments(step))
        }
    };
    (commit(connection, &end, deadline).await.map(|()| outcome), false)
}

/// Decides what a body has come to. The failure of a statement counts even if the body has ignored it. The
/// body may only put a refusal into its own words.
fn judge(returned: Result<Vec<u8>>, failure: Option<Failure>) -> Result<Vec<u8>, Stop> {
    let (error, failure) = match (returned, failure) {
        (Ok(outcome), None) => return Ok(outcome),
        (Ok(_), Some(failure))
        | (_, Some(failure @ (Failure::Conflict(_) | Failure::Trouble(_)))) => {
            return Err(failure.into());
        }
        (Err(error @ (Error::Retry { .. } | Error::Ended(_) | Error::Channel(_))), _) => {
            return Err(Stop::Ended(error));
        }
        (Err(Error::App(error)), failure) => (ErrorKind::Plain.mark(error), failure),
        (Err(Error::Expected(error)), failure) => (ErrorKind::Expected.mark(error), failure),
        (Err(error), failure) => (error.to_string().into_bytes(), failure),
    };
    if let Some(Failure::Rejected(mut rejection)) = failure {
        rejection.error = error;
        return Err(Failure::Rejected(rejection).into());
    }
    Err(Failure::Refused(error).into())
}

/// Commits after the statement that stores the outcome, if there is one. Deferred constraints fail here.
async fn commit(connection: &Connection, store: &str, deadline: Instant) -> Result<(), Stop> {
    let statements = format!("{BEFORE_END}; {store} commit; {AFTER_END}");
    let answer = in_time(deadline, connection.client.batch_execute(&statements)).await;
    let answer = answer.and_then(|answer| Ok(answer?));
    // Q8
    match connection.check_standbys().map_err(Failure::Trouble).and(answer) {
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
            // Nothing depends on this commit.
            lease.connection.check_standbys().ok();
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
    first_row(answer)?.get(0)
}

fn first_row(answer: &[SimpleQueryMessage]) -> Option<&SimpleQueryRow> {
    answer.iter().find_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        Some(row)
    })
}

//! Side effects in a database, for `ffi/postgres`. Each needs a secret, and most need an id and the time.
//! These functions ask for all of that at once, so the engine is woken only once.

use std::time::Duration;

use halfmoon_channel::{Answer, Operation};

use super::Ops;
use crate::link::ready;
use crate::{AsyncCtx, Ctx, Error, Result, Secret, Uuid, Value};

/// What a side effect in a database needs.
#[derive(Clone, Copy)]
pub struct Needs<'a> {
    /// The name of a secret.
    pub secret: &'a str,
    /// Whether it needs a [`Given::step`].
    pub writes: bool,
}

/// What names a step in its database. It is the same in every attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SqlStep {
    /// The result of [`Ctx::uuid`].
    pub id: Uuid,
    /// That of [`Ctx::now_ns`], in seconds.
    pub at_s: u64,
}

impl SqlStep {
    fn encode(self) -> Vec<u8> {
        [&self.id.0.to_le_bytes()[..], &self.at_s.to_le_bytes()].concat()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (id, at_s) = bytes.split_first_chunk()?;
        let at_s = u64::from_le_bytes(at_s.try_into().ok()?);
        Some(Self { id: Uuid(u128::from_le_bytes(*id)), at_s })
    }
}

/// What a side effect in a database gets.
pub struct Given {
    /// The result of [`Ctx::secret`].
    pub secret: Secret,
    /// The name of the step, if it writes.
    pub step: Option<SqlStep>,
    /// Steps that have committed. If the database lacks one, it has gone back.
    pub earlier: Vec<SqlStep>,
    /// Whether this is the attempt's first side effect. No later one has to wait for the Init.
    pub is_first: bool,
    /// The time that the side effect may take.
    pub time_limit: Option<Duration>,
}

/// [`Ctx::try_side_effect`], after the operations that the effect needs. `prepare` runs before the engine has
/// said whether `effect` runs, so it must have no effect, and must not wait. `parse` reads the record. If
/// it asks for another attempt, the effect has happened, and its result is unread.
pub fn in_database<P, T>(
    ctx: &mut Ctx,
    needs: Needs<'_>,
    prepare: impl FnOnce(Given) -> P,
    effect: impl FnOnce(P) -> Result<Vec<u8>>,
    parse: impl FnOnce(&[u8]) -> Result<T>,
) -> Result<T> {
    let record = ready(ctx.ops.in_database(needs, prepare, async |prepared| effect(prepared)))?;
    parse(&record).inspect_err(|error| ctx.ops.note_if_unread(error))
}

/// [`in_database`] for async functions.
pub async fn in_database_async<P, T>(
    ctx: &mut AsyncCtx,
    needs: Needs<'_>,
    prepare: impl FnOnce(Given) -> P,
    effect: impl AsyncFnOnce(P) -> Result<Vec<u8>>,
    parse: impl FnOnce(&[u8]) -> Result<T>,
) -> Result<T> {
    let record = ctx.ops.in_database(needs, prepare, effect).await?;
    parse(&record).inspect_err(|error| ctx.ops.note_if_unread(error))
}

impl Ops {
    fn note_if_unread(&mut self, error: &Error) {
        if let Error::Retry { text, .. } = error {
            self.link.flaws.note_unread_result(text);
        }
    }

    async fn in_database<P>(
        &mut self,
        needs: Needs<'_>,
        prepare: impl FnOnce(Given) -> P,
        effect: impl AsyncFnOnce(P) -> Result<Vec<u8>>,
    ) -> Result<Value> {
        let is_first = !self.has_begun_effect;
        let time_limit = self.time_limit_of_next();
        let secret = self.ask_for_secret(needs.secret).await?;
        let last = self.ask_for_last_step(needs.secret).await?;
        let stamp = match needs.writes {
            true => Some((
                self.link.send(&Operation::Random).await?,
                self.link.send(&Operation::Now).await?,
            )),
            false => None,
        };
        let begin = self.ask_for_side_effect().await?;

        let secret = self.take_secret(secret).await?;
        let earlier = self.take_earlier_steps(needs.secret, last).await?;
        let step = match stamp {
            Some((draw, time)) => Some(SqlStep {
                id: Uuid::of_draw(self.take_draw(draw).await?),
                at_s: self.take_time(time).await? / 1_000_000_000,
            }),
            None => None,
        };

        let prepared = prepare(Given { secret, step, earlier, is_first, time_limit });
        let (record, has_run) = match self.take_side_effect(begin).await? {
            Some(recorded) => (recorded, false),
            None => {
                let result = effect(prepared).await;
                (self.end_side_effect(result).await?, true)
            }
        };
        if let Some(step) = step {
            self.note_sql_step(needs.secret, step, has_run).await?;
        }
        Ok(record)
    }

    /// Asks for the last step that the cluster knows of.
    pub(crate) async fn ask_for_last_step(&mut self, secret: &str) -> Result<u64> {
        self.link.send(&Operation::LastSqlStep { secret }).await
    }

    /// That step, and the last one of this function.
    pub(crate) async fn take_earlier_steps(
        &mut self,
        secret: &str,
        request: u64,
    ) -> Result<Vec<SqlStep>> {
        let mut steps = Vec::from_iter(self.sql_steps.get(secret).copied());
        if let Answer::Value(last) = self.link.answer(request).await? {
            steps.extend(SqlStep::parse(&Value::new(last)));
        }
        steps.dedup();
        Ok(steps)
    }

    /// Notes a step whose outcome is recorded. The cluster knows of later ones than those that are replayed.
    pub(crate) async fn note_sql_step(
        &mut self,
        secret: &str,
        step: SqlStep,
        has_run: bool,
    ) -> Result<()> {
        self.sql_steps.insert(secret.to_owned(), step);
        if has_run {
            let id =
                self.link.send(&Operation::NoteSqlStep { secret, step: &step.encode() }).await?;
            self.link.forget(id);
        }
        Ok(())
    }
}

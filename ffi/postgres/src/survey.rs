//! What a worker has to know of a server before it begins a transaction with plain statements. Those cost
//! the server less than a procedure that finds it out in each transaction.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::{Client, Error};

/// A worker asks again after this time, because the server's settings may change.
const AGE_MAX: Duration = Duration::from_secs(60);

/// With these limits, the server ends the transaction of a worker that hangs or is gone.
const LIMITS: [&str; 2] = ["statement_timeout", "idle_in_transaction_session_timeout"];

/// What a server has said of itself.
#[derive(Clone, Copy)]
pub(crate) struct Survey {
    at: Instant,
    /// Whether it has the procedure with which an optimistic run ends.
    pub(crate) has_schema: bool,
    pub(crate) is_standby: bool,
    /// Its own value of each of [`LIMITS`], in ms; 0 is no limit.
    limits_ms: [i64; 2],
}

impl Survey {
    /// This needs no rights.
    pub(crate) async fn take(client: &Client) -> Result<Self, Error> {
        let [first, second] = LIMITS
            .map(|name| format!("(select setting::bigint from pg_settings where name = '{name}')"));
        let query = format!(
            "select {first}, {second}, exists (select from pg_proc join pg_namespace n \
             on n.oid = pronamespace where nspname = 'halfmoon' and proname = 'add_step'), \
             pg_is_in_recovery()"
        );

        let row = client.query_typed_one(&query, &[]).await?;
        let limits_ms = [row.try_get(0)?, row.try_get(1)?];
        let (has_schema, is_standby) = (row.try_get(2)?, row.try_get(3)?);
        Ok(Self { at: Instant::now(), has_schema, is_standby, limits_ms })
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.at.elapsed() < AGE_MAX
    }

    /// The statements that limit a transaction to this time. Stricter limits of the server stay.
    pub(crate) fn set_limits(&self, limit_ms: i64) -> String {
        let set = |(name, own_ms): (&str, i64)| {
            (own_ms == 0 || own_ms > limit_ms).then(|| format!("set local {name} = {limit_ms};"))
        };
        LIMITS.into_iter().zip(self.limits_ms).filter_map(set).collect()
    }
}

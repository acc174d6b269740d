//! Carries out a request with the functions of `schema.sql`. Each takes one round trip. No statement has a
//! name, so they also work through a pooler.

use bytes::Bytes;
use halfmoon_connections::describe;
use halfmoon_registry::Owner;
use halfmoon_roots::stores::contract::{
    Action, Answer, Header, KEYS_MAX, Rank, Request, Row, StoreError,
};
use halfmoon_wire::SeqNum;
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Client, Error};

use super::DAMAGED;
use super::anchor;
use super::gets::{Answers, SHARED_VALUE_MAX_BYTES};

pub(super) const SCHEMA: &str = include_str!("schema.sql");

/// The condition that a table has at least the export whose number follows (E12). It uses no column, so the
/// server checks it once, before it calls a function.
const HAS_EXPORT: &str = "(halfmoon.header($1, $2, $3)).exports >=";
/// Whether there were more tombstones than `prune_rows` deletes. A statement does not see what its function
/// changes.
const HAS_MORE: &str = "exists (select from halfmoon.rows r \
    where r.table_id = pruned.id and r.tombstone < $5 order by r.tombstone offset 10000)";

/// Begins a transaction that writes. Its commit is flushed, also on synchronous standbys, whatever the
/// settings of the server are. The server ends it if the engine hangs or is gone.
pub(super) const BEGIN: &str = "begin isolation level read committed; set local statement_timeout = 10000; \
    set local idle_in_transaction_session_timeout = 10000; \
    select set_config('synchronous_commit', 'on', true) \
    where current_setting('synchronous_commit') not in ('on', 'remote_apply')";

type Argument<'a> = (&'a (dyn ToSql + Sync), Type);

/// The result of a function. `None`: it was not called, because the table lacks an export or rows.
type Found = Option<tokio_postgres::Row>;

/// The calls of functions for one request.
struct Calls<'a> {
    client: &'a Client,
    table: &'a str,
    /// `None`: the owner is not checked.
    cluster: Option<String>,
    era: i64,
    exports_min: i64,
    is_prune: bool,
    moves_anchor: bool,
    /// The number of the export, if the request is one.
    export: Option<i64>,
}

/// The most ids of tables that one request skips because they are taken.
const TAKEN_IDS_MAX: usize = 4096;

/// After [`StoreError::Unavailable`], the connection may be in a transaction.
pub(super) async fn carry_out(client: &Client, request: &Request) -> Result<Answer, StoreError> {
    let Request { table, owner, action, exports_min, .. } = request;
    let cluster = (*action != Action::Look).then(|| hex(owner.cluster));
    let export = if let Action::Put { export, .. } = action { export.map(bigint) } else { None };
    let (era, exports_min) = (owner.era.into(), bigint(*exports_min));
    let is_prune = matches!(action, Action::Prune { .. });
    let creates = matches!(action, Action::Create | Action::Salvage);
    // The puts of cells would all wait for that one row.
    let moves_anchor = creates || is_prune || export.is_some();
    let calls = Calls { client, table, cluster, era, exports_min, is_prune, moves_anchor, export };

    let mut found = calls.of_action(action).await;
    if creates && found.as_ref().is_err_and(lacks_schema) {
        client.batch_execute(&format!("{BEGIN}; {SCHEMA} commit")).await.map_err(|error| {
            StoreError::Unavailable(format!(
                "cannot create the schema halfmoon: {}; `halfmoon sql schema` prints it for an \
                 administrator",
                describe(&error)
            ))
        })?;
        found = calls.of_action(action).await;
    }
    // Logical replication does not copy the sequence of ids. Each try moves it on.
    let is_taken = |error: &Error| error.code() == Some(&SqlState::UNIQUE_VIOLATION);
    for _ in 0..TAKEN_IDS_MAX {
        if !creates || !found.as_ref().is_err_and(is_taken) {
            break;
        }
        found = calls.of_action(action).await;
    }

    let found = found.map_err(|error| refusal(&error))?.ok_or(StoreError::GoneBack)?;
    parse(&found, action).ok_or_else(damaged)
}

/// Carries out gets that differ from `request` only in their keys.
pub(super) async fn get_many(
    client: &Client,
    Request { table, owner, exports_min, .. }: &Request,
    keys: Vec<Vec<u8>>,
) -> Result<Answers, StoreError> {
    let is_long = format!("coalesce(length(value) > {SHARED_VALUE_MAX_BYTES}, false)");
    let statement = format!(
        "select cluster, era, floor, exports, rank, {is_long} as is_long, \
         case when not {is_long} then value end as value \
         from unnest($4) with ordinality as asked (key, place), halfmoon.get_row($1, $2, $3, key) \
         where {HAS_EXPORT} $5 and {} order by place",
        anchor::is_whole()
    );
    let arguments: [Argument<'_>; 5] = [
        (table, Type::TEXT),
        (&hex(owner.cluster), Type::TEXT),
        (&i64::from(owner.era), Type::INT8),
        (&keys, Type::BYTEA_ARRAY),
        (&bigint(*exports_min), Type::INT8),
    ];
    let found =
        client.query_typed(&statement, &arguments).await.map_err(|error| refusal(&error))?;
    if found.is_empty() {
        return Err(StoreError::GoneBack);
    }

    let answer = |(found, key)| {
        let answer = parse(found, &Action::Get(key))?;
        Some((!column::<bool>(found, "is_long")?).then_some(answer))
    };
    found.iter().zip(keys).map(answer).collect::<Option<_>>().ok_or_else(damaged)
}

impl Calls<'_> {
    async fn of_action(&self, action: &Action) -> Result<Found, Error> {
        match action {
            Action::Look => self.call("header", &[]).await,
            Action::Create => self.commit("create_table", &[]).await,
            Action::Salvage => {
                self.client.execute_typed(&anchor::give_up(), &[(&self.table, Type::TEXT)]).await?;
                self.commit("create_table", &[]).await
            }
            Action::Transfer(Owner { cluster, era }) => {
                let (cluster, era) = (hex(*cluster), i64::from(*era));
                self.commit("transfer_table", &[(&cluster, Type::TEXT), (&era, Type::INT8)]).await
            }
            Action::Get(key) => self.call("get_row", &[(key, Type::BYTEA)]).await,
            Action::Keys(range) => {
                let (from, end, max) = (&range.start, &range.end, KEYS_MAX as i64);
                let arguments: [Argument<'_>; 3] =
                    [(from, Type::BYTEA), (end, Type::BYTEA), (&max, Type::INT8)];
                self.call("list_keys", &arguments).await
            }
            Action::Put { rows, as_of, .. } => {
                let keys: Vec<&[u8]> = rows.iter().map(|row| &row.key[..]).collect();
                let ranks: Vec<Vec<u8>> = rows.iter().map(|row| row.rank.to_bytes()).collect();
                let values: Vec<Option<&[u8]>> =
                    rows.iter().map(|row| row.value.as_deref()).collect();
                let arguments: [Argument<'_>; 5] = [
                    (&keys, Type::BYTEA_ARRAY),
                    (&ranks, Type::BYTEA_ARRAY),
                    (&values, Type::BYTEA_ARRAY),
                    (&bigint(as_of.0), Type::INT8),
                    (&false, Type::BOOL),
                ];
                self.commit("put_rows", &arguments).await
            }
            Action::Prune { floor, below } => {
                let (floor, below) = (bigint(floor.0), below.to_bytes());
                self.commit("prune_rows", &[(&floor, Type::INT8), (&below, Type::BYTEA)]).await
            }
        }
    }

    /// Calls a function in a transaction of its own. The driver sends each statement when it is first polled.
    /// So all are on their way at once, and in order.
    async fn commit(&self, function: &str, arguments: &[Argument<'_>]) -> Result<Found, Error> {
        let move_anchor = async {
            if self.moves_anchor {
                self.client.execute_typed(&anchor::moved(), &[(&self.table, Type::TEXT)]).await?;
            }
            Ok(())
        };
        let (begun, found, moved, committed) = tokio::join!(
            biased;
            self.client.batch_execute(BEGIN),
            self.call(function, arguments),
            move_anchor,
            self.client.batch_execute("commit"),
        );
        // The anchor cannot move while a restore is under way. The request is refused then anyway.
        begun.and(committed).and(found)?.map(|found| moved.map(|()| found)).transpose()
    }

    /// Calls a function with the table, the owner, and further arguments.
    async fn call(&self, function: &str, arguments: &[Argument<'_>]) -> Result<Found, Error> {
        let usual: [Argument<'_>; 3] =
            [(&self.table, Type::TEXT), (&self.cluster, Type::TEXT), (&self.era, Type::INT8)];
        let mut all = [&usual[..], arguments].concat();
        let places: Vec<String> = (1..=all.len()).map(|number| format!("${number}")).collect();
        let mut statement = format!("select * from halfmoon.{function}({})", places.join(", "));

        // What follows is no part of the functions, so the schemas of earlier releases stay as they are.
        statement += &format!(" where {}", anchor::is_whole());
        if self.exports_min > 0 {
            all.push((&self.exports_min, Type::INT8));
            statement += &format!(" and {HAS_EXPORT} ${}", all.len());
        }
        if self.is_prune {
            statement = format!("select *, {HAS_MORE} as has_more from ({statement}) pruned");
        }
        if let Some(export) = &self.export {
            all.push((export, Type::INT8));
            statement = format!(
                "with put as ({statement}) update halfmoon.tables t set exports = greatest(t.exports, ${}) \
                 from put where t.id = put.id returning t.*",
                all.len()
            );
        }
        Ok(self.client.query_typed(&statement, &all).await?.pop())
    }
}

/// Parses the result of a function. Anybody with access to the database may have changed its rows.
fn parse(found: &tokio_postgres::Row, action: &Action) -> Option<Answer> {
    let number = |name| u64::try_from(column::<i64>(found, name)?).ok();
    let cluster = u128::from_str_radix(column(found, "cluster")?, 16).ok()?;
    let owner = Owner { cluster, era: number("era")?.try_into().ok()? };
    let (floor, exports) = (SeqNum(number("floor")?), number("exports")?);
    let mut answer = Answer::of(Header { owner, floor, exports });

    if let Action::Get(key) = action
        && let Some(rank) = column::<Option<&[u8]>>(found, "rank")?
    {
        let value: Option<&[u8]> = column(found, "value")?;
        if value.is_some_and(|value| value.len() > VALUE_MAX_BYTES) {
            return None;
        }
        let (rank, value) = (Rank::parse(rank)?, value.map(Bytes::copy_from_slice));
        answer.row = Some(Row { key: key.clone(), rank, value });
    }
    if let Action::Prune { .. } = action {
        answer.has_more = column(found, "has_more")?;
    }
    if let Action::Keys(range) = action {
        answer.keys = column(found, "keys")?;
        let fits = |key: &Vec<u8>| key.len() <= KEY_MAX_BYTES && range.contains(key);
        return (answer.keys.iter().all(fits) && answer.keys.is_sorted()).then_some(answer);
    }
    Some(answer)
}

fn column<'a, T: FromSql<'a>>(row: &'a tokio_postgres::Row, name: &str) -> Option<T> {
    row.try_get(name).ok()
}

pub(super) fn refusal(error: &Error) -> StoreError {
    match error.code().map(SqlState::code) {
        Some("HM002") => StoreError::Missing,
        Some("HM003") => StoreError::Foreign,
        Some("HM004") => StoreError::Late,
        _ if lacks_schema(error) => StoreError::Missing,
        _ => StoreError::Unavailable(describe(error)),
    }
}

fn damaged() -> StoreError {
    StoreError::Unavailable(DAMAGED.to_owned())
}

fn lacks_schema(error: &Error) -> bool {
    let missing =
        [SqlState::UNDEFINED_SCHEMA, SqlState::UNDEFINED_FUNCTION, SqlState::UNDEFINED_TABLE];
    error.code().is_some_and(|code| missing.contains(code))
}

fn hex(cluster: u128) -> String {
    format!("{cluster:032x}")
}

fn bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

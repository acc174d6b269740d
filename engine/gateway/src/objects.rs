//! Handles requests about the objects of a table: to read, scan, count, write and drop them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use halfmoon_api::objects::{
    AfterQuery, BATCH_MAX, BATCH_MAX_BYTES, Batch, GetQuery, Object, PAGE_MAX, ScanQuery,
};
use halfmoon_api::{ErrorCode, objects as api};
use halfmoon_registry::names;
use halfmoon_roots::command::Command;
use halfmoon_roots::data::{DataCommand, Left, Moment, Reply, Scan, Snapshot};
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use halfmoon_wire::{DecodeError, Reader, Writer};

use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::ask_until;
use super::room::{ReceivedBody, Room};
use super::routes::InPath;
use super::{Context, input, tables};

/// How long the main thread may take for one page or batch.
const ANSWER_WITHIN: Duration = Duration::from_mins(1);
/// A request to count objects begins no further page after this time. Lists of tables wait for it.
const COUNT_FOR: Duration = Duration::from_secs(1);
/// A request to drop a table begins no further page after this time.
const DROP_FOR: Duration = Duration::from_secs(5);
/// The most objects of a page, unless the request says how many.
const PAGE_DEFAULT: u32 = 100;

pub(super) type InQuery<T> = Result<Query<T>, QueryRejection>;

pub(super) async fn get(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: InQuery<GetQuery>,
) -> Result<Response, Problem> {
    let table = users_table(&caller, &table)?;
    let key = match parsed(query)? {
        GetQuery { key: Some(key), key_base64: None } => key.into_bytes(),
        GetQuery { key: None, key_base64: Some(digits) } => decode("key_base64", &digits)?,
        GetQuery { .. } => {
            let problem = Problem::bad_request("the request needs either `key` or `key_base64`");
            return Err(problem.hint("GET /v1/tables/NAME/get?key=KEY"));
        }
    };
    check_len("the key", &key, KEY_MAX_BYTES).map_err(Problem::bad_request)?;

    let value = ask(&context, &table, |table, reply| DataCommand::Get(table, key, reply)).await?;
    let absent = || Problem::new(ErrorCode::UnknownObject, format!("{table} has no such key"));
    // A browser must not take a user's value for a page of this site.
    let headers = [(CONTENT_TYPE, "application/octet-stream"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, value.ok_or_else(absent)?).into_response())
}

pub(super) async fn scan(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: InQuery<ScanQuery>,
    binary: InQuery<api::PrefixQuery>,
) -> Result<Response, Problem> {
    let table = users_table(&caller, &table)?;
    let ScanQuery { prefix, after, limit, snapshot } = parsed(query)?;
    let prefix = match (prefix, parsed(binary)?.prefix_base64) {
        (prefix, None) => prefix.unwrap_or_default().into_bytes(),
        (None, Some(digits)) => decode("prefix_base64", &digits)?,
        (Some(_), Some(_)) => return Err(Problem::bad_request("the request has two prefixes")),
    };
    let limit = limit.unwrap_or(PAGE_DEFAULT);
    check_len("the prefix", &prefix, KEY_MAX_BYTES).map_err(Problem::bad_request)?;
    if !(1..=PAGE_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!("limit is {limit}, and not 1 to {PAGE_MAX}")));
    }

    let (after, moment) = match Place::parse(after)? {
        Some(Place { key, snapshot }) => (Some(key), snapshot.map_or(Moment::Now, Moment::Of)),
        None if snapshot == Some(true) => (None, Moment::Kept),
        None => (None, Moment::Now),
    };
    let scan = Scan { prefix, after, limit: limit as usize, moment };
    let page = ask(&context, &table, |table, reply| DataCommand::Scan(table, scan, reply)).await?;

    let next = page.next.map(|key| Place { key, snapshot: page.snapshot }.encode());
    let snapshot = page.snapshot.map(|snapshot| snapshot.at.0);
    let page = api::Page { objects: page.objects, next, snapshot };
    // `answer::document` would write the values anew, and so change their bytes.
    let json = aside(move || serde_json::to_string(&page).expect("a page is JSON") + "\n").await?;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

pub(super) async fn size(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: InQuery<AfterQuery>,
) -> Result<Response, Problem> {
    let table = users_table(&caller, &table)?;
    let mut after = Place::parse(parsed(query)?.after)?.map(|place| place.key);
    let (mut size, until) = (api::Size::default(), Instant::now() + COUNT_FOR);

    loop {
        let scan = Scan { prefix: Vec::new(), after, limit: usize::MAX, moment: Moment::Now };
        let command = |table, reply| DataCommand::Scan(table, scan, reply);
        let page = ask(&context, &table, command).await?;
        for Object { key, value } in page.objects {
            size.objects += 1;
            size.bytes += (key.len() + value.map_or(0, |value| value.len())) as u64;
        }

        after = page.next;
        if after.is_none() || Instant::now() >= until {
            size.next = after.map(|key| Place { key, snapshot: None }.encode());
            return Ok(answer::document(StatusCode::OK, &size));
        }
    }
}

pub(super) async fn write(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: Result<Query<api::WriteQuery>, QueryRejection>,
    request: Request,
) -> Result<Response, Problem> {
    let table = users_table(&caller, &table)?;
    let Query(query) = query.map_err(|_| Problem::bad_request("keep_existing is true or false"))?;
    let ReceivedBody { bytes, reserved: _reserved } =
        input::receive_at_most(request, room.of_operator(), BATCH_MAX_BYTES).await?;
    let batch = aside(move || parse_batch(&bytes)).await??;

    let objects = batch.len() as u64;
    let (cursor, kept) = if query.keep_existing {
        let command = |table, reply| DataCommand::Add(table, batch, reply);
        ask(&context, &table, command).await.map(|(cursor, kept)| (cursor, Some(kept)))?
    } else {
        (ask(&context, &table, |table, reply| DataCommand::Write(table, batch, reply)).await?, None)
    };
    Ok(answer::document(StatusCode::OK, &api::Written { objects, kept, cursor: cursor.0 }))
}

pub(super) async fn drop_table(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: InQuery<AfterQuery>,
) -> Result<Response, Problem> {
    let table = users_table(&caller, &table)?;
    let mut after = Place::parse(parsed(query)?.after)?.map(|place| place.key);
    let (mut all, until) = (api::Dropped::default(), Instant::now() + DROP_FOR);

    loop {
        let command = |table, reply| DataCommand::Drop(table, after, reply);
        let dropped = match ask(&context, &table, command).await {
            // The answer tells how far the request has come. The next request meets the hindrance again.
            Err(_) if all.next.is_some() => break,
            dropped => dropped?,
        };
        all.deleted += dropped.deleted;
        (after, all.declared_by) = match dropped.left {
            Left::After(key) => (Some(key), None),
            Left::Declared(function) => (None, Some(function)),
            Left::Nothing => (None, None),
        };

        all.next = after.clone().map(|key| Place { key, snapshot: None }.encode());
        if after.is_none() || Instant::now() >= until {
            break;
        }
    }
    let status = if all.next.is_some() { StatusCode::ACCEPTED } else { StatusCode::OK };
    Ok(answer::document(status, &all))
}

/// The full name of a table that the caller may use. The cluster's own tables have names that no user can
/// declare, and are refused.
pub(super) fn users_table(caller: &Caller, table: &str) -> Result<String, Problem> {
    let full = tables::full_name(caller, table)?;
    full.splitn(2, '/').try_for_each(names::check).map_err(Problem::bad_request)?;
    Ok(full)
}

pub(super) fn parsed<T>(query: InQuery<T>) -> Result<T, Problem> {
    query.map(|Query(query)| query).map_err(|error| Problem::bad_request(error.body_text()))
}

/// The bytes of a parameter in base64. A plus that is not encoded arrives as a space.
pub(super) fn decode(name: &str, digits: &str) -> Result<Vec<u8>, Problem> {
    let bytes = BASE64_STANDARD.decode(digits.replace(' ', "+"));
    bytes.map_err(|error| Problem::bad_request(format!("{name} is not base64: {error}")))
}

pub(super) fn check_len(what: &str, bytes: &[u8], max: usize) -> Result<(), String> {
    if bytes.len() > max {
        return Err(format!("{what} has {} bytes; at most {max} are allowed", bytes.len()));
    }
    Ok(())
}

/// A batch whose objects take no memory.
#[derive(serde::Deserialize)]
struct Counted {
    #[serde(default)]
    objects: Vec<serde::de::IgnoredAny>,
}

fn parse_batch(body: &[u8]) -> Result<Vec<Object>, Problem> {
    let body = body.strip_prefix(input::BYTE_ORDER_MARK).unwrap_or(body);
    let malformed = |error| {
        Problem::bad_request(format!("the body is not a batch: {error}"))
            .hint(r#"send {"objects":[{"key":"KEY","value":JSON}]}"#)
    };
    let count = serde_json::from_slice::<Counted>(body).map_err(malformed)?.objects.len();
    if count > BATCH_MAX {
        let why = format!("the batch has {count} objects; at most {BATCH_MAX} are allowed");
        return Err(Problem::new(ErrorCode::TooLarge, why));
    }
    let Batch { objects } = serde_json::from_slice(body).map_err(malformed)?;

    for (number, Object { key, value }) in (1..).zip(&objects) {
        check_len("the key", key, KEY_MAX_BYTES)
            .and(check_len("the value", value.as_deref().unwrap_or_default(), VALUE_MAX_BYTES))
            .map_err(|why| Problem::bad_request(format!("object {number}: {why}")))?;
    }
    Ok(objects)
}

/// Does work on many bytes on another thread, so that calls do not wait for it.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Problem> {
    tokio::task::spawn_blocking(work).await.map_err(Problem::unavailable)
}

/// Sends a command about a table to the main thread, and waits for its result.
async fn ask<T>(
    context: &Context,
    table: &str,
    command: impl FnOnce(String, Reply<T>) -> DataCommand,
) -> Result<T, Problem> {
    let mut is_change = false;
    let command = |reply| {
        let command = command(table.to_owned(), reply);
        is_change = matches!(
            command,
            DataCommand::Write(..) | DataCommand::Add(..) | DataCommand::Drop(..)
        );
        Command::Data(Box::new(command))
    };
    let answer = ask_until(context, Instant::now() + ANSWER_WITHIN, command).await;
    let result = answer.map_err(|why| if is_change { why.of_change() } else { why.into() })?;

    result.map_err(tables::not_done)
}

/// Where a scan goes on. Clients get it as `next`, and pass it as `after`.
struct Place {
    key: Vec<u8>,
    snapshot: Option<Snapshot>,
}

impl Place {
    fn encode(&self) -> String {
        let mut bytes = Vec::new();
        Writer(&mut bytes).bytes(&self.key).option(self.snapshot.as_ref(), |out, snapshot| {
            out.seq(snapshot.at).u64(snapshot.id);
        });
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn parse(after: Option<String>) -> Result<Option<Self>, Problem> {
        let Some(after) = after.filter(|after| !after.is_empty()) else { return Ok(None) };
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(after).unwrap_or_default();
        Self::decode(&bytes)
            .map(Some)
            .map_err(|_| Problem::bad_request("`after` is not the `next` of an earlier answer"))
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "place of a scan");
        let key = reader.bytes(KEY_MAX_BYTES)?.to_vec();
        let snapshot =
            reader.option(|reader| Ok(Snapshot { at: reader.seq()?, id: reader.u64()? }))?;
        reader.finish()?;
        Ok(Self { key, snapshot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The objects are malformed, so the code tells whether one was built.
    #[test]
    fn a_batch_is_counted_before_its_objects_are_built() {
        let refusal = |count: usize| {
            let body = format!(r#"{{"objects":[{}]}}"#, vec!["0"; count].join(","));
            parse_batch(body.as_bytes()).unwrap_err().code().clone()
        };
        assert_eq!(refusal(BATCH_MAX), ErrorCode::BadRequest);
        assert_eq!(refusal(BATCH_MAX + 1), ErrorCode::TooLarge);
    }
}

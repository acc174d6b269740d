//! Handles requests about a table: to set how its reads and writes are logged, to adopt it, and to resolve
//! a promise.

use std::sync::Arc;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::tables::{AdoptQuery, ResolveQuery, SetTableQuery, TableSet};
use halfmoon_api::{ErrorCode, tables as api};
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::{Command, NotDone, Resolve, Resolved};
use halfmoon_wire::limits::KEY_MAX_BYTES;
use halfmoon_wire::transition::LoggingPolicy;

use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask, ask_to_change};
use super::room::{ReceivedBody, Room};
use super::routes::InPath;
use super::{Context, input};

pub(super) async fn set(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: Result<Query<SetTableQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let name = full_name(&caller, &table)?;

    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let protocol = query.protocol.as_str().to_ascii_lowercase();
    let prefer = query.prefer.unwrap_or_default().as_str().to_ascii_lowercase();
    let policy = parse_policy(&protocol, &prefer)?;

    let command = |reply| Command::SetTable(name.clone(), policy, reply);
    ask_to_change(&context, command).await?.map_err(not_done)?;
    let set = TableSet { name, protocol: protocol.as_str().into() };
    Ok(answer::document(StatusCode::ACCEPTED, &set))
}

/// Makes this cluster the owner of an external table.
pub(super) async fn adopt(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: Result<Query<AdoptQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let name = full_name(&caller, &table)?;
    let Query(query) = query.map_err(|error| {
        Problem::bad_request(error.body_text()).hint("POST /v1/tables/NAME/adopt?accept_loss=true")
    })?;
    let command = |reply| Command::Adopt(name.clone(), query, reply);
    let era = ask_to_change(&context, command).await?.map_err(not_done)?;
    Ok(answer::document(StatusCode::OK, &api::Adopted { name, era }))
}

/// Gives a promise a value, unless it has one.
pub(super) async fn resolve(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: Result<Query<ResolveQuery>, QueryRejection>,
    request: Request,
) -> Result<Response, Problem> {
    let table = full_name(&caller, &table)?;
    let Query(ResolveQuery { key }) = query.map_err(|error| {
        Problem::bad_request(error.body_text()).hint("POST /v1/tables/NAME/resolve?key=KEY")
    })?;
    if key.len() > KEY_MAX_BYTES {
        let why = format!("the key has {} bytes; at most {KEY_MAX_BYTES} are allowed", key.len());
        return Err(Problem::bad_request(why));
    }

    let ReceivedBody { bytes: value, reserved: _reserved } =
        input::read(request, room.of_operator()).await?;
    let resolve = Box::new(Resolve { table: table.clone(), key: key.into_bytes(), value });
    let unsure = |why: &str| {
        Problem::new(ErrorCode::Unknown, format!("{why}; the promise may be resolved"))
            .hint("send the same request again")
    };

    match ask(&context, |reply| Command::Resolve(resolve, reply)).await {
        Ok(Resolved::Yes { cursor }) => {
            Ok(answer::document(StatusCode::OK, &api::Resolved { cursor: cursor.0 }))
        }
        Ok(Resolved::Otherwise) => Err(Problem::new(
            ErrorCode::ResolvedOtherwise,
            "the promise has another value, and keeps it",
        )),
        Ok(Resolved::UnknownTable) => Err(not_done(NotDone::UnknownTable(table))),
        Ok(Resolved::NotWatched) => {
            let why = format!("table {table} is not watched, so it has no promises");
            Err(Problem::new(ErrorCode::TableRefused, why)
                .hint("declare a table with Table::watched"))
        }
        Ok(Resolved::Unreadable(why)) => Err(Problem::bad_request(format!(
            "table {table} cannot read this value: {why}"
        ))
        .hint("the promise is not resolved. A text in JSON has quotes, and a number has none")),
        Ok(Resolved::Unavailable(why)) => Err(Problem::unavailable(why)),
        Ok(Resolved::Unsure(why)) => Err(unsure(&why)),
        Err(Unanswered::Late | Unanswered::Stopped) => Err(unsure("the engine has not answered")),
        Err(full @ Unanswered::QueueFull) => Err(full.into()),
    }
}

/// The full name of a table, if the caller's rights count in its namespace.
pub(super) fn full_name(caller: &Caller, table: &str) -> Result<String, Problem> {
    // Lists name a table as NAMESPACE/TABLE. A dot works, too, because functions are NAMESPACE.FUNCTION.
    let (namespace, table) = table.split_once(['/', '.']).unwrap_or((DEFAULT_NAMESPACE, table));
    caller.check_namespace(namespace)?;
    Ok(names::table(namespace, table))
}

pub(super) fn not_done(why: NotDone) -> Problem {
    Problem::not_done(why, ErrorCode::TableRefused)
}

fn parse_policy(protocol: &str, prefer: &str) -> Result<LoggingPolicy, Problem> {
    match (protocol, prefer) {
        ("auto", "" | "time") => Ok(LoggingPolicy::Auto),
        ("auto", "space") => Ok(LoggingPolicy::Space),
        ("halfmoon-read", "") => Ok(LoggingPolicy::Read),
        ("halfmoon-write", "") => Ok(LoggingPolicy::Write),
        ("declared", "") => Ok(LoggingPolicy::Declared),
        ("auto" | "halfmoon-read" | "halfmoon-write" | "declared", _) => {
            let why = format!("a table with protocol {protocol} cannot prefer {prefer:?}");
            Err(Problem::bad_request(why).hint("?protocol=auto&prefer=time or space"))
        }
        _ => Err(Problem::bad_request(format!(
            "a table cannot be switched to protocol {protocol:?}"
        ))
        .hint("?protocol=halfmoon-read, halfmoon-write, auto or declared")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preference_is_only_accepted_with_the_protocol_auto() {
        assert_eq!(parse_policy("auto", "space").ok(), Some(LoggingPolicy::Space));
        assert_eq!(parse_policy("auto", "time").ok(), Some(LoggingPolicy::Auto));
        assert_eq!(parse_policy("auto", "").ok(), Some(LoggingPolicy::Auto));
        assert_eq!(parse_policy("declared", "").ok(), Some(LoggingPolicy::Declared));
        for (protocol, prefer) in [("auto", "money"), ("halfmoon-read", "space"), ("raft", "")] {
            assert!(parse_policy(protocol, prefer).is_err(), "{protocol} {prefer}");
        }
    }
}

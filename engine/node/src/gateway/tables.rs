//! Handles requests that set the protocol of a table: how its reads and writes are logged.

use std::sync::Arc;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use halfmoon_api::ErrorCode;
use halfmoon_api::tables::{SetTableQuery, TableSet};
use halfmoon_roots::SetFailed;
use halfmoon_roots::command::Command;
use halfmoon_roots::names::{self, DEFAULT_NAMESPACE};
use halfmoon_wire::transition::LoggingPolicy;

use super::Context;
use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask};
use super::routes::InPath;

pub(super) async fn set(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: Result<Query<SetTableQuery>, QueryRejection>,
) -> Response {
    match try_set(&context, &caller, &table, query).await {
        Ok(response) => response,
        Err(problem) => problem.into_response(),
    }
}

async fn try_set(
    context: &Context,
    caller: &Caller,
    table: &str,
    query: Result<Query<SetTableQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    // Lists name a table as NAMESPACE/TABLE. A dot works, too, because functions are NAMESPACE.FUNCTION.
    let (namespace, table) = table.split_once(['/', '.']).unwrap_or((DEFAULT_NAMESPACE, table));
    caller.check_namespace(namespace)?;
    let name = names::table(namespace, table);

    let query = query.map(|Query(query)| query).unwrap_or_default();
    let protocol = query.protocol.as_str().to_ascii_lowercase();
    let prefer = query.prefer.unwrap_or_default().as_str().to_ascii_lowercase();
    let policy = parse_policy(&protocol, &prefer)?;

    let command = |reply| Command::SetTable(name.clone(), policy, reply);
    match ask(context, command).await.map_err(Unanswered::of_change)? {
        Ok(()) => {
            let set = TableSet { name, protocol: protocol.as_str().into() };
            Ok(answer::document(StatusCode::ACCEPTED, &set))
        }
        Err(SetFailed::Unknown) => {
            let why = format!("there is no table {name}");
            Err(Problem::new(ErrorCode::UnknownTable, why).hint("GET /v1/tables lists them"))
        }
        Err(SetFailed::Refused(why)) => Err(Problem::new(ErrorCode::TableRefused, why)),
        Err(SetFailed::Unavailable(why)) => Err(Problem::unavailable(why)),
        Err(SetFailed::Unsure(why)) => Err(Problem::unsure_of_change(why)),
    }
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

//! Lists the invocations of all engines.

use std::fmt::Display;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use halfmoon_roots::command::{Command, Filter, ListedRoot, Listing, State as RootState};
use halfmoon_roots::names::{DEFAULT_NAMESPACE, FunctionName};
use halfmoon_roots::order;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Requester;
use crate::gateway::Context;
use crate::gateway::answer::{self, Problem};
use crate::gateway::ask::ask_for_list;
use crate::gateway::peers::{PeerAnswer, PeerError, Reply};

/// The most invocations in a list, unless the request has a limit of its own.
const LISTED_DEFAULT: usize = 100;
/// The highest limit that a request may have.
const LISTED_MAX: usize = 1000;

/// The states that a request can name.
const STATES: [(&str, RootState); 5] = [
    ("running", RootState::Running),
    ("retrying", RootState::Retrying),
    ("parked", RootState::Parked),
    ("failed", RootState::Failed),
    ("cancelled", RootState::Cancelled),
];

/// The query of a request for a list.
#[derive(Deserialize)]
pub(in crate::gateway) struct ListQuery {
    state: Option<String>,
    function: Option<String>,
    limit: Option<usize>,
}

/// The list of another engine.
#[derive(Deserialize)]
struct PeerList {
    invocations: Vec<ListedRoot>,
    /// Whether the engine has more invocations than it has listed.
    more: bool,
}

pub(in crate::gateway) async fn list(
    State(context): State<Arc<Context>>,
    query: Result<Query<ListQuery>, QueryRejection>,
    requester: Requester,
) -> Response {
    match try_list(&context, query, &requester).await {
        Ok(value) => answer::document(StatusCode::OK, &value),
        Err(problem) => problem.into_response(),
    }
}

async fn try_list(
    context: &Context,
    query: Result<Query<ListQuery>, QueryRejection>,
    requester: &Requester,
) -> Result<Value, Problem> {
    let Query(query) = query.map_err(|error| {
        Problem::bad_request(error.body_text())
            .hint("GET /v1/invocations?state=parked,retrying&function=NAME&limit=100")
    })?;
    let mut filter = parse_filter(&query)?;
    filter.namespaces = requester.caller.namespaces().map(<[_]>::to_vec);

    let is_from_peer =
        context.peers.is_from_peer(&requester.headers).map_err(Problem::unavailable)?;
    let own_list = ask_for_list(context, |reply| Command::List(filter.clone(), reply)).await?;
    let Listing { mut listed, mut more, mut unfinished } = own_list;
    if is_from_peer {
        return Ok(json!({ "invocations": listed, "more": more }));
    }

    // If an engine does not answer, its invocations are missing from the list. The log says how many
    // unfinished ones it has, and the client is told this number.
    unfinished.remove(&context.peers.own_number());
    let answers = context.peers.ask_all(&path_of(&filter), &requester.headers).await;
    let mut unanswered = Vec::new();
    for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
        let engine = peer.engine.0;
        let unfinished_there = unfinished.remove(&engine).unwrap_or(0);
        match reply.and_then(parse_peer_list) {
            Ok(peer_list) => {
                listed.extend(peer_list.invocations);
                more |= peer_list.more;
            }
            // The log has no unfinished invocations of this engine, so the client need not know of it.
            Err(PeerError::NotRunning) if unfinished_there == 0 => {}
            Err(why) => unanswered.push(unanswered_engine(engine, &why, unfinished_there)),
        }
    }
    for (engine, unfinished_there) in unfinished {
        unanswered.push(unanswered_engine(engine, &PeerError::NotRunning, unfinished_there));
    }

    listed.sort_by(order);
    more |= listed.len() > filter.limit;
    listed.truncate(filter.limit);
    Ok(json!({ "invocations": listed, "more": more, "unanswered": unanswered }))
}

fn unanswered_engine(engine: u32, why: &dyn Display, unfinished: u64) -> Value {
    json!({ "engine": engine, "why": why.to_string(), "unfinished": unfinished })
}

fn parse_peer_list(reply: Reply) -> Result<PeerList, PeerError> {
    if !reply.status.is_success() {
        return Err(PeerError::NoAnswer(format!("it answered {}", reply.status)));
    }
    serde_json::from_slice(&reply.body)
        .map_err(|error| PeerError::NoAnswer(format!("its answer does not parse: {error}")))
}

fn parse_filter(query: &ListQuery) -> Result<Filter, Problem> {
    let states = match &query.state {
        Some(states) => states.split(',').map(parse_state).collect::<Result<_, _>>()?,
        // All invocations that have not ended.
        None => vec![RootState::Running, RootState::Retrying, RootState::Parked],
    };

    let limit = query.limit.unwrap_or(LISTED_DEFAULT);
    if !(1..=LISTED_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!(
            "limit: {limit} is not allowed, only 1 to {LISTED_MAX}"
        )));
    }

    let function = match query.function.as_deref() {
        Some(name) => {
            let name = FunctionName::parse(name, DEFAULT_NAMESPACE);
            Some(name.map_err(Problem::bad_request)?)
        }
        None => None,
    };
    Ok(Filter { states, function, namespaces: None, limit })
}

fn parse_state(name: &str) -> Result<RootState, Problem> {
    let found = STATES.iter().find(|(known, _)| *known == name.trim());
    found.map(|(_, state)| *state).ok_or_else(|| {
        let known = STATES.map(|(known, _)| known).join(", ");
        Problem::bad_request(format!("state: {name:?} is not known")).hint(known)
    })
}

/// The path by which another engine is asked for the same list.
fn path_of(filter: &Filter) -> String {
    let is_wanted = |(_, state): &&(&str, RootState)| filter.states.contains(state);
    let states: Vec<&str> = STATES.iter().filter(is_wanted).map(|(name, _)| *name).collect();
    let mut path = format!("/v1/invocations?limit={}&state={}", filter.limit, states.join(","));
    if let Some(function) = &filter.function {
        path.extend(["&function=", &function.to_string()]);
    }
    path
}

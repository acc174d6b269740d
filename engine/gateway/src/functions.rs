//! `GET /v1/functions`: the deployed functions, and what has become of their calls on all engines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use halfmoon_api::functions::{Functions, FunctionsQuery};
use halfmoon_api::history::SilentEngine;
use halfmoon_api::path;
use halfmoon_roots::command::Command;

use super::Context;
use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::ask_for_list;
use super::peers::PeerAnswer;

/// How long the other engines may take to tell their counts. The web page asks again and again, so an engine
/// that hangs must not hold it up for long.
const PEERS_WITHIN: Duration = Duration::from_secs(1);

/// Lists the functions that the caller may see.
pub(super) async fn list(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    query: Result<Query<FunctionsQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let command =
        if query.calls { Command::ListFunctionsWithCalls } else { Command::ListFunctions };
    let mut list = ask_for_list(&context, command).await?;
    list.functions.retain(|function| caller.may_see(&function.name));

    if query.calls && !context.peers.is_from_peer(&headers).map_err(Problem::unavailable)? {
        let path = format!("{}?calls=true", path::FUNCTIONS);
        let answers = context.peers.ask_all_within(PEERS_WITHIN, &path, &headers).await;
        for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
            let theirs = reply.and_then(|reply| reply.parse()).map_err(|why| why.to_string());
            if let Err(why) = theirs.and_then(|theirs| add(&mut list, theirs)) {
                list.unanswered.push(SilentEngine { engine: peer.engine.0, why });
            }
        }
    }
    Ok(answer::document(StatusCode::OK, &list))
}

/// Adds what another engine has counted.
fn add(list: &mut Functions, theirs: Functions) -> Result<(), String> {
    if theirs.bounds_us != list.bounds_us {
        return Err("its release does not count calls in the same way".to_owned());
    }
    let theirs: BTreeMap<_, _> =
        theirs.functions.into_iter().filter_map(|it| Some((it.name, it.calls?))).collect();
    for function in &mut list.functions {
        if let Some((own, other)) = function.calls.as_mut().zip(theirs.get(&function.name)) {
            own.add(other);
        }
    }
    Ok(())
}

//! `GET /v1/invocations/ID/history`: gathers the steps of an invocation from all engines.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::history::{History, SilentEngine};
use halfmoon_api::path;
use halfmoon_roots::command::Command;
use halfmoon_wire::InstanceId;

use super::{Requester, find, unknown, whole_id};
use crate::Context;
use crate::answer::{self, Problem};
use crate::ask::ask;
use crate::peers::PeerAnswer;
use crate::routes::InPath;

pub(crate) async fn history(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    requester: Requester,
) -> Result<Response, Problem> {
    let id = whole_id(&context, &requester, &id).await?;
    let may_see = |function: &str| requester.caller.may_see(function);
    if context.peers.is_from_peer(&requester.headers).map_err(Problem::unavailable)? {
        let mut known = ask(&context, |reply| Command::Trails(id, reply)).await?;
        known.retain(may_see);
        known.steps_mut().for_each(|step| requester.caller.withhold_in_step(step));
        return Ok(answer::document(StatusCode::OK, &known));
    }

    if requester.caller.namespaces().is_some() {
        find(&context, &requester, id).await?;
    }
    Ok(answer::document(StatusCode::OK, &gather(&context, &requester, id).await?))
}

/// The history of an invocation, from this engine and all others.
pub(super) async fn gather(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
) -> Result<History, Problem> {
    let known = ask(context, |reply| Command::History(id, reply)).await?;
    let mut known = known.map_err(Problem::unavailable)?;

    let answers =
        context.peers.ask_all(&path::fill(path::HISTORY, &known.id), &requester.headers).await;
    let mut unanswered = Vec::new();
    for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
        match reply.and_then(|reply| reply.parse()) {
            Ok(theirs) => known.add(theirs),
            Err(why) => {
                unanswered.push(SilentEngine { engine: peer.engine.0, why: why.to_string() })
            }
        }
    }

    known.retain(|function| requester.caller.may_see(function));
    known.steps_mut().for_each(|step| requester.caller.withhold_in_step(step));
    match (known.into_history(), unanswered.first()) {
        (Some(history), _) => Ok(History { unanswered, ..history }),
        (None, Some(SilentEngine { engine, why })) => Err(Problem::unavailable(format!(
            "the log has no invocation {id}, and engine {engine} does not answer: {why}"
        ))),
        (None, None) => Err(unknown(id)),
    }
}

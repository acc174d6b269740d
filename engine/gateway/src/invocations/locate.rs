//! Finds the engine that has an invocation.

use axum::http::StatusCode;
use halfmoon_api::path;
use halfmoon_roots::command::{Command, RootStatus};
use halfmoon_wire::{InstanceId, NodeId};

use super::{Requester, path_of, unknown};
use crate::Context;
use crate::answer::Problem;
use crate::ask::ask;
use crate::peers::{Peer, PeerAnswer, PeerError};

/// The engine that can answer questions about an invocation.
pub(super) enum Location {
    ThisEngine(RootStatus),
    OtherEngine(Peer),
    /// Another engine has the invocation, but cannot be found or asked.
    Unreachable {
        engine: NodeId,
        function: Option<String>,
        why: PeerError,
    },
}

/// Finds the engine that has an invocation, and checks that the caller may see the invocation.
pub(super) async fn find(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
) -> Result<Location, Problem> {
    let is_from_peer =
        context.peers.is_from_peer(&requester.headers).map_err(Problem::unavailable)?;
    let status = ask(context, |reply| Command::Status(id, reply)).await?;
    if status == RootStatus::Unknown
        && !is_from_peer
        && let Some(peer) = search(context, requester, id).await?
    {
        // The other engine has got the caller's token, and has shown the invocation.
        return Ok(Location::OtherEngine(peer));
    }

    check_status(context, requester, id, &status).await?;
    match status {
        RootStatus::Elsewhere { engine, function } if !is_from_peer => {
            Ok(match context.peers.find(engine).await {
                Ok(peer) => Location::OtherEngine(peer),
                Err(why) => Location::Unreachable { engine, function, why },
            })
        }
        RootStatus::Elsewhere { .. }
        | RootStatus::Unknown
        | RootStatus::Unavailable(_)
        | RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Parked { .. }
        | RootStatus::Ended { .. } => Ok(Location::ThisEngine(status)),
    }
}

/// Refuses a caller that may not see an invocation with this status.
async fn check_status(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
    status: &RootStatus,
) -> Result<(), Problem> {
    if requester.caller.namespaces().is_none() {
        return Ok(());
    }
    match status {
        // The request ends here. A moment later, the id may belong to an invocation of another namespace,
        // because ids follow from idempotency keys.
        RootStatus::Unknown => Err(unknown(id)),
        RootStatus::Unavailable(why) => Err(Problem::unavailable(why)),
        RootStatus::Elsewhere { function: Some(function), .. } => {
            if requester.caller.may_see(function) { Ok(()) } else { Err(unknown(id)) }
        }
        RootStatus::Elsewhere { function: None, .. }
        | RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Parked { .. }
        | RootStatus::Ended { .. } => check_access(context, requester, id).await,
    }
}

/// Refuses a caller that may not see the namespace of an invocation. The answer is the same as if there were
/// no such invocation.
async fn check_access(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
) -> Result<(), Problem> {
    if requester.caller.namespaces().is_none() {
        return Ok(());
    }
    match ask(context, |reply| Command::Function(id, reply)).await? {
        Some(function) if requester.caller.may_see(&function) => Ok(()),
        Some(_) => Err(unknown(id)),
        None => Err(Problem::unavailable("the function of this invocation is not known now")),
    }
}

/// Asks all engines for an invocation. An invocation that has logged nothing yet is known only to the engine
/// that runs it.
async fn search(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
) -> Result<Option<Peer>, Problem> {
    let answers = context.peers.ask_all(&path_of(path::INVOCATION, id), &requester.headers).await;
    let mut errors = Vec::new();
    for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
        match reply {
            Ok(reply) if reply.status.is_success() => return Ok(Some(peer)),
            Ok(reply) if reply.status == StatusCode::NOT_FOUND => {}
            Ok(reply) => errors.push(format!("engine {}: {}", peer.engine, reply.status)),
            Err(PeerError::NotRunning) => {}
            Err(why) => errors.push(format!("engine {}: {why}", peer.engine)),
        }
    }

    if errors.is_empty() {
        return Ok(None);
    }
    Err(Problem::unavailable(format!(
        "the log has no invocation {id}, and some engines that may run it do not answer ({})",
        errors.join("; ")
    )))
}

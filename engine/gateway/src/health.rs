//! `GET /v1/status`: what this engine does, and what needs attention in the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use halfmoon_api::path;
use halfmoon_api::status::{Log, Status, Suspended};
use halfmoon_roots::command::Command;

use super::Context;
use super::answer::{self, Problem};
use super::ask::ask;
use super::peers::{PeerAnswer, PeerError};

/// How long the other engines may take to tell their problems. Programs ask for a status to see whether an
/// engine is alive, and wait a second for it. So an engine that hangs must not hold up the others for long.
const PEERS_WITHIN: Duration = Duration::from_millis(500);
/// How much longer the metadata store may take if this engine has a problem. The store may know the cause.
const CAUSE_WITHIN: Duration = Duration::from_secs(3);
/// It is a problem if a call holds the log for this long, in ms. A long call makes a checkpoint every minute.
const HOLDS_LOG_MS: u64 = 120_000;
/// It is a problem if calls are woken this late, in ms.
const WAKES_LATE_MS: u64 = 10_000;

pub(super) async fn status(
    State(context): State<Arc<Context>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    if context.peers.is_from_peer(&headers).map_err(Problem::unavailable)? {
        return Ok(answer::document(StatusCode::OK, &ask(&context, Command::Describe).await?));
    }

    // The own status comes second, so that it is not out of date when the client gets it.
    let (mut of_store, of_peers) = tokio::join!(
        context.peers.problems_of_store(PEERS_WITHIN),
        problems_of_peers(&context, &headers)
    );
    let mut status = ask(&context, Command::Describe).await?;
    if !status.problems.is_empty() && of_peers.is_ok() {
        of_store = context.peers.problems_of_store(CAUSE_WITHIN).await;
    }

    let of_peers =
        of_peers.unwrap_or_else(|why| vec![format!("the other engines cannot be found: {why}")]);
    for problem in of_store.into_iter().chain(of_peers).chain(problems_of_cluster(&status)) {
        if !status.problems.contains(&problem) {
            status.problems.push(problem);
        }
    }
    Ok(answer::document(StatusCode::OK, &status))
}

async fn problems_of_peers(
    context: &Context,
    headers: &HeaderMap,
) -> Result<Vec<String>, PeerError> {
    let answers = context.peers.ask_all_within(PEERS_WITHIN, path::STATUS, headers).await?;

    let of_peer = |PeerAnswer { peer, reply }| match reply.and_then(|reply| reply.parse::<Status>())
    {
        Ok(status) => status.problems,
        Err(why) => vec![format!("engine {} cannot be reached: {why}", peer.engine)],
    };
    Ok(answers.into_iter().flat_map(of_peer).collect())
}

/// The problems that all engines know of.
fn problems_of_cluster(status: &Status) -> Vec<String> {
    let Suspended { parked, failed, paused, backlog_ms, .. } =
        status.suspended.clone().unwrap_or_default();
    let Log { safe_point_age_ms: held_ms, held_by, .. } = &status.log;

    let problems = [
        paused.then(|| "the cluster is paused until `halfmoon wake on`".to_owned()),
        (parked > 0).then(|| format!("calls are parked ({parked})")),
        (failed > 0).then(|| format!("calls have failed while nobody waited ({failed})")),
        (backlog_ms >= WAKES_LATE_MS && !paused)
            .then(|| format!("calls are woken {} s late", backlog_ms / 1000)),
        held_by
            .as_ref()
            .filter(|_| *held_ms >= HOLDS_LOG_MS)
            .map(|holder| format!("call {} has held the log for {} s", holder.id, held_ms / 1000)),
    ];
    problems.into_iter().flatten().collect()
}

//! The interpreters for bundles: lists those of this engine, and asks the other engines for theirs.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use halfmoon_api::functions::Runtimes;
use halfmoon_api::path;
use halfmoon_workers::bundles::BundleError;

use super::Context;
use super::answer::{self, Problem};
use super::peers::PeerAnswer;

pub(super) async fn list(State(context): State<Arc<Context>>) -> Result<Response, Problem> {
    let all = tokio::task::spawn_blocking(move || context.binaries.runtimes.all()).await;
    let all = all.map_err(|_| Problem::unavailable("the engine is stopping"))?;
    Ok(answer::document(StatusCode::OK, &Runtimes { runtimes: all.into_keys().collect() }))
}

/// Fails if another engine says that it lacks a runtime. An engine that does not answer must not keep the
/// others from getting a new version.
pub(super) async fn check_peers(
    context: &Context,
    wanted: &str,
    headers: &HeaderMap,
) -> Result<(), BundleError> {
    let answers = context.peers.ask_all(path::RUNTIMES, headers).await;
    for PeerAnswer { peer, reply } in answers.unwrap_or_default() {
        if let Ok(Runtimes { runtimes: found }) = reply.and_then(|reply| reply.parse())
            && !found.iter().any(|runtime| runtime == wanted)
        {
            let wanted = wanted.to_owned();
            return Err(BundleError::Runtime { wanted, engine: Some(peer.engine), found });
        }
    }
    Ok(())
}

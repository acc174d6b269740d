//! Sets, lists and removes secrets.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::ErrorCode;
use halfmoon_api::secrets::{SecretsQuery, VALUE_MAX_BYTES};
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::Command;
use halfmoon_roots::secrets::Change;

use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask_for_list, ask_until};
use super::room::Room;
use super::routes::InPath;
use super::{Context, input};

/// How long a change may take. Clients wait a little longer.
const CHANGE_WITHIN: Duration = Duration::from_secs(15);

pub(super) async fn list(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    query: Result<Query<SecretsQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|_rejected| {
        Problem::bad_request("the query does not parse").hint("GET /v1/secrets?namespace=NAME")
    })?;
    let namespace = query.namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    names::check(&namespace).map_err(Problem::bad_request)?;
    caller.check_namespace(&namespace)?;

    let list = ask_for_list(&context, |reply| Command::ListSecrets(namespace, reply)).await?;
    Ok(answer::document(StatusCode::OK, &list.map_err(Problem::unavailable)?))
}

pub(super) async fn set(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath,
    request: Request,
) -> Result<Response, Problem> {
    let removal = removal_of(&caller, &name)?;
    let body = input::receive_at_most(request, room.of_operator(), VALUE_MAX_BYTES).await?;
    if body.bytes.is_empty() {
        return Err(Problem::bad_request("the value of the secret is empty"));
    }
    make(&context, Change { value: Some(body.bytes), ..removal }).await
}

pub(super) async fn remove(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath,
) -> Result<Response, Problem> {
    make(&context, removal_of(&caller, &name)?).await
}

/// The change that removes the secret NAME or NAMESPACE.NAME, if the caller may change it.
fn removal_of(caller: &Caller, name: &str) -> Result<Change, Problem> {
    let (namespace, name) = name.split_once('.').unwrap_or((DEFAULT_NAMESPACE, name));
    names::check(namespace).and(names::check(name)).map_err(Problem::bad_request)?;
    caller.check_namespace(namespace)?;
    Ok(Change { namespace: namespace.to_owned(), name: name.to_owned(), value: None })
}

async fn make(context: &Context, change: Change) -> Result<Response, Problem> {
    let command = |reply| Command::ChangeSecret(Box::new(change), reply);
    let answer = ask_until(context, Instant::now() + CHANGE_WITHIN, command).await;
    let changed = answer.map_err(Unanswered::of_change)?;
    let changed = changed.map_err(|why| Problem::not_done(why, ErrorCode::SecretRefused))?;
    Ok(answer::document(StatusCode::OK, &changed))
}

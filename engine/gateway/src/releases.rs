//! Lists the versions of functions, goes back to an earlier one, and removes functions.

use std::sync::Arc;
use std::time::Instant;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use halfmoon_api::functions::{RollbackQuery, Undeployed, VersionsQuery};
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::{Command, Release, Rollback};
use halfmoon_wire::FunctionName;

use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask_for_list, ask_until};
use super::deploy::{DEPLOY_WITHIN, not_deployed};
use super::routes::InPath;
use super::tokens::Right;
use super::{Context, starts};

/// How many hexadecimal digits may name a version.
const VERSION_DIGITS: std::ops::RangeInclusive<usize> = 4..=64;

/// Lists the versions that the caller may see.
pub(super) async fn versions(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    query: Result<Query<VersionsQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let mut list = ask_for_list(&context, Command::ListVersions).await?;
    if query.calls {
        list = ask_until(&context, Instant::now() + DEPLOY_WITHIN, Command::CountCalls).await?;
    }
    list.versions.retain(|version| caller.check_namespace(&version.namespace).is_ok());
    Ok(answer::document(StatusCode::OK, &list))
}

pub(super) async fn rollback(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    query: Result<Query<RollbackQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let wrong =
        |why| Problem::bad_request(why).hint("POST /v1/rollback?namespace=NAME&version=DIGITS");
    let Query(query) = query.map_err(|_rejected| wrong("the query does not parse"))?;
    let namespace = query.namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    caller.check_namespace(&namespace)?;
    names::check(&namespace).map_err(Problem::bad_request)?;

    let version = query.version.trim().to_ascii_lowercase();
    if !VERSION_DIGITS.contains(&version.len())
        || !version.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return Err(wrong("a version is named by 4 to 64 hexadecimal digits"));
    }

    let may_publish = caller.check_right(Right::Publish).is_ok();
    let rollback = Rollback { namespace, version, reach: caller.reach(), may_publish };
    starts::release(context, Release::Rollback(rollback), headers, Instant::now()).await
}

pub(super) async fn undeploy(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath,
) -> Result<Response, Problem> {
    let function = FunctionName::parse(&name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
    caller.check_namespace(function.namespace())?;

    let answer = ask_until(&context, Instant::now() + DEPLOY_WITHIN, |reply| {
        Command::Undeploy(function, reply)
    });
    let cursor = answer
        .await
        .map_err(Unanswered::of_change)?
        .map_err(not_deployed)?
        .ok_or_else(|| answer::unknown_function(&[]))?;
    Ok(answer::document(StatusCode::OK, &Undeployed { cursor: cursor.0 }))
}

//! The list of all requests that the gateway answers, and the handlers of the simple ones.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get, post};
use axum::{Extension, Router, middleware};
use halfmoon_api::status::Health;
use halfmoon_api::{ErrorCode, OPENAPI, header, path};
use halfmoon_roots::command::Command;
use halfmoon_wire::Versions;

use super::access::RequiredRight::{
    self, Any, Everywhere, InNamespace, Nothing, ReadOr, UnlessPublic,
};
use super::access::{self, Caller, Guard};
use super::answer::{self, Problem};
use super::ask::ask_for_list;
use super::parameters::Takes;
use super::room::Room;
use super::tokens::Right;
use super::{
    Context, deploy, feeds, functions, health, invocations, invoke, nodes, objects, page, queues,
    releases, secrets, tables, webhooks,
};

/// A request that the gateway answers.
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) required_right: RequiredRight,
    /// Whether the request is a call, asks about one, or resolves a promise. Other requests go to the address
    /// for administration, if there is one.
    is_call: bool,
    handler: fn() -> MethodRouter<Arc<Context>>,
}

const fn route(
    method: Method,
    path: &'static str,
    required_right: RequiredRight,
    handler: fn() -> MethodRouter<Arc<Context>>,
) -> Route {
    let is_call = matches!(
        required_right,
        Nothing
            | UnlessPublic
            | InNamespace(Right::Invoke | Right::Resolve)
            | ReadOr(Right::Invoke)
    );
    Route { method, path, required_right, is_call, handler }
}

const GET: Method = Method::GET;
const POST: Method = Method::POST;

/// The right that a call needs.
pub(super) const RIGHT_TO_CALL: RequiredRight = InNamespace(Right::Invoke);

/// All requests that the gateway answers, and the right that each needs.
pub(super) const ROUTES: [Route; 47] = [
    route(POST, path::INVOKE, RIGHT_TO_CALL, || post(invoke::invoke)),
    route(POST, path::START, RIGHT_TO_CALL, || post(invoke::start)),
    route(POST, path::INVOKE_WITH_KEY, RIGHT_TO_CALL, || post(invoke::invoke)),
    route(POST, path::START_WITH_KEY, RIGHT_TO_CALL, || post(invoke::start)),
    route(POST, path::WEBHOOK, UnlessPublic, || post(webhooks::run)),
    route(GET, path::WEBHOOK, UnlessPublic, || get(webhooks::run)),
    route(POST, path::RESOLVE, InNamespace(Right::Resolve), || post(tables::resolve)),
    route(GET, path::INVOCATION, ReadOr(Right::Invoke), || get(invocations::show)),
    route(GET, path::INVOCATION_BY_KEY, ReadOr(Right::Invoke), || get(invocations::by_key)),
    route(GET, path::HISTORY, InNamespace(Right::Read), || get(invocations::history)),
    route(GET, path::LOGS, InNamespace(Right::Read), || get(invocations::logs)),
    route(GET, path::INVOCATIONS, InNamespace(Right::Read), || get(invocations::list)),
    route(POST, path::ADOPT, InNamespace(Right::Admin), || post(tables::adopt)),
    route(POST, path::RESUME, InNamespace(Right::Admin), || post(invocations::resume)),
    route(POST, path::CANCEL, InNamespace(Right::Cancel), || post(invocations::cancel)),
    route(POST, path::RESUME_MANY, InNamespace(Right::Admin), || post(invocations::resume_many)),
    route(POST, path::DISMISS, InNamespace(Right::Cancel), || post(invocations::dismiss)),
    route(POST, path::CANCEL_MANY, InNamespace(Right::Admin), || post(invocations::cancel_many)),
    route(POST, path::RETRY, InNamespace(Right::Admin), || post(invocations::retry)),
    route(POST, path::DEPLOY, InNamespace(Right::Deploy), || post(deploy::deploy::<false>)),
    route(POST, path::DEPLOY_CHECK, InNamespace(Right::Deploy), || post(deploy::deploy::<true>)),
    route(POST, path::DEPLOY_START, InNamespace(Right::Deploy), || post(super::starts::start)),
    route(POST, path::ROLLBACK, InNamespace(Right::Deploy), || post(releases::rollback)),
    route(POST, path::UNDEPLOY, InNamespace(Right::Deploy), || post(releases::undeploy)),
    route(GET, path::VERSIONS, ReadOr(Right::Deploy), || get(releases::versions)),
    route(GET, path::RUNTIMES, InNamespace(Right::Deploy), || get(super::runtimes::list)),
    route(POST, path::SECRET, InNamespace(Right::Deploy), || post(secrets::set)),
    route(POST, path::REMOVE_SECRET, InNamespace(Right::Deploy), || post(secrets::remove)),
    route(GET, path::SECRETS, InNamespace(Right::Deploy), || get(secrets::list)),
    route(GET, path::FUNCTIONS, ReadOr(Right::Deploy), || get(functions::list)),
    route(GET, path::SCHEDULES, ReadOr(Right::Deploy), || get(schedules)),
    route(GET, path::QUEUES, ReadOr(Right::Deploy), || get(queues::list)),
    route(GET, path::TABLES, ReadOr(Right::Deploy), || get(all_tables)),
    route(POST, path::TABLE, InNamespace(Right::Deploy), || post(tables::set)),
    route(GET, path::TABLE_GET, ReadOr(Right::Deploy), || get(objects::get)),
    route(GET, path::TABLE_SCAN, ReadOr(Right::Deploy), || get(objects::scan)),
    route(GET, path::TABLE_CHANGES, ReadOr(feeds::OTHER_RIGHT), || get(feeds::changes)),
    route(GET, path::TABLE_SIZE, ReadOr(Right::Deploy), || get(objects::size)),
    route(POST, path::TABLE_WRITE, InNamespace(Right::Deploy), || post(objects::write)),
    route(POST, path::TABLE_DROP, InNamespace(Right::Deploy), || post(objects::drop_table)),
    route(GET, path::STATUS, Everywhere(Right::Read), || get(health::status)),
    route(GET, path::NODES, Everywhere(Right::Read), || get(nodes::list)),
    route(GET, path::METRICS, Everywhere(Right::Metrics), || get(metrics)),
    route(GET, path::ACCESS, Any, || get(own_access)),
    route(GET, path::OPENAPI, Nothing, || get(openapi)),
    route(GET, path::HEALTH, Nothing, || get(readiness)),
    route(GET, path::READY, Nothing, || get(readiness)),
];

/// The requests that are answered at an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RouteSet {
    All,
    /// Calls, and questions about them. The engine has another address for administration.
    Calls,
}

/// The router of an address.
pub(super) fn router(
    context: Context,
    (room, readers): (Room, feeds::Readers),
    route_set: RouteSet,
    address: IpAddr,
) -> Router {
    let mut router = Router::new();
    for Route { method, path, required_right, is_call, mut handler } in ROUTES {
        // A front end cancels, and reads feeds, where it calls. Without tokens, everybody could.
        let is_for_front_end = [path::CANCEL, path::DISMISS, path::TABLE_CHANGES].contains(&path);
        let is_call_address = route_set == RouteSet::Calls;
        if is_call_address && is_for_front_end && context.tokens.is_some() {
            if path == path::CANCEL {
                handler = || post(invocations::cancel_without_force);
            }
        } else if is_call_address && !is_call {
            router = router.route(path, any(only_for_administration));
            continue;
        }

        let is_audited = method == POST && !is_call;
        let guard =
            Guard::new(&context, address, required_right, Takes::of(&method, path), is_audited);
        let guard = middleware::from_fn_with_state(guard, access::guard);
        router = router.route(path, handler().route_layer(guard));
    }

    router = match route_set {
        RouteSet::All => page::add_to(router),
        RouteSet::Calls => router.route(page::PATH, any(only_for_administration)),
    };

    router
        .layer(Extension(room))
        .layer(Extension(readers))
        .fallback(no_such_path)
        .method_not_allowed_fallback(wrong_method)
        .with_state(Arc::new(context))
}

/// Removes surplus slashes from a path: `//v1/functions/` becomes `/v1/functions`. Clients produce them when
/// they join parts of a path.
pub(super) fn remove_surplus_slashes(uri: &mut Uri) {
    let path = uri.path();
    if !path.contains("//") && (path.len() == 1 || !path.ends_with('/')) {
        return;
    }

    let mut clean = String::new();
    for part in path.split('/').filter(|part| !part.is_empty()) {
        clean.extend(["/", part]);
    }
    if clean.is_empty() {
        clean.push('/');
    }
    if let Some(query) = uri.query() {
        clean.extend(["?", query]);
    }
    if let Ok(clean) = PathAndQuery::try_from(clean) {
        *uri = Uri::from(clean);
    }
}

/// The name or id in the path of a request.
pub(super) struct InPath(pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for InPath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let part = Path::from_request_parts(parts, state).await;
        part.map(|Path(part)| Self(part)).map_err(|error| Problem::bad_request(error.body_text()))
    }
}

/// Lists the schedules that the caller may see.
async fn schedules(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Problem> {
    let mut list =
        ask_for_list(&context, Command::ListSchedules).await?.map_err(Problem::unavailable)?;
    list.schedules.retain(|schedule| caller.may_see(&schedule.function));
    Ok(answer::document(StatusCode::OK, &list))
}

/// Lists the tables that the caller may see.
async fn all_tables(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Problem> {
    let mut list = ask_for_list(&context, Command::ListTables).await?;
    list.tables.retain(|table| {
        // The name is NAMESPACE/TABLE.
        caller.check_namespace(table.name.split('/').next().unwrap_or_default()).is_ok()
    });
    Ok(answer::document(StatusCode::OK, &list))
}

async fn own_access(Extension(caller): Extension<Caller>) -> Response {
    answer::document(StatusCode::OK, &caller.access())
}

async fn metrics(State(context): State<Arc<Context>>) -> Response {
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4");
    ([(CONTENT_TYPE, content_type)], context.metrics.to_prometheus()).into_response()
}

async fn openapi() -> Response {
    let version = [(header::LANE_VERSION, HeaderValue::from(Versions::OURS.newest()))];
    (version, [(CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// An engine is not ready if its main thread has had no turn for this long.
const STILL_AFTER: std::time::Duration = std::time::Duration::from_secs(3);

async fn readiness(State(context): State<Arc<Context>>) -> Result<Response, Problem> {
    check_ready(&context)?;
    Ok(answer::document(StatusCode::OK, &Health { status: "ready".to_owned() }))
}

pub(super) fn check_ready(context: &Context) -> Result<(), Problem> {
    if context.commands.silent_for(std::time::Instant::now()) >= STILL_AFTER {
        return Err(Problem::unavailable("the engine's main thread stands still"));
    }
    if !context.commands.is_ready() {
        let why = "the engine has not seen the end of the log yet, cannot work, or is stopping";
        return Err(Problem::unavailable(why).hint("`halfmoon status` says why"));
    }
    Ok(())
}

async fn no_such_path() -> Problem {
    Problem::new(ErrorCode::NoSuchPath, "there is nothing at this path")
        .hint("POST /v1/functions/{name}/invoke runs a function")
}

pub(super) async fn only_for_administration() -> Problem {
    let why = "this engine takes such requests at its address for administration";
    Problem::new(ErrorCode::NoSuchPath, why)
        .hint("that is its setting `admin`; commands with --meta find it")
}

async fn wrong_method() -> Problem {
    Problem::new(ErrorCode::WrongMethod, "this path takes another method")
}

//! Finds out who answers a request. Calls go straight to their handler, and all else through the router.
//!
//! A router clones and boxes its service once for each of its layers. That would take as long as all the rest
//! of a call in the gateway.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::Request;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse as _, Response};
use halfmoon_api::{header, path};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::Wait;
use halfmoon_wire::FunctionName;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;

use super::access::{Guard, Origin};
use super::answer::Problem;
use super::ending::{self, EngineState};
use super::feeds::Readers;
use super::invoke::{self, CallRequest};
use super::parameters::Takes;
use super::room::Room;
use super::routes::{self, RouteSet};
use super::{Context, answer};

/// The paths of calls: what comes before and after the function's name, and what the client waits for.
static CALL_PATHS: LazyLock<[((&str, &str), Wait); 2]> = LazyLock::new(|| {
    let around_name = |path: &'static str| path.split_once("{name}").expect("it names a function");
    [(around_name(path::INVOKE), Wait::Result), (around_name(path::START), Wait::Accepted)]
});

/// Answers the requests to one address.
#[derive(Clone)]
pub(super) struct Handler {
    router: Router,
    /// `None` if calls are refused.
    calls: Option<Arc<Calls>>,
    engine_state: watch::Receiver<EngineState>,
}

/// What the router would give to the handler of a call.
struct Calls {
    context: Context,
    room: Room,
    guard: Guard,
}

impl Handler {
    pub(super) fn new(
        context: &Context,
        room: &Room,
        (route_set, address): (RouteSet, IpAddr),
        engine_state: watch::Receiver<EngineState>,
    ) -> Self {
        let shared = (room.clone(), Readers::new(context, engine_state.clone()));
        let router = routes::router(context.clone(), shared, route_set, address);
        // All paths of calls take the same.
        let takes = Takes::of(&Method::POST, path::INVOKE);
        let guard = Guard::new(context, address, routes::RIGHT_TO_CALL, takes, false);
        let calls = Calls { context: context.clone(), room: room.clone(), guard };
        Self { router, calls: Some(Arc::new(calls)), engine_state }
    }

    /// A handler that answers every request with this error.
    pub(super) fn refusing(self, problem: Problem) -> Self {
        let router = Router::new().fallback(move || std::future::ready(problem.clone()));
        Self { router, calls: None, ..self }
    }

    /// Answers a request that comes from `origin`.
    pub(super) async fn answer(&self, mut request: Request, origin: Option<Origin>) -> Response {
        if let Some(redirect) = super::page::without_slashes(request.uri().path()) {
            return redirect.into_response();
        }
        routes::remove_surplus_slashes(request.uri_mut());
        let names = [super::prefix::HEADER, header::REQUEST_ID, header::IDEMPOTENCY_KEY];
        let [prefix, id, key] = super::headers::first_of(request.headers(), names);
        let (prefix, id) = (prefix.and_then(super::prefix::of), super::request_id::of(id, key));
        // Pinned here, the future is not copied into each one that wraps it.
        let response = pin!(async {
            match self.calls.as_ref().zip(plain_call(&request)) {
                Some((calls, (function, wait))) => calls.answer(request, function, wait).await,
                None => Box::pin(self.route(request, origin)).await,
            }
        });
        let mut response = ending::answer(self.engine_state.clone(), response).await;
        // Nearly all answers change with time. The files of the page have a rule of their own.
        response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        if let Some(prefix) = prefix {
            super::prefix::add_to(&mut response, &prefix);
        }
        if let Some(id) = id {
            super::request_id::add_to(&mut response, &id);
        }
        response
    }

    async fn route(&self, mut request: Request, origin: Option<Origin>) -> Response {
        if let Some(origin) = origin {
            request.extensions_mut().insert(origin);
        }
        let method = request.method().clone();
        let uri = request.uri().clone();
        let Ok(response) = TowerToHyperService::new(self.router.clone()).call(request).await;
        let response = answer::explain_wrong_method(&method, response);

        let is_below = |pattern: &str| {
            pattern.split_once('{').is_some_and(|(top, _)| uri.path().starts_with(top))
        };
        // Calls have counted their answers.
        let Some(calls) =
            self.calls.as_ref().filter(|_| method == Method::GET && !is_below(path::WEBHOOK))
        else {
            return response;
        };
        if [path::INVOCATION, path::INVOCATION_BY_KEY, path::TABLE].into_iter().any(is_below) {
            calls.room.of_readers().count_or_refuse(response).await
        } else {
            calls.room.of_operator().count(response).await
        }
    }
}

impl Calls {
    async fn answer(&self, request: Request, function: FunctionName, wait: Wait) -> Response {
        let caller = self.guard.admit(request.headers()).map_err(Problem::from);
        match caller.and_then(|caller| self.guard.takes.check_head(&request).map(|()| caller)) {
            Ok(caller) => {
                let call = CallRequest { function: Ok(function), request, caller: &caller, wait };
                invoke::run(&self.context, &self.room, call).await
            }
            Err(problem) => problem.into_response(),
        }
    }
}

/// What a request calls, and what it waits for. `None` if it is no call, or if the name in its path is wrong
/// or has escapes.
fn plain_call(request: &Request) -> Option<(FunctionName, Wait)> {
    let name_in = |(before, after): (&str, &str)| {
        let name = request.uri().path().strip_prefix(before)?.strip_suffix(after)?;
        let name = match super::headers::split_at_key(name) {
            Some((name, key)) if !key.contains('/') => name,
            Some(_) | None => name,
        };
        FunctionName::parse(name, DEFAULT_NAMESPACE).ok()
    };

    let is_post = request.method() == Method::POST;
    is_post
        .then(|| CALL_PATHS.iter().find_map(|(around, wait)| Some((name_in(*around)?, *wait))))?
}

//! Handles webhooks: packs a request into the input of a call, and unpacks the answer from its result.

mod key_field;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{
    AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use halfmoon_api::ErrorCode;
use halfmoon_channel::webhook;
use halfmoon_host::metrics::count;
use halfmoon_registry::WebhookSpec;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Consistency, Ended, Invoke, Invoked, RootStatus, Wait};
use halfmoon_roots::trace;
use halfmoon_roots::webhooks::Found;
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};

use super::access::{AccessDenied, Caller, provenance};
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask, ask_until, call_until};
use super::headers::{IDEMPOTENCY_KEY, Key};
use super::invoke::{keep, keep_at_deadline};
use super::room::Room;
use super::routes::InPath;
use super::tokens::{self, Right};
use super::{Context, input};

/// The most bytes of a body. With its headers, a request then fits into an input.
const BODY_MAX_BYTES: usize = 4 * 1024 * 1024;
/// How long a request waits for the end of its call. Few senders wait longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// How often a delivery asks for the end of the call that another delivery of its event has begun.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// What a sender without a token is told in place of a reason.
const HIDDEN_CAUSE: &str = "the cause is shown only to callers with a token";

pub(super) async fn run(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    InPath(name): InPath,
    request: Request,
) -> Result<Response, Problem> {
    let began = Instant::now();
    let function = FunctionName::parse(&name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
    let right = check_right(&context, request.headers(), &function);
    let caller = right.as_ref().ok().cloned();
    let has_right = caller.is_some();
    let spec = find(&context, &function, right.map(drop)).await?;

    count(&context.metrics.requests_total);
    let head = head_of(&request, &spec, context.tokens.is_some() && has_right);
    let headers = request.headers().clone();
    let share = room.of(&function);
    let hide_cause = |problem: Problem| {
        let is_hidden = !has_right && *problem.code() == ErrorCode::Overloaded;
        if is_hidden { Problem::overloaded(HIDDEN_CAUSE) } else { problem }
    };
    let _waits = share.wait().map_err(hide_cause)?;
    let body = input::receive_at_most(request, share, BODY_MAX_BYTES).await.map_err(hide_cause)?;

    let key = key_of(&spec, &headers, &body.bytes)?;
    let full_name = function.with_namespace();
    let id = match &key {
        Some(key) => halfmoon_protocol::ids::root(&full_name, key),
        None => InstanceId(context.random.draw()),
    };

    let (keyed, names_event) = (key.is_some(), spec.key_header.is_some());
    let invoke = Invoke {
        id,
        keyed,
        is_retry: false,
        within_ns: None,
        known_ids: Vec::new(),
        function: function.clone(),
        input: webhook::Request { body: body.bytes, ..head }.encode(),
        consistency: Consistency::default(),
        cursor: SeqNum::ZERO,
        start_at_ns: None,
        wait: Wait::Result,
        caller: trace::Caller::Silent,
        provenance: provenance(key, caller.as_ref()),
        webhook: Some(spec),
    };

    let deadline = Instant::now() + ANSWER_WITHIN;
    let answer = match call_until(&context, deadline, invoke, body.reserved).await {
        // Nobody will deliver this request again, so its call has to be durable.
        (Err(Unanswered::Late), channel) if !keyed => {
            Box::pin(keep_at_deadline(&context, id, keyed, channel)).await
        }
        (Ok(goes_on @ (Invoked::Running | Invoked::Retrying(_))), _) if !keyed => {
            Box::pin(keep(&context, id, goes_on)).await
        }
        (answer, _) => answer,
    };
    let mut outcome = match answer {
        Ok(Invoked::KeyReused) if names_event => {
            let first = outcome_of_first(&context, id, deadline).await;
            if has_right { first } else { status_only(first) }
        }
        Ok(outcome) => outcome,
        Err(Unanswered::Late | Unanswered::Stopped) => Invoked::Running,
        Err(Unanswered::QueueFull) => Invoked::Overloaded("too many requests wait".to_owned()),
    };
    count_outcome(&context, &outcome, began);
    let must_not_come_again = !keyed && may_have_effects(&outcome);
    caller.inspect(|caller| caller.withhold_in_outcome(&mut outcome));
    let mut response = respond(id, outcome, has_right);
    if must_not_come_again && response.status() >= StatusCode::BAD_REQUEST {
        accept(&mut response, id, &function);
    }
    Ok(share.count(response).await)
}

fn count_outcome(context: &Context, outcome: &Invoked, began: Instant) {
    if matches!(outcome, Invoked::Ended { .. }) {
        context.metrics.answered(began.elapsed());
    } else if matches!(outcome, Invoked::Overloaded(_)) {
        count(&context.metrics.requests_refused_total);
    }
}

/// Gives an error the status 202, so that its request does not come again.
fn accept(response: &mut Response, root: InstanceId, function: &FunctionName) {
    let status = response.status().as_u16();
    tracing::warn!(%root, %function, status, "a webhook without a key answers 202 for an error");
    *response.status_mut() = StatusCode::ACCEPTED;
}

/// Whether a call may have had an effect, or may still have one (K4 in [`halfmoon_roots::webhooks`]).
const fn may_have_effects(outcome: &Invoked) -> bool {
    match outcome {
        Invoked::Ended { may_have_effects, .. } => *may_have_effects,
        Invoked::Accepted
        | Invoked::Running
        | Invoked::Retrying(_)
        | Invoked::Unsure(_)
        | Invoked::Parked { .. } => true,
        Invoked::GaveUp { .. }
        | Invoked::KeyReused
        | Invoked::KnownAs(_)
        | Invoked::BeyondTail { .. }
        | Invoked::CannotDelay
        | Invoked::Private
        | Invoked::WithoutKey(_)
        | Invoked::Unknown(_)
        | Invoked::Overloaded(_)
        | Invoked::Unavailable(_) => false,
    }
}

/// The idempotency key of a request, if it has one.
fn key_of(
    spec: &WebhookSpec,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Option<Vec<u8>>, Problem> {
    if let Some(path) = spec.key_field() {
        return key_field::find(path, headers, body);
    }
    let name = spec.key_header.as_deref().and_then(|name| HeaderName::try_from(name).ok());
    Ok(Key::in_header(headers, &name.unwrap_or(IDEMPOTENCY_KEY))?.map(|key| key.text))
}

/// Waits for the call that the log has under the key of a request with another body. A declared key is the
/// sender's name of an event, and senders put the time or the number of each delivery into its body.
async fn outcome_of_first(context: &Context, id: InstanceId, deadline: Instant) -> Invoked {
    loop {
        match ask_until(context, deadline, |reply| Command::Status(id, reply)).await {
            Ok(RootStatus::Ended { ended, cursor }) => {
                return Invoked::found(ended, cursor);
            }
            Ok(RootStatus::Parked { error, .. }) => return Invoked::Parked { error },
            Ok(RootStatus::Running { .. } | RootStatus::Elsewhere { .. })
                if Instant::now() + ASK_EVERY < deadline =>
            {
                tokio::time::sleep(ASK_EVERY).await;
            }
            Ok(_) | Err(_) => return Invoked::Running,
        }
    }
}

/// Leaves only the status of an answer. Nobody has checked the signature of a request with another body, and
/// its key is no secret.
fn status_only(mut outcome: Invoked) -> Invoked {
    if let Invoked::Ended { ended: Ended::Returned(result), .. } = &mut outcome
        && let Some(status) = webhook::status(result)
    {
        let (content_type, headers, body) = ("text/plain".to_owned(), Vec::new(), Vec::new());
        let bare = webhook::Response { status, content_type, headers, body };
        *result = bare.encode().unwrap_or_default().into();
    }
    outcome
}

/// Checks whether a request may call a function that is not public.
fn check_right(
    context: &Context,
    headers: &HeaderMap,
    function: &FunctionName,
) -> Result<Caller, AccessDenied> {
    let caller = Caller::authenticate(headers, context.tokens.as_deref())?;
    caller.check_right(Right::Invoke)?;
    caller.check_namespace(function.namespace()).map(|()| caller)
}

/// Finds the webhook. Without the right, all functions that are not public get the same refusal.
async fn find(
    context: &Context,
    function: &FunctionName,
    right: Result<(), AccessDenied>,
) -> Result<Box<WebhookSpec>, Problem> {
    // In a cluster without tokens, the rate of a public webhook counts for all requests.
    let find = |has_right| {
        ask(context, move |reply| Command::FindWebhook(function.clone(), has_right, reply))
    };
    let mut found = find(right.is_ok() && context.tokens.is_some()).await?;
    if found == Found::Nothing && context.tokens.is_none() {
        found = find(true).await?;
    }

    match found {
        Found::Webhook(spec) => Ok(spec),
        Found::Nothing => {
            right?;
            Err(Problem::new(ErrorCode::UnknownFunction, "there is no such webhook")
                .hint("a program declares one with Function::webhook, or hm_app_webhook"))
        }
        Found::TooMany => {
            count(&context.metrics.requests_refused_total);
            Err(Problem::new(ErrorCode::Overloaded, "this webhook gets too many requests")
                .repeatable())
        }
        Found::Unavailable => {
            Err(Problem::unavailable("the engine has not seen the end of the log"))
        }
    }
}

/// A request without its body, and without any token of a cluster. `has_token`: it has a valid one.
fn head_of(request: &Request, spec: &WebhookSpec, has_token: bool) -> webhook::Request {
    let mut headers = Vec::new();
    for name in &spec.headers {
        for value in request.headers().get_all(name) {
            let value = String::from_utf8_lossy(value.as_bytes());
            if name != AUTHORIZATION.as_str() || !(has_token || value.contains(tokens::PREFIX)) {
                headers.push((name.clone(), value.into_owned()));
            }
        }
    }

    let query = request.uri().query().unwrap_or_default().to_owned();
    webhook::Request { method: request.method().to_string(), query, headers, body: Vec::new() }
}

fn respond(id: InstanceId, outcome: Invoked, has_right: bool) -> Response {
    let mut response = if let Invoked::Ended { ended: Ended::Returned(result), .. } = &outcome {
        let why = "the result is not the answer of a webhook";
        unpack(result).unwrap_or_else(|| answer::failed(why.to_owned()).into_response())
    } else {
        answer::invocation(id, as_error(outcome, has_right))
    };

    // The answer has the origin of the cluster's web page, so a browser must run nothing in it.
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer::set_header(headers, answer::INSTANCE, id.to_string());
    response
}

fn unpack(result: &[u8]) -> Option<Response> {
    let webhook::Response { status, content_type, headers, body } =
        webhook::Response::decode(result)?;
    let content_type = HeaderValue::try_from(content_type).ok()?;
    let mut all = HeaderMap::from_iter([(CONTENT_TYPE, content_type)]);
    for (name, value) in headers {
        all.try_append(HeaderName::try_from(name).ok()?, value.try_into().ok()?).ok()?;
    }
    Some((StatusCode::from_u16(status).ok()?, all, body).into_response())
}

/// What a sender is told of a call without an answer. It would take a 202 for a delivery, and so gets an
/// error. Without the right, it gets no text of a function or an engine.
fn as_error(mut outcome: Invoked, has_right: bool) -> Invoked {
    match &mut outcome {
        Invoked::Accepted | Invoked::Running | Invoked::Retrying(_) | Invoked::KnownAs(_) => {
            return Invoked::Unsure("the call has not ended yet".to_owned());
        }
        Invoked::Ended {
            ended: Ended::Failed(text) | Ended::InDoubt(text) | Ended::CancelledWith(text),
            ..
        }
        | Invoked::Unsure(text)
        | Invoked::Parked { error: text }
        | Invoked::GaveUp { error: text }
        | Invoked::Overloaded(text)
        | Invoked::Unavailable(text) => {
            if !has_right {
                HIDDEN_CAUSE.clone_into(text);
            }
        }
        Invoked::Unknown(similar) => similar.clear(),
        Invoked::Ended { .. }
        | Invoked::KeyReused
        | Invoked::BeyondTail { .. }
        | Invoked::WithoutKey(_)
        | Invoked::Private
        | Invoked::CannotDelay => {}
    }
    outcome
}

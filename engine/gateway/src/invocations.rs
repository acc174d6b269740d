//! Handles requests about existing invocations: to show, list, resume, cancel, dismiss or retry them.
//!
//! Every engine gives the same answers. If another engine has an invocation, this engine asks that one
//! ([`Peers`](super::Peers)). If the other engine does not answer, the client is told its number.

mod effects;
mod history;
mod list;
mod locate;
mod logs;
mod many;
mod naming;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::{ExtensionRejection, QueryRejection};
use axum::extract::{FromRequestParts, Query, State};
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use halfmoon_api::invocations::{
    CancelQuery, Invocation, Output, Progress, ResumeQuery, ResumeVersion, RetryQuery, ShowQuery,
};
use halfmoon_api::{ErrorCode, path};
use halfmoon_roots::command::{
    Cancelled, Choice, Command, Ended, Invoked, Restarted, Resumed, Retry, RootStatus,
};
use halfmoon_wire::{InstanceId, NodeId};
use tokio::time::timeout;

use super::Context;
use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{ask_to_change, ask_until};
use super::peers::{Peer, PeerError, Reply};
use super::room::Room;
use super::routes::InPath;
use super::tokens::Right;
pub(super) use history::history;
pub(super) use list::list;
use locate::{Location, find};
pub(super) use logs::logs;
pub(super) use many::{cancel_many, resume_many};
pub(super) use naming::by_key;
use naming::whole_id;

/// How long a cancel request waits for the invocation to end. If no attempt is under way, it ends at once.
const CANCEL_WITHIN: Duration = Duration::from_secs(2);
/// The longest time that a request for an invocation waits for its end. Proxies usually allow no more.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The sender of a request, and the headers of the request.
#[derive(Clone)]
pub(super) struct Requester {
    caller: Caller,
    headers: HeaderMap,
}

impl<S: Send + Sync> FromRequestParts<S> for Requester {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        let Extension(caller) = Extension::from_request_parts(parts, state).await?;
        Ok(Self { caller, headers: parts.headers.clone() })
    }
}

/// The path of a request about an invocation. `template` is one of those in [`path`].
fn path_of(template: &str, id: InstanceId) -> String {
    path::fill(template, &id.to_string())
}

/// Sends a request with the method POST to the engine that has an invocation.
async fn post_to(
    peer: Peer,
    context: &Context,
    requester: &Requester,
    id: InstanceId,
    path: &str,
) -> Result<Response, Problem> {
    match context.peers.ask(peer, Method::POST, path, &requester.headers).await {
        Ok(reply) => Ok(relay(id, reply)),
        Err(why @ PeerError::NotRunning) => Err(Problem::unavailable(no_answer(peer.engine, &why))),
        Err(why) => Err(Problem::unsure_of_change(no_answer(peer.engine, &why))),
    }
}

/// Passes on the answer of another engine.
fn relay(id: InstanceId, reply: Reply) -> Response {
    let json = HeaderValue::from_static("application/json");
    let mut response = (reply.status, [(CONTENT_TYPE, json)], reply.body).into_response();
    for name in [RETRY_AFTER, answer::CURSOR] {
        if let Some(value) = reply.headers.get(&name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    answer::set_header(response.headers_mut(), answer::INSTANCE, id.to_string());
    response
}

pub(super) async fn show(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    InPath(id): InPath,
    query: Result<Query<ShowQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    // If too many wait already, the client gets the present state at once.
    if let Some(wait_ms) = query.wait_ms
        && let Some(_waits) = room.of_readers().try_wait()
    {
        let id = whole_id(&context, &requester, &id).await?;
        wait_for_end(&context, id, Duration::from_millis(wait_ms).min(WAIT_MAX), &requester)
            .await?;
    }
    try_show(&context, &id, query, &requester).await
}

/// Waits until there is news of an invocation that the requester may see, or until the time is over.
async fn wait_for_end(
    context: &Context,
    id: InstanceId,
    within: Duration,
    requester: &Requester,
) -> Result<(), Problem> {
    find(context, requester, id).await?;
    let until = Instant::now() + within;
    // Whatever the answer is, the invocation is looked up once more.
    ask_until(context, until, |reply| Command::Await(id, reply)).await.ok();
    Ok(())
}

async fn try_show(
    context: &Context,
    id: &str,
    query: ShowQuery,
    requester: &Requester,
) -> Result<Response, Problem> {
    let id = whole_id(context, requester, id).await?;
    let (engine, function, why) = match find(context, requester, id).await? {
        Location::ThisEngine(status) => {
            return Ok(answer_status(context, requester, id, status, query));
        }
        Location::OtherEngine(peer) => {
            let path = path_of(path::INVOCATION, id) + if query.exact { "?exact=true" } else { "" };
            match context.peers.ask(peer, Method::GET, &path, &requester.headers).await {
                Ok(reply) => return Ok(relay(id, reply)),
                Err(why) => (peer.engine, None, why),
            }
        }
        Location::Unreachable { engine, function, why } => (engine, function, why),
    };

    // The engine that has the invocation cannot be asked. It is shown as running, with the reason.
    let trouble = Some(no_answer(engine, &why).into());
    let status = RootStatus::Running { function, attempts: 0, here: false, trouble };
    Ok(answer_status(context, requester, id, status, query))
}

fn no_answer(engine: NodeId, why: &PeerError) -> String {
    format!("engine {engine}, which runs the invocation, does not answer: {why}")
}

pub(super) async fn resume(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    query: Result<Query<ResumeQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    try_resume(&context, &id, query.version, &requester).await
}

async fn try_resume(
    context: &Context,
    id: &str,
    version: Option<ResumeVersion>,
    requester: &Requester,
) -> Result<Response, Problem> {
    let id = whole_id(context, requester, id).await?;
    let choice = choice_of(version.as_ref())?;

    let status = match find(context, requester, id).await? {
        Location::ThisEngine(status) => status,
        Location::OtherEngine(peer) => {
            let mut path = path_of(path::RESUME, id);
            path.extend(version.map(|version| format!("?version={version}")));
            return post_to(peer, context, requester, id, &path).await;
        }
        Location::Unreachable { engine, why, .. } => {
            return Err(Problem::unavailable(no_answer(engine, &why)));
        }
    };

    match ask_to_change(context, |reply| Command::Resume(id, choice, reply)).await? {
        Resumed::Yes => Ok(answer::invocation(id, Invoked::Running)),
        Resumed::Uncompared => {
            let warning = "some recorded steps do not say what they are about, so their arguments cannot be \
                           compared. The new version gets their results by their order alone";
            Ok(answer::resumed_with(id, warning))
        }
        Resumed::NotDone(why) => Err(Problem::not_done(why, ErrorCode::BadRequest)),
        Resumed::Runs => Err(not_parked(if let RootStatus::Waiting { what, .. } = status {
            format!("{id} {what}, and goes on by itself")
        } else {
            format!("{id} runs, and none of its attempts has failed")
        })),
        Resumed::Waits => Err(Problem::new(
            ErrorCode::NotParked,
            format!("{id} waits, and has not failed"),
        )
        .hint(
            "`--version current`, or ?version=current, moves it to the version that is deployed",
        )),
        Resumed::SetAside => {
            let why = format!("{id} is set aside, so it cannot go on");
            Err(Problem::new(ErrorCode::NotParked, why)
                .hint("cancel it; `retry` then starts it anew"))
        }
        Resumed::NotHere => match status {
            RootStatus::Unknown => Err(unknown(id)),
            RootStatus::Unavailable(why) => Err(Problem::unavailable(why)),
            RootStatus::Ended { .. } => Err(not_parked(format!("{id} has ended"))),
            RootStatus::Running { .. }
            | RootStatus::Waiting { .. }
            | RootStatus::Retrying(_)
            | RootStatus::Elsewhere { .. }
            | RootStatus::Parked { .. } => Err(not_parked(format!("{id} is not parked here"))),
        },
    }
}

fn choice_of(version: Option<&ResumeVersion>) -> Result<Option<Choice>, Problem> {
    match version {
        None => Ok(None),
        Some(ResumeVersion::Current) => Ok(Some(Choice::Current)),
        Some(ResumeVersion::Recorded) => Ok(Some(Choice::Recorded)),
        Some(ResumeVersion::CurrentWithOtherInputs) => Ok(Some(Choice::CurrentWithOtherInputs)),
        Some(other) => {
            let other = other.as_str();
            Err(Problem::bad_request(format!("version: {other:?} is not known"))
                .hint("current: what is deployed now; recorded: what the invocation began with"))
        }
    }
}

fn not_parked(why: String) -> Problem {
    Problem::new(ErrorCode::NotParked, why)
        .hint("GET /v1/invocations lists what is parked, and what is tried again")
}

pub(super) async fn cancel(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    query: Result<Query<CancelQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let force = is_forced(query)?;
    if force {
        requester.caller.check_right(Right::Admin)?;
    }
    try_cancel(&context, &id, force, &requester).await
}

/// [`cancel`] at the address for calls, if there is another one for administration.
pub(super) async fn cancel_without_force(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    query: Result<Query<CancelQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    if is_forced(query)? {
        return Err(crate::routes::only_for_administration().await);
    }
    try_cancel(&context, &id, false, &requester).await
}

fn is_forced(query: Result<Query<CancelQuery>, QueryRejection>) -> Result<bool, Problem> {
    let query = query.map_err(|error| Problem::bad_request(error.body_text()).hint("?force=true"));
    Ok(query?.force)
}

async fn try_cancel(
    context: &Context,
    id: &str,
    force: bool,
    requester: &Requester,
) -> Result<Response, Problem> {
    let id = whole_id(context, requester, id).await?;
    let (command, query): (fn(_, _) -> Command, _) =
        if force { (Command::ForceCancel, "?force=true") } else { (Command::Cancel, "") };

    if let Location::OtherEngine(peer) = find(context, requester, id).await?
        && let Ok(response) =
            post_to(peer, context, requester, id, &(path_of(path::CANCEL, id) + query)).await
    {
        return Ok(response);
    }

    // Cancelling works even if the invocation's engine does not answer. This engine appends the request to
    // the log. The invocation's engine finds it there, or else its heir does.
    let end = match ask_to_change(context, |reply| command(id, reply)).await? {
        Cancelled::Ended(status) => {
            return Ok(answer_status(context, requester, id, status, ShowQuery::default()));
        }
        Cancelled::Unknown => return Err(unknown(id)),
        Cancelled::NotDone(why) => return Err(Problem::not_done(why, ErrorCode::BadRequest)),
        Cancelled::Asked(None) => return Ok(answer::invocation(id, Invoked::Running)),
        Cancelled::Asked(Some(end)) => end,
    };

    let Ok(Ok(Invoked::Ended { ended, cursor, .. })) = timeout(CANCEL_WITHIN, end).await else {
        return Ok(answer::invocation(id, Invoked::Running));
    };
    let mut response = answer_status(
        context,
        requester,
        id,
        RootStatus::Ended { ended, cursor },
        ShowQuery::default(),
    );
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

pub(super) async fn dismiss(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    requester: Requester,
) -> Result<Response, Problem> {
    try_dismiss(&context, &id, &requester).await
}

/// Takes an invocation off the list of failed ones. Any engine can do this, because the list is on disk.
async fn try_dismiss(
    context: &Context,
    id: &str,
    requester: &Requester,
) -> Result<Response, Problem> {
    let id = whole_id(context, requester, id).await?;
    find(context, requester, id).await?;
    match ask_to_change(context, |reply| Command::Dismiss(id, reply)).await? {
        Ok(ended @ RootStatus::Ended { .. }) => {
            Ok(answer_status(context, requester, id, ended, ShowQuery::default()))
        }
        Ok(status) => Err(not_failed(id, status)),
        Err(why) => Err(Problem::not_done(why, ErrorCode::BadRequest)),
    }
}

/// Starts an invocation once more. Any engine can do this, because the log has the function and its input.
pub(super) async fn retry(
    State(context): State<Arc<Context>>,
    InPath(id): InPath,
    query: Result<Query<RetryQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let Query(RetryQuery { repeat_effects }) =
        query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let id = whole_id(&context, &requester, &id).await?;
    // If the invocation has not ended, the engine that has it answers.
    if let Location::OtherEngine(peer) = find(&context, &requester, id).await? {
        let query = if repeat_effects { "?repeat_effects=true" } else { "" };
        return post_to(peer, &context, &requester, id, &(path_of(path::RETRY, id) + query)).await;
    }

    let may_start = repeat_effects || Box::pin(effects::check(&context, &requester, id)).await?;
    let command = if may_start { Command::Restart } else { Command::FindRestart };
    match ask_to_change(&context, |reply| command(id, reply)).await? {
        Restarted::Started(mut outcome) => {
            requester.caller.withhold_in_outcome(&mut outcome);
            Ok(answer::invocation(id, outcome))
        }
        Restarted::NotFailed(status) => Err(not_failed(id, status)),
        Restarted::Gone => {
            let why = format!(
                "{id} cannot be started again: the log does not have its input, or it was started again \
                 too often"
            );
            Err(Problem::new(ErrorCode::InputGone, why)
                .hint("send the request again, under another idempotency key"))
        }
    }
}

/// The answer if an invocation cannot be retried or dismissed because it has not failed.
fn not_failed(id: InstanceId, status: RootStatus) -> Problem {
    let why = match status {
        RootStatus::Unknown => return unknown(id),
        RootStatus::Unavailable(why) => return Problem::unavailable(why),
        RootStatus::Ended { .. } => "has ended without an error",
        RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Elsewhere { .. }
        | RootStatus::Parked { .. } => "has not ended",
    };
    Problem::new(ErrorCode::NotFailed, format!("{id} {why}"))
        .hint(format!("GET /v1/invocations/{id} shows it; what is parked can be resumed"))
}

fn unknown(id: InstanceId) -> Problem {
    let message = format!("{id} was not found in the log or on any engine");
    Problem::new(ErrorCode::UnknownInvocation, message)
        .hint("it left no trace, or ended long ago. Under an idempotency key it can be sent again")
}

/// The answer to a request for a root's status. The HTTP status is 200 even if the root has failed.
fn answer_status(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
    mut status: RootStatus,
    query: ShowQuery,
) -> Response {
    requester.caller.withhold_in_status(&mut status);
    // A result that is JSON is put into the document as it is.
    let mut json = None;
    let progress = match status {
        RootStatus::Unknown => return unknown(id).into_response(),
        RootStatus::Unavailable(why) => return Problem::unavailable(why).into_response(),
        RootStatus::Running { function, attempts, here, trouble } => {
            Progress::Running { function, attempts, here, trouble: trouble.map(Into::into) }
        }
        RootStatus::Elsewhere { engine, function } => {
            let trouble = Some(format!("engine {engine} has it"));
            Progress::Running { function, attempts: 0, here: false, trouble }
        }
        RootStatus::Waiting { function, what, next_in_ms } => {
            Progress::Waiting { function, what, next_in_ms }
        }
        RootStatus::Retrying(retry) => describe_retry(retry),
        RootStatus::Parked { function, attempts, error } => {
            let error = answer::parked(id, &error).error;
            Progress::Parked { function, attempts, error, engine: context.peers.own_number() }
        }
        RootStatus::Ended { ended, cursor } => {
            let end = match ended {
                Ended::Returned(result) => {
                    json = (!query.exact)
                        .then(|| Output::as_written(&result))
                        .flatten()
                        .map(ToOwned::to_owned);
                    Ok(if json.is_some() {
                        Output::Json(().into())
                    } else {
                        Output::exact(&result)
                    })
                }
                Ended::Failed(message) => Err(answer::failed(message).error),
                Ended::InDoubt(message) => Err(answer::in_doubt(message).error),
                Ended::Cancelled => Err(answer::cancelled().error),
                Ended::CancelledWith(message) => Err(answer::cancelled_with(message).error),
            };
            Progress::Finished { cursor: cursor.0, end }
        }
    };

    let invocation = Invocation { id: id.to_string(), progress };
    let mut response = match json {
        Some(json) => answer::with_result(&invocation, json),
        None => answer::document(StatusCode::OK, &invocation),
    };
    answer::set_header(response.headers_mut(), answer::INSTANCE, id.to_string());
    response
}

/// Describes a root whose attempts fail.
pub(super) fn describe_retry(retry: Retry) -> Progress {
    let Retry { function, attempts, error, next_in_ms, ends_in_ms } = retry;
    Progress::Retrying { function, attempts, trouble: error, next_in_ms, ends_in_ms }
}

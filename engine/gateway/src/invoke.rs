//! Handles calls: parses the request, and answers when the function has ended or is sure to run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::http::HeaderName;
use axum::response::{IntoResponse, Response};
use halfmoon_api::header;
use halfmoon_host::metrics::count;
use halfmoon_registry::calendar::parse_time;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Consistency, Invoke, Invoked, Wait};
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};
use tokio::sync::OwnedSemaphorePermit;

use super::access::{Caller, provenance};
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask_until};
use super::bodies::{BodyMemory, ReceivedBody};
use super::headers::{self, Key};
use super::{Context, input};

/// How long a client waits if its request does not say how long.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// How long a client may wait at most.
const DEADLINE_MAX: Duration = Duration::from_secs(600);
/// How long the main thread may take to make a call sure to run. It gives up a second earlier.
const KEPT_WITHIN: Duration = Duration::from_secs(3);

const DEADLINE_MS: HeaderName = HeaderName::from_static(header::DEADLINE_MS);
const START_AT: HeaderName = HeaderName::from_static(header::START_AT);
const CONSISTENCY: HeaderName = HeaderName::from_static(header::CONSISTENCY);

/// Runs a function, and answers with its result.
pub(super) async fn invoke(
    State(context): State<Arc<Context>>,
    Extension(body_memory): Extension<BodyMemory>,
    Extension(caller): Extension<Caller>,
    name: Result<Path<String>, PathRejection>,
    request: Request,
) -> Response {
    let call = CallRequest { function: named(name), request, caller: &caller, wait: Wait::Result };
    run(&context, &body_memory, call).await
}

/// Runs a function, and answers once it is sure to run.
pub(super) async fn start(
    State(context): State<Arc<Context>>,
    Extension(body_memory): Extension<BodyMemory>,
    Extension(caller): Extension<Caller>,
    name: Result<Path<String>, PathRejection>,
    request: Request,
) -> Response {
    let call =
        CallRequest { function: named(name), request, caller: &caller, wait: Wait::Accepted };
    run(&context, &body_memory, call).await
}

/// A request to run a function.
pub(super) struct CallRequest<'a> {
    /// The function that the path names.
    pub(super) function: Result<FunctionName, Problem>,
    pub(super) request: Request,
    pub(super) caller: &'a Caller,
    pub(super) wait: Wait,
}

/// A request that was parsed.
struct ParsedCall {
    invoke: Invoke,
    /// When the client stops waiting for the answer. A root with effects continues after that.
    deadline: Instant,
    /// The memory of the body, which is reserved until the request is answered.
    _reserved: OwnedSemaphorePermit,
}

/// Runs a function, and answers as the request says.
pub(super) async fn run(
    context: &Context,
    body_memory: &BodyMemory,
    call: CallRequest<'_>,
) -> Response {
    let began = Instant::now();
    count(&context.metrics.requests_total);
    let (caller, wait) = (call.caller, call.wait);
    let ParsedCall { mut invoke, deadline, _reserved } =
        match parse(context, body_memory, call, began).await {
            Ok(parsed) => parsed,
            Err(problem) => return problem.into_response(),
        };

    let (id, answer) = loop {
        let id = invoke.id;
        let command = |reply| Command::Invoke(Box::new(invoke), reply);
        match ask_until(context, deadline, command).await {
            // The log has the call under another id, so the request is sent again with that id.
            Ok(Invoked::KnownAs(known)) => invoke = *known,
            answer => break (id, answer),
        }
    };

    let answer = match answer {
        Err(Unanswered::Late) if wait == Wait::Result => {
            Box::pin(keep(context, id, Invoked::Running)).await
        }
        Ok(goes_on @ Invoked::Running) if wait == Wait::Result => {
            Box::pin(keep(context, id, goes_on)).await
        }
        Ok(goes_on @ Invoked::Retrying(_)) => Box::pin(keep(context, id, goes_on)).await,
        answer => answer,
    };

    let outcome = match answer {
        Ok(Invoked::Unknown(mut similar)) => {
            similar.retain(|name| caller.may_see(name));
            Invoked::Unknown(similar)
        }
        // The root's Init is not durable yet. If this engine stops, no other one knows of the root.
        Ok(Invoked::Running) if wait == Wait::Accepted => Invoked::not_taken(),
        Err(Unanswered::Late) => Invoked::not_taken(),
        Ok(outcome) => outcome,
        Err(Unanswered::QueueFull) => {
            Invoked::Overloaded("too many requests wait for this engine".to_owned())
        }
        Err(Unanswered::Stopped) => {
            Invoked::Unsure("this engine is stopping; the invocation may go on".to_owned())
        }
    };

    if matches!(outcome, Invoked::Ended { .. }) {
        context.metrics.answered(began.elapsed());
    } else if matches!(outcome, Invoked::Overloaded(_)) {
        count(&context.metrics.requests_refused_total);
    }
    answer::invocation(id, outcome)
}

/// Returns the answer `goes_on` only once the call is sure to go on.
async fn keep(context: &Context, id: InstanceId, goes_on: Invoked) -> Result<Invoked, Unanswered> {
    match ask_until(context, Instant::now() + KEPT_WITHIN, |reply| Command::Keep(id, reply)).await {
        Ok(Invoked::Accepted) => Ok(goes_on),
        // The call has begun, so it must not be reported as refused.
        Err(Unanswered::QueueFull) => Err(Unanswered::Late),
        answer => answer,
    }
}

async fn parse(
    context: &Context,
    body_memory: &BodyMemory,
    CallRequest { function, request, caller, wait }: CallRequest<'_>,
    began: Instant,
) -> Result<ParsedCall, Problem> {
    let function = function?;
    caller.check_namespace(function.namespace())?;

    let headers = request.headers();
    let time_limit = match headers::number(headers, &DEADLINE_MS)? {
        Some(ms) => Duration::from_millis(ms).min(DEADLINE_MAX),
        None => DEADLINE_DEFAULT,
    };
    let cursor = SeqNum(headers::number(headers, &answer::CURSOR)?.unwrap_or(0));
    let consistency = match headers::word(headers, &CONSISTENCY)? {
        None => Consistency::Sequential,
        Some(word) => parse_consistency(&word)?,
    };
    let start_at_ns = headers::word(headers, &START_AT)?.map(|time| parse_time(&time)).transpose();
    let start_at_ns = start_at_ns.map_err(|why| {
        Problem::bad_request(format!("{START_AT}: {why}"))
            .hint("such as 2027-01-31T09:00:00+01:00, or with Z for UTC")
    })?;
    let trace = headers::trace_of(headers);

    // The id of a call with a key is derived from the key, so that all engines give it the same id.
    let key = Key::of(headers)?;
    let (id, known_ids) = match &key {
        Some(key) => ids_of(&function, key),
        None => (InstanceId(context.random.draw()), Vec::new()),
    };

    let ReceivedBody { bytes: input, reserved } = input::read(request, body_memory).await?;
    let invoke = Invoke {
        webhook: None,
        id,
        keyed: key.is_some(),
        known_ids,
        function,
        input,
        consistency,
        cursor,
        start_at_ns,
        wait,
        caller: trace,
        provenance: provenance(key.map(|key| key.text), Some(caller)),
    };
    Ok(ParsedCall { invoke, deadline: began + time_limit, _reserved: reserved })
}

/// The function with the name in a path.
fn named(name: Result<Path<String>, PathRejection>) -> Result<FunctionName, Problem> {
    let Path(name) = name.map_err(|error| Problem::bad_request(error.body_text()))?;
    FunctionName::parse(&name, DEFAULT_NAMESPACE).map_err(|error| {
        Problem::bad_request(format!("there is no such function: {error}"))
            .hint("functions are called NAME or NAMESPACE.NAME")
    })
}

/// The id of the call with this key, and all ids under which the log may have it.
fn ids_of(function: &FunctionName, key: &Key) -> (InstanceId, Vec<InstanceId>) {
    let full_name = function.with_namespace();
    let id_of = |key: &[u8]| halfmoon_protocol::ids::root(&full_name, key);
    let id = id_of(&key.text);
    (id, key.forms().iter().map(|form| if *form == key.text { id } else { id_of(form) }).collect())
}

fn parse_consistency(word: &str) -> Result<Consistency, Problem> {
    match word.to_ascii_lowercase().as_str() {
        "sequential" => Ok(Consistency::Sequential),
        "linearizable" => Ok(Consistency::Linearizable),
        _ => Err(Problem::bad_request(format!("{CONSISTENCY}: {word:?} is not known"))
            .hint("linearizable, or sequential (the default)")),
    }
}

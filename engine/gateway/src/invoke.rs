//! Handles calls: parses the request, and answers when the function has ended or is sure to run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderName};
use axum::response::{IntoResponse, Response};
use halfmoon_api::header;
use halfmoon_host::budget::Charge;
use halfmoon_host::metrics::count;
use halfmoon_registry::calendar::parse_time;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Consistency, Invoke, Invoked, Wait};
use halfmoon_roots::trace;
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};
use tokio::sync::oneshot;

use super::access::{Caller, provenance};
use super::answer::{self, Problem};
use super::ask::{Unanswered, ask_until, call_until};
use super::headers::{self, Key};
use super::room::{ReceivedBody, Room};
use super::{Context, input};

/// How long a client waits if its request does not say how long.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// How long a client may wait at most.
const DEADLINE_MAX: Duration = Duration::from_mins(10);
/// How long the main thread may take to make a call sure to run. It gives up a second earlier.
const KEPT_WITHIN: Duration = Duration::from_secs(3);
/// How long a refusal waits for a look at its key. That takes a round trip to the sequencer, and a read.
const KEY_KNOWN_WITHIN: Duration = Duration::from_secs(2);

const SERVER_TIMING: HeaderName = HeaderName::from_static(header::SERVER_TIMING);

/// Runs a function, and answers with its result.
pub(super) async fn invoke(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    name: Result<Path<Named>, PathRejection>,
    request: Request,
) -> Response {
    let call = CallRequest { function: named(name), request, caller: &caller, wait: Wait::Result };
    run(&context, &room, call).await
}

/// Runs a function, and answers once it is sure to run.
pub(super) async fn start(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    name: Result<Path<Named>, PathRejection>,
    request: Request,
) -> Response {
    let call =
        CallRequest { function: named(name), request, caller: &caller, wait: Wait::Accepted };
    run(&context, &room, call).await
}

/// The function in the path of a call. The path may have a key, too.
#[derive(serde::Deserialize)]
pub(super) struct Named {
    name: String,
}

/// A request to run a function.
pub(super) struct CallRequest<'a> {
    /// The function that the path names.
    pub(super) function: Result<FunctionName, Problem>,
    pub(super) request: Request,
    pub(super) caller: &'a Caller,
    pub(super) wait: Wait,
}

/// What the headers of a request say about its call, apart from the key.
struct Options {
    time_limit: Duration,
    cursor: SeqNum,
    consistency: Consistency,
    start_at_ns: Option<u64>,
    trace: trace::Caller,
    wants_timing: bool,
}

impl Options {
    /// Goes through the headers that are there. Most requests have none of these.
    fn of(all: &HeaderMap) -> Result<Self, Problem> {
        let mut options = Self {
            time_limit: DEADLINE_DEFAULT,
            cursor: SeqNum::ZERO,
            consistency: Consistency::default(),
            start_at_ns: None,
            trace: trace::Caller::Silent,
            wants_timing: false,
        };
        for name in all.keys() {
            let word = || headers::word(all, name).map(Option::unwrap_or_default);
            let number = || headers::number(all, name).map(Option::unwrap_or_default);
            match name.as_str() {
                header::DEADLINE_MS => {
                    options.time_limit = Duration::from_millis(number()?).min(DEADLINE_MAX);
                }
                header::CURSOR => options.cursor = SeqNum(number()?),
                header::CONSISTENCY => options.consistency = parse_consistency(&word()?)?,
                header::START_AT => options.start_at_ns = Some(parse_start(&word()?)?),
                header::TRACEPARENT => options.trace = headers::trace_of(all),
                header::TIMING => options.wants_timing = headers::flag(all, name)?,
                _ => {}
            }
        }
        Ok(options)
    }
}

/// A request that was parsed.
struct ParsedCall {
    invoke: Invoke,
    /// When the client stops waiting for the answer. A root with effects continues after that.
    deadline: Instant,
    /// Whether the client wants to know where the time has gone.
    wants_timing: bool,
    /// The memory of the input.
    reserved: Charge,
    /// The client's place among those that wait.
    _waits: Charge,
}

/// Runs a function, and answers as the request says.
pub(super) async fn run(context: &Context, room: &Room, call: CallRequest<'_>) -> Response {
    let began = Instant::now();
    count(&context.metrics.requests_total);
    let (caller, wait) = (call.caller, call.wait);
    let ParsedCall { mut invoke, deadline, wants_timing, mut reserved, _waits } =
        match parse(context, room, call, began).await {
            Ok(parsed) => parsed,
            Err(problem) => return problem.into_response(),
        };

    let (function, has_key) = (invoke.function.clone(), invoke.keyed);
    let (id, answer, channel) = loop {
        let id = invoke.id;
        match call_until(context, deadline, invoke, std::mem::take(&mut reserved)).await {
            // The log has the call under another id, so the request is sent again with that id.
            (Ok(Invoked::KnownAs(known)), _) => invoke = *known,
            (answer, channel) => break (id, answer, channel),
        }
    };

    let answer = match answer {
        Err(Unanswered::Late) if wait == Wait::Result => {
            Box::pin(keep_at_deadline(context, id, has_key, channel)).await
        }
        Ok(goes_on @ Invoked::Running) if wait == Wait::Result => {
            Box::pin(keep(context, id, goes_on)).await
        }
        Ok(goes_on @ Invoked::Retrying(_)) => Box::pin(keep(context, id, goes_on)).await,
        Ok(Invoked::Unavailable(why)) if has_key => Ok(Box::pin(refuse(context, id, why)).await),
        answer => answer,
    };

    let mut outcome = match answer {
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

    let mut timing = None;
    if let Invoked::Ended { stages, .. } = &outcome {
        let whole = began.elapsed();
        context.metrics.answered(whole);
        if let Some(stages) = stages.map(|stages| stages.at_gateway(whole)) {
            context.metrics.note_stages(&stages);
            timing = wants_timing.then(|| stages.to_header());
        }
    } else if matches!(outcome, Invoked::Overloaded(_)) {
        count(&context.metrics.requests_refused_total);
    }
    caller.withhold_in_outcome(&mut outcome);
    let mut response = answer::invocation(id, outcome);
    if let Some(timing) = timing {
        answer::set_header(response.headers_mut(), SERVER_TIMING, timing);
    }
    // The main thread has counted a result.
    if response.status().is_success() {
        response
    } else {
        Box::pin(room.of(&function).count(response)).await
    }
}

/// Makes sure that a call goes on after its deadline. One without a key would be dropped as soon as its
/// channel is closed, so that stays open meanwhile.
pub(super) async fn keep_at_deadline(
    context: &Context,
    id: InstanceId,
    has_key: bool,
    mut channel: oneshot::Receiver<Invoked>,
) -> Result<Invoked, Unanswered> {
    if has_key {
        channel.close();
    }
    let kept = keep(context, id, Invoked::Running).await;
    channel.close();
    match channel.try_recv() {
        Ok(last @ (Invoked::Ended { .. } | Invoked::Overloaded(_))) => Ok(last),
        Ok(_) | Err(_) => kept,
    }
}

/// Returns the answer `goes_on` only once the call is sure to go on.
pub(super) async fn keep(
    context: &Context,
    id: InstanceId,
    goes_on: Invoked,
) -> Result<Invoked, Unanswered> {
    match ask_until(context, Instant::now() + KEPT_WITHIN, |reply| Command::Keep(id, reply)).await {
        Ok(Invoked::Accepted) => Ok(goes_on),
        // The call has begun, so it must not be reported as refused.
        Err(Unanswered::QueueFull) => Err(Unanswered::Late),
        answer => answer,
    }
}

/// Says that a call with a key has not begun only if that is true of all requests with this key.
async fn refuse(context: &Context, id: InstanceId, why: String) -> Invoked {
    let until = Instant::now() + KEY_KNOWN_WITHIN;
    if ask_until(context, until, |reply| Command::IsKeyUnused(id, reply)).await == Ok(true) {
        return Invoked::Unavailable(why);
    }
    Invoked::Unsure(format!("{why}; an earlier request with this key may have run"))
}

async fn parse(
    context: &Context,
    room: &Room,
    CallRequest { function, request, caller, wait }: CallRequest<'_>,
    began: Instant,
) -> Result<ParsedCall, Problem> {
    let function = function?;
    caller.check_namespace(function.namespace())?;

    let headers = request.headers();
    let Options { time_limit, cursor, consistency, start_at_ns, trace, wants_timing } =
        Options::of(&*headers::with_those_of_query(headers, request.uri().query())?)?;

    // The id of a call with a key is derived from the key, so that all engines give it the same id.
    let key = Key::of(headers, request.uri())?;
    let (id, known_ids) = match &key {
        Some(key) => ids_of(&function, key),
        None => (InstanceId(context.random.draw()), Vec::new()),
    };

    let share = room.of(&function);
    let waits = share.wait()?;
    let ReceivedBody { bytes: input, reserved } = input::read(request, share).await?;
    let invoke = Invoke {
        webhook: None,
        id,
        keyed: key.is_some(),
        is_retry: false,
        known_ids,
        function,
        input,
        consistency,
        cursor,
        start_at_ns,
        wait,
        within_ns: u64::try_from(time_limit.as_nanos()).ok().filter(|_| wait == Wait::Result),
        caller: trace,
        provenance: provenance(key.map(|key| key.text), Some(caller)),
    };
    Ok(ParsedCall { invoke, deadline: began + time_limit, wants_timing, reserved, _waits: waits })
}

/// The function with the name in a path.
fn named(name: Result<Path<Named>, PathRejection>) -> Result<FunctionName, Problem> {
    let Path(Named { name }) = name.map_err(|error| Problem::bad_request(error.body_text()))?;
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
    (id, key.forms().map(|form| if form == key.text { id } else { id_of(form) }).collect())
}

fn parse_start(time: &str) -> Result<u64, Problem> {
    parse_time(time).map_err(|why| {
        Problem::bad_request(format!("{}: {why}", header::START_AT))
            .hint("such as 2027-01-31T09:00:00+01:00, or with Z for UTC")
    })
}

fn parse_consistency(word: &str) -> Result<Consistency, Problem> {
    match word.to_ascii_lowercase().as_str() {
        "sequential" => Ok(Consistency::Sequential),
        "linearizable" => Ok(Consistency::Linearizable),
        _ => Err(Problem::bad_request(format!("{}: {word:?} is not known", header::CONSISTENCY))
            .hint("linearizable (the default), or sequential")),
    }
}

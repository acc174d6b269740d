//! The answers to requests: results, "still running", and errors that say what the client can do.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header::{ALLOW, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use halfmoon_api::invocations::{Invocation, Progress};
use halfmoon_api::{ErrorAnswer, ErrorCode, header, path};
use halfmoon_roots::command::{Appends, Ended, Invoked, NotDone};
use halfmoon_wire::{InstanceId, SeqNum};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

pub(super) const INSTANCE: HeaderName = HeaderName::from_static(header::INSTANCE);
pub(super) const CURSOR: HeaderName = HeaderName::from_static(header::CURSOR);
const APPENDS: HeaderName = HeaderName::from_static(header::APPENDS);
const APPENDS_BY_KIND: HeaderName = HeaderName::from_static(header::APPENDS_BY_KIND);
const EXPECTED_ERROR: HeaderName = HeaderName::from_static(header::EXPECTED_ERROR);

/// A result of up to this many bytes gets the content type JSON if it parses as JSON. Checking a longer one
/// would take too long.
const JSON_CHECK_MAX_BYTES: usize = 64 * 1024;
/// The number of headers that the answer with a result has.
const HEADERS_OF_RESULT: usize = 7;
/// How long a client should wait before it repeats a request that had no effect, in seconds.
const RETRY_AFTER_S: &str = "1";

/// An error as the client sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Problem {
    pub(super) error: halfmoon_api::Problem,
    /// Whether the answer invites the client to send the request again.
    is_repeatable: bool,
}

impl Problem {
    pub(super) fn new(code: ErrorCode, message: impl ToString) -> Self {
        let error = halfmoon_api::Problem { code, message: message.to_string(), hint: None };
        Self { error, is_repeatable: false }
    }

    pub(super) const fn code(&self) -> &ErrorCode {
        &self.error.code
    }

    pub(super) const fn is_repeatable(&self) -> bool {
        self.is_repeatable
    }

    pub(super) fn hint(mut self, hint: impl ToString) -> Self {
        self.error.hint = Some(hint.to_string());
        self
    }

    /// Invites the client to send the request again. Use this only if the request has had no effect.
    pub(super) fn repeatable(mut self) -> Self {
        self.is_repeatable = true;
        self
    }

    pub(super) fn bad_request(message: impl ToString) -> Self {
        Self::new(ErrorCode::BadRequest, message)
    }

    pub(super) fn unavailable(why: impl ToString) -> Self {
        Self::new(ErrorCode::Unavailable, why)
            .hint("try again, here or at another engine")
            .repeatable()
    }

    pub(super) fn overloaded(why: impl ToString) -> Self {
        Self::new(ErrorCode::Overloaded, why)
            .hint("slow down; more engines help, too, unless the calls want one object")
            .repeatable()
    }

    /// A change, such as a deployment, may have been made. It does no harm to make it twice.
    pub(super) fn unsure_of_change(why: impl ToString) -> Self {
        Self::new(ErrorCode::Unknown, why)
            .hint("it may have been done; send the request again")
            .repeatable()
    }

    /// A command has no result. `refused` is the code if the command breaks a rule.
    pub(super) fn not_done(why: NotDone, refused: ErrorCode) -> Self {
        match why {
            NotDone::UnknownTable(_) => {
                Self::new(ErrorCode::UnknownTable, why).hint("GET /v1/tables lists them")
            }
            NotDone::SnapshotGone => Self::new(ErrorCode::SnapshotGone, why).hint("begin again"),
            NotDone::CursorGone(_) => {
                Self::new(ErrorCode::CursorGone, why).hint("begin again with a snapshot")
            }
            NotDone::Refused(_) => Self::new(refused, why),
            NotDone::Busy(_) => Self::new(ErrorCode::Overloaded, why).repeatable(),
            NotDone::Unavailable(_) => Self::unavailable(why),
            NotDone::Unsure(_) => Self::unsure_of_change(why),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.code().status()).expect("each code has a status");
        let mut response = document(status, &ErrorAnswer { error: self.error });
        if self.is_repeatable {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_S));
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// If a request has a wrong method, replaces the router's answer by one that names the right methods. The
/// router lists them in a header.
pub(super) fn explain_wrong_method(used: &Method, response: Response) -> Response {
    if response.status() != StatusCode::METHOD_NOT_ALLOWED {
        return response;
    }
    let Some(allowed) = response.headers().get(ALLOW).cloned() else { return response };

    let names = allowed.to_str().unwrap_or_default().replace(',', " or ");
    let message = format!("this path takes {names}, not {used}");
    let mut problem = Problem::new(ErrorCode::WrongMethod, message);
    if used.as_str().eq_ignore_ascii_case(&names) {
        problem = problem.hint("methods are written in capitals");
    } else if allowed == "POST" {
        problem = problem.hint("curl sends a POST with -d INPUT, and without input with -X POST");
    }

    let mut response = problem.into_response();
    response.headers_mut().insert(ALLOW, allowed);
    response
}

/// An answer with a JSON document. The keys of each object are in alphabetical order.
pub(super) fn document(status: StatusCode, document: &impl Serialize) -> Response {
    let value = serde_json::to_value(document).expect("the types of the API are JSON");
    let json = HeaderValue::from_static("application/json");
    (status, [(CONTENT_TYPE, json)], format!("{value}\n")).into_response()
}

/// The document of a finished invocation, with this JSON as its result. [`document`] would write that anew,
/// and so round its numbers.
pub(super) fn with_result(invocation: &Invocation, result: Box<RawValue>) -> Response {
    let written = serde_json::to_string(invocation).and_then(|text| {
        let mut keys: BTreeMap<&str, Box<RawValue>> = serde_json::from_str(&text)?;
        keys.insert("result", result);
        serde_json::to_string(&keys)
    });
    let json = HeaderValue::from_static("application/json");
    ([(CONTENT_TYPE, json)], written.expect("the types of the API are JSON") + "\n").into_response()
}

/// The answer to an invocation.
pub(super) fn invocation(id: InstanceId, outcome: Invoked) -> Response {
    let is_expected_error = matches!(outcome, Invoked::Ended { is_expected_error: true, .. });
    let mut response = match outcome {
        Invoked::Ended { ended, cursor, appends, .. } => ended_invocation(ended, cursor, &appends),
        Invoked::Accepted => still_running(id, Progress::Accepted),
        Invoked::Running | Invoked::KnownAs(_) => still_running(id, Progress::Unfinished),
        Invoked::Retrying(retry) => still_running(id, super::invocations::describe_retry(retry)),
        Invoked::Unsure(why) => unsure(id, why).into_response(),
        Invoked::Parked { error } => parked(id, &error).into_response(),
        Invoked::GaveUp { error } => Problem::new(ErrorCode::GaveUp, error)
            .hint("it has had no effect; send the request again")
            .repeatable()
            .into_response(),
        Invoked::KeyReused => Problem::new(
            ErrorCode::KeyReused,
            "the idempotency key was used before with another input",
        )
        .hint("use a fresh key for every request, and the same one only to repeat it")
        .into_response(),
        Invoked::BeyondTail { cursor, tail } => {
            Problem::bad_request(format!("{CURSOR}: {cursor} is beyond the end of the log, {tail}"))
                .hint("send a cursor from an answer of this cluster, or none")
                .into_response()
        }
        Invoked::CannotDelay => {
            let why = "no start is delayed in a namespace that is logged by boki or not at all";
            Problem::bad_request(why).into_response()
        }
        Invoked::Private => {
            let why = "the function is private: only other functions and its schedule can start it";
            Problem::new(ErrorCode::Forbidden, why).into_response()
        }
        Invoked::WithoutKey(why) => Problem::bad_request(why).into_response(),
        Invoked::Unknown(similar) => unknown_function(&similar).into_response(),
        Invoked::Overloaded(why) => Problem::overloaded(why).into_response(),
        Invoked::Unavailable(why) => Problem::unavailable(why).into_response(),
    };

    set_header(response.headers_mut(), INSTANCE, id.to_string());
    if is_expected_error {
        response.headers_mut().insert(EXPECTED_ERROR, HeaderValue::from_static("true"));
    }
    response
}

fn ended_invocation(ended: Ended, cursor: SeqNum, appends: &Appends) -> Response {
    let mut response = match ended {
        Ended::Returned(result) => returned(result),
        Ended::Failed(message) => failed(message).into_response(),
        Ended::InDoubt(message) => in_doubt(message).into_response(),
        Ended::Cancelled => cancelled().into_response(),
        Ended::CancelledWith(message) => cancelled_with(message).into_response(),
    };

    let headers = response.headers_mut();
    headers.insert(CURSOR, HeaderValue::from(cursor.0));
    headers.insert(APPENDS, HeaderValue::from(appends.total()));
    let Appends { init, steps, fences, finish } = *appends;
    let mut by_kind = String::with_capacity(64);
    for (kind, count) in
        [("init=", init), (",steps=", steps), (",fences=", fences), (",finish=", finish)]
    {
        by_kind.push_str(kind);
        by_kind.push_str(itoa::Buffer::new().format(count));
    }
    set_header(headers, APPENDS_BY_KIND, by_kind);
    response
}

fn returned(result: Bytes) -> Response {
    let is_json = result.len() <= JSON_CHECK_MAX_BYTES
        && serde_json::from_slice::<IgnoredAny>(&result).is_ok();
    let content_type = if is_json { "application/json" } else { "application/octet-stream" };
    let content_type = HeaderValue::from_static(content_type);
    let mut response = Response::new(Body::from(result));
    *response.headers_mut() = HeaderMap::with_capacity(HEADERS_OF_RESULT);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The answer to a resume, with a warning for the person who has asked for it.
pub(super) fn resumed_with(id: InstanceId, warning: &str) -> Response {
    let mut resumed =
        serde_json::json!(Invocation { id: id.to_string(), progress: Progress::Unfinished });
    resumed["warning"] = warning.into();
    invocation(id, Invoked::Running).map(|_| format!("{resumed}\n").into())
}

/// Answers that an invocation goes on, and where its client can ask for the result.
fn still_running(id: InstanceId, progress: Progress) -> Response {
    let invocation = Invocation { id: id.to_string(), progress };
    let mut response = document(StatusCode::ACCEPTED, &invocation);
    set_header(response.headers_mut(), LOCATION, path::fill(path::INVOCATION, &invocation.id));
    response
}

pub(super) fn failed(message: String) -> Problem {
    Problem::new(ErrorCode::FunctionFailed, message)
}

pub(super) fn in_doubt(message: String) -> Problem {
    Problem::new(ErrorCode::InDoubt, message)
        .hint("ask the provider what has happened, before the call is made again")
}

pub(super) fn cancelled() -> Problem {
    Problem::new(ErrorCode::Cancelled, "the invocation was cancelled")
}

pub(super) fn cancelled_with(message: String) -> Problem {
    Problem { error: halfmoon_api::Problem::after_cancel(message), is_repeatable: false }
}

pub(super) fn parked(id: InstanceId, error: &str) -> Problem {
    Problem::new(ErrorCode::Parked, error).hint(format!(
        "mend the cause, then `halfmoon invocations resume {id}`, or POST /v1/invocations/ID/resume"
    ))
}

fn unsure(id: InstanceId, why: String) -> Problem {
    Problem::new(ErrorCode::Unknown, why).hint(format!(
        "ask for it: GET /v1/invocations/{id}; or send it again, under the same idempotency key"
    ))
}

pub(super) fn unknown_function(similar: &[String]) -> Problem {
    let problem = Problem::new(ErrorCode::UnknownFunction, "there is no such function");
    match similar {
        [] => problem.hint("GET /v1/functions lists them; `halfmoon deploy` adds some"),
        similar => problem.hint(format!("did you mean {}?", similar.join(" or "))),
    }
}

pub(super) fn set_header(headers: &mut HeaderMap, name: HeaderName, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

//! The answers to requests: results, "still running", and errors that say what the client can do.

use axum::body::Body;
use axum::http::header::{ALLOW, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use halfmoon_roots::command::{Appends, Ended, Invoked};
use halfmoon_wire::{InstanceId, SeqNum};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

/// The root's id.
pub(super) const INSTANCE: HeaderName = HeaderName::from_static("halfmoon-instance");
/// A position in the log. In an answer, it is the position at which the root has ended. In a request, it is a
/// lower bound: the function sees at least this much of the log.
pub(super) const CURSOR: HeaderName = HeaderName::from_static("halfmoon-cursor");
/// The number of appends by the root and the functions that it called.
pub(super) const APPENDS: HeaderName = HeaderName::from_static("halfmoon-appends");
/// The number of these appends, by kind.
const APPENDS_BY_KIND: HeaderName = HeaderName::from_static("halfmoon-appends-by-kind");

/// A result of up to this many bytes gets the content type JSON if it parses as JSON. Checking a longer one
/// would take too long.
const JSON_CHECK_MAX_BYTES: usize = 64 * 1024;
/// How long a client should wait before it repeats a request that had no effect, in seconds.
const RETRY_AFTER_S: &str = "1";

/// An error as the client sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) hint: Option<String>,
    /// Whether the answer invites the client to send the request again.
    is_repeatable: bool,
}

impl Problem {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl ToString) -> Self {
        Self { status, code, message: message.to_string(), hint: None, is_repeatable: false }
    }

    pub(super) fn hint(mut self, hint: impl ToString) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Invites the client to send the request again. Use this only if the request has had no effect.
    pub(super) fn repeatable(mut self) -> Self {
        self.is_repeatable = true;
        self
    }

    pub(super) fn bad_request(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", message)
    }

    pub(super) fn unavailable(why: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", why)
            .hint("try again, here or at another engine")
            .repeatable()
    }

    pub(super) fn to_json(&self) -> Value {
        let mut error = json!({ "code": self.code, "message": self.message });
        if let Some(hint) = &self.hint {
            error["hint"] = Value::from(hint.as_str());
        }
        error
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = document(self.status, &json!({ "error": self.to_json() }));
        if self.is_repeatable {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_S));
        }
        if self.status == StatusCode::UNAUTHORIZED {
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
    let mut problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "wrong_method", message);
    if used.as_str().eq_ignore_ascii_case(&names) {
        problem = problem.hint("methods are written in capitals");
    } else if allowed == "POST" {
        problem = problem.hint("curl sends a POST with -d INPUT, and without input with -X POST");
    }

    let mut response = problem.into_response();
    response.headers_mut().insert(ALLOW, allowed);
    response
}

/// An answer with a JSON document.
pub(super) fn document(status: StatusCode, value: &Value) -> Response {
    let json = HeaderValue::from_static("application/json");
    (status, [(CONTENT_TYPE, json)], format!("{value}\n")).into_response()
}

/// The answer to an invocation.
pub(super) fn invocation(id: InstanceId, outcome: Invoked) -> Response {
    let mut response = match outcome {
        Invoked::Ended { ended, cursor, appends } => ended_invocation(ended, cursor, &appends),
        Invoked::Accepted => still_running(id, json!({ "status": "accepted" })),
        Invoked::Running | Invoked::KnownAs(_) => still_running(id, json!({ "status": "running" })),
        Invoked::Retrying(retry) => still_running(id, super::invocations::describe_retry(&retry)),
        Invoked::Unsure(why) => unsure(id, why).into_response(),
        Invoked::Parked { error } => parked(id, &error).into_response(),
        Invoked::GaveUp { error } => {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "gave_up", error)
                .hint("it has had no effect; send the request again")
                .repeatable()
                .into_response()
        }
        Invoked::KeyReused => Problem::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "key_reused",
            "the idempotency key was used before with another input",
        )
        .hint("use a fresh key for every request, and the same one only to repeat it")
        .into_response(),
        Invoked::BeyondTail { cursor, tail } => {
            Problem::bad_request(format!("{CURSOR}: {cursor} is beyond the end of the log, {tail}"))
                .hint("send a cursor from an answer of this cluster, or none")
                .into_response()
        }
        Invoked::Unknown(similar) => unknown_function(&similar).into_response(),
        Invoked::Overloaded(why) => Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", why)
            .hint("slow down, or add engines")
            .repeatable()
            .into_response(),
        Invoked::Unavailable(why) => Problem::unavailable(why).into_response(),
    };

    set_header(response.headers_mut(), INSTANCE, &id.to_string());
    response
}

fn ended_invocation(ended: Ended, cursor: SeqNum, appends: &Appends) -> Response {
    let mut response = match ended {
        Ended::Returned(result) => returned(result),
        Ended::Failed(message) => failed(message).into_response(),
        Ended::Cancelled => cancelled().into_response(),
    };

    let headers = response.headers_mut();
    headers.insert(CURSOR, HeaderValue::from(cursor.0));
    headers.insert(APPENDS, HeaderValue::from(appends.total()));
    let by_kind = format!(
        "init={},steps={},fences={},finish={}",
        appends.init, appends.steps, appends.fences, appends.finish
    );
    set_header(headers, APPENDS_BY_KIND, &by_kind);
    response
}

/// Puts a result into a JSON document: as JSON if it is JSON, or else as text, or as an array of bytes.
pub fn put_result(document: &mut Value, result: &[u8]) {
    if let Ok(json) = serde_json::from_slice::<Value>(result) {
        document["result"] = json;
    } else if let Ok(text) = std::str::from_utf8(result) {
        document["result_text"] = Value::from(text);
    } else {
        document["result_bytes"] = Value::from(result);
    }
}

fn returned(result: Bytes) -> Response {
    let is_json = result.len() <= JSON_CHECK_MAX_BYTES
        && serde_json::from_slice::<IgnoredAny>(&result).is_ok();
    let content_type = if is_json { "application/json" } else { "application/octet-stream" };
    let content_type = HeaderValue::from_static(content_type);
    ([(CONTENT_TYPE, content_type)], Body::from(result)).into_response()
}

/// Answers that an invocation goes on, and where its client can ask for the result.
fn still_running(id: InstanceId, mut status: Value) -> Response {
    status["id"] = Value::from(id.to_string());
    let mut response = document(StatusCode::ACCEPTED, &status);
    set_header(response.headers_mut(), LOCATION, &format!("/v1/invocations/{id}"));
    response
}

pub(super) fn failed(message: String) -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "function_failed", message)
}

pub(super) fn cancelled() -> Problem {
    Problem::new(StatusCode::CONFLICT, "cancelled", "the invocation was cancelled")
}

pub(super) fn parked(id: InstanceId, error: &str) -> Problem {
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "parked", error)
        .hint(format!("mend the cause, then POST /v1/invocations/{id}/resume"))
}

fn unsure(id: InstanceId, why: String) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unknown", why).hint(format!(
        "ask for it: GET /v1/invocations/{id}; or send it again, under the same idempotency key"
    ))
}

fn unknown_function(similar: &[String]) -> Problem {
    let problem =
        Problem::new(StatusCode::NOT_FOUND, "unknown_function", "there is no such function");
    match similar {
        [] => problem.hint("GET /v1/functions lists them; `halfmoon deploy` adds some"),
        similar => problem.hint(format!("did you mean {}?", similar.join(" or "))),
    }
}

pub(super) fn set_header(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

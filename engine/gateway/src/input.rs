//! Reads the input of a function from the body of a request. Checks its size, and whether a body that is
//! declared as JSON is JSON.

use std::time::Duration;

use axum::extract::Request;
use halfmoon_api::ErrorCode;
use halfmoon_wire::limits::INPUT_MAX_BYTES;
use serde::de::IgnoredAny;

use super::answer::Problem;
use super::headers;
use super::room::{ReceivedBody, Share};

/// How long a request's body may take to arrive.
const BODY_WITHIN: Duration = Duration::from_mins(1);

/// The byte order mark that some editors and Windows put in front of text in UTF-8.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads the body of a request as a function's input.
pub(super) async fn read(request: Request, share: Share<'_>) -> Result<ReceivedBody, Problem> {
    let declares_json = headers::declares_json(request.headers());
    let mut body = receive_at_most(request, share, INPUT_MAX_BYTES).await.map_err(with_advice)?;
    if !declares_json {
        return Ok(body);
    }

    if body.bytes.starts_with(BYTE_ORDER_MARK) {
        body.bytes.drain(..BYTE_ORDER_MARK.len());
    }
    // Many clients declare a type even when there is no body.
    if body.bytes.is_empty() {
        return Ok(body);
    }

    json_problem(&body.bytes).map_or(Ok(body), Err)
}

/// Finds out why a body is not JSON. Returns `None` if it is.
fn json_problem(text: &[u8]) -> Option<Problem> {
    // JSON begins with an ASCII character. In UTF-16 and UTF-32, that character has a zero byte beside it.
    if matches!(text, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..]) {
        let message = "the body is not JSON in UTF-8 but in UTF-16 or UTF-32";
        return Some(Problem::bad_request(message).hint("save or convert it as UTF-8"));
    }

    let problem = match std::str::from_utf8(text) {
        Ok(text) => {
            let error = serde_json::from_str::<IgnoredAny>(text).err()?;
            Problem::bad_request(format!("the body is not JSON: {error}"))
        }
        Err(error) => {
            let bad_byte = error.valid_up_to() + 1;
            Problem::bad_request(format!(
                "the body is not JSON in UTF-8: byte {bad_byte} is not valid UTF-8"
            ))
        }
    };
    Some(problem.hint("convert text to UTF-8; send other bytes as application/octet-stream"))
}

/// Says what to do about an input that is too large.
fn with_advice(problem: Problem) -> Problem {
    let is_too_large = *problem.code() == ErrorCode::TooLarge;
    if is_too_large {
        problem.hint("write large data to a table and pass its key")
    } else {
        problem
    }
}

/// Reads a body of at most `max_bytes`, as it is.
pub(super) async fn receive_at_most(
    request: Request,
    share: Share<'_>,
    max_bytes: usize,
) -> Result<ReceivedBody, Problem> {
    match tokio::time::timeout(BODY_WITHIN, share.read(request, max_bytes)).await {
        Ok(received) => received,
        Err(_) => Err(Problem::new(
            ErrorCode::BodyTimeout,
            format!("the body did not arrive within {} s", BODY_WITHIN.as_secs()),
        )),
    }
}

//! The names of the headers of calls and their answers, in lower case.

/// In a request: the key by which a client names a call, so that it can repeat the request safely.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// In a request: how long the engine waits for the end of the call before it answers, in ms.
pub const DEADLINE_MS: &str = "halfmoon-deadline-ms";
/// In a request: the function does not begin before this time, which is written by RFC 3339.
pub const START_AT: &str = "halfmoon-start-at";
/// In a request: `sequential` or `linearizable`.
pub const CONSISTENCY: &str = "halfmoon-consistency";
/// In a request: the client's place in a distributed trace.
pub const TRACEPARENT: &str = "traceparent";
/// In a request: `true` asks for [`SERVER_TIMING`].
pub const TIMING: &str = "halfmoon-timing";
/// In an answer: the time of each stage of the call, in ms.
pub const SERVER_TIMING: &str = "server-timing";
/// A position in the log. In an answer, it is the position at which the call has ended. In a request, it is a
/// lower bound: the function sees at least this much of the log.
pub const CURSOR: &str = "halfmoon-cursor";
/// In an answer: the id of the call.
pub const INSTANCE: &str = "halfmoon-instance";
/// In an answer: the number of appends by the function, and by those that it has called.
pub const APPENDS: &str = "halfmoon-appends";
/// In an answer: the number of these appends, by kind.
pub const APPENDS_BY_KIND: &str = "halfmoon-appends-by-kind";
/// In an answer with `function_failed`: `true` if the function has called this error expected. It is missing
/// if the call had ended before the request.
pub const EXPECTED_ERROR: &str = "halfmoon-expected-error";
/// In the answer with the description of the API: the newest lane version that the engine knows.
pub const LANE_VERSION: &str = "halfmoon-lane-version";
/// In any request: a value that no other request has, of up to 256 bytes.
pub const REQUEST_ID: &str = "halfmoon-request-id";
/// In the answer to such a request: `ID; status=200; length=17`. If a request has no id, its idempotency key
/// stands for that.
pub const IN_REPLY_TO: &str = "halfmoon-in-reply-to";

/// The value of [`IN_REPLY_TO`] for an answer whose body has `len` bytes.
#[doc(hidden)]
#[must_use]
pub fn in_reply_to(id: &[u8], status: u16, len: u64) -> Vec<u8> {
    let (mut status_text, mut len_text) = (itoa::Buffer::new(), itoa::Buffer::new());
    let (status, len) = (status_text.format(status).as_bytes(), len_text.format(len).as_bytes());
    [id, b"; status=", status, b"; length=", len].concat()
}

/// The headers without which a call would begin too early, or read old data. A proxy may strip them, so
/// clients repeat them in the query, under the same names.
pub const ALSO_IN_QUERY: [&str; 3] = [START_AT, CONSISTENCY, CURSOR];

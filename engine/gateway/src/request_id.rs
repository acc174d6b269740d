//! An answer names its request. So a client can tell it from the answer of a proxy, from one to another
//! request, and from one that was cut.

use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use halfmoon_api::header;
use halfmoon_wire::limits::IDEMPOTENCY_KEY_MAX_BYTES;
use hyper::body::Body as _;

const IN_REPLY_TO: HeaderName = HeaderName::from_static(header::IN_REPLY_TO);

/// The id of a request. Earlier clients send none. Their key stands for it, so that no other client takes
/// their answer for that of an earlier engine.
pub(super) fn of(id: Option<&HeaderValue>, key: Option<&HeaderValue>) -> Option<HeaderValue> {
    let id = id.or(key)?;
    // A clone would keep the buffer of the connection for as long as the call waits.
    HeaderValue::from_bytes(id.as_bytes()).ok().filter(|id| id.len() <= IDEMPOTENCY_KEY_MAX_BYTES)
}

pub(super) fn add_to(response: &mut Response, id: &HeaderValue) {
    let status = response.status().as_u16();
    if let Some(len) = response.body().size_hint().exact()
        && let Ok(value) = HeaderValue::try_from(header::in_reply_to(id.as_bytes(), status, len))
    {
        response.headers_mut().insert(IN_REPLY_TO, value);
    }
}

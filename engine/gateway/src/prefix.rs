//! A proxy may serve an engine below a path, which it removes from requests. It names that path in a header.

use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;

pub(super) const HEADER: &str = "x-forwarded-prefix";

/// The prefix of a request. Anything but a plain path is ignored, because it could lead to another host.
pub(super) fn of(header: &HeaderValue) -> Option<String> {
    let prefix = header.to_str().ok()?.trim_end_matches('/');
    let is_plain =
        prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte));
    (is_plain && prefix.starts_with('/') && !prefix.contains("//")).then(|| prefix.to_owned())
}

/// Puts the prefix before the path of an accepted call.
pub(super) fn add_to(response: &mut Response, prefix: &str) {
    if response.status() == StatusCode::ACCEPTED
        && let Some(path) = response.headers_mut().get_mut(LOCATION)
        && path.as_bytes().starts_with(b"/v1/")
        && let Ok(whole) = HeaderValue::from_bytes(&[prefix.as_bytes(), path.as_bytes()].concat())
    {
        *path = whole;
    }
}

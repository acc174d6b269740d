//! Brings the idempotency key of a call to the engine. A call that loses its key runs each time it is sent.
//!
//! - K1. A call has its key in its path, which no proxy strips.
//! - K2. A proxy may pass on only the paths that it knows, and refuse that one. Such a server gets the key in
//!   a header and in the query, but only after a *key check*. That is the call of a function that does not
//!   exist. The id in its refusal has to follow from its key.
//!
//! Python has the same rules. All clients run the `routes` in `tests/misbehaving.json`.

use std::fmt::Write as _;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use halfmoon_wire::broken;

use super::answers::{PASS_ON, follows};
use super::error::{Failure, Proxy};
use super::{Error, Request};
use crate::http::{self, Patience, Reply, RequestError};
use crate::{ErrorCode, header, path};

/// The function of a key check, and its key. An engine names an id when it refuses the call.
const CHECK: &str = "halfmoon-checks-that-keys-arrive";
/// How long a key check may take. The engine needs one answer of the sequencer for it.
const CHECK_WITHIN: Duration = Duration::from_secs(5);
/// How long a key check counts. Then the client tries the path again, because the proxy may pass it now.
const CHECK_LASTS: Duration = Duration::from_secs(60);
/// The pause before and after a key check. A proxy that limits the rate counts each request.
const PROXY_PAUSE: Duration = Duration::from_secs(1);

/// The path of a call with the key in it (K1). `plain` is its path without the key.
pub(super) fn path_with_key(plain: &str, key: &str) -> String {
    let (function, verb) = plain.rsplit_once('/').expect("the path of a call has several parts");
    let mut path = [function, path::BEFORE_KEY].concat();
    key.bytes().for_each(|byte| write!(path, "{byte:02x}").expect("a string takes all"));
    path.extend(["/", verb]);
    path
}

/// The answer with which a proxy has refused the path of a request, if it has.
pub(super) fn refusal_of_path(reply: &Result<Reply, RequestError>) -> Option<&Reply> {
    let Err(RequestError::Foreign { reply, .. }) = reply else { return None };
    matches!(reply.status.as_u16(), 403 | 404).then_some(reply)
}

/// What a later failure means for a call whose path was refused. The proxy may have passed the call on, and
/// have refused only its answer. So the call is never "not sent".
pub(super) fn after_refusal(failure: Failure) -> Failure {
    let Error::NotSent(why) = &failure.error else { return failure };
    let why = format!("a proxy has refused the call or its answer, and then: {why}");
    Error::Unknown { why, id: None }.into()
}

/// Waits before the next request if a proxy has left its name in this answer.
async fn pause_for_proxy(reply: &Reply) {
    if reply.names_proxy() {
        tokio::time::sleep(PROXY_PAUSE).await;
    }
}

impl http::Client {
    /// Whether this server has refused a key in the path, and has lately passed a key check.
    pub(super) fn is_checked(&self) -> bool {
        let until = *self.checked_until.lock().unwrap_or_else(PoisonError::into_inner);
        until.is_some_and(|until| Instant::now() < until) || broken!(KeyNotInPath)
    }

    /// Makes a key check in the namespace of a function (K2). Before the `refusal`, a proxy may have given
    /// the call to an engine. So if keys do not arrive, the outcome of the call is unknown.
    pub(super) async fn check_keys(
        &self,
        function: &str,
        headers: &[(String, String)],
        refusal: &Reply,
        patience: Patience,
    ) -> Result<(), Failure> {
        let namespace = function.find('.').map_or("", |dot| &function[..=dot]);
        let function = format!("{namespace}{CHECK}");
        // A proxy may need the headers of the call, and they may say that the body is JSON.
        let check = (headers.iter())
            .filter(|(name, _)| !name.eq_ignore_ascii_case(header::DEADLINE_MS))
            .fold(Request::invoke(&function, "0"), |check, (name, value)| {
                check.header(name, value)
            });
        let check = check.key(CHECK).timeout(CHECK_WITHIN);
        pause_for_proxy(refusal).await;
        let reply = self.send_to(None, &check, patience).await?;

        let id = reply.header(header::INSTANCE);
        if id.is_some_and(|id| follows(id, &function, CHECK)) || broken!(KeysAreTakenToPass) {
            let until = Instant::now() + CHECK_LASTS;
            *self.checked_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(until);
            pause_for_proxy(&reply).await;
            return Ok(());
        }
        let error = Error::of_reply(&reply);
        if id.is_none() && error.code() != Some(&ErrorCode::UnknownFunction) {
            return Err(Failure::of_answer(error, &reply));
        }

        let why = format!(
            "keys are not known to reach an engine at {}: a proxy probably strips the key, or the header \
             {}; {PASS_ON}",
            self.address(),
            header::INSTANCE
        );
        let mut failure = Failure::from(Error::Unknown { why, id: None });
        failure.proxy = Proxy::Distorts;
        Err(failure)
    }
}

//! Finds out whether idempotency keys reach an engine. A call that loses its key runs each time it is sent.
//!
//! - K1. A call has its key twice: in a header, and in the query.
//! - K2. Keys are known to pass a server once the id in one of its answers has followed from the key. A
//!   client can ask for such an answer by a *key check*, the call of a function that does not exist. It
//!   forgets what it knows if an answer does not count, unless that has the status of a passing trouble.
//! - K3. A call that may have begun is sent again only to a server that is known to pass keys.
//! - K4. It is not sent again at all if its first server was not known to, and turns out not to.
//! - K5. If a call goes on under an id that does not follow from its key, the client asks for that id.
//!
//! Python has the same rules. All clients run the `routes` in `tests/misbehaving.json`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::answers::{PASS_ON, follows};
use super::error::{Failure, Proxy};
use super::{Error, Request};
use crate::http::{self, Patience, Reply};
use crate::{ErrorCode, header};

/// The function of a key check, and its key. All releases name an id when they refuse it.
const CHECK: &str = "halfmoon-checks-that-keys-arrive";
/// How long a key check may take. The engine needs one answer of the sequencer for it.
const CHECK_WITHIN: Duration = Duration::from_secs(5);

/// Why a server is not known to pass keys.
pub(super) enum Doubt {
    /// Its answer shows no key. The text says more.
    Lost(String),
    /// It has given no answer that says anything about that.
    Open(Failure),
}

impl From<Doubt> for Failure {
    fn from(doubt: Doubt) -> Self {
        match doubt {
            Doubt::Lost(why) => Error::Unknown { why, id: None }.into(),
            Doubt::Open(failure) => failure,
        }
    }
}

impl http::Client {
    pub(super) fn passes_keys(&self) -> bool {
        self.passes_keys.load(Ordering::Relaxed)
    }

    /// Notes what the answer to a request shows (K2).
    pub(super) fn learn_of_keys<T>(&self, request: &Request<T>, reply: &Result<Reply, Failure>) {
        let Some((function, key)) = request.keyed_call() else { return };
        match reply {
            Ok(reply) if !self.passes_keys() => {
                if reply.header(header::INSTANCE).is_some_and(|id| follows(id, function, key)) {
                    self.passes_keys.store(true, Ordering::Relaxed);
                }
            }
            Err(failure) if failure.proxy == Proxy::Distorts => {
                self.passes_keys.store(false, Ordering::Relaxed);
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Makes a key check in the namespace of a call, unless keys are known to pass.
    pub(super) async fn check_keys<T>(
        &self,
        call: &Request<T>,
        patience: Patience,
    ) -> Result<(), Doubt> {
        let Some((function, _)) = call.keyed_call().filter(|_| !self.passes_keys()) else {
            return Ok(());
        };
        let namespace = function.split_once('.').map_or("default", |(namespace, _)| namespace);
        let check = Request::invoke(&format!("{namespace}.{CHECK}"), "").key(CHECK);
        let reply = Box::pin(self.exchange(&check.timeout(CHECK_WITHIN), None, patience)).await;
        if self.passes_keys() {
            return Ok(());
        }

        let why = match reply {
            Err(failure) if failure.proxy == Proxy::Distorts => failure.error.to_string(),
            Err(failure) => return Err(Doubt::Open(failure)),
            Ok(reply) if reply.headers.contains_key(header::INSTANCE) => {
                format!("a proxy probably strips or changes the key; {PASS_ON}")
            }
            Ok(reply) => {
                let error = Error::of_reply(&reply);
                if error.code() != Some(&ErrorCode::UnknownFunction) {
                    return Err(Doubt::Open(error.into()));
                }
                format!("a proxy probably strips the header {}; {PASS_ON}", header::INSTANCE)
            }
        };
        let address = self.address();
        Err(Doubt::Lost(format!("keys are not known to reach an engine at {address}: {why}")))
    }
}

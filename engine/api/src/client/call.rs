//! Calls a function until the call has ended.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::error::Failure;
use super::{Client, Error, NotSent, Outcome, Request};
use crate::ErrorCode;

/// The client gives up if no engine has taken a request for this long.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// The pauses between requests grow from the first to the longest.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

impl Client {
    /// Sets the namespace in which [`Client::call`] looks for a function whose name has none.
    #[must_use]
    pub fn namespace(self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self }
    }

    /// Calls a function once, and waits for its result for as long as the call takes. The request is sent
    /// again with its idempotency key, to any engine, until none has taken it for a minute.
    ///
    /// After [`Error::Unknown`], or if the future is dropped, the call may go on. The same key finds it
    /// again.
    pub async fn call(
        &self,
        function: &str,
        key: &str,
        input: impl Into<Bytes>,
    ) -> Result<Bytes, Error> {
        let request = match self.namespace.as_ref().filter(|_| !function.contains('.')) {
            Some(namespace) => Request::invoke(&format!("{namespace}.{function}"), input),
            None => Request::invoke(function, input),
        };
        let request = request.key(key);

        let (mut pause, mut failing_since) = (PAUSE_FIRST, None);
        let (mut may_have_begun, mut id) = (false, None);
        loop {
            match self.try_send(&request).await {
                Ok(Outcome::Returned(returned)) => return Ok(returned.result),
                Ok(Outcome::Running(call)) => {
                    (may_have_begun, id, failing_since) = (true, Some(call.id), None);
                    sleep(pause).await;
                }
                Err(Failure { error, .. }) if error.code().is_some_and(ErrorCode::is_verdict) => {
                    return Err(error);
                }
                Err(failure)
                    if may_pass(&failure.error)
                        && failing_since.get_or_insert(Instant::now()).elapsed() < RETRY_FOR =>
                {
                    may_have_begun |= matches!(failure.error, Error::Unknown { .. });
                    sleep(failure.pause(pause)).await;
                }
                // A refusal says nothing about an earlier request.
                Err(Failure { error, .. }) if may_have_begun => {
                    return Err(Error::Unknown { why: error.to_string(), id });
                }
                Err(Failure { error, .. }) => return Err(error),
            }
            pause = PAUSE_MAX.min(2 * pause);
        }
    }
}

/// Whether the same request may get another answer later.
fn may_pass(error: &Error) -> bool {
    match error {
        Error::NotSent(why) => matches!(why, NotSent::Unreachable { .. }),
        Error::Unknown { .. } => true,
        Error::Answered(reply) => matches!(reply.status, 408 | 429 | 503),
    }
}

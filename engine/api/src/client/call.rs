//! Calls a function until the call has ended.

use std::time::Duration;

use bytes::Bytes;
use halfmoon_wire::broken;
use tokio::time::{Instant, sleep};

use super::answers::follows;
use super::error::{Failure, Proxy};
use super::keys::Doubt;
use super::request::DEADLINE_DEFAULT;
use super::{Client, Error, ErrorReply, NotSent, Outcome, Request, Sending};
use crate::http::Patience;
use crate::invocations::{Output, Progress};
use crate::{ErrorCode, Problem};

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
    /// again with its idempotency key, to any engine, until none has taken it for a minute. If it may have
    /// begun, it is sent again only where its key is known to reach an engine.
    ///
    /// After [`Error::Unknown`], or if the future is dropped, the call may go on. The same key finds it
    /// again.
    pub async fn call(
        &self,
        function: &str,
        key: &str,
        input: impl Into<Bytes>,
    ) -> Result<Bytes, Error> {
        let function = match self.namespace.as_ref().filter(|_| !function.contains('.')) {
            Some(namespace) => &format!("{namespace}.{function}"),
            None => function,
        };
        let request = Request::invoke(function, input).key(key);

        let (mut retries, mut sending, mut id) = (Retries::new(), Sending::First, None);
        loop {
            let failure = match self.try_send(&request, sending).await {
                Ok(Outcome::Returned(returned)) => return Ok(returned.result),
                Ok(Outcome::Running(call)) => {
                    if !follows(&call.id, function, key) && !broken!(RunningCallIsSentAgain) {
                        return Box::pin(self.wait_for(call.id)).await;
                    }
                    (sending, id) = (Sending::Again, Some(call.id));
                    retries.after_answer().await;
                    continue;
                }
                Err(failure) => failure,
            };

            // An earlier request has got no answer, or a proxy may have made one.
            let may_have_begun = sending == Sending::Again
                || failure.proxy == Proxy::Relays && !broken!(RelayedRefusalIsBelieved);
            let is_distorted = failure.doubted.is_some() && failure.proxy == Proxy::Distorts;
            if is_distorted || failure.error.code().is_some_and(ErrorCode::is_verdict) {
                return Err(failure.error);
            }
            if !retries.after_failure(&failure).await {
                let unknown = Error::Unknown { why: failure.error.to_string(), id };
                return Err(if may_have_begun { unknown } else { failure.error });
            }

            if let Some(server) = &failure.doubted
                && let Err(Doubt::Lost(why)) = server.check_keys(&request, Patience::Short).await
            {
                let why = format!("{}; the call is not sent again, because {why}", failure.error);
                return Err(Error::Unknown { why, id });
            }
            if may_have_begun || matches!(failure.error, Error::Unknown { .. }) {
                sending = Sending::Again;
            }
        }
    }

    /// Asks until the call with this id has ended, or is parked.
    async fn wait_for(&self, id: String) -> Result<Bytes, Error> {
        let request = Request::await_end(&id, DEADLINE_DEFAULT, true);
        let mut retries = Retries::new();
        let (problem, cursor) = loop {
            match self.try_send(&request, Sending::First).await.map(|call| call.progress) {
                Ok(Progress::Finished { end: Ok(output), .. }) => return Ok(bytes_of(output)),
                Ok(Progress::Finished { end: Err(problem), cursor }) => {
                    break (problem, Some(cursor));
                }
                Ok(Progress::Parked { error, .. }) => {
                    break (Problem { code: ErrorCode::Parked, ..error }, None);
                }
                Ok(_) => retries.after_answer().await,
                Err(failure) => {
                    if !retries.after_failure(&failure).await {
                        return Err(Error::Unknown {
                            why: failure.error.to_string(),
                            id: Some(id),
                        });
                    }
                }
            }
        };
        let (status, id) = (problem.code.status(), Some(id));
        Err(Error::Answered(Box::new(ErrorReply {
            status,
            problem,
            id,
            cursor,
            retry_after: None,
        })))
    }
}

/// The pauses between the requests for one call, and when they end.
struct Retries {
    pause: Duration,
    failing_since: Option<Instant>,
}

impl Retries {
    const fn new() -> Self {
        Self { pause: PAUSE_FIRST, failing_since: None }
    }

    fn next_pause(&mut self) -> Duration {
        let next = PAUSE_MAX.min(2 * self.pause);
        std::mem::replace(&mut self.pause, next)
    }

    async fn after_answer(&mut self) {
        self.failing_since = None;
        sleep(self.next_pause()).await;
    }

    /// Returns `false` at once if there is no point in a further request.
    async fn after_failure(&mut self, failure: &Failure) -> bool {
        let goes_on = may_pass(&failure.error)
            && self.failing_since.get_or_insert(Instant::now()).elapsed() < RETRY_FOR;
        if goes_on {
            sleep(failure.pause(self.next_pause())).await;
        }
        goes_on
    }
}

fn bytes_of(output: Output) -> Bytes {
    match output {
        // An engine of an earlier release parses a result that is JSON.
        Output::Json(value) => value.to_string().into(),
        Output::Text(text) => text.into(),
        Output::Bytes(bytes) => bytes.into(),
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

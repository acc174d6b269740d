//! Calls a function until the call has ended.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_wire::broken;
use tokio::time::{Instant, sleep};

use super::error::{Failure, Proxy};
use super::request::DEADLINE_DEFAULT;
use super::{Client, Error, NotSent, Outcome, Request};
use crate::ErrorCode;

/// The client gives up if no engine has taken a request for this long.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// The pauses between requests grow from the first to the longest.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

impl Client {
    /// Sets the namespace in which [`Client::call`] and [`Client::changes`] look for a name that has none.
    #[must_use]
    pub fn namespace(self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self }
    }

    pub(super) fn in_namespace<'a>(&self, name: &'a str) -> Cow<'a, str> {
        let namespace = self.namespace.as_ref().filter(|_| !name.contains(['.', '/']));
        namespace.map_or(name.into(), |namespace| format!("{namespace}.{name}").into())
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
        match self.call_within(function, key, input, Duration::MAX).await? {
            Outcome::Returned(returned) => Ok(returned.result),
            Outcome::Running(_) => unreachable!("this deadline never comes"),
        }
    }

    /// Like [`Self::call`], with a deadline. If the call goes on after that, the outcome says so. The engine
    /// keeps the deadline, so a silent one delays the end by some seconds.
    pub async fn call_within(
        &self,
        function: &str,
        key: &str,
        input: impl Into<Bytes>,
        within: Duration,
    ) -> Result<Outcome, Error> {
        let mut request = Request::invoke(&self.in_namespace(function), input).key(key);

        let (mut retries, mut may_have_begun, mut id) = (Retries::new(within), false, None);
        let mut last_answer = None;
        loop {
            request = request.deadline(DEADLINE_DEFAULT.min(retries.left));
            let failure = match self.try_send(&request).await {
                Ok(Outcome::Running(call)) if !retries.time_left().is_zero() => {
                    (may_have_begun, id) = (true, Some(call.id));
                    retries.after_answer().await;
                    continue;
                }
                Ok(outcome) => return Ok(outcome),
                Err(failure) => failure,
            };

            let is_distorted =
                failure.proxy == Proxy::Distorts && !self.has_succeeded.load(Ordering::Relaxed);
            if is_distorted || failure.error.code().is_some_and(ErrorCode::is_verdict) {
                return Err(failure.error);
            }
            // A proxy may have made an earlier request.
            may_have_begun |= failure.proxy == Proxy::Relays && !broken!(RelayedRefusalIsBelieved);
            if !retries.after_failure(&failure).await {
                let unknown = Error::Unknown { why: failure.error.to_string(), id };
                return Err(match failure.error {
                    _ if may_have_begun => unknown,
                    // A call that an engine has answered was sent.
                    error @ Error::NotSent(_) => last_answer.unwrap_or(error),
                    error @ (Error::Unknown { .. } | Error::Answered(_)) => error,
                });
            }
            match failure.error {
                Error::Unknown { .. } => may_have_begun = true,
                error @ Error::Answered(_) => last_answer = Some(error),
                Error::NotSent(_) => {}
            }
        }
    }
}

/// The pauses between the requests for one call, and when they end.
pub(super) struct Retries {
    pause: Duration,
    failing_since: Option<Instant>,
    began: Instant,
    within: Duration,
    /// The time until the deadline, at the end of the last pause.
    left: Duration,
}

impl Retries {
    pub(super) fn new(within: Duration) -> Self {
        Self {
            pause: PAUSE_FIRST,
            failing_since: None,
            began: Instant::now(),
            within,
            left: within,
        }
    }

    fn time_left(&self) -> Duration {
        self.within.saturating_sub(self.began.elapsed())
    }

    async fn wait(&mut self, pause: Duration) {
        sleep(pause).await;
        self.left = self.time_left();
    }

    fn next_pause(&mut self) -> Duration {
        let next = PAUSE_MAX.min(2 * self.pause);
        std::mem::replace(&mut self.pause, next)
    }

    async fn after_answer(&mut self) {
        self.failing_since = None;
        let pause = self.next_pause().min(self.time_left());
        self.wait(pause).await;
    }

    /// Returns `false` at once if there is no point in a further request.
    pub(super) async fn after_failure(&mut self, failure: &Failure) -> bool {
        let pause = failure.pause(self.next_pause());
        let goes_on = may_pass(&failure.error)
            && pause < self.time_left()
            && self.failing_since.get_or_insert(Instant::now()).elapsed() < RETRY_FOR;
        if goes_on {
            self.wait(pause).await;
        }
        goes_on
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

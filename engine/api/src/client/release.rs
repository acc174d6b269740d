//! Keeps requests away from engines that are too old for them.
//!
//! An engine of 0.8.0 skips the parameters that it does not know. So a request that relies on one names the
//! lane version with which it came, and the client asks each engine first.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;

use super::answers::{Expected, is_description};
use super::{Error, NotSent};
use crate::http::{self, Call, Patience, Reply, RequestError};
use crate::{header, path};

/// The lane version of 0.9.0.
pub(super) const OF_0_9: u16 = 13;

/// The pause between the question and the request. A proxy that limits the rate counts both.
const PROXY_PAUSE: Duration = Duration::from_secs(1);

/// Waits before the next request if this answer has come through a proxy.
pub(super) async fn pause_for_proxy(reply: &Reply) {
    if reply.names_proxy() {
        tokio::time::sleep(PROXY_PAUSE).await;
    }
}

impl http::Client {
    /// Checks that the engine knows a lane version. An engine that has once passed is not asked again.
    pub(super) async fn check_lane_version(
        &self,
        needs: u16,
        timeout: Duration,
        patience: Patience,
    ) -> Result<(), Error> {
        if needs <= self.lane_version.load(Ordering::Relaxed) {
            return Ok(());
        }

        let (address, body) = (self.address(), Bytes::new());
        let expected = Expected::new(self, path::OPENAPI, None, is_description);
        let headers = &[(header::REQUEST_ID, &*expected.id)];
        let question = Call { method: Method::GET, path: path::OPENAPI, headers, body, timeout };
        let unanswered = |why| NotSent::Unreachable { address, cause: std::io::Error::other(why) };
        let reply = self.send_with(question, patience, &|reply| expected.check(reply)).await;
        if let Ok(reply) = &reply {
            pause_for_proxy(reply).await;
        }
        let reply = match reply {
            Ok(reply) => reply,
            // A proxy passes on only some paths, so there is no way to tell.
            Err(RequestError::Foreign { reply, .. })
                if (300..500).contains(&reply.status.as_u16()) =>
            {
                return Ok(());
            }
            Err(error) => {
                return Err(match error.into() {
                    Error::Unknown { why, .. } => Error::NotSent(unanswered(why)),
                    error @ (Error::NotSent(_) | Error::Answered(_)) => error,
                });
            }
        };

        let knows = if reply.status.is_success() {
            let said = reply.header(header::LANE_VERSION).and_then(|number| number.parse().ok());
            said.unwrap_or(0)
        } else if reply.status.is_server_error() {
            return Err(Error::NotSent(unanswered(format!("it answers {}", reply.status))));
        } else {
            // The engine refuses this client, and will tell the request why.
            return Ok(());
        };

        self.lane_version.store(knows, Ordering::Relaxed);
        if knows < needs {
            return Err(Error::NotSent(NotSent::TooOld { address, knows, needs }));
        }
        Ok(())
    }
}

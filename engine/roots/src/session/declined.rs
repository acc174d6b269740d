//! The end of a webhook that declines its request (K1 in [`webhooks`](crate::webhooks)).

use halfmoon_channel::webhook;
use halfmoon_protocol::Mode;
use halfmoon_protocol::call::Status;

use super::{AttemptLost, Session};
use crate::engine::client_end;
use crate::value::Value;

impl Session {
    /// Breaks the attempt off if the webhook's result must not be logged.
    pub(super) fn check_declined(&self, result: &Result<Value, Value>) -> Result<(), AttemptLost> {
        if self.has_operated || !self.is_root() {
            return Ok(());
        }

        let (end, value, status) = match result {
            Ok(value) => (Status::Returned, value, webhook::status(&value.bytes())),
            Err(error) => (Status::Failed, error, None),
        };
        if status.is_none_or(|status| status >= 400) && self.attempt.has_left_no_trace() {
            return Err(AttemptLost::Declined(client_end(end, value)));
        }

        // An earlier attempt has begun the work. To end the call now would leave that half done.
        if matches!(status, Some(401 | 403)) && self.attempt.identity().mode == Mode::Halfmoon {
            let why =
                "the webhook refuses a request that it has begun to work on; has a secret changed?";
            return Err(AttemptLost::Failed(why.to_owned()));
        }
        Ok(())
    }
}

//! How a root has ended, in the form for clients.

use bytes::Bytes;
use halfmoon_channel::{ErrorKind, tries};
use halfmoon_host::value::Value;
use halfmoon_protocol::call::Status;
use halfmoon_wire::broken;

/// How a root ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The function returned this.
    Returned(Bytes),
    /// The function returned an error.
    Failed(String),
    /// The function returned an error, and one of its side effects may have happened without a result.
    InDoubt(String),
    /// The root was cancelled.
    Cancelled,
    /// The function was told of a cancel, and returned this error.
    CancelledWith(String),
}

impl Ended {
    /// The function's error, if it passes on that of a side effect that was given up. That one quotes the
    /// last try.
    pub fn with_failed_try(&mut self) -> Option<&mut String> {
        let Self::InDoubt(error) = self else { return None };
        error.contains(tries::BEFORE_LAST_ERROR).then_some(error)
    }

    /// The end with an error that is marked with its kind.
    pub(crate) fn with_error(marked: &[u8]) -> Self {
        let (error, kind) = ErrorKind::split(marked);
        let error = String::from_utf8_lossy(error).into_owned();
        if kind.is_in_doubt() {
            Self::InDoubt(error)
        } else if kind.is_cancelled() && !broken!(CancelledIsFailed) {
            Self::CancelledWith(error)
        } else {
            Self::Failed(error)
        }
    }
}

/// How a root ended, in the form for clients.
pub(crate) fn client_end(status: Status, result: &Value) -> Ended {
    match status {
        Status::Returned => Ended::Returned(result.bytes()),
        Status::Failed | Status::Parked => Ended::with_error(&result.bytes()),
        Status::Cancelled => Ended::Cancelled,
    }
}

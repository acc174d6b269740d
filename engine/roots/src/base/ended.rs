//! How a root has ended, in the form for clients.

use bytes::Bytes;
use halfmoon_host::value::Value;
use halfmoon_protocol::call::Status;

/// How a root ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The function returned this.
    Returned(Bytes),
    /// The function returned an error.
    Failed(String),
    /// The root was cancelled.
    Cancelled,
}

/// How a root ended, in the form for clients.
pub(crate) fn client_end(status: Status, result: &Value) -> Ended {
    match status {
        Status::Returned => Ended::Returned(result.bytes()),
        Status::Failed | Status::Parked => {
            Ended::Failed(String::from_utf8_lossy(&result.bytes()).into_owned())
        }
        Status::Cancelled => Ended::Cancelled,
    }
}

//! The object by which a root learns how its *child* has ended. It is empty while the child runs, and is then
//! written once, like a promise.
//!
//! ```text
//! value:  has failed u8 | result
//! ```

use crate::InstanceId;
use crate::limits::VALUE_MAX_BYTES;
use crate::payload::{Object, Status};

/// The table under which a function reads and watches its own children. The key is the child's id,
/// big-endian.
pub const TABLE: &str = "halfmoon.children";

/// The value while the child runs.
pub const RUNNING: &[u8] = &[];

/// The error of a call that a cancel has ended.
pub const CANCELLED: &str = "the call was cancelled";

/// The object of a root's child. `key` is the key in [`TABLE`]. Without one, the result is the prefix of all
/// children of the root.
#[must_use]
pub fn object(parent: InstanceId, key: &[u8]) -> Object {
    super::object([&[super::CHILD][..], &parent.0.to_be_bytes(), key].concat())
}

/// The value for a child that has ended.
#[must_use]
pub fn encode_end(status: Status, result: &[u8]) -> Vec<u8> {
    let (has_failed, result) = match status {
        Status::Cancelled | Status::Parked => (true, CANCELLED.as_bytes()),
        _ if result.len() >= VALUE_MAX_BYTES => (true, &b"the result is too long for a child"[..]),
        Status::Returned => (false, result),
        Status::Failed => (true, result),
    };
    [&[u8::from(has_failed)], result].concat()
}

/// The result or the error in a value. `None`: the child runs.
#[must_use]
pub fn parse_end(value: &[u8]) -> Option<Result<&[u8], &[u8]>> {
    let (has_failed, result) = value.split_first()?;
    Some(if *has_failed == 0 { Ok(result) } else { Err(result) })
}

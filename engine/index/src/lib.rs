//! The log as an engine sees it. The package is pure: the caller passes messages and the time in, and asks
//! for the messages that have to be sent.
//!
//! - [`Commit`] finds out which position is committed, from the watermarks of storage nodes.
//! - [`AppliedLog`] gets the records of the log. It holds each one back until it is committed, and then
//!   *applies* it: from then on, readers find the record.
//! - [`TagIndex`] finds the applied records of a tag.
//! - [`Clock`] tells functions a time that does not go back.
//! - [`Submissions`] keeps the engine's own appends until they are answered, and sends them again in each new
//!   epoch.

#![forbid(unsafe_code)]

mod applied_log;
mod clock;
mod commit;
mod stats;
mod store;
mod submit;
mod tags;

pub use applied_log::{AppliedLog, ApplyError, EnterError, Entered, Limits, Progress, StreamError};
pub use clock::Clock;
pub use commit::Commit;
pub use stats::LogStats;
pub use submit::{
    Answer, IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, NewAppend, Outcome, Submissions, SubmitError,
};
pub use tags::{NotYet, TagError, TagIndex};

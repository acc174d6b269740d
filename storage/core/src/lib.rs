//! The log of a storage node, without its I/O: the format of batches, their places on disk, recovery after a
//! crash, and the rules of epochs. The code around this package, which does the I/O, is called the *shell*.
//!
//! - [`Log`]: accepts records and other changes, lays out the writes, and knows what is durable.
//! - [`Scan`]: reads segments back, and tells an unfinished write from damage.
//! - [`Replica`]: decides which epoch may change a [`Log`], and when its watermark is published.
//!
//! | word | meaning |
//! |---|---|
//! | segment | one of the files of a log. All of them have the same size |
//! | batch | the unit of a write. After a crash it counts only if all of it is on the disk |
//! | change | what a log accepts: records, or for example a promise or a trim. Each becomes one batch |
//! | cut | the removal of the last records, which the log of a new epoch lacks |
//! | seal | a sequencer's request to promise its epoch |
//! | welcome | a sequencer's message that its epoch is open. It describes the log of that epoch |
//! | stream | the records that a sequencer sends to a node, in order |
//!
//! A node's log and its state log use the same format of segments ([`Contents`]). Only the log has records,
//! cuts and promises.

#![forbid(unsafe_code)]

mod batch;
mod effect;
mod index;
pub mod limits;
mod log;
mod recover;
mod replica;
mod safe_points;
mod summary;
mod tail;

pub use batch::{
    BATCH_HEADER_BYTES, Batch, BatchInfo, BatchKind, LogId, Place, SegmentId, batch_bytes,
};
pub use effect::{Effect, LogState, ReadAnswer, ReadPlan, StreamError, StreamOutcome, WelcomeInfo};
pub use index::{Index, Run, extract};
pub use log::{Contents, Durable, Extent, Log, LogConfig, SegmentDue, Ticket, Write};
pub use recover::{CorruptError, Recovered, Scan};
pub use replica::{Replica, WatermarkRule};
pub use summary::{Checked, FollowError, LogSummary};
pub use tail::SharedRecords;

//! The ordering core of the sequencer: appends go in, and one contiguous stream of records comes out. The
//! package is pure: it does no I/O, and reads no clock.
//!
//! - [`order`]: judges appends and gives each record its position. It judges them by its *tables*: what it
//!   knows of the log's tags and engines.
//! - [`window`]: keeps the newest records. Storage nodes, engines and standbys get their records from there.
//! - [`sources`]: decides which engines get the records from the sequencer, and which from other engines.
//! - [`leases`]: knows which engines are alive and which ones inherit from a dead engine, and moves the safe
//!   point.
//! - [`fitness`]: judges the engines that are alive, but cannot work.
//! - [`learner`]: follows a log record by record, for a standby or a recovery.
//! - [`recovery`]: begins an epoch: chooses the log that the epoch continues, and builds the tables from it.
//! - [`takeover`]: decides when a standby takes over, and when the active sequencer gives way.
//! - [`desertion`]: decides when a standby takes over because no engine can use the active sequencer.
//! - [`clock`]: makes the time of the log from the clocks of the members.
//! - [`retention`]: decides how long results are kept.
//! - [`comparison`]: names the clocks and the settings that differ between nodes.
//! - [`commit`]: knows how far a quorum of storage nodes has flushed the log.
//! - [`folds`]: knows how far storage nodes have folded the log into their state stores, and so how far the
//!   log can be trimmed.
//! - [`audit`]: checks the rules of an ordered log.
//! - [`tails`]: answers requests for the end of the log, once it is sure that no later epoch has begun.
//!
//! The package keeps these invariants. Each has tests that fail if it is broken:
//!
//! - **One order.** Positions are dense. A record that is in the stream is never taken back within its epoch.
//! - **At most once.** If an append of an engine's incarnation is in the log, an append with the same id is
//!   not ordered again. An append that was refused may be sent again with the same id.
//! - **The log is enough.** What [`Order`] knows follows from the log alone. So a sequencer that takes over
//!   judges appends as the one before it did.

#![forbid(unsafe_code)]

pub mod audit;
pub mod clock;
pub mod commit;
pub mod comparison;
pub mod desertion;
pub mod fitness;
pub mod folds;
pub mod learner;
pub mod leases;
mod logged;
pub mod order;
pub mod recovery;
pub mod retention;
pub mod sources;
mod tags;
pub mod tails;
pub mod takeover;
pub mod window;

pub use audit::{LogAudit, LogCounts, LogFlaw};
pub use commit::{Commit, MemberProgress};
pub use folds::Folds;
pub use learner::{LearnError, Learner};
pub use leases::{EngineStatus, Leases, LogProgress, UnknownEngine};
pub use order::{Order, ReplayError, Verdict};
pub use recovery::{ReadProgress, Recovered, Recovery, RecoveryError, SealedLog};
pub use sources::{FAN_OUT, Forwarder, Sources};
pub use tails::{Tails, TailsFull};
pub use window::{Span, Window};

pub use logged::LOGGED_CHUNKS_MAX;
pub use tags::{CONFLICT_SEARCH_MAX, PLACE_BYTES, PLACES_MAX_DEFAULT, TableSizes};

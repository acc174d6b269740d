//! An engine's client of the log and of the state store. It keeps lanes to the sequencers and storage nodes.
//! Each operation is a future.
//!
//! One [`Driver`] per node owns the lanes. It gives out handles, which can be cloned and used on the same
//! thread: [`Log`] appends and reads, [`State`] asks the state store, and [`Executor`] runs the tasks that
//! use them. The driver's owner calls [`Driver::turn`] whenever something comes from the network, or a timer
//! is due. Each turn does this:
//!
//! ```text
//! poll lanes → dial missing peers → read watermarks → apply what is committed
//!            → run tasks → send what waits → flush once
//! ```
//!
//! Operations survive the loss of lanes and nodes. An append stays under way until a sequencer answers it,
//! however many sequencers that takes. A write to the state store is repeated until a quorum has it, or until
//! its deadline passes. In that case, the answer is that the outcome is *unknown*, not that the write has
//! failed.

#![forbid(unsafe_code)]

mod appends;
mod arrivals;
mod core;
mod directory;
mod driver;
mod executor;
mod log;
mod requests;
mod staging;
mod state;
#[cfg(feature = "testing")]
#[expect(missing_docs, clippy::new_without_default, reason = "only tests use it")]
#[expect(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "only tests use it")]
pub mod testing;
mod value;
mod watch;

pub use crate::core::SequencerLane;
pub use directory::{Addresses, Directory, FixedDirectory, MetaDirectory, look_up};
pub use driver::{Driver, Metrics, Options, Pace};
pub use executor::{Aborted, Elapsed, Executor, JoinHandle, Sleep, TASKS_MAX, TooManyTasks};
pub use halfmoon_index::{Limits, LogStats};
pub use log::{AppendRequest, Appended, Log, LogError, PendingAppend, Record, TagPlaces};
pub use state::{CellsPage, KeyPage, ListedKeys, PiecePage, RangePage, State, StateError};
pub use value::{Base, BaseAnswer, Cell, LentMemory, NewValue, Value};
pub use watch::{Blockage, Findings, Stall};

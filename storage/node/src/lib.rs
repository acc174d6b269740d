//! The storage role: keeps the log and the state of a cluster on the disk of one node.
//!
//! [`run`] is a whole node, with a thread, a reactor and a transport of its own. [`Role`] is the same node
//! without these, for another program to run. That program is the role's *host*. The host provides an
//! endpoint, and either a [`Disk`] or all [`NodeParts`].
//!
//! The package `halfmoon-log` defines the bytes of the log on the disk. This package reads and writes them.

#![forbid(unsafe_code)]

mod admission;
mod config;
mod contact;
mod copy;
mod data_dir;
mod disk;
mod error;
mod fetch;
mod forecast;
mod helper;
mod host;
mod inspect;
mod lanes;
pub mod limits;
mod locks;
mod log_writer;
mod marker;
mod metrics;
mod open_files;
mod pace;
mod patience;
mod read_back;
mod reads;
mod refill;
mod repair;
mod reread;
mod reserve;
mod restore;
mod role;
mod run;
mod scrub;
mod segment_dir;
mod snapshots;
mod spare;
mod stagger;
mod state;

pub use admission::meet_store;
pub use config::{Config, Durability, OnUnready, OnWait, RoleConfig, Unready, parts_of_machine};
pub use copy::PageError;
pub use disk::{Disk, DiskDone, ReactorDisk};
pub use error::{NodeError, lacks_inodes, room_of};
pub use forecast::Forecast;
pub use halfmoon_fold::{Base, BaseValue, Partition};
pub use host::{
    DiskRoom, Fill, Helper, HelperEvent, LogKind, LostState, NodeParts, OpenedLog, PutReader,
    Segment,
};
pub use inspect::{Inspection, StateItem, StateReader};
pub use metrics::{Metrics, Snapshot};
pub use read_back::progress;
pub use restore::{DirectoryFiller, FilledDirectory, LogBeginning, Restoration, fill_with_results};
pub use role::Role;
pub use run::{run, run_with};
pub use scrub::ScrubPace;
pub use snapshots::MergedSnapshots;
pub use state::{
    BinaryPiece, Hole, KeyValue, KeyValueEvent, Page, Pair, Put, PutRule, Selection, StoreSize,
    Synced,
};

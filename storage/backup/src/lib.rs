//! Backups of a running cluster, and new clusters from them.
//!
//! A backup has the log up to a position, the *cut*, and the state store as it was when the log ended there.
//! `cut.rs` says why the two fit together. `docs/design/backup.md` says how a backup is made, and
//! `docs/formats/backup.md` describes its files.
//!
//! [`save`](save::save) makes a backup, [`check`](check::check) verifies a backup by reading it, and
//! [`restore`](restore::restore) creates a new cluster from a backup.

#![forbid(unsafe_code)]

mod bucket;
pub mod check;
mod choice;
mod cut;
mod error;
pub mod limits;
mod manifest;
mod nodes;
mod parts;
mod prune;
pub mod restore;
pub mod save;
mod target;
mod time;
mod unfinished;

pub use error::BackupError;
pub use halfmoon_storage::Forecast;
pub use manifest::Manifest;
pub use target::{Backup, Target};
pub use time::utc;

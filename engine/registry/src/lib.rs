//! What is deployed: functions, tables and their versions, as of any position in the log.
//!
//! A binary declares its functions and tables in a [`manifest`]. A deployment puts that into the log, and
//! every engine builds the same [`Registry`] from these records. Nothing here does I/O or reads a clock.

#![forbid(unsafe_code)]

pub mod calendar;
pub mod manifest;
pub mod names;
mod queue;
mod record;
mod registry;
mod values;
pub mod variables;
pub mod walls;
mod webhook;

pub use queue::{Queue, QueueSpec, Rate};
pub use record::Record;
pub use registry::{
    CLUSTER_FUNCTIONS_MAX, CLUSTER_TABLES_MAX, Changes, Claim, Consent, DeployError, Feed,
    Function, LeftBehind, NoConsent, Owner, Registry, Release, table_spec,
};
pub use webhook::WebhookSpec;

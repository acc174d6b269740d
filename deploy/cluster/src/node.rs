//! One node in this process: its settings, the checks before it starts, its health, and its end.

pub(crate) mod certificate;
pub(crate) mod child_messages;
pub(crate) mod exit_reason;
pub(crate) mod exposure;
pub(crate) mod health;
pub mod limits;
pub(crate) mod memory;
pub mod notify;
pub mod options;
pub mod processor;
pub(crate) mod reach;
pub mod roles;
pub mod settings;
pub(crate) mod shortages;
pub mod stop;
pub(crate) mod version;
pub(crate) mod watched_store;

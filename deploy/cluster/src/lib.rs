//! Runs a cluster: one node in this process, or all nodes of a machine as child processes.

#![forbid(unsafe_code)]

mod certificate;
mod child_messages;
mod cluster;
pub mod cluster_nodes;
mod exit_reason;
mod exposure;
mod gateways;
mod health;
mod in_process;
pub mod lanes;
pub mod layout;
pub mod logging;
mod memory;
mod monitor;
pub mod notify;
pub mod options;
pub mod output;
pub mod partition;
pub mod paths;
pub mod private;
mod process_metrics;
mod reach;
pub mod roles;
pub mod settings;
pub mod stop;
pub mod supervisor;
mod traces;
pub mod variables;
mod version;
mod watched_store;

pub use cluster::{Cluster, Joining, LaneTraffic, Part};
pub use gateways::{Gateways, engine_server, wait_until_up};
pub use halfmoon_api::http;
pub use in_process::InProcess;
pub use layout::{EnginePorts, Layout};
pub use supervisor::Supervisor;

//! Runs a cluster: one node in this process, or all nodes of a machine as child processes.

#![forbid(unsafe_code)]

mod cluster;
pub mod cluster_nodes;
mod gateways;
mod local;
mod node;
pub mod output;
pub mod paths;
mod polled;
pub mod private;
pub mod secrets_key;
mod telemetry;
pub mod variables;

pub use cluster::{Cluster, Joining, LaneTraffic, Part};
pub use gateways::{Gateways, engine_server, returned, wait_until_up};
pub use halfmoon_api::http;
pub use halfmoon_sequencer::FAN_OUT;
pub use local::in_process::InProcess;
pub use local::layout::{self, EnginePorts, Layout};
pub use local::partition;
pub use local::supervisor::{self, Supervisor};
pub use node::{limits, notify, options, processor, roles, settings, stop};
pub use polled::Polled;
pub use telemetry::{lanes, logging};

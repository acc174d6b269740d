//! What an engine says about itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// What a sequencer does.
    SequencerRole {
        /// The sequencer orders the log.
        Active = "active",
        /// The sequencer takes over when the active one is gone.
        Standby = "standby",
    }
}

words! {
    /// The role of a node to which an engine has a lane.
    PeerRole {
        /// The node gives each record its position in the log.
        Sequencer = "sequencer",
        /// The node keeps the log and the state store.
        Storage = "storage",
    }
}

words! {
    /// Whose requests an engine takes.
    Clients {
        /// Those who have a token.
        WithToken = "with_token",
        /// The user who runs the engine, and root.
        OwnUser = "own_user",
        /// Anybody who reaches its port.
        Anybody = "anybody",
    }
}

/// The answer to a health check that has passed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Health {
    /// The word `ready`. At `/healthz`, sequencers and storage nodes say `alive`.
    pub status: String,
}

/// What an engine does, and what it knows of its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Status {
    /// What needs attention in the cluster, each as a sentence. If all is well, there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The engine's number.
    pub node: u32,
    /// The number of this life of the engine. Each one has a higher number than the one before.
    pub incarnation: u64,
    /// The latest epoch that the engine knows.
    pub epoch: u64,
    /// Whether a sequencer takes the engine's appends.
    pub open: bool,
    /// Whether the engine is about to end.
    pub stopping: bool,
    /// The sequencers that the engine knows.
    pub sequencers: Vec<Sequencer>,
    /// The position up to which the engine's functions see the log.
    pub applied: u64,
    /// The position up to which the engine knows that the log is committed.
    pub committed: u64,
    /// The position before which no running call reads the log.
    pub safe_point: u64,
    /// The part of the log that is not trimmed.
    pub log: Log,
    /// The number of the engine's appends that have no answer yet.
    pub unanswered_appends: u64,
    /// The number of unfinished invocations on this engine.
    pub unfinished_roots: u64,
    /// The number of unfinished invocations of all engines, with the suspended ones.
    pub unfinished_roots_of_cluster: u64,
    /// The suspended invocations of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspended: Option<Suspended>,
    /// Up to 100 of the unfinished invocations on this engine.
    pub roots: Vec<Root>,
    /// For each function, how many invocations on this engine have waited for a worker for over a second.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub waiting_for_workers: BTreeMap<String, u64>,
    /// The latest takeovers from other engines, the oldest first.
    pub takeovers: Vec<Takeover>,
    /// The engine's worker processes.
    pub workers: Vec<Worker>,
    /// The engine's traffic over the network.
    pub transport: Transports,
    /// When the cluster acknowledges a write: `flush` or `memory-quorum`.
    pub durability: String,
    /// How the engine does its I/O.
    pub backend: String,
    /// How the engine waits for work: its setting `polling`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub polling: Option<String>,
    /// The processor of the engine's main thread, if that runs on only one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processor: Option<u64>,
    /// Whether lanes over TCP are encrypted. Those over RDMA never are.
    pub tls: bool,
    /// Whether the engine's lanes may use RDMA.
    pub rdma_allowed: bool,
    /// Whose requests the engine takes.
    pub clients: Clients,
    /// The protections of the sandbox, each as a text.
    pub sandbox: Vec<String>,
}

/// The invocations that are kept on disk, and that no engine has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Suspended {
    /// The number of those whose functions wait.
    pub waiting: u64,
    /// The number of those that wait for their next attempt.
    pub retrying: u64,
    /// The number of those that are parked.
    pub parked: u64,
    /// The number of invocations that failed while nobody waited, and that nobody has dealt with.
    pub failed: u64,
    /// Whether the cluster has begun paused, and still waits for `halfmoon wake on`.
    pub paused: bool,
    /// Whether the numbers are complete. An engine counts for a while after its start.
    pub counted: bool,
    /// For how long the most overdue one should have been woken, in ms.
    pub backlog_ms: u64,
}

/// A sequencer, as an engine sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Sequencer {
    /// The sequencer's number.
    pub node: u32,
    /// What the sequencer does.
    pub role: SequencerRole,
    /// Whether the engine has a lane to the sequencer.
    pub connected: bool,
}

/// The part of the log that is not trimmed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Log {
    /// The number of its records.
    pub records: u64,
    /// The bytes of its records.
    pub bytes: u64,
    /// The age of the safe point, in ms.
    pub safe_point_age_ms: u64,
    /// The invocation that keeps the safe point where it is, if the engine knows one.
    pub held_by: Option<Holder>,
}

/// An invocation that keeps the log from being trimmed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Holder {
    /// The invocation's id.
    pub id: String,
    /// The invocation's function, where known.
    pub function: Option<String>,
    /// The engine that has the invocation.
    pub engine: u32,
}

/// An unfinished invocation on an engine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Root {
    /// The invocation's id.
    pub id: String,
    /// The invocation's function, where known.
    pub function: Option<String>,
    /// The number of attempts on this engine.
    pub attempts: u32,
    /// The oldest position of the log that the invocation needs.
    pub cursor: u64,
    /// The error of the last attempt, if the invocation is parked.
    pub parked: Option<String>,
    /// Why the last attempt did not end, or what the present one waits for.
    pub trouble: Option<String>,
}

/// The invocations that an engine has inherited from one that was evicted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Takeover {
    /// The number of the evicted engine.
    pub engine: u32,
    /// The incarnation of the evicted engine.
    pub incarnation: u64,
    /// The position of the eviction in the log.
    pub at: u64,
    /// The number of inherited invocations.
    pub roots: u64,
    /// How many of them have not ended.
    pub unfinished: u64,
    /// The time until the last of them ended, in µs, once all have ended.
    pub took_us: Option<u64>,
}

/// A process in which an engine runs functions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Worker {
    /// The number of the process.
    pub pid: u32,
    /// The BLAKE3 hash of the worker's binary, in hexadecimal digits.
    pub version: String,
    /// The function of one of the worker's invocations, unless the worker is idle.
    pub function: Option<String>,
    /// The id of that invocation.
    pub instance: Option<String>,
    /// The number of invocations that the worker runs now.
    pub invocations: u64,
}

/// An engine's traffic over the network.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Transports {
    /// The traffic over TCP.
    pub tcp: Traffic,
    /// The traffic over RDMA.
    pub rdma: Traffic,
    /// The engine's connections to other nodes.
    pub lanes: Vec<Lane>,
}

/// The traffic of one transport.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Traffic {
    /// The number of lanes that are up.
    pub lanes: u64,
    /// The bytes that the engine has written since it started.
    pub bytes: u64,
}

/// A connection from an engine to another node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Lane {
    /// The role of the other node.
    pub role: PeerRole,
    /// The number of the other node.
    pub node: u32,
    /// The name of the lane's transport.
    pub transport: String,
    /// Why the lane does not use RDMA, if it might have.
    pub why: Option<String>,
}

//! The nodes of a cluster.

use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// What a node is for.
    NodeRole {
        /// The node runs functions.
        Engine = "engine",
        /// The node gives each record its position in the log.
        Sequencer = "sequencer",
        /// The node keeps the log and the state store.
        Storage = "storage",
    }
}

words! {
    /// What part a node plays in the cluster, and whether it answers.
    NodeState {
        /// The node answers, and has everything that it should have.
        Up = "up",
        /// The node does not answer.
        Down = "down",
        /// The member has not copied all of the state yet.
        Copying = "copying",
        /// The storage node is not a member, and is ready to become one.
        Spare = "spare",
        /// The storage node is no longer a member, but recoveries or a new member may still need it.
        Leaving = "leaving",
        /// The storage node is no longer a member, and its data is not needed any more.
        Left = "left",
    }
}

/// A cluster and its nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Nodes {
    /// The id of the cluster, in hexadecimal digits.
    pub cluster: String,
    /// When the cluster acknowledges a write: `flush` or `memory-quorum`.
    pub durability: String,
    /// The last epoch that a sequencer has taken; 0 before the first one.
    pub epoch: u64,
    /// The sequencer that has taken it.
    pub in_charge: Option<u32>,
    /// The storage nodes that hold the log and the state.
    pub members: Vec<u32>,
    /// The number of this set of members. Each change adds one.
    pub members_version: u64,
    /// The epoch in which these members came into effect, once they have.
    pub members_committed_in_epoch: Option<u64>,
    /// The members whose refill the cluster waits for, because another member was removed.
    pub refilling: Vec<u32>,
    /// The lane version that all nodes use.
    pub lane_version: u16,
    /// The nodes, by role and number.
    pub nodes: Vec<Node>,
}

/// A node, as the metadata store and the node's own answer describe it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Node {
    /// The node's number.
    pub node: u32,
    /// The node's role.
    pub role: NodeRole,
    /// What part the node plays.
    pub state: NodeState,
    /// Whether the node has answered.
    pub answers: bool,
    /// Why the node does not answer, if a person has to do something about it.
    pub trouble: Option<String>,
    /// The address that the node has published.
    pub address: Option<String>,
    /// The address at which an engine takes calls.
    pub gateway: Option<String>,
    /// The number of this life of the node.
    pub incarnation: Option<u64>,
    /// The number of the node's process on its machine.
    pub pid: Option<u32>,
    /// The node's release of Halfmoon.
    pub release: Option<String>,
    /// The lane versions that the node speaks.
    pub lane_versions: Option<LaneVersions>,
    /// The processors, the memory and the kernel of the node's machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The shortest of a few round trips to a sequencer or storage node, from the machine that has made this
    /// list. They use TCP, whatever the lanes use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_us: Option<u64>,
    /// Whether a sequencer has taken the last epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_charge: Option<bool>,
    /// Whether a storage node is a member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<bool>,
    /// Whether a storage node is a member that has all of the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_state: Option<bool>,
    /// The latest epoch that a storage node has promised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch_promised: Option<u64>,
    /// The last position in the log of a storage node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_end: Option<u64>,
    /// The position up to which a storage node has flushed the log of its epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watermark: Option<u64>,
    /// The epoch of that log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watermark_epoch: Option<u64>,
    /// The bytes of state that a storage node has copied since its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied_bytes: Option<u64>,
    /// The median time of a storage node's latest writes to its log, with their flushes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_us: Option<u64>,
    /// The transport on which a storage node gets records from the sequencer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport: Option<String>,
}

/// The lane versions that a node speaks: these two, and all between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct LaneVersions {
    /// The oldest version.
    pub oldest: u16,
    /// The newest version.
    pub newest: u16,
}

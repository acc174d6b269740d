//! A running cluster, as benchmarks and audits use it: they call its engines, and kill, cut off and replace
//! its nodes.

use std::path::Path;
use std::time::Duration;

use halfmoon_api::functions::Deployment;
use halfmoon_meta::ClusterInfo;
use halfmoon_wire::NodeId;
use serde::Serialize;

use crate::http::Server;
use crate::local::partition::CutDirection;

/// A part of a cluster that can be killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// The engine with this index.
    Engine(usize),
    /// The storage node with this index.
    Storage(usize),
    /// The active sequencer.
    Sequencer,
}

/// The progress of a storage node towards membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Joining {
    /// The node is not a member, and is not proposed as one.
    No,
    /// The node becomes a member with the next epoch.
    Proposed,
    /// The node is a member, and still copies the state.
    Copying,
    /// The node is a member, and has all of the state.
    Whole,
}

impl Joining {
    /// The progress that the metadata store shows.
    #[must_use]
    pub fn of(info: &ClusterInfo, node: NodeId) -> Self {
        match (info.members.nodes().contains(&node), info.members.committed_in()) {
            (false, _) => Self::No,
            (true, None) => Self::Proposed,
            (true, Some(_)) if info.has_state(node) => Self::Whole,
            (true, Some(_)) => Self::Copying,
        }
    }
}

/// The traffic on all lanes of a cluster.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct LaneTraffic {
    /// The number of lane ends that are up and use RDMA. A lane between two nodes has two ends.
    pub rdma_lanes: u64,
    /// Bytes that nodes have written to each other over RDMA. Nodes that have ended are included.
    pub rdma_bytes: u64,
    /// The number of lane ends that are up and use TCP.
    pub tcp_lanes: u64,
    /// Bytes that nodes have written to each other over TCP.
    pub tcp_bytes: u64,
}

impl LaneTraffic {
    /// Adds the traffic of another node.
    pub fn add(&mut self, other: Self) {
        self.rdma_lanes += other.rdma_lanes;
        self.rdma_bytes += other.rdma_bytes;
        self.tcp_lanes += other.tcp_lanes;
        self.tcp_bytes += other.tcp_bytes;
    }

    /// The traffic of the node once it has ended. Its lanes are gone, and its bytes still count.
    #[must_use]
    pub const fn ended(self) -> Self {
        Self { rdma_lanes: 0, tcp_lanes: 0, ..self }
    }

    /// Describes the traffic to a person.
    #[must_use]
    pub fn described(&self) -> String {
        let Self { rdma_bytes, tcp_bytes, .. } = self;
        format!("between nodes: {rdma_bytes} bytes over RDMA, {tcp_bytes} bytes over TCP")
    }
}

/// A running cluster, of whatever kind.
pub trait Cluster: Send + Sync {
    /// The number of engines.
    fn engines(&self) -> usize;

    /// The address at which an engine takes calls now. `None`: the engine is down.
    fn gateway(&self, engine: usize) -> Option<Server>;

    /// The address at which an engine takes deployments now. `None`: the engine is down.
    fn admin(&self, engine: usize) -> Option<Server> {
        self.gateway(engine)
    }

    /// The directory with the data of all nodes, if they have one on this machine.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Tells the cluster of a deployment that [`Gateways`](crate::Gateways) has made in it.
    fn note_deployment(&self, _deployment: Deployment) {}

    /// Sends SIGKILL to a part. The supervisor of the cluster restarts it.
    fn kill(&self, part: Part) -> anyhow::Result<()> {
        self.kill_for(part, Duration::ZERO)
    }

    /// Sends SIGKILL to a part, and keeps it down for the time `down`.
    fn kill_for(&self, part: Part, down: Duration) -> anyhow::Result<()>;

    /// Sends SIGSTOP to a part. The process stays alive, and does nothing. Returns the process id, for
    /// [`Self::resume`].
    fn pause(&self, part: Part) -> anyhow::Result<u32>;

    /// Sends SIGCONT to a process that was paused.
    fn resume(&self, pid: u32) -> anyhow::Result<()>;

    /// Cuts a part off from all others, until [`Self::heal`]. Returns `false` if this cluster has no network
    /// that can be cut.
    fn cut(&self, part: Part, direction: CutDirection) -> anyhow::Result<bool>;

    /// Connects all parts again.
    fn heal(&self);

    /// Deletes the disk of the storage node with this index, and kills the node for good. Returns its number.
    fn lose_storage(&self, index: usize) -> anyhow::Result<u32>;

    /// Replaces the storage node with this number by a spare, and returns the spare's number. This is an
    /// error if there is no spare, or if the change is refused.
    fn replace_storage(&self, old: u32) -> anyhow::Result<u32>;

    /// The progress of a storage node towards membership.
    fn joining(&self, node: u32) -> anyhow::Result<Joining>;

    /// The traffic between all nodes, if it is known here. What was written in the last moments of a node may
    /// be missing.
    fn lane_traffic(&self) -> Option<LaneTraffic>;

    /// Sends SIGKILL to a process of the cluster, such as a worker. Returns `false` if the process was gone
    /// already.
    fn kill_process(&self, pid: u32) -> bool;
}

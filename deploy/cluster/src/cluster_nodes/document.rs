//! The list of nodes as engines serve it, and as `halfmoon node list` prints it.

use std::time::Duration;

use halfmoon_api::nodes::{LaneVersions, Node, NodeState, Nodes};
use halfmoon_meta::{ClusterInfo, Durability, NodeEntry};
use halfmoon_wire::{NodeId, Role};

use super::{ClusterNodes, KnownNode, State};

impl ClusterNodes {
    /// The list as a document of the API.
    #[must_use]
    pub fn document(&self) -> Nodes {
        let info = &self.info;
        let numbers = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect();
        let durability = match info.durability {
            Durability::Flush => "flush",
            Durability::MemoryQuorum => "memory-quorum",
        };
        Nodes {
            cluster: format!("{:032x}", info.id()),
            durability: durability.to_owned(),
            epoch: info.epoch().0,
            in_charge: info.holder.as_ref().map(|holder| holder.node().0),
            members: numbers(info.members.nodes()),
            members_version: info.members.version,
            members_committed_in_epoch: info.members.committed_in().map(|epoch| epoch.0),
            refilling: numbers(info.refilling()),
            lane_version: info.lane_version,
            nodes: self.nodes.iter().map(|known| known.document(info)).collect(),
        }
    }
}

impl KnownNode {
    fn document(&self, info: &ClusterInfo) -> Node {
        let Self { role, node, status, .. } = *self;
        let (entry, program, pace) =
            (self.entry.as_ref(), self.program.as_ref(), self.pace.as_ref());
        let member = (role == Role::Storage).then(|| info.members.nodes().contains(&node));
        let is_holder = info.holder.as_ref().is_some_and(|holder| holder.node() == node);
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);

        Node {
            node: node.0,
            role: role.name().into(),
            state: self.state.into(),
            answers: self.answers,
            trouble: self.trouble.clone(),
            address: entry.map(|entry| entry.address.to_string()),
            gateway: entry.and_then(|entry| entry.gateway).map(|gateway| gateway.to_string()),
            incarnation: entry.map(NodeEntry::incarnation).map(|incarnation| incarnation.0),
            pid: entry.map(|entry| entry.pid),
            release: program.and_then(|program| program.release.clone()),
            lane_versions: program.map(|program| LaneVersions {
                oldest: program.versions.oldest(),
                newest: program.versions.newest(),
            }),
            machine: program.and_then(|program| program.machine.clone()),
            round_trip_us: pace.map(|pace| micros(pace.round_trip)),
            in_charge: (role == Role::Sequencer).then_some(is_holder),
            member,
            has_state: member.map(|is_member| is_member && info.has_state(node)),
            epoch_promised: status.map(|status| status.promised.0),
            log_end: status.map(|status| status.end.0),
            watermark: status.map(|status| status.durable.0),
            watermark_epoch: status.map(|status| status.epoch.0),
            copied_bytes: status.map(|status| status.copied_bytes),
            flush_us: pace.filter(|pace| !pace.flush.is_zero()).map(|pace| micros(pace.flush)),
            transport: pace.map(|pace| pace.transport.clone()).filter(|name| !name.is_empty()),
        }
    }
}

impl From<State> for NodeState {
    fn from(state: State) -> Self {
        match state {
            State::Up => Self::Up,
            State::Down => Self::Down,
            State::Copying => Self::Copying,
            State::Spare => Self::Spare,
            State::Leaving => Self::Leaving,
            State::Left => Self::Left,
        }
    }
}

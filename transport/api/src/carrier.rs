//! Says which transport carries a lane, and why that is not RDMA. Operators see this in logs and metrics.

use std::fmt::Write as _;

use halfmoon_wire::{NodeId, Role};
use thiserror::Error;

use crate::metrics::describe;

/// The transport of a lane that is up. A lane never changes its transport. Only the reason why it does not
/// use RDMA may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// RDMA.
    Rdma,
    /// TCP, and the reason why it is not RDMA.
    Tcp(NoRdma),
    /// A Unix socket. Both nodes are on one machine.
    Unix,
}

impl Carrier {
    /// The transport's name in flags and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rdma => "rdma",
            Self::Tcp(_) => "tcp",
            Self::Unix => "unix",
        }
    }

    /// Why the lane does not use RDMA.
    #[must_use]
    pub const fn why_not_rdma(self) -> Option<NoRdma> {
        match self {
            Self::Rdma | Self::Unix => None,
            Self::Tcp(why) => Some(why),
        }
    }
}

/// A lane that is up, and the node at its other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLane {
    /// The role of the peer.
    pub role: Role,
    /// The number of the peer.
    pub node: NodeId,
    /// The transport; `None` if the lane uses no network.
    pub carrier: Option<Carrier>,
}

/// Prints lanes in the text format of Prometheus. Each lane has a line, with its transport, and the reason
/// why that is not RDMA.
pub fn print(lanes: &[PeerLane], text: &mut String) {
    let name = "halfmoon_lane";
    let help = "A lane that is up: its peer, its transport, and why it does not use RDMA.";
    describe(text, name, "gauge", help);
    for PeerLane { role, node, carrier } in lanes {
        let Some(carrier) = carrier else { continue };
        let (role, transport) = (role.name(), carrier.name());
        let why = carrier.why_not_rdma().map_or("", NoRdma::name);
        let labels =
            format!("role=\"{role}\",node=\"{node}\",transport=\"{transport}\",why=\"{why}\"");
        // Writing to a string cannot fail.
        writeln!(text, "{name}{{{labels}}} 1").ok();
    }
}

/// Why a lane uses TCP instead of RDMA. A *trial* is a later check whether RDMA works by now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NoRdma {
    /// The transport has only TCP.
    #[error("this node's build has no RDMA")]
    NotBuilt,
    /// This node was told to use TCP only.
    #[error("this node was told to use TCP only")]
    NotWanted,
    /// libibverbs does not load.
    #[error("libibverbs does not load on this node")]
    NoLibrary,
    /// There is no adapter, or none can be opened.
    #[error("this node has no RDMA device")]
    NoDevice,
    /// All adapters of this node are emulated in software.
    #[error("this node's RDMA devices are made of software, which `auto` does not use")]
    SoftwareOnly,
    /// No adapter has the local address of the lane's TCP connection.
    #[error("no RDMA device of this node has the address of this connection")]
    NoAddress,
    /// The port of the adapter is not active.
    #[error("the port of this node's RDMA device is not active")]
    PortDown,
    /// Memory cannot be registered.
    #[error("this node may not lock enough memory")]
    Memory,
    /// The adapter cannot connect.
    #[error("this node's RDMA device cannot connect")]
    NoConnection,
    /// The peer does not offer RDMA: it was told to use TCP, or its program was built without RDMA.
    #[error("the peer has no RDMA, or was told to use TCP only")]
    NotOffered,
    /// The peer offers RDMA, but has no working adapter for this connection.
    #[error("the peer has no RDMA device for this connection; its own log says why")]
    PeerCannot,
    /// The address of the peer's adapter differs from the peer's address on the TCP connection.
    #[error("the peer's RDMA device has another address than the peer")]
    PeerElsewhere,
    /// The first write over RDMA did not arrive in one of the two directions.
    #[error("the first write over RDMA did not arrive in time")]
    Late,
    /// Short packets arrive, and packets of the full size do not.
    #[error("full packets do not arrive over RDMA: the path has a smaller MTU than the adapters")]
    NarrowPath,
    /// The two ports cannot reach each other, whatever the network does.
    #[error("the peer's RDMA port is on another kind of network, subnet or partition")]
    OtherFabric,
    /// The InfiniBand port is no member of the partition that lanes have to use.
    #[error("this node's InfiniBand port does not have the partition key")]
    NoPartition,
    /// A lane to the same address has failed over RDMA, and no trial has succeeded since.
    #[error("a lane to this peer failed over RDMA, and no trial has succeeded since")]
    FailedBefore,
    /// This node's adapter was added while the lane was up.
    #[error("this node's RDMA device was added after the lane came up; a trial decides soon")]
    NewDevice,
}

impl NoRdma {
    /// The reason's name in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotBuilt => "not-built",
            Self::NotWanted => "not-wanted",
            Self::NoLibrary => "no-library",
            Self::NoDevice => "no-device",
            Self::SoftwareOnly => "software-only",
            Self::NoAddress => "no-address",
            Self::PortDown => "port-down",
            Self::Memory => "memory",
            Self::NoConnection => "no-connection",
            Self::NotOffered => "not-offered",
            Self::PeerCannot => "peer-cannot",
            Self::PeerElsewhere => "peer-elsewhere",
            Self::Late => "late",
            Self::NarrowPath => "narrow-path",
            Self::OtherFabric => "other-fabric",
            Self::NoPartition => "no-partition",
            Self::FailedBefore => "failed-before",
            Self::NewDevice => "new-device",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lane_over_a_network_has_a_line_with_its_transport() {
        let lane = |role, node, carrier| PeerLane { role, node: NodeId(node), carrier };
        let mut text = String::new();
        let lanes = [
            lane(Role::Sequencer, 10, Some(Carrier::Rdma)),
            lane(Role::Engine, 21, None),
            lane(Role::Storage, 2, Some(Carrier::Tcp(NoRdma::NotOffered))),
        ];
        print(&lanes, &mut text);
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            "halfmoon_lane{role=\"sequencer\",node=\"10\",transport=\"rdma\",why=\"\"} 1",
            "halfmoon_lane{role=\"storage\",node=\"2\",transport=\"tcp\",why=\"not-offered\"} 1",
        ];
        assert_eq!(lines, expected);
    }
}

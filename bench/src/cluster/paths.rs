//! Describes the ways that the calls of a benchmark have taken through a running cluster.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_api::Request;
use halfmoon_api::status::{SequencerRole, Status};
use halfmoon_cluster::Gateways;

/// The lanes of the engines, and the active sequencer, as they were each time that they were looked at.
#[derive(Default)]
pub(crate) struct Paths {
    /// The two ends of each lane, by the name of its transport.
    lanes: BTreeMap<String, BTreeSet<String>>,
    sequencers: BTreeSet<u32>,
}

impl Paths {
    /// Adds what the engines say now. An engine that does not answer is left out.
    pub(crate) async fn look(&mut self, gateways: &Gateways) {
        for engine in (0..gateways.cluster().engines()).filter_map(|index| gateways.admin(index)) {
            if let Ok(status) = engine.ask(&Request::status()).await {
                self.add(&status);
            }
        }
    }

    fn add(&mut self, status: &Status) {
        for lane in &status.transport.lanes {
            let ends = format!("engine {} to {} {}", status.node, lane.role, lane.node);
            self.lanes.entry(lane.transport.to_uppercase()).or_default().insert(ends);
        }
        let active = status.sequencers.iter().filter(|known| known.role == SequencerRole::Active);
        self.sequencers.extend(active.map(|sequencer| sequencer.node));
    }

    /// The transports that the engines have used. If there are several, each has its lanes.
    pub(crate) fn transports(&self) -> String {
        let listed = |(transport, lanes): (&String, &BTreeSet<String>)| match self.lanes.len() {
            1 => format!("{transport}, on all {} lanes of the engines", lanes.len()),
            _ => format!("{transport} from {}", Vec::from_iter(lanes.iter().cloned()).join(", ")),
        };
        let all: Vec<String> = self.lanes.iter().map(listed).collect();
        if all.is_empty() { "not known".to_owned() } else { all.join("; ") }
    }

    /// The numbers of the sequencers that were active.
    pub(crate) fn sequencers(&self) -> String {
        let all: Vec<String> = self.sequencers.iter().map(u32::to_string).collect();
        if all.is_empty() { "not known".to_owned() } else { all.join(" and ") }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_api::status::{Lane, PeerRole, Transports};

    use super::*;

    fn status(transports: [&str; 2]) -> Status {
        let lane = |(node, transport): (u32, &str)| Lane {
            role: PeerRole::Storage,
            node,
            transport: transport.to_owned(),
            why: None,
        };
        let lanes = (1..).zip(transports).map(lane).collect();
        let transport = Transports { lanes, ..Transports::default() };
        Status { node: 201, transport, ..Status::default() }
    }

    #[test]
    fn a_lane_that_has_fallen_back_is_named_under_both_transports() {
        let mut paths = Paths::default();
        paths.add(&status(["rdma", "rdma"]));
        assert_eq!(paths.transports(), "RDMA, on all 2 lanes of the engines");

        paths.add(&status(["rdma", "tcp"]));
        assert_eq!(
            paths.transports(),
            "RDMA from engine 201 to storage 1, engine 201 to storage 2; TCP from engine 201 to storage 2"
        );
    }
}

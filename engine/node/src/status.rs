//! The part of an engine's status that is about its workers and lanes.

use halfmoon_api::status::{self, Clients, Lane, Status, Transports, Worker};
use halfmoon_transport::{PeerLane, Traffic, TransportTraffic};
use halfmoon_workers::workers::{WorkerStatus, Workers};

/// Facts that do not change while an engine runs.
pub(crate) struct Constants {
    pub(crate) durability: &'static str,
    /// How the reactor does its I/O.
    pub(crate) backend: String,
    pub(crate) polling: &'static str,
    pub(crate) has_tls: bool,
    pub(crate) is_rdma_allowed: bool,
    pub(crate) clients: Clients,
    /// The protections of the sandbox, each as a text.
    pub(crate) sandbox: Vec<String>,
}

/// The engine's traffic over the network.
pub(crate) struct Network {
    pub(crate) traffic: Traffic,
    pub(crate) lanes: Vec<PeerLane>,
}

/// Adds to a status what only the engine's host knows.
pub(crate) fn complete(
    status: &mut Status,
    workers: &Workers,
    constants: &Constants,
    network: &Network,
) {
    status.workers = workers.status().into_iter().filter_map(describe_worker).collect();
    status.transport = Transports {
        tcp: describe_traffic(network.traffic.tcp),
        rdma: describe_traffic(network.traffic.rdma),
        lanes: network.lanes.iter().filter_map(describe_lane).collect(),
    };
    status.durability = constants.durability.to_owned();
    status.backend = constants.backend.clone();
    status.polling = Some(constants.polling.to_owned());
    if let [only] = halfmoon_reactor::pinning::allowed()[..] {
        status.processor = Some(only as u64);
    }
    status.tls = constants.has_tls;
    status.rdma_allowed = constants.is_rdma_allowed;
    status.clients = constants.clients.clone();
    status.sandbox = constants.sandbox.clone();
}

/// Describes the traffic of one transport.
const fn describe_traffic(traffic: TransportTraffic) -> status::Traffic {
    status::Traffic { lanes: traffic.lanes, bytes: traffic.bytes }
}

/// Describes a lane: its peer, its transport, and the reason if that is not RDMA. Returns `None` if the lane
/// uses no network.
fn describe_lane(lane: &PeerLane) -> Option<Lane> {
    let carrier = lane.carrier?;
    Some(Lane {
        role: lane.role.name().into(),
        node: lane.node.0,
        transport: carrier.name().to_owned(),
        why: carrier.why_not_rdma().map(|why| why.to_string()),
    })
}

/// Describes a worker and one of its invocations. Returns `None` if its process has not started yet.
fn describe_worker(worker: WorkerStatus) -> Option<Worker> {
    let first = worker.first_invocation.as_ref();
    Some(Worker {
        pid: worker.pid?,
        version: worker.version.to_string(),
        function: first.map(|first| first.function.to_string()),
        instance: first.map(|first| first.id.to_string()),
        invocations: worker.invocation_count as u64,
    })
}

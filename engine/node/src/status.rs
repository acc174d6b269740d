//! The documents in which an engine describes itself, with its workers and lanes.

use halfmoon_roots::command::Document;
use halfmoon_roots::{Engine, document};
use halfmoon_transport::{PeerLane, Traffic, TransportTraffic};
use serde_json::{Value, json};

use crate::workers::{WorkerStatus, Workers};

/// Facts that do not change while an engine runs.
pub(crate) struct Constants {
    pub(crate) durability: &'static str,
    /// How the reactor does its I/O.
    pub(crate) backend: String,
    /// The protections of the sandbox, each as a text.
    pub(crate) sandbox: Vec<String>,
}

/// The engine's traffic over the network.
pub(crate) struct Network {
    pub(crate) traffic: Traffic,
    pub(crate) lanes: Vec<PeerLane>,
}

/// Makes the document that a client asks for.
pub(crate) fn describe(
    engine: &Engine,
    workers: &Workers,
    what: Document,
    constants: &Constants,
    network: &Network,
) -> Value {
    let mut answer = document(engine, what);
    if what == Document::Engine {
        answer["workers"] = workers.status().into_iter().filter_map(describe_worker).collect();
        answer["transport"] = json!({
            "tcp": describe_traffic(network.traffic.tcp),
            "rdma": describe_traffic(network.traffic.rdma),
            "lanes": network.lanes.iter().filter_map(describe_lane).collect::<Vec<_>>(),
        });
        answer["durability"] = constants.durability.into();
        answer["backend"] = constants.backend.as_str().into();
        answer["sandbox"] = json!(constants.sandbox);
    }
    answer
}

/// Describes the traffic of one transport.
fn describe_traffic(traffic: TransportTraffic) -> Value {
    json!({ "lanes": traffic.lanes, "bytes": traffic.bytes })
}

/// Describes a lane: its peer, its transport, and the reason if that is not RDMA. Returns `None` if the lane
/// uses no network.
fn describe_lane(lane: &PeerLane) -> Option<Value> {
    let carrier = lane.carrier?;
    Some(json!({
        "role": lane.role.name(),
        "node": lane.node.0,
        "transport": carrier.name(),
        "why": carrier.why_not_rdma().map(|why| why.to_string()),
    }))
}

/// Describes a worker and one of its invocations. Returns `None` if its process has not started yet.
fn describe_worker(worker: WorkerStatus) -> Option<Value> {
    let first = worker.first_invocation.as_ref();
    Some(json!({
        "pid": worker.pid?,
        "version": worker.version,
        "function": first.map(|first| first.function.to_string()),
        "instance": first.map(|first| first.id.to_string()),
        "invocations": worker.invocation_count,
    }))
}

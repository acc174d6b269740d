//! Describes a running cluster for a report: its machines and disks, and the ways between its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use halfmoon_api::Request;
use halfmoon_api::nodes::{Node, NodeRole, Nodes};
use halfmoon_api::status::Status;
use halfmoon_cluster::Gateways;
use halfmoon_cluster::http::Client;
use halfmoon_cluster::output::quorum_text;

use crate::report::page::{Table, digits};

/// How many round trips from the clients to an engine are timed.
const ROUND_TRIPS: usize = 7;
const UNKNOWN: &str = "not known";

/// What the engines have said, each time that they were asked. They tell only a token with the right `admin`.
#[derive(Default)]
pub(crate) struct Survey {
    /// The latest list of the nodes, whoever has made it.
    listed: Option<Nodes>,
    /// The latest list of each engine. Its round trips begin at that engine.
    views: BTreeMap<u32, Nodes>,
    ways: BTreeMap<(End, End), Way>,
    /// The sequencers that were active.
    sequencers: BTreeSet<u32>,
    /// How each engine waits for work.
    waiting: BTreeMap<u32, String>,
    /// Whether lanes over TCP are encrypted.
    has_tls: bool,
    has_https: bool,
}

/// One end of a way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Clients,
    Node(NodeRole, u32),
}

#[derive(Default)]
struct Way {
    /// The transports that a lane has had.
    transports: BTreeSet<String>,
    round_trip: Option<Duration>,
}

impl Survey {
    /// Begins with a list from the metadata store, if there is one.
    pub(crate) fn new(listed: Option<Nodes>) -> Self {
        Self { listed, ..Self::default() }
    }

    /// Adds what all engines say now.
    pub(crate) async fn look(&mut self, gateways: &Gateways) {
        for engine in 0..gateways.cluster().engines() {
            self.look_at(gateways, engine).await;
        }
    }

    /// Adds what the engine with this index says now. Returns its number, if it has answered.
    pub(crate) async fn look_at(&mut self, gateways: &Gateways, engine: usize) -> Option<u32> {
        let admin = gateways.admin(engine)?;
        let status = admin.ask(&Request::status()).await.ok()?;
        let view = admin.ask(&Request::nodes()).await.ok();
        self.add(&status, view);
        self.has_https = gateways.cluster().gateway(engine)?.https.is_some();

        let from_clients = (End::Clients, End::Node(NodeRole::Engine, status.node));
        self.ways.entry(from_clients).or_default().round_trip =
            round_trip(&*gateways.client(engine)?).await;
        Some(status.node)
    }

    fn add(&mut self, status: &Status, view: Option<Nodes>) {
        let engine = End::Node(NodeRole::Engine, status.node);
        self.has_tls = status.tls;
        if let Some(polling) = &status.polling {
            let pinning =
                status.processor.map_or("not pinned".to_owned(), |it| format!("on processor {it}"));
            self.waiting.insert(status.node, format!("{polling}, {pinning}"));
        }
        for lane in &status.transport.lanes {
            let role = NodeRole::from(lane.role.as_str());
            let round_trip = view.as_ref().and_then(|view| round_trip_to(view, &role, lane.node));
            self.add_lane(
                (engine.clone(), End::Node(role, lane.node)),
                &lane.transport,
                round_trip,
            );
        }

        let Some(view) = view else { return };
        self.views.insert(status.node, view.clone());
        if let Some(active) = view.in_charge {
            self.sequencers.insert(active);
            for member in members(&view) {
                let Some(transport) = &member.transport else { continue };
                let ends = (
                    End::Node(NodeRole::Sequencer, active),
                    End::Node(NodeRole::Storage, member.node),
                );
                self.add_lane(ends, transport, self.round_trip_from_sequencer(active, member.node));
            }
        }
        self.listed = Some(view);
    }

    fn add_lane(&mut self, ends: (End, End), transport: &str, round_trip: Option<Duration>) {
        let way = self.ways.entry(ends).or_default();
        way.transports.insert(transport.to_uppercase());
        way.round_trip = round_trip.or(way.round_trip);
    }

    /// The round trip between a sequencer and a member. It is known if an engine shares the sequencer's host.
    fn round_trip_from_sequencer(&self, sequencer: u32, member: u32) -> Option<Duration> {
        self.views.iter().find_map(|(engine, view)| {
            let host_of =
                |role, node| Some(find(view, &role, node)?.address.as_deref()?.rsplit_once(':')?.0);
            let is_beside =
                host_of(NodeRole::Engine, *engine)? == host_of(NodeRole::Sequencer, sequencer)?;
            round_trip_to(view, &NodeRole::Storage, member).filter(|_| is_beside)
        })
    }

    /// The least time of an append of this engine: from it to the sequencer, on to a member, through the
    /// member's flush, and back, for the member that completes a quorum.
    pub(crate) fn append_floor(&self, engine: u32) -> Option<Duration> {
        let view = self.views.get(&engine)?;
        let active = view.in_charge?;
        let to_sequencer = round_trip_to(view, &NodeRole::Sequencer, active)?;

        let through = |member: &Node| {
            let to_member = Duration::from_micros(member.round_trip_us?);
            // If the way between the two is not known, it is at least as long as the difference.
            let between = self.round_trip_from_sequencer(active, member.node);
            let between = between.unwrap_or(to_member.abs_diff(to_sequencer));
            let flush_us = if view.durability == "flush" { member.flush_us? } else { 0 };
            Some((to_sequencer + between + to_member) / 2 + Duration::from_micros(flush_us))
        };
        let mut times: Vec<Duration> = members(view).filter_map(through).collect();
        times.sort_unstable();
        times.get(view.members.len() / 2).copied()
    }

    /// The least round trip from the clients to an engine, and the least time of an append.
    pub(crate) fn floor(&self) -> Option<[Duration; 2]> {
        let of_clients = self.ways.iter().filter(|((from, _), _)| *from == End::Clients);
        let round_trip = of_clients.filter_map(|(_, way)| way.round_trip).min()?;
        Some([round_trip, self.views.keys().filter_map(|engine| self.append_floor(*engine)).min()?])
    }

    /// The transports of the lanes. If there are several, each has its lanes.
    pub(crate) fn transports(&self) -> String {
        let mut lanes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for ((from, to), way) in &self.ways {
            for transport in &way.transports {
                lanes.entry(transport).or_default().push(format!("{from} to {to}"));
            }
        }

        let listed = |(transport, ends): (&&str, &Vec<String>)| match lanes.len() {
            1 => format!("{transport}, on all {} lanes", ends.len()),
            _ => format!("{transport} from {}", ends.join(", ")),
        };
        let all: Vec<String> = lanes.iter().map(listed).collect();
        if all.is_empty() { UNKNOWN.to_owned() } else { all.join("; ") }
    }

    /// The numbers of the sequencers that were active.
    pub(crate) fn sequencers(&self) -> String {
        let mut all = self.sequencers.clone();
        all.extend(self.listed.as_ref().and_then(|listed| listed.in_charge));
        let all: Vec<String> = all.iter().map(u32::to_string).collect();
        if all.is_empty() { UNKNOWN.to_owned() } else { all.join(" and ") }
    }

    /// Describes what an acknowledgement means in the cluster.
    pub(crate) fn durability(&self) -> String {
        let Some(listed) = &self.listed else { return UNKNOWN.to_owned() };
        let quorum = quorum_text(listed.members.len());
        match listed.durability.as_str() {
            "flush" => format!("flush: {quorum} before an acknowledgement"),
            _ => format!("memory of {quorum}"),
        }
    }

    /// A table of the nodes, and one of the ways between them. Empty ones are left out.
    pub(crate) fn tables(&self) -> Vec<Table> {
        let ms = |time: Option<Duration>| {
            time.map(|time| digits(time.as_secs_f64() * 1e3)).unwrap_or_default()
        };

        let nodes = self.listed.iter().flat_map(|listed| &listed.nodes).filter(|node| node.answers);
        let nodes = nodes.map(|node| {
            let note = if node.in_charge == Some(true) { ", active" } else { "" };
            let waiting = self.waiting.get(&node.node).filter(|_| node.role == NodeRole::Engine);
            vec![
                format!("{} {}{note}", node.role, node.node),
                node.address.clone().unwrap_or_default(),
                node.machine.clone().unwrap_or_default(),
                waiting.cloned().unwrap_or_default(),
                ms(node.flush_us.map(Duration::from_micros)),
            ]
        });

        let ways = self.ways.iter().map(|((from, to), way)| {
            let transports = Vec::from_iter(way.transports.iter().cloned()).join(", and also ");
            let transports = match from {
                End::Clients => if self.has_https { "HTTPS" } else { "HTTP" }.to_owned(),
                End::Node(..) if self.has_tls => transports.replace("TCP", "TCP with TLS"),
                End::Node(..) => transports,
            };
            vec![from.to_string(), to.to_string(), transports, ms(way.round_trip)]
        });

        let tables = [
            Table::new(&["node", "address", "machine", "polling"], &["flush, ms"], nodes.collect()),
            Table::new(&["from", "to", "transport"], &["round trip over TCP, ms"], ways.collect()),
        ];
        tables.into_iter().filter(|table| !table.rows.is_empty()).collect()
    }
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Clients => f.write_str("clients"),
            Self::Node(role, node) => write!(f, "{role} {node}"),
        }
    }
}

fn find<'a>(view: &'a Nodes, role: &NodeRole, node: u32) -> Option<&'a Node> {
    view.nodes.iter().find(|known| known.role == *role && known.node == node)
}

fn members(view: &Nodes) -> impl Iterator<Item = &Node> {
    view.nodes.iter().filter(|node| node.member == Some(true))
}

fn round_trip_to(view: &Nodes, role: &NodeRole, node: u32) -> Option<Duration> {
    find(view, role, node)?.round_trip_us.map(Duration::from_micros)
}

/// The shortest of a few health checks.
async fn round_trip(engine: &Client) -> Option<Duration> {
    let mut shortest = Duration::MAX;
    for _ in 0..ROUND_TRIPS {
        let began = Instant::now();
        engine.ask(&Request::health()).await.ok()?;
        shortest = shortest.min(began.elapsed());
    }
    Some(shortest)
}

#[cfg(test)]
mod tests {
    use halfmoon_api::status::{Lane, PeerRole, Transports};

    use super::*;

    fn status(engine: u32, transports: &[&str]) -> Status {
        let lane = |(node, transport): (u32, &&str)| Lane {
            role: PeerRole::Storage,
            node,
            transport: (*transport).to_owned(),
            why: None,
        };
        let lanes = (1..).zip(transports).map(lane).collect();
        let transport = Transports { lanes, ..Transports::default() };
        Status { node: engine, transport, ..Status::default() }
    }

    /// The list of an engine with these round trips to three hosts, in ms. Each host has a member, whose
    /// flush takes 1 ms, and an engine. The first host also has the sequencer.
    fn view(round_trips_ms: [u64; 3]) -> Nodes {
        let on_host = |role, node: u32| Node {
            node,
            member: (role == NodeRole::Storage).then_some(true),
            role,
            address: Some(format!("10.0.0.{}:1", node % 100)),
            round_trip_us: Some(1000 * round_trips_ms[node as usize % 100 - 1]),
            flush_us: Some(1000),
            transport: Some("tcp".to_owned()),
            ..Node::default()
        };
        let mut nodes = vec![on_host(NodeRole::Sequencer, 101)];
        for host in 1..=3 {
            nodes.extend([on_host(NodeRole::Storage, host), on_host(NodeRole::Engine, 200 + host)]);
        }
        let durability = "flush".to_owned();
        Nodes {
            nodes,
            members: vec![1, 2, 3],
            in_charge: Some(101),
            durability,
            ..Nodes::default()
        }
    }

    #[test]
    fn a_lane_that_has_fallen_back_is_named_under_both_transports() {
        let mut survey = Survey::default();
        survey.add(&status(201, &["rdma", "rdma"]), None);
        assert_eq!(survey.transports(), "RDMA, on all 2 lanes");

        survey.add(&status(201, &["rdma", "tcp"]), None);
        assert_eq!(
            survey.transports(),
            "RDMA from engine 201 to storage 1, engine 201 to storage 2; TCP from engine 201 to storage 2"
        );
    }

    #[test]
    fn the_floor_goes_through_the_sequencer_and_the_second_fastest_member() {
        let mut survey = Survey::default();
        survey.add(&status(202, &[]), Some(view([10, 0, 30])));
        assert_eq!(survey.append_floor(202), Some(Duration::from_millis(11)));
        assert_eq!(survey.durability(), "flush: two of three before an acknowledgement");
        assert_eq!(survey.transports(), "TCP, on all 3 lanes");

        // The third engine is 30 ms from the sequencer, and from the second member. That member is not beside
        // the sequencer, which only the first engine can tell.
        survey.add(&status(203, &[]), Some(view([30, 30, 40])));
        assert_eq!(survey.append_floor(203), Some(Duration::from_millis(31)));
        survey.add(&status(201, &[]), Some(view([0, 10, 30])));
        assert_eq!(survey.append_floor(203), Some(Duration::from_millis(36)));
    }

    #[test]
    fn the_durability_names_the_quorum_of_the_members() {
        let survey = Survey::new(Some(Nodes { members: vec![1, 2, 3, 4, 5], ..view([0; 3]) }));
        assert_eq!(survey.durability(), "flush: three of five before an acknowledgement");
    }
}

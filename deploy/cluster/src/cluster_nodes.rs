//! Lists the nodes of a cluster: what the metadata store says about each, and whether the node answers.

mod document;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_api::status::PeerRole;
use halfmoon_api::{Credentials, Error, Request, path};
use halfmoon_meta::versions::{self, Program};
use halfmoon_meta::{ClusterInfo, MemberSet, MetaStore, NodeEntry, cluster, disks, nodes};
use halfmoon_tcp::greet::{Greeter, Next, Reply};
use halfmoon_wire::{Hello, Incarnation, Message, NodeId, NodeStatus, Role};
use hyper::Method;

use crate::engine_server;
use crate::http::{Call, Client, Server};

/// How long a node may take to answer. An answer needs two turns of the node's event loop.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The node number with which this command greets nodes. No real node has it.
const GREETER: NodeId = NodeId(u32::MAX);

/// How many round trips to a node are timed.
const ROUND_TRIPS: usize = 5;

/// What part a node plays in the cluster, and whether it answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The node answers, and has everything that it should have.
    Up,
    /// The node does not answer.
    Down,
    /// A member that has not copied all of the state yet.
    Copying,
    /// The node is not a member, and is ready to become one.
    Spare,
    /// The node is no longer a member, but recoveries or the new member may still need it.
    Leaving,
    /// The node is no longer a member, and its data is not needed any more.
    Left,
}

/// A node, as the metadata store and the node's own answer describe it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownNode {
    /// The node's role.
    pub role: Role,
    /// The node's number.
    pub node: NodeId,
    /// The entry that the node has published, if there is one.
    pub entry: Option<NodeEntry>,
    /// The release and the lane versions of the node's program, if the node has published an entry.
    pub program: Option<Program>,
    /// What part the node plays in the cluster.
    pub state: State,
    /// Whether the node has answered.
    pub answers: bool,
    /// The status that a storage node reports.
    pub status: Option<NodeStatus>,
    /// What was measured of a sequencer or storage node.
    pub pace: Option<Pace>,
    /// Why the node does not answer, if a person has to do something about it.
    pub trouble: Option<String>,
}

/// The way to a node, and to its disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pace {
    /// The shortest round trip from this machine.
    round_trip: Duration,
    /// The median time of the latest writes to the log. It is zero if there has been none.
    flush: Duration,
    /// The transport on which a storage node gets records. It is empty if there is none.
    transport: String,
}

/// The cluster and its nodes, by role and number.
pub struct ClusterNodes {
    /// The cluster, as the metadata store has it.
    pub info: ClusterInfo,
    /// The nodes.
    pub nodes: Vec<KnownNode>,
}

/// The role and the number of a node. Nodes of different roles may have the same number.
type NodeKey = (Role, NodeId);

/// Asks all nodes. Each question goes to all at once, and waits for at most [`ANSWER_WITHIN`].
pub fn list(meta: &Arc<dyn MetaStore>) -> anyhow::Result<ClusterNodes> {
    let info = cluster::read(&**meta)?;
    let published = versions::list(&**meta)?;
    let entries: Vec<NodeEntry> = published.iter().map(|(entry, _)| entry.clone()).collect();
    let nodes_with_disk: BTreeSet<NodeId> = disks::list(&**meta)?.into_iter().collect();
    let answers = greet(info.id(), &entries)?;
    let engines = answering_engines(&entries)?;

    // A spare tells no pace.
    let tells_pace = |entry: &&NodeEntry| {
        let (role, node) = (entry.role(), entry.node());
        let is_at_work = role == Role::Sequencer || info.is_needed(node);
        is_at_work && answers.statuses.contains_key(&(role, node))
    };
    let paced: Vec<&NodeEntry> = entries.iter().filter(tells_pace).collect();
    let mut paces = measure_paces(info.id(), &paced)?;

    // Storage nodes are listed even if they have not published an entry.
    let mut known: BTreeMap<NodeKey, Option<(NodeEntry, Program)>> = BTreeMap::new();
    for node in info.recovery_sets().flat_map(MemberSet::nodes).chain(nodes_with_disk.clone()) {
        known.insert((Role::Storage, node), None);
    }
    for (entry, program) in published {
        known.insert((entry.role(), entry.node()), Some((entry, program)));
    }

    let mut nodes = Vec::new();
    for ((role, node), published) in known {
        let (entry, program) = published.unzip();
        let greeting = answers.statuses.get(&(role, node)).copied();
        let is_answering = greeting.is_some() || engines.contains(&(role, node));
        let state = match role {
            Role::Storage => storage_state(&info, node, is_answering, &nodes_with_disk),
            Role::Sequencer | Role::Engine | Role::Observer if is_answering => State::Up,
            Role::Sequencer | Role::Engine | Role::Observer => State::Down,
        };
        nodes.push(KnownNode {
            role,
            node,
            entry,
            program,
            state,
            answers: is_answering,
            status: greeting.flatten(),
            pace: paces.remove(&(role, node)),
            trouble: answers.troubles.get(&(role, node)).cloned(),
        });
    }

    Ok(ClusterNodes { info, nodes })
}

/// Asks one storage node for its status. `None` if it has published no address, or does not answer.
pub fn storage_status(meta: &dyn MetaStore, node: NodeId) -> anyhow::Result<Option<NodeStatus>> {
    let Some(entry) = nodes::find(meta, Role::Storage, node)? else { return Ok(None) };
    let answers = greet(cluster::read(meta)?.id(), &[entry])?;
    Ok(answers.statuses.into_values().next().flatten())
}

/// Why more than half of the members refuse this process, if they do.
pub(crate) fn refusal_of_members(
    meta: &dyn MetaStore,
    info: &ClusterInfo,
) -> anyhow::Result<Option<String>> {
    let members = info.members.nodes();
    let mut entries = Vec::new();
    for &node in &members {
        entries.extend(nodes::find(meta, Role::Storage, node)?);
    }

    let troubles = greet(info.id(), &entries)?.troubles;
    Ok(troubles.into_values().nth(members.len() / 2))
}

/// A sequencer or a storage node that runs, if there is one. It may speak no version of this release.
pub(crate) fn running_node(meta: &dyn MetaStore, cluster: u128) -> anyhow::Result<Option<NodeKey>> {
    let Answers { statuses, troubles } = greet(cluster, &nodes::list(meta)?)?;
    Ok(statuses.into_keys().chain(troubles.into_keys()).next())
}

fn storage_state(
    info: &ClusterInfo,
    node: NodeId,
    is_answering: bool,
    nodes_with_disk: &BTreeSet<NodeId>,
) -> State {
    if info.members.nodes().contains(&node) {
        match (is_answering, info.has_state(node)) {
            (true, true) => State::Up,
            (true, false) => State::Copying,
            (false, _) => State::Down,
        }
    } else if info.is_needed(node) {
        State::Leaving
    } else if nodes_with_disk.contains(&node) {
        State::Left
    } else if is_answering {
        State::Spare
    } else {
        State::Down
    }
}

/// What sequencers and storage nodes have answered.
struct Answers {
    /// The nodes that answer. A storage node also sends its status.
    statuses: BTreeMap<NodeKey, Option<NodeStatus>>,
    /// Why the other nodes do not answer, if a person has to do something about it.
    troubles: BTreeMap<NodeKey, String>,
}

/// Greets all sequencers and storage nodes, and waits for their answers.
fn greet(cluster: u128, entries: &[NodeEntry]) -> anyhow::Result<Answers> {
    let peers: Vec<&NodeEntry> =
        entries.iter().filter(|entry| entry.role() != Role::Engine).collect();
    let addresses: Vec<String> = peers.iter().map(|entry| entry.address.to_string()).collect();

    let mut statuses = BTreeMap::new();
    let mut greeter = greeter(cluster)?;
    greeter.greet(&addresses, ANSWER_WITHIN, |index, heard| {
        let (role, node) = (peers[index].role(), peers[index].node());
        match heard {
            Reply::Hello(hello) => {
                // Another node may listen at this address by now.
                let is_peer = Hello::parse(hello).is_ok_and(|hello| {
                    (hello.cluster, hello.role, hello.node) == (cluster, role, node)
                });
                if is_peer && role == Role::Storage {
                    return Next::Ask(Message::AskStatus.to_bytes());
                }
                if is_peer {
                    statuses.insert((role, node), None);
                }
                Next::Done
            }
            Reply::Message(bytes) => {
                let Ok(Message::Status(status)) = Message::parse(bytes) else { return Next::Wait };
                statuses.insert((role, node), Some(status));
                Next::Done
            }
        }
    })?;

    let mut troubles = BTreeMap::new();
    for (entry, address) in peers.iter().zip(&addresses) {
        if let Some(reason) = greeter.refused(address) {
            troubles.insert((entry.role(), entry.node()), reason.to_string());
        }
    }
    Ok(Answers { statuses, troubles })
}

fn greeter(cluster: u128) -> anyhow::Result<Greeter> {
    let hello = Hello { cluster, role: Role::Observer, node: GREETER, incarnation: Incarnation(0) };
    Ok(Greeter::new(&hello.to_bytes())?)
}

/// Asks these nodes for their pace a few times, and times their answers.
fn measure_paces(cluster: u128, peers: &[&NodeEntry]) -> anyhow::Result<BTreeMap<NodeKey, Pace>> {
    let addresses: Vec<String> = peers.iter().map(|entry| entry.address.to_string()).collect();
    let mut asked: Vec<Vec<Instant>> = vec![Vec::new(); peers.len()];
    let mut paces: BTreeMap<NodeKey, Pace> = BTreeMap::new();

    greeter(cluster)?.greet(&addresses, ANSWER_WITHIN, |index, heard| {
        if let Reply::Message(bytes) = heard {
            let (Ok(Message::Pace { flush_ns, transport }), Some(asked_at)) =
                (Message::parse(bytes), asked[index].last())
            else {
                return Next::Wait;
            };
            let key = (peers[index].role(), peers[index].node());
            let shortest = paces.get(&key).map_or(Duration::MAX, |pace| pace.round_trip);
            let (round_trip, flush) =
                (shortest.min(asked_at.elapsed()), Duration::from_nanos(flush_ns));
            paces.insert(key, Pace { round_trip, flush, transport: transport.to_owned() });
        }

        if asked[index].len() == ROUND_TRIPS {
            return Next::Done;
        }
        asked[index].push(Instant::now());
        Next::Ask(Message::AskPace.to_bytes())
    })?;
    Ok(paces)
}

/// Asks all engines at once. Returns those that answer.
fn answering_engines(entries: &[NodeEntry]) -> anyhow::Result<BTreeSet<NodeKey>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut asked = tokio::task::JoinSet::new();
        for entry in entries {
            if let Some(server) = server(entry) {
                let key = (entry.role(), entry.node());
                asked.spawn(async move { answers(server).await.then_some(key) });
            }
        }
        Ok(asked.join_all().await.into_iter().flatten().collect())
    })
}

/// What an engine says of its connections to storage nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lanes {
    /// The storage nodes that the engine is connected to.
    To(Vec<NodeId>),
    /// The engine refuses to tell, for this reason.
    Refused(String),
    /// The engine does not answer.
    Unknown,
}

/// Asks an engine which storage nodes it is connected to. In a cluster with tokens, this needs a token with
/// the right `read`.
pub async fn storage_lanes(engine: &NodeEntry, credentials: &Credentials) -> Lanes {
    let address = engine.admin.or(engine.gateway);
    let server = address.and_then(|address| engine_server(credentials, engine, address).ok());
    let Some(server) = server else { return Lanes::Unknown };
    match Client::new(server).ask(&Request::status().timeout(ANSWER_WITHIN)).await {
        Ok(status) => {
            let lanes = status.transport.lanes.iter();
            let to_storage = lanes.filter(|lane| lane.role == PeerRole::Storage);
            Lanes::To(to_storage.map(|lane| NodeId(lane.node)).collect())
        }
        Err(Error::Answered(reply)) => Lanes::Refused(reply.problem.message),
        Err(Error::NotSent(_) | Error::Unknown { .. }) => Lanes::Unknown,
    }
}

/// The HTTP server of an engine. `None`: the node has none, or cannot be asked from here.
fn server(engine: &NodeEntry) -> Option<Server> {
    engine_server(&Credentials::own(), engine, engine.gateway?).ok()
}

/// Whether an engine answers at all. An engine that cannot reach the log at the moment counts, too.
async fn answers(server: Server) -> bool {
    let (method, path, body) = (Method::GET, path::HEALTH, Bytes::new());
    let call = Call { method, path, headers: &[], body, timeout: ANSWER_WITHIN };
    Client::new(server).send(call).await.is_ok()
}

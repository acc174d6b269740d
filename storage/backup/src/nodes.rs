//! Connections to the storage nodes of a cluster.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use halfmoon_meta::{ClusterInfo, MetaStore, nodes as meta_nodes};
use halfmoon_reactor::{Options, Reactor, SharedReactor};
use halfmoon_tcp::Tcp;
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId};
use halfmoon_wire::{Epoch, Hello, Incarnation, Message, NodeId, Role, StateRequest};

use crate::BackupError;
use crate::limits::CONNECT_TIMEOUT;

/// The node id with which a backup introduces itself to storage nodes. No real node has this id.
const OWN_ID: NodeId = NodeId(u32::MAX);

/// Connections to the storage nodes that answer.
pub(crate) struct Nodes {
    reactor: SharedReactor,
    endpoint: Endpoint<Tcp>,
    lanes: BTreeMap<LaneId, Lane>,
    /// What has arrived and was not handled yet.
    events: VecDeque<NodeEvent>,
    /// For each node whose connection has ended: the reason, if an operator has to act on it.
    problems: BTreeMap<NodeId, String>,
    last_token: u64,
}

/// A connection to one storage node.
struct Lane {
    /// The node that should answer.
    node: NodeId,
    /// Whether that node has answered.
    is_up: bool,
}

/// Something that a backup has to handle.
pub(crate) enum NodeEvent {
    /// A message has arrived.
    Message(LaneId, Vec<u8>),
    /// The connection has ended.
    Down(LaneId),
}

impl Nodes {
    /// Connects to the members of a cluster. Returns once each of them has answered or failed, or after
    /// [`CONNECT_TIMEOUT`]. The returned list has one message for each member that is not connected, with
    /// the reason.
    pub(crate) fn connect(
        meta: &dyn MetaStore,
        info: &ClusterInfo,
    ) -> Result<(Self, Vec<String>), BackupError> {
        let reactor = Reactor::shared(Options::default())?;
        let hello = Hello {
            cluster: info.id(),
            role: Role::Observer,
            node: OWN_ID,
            incarnation: Incarnation(0),
        };
        let options = EndpointOptions::new(hello.to_bytes());
        let mut nodes = Self {
            endpoint: Endpoint::new(Tcp::of_process(reactor.clone()), options),
            reactor,
            lanes: BTreeMap::new(),
            events: VecDeque::new(),
            problems: BTreeMap::new(),
            last_token: 0,
        };

        for node in info.members.nodes() {
            let Some(entry) = meta_nodes::find(meta, Role::Storage, node)? else { continue };
            if let Ok(lane) = nodes.endpoint.dial(&entry.address.to_string()) {
                nodes.lanes.insert(lane, Lane { node, is_up: false });
            }
        }

        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while nodes.lanes.values().any(|lane| !lane.is_up) && Instant::now() < deadline {
            nodes.turn(deadline)?;
        }
        nodes.events.clear();
        nodes.close_unanswered();

        let missing = nodes.missing(info);
        Ok((nodes, missing))
    }

    /// Closes the lanes on which no node has answered.
    fn close_unanswered(&mut self) {
        let Self { endpoint, lanes, .. } = self;
        lanes.retain(|id, lane| {
            if !lane.is_up {
                endpoint.close(*id);
            }
            lane.is_up
        });
    }

    /// Lists the members that are not connected, each with the reason.
    fn missing(&self, info: &ClusterInfo) -> Vec<String> {
        let mut missing = Vec::new();
        for node in info.members.nodes() {
            if self.lanes.values().any(|lane| lane.node == node) {
                continue;
            }
            missing.push(match self.problems.get(&node) {
                Some(problem) => format!("{node}: {problem}"),
                None => format!("{node} does not answer"),
            });
        }
        missing
    }

    /// Lists the nodes that are connected, each with its lane.
    pub(crate) fn connected(&self) -> Vec<(NodeId, LaneId)> {
        self.lanes.iter().map(|(id, lane)| (lane.node, *id)).collect()
    }

    /// Returns a token for a request. An answer has the token of its request.
    pub(crate) const fn new_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Sends a request to the state store of a node. Returns its token.
    pub(crate) fn ask_state(&mut self, lane: LaneId, request: StateRequest<'_>) -> u64 {
        let token = self.new_token();
        // A backup asks only about snapshots (see `cut.rs`), and these belong to no epoch.
        let epoch = Epoch(0);
        self.send(lane, &Message::State { token, epoch, request }.to_bytes());
        token
    }

    /// Sends a message. If the lane does not accept it, the lane is down, and an event says so.
    pub(crate) fn send(&mut self, lane: LaneId, message: &[u8]) {
        self.endpoint.send(lane, &[message]).ok();
        self.endpoint.flush();
    }

    /// Returns the next event, or `None` if there is none before the deadline.
    pub(crate) fn next(&mut self, deadline: Instant) -> Result<Option<NodeEvent>, BackupError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            self.turn(deadline)?;
            if self.events.is_empty() && Instant::now() >= deadline {
                return Ok(None);
            }
        }
    }

    /// Polls the endpoint, and queues its events. If nothing has arrived, waits for something until the
    /// deadline.
    pub(crate) fn turn(&mut self, deadline: Instant) -> Result<(), BackupError> {
        let Self { endpoint, lanes, events, problems, .. } = self;
        let turn = endpoint.poll(&mut |event| match event {
            Event::Up { lane, hello, .. } => {
                if let Some(lane) = lanes.get_mut(&lane) {
                    // A different node may be listening at the address by now.
                    lane.is_up = Hello::parse(hello)
                        .is_ok_and(|hello| hello.role == Role::Storage && hello.node == lane.node);
                }
            }
            Event::Message { lane, bytes } => {
                events.push_back(NodeEvent::Message(lane, bytes.to_vec()));
            }
            Event::Down { lane, reason } => {
                if let Some(Lane { node, .. }) = lanes.remove(&lane) {
                    if reason.needs_operator() {
                        problems.insert(node, reason.to_string());
                    }
                    events.push_back(NodeEvent::Down(lane));
                }
            }
            Event::Written { .. } | Event::Room { .. } => {}
        });

        let has_arrived = turn.more || turn.events > 0;
        let wait = if has_arrived {
            Duration::ZERO
        } else {
            deadline.saturating_duration_since(Instant::now())
        };
        self.reactor.borrow_mut().wait(wait)?;
        Ok(())
    }
}

//! The lanes to the storage nodes. The sequencer dials them, and dials again after a failure.
//!
//! A node is *sealed* once it has promised the sequencer's epoch.

use halfmoon_transport::LaneId;
use halfmoon_wire::NodeId;

use crate::host::StorageStatus;

/// The pause before a storage node is dialled again, in ns. It doubles with each failure in a row.
const BACKOFF_MIN_NS: u64 = 5_000_000;

/// The longest pause, in ns.
const BACKOFF_MAX_NS: u64 = 500_000_000;

/// The longest pause while no quorum is connected, in ns. Appends wait then. And a storage node that has
/// started should hear the active sequencer before it counts that as lost.
const BACKOFF_WITHOUT_QUORUM_MAX_NS: u64 = 100_000_000;

/// The pause is doubled at most this many times, so that it does not overflow.
const DOUBLINGS_MAX: u32 = 16;

/// A storage node, and the lane to it.
#[derive(Debug)]
struct StorageNode {
    node: NodeId,
    state: State,
    /// The number of failures in a row.
    failures: u32,
}

/// The state of the lane to a storage node.
#[derive(Clone, Copy, Debug)]
enum State {
    /// The address has to be looked up later.
    Waiting { lookup_at_ns: u64 },
    /// The address is being looked up in the metadata store.
    LookingUp,
    /// The node was dialled, and the lane is not up yet.
    Dialling(LaneId),
    /// The lane is up, and the node is not sealed.
    Up(LaneId),
    /// The lane is up, and the node is sealed.
    Sealed(LaneId),
}

/// The lanes to all storage nodes.
#[derive(Debug)]
pub(crate) struct StorageLanes {
    nodes: Vec<StorageNode>,
}

impl StorageLanes {
    pub(crate) const fn new() -> Self {
        Self { nodes: Vec::new() }
    }

    /// Sets the nodes. Returns the lanes to those that are no longer among them.
    pub(crate) fn set_nodes(&mut self, nodes: &[NodeId]) -> Vec<LaneId> {
        let gone = self.nodes.extract_if(.., |known| !nodes.contains(&known.node));
        let lanes_to_gone = gone.filter_map(|node| node.lane()).collect();
        for node in nodes {
            if !self.nodes.iter().any(|known| known.node == *node) {
                let state = State::Waiting { lookup_at_ns: 0 };
                self.nodes.push(StorageNode { node: *node, state, failures: 0 });
            }
        }
        lanes_to_gone
    }

    /// Lists the lanes that are up, and whose nodes are not sealed.
    pub(crate) fn unsealed_lanes(&self) -> Vec<LaneId> {
        let unsealed =
            |node: &StorageNode| if let State::Up(lane) = node.state { Some(lane) } else { None };
        self.nodes.iter().filter_map(unsealed).collect()
    }

    /// Lists the lanes to all sealed nodes.
    pub(crate) fn sealed_lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.nodes.iter().filter_map(StorageNode::sealed_lane)
    }

    /// The lane to a node, if it is sealed.
    pub(crate) fn sealed_lane_to(&self, node: NodeId) -> Option<LaneId> {
        self.nodes.iter().find(|known| known.node == node)?.sealed_lane()
    }

    /// The node for which this lane was dialled.
    pub(crate) fn node_on(&self, lane: LaneId) -> Option<NodeId> {
        self.nodes.iter().find(|known| known.lane() == Some(lane)).map(|known| known.node)
    }

    /// Lists all nodes, each with its lane, which may still be coming up.
    pub(crate) fn all(&self) -> impl Iterator<Item = (NodeId, Option<LaneId>)> + '_ {
        self.nodes.iter().map(|known| (known.node, known.lane()))
    }

    /// Whether more than half of the nodes are connected.
    fn has_quorum(&self) -> bool {
        let is_up = |node: &&StorageNode| matches!(node.state, State::Up(_) | State::Sealed(_));
        self.nodes.iter().filter(is_up).count() > self.nodes.len() / 2
    }

    /// Returns a node whose address has to be looked up now.
    pub(crate) fn next_lookup(&mut self, now_ns: u64) -> Option<NodeId> {
        let is_due = |node: &&mut StorageNode| {
            node.lookup_at_ns().is_some_and(|lookup_at_ns| lookup_at_ns <= now_ns)
        };
        let due = self.nodes.iter_mut().find(is_due)?;
        due.state = State::LookingUp;
        Some(due.node)
    }

    /// The time of the next lookup, in ns.
    pub(crate) fn next_lookup_ns(&self) -> Option<u64> {
        self.nodes.iter().filter_map(StorageNode::lookup_at_ns).min()
    }

    /// Whether the address of this node is being looked up.
    pub(crate) fn is_looking_up(&self, node: NodeId) -> bool {
        let is_looked_up =
            |known: &StorageNode| known.node == node && matches!(known.state, State::LookingUp);
        self.nodes.iter().any(is_looked_up)
    }

    /// Notes the lane on which a node was dialled.
    pub(crate) fn note_dialled(&mut self, node: NodeId, lane: LaneId) {
        self.set_state(node, State::Dialling(lane));
    }

    /// Notes that the lane to a node is up.
    pub(crate) fn note_up(&mut self, node: NodeId, lane: LaneId) {
        self.set_state(node, State::Up(lane));
    }

    /// Notes that the node on this lane has promised the epoch.
    pub(crate) fn note_sealed(&mut self, lane: LaneId) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.lane() == Some(lane)) {
            node.state = State::Sealed(lane);
        }
    }

    /// Notes that a node could not be found or dialled, or that its lane is down.
    pub(crate) fn note_failure(&mut self, now_ns: u64, node: NodeId) {
        let longest_ns =
            if self.has_quorum() { BACKOFF_MAX_NS } else { BACKOFF_WITHOUT_QUORUM_MAX_NS };
        if let Some(node) = self.nodes.iter_mut().find(|known| known.node == node) {
            let pause_ns = BACKOFF_MIN_NS.saturating_mul(1 << node.failures.min(DOUBLINGS_MAX));
            let lookup_at_ns = now_ns.saturating_add(pause_ns.min(longest_ns));
            node.failures = node.failures.saturating_add(1);
            node.state = State::Waiting { lookup_at_ns };
        }
    }

    /// Notes that a node works. Its next failure is the first one in a row.
    pub(crate) fn note_success(&mut self, node: NodeId) {
        if let Some(node) = self.nodes.iter_mut().find(|known| known.node == node) {
            node.failures = 0;
        }
    }

    /// Lists all nodes for the status.
    pub(crate) fn status(&self) -> Vec<StorageStatus> {
        let status = |node: &StorageNode| StorageStatus {
            node: node.node,
            has_promised: node.sealed_lane().is_some(),
        };
        self.nodes.iter().map(status).collect()
    }

    fn set_state(&mut self, node: NodeId, state: State) {
        if let Some(node) = self.nodes.iter_mut().find(|known| known.node == node) {
            node.state = state;
        }
    }
}

impl StorageNode {
    /// The lane to the node, which may still be coming up.
    fn lane(&self) -> Option<LaneId> {
        match self.state {
            State::Dialling(lane) | State::Up(lane) | State::Sealed(lane) => Some(lane),
            State::Waiting { .. } | State::LookingUp => None,
        }
    }

    /// The time at which the address has to be looked up, in ns.
    fn lookup_at_ns(&self) -> Option<u64> {
        if let State::Waiting { lookup_at_ns } = self.state { Some(lookup_at_ns) } else { None }
    }

    fn sealed_lane(&self) -> Option<LaneId> {
        if let State::Sealed(lane) = self.state { Some(lane) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_between_two_lookups_of_a_node_doubles_up_to_a_limit() {
        let node = NodeId(4);
        let mut storage_lanes = StorageLanes::new();
        storage_lanes.set_nodes(&[node, NodeId(5), NodeId(6)]);
        storage_lanes.note_up(NodeId(5), LaneId::from_raw(1));
        storage_lanes.note_up(NodeId(6), LaneId::from_raw(2));

        let (mut now_ns, mut pauses) = (0, Vec::new());
        for _ in 0..10 {
            assert_eq!(storage_lanes.next_lookup(now_ns), Some(node));
            assert_eq!(storage_lanes.next_lookup(u64::MAX), None, "it is being looked up");
            storage_lanes.note_failure(now_ns, node);
            let next_ns = storage_lanes.next_lookup_ns().unwrap();
            assert_eq!(storage_lanes.next_lookup(next_ns - 1), None, "it is too soon");
            pauses.push(next_ns - now_ns);
            now_ns = next_ns;
        }
        assert_eq!((pauses[0], pauses[1]), (BACKOFF_MIN_NS, 2 * BACKOFF_MIN_NS));
        assert_eq!(pauses[9], BACKOFF_MAX_NS);

        storage_lanes.note_dialled(NodeId(5), LaneId::from_raw(3));
        storage_lanes.note_failure(now_ns, node);
        assert_eq!(storage_lanes.next_lookup_ns(), Some(now_ns + BACKOFF_WITHOUT_QUORUM_MAX_NS));
    }
}

//! Links: the peers that a client dials, and the state of the lane to each. This file handles the links to
//! storage nodes. The module `sequencers` handles the links to sequencers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_transport::{
    Access, DownReason, Endpoint, HeapMemory, LaneId, Memory, RegionId, Transport,
};
use halfmoon_wire::{Epoch, Hello, Incarnation, Message, NodeId, Role, SeqNum, broken};

use super::Session;
use crate::core::{Backoff, Core, Member};
use crate::directory::{Addresses, Directory};
use crate::requests::Peer;

/// A peer that is dialled for as long as the client lives.
pub(super) struct Link {
    state: LinkState,
    backoff: Backoff,
    /// The address that was dialled last.
    address: String,
}

enum LinkState {
    Down { retry_at_ns: u64 },
    Dialling(LaneId),
    Up(LaneId),
}

/// The link to a storage node.
pub(super) struct StorageLink {
    pub(super) node: NodeId,
    pub(super) link: Link,
    /// The incarnation that has last answered.
    incarnation: Incarnation,
    /// The place in this client's memory where the node writes its watermarks; `None` until the node was
    /// told.
    watermarks: Option<WatermarkPlace>,
}

/// The memory where a storage node writes its watermarks of one epoch.
struct WatermarkPlace {
    epoch: Epoch,
    region: RegionId,
    /// One word, which holds the last watermark.
    memory: Arc<HeapMemory>,
    /// The watermark that was read last.
    last_read: u64,
}

impl Default for Link {
    fn default() -> Self {
        let state = LinkState::Down { retry_at_ns: 0 };
        Self { state, backoff: Backoff::of_dials(), address: String::new() }
    }
}

impl Link {
    /// The lane, whether it is up or still being dialled.
    pub(super) fn lane(&self) -> Option<LaneId> {
        match self.state {
            LinkState::Down { .. } => None,
            LinkState::Dialling(lane) | LinkState::Up(lane) => Some(lane),
        }
    }

    /// The lane, if it is up.
    pub(super) fn lane_up(&self) -> Option<LaneId> {
        match self.state {
            LinkState::Up(lane) => Some(lane),
            LinkState::Down { .. } | LinkState::Dialling(_) => None,
        }
    }

    /// When the peer is to be dialled again, in ns. `None`: there is a lane.
    pub(super) fn retry_at_ns(&self) -> Option<u64> {
        match self.state {
            LinkState::Down { retry_at_ns } => Some(retry_at_ns),
            LinkState::Dialling(_) | LinkState::Up(_) => None,
        }
    }

    /// Forgets earlier failures, so that the next pause is short.
    pub(super) fn forget_failures(&mut self) {
        self.backoff = Backoff::of_dials();
    }

    /// Notes that the lane is up.
    pub(super) fn set_up(&mut self, lane: LaneId) {
        self.state = LinkState::Up(lane);
    }

    /// Whether this address was dialled last.
    pub(super) fn is_at(&self, address: &str) -> bool {
        self.address == address
    }

    /// Notes that the lane is down. The peer is dialled again at `at_ns`.
    pub(super) fn redial_at(&mut self, at_ns: u64) {
        self.state = LinkState::Down { retry_at_ns: at_ns };
    }

    /// Forgets earlier failures. If there is no lane, the next turn dials the peer.
    pub(super) fn redial_soon(&mut self) {
        self.forget_failures();
        if let LinkState::Down { retry_at_ns } = &mut self.state {
            *retry_at_ns = 0;
        }
    }

    /// Takes note of the peer's present address. If it is new and there is no lane, the next turn dials the
    /// peer.
    pub(super) fn note_address(&mut self, address: &str) {
        if self.address != address
            && let LinkState::Down { retry_at_ns } = &mut self.state
        {
            *retry_at_ns = 0;
        }
    }

    /// Notes that the lane is down, or that the peer could not be dialled. A longer pause follows each time.
    pub(super) fn failed(&mut self, core: &Core) {
        let pause_ns = self.backoff.next_ns(core);
        let retry_at_ns = core.executor.now_ns().saturating_add(pause_ns);
        self.state = LinkState::Down { retry_at_ns };
    }

    /// Dials the peer. Without an address, this counts as a failure.
    #[cold]
    pub(super) fn dial<T: Transport>(
        &mut self,
        core: &Core,
        address: Option<&str>,
        endpoint: &mut Endpoint<T>,
    ) {
        let Some(address) = address else { return self.failed(core) };
        address.clone_into(&mut self.address);
        match endpoint.dial(address) {
            Ok(lane) => self.state = LinkState::Dialling(lane),
            Err(error) => {
                tracing::warn!(%error, address, "cannot dial");
                self.failed(core);
            }
        }
    }
}

impl StorageLink {
    fn new(node: NodeId) -> Self {
        Self { node, link: Link::default(), incarnation: Incarnation(0), watermarks: None }
    }

    /// The watermark that the node has written since the last call, with its epoch.
    #[inline]
    pub(super) fn new_watermark(&mut self) -> Option<(Epoch, SeqNum)> {
        let place = self.watermarks.as_mut()?;
        let watermark = u64::from_le(place.memory.words().first()?.load(Ordering::Acquire));
        if watermark == place.last_read {
            return None;
        }
        place.last_read = watermark;
        Some((place.epoch, SeqNum(watermark)))
    }
}

impl<D: Directory> Session<D> {
    /// The peer on a lane, once it has introduced itself.
    pub(super) fn peer(&self, lane: LaneId) -> Option<Peer> {
        if self.sequencers.active() == Some(lane) {
            return Some(Peer::Sequencer);
        }
        let storage = self.storage.iter().find(|storage| storage.link.lane_up() == Some(lane))?;
        Some(Peer::Storage(storage.node))
    }

    /// Stores the addresses that the directory has found, and updates the links.
    #[cold]
    pub(super) fn learn<T: Transport>(&mut self, addresses: Addresses, endpoint: &mut Endpoint<T>) {
        self.core.lane_version.set(self.core.lane_version.get().max(addresses.version));
        self.learn_sequencers(&addresses.sequencers, endpoint);

        for (node, address) in &addresses.storage {
            let storage = self.storage.iter_mut().find(|storage| storage.node == *node);
            if let (Some(storage), Some(address)) = (storage, address) {
                storage.link.note_address(address);
            }
        }

        // The directory's list of members counts only until a sequencer has named the members in its welcome.
        if self.core.epoch() == Epoch(0) {
            let members: Vec<_> = addresses.storage.iter().map(|(node, _)| *node).collect();
            self.set_members(&members);
        }

        self.addresses = addresses;
        self.leave_earlier_twins();
    }

    /// Closes the lanes to storage nodes whose disk marks belong to later processes. Such a node goes on if
    /// it cannot reach the metadata store.
    fn leave_earlier_twins(&mut self) {
        let is_earlier = |storage: &&StorageLink| {
            let mut marked = self.addresses.marked.iter();
            marked.any(|(node, later)| *node == storage.node && *later > storage.incarnation)
                && !broken!(EarlierTwinUsed)
        };
        let earlier = self.storage.iter().filter(is_earlier);
        self.to_close.extend(earlier.filter_map(|storage| storage.link.lane_up()));
    }

    /// Sets the nodes that hold the log and the state.
    pub(super) fn set_members(&mut self, members: &[NodeId]) {
        let gone = self.storage.extract_if(.., |storage| !members.contains(&storage.node));
        self.to_close.extend(gone.filter_map(|storage| storage.link.lane()));

        for node in members {
            if !self.storage.iter().any(|storage| storage.node == *node) {
                self.storage.push(StorageLink::new(*node));
            }
        }

        let mut outboxes = self.core.outboxes.borrow_mut();
        let gone: Vec<_> =
            outboxes.members.extract_if(.., |known| !members.contains(&known.node)).collect();
        for node in members {
            if outboxes.member(*node).is_none() {
                outboxes.members.push(Member::new(*node));
            }
        }

        outboxes.change();
        drop(outboxes);

        // Members that are gone answer no requests.
        for member in gone {
            self.core.requests.borrow_mut().end_all_to(Peer::Storage(member.node));
        }
    }

    /// Dials the peers that are due.
    pub(super) fn dial<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        self.dial_sequencers(endpoint);

        let Self { core, addresses, storage, directory, .. } = self;
        let now_ns = core.executor.now_ns();
        let mut lacks_address = false;
        for StorageLink { node, link, .. } in storage {
            if link.retry_at_ns().is_none_or(|at_ns| at_ns > now_ns) {
                continue;
            }
            let entry = addresses.storage.iter().find(|(known, _)| known == node);
            let address = entry.and_then(|(_, address)| address.as_deref());
            lacks_address |= address.is_none();
            link.dial(core, address, endpoint);
        }

        if lacks_address {
            directory.ask();
        }
    }

    /// Tells each storage node where to write its watermarks. Each epoch has a place of its own.
    pub(super) fn tell_watermark_places<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        let epoch = self.core.epoch();
        if epoch == Epoch(0) {
            return;
        }

        for storage in &mut self.storage {
            let Some(lane) = storage.link.lane_up() else { continue };
            if storage.watermarks.as_ref().is_some_and(|place| place.epoch == epoch) {
                continue;
            }
            if let Some(old) = storage.watermarks.take() {
                endpoint.withdraw(old.region);
            }

            let memory = Arc::new(HeapMemory::new(size_of::<u64>()));
            let region = match endpoint.expose(memory.clone(), Access::Lane(lane)) {
                Ok(region) => region,
                Err(error) => {
                    let node = storage.node;
                    tracing::warn!(%error, %node, "there is no memory for watermarks");
                    endpoint.close(lane);
                    continue;
                }
            };

            let message = Message::WatermarkHere { epoch, region: region.0 };
            if self.core.say(Peer::Storage(storage.node), &message) {
                let place = WatermarkPlace { epoch, region, memory, last_read: 0 };
                storage.watermarks = Some(place);
            } else {
                // A node that takes no messages would never learn where to write.
                endpoint.withdraw(region);
                endpoint.close(lane);
            }
        }
    }

    /// Handles a new lane. The peer's hello shows whether it is the node that was dialled.
    #[cold]
    pub(super) fn up(&mut self, lane: LaneId, hello: &[u8], dialled: bool) {
        if !dialled {
            return self.follower_up(lane, hello);
        }
        let expected = self.dialled_node(lane);
        let Some((role, node)) = expected.filter(|peer| self.is_hello_of(hello, *peer)) else {
            self.to_close.push(lane);
            return;
        };

        if role == Role::Storage {
            if let Some(storage) = self.storage.iter_mut().find(|storage| storage.node == node) {
                storage.link.set_up(lane);
                storage.link.forget_failures();
                storage.incarnation =
                    Hello::parse(hello).map_or(Incarnation(0), |it| it.incarnation);
                storage.watermarks = None;
            }
            self.core.lane_up(Peer::Storage(node));
            self.leave_earlier_twins();
        } else if role == Role::Engine {
            self.source.note_up(lane);
        } else {
            self.sequencer_up(lane);
        }
    }

    /// Handles a lane that a peer has dialled. Only an engine of this cluster may do that.
    fn follower_up(&mut self, lane: LaneId, hello: &[u8]) {
        let is_engine = |hello: &Hello| (hello.cluster, hello.role) == (self.cluster, Role::Engine);
        let engine = Hello::parse(hello).ok().filter(is_engine);
        if !engine.is_some_and(|engine| self.followers.add(engine.node, lane)) {
            self.to_close.push(lane);
        }
    }

    /// Handles the end of a lane.
    #[cold]
    pub(super) fn down(&mut self, lane: LaneId, reason: &DownReason) {
        self.followers.remove(lane);
        if self.source.is_on(lane) {
            if reason.needs_operator() {
                tracing::warn!(%reason, "the forwarder cannot be used");
            }
            return self.leave_forwarder();
        }

        let peer = if self.sequencer_down(lane) {
            Peer::Sequencer
        } else {
            let mut all = self.storage.iter_mut();
            let Some(storage) = all.find(|storage| storage.link.lane() == Some(lane)) else {
                return;
            };
            storage.link.failed(&self.core);
            // The region of the watermarks has ended with the lane.
            storage.watermarks = None;
            let peer = Peer::Storage(storage.node);
            self.core.lane_lost(peer);
            peer
        };

        if reason.needs_operator() {
            tracing::warn!(?peer, %reason, "a peer cannot be used");
        } else {
            tracing::debug!(?peer, %reason, "a lane is down");
        }

        self.directory.ask();
    }

    /// The node that was dialled on a lane.
    fn dialled_node(&self, lane: LaneId) -> Option<(Role, NodeId)> {
        if let Some(node) = self.sequencers.node_of(lane) {
            return Some((Role::Sequencer, node));
        }
        if let Some((node, _)) = self.source.lane().filter(|(_, own)| *own == lane) {
            return Some((Role::Engine, node));
        }
        let storage = self.storage.iter().find(|storage| storage.link.lane() == Some(lane))?;
        Some((Role::Storage, storage.node))
    }

    /// Whether a hello comes from the given node of this cluster.
    fn is_hello_of(&self, hello: &[u8], (role, node): (Role, NodeId)) -> bool {
        match Hello::parse(hello) {
            Ok(hello) => {
                let is_right =
                    (hello.cluster, hello.role, hello.node) == (self.cluster, role, node);
                if !is_right {
                    tracing::warn!(?hello, ?role, %node, "another node answers at this address");
                }
                is_right
            }
            Err(error) => {
                tracing::warn!(%error, ?role, %node, "a node's hello does not parse");
                false
            }
        }
    }
}

//! The lanes to the sequencers: the active one and the standbys.
//!
//! There is a lane to each sequencer that has published its address. Standbys are silent. When a sequencer
//! becomes active, it sends a *welcome*: a message that names its epoch, and says where the log begins. A
//! client follows the sequencer whose welcome has the highest epoch. So a takeover needs neither a look-up
//! nor a dial. The takeover works even if the old sequencer has not died, and only hangs.

use halfmoon_transport::{Endpoint, LaneId, Transport};
use halfmoon_wire::NodeId;

use super::links::Link;
use super::{Session, earliest};
use crate::core::{Core, SequencerLane};
use crate::directory::Directory;
use crate::requests::Peer;

/// How often the directory is asked while no sequencer is active, in ns.
const ASK_EVERY_NS: u64 = 32_000_000;

/// The pause before a standby is dialled again while another sequencer is active, in ns.
const IDLE_PAUSE_NS: u64 = 1_000_000_000;

/// The known sequencers.
#[derive(Default)]
pub(super) struct Sequencers {
    links: Vec<SequencerLink>,
    /// The lane to the active sequencer.
    active: Option<LaneId>,
    /// When the directory is next asked, in ns, while no sequencer is active.
    ask_at_ns: u64,
}

struct SequencerLink {
    node: NodeId,
    link: Link,
}

impl Sequencers {
    /// The lane to the active sequencer.
    pub(super) const fn active(&self) -> Option<LaneId> {
        self.active
    }

    /// Whether this lane leads to a sequencer and is up.
    pub(super) fn is_up(&self, lane: LaneId) -> bool {
        self.links.iter().any(|sequencer| sequencer.link.lane_up() == Some(lane))
    }

    /// The sequencers whose lanes are up.
    pub(super) fn lanes(&self) -> impl Iterator<Item = (NodeId, LaneId)> {
        self.links.iter().filter_map(|sequencer| {
            let lane = sequencer.link.lane_up()?;
            Some((sequencer.node, lane))
        })
    }

    /// The sequencer that was dialled on a lane.
    pub(super) fn node_of(&self, lane: LaneId) -> Option<NodeId> {
        let sequencer = self.links.iter().find(|sequencer| sequencer.link.lane() == Some(lane))?;
        Some(sequencer.node)
    }

    /// The next time at which there is something to do, even if nothing comes from the network.
    #[inline]
    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        let ask = self.active.is_none().then_some(self.ask_at_ns);
        let dials = self.links.iter().map(|sequencer| sequencer.link.retry_at_ns());
        earliest(dials.chain([ask]))
    }

    fn find(&mut self, lane: LaneId) -> Option<&mut SequencerLink> {
        self.links.iter_mut().find(|sequencer| sequencer.link.lane() == Some(lane))
    }

    /// Publishes the state of the lanes, for [`Log::sequencers`](crate::Log::sequencers).
    fn publish(&self, core: &Core) {
        let lane = |sequencer: &SequencerLink| SequencerLane {
            node: sequencer.node,
            is_up: sequencer.link.lane_up().is_some(),
            is_active: self.active.is_some() && sequencer.link.lane() == self.active,
        };
        *core.sequencers.borrow_mut() = self.links.iter().map(lane).collect();
    }
}

impl<D: Directory> Session<D> {
    /// Updates the links with the current addresses of the sequencers.
    pub(super) fn learn_sequencers<T: Transport>(
        &mut self,
        addresses: &[(NodeId, String)],
        endpoint: &mut Endpoint<T>,
    ) {
        let links = &mut self.sequencers.links;
        for (node, address) in addresses {
            let Some(known) = links.iter_mut().find(|known| known.node == *node) else {
                links.push(SequencerLink { node: *node, link: Link::default() });
                continue;
            };
            known.link.note_address(address);
            if let Some(lane) = known.link.lane()
                && !known.link.is_at(address)
            {
                tracing::info!(%node, %address, "a sequencer has a new address");
                endpoint.close(lane);
            }
        }

        let is_published = |node| addresses.iter().any(|(published, _)| *published == node);
        links.retain(|known| is_published(known.node) || known.link.lane().is_some());
        self.sequencers.publish(&self.core);
    }

    /// Dials the sequencers that are due, and asks for their addresses while none is active.
    pub(super) fn dial_sequencers<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        let Self { core, addresses, sequencers, directory, .. } = self;
        let now_ns = core.executor.now_ns();
        for SequencerLink { node, link } in &mut sequencers.links {
            if link.retry_at_ns().is_some_and(|at_ns| at_ns <= now_ns) {
                let entry = addresses.sequencers.iter().find(|(known, _)| known == node);
                link.dial(core, entry.map(|(_, address)| address.as_str()), endpoint);
            }
        }

        if sequencers.active.is_none() && sequencers.ask_at_ns <= now_ns {
            sequencers.ask_at_ns = now_ns.saturating_add(ASK_EVERY_NS);
            directory.ask();
        }
    }

    /// Notes that a lane to a sequencer is up. Nothing is sent on it before the sequencer's welcome.
    pub(super) fn sequencer_up(&mut self, lane: LaneId) {
        if let Some(sequencer) = self.sequencers.find(lane) {
            sequencer.link.set_up(lane);
        }
        self.sequencers.publish(&self.core);
    }

    /// Notes that the sequencer on this lane is active. It may have been active before.
    pub(super) fn set_active(&mut self, lane: LaneId) {
        if let Some(sequencer) = self.sequencers.find(lane) {
            sequencer.link.forget_failures();
        }

        if self.sequencers.active != Some(lane) {
            if let Some(deposed) = self.sequencers.active {
                self.to_close.push(deposed);
                self.sequencer_lost();
            }
            self.sequencers.active = Some(lane);
        }

        self.sequencers.publish(&self.core);
        // There may be other standbys by now.
        self.directory.ask();
    }

    /// Notes that a lane is down. Returns whether it led to a sequencer.
    pub(super) fn sequencer_down(&mut self, lane: LaneId) -> bool {
        let now_ns = self.core.executor.now_ns();
        let was_active = self.sequencers.active == Some(lane);
        let is_other_active = !was_active && self.sequencers.active.is_some();
        let core = self.core.clone();
        let Some(sequencer) = self.sequencers.find(lane) else { return false };
        if is_other_active {
            sequencer.link.redial_at(now_ns.saturating_add(IDLE_PAUSE_NS));
        } else {
            sequencer.link.failed(&core);
        }

        if was_active {
            self.sequencer_lost();
        }

        self.sequencers.publish(&core);
        true
    }

    /// Notes that there is no active sequencer any more. All sequencers without a lane are dialled soon,
    /// because one of them takes over.
    fn sequencer_lost(&mut self) {
        self.sequencers.active = None;
        for sequencer in &mut self.sequencers.links {
            sequencer.link.redial_soon();
        }
        self.report_times = None;
        self.forget_source();
        self.sequencer_changes.set(self.sequencer_changes.get() + 1);
        self.core.submissions.borrow_mut().lane_lost();
        self.core.lane_lost(Peer::Sequencer);
    }
}

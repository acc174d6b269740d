//! How the sequencer that holds an epoch shows that it works. It sends heartbeats to standbys and to storage
//! nodes, as long as a quorum of storage nodes answers its probes. Otherwise it gives way
//! ([`halfmoon_order::takeover`]).

use halfmoon_order::takeover::{MESSAGES_PER_TIMEOUT, Probes};
use halfmoon_wire::{Message, NodeId, Role as WireRole, SeqNum};

use super::{Core, HeldEpoch, Phase};
use crate::host::Now;

/// The shortest and the longest time between two heartbeats to a standby, in ns. It gets twice as many as a
/// storage node, far more than keep it from taking over.
const HEARTBEAT_NS: (u64, u64) = (20_000_000, 50_000_000);

/// The heartbeats and probes of one epoch.
#[derive(Debug)]
pub(super) struct Heartbeats {
    /// The time of the next heartbeat to standbys, in ns. `None` if no standby gets any.
    next_to_standbys_ns: Option<u64>,
    /// The time of the next probe, in ns. Storage nodes get their heartbeat with it.
    next_probe_ns: u64,
    probes: Probes,
    /// Whether the heartbeats have stopped, so that another sequencer takes over.
    gives_way: bool,
}

impl Heartbeats {
    /// Begins an epoch, which needs a quorum of each of these member sets.
    pub(super) fn new(member_sets: &[Vec<NodeId>]) -> Self {
        let probes = Probes::new(member_sets);
        Self { next_to_standbys_ns: Some(0), next_probe_ns: 0, probes, gives_way: false }
    }

    /// Notes that the epoch is open, and needs only its own members from now on.
    pub(super) fn note_open(&mut self, members: &[NodeId]) {
        self.probes = Probes::new(&[members.to_vec()]);
    }

    /// Notes that a standby has connected. It gets a heartbeat at once.
    pub(super) const fn note_standby(&mut self) {
        self.next_to_standbys_ns = Some(0);
    }

    /// Notes that a storage node has answered a probe, or a greeting.
    pub(super) fn note_answer(&mut self, node: NodeId) {
        self.probes.note_answer(node);
        if self.gives_way && !self.probes.must_give_way() {
            self.next_probe_ns = 0;
        }
    }

    /// The members that do not answer.
    pub(super) fn lost(&self) -> Vec<NodeId> {
        self.probes.lost()
    }

    /// The time at which the next message is due, in ns.
    pub(super) fn deadline_ns(&self) -> u64 {
        self.next_probe_ns.min(self.next_to_standbys_ns.unwrap_or(u64::MAX))
    }

    /// Counts a probe, and decides whether the sequencer gives way.
    fn note_probe(&mut self, next_probe_ns: u64) {
        self.next_probe_ns = next_probe_ns;
        self.probes.note_probe();
        if self.gives_way == self.probes.must_give_way() {
            return;
        }

        self.gives_way = !self.gives_way;
        if self.gives_way {
            tracing::warn!(
                silent = ?self.probes.lost().iter().map(|node| node.0).collect::<Vec<_>>(),
                "no quorum of storage nodes answers: appends wait, and this sequencer gives way to \
                 a standby that reaches one"
            );
        } else {
            tracing::info!("a quorum of storage nodes answers again");
            self.note_standby();
        }
    }
}

impl Core {
    /// Sends the heartbeats and probes that are due. They show that the main thread still runs.
    pub(super) fn send_heartbeats(&mut self, now: Now) {
        let Some(HeldEpoch { epoch, heartbeats, phase, .. }) = self.stage.held_mut() else {
            return;
        };
        if heartbeats.deadline_ns() > now.mono_ns {
            return;
        }

        let is_probe_due = heartbeats.next_probe_ns <= now.mono_ns;
        let suspect_ns = u64::from(self.options.suspect_ms) * 1_000_000;
        let every_ns = (suspect_ns / u64::from(MESSAGES_PER_TIMEOUT)).max(HEARTBEAT_NS.0);
        if is_probe_due {
            heartbeats.note_probe(now.mono_ns.saturating_add(every_ns));
        }
        let are_standbys_due =
            heartbeats.next_to_standbys_ns.take_if(|at_ns| *at_ns <= now.mono_ns).is_some();

        let committed = match phase {
            Phase::Open(open) => open.commit.committed(),
            Phase::Recovering(_) => SeqNum::ZERO,
        };
        let heartbeat = Message::Heartbeat { epoch: *epoch, committed };
        for index in 0..self.peers.lanes().len() {
            let lane = self.peers.lanes()[index];
            let Some(peer) = self.peers.find_mut(lane) else { continue };
            if peer.role == WireRole::Storage && is_probe_due && !heartbeats.gives_way {
                peer.outbox.push(&heartbeat);
            } else if peer.role == WireRole::Sequencer && are_standbys_due && !heartbeats.gives_way
            {
                peer.outbox.push(&heartbeat);
                let pause_ns = (every_ns / 2).clamp(HEARTBEAT_NS.0, HEARTBEAT_NS.1);
                heartbeats.next_to_standbys_ns = Some(now.mono_ns.saturating_add(pause_ns));
            }
        }
        if is_probe_due {
            self.probe_all(now, WireRole::Storage);
        }
    }
}

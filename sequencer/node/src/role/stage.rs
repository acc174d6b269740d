//! The stages of a sequencer, each with all that exists only in it.

use halfmoon_order::Recovery;
use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, NodeId};

use super::clocks::Clocks;
use super::heartbeats::Heartbeats;
use crate::epoch::OpenEpoch;
use crate::standby::Standby;

/// What the sequencer does at the moment.
#[derive(Debug)]
pub(super) enum Stage {
    Standby(Box<Standby>),
    Holding(Box<HeldEpoch>),
}

/// An epoch that this sequencer has taken.
#[derive(Debug)]
pub(super) struct HeldEpoch {
    pub(super) epoch: Epoch,
    /// The member set that the epoch opens with.
    pub(super) members: Vec<NodeId>,
    pub(super) heartbeats: Heartbeats,
    pub(super) clocks: Clocks,
    pub(super) phase: Phase,
}

/// How far an epoch has got.
#[derive(Debug)]
pub(super) enum Phase {
    /// The sequencer reads the log.
    Recovering(Box<Takeover>),
    /// The sequencer is active.
    Open(Box<OpenEpoch>),
}

/// The state of an epoch before it opens.
#[derive(Debug)]
pub(super) struct Takeover {
    pub(super) recovery: Recovery,
    /// The time at which the epoch may open, once the number of epochs in the log is known.
    pub(super) opens_at_ns: Option<u64>,
    pub(super) pending_read: Option<PendingRead>,
    /// How long a storage node may take to send records, in ns.
    pub(super) read_timeout_ns: u64,
    /// The storage nodes that had not promised the epoch before this sequencer asked them.
    pub(super) unpromised: Vec<NodeId>,
}

/// A storage node that has to send records of the log during a takeover.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRead {
    pub(super) node: NodeId,
    pub(super) lane: LaneId,
    /// The time by which the records have to be here.
    pub(super) deadline_ns: u64,
}

impl Stage {
    /// The epoch that this sequencer holds; 0 for a standby.
    pub(super) fn epoch(&self) -> Epoch {
        self.held().map_or(Epoch(0), |held| held.epoch)
    }

    pub(super) fn held(&self) -> Option<&HeldEpoch> {
        if let Self::Holding(held) = self { Some(held) } else { None }
    }

    pub(super) fn held_mut(&mut self) -> Option<&mut HeldEpoch> {
        if let Self::Holding(held) = self { Some(held) } else { None }
    }

    pub(super) fn takeover(&self) -> Option<&Takeover> {
        if let Phase::Recovering(takeover) = &self.held()?.phase { Some(takeover) } else { None }
    }

    pub(super) fn takeover_mut(&mut self) -> Option<&mut Takeover> {
        let Phase::Recovering(takeover) = &mut self.held_mut()?.phase else { return None };
        Some(takeover)
    }

    pub(super) fn open(&self) -> Option<&OpenEpoch> {
        if let Phase::Open(open) = &self.held()?.phase { Some(open) } else { None }
    }

    pub(super) fn open_mut(&mut self) -> Option<&mut OpenEpoch> {
        if let Phase::Open(open) = &mut self.held_mut()?.phase { Some(open) } else { None }
    }
}

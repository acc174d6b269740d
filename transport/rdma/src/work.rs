//! Work requests for a queue pair, and how they end.

use halfmoon_transport::LaneId;

/// What an adapter needs to write to memory of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RemoteKey {
    pub(crate) address: u64,
    pub(crate) rkey: u32,
}

/// Names a link in the ids of its work requests. Links share a completion queue, which may still have reports
/// of a link that is gone.
///
/// From its lowest bit on, an id has 16 bits for the slot of a control message, 16 for the slot of the lane,
/// and 32 for the number of the link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkId(u64);

impl LinkId {
    pub(crate) fn new(lane: LaneId, number: u32) -> Self {
        Self(u64::from(number) << 32 | (lane.slot() as u64) << 16)
    }

    /// The id of the requests that send.
    pub(crate) const fn sending(self) -> u64 {
        self.0
    }

    /// The id of the request that receives into a slot.
    pub(crate) const fn receiving(self, slot: usize) -> u64 {
        self.0 | slot as u64
    }

    pub(crate) const fn lane_slot(self) -> usize {
        (self.0 >> 16) as u16 as usize
    }
}

/// A work request that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Finished {
    pub(crate) id: u64,
    pub(crate) outcome: Outcome,
}

impl Finished {
    pub(crate) const fn link(self) -> LinkId {
        LinkId(self.id >> 16 << 16)
    }

    pub(crate) const fn control_slot(self) -> usize {
        self.id as u16 as usize
    }
}

/// How a work request has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The peer's adapter has got this request, and all before it.
    Sent,
    /// This many bytes have arrived in a slot.
    Control {
        len: u32,
    },
    /// A write of the peer is in place, and has carried this number. It has used up a slot, too.
    Immediate(u32),
    Failed(Failure),
}

/// Why a work request has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    /// The number that libibverbs gives the failure.
    pub(crate) status: u32,
    /// The number that the adapter's vendor gives it.
    pub(crate) vendor: u32,
}

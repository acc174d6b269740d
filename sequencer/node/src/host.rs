//! The types that the role and its *host* exchange. The host is the code that runs the role: it passes in the
//! time, and calls the metadata store.

use std::num::NonZeroUsize;

pub use halfmoon_order::clock::Now;
use halfmoon_order::{EngineStatus, ReadProgress, RecoveryError};
use halfmoon_wire::health::Setting;
use halfmoon_wire::{Epoch, Incarnation, NodeId, SeqNum, Versions};

/// The settings of a sequencer.
#[derive(Clone, Debug)]
pub struct Options {
    /// The id of the cluster. Lanes from other clusters are closed.
    pub cluster: u128,
    /// The number of this node.
    pub node: NodeId,
    /// Whether this sequencer waits if it finds no active one at its start. If so, it gives another one
    /// `suspect_ms` to take over and send a heartbeat. If not, it takes over at once.
    pub waits_for_first_heartbeat: bool,
    /// How long an engine may be silent before it is evicted, in ms.
    pub lease_ms: u32,
    /// The size of the window in bytes: the latest records, which are kept in memory.
    pub window_bytes: usize,
    /// How many engines follow the sequencer, and each engine that forwards records.
    pub fan_out: NonZeroUsize,
    /// A record has one *place* in each of its tags. The log may have at most this many places. Trimmed
    /// records do not count.
    pub places_max: u64,
    /// Whether garbage collection is on. Without it, the log is not trimmed, and the safe point does not
    /// move.
    pub collect: bool,
    /// The time between small moves of the safe point, in ns. A large move does not wait.
    pub safe_point_period_ns: u64,
    /// How long the active sequencer may be silent before this one takes over, in ms.
    pub suspect_ms: u32,
    /// The versions that this node speaks.
    pub versions: Versions,
    /// The settings that all sequencers should have in common. The status names those that differ.
    pub settings: Vec<Setting>,
}

/// An epoch that this sequencer has taken, and now begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewEpoch {
    /// The number of the epoch. It belongs to this sequencer alone.
    pub epoch: Epoch,
    /// The newest member set that is marked as committed, and all later ones. The last set has the members of
    /// this epoch.
    pub member_sets: Vec<Vec<NodeId>>,
    /// The active version of the cluster ([`halfmoon_wire::version`]).
    pub version: u16,
}

/// The active sequencer and the members, as the metadata store has them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterView {
    /// The last epoch; 0 before the first one.
    pub epoch: Epoch,
    /// The sequencer that took the epoch.
    pub active: Option<ActiveSequencer>,
    /// The members of the log.
    pub members: Vec<NodeId>,
}

/// The sequencer that took the last epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ActiveSequencer {
    /// The sequencer's number.
    pub node: NodeId,
    /// The sequencer's address, if it has published one.
    pub address: Option<String>,
}

/// What the host must do with the metadata store, and how it answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Look up the address of this storage node, and answer with [`crate::Role::note_storage_address`].
    FindStorageNode(NodeId),
    /// Look up the active sequencer, and answer with [`crate::Role::note_view`], or with
    /// [`crate::Role::note_store_failure`].
    FindActiveSequencer,
    /// Take the epoch after this one by compare-and-set. Answer with [`crate::Role::begin_epoch`] if that
    /// succeeds, with [`crate::Role::note_view`] if another sequencer was faster, and with
    /// [`crate::Role::note_store_failure`] if the store fails.
    TakeEpoch {
        /// The last epoch that this sequencer knows of.
        after: Epoch,
    },
    /// Publish this sequencer's address again, with its epoch, because the epoch is open.
    Publish,
    /// Mark the latest member set as committed, because the opening record of this epoch is committed.
    MarkMembersCommitted(Epoch),
    /// Record that this process of a storage node has an old disk. If that fails, the role asks again.
    ReportOldDisk(NodeId, Incarnation),
    /// Record that this cluster has ended, and end this process. A node of its successor has greeted.
    EndCluster,
}

/// Why an epoch of this sequencer ends.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RoleError {
    /// Another sequencer has taken over. Nothing is lost, and this one may become a standby.
    #[error("epoch {own} is over: a storage node has promised epoch {promised}")]
    Deposed {
        /// This sequencer's epoch.
        own: Epoch,
        /// The epoch that a storage node has promised to another sequencer.
        promised: Epoch,
    },
    /// The epoch cannot be opened.
    #[error(transparent)]
    Recovery(RecoveryError),
}

/// What the host must do after a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// Whether there is more to do now, so that the host must not sleep.
    pub more: bool,
    /// The time at which the next turn is due if no message arrives, on the clock of [`Now::mono_ns`].
    pub deadline_ns: Option<u64>,
}

/// The status of a sequencer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The epoch that this sequencer holds. For a standby, the last one that it knows of.
    pub epoch: Epoch,
    /// Whether appends are ordered.
    pub is_open: bool,
    /// The status as a standby. `None` if this sequencer is active, or takes over.
    pub standby: Option<StandbyStatus>,
    /// How far the log is read, during a takeover.
    pub reading: Option<ReadProgress>,
    /// The last position that was ordered.
    pub tail: SeqNum,
    /// The last position that is known to be committed.
    pub committed: SeqNum,
    /// The storage nodes to which this sequencer connects.
    pub storage: Vec<StorageStatus>,
    /// The engines that have a lease.
    pub engines: Vec<EngineStatus>,
}

/// A storage node, as a sequencer sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StorageStatus {
    /// The node's number.
    pub node: NodeId,
    /// Whether the node is connected, and has promised this sequencer's epoch.
    pub has_promised: bool,
}

/// The status of a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StandbyStatus {
    /// The sequencer that the standby watches, if it is connected to one.
    pub watched: Option<NodeId>,
    /// The last position that the standby has learned.
    pub learned: SeqNum,
    /// The last learned position that the standby knows to be committed.
    pub committed: SeqNum,
}

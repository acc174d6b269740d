//! The record of the cluster: its identity, its durability, the members of its log, and the last epoch.
//!
//! The record is one value under one key. So a sequencer that takes an epoch also gets, as of the same
//! instant, every member set that it has to ask for the log. With two values, a change of members could fall
//! between the two reads, and the new epoch could lack a committed record.
//!
//! A *recovery* is what a sequencer does at the start of an epoch: it asks the members for their logs,
//! chooses the one with which the epoch begins, and reads it.

use std::io::Read as _;

use halfmoon_wire::{Epoch, NodeId, Versions, broken};
use serde::{Deserialize, Serialize};

use crate::typed::{self, Change};
use crate::{ClusterError, MetaError, MetaStore, versions};

mod copies;
mod members;

pub(crate) use copies::{catch_up, put};
use members::Refills;
pub(crate) use members::rejoin;
pub use members::{
    add_member, mark_committed, mark_copied, mark_lost, mark_refilled, propose_members,
    refill_sources, remove_member, replace_member,
};

/// A log has at most this many members.
pub const MEMBERS_MAX: usize = 7;

/// At most this many changes of members wait to come into effect. Each adds a quorum that a recovery must
/// reach.
pub const PENDING_SETS_MAX: usize = 4;

/// The key of the record.
const KEY: &str = "cluster";

/// The version of the first member set.
const FIRST_SET: u64 = 1;

/// When an append counts as committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// Once it is flushed on a quorum of disks. It survives a loss of power on all machines.
    #[default]
    Flush,
    /// Once it is in the memory of a quorum, which flushes it later. It may not survive a loss of power on
    /// all machines.
    MemoryQuorum,
}

/// Whether nodes and clients of a cluster have to authenticate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Authentication {
    /// Authentication is not required. Anyone who can reach the ports of the nodes can do everything.
    #[default]
    NotRequired,
    /// Authentication is required. A node that other machines can reach does not start without certificates
    /// and tokens.
    Required,
}

impl Authentication {
    /// Whether this is the default, which is left out of the stored record.
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The storage nodes that hold the log, from one change of members to the next.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSet {
    /// The number of the set. The first one is 1, and each change adds one.
    pub version: u64,
    /// The ids of the nodes, in ascending order and without repetitions.
    nodes: Vec<u32>,
    /// The epoch whose opening record a quorum of this set has committed. `None` until there is one.
    committed_in: Option<u64>,
}

impl MemberSet {
    /// The members, in ascending order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().copied().map(NodeId).collect()
    }

    /// The number of members in a quorum: more than half.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    /// The epoch whose opening record a quorum of this set has committed. `None` until [`mark_committed`] has
    /// recorded one.
    #[must_use]
    pub fn committed_in(&self) -> Option<Epoch> {
        self.committed_in.map(Epoch)
    }

    /// Whether a quorum of this set is among the nodes that have answered.
    #[must_use]
    pub fn has_quorum(&self, answered: &[NodeId]) -> bool {
        let count = self.nodes.iter().filter(|id| answered.contains(&NodeId(**id))).count();
        count >= self.quorum()
    }
}

/// An epoch, and the sequencer that took it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EpochHolder {
    epoch: u64,
    node: u32,
    /// The process id on the sequencer's host, for a person who looks for the process.
    pub pid: u32,
}

impl EpochHolder {
    /// The last epoch of the cluster from which this one is restored.
    pub(crate) const fn before(epoch: Epoch, node: NodeId) -> Self {
        Self { epoch: epoch.0, node: node.0, pid: 0 }
    }

    /// The epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// The sequencer that took it.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }
}

/// The record of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterInfo {
    #[serde(with = "hex128")]
    cluster: u128,
    /// When an append counts as committed.
    pub durability: Durability,
    /// Whether nodes and clients have to authenticate. Releases that do not know this field refuse records
    /// that have it, so it is only written if authentication is required.
    #[serde(default, skip_serializing_if = "Authentication::is_default")]
    pub authentication: Authentication,
    /// The *active version*: the lane version that all nodes of the cluster speak
    /// ([`halfmoon_wire::version`]). Releases that do not know this field speak the first version only, and
    /// refuse records that have it. So it is only written once a later version is active.
    #[serde(default = "first_version", skip_serializing_if = "is_first_version")]
    pub lane_version: u16,
    /// The last epoch, and the sequencer that took it. `None` before the first epoch.
    pub holder: Option<EpochHolder>,
    /// The latest member set. The next epoch opens with it.
    pub members: MemberSet,
    /// The earlier sets that a recovery must ask too, ascending by version.
    older: Vec<MemberSet>,
    /// The members that have not copied the state yet, in ascending order.
    #[serde(default)]
    copying: Vec<u32>,
    /// The nodes that the last change replaced and that had all of the state, in ascending order. Empty once
    /// all members have the state. Releases that do not know this field refuse records that have it, so an
    /// empty list is not written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<u32>,
    /// The refills that the removal of a member has made necessary, until enough of them are done. Releases
    /// that do not know this field refuse records that have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refills: Option<Refills>,
    /// Whether a sequencer has met the [successor](crate::recover::is_successor) of this cluster. Releases
    /// that do not know this field refuse records that have it, which stops them, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_ended: bool,
}

impl ClusterInfo {
    /// Whether the cluster is new, and may still get [its first version](crate::versions::choose_first).
    #[must_use]
    pub const fn awaits_first_version(&self) -> bool {
        self.holder.is_none() && self.lane_version < Versions::OURS.oldest()
    }

    /// The id of the cluster. Nodes of different clusters refuse each other's lanes.
    #[must_use]
    pub fn id(&self) -> u128 {
        self.cluster
    }

    /// The last epoch; 0 before the first one.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.holder.as_ref().map_or(Epoch(0), EpochHolder::epoch)
    }

    /// Every set since the last one marked as committed, including that one, ascending by version. A recovery
    /// needs a quorum of *each*: until a set is marked, earlier sets may still commit records.
    pub fn recovery_sets(&self) -> impl Iterator<Item = &MemberSet> {
        self.older.iter().chain([&self.members])
    }

    /// Whether a node has all of the state. This is so for a member that was there from the start or has
    /// copied the state, and for the nodes in [`Self::replaced`].
    #[must_use]
    pub fn has_state(&self, node: NodeId) -> bool {
        let is_member = self.members.nodes.contains(&node.0);
        (is_member && !self.copying.contains(&node.0)) || self.replaced.contains(&node.0)
    }

    /// The nodes that the last change replaced and that had all of the state. They stay in this list while a
    /// member copies the state. One of the other members may be lost meanwhile, and what it held may only be
    /// on one of these nodes.
    ///
    /// These nodes and the members with the state hold everything that was acknowledged before the change.
    /// Not all of them are needed for that: any [`Self::sources_needed`] of them are enough.
    ///
    /// Nodes that an earlier change replaced lack what was written since, so they are not in the list.
    #[must_use]
    pub fn replaced(&self) -> Vec<NodeId> {
        self.replaced.iter().copied().map(NodeId).collect()
    }

    /// The members whose refill the cluster waits for, because another member was removed.
    #[must_use]
    pub fn refilling(&self) -> Vec<NodeId> {
        self.refills.iter().flat_map(|refills| &refills.nodes).copied().map(NodeId).collect()
    }

    /// The number of members with the state that together hold everything that was acknowledged. This is a
    /// [blocking set](blocking_set_size), and one more until the refills after a removal are done.
    #[must_use]
    pub fn sources_needed(&self) -> usize {
        let needs_more = self.refills.is_some() && !broken!(UsualSourcesAfterRemoval);
        blocking_set_size(self.members.nodes.len()) + usize::from(needs_more)
    }

    /// Whether the last change of members is complete: it is in effect, and no member copies or refills the
    /// state because of it.
    #[must_use]
    pub const fn is_settled(&self) -> bool {
        self.members.committed_in.is_some() && self.copying.is_empty() && self.refills.is_none()
    }

    /// The nodes that have to keep running, with repetitions: the members, the earlier members that a
    /// recovery still asks, and the nodes from which the state may still be copied.
    pub fn needed(&self) -> impl Iterator<Item = NodeId> {
        self.recovery_sets().flat_map(MemberSet::nodes).chain(self.replaced())
    }

    /// Whether the node is one of [`Self::needed`].
    #[must_use]
    pub fn is_needed(&self, node: NodeId) -> bool {
        self.needed().any(|id| id == node)
    }

    /// Whether the members are still those that founded the cluster. If so, a member without data has missed
    /// nothing that it was asked to keep.
    #[must_use]
    pub fn is_as_founded(&self) -> bool {
        self.members.version == FIRST_SET
    }

    /// Whether a quorum of every set that a recovery must ask is among the nodes that have answered.
    #[must_use]
    pub fn may_recover_from(&self, answered: &[NodeId]) -> bool {
        self.recovery_sets().all(|set| set.has_quorum(answered))
    }

    /// Fails if the last epoch that a sequencer has taken is not `expected`.
    fn check_last_epoch(&self, expected: Epoch) -> Result<(), ClusterError> {
        match &self.holder {
            Some(holder) if holder.epoch() != expected => {
                Err(ClusterError::EpochTaken { epoch: holder.epoch, by: holder.node })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses a record whose member sets are not valid. No release writes such a record. Also refuses
    /// that of a cluster that has ended.
    fn check(self) -> Result<Self, ClusterError> {
        if self.has_ended && !broken!(EndedClusterGoesOn) {
            return Err(ClusterError::Ended);
        }
        let are_ascending = self.recovery_sets().is_sorted_by(|a, b| a.version < b.version);
        let are_valid = self.recovery_sets().all(|set| are_members_valid(&set.nodes));
        if !are_ascending || !are_valid {
            let why = "its member sets are empty or out of order".to_owned();
            return Err(MetaError::Corrupt { place: format!("key {KEY}"), why }.into());
        }
        Ok(self)
    }
}

/// Draws an id for a new cluster from the operating system's random numbers.
///
/// # Errors
/// The random numbers cannot be read.
pub fn random_id() -> Result<u128, MetaError> {
    let path = std::path::Path::new("/dev/urandom");
    let mut bytes = [0; 16];
    std::fs::File::open(path)
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|source| MetaError::Io { what: "read", path: path.to_owned(), source })?;
    Ok(u128::from_le_bytes(bytes))
}

/// Founds a cluster that does not require authentication. See [`create_with`].
///
/// # Errors
/// Those of [`create_with`].
pub fn create(
    store: &dyn MetaStore,
    id: u128,
    durability: Durability,
    members: &[NodeId],
) -> Result<ClusterInfo, ClusterError> {
    create_with(store, id, durability, Authentication::NotRequired, members)
}

/// Founds a cluster. Its first member set is marked as committed from the start, because there is no earlier
/// one. Founding a cluster with the same id again changes nothing and returns the existing record.
///
/// # Errors
/// [`ClusterError::Exists`] if the store holds another cluster; [`ClusterError::BadMembers`].
pub fn create_with(
    store: &dyn MetaStore,
    id: u128,
    durability: Durability,
    authentication: Authentication,
    members: &[NodeId],
) -> Result<ClusterInfo, ClusterError> {
    let lane_version = versions::FIRST;
    let new = NewCluster { id, durability, authentication, lane_version, holder: None };
    found(store, new, members)
}

/// A cluster that is to be founded.
pub(crate) struct NewCluster {
    pub(crate) id: u128,
    pub(crate) durability: Durability,
    pub(crate) authentication: Authentication,
    /// The active version of the cluster.
    pub(crate) lane_version: u16,
    /// The last epoch that the log has already, if it comes from a backup. The next epoch is later.
    pub(crate) holder: Option<EpochHolder>,
}

impl NewCluster {
    /// The first record of the cluster.
    fn with_members(self, nodes: Vec<u32>) -> ClusterInfo {
        ClusterInfo {
            cluster: self.id,
            durability: self.durability,
            authentication: self.authentication,
            lane_version: self.lane_version,
            holder: self.holder,
            members: MemberSet { version: FIRST_SET, nodes, committed_in: Some(0) },
            older: Vec::new(),
            copying: Vec::new(),
            replaced: Vec::new(),
            refills: None,
            has_ended: false,
        }
    }
}

/// Founds a cluster, or returns the existing record if that has the same id.
pub(crate) fn found(
    store: &dyn MetaStore,
    new: NewCluster,
    members: &[NodeId],
) -> Result<ClusterInfo, ClusterError> {
    let info = new.with_members(sorted(members)?);
    typed::change(store, KEY, |current: Option<ClusterInfo>| match current {
        None => Ok(Change::Write(info.clone(), info.clone())),
        Some(known) if known.cluster == info.cluster => Ok(Change::Keep(known.check()?)),
        Some(other) => Err(ClusterError::Exists { found: other.cluster }),
    })
}

/// Makes the cluster require authentication from now on. Releases without authentication can no longer read
/// its record.
///
/// # Errors
/// Errors of the store.
pub fn require_authentication(store: &dyn MetaStore) -> Result<ClusterInfo, ClusterError> {
    change_cluster(store, |mut info| {
        if info.authentication == Authentication::Required {
            return Ok(Change::Keep(info));
        }
        info.authentication = Authentication::Required;
        Ok(Change::Write(info.clone(), info))
    })
}

/// Records that the cluster `id` has ended, unless the store has another one. From then on, its record cannot
/// be read, so its nodes end, and none starts.
///
/// # Errors
/// Errors of the store.
pub fn end(store: &dyn MetaStore, id: u128) -> Result<(), ClusterError> {
    typed::change(store, KEY, |found: Option<ClusterInfo>| match found {
        Some(info) if info.cluster == id && !info.has_ended => {
            Ok(Change::Write(ClusterInfo { has_ended: true, ..info }, ()))
        }
        Some(_) | None => Ok(Change::Keep(())),
    })
}

/// Reads the record of the cluster.
///
/// # Errors
/// [`ClusterError::NoCluster`] if the store holds none.
pub fn read(store: &dyn MetaStore) -> Result<ClusterInfo, ClusterError> {
    find(store)?.ok_or(ClusterError::NoCluster)
}

/// Reads the record of the cluster, if the store holds one.
///
/// # Errors
/// Errors of the store.
pub fn find(store: &dyn MetaStore) -> Result<Option<ClusterInfo>, ClusterError> {
    typed::read(store, KEY)?.map(ClusterInfo::check).transpose()
}

/// Takes the next epoch for the sequencer `node`, and returns the record as of that instant. The record's
/// [`ClusterInfo::epoch`] belongs to this caller alone. The caller has to seal the record's
/// [`ClusterInfo::recovery_sets`] before it orders anything.
///
/// No two calls return the same epoch. If the outcome of a write was unknown, its epoch is skipped. That does
/// no harm, because epochs only have to grow.
///
/// # Errors
/// Errors of the store. An epoch may have been taken that no sequencer uses.
pub fn next_epoch(store: &dyn MetaStore, node: NodeId) -> Result<ClusterInfo, ClusterError> {
    let pid = std::process::id();
    change_cluster(store, |mut info| {
        let epoch = info.epoch().next().0;
        info.holder = Some(EpochHolder { epoch, node: node.0, pid });
        Ok(Change::Write(info.clone(), info))
    })
}

/// Takes the epoch after `after` for the sequencer `node`, unless another one has been taken since. So if
/// several standbys want to take over from a sequencer, only one of them does.
///
/// # Errors
/// [`ClusterError::EpochTaken`] if another sequencer was faster. If the outcome of this call's own write was
/// unknown, this call may have taken the epoch itself. That epoch is then skipped, which does no harm.
pub fn take_epoch(
    store: &dyn MetaStore,
    node: NodeId,
    after: Epoch,
) -> Result<ClusterInfo, ClusterError> {
    let pid = std::process::id();
    change_cluster(store, |mut info| {
        info.check_last_epoch(after)?;
        let epoch = after.next().0;
        info.holder = Some(EpochHolder { epoch, node: node.0, pid });
        Ok(Change::Write(info.clone(), info))
    })
}

/// Makes a newer version the active one. The sequencer that holds `epoch` does this, once all nodes speak the
/// version. So does a node that starts an older cluster. The active version never falls. Returns the version
/// that is active now.
///
/// # Errors
/// [`ClusterError::EpochTaken`] if another sequencer has taken over. Errors of the store.
pub fn raise_version(
    store: &dyn MetaStore,
    epoch: Epoch,
    version: u16,
) -> Result<u16, ClusterError> {
    change_cluster(store, |mut info| {
        info.check_last_epoch(epoch)?;
        if version <= info.lane_version && !broken!(VersionFalls) {
            return Ok(Change::Keep(info.lane_version));
        }

        info.lane_version = version;
        Ok(Change::Write(info, version))
    })
}

/// Changes the record of the cluster as `decide` says. `R` is the result of the operation.
fn change_cluster<R>(
    store: &dyn MetaStore,
    mut decide: impl FnMut(ClusterInfo) -> Result<Change<ClusterInfo, R>, ClusterError>,
) -> Result<R, ClusterError> {
    typed::change(store, KEY, |current: Option<ClusterInfo>| {
        decide(current.ok_or(ClusterError::NoCluster)?.check()?)
    })
}

/// Sorts the ids of members, and checks that they can hold a log.
fn sorted(members: &[NodeId]) -> Result<Vec<u32>, ClusterError> {
    let mut nodes: Vec<u32> = members.iter().map(|id| id.0).collect();
    nodes.sort_unstable();
    nodes.dedup();
    if are_members_valid(&nodes) && nodes.len() == members.len() {
        Ok(nodes)
    } else {
        Err(ClusterError::BadMembers { given: nodes.len(), max: MEMBERS_MAX })
    }
}

/// The size of a *blocking set*: any this many of `members` nodes include a node of every quorum. If such a
/// set is down, no quorum is left. Together, its nodes hold everything that any quorum has acknowledged.
#[must_use]
pub const fn blocking_set_size(members: usize) -> usize {
    members - members / 2
}

fn are_members_valid(nodes: &[u32]) -> bool {
    (1..=MEMBERS_MAX).contains(&nodes.len()) && nodes.is_sorted_by(|a, b| a < b)
}

const fn first_version() -> u16 {
    versions::FIRST
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_first_version(version: &u16) -> bool {
    *version == versions::FIRST
}

/// Writes an id as text, because many readers treat JSON numbers as doubles.
pub(crate) mod hex128 {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(crate) fn serialize<S: Serializer>(id: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{id:032x}"))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        u128::from_str_radix(&String::deserialize(from)?, 16).map_err(D::Error::custom)
    }
}

//! Changes of the members of the log.
//!
//! 1. New members are proposed ([`propose_members`]). They come into effect with the next epoch.
//! 2. A quorum of them commits the opening record of that epoch ([`mark_committed`]). From then on, no
//!    recovery asks the earlier members.
//! 3. Each new member copies the state from the others ([`mark_copied`]). This may take longer than step 2.
//!
//! In a *recovery*, a sequencer that begins an epoch asks the members what the log has.
//!
//! The rules keep one invariant for each acknowledged write to the state: fewer than
//! [`ClusterInfo::sources_needed`] of the nodes with the state lack it. So a read, a copy and a backup find
//! the write. `members/model.rs` checks that for all numbers of members.
//!
//! - M1. Enough members with the state stay. Of three members, these are two.
//! - M2. A recovery may still ask earlier sets of members. A quorum of each such set stays.
//! - M3. The number of members changes by one at a time, and only while no other member copies or refills.
//! - M4. A write may be on a bare quorum that includes the member which is removed. If an even number of
//!   members stay, only half of them have the write then. So these members *refill* their state from each
//!   other ([`mark_refilled`]). Until a quorum has done so, copies and backups take one more source.

#[cfg(test)]
mod model;

use halfmoon_wire::{Epoch, NodeId, broken};
use serde::{Deserialize, Serialize};

use super::{ClusterInfo, MemberSet, PENDING_SETS_MAX, blocking_set_size, change_cluster, sorted};
use crate::typed::Change;
use crate::{ClusterError, MetaStore, disks};

/// The refills after the removal of a member (M4).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Refills {
    /// The last epoch that may have had the removed member. Only a refill that began in a later one counts.
    after_epoch: u64,
    /// The members that have not refilled yet, in ascending order.
    pub(super) nodes: Vec<u32>,
}

/// The number of other members with which one of `members` compares its state in a refill. One of them has
/// each write that this member lacks, also after the removal of a member (M4).
#[must_use]
pub fn refill_sources(members: usize) -> usize {
    if broken!(RefilledFromTooFew) { members.saturating_sub(1) / 2 } else { members / 2 }
}

/// Proposes new members. Proposing the latest set again changes nothing.
///
/// A new member has to copy the state. No node reads from it until [`mark_copied`] is called. Meanwhile, the
/// node whose place it takes is listed in [`ClusterInfo::replaced`]. But a node that leaves may be lost
/// together with its disk, so enough members must stay.
///
/// # Errors
/// [`ClusterError::TooManyPending`]; [`ClusterError::BadMembers`]; [`ClusterError::WouldLoseState`] and
/// [`ClusterError::WouldLoseLog`] if too few members stay; [`ClusterError::SizeChanged`] and
/// [`ClusterError::Unsettled`] if their number cannot change like this;
/// [`ClusterError::WasMember`] if an added node has stored something before. Errors of the store.
pub fn propose_members(
    store: &dyn MetaStore,
    members: &[NodeId],
) -> Result<MemberSet, ClusterError> {
    propose(store, |_| Ok(members.to_vec()))
}

/// Proposes the latest members with `new` in the place of `old`, as [`propose_members`] does. If `new` is
/// already a member and `old` no longer is one, nothing changes.
///
/// # Errors
/// [`ClusterError::NotMember`], [`ClusterError::IsMember`], and those of [`propose_members`].
pub fn replace_member(
    store: &dyn MetaStore,
    old: NodeId,
    new: NodeId,
) -> Result<MemberSet, ClusterError> {
    propose(store, |info| {
        let mut nodes = info.members.nodes();
        match (nodes.iter().position(|node| *node == old), nodes.contains(&new)) {
            (Some(place), false) => nodes[place] = new,
            (Some(_), true) => return Err(ClusterError::IsMember { node: new.0 }),
            (None, true) if was_member(store, info, old)? => {}
            (None, _) => return Err(info.not_member(old)),
        }
        Ok(nodes)
    })
}

/// Proposes the latest members and `new`, as [`propose_members`] does. If `new` is already a member, nothing
/// changes.
///
/// # Errors
/// Those of [`propose_members`].
pub fn add_member(store: &dyn MetaStore, new: NodeId) -> Result<MemberSet, ClusterError> {
    propose(store, |info| {
        let mut nodes = info.members.nodes();
        if !nodes.contains(&new) {
            nodes.push(new);
        }
        Ok(nodes)
    })
}

/// Proposes the latest members without `old`, as [`propose_members`] does. If `old` no longer is a member,
/// nothing changes.
///
/// # Errors
/// [`ClusterError::NotMember`], and those of [`propose_members`].
pub fn remove_member(store: &dyn MetaStore, old: NodeId) -> Result<MemberSet, ClusterError> {
    propose(store, |info| {
        if !was_member(store, info, old)? {
            return Err(info.not_member(old));
        }
        Ok(info.members.nodes().into_iter().filter(|node| *node != old).collect())
    })
}

/// Whether the node is a member, or has been one.
fn was_member(
    store: &dyn MetaStore,
    info: &ClusterInfo,
    node: NodeId,
) -> Result<bool, ClusterError> {
    Ok(info.is_needed(node) || disks::find(store, node)?.is_some())
}

/// Proposes the members that `choose` returns for the present record.
fn propose(
    store: &dyn MetaStore,
    choose: impl Fn(&ClusterInfo) -> Result<Vec<NodeId>, ClusterError>,
) -> Result<MemberSet, ClusterError> {
    update(store, |info| {
        let before = info.members.nodes();
        info.set_members(sorted(&choose(info)?)?)?;

        for added in info.members.nodes().into_iter().filter(|node| !before.contains(node)) {
            if disks::find(store, added)?.is_some() {
                return Err(ClusterError::WasMember { node: added.0 });
            }
        }
        Ok(info.members.clone())
    })
}

/// Records that a member has copied all of the state. Once all members have done so, the nodes that were
/// replaced are not needed any more. If this is already recorded, or the node is no longer a member, nothing
/// changes.
///
/// # Errors
/// Errors of the store.
pub fn mark_copied(store: &dyn MetaStore, node: NodeId) -> Result<(), ClusterError> {
    update(store, |info| {
        info.note_copied(node);
        Ok(())
    })
}

/// Records that a member has ended a refill which began in `epoch`. If the cluster waits for no such refill,
/// nothing changes.
///
/// # Errors
/// Errors of the store.
pub fn mark_refilled(
    store: &dyn MetaStore,
    node: NodeId,
    epoch: Epoch,
) -> Result<(), ClusterError> {
    update(store, |info| {
        info.note_refilled(node, epoch);
        Ok(())
    })
}

/// Records that a member has lost some of the state, and has to copy it again. [`mark_copied`] ends this. If
/// it is already recorded, nothing changes.
///
/// # Errors
/// [`ClusterError::WouldLoseState`] if too few other members have all of the state.
/// [`ClusterError::NotMember`] if the node was replaced. It must keep what it has, because a new member may
/// still copy that. Errors of the store.
pub fn mark_lost(store: &dyn MetaStore, node: NodeId) -> Result<(), ClusterError> {
    update(store, |info| info.note_lost(node))
}

/// Proposes the same members anew, with `node` as one that has to copy the state. That equals its replacement
/// by a new node, so the same rules apply. Returns the version of the set.
pub(crate) fn rejoin(store: &dyn MetaStore, node: NodeId) -> Result<u64, ClusterError> {
    update(store, |info| {
        info.check_change(&info.members.nodes)?;
        info.note_lost(node)?;
        info.push_set(info.members.nodes.clone());
        Ok(info.members.version)
    })
}

/// Records that a quorum of member set `version` has committed the opening record of `epoch`, and drops the
/// earlier sets. No recovery asks those any more. If this is already recorded, nothing changes.
///
/// # Errors
/// [`ClusterError::MembersSuperseded`] if a later set was marked before, or there is no such set.
pub fn mark_committed(
    store: &dyn MetaStore,
    version: u64,
    epoch: Epoch,
) -> Result<ClusterInfo, ClusterError> {
    update(store, |info| {
        info.note_committed(version, epoch)?;
        Ok(info.clone())
    })
}

/// Lets `step` change the record of the cluster, and writes the record if it differs then.
fn update<R>(
    store: &dyn MetaStore,
    step: impl Fn(&mut ClusterInfo) -> Result<R, ClusterError>,
) -> Result<R, ClusterError> {
    change_cluster(store, |before| {
        let mut info = before.clone();
        let result = step(&mut info)?;
        Ok(if info == before { Change::Keep(result) } else { Change::Write(info, result) })
    })
}

impl ClusterInfo {
    fn not_member(&self, node: NodeId) -> ClusterError {
        ClusterError::NotMember { node: node.0, members: self.members.nodes.clone() }
    }

    /// Makes these nodes the latest members, if the rules allow that.
    fn set_members(&mut self, nodes: Vec<u32>) -> Result<(), ClusterError> {
        if self.members.nodes == nodes {
            return Ok(());
        }
        self.check_change(&nodes)?;

        let before = &self.members.nodes;
        let is_smaller = nodes.len() < before.len();
        let is_replaced =
            |id: &u32| !is_smaller && !nodes.contains(id) && !self.copying.contains(id);
        self.replaced = before.iter().copied().filter(is_replaced).collect();
        self.copying.retain(|id| nodes.contains(id));
        self.copying.extend(nodes.iter().filter(|id| !before.contains(id)));
        self.copying.sort_unstable();

        if is_smaller && nodes.len().is_multiple_of(2) && !broken!(RemovedWithoutRefill) {
            self.refills = Some(Refills { after_epoch: self.epoch().0, nodes: nodes.clone() });
        } else if let Some(refills) = &mut self.refills {
            refills.nodes.retain(|id| nodes.contains(id));
        }

        self.push_set(nodes);
        Ok(())
    }

    fn push_set(&mut self, nodes: Vec<u32>) {
        let version = self.members.version.saturating_add(1);
        let set = MemberSet { version, nodes, committed_in: None };
        self.older.push(std::mem::replace(&mut self.members, set));
    }

    /// Checks that the log and the state stay complete if these nodes become the members.
    fn check_change(&self, nodes: &[u32]) -> Result<(), ClusterError> {
        let pending = self.recovery_sets().filter(|set| set.committed_in.is_none()).count();
        if pending >= PENDING_SETS_MAX {
            return Err(ClusterError::TooManyPending { pending });
        }

        if nodes.len() == self.members.nodes.len() {
            self.check_state_stays(|id| nodes.contains(&id))?;
        } else {
            self.check_new_size(nodes)?;
        }

        // M2
        for set in &self.older {
            let kept = set.nodes.iter().filter(|id| nodes.contains(id)).count();
            let needed = set.quorum();
            if kept < needed {
                return Err(ClusterError::WouldLoseLog { kept, needed });
            }
        }

        Ok(())
    }

    /// Checks that every acknowledged write is on a member that has the state and `stays` (M1).
    fn check_state_stays(&self, stays: impl Fn(u32) -> bool) -> Result<(), ClusterError> {
        let keeps_state = |id: &&u32| stays(**id) && !self.copying.contains(id);
        let kept = self.members.nodes.iter().filter(keeps_state).count();
        let needed = self.sources_needed();
        if kept < needed {
            return Err(ClusterError::WouldLoseState { kept, needed });
        }
        Ok(())
    }

    /// Checks a change of the number of members (M3).
    fn check_new_size(&self, nodes: &[u32]) -> Result<(), ClusterError> {
        let (from, to) = (self.members.nodes.len(), nodes.len());
        let kept = self.members.nodes.iter().filter(|id| nodes.contains(id)).count();
        if from.abs_diff(to) != 1 || kept != from.min(to) {
            return Err(ClusterError::SizeChanged { from, to });
        }

        // A member that is removed need not end its copy.
        let is_busy = self.refills.is_some() || self.copying.iter().any(|id| nodes.contains(id));
        if is_busy && !broken!(ResizedUnsettled) {
            return Err(ClusterError::Unsettled);
        }
        Ok(())
    }

    fn note_copied(&mut self, node: NodeId) {
        self.copying.retain(|id| *id != node.0);
        if self.copying.is_empty() {
            self.replaced.clear();
        }
        self.end_refills();
    }

    fn note_refilled(&mut self, node: NodeId, epoch: Epoch) {
        if let Some(refills) = &mut self.refills
            && (epoch.0 > refills.after_epoch || broken!(EarlierRefillCounts))
        {
            refills.nodes.retain(|id| *id != node.0);
        }
        self.end_refills();
    }

    /// Ends the wait for refills if a quorum has all earlier writes. A member that still copies may ask
    /// replaced nodes, which may lack them. So its copy has to end first.
    fn end_refills(&mut self) {
        let left_max = blocking_set_size(self.members.nodes.len()) - 1;
        let left_max = left_max + usize::from(broken!(RefillsEndEarly));
        self.refills.take_if(|refills| refills.nodes.len() <= left_max && self.copying.is_empty());
    }

    fn note_lost(&mut self, node: NodeId) -> Result<(), ClusterError> {
        if !self.members.nodes.contains(&node.0) {
            return Err(self.not_member(node));
        }
        if !self.copying.contains(&node.0) {
            self.check_state_stays(|id| id != node.0)?;
            self.copying.push(node.0);
            self.copying.sort_unstable();
        }
        Ok(())
    }

    fn note_committed(&mut self, version: u64, epoch: Epoch) -> Result<(), ClusterError> {
        let current = self.members.version;
        let mut sets = self.older.iter_mut().chain(std::iter::once(&mut self.members));
        let Some(set) = sets.find(|set| set.version == version) else {
            return Err(ClusterError::MembersSuperseded { version, current });
        };

        if set.committed_in.is_none_or(|known| known < epoch.0) {
            set.committed_in = Some(epoch.0);
            self.older.retain(|set| set.version >= version);
        }
        Ok(())
    }
}

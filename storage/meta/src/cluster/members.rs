//! Changes of the members of the log.
//!
//! 1. New members are proposed ([`propose_members`], [`replace_member`]). They come into effect with the next
//!    epoch.
//! 2. A quorum of them commits the opening record of that epoch ([`mark_committed`]). From then on, no
//!    recovery asks the earlier members.
//! 3. Each new member copies the state from the others ([`mark_copied`]). This may take longer than step 2.
//!
//! In a *recovery*, a sequencer that begins an epoch asks the members what the log has.

use halfmoon_wire::{Epoch, NodeId};

use super::{ClusterInfo, MemberSet, PENDING_SETS_MAX, blocking_set_size, change_cluster, sorted};
use crate::typed::Change;
use crate::{ClusterError, MetaStore, disks};

/// Proposes new members. Proposing the latest set again changes nothing.
///
/// A new member has to copy the state. No node reads from it until [`mark_copied`] is called. Meanwhile, the
/// node that leaves is listed in [`ClusterInfo::replaced`]. But the leaving node may be lost together with
/// its disk, so enough members must stay:
///
/// - **For the state:** every acknowledged write must be on a member that has the state and stays. Each
///   quorum of the new set needs such a member, too, so that this also holds for later writes. Of three
///   members, two must have the state and stay.
/// - **For the log:** a recovery may still ask earlier sets of members. A quorum of each such set must stay.
///
/// # Errors
/// [`ClusterError::TooManyPending`]; [`ClusterError::BadMembers`]; [`ClusterError::SizeChanged`];
/// [`ClusterError::WouldLoseState`] and [`ClusterError::WouldLoseLog`] if too few members stay;
/// [`ClusterError::WasMember`] if an added node has stored something before. Errors of the store.
pub fn propose_members(
    store: &dyn MetaStore,
    members: &[NodeId],
) -> Result<MemberSet, ClusterError> {
    let nodes = sorted(members)?;
    change_cluster(store, |info| set_members(store, info, nodes.clone()))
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
    change_cluster(store, |info| {
        let is_member = |node: NodeId| info.members.nodes.contains(&node.0);
        let (is_old_member, is_new_member) = (is_member(old), is_member(new));
        if !is_old_member {
            let was_replaced =
                is_new_member && (info.is_needed(old) || disks::find(store, old)?.is_some());
            if was_replaced {
                return Ok(Change::Keep(info.members));
            }
            let members = info.members.nodes;
            return Err(ClusterError::NotMember { node: old.0, members });
        }
        if is_new_member {
            return Err(ClusterError::IsMember { node: new.0 });
        }

        let mut nodes = info.members.nodes.clone();
        nodes.retain(|node| *node != old.0);
        nodes.push(new.0);
        nodes.sort_unstable();
        set_members(store, info, nodes)
    })
}

/// Makes these nodes the latest members, if enough of the earlier ones stay.
fn set_members(
    store: &dyn MetaStore,
    mut info: ClusterInfo,
    nodes: Vec<u32>,
) -> Result<Change<ClusterInfo, MemberSet>, ClusterError> {
    if info.members.nodes == nodes {
        return Ok(Change::Keep(info.members));
    }
    check_change(&info, &nodes)?;

    let before = &info.members.nodes;
    let added: Vec<u32> = nodes.iter().copied().filter(|id| !before.contains(id)).collect();
    for id in &added {
        if disks::find(store, NodeId(*id))?.is_some() {
            return Err(ClusterError::WasMember { node: *id });
        }
    }

    let is_replaced = |id: &u32| !nodes.contains(id) && !info.copying.contains(id);
    info.replaced = before.iter().copied().filter(is_replaced).collect();
    info.copying.retain(|id| nodes.contains(id));
    info.copying.extend(added);
    info.copying.sort_unstable();

    let version = info.members.version.saturating_add(1);
    let set = MemberSet { version, nodes, committed_in: None };
    info.older.push(std::mem::replace(&mut info.members, set.clone()));
    Ok(Change::Write(info, set))
}

/// Checks that the log and the state stay complete if these nodes become the members.
fn check_change(info: &ClusterInfo, nodes: &[u32]) -> Result<(), ClusterError> {
    let pending = info.recovery_sets().filter(|set| set.committed_in.is_none()).count();
    if pending >= PENDING_SETS_MAX {
        return Err(ClusterError::TooManyPending { pending });
    }

    let before = &info.members;
    if nodes.len() != before.nodes.len() {
        return Err(ClusterError::SizeChanged { from: before.nodes.len(), to: nodes.len() });
    }

    // Every acknowledged write has to be on a member that has the state and stays.
    let keeps_state = |id: &&u32| nodes.contains(id) && !info.copying.contains(id);
    let kept = before.nodes.iter().filter(keeps_state).count();
    let needed = blocking_set_size(nodes.len());
    if kept < needed {
        return Err(ClusterError::WouldLoseState { kept, needed });
    }

    // Until the earlier changes are in effect, a recovery asks a quorum of each earlier set.
    for set in &info.older {
        let kept = set.nodes.iter().filter(|id| nodes.contains(id)).count();
        let needed = set.quorum();
        if kept < needed {
            return Err(ClusterError::WouldLoseLog { kept, needed });
        }
    }

    Ok(())
}

/// Records that a member has copied all of the state. Once all members have done so, the nodes that were
/// replaced are not needed any more. If this is already recorded, or the node is no longer a member, nothing
/// changes.
///
/// # Errors
/// Errors of the store.
pub fn mark_copied(store: &dyn MetaStore, node: NodeId) -> Result<(), ClusterError> {
    change_cluster(store, |mut info| {
        if !info.copying.contains(&node.0) {
            return Ok(Change::Keep(()));
        }
        info.copying.retain(|id| *id != node.0);
        if info.copying.is_empty() {
            info.replaced.clear();
        }
        Ok(Change::Write(info, ()))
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
    change_cluster(store, |mut info| {
        let members = &info.members.nodes;
        if !members.contains(&node.0) {
            return Err(ClusterError::NotMember { node: node.0, members: members.clone() });
        }
        if info.copying.contains(&node.0) {
            return Ok(Change::Keep(()));
        }

        let keeps_state = |id: &&u32| **id != node.0 && !info.copying.contains(id);
        let (kept, needed) =
            (members.iter().filter(keeps_state).count(), blocking_set_size(members.len()));
        if kept < needed {
            return Err(ClusterError::WouldLoseState { kept, needed });
        }

        info.copying.push(node.0);
        info.copying.sort_unstable();
        Ok(Change::Write(info, ()))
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
    change_cluster(store, |mut info| {
        let current = info.members.version;
        let set = if version == current {
            Some(&mut info.members)
        } else {
            info.older.iter_mut().find(|set| set.version == version)
        };
        let Some(set) = set else {
            return Err(ClusterError::MembersSuperseded { version, current });
        };

        if set.committed_in.is_some_and(|known| known >= epoch.0) {
            return Ok(Change::Keep(info));
        }

        set.committed_in = Some(epoch.0);
        info.older.retain(|set| set.version >= version);
        Ok(Change::Write(info.clone(), info))
    })
}

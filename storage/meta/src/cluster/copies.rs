//! What copies of the record are good for. Each storage node keeps one, so the record outlives its store.

use halfmoon_wire::{Epoch, NodeId};

use super::{Authentication, ClusterInfo, EpochHolder, KEY, NewCluster, change_cluster};
use crate::typed::{self, Change};
use crate::{ClusterError, MetaStore};

/// Makes the record at least as new as `known`, which was read from this store earlier, and as an epoch that
/// was `promised` earlier. That changes it only if the store has gone back. Returns the record.
pub(crate) fn catch_up(
    store: &dyn MetaStore,
    known: &ClusterInfo,
    promised: Epoch,
) -> Result<ClusterInfo, ClusterError> {
    change_cluster(store, |found| {
        if found.cluster != known.cluster {
            return Err(ClusterError::Exists { found: found.cluster });
        }
        let joined = found.clone().joined_with(known, promised);
        if joined == found {
            return Ok(Change::Keep(found));
        }
        tracing::warn!(found = %found.epoch(), epoch = %joined.epoch(),
            "the metadata store has gone back: this node brings its record of the cluster up to date");
        Ok(Change::Write(joined.clone(), joined))
    })
}

/// Writes a record, in the place of any other.
pub(crate) fn put(store: &dyn MetaStore, record: &ClusterInfo) -> Result<(), ClusterError> {
    typed::put(store, KEY, record)
}

impl ClusterInfo {
    /// The newer parts of two records of one cluster. If neither knows of the epoch `promised`, the result
    /// has a later one. No sequencer holds that, so one takes over.
    pub(crate) fn joined_with(self, other: &Self, promised: Epoch) -> Self {
        let age = |info: &Self| (info.members.version, info.epoch());
        let (mut newer, older) =
            if age(other) > age(&self) { (other.clone(), &self) } else { (self, other) };

        if older.epoch() > newer.epoch() {
            newer.holder.clone_from(&older.holder);
        }
        if promised > newer.epoch() {
            let last = newer.holder.as_ref().map_or(NodeId(0), EpochHolder::node);
            newer.holder = Some(EpochHolder::before(promised.next(), last));
        }
        newer.lane_version = newer.lane_version.max(older.lane_version);
        if older.authentication == Authentication::Required {
            newer.authentication = Authentication::Required;
        }
        newer
    }

    /// The first record of a cluster that goes on from the directory of one member.
    pub(crate) fn successor(&self, id: u128, member: NodeId) -> Self {
        let Self { durability, authentication, lane_version, ref holder, .. } = *self;
        NewCluster { id, durability, authentication, lane_version, holder: holder.clone() }
            .with_members(vec![member.0])
    }
}

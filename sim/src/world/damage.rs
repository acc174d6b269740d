//! Damages single values on the disks of members. Each stays intact on all other members, so neither this nor
//! the loss of a member may lose it, or stop a copy.

use halfmoon_fold::key::{Kind, TOMBSTONE_BYTES};
use halfmoon_storage::Pair;

use super::World;
use crate::host::storage::StorageHost;
use crate::random::{Concern, Random};

/// One in this many runs has damage.
const RUNS_PER_DAMAGED: u64 = 3;

/// The most values that are damaged at once.
const DAMAGED_MAX: usize = 4;

/// The kinds of entries whose values can be long enough to be damaged on their own.
const KINDS: [Kind; 4] = [Kind::Base, Kind::Cell, Kind::Result, Kind::Value];

/// The generator that chooses damaged values, if the run of this seed has any.
pub(super) fn chooser(seed: u64) -> Option<Random> {
    let mut random = Random::new(seed, Concern::Disk, u64::MAX);
    (random.below(RUNS_PER_DAMAGED) == 0).then_some(random)
}

impl World {
    /// Damages a few values, each on one member. A disk that goes back may lack them, so such runs have none.
    pub(super) fn damage_values(&mut self) {
        let may_damage = self.has_faults() && self.size() >= 3 && self.plan.snapshots.is_none();
        let Some(mut random) = self.damage.take_if(|_| may_damage) else { return };

        let members: Vec<_> = self.members().collect();
        let mut pairs = Vec::new();
        members[0].drive().visit_stored(|key, value| pairs.push((key.clone(), value.clone())));
        pairs.retain(|(key, _)| KINDS.iter().any(|kind| kind.matches(key)));
        for _ in 0..DAMAGED_MAX.min(pairs.len()) {
            let pair = pairs.swap_remove(random.index(pairs.len()));
            // A tombstone has only its head, which the database keeps with the key.
            let is_tombstone = Kind::Cell.matches(&pair.0) && pair.1.len() == TOMBSTONE_BYTES;
            if !is_tombstone && members.iter().all(|member| has_intact(member, &pair)) {
                members[random.index(members.len())].drive().damage(pair);
            }
        }
        self.damage = Some(random);
    }

    /// Whether no member knows of a damaged value that it could get from another one.
    pub(super) fn are_values_mended(&self) -> bool {
        let mut damaged = self.members().flat_map(|member| member.drive().known_damage());
        !damaged.any(|pair| self.members().any(|member| has_intact(member, &pair)))
    }
}

fn has_intact(member: &StorageHost, pair: &Pair) -> bool {
    !member.is_lost() && member.drive().has_intact(pair)
}

//! Garbage collection in the world of the exhaustive tests. The protocols rely on some rules of storage nodes
//! and of the sequencer. This file models these rules, and each has a planted bug that breaks it.
//!
//! One move does all that the safe point allows: it folds, deletes and trims. In a real cluster, the safe
//! point also waits for roots without an Init. Here it does not, so that their attempts find the log trimmed.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::{Condition, Incarnation, InstanceId, NodeId, SeqNum, ValueId, tag};

use super::world::{TestValue, World, hash_of};
use crate::Object;
use crate::intents::{Intents, Owner, Unfinished};
use crate::ops::{Append, Base, Written};
use crate::payload::{Body, End, Entry, Intent, KeptRoot, Stored, intent};

/// The only engine of this world, which owns all roots.
const ENGINE: Owner = Owner { engine: NodeId(1), incarnation: Incarnation(1) };

/// The base of each object: the position of its last folded write, and the value.
type Bases = BTreeMap<Object, (SeqNum, Option<Stored>)>;

/// What garbage collection knows, and what it keeps of the trimmed log.
#[derive(Default)]
pub(crate) struct Garbage {
    /// Whether garbage is collected.
    pub(crate) collects: bool,
    /// Whether tombstones and the bases of deleted objects stay, as they do while a storage node is away.
    pub(crate) keeps_deletions: bool,
    /// The safe point: no unfinished root began before this position.
    safe_point: SeqNum,
    intents: Intents,
    /// The roots that have ended.
    finished: BTreeSet<InstanceId>,
    bases: Bases,
    /// The bases of a storage node that has not folded everything that is trimmed from the log.
    stale: Bases,
    /// What is kept of roots.
    kept_roots: BTreeMap<InstanceId, KeptRoot>,
    /// How far the last writer of each stored value had applied the log.
    put_at: BTreeMap<(Object, ValueId), SeqNum>,
}

impl Garbage {
    /// Notes an append that was ordered.
    pub(super) fn note(&mut self, append: &Append, seq: SeqNum) {
        if !self.collects || !append.tags.contains(&tag::intent()) {
            return;
        }
        match intent(&append.payload) {
            Ok(Intent::Inits(roots)) => {
                for begun in roots.into_iter().flatten() {
                    self.intents.note_init(begun.root, ENGINE, append.horizon, seq);
                }
            }
            Ok(Intent::Checkpoint { root, began, .. }) => {
                let now = Unfinished::new(ENGINE, append.horizon, began, seq);
                self.intents.note_checkpoint(root, now);
            }
            Ok(Intent::Finish(root) | Intent::Suspend(root)) => {
                self.intents.note_finish(root);
                self.finished.insert(root);
            }
            Err(_) => {}
        }
    }

    /// Notes that a stored value was written, by a writer that had applied the log up to `at`.
    pub(super) fn note_put(&mut self, name: &(Object, ValueId), at: SeqNum) {
        let last = self.put_at.entry(name.clone()).or_default();
        *last = at.max(*last);
    }

    /// The base of an object.
    pub(super) fn base_of(&self, object: &Object) -> Option<&(SeqNum, Option<Stored>)> {
        self.bases.get(object)
    }

    /// The position at which the oldest unfinished root began.
    pub(super) fn first_begun(&self) -> Option<SeqNum> {
        self.intents.first_begun().map(|(_, root)| root.began)
    }

    /// The log begins after this position. All records up to here are folded and trimmed.
    pub(crate) fn start(&self) -> SeqNum {
        self.safe_point.prev()
    }

    /// Folds a record into bases and results.
    fn fold(&mut self, seq: SeqNum, entry: Entry) {
        for (object, value) in entry.writes() {
            self.bases.insert(object.clone(), (seq, value.cloned()));
        }

        let is_checkpoint = matches!(entry.body, Body::Checkpoint { .. });
        for init in entry.inits().filter(|init| init.keeps_result && !is_checkpoint) {
            self.kept_roots.insert(init.root, KeptRoot { init: init.clone(), end: None });
        }

        if let Body::Finish { status, result, point, trail, .. } = entry.body
            && let Some(kept) = self.kept_roots.get_mut(&entry.instance)
        {
            kept.end = Some(End { status, result, point, kept_until_ns: u64::MAX, trail });
        }
    }
}

impl World {
    /// The safe point.
    pub(crate) const fn safe(&self) -> SeqNum {
        self.garbage.safe_point
    }

    /// The position to which the safe point can move now.
    fn next_safe(&self) -> SeqNum {
        if broken!(TrimmedPastSafePoint) {
            return self.tail();
        }
        self.garbage.intents.least_horizon(ENGINE).unwrap_or(self.tail()).min(self.tail())
    }

    /// Whether there is something to collect.
    pub(crate) fn can_collect(&self) -> bool {
        self.garbage.collects && self.next_safe().prev() > self.garbage.start()
    }

    /// Moves the safe point as far as it can move, and folds, trims and deletes what is below it.
    pub(crate) fn collect(&mut self) {
        let (from, safe) = (self.garbage.start(), self.next_safe());
        self.garbage.stale = self.garbage.bases.clone();
        self.garbage.safe_point = safe;
        self.fingerprints.safe = safe;
        for seq in from.0..self.garbage.start().0 {
            let index = usize::try_from(seq).expect("logs are short");
            if let Ok(entry) = Entry::decode(&self.log[index].payload) {
                self.garbage.fold(SeqNum(seq + 1), entry);
            }
        }

        // All nodes have folded the deletions, so the bases of deleted objects can be dropped.
        let keeps_deletions = self.garbage.keeps_deletions;
        self.garbage.bases.retain(|_, (_, value)| value.is_some() || keeps_deletions);
        if broken!(ResultForgotten) {
            self.garbage.kept_roots.clear();
        }

        let start = self.garbage.start().0;
        self.streams.retain(|_, stream| {
            let trimmed = stream.records.partition_point(|index| (*index as u64) < start);
            stream.records.drain(..trimmed);
            stream.first += trimmed as u64;
            !stream.records.is_empty()
        });

        self.delete_values();
        if !keeps_deletions {
            self.delete_tombstones();
        }
    }

    /// Deletes the stored values that no record names, nor ever will.
    fn delete_values(&mut self) {
        let mut named = BTreeSet::new();
        let mut names = |value: crate::payload::StoredValue| {
            named.insert((value.object, value.id));
        };

        let start = usize::try_from(self.garbage.start().0).expect("logs are short");
        for entry in
            self.log[start..].iter().filter_map(|record| Entry::decode(&record.payload).ok())
        {
            entry.stored_values(&mut names);
        }

        for kept in self.garbage.kept_roots.values() {
            kept.stored_values(&mut names);
        }

        for (object, (_, value)) in &self.garbage.bases {
            named.extend(value.iter().flat_map(Stored::ids).map(|id| (object.clone(), id)));
        }

        let Self { garbage, fingerprints, values, .. } = self;
        values.retain(|name, value| {
            let may_be_named = garbage.put_at.get(name).is_some_and(|at| *at >= garbage.safe_point);
            let stays = named.contains(name) || may_be_named && !broken!(OrphanDeletedAtOnce);
            if !stays {
                fingerprints.values ^= hash_of(&(name, value));
            }
            stays
        });
    }

    /// Deletes the tombstones from before the safe point.
    fn delete_tombstones(&mut self) {
        let Self { garbage, fingerprints, cells, .. } = self;
        cells.retain(|object, cell| {
            let stays = cell.value.is_some() || cell.rank.cursor >= garbage.safe_point;
            if !stays {
                fingerprints.cells ^= hash_of(&(object, cell));
            }
            stays
        });
    }

    /// Whether the write of a cell comes too late, and is refused. That is the case if the safe point has
    /// passed `at`, the position up to which the writer had applied the log.
    pub(super) fn is_late(&self, at: SeqNum) -> bool {
        at < self.garbage.safe_point && !broken!(TombstoneForgotten)
    }

    /// Whether the sequencer refuses an append because it is based on a trimmed part of the log: because of
    /// its horizon, or of a condition.
    pub(super) fn is_below_horizon(&self, append: &Append) -> bool {
        if broken!(FloorUnchecked) {
            return false;
        }
        let is_of_root = append.horizon != SeqNum::MAX;
        let least = if is_of_root { self.garbage.safe_point } else { self.garbage.start() };
        append.horizon < least
            || append.conditions.iter().any(|condition| match condition {
                Condition::NothingAfter { after, .. } => *after < least,
                Condition::Length { .. }
                | Condition::NotBefore { .. }
                | Condition::LastIs { .. } => false,
            })
    }

    /// The base of an object, for a reader at `cursor`.
    pub(crate) fn base(&self, object: &Object, cursor: SeqNum) -> Result<Base<TestValue>, String> {
        let is_stale = broken!(BaseOfLaggingReplica);
        let bases = if is_stale { &self.garbage.stale } else { &self.garbage.bases };
        let newest = match bases.get(object) {
            Some((seq, _)) => *seq,
            None => self.garbage.start(),
        };
        if newest > cursor && !is_stale && !broken!(BaseWithoutCursor) {
            return Ok(Base::TooOld);
        }
        let Some((seq, value)) = bases.get(object) else { return Ok(Base::Value(None)) };
        let loaded = self.value_of(object, value.as_ref())?;
        Ok(match value.clone().filter(|value| value.id().is_some()) {
            Some(stored) => Base::Stored(*seq, stored),
            None => Base::Value(Some(Written { seq: *seq, value: loaded })),
        })
    }

    /// Whether the log has ever had the Finish of this root.
    pub(crate) fn has_finished(&self, root: InstanceId) -> bool {
        self.garbage.finished.contains(&root)
    }

    /// Whether this root has an Init and no Finish.
    pub(crate) fn is_unfinished(&self, root: InstanceId) -> bool {
        self.garbage.intents.find(root).is_some()
    }

    /// What is kept of a root.
    pub(crate) fn kept_root(&self, root: InstanceId) -> Option<Vec<u8>> {
        self.garbage.kept_roots.get(&root).map(KeptRoot::encode)
    }
}

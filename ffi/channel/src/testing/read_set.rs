//! Checks a write against what its call has read, as a cluster does.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::payload::ArgumentHash;
use halfmoon_wire::refused;

use super::refusals::Reason;
use super::{Attempt, FakeEngine, Object, OwnedOutcome, Transaction};
use crate::message::{EndReason, Refusal};

/// The bytes that a cluster keeps for a read set, and those for each of its objects.
const KEPT_BYTES: (usize, usize) = (22, 17);

/// The objects that a call has read, each with a digest of its value as the call knows it.
#[derive(Clone, Default, Debug)]
pub(super) struct ReadSet(BTreeMap<Object, Option<u64>>);

/// What a function has read since its last effect.
#[derive(Clone, Default, Debug)]
pub(super) struct Stretch {
    /// The number of entries before it.
    pub(super) begin: usize,
    objects: BTreeSet<Object>,
}

impl ReadSet {
    /// The bytes that a cluster keeps while the call waits.
    pub(super) fn kept_bytes(&self) -> usize {
        if self.0.is_empty() { 0 } else { KEPT_BYTES.0 + self.0.len() * KEPT_BYTES.1 }
    }
}

impl Stretch {
    pub(super) const fn at(begin: usize) -> Self {
        Self { begin, objects: BTreeSet::new() }
    }
}

impl FakeEngine {
    fn digest(&self, object: &Object) -> Option<u64> {
        self.objects.get(object).map(|value| ArgumentHash::digest_of(value))
    }

    fn has_changed(&self, reads: &ReadSet, object: &Object) -> bool {
        reads.0.get(object).is_some_and(|read| *read != self.digest(object))
    }

    /// Notes a read. That of a transaction counts when the transaction ends.
    pub(super) fn note_read(&self, attempt: &mut Attempt<'_>, object: Object) {
        let is_checked = self.declared.table(&object.0).is_some_and(|it| it.checks_writes);
        if is_checked && attempt.transaction.is_none() {
            attempt.journal.stretch.objects.insert(object.clone());
            let digest = self.digest(&object);
            attempt.journal.reads.0.insert(object, digest);
        }
    }

    /// Notes that the call has written an object.
    pub(super) fn note_written(&self, attempt: &mut Attempt<'_>, object: &Object) {
        if let Some(read) = attempt.journal.reads.0.get_mut(object) {
            *read = self.digest(object);
        }
    }

    /// The outcome of a write outside of a transaction, if the object has changed since the call has read it.
    pub(super) fn after_change(
        &self,
        attempt: &mut Attempt<'_>,
        object: &Object,
    ) -> Option<OwnedOutcome> {
        if !self.has_changed(&attempt.journal.reads, object) {
            return None;
        } else if !attempt.journal.stretch.objects.contains(object) {
            return Some(conflict(object));
        }
        attempt.journal.forget_stretch();
        attempt.is_over = true;
        Some(OwnedOutcome::Ended(EndReason::Restart))
    }

    /// An object that a transaction writes without reading it, and that has changed since an earlier read.
    pub(super) fn changed_in(&self, reads: &ReadSet, open: &Transaction) -> Option<Object> {
        let mut unread = open.writes.keys().filter(|object| !open.reads.contains(*object));
        unread.find(|object| self.has_changed(reads, object)).cloned()
    }
}

/// Refuses the write of an object that has changed.
pub(super) fn conflict((table, key): &Object) -> OwnedOutcome {
    Reason(Refusal::Conflict, refused::conflict(table, key)).into()
}

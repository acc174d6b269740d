//! Folds records of the log into the state store. The last write to each object becomes its base. The result
//! of a root is kept if the root has an idempotency key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use halfmoon_wire::payload::{Body, End, Entry, Init, KeptRoot, Stored};
use halfmoon_wire::registry::{Deployment, PART_BYTES, Part};
use halfmoon_wire::{
    InstanceId, ObjectKey, RecordKind, RecordRef, Records, SeqNum, broken, registry, tag,
};

use crate::binaries::Need;
use crate::key::{self, Key, Kind};
use crate::task::{add_note, fetch_each};
use crate::value::{Base, BaseValue, StampedNote};
use crate::{Outcome, StoreContents, TaskResult, Writes};

/// A task that folds records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fold {
    /// Whole records, back to back in each part. They follow the records that are folded already. Their
    /// checksums were verified when they came from the network or from disk.
    pub records: Vec<Bytes>,
    /// The position of the last record.
    pub upto: SeqNum,
    /// How long results are kept, in ns.
    pub keep_results_ns: u64,
    /// The node's stamp, for the notes of results (F5).
    pub stamp: u64,
}

/// The effects of the records in one fold.
#[derive(Default)]
struct Contents {
    /// The last write to each object, by the key of the object's base.
    last_writes: BTreeMap<Key, LastWrite>,
    roots: BTreeMap<InstanceId, RootContents>,
    deployments: Vec<DeploymentRecord>,
    /// The stored values that the records name, and the binaries that a deployment names as unused.
    deletion_candidates: BTreeSet<Key>,
    /// The binaries that roots may still need, each with the position of the last record that says so.
    needs: BTreeMap<Need, SeqNum>,
}

/// The last write to an object among the records of a fold.
struct LastWrite {
    seq: SeqNum,
    /// `None` if the object was deleted.
    value: Option<Stored>,
}

/// What the records of a fold say about one root.
#[derive(Default)]
struct RootContents {
    /// The Init, if the root's result is to be kept.
    init: Option<Init>,
    end: Option<End>,
    /// The position of the record with that end.
    ended_at: SeqNum,
}

/// A record that deploys functions.
struct DeploymentRecord {
    seq: SeqNum,
    payload: Vec<u8>,
}

/// What a fold changes in the store.
struct Changes {
    writes: Writes,
    /// Stored values and binaries that may no longer be named by anything. Each gets a note (F4 in `lib.rs`).
    unnamed: BTreeSet<Key>,
    /// The earliest time at which one of the new results expires.
    first_expiry_ns: u64,
    stamp: u64,
}

impl Fold {
    pub(crate) fn run<S: StoreContents>(self, store: &S) -> Result<Outcome, S::Error> {
        let (mut contents, mut latest_ns) = (Contents::default(), 0);
        for record in self.records.iter().flat_map(|part| Records::again(part)).flatten() {
            contents.add(&record, self.keep_results_ns);
            latest_ns = latest_ns.max(record.time_ns());
        }

        // These records will be trimmed, and then no longer keep the stored values that they name. So each
        // such value gets a note for deletion, unless a base or a result in the store names it.
        let mut changes = Changes {
            writes: Writes::new(),
            unnamed: contents.deletion_candidates,
            first_expiry_ns: u64::MAX,
            stamp: self.stamp,
        };
        fetch_each(store, contents.last_writes, |key, LastWrite { seq, value }, found| {
            changes.write_base(&key, found, &Base::of(seq, value.as_ref()));
        })?;
        let roots = contents.roots.into_iter().map(|(id, root)| (key::result(id), root));
        fetch_each(store, roots, |key, root, found| changes.write_result(key, found, root))?;
        changes.write_deployments(store, &contents.deployments)?;

        let Changes { mut writes, unnamed, first_expiry_ns, .. } = changes;
        for key in &unnamed {
            add_note(&mut writes, key::note(Kind::UnnamedNote, self.upto.0, key));
        }
        for (need, seq) in contents.needs {
            add_note(&mut writes, need.note(seq));
        }
        let result = TaskResult::Folded { upto: self.upto, latest_ns, first_expiry_ns };
        Ok(Outcome { writes, result })
    }
}

impl Contents {
    /// Adds a record. Clients of the log may also append records that no protocol has written. These are
    /// ignored.
    fn add(&mut self, record: &RecordRef<'_>, keep_results_ns: u64) {
        if record.kind() != RecordKind::Data {
            return;
        }
        let seq = record.seq();
        let has_tag = |wanted| record.tags().any(|found| found.tag() == wanted);

        if has_tag(tag::registry()) {
            let payload = record.payload();
            if let Ok(deployment) = Deployment::parse(payload) {
                self.deletion_candidates.extend(deployment.unused.iter().map(key::binary));
            }
            self.deployments.push(DeploymentRecord { seq, payload: payload.to_vec() });
            return;
        }

        let Ok(entry) = Entry::decode(record.payload()) else { return };
        for need in Need::of(&entry) {
            self.needs.insert(need, seq);
        }
        entry.stored_values(|value| {
            self.deletion_candidates.insert(key::value_of(&value));
        });

        for (object, value) in entry.writes() {
            if has_tag(object.tag()) {
                let object = ObjectKey { table: &object.table, key: &object.key };
                self.last_writes
                    .insert(key::base(object), LastWrite { seq, value: value.cloned() });
            }
        }

        if has_tag(tag::intent()) && !broken!(ResultForgotten) {
            // A Finish may free the idempotency key of its root.
            let is_kept = entry.init.as_ref().is_none_or(|init| init.keeps_result);
            let keep_ns = if is_kept { keep_results_ns } else { 0 };
            self.add_roots(entry, seq, record.time_ns().saturating_add(keep_ns));
        }
    }

    /// Adds what the record of an Init or a Finish says about its roots.
    fn add_roots(&mut self, entry: Entry, seq: SeqNum, kept_until_ns: u64) {
        // A checkpoint repeats the Init, but may name another stored value as its input. All nodes have to
        // keep the first Init, so checkpoints are skipped.
        let is_checkpoint = matches!(entry.body, Body::Checkpoint { .. });
        for init in entry.inits().filter(|init| init.keeps_result && !is_checkpoint) {
            // Once the result of a root has expired, a new root can have the same idempotency key, and so the
            // same id. The new root replaces the old one.
            let root = RootContents { init: Some(init.clone()), ..RootContents::default() };
            self.roots.insert(init.root, root);
        }

        if let Body::Finish { status, result, point, trail, .. } = entry.body {
            let root = self.roots.entry(entry.instance).or_default();
            root.end = Some(End { status, result, point, kept_until_ns, trail });
            root.ended_at = seq;
        }
    }
}

impl Changes {
    /// Writes the base of an object, unless the store has this base or a newer one. That happens if the
    /// records are folded again. `found` is what the store has.
    fn write_base(&mut self, key: &Key, found: Option<&[u8]>, new: &Base<'_>) {
        let old = found.and_then(|stored| Base::parse(stored).ok());
        if let Some(old) = old {
            if old.seq >= new.seq {
                self.keep_value_of(key, &old);
                return;
            }
            if let BaseValue::Large(id) = old.value {
                self.unnamed.insert(key::value_of_base(key, id));
            }
        }

        self.keep_value_of(key, new);
        self.writes.insert(key.clone(), Some(new.encode().into()));
        if new.value == BaseValue::Deleted {
            add_note(&mut self.writes, key::note(Kind::DeletionNote, new.seq.0, key));
        }
    }

    /// Removes the stored value that this base names from `unnamed`, because the store will have the base.
    fn keep_value_of(&mut self, key: &Key, base: &Base<'_>) {
        if let BaseValue::Large(id) = base.value {
            self.unnamed.remove(&key::value_of_base(key, id));
        }
    }

    /// Writes the kept result of a root: its Init, and its end once that is folded. `found` is what the store
    /// has.
    fn write_result(&mut self, key: Key, found: Option<&[u8]>, root: RootContents) {
        let mut old = found.and_then(|stored| KeptRoot::decode(stored).ok());

        // An expired result may still be here when the next root with the same idempotency key is folded.
        let is_of_earlier_root =
            |old: &mut KeptRoot| root.init.as_ref().is_some_and(|new| new.cursor > old.init.cursor);
        if let Some(expired) = old.take_if(is_of_earlier_root) {
            expired.stored_values(|value| {
                self.unnamed.insert(key::value_of(&value));
            });
            // Its note loses the stamp. Otherwise, the new result would be deleted in its place (F5).
            if let Some(end) = expired.end.filter(|_| !broken!(StampOutlivesResult)) {
                add_note(&mut self.writes, key::note(Kind::ExpiryNote, end.kept_until_ns, &key));
            }
        }

        // A copied result may be ahead of these records, and belong to a root that began after this end.
        let began_later = |old: &KeptRoot| {
            old.init.cursor >= Some(root.ended_at) && !broken!(EndOfEarlierRootKept)
        };
        let is_ahead = old.as_ref().is_some_and(began_later);

        // Combine what the store has with what the records say. A result that is complete stays as it is.
        let (kept, has_changed) = match (old, root) {
            (Some(old), root) if old.end.is_some() || root.end.is_none() || is_ahead => {
                (old, false)
            }
            (Some(old), root) => (KeptRoot { init: old.init, end: root.end }, true),
            (None, RootContents { init: Some(init), end, .. }) => (KeptRoot { init, end }, true),
            // The result of this root is not to be kept.
            (None, RootContents { init: None, .. }) => return,
        };
        let mut names_values = false;
        kept.stored_values(|value| {
            names_values = true;
            self.unnamed.remove(&key::value_of(&value));
        });

        if has_changed {
            let stored = kept.encode();
            if let Some(end) = &kept.end {
                let result_bytes = u32::try_from(stored.len()).unwrap_or(u32::MAX);
                let stamped = StampedNote { stamp: self.stamp, result_bytes };
                let value = if names_values { Vec::new() } else { stamped.encode() };
                let note = key::note(Kind::ExpiryNote, end.kept_until_ns, &key);
                self.writes.insert(note, Some(value.into()));
                self.first_expiry_ns = self.first_expiry_ns.min(end.kept_until_ns);
            }
            self.writes.insert(key, Some(stored.into()));
        }
    }

    /// Appends deployments to the *registry*, the list of all deployments. The registry is stored as several
    /// objects, its parts, which are numbered from 0. Together, the bases of these parts hold every
    /// deployment that was folded.
    fn write_deployments<S: StoreContents>(
        &mut self,
        store: &S,
        deployments: &[DeploymentRecord],
    ) -> Result<(), S::Error> {
        if deployments.is_empty() {
            return Ok(());
        }

        // Find the first part with room, and the last deployment that is in the store.
        let (mut number, mut value, mut last) = (0, Vec::new(), SeqNum::ZERO);
        while let Some(stored) = store.get(&key::base(Part::new(number).object()))? {
            if let Ok(Base { seq, value: BaseValue::Inline(part) }) = Base::parse(stored.as_ref()) {
                (value, last) = (part.to_vec(), seq);
            }
            if value.len() < PART_BYTES {
                break;
            }
            (number, value) = (number + 1, Vec::new());
        }

        // If the records are folded again, the store already has some of them.
        for DeploymentRecord { seq, payload } in deployments.iter().filter(|new| new.seq > last) {
            registry::add(&mut value, *seq, payload);
            let base = Base { seq: *seq, value: BaseValue::Inline(&value) };
            let key = key::base(Part::new(number).object());
            self.writes.insert(key, Some(base.encode().into()));
            if value.len() >= PART_BYTES {
                (number, value) = (number + 1, Vec::new());
            }
        }
        Ok(())
    }
}

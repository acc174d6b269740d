//! Folds records of the log into the state store. The last write to each object becomes its base. The result
//! of a root is kept if the root has an idempotency key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use halfmoon_wire::payload::{Body, End, Entry, Init, KeptRoot};
use halfmoon_wire::registry::{Deployment, PART_BYTES, Part};
use halfmoon_wire::{
    InstanceId, RecordKind, RecordRef, Records, Retention, SeqNum, broken, registry, tag,
};

use crate::binaries::Need;
use crate::key::{self, Key, Kind};
use crate::last_writes::LastWrites;
use crate::task::{add_reminder, fetch_each};
use crate::value::{Base, BaseValue, StampedReminder, short_until};
use crate::{Feeds, Outcome, Partition, StoreContents, TaskResult, Writes};

/// A task that folds records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fold {
    /// Whole records, back to back in each part. They follow the records that are folded already. Their
    /// checksums were verified when they came from the network or from disk.
    pub records: Vec<Bytes>,
    /// The position of the last record.
    pub upto: SeqNum,
    /// How long results are kept.
    pub retention: Retention,
    /// The node's stamp, for the reminders of results (F5).
    pub stamp: u64,
    /// After a crash or a copy, the store may have bases and results that are ahead of the folded records.
    /// None of them has a later position or cursor than this (F6).
    pub ahead_upto: SeqNum,
}

/// What one part of a store has to do for a fold.
pub(crate) struct FoldShare {
    /// The fold, without its records.
    fold: Fold,
    /// The effects of each slice, in the order of the log.
    slices: Vec<Contents>,
    /// The position of the first record.
    first: SeqNum,
    latest_ns: u64,
}

/// Records of a fold that follow each other. Threads can decode several slices at once.
pub struct Slice {
    records: Vec<Bytes>,
    partition: Partition,
    retention: Retention,
    feeds: Feeds,
}

/// The effects of the records in one slice, for each part.
pub struct DecodedSlice {
    partition: Partition,
    parts: Vec<Contents>,
    latest_ns: u64,
}

/// The effects of some records on one part.
#[derive(Default)]
struct Contents {
    /// The last writes of each slice, each as the key and the value of a base. Later slices come later.
    writes: Vec<(Key, Vec<u8>)>,
    /// The Inits and Finishes in the order of the log.
    roots: Vec<RootRecord>,
    /// The pieces of commits for feeds, each as the key and the value of a base.
    pieces: Vec<(Key, Vec<u8>)>,
    deployments: Vec<DeploymentRecord>,
    /// The stored values that the records name, and the binaries that a deployment names as unused.
    deletion_candidates: BTreeSet<Key>,
    /// The binaries that roots may still need, each with the position of the last record that says so.
    needs: BTreeMap<Need, SeqNum>,
}

type RootRecord = (InstanceId, Box<RootContents>);

/// What the records of a fold say about one root.
#[derive(Default)]
struct RootContents {
    /// The Init, if the root's result is to be kept.
    init: Option<Init>,
    end: Option<End>,
    /// The position of the record with that end.
    ended_at: SeqNum,
    /// The time for results that the end has got, in ns. `None`: the end frees its key.
    usual_ns: Option<u64>,
}

/// A record that deploys functions.
struct DeploymentRecord {
    seq: SeqNum,
    payload: Vec<u8>,
}

/// What a fold changes in the store.
struct Changes {
    writes: Writes,
    /// Stored values and binaries that may no longer be named by anything. Each gets a reminder (F4 in
    /// `lib.rs`).
    unnamed: BTreeSet<Key>,
    /// The earliest time at which one of the new results expires.
    first_expiry_ns: u64,
    stamp: u64,
}

impl Fold {
    /// A fold of no records. It only notes that the log is folded up to this position.
    #[must_use]
    pub const fn empty(upto: SeqNum) -> Self {
        let retention = Retention::new(0);
        Self { records: Vec::new(), upto, retention, stamp: 0, ahead_upto: SeqNum::MAX }
    }

    /// Has the records decoded, in at most one slice for each part.
    pub(crate) fn divide<E>(
        mut self,
        partition: Partition,
        feeds: Feeds,
        decode: impl FnOnce(Vec<Slice>) -> Result<Vec<DecodedSlice>, E>,
    ) -> Result<Vec<FoldShare>, E> {
        let (records, retention) = (std::mem::take(&mut self.records), self.retention);
        let first = records.iter().flat_map(|part| Records::again(part)).flatten().next();
        let first = first.map_or(self.upto, |record| record.seq());
        let slices = records.chunks(records.len().div_ceil(partition.parts()).max(1));
        let feeds = if broken!(FeedOpensAfterFold) { feeds } else { feeds.after(&records) };
        let slice = |records| Slice { records, partition, retention, feeds: feeds.clone() };
        let decoded = decode(slices.map(|some| slice(some.to_vec())).collect())?;

        let latest_ns = decoded.iter().map(|slice| slice.latest_ns).max().unwrap_or(0);
        let share = |_| FoldShare { fold: self.clone(), slices: Vec::new(), first, latest_ns };
        let mut shares: Vec<_> = (0..partition.parts()).map(share).collect();
        for slice in decoded {
            shares.iter_mut().zip(slice.parts).for_each(|(share, own)| share.slices.push(own));
        }
        Ok(shares)
    }
}

impl Slice {
    /// Decodes the records.
    #[must_use]
    pub fn decode(self) -> DecodedSlice {
        let Self { records, partition, retention, feeds } = self;
        let parts = (0..partition.parts()).map(|_| Contents::default()).collect();
        let mut decoded = DecodedSlice { partition, parts, latest_ns: 0 };
        let mut writes = LastWrites::default();
        for record in records.iter().flat_map(|part| Records::again(part)).flatten() {
            decoded.add(&record, &retention, &feeds, &mut writes);
            decoded.latest_ns = decoded.latest_ns.max(record.time_ns());
        }
        writes.for_each(|key, base| decoded.part_of(&key).writes.push((key, base)));
        decoded
    }
}

impl FoldShare {
    pub(crate) fn run<S: StoreContents>(self, store: &S) -> Result<Outcome, S::Error> {
        let Self { fold, mut slices, first, latest_ns } = self;
        let Fold { upto, retention, stamp, ahead_upto, .. } = fold;
        if broken!(SlicesOutOfOrder) {
            slices.reverse();
        }
        let contents = slices.into_iter().reduce(Contents::followed_by).unwrap_or_default();

        // These records will be trimmed, and then no longer keep the stored values that they name. So each
        // such value gets a reminder for deletion, unless a base or a result in the store names it.
        let mut changes = Changes {
            writes: Writes::new(),
            unnamed: contents.deletion_candidates,
            first_expiry_ns: u64::MAX,
            stamp,
        };
        changes.write_bases(store, contents.writes, ahead_upto)?;
        // An Init that a Finish repeats must not be written over the first one.
        let known_upto =
            if broken!(FirstInitUnread) { ahead_upto } else { ahead_upto.max(first.prev()) };
        changes.write_results(store, combine_roots(contents.roots), known_upto)?;
        changes.write_deployments(store, &contents.deployments)?;

        let Changes { mut writes, unnamed, first_expiry_ns, .. } = changes;
        writes.extend(contents.pieces.into_iter().map(|(key, base)| (key, Some(base))));
        for key in &unnamed {
            add_reminder(&mut writes, key::reminder(Kind::UnnamedReminder, upto.0, key));
        }
        for (need, seq) in contents.needs {
            add_reminder(&mut writes, need.reminder(seq));
        }
        let expired_upto_ns = retention.expired_upto_ns(latest_ns);
        let result = TaskResult::Folded { upto, expired_upto_ns, first_expiry_ns };
        Ok(Outcome { writes, result })
    }
}

fn parse_own(base: &[u8]) -> Base<'_> {
    Base::parse(base).expect("this fold has encoded the base")
}

/// Combines what the records say about each root.
fn combine_roots(mut in_order: Vec<RootRecord>) -> Vec<RootRecord> {
    in_order.sort_by_key(|(id, _)| *id);
    in_order.dedup_by(|(next_id, next), (id, root)| {
        // Once the result of a root has expired, a new root can have the same idempotency key, and so the
        // same id. The new root replaces the old one.
        if next_id == id {
            next.init = next.init.take().or_else(|| root.init.take());
            std::mem::swap(root, next);
        }
        next_id == id
    });
    in_order
}

impl Contents {
    /// Adds the effects of the next records.
    fn followed_by(mut self, next: Self) -> Self {
        self.writes.extend(next.writes);
        self.roots.extend(next.roots);
        self.pieces.extend(next.pieces);
        self.deployments.extend(next.deployments);
        self.deletion_candidates.extend(next.deletion_candidates);
        self.needs.extend(next.needs);
        self
    }
}

impl DecodedSlice {
    fn part_of(&mut self, key: &[u8]) -> &mut Contents {
        &mut self.parts[self.partition.part_of(key)]
    }

    fn part_of_binaries(&mut self) -> &mut Contents {
        self.part_of(&[Kind::Binary as u8])
    }

    /// Adds a record. Clients of the log may also append records that no protocol has written. These are
    /// ignored.
    fn add(
        &mut self,
        record: &RecordRef<'_>,
        retention: &Retention,
        feeds: &Feeds,
        writes: &mut LastWrites,
    ) {
        if record.kind() != RecordKind::Data {
            return;
        }
        let seq = record.seq();
        let has_tag = |wanted| record.tags().any(|found| found.tag() == wanted);

        if has_tag(tag::registry()) {
            let (payload, part) = (record.payload(), self.part_of_binaries());
            if let Ok(deployment) = Deployment::parse(payload) {
                part.deletion_candidates.extend(deployment.unused.iter().map(key::binary));
            }
            part.deployments.push(DeploymentRecord { seq, payload: payload.to_vec() });
            return;
        }

        let Ok(entry) = Entry::decode(record.payload()) else { return };
        for need in Need::of(&entry) {
            self.part_of_binaries().needs.insert(need, seq);
        }
        entry.stored_values(|value| {
            let key = key::value_of(&value);
            self.part_of(&key).deletion_candidates.insert(key);
        });

        let mut is_tagged = record.tag_finder();
        for (object, value) in entry.writes().filter(|(object, _)| is_tagged(object.tag())) {
            writes.add(object, &Base::of(seq, value));
        }
        feeds.pieces_of(record, &entry, |key, base| self.part_of(&key).pieces.push((key, base)));

        if has_tag(tag::intent()) && !broken!(ResultForgotten) {
            // A Finish may free the idempotency key of its root.
            let is_kept = entry.init.as_ref().is_none_or(|init| init.keeps_result);
            let kept_until_ns = match is_kept {
                true => record.time_ns().saturating_add(retention.keep_ns),
                false if broken!(RaiseKeepsFreedKey) => record.time_ns(),
                false => retention.expired_upto_ns(record.time_ns()),
            };
            self.add_roots(entry, seq, kept_until_ns, is_kept.then_some(retention.keep_ns));
        }
    }

    /// Adds what the record of an Init or a Finish says about its roots.
    fn add_roots(&mut self, entry: Entry, seq: SeqNum, kept_until_ns: u64, usual_ns: Option<u64>) {
        // A checkpoint repeats the Init, but may name another stored value as its input. All nodes have to
        // keep the first Init, so checkpoints are skipped.
        let is_checkpoint = matches!(entry.body, Body::Checkpoint { .. });
        for init in entry.inits().filter(|init| init.keeps_result && !is_checkpoint) {
            let root = RootContents { init: Some(init.clone()), ..RootContents::default() };
            self.part_of(&key::result(init.root)).roots.push((init.root, Box::new(root)));
        }

        if let Body::Finish { status, result, point, trail, .. } = entry.body {
            let end = Some(End { status, result, point, kept_until_ns, trail });
            let root = RootContents { init: None, end, ended_at: seq, usual_ns };
            self.part_of(&key::result(entry.instance)).roots.push((entry.instance, Box::new(root)));
        }
    }
}

impl Changes {
    /// Makes the last write to each object its base. The old base is read only where it matters (F6).
    fn write_bases<S: StoreContents>(
        &mut self,
        store: &S,
        mut writes: Vec<(Key, Vec<u8>)>,
        ahead_upto: SeqNum,
    ) -> Result<(), S::Error> {
        writes.reverse();
        writes.sort_by(|(one, _), (other, _)| one.cmp(other));
        writes.dedup_by(|(earlier, _), (last, _)| earlier == last);

        let ahead_upto = if broken!(NewerBaseUnread) { ahead_upto.prev() } else { ahead_upto };
        let (mut to_read, mut bases) = (Vec::new(), Vec::with_capacity(writes.len()));
        let mut writes = writes.into_iter().peekable();
        while let Some((first, _)) = writes.peek() {
            let (from, upto) = key::values_of_table(first);
            let has_values = !store.keys(&from, &upto, 1)?.is_empty() && !broken!(NamingBaseUnread);
            let table = key::table(first).to_owned();
            while let Some((key, base)) = writes.next_if(|(key, _)| *key::table(key) == *table) {
                if has_values || parse_own(&base).seq <= ahead_upto {
                    to_read.push((key, base));
                } else if self.replaces_base(&key, None, &base) {
                    bases.push((key, Some(base)));
                }
            }
        }
        fetch_each(store, to_read, |key, base, found| {
            if self.replaces_base(&key, found, &base) {
                bases.push((key, Some(base)));
            }
        })?;

        // A tree is built much quicker from keys in order than by insertions.
        let reminders = std::mem::replace(&mut self.writes, Writes::from_iter(bases));
        self.writes.extend(reminders);
        Ok(())
    }

    /// Whether the base of an object is to be written, and if so, adds its reminders. The store may have this
    /// base or a newer one, if the records are folded again. `found` is what the store has.
    fn replaces_base(&mut self, key: &Key, found: Option<&[u8]>, encoded: &[u8]) -> bool {
        let new = parse_own(encoded);
        let old = found.and_then(|stored| Base::parse(stored).ok());
        if let Some(old) = old {
            if old.seq >= new.seq {
                self.keep_value_of(key, &old);
                return false;
            }
            for id in old.value.ids() {
                self.unnamed.insert(key::value_of_base(key, id));
            }
        }

        self.keep_value_of(key, &new);
        if new.value == BaseValue::Deleted {
            add_reminder(&mut self.writes, key::reminder(Kind::DeletionReminder, new.seq.0, key));
        }
        true
    }

    /// Removes the stored values that this base names from `unnamed`, because the store will have the base.
    fn keep_value_of(&mut self, key: &Key, base: &Base<'_>) {
        for id in base.value.ids() {
            self.unnamed.remove(&key::value_of_base(key, id));
        }
    }

    /// Writes what is kept of roots. No result in the store has a later cursor than `known_upto`. The old
    /// result is read only where it matters (F6).
    fn write_results<S: StoreContents>(
        &mut self,
        store: &S,
        roots: Vec<RootRecord>,
        known_upto: SeqNum,
    ) -> Result<(), S::Error> {
        let reminders = Kind::ExpiryReminder as u8;
        let has_reminders = !roots.is_empty()
            && !store.keys(&[reminders], &[reminders + 1], 1)?.is_empty()
            && !broken!(NotedResultUnread);
        let mut to_read = Vec::new();
        for (id, root) in roots {
            let key = key::result(id);
            if !has_reminders
                && root.init.as_ref().is_some_and(|init| init.cursor > Some(known_upto))
            {
                self.write_result(key, None, *root);
            } else {
                to_read.push((key, root));
            }
        }
        fetch_each(store, to_read, |key, root, found| self.write_result(key, found, *root))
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
            // Its reminder loses the stamp. Otherwise, the new result would be deleted in its place (F5).
            let has_reminder = short_until(&expired, found.map_or(0, <[u8]>::len)).is_none();
            if let Some(end) = expired.end.filter(|_| has_reminder && !broken!(StampOutlivesResult))
            {
                add_reminder(
                    &mut self.writes,
                    key::reminder(Kind::ExpiryReminder, end.kept_until_ns, &key),
                );
            }
        }

        // A copied result may be ahead of these records, and belong to a root that began after this end.
        let began_later = |old: &KeptRoot| {
            old.init.cursor >= Some(root.ended_at) && !broken!(EndOfEarlierRootKept)
        };
        let is_ahead = old.as_ref().is_some_and(began_later);

        // Combine what the store has with what the records say. A result that is complete stays as it is.
        let usual_ns = root.usual_ns;
        let (mut kept, has_changed) = match (old, root) {
            (Some(old), root) if old.end.is_some() || root.end.is_none() || is_ahead => {
                (old, false)
            }
            (Some(old), root) => (KeptRoot { init: old.init, end: root.end }, true),
            (None, RootContents { init: Some(init), end, .. }) => (KeptRoot { init, end }, true),
            // The result of this root is not to be kept.
            (None, RootContents { init: None, .. }) => return,
        };
        // Only the Init says whether the function has a time of its own.
        if let (Some(end), Some(own), Some(usual_ns)) =
            (&mut kept.end, kept.init.lineage.kept_for, usual_ns)
            && has_changed
            && !broken!(OwnTimeIgnored)
        {
            let ended_ns = end.kept_until_ns.saturating_sub(usual_ns);
            end.kept_until_ns = ended_ns.saturating_add(own.in_cluster_ns(usual_ns));
        }
        let mut names_values = false;
        kept.stored_values(|value| {
            names_values = true;
            self.unnamed.remove(&key::value_of(&value));
        });

        if has_changed {
            let stored = kept.encode();
            let expiry_ns = kept.end.as_ref().map(|end| end.kept_until_ns);
            self.first_expiry_ns = self.first_expiry_ns.min(expiry_ns.unwrap_or(u64::MAX));
            if let Some(expiry_ns) =
                expiry_ns.filter(|_| short_until(&kept, stored.len()).is_none())
            {
                let result_bytes = u32::try_from(stored.len()).unwrap_or(u32::MAX);
                let stamped = StampedReminder { stamp: self.stamp, result_bytes };
                let value = if names_values { Vec::new() } else { stamped.encode() };
                self.writes
                    .insert(key::reminder(Kind::ExpiryReminder, expiry_ns, &key), Some(value));
            }
            self.writes.insert(key, Some(stored));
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
            self.writes.insert(key, Some(base.encode()));
            if value.len() >= PART_BYTES {
                (number, value) = (number + 1, Vec::new());
            }
        }
        Ok(())
    }
}

//! Tests what folds and deletions leave in a state store. The result must be the same however a log is
//! divided into folds, even if records are folded twice.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

#[path = "model/feeds.rs"]
mod feeds;
#[path = "model/short.rs"]
mod short;

use std::assert_matches;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{
    Base, BaseValue, Delete, Feeds, Fold, Key, Outcome, Partition, SHORT_BELOW_BYTES,
    StoreContents, Sweep, Task, TaskResult,
};
use halfmoon_wire::patch::{Basis, Patch, Patched};
use halfmoon_wire::payload::{
    Body, Entry, Init, KeptRoot, Lineage, Mode, Object, Point, Status, Stored,
};
use halfmoon_wire::registry::{Deployment, PART_BYTES, Part};
use halfmoon_wire::{
    Epoch, InstanceId, NewRecord, ObjectKey, Origin, RecordKind, Retention, RunId, SeqNum, Tag,
    TagPlace, ValueId, registry, tag, wait,
};

/// How long results are kept. In these tests, the time of a record is its position.
const KEEP_RESULTS_NS: u64 = 1000;

/// The stamp of the node.
const STAMP: u64 = 7;

/// A state store in memory.
#[derive(Clone, PartialEq, Debug, Default)]
struct Store(BTreeMap<Key, Arc<[u8]>>);

impl StoreContents for Store {
    type Value = Arc<[u8]>;
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Infallible> {
        Ok(self.0.get(key).cloned())
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Infallible> {
        let range = (Bound::Included(from), Bound::Excluded(upto));
        Ok(self.0.range::<[u8], _>(range).take(max).map(|(key, _)| key.clone()).collect())
    }
}

/// A store that notes how it is read.
struct Watched<'a> {
    store: &'a Store,
    /// The keys that were read, in the groups in which they were asked for.
    groups: RefCell<Vec<Vec<Key>>>,
}

impl StoreContents for Watched<'_> {
    type Value = Arc<[u8]>;
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Infallible> {
        self.groups.borrow_mut().push(vec![key.into()]);
        self.store.get(key)
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Infallible> {
        self.store.keys(from, upto, max)
    }

    fn read_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        read: impl Fn(&Self, &I) -> Result<T, Infallible> + Sync,
    ) -> Result<Vec<T>, Infallible> {
        let before = self.groups.borrow().len();
        let results = items.iter().map(|item| read(self, item)).collect();
        let mut groups = self.groups.borrow_mut();
        let together = groups.split_off(before).concat();
        groups.push(together);
        results
    }
}

impl Store {
    /// Runs a task, and writes its changes. Returns how many keys of a kind it has read at once, each time.
    fn reads_of(&mut self, task: Task, kind: Kind) -> Vec<usize> {
        let watched = Watched { store: self, groups: RefCell::default() };
        let Ok(_) = task.clone().run(&watched);
        let groups = watched.groups.into_inner();
        self.run(task);

        let count = |keys: &Vec<Key>| keys.iter().filter(|key| kind.matches(key)).count();
        groups.iter().map(count).filter(|count| *count > 0).collect()
    }

    /// A store in which each of these binaries has three pieces.
    fn with_binaries(binaries: &[u8]) -> Self {
        let mut store = Self::default();
        for binary in binaries {
            store.put_binary(*binary, 3);
        }
        store
    }

    /// Runs a task in three parts, and writes its changes. So each test also checks that a part needs no key
    /// of another one (F7).
    fn run(&mut self, task: Task) -> TaskResult {
        let partition = Partition::new(3).unwrap();
        let (mut writes, mut results) = (BTreeMap::new(), Vec::new());
        let Ok(feeds) = Feeds::read(self);
        for (index, share) in task.divide(partition, feeds).into_iter().enumerate() {
            let mut part = self.clone();
            part.0.retain(|key, _| partition.part_of(key) == index);
            let Ok(Outcome { writes: own, result }) = share.run(&part);
            assert!(own.keys().all(|key| partition.part_of(key) == index));
            writes.extend(own);
            results.push(result);
        }

        let mut result = results.remove(0);
        results.into_iter().for_each(|other| result.join(other));
        for (key, value) in writes {
            match value {
                Some(value) => drop(self.0.insert(key, value.into())),
                None => drop(self.0.remove(&key)),
            }
        }
        self.0.retain(|key, value| !result.drops(key, value));
        result
    }

    /// Folds records, of which the last one is at `upto`.
    fn fold(&mut self, records: &[Vec<u8>], upto: u64) {
        self.run(fold_task(records, upto));
    }

    /// Deletes everything that is due when the log is folded up to `folded`, and every member has folded that
    /// much.
    fn delete_due(&mut self, folded: u64) {
        self.delete_due_except(folded, &[]);
    }

    /// Deletes everything that is due, except these values and binaries. They were stored again in the
    /// meantime.
    fn delete_due_except(&mut self, folded: u64, stored_since_round: &[ValueId]) {
        let all = 0..folded + 1;
        self.run(Task::Delete(Delete {
            deletions: all.clone(),
            expiries: all.clone(),
            unnamed: all.clone(),
            needs: all.clone(),
            tombstones: all,
            stored_since_round: Arc::new(stored_since_round.iter().copied().collect()),
            folded: SeqNum(folded),
            stamp: STAMP,
        }));
    }

    /// Goes through all binaries and stored values, a few at a time.
    fn sweep(&mut self, folded: u64) {
        let mut after: Key = Arc::from([]);
        loop {
            let sweep = Sweep { after, count: 3, folded: SeqNum(folded) };
            let TaskResult::Swept { last } = self.run(Task::Sweep(sweep)) else {
                panic!("the task was a sweep");
            };
            let Some(last) = last else { return };
            after = last;
        }
    }

    /// The position and the value of an object's base. The value is `None` if the object was deleted.
    fn base(&self, object: &Object) -> Option<(SeqNum, Option<Stored>)> {
        let stored = self.0.get(&key::base(object_key(object)))?;
        let base = Base::parse(stored).unwrap();
        let value = match base.value {
            BaseValue::Deleted => None,
            BaseValue::Inline(value) => Some(Stored::Inline(value.to_vec())),
            BaseValue::Large(id) => Some(Stored::Large(id)),
            BaseValue::Patched(id, basis, patch) => {
                Some(Stored::Patched(Box::new(Patched { id, basis, patch: patch.into() })))
            }
        };
        Some((base.seq, value))
    }

    /// What is kept of a root.
    fn result(&self, root: u128) -> Option<KeptRoot> {
        self.0.get(&key::result(InstanceId(root))).map(|kept| KeptRoot::decode(kept).unwrap())
    }

    /// Stores a large value of an object. Returns its key.
    fn put_value(&mut self, object: &Object, id: ValueId) -> Key {
        let key = key::value(object_key(object), id);
        self.0.insert(key.clone(), Arc::from(*b"large"));
        key
    }

    /// Stores a binary whose hash repeats one byte.
    fn put_binary(&mut self, binary: u8, pieces: u64) {
        for offset in 0..pieces {
            let key = [&*key::binary(&[binary; 32]), &offset.to_be_bytes()].concat();
            self.0.insert(key.into(), Arc::from(*b"piece"));
        }
    }

    /// The binaries that [`Self::with_binaries`] has stored and that are still here. Each has all of its
    /// pieces.
    fn binaries(&self) -> Vec<u8> {
        let pieces: Vec<_> = self.0.keys().filter(|key| Kind::Binary.matches(key)).collect();
        let binary_of = |piece: &Key| piece[1];
        let mut binaries = Vec::new();
        for pieces in pieces.chunks(3) {
            assert!(pieces.len() == 3 && binary_of(pieces[0]) == binary_of(pieces[2]));
            binaries.push(binary_of(pieces[0]));
        }
        binaries
    }

    fn has(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    fn count(&self, kind: Kind) -> usize {
        self.0.keys().filter(|key| kind.matches(key)).count()
    }
}

fn fold_task(records: &[Vec<u8>], upto: u64) -> Task {
    fold_task_with(records, upto, SeqNum::MAX)
}

fn fold_task_with(records: &[Vec<u8>], upto: u64, ahead_upto: SeqNum) -> Task {
    let (records, upto) = (records.iter().cloned().map(Into::into).collect(), SeqNum(upto));
    let retention = Retention::new(KEEP_RESULTS_NS);
    Task::Fold(Fold { records, upto, retention, stamp: STAMP, ahead_upto })
}

fn object_key(object: &Object) -> ObjectKey<'_> {
    ObjectKey { table: &object.table, key: &object.key }
}

/// An object of a function's table.
fn object(key: u8) -> Object {
    Object { table: "ns.t".into(), key: [key].into() }
}

fn inline(byte: u8) -> Stored {
    Stored::Inline(vec![byte])
}

fn large(id: u128) -> Stored {
    Stored::Large(ValueId(id))
}

fn patched(id: u128, byte: u8) -> Stored {
    let patch = Patch::of_range(5, 0, &[byte]).unwrap();
    Stored::Patched(Box::new(Patched { id: ValueId(id), basis: None, patch }))
}

fn patched_after(id: u128, stored_patch: u128) -> Stored {
    let basis = Some(Basis { digest: 7, stored_patch: Some(ValueId(stored_patch)) });
    Stored::Patched(Box::new(Patched { id: ValueId(id), basis, patch: Patch::empty(5) }))
}

fn record(seq: u64, tags: &[Tag], payload: &[u8]) -> Vec<u8> {
    let tags: Vec<_> = tags.iter().map(|tag| TagPlace::new(*tag, 0)).collect();
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(1),
        time_ns: seq,
        origin: Origin::default(),
        horizon: SeqNum(0),
        kind: RecordKind::Data,
        tags: &tags,
        payload,
    }
    .encode(&mut bytes);
    bytes
}

/// The record of an instance, with the tags that an engine gives it.
fn entry(seq: u64, instance: u128, init: Option<Init>, body: Body) -> Vec<u8> {
    let entry =
        Entry { instance: InstanceId(instance), run: RunId(1), init, argument_hash: None, body };
    let mut tags: Vec<_> = entry.writes().map(|(object, _)| object.tag()).collect();
    if entry.inits().next().is_some() || matches!(entry.body, Body::Finish { .. }) {
        tags.push(tag::intent());
    }
    record(seq, &tags, &entry.encode())
}

/// A record that writes `object(key)`. `None` deletes it.
fn write(seq: u64, key: u8, value: Option<Stored>) -> Vec<u8> {
    entry(seq, 7, None, Body::Write { object: object(key), value })
}

/// The Init of a root whose result is kept.
fn init(root: u128, input: Stored) -> Init {
    Init {
        root: InstanceId(root),
        cursor: Some(SeqNum(0)),
        function: halfmoon_wire::FunctionName::recorded("f"),
        version: [0; 32],
        input,
        fingerprint: 5,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    }
}

fn finish(seq: u64, root: u128, result: Stored) -> Vec<u8> {
    let point = Point { cursor: SeqNum(seq), counter: 0 };
    entry(
        seq,
        root,
        None,
        Body::Finish { status: Status::Returned, result, point, writes: Vec::new(), trail: None },
    )
}

/// A record that deploys `binary`. After it, no function uses the binaries in `unused`.
fn deploy(seq: u64, binary: u8, unused: &[u8]) -> Vec<u8> {
    let hash = format!("{binary:02x}").repeat(32);
    let text = format!(r#"{{"namespace":"ns","version":"{hash}","functions":[]}}"#);
    let unused = unused.iter().map(|binary| [*binary; 32]).collect();
    record(seq, &[tag::registry()], &Deployment { unused, text: text.as_bytes() }.encode())
}

/// Random numbers from a seed.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % bound
    }
}

#[test]
fn the_last_writes_of_a_log_become_the_bases_however_the_log_is_divided_into_folds() {
    for seed in 0..200 {
        let mut random = Random(seed);
        let (mut log, mut last_writes) = (Vec::new(), BTreeMap::new());
        for seq in 1..=60 {
            let key = random.below(6) as u8;
            let value = match random.below(5) {
                0 => None,
                2 => Some(patched(1, seq as u8)),
                1 => Some(large(u128::from(seq))),
                _ => Some(inline(seq as u8)),
            };
            last_writes.insert(key, (SeqNum(seq), value.clone()));

            let is_transaction = random.below(3) == 0;
            log.push(if is_transaction {
                // It writes two objects. Only transactions write the second one.
                let writes = vec![(object(key), value.clone()), (object(100), value.clone())];
                last_writes.insert(100, (SeqNum(seq), value));
                entry(
                    seq,
                    7,
                    None,
                    Body::Commit { transaction: 0, cursor: SeqNum(0), followed: None, writes },
                )
            } else {
                write(seq, key, value)
            });
        }

        let (mut store, mut folded) = (Store::default(), 0);
        while folded < log.len() {
            let upto = (folded + 1 + random.below(20) as usize).min(log.len());
            store.fold(&log[folded..upto], upto as u64);
            folded = upto;

            // After a crash, the last few records may be folded again.
            let has_crashed = random.below(5) > 0 && upto < log.len();
            if has_crashed {
                folded -= random.below(4).min(random.below(upto as u64)) as usize;
            }
        }

        for (key, expected) in &last_writes {
            let found = store.base(&object(*key));
            assert_eq!(found.as_ref(), Some(expected), "seed {seed}, object {key}");
        }
    }
}

/// Tries each log of five writes to an object, each position to which a crash or a copy may have put the
/// store ahead, and each next fold.
#[test]
fn a_fold_that_skips_reads_leaves_the_same_store_as_one_that_reads_every_base() {
    const WRITES: usize = 5;
    for choices in 0..3_u64.pow(WRITES as u32) {
        let value = |seq: u64| match choices / 3_u64.pow(seq as u32 - 1) % 3 {
            0 => None,
            1 => Some(inline(seq as u8)),
            _ => Some(large(seq.into())),
        };
        let log: Vec<_> = (1..=WRITES as u64).map(|seq| write(seq, 1, value(seq))).collect();

        for ahead in 0..=WRITES {
            let mut store = Store::default();
            store.fold(&log[..ahead], ahead as u64);
            if let Some((_, Some(Stored::Large(id)))) = store.base(&object(1)) {
                store.put_value(&object(1), id);
            }
            for (from, upto) in
                (0..=ahead).flat_map(|from| (from..=WRITES).map(move |to| (from, to)))
            {
                let fold = |ahead| fold_task_with(&log[from..upto], upto as u64, ahead).run(&store);
                assert_eq!(
                    fold(SeqNum(ahead as u64)),
                    fold(SeqNum::MAX),
                    "{choices}: {from}..{upto}"
                );
            }
        }
    }
}

#[test]
fn a_fold_reads_no_base_of_a_table_without_stored_values() {
    let mut store = Store::default();
    for table in ["ns.s", "ns.u", "ns.tt"] {
        store.put_value(&Object { table: table.into(), key: Vec::new().into() }, ValueId(1));
    }
    let log: Vec<_> = (1..=9).map(|key| write(key.into(), key, Some(inline(key)))).collect();
    let reads = |ahead| store.clone().reads_of(fold_task_with(&log, 9, SeqNum(ahead)), Kind::Base);
    assert_eq!([reads(0), reads(2)], [vec![], vec![2]]);
}

#[test]
fn keys_stay_in_the_parts_in_which_directories_have_them() {
    let part_of = |key: Key| Partition::new(8).unwrap().part_of(&key);
    let bases = [1, 2, 3, 4].map(|key| part_of(key::base(object_key(&object(key)))));
    let results = [1, 2, 3, 4].map(|root| part_of(key::result(InstanceId(root))));
    assert_eq!([bases, results], [[3, 7, 5, 2], [1, 6, 3, 5]]);
}

#[test]
fn a_replaced_binary_is_kept_for_any_suspended_root() {
    for root in 1..=8 {
        let mut store = Store::with_binaries(&[1, 2]);
        let key = wait::need(SeqNum(1), InstanceId(root)).to_vec();
        let object = Object { table: wait::TABLE.into(), key: key.into() };
        let need = entry(2, root, None, Body::Write { object, value: Some(inline(0)) });
        store.fold(&[deploy(1, 1, &[]), need, deploy(3, 2, &[1])], 3);
        store.delete_due(3);
        assert_eq!(store.binaries(), [1, 2]);
    }
}

#[test]
fn tasks_fetch_their_values_together_but_not_too_many() {
    let mut store = Store::default();
    let deletions: Vec<_> = (1..=100).map(|key| write(key.into(), key, None)).collect();
    assert_eq!(store.reads_of(fold_task(&deletions, 100), Kind::Base), [100]);
    let delete = Delete { deletions: 0..101, ..Delete::default() };
    assert_eq!(store.reads_of(Task::Delete(delete), Kind::Base), [100]);

    for key in 1..=100 {
        store.put_value(&object(key), ValueId(1));
    }
    let sweep = Sweep { after: Arc::from([]), count: 100, folded: SeqNum(100) };
    assert_eq!(store.reads_of(Task::Sweep(sweep), Kind::Base), [100]);
    let delete = Delete { unnamed: 0..101, ..Delete::default() };
    assert_eq!(store.reads_of(Task::Delete(delete), Kind::Base), [100]);
    assert_eq!(store, Store::default());

    let begin = |seq: u64| entry(seq, seq.into(), Some(init(seq.into(), inline(1))), Body::Init);
    let roots: Vec<_> = (101..=1600).map(begin).collect();
    assert_eq!(
        store.reads_of(fold_task(&roots, 1600), Kind::Result),
        [256, 256, 256, 256, 256, 220]
    );
    assert_eq!(store.count(Kind::Result), 1500);
}

#[test]
fn a_record_without_the_tag_of_its_object_or_without_a_write_leaves_no_base() {
    let mut store = Store::default();
    let entry = Entry {
        instance: InstanceId(1),
        run: RunId(1),
        init: None,
        argument_hash: None,
        body: Body::Write { object: object(1), value: None },
    };
    let without_the_tag = record(1, &[], &entry.encode());
    let with_another_payload = record(2, &[object(1).tag()], &[7; 100]);
    store.fold(&[without_the_tag, with_another_payload], 2);
    assert_eq!(store, Store::default());
}

#[test]
fn a_stored_value_is_deleted_once_another_value_has_replaced_it() {
    let mut store = Store::default();
    let [first, second] = [1, 2].map(|id| store.put_value(&object(1), ValueId(id)));
    store.fold(&[write(1, 1, Some(large(1)))], 1);
    store.delete_due(1);
    assert!(store.has(&first), "the base names it");

    store.fold(&[write(2, 1, Some(large(2)))], 2);
    assert!(store.has(&first), "it only got a reminder");
    store.delete_due_except(2, &[ValueId(1)]);
    assert!(store.has(&first), "it was stored again, so a record that names it may still come");

    store.delete_due(2);
    assert!(!store.has(&first) && store.has(&second));
    assert_eq!(store.count(Kind::UnnamedReminder), 0);
}

#[test]
fn a_stored_value_is_kept_until_its_last_patch_is_replaced() {
    let mut store = Store::default();
    let key = store.put_value(&object(1), ValueId(1));
    for (seq, value) in (1..).zip([large(1), patched(1, 1), patched(1, 2), inline(3)]) {
        store.fold(&[write(seq, 1, Some(value.clone()))], seq);
        store.sweep(seq);
        store.delete_due(seq);
        assert_eq!(store.has(&key), value.id().is_some(), "after {value:?}");
    }
}

#[test]
fn a_stored_patch_is_kept_for_as_long_as_the_base_names_it() {
    let mut store = Store::default();
    let mut keys = Vec::new();
    let writes =
        [large(1), patched_after(1, 2), patched_after(1, 2), patched_after(1, 3), large(4)];
    let kept: [&[u128]; 5] = [&[1], &[1, 2], &[1, 2], &[1, 3], &[4]];
    for ((seq, value), kept) in (1..).zip(writes).zip(kept) {
        let newest = *kept.last().unwrap();
        if newest > keys.len() as u128 {
            keys.push(store.put_value(&object(1), ValueId(newest)));
        }
        store.fold(&[write(seq, 1, Some(value))], seq);
        store.sweep(seq);
        store.delete_due(seq);
        let left = (1..).zip(&keys).filter(|(_, key)| store.has(key)).map(|(id, _)| id);
        assert_eq!(left.collect::<Vec<u128>>(), kept, "at {seq}");
    }
}

#[test]
fn a_stored_value_is_kept_if_a_record_names_it_before_its_reminder_is_due() {
    let mut store = Store::default();
    let key = store.put_value(&object(1), ValueId(1));
    store.sweep(0);
    assert_eq!(store.count(Kind::UnnamedReminder), 1, "no record names it yet");

    store.fold(&[write(1, 1, Some(large(1)))], 1);
    store.delete_due(1);
    assert!(store.has(&key));

    store.sweep(1);
    assert_eq!(store.count(Kind::UnnamedReminder), 0, "the base names it");
}

#[test]
fn sweeps_find_every_stored_value_that_nothing_names() {
    let mut store = Store::default();
    for id in 1..=10 {
        store.put_value(&object(id as u8 % 3), ValueId(id));
    }
    store.fold(&[write(1, 1, Some(large(4)))], 1);
    store.delete_due(1);
    assert_eq!(store.count(Kind::Value), 10, "the others have no reminders yet");

    store.sweep(1);
    store.delete_due(1);
    let left: Vec<_> = store.0.keys().filter(|key| Kind::Value.matches(key)).collect();
    assert_eq!(left, [&key::value(object_key(&object(1)), ValueId(4))]);
}

#[test]
fn a_deleted_object_keeps_a_base_until_every_member_has_folded_the_deletion() {
    let mut store = Store::default();
    store.fold(&[write(1, 1, Some(inline(1))), write(2, 1, None)], 2);
    let mut base_after = |folded_by_all: u64| {
        let deletions = 0..folded_by_all + 1;
        store.run(Task::Delete(Delete { deletions, folded: SeqNum(2), ..Delete::default() }));
        store.base(&object(1))
    };
    assert_eq!(base_after(1), Some((SeqNum(2), None)));
    assert_eq!(base_after(2), None);
}

#[test]
fn an_object_that_is_written_again_after_its_deletion_keeps_its_base() {
    let mut store = Store::default();
    store.fold(&[write(1, 1, None), write(2, 2, None)], 2);
    store.fold(&[write(3, 1, Some(inline(3)))], 3);
    store.delete_due(3);
    assert_eq!(store.base(&object(1)), Some((SeqNum(3), Some(inline(3)))));
    assert_eq!(store.base(&object(2)), None);
    assert_eq!(store.count(Kind::DeletionReminder), 0);
}

#[test]
fn a_tombstone_is_deleted_with_its_round_unless_the_cell_was_written_again() {
    const ROUND: u64 = 3;
    let mut store = Store::default();
    let [deleted, written_again] = [1, 2].map(|key| key::cell(object_key(&object(key))));
    let tombstone = [5; key::TOMBSTONE_BYTES];
    let newer_cell = [6; key::TOMBSTONE_BYTES];
    for (cell, current) in [(&deleted, tombstone), (&written_again, newer_cell)] {
        store.0.insert(cell.clone(), Arc::from(current));
        store.0.insert(key::tombstone_reminder(ROUND, cell, &tombstone), Arc::from([]));
    }

    store.delete_due(ROUND - 1);
    assert_eq!(store.0.len(), 4, "nothing is deleted");
    store.delete_due(ROUND);
    assert_eq!(store.0.keys().collect::<Vec<_>>(), [&written_again]);
}

#[test]
fn a_root_leaves_its_result_for_as_long_as_it_is_kept() {
    let [input, result, step] = [11, 12, 13].map(ValueId);
    let log = [
        entry(1, 1, Some(init(1, Stored::Large(input))), Body::Init),
        entry(2, 1, None, Body::SideEffect { name: None, result: Stored::Large(step) }),
        finish(3, 1, Stored::Large(result)),
    ];
    let expiry = 3 + KEEP_RESULTS_NS;

    for split in 0..=3 {
        let mut store = Store::default();
        let values = Object::of_instance(InstanceId(1));
        let stored = [input, result, step].map(|id| store.put_value(&values, id));

        store.fold(&log[..split], split as u64);
        if split == 2 {
            assert!(store.result(1).unwrap().end.is_none(), "the Finish is not folded yet");
        }
        store.fold(&log[split..], 3);
        // After a crash, all records are folded again.
        store.fold(&log, 3);
        let end = store.result(1).unwrap().end.unwrap();
        assert_eq!((end.result, end.kept_until_ns), (Stored::Large(result), expiry));

        store.delete_due(expiry - 1);
        let is_kept = stored.each_ref().map(|key| store.has(key));
        assert_eq!(is_kept, [true, true, false], "no root needs the step any more");
        // The first task deletes the result, and the second one the values that it named.
        store.delete_due(expiry);
        store.delete_due(expiry);
        assert_eq!(store, Store::default(), "split at {split}");
    }
}

/// The task that deletes the results of a range of times, on a node with this stamp.
fn expire(expiries: std::ops::Range<u64>, stamp: u64) -> Task {
    Task::Delete(Delete { expiries, stamp, ..Delete::default() })
}

/// The records of a root with the id 1 that begins at this position, and has a result with a stamped
/// reminder.
fn long_root(seq: u64) -> [Vec<u8>; 2] {
    root_with(seq, Stored::Inline(vec![1; SHORT_BELOW_BYTES]))
}

fn root_with(seq: u64, result: Stored) -> [Vec<u8>; 2] {
    let init = Init { cursor: Some(SeqNum(seq - 1)), ..init(1, inline(0)) };
    [entry(seq, 1, Some(init), Body::Init), finish(seq + 1, 1, result)]
}

#[test]
fn a_result_expires_without_being_read_if_its_reminder_has_the_stamp_of_the_node() {
    for (stamp, reads) in [(STAMP, vec![]), (STAMP + 1, vec![1])] {
        let mut store = Store::default();
        store.fold(&long_root(1), 2);
        let key = key::result(InstanceId(1));
        let bytes = (key.len() + store.0[&key].len()) as u64;

        let task = expire(0..u64::MAX, stamp);
        let result = store.clone().run(task.clone());
        assert_matches!(result, TaskResult::Deleted { result_bytes, .. } if result_bytes == bytes);
        assert_eq!(store.reads_of(task, Kind::Result), reads);
        assert_eq!(store, Store::default());
    }
}

#[test]
fn a_result_that_has_replaced_an_expired_one_does_not_expire_with_it() {
    let log = [long_root(1), long_root(3)].concat();
    for upto in [3, 4] {
        let mut store = Store::default();
        store.fold(&log[..2], 2);
        store.fold(&log[2..upto], upto as u64);
        store.delete_due(2 + KEEP_RESULTS_NS);
        assert_eq!(store.result(1).unwrap().init.cursor, Some(SeqNum(2)));

        store.fold(&log[upto..], 4);
        store.delete_due(4 + KEEP_RESULTS_NS);
        assert_eq!(store, Store::default());
    }
}

#[test]
fn a_copied_result_does_not_expire_with_the_reminder_of_an_earlier_one() {
    let (mut store, mut source) = (Store::default(), Store::default());
    store.fold(&long_root(1), 2);
    source.fold(&long_root(3), 4);
    store.0.extend(source.0.clone());

    store.run(expire(0..3 + KEEP_RESULTS_NS, STAMP + 1));
    assert_eq!(store, source);
}

#[test]
fn a_stamped_reminder_does_not_outlast_its_result() {
    // The time of the log has gone back, so the reminder of an earlier root is due after the result's own.
    let (mut store, later) = (Store::default(), 9 + KEEP_RESULTS_NS);
    store.0.insert(
        key::reminder(Kind::ExpiryReminder, later, &key::result(InstanceId(1))),
        Arc::from([]),
    );
    store.fold(&long_root(1), 2);
    store.run(expire(later..later + 1, STAMP));
    assert_eq!(store, Store::default());
}

/// The records of two roots with the same idempotency key. The second one begins after the first has ended.
fn two_roots_with_one_key() -> [Vec<u8>; 4] {
    let begin = |seq: u64| {
        let cursor = Some(SeqNum(seq - 1));
        let init = Init { cursor, ..init(1, Stored::Inline(vec![])) };
        entry(seq, 1, Some(init), Body::Init)
    };
    [begin(1), finish(2, 1, large(11)), begin(3), finish(4, 1, large(12))]
}

#[test]
fn a_copied_root_does_not_get_the_end_of_an_earlier_one() {
    let log = two_roots_with_one_key();

    // The result was copied from a node that had folded three records. Other keys were copied earlier.
    for folded in 0..=3 {
        let mut store = Store::default();
        store.fold(&log[..3], 3);
        for (record, seq) in log.chunks(1).zip(1..).skip(folded) {
            store.fold(record, seq);
        }
        assert_eq!(store.result(1).unwrap().end.unwrap().result, large(12), "folded {folded}");
    }
}

#[test]
fn the_result_of_an_idempotency_key_is_that_of_the_last_root() {
    let log = two_roots_with_one_key();

    for split in 0..=4 {
        let mut store = Store::default();
        store.fold(&log[..split], split as u64);
        store.fold(&log[split..], 4);
        store.delete_due(2 + KEEP_RESULTS_NS);
        let end = store.result(1).unwrap().end.unwrap();
        let expected = (large(12), 4 + KEEP_RESULTS_NS);
        assert_eq!((end.result, end.kept_until_ns), expected, "split at {split}");
    }
}

#[test]
fn a_root_with_checkpoints_leaves_the_input_that_it_began_with() {
    let [input, repeated_input, history] = [11, 12, 13].map(ValueId);
    let checkpoint = Body::Checkpoint {
        began: SeqNum(0),
        resume_seq: None,
        history: Stored::Large(history),
        woken: None,
    };
    let log = [
        entry(1, 1, Some(init(1, Stored::Large(input))), Body::Init),
        entry(2, 1, Some(init(1, Stored::Large(repeated_input))), checkpoint),
        finish(3, 1, Stored::Inline(vec![])),
    ];

    for split in 0..=3 {
        let mut store = Store::default();
        let values = Object::of_instance(InstanceId(1));
        let stored = [input, repeated_input, history].map(|id| store.put_value(&values, id));
        store.fold(&log[..split], split as u64);
        store.fold(&log[split..], 3);
        assert_eq!(store.result(1).unwrap().init.input, Stored::Large(input), "split at {split}");

        store.delete_due(3);
        assert_eq!(stored.each_ref().map(|key| store.has(key)), [true, false, false]);
    }
}

#[test]
fn a_root_without_an_idempotency_key_leaves_nothing() {
    let mut store = Store::default();
    let init = Init { keeps_result: false, ..init(1, Stored::Inline(vec![])) };
    store.fold(&[entry(1, 1, Some(init), Body::Init)], 1);
    store.fold(&[finish(2, 1, Stored::Inline(vec![]))], 2);
    assert_eq!(store, Store::default());
}

#[test]
fn the_result_of_a_root_that_frees_its_key_has_expired_at_once() {
    let kept_for = |frees_key: bool| {
        let (mut store, first) = (Store::default(), init(1, Stored::Inline(vec![])));
        let repeated = Init { keeps_result: !frees_key, ..first.clone() };
        let (result, point) = (Stored::Inline(vec![]), Default::default());
        let end = Body::Finish {
            status: Status::Returned,
            result,
            point,
            writes: Vec::new(),
            trail: None,
        };
        store.fold(&[entry(1, 1, Some(first), Body::Init)], 1);

        let end = entry(2, 1, Some(repeated), end);
        let ended_ns = halfmoon_wire::RecordRef::parse(&end).unwrap().time_ns();
        store.fold(&[end], 2);
        store.result(1).unwrap().end.unwrap().kept_until_ns - ended_ns
    };
    assert!(kept_for(true) == 0 && kept_for(false) > 0);
}

#[test]
fn a_result_is_kept_for_the_time_of_its_function_unless_its_key_is_freed() {
    let kept_ns = |time_s: u32, is_minimum: bool, keeps_result: bool, is_one_fold: bool| {
        let kept_for = Some(halfmoon_wire::payload::KeptFor { time_s, is_minimum });
        let lineage = Lineage { kept_for, ..Lineage::default() };
        let first = Init { lineage, ..init(1, Stored::Inline(vec![])) };
        let repeated = (!keeps_result).then(|| Init { keeps_result, ..first.clone() });
        let (result, point, writes) = (Stored::Inline(vec![]), Default::default(), Vec::new());
        let end = Body::Finish { status: Status::Returned, result, point, writes, trail: None };
        let records = [entry(1, 1, Some(first), Body::Init), entry(2, 1, repeated, end)];

        let mut store = Store::default();
        if !is_one_fold {
            store.fold(&records[..1], 1);
        }
        store.fold(&records[usize::from(!is_one_fold)..], 2);
        let ended_ns = halfmoon_wire::RecordRef::parse(&records[1]).unwrap().time_ns();
        store.result(1).unwrap().end.unwrap().kept_until_ns - ended_ns
    };
    for is_one_fold in [false, true] {
        assert_eq!(kept_ns(7, false, true, is_one_fold), 7_000_000_000);
        assert_eq!(kept_ns(0, false, true, is_one_fold), 0);
        assert_eq!(kept_ns(0, true, true, is_one_fold), KEEP_RESULTS_NS);
        assert_eq!(kept_ns(7, true, false, is_one_fold), 0);
    }
}

#[test]
fn a_key_is_also_freed_while_results_are_kept_for_longer_than_they_say() {
    let (mut store, first) = (Store::default(), init(1, Stored::Inline(vec![])));
    let repeated = Init { keeps_result: false, ..first.clone() };
    let (result, point, writes) = (Stored::Inline(vec![]), Default::default(), Vec::new());
    let end = Body::Finish { status: Status::Returned, result, point, writes, trail: None };
    let records = [entry(1, 1, Some(first), Body::Init), entry(2, 1, Some(repeated), end)];

    let retention =
        Retention { extra_ns: 1, extra_until_ns: u64::MAX, ..Retention::new(KEEP_RESULTS_NS) };
    let records = records.map(Into::into).into();
    let folded = store.run(Task::Fold(Fold { records, retention, ..Fold::empty(SeqNum(2)) }));
    let TaskResult::Folded { expired_upto_ns, .. } = folded else { panic!("{folded:?}") };
    assert_eq!(store.result(1).unwrap().end.unwrap().kept_until_ns, expired_upto_ns);
}

#[test]
fn deployments_are_kept_in_order_and_once() {
    let deploy = |seq: u64| record(seq, &[tag::registry()], &[seq as u8; 2]);
    let mut store = Store::default();
    store.fold(&[deploy(1), deploy(2)], 2);
    store.fold(&[deploy(2), deploy(3)], 3);

    let stored = &store.0[&key::base(Part::new(0).object())];
    let Ok(Base { seq, value: BaseValue::Inline(part) }) = Base::parse(stored) else { panic!() };
    let expected = vec![(SeqNum(1), &[1, 1][..]), (SeqNum(2), &[2, 2]), (SeqNum(3), &[3, 3])];
    assert_eq!((seq, registry::deployments(part)), (SeqNum(3), Ok(expected)));
}

#[test]
fn very_many_deployments_are_kept_in_several_parts() {
    const DEPLOYMENT_BYTES: usize = 100_000;
    let deploy = |seq: u64| record(seq, &[tag::registry()], &vec![1; DEPLOYMENT_BYTES]);
    let log: Vec<_> = (1..=30).map(deploy).collect();

    let mut store = Store::default();
    store.fold(&log, 30);
    let mut same_store = Store::default();
    for (seq, record) in (1..).zip(&log) {
        same_store.fold(std::slice::from_ref(record), seq);
        same_store.fold(std::slice::from_ref(record), seq);
    }
    assert!(store == same_store, "the result depends on how the log is folded");

    let mut found = Vec::new();
    for number in 0.. {
        let Some(stored) = store.0.get(&key::base(Part::new(number).object())) else { break };
        let Ok(Base { value: BaseValue::Inline(part), .. }) = Base::parse(stored) else { panic!() };
        assert!(part.len() < PART_BYTES + 2 * DEPLOYMENT_BYTES);
        found.extend(registry::deployments(part).unwrap().iter().map(|(seq, _)| seq.0));
    }
    assert!(found.into_iter().eq(1..=30));
}

#[test]
fn a_binary_is_deleted_once_no_function_uses_it() {
    let mut store = Store::with_binaries(&[1, 2, 3]);
    store.fold(&[deploy(1, 1, &[]), deploy(2, 2, &[])], 2);
    store.sweep(2);
    store.delete_due(2);
    assert_eq!(store.binaries(), [1, 2], "the third one was never deployed");

    store.fold(&[deploy(3, 3, &[1])], 3);
    store.delete_due_except(3, &[key::id_of_binary(&[1; 32])]);
    assert_eq!(store.binaries(), [1, 2], "1 was stored again, so it may be deployed again");
    store.fold(&[deploy(4, 1, &[3])], 4);
    store.delete_due(4);
    assert_eq!(store.binaries(), [1, 2], "1 was deployed again");

    store.fold(&[deploy(5, 2, &[1])], 5);
    // After a crash, some records are folded again.
    store.fold(&[deploy(4, 1, &[3]), deploy(5, 2, &[1])], 5);
    store.delete_due(5);
    assert_eq!(store.binaries(), [2]);
    assert_eq!(store.count(Kind::UnnamedReminder), 0);
}

#[test]
fn a_reminder_from_before_its_replacement_deletes_no_binary() {
    let mut store = Store::with_binaries(&[1, 2]);
    store.fold(&[deploy(1, 1, &[])], 1);
    store.sweep(1);
    store.fold(&[deploy(2, 2, &[1])], 2);
    store.run(Task::Delete(Delete { unnamed: 0..2, folded: SeqNum(2), ..Delete::default() }));
    assert_eq!(store.binaries(), [1, 2], "the Suspend of a root that runs 1 may not be folded yet");

    store.delete_due(2);
    assert_eq!(store.binaries(), [2]);
}

#[test]
fn a_replaced_binary_is_kept_while_a_checkpointed_or_detached_root_may_run_it() {
    let checkpoint = |version: u8, began: u64, resume_seq: Option<u64>| {
        let init = Init { version: [version; 32], ..init(1, Stored::Inline(vec![])) };
        let (began, resume_seq, history) =
            (SeqNum(began), resume_seq.map(SeqNum), Stored::Inline(vec![]));
        entry(8, 1, Some(init), Body::Checkpoint { began, resume_seq, history, woken: None })
    };
    let start_root = |version: u8| {
        let init = Init { version: [version; 32], ..init(2, Stored::Inline(vec![])) };
        entry(8, 1, None, Body::Detached(init.into()))
    };

    let inherit = |declared_at: u64, spawns_at: u64| {
        let [declared_at, spawns_at] = [declared_at, spawns_at].map(|at| Some(SeqNum(at)));
        let lineage = Lineage { declared_at, spawns_at, ..Lineage::default() };
        let init = Init { version: [9; 32], lineage, ..init(2, Stored::Inline(vec![])) };
        entry(8, 1, None, Body::Detached(init.into()))
    };

    // Binary 1 was deployed at 3, and binary 9 took its place at 6. Each case has what the root needs, its
    // record at 8, and whether binary 1 has to be kept.
    let cases = [
        ("its own version", checkpoint(1, 7, None), true),
        ("what was deployed when it began", checkpoint(9, 5, None), true),
        ("what was deployed when it began", checkpoint(9, 3, None), true),
        ("what was deployed when it was resumed", checkpoint(9, 7, Some(4)), true),
        ("the version that its parent sees", start_root(1), true),
        ("the functions that its parent sees", inherit(5, 7), true),
        ("the functions that it spawns", inherit(2, 5), true),
        ("nothing, because its parent began after", inherit(6, 7), false),
        ("nothing, because it began before", checkpoint(9, 2, None), false),
        ("nothing, because it began after", checkpoint(9, 6, None), false),
        ("nothing, because it was started after", start_root(9), false),
    ];

    for (need, record, is_needed) in cases {
        let mut store = Store::with_binaries(&[1, 9]);
        store.fold(&[deploy(3, 1, &[]), deploy(6, 9, &[1])], 6);
        store.fold(&[record], 8);
        let mut binaries_after = |folded: u64, safe_point: u64| {
            let (unnamed, needs, folded) = (0..folded + 1, 0..safe_point, SeqNum(folded));
            store.run(Task::Delete(Delete { unnamed, needs, folded, ..Delete::default() }));
            store.binaries()
        };
        assert_eq!(binaries_after(8, 8) == [1, 9], is_needed, "the root needs {need}");
        assert_eq!(binaries_after(9, 9), [9], "the root has ended");
        assert_eq!(store.count(Kind::NeedReminder), 0);
    }
}

#[test]
fn all_binaries_are_kept_if_the_deployments_do_not_parse() {
    let mut store = Store::with_binaries(&[1]);
    let base = Base { seq: SeqNum(1), value: BaseValue::Inline(b"damaged") };
    store.0.insert(key::base(Part::new(0).object()), base.encode().into());
    store.sweep(1);
    store.delete_due(1);
    assert_eq!(store.binaries(), [1]);
}

#[test]
fn a_binary_of_very_many_pieces_is_deleted_by_several_tasks() {
    let mut store = Store::default();
    store.put_binary(1, 3000);
    store.sweep(0);
    let mut tasks = 0;
    while store.count(Kind::UnnamedReminder) > 0 {
        store.delete_due(0);
        tasks += 1;
    }
    assert!(tasks > 2, "{tasks} tasks");
    assert_eq!(store.count(Kind::Binary), 0);
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    let unread = a_fold_that_skips_reads_leaves_the_same_store_as_one_that_reads_every_base;
    assert_found(&[
        ("NamingResultLapses", a_root_leaves_its_result_for_as_long_as_it_is_kept),
        ("FirstInitUnread", short::a_fold_that_skips_reads_keeps_the_same_results),
        ("NotedResultUnread", short::a_fold_that_skips_reads_keeps_the_same_results),
        ("FingerprintNotPacked", short::each_result_is_unpacked_to_its_bytes),
        ("SlicesOutOfOrder", a_root_leaves_its_result_for_as_long_as_it_is_kept),
        ("OwnTimeIgnored", a_result_is_kept_for_the_time_of_its_function_unless_its_key_is_freed),
        ("RaiseKeepsFreedKey", a_key_is_also_freed_while_results_are_kept_for_longer_than_they_say),
        ("ValueDeletedUnderPatch", a_stored_value_is_kept_until_its_last_patch_is_replaced),
        ("StoredPatchDeletedEarly", a_stored_patch_is_kept_for_as_long_as_the_base_names_it),
        ("NewerBaseUnread", unread),
        ("NamingBaseUnread", unread),
        ("ReminderInOtherPart", sweeps_find_every_stored_value_that_nothing_names),
        ("NeedInOtherPart", a_replaced_binary_is_kept_for_any_suspended_root),
        ("StampOutlivesResult", a_result_that_has_replaced_an_expired_one_does_not_expire_with_it),
        (
            "ForeignStampTrusted",
            a_copied_result_does_not_expire_with_the_reminder_of_an_earlier_one,
        ),
        ("EndOfEarlierRootKept", a_copied_root_does_not_get_the_end_of_an_earlier_one),
        ("ResultForgotten", a_root_leaves_its_result_for_as_long_as_it_is_kept),
        ("OldReminderDeletesBinary", a_reminder_from_before_its_replacement_deletes_no_binary),
        ("UsedBinaryDeleted", a_binary_is_deleted_once_no_function_uses_it),
        (
            "BinaryOfCheckpointDeleted",
            a_replaced_binary_is_kept_while_a_checkpointed_or_detached_root_may_run_it,
        ),
        (
            "BinaryOfLineageDeleted",
            a_replaced_binary_is_kept_while_a_checkpointed_or_detached_root_may_run_it,
        ),
    ]);
}

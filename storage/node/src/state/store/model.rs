//! Drives a whole store through [`KeyValue`] with random steps and crashes, and compares it with a model.
//! Buffers and segments are small, so its threads merge files, move values and free segments all the time.

pub(super) mod expected;
pub(super) mod rig;

use std::assert_matches;
use std::collections::BTreeSet;

use bytes::Bytes;
use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Delete, Fold, Outcome, StoreContents as _};
use halfmoon_wire::broken;
use halfmoon_wire::payload::{Body, Entry, Object, Stored};
use halfmoon_wire::*;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::limits::{
    LARGE_LEAST_BYTES, STORE_APART_BYTES, STORE_APART_UNDIVIDED_BYTES, STORE_LONG_READ_BYTES,
};
use crate::segment_dir::ReadFrom;
use crate::state::entry::cell_head;
use expected::Expected;
use rig::{PATIENCE, Rig};

const BUFFER_BYTES: u64 = 24 << 10;
const OBJECTS: usize = 24;
const CRASHES: u64 = 4;

/// Lets a thread of the store have the planted bug of the test that starts it.
pub(super) fn with_planted_bug(run: impl FnOnce() + Send) -> impl FnOnce() + Send {
    let bug = broken::planted();
    move || {
        broken::set(bug);
        run();
    }
}

struct Run {
    rig: Rig,
    expected: Expected,
    /// What the snapshot should have.
    snapshot: Option<Vec<Pair>>,
    /// What the store was last told to persist, and how far it has folded since.
    synced: Synced,
    folded: SeqNum,
    chores: Chores,
    seed: u64,
    /// Counts the random numbers. It also serves as position and as rank.
    clock: u64,
}

/// What the threads of the store were seen to do since it was opened.
#[derive(Default, Debug)]
struct Chores {
    /// The table files at the last look, each with the index of its keyspace.
    tables: BTreeSet<(usize, u64)>,
    /// The keys whose last write was left in its segments.
    pointed: BTreeSet<Key>,
    has_merged: bool,
    has_moved: bool,
    has_freed: bool,
}

fn object(number: &[u8; 8]) -> ObjectKey<'_> {
    ObjectKey { table: "t", key: number }
}

impl Run {
    fn below(&mut self, limit: usize) -> usize {
        self.clock += 1;
        xxh3_64_with_seed(&self.clock.to_le_bytes(), self.seed) as usize % limit
    }

    /// Low numbers come often, so the others are left in segments that are mostly garbage.
    fn number(&mut self) -> [u8; 8] {
        let limit = [2, 2, OBJECTS][self.below(3)];
        (self.below(limit) as u64).to_be_bytes()
    }

    /// A length around one of the limits at which a value is stored or read differently.
    fn len(&mut self) -> usize {
        let limit = match self.below(64) {
            0 => STORE_LONG_READ_BYTES as usize,
            1..10 => 1 + self.below(200),
            10..18 => STORE_APART_BYTES as usize,
            18..26 => STORE_APART_UNDIVIDED_BYTES as usize,
            _ => LARGE_LEAST_BYTES,
        };
        limit - 1 + self.below(6)
    }

    /// Bytes that no other write has.
    fn bytes(&self, len: usize) -> Vec<u8> {
        let mut bytes = format!("<{}>", self.clock).into_bytes().repeat(len / 3 + 1);
        bytes.truncate(len);
        bytes
    }

    /// The writes of one request. Some cells come late, and lose.
    fn draw_puts(&mut self) -> Vec<Pair> {
        let (number, len, late) = (self.number(), self.len(), self.below(20) as u64);
        let (cell, value) = (key::cell(object(&number)), key::value(object(&number), ValueId(1)));
        let cursor = SeqNum(self.clock.saturating_sub(late));
        let rank = WriteRank { cursor, counter: 0, instance: InstanceId(self.clock.into()) };
        match self.below(13) {
            10.. => {
                let until_ns = (late > 3).then_some(self.clock + 20 * late);
                let input = self.bytes(len % 1100);
                vec![results::tests::result(number[7].into(), cursor.0, until_ns, input)]
            }
            0 => {
                let tombstone = cell_head(rank, false);
                vec![
                    (key::tombstone_reminder(1, &cell, &tombstone), Arc::default()),
                    (cell, tombstone.into()),
                ]
            }
            1 => vec![(key::reminder(Kind::UnnamedReminder, 1, &value), Arc::default())],
            2..4 => {
                let Ok(same) = self.expected.get(&value);
                vec![(value, same.unwrap_or_else(|| self.bytes(len).into()))]
            }
            _ => {
                let mut stored = cell_head(rank, true);
                stored.extend(self.bytes(len.saturating_sub(stored.len())));
                vec![(cell, stored.into())]
            }
        }
    }

    fn write(&mut self) {
        // A write that is replayed after a crash has no extents.
        let (mut puts, is_replayed) = (Vec::new(), self.below(16) == 0);
        for _ in 0..=self.below(4) {
            for (key, value) in self.draw_puts() {
                let put = Put::new(key.clone(), value);
                let put = if is_replayed { put } else { self.rig.logged(put) };
                if self.expected.put(&put) {
                    self.chores.pointed.remove(&key);
                    self.chores.pointed.extend(put.extents.first().map(|_| key));
                }
                puts.push(put);
            }
        }
        self.rig.apply(puts);
    }

    /// A record that writes an object, deletes it, or lets it name its stored value.
    fn draw_record(&mut self) -> Bytes {
        let object = Object { table: "t".into(), key: self.number().into() };
        let len = self.len().min(limits::INLINE_MAX_BYTES);
        let value = match self.below(4) {
            0 => None,
            1 => Some(Stored::Large(ValueId(1))),
            _ => Some(Stored::Inline(self.bytes(len))),
        };
        let (tags, body) = ([TagPlace::new(object.tag(), 0)], Body::Write { object, value });
        let entry =
            Entry { instance: InstanceId(1), run: RunId(1), init: None, argument_hash: None, body };

        let mut bytes = Vec::new();
        NewRecord {
            seq: SeqNum(self.clock),
            epoch: Epoch(1),
            time_ns: 1,
            origin: Origin::default(),
            horizon: SeqNum::ZERO,
            kind: RecordKind::Data,
            tags: &tags,
            payload: &entry.encode(),
        }
        .encode(&mut bytes);
        bytes.into()
    }

    fn fold(&mut self) {
        let records = (0..=self.below(3)).map(|_| self.draw_record()).collect();
        self.folded = SeqNum(self.clock);
        self.run_task(Task::Fold(Fold { records, ..Fold::empty(self.folded) }));
    }

    fn delete(&mut self) {
        let [deletions, unnamed, tombstones] = [(); 3].map(|()| 0..u64::MAX);
        let expiries = 0..self.clock;
        self.run_task(Task::Delete(Delete {
            deletions,
            expiries,
            unnamed,
            tombstones,
            ..Delete::default()
        }));
    }

    fn run_task(&mut self, task: Task) {
        let Ok(Outcome { writes, result }) = task.clone().run(&self.expected);
        self.rig.store.run_task(task);
        let event = self.rig.next_event();
        let KeyValueEvent::TaskDone { result: found, changed } = event else { panic!("{event:?}") };
        for (key, _) in self.expected.pairs().into_iter().filter(|it| result.drops(&it.0, &it.1)) {
            self.expected.change(key, None);
        }
        assert_eq!((found, BTreeSet::from_iter(&changed)), (result, writes.keys().collect()));
        for (key, value) in writes {
            self.chores.pointed.remove(&key);
            self.expected.change(key, value.map(Into::into));
        }
    }

    fn persist(&mut self) {
        self.synced = Synced { entries: self.clock, folded: self.folded };
        self.rig.store.persist(self.clock);
        let event = self.rig.next_event();
        assert_matches!(event, KeyValueEvent::Persisted(it) if it == self.synced);
        self.expected.persist();
    }

    fn draw_key(&mut self) -> Key {
        let number = self.number();
        let result =
            |it: ObjectKey<'_>| results::tests::result(it.key[7].into(), 0, None, Vec::new()).0;
        let keys = [key::base, key::cell, |it: ObjectKey<'_>| key::value(it, ValueId(1)), result];
        keys[self.below(keys.len())](object(&number))
    }

    fn check_read(&mut self) {
        let key = self.draw_key();
        self.rig.store.read(1, key.clone());
        let event = self.rig.next_event();
        let KeyValueEvent::Value { value, .. } = event else { panic!("{event:?}") };
        assert!(Ok(value) == self.expected.get(&key), "{key:?}");
    }

    fn check_outline(&mut self) {
        let selection = Selection::Outline { after: self.draw_key() };
        self.rig.store.select(1, selection.clone());
        let event = self.rig.next_event();
        let KeyValueEvent::Page { page, .. } = event else { panic!("{event:?}") };
        assert_eq!(Ok(page), selection.page(&self.expected));
    }

    fn check_scan(&mut self, scan: fn(&mut Store, u64, Key), mut expected: Vec<Pair>) {
        let after = self.draw_key();
        expected.retain(|(key, _)| *key > after);
        assert!(self.rig.scan(scan, after) == (expected, Vec::new()), "a scan differs");
    }

    /// Keeps a snapshot, or checks and drops the one that is kept.
    fn use_snapshot(&mut self) {
        if let Some(expected) = self.snapshot.take() {
            self.check_scan(Store::scan_snapshot, expected);
            return self.rig.store.drop_snapshot();
        }
        self.rig.store.keep_snapshot();
        let event = self.rig.next_event();
        assert_matches!(event, KeyValueEvent::SnapshotKept { folded } if folded == self.folded);
        self.snapshot = Some(self.expected.pairs());
    }

    fn step(&mut self) {
        match self.below(40) {
            0..22 => self.write(),
            22..26 => self.fold(),
            26..28 => self.delete(),
            28..32 => {
                self.persist();
                self.rig.drop_segments();
            }
            32..36 => self.check_read(),
            36 => self.check_outline(),
            37 => self.check_scan(Store::scan, self.expected.pairs()),
            _ => self.use_snapshot(),
        }
    }

    /// Whether the store has done each of its chores. One without parts keeps no segments.
    fn has_done_chores(&mut self) -> bool {
        let (parts, chores) = (self.rig.parts(), &mut self.chores);
        let mut tables = BTreeSet::new();
        for (index, keyspace) in parts.keyspaces().enumerate() {
            tables.extend(hidden::file_numbers(keyspace)[0].iter().map(|number| (index, *number)));
        }
        chores.has_merged |= !tables.is_superset(&chores.tables);
        chores.tables = tables;

        let is_moved =
            |key: &Key| parts.large().pointer(parts.keyspace(key), key).unwrap().is_none();
        chores.has_moved |= chores.pointed.iter().any(is_moved);
        let is_freed =
            |id: &SegmentId| self.rig.segments.open_to_read(*id, ReadFrom::PageCache).is_err();
        chores.has_freed |= self.rig.dropped.iter().any(is_freed);
        let keeps_segments = parts.first().merged_by == MergedBy::Node;
        chores.has_merged && (!keeps_segments || (chores.has_moved && chores.has_freed))
    }

    fn crash(&mut self) {
        self.rig.crash();
        let (found, holes) = self.rig.scan(Store::scan, Key::default());
        assert_eq!(holes, []);
        self.expected.crash(found);
        assert_eq!(self.rig.store.synced(), self.synced, "a persisted write is lost");
        (self.snapshot, self.folded, self.chores) = (None, self.synced.folded, Chores::default());
    }

    /// Stops the store in order, and reads it as `verify` does.
    fn verify(mut self, parts: Option<Partition>) {
        self.rig.store.close(Instant::now() + PATIENCE);
        let path = self.rig.dir.path().join("store");
        assert!(damaged_files(&path, parts, |_, _| {}).unwrap().is_empty());
        let mut all = AllPairs::open(&path, parts, LoggedWrites { puts: &[], trimmed: 0 }).unwrap();
        assert!(std::iter::from_fn(|| all.take().unwrap()).eq(self.expected.pairs()));
    }
}

/// Without parts, the store has format 2, and otherwise format 5.
fn run(parts: Option<Partition>, seed: u64) {
    let mut run = Run {
        rig: Rig::new(parts, BUFFER_BYTES),
        expected: Expected::default(),
        snapshot: None,
        synced: Synced::default(),
        folded: SeqNum::ZERO,
        chores: Chores::default(),
        seed,
        clock: 0,
    };
    for crash in 0..CRASHES {
        let began = Instant::now();
        (0..40).for_each(|_| run.step());
        while !run.has_done_chores() {
            assert!(
                began.elapsed() < PATIENCE,
                "each chore comes before each crash: {:?}",
                run.chores
            );
            run.step();
        }
        run.write();
        // Every other crash may lose nothing.
        if crash.is_multiple_of(2) {
            run.persist();
        }
        run.crash();
    }
    run.verify(parts);
}

#[test]
fn a_store_without_parts_follows_the_model() {
    run(None, 0);
}

#[test]
fn a_store_with_one_part_follows_the_model() {
    run(Partition::new(1), 1);
}

#[test]
fn a_store_with_three_parts_follows_the_model() {
    run(Partition::new(3), 3);
}

#[test]
fn each_planted_bug_is_found() {
    let bugs = [
        ("PersistedInMemory", "a persisted write is lost"),
        ("UseCountedTooLow", "does not fit its pointers"),
    ];
    for (bug, finding) in bugs {
        broken::set(Some(bug));
        // By chance, a chore may flush the journal just before a crash.
        let runs = || (0..8).for_each(|seed| run(Partition::new(1), seed));
        let panic = std::panic::catch_unwind(runs).unwrap_err();
        assert!(panic.downcast_ref::<String>().unwrap().contains(finding), "{bug:?}");
    }
}

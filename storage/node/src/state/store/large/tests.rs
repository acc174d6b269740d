//! Runs random steps of the writer, the keeper and a snapshot on real files, and compares the store with a
//! model. Values and segments are tiny, so that many segments come and go. No thread runs, so a seed decides
//! how these steps interleave.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::sync::mpsc::sync_channel;

use fjall::PersistMode;
use halfmoon_fold::{Key, Partition, StoreContents as _, key};
use halfmoon_log::Extent;
use halfmoon_wire::broken;
use halfmoon_wire::{NodeId, ObjectKey, SeqNum, ValueId, WriteRank};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::embedded::{Caches, Embedded, PartTask};
use super::super::merge::GarbageCounter;
use super::super::model::expected::Expected;
use super::super::model::rig::left_by_kill;
use super::super::parts::{Parts, ReadTask};
use super::super::size::SizeGauge;
use super::super::{AllPairs, LoggedWrites};
use super::*;
use crate::limits::KEPT_GARBAGE_SEGMENTS;
use crate::stagger::Stagger;
use crate::state::entry::cell_head;
use crate::{KeyValueEvent, Pair, Selection};

const SEGMENT_BYTES: u32 = 4096;
const PIECE_BYTES: usize = 300;

struct Fixture {
    parts: Parts,
    keeper: Keeper,
    segments: SegmentDir,
    /// Where the next piece goes.
    end: (SegmentId, u32),
    expected: Expected,
    /// What the snapshot should have.
    snapshot: Option<Vec<Pair>>,
    /// The moves that the keeper has read, and that are not written yet.
    moves: Vec<Move>,
    writes: u64,
    dir: TempDir,
}

fn open(dir: &Path) -> Parts {
    Parts::open(&dir.join("store"), Partition::new(2), Caches::SMALL).unwrap()
}

fn garbage() -> GarbageCounter {
    GarbageCounter::new(sync_channel(1).0, Stagger::of(NodeId(1)))
}

/// Even numbers are cells, and odd ones are stored values.
fn key(number: u64) -> Key {
    let object = ObjectKey { table: "t", key: &number.to_be_bytes() };
    if number.is_multiple_of(2) { key::cell(object) } else { key::value(object, ValueId(1)) }
}

/// All contents, which fit on one page.
fn contents(parts: &Parts) -> Vec<Pair> {
    let event = parts.read(ReadTask::Page { id: 1, after: Key::default() }, &mut BTreeMap::new());
    let Ok(KeyValueEvent::Page { page, .. }) = event else { panic!("{event:?}") };
    page.items
}

impl Fixture {
    fn new() -> Self {
        Self::in_dir(tempfile::tempdir().unwrap())
    }

    fn in_dir(dir: TempDir) -> Self {
        let parts = open(dir.path());
        let segments = SegmentDir::open(dir.path().join("state"), SEGMENT_BYTES.into()).unwrap();
        let keeper = Keeper::new(parts.clone(), segments.clone(), SizeGauge::default()).unwrap();
        let (end, expected) = ((SegmentId(0), SEGMENT_BYTES), Expected::default());
        Self {
            parts,
            keeper,
            segments,
            end,
            expected,
            snapshot: None,
            moves: Vec::new(),
            writes: 0,
            dir,
        }
    }

    fn persist(&mut self) {
        self.parts.all.iter().for_each(|part| part.database.persist(PersistMode::Buffer).unwrap());
        self.expected.persist();
    }

    fn crash(&mut self) {
        let (dir, expected) = (left_by_kill(self.dir.path()), std::mem::take(&mut self.expected));
        *self = Self { end: self.end, writes: self.writes, expected, ..Self::in_dir(dir) };
        self.expected.crash(contents(&self.parts));
    }

    fn part(&self, key: &[u8]) -> Embedded {
        self.parts.all[self.parts.partition.part_of(key)].clone()
    }

    fn append(&mut self, piece: &[u8]) -> Extent {
        let len = u32::try_from(piece.len()).unwrap();
        if self.end.1 + len > SEGMENT_BYTES {
            self.end = (SegmentId(self.end.0.0 + 1), 0);
            self.segments.prepare(self.end.0, 0).unwrap();
        }
        let (segment, offset) = self.end;
        let file = File::options().write(true).open(self.segments.current_path(segment)).unwrap();
        file.write_all_at(piece, offset.into()).unwrap();
        self.end.1 += len + 5;
        Extent { segment, offset, len }
    }

    /// Writes a value of this many pieces. With none, it goes into the database, and looks like a pointer.
    fn write(&mut self, key: Key, pieces: usize) {
        self.writes += 1;
        let head =
            cell_head(WriteRank { cursor: SeqNum(self.writes), ..WriteRank::default() }, true);
        let mut value: Vec<_> =
            head.into_iter().cycle().take(pieces.max(1) * PIECE_BYTES).collect();
        let mut extents: Vec<_> =
            value.chunks(PIECE_BYTES).map(|piece| self.append(piece)).collect();
        if pieces == 0 {
            value = pointer::encode(&value, &std::mem::take(&mut extents)).unwrap();
        }

        let put = Put { extents, ..Put::new(key.clone(), value.into()) };
        self.expected.put(&put);
        self.part(&key).write(PartTask::Apply(vec![put]), &mut garbage()).unwrap();
    }

    fn delete(&mut self, key: &[u8]) {
        self.expected.change(key.into(), None);
        self.part(key).commit(&[(key, None)], &mut garbage()).unwrap();
    }

    /// Lets the state log drop all segments but the last one, and frees those that are not needed.
    fn free(&self) {
        let dropped = self.segments.list().unwrap().into_iter().filter(|id| *id < self.end.0);
        dropped.for_each(|id| self.keeper.keep(id).unwrap());
        while !self.parts.large().ledger().unneeded().is_empty() {
            self.keeper.free_unneeded().unwrap();
        }
    }

    /// Writes the moves that were read, and reads the next ones. Returns whether there are any.
    fn move_some(&mut self) -> bool {
        for moved in std::mem::take(&mut self.moves) {
            self.part(&moved.put.key).write(PartTask::Move(vec![moved]), &mut garbage()).unwrap();
        }
        self.moves = self.keeper.next_moves().unwrap();
        !self.moves.is_empty()
    }

    fn check_and_drop_snapshot(&mut self) {
        let (Some(expected), snapshot) = (self.snapshot.take(), &self.parts.first().snapshot)
        else {
            return;
        };
        assert!(snapshot.current().page(&Key::default()).unwrap().unwrap().items == expected);
        snapshot.drop_snapshot();
    }

    fn check(&self) {
        assert!(contents(&self.parts) == self.expected.pairs());
    }

    fn kept(&self) -> u64 {
        self.segments.list_kept().unwrap().len() as u64
    }
}

fn run(seed: u64) {
    let mut fixture = Fixture::new();
    for step in 0..500_u64 {
        let [kind, number, range, pieces, ..] =
            xxh3_64_with_seed(&step.to_le_bytes(), seed).to_le_bytes();
        // Low keys change often, so the others are left in segments that are mostly garbage.
        let key = key((number % (1 + range % 24)).into());
        match kind {
            0..140 => fixture.write(key, usize::from(pieces % 5)),
            186..190 => fixture.persist(),
            140..186 => fixture.delete(&key),
            190..215 => fixture.free(),
            215..240 => drop(fixture.move_some()),
            240..244 => {
                fixture.parts.first().snapshot.keep(&fixture.parts.all);
                fixture.snapshot = Some(fixture.expected.pairs());
            }
            244..253 => fixture.check_and_drop_snapshot(),
            253.. => fixture.crash(),
        }
        if kind >= 190 {
            fixture.check();
        }
    }

    fixture.check_and_drop_snapshot();
    fixture.free();
    while fixture.move_some() {}
    fixture.free();
    fixture.check();
    assert_eq!(fixture.parts.files().damaged(|_| {}).count(), 0);
    let bytes: usize = fixture.expected.pairs().iter().map(|(_, value)| value.len()).sum();
    assert!(fixture.kept() <= 2 * bytes as u64 / u64::from(SEGMENT_BYTES) + KEPT_GARBAGE_SEGMENTS);

    fixture.expected.pairs().iter().for_each(|(key, _)| fixture.delete(key));
    fixture.free();
    assert_eq!(fixture.kept(), 0);
    assert!(fixture.parts.keyspaces().all(|keyspace| keyspace.is_empty().unwrap()));
}

#[test]
fn values_read_back_and_garbage_is_freed_through_moves_snapshots_and_crashes() {
    (0..3).for_each(run);
}

#[test]
fn each_planted_bug_is_found() {
    let test = || (0..3).for_each(run);
    broken::assert_found(&[
        ("SegmentFreedUnderReader", test),
        ("SegmentFreedBeforeFlush", test),
        ("MoveUndoesWrite", test),
    ]);
}

#[test]
fn damage_in_a_segment_is_found_by_reads_and_checks_and_holds_up_no_other_segment() {
    let damages: [fn(&Path) -> io::Result<()>; 3] = [
        |path| File::options().write(true).open(path)?.write_all_at(b"x", 100),
        |path| File::options().write(true).open(path)?.set_len(100),
        |path| fs::remove_file(path),
    ];
    for damage in damages {
        let mut fixture = Fixture::new();
        for number in 0..8 {
            fixture.write(key(number), 1);
            fixture.end.1 = SEGMENT_BYTES;
        }
        fixture.free();
        let path = fixture.segments.current_path(SegmentId(1));
        damage(&path).unwrap();

        let read = fixture.parts.read(ReadTask::Value { id: 1, key: key(0) }, &mut BTreeMap::new());
        assert_matches!(read, Ok(KeyValueEvent::Unreadable { damage: None, .. }));
        assert!(fixture.parts.files().damaged(|_| {}).map(Result::unwrap).eq([path.clone()]));
        assert!(fixture.keeper.next_moves().is_err() && fixture.move_some());

        // An outline needs only the pointers.
        let outline = Selection::Outline { after: Key::default() }.page(&fixture.parts).unwrap();
        assert_eq!(outline.items.len(), 8);
        assert_eq!(fixture.parts.cell_head(&key(0)).unwrap().unwrap().1, PIECE_BYTES);

        // The damage ends with its value.
        assert_eq!(fixture.parts.large().flaws.next_after(&[]), Some(key(0)));
        fixture.delete(&key(0));
        fixture.free();
        assert!(fixture.parts.large().flaws.next_after(&[]).is_none() && !path.exists());
    }
}

#[test]
fn a_segment_whose_count_is_too_low_is_kept_and_counts_as_damage() {
    // After the deletion, the count is zero, or below zero.
    for count in [PIECE_BYTES as u64, 1] {
        let mut fixture = Fixture::new();
        let values = [1, 2].map(|id| key::value(ObjectKey { table: "t", key: b"k" }, ValueId(id)));
        values.iter().for_each(|key| fixture.write(key.clone(), 1));
        let used = [&b"!used"[..], &1_u64.to_be_bytes()].concat();
        fixture.parts.keyspace(&values[0]).insert(used, count.to_le_bytes()).unwrap();
        fixture.persist();

        let (copy, logged) =
            (left_by_kill(fixture.dir.path()), LoggedWrites { puts: &[], trimmed: 0 });
        let mut all =
            AllPairs::open(&copy.path().join("store"), Partition::new(2), logged).unwrap();
        assert_eq!([(); 3].map(|()| all.take().is_ok()), [true, true, false]);

        fixture.crash();
        fixture.end = (SegmentId(2), 0);
        fixture.delete(&values[0]);
        assert_eq!(fixture.keeper.miscount().is_some(), count == 1);
        fixture.free();
        assert!(fixture.keeper.miscount().is_some());
        fixture.check();
    }
}

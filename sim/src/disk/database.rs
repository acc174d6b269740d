//! The simulated embedded database of a storage node: a map, and what is persisted of it.

mod damage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use halfmoon_fold::key::Kind;
use halfmoon_fold::{
    Feeds, Key, Names, Outcome, Partition, StoreContents, Task, TaskResult, Writes, lapses_at,
};
use halfmoon_storage::{
    BinaryPiece, KeyValue, KeyValueEvent, LogKind, Page, Pair, Put, Selection, Synced,
};
use halfmoon_wire::SeqNum;

use super::device::BLOCK;
use super::{Drive, DriveState};
use crate::random::Random;
use crate::time::MICRO;

/// The usual duration of an operation, in ns.
const OPERATION_NS: RangeInclusive<u64> = 2 * MICRO..=300 * MICRO;

/// The files of the database.
#[derive(Clone, Default)]
pub(crate) struct DatabaseFiles {
    partition: Partition,
    /// What survives a crash for sure.
    persisted: Contents,
    /// How much of the state log and of the log is in `persisted`.
    synced: Synced,
    /// Changes since the database last persisted, in order. In a crash, each part keeps some prefix of them.
    unpersisted: Vec<Change>,
    /// What the database has, with all changes.
    current: Contents,
    /// The log is folded into `current` up to here.
    folded: SeqNum,
    /// The snapshot that is kept for a backup.
    snapshot: Option<Contents>,
    /// The bookmark that survives a crash for sure.
    persisted_bookmark: Vec<u8>,
    /// The values that do not read back.
    damaged: BTreeMap<Key, Arc<[u8]>>,
    /// The keys of those that the node's process has met.
    found: BTreeSet<Key>,
}

/// All keys, with their values.
#[derive(Clone, Default)]
struct Contents(BTreeMap<Key, Arc<[u8]>>);

/// The keys of one part.
struct Part<'a> {
    files: &'a DatabaseFiles,
    number: usize,
}

/// A group of writes that is applied atomically in each part.
#[derive(Clone)]
enum Change {
    /// Writes that other nodes have sent.
    Puts(Vec<Put>),
    /// What garbage collection writes. `None` deletes a key.
    Collected(Writes),
    /// A new bookmark.
    Bookmark(Vec<u8>),
}

/// The database as one process of its node uses it.
pub(crate) struct SimDatabase {
    drive: Drive,
    /// Whether the database reads the files that were given up.
    is_aside: bool,
    synced: Synced,
    /// Writes under way, in order. Reads go on beside them.
    writes: VecDeque<UnderWay<Write>>,
    /// Reads under way, in order.
    reads: VecDeque<UnderWay<Read>>,
}

/// An operation, and the time at which it completes.
struct UnderWay<T> {
    ready_at: u64,
    operation: T,
}

/// An operation that waits in the queue of writes.
enum Write {
    Apply(Vec<Put>),
    Collect(Task),
    /// Persists all changes. They include the entries of the state log up to `upto`.
    Persist {
        upto: u64,
    },
    KeepSnapshot,
    Mend(Pair),
}

/// A read. The answer has the same `id`.
struct Read {
    id: u64,
    what: Wanted,
}

/// What a read asks for.
enum Wanted {
    Value { key: Arc<[u8]> },
    Values { keys: Arc<[Key]> },
    Binary { hash: [u8; 32], offset: u64 },
    Page { after: Arc<[u8]> },
    PageOfSnapshot { after: Arc<[u8]> },
    Selection(Selection),
}

impl DatabaseFiles {
    /// The files on a machine. Members differ in their numbers of parts.
    pub(super) fn new(machine: usize) -> Self {
        Self { partition: Partition::new(1 + machine % 3).unwrap_or_default(), ..Self::default() }
    }

    /// Ends the node's process.
    pub(super) fn crash(&mut self, random: &mut Random) {
        self.current = self.persisted.clone();
        self.snapshot = None;
        self.found.clear();
        self.folded = self.synced.folded;
        let (partition, mut index) = (self.partition, 0);
        let kept: Vec<_> =
            (0..partition.parts()).map(|_| random.index(self.unpersisted.len() + 1)).collect();
        self.unpersisted.retain_mut(|change| {
            index += 1;
            let is_kept = |key: &[u8]| index <= kept[partition.part_of(key)];
            match change {
                Change::Puts(puts) => puts.retain(|put| is_kept(&put.key)),
                Change::Collected(writes) => writes.retain(|key, _| is_kept(key)),
                Change::Bookmark(bookmark) => return index <= kept[0] || bookmark.is_empty(),
            }
            true
        });
        for change in &self.unpersisted {
            self.current.apply(change);
        }
    }

    /// Passes every key and value to `visit`. Returns the position up to which the log is folded into them.
    pub(super) fn visit_stored(&self, mut visit: impl FnMut(&Key, &Arc<[u8]>)) -> SeqNum {
        for (key, value) in &self.current.0 {
            visit(key, value);
        }
        self.folded
    }

    /// What the database has persisted.
    pub(super) const fn synced(&self) -> Synced {
        self.synced
    }

    fn change(&mut self, change: Change) {
        self.current.apply(&change);
        self.unpersisted.push(change);
    }

    /// Runs a task of garbage collection. Returns its result and the keys that it has changed.
    fn collect(&mut self, task: Task) -> (TaskResult, Vec<Key>) {
        let (mut writes, mut results) = (Writes::new(), Vec::new());
        let Ok(feeds) = Feeds::read(&self.current);
        for (number, share) in task.divide(self.partition, feeds).into_iter().enumerate() {
            let Ok(Outcome { writes: own, result }) = share.run(&Part { files: self, number });
            assert!(own.keys().all(|key| self.partition.part_of(key) == number), "F7");
            writes.extend(own);
            results.push(result);
        }
        let mut result = results.remove(0);
        results.into_iter().for_each(|other| result.join(other));

        if let TaskResult::Folded { upto, .. } = result {
            self.folded = upto;
        }
        check_packing(&writes);
        let changed = writes.keys().cloned().collect();
        let lapsed = self.current.0.iter().filter(|(key, value)| result.drops(key, value));
        writes.extend(lapsed.map(|(key, _)| (key.clone(), None)));
        self.change(Change::Collected(writes));
        (result, changed)
    }

    /// Persists all changes. They include the entries of the state log up to `upto`.
    fn persist(&mut self, upto: u64) -> Synced {
        for change in std::mem::take(&mut self.unpersisted) {
            self.persisted.apply(&change);
            if let Change::Bookmark(bookmark) = change {
                self.persisted_bookmark = bookmark;
            }
        }
        self.synced = Synced { entries: upto, folded: self.folded };
        self.synced
    }

    fn write(&mut self, write: Write) -> KeyValueEvent {
        match write {
            Write::Apply(puts) => {
                self.change(Change::Puts(puts));
                KeyValueEvent::Applied
            }
            Write::Collect(task) => {
                let (result, changed) = self.collect(task);
                KeyValueEvent::TaskDone { result, changed }
            }
            Write::Persist { upto } => KeyValueEvent::Persisted(self.persist(upto)),
            Write::Mend(offered) => {
                self.mend(&offered);
                KeyValueEvent::MendEnded
            }
            Write::KeepSnapshot => {
                self.snapshot = Some(self.current.clone());
                KeyValueEvent::SnapshotKept { folded: self.folded }
            }
        }
    }

    fn read(&mut self, Read { id, what }: Read) -> KeyValueEvent {
        match what {
            Wanted::Value { key } => {
                let value = self.current.0.get(&key).cloned();
                let failure = self.failed_read(id, Some(key).zip(value.clone()).as_slice());
                failure.unwrap_or(KeyValueEvent::Value { id, value })
            }
            Wanted::Values { keys } => {
                // A real database, too, may leave the last ones out.
                let keys = &keys[..keys.len() - usize::from(id % 4 == 0).min(keys.len())];
                let values =
                    Vec::from_iter(keys.iter().map(|key| self.current.0.get(key).cloned()));
                let pairs = keys
                    .iter()
                    .zip(&values)
                    .filter_map(|(key, it)| Some((key.clone(), it.clone()?)));
                self.failed_read(id, &Vec::from_iter(pairs))
                    .unwrap_or(KeyValueEvent::Values { id, values })
            }
            Wanted::Binary { hash, offset } => {
                KeyValueEvent::Binary { id, piece: self.current.binary(&hash, offset) }
            }
            Wanted::Page { after } => self.scanned(id, self.current.page(after)),
            Wanted::Selection(selection) => {
                let Ok::<_, Infallible>(page) = selection.page(&self.current);
                self.failed_read(id, &page.items).unwrap_or(KeyValueEvent::Page { id, page })
            }
            Wanted::PageOfSnapshot { after } => {
                let page = self.snapshot.as_ref().map(|snapshot| snapshot.page(after));
                self.scanned(id, page.unwrap_or_default())
            }
        }
    }
}

/// The real store packs short results. That must change neither their bytes nor their expiry.
fn check_packing(writes: &Writes) {
    let mut names = Names::default();
    for (key, value) in writes.iter().filter(|(key, _)| Kind::Result.matches(key)) {
        if let Some(result) = value
            && let Some(packed) = names.pack(key, result)
        {
            assert_eq!(names.unpack(key, &packed), *value, "a packed result loses nothing");
            assert_eq!(lapses_at(key, &packed), lapses_at(key, result), "F8");
        }
    }
}

impl Contents {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Bookmark(_) => {}
            Change::Puts(puts) => {
                for put in puts {
                    if self.0.get(&put.key).is_none_or(|current| put.beats(current)) {
                        self.0.insert(put.key.clone(), put.value.clone());
                    }
                }
            }
            Change::Collected(writes) => {
                for (key, value) in writes {
                    match value {
                        Some(value) => drop(self.0.insert(key.clone(), value[..].into())),
                        None => drop(self.0.remove(key)),
                    }
                }
            }
        }
    }

    /// The next keys after this one, with their values.
    fn page(&self, after: Arc<[u8]>) -> Page {
        let rest = self.0.range((Bound::Excluded(after), Bound::Unbounded));
        let pairs = rest.map(|(key, value)| Ok((key.clone(), value.clone())));
        let Ok::<_, Infallible>(page) = Page::take(pairs);
        page
    }

    /// The length of a binary, and its bytes from an offset on, if all pieces are there. The key of a piece
    /// is `f`, the binary's hash and the piece's offset. Its value is the length of the whole binary, and
    /// then the bytes of the piece.
    fn binary(&self, hash: &[u8; 32], offset: u64) -> Option<BinaryPiece> {
        let prefix = [&b"f"[..], hash].concat();
        let from = (Bound::Included(&prefix[..]), Bound::Unbounded);
        let pieces = self.0.range::<[u8], _>(from).take_while(|(key, _)| key.starts_with(&prefix));

        let (mut len, mut binary) = (0, Vec::new());
        for (_, stored) in pieces {
            let (binary_len, piece) = stored.split_first_chunk()?;
            len = u64::from_le_bytes(*binary_len);
            binary.extend_from_slice(piece);
        }

        if len == 0 || binary.len() as u64 != len {
            return None;
        }
        let rest = binary.get(usize::try_from(offset).ok()?..)?;
        Some(BinaryPiece { total: len, bytes: rest.into() })
    }
}

impl StoreContents for Contents {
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

impl Part<'_> {
    fn has(&self, key: &[u8]) -> bool {
        self.files.partition.part_of(key) == self.number
    }
}

impl StoreContents for Part<'_> {
    type Value = Arc<[u8]>;
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Infallible> {
        assert!(self.has(key), "F7: a task needs no key of another part");
        self.files.current.get(key)
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Infallible> {
        let range = (Bound::Included(from), Bound::Excluded(upto));
        let keys = self.files.current.0.range::<[u8], _>(range).map(|(key, _)| key);
        Ok(keys.filter(|key| self.has(key)).take(max).cloned().collect())
    }
}

impl SimDatabase {
    pub(super) fn new(drive: Drive) -> Self {
        let synced = drive.0.borrow().database.synced();
        Self { drive, is_aside: false, synced, writes: VecDeque::new(), reads: VecDeque::new() }
    }

    /// A database that reads the files that were given up.
    pub(super) fn aside(drive: Drive) -> Self {
        let synced = drive.0.borrow().aside.as_ref().map(DatabaseFiles::synced);
        Self { is_aside: true, synced: synced.unwrap_or_default(), ..Self::new(drive) }
    }

    fn start_read(&mut self, id: u64, what: Wanted) {
        let mut inner = self.drive.0.borrow_mut();
        let took_ns = inner.random.skewed(OPERATION_NS);
        let waits_ns = inner.profile.state_read_ns.clone();
        let waited_at = inner.shared.now() + inner.random.within(waits_ns);
        let begins_at = self.reads.back().map_or(0, |last| last.ready_at).max(waited_at);
        let ready_at = begins_at + took_ns;
        inner.shared.wake(ready_at, inner.machine);
        self.reads.push_back(UnderWay { ready_at, operation: Read { id, what } });
    }

    fn start_write(&mut self, operation: Write) {
        let mut inner = self.drive.0.borrow_mut();
        let lags = inner.profile.lags;
        let took_ns = inner.random.skewed(OPERATION_NS) + inner.slowness(lags);
        let begins_at = self.writes.back().map_or(0, |last| last.ready_at).max(inner.shared.now());
        let ready_at = begins_at + took_ns;
        inner.shared.wake(ready_at, inner.machine);
        self.writes.push_back(UnderWay { ready_at, operation });
    }
}

/// What the real database would read back for a value that it leaves in the state log.
fn read_extents(drive: &DriveState, put: &Put) -> Vec<u8> {
    let mut value = Vec::with_capacity(put.value.len());
    for extent in &put.extents {
        let file = &drive.device.files[drive.segments[&(LogKind::StateLog, extent.segment)]];
        let before = extent.range().start % BLOCK;
        let mut bytes = vec![0; before + extent.range().len()];
        file.read((extent.range().start - before) as u64, &mut bytes);
        value.extend_from_slice(&bytes[before..]);
    }
    value
}

impl KeyValue for SimDatabase {
    fn synced(&self) -> Synced {
        self.synced
    }

    fn bookmark(&self) -> Vec<u8> {
        let database = &self.drive.0.borrow().database;
        let last = database.unpersisted.iter().rev().find_map(|change| match change {
            Change::Bookmark(bookmark) => Some(bookmark),
            Change::Puts(_) | Change::Collected(_) => None,
        });
        last.unwrap_or(&database.persisted_bookmark).clone()
    }

    fn set_bookmark(&mut self, bookmark: Vec<u8>) {
        self.drive.0.borrow_mut().database.change(Change::Bookmark(bookmark));
    }

    fn apply(&mut self, puts: Vec<Put>) {
        for put in puts.iter().filter(|put| !put.extents.is_empty()) {
            assert!(
                *read_extents(&self.drive.0.borrow(), put) == *put.value,
                "a large value is not in its extents"
            );
        }
        self.start_write(Write::Apply(puts));
    }

    fn run_task(&mut self, task: Task) {
        self.start_write(Write::Collect(task));
    }

    fn persist(&mut self, upto: u64) {
        self.start_write(Write::Persist { upto });
    }

    fn next_damaged(&self, after: &[u8]) -> Option<Key> {
        self.drive.0.borrow().database.known_damage(after).next().map(|(key, _)| key)
    }

    fn mend(&mut self, offered: Pair) {
        self.start_write(Write::Mend(offered));
    }

    fn read(&mut self, id: u64, key: Arc<[u8]>) {
        self.start_read(id, Wanted::Value { key });
    }

    fn read_many(&mut self, id: u64, keys: Arc<[Key]>) {
        self.start_read(id, Wanted::Values { keys });
    }

    fn read_binary(&mut self, id: u64, hash: [u8; 32], offset: u64) {
        self.start_read(id, Wanted::Binary { hash, offset });
    }

    fn scan(&mut self, id: u64, after: Arc<[u8]>) {
        self.start_read(id, Wanted::Page { after });
    }

    fn select(&mut self, id: u64, selection: Selection) {
        self.start_read(id, Wanted::Selection(selection));
    }

    fn keep_snapshot(&mut self) {
        self.start_write(Write::KeepSnapshot);
    }

    fn drop_snapshot(&mut self) {
        self.drive.0.borrow_mut().database.snapshot = None;
    }

    fn scan_snapshot(&mut self, id: u64, after: Arc<[u8]>) {
        self.start_read(id, Wanted::PageOfSnapshot { after });
    }

    fn next(&mut self) -> Option<KeyValueEvent> {
        let mut inner = self.drive.0.borrow_mut();
        let now = inner.shared.now();
        let DriveState { database, aside, .. } = &mut *inner;
        let database = if self.is_aside { aside.as_mut()? } else { database };

        let write_at = self.writes.front().map_or(u64::MAX, |write| write.ready_at);
        let read_at = self.reads.front().map_or(u64::MAX, |read| read.ready_at);
        if write_at.min(read_at) > now {
            None
        } else if write_at <= read_at {
            self.writes.pop_front().map(|write| database.write(write.operation))
        } else {
            self.reads.pop_front().map(|read| database.read(read.operation))
        }
    }
}

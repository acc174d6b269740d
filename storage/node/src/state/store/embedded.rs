//! Opens the embedded database of one part of the store, writes to it, and reads from it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode};
use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Key, Outcome, Share, StoreContents, TaskResult, Writes};
use halfmoon_wire::{SeqNum, broken};

use super::absent::AbsentBases;
use super::files::StoreFiles;
use super::gaps::{self, Gaps};
use super::hidden::{self, LsmError};
use super::journals::{self, Journals};
use super::large::{IndexChanges, LargeValues, Move};
use super::merge::GarbageCounter;
use super::overlap;
use super::results::ShortResults;
use super::room::SharedRoom;
use super::separate::CellsPlace;
use super::snapshot::DatabaseSnapshot;
use super::writeback::Brake;
use crate::NodeError;
use crate::limits::{
    STORE_APART_BYTES, STORE_APART_UNDIVIDED_BYTES, STORE_BUFFER_BYTES, STORE_BUFFER_MAX_BYTES,
    STORE_FILTER_SHARE, STORE_JOURNAL_BYTES, STORE_REWRITTEN_SHARE, STORE_STALE_SHARE,
};
use crate::state::entry::{
    PIECE_HEAD_BYTES, Put, PutRule, is_immutable, parse_u64, piece_key, piece_offset,
};
use crate::state::key_value::{BinaryPiece, KeyValueEvent, Synced};
use crate::state::selection::LAST_KEY;

/// A task for the thread that writes to a part. [`KeyValue`](crate::KeyValue) describes them.
pub(super) enum PartTask {
    Apply(Vec<Put>),
    Move(Vec<Move>),
    Run(Box<Share>),
    Persist(Synced),
}

/// Who decides when table files are merged. A database keeps this choice for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MergedBy {
    /// The database does, in a store without parts (`merge.rs`).
    Database,
    /// The node does (`merging.rs`).
    Node,
}

/// A key with its new value. `None` deletes the key.
pub(super) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// The lengths of the binaries whose hashes were checked.
pub(super) type VerifiedBinaries = BTreeMap<[u8; 32], u64>;

/// The embedded database, as its threads use it.
#[derive(Clone)]
pub(super) struct Embedded {
    pub(super) path: PathBuf,
    /// The directory of the whole store.
    pub(super) store: PathBuf,
    /// How much was durable when the database was opened.
    pub(super) synced: Synced,
    /// The bookmark at that time.
    pub(super) bookmark: Vec<u8>,
    pub(super) merged_by: MergedBy,
    /// The bytes of keys and values that the journal has gained since its last flush. Only the writing
    /// thread's clone counts them.
    pub(super) unflushed_bytes: u64,
    /// The number of keys that the last task of garbage collection has written, in that clone.
    pub(super) last_task_keys: usize,
    pub(super) database: Database,
    /// The keyspace of the cells.
    pub(super) cells: Keyspace,
    pub(super) cells_place: CellsPlace,
    /// The keyspace of everything else.
    pub(super) values: Keyspace,
    pub(super) large: Arc<LargeValues>,
    pub(super) results: Arc<ShortResults>,
    pub(super) snapshot: DatabaseSnapshot,
    pub(super) brake: Brake,
    pub(super) room: Arc<SharedRoom>,
    pub(super) gaps: Arc<Gaps>,
    pub(super) absent: Arc<AbsentBases>,
}

/// The key of the *sync note*, which says how much of the node's logs the database has durably. The note also
/// names the journal (the database's own write-ahead file) to which it was written. No key of the state
/// begins with `!`.
pub(super) const SYNCED_KEY: &[u8; 7] = b"!synced";

/// The key of the [bookmark](crate::KeyValue::bookmark).
const BOOKMARK_KEY: &[u8] = b"!bookmark";

/// How often a thread checks whether the database has written its newest table, or whether readers have
/// ended.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(10);

/// What the database may keep at hand.
#[derive(Clone, Copy)]
pub(super) struct Caches {
    pub(super) block_bytes: u64,
    pub(super) open_files: usize,
}

impl Caches {
    /// The caches of a database that is read or written only once. A process may have one for each member.
    pub(super) const SMALL: Self = Self { block_bytes: 32 << 20, open_files: 64 };
}

impl Embedded {
    /// Opens a store without parts, which is read only once.
    pub(super) fn open(path: &Path) -> Result<Self, NodeError> {
        Self::open_with(path, Caches::SMALL, MergedBy::Database)
    }

    /// Repairs the journals of the database in `path`, and opens it.
    pub(super) fn open_with(
        path: &Path,
        caches: Caches,
        merged_by: MergedBy,
    ) -> Result<Self, NodeError> {
        let journals = journals::repair(path).map_err(NodeError::directory("read", path))?;
        if journals.cut_bytes > 0 {
            tracing::info!(store = %path.display(), bytes = journals.cut_bytes,
                "the state store's journal ended in half a write, and was cut; the state log has it");
        }

        Self::open_repaired(path, &journals, caches, merged_by).map_err(|error| {
            match is_damage(&error) {
                true => NodeError::StateDamaged { path: path.to_owned(), what: error.to_string() },
                false => NodeError::store(path)(error),
            }
        })
    }

    /// Opens a database whose journals are repaired.
    fn open_repaired(
        path: &Path,
        journals: &Journals,
        caches: Caches,
        merged_by: MergedBy,
    ) -> fjall::Result<Self> {
        let (brake, results) = (Brake::default(), Arc::<ShortResults>::default());
        let database = Database::builder(path)
            .cache_size(caches.block_bytes)
            .max_cached_files(Some(caches.open_files))
            .max_journaling_size(STORE_JOURNAL_BYTES)
            .manual_journal_persist(true)
            .worker_threads(1)
            .with_compaction_filter_factories(brake.for_all_keyspaces(results.clone()))
            .open()?;

        let cells_place = CellsPlace::of(&database)?;
        let cells = open_keyspace(&database, cells_place.keyspace(), merged_by)?;
        let values = open_keyspace(&database, "values", merged_by)?;
        results.read_back(&values)?;

        let note = cells.get(SYNCED_KEY)?;
        let synced = note.map_or_else(Synced::default, |note| durable_part(&note, journals));
        Ok(Self {
            path: path.to_owned(),
            store: path.to_owned(),
            synced,
            bookmark: cells.get(BOOKMARK_KEY)?.map_or_else(Vec::new, |found| found.to_vec()),
            merged_by,
            unflushed_bytes: 0,
            last_task_keys: 0,
            database,
            cells,
            cells_place,
            values,
            large: LargeValues::new(path, merged_by),
            results,
            snapshot: DatabaseSnapshot::default(),
            brake,
            room: Arc::default(),
            gaps: Arc::new(Gaps::new(gaps::COST_LEAST)),
            absent: Arc::new(AbsentBases::new(caches.block_bytes / STORE_FILTER_SHARE)),
        })
    }

    pub(super) fn files(&self) -> StoreFiles {
        StoreFiles { keyspaces: vec![self.cells.clone(), self.values.clone()], large: None }
    }

    /// Makes all writes durable, together with a new sync note ([`SYNCED_KEY`]).
    pub(super) fn persist(&self, synced: Synced) -> Result<(), NodeError> {
        let newest_journal =
            || journals::newest(&self.path).map_err(NodeError::directory("list", &self.path));
        loop {
            let journal = newest_journal()?;
            let note = [synced.entries, journal, synced.folded.0].map(u64::to_le_bytes).concat();
            self.cells.insert(SYNCED_KEY, note).map_err(self.failed())?;
            if broken!(PersistedInMemory) {
                return Ok(());
            }
            // If another journal was begun in the meantime, the note may be in the new journal, but name the
            // old one. Then the note is written again.
            if newest_journal()? == journal {
                return self.database.persist(PersistMode::SyncAll).map_err(self.failed());
            }
        }
    }

    /// Replaces the bookmark. Its removal is flushed, so that no later write of another part outlasts it.
    pub(super) fn set_bookmark(&self, bookmark: &[u8]) -> fjall::Result<()> {
        self.cells.insert(BOOKMARK_KEY, bookmark)?;
        if bookmark.is_empty() { self.database.persist(PersistMode::SyncData) } else { Ok(()) }
    }

    /// Has the writes that a keyspace holds in memory written to a table file. Returns `false` if that was
    /// not done while `may_wait` held.
    pub(super) fn flush(
        &self,
        keyspace: &Keyspace,
        may_wait: impl Fn() -> bool,
    ) -> fjall::Result<bool> {
        hidden::begin_next_buffer(keyspace)?;
        while hidden::full_buffers(keyspace) > 0 {
            if !may_wait() {
                return Ok(false);
            }
            self.wait_a_moment()?;
        }
        Ok(true)
    }

    /// Fails if the database's own thread has failed.
    pub(super) fn check(&self) -> fjall::Result<()> {
        self.database.persist(PersistMode::Buffer)
    }

    /// Gives the database's own thread some time. Fails if that thread has failed.
    pub(super) fn wait_a_moment(&self) -> fjall::Result<()> {
        self.check()?;
        std::thread::sleep(CHECK_EVERY);
        Ok(())
    }

    /// The keyspace that has this key.
    pub(super) fn keyspace(&self, key: &[u8]) -> &Keyspace {
        if Kind::Cell.matches(key) { &self.cells } else { &self.values }
    }

    /// Returns a function that converts an error after which the database accepts no more writes. If the
    /// cause is damage, the function also marks the store as damaged.
    pub(super) fn failed(&self) -> impl FnOnce(fjall::Error) -> NodeError {
        |error| {
            let Some(what) = self.describe_damage(&error) else {
                // Only the next write learns that a thread of the database has failed, and not why. That
                // write may have waited until the disk has room again.
                let was_full = matches!(error, fjall::Error::Poisoned) && self.room.was_short();
                return match was_full && !broken!(FullDiskForgotten) {
                    true => NodeError::Full { path: self.path.clone() },
                    false => NodeError::store(&self.path)(error),
                };
            };
            match super::give_up(&self.store) {
                Ok(()) => NodeError::StateDamaged { path: self.path.clone(), what },
                Err(error) => NodeError::directory("write", &self.path)(error),
            }
        }
    }

    /// Describes the damage that has caused an error. `None` if the cause is not damage.
    fn describe_damage(&self, error: &fjall::Error) -> Option<String> {
        if matches!(error, fjall::Error::Poisoned) {
            // A thread of the database has failed without saying why. So the files are checked.
            let damaged = self.files().damaged(|_| {}).next()?.ok()?;
            return Some(format!("{} is not what was written", damaged.display()));
        }
        let is_io = matches!(error, fjall::Error::Io(_) | fjall::Error::Storage(LsmError::Io(_)));
        (is_damage(error) && !is_io).then(|| error.to_string())
    }

    /// Carries out a task of the writing thread.
    pub(super) fn write(
        &mut self,
        task: PartTask,
        garbage: &mut GarbageCounter,
    ) -> Result<KeyValueEvent, NodeError> {
        Ok(match task {
            PartTask::Apply(puts) => {
                self.unflushed_bytes += self.apply(&puts, garbage).map_err(self.failed())?;
                KeyValueEvent::Applied
            }
            PartTask::Move(moves) => {
                self.unflushed_bytes += self.take_in(&moves, garbage).map_err(self.failed())?;
                KeyValueEvent::Applied
            }
            PartTask::Run(share) => {
                // A thread that carries a call may wait for this processor, even while another one is idle.
                std::thread::yield_now();
                let Outcome { writes, result } = share.run(self).map_err(self.failed())?;
                std::thread::yield_now();
                self.unflushed_bytes += self.write_all(&writes, garbage).map_err(self.failed())?;
                if let TaskResult::Deleted { result_bytes, .. } = result {
                    let lapsed = self.results.lapse_before(&self.values, result.lapsed_before_ns());
                    lapsed.map_err(self.failed())?;
                    garbage.count_results(self, result_bytes);
                }
                self.last_task_keys = writes.len();
                let changed = writes.into_keys().collect();
                KeyValueEvent::TaskDone { result, changed }
            }
            PartTask::Persist(synced) => {
                self.persist(synced)?;
                self.unflushed_bytes = 0;
                KeyValueEvent::Persisted(synced)
            }
        })
    }

    /// Writes the changes of a task of garbage collection. Returns their bytes.
    fn write_all(&self, writes: &Writes, garbage: &mut GarbageCounter) -> fjall::Result<u64> {
        let changes: Vec<_> =
            writes.iter().map(|(key, value)| (&**key, value.as_deref())).collect();
        self.commit(&changes, garbage)
    }

    /// Writes those of the puts that take effect. Returns their bytes.
    fn apply(&self, puts: &[Put], garbage: &mut GarbageCounter) -> fjall::Result<u64> {
        let winners: Vec<_> = winners(puts).into_values().collect();
        let puts = self
            .read_each(&winners, |embedded, put| Ok(embedded.takes_effect(put)?.then_some(*put)))?;
        self.write_puts(puts.into_iter().flatten(), garbage)
    }

    /// Writes large values in place of their pointers (K5 in `large.rs`). Returns their bytes.
    fn take_in(&self, moves: &[Move], garbage: &mut GarbageCounter) -> fjall::Result<u64> {
        let mut puts = Vec::new();
        for Move { from, put } in moves {
            let current = self.large.pointer(self.keyspace(&put.key), &put.key)?;
            if current.as_ref() == Some(from) || broken!(MoveUndoesWrite) {
                puts.push(put);
            }
        }
        self.write_puts(puts.into_iter(), garbage)
    }

    fn write_puts<'a>(
        &self,
        puts: impl Iterator<Item = &'a Put>,
        garbage: &mut GarbageCounter,
    ) -> fjall::Result<u64> {
        let encoded: Vec<_> = puts.map(|put| (put, self.large.encode(put))).collect();
        let changes =
            encoded.iter().map(|(put, stored)| (&*put.key, stored.as_deref().or(Some(&put.value))));
        self.commit(&changes.collect::<Vec<_>>(), garbage)
    }

    fn takes_effect(&self, put: &Put) -> fjall::Result<bool> {
        let (key, keyspace) = (&*put.key, self.keyspace(&put.key));
        Ok(match put.rule {
            PutRule::IfNewer => self.get(key)?.is_none_or(|current| put.beats(&current)),
            // The value is the same, and a second copy would take room until the tables are merged.
            PutRule::Always => !(is_immutable(key) && keyspace.contains_key(key)?),
        })
    }

    /// Writes changes in one batch. Returns their bytes.
    pub(super) fn commit(
        &self,
        changes: &[Change<'_>],
        garbage: &mut GarbageCounter,
    ) -> fjall::Result<u64> {
        garbage.count(self, changes)?;
        let (mut batch, mut bytes, mut results) = (self.database.batch(), 0, Vec::new());
        for (key, value) in changes.iter().copied() {
            bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            match value {
                Some(value) if Kind::Result.matches(key) => results.push((key, value)),
                Some(value) => batch.insert(self.keyspace(key), key, value),
                None => batch.remove(self.keyspace(key), key),
            }
        }
        self.results.write(results.into_iter(), &self.values, &mut batch);

        let (mut of_cells, mut of_values) = self.index_changes(changes)?;
        let unpointed = of_cells.take_unpointed().into_iter().chain(of_values.take_unpointed());
        let mut used = of_cells.write(&self.cells, &mut batch, &self.large)?;
        used.extend(of_values.write(&self.values, &mut batch, &self.large)?);
        let written = changes.iter().filter_map(|(key, value)| value.and(Some(*key)));
        self.absent.write(written.clone(), || batch.commit())?;
        self.large.note_changes(used);
        unpointed.for_each(|key| self.large.flaws.note_unpointed(key));
        self.gaps.note_written(written);
        Ok(bytes)
    }

    /// What changes do to the lists of pointers: that of the cells, and that of the stored values.
    fn index_changes<'a>(
        &self,
        changes: &[Change<'a>],
    ) -> fjall::Result<(IndexChanges<'a>, IndexChanges<'a>)> {
        let changes: Vec<_> = changes.iter().filter(|(key, _)| self.large.may_point(key)).collect();
        let old = self.read_each(&changes, |embedded, (key, _)| {
            embedded.large.pointer(embedded.keyspace(key), key)
        })?;

        let (mut of_cells, mut of_values) = (IndexChanges::default(), IndexChanges::default());
        for (change @ (key, _), old) in changes.into_iter().zip(old) {
            let index = if Kind::Cell.matches(key) { &mut of_cells } else { &mut of_values };
            index.replace(key, old, self.large.new_pointer(*change)?);
        }
        Ok((of_cells, of_values))
    }

    /// All contents in their order, as ranges of keyspaces: each with its first key, and its end.
    ///
    /// Cells have a keyspace of their own. The keys of the other keyspace sort partly before them, and partly
    /// after them.
    pub(super) const fn ranges(&self) -> [(&Keyspace, &'static [u8], &'static [u8]); 3] {
        const CELLS: &[u8] = &[Kind::Cell as u8];
        const AFTER_CELLS: &[u8] = &[Kind::Cell as u8 + 1];
        [
            (&self.values, &[Kind::Base as u8], CELLS),
            (&self.cells, CELLS, AFTER_CELLS),
            (&self.values, AFTER_CELLS, LAST_KEY),
        ]
    }

    /// Reads the piece of a binary that has the byte at `offset`, from that byte on. `None` if the binary is
    /// not here, not complete, or does not match its hash.
    pub(super) fn read_binary(
        &self,
        hash: [u8; 32],
        offset: u64,
        verified: &mut VerifiedBinaries,
    ) -> fjall::Result<Option<BinaryPiece>> {
        let total = match verified.get(&hash) {
            Some(total) => *total,
            None => match self.verify_binary(hash)? {
                Some(total) => *verified.entry(hash).or_insert(total),
                None => return Ok(None),
            },
        };
        if offset >= total {
            return Ok(Some(BinaryPiece { total, bytes: Arc::from([]) }));
        }

        // This is the last piece that does not begin after `offset`.
        let (first_key, last_key) = (piece_key(&hash, 0), piece_key(&hash, offset));
        let Some(pair) = self.values.range(&*first_key..=&*last_key).next_back() else {
            return Ok(None);
        };
        let (key, stored) = pair.into_inner()?;
        let skip = piece_offset(&key)
            .and_then(|piece_start| usize::try_from(offset.checked_sub(piece_start)?).ok())
            .and_then(|skip| skip.checked_add(PIECE_HEAD_BYTES));
        let bytes = skip.and_then(|skip| stored.get(skip..));
        Ok(bytes.map(|bytes| BinaryPiece { total, bytes: bytes.into() }))
    }

    /// Returns the length of a binary, if all of its pieces are here, and match the hash.
    fn verify_binary(&self, hash: [u8; 32]) -> fjall::Result<Option<u64>> {
        let mut hasher = blake3::Hasher::new();
        let (mut next_offset, mut total) = (0u64, None);
        for piece in self.values.prefix(key::binary(&hash)) {
            let (key, stored) = piece.into_inner()?;
            let head = parse_u64(&stored);
            let Some((piece_total, bytes)) = head.zip(stored.get(PIECE_HEAD_BYTES..)) else {
                return Ok(None);
            };
            let is_next = piece_offset(&key) == Some(next_offset);
            if !is_next || *total.get_or_insert(piece_total) != piece_total {
                return Ok(None);
            }
            hasher.update(bytes);
            next_offset += bytes.len() as u64;
        }

        let is_sound = total == Some(next_offset) && hasher.finalize().as_bytes() == &hash;
        Ok(total.filter(|_| is_sound))
    }
}

/// Opens a keyspace, or creates it. A new keyspace keeps long values apart from their keys. Otherwise, a read
/// of a short value would have to read the long ones beside it. A keyspace that exists keeps its options.
pub(super) fn open_keyspace(
    database: &Database,
    name: &str,
    merged_by: MergedBy,
) -> fjall::Result<Keyspace> {
    let (apart_bytes, buffer_bytes, merges) = match merged_by {
        MergedBy::Database => (STORE_APART_UNDIVIDED_BYTES, STORE_BUFFER_BYTES, Leveled::default()),
        MergedBy::Node => {
            // The merges of the database cannot be turned off. With these limits, none is ever due.
            let never =
                Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 50);
            (STORE_APART_BYTES, STORE_BUFFER_MAX_BYTES, never)
        }
    };
    let separation = KvSeparationOptions::default()
        .separation_threshold(apart_bytes)
        .staleness_threshold(STORE_STALE_SHARE)
        .age_cutoff(STORE_REWRITTEN_SHARE);
    database.keyspace(name, || {
        KeyspaceCreateOptions::default()
            .manual_journal_persist(true)
            .max_memtable_size(buffer_bytes)
            .compaction_strategy(Arc::new(merges))
            .with_kv_separation(Some(separation))
    })
}

/// Tasks read only the heads of cells, and no stored values. So they need not follow pointers.
impl StoreContents for Embedded {
    type Value = fjall::UserValue;
    type Error = fjall::Error;

    fn get(&self, key: &[u8]) -> fjall::Result<Option<fjall::UserValue>> {
        self.results.shown(key, self.keyspace(key).get(key)?)
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> fjall::Result<Vec<Key>> {
        // The keyspaces share their gaps, so a range must not reach into the keys of the other one.
        let Some((keyspace, start, end)) = self.ranges().into_iter().find(|(.., end)| from < *end)
        else {
            return Ok(Vec::new());
        };
        self.gaps.scan((from.max(start), upto.min(end)), max, |from, upto| {
            keyspace.range(from..upto).map(|pair| Ok(Arc::from(&*pair.key()?)))
        })
    }

    fn read_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        read: impl Fn(&Self, &I) -> fjall::Result<T> + Sync,
    ) -> fjall::Result<Vec<T>> {
        overlap::read_each(items, |item| read(self, item))
    }
}

/// Returns how much of a node's logs the database has. `note` is the database's newest sync note.
///
/// The note may claim too much. It may have survived in a table file, while earlier writes were lost with a
/// damaged part of a journal. So the note counts only up to the positions that the sound part of the journals
/// confirms. But if the note's journal was deleted, all its writes are in table files, and the note counts in
/// full.
fn durable_part(note: &[u8], journals: &Journals) -> Synced {
    let noted = Synced::parse(note);
    let journal = note.get(8..).and_then(parse_u64);
    let may_be_lost = match journal {
        Some(journal) => journals.first.is_none_or(|first| journal >= first),
        // A note of release 0.1.0 does not name its journal.
        None => journals.synced.entries > 0,
    };
    if may_be_lost { noted.min(journals.synced) } else { noted }
}

impl Synced {
    /// The length of a sync note: `entries | journal | folded`, each u64. Notes of release 0.1.0 lack the
    /// last one, and some lack the last two.
    pub(super) const NOTE_BYTES: usize = 3 * 8;

    /// Parses a sync note. Fields that it lacks count as 0.
    pub(super) fn parse(note: &[u8]) -> Self {
        let number = |offset: usize| note.get(offset..).and_then(parse_u64).unwrap_or_default();
        Self { entries: number(0), folded: SeqNum(number(16)) }
    }

    /// The lower one of each of the two positions.
    pub(super) fn min(self, other: Self) -> Self {
        Self { entries: self.entries.min(other.entries), folded: self.folded.min(other.folded) }
    }

    /// The higher one of each of the two positions.
    pub(super) fn max(self, other: Self) -> Self {
        Self { entries: self.entries.max(other.entries), folded: self.folded.max(other.folded) }
    }
}

/// Selects the write to each key that takes effect.
pub(super) fn winners<'a>(puts: impl IntoIterator<Item = &'a Put>) -> BTreeMap<&'a [u8], &'a Put> {
    let mut winners: BTreeMap<&[u8], &Put> = BTreeMap::new();
    for put in puts {
        if winners.get(&*put.key).is_none_or(|winner| put.beats(&winner.value)) {
            winners.insert(&put.key, put);
        }
    }
    winners
}

/// Whether the error means that the files of the database are damaged.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    if let fjall::Error::Storage(LsmError::Io(error)) | fjall::Error::Io(error) = error {
        return is_unreadable(error);
    }

    let has_other_cause = matches!(
        error,
        // The version may be that of a later release.
        fjall::Error::InvalidVersion(_)
            | fjall::Error::Storage(LsmError::InvalidVersion(_))
            | fjall::Error::Locked
            | fjall::Error::KeyspaceDeleted
            | fjall::Error::Poisoned
    );
    !has_other_cause
}

/// Whether a file is missing or too short, or the device cannot read a part of it.
pub(super) fn is_unreadable(error: &io::Error) -> bool {
    use io::ErrorKind::{AlreadyExists, InvalidData, InvalidInput, NotFound, UnexpectedEof};
    use rustix::io::Errno;
    // `InvalidInput` arises when the database seeks to a position before the beginning of a file.
    let kinds = [AlreadyExists, InvalidData, InvalidInput, NotFound, UnexpectedEof];
    // A direct read gets the error of the block layer: a bad sector, a failed check of integrity, or an error
    // of the target. The last two are those of file systems for their own damage.
    let numbers =
        [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::REMOTEIO, Errno::BADMSG, Errno::UCLEAN];
    kinds.contains(&error.kind())
        || Errno::from_io_error(error).is_some_and(|it| numbers.contains(&it))
}

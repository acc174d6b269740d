//! All uses of what the embedded database hides from its documentation. Any release may change these items,
//! so the versions of `fjall` and `lsm-tree` are fixed. Tests also use such items, to set up their stores.

mod frame;

use std::cell::OnceCell;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::sync::{Arc, MutexGuard};

pub(super) use fjall::LsmError;
use fjall::compaction::filter::ItemAccessor;
use fjall::{AbstractTree as _, AnyTree, Database, Keyspace, Snapshot, UserKey, UserValue};
use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::{Guard as _, IterGuardImpl};

use super::embedded::{CHECK_EVERY, Embedded};
use super::levels::{Levels, Step};
use crate::state::entry::parse_u64;
pub(super) use frame::Frame;

/// The most checks whether the readers of old files have ended. The checks take at least a second in all.
const READER_CHECKS_MAX: usize = 100;

/// The number of snapshots that the embedded database closes before it checks which old files it can delete.
const SNAPSHOTS_BETWEEN_CHECKS: usize = 10_000;

// Memory and write buffers.

pub(super) fn cache_bytes(database: &Database) -> u64 {
    database.cache_capacity()
}

/// The bytes of all buffers that are not written yet.
pub(super) fn buffered_bytes(database: &Database) -> u64 {
    database.write_buffer_size()
}

pub(super) fn current_buffer_bytes(keyspace: &Keyspace) -> u64 {
    keyspace.tree.active_memtable().size()
}

/// No buffer is written while this lock is held.
pub(super) fn lock_buffers(keyspace: &Keyspace) -> MutexGuard<'_, ()> {
    keyspace.tree.get_flush_lock()
}

/// The number of full buffers that are not written yet.
pub(super) fn full_buffers(keyspace: &Keyspace) -> usize {
    keyspace.tree.sealed_memtable_count()
}

/// The number of written buffers that are not merged yet.
pub(super) fn unmerged_buffers(keyspace: &Keyspace) -> usize {
    keyspace.tree.l0_run_count()
}

/// Has the current buffer written in the background.
pub(super) fn begin_next_buffer(keyspace: &Keyspace) -> fjall::Result<()> {
    keyspace.rotate_memtable().map(drop)
}

// Merges.

/// The number of table files in level 0.
pub(super) fn unmerged_files(keyspace: &Keyspace) -> usize {
    keyspace.l0_table_count()
}

/// A number that changes with the files of a keyspace, and their levels.
pub(super) fn levels(keyspace: &Keyspace) -> (u64, Levels) {
    let version = keyspace.tree.current_version();
    let bytes = std::array::from_fn(|level| version.level(level).map_or(0, |it| it.size()));
    (version.id(), Levels { bytes, buffers: version.l0().table_count() })
}

/// Makes a step that the node has chosen.
pub(super) fn make(step: Step, embedded: &Embedded, keyspace: &Keyspace) -> fjall::Result<()> {
    let strategy: Arc<dyn CompactionStrategy> = match step {
        Step::Merge { from, into } => Arc::new(PullDown(from, into)),
        Step::Move { from, into } => Arc::new(MoveDown(from, into)),
        Step::Small => Arc::new(Leveled::default()),
    };
    // A file is deleted with its last handle. If the database had that, all reads would wait meanwhile.
    let _old_files = keyspace.tree.current_version();
    let readers = &embedded.database.supervisor.snapshot_tracker;
    keyspace.tree.compact(strategy, readers.get_seqno_safe_to_gc())?;
    delete_old_files(embedded, keyspace)
}

/// Makes the step that the database would choose.
pub(super) fn make_own_step(embedded: &Embedded, keyspace: &Keyspace) -> fjall::Result<()> {
    let readers = &embedded.database.supervisor.snapshot_tracker;
    let strategy = keyspace.config.compaction_strategy.clone();
    Ok(keyspace.tree.compact(strategy, readers.get_seqno_safe_to_gc())?)
}

/// Merges all table files. No other merge runs meanwhile.
pub(super) fn merge_all(keyspace: &Keyspace) -> fjall::Result<()> {
    keyspace.major_compact()
}

/// Deletes the files that a merge has replaced. They have to stay for readers that began before its end, so
/// the merge waits for them. If a reader takes too long, the files stay until the database writes a table.
pub(super) fn delete_old_files(embedded: &Embedded, keyspace: &Keyspace) -> fjall::Result<()> {
    let readers = &embedded.database.supervisor.snapshot_tracker;
    let last_change = readers.get().saturating_sub(1);

    for _ in 0..READER_CHECKS_MAX {
        // The database checks for readers only when it writes a table, or has closed many snapshots. So open
        // and close that many, to make it check now.
        for _ in 0..SNAPSHOTS_BETWEEN_CHECKS {
            drop(embedded.database.snapshot());
        }
        if readers.get_seqno_safe_to_gc() >= last_change {
            break;
        }
        std::thread::sleep(CHECK_EVERY);
    }

    // All readers began after the change that the database calls safe. If nothing was written since the
    // merge, that change is the merge itself.
    let oldest_reader = readers.get_seqno_safe_to_gc() + 1;
    keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), oldest_reader)?;
    Ok(())
}

/// Whether the value that a merge has met lies in a file of long values.
pub(super) fn is_long(item: &ItemAccessor<'_>) -> bool {
    item.is_indirection()
}

pub(super) fn is_merging(keyspace: &Keyspace) -> bool {
    match &keyspace.tree {
        AnyTree::Standard(tree) => tree.is_compacting(),
        AnyTree::Blob(tree) => tree.index.is_compacting(),
    }
}

// Files.

/// The bytes of the keys and the short values.
pub(super) fn table_bytes(keyspace: &Keyspace) -> u64 {
    keyspace.tree.current_version().iter_levels().map(|level| level.size()).sum()
}

/// The bytes of the files of long values.
pub(super) fn long_bytes(keyspace: &Keyspace) -> u64 {
    keyspace.tree.current_version().blob_files.on_disk_size()
}

/// The bytes of the long values whose keys are in these levels.
pub(super) fn long_bytes_named_in(
    keyspace: &Keyspace,
    levels: RangeInclusive<u8>,
) -> fjall::Result<u64> {
    let (version, mut named) = (keyspace.tree.current_version(), 0);
    for level in levels.filter_map(|level| version.level(level.into())) {
        for table in level.iter().flat_map(|run| run.iter()) {
            named += table.referenced_blob_bytes()?;
        }
    }
    Ok(named)
}

/// A file of a keyspace. The database does not delete it while this exists.
pub(super) enum HeldFile {
    Table(lsm_tree::Table),
    LongValues(lsm_tree::BlobFile),
}

impl HeldFile {
    pub(super) fn table(keyspace: &Keyspace, number: u64) -> Option<Self> {
        let version = keyspace.tree.current_version();
        version.iter_tables().find(|table| table.id() == number).cloned().map(Self::Table)
    }

    pub(super) fn long_values(keyspace: &Keyspace, number: u64) -> Option<Self> {
        keyspace.tree.current_version().blob_files.get(number).cloned().map(Self::LongValues)
    }

    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Table(table) => &table.path,
            Self::LongValues(values) => values.path(),
        }
    }

    /// The XXH3 hash of the whole file, as it was written.
    pub(super) fn checksum(&self) -> u128 {
        match self {
            Self::Table(table) => table.checksum().into_u128(),
            Self::LongValues(values) => values.checksum().into_u128(),
        }
    }
}

/// The numbers of the table files, and those of the files of long values.
pub(super) fn file_numbers(keyspace: &Keyspace) -> [Vec<u64>; 2] {
    let version = keyspace.tree.current_version();
    let tables = version.iter_tables().map(lsm_tree::Table::id).collect();
    [tables, version.blob_files.iter().map(lsm_tree::BlobFile::id).collect()]
}

/// Whether the disk has a later list of files than the database uses. A failed flush can leave it so.
pub(super) fn is_list_on_disk_ahead(keyspace: &Keyspace) -> std::io::Result<bool> {
    let current = std::fs::read(keyspace.path().join(lsm_tree::file::CURRENT_VERSION_FILE))?;
    Ok(parse_u64(&current).is_none_or(|number| number > keyspace.tree.current_version().id()))
}

/// The first key of each table file.
pub(super) fn first_keys(keyspace: &Keyspace) -> Vec<UserKey> {
    let version = keyspace.tree.current_version();
    version.iter_tables().map(|table| table.metadata.key_range.min().clone()).collect()
}

// Reads.

/// The pairs in a range of keys. Unlike the database's own iterators, this does not keep its snapshot open.
pub(super) struct Pairs(Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>);

impl Pairs {
    pub(super) fn new(keyspace: &Keyspace, snapshot: &Snapshot, keys: Range<UserKey>) -> Self {
        Self(keyspace.tree.range(keys, snapshot.seqno(), None))
    }

    /// Takes the first key after this one, and drops those before it unread. If only the value of that key
    /// cannot be read, later pairs still can.
    pub(super) fn next_after(
        &mut self,
        after: &[u8],
    ) -> fjall::Result<Option<(UserKey, fjall::Result<UserValue>)>> {
        for pair in &mut self.0 {
            let wanted = OnceCell::new();
            let read = pair.into_inner_if(|key| **key > *after && wanted.set(key.clone()).is_ok());
            match (read, wanted.into_inner()) {
                (Ok((_, None)), _) => {}
                (Ok((key, Some(value))), _) => return Ok(Some((key, Ok(value)))),
                (Err(error), Some(key)) => return Ok(Some((key, Err(error.into())))),
                (Err(error), None) => return Err(error.into()),
            }
        }
        Ok(None)
    }
}

/// The checksum that a long value should have, if that is why its read has failed.
pub(super) fn expected_checksum(error: &fjall::Error) -> Option<u128> {
    let fjall::Error::Storage(LsmError::ChecksumMismatch { expected, .. }) = error else {
        return None;
    };
    Some(expected.into_u128())
}

//! The room that merges need on the disk.
//!
//! A merge frees its old files only at its end. It *claims* the most that it may write. But after a large
//! deletion it writes far less, and only the merge itself finds that out. So a merge whose claim does not fit
//! can be *tried*: it is ended before the disk is full, and its files are deleted.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fs, io};

use fjall::Keyspace;
use halfmoon_wire::broken;

use super::embedded::{Embedded, MergedBy};
use super::hidden::{self, table_bytes};
use super::writeback::DIRECTORIES;
use crate::error::room;
use crate::limits::{
    MARGIN_UNMERGED_SHARE, STORE_MERGED_MAX_BYTES, STORE_REWRITTEN_SHARE, STORE_STALE_SHARE,
};

/// What all parts and threads of a store know about the room on its disk.
#[derive(Default)]
pub(super) struct SharedRoom {
    /// The bytes that the merges under way may need.
    pub(super) claimed: AtomicU64,
    margin_bytes: AtomicU64,
    is_short: AtomicBool,
}

impl SharedRoom {
    pub(super) fn set_margin(&self, bytes: u64, is_short: bool) {
        self.margin_bytes.store(bytes, Ordering::Relaxed);
        self.is_short.store(is_short, Ordering::Relaxed);
    }

    /// Whether the node lacks room, so that even a little garbage is worth freeing.
    pub(super) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// The free bytes that merges and moves leave to writes.
    pub(super) fn floor_bytes(&self) -> u64 {
        self.margin_bytes.load(Ordering::Relaxed) / MARGIN_UNMERGED_SHARE
    }
}

fn share(bytes: u64, share: f32) -> u64 {
    (bytes as f64 * f64::from(share)) as u64
}

/// The bytes that the largest merge of a keyspace will write, whatever is deleted before.
pub(super) fn largest_merge(keyspace: &Keyspace, merged_by: MergedBy) -> u64 {
    let tables = table_bytes(keyspace);
    if merged_by == MergedBy::Database && tables > STORE_MERGED_MAX_BYTES {
        return STORE_MERGED_MAX_BYTES;
    }
    let long = hidden::long_bytes(keyspace);
    tables + share(long, (1.0 - STORE_STALE_SHARE) * STORE_REWRITTEN_SHARE)
}

/// The bytes of long values that a merge of these levels may write again now.
pub(super) fn rewritten_bytes(
    keyspace: &Keyspace,
    levels: RangeInclusive<u8>,
) -> fjall::Result<u64> {
    let stale = keyspace.fragmented_blob_bytes();
    if stale == 0 || broken!(LongValuesUnclaimed) {
        return Ok(0);
    }
    let named = hidden::long_bytes_named_in(keyspace, levels)?;
    let in_stale_files = share(stale, (1.0 - STORE_STALE_SHARE) / STORE_STALE_SHARE);
    Ok(share(named.min(in_stale_files), STORE_REWRITTEN_SHARE))
}

thread_local! {
    /// If this thread tries a merge: a path on the disk, and the bytes that have to stay free. The database
    /// passes nothing of ours to the filter of a merge.
    static TRIAL: RefCell<Option<(PathBuf, u64)>> = const { RefCell::new(None) };
}

/// Fails if this thread tries a merge, and that has used up its room.
pub(super) fn check_trial() -> io::Result<()> {
    let is_over = |(path, floor): &mut (PathBuf, u64)| room(path).is_some_and(|room| room < *floor);
    match TRIAL.with_borrow_mut(|trial| trial.take_if(is_over)) {
        Some(_) => Err(io::ErrorKind::StorageFull.into()),
        None => Ok(()),
    }
}

/// How a step has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Merged {
    Done,
    /// The step was tried, and has changed nothing.
    NoRoom,
}

/// Tries a merge, of which `room` free bytes are known. No other merge of the keyspace may run meanwhile.
pub(super) fn try_merge(
    embedded: &Embedded,
    keyspace: &Keyspace,
    room: u64,
    merge: impl FnOnce() -> fjall::Result<()>,
) -> fjall::Result<Merged> {
    let floor = embedded.room.floor_bytes() + hidden::buffered_bytes(&embedded.database);
    let before = list_files(keyspace)?;
    TRIAL.set(Some((embedded.path.clone(), floor.min(room / 2))));
    let result = merge();
    if TRIAL.take().is_some() || result.is_ok() {
        return result.map(|()| Merged::Done);
    }

    // The database would delete the files only when it is opened again. While the lock is held, it writes no
    // buffer. So each other new file is in its current version.
    let _lock = hidden::lock_buffers(keyspace);
    let mut kept = before;
    for (directory, ids) in DIRECTORIES.into_iter().zip(hidden::file_numbers(keyspace)) {
        kept.extend(ids.into_iter().map(|id| (directory, id)));
    }
    for (directory, id) in list_files(keyspace)?.difference(&kept) {
        fs::remove_file(keyspace.path().join(directory).join(id.to_string()))?;
    }
    Ok(Merged::NoRoom)
}

/// The directory and the number of each file.
pub(super) fn list_files(keyspace: &Keyspace) -> io::Result<BTreeSet<(&'static str, u64)>> {
    let mut files = BTreeSet::new();
    for directory in DIRECTORIES {
        for entry in fs::read_dir(keyspace.path().join(directory))? {
            let id = entry?.file_name().to_str().and_then(|name| name.parse().ok());
            files.extend(id.map(|id| (directory, id)));
        }
    }
    Ok(files)
}

//! Ends merges before the disk is full, and deletes their files. The database would do that only when it is
//! opened again, and it does not say which files a merge has begun.
//!
//! - U1. A merge ends once too little room is left. Then the other merges of its keyspace end, too.
//! - U2. After that, a file is unfinished if the database has never used it. Readers may still need the files
//!   that a merge has replaced.
//! - U3. Nothing is deleted if a merge has failed after it has listed its files on the disk.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use fjall::Keyspace;
use halfmoon_wire::broken;

use super::hidden;
use super::writeback::DIRECTORIES;
use crate::error::room;

/// The directory and the number of each file.
type Files = BTreeSet<(&'static str, u64)>;

/// The unfinished files of one keyspace. All of its merges go through [`Self::watch`].
pub(super) struct Unfinished {
    keyspace: Keyspace,
    exist: AtomicBool,
    /// Files that the database has used. It deletes them by itself.
    used: Mutex<Files>,
}

/// A merge under way.
struct Watched {
    unfinished: Arc<Unfinished>,
    /// The bytes that have to stay free.
    floor_bytes: u64,
}

thread_local! {
    /// The merge of this thread. The database passes nothing of ours to the filter of a merge.
    static WATCHED: RefCell<Option<Watched>> = const { RefCell::new(None) };
}

/// Fails if the merge of this thread has to end (U1).
pub(super) fn check_room() -> io::Result<()> {
    let must_end = |Watched { unfinished, floor_bytes }: &Watched| {
        (unfinished.exist() && !broken!(MergeOutlastsFailure))
            || room(unfinished.keyspace.path()).is_some_and(|room| room < *floor_bytes)
    };
    match WATCHED.with_borrow(|watched| watched.as_ref().is_some_and(must_end)) {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}

/// Notes the files that the merge of this thread may replace (U2). It has chosen them by now.
pub(super) fn note_replaceable() {
    WATCHED.with_borrow(|watched| {
        if let Some(watched) = watched.as_ref().filter(|_| !broken!(ReplacedFileUnfinished)) {
            watched.unfinished.note_used();
        }
    });
}

impl Unfinished {
    pub(super) fn new(keyspace: &Keyspace) -> Arc<Self> {
        Arc::new(Self { keyspace: keyspace.clone(), exist: false.into(), used: Mutex::default() })
    }

    /// Whether a merge has failed since the last [`Self::delete`].
    pub(super) fn exist(&self) -> bool {
        self.exist.load(Ordering::Relaxed)
    }

    /// Runs a merge, which has to leave `floor_bytes` free.
    pub(super) fn watch(
        self: &Arc<Self>,
        floor_bytes: u64,
        merge: impl FnOnce() -> fjall::Result<()>,
    ) -> fjall::Result<()> {
        self.forget_deleted()?;
        WATCHED.set(Some(Watched { unfinished: self.clone(), floor_bytes }));
        let result = merge();
        WATCHED.set(None);
        result.inspect_err(|_| self.exist.store(true, Ordering::Relaxed))
    }

    /// Deletes the files. No merge of the keyspace may be under way.
    pub(super) fn delete(&self) -> fjall::Result<()> {
        // While the lock is held, the database writes no buffer.
        let _lock = hidden::lock_buffers(&self.keyspace);
        if hidden::is_list_on_disk_ahead(&self.keyspace)? && !broken!(ListedFileUnfinished) {
            return Err(fjall::Error::Poisoned);
        }

        self.note_used();
        for (directory, id) in list_files(&self.keyspace)?.difference(&self.used()) {
            fs::remove_file(self.keyspace.path().join(directory).join(id.to_string()))?;
        }
        self.exist.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn note_used(&self) {
        for (directory, ids) in DIRECTORIES.into_iter().zip(hidden::file_numbers(&self.keyspace)) {
            self.used().extend(ids.into_iter().map(|id| (directory, id)));
        }
    }

    /// Bounds the used files by those on the disk. The lock comes first, so that the list lacks no new one.
    fn forget_deleted(&self) -> io::Result<()> {
        let mut used = self.used();
        *used = &*used & &list_files(&self.keyspace)?;
        Ok(())
    }

    fn used(&self) -> MutexGuard<'_, Files> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn list_files(keyspace: &Keyspace) -> io::Result<Files> {
    let mut files = Files::new();
    for directory in DIRECTORIES {
        for entry in fs::read_dir(keyspace.path().join(directory))? {
            let id = entry?.file_name().to_str().and_then(|name| name.parse().ok());
            files.extend(id.map(|id| (directory, id)));
        }
    }
    Ok(files)
}

//! The metadata store of one machine: a directory that several processes share.
//!
//! | file | what |
//! |---|---|
//! | `state` | the whole map (see [`format`]); replaced by rename, so a reader sees all or nothing |
//! | `state.new` | the next one, while it is being written; a leftover is overwritten |
//! | `lock` | `flock`ed: shared by readers, exclusive for writers. Its first byte says whether a rename may not be durable yet |
//!
//! A change costs two syncs: of the new file, and of the directory after the rename. A restart finds either
//! the map before the change or the map after it.
//!
//! A rename is *settled* once it is durable. A writer may die between the rename and the second sync. Then
//! the next process settles the rename, before it shows the new map to anyone.

mod format;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use crate::store::{ENTRIES_MAX, check_key, check_value};
use crate::{CasError, Entry, Expected, MetaError, MetaStore, Revision};
use format::State;

/// How long a call waits for other processes. A change takes two syncs, which is milliseconds on a healthy
/// disk. Some disks stall for seconds.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(10);

/// The pause between two tries to get the lock.
const LOCK_RETRY: Duration = Duration::from_millis(1);

const STATE: &str = "state";
const STATE_NEW: &str = "state.new";
const LOCK: &str = "lock";

/// The first byte of the lock file if the last rename is settled.
const SETTLED: u8 = b'.';

/// The first byte of the lock file if a rename was begun, and may not be durable.
const UNSETTLED: u8 = b'!';

/// A [`MetaStore`] in a directory, for the processes of one machine.
///
/// The directory must lie on a file system where `flock` and `rename` work between the processes that share
/// it. All local file systems do.
#[derive(Debug)]
pub struct FileStore {
    directory: PathBuf,
    /// The bytes that were read last, and what they mean. Most reads find them unchanged.
    last: Mutex<Option<(Vec<u8>, Arc<State>)>>,
}

impl FileStore {
    /// Opens the store in `directory`, which is created if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be created or written to, or holds a damaged store.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, MetaError> {
        let directory = directory.into();
        let io_error = |what| {
            let path = directory.clone();
            move |source| MetaError::Io { what, path, source }
        };

        let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.map_err(io_error("make directory"))?;

        // The entry of a directory is in its parent. Without this sync, a loss of power may remove it.
        let absolute = directory.canonicalize().map_err(io_error("find"))?;
        if let Some(parent) = absolute.parent() {
            sync_directory(parent)?;
        }

        let store = Self { directory: absolute, last: Mutex::default() };
        let lock = store.lock(FlockOperation::NonBlockingLockExclusive)?;
        match store.load() {
            Ok(_) => {}
            Err(MetaError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                store.replace(&lock, &State::default())?;
                store.settle(&lock)?;
            }
            Err(error) => return Err(error),
        }
        Ok(store)
    }

    /// Whether `directory` holds a metadata store.
    pub(crate) fn is_in(directory: &Path) -> bool {
        directory.join(LOCK).exists() || directory.join(STATE).exists()
    }

    /// The directory of the store.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Makes an error of an operation on the file `name`. `what` is the operation, as a verb.
    fn io_error(
        &self,
        what: &'static str,
        name: &str,
    ) -> impl FnOnce(io::Error) -> MetaError + use<> {
        let path = self.path(name);
        move |source| MetaError::Io { what, path, source }
    }

    /// Takes the lock through a file description of its own. So the lock also excludes other threads, and is
    /// released when the file is closed or the process dies.
    fn lock(&self, operation: FlockOperation) -> Result<File, MetaError> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path(LOCK))
            .map_err(self.io_error("open", LOCK))?;

        let began = Instant::now();
        loop {
            match flock(&file, operation) {
                Ok(()) => return Ok(file),
                Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::INTR) => {}
                Err(error) => return Err(self.io_error("lock", LOCK)(error.into())),
            }

            let waited = began.elapsed();
            if waited >= LOCK_WAIT_MAX {
                let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
                return Err(MetaError::Busy { path: self.path(LOCK), waited_ms });
            }
            std::thread::sleep(LOCK_RETRY);
        }
    }

    /// Reads the state, which may not be durable yet. The caller holds the lock.
    fn load(&self) -> Result<Arc<State>, MetaError> {
        let path = self.path(STATE);
        let bytes = fs::read(&path).map_err(self.io_error("read", STATE))?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, state)) = last.as_ref().filter(|(known, _)| *known == bytes) {
            return Ok(Arc::clone(state));
        }
        let state = format::decode(&bytes)
            .map_err(|why| MetaError::Corrupt { place: path.display().to_string(), why })?;
        Ok(Arc::clone(&last.insert((bytes, Arc::new(state))).1))
    }

    /// Reads the state once it is durable, so that no loss of power can undo it.
    fn load_durable(&self) -> Result<Arc<State>, MetaError> {
        let lock = self.lock(FlockOperation::NonBlockingLockShared)?;
        self.settle(&lock)?;
        self.load()
    }

    /// Makes the last rename durable, unless its writer has done so. The first byte of the lock file needs no
    /// sync, because only processes that outlive the writer have to see it.
    fn settle(&self, lock: &File) -> Result<(), MetaError> {
        let mut mark = [SETTLED];
        let read = lock.read_at(&mut mark, 0).map_err(self.io_error("read", LOCK))?;
        if read == 1 && mark == [SETTLED] {
            return Ok(());
        }
        sync_directory(&self.directory)?;
        lock.write_all_at(&[SETTLED], 0).map_err(self.io_error("write", LOCK))
    }

    /// Replaces the state by `state`. The caller holds the exclusive lock, and calls [`Self::settle`] to make
    /// the change durable. After an error, the old state is in place.
    fn replace(&self, lock: &File, state: &State) -> Result<(), MetaError> {
        let bytes = format::encode(state).map_err(|error| MetaError::Corrupt {
            place: "the new state".to_owned(),
            why: error.to_string(),
        })?;

        let new = self.path(STATE_NEW);
        let opened =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new);
        let mut file = opened.map_err(self.io_error("make", STATE_NEW))?;
        file.write_all(&bytes).map_err(self.io_error("write", STATE_NEW))?;
        file.sync_all().map_err(self.io_error("sync", STATE_NEW))?;

        lock.write_all_at(&[UNSETTLED], 0).map_err(self.io_error("write", LOCK))?;
        fs::rename(&new, self.path(STATE)).map_err(self.io_error("rename", STATE_NEW))
    }

    /// Checks the current value, lets `apply` change the state, and writes it under the next revision.
    fn change(
        &self,
        key: &str,
        expected: Expected,
        apply: impl FnOnce(&mut State, Revision),
    ) -> Result<Revision, CasError> {
        check_key(key)?;
        let lock = self.lock(FlockOperation::NonBlockingLockExclusive)?;
        self.settle(&lock)?;
        let mut state = Arc::unwrap_or_clone(self.load()?);

        let current = state.entries.get(key);
        if !expected.matches(current.map(|entry| entry.revision)) {
            return Err(CasError::Conflict { current: current.cloned() });
        }

        state.revision = state.revision.saturating_add(1);
        let revision = Revision(state.revision);
        apply(&mut state, revision);
        if state.entries.len() > ENTRIES_MAX {
            return Err(CasError::Failed(MetaError::Full));
        }

        self.replace(&lock, &state)?;
        // If this fails, the change was made, but may not survive a loss of power.
        self.settle(&lock).map_err(|source| CasError::Unknown { source })?;
        Ok(revision)
    }
}

impl MetaStore for FileStore {
    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        check_key(key)?;
        Ok(self.load_durable()?.entries.get(key).cloned())
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let state = self.load_durable()?;
        let found = state.entries.iter().filter(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(key, entry)| (key.clone(), entry.clone())).collect())
    }

    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError> {
        check_value(key, value)?;
        self.change(key, expected, |state, revision| {
            state.entries.insert(key.to_owned(), Entry { value: value.to_vec(), revision });
        })
    }

    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
        let remove = |state: &mut State, _: Revision| {
            state.entries.remove(key);
        };
        self.change(key, Expected::At(expected), remove).map(drop)
    }
}

fn sync_directory(path: &Path) -> Result<(), MetaError> {
    let io_error = |source| MetaError::Io { what: "sync", path: path.to_owned(), source };
    File::open(path).map_err(io_error)?.sync_all().map_err(io_error)
}

#[cfg(test)]
mod tests;

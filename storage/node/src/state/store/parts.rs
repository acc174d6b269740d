//! Opens the *parts* of a store, and reads them as one. Each part is an embedded database, with its own
//! journal, writing thread and merges. [`Partition`] says which keys it has.
//!
//! - P1. The store does one write or task at a time, which ends when all parts have ended their shares.
//!   Snapshots are taken in between.
//! - P2. Each part has a sync note, which is also written if the part has got nothing. The store counts the
//!   lowest positions. So after a crash, the other parts repeat some work, which changes nothing.
//! - P3. Damage in one part is damage of the store, unless it is a flaw (`flaws.rs`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::Keyspace;
use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, Key, Partition, StoreContents};
use halfmoon_log::SegmentId;
use halfmoon_wire::broken;

use super::embedded::{Caches, Embedded, MergedBy, VerifiedBinaries, is_damage};
use super::files::StoreFiles;
use super::large::LargeValues;
use super::overlap;
use super::snapshot::{DatabaseSnapshot, Snapshot};
use super::walk::Walk;
use crate::data_dir::sync_dir;
use crate::limits::STORE_LONG_READ_BYTES;
use crate::state::entry::CELL_HEAD_BYTES;
use crate::state::key_value::{KeyValueEvent, Synced};
use crate::state::scan::Page;
use crate::state::selection::Selection;
use crate::{Hole, NodeError};

/// The database accepts no lower limit of open files.
const OPEN_FILES_LEAST: usize = 10;

/// A task for a reading thread. [`KeyValue`](crate::KeyValue) describes them.
pub(super) enum ReadTask {
    Value { id: u64, key: Arc<[u8]> },
    Values { id: u64, keys: Arc<[Key]> },
    Binary { id: u64, hash: [u8; 32], offset: u64 },
    Page { id: u64, after: Arc<[u8]> },
    PageOfSnapshot { id: u64, snapshot: Snapshot, after: Arc<[u8]> },
    Selection { id: u64, selection: Selection },
}

/// All parts of a store.
#[derive(Clone)]
pub(super) struct Parts {
    pub(super) partition: Partition,
    pub(super) all: Vec<Embedded>,
}

/// The directory of a part. The first one lies where a store without parts has its database.
pub(super) fn directory(store: &Path, part: usize) -> PathBuf {
    if part == 0 { store.to_owned() } else { store.join(format!("part-{part}")) }
}

impl Parts {
    /// Opens the store in `path`, or creates it. `parts` is what the identity of its directory says.
    pub(super) fn open(
        path: &Path,
        parts: Option<Partition>,
        caches: Caches,
    ) -> Result<Self, NodeError> {
        let merged_by = if parts.is_some() { MergedBy::Node } else { MergedBy::Database };
        let (partition, snapshot) = (parts.unwrap_or_default(), DatabaseSnapshot::default());
        let caches = Caches {
            block_bytes: caches.block_bytes / partition.parts() as u64,
            open_files: (caches.open_files / partition.parts()).max(OPEN_FILES_LEAST),
        };

        let large = LargeValues::new(path, merged_by);
        let room = Arc::default();
        let open = |part| {
            let opened = Embedded::open_with(&directory(path, part), caches, merged_by)?;
            Ok(Embedded {
                store: path.to_owned(),
                large: large.clone(),
                snapshot: snapshot.clone(),
                room: Arc::clone(&room),
                ..opened
            })
        };
        let all = (0..partition.parts()).map(open).collect::<Result<_, NodeError>>()?;
        sync_dir(path).map_err(NodeError::directory("write", path))?;

        let parts = Self { partition, all };
        for keyspace in parts.keyspaces() {
            large.add_keyspace(keyspace).map_err(|error| parts.failed_read(error))?;
        }
        Ok(parts)
    }

    pub(super) fn large(&self) -> &Arc<LargeValues> {
        &self.first().large
    }

    pub(super) fn keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.all.iter().flat_map(|part| [&part.cells, &part.values])
    }

    /// The part that has the binaries and the bookmark.
    pub(super) fn first(&self) -> &Embedded {
        &self.all[0]
    }

    /// How much was durable when the store was opened (P2).
    pub(super) fn synced(&self) -> Synced {
        let combine = if broken!(FurthestPartCounts) { Synced::max } else { Synced::min };
        self.all.iter().map(|part| part.synced).fold(self.first().synced, combine)
    }

    pub(super) fn files(&self) -> StoreFiles {
        StoreFiles {
            keyspaces: self.keyspaces().cloned().collect(),
            large: Some(self.large().clone()),
        }
    }

    /// The keyspace that has this key.
    pub(super) fn keyspace(&self, key: &[u8]) -> &Keyspace {
        self.all[self.partition.part_of(key)].keyspace(key)
    }

    /// Whether a task reads a long value. If the database cannot tell, the read itself finds out why.
    pub(super) fn is_long(&self, task: &ReadTask) -> bool {
        let ReadTask::Value { key, .. } = task else { return false };
        // A base or a result only names a long value. So most reads need no second look-up. The parts of the
        // registry are long bases, but they are seldom read.
        if Kind::Base.matches(key) || Kind::Result.matches(key) {
            return false;
        }
        if let Ok(Some(pointer)) = self.large().pointer(self.keyspace(key), key) {
            return pointer.value_len() >= STORE_LONG_READ_BYTES as usize;
        }
        let size = self.keyspace(key).size_of(&**key);
        size.is_ok_and(|size| size.is_some_and(|size| size >= STORE_LONG_READ_BYTES))
    }

    /// Carries out a task of a reading thread.
    pub(super) fn read(
        &self,
        task: ReadTask,
        verified: &mut VerifiedBinaries,
    ) -> Result<KeyValueEvent, NodeError> {
        let (ReadTask::Value { id, .. }
        | ReadTask::Values { id, .. }
        | ReadTask::Binary { id, .. }
        | ReadTask::Page { id, .. }
        | ReadTask::Selection { id, .. }
        | ReadTask::PageOfSnapshot { id, .. }) = task;

        self.try_read(task, verified).or_else(|error| {
            Ok(KeyValueEvent::Unreadable { id, hole: None, damage: self.damage_of(error)? })
        })
    }

    /// Converts the error of a read.
    pub(super) fn failed_read(&self, error: fjall::Error) -> NodeError {
        let path = &self.first().store;
        match is_damage(&error) {
            true => NodeError::StateDamaged { path: path.clone(), what: error.to_string() },
            false => NodeError::store(path)(error),
        }
    }

    /// The error for a segment whose count does not fit its pointers.
    pub(super) fn miscounted(&self, segment: SegmentId) -> NodeError {
        let what = format!(
            "its count for segment {} of the state log does not fit its pointers",
            segment.0
        );
        NodeError::StateDamaged { path: self.first().store.clone(), what }
    }

    fn try_read(
        &self,
        task: ReadTask,
        verified: &mut VerifiedBinaries,
    ) -> fjall::Result<KeyValueEvent> {
        Ok(match task {
            ReadTask::Value { id, key } => KeyValueEvent::Value { id, value: self.get(&key)? },
            ReadTask::Values { id, keys } => {
                let (mut values, mut bytes) = (Vec::with_capacity(keys.len()), 0);
                for key in keys.iter() {
                    let value = self.get(key)?;
                    bytes += value.as_ref().map_or(0, |value| value.len());
                    if bytes > halfmoon_wire::limits::SCAN_PAGE_BYTES {
                        break;
                    }
                    values.push(value);
                }
                KeyValueEvent::Values { id, values }
            }
            ReadTask::Binary { id, hash, offset } => {
                let mut read = || self.first().read_binary(hash, offset, verified);
                let piece = read().or_else(|_| self.check_binary(&hash).and_then(|()| read()))?;
                KeyValueEvent::Binary { id, piece }
            }
            ReadTask::Page { id, after } => self.scanned(id, self.read_page(&after)?),
            ReadTask::Selection { id, selection } => {
                KeyValueEvent::Page { id, page: selection.page(self)? }
            }
            ReadTask::PageOfSnapshot { id, snapshot, after } => {
                self.scanned(id, snapshot.page(&after)?)
            }
        })
    }

    /// Reads each piece of a binary on its own, so that a flaw is noted.
    fn check_binary(&self, hash: &[u8; 32]) -> fjall::Result<()> {
        let mut pieces = self.first().values.prefix(key::binary(hash));
        pieces.try_for_each(|piece| self.stored(&piece.key()?).map(drop))
    }

    /// Reads the first page after a key.
    fn read_page(&self, after: &[u8]) -> fjall::Result<Result<Page, Hole>> {
        let pin = self.large().pin();
        let mut walk = Walk::new(&self.all, after, |_, _| Vec::new());
        let entries = std::iter::from_fn(|| walk.next(after).transpose());
        Page::until_hole(entries, |entry| entry?.follow(pin.values()))
    }

    /// The event for what a scan has found.
    fn scanned(&self, id: u64, found: Result<Page, Hole>) -> KeyValueEvent {
        let hole = match found {
            Ok(page) => return KeyValueEvent::Page { id, page },
            Err(hole) => hole,
        };
        // The hole of a snapshot may be in a value that the store has replaced since. A read of the key
        // tells.
        let error = match hole.key() {
            Some(key) => self.get(key).err(),
            None => Some(
                io::Error::new(io::ErrorKind::InvalidData, "a table file does not read back")
                    .into(),
            ),
        };
        match error.map_or(Ok(None), |error| self.damage_of(error)) {
            Ok(damage) => KeyValueEvent::Unreadable { id, hole: Some(hole), damage },
            Err(error) => KeyValueEvent::Failed(error),
        }
    }
}

impl StoreContents for Parts {
    type Value = Arc<[u8]>;
    type Error = fjall::Error;

    fn get(&self, key: &[u8]) -> fjall::Result<Option<Arc<[u8]>>> {
        let _pin = self.large().may_point(key).then(|| self.large().pin());
        let Some(stored) = self.stored(key)? else { return Ok(None) };
        let value = self.large().value(key, &stored);
        value.map(Some).map_err(|error| self.large().flaws.note_unfollowed(key, error))
    }

    fn cell_head(&self, key: &[u8]) -> fjall::Result<Option<(Arc<[u8]>, usize)>> {
        let Some(stored) = self.stored(key)? else { return Ok(None) };
        let len = self.large().value_len(key, &stored)?;
        Ok(Some((stored[..len.min(CELL_HEAD_BYTES)].into(), len)))
    }

    fn has_object(&self, base: &[u8]) -> fjall::Result<bool> {
        // The length is kept with the key. Only an empty value is as short as a deletion.
        let Some(len) = self.keyspace(base).size_of(base)? else { return Ok(false) };
        Ok(len as usize > Base::HEAD_BYTES
            || self.get(base)?.is_some_and(|it| Base::has_value(&it)))
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> fjall::Result<Vec<Key>> {
        // Twice its share of the keys is nearly always enough of a part.
        let of_each = max.div_ceil(self.all.len()).saturating_mul(2).min(max);
        let (mut keys, mut from) = (Vec::new(), from.to_vec());
        while keys.len() < max {
            // A part that may have more keys ends the range for the next ones.
            let mut end = upto.to_vec();
            for part in &self.all {
                let found = part.keys(&from, &end, of_each)?;
                if let Some(last) = found.get(of_each - 1) {
                    end = [last, &[0][..]].concat();
                }
                keys.extend(found);
            }
            keys.retain(|key| **key < *end);
            if end == upto {
                break;
            }
            from = end;
        }

        keys.sort();
        keys.truncate(max);
        Ok(keys)
    }

    fn read_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        read: impl Fn(&Self, &I) -> fjall::Result<T> + Sync,
    ) -> fjall::Result<Vec<T>> {
        overlap::read_each(items, |item| read(self, item))
    }
}

#[cfg(test)]
mod tests;

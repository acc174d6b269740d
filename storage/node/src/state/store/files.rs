//! Checks the files of the embedded database against their checksums.
//!
//! The database keeps a checksum of each whole file. It also has checksums of single blocks, but compares
//! them only when it reads the blocks. That may be long after the disk has lost one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::{AbstractTree as _, Keyspace};
use halfmoon_log::SegmentId;
use xxhash_rust::xxh3::Xxh3Default;

use super::embedded::{is_damage, is_unreadable};
use super::large::LargeValues;
use crate::reread::reread;

/// The files of a store: its table files, the long values that are kept apart from them, and the segments
/// with its large values.
#[derive(Clone, Default)]
pub(crate) struct StoreFiles {
    pub(super) keyspaces: Vec<Keyspace>,
    pub(super) large: Option<Arc<LargeValues>>,
}

/// Names a file of a store. Within a directory, newer files have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FileId {
    /// Twice the index of the keyspace for its table files, and one more for its long values. Segments
    /// come after all keyspaces.
    pub(crate) directory: usize,
    pub(crate) number: u64,
}

/// What the check of a file has found.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Finding {
    /// The file matches its checksum, or the store no longer has it.
    NoDamage,
    /// The file does not match its checksum, or cannot be read.
    Damaged(PathBuf),
    /// The check was stopped.
    Stopped,
}

impl StoreFiles {
    /// The bytes of all files. Of a segment, only the large values count.
    pub(crate) fn bytes(&self) -> u64 {
        let large = self.segments().map(|(_, bytes)| bytes);
        self.keyspaces.iter().map(Keyspace::disk_space).chain(large).sum()
    }

    fn segments(&self) -> impl Iterator<Item = (SegmentId, u64)> {
        self.large.iter().flat_map(|large| large.used())
    }

    /// Lists the files, in descending order.
    pub(crate) fn list(&self) -> Vec<FileId> {
        let directory = 2 * self.keyspaces.len();
        let mut files: Vec<_> =
            self.segments().map(|(id, _)| FileId { directory, number: id.0 }).collect();
        for (index, keyspace) in self.keyspaces.iter().enumerate() {
            let version = keyspace.tree.current_version();
            let tables = version.iter_tables().map(|table| (2 * index, table.id()));
            let values = version.blob_files.iter().map(|values| (2 * index + 1, values.id()));
            files.extend(
                tables.chain(values).map(|(directory, number)| FileId { directory, number }),
            );
        }
        files.sort_unstable_by(|a, b| b.cmp(a));
        files
    }

    /// Checks a file of [`Self::list`]. `pause` is called with the length of each piece that is read, and
    /// returns `false` to stop.
    pub(crate) fn check(
        &self,
        file: FileId,
        pause: impl FnMut(usize) -> bool,
    ) -> io::Result<Finding> {
        let Some(keyspace) = self.keyspaces.get(file.directory / 2) else {
            return self.check_segment(SegmentId(file.number), pause);
        };
        // The database deletes no file while it has a handle. A version has the handles of all files, so
        // it is dropped at once.
        let version = || keyspace.tree.current_version();
        if file.directory.is_multiple_of(2) {
            let table = version().iter_tables().find(|table| table.id() == file.number).cloned();
            let Some(table) = table else { return Ok(Finding::NoDamage) };
            compare(&table.path, table.checksum().into_u128(), pause)
        } else {
            let values = version().blob_files.get(file.number).cloned();
            let Some(values) = values else { return Ok(Finding::NoDamage) };
            compare(values.path(), values.checksum().into_u128(), pause)
        }
    }

    fn check_segment(
        &self,
        id: SegmentId,
        mut pause: impl FnMut(usize) -> bool,
    ) -> io::Result<Finding> {
        let Some(large) = &self.large else { return Ok(Finding::NoDamage) };
        for keyspace in &self.keyspaces {
            match large.check(keyspace, id, &mut pause) {
                Ok(Finding::NoDamage) => {}
                Ok(finding) => return Ok(finding),
                // A table file is damaged. Its own check names it.
                Err(error) if is_damage(&error) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(Finding::NoDamage)
    }

    /// Checks one file after another, and returns the damaged ones. `note_read` is called with the length of
    /// each piece.
    pub(crate) fn damaged(
        &self,
        mut note_read: impl FnMut(usize),
    ) -> impl Iterator<Item = io::Result<PathBuf>> {
        self.list().into_iter().filter_map(move |file| {
            let no_pause = |bytes| {
                note_read(bytes);
                true
            };
            match self.check(file, no_pause) {
                Ok(Finding::NoDamage | Finding::Stopped) => None,
                Ok(Finding::Damaged(path)) => Some(Ok(path)),
                Err(error) => Some(Err(error)),
            }
        })
    }
}

/// Compares a file with its checksum.
fn compare(
    path: &Path,
    checksum: u128,
    mut pause: impl FnMut(usize) -> bool,
) -> io::Result<Finding> {
    let mut hasher = Xxh3Default::new();
    let hash = |piece: &[u8]| {
        hasher.update(piece);
        pause(piece.len())
    };
    match reread(path, hash) {
        Ok(false) => Ok(Finding::Stopped),
        Ok(true) if hasher.digest128() == checksum => Ok(Finding::NoDamage),
        Err(error) if !is_unreadable(&error) => Err(error),
        Ok(true) | Err(_) => Ok(Finding::Damaged(path.to_owned())),
    }
}

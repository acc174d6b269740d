//! Checks the files of the embedded database against their checksums.
//!
//! The database keeps a checksum of each whole file. It also has checksums of single blocks, but compares
//! them only when it reads the blocks. That may be long after the disk has lost one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::Keyspace;
use halfmoon_log::SegmentId;
use xxhash_rust::xxh3::Xxh3Default;

use super::embedded::{is_damage, is_unreadable};
use super::flaws::Flaw;
use super::hidden::{self, Frame, HeldFile};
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
    /// Some values in the file are damaged. They are noted as flaws, and can be mended.
    Flawed(PathBuf),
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
            for (directory, numbers) in (2 * index..).zip(hidden::file_numbers(keyspace)) {
                files.extend(numbers.into_iter().map(|number| FileId { directory, number }));
            }
        }
        files.sort_unstable_by(|a, b| b.cmp(a));
        files
    }

    /// Checks a file of [`Self::list`]. `pause` is called with the length of each piece that is read, and
    /// returns `false` to stop.
    pub(crate) fn check(
        &self,
        file: FileId,
        mut pause: impl FnMut(usize) -> bool,
    ) -> io::Result<Finding> {
        let Some(keyspace) = self.keyspaces.get(file.directory / 2) else {
            return self.check_segment(SegmentId(file.number), pause);
        };
        let find =
            if file.directory.is_multiple_of(2) { HeldFile::table } else { HeldFile::long_values };
        let Some(held) = find(keyspace, file.number) else { return Ok(Finding::NoDamage) };
        let finding = compare(held.path(), held.checksum(), &mut pause)?;
        let (Finding::Damaged(path), HeldFile::LongValues(_), Some(large)) =
            (&finding, &held, &self.large)
        else {
            return Ok(finding);
        };

        let frames = Frame::damaged_in(path);
        if frames.is_empty() {
            // The last damaged value may just have been mended.
            return compare(path, held.checksum(), pause);
        }
        let are_noted = frames.iter().all(|it| large.flaws.note(&it.key, Flaw::InFile(it.clone())));
        Ok(if are_noted { Finding::Flawed(path.clone()) } else { finding })
    }

    fn check_segment(
        &self,
        id: SegmentId,
        mut pause: impl FnMut(usize) -> bool,
    ) -> io::Result<Finding> {
        let Some(large) = &self.large else { return Ok(Finding::NoDamage) };
        let mut worst = Finding::NoDamage;
        for keyspace in &self.keyspaces {
            match large.check(keyspace, id, &mut pause) {
                Ok(Finding::NoDamage) => {}
                Ok(finding @ Finding::Flawed(_)) => worst = finding,
                Ok(finding) => return Ok(finding),
                // A table file is damaged. Its own check names it.
                Err(error) if is_damage(&error) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(worst)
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
                Ok(Finding::Damaged(path) | Finding::Flawed(path)) => Some(Ok(path)),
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

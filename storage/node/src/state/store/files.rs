//! Checks the files of the embedded database against their checksums.
//!
//! The database keeps a checksum of each whole file. It also has checksums of single blocks, but compares
//! them only when it reads the blocks. That may be long after the disk has lost one.

use std::io;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree as _, Keyspace};
use xxhash_rust::xxh3::Xxh3Default;

use super::embedded::is_unreadable;
use crate::reread::reread;

/// The files of a store: its table files, and the long values that are kept apart from them.
#[derive(Clone)]
pub(crate) struct StoreFiles(pub(super) Vec<Keyspace>);

/// A file that does not match its checksum, or cannot be read.
pub(crate) struct DamagedFile {
    /// The number of the file in the order of the search.
    pub(crate) number: usize,
    pub(crate) path: PathBuf,
}

impl StoreFiles {
    /// Checks the files one after another, and returns the first damaged one. The first `from` files are
    /// skipped. `pause` is called with the length of each piece that is read, and returns `false` to stop.
    pub(crate) fn find_damaged(
        &self,
        from: usize,
        pause: impl Fn(usize) -> bool,
    ) -> io::Result<Option<DamagedFile>> {
        // As long as these versions exist, the database does not delete their files.
        let versions: Vec<_> =
            self.0.iter().map(|keyspace| keyspace.tree.current_version()).collect();
        let mut files = Vec::new();
        for version in &versions {
            for table in version.iter_tables() {
                files.push((&**table.path, table.checksum().into_u128()));
            }
            for values in version.blob_files.iter() {
                files.push((values.path(), values.checksum().into_u128()));
            }
        }

        for (number, (path, checksum)) in files.into_iter().enumerate().skip(from) {
            match is_sound(path, checksum, &pause)? {
                Some(true) => {}
                Some(false) => return Ok(Some(DamagedFile { number, path: path.to_owned() })),
                None => return Ok(None),
            }
        }
        Ok(None)
    }
}

/// Whether the file matches its checksum. `None` if `pause` has stopped the check.
fn is_sound(
    path: &Path,
    checksum: u128,
    pause: impl Fn(usize) -> bool,
) -> io::Result<Option<bool>> {
    let mut hasher = Xxh3Default::new();
    let hash = |piece: &[u8]| {
        hasher.update(piece);
        pause(piece.len())
    };
    match reread(path, hash) {
        Ok(is_whole) => Ok(is_whole.then(|| hasher.digest128() == checksum)),
        Err(error) if is_unreadable(&error) => Ok(Some(false)),
        Err(error) => Err(error),
    }
}

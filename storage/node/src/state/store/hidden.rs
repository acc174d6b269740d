//! All uses of what the embedded database hides from its documentation. Any release may change these items,
//! so the versions of `fjall` and `lsm-tree` are fixed. Tests also use such items, to set up their stores.

mod frame;

use std::cell::OnceCell;
use std::ops::Range;
use std::path::Path;

pub(super) use fjall::LsmError;
use fjall::{AbstractTree as _, AnyTree, Keyspace, Snapshot, UserKey, UserValue};
use lsm_tree::{Guard as _, IterGuardImpl};

pub(super) use frame::Frame;

// Write buffers.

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

pub(super) fn is_merging(keyspace: &Keyspace) -> bool {
    match &keyspace.tree {
        AnyTree::Standard(tree) => tree.is_compacting(),
        AnyTree::Blob(tree) => tree.index.is_compacting(),
    }
}

// Files.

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

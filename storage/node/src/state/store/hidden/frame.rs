//! Finds and mends damaged values in the database's files of long values. Such a file begins with *frames*:
//!
//! ```text
//! "BLOB" | checksum u128 | seqno u64 | key_len u16 | value_len u32, twice | key | value
//! ```
//!
//! A value has to be mended where it is. A merge would stop at its frame even if the key was written again.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree as _, Keyspace};
use halfmoon_fold::Key;
use halfmoon_wire::limits::{STORED_KEY_MAX_BYTES, STORED_VALUE_MAX_BYTES};
use halfmoon_wire::{Reader, broken};
use lsm_tree::{SeqNo, ValueType};
use rustix::fs::{Advice, fadvise};

use super::HeldFile;
use crate::state::hole::checksum;

const HEAD_BYTES: usize = 4 + 16 + 8 + 2 + 4 + 4;

/// Where a long value lies, and what its frame says of it.
#[derive(Clone)]
pub(crate) struct Frame {
    pub(crate) key: Key,
    path: PathBuf,
    value_at: u64,
    value_len: usize,
    checksum: u128,
}

impl Frame {
    /// The frame of this key, if only its value is damaged.
    pub(crate) fn damaged_of(keyspace: &Keyspace, key: &[u8]) -> Option<Self> {
        let entry = keyspace.tree.get_internal_entry(key, SeqNo::MAX).ok()??;
        let entry = Some(entry).filter(|entry| entry.key.value_type == ValueType::Indirection)?;
        // The entry begins with the offset and the number of the file, with seven bits in each byte.
        let mut numbers = entry.value.split_inclusive(|byte| *byte < 0x80).map(|bytes| {
            bytes.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f))
        });
        let (offset, held) = (numbers.next()?, HeldFile::long_values(keyspace, numbers.next()?)?);

        let file = File::open(held.path()).ok()?;
        Self::read(&file, held.path(), offset).filter(|it| *it.key == *key && !it.is_intact(&file))
    }

    /// The frames of a file whose values are damaged. The search ends at a head that does not parse.
    pub(crate) fn damaged_in(path: &Path) -> Vec<Self> {
        let Ok(file) = File::open(path) else { return Vec::new() };
        // The page cache may still have what the disk has lost.
        fadvise(&file, 0, None, Advice::DontNeed).ok();
        let next = |last: &Self| Self::read(&file, path, last.value_at + last.value_len as u64);
        let frames = std::iter::successors(Self::read(&file, path, 0), next);
        frames.filter(|frame| !frame.is_intact(&file)).collect()
    }

    /// Writes a value over the damaged one, if it has the checksum. Returns whether the damage is gone.
    pub(crate) fn mend(&self, value: &[u8]) -> io::Result<bool> {
        let file = match File::options().write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            file => file?,
        };
        if !self.has(value) && !broken!(MendTakesAnyValue) {
            return Ok(false);
        }
        file.write_all_at(value, self.value_at)?;
        file.sync_data().map(|()| true)
    }

    fn read(file: &File, path: &Path, offset: u64) -> Option<Self> {
        let head = read_at(file, offset, HEAD_BYTES)?;
        let mut reader = Reader::new(head.strip_prefix(b"BLOB")?, "frame");
        let (checksum, _seqno) = (reader.u128().ok()?, reader.u64().ok()?);
        let (key_len, value_len) = (usize::from(reader.u16().ok()?), reader.u32().ok()? as usize);
        let is_sound = (1..=STORED_KEY_MAX_BYTES).contains(&key_len)
            && value_len <= STORED_VALUE_MAX_BYTES
            && value_len == reader.u32().ok()? as usize;

        let key_at = is_sound.then_some(offset + HEAD_BYTES as u64)?;
        let (key, value_at) = (read_at(file, key_at, key_len)?.into(), key_at + key_len as u64);
        Some(Self { key, path: path.to_owned(), value_at, value_len, checksum })
    }

    fn is_intact(&self, file: &File) -> bool {
        read_at(file, self.value_at, self.value_len).is_some_and(|value| self.has(&value))
    }

    fn has(&self, value: &[u8]) -> bool {
        value.len() == self.value_len && checksum(&self.key, value) == self.checksum
    }
}

fn read_at(file: &File, offset: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
}

//! *Flaws*: the damaged values whose checksums are intact. Whoever meets one notes it here, and the node asks
//! other members for the value (`copy/mend.rs`). All other damage is damage of the whole store.
//!
//! The list is only in memory. After a start, the check of the disk finds the flaws again.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard, PoisonError};

use fjall::UserValue;
use halfmoon_fold::Key;

use super::embedded::{is_damage, is_unreadable};
use super::hidden::Frame;
use super::large::Move;
use super::parts::Parts;
use crate::limits::DAMAGED_VALUES_MAX;
use crate::{NodeError, Pair, Put};

/// Where a damaged value lies.
#[derive(Clone)]
pub(super) enum Flaw {
    /// In a segment. The flaw ends with the key's pointer.
    InSegment,
    /// In a file of long values. The flaw stays even if the key is written again.
    InFile(Frame),
}

/// The flaws of a store. The main thread reads them, so no I/O happens under their lock.
#[derive(Default)]
pub(super) struct Flaws(Mutex<BTreeMap<Key, Flaw>>);

/// The error of a read whose flaw is noted.
#[derive(Debug, thiserror::Error)]
#[error("a value is not what was written")]
struct Noted;

impl Flaws {
    /// Returns `false` if there are too many flaws to note this one.
    pub(super) fn note(&self, key: &[u8], flaw: Flaw) -> bool {
        let mut flaws = self.lock();
        let has_room = flaws.len() < DAMAGED_VALUES_MAX || flaws.contains_key(key);
        if has_room {
            flaws.insert(key.into(), flaw);
        }
        has_room
    }

    /// Notes a flaw if that is why a pointer could not be followed. Returns the error for the reader.
    pub(super) fn note_unfollowed(&self, key: &[u8], error: io::Error) -> fjall::Error {
        let is_noted = is_unreadable(&error) && self.note(key, Flaw::InSegment);
        if is_noted { noted() } else { error.into() }
    }

    /// Notes that a key has lost its pointer.
    pub(super) fn note_unpointed(&self, key: &[u8]) {
        let mut flaws = self.lock();
        if matches!(flaws.get(key), Some(Flaw::InSegment)) {
            flaws.remove(key);
        }
    }

    pub(super) fn next_after(&self, after: &[u8]) -> Option<Key> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        self.lock().range::<[u8], _>(later).next().map(|(key, _)| key.clone())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Flaw>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn noted() -> fjall::Error {
    io::Error::new(io::ErrorKind::InvalidData, Noted).into()
}

impl Parts {
    /// Reads what the database itself has under a key, and notes a flaw in that.
    pub(super) fn stored(&self, key: &[u8]) -> fjall::Result<Option<UserValue>> {
        let part = &self.all[self.partition.part_of(key)];
        let keyspace = part.keyspace(key);
        let found =
            part.absent.read(key, || keyspace.get(key)).or_else(
                |error| match Frame::damaged_of(keyspace, key) {
                    Some(frame) => {
                        let is_noted = self.large().flaws.note(key, Flaw::InFile(frame));
                        Err(if is_noted { noted() } else { error })
                    }
                    // The value may just have been mended.
                    None => keyspace.get(key),
                },
            )?;
        part.results.shown(key, found)
    }

    /// The damage of the whole store for which a read has failed; `None` if it has only met a flaw. Fails if
    /// the cause is no damage.
    pub(super) fn damage_of(&self, error: fjall::Error) -> Result<Option<NodeError>, NodeError> {
        if let fjall::Error::Io(cause) = &error
            && cause.get_ref().is_some_and(|cause| cause.is::<Noted>())
        {
            return Ok(None);
        }
        if is_damage(&error) {
            Ok(Some(self.failed_read(error)))
        } else {
            Err(self.failed_read(error))
        }
    }

    /// Mends a flaw, if this is the value that was damaged. That of a segment has to move into the database,
    /// so the move is returned. Only the writing thread calls this.
    pub(super) fn mend(&self, (key, value): Pair) -> fjall::Result<Option<Move>> {
        let (large, keyspace) = (self.large(), self.keyspace(&key));
        let flaw = large.flaws.lock().get(&key).cloned();
        match flaw {
            Some(Flaw::InFile(frame)) if frame.mend(&value)? => {
                drop(large.flaws.lock().remove(&key))
            }
            Some(Flaw::InFile(_)) | None => {}
            Some(Flaw::InSegment) => match large.pointer(keyspace, &key)? {
                Some(from)
                    if keyspace.get(&*key)?.is_some_and(|stored| from.led_to(&stored, &value)) =>
                {
                    return Ok(Some(Move { from, put: Put::new(key, value) }));
                }
                Some(_) => {}
                // The key was written while a reader met the flaw.
                None => large.flaws.note_unpointed(&key),
            },
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;

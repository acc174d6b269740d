//! The *snapshot* that the embedded database keeps for a backup: its contents as they were at one moment. As
//! long as there is a snapshot, the files of that moment stay on the disk.
//!
//! A snapshot of the database would also keep each later write buffer in memory, and each later file on the
//! disk. So a snapshot consists of iterators, which keep only what they read from. They cannot go back, and
//! so the snapshot remembers as much as a backup may ask for again.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fjall::{Keyspace, UserKey};
use halfmoon_wire::limits::SCAN_PAGE_BYTES;

use super::embedded::Embedded;
use super::hidden;
use super::large::{LargeValues, Pin};
use super::walk::Walk;
use crate::state::hole::Hole;
use crate::state::scan::{Page, Pair};

/// How far a request may go back behind an earlier one. A backup goes back to the last key that it has
/// merged. When it asks, it has less than two pages that are not merged (`Feed::next_request`).
const REPEATED_BYTES_MAX: usize = 2 * SCAN_PAGE_BYTES;

/// The most sections in a range of keys. If a backup loses a node, it begins to read another snapshot in the
/// middle. That passes over the keys of one section, which has a GiB in a store of a TiB.
const SECTIONS_MAX: usize = 1024;

/// At most one snapshot, shared between the database's threads.
#[derive(Clone, Default)]
pub(super) struct DatabaseSnapshot(Arc<Mutex<Snapshot>>);

/// The handle of one snapshot. It is empty if none is kept.
#[derive(Clone, Default)]
pub(super) struct Snapshot(Option<Arc<(Mutex<Cursor>, Pin)>>);

/// How far a snapshot was read.
#[derive(Default)]
struct Cursor {
    /// Requests have to begin after this key, or a later one. `None`: a read has failed, and the iterators
    /// may have left something out.
    earliest: Option<Arc<[u8]>>,
    /// All entries between `earliest` and `unread`.
    read: VecDeque<Result<Pair, Hole>>,
    unread: Walk,
}

impl DatabaseSnapshot {
    /// Keeps the current contents as the snapshot, in place of an earlier one.
    pub(super) fn keep(&self, parts: &[Embedded]) {
        let large = &parts[0].large;
        let pin = large.pin_upto(large.newest_used());
        self.replace(Snapshot(Some(Arc::new((Mutex::new(Cursor::new(parts)), pin)))));
    }

    /// Drops the snapshot. That may delete many files.
    pub(super) fn drop_snapshot(&self) {
        self.replace(Snapshot::default());
    }

    pub(super) fn is_kept(&self) -> bool {
        lock(&self.0).0.is_some()
    }

    pub(super) fn current(&self) -> Snapshot {
        lock(&self.0).clone()
    }

    /// The earlier snapshot is dropped after the lock, which the main thread takes, too.
    fn replace(&self, snapshot: Snapshot) -> Snapshot {
        std::mem::replace(&mut lock(&self.0), snapshot)
    }
}

impl Snapshot {
    /// Reads the first page after a key. If the snapshot does not have that any more, the page is empty, and
    /// is not the last one.
    pub(super) fn page(&self, after: &Arc<[u8]>) -> fjall::Result<Result<Page, Hole>> {
        let Some((cursor, pin)) = self.0.as_deref() else { return Ok(Ok(Page::default())) };
        let mut cursor = lock(cursor);
        cursor.page(after, pin.values()).inspect_err(|_| *cursor = Cursor::default())
    }
}

impl Cursor {
    fn new(parts: &[Embedded]) -> Self {
        let unread = Walk::new(parts, &[], section_ends);
        Self { earliest: Some(Arc::from([])), read: VecDeque::new(), unread }
    }

    fn page(
        &mut self,
        after: &Arc<[u8]>,
        large: &LargeValues,
    ) -> fjall::Result<Result<Page, Hole>> {
        if self.earliest.as_ref().is_none_or(|earliest| after < earliest) {
            return Ok(Ok(Page::default()));
        }

        self.forget_before(after);
        let first = self.read.partition_point(|entry| last_key(entry) <= after);
        let entries = (first..).map_while(|index| match self.read.get(index) {
            Some(entry) => Some(Ok(entry.clone())),
            None => self.read_next(after, large).transpose(),
        });
        Page::until_hole(entries, |entry| entry)
    }

    /// Forgets what nobody asks for again who has asked for the page after this key.
    fn forget_before(&mut self, after: &Arc<[u8]>) {
        if self.read.back().is_none_or(|last| last_key(last) < after) {
            // The backup has got the keys in between from other nodes.
            self.read.clear();
            self.earliest = Some(after.clone());
            return;
        }

        let mut bytes = 0;
        let last_forgotten = self.read.iter().rposition(|entry| {
            let (key, value_len) =
                (last_key(entry), entry.as_ref().map_or(0, |(_, value)| value.len()));
            bytes += if key <= after { key.len() + value_len } else { 0 };
            bytes > REPEATED_BYTES_MAX
        });
        if let Some(index) = last_forgotten {
            self.earliest = self.read.drain(..=index).next_back().map(|it| last_key(&it).clone());
        }
    }

    /// Reads the next entry that reaches beyond this key.
    fn read_next(
        &mut self,
        after: &[u8],
        large: &LargeValues,
    ) -> fjall::Result<Option<Result<Pair, Hole>>> {
        let Some(entry) = self.unread.next(after)? else { return Ok(None) };
        self.read.push_back(entry.follow(large)?);
        Ok(self.read.back().cloned())
    }
}

const fn last_key(entry: &Result<Pair, Hole>) -> &Arc<[u8]> {
    let (Ok((key, _)) | Err(Hole { last: key, .. })) = entry;
    key
}

/// Divides a range of keys into sections with about the same number of table files. Returns their borders.
fn section_ends(keyspace: &Keyspace, keys: Range<&[u8]>) -> Vec<UserKey> {
    let mut firsts = hidden::first_keys(keyspace);
    firsts.retain(|key| keys.contains(&&**key));
    firsts.sort_unstable();
    firsts.dedup();

    let step = firsts.len() / (SECTIONS_MAX - 1) + 1;
    firsts.into_iter().step_by(step).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;

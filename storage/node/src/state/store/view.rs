//! The *view* that the embedded database keeps for a backup: its contents as they were at one moment. As long
//! as there is a view, the files of that moment stay on the disk.
//!
//! A snapshot of the database would also keep each later write buffer in memory, and each later file on the
//! disk. So a view consists of iterators, which keep only what they read from. They cannot go back, and so
//! the view remembers as much as a backup may ask for again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fjall::{AbstractTree as _, Keyspace, KvPair, UserKey};
use halfmoon_wire::limits::SCAN_PAGE_BYTES;
use lsm_tree::{Guard as _, IterGuardImpl};

use super::embedded::Embedded;
use super::large::{LargeValues, Pin};
use super::parts::Heads;
use crate::state::scan::{Page, Pair};

/// How far a request may go back behind an earlier one. A backup goes back to the last key that it has
/// merged. When it asks, it has less than two pages that are not merged (`Feed::next_request`).
const REPEATED_BYTES_MAX: usize = 2 * SCAN_PAGE_BYTES;

/// The most sections in a range of keys. If a backup loses a node, it begins to read another view in the
/// middle. That passes over the keys of one section, which has a GiB in a store of a TiB.
const SECTIONS_MAX: usize = 1024;

/// At most one view, shared between the database's threads.
#[derive(Clone, Default)]
pub(super) struct DatabaseView(Arc<Mutex<View>>);

/// The handle of one view. It is empty if none is kept.
#[derive(Clone, Default)]
pub(super) struct View(Option<Arc<(Mutex<Cursor>, Pin)>>);

/// How far a view was read.
#[derive(Default)]
struct Cursor {
    /// Requests have to begin after this key, or a later one. `None`: a read has failed, and the iterators
    /// may have left something out.
    earliest: Option<Arc<[u8]>>,
    /// All pairs between `earliest` and `heads`.
    read: VecDeque<Pair>,
    heads: Heads,
    /// The pairs of each part after its head.
    unread: Vec<VecDeque<Section>>,
}

/// The pairs before a key, from the end of the section before.
struct Section {
    end: UserKey,
    pairs: Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>,
}

impl DatabaseView {
    /// Keeps the current contents as the view, in place of an earlier one.
    pub(super) fn keep(&self, parts: &[Embedded]) {
        let large = &parts[0].large;
        let pin = large.pin_upto(large.newest_used());
        self.replace(View(Some(Arc::new((Mutex::new(Cursor::new(parts)), pin)))));
    }

    /// Drops the view. That may delete many files.
    pub(super) fn drop_view(&self) {
        self.replace(View::default());
    }

    pub(super) fn is_kept(&self) -> bool {
        lock(&self.0).0.is_some()
    }

    pub(super) fn current(&self) -> View {
        lock(&self.0).clone()
    }

    /// The earlier view is dropped after the lock, which the main thread takes, too.
    fn replace(&self, view: View) -> View {
        std::mem::replace(&mut lock(&self.0), view)
    }
}

impl View {
    /// Reads the first page after a key. If the view does not have that any more, the page is empty, and is
    /// not the last one.
    pub(super) fn page(&self, after: &Arc<[u8]>) -> fjall::Result<Page> {
        let Some((cursor, pin)) = self.0.as_deref() else { return Ok(Page::default()) };
        let mut cursor = lock(cursor);
        cursor.page(after, pin.values()).inspect_err(|_| *cursor = Cursor::default())
    }
}

impl Cursor {
    fn new(parts: &[Embedded]) -> Self {
        let (heads, unread) = (Heads::new(parts.len()), parts.iter().map(sections).collect());
        Self { earliest: Some(Arc::from([])), read: VecDeque::new(), heads, unread }
    }

    fn page(&mut self, after: &Arc<[u8]>, large: &LargeValues) -> fjall::Result<Page> {
        if self.earliest.as_ref().is_none_or(|earliest| after < earliest) {
            return Ok(Page::default());
        }

        self.forget_before(after);
        let first = self.read.partition_point(|(key, _)| key <= after);
        Page::take((first..).map_while(|index| match self.read.get(index) {
            Some(pair) => Some(Ok(pair.clone())),
            None => self.read_next(after, large).transpose(),
        }))
    }

    /// Forgets what nobody asks for again who has asked for the page after this key.
    fn forget_before(&mut self, after: &Arc<[u8]>) {
        if self.read.back().is_none_or(|(last, _)| last < after) {
            // The backup has got the keys in between from other nodes.
            self.read.clear();
            self.earliest = Some(after.clone());
            return;
        }

        let mut bytes = 0;
        let last_forgotten = self.read.iter().rposition(|(key, value)| {
            bytes += if key <= after { key.len() + value.len() } else { 0 };
            bytes > REPEATED_BYTES_MAX
        });
        if let Some(index) = last_forgotten {
            self.earliest = self.read.drain(..=index).next_back().map(|(key, _)| key);
        }
    }

    /// Reads the next pair whose key is after this one.
    fn read_next(&mut self, after: &[u8], large: &LargeValues) -> fjall::Result<Option<Pair>> {
        while let Some((key, value)) =
            self.heads.next(|part| next_after(&mut self.unread[part], after))?
        {
            if *key > *after {
                self.read.push_back((Arc::from(&*key), large.value(&key, &value)?));
                return Ok(self.read.back().cloned());
            }
        }
        Ok(None)
    }
}

/// The current contents of a part.
fn sections(embedded: &Embedded) -> VecDeque<Section> {
    // The snapshot lasts until all iterators have their files.
    let snapshot = embedded.database.snapshot();
    let mut unread = VecDeque::new();
    for (keyspace, start, end) in embedded.ranges() {
        let mut from = UserKey::from(start);
        for end in section_ends(keyspace, start, end) {
            let pairs = keyspace.tree.range(from..end.clone(), snapshot.seqno(), None);
            from = end.clone();
            unread.push_back(Section { end, pairs });
        }
    }
    unread
}

/// Takes the first pair whose key is after this one, and drops those before it unread.
fn next_after(unread: &mut VecDeque<Section>, after: &[u8]) -> fjall::Result<Option<KvPair>> {
    while let Some(section) = unread.front_mut() {
        let next = if *section.end > *after { section.pairs.next() } else { None };
        let Some(next) = next else {
            unread.pop_front();
            continue;
        };
        if let (key, Some(value)) = next.into_inner_if(|key| **key > *after)? {
            return Ok(Some((key, value)));
        }
    }
    Ok(None)
}

/// Divides a range of keys into sections with about the same number of table files. Returns their ends.
fn section_ends(keyspace: &Keyspace, start: &[u8], end: &[u8]) -> Vec<UserKey> {
    let version = keyspace.tree.current_version();
    let firsts = version.iter_tables().map(|table| table.metadata.key_range.min());
    let mut firsts: Vec<_> = firsts.filter(|key| *start < ***key && ***key < *end).collect();
    firsts.sort_unstable();
    firsts.dedup();

    let step = firsts.len() / (SECTIONS_MAX - 1) + 1;
    firsts.into_iter().step_by(step).cloned().chain([end.into()]).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;

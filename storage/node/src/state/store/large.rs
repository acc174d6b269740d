//! Large values stay where the state log has written them. The embedded database gets only a *pointer*. So
//! such a value is written once, and passes through no journal, write buffer or merge.
//!
//! When the state log drops a segment, the store *keeps* it for as long as pointers lead into it.
//!
//! - K1. A pointer leads only to durable entries of the state log. None is added once their segment is
//!   dropped, because the database has all entries of such a segment.
//! - K2. Each keyspace lists its pointers by segment. The list changes in the same batch as the pointers.
//! - K3. A segment is freed once no pointer leads into it, and that is durable.
//! - K4. It also stays for readers that may have found such a pointer before. Snapshots count as readers, and
//!   so does a store that was set aside.
//! - K5. If kept segments are mostly garbage, the values of the emptiest one *move* into the database. A
//!   move has no effect if its key was written in the meantime.
//! - K6. A segment is *miscounted* if its count of bytes falls below zero, or is zero while the list still
//!   has a pointer. It is not freed, and the store counts as damaged.

mod index;
mod keeper;
mod ledger;
mod pointer;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fjall::{Keyspace, UserValue};
use halfmoon_fold::key::Kind;
use halfmoon_log::SegmentId;
use halfmoon_log::limits::BLOCK_BYTES;
use halfmoon_reactor::AlignedBuffer;
use halfmoon_wire::{broken, crc32c};

use super::embedded::{Change, MergedBy, is_damage, is_unreadable};
use super::files::Finding;
use super::flaws::{Flaw, Flaws};
use crate::Put;
use crate::segment_dir::{ReadFrom, SegmentDir};
pub(super) use index::IndexChanges;
pub(super) use keeper::{Keeper, Move};
use ledger::Ledger;
pub(super) use pointer::Pointer;
use pointer::{Piece, Stored};

/// The large values of a store. All of its parts and threads share this.
pub(super) struct LargeValues {
    /// A store without parts has no pointers, so that earlier releases can read it.
    is_enabled: bool,
    dir: SegmentDir,
    ledger: Mutex<Ledger>,
    /// The flaws in these values, and in the long values of the database.
    pub(super) flaws: Flaws,
}

/// While this exists, no segment is freed that was in use when it was made (K4).
pub(super) struct Pin {
    values: Arc<LargeValues>,
    reader: u64,
}

impl LargeValues {
    /// The state log lies beside the directory `store`.
    pub(super) fn new(store: &Path, merged_by: MergedBy) -> Arc<Self> {
        Arc::new(Self {
            is_enabled: merged_by == MergedBy::Node,
            dir: SegmentDir::open_read_only(store.with_file_name("state")),
            ledger: Mutex::default(),
            flaws: Flaws::default(),
        })
    }

    /// Counts the pointers of a keyspace that was just opened.
    pub(super) fn add_keyspace(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        let used = index::used_bytes(keyspace)?;
        used.iter().for_each(|(segment, bytes)| self.ledger().check_count(*segment, *bytes));
        self.note_changes(used);
        Ok(())
    }

    /// Notes by how many bytes the use of segments has changed, once readers see that change.
    pub(super) fn note_changes(&self, changes: Vec<(SegmentId, i64)>) {
        for (segment, bytes) in changes {
            self.ledger().change_use(segment, bytes);
        }
    }

    /// The segments into which pointers lead, in ascending order, with the bytes of their values.
    pub(super) fn used(&self) -> Vec<(SegmentId, u64)> {
        self.ledger().used().collect()
    }

    /// The first segment whose count is not the one that its pointers give.
    pub(super) fn first_miscounted(&self, pointed: &BTreeMap<SegmentId, u64>) -> Option<SegmentId> {
        let counted = BTreeMap::from_iter(self.used());
        let wrong =
            counted.keys().chain(pointed.keys()).find(|it| counted.get(it) != pointed.get(it));
        wrong.copied().or(self.ledger().first_miscounted())
    }

    /// Whether some kept segments are about to be freed.
    pub(super) fn has_unneeded(&self) -> bool {
        !self.ledger().unneeded().is_empty()
    }

    /// Whether any key has a pointer.
    fn has_pointers(&self) -> bool {
        self.ledger().used().next().is_some()
    }

    /// The newest segment into which a pointer leads.
    pub(super) fn newest_used(&self) -> SegmentId {
        self.ledger().used().next_back().map_or(SegmentId(0), |(segment, _)| segment)
    }

    /// Begins a short read, which may also find the pointers that are written meanwhile.
    pub(super) fn pin(self: &Arc<Self>) -> Pin {
        self.pin_upto(Ledger::ALL)
    }

    /// Begins a long read, which needs no segment after `newest`.
    pub(super) fn pin_upto(self: &Arc<Self>, newest: SegmentId) -> Pin {
        Pin { values: self.clone(), reader: self.ledger().begin_read(newest) }
    }

    /// What the database gets for a write. `None`: the value itself.
    pub(super) fn encode(&self, put: &Put) -> Option<Vec<u8>> {
        self.may_point(&put.key).then(|| pointer::encode(&put.value, &put.extents)).flatten()
    }

    /// The pointer that a change writes.
    pub(super) fn new_pointer(&self, (key, stored): Change<'_>) -> io::Result<Option<Pointer>> {
        Ok(match self.parse(key, stored.unwrap_or_default())? {
            Stored::Value(_) => None,
            Stored::Pointer(pointer) => Some(pointer),
        })
    }

    /// The pointer that a key has now. This reads no large value.
    pub(super) fn pointer(
        &self,
        keyspace: &Keyspace,
        key: &[u8],
    ) -> fjall::Result<Option<Pointer>> {
        let fits = |len| (pointer::LEAST_BYTES..=pointer::MAX_BYTES).contains(&(len as usize));
        if !(self.may_point(key) && self.has_pointers() && keyspace.size_of(key)?.is_some_and(fits))
        {
            return Ok(None);
        }
        match keyspace.get(key) {
            Ok(stored) => Ok(self.new_pointer((key, stored.as_deref()))?),
            // A damaged value must not keep its key from being written or deleted.
            Err(error)
                if is_damage(&error)
                    && !index::lists(keyspace, key)?
                    && !broken!(DamageKeepsKey) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// The length of the value for which the database has these bytes.
    pub(super) fn value_len(&self, key: &[u8], stored: &[u8]) -> io::Result<usize> {
        Ok(match self.parse(key, stored)? {
            Stored::Value(value) => value.len(),
            Stored::Pointer(pointer) => pointer.value_len(),
        })
    }

    /// Returns the value for which the database has these bytes. In a running node, the caller has had a
    /// [`Pin`] since before it read them.
    pub(super) fn value(&self, key: &[u8], stored: &UserValue) -> io::Result<Arc<[u8]>> {
        match self.parse(key, stored)? {
            Stored::Value(value) => Ok(value.into()),
            Stored::Pointer(pointer) => self.follow(&pointer, ReadFrom::PageCache),
        }
    }

    /// Checks the values in one segment, like [`StoreFiles::check`](super::StoreFiles::check).
    pub(super) fn check(
        self: &Arc<Self>,
        keyspace: &Keyspace,
        segment: SegmentId,
        mut pause: impl FnMut(usize) -> bool,
    ) -> fjall::Result<Finding> {
        let mut finding = Finding::NoDamage;
        for key in index::keys_in(keyspace, segment)? {
            let pin = self.pin();
            let Some(pointer) = self.pointer(keyspace, &key)? else { continue };
            let mut bytes = 0;
            for run in pointer.runs().filter(|run| run[0].extent.segment == segment) {
                bytes += run.iter().map(|piece| piece.extent.range().len()).sum::<usize>();
                match self.read_run(run, ReadFrom::Disk, |_| {}) {
                    Err(error) if is_unreadable(&error) => {
                        if !self.flaws.note(&key, Flaw::InSegment) {
                            return Ok(Finding::Damaged(self.path(segment)));
                        }
                        finding = Finding::Flawed(self.path(segment));
                    }
                    read => read?,
                }
            }
            drop(pin);
            if !pause(bytes) {
                return Ok(Finding::Stopped);
            }
        }
        Ok(finding)
    }

    /// Whether a key of this kind can have a pointer.
    pub(super) fn may_point(&self, key: &[u8]) -> bool {
        self.is_enabled && (Kind::Cell.matches(key) || Kind::Value.matches(key))
    }

    fn parse<'a>(&self, key: &[u8], stored: &'a [u8]) -> io::Result<Stored<'a>> {
        if !self.may_point(key) {
            return Ok(Stored::Value(stored));
        }
        let damage = || io::Error::new(io::ErrorKind::InvalidData, "a pointer does not parse");
        Stored::parse(stored).ok_or_else(damage)
    }

    fn follow(&self, pointer: &Pointer, source: ReadFrom) -> io::Result<Arc<[u8]>> {
        let mut value: Arc<[u8]> = std::iter::repeat_n(0, pointer.value_len()).collect();
        let (bytes, mut filled) = (Arc::make_mut(&mut value), 0);
        for run in pointer.runs() {
            let read = self.read_run(run, source, |piece| {
                bytes[filled..][..piece.len()].copy_from_slice(piece);
                filled += piece.len();
            });
            read.map_err(|error| {
                let kind =
                    if is_unreadable(&error) { io::ErrorKind::InvalidData } else { error.kind() };
                io::Error::new(
                    kind,
                    format!("{}: {error}", self.path(run[0].extent.segment).display()),
                )
            })?;
        }
        Ok(value)
    }

    /// Reads pieces that follow each other in one segment, and checks them.
    fn read_run(
        &self,
        run: &[Piece],
        source: ReadFrom,
        mut visit: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let (first, last) = (run[0].extent, run[run.len() - 1].extent);
        let start = first.range().start / BLOCK_BYTES * BLOCK_BYTES;
        let mut blocks = AlignedBuffer::zeroed(last.range().end - start);
        self.dir
            .open_to_read(first.segment, source)?
            .read_exact_at(blocks.bytes_mut(), start as u64)?;

        for Piece { extent, crc } in run {
            let piece = &blocks.bytes()[extent.range().start - start..extent.range().end - start];
            if crc32c(piece) != *crc {
                let what = "a large value is not what was written";
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            visit(piece);
        }
        Ok(())
    }

    fn path(&self, segment: SegmentId) -> PathBuf {
        self.dir.current_path(segment)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pin {
    pub(super) fn values(&self) -> &LargeValues {
        &self.values
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.values.ledger().end_read(self.reader);
    }
}

#[cfg(test)]
mod tests;

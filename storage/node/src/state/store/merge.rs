//! Merges table files where the database would not: to free the disk space of deleted values, and if it has
//! fallen behind ([`catch_up`]).
//!
//! The embedded database frees a deleted value only when it merges (compacts) the value's table file with
//! newer ones. It does so by itself only after it has written many bytes. But a deletion is a small write,
//! and the deleted value may be large. So this module counts the bytes of deleted values, and requests a
//! merge once there are many. In a store with parts, `merging.rs` gets these requests, and makes all merges.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use fjall::Keyspace;
use halfmoon_fold::key::Kind;
use halfmoon_fold::{Base, StoreContents as _};
use halfmoon_wire::broken;

use super::embedded::{Change, Embedded};
use super::hidden::{self, delete_old_files, table_bytes};
use super::results::Cutoff;
use crate::error::is_store_full;
use crate::limits::{
    ROOM_CHECK_EVERY, STORE_APART_BYTES, STORE_BUFFER_MAX_BYTES, STORE_COSTLY_GARBAGE_SHARE,
    STORE_GARBAGE_BYTES, STORE_GARBAGE_SHARE, STORE_MERGE_PAUSE, STORE_MERGE_REST_FACTOR,
    STORE_MERGE_REST_MAX, STORE_MERGED_MAX_BYTES, STORE_SHORT_GARBAGE_BYTES,
    STORE_SHORT_GARBAGE_SHARE, STORE_UNMERGED_MAX,
};
use crate::stagger::Stagger;

/// Counts the bytes of values that were deleted, or replaced by short ones, and those of deleted reminders.
pub(super) struct GarbageCounter {
    /// The bytes of such values since the last merge.
    bytes: u64,
    /// The bytes of long cells and bases that were written since then. Each may have replaced as many, but
    /// adds only its key to the table files.
    long_bytes: u64,
    /// About the bytes of the results that have lapsed since then. Other merges drop some of them, too.
    lapsed_bytes: u64,
    /// The cutoff of the results at that merge.
    merged_at: Cutoff,
    /// The sum of all bytes when it was last found too low for a large store.
    checked_at: u64,
    /// The number of cells and bases whose old values need not be looked up.
    uncounted: u64,
    /// Requests a merge.
    merges: SyncSender<()>,
    stagger: Stagger,
}

/// A new value of at most this length counts as short. Longer ones bring the database closer to its next
/// merge by themselves.
const SHORT_MAX_BYTES: usize = 64;

/// Other cells and bases may replace long ones, too. One in this many is looked up, and stands for the rest.
/// It is a prime, so that a pattern in the writes seldom hides from it.
const SAMPLED_ONE_IN: u64 = 61;

impl GarbageCounter {
    pub(super) fn new(merges: SyncSender<()>, stagger: Stagger) -> Self {
        Self {
            bytes: 0,
            long_bytes: 0,
            lapsed_bytes: 0,
            merged_at: Cutoff::default(),
            checked_at: 0,
            uncounted: 0,
            merges,
            stagger,
        }
    }

    /// Counts the bytes by which changes shorten their entries. This has to be called before they are
    /// written.
    pub(super) fn count(
        &mut self,
        embedded: &Embedded,
        changes: &[Change<'_>],
    ) -> fjall::Result<()> {
        let mut shortening = Vec::new();
        for (key, new) in changes.iter().copied() {
            let len = new.map_or(0, <[u8]>::len);
            if new.is_none() && Kind::REMINDERS.iter().any(|kind| kind.matches(key)) {
                // A reminder has little more than its key. Its deletion has that key once more.
                self.bytes += 2 * key.len() as u64;
            } else if may_free_much(key, len) || embedded.large.new_pointer((key, new))?.is_some() {
                shortening.push(((key, new), 1));
            } else if Kind::Cell.matches(key) || Kind::Base.matches(key) {
                if len >= STORE_APART_BYTES as usize {
                    self.long_bytes += len as u64;
                }
                self.uncounted += 1;
                if self.uncounted.is_multiple_of(SAMPLED_ONE_IN) {
                    shortening.push(((key, new), SAMPLED_ONE_IN));
                }
            }
        }

        let freed = embedded.read_each(&shortening, |embedded, (change, weight)| {
            Ok(weight * freed_bytes(embedded, *change)?)
        })?;
        self.bytes += freed.iter().sum::<u64>();
        Ok(())
    }

    /// Counts the bytes of deleted results. [`Self::count`] leaves them out, so that they are not read.
    pub(super) fn count_results(&mut self, embedded: &Embedded, bytes: u64) {
        self.bytes += bytes;
        // Damage is left to the reads that need these results, and to the check of the disk.
        let lapsed = embedded.results.lapsed_bytes(&embedded.values, self.merged_at);
        self.lapsed_bytes = lapsed.unwrap_or(0);
    }

    /// Requests a merge if it would free enough, both in bytes and relative to the size of the store.
    pub(super) fn merge_if_worthwhile(&mut self, embedded: &Embedded) {
        // It takes long to add up the files of a large store. A merge frees nothing that a snapshot still
        // has.
        let all = (self.bytes + self.long_bytes).saturating_add(self.lapsed_bytes);
        let is_urgent = embedded.room.is_short() && all >= STORE_SHORT_GARBAGE_BYTES;
        if (!is_urgent && all < self.checked_at + self.stagger.below(STORE_GARBAGE_BYTES))
            || embedded.snapshot.is_kept()
        {
            return;
        }

        let Embedded { cells, values, .. } = embedded;
        let total = cells.disk_space() + values.disk_space();
        let tables = table_bytes(cells).max(table_bytes(values));
        let is_quick = tables <= STORE_MERGED_MAX_BYTES;
        let least_if_quick = (total / STORE_GARBAGE_SHARE).max(STORE_GARBAGE_BYTES);
        let least = (total / STORE_COSTLY_GARBAGE_SHARE).max(STORE_BUFFER_MAX_BYTES);
        let is_worthwhile = all >= self.stagger.below(least)
            || (is_urgent && all >= tables / STORE_SHORT_GARBAGE_SHARE)
            || (is_quick && self.bytes >= self.stagger.below(least_if_quick));
        if !is_worthwhile {
            self.checked_at = if total > STORE_MERGED_MAX_BYTES { all } else { 0 };
        } else if self.merges.try_send(()).is_ok() {
            // If an earlier request still waits, the counts are kept, and a later call tries again.
            (self.bytes, self.long_bytes, self.checked_at) = (0, 0, 0);
            (self.lapsed_bytes, self.merged_at) = (0, embedded.results.cutoff());
        }
    }
}

/// Whether the old value is looked up if a key gets one of this length. For a base, only a deletion is worth
/// that, so that folds need not read.
fn may_free_much(key: &[u8], len: usize) -> bool {
    let is_value = [Kind::Cell, Kind::Value, Kind::Binary].iter().any(|kind| kind.matches(key));
    (is_value && len <= SHORT_MAX_BYTES) || (Kind::Base.matches(key) && len <= Base::HEAD_BYTES)
}

/// The bytes by which a change shortens its entry.
fn freed_bytes(embedded: &Embedded, (key, new): Change<'_>) -> fjall::Result<u64> {
    let Some(old_bytes) = embedded.keyspace(key).size_of(key)? else { return Ok(0) };
    let new_bytes = new.map_or(0, |new| key.len() + new.len());
    Ok((key.len() as u64 + u64::from(old_bytes)).saturating_sub(new_bytes as u64))
}

/// Merges until few written buffers are unmerged. The writing thread calls this before each task.
///
/// The database makes one step of merging for each buffer that it writes, and stops all writes at 30 unmerged
/// ones. If its last step has merged other files, no further step would ever come.
pub(super) fn catch_up(embedded: &Embedded) -> fjall::Result<()> {
    for keyspace in [&embedded.cells, &embedded.values] {
        while hidden::unmerged_buffers(keyspace) > STORE_UNMERGED_MAX {
            hidden::make_own_step(embedded, keyspace)?;
            // The step does nothing if the database is merging the same files.
            embedded.wait_a_moment()?;
        }
    }
    Ok(())
}

/// Merges the tables on request. If a merge fails, deleted values stay until the database merges the tables
/// by itself.
///
/// Fails if a merge has filled the disk, also one of the database's own. Only opening the store deletes the
/// files of such a merge, and no write may come to notice them.
pub(super) fn run(
    embedded: &Embedded,
    requests: &Receiver<()>,
    stagger: Stagger,
) -> fjall::Result<()> {
    let (mut is_requested, mut earliest) = (false, Instant::now());
    loop {
        match requests.recv_timeout(ROOM_CHECK_EVERY) {
            Ok(()) => is_requested = true,
            Err(RecvTimeoutError::Timeout) if embedded.room.is_short() => embedded.check()?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        // One merge serves all requests that come during the pause.
        let began = Instant::now();
        if began < earliest || !std::mem::take(&mut is_requested) {
            continue;
        }

        for keyspace in [&embedded.cells, &embedded.values] {
            match merge(embedded, keyspace) {
                Ok(()) => {}
                Err(error) if is_store_full(&error) && !broken!(UnfinishedFilesKept) => {
                    return Err(error);
                }
                Err(error) => tracing::warn!(store = %embedded.path.display(), %error,
                    "deleted values still take room on the disk"),
            }
        }
        earliest = Instant::now() + pause_after(began.elapsed(), stagger);
    }
}

/// How long the next request waits after one that took this long.
pub(super) fn pause_after(took: Duration, stagger: Stagger) -> Duration {
    let longest_ms = u64::try_from(STORE_MERGE_PAUSE.as_millis()).unwrap_or(u64::MAX);
    let rest = (took * STORE_MERGE_REST_FACTOR).min(STORE_MERGE_REST_MAX);
    Duration::from_millis(stagger.below(longest_ms)).max(rest)
}

/// Merges the tables of a keyspace, unless they are large. The database writes no tables during a merge, so
/// this must not take long.
fn merge(embedded: &Embedded, keyspace: &Keyspace) -> fjall::Result<()> {
    // Have the deletions that are still in memory written to a table.
    embedded.flush(keyspace, || true)?;

    if table_bytes(keyspace) > STORE_MERGED_MAX_BYTES {
        return Ok(());
    }

    // The first merge only finds out how many bytes of deleted values each file has. Each further merge frees
    // a part of them.
    hidden::merge_all(keyspace)?;
    let mut last_garbage = u64::MAX;
    loop {
        let garbage = keyspace.fragmented_blob_bytes();
        if garbage == 0 {
            break;
        }
        hidden::merge_all(keyspace)?;
        if garbage >= last_garbage {
            break;
        }
        last_garbage = garbage;
    }

    delete_old_files(embedded, keyspace)
}

#[cfg(test)]
mod tests {
    use fjall::{AbstractTree as _, Readable as _};

    use super::super::unfinished::Unfinished;
    use super::*;

    fn table_files(keyspace: &Keyspace) -> usize {
        std::fs::read_dir(keyspace.path().join("tables")).unwrap().count()
    }

    #[test]
    fn a_merge_of_an_idle_store_leaves_no_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let embedded = Embedded::open(dir.path()).unwrap();
        embedded.values.insert("b", "value").unwrap();

        merge(&embedded, &embedded.values).unwrap();
        assert_eq!(table_files(&embedded.values), 1);
    }

    #[test]
    fn a_merge_that_fills_the_disk_has_the_store_opened_again_which_deletes_its_files() {
        for bug in [None, Some("UnfinishedFilesKept")] {
            let dir = tempfile::tempdir().unwrap();
            let embedded = Embedded::open(dir.path()).unwrap();
            embedded.values.insert("b", "value").unwrap();
            let (merges, requests) = std::sync::mpsc::channel();
            merges.send(()).unwrap();
            drop(merges);

            broken::set(bug);
            let serve = || run(&embedded, &requests, Stagger::default());
            let ended = Unfinished::new(&embedded.values).watch(u64::MAX, serve);
            broken::set(None);
            assert_eq!(ended.is_err_and(|it| embedded.failed()(it).is_disk_full()), bug.is_none());
            assert_eq!(table_files(&embedded.values), 2);

            drop(embedded);
            assert_eq!(table_files(&Embedded::open(dir.path()).unwrap().values), 1);
        }
    }

    #[test]
    fn a_check_of_the_disk_keeps_only_the_file_that_it_reads() {
        let dir = tempfile::tempdir().unwrap();
        let embedded = Embedded::open(dir.path()).unwrap();
        for _ in 0..3 {
            embedded.values.insert("b", "value").unwrap();
            embedded.values.tree.flush_active_memtable(0).unwrap();
        }

        let mut counts = Vec::new();
        let merge_meanwhile = |_| {
            merge(&embedded, &embedded.values).unwrap();
            counts.push(table_files(&embedded.values));
        };
        assert_eq!(embedded.files().damaged(merge_meanwhile).count(), 0);
        assert_eq!(counts, [2]);
    }

    #[test]
    fn a_reader_keeps_the_files_that_a_merge_replaces() {
        let dir = tempfile::tempdir().unwrap();
        let embedded = Embedded::open(dir.path()).unwrap();
        embedded.values.insert("b", "old").unwrap();
        embedded.values.rotate_memtable_and_wait().unwrap();

        let reader = embedded.database.snapshot();
        embedded.values.major_compact().unwrap();
        delete_old_files(&embedded, &embedded.values).unwrap();
        assert_eq!(table_files(&embedded.values), 2);
        assert_eq!(reader.get(&embedded.values, "b").unwrap().unwrap(), "old");
    }
}

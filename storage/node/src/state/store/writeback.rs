//! Sends the files that the embedded database writes to the disk in small steps.
//!
//! The database writes a file of 64 MiB into the page cache, and then flushes all of it at once. Each flush
//! of the log would wait behind that, for hundreds of ms. So a thread flushes what the files have gained,
//! every few ms. A merge that writes faster than the disk waits for that thread ([`Brake`]).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use fjall::Keyspace;
use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use halfmoon_fold::key::Kind;

use super::embedded::Embedded;
use super::hidden::{self, LsmError};
use super::results::{Cutoff, ShortResults};
use super::size::SizeGauge;
use super::unfinished;
use crate::limits::{IDLE_LOOK_EVERY, STORE_WATCH_EVERY};

/// How often the thread looks whether the database has begun to write files.
const LOOK_EVERY: Duration = Duration::from_millis(30);

/// The pause between two flushes of a file. A merge goes on for at most this long during a flush.
const STEP: Duration = Duration::from_millis(5);

/// With more written buffers than this that are not merged yet, merges are behind. A merge begins at 4,
/// or at 8 after large folds.
const UNMERGED_MAX: usize = 10;

/// The directories of a keyspace. Each has files that are numbered in the order in which they were begun.
pub(super) const DIRECTORIES: [&str; 2] = ["tables", "blobs"];

/// How many of the newest files of a directory are watched. A buffer and four merges may be written at once.
const WATCHED_MAX: usize = 8;

/// How far the newest files of a directory are on their way to the disk.
#[derive(Default, Debug)]
struct Sent {
    /// The flushed bytes of each, by its number.
    bytes: BTreeMap<u64, u64>,
    /// When the directory had changed last, as it was listed. It may have thousands of files.
    changed: Option<SystemTime>,
}

/// Lets merges wait for the disk. The lock is held while new bytes are flushed. It is a filter of the
/// database's merges, because the database calls no other code of ours while it merges.
#[derive(Clone, Default)]
pub(super) struct Brake {
    flushing: Arc<Mutex<()>>,
    has_ended_merges: Arc<AtomicBool>,
}

/// Chooses the filter for the merges of a keyspace, by the keyspace's name.
type FilterChoice = dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync;

/// Makes the filters for the merges of one part.
struct Filters {
    brake: Brake,
    results: Arc<ShortResults>,
}

/// The filter of one merge. It keeps every item but lapsed results.
struct BrakedMerge {
    brake: Brake,
    cutoff: Cutoff,
    /// When the merge waits for the brake the next time.
    next_stop: Instant,
}

impl Brake {
    pub(super) fn for_all_keyspaces(&self, results: Arc<ShortResults>) -> Arc<FilterChoice> {
        let factory: Arc<dyn Factory> = Arc::new(Filters { brake: self.clone(), results });
        Arc::new(move |_| Some(factory.clone()))
    }

    /// Lets all merges fail, for good. One may take many minutes, and a node has to stop sooner.
    pub(super) fn end_merges(&self) {
        self.has_ended_merges.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_ended_merges(&self) -> bool {
        self.has_ended_merges.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.flushing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Factory for Filters {
    fn name(&self) -> &'static str {
        "brake"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        // The merge has chosen its files by now.
        let (brake, cutoff) = (self.brake.clone(), self.results.cutoff());
        Box::new(BrakedMerge { brake, cutoff, next_stop: Instant::now() })
    }
}

impl CompactionFilter for BrakedMerge {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> Result<Verdict, LsmError> {
        if Instant::now() >= self.next_stop {
            drop(self.brake.lock());
            if self.brake.has_ended_merges() {
                return Err(
                    io::Error::other("the node stops, and merges after its next start").into()
                );
            }
            unfinished::check_room()?;
            self.next_stop = Instant::now() + STEP;
        }
        if !Kind::Result.matches(item.key()) || hidden::is_long(&item) {
            return Ok(Verdict::Keep);
        }
        Ok(self.cutoff.verdict(item.key(), &item.value()?))
    }

    fn finish(self: Box<Self>) {
        unfinished::note_replaceable();
    }
}

/// Notices whether a database is written to. Files and merges follow only from writes.
#[derive(Default)]
pub(super) struct Writes {
    buffered_bytes: u64,
    last_seen: Option<Instant>,
}

impl Writes {
    /// The pause before a thread looks for work again: `usual` after writes, and longer as time passes.
    pub(super) fn pause(&mut self, embedded: &Embedded, usual: Duration) -> Duration {
        /// An idle cluster writes less than this between two looks.
        const NOTABLE_BYTES: u64 = 16 * 1024;
        const PAUSE_PART: u32 = 8;
        let buffered_bytes = hidden::buffered_bytes(&embedded.database);
        if std::mem::replace(&mut self.buffered_bytes, buffered_bytes).abs_diff(buffered_bytes)
            >= NOTABLE_BYTES
        {
            self.last_seen = None;
        }
        (self.last_seen.get_or_insert_with(Instant::now).elapsed() / PAUSE_PART)
            .clamp(usual, IDLE_LOOK_EVERY)
    }
}

/// Runs until the sender of `new_files` is dropped. A message says that the database begins a file.
///
/// The thread also measures the size of the database, because it never waits for a merge.
pub(super) fn run(embedded: &Embedded, new_files: &Receiver<()>, size: &SizeGauge) {
    let mut measured = Instant::now();
    let keyspaces = [&embedded.cells, &embedded.values];
    let mut sent: BTreeMap<PathBuf, Sent> = BTreeMap::new();
    let (mut last_seen, mut writes) = (None::<Instant>, Writes::default());
    loop {
        // A merge often begins a moment after a file has ended.
        let is_busy = last_seen.is_some_and(|seen| seen.elapsed() < LOOK_EVERY);
        let pause = if is_busy { STEP } else { writes.pause(embedded, LOOK_EVERY) };
        if new_files.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        if measured.elapsed() >= STORE_WATCH_EVERY {
            size.measure(embedded);
            measured = Instant::now();
        }

        for keyspace in keyspaces.iter().filter(|keyspace| writes_files(keyspace)) {
            // The database is not called with the brake held, because a merge that waits may hold its locks.
            let directories = DIRECTORIES.map(|name| keyspace.path().join(name));
            let may_brake = !keyspaces.iter().any(|keyspace| is_behind(keyspace));
            let _held = may_brake.then(|| embedded.brake.lock());
            for directory in directories {
                // A file may be gone already. The database's own flush reports all errors that matter.
                sent.entry(directory.clone()).or_default().send_rest(&directory).ok();
            }
            last_seen = Some(Instant::now());
        }
    }
}

/// Whether writes come faster than the database merges them. Then merges must not be slowed down.
fn is_behind(keyspace: &Keyspace) -> bool {
    hidden::full_buffers(keyspace) > 1 || hidden::unmerged_buffers(keyspace) > UNMERGED_MAX
}

fn writes_files(keyspace: &Keyspace) -> bool {
    hidden::full_buffers(keyspace) > 0 || hidden::is_merging(keyspace)
}

impl Sent {
    /// Flushes what the newest files have gained.
    fn send_rest(&mut self, directory: &Path) -> io::Result<()> {
        let changed = fs::metadata(directory)?.modified()?;
        if self.changed.replace(changed) != Some(changed) {
            let names = fs::read_dir(directory)?.flatten().map(|entry| entry.file_name());
            let mut numbers: Vec<u64> =
                names.filter_map(|name| name.to_str()?.parse().ok()).collect();
            numbers.sort_unstable();
            let sent = |number| (number, self.bytes.get(&number).copied().unwrap_or(0));
            self.bytes = numbers.into_iter().rev().take(WATCHED_MAX).map(sent).collect();
        }

        for (number, bytes) in self.bytes.iter_mut().rev() {
            let path = directory.join(number.to_string());
            let len = fs::metadata(&path)?.len();
            if len > *bytes {
                // If this fails, Linux reports the error to the database's handle of the file as well.
                File::open(path)?.sync_data()?;
                *bytes = len;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_waits_for_the_brake_and_keeps_every_value() {
        let dir = tempfile::tempdir().unwrap();
        // The keyspaces are created in the first round, and exist in the second.
        for round in 1..=2 {
            let embedded = Embedded::open(dir.path()).unwrap();
            embedded.values.insert(format!("b{round}"), vec![7; 1 << 16]).unwrap();
            embedded.flush(&embedded.values, || true).unwrap();

            let held = embedded.brake.lock();
            let users = || Arc::strong_count(&embedded.brake.flushing);
            let users_before = users();
            std::thread::scope(|scope| {
                let merge = scope.spawn(|| embedded.values.major_compact().unwrap());
                while users() == users_before && !merge.is_finished() {
                    std::thread::yield_now();
                }
                assert!(!merge.is_finished());
                drop(held);
            });

            let values = embedded.values.iter().map(|pair| pair.value().unwrap().len());
            assert_eq!(values.collect::<Vec<_>>(), vec![1 << 16; round]);
        }
    }

    #[test]
    fn the_newest_file_of_each_kind_is_found_where_the_database_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        let embedded = Embedded::open(dir.path()).unwrap();
        let mut all = DIRECTORIES.map(|name| (embedded.values.path().join(name), Sent::default()));

        for number in 0..11 {
            embedded.values.insert(format!("b{number}"), vec![7; 1 << 16]).unwrap();
            embedded.flush(&embedded.values, || true).unwrap();
        }
        drop(embedded);

        for (directory, sent) in &mut all {
            sent.send_rest(directory).unwrap();
            let (number, bytes) = sent.bytes.last_key_value().unwrap();
            let len = fs::metadata(directory.join(number.to_string())).unwrap().len();
            assert!(*number >= 10 && *bytes == len, "{sent:?}");
        }
    }
}

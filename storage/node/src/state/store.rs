//! Runs the embedded database (fjall, an LSM tree) for the state store, on threads of its own. Several read
//! short values, and one does the reads that may take long. In each part of the store, one writes, one has
//! table files merged, one sends new files to the disk, one passes over deleted keys, and one makes the
//! filter of bases. One more looks after the segments with large values.
//!
//! The writing thread does not flush each write, because the state log makes writes durable. A segment of
//! that log is dropped only once a [`KeyValueEvent::Persisted`] says that the database has its entries
//! durably.

mod absent;
mod buffers;
mod close;
mod contents;
mod embedded;
mod emptied;
mod files;
mod filling;
mod flaws;
mod gaps;
mod hidden;
mod journals;
mod large;
mod levels;
mod merge;
mod merging;
mod overlap;
mod parts;
mod results;
mod room;
mod separate;
mod size;
mod snapshot;
mod unfinished;
mod walk;
mod writeback;
mod writers;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use halfmoon_fold::{Key, Partition, Task};
use halfmoon_log::SegmentId;
use halfmoon_transport::Wake;

use crate::data_dir::Identity;
use crate::limits::STORE_READERS;
use crate::segment_dir::SegmentDir;
use crate::stagger::Stagger;
use crate::state::entry::Put;
use crate::state::key_value::{KeyValue, KeyValueEvent, StoreSize, Synced};
use crate::state::selection::Selection;
use crate::{NodeError, Pair, RoleConfig, open_files};
use buffers::Buffers;
pub(crate) use contents::{AllPairs, LoggedWrites, damaged_files};
use embedded::{Caches, Embedded, MergedBy};
pub(crate) use files::{FileId, Finding, StoreFiles};
pub(crate) use filling::fill;
use large::{Keeper, LargeValues, Pin};
use merge::GarbageCounter;
use parts::{Parts, ReadTask};
pub(crate) use separate::{CellsPlace, separate_cells};
use size::SizeGauge;
use snapshot::DatabaseSnapshot;
use writers::{OtherWriter, PartWriter, WriteTask, Writers};

/// The handle of the embedded database.
pub(crate) struct Store {
    synced: Synced,
    /// Tasks for the writing thread. `None` once the threads have to end.
    writes: Option<Sender<WriteTask>>,
    /// Tasks for the threads that read short values. They pass the reads of long ones on.
    reads: Option<Sender<ReadTask>>,
    /// Tasks for the thread that reads long values, binaries and pages.
    long_reads: Option<Sender<ReadTask>>,
    /// Segments for the thread that keeps them. `None` if the store keeps none.
    dropped_segments: Option<Sender<SegmentId>>,
    /// If this store was set aside, its hold on the segments that the new one looks after.
    pin: Option<Pin>,
    /// The large values of that new store.
    successor: Option<Arc<LargeValues>>,
    cells_place: CellsPlace,
    reports: Reports,
    events: Receiver<KeyValueEvent>,
    threads: Vec<JoinHandle<()>>,
    files: StoreFiles,
    /// The size of each part, and that of the kept segments.
    sizes: Vec<SizeGauge>,
    snapshot: DatabaseSnapshot,
    /// `None` once the database is closed.
    parts: Option<Parts>,
}

/// What a store is opened with.
#[derive(Clone)]
pub(crate) struct StoreSetup {
    /// The threads of the store call this after each event.
    wake: Arc<dyn Wake>,
    stagger: Stagger,
    caches: Caches,
    parts: Option<Partition>,
    packs_results: bool,
    /// No write buffer is larger. Tests lower this, to get many table files.
    buffer_bytes_max: u64,
}

impl StoreSetup {
    fn new(config: &RoleConfig, parts: Option<Partition>, wake: Arc<dyn Wake>) -> Self {
        let open_files = open_files::claim_for_store();
        let caches = Caches { block_bytes: config.cache_bytes(), open_files };
        let stagger = Stagger::of(config.node);
        Self { wake, stagger, caches, parts, packs_results: false, buffer_bytes_max: u64::MAX }
    }

    /// The setup for the store in a directory with this identity.
    pub(crate) fn of(config: &RoleConfig, identity: &Identity, wake: Arc<dyn Wake>) -> Self {
        Self { packs_results: identity.packs_results(), ..Self::new(config, identity.parts, wake) }
    }

    /// The setup for a store that is read or written only once, and so needs no large cache.
    pub(crate) fn with_small_cache(&self) -> Self {
        let block_bytes = self.caches.block_bytes.min(Caches::SMALL.block_bytes);
        Self { caches: Caches { block_bytes, ..Caches::SMALL }, ..self.clone() }
    }
}

/// The name of a file that marks the store as damaged. The node begins a new store at its next start.
const GIVEN_UP: &str = "given-up";

impl Store {
    /// Opens the database, and starts its threads.
    pub(crate) fn open(path: &Path, setup: &StoreSetup) -> Result<Self, NodeError> {
        let parts = Parts::open(path, setup.parts, setup.caches)?;
        if setup.packs_results {
            parts.all.iter().for_each(|part| part.results.allow_packing());
        }
        let (sender, events) = channel();
        let reports = Reports { sender, wake: setup.wake.clone() };

        // If a thread cannot be started, the store is dropped, which ends the others.
        let mut store = Self {
            synced: parts.synced(),
            writes: None,
            reads: None,
            long_reads: None,
            dropped_segments: None,
            pin: None,
            successor: None,
            cells_place: parts.first().cells_place,
            reports: reports.clone(),
            events,
            threads: Vec::new(),
            files: parts.files(),
            sizes: Vec::new(),
            snapshot: parts.first().snapshot.clone(),
            parts: Some(parts.clone()),
        };
        store.start_readers(&parts, &reports)?;
        store.start_writers(parts, &reports, setup)?;
        Ok(store)
    }

    /// Lets the store keep and free the dropped segments of the state log. Those of a store that was set
    /// aside stay until that is dropped.
    pub(crate) fn look_after_segments(
        &mut self,
        dir: SegmentDir,
        set_aside: Option<&mut Self>,
    ) -> Result<(), NodeError> {
        let parts = self.parts.clone().filter(|parts| parts.first().merged_by == MergedBy::Node);
        let Some((parts, writes)) = parts.zip(self.writes.clone()) else { return Ok(()) };
        if let Some(Self { pin, successor, parts: Some(old), .. }) = set_aside {
            *pin = Some(parts.large().pin_upto(old.large().newest_used()));
            *successor = Some(parts.large().clone());
        }

        let ((sender, dropped), size, reports) =
            (channel(), SizeGauge::default(), self.reports.clone());
        let keeper = Keeper::new(parts, dir, size.clone())?;
        self.sizes.push(size);
        self.dropped_segments = Some(sender);
        self.spawn("store-segments", move || {
            if let Err(error) = keeper.run(&dropped, &writes, &reports) {
                reports.send(Err(error));
            }
        })
    }

    fn start_writers(
        &mut self,
        parts: Parts,
        reports: &Reports,
        setup: &StoreSetup,
    ) -> Result<(), NodeError> {
        let first = self.start_chores(parts.first(), reports, setup)?;
        let mut others = Vec::new();
        for part in &parts.all[1..] {
            let writer = self.start_chores(part, reports, setup)?;
            let ((jobs, own_jobs), (own_results, results)) = (channel(), channel());
            self.spawn("store-part", move || writer.run(own_jobs, &own_results))?;
            others.push(OtherWriter { jobs, results });
        }

        let (writes, tasks) = channel();
        self.writes = Some(writes);
        let writers = Writers { parts, first, others, folded: self.synced.folded };
        self.spawn("store-write", move || writers.run(tasks))
    }

    /// Starts the threads that look after the files of a part. They end with the writer that this returns.
    fn start_chores(
        &mut self,
        part: &Embedded,
        reports: &Reports,
        setup: &StoreSetup,
    ) -> Result<PartWriter, NodeError> {
        let stagger = setup.stagger;
        let ((merges, requests), merged, failures) =
            (sync_channel(1), part.clone(), reports.clone());
        self.spawn("store-merge", move || match merged.merged_by {
            MergedBy::Database => {
                if let Err(error) = merge::run(&merged, &requests, stagger) {
                    failures.send(Err(merged.failed()(error)));
                }
            }
            MergedBy::Node => merging::run(&merged, &requests, stagger),
        })?;

        let ((writeback, new_files), sent, size) =
            (sync_channel(1), part.clone(), SizeGauge::default());
        size.measure(part);
        self.sizes.push(size.clone());
        self.spawn("store-writeback", move || writeback::run(&sent, &new_files, &size))?;

        let ((passes, due), passed) = (sync_channel(emptied::WAITING_MAX), part.clone());
        self.spawn("store-gaps", move || emptied::run(&passed, due))?;

        let ((filters, due), bases, values) =
            (sync_channel(1), part.absent.clone(), part.values.clone());
        self.spawn("store-filter", move || absent::run(&bases, &values, &due))?;

        Ok(PartWriter {
            embedded: part.clone(),
            garbage: GarbageCounter::new(merges, stagger),
            buffers: Buffers::new(part, stagger, writeback).at_most(setup.buffer_bytes_max),
            passes,
            filters,
            reports: reports.clone(),
        })
    }

    fn start_readers(&mut self, parts: &Parts, reports: &Reports) -> Result<(), NodeError> {
        let ((reads, tasks), (long_reads, long_tasks)) = (channel(), channel());
        (self.reads, self.long_reads) = (Some(reads), Some(long_reads.clone()));

        let tasks = Arc::new(Mutex::new(tasks));
        for _ in 0..STORE_READERS {
            let (parts, reports) = (parts.clone(), reports.clone());
            let (tasks, long_reads) = (tasks.clone(), long_reads.clone());
            self.spawn("store-read", move || {
                // The lock is released before the task is carried out.
                let take_task = || tasks.lock().ok()?.recv().ok();
                while let Some(task) = take_task() {
                    if parts.is_long(&task) {
                        long_reads.send(task).ok();
                    } else {
                        reports.send(parts.read(task, &mut BTreeMap::new()));
                    }
                }
            })?;
        }

        let (parts, reports) = (parts.clone(), reports.clone());
        self.spawn("store-read-long", move || {
            let mut verified_binaries = BTreeMap::new();
            for task in long_tasks {
                reports.send(parts.read(task, &mut verified_binaries));
            }
        })
    }

    fn spawn(
        &mut self,
        name: &'static str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), NodeError> {
        #[cfg(test)]
        let run = model::with_planted_bug(run);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        self.threads.push(thread.map_err(|source| NodeError::Thread { name, source })?);
        Ok(())
    }

    /// The files of the store, for checks on another thread.
    pub(crate) fn files(&self) -> StoreFiles {
        self.files.clone()
    }

    /// Where the store has its cells.
    pub(crate) const fn cells_place(&self) -> CellsPlace {
        self.cells_place
    }

    /// Sends a task to the writing thread. If the task fails, the thread answers with
    /// [`KeyValueEvent::Failed`].
    fn send_write(&self, task: WriteTask) {
        if let Some(writes) = &self.writes {
            writes.send(task).ok();
        }
    }

    /// Sends a task to one of the reading threads.
    fn send_read(&self, task: ReadTask) {
        let is_value = matches!(task, ReadTask::Value { .. } | ReadTask::Values { .. });
        if let Some(reads) = if is_value { &self.reads } else { &self.long_reads } {
            reads.send(task).ok();
        }
    }

    /// Waits until the threads have done their tasks, and have ended.
    fn end_threads(&mut self) {
        // Without senders, the threads end.
        self.writes = None;
        self.reads = None;
        self.long_reads = None;
        self.dropped_segments = None;
        // Files and snapshots keep the database open.
        self.files = StoreFiles::default();
        for thread in self.threads.drain(..) {
            // If the thread panicked, there is nowhere left to report that.
            thread.join().ok();
        }
        self.snapshot.drop_snapshot();
    }
}

/// Marks a store as damaged, durably.
pub(crate) fn give_up(path: &Path) -> io::Result<()> {
    File::create(path.join(GIVEN_UP))?.sync_all()?;
    File::open(path)?.sync_all()
}

/// Removes the mark of [`give_up`], durably.
pub(crate) fn unmark(path: &Path) -> io::Result<()> {
    if is_given_up(path) {
        fs::remove_file(path.join(GIVEN_UP))?;
    }
    File::open(path)?.sync_all()
}

/// Whether [`give_up`] was called for the store. The readable part of the store can still be used.
pub(crate) fn is_given_up(path: &Path) -> bool {
    path.join(GIVEN_UP).exists()
}

/// Removes the files that the database creates in its directory, and no others.
pub(crate) fn clear(path: &Path) -> io::Result<()> {
    if !path.exists() {
        return Ok(());
    }

    for part in 1..Partition::PARTS_MAX {
        clear(&parts::directory(path, part.into()))?;
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        if name == "keyspaces" {
            fs::remove_dir_all(path)?;
            continue;
        }
        let is_journal = path.extension().is_some_and(|extension| extension == "jnl");
        if is_journal || [GIVEN_UP, "lock", "version"].iter().any(|known| name == *known) {
            fs::remove_file(path)?;
        }
    }

    File::open(path)?.sync_all()
}

impl KeyValue for Store {
    fn synced(&self) -> Synced {
        self.synced
    }

    fn size(&self) -> StoreSize {
        let claimed = |parts: &Parts| parts.first().room.claimed.load(Ordering::Relaxed);
        let claimed_bytes = self.parts.as_ref().map_or(0, claimed);
        self.sizes.iter().map(SizeGauge::read).fold(StoreSize::default(), |all, part| StoreSize {
            bytes: all.bytes + part.bytes,
            unmerged_buffers: all.unmerged_buffers.max(part.unmerged_buffers),
            buffered_bytes: all.buffered_bytes + part.buffered_bytes,
            journal_bytes: all.journal_bytes + part.journal_bytes,
            merge_bytes: all.merge_bytes.max(part.merge_bytes),
            claimed_bytes,
        })
    }

    fn set_margin(&mut self, bytes: u64, is_short: bool) {
        if let Some(parts) = &self.parts {
            parts.first().room.set_margin(bytes, is_short);
        }
    }

    fn bookmark(&self) -> Vec<u8> {
        self.parts.as_ref().map_or_else(Vec::new, |parts| parts.first().bookmark.clone())
    }

    fn set_bookmark(&mut self, bookmark: Vec<u8>) {
        self.send_write(WriteTask::SetBookmark(bookmark));
    }

    fn apply(&mut self, puts: Vec<Put>) {
        self.send_write(WriteTask::Apply(puts));
    }

    fn run_task(&mut self, task: Task) {
        self.send_write(WriteTask::RunTask(task));
    }

    fn persist(&mut self, last_entry: u64) {
        self.send_write(WriteTask::Persist { last_entry });
    }

    fn keep_segment(&mut self, id: SegmentId) -> bool {
        // If the thread has failed, the node stops. The log has the segment again after its next start.
        self.dropped_segments.as_ref().map(|dropped| dropped.send(id)).is_some()
    }

    fn release_segments(&mut self) -> bool {
        self.pin = None;
        self.successor.as_ref().is_some_and(|large| large.has_unneeded())
    }

    fn next_damaged(&self, after: &[u8]) -> Option<Key> {
        self.parts.as_ref()?.large().flaws.next_after(after)
    }

    fn mend(&mut self, offered: Pair) {
        self.send_write(WriteTask::Mend(offered));
    }

    fn read(&mut self, id: u64, key: Arc<[u8]>) {
        self.send_read(ReadTask::Value { id, key });
    }

    fn read_many(&mut self, id: u64, keys: Arc<[Key]>) {
        self.send_read(ReadTask::Values { id, keys });
    }

    fn read_binary(&mut self, id: u64, hash: [u8; 32], offset: u64) {
        self.send_read(ReadTask::Binary { id, hash, offset });
    }

    fn scan(&mut self, id: u64, after: Arc<[u8]>) {
        self.send_read(ReadTask::Page { id, after });
    }

    fn select(&mut self, id: u64, selection: Selection) {
        self.send_read(ReadTask::Selection { id, selection });
    }

    fn keep_snapshot(&mut self) {
        self.send_write(WriteTask::KeepSnapshot);
    }

    fn drop_snapshot(&mut self) {
        self.send_write(WriteTask::DropSnapshot);
    }

    fn scan_snapshot(&mut self, id: u64, after: Arc<[u8]>) {
        self.send_read(ReadTask::PageOfSnapshot { id, snapshot: self.snapshot.current(), after });
    }

    fn next(&mut self) -> Option<KeyValueEvent> {
        self.events.try_recv().ok()
    }

    fn close(&mut self, deadline: Instant) {
        self.end_threads();
        let mut parts = self.parts.take().into_iter().flat_map(|parts| parts.all);
        if let Err(error) = parts.try_for_each(|part| part.close(deadline)) {
            tracing::warn!(%error, "the state store keeps its journals, so the next start takes longer");
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.end_threads();
    }
}

/// The way from the threads of the store to the main thread.
#[derive(Clone)]
struct Reports {
    sender: Sender<KeyValueEvent>,
    wake: Arc<dyn Wake>,
}

impl Reports {
    /// Sends the result of a task to the main thread, and wakes it.
    fn send(&self, result: Result<KeyValueEvent, NodeError>) {
        // The receiver is gone when the node is ending.
        self.sender.send(result.unwrap_or_else(KeyValueEvent::Failed)).ok();
        self.wake.wake();
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

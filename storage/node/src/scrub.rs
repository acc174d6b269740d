//! The *scrubber* reads the logs and the state store from the disk, slowly and periodically, and verifies
//! every checksum. So damage is found while the other members still have the data.
//!
//! The state store is also checked soon after each start. If a log is damaged, the node exits. If the state
//! store is damaged, the node gets the damaged values from its peers, or all of the state.
//!
//! A check of a large store takes hours. So the node notes the last file that it has checked, and the next
//! check begins after that one. It goes from new files to old ones, so new files do not keep it from the old.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_log::LogConfig;

use crate::data_dir::Identity;
use crate::limits::{SCRUB_BYTES_PER_S_MAX, SCRUB_STORE_AFTER, SCRUB_STORE_WITHIN};
use crate::metrics::{Metrics, add, set};
use crate::segment_dir::SegmentDir;
use crate::state::{FileId, Finding, StoreFiles};
use crate::{NodeError, RoleConfig};

/// How often a log that seems damaged is read before the node exits.
const TRIES_MAX: u32 = 5;

/// How often the disk is checked, and how fast.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubPace {
    /// The time from the beginning of one check to that of the next.
    pub every: Duration,
    /// The bytes that are read per second, unless the store is too large for that. The rest of the disk's
    /// speed is for appends.
    pub bytes_per_s: u64,
}

impl Default for ScrubPace {
    fn default() -> Self {
        Self { every: Duration::from_hours(24), bytes_per_s: 8 << 20 }
    }
}

impl ScrubPace {
    /// The bytes per second for a store of this size.
    fn for_store(self, bytes: u64) -> u64 {
        (bytes / SCRUB_STORE_WITHIN.as_secs()).clamp(1, SCRUB_BYTES_PER_S_MAX).max(self.bytes_per_s)
    }
}

/// The handle of the thread that checks the disk. The thread ends when the handle is dropped, or when it
/// finds damage in a log.
pub(crate) struct Scrubber {
    stop: Option<Sender<()>>,
    damage: Receiver<NodeError>,
    thread: Option<JoinHandle<()>>,
}

/// What the thread checks, and how.
struct Work {
    log: CheckedLog,
    state_log: CheckedLog,
    store_files: Option<StoreFiles>,
    /// The directory of the state store.
    store: PathBuf,
    /// The file that names the last file of the store that was checked.
    place: PathBuf,
    /// Where damage of the state store is reported.
    damage: Sender<NodeError>,
    pace: ScrubPace,
    /// The sender is dropped when the thread has to end.
    stop: Receiver<()>,
    metrics: Arc<Metrics>,
}

/// A log on the disk.
struct CheckedLog {
    dir: SegmentDir,
    config: LogConfig,
}

/// The thread has to end.
struct Stopped;

impl Scrubber {
    /// Starts the thread for a node whose directory has an identity.
    pub(crate) fn start(
        config: &RoleConfig,
        pace: ScrubPace,
        store_files: Option<StoreFiles>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, NodeError> {
        let path = config.data_dir.join("identity");
        let identity = Identity::read(&path)?.ok_or_else(|| {
            NodeError::directory("read", &path)(std::io::ErrorKind::NotFound.into())
        })?;
        let dir = |name| SegmentDir::open_read_only(config.data_dir.join(name));
        let (stop, stop_receiver) = channel();
        let (damage_sender, damage) = channel();
        let work = Work {
            log: CheckedLog { dir: dir("log"), config: config.log(identity.log) },
            state_log: CheckedLog { dir: dir("state"), config: config.state_log(identity.state) },
            store_files,
            store: config.data_dir.join("store"),
            place: config.data_dir.join("checked"),
            damage: damage_sender.clone(),
            pace,
            stop: stop_receiver,
            metrics,
        };

        // Each node begins at a different time, so that the nodes do not all scrub at once.
        let first_pause = pace.every / 8 * (config.node.0 % 8 + 1);
        let thread = std::thread::Builder::new()
            .name("storage-scrub".to_owned())
            .spawn(move || {
                if let Err(error) = work.check_periodically(first_pause) {
                    // If the receiver is gone, the node has stopped already.
                    damage_sender.send(error).ok();
                }
            })
            .map_err(|source| NodeError::Thread { name: "storage-scrub", source })?;
        Ok(Self { stop: Some(stop), damage, thread: Some(thread) })
    }

    /// Returns the damage, once some is found.
    pub(crate) fn damage(&self) -> Option<NodeError> {
        self.damage.try_recv().ok()
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, there is nowhere left to report that.
            thread.join().ok();
        }
    }
}

impl Work {
    /// Checks the disk until the node stops, or a log is damaged.
    fn check_periodically(&self, first_pause: Duration) -> Result<(), NodeError> {
        if self.pause(self.pace.every.min(SCRUB_STORE_AFTER)).is_err() {
            return Ok(());
        }
        self.check_store()?;

        let mut pause = first_pause;
        while self.pause(pause).is_ok() {
            let (began, before) = (Instant::now(), self.metrics.snapshot());
            let note_read = |bytes| self.note_read(bytes, self.pace.bytes_per_s);
            self.log.check(before.log_batches, note_read)?;
            self.state_log.check(before.state_batches, note_read)?;
            self.check_store()?;

            add(&self.metrics.scrubs, 1);
            let bytes = self.metrics.snapshot().scrubbed_bytes - before.scrubbed_bytes;
            tracing::info!(bytes, "the logs on the disk are as they were written");
            pause = self.pace.every.saturating_sub(began.elapsed());
        }

        Ok(())
    }

    /// Checks the state store. Damage is reported, but is not an error here, because the node keeps running.
    fn check_store(&self) -> Result<(), NodeError> {
        let Some(files) = &self.store_files else { return Ok(()) };
        let mut left_bytes = files.bytes();
        let bytes_per_s = self.pace.for_store(left_bytes);
        let found = check_in_turn(files.list(), &self.place, |file| {
            files.check(file, |bytes| {
                left_bytes = left_bytes.saturating_sub(bytes as u64);
                set(&self.metrics.scrub_left_seconds, left_bytes / bytes_per_s);
                self.note_read(bytes, bytes_per_s)
            })
        });
        set(&self.metrics.scrub_left_seconds, 0);

        if let Finding::Damaged(path) = found.map_err(NodeError::directory("read", &self.store))? {
            let what = format!("{} is not what was written", path.display());
            // If the receiver is gone, the node has stopped already.
            self.damage.send(NodeError::StateDamaged { path: self.store.clone(), what }).ok();
        }
        Ok(())
    }

    /// Counts the bytes that were read, and pauses so that no more are read per second than allowed. Returns
    /// `false` if the thread has to end.
    fn note_read(&self, bytes: usize, bytes_per_s: u64) -> bool {
        add(&self.metrics.scrubbed_bytes, bytes as u64);
        let micros = bytes as u64 * 1_000_000 / bytes_per_s.max(1);
        self.pause(Duration::from_micros(micros)).is_ok()
    }

    /// Sleeps for this long, unless the thread has to end first.
    fn pause(&self, pause: Duration) -> Result<(), Stopped> {
        match self.stop.recv_timeout(pause) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => Err(Stopped),
        }
    }
}

impl CheckedLog {
    /// Checks the log up to its last durable batch. For `pause`, see [`SegmentDir::scrub`].
    fn check(&self, last_batch: u64, pause: impl Fn(usize) -> bool) -> Result<(), NodeError> {
        let oldest = || self.dir.list().ok()?.first().copied();
        let mut tries = 0;
        loop {
            let oldest_before = oldest();
            let Err(error) = self.dir.scrub(self.config, last_batch, &pause) else { return Ok(()) };
            // A segment that is dropped meanwhile looks like damage, so such a try does not count. There are
            // at most as many of them as segments up to `last_batch`.
            tries += u32::from(oldest() == oldest_before);
            if tries == TRIES_MAX {
                return Err(error);
            }
            tracing::debug!(%error, tries, "a log is read again");
        }
    }
}

/// Checks all of these files, which are in descending order. It begins after the one that the file `place`
/// names. That only decides the order, so `place` need not be durable, or right.
fn check_in_turn(
    mut files: Vec<FileId>,
    place: &Path,
    mut check: impl FnMut(FileId) -> std::io::Result<Finding>,
) -> std::io::Result<Finding> {
    let checked = read_place(place).map_or(0, |last| files.partition_point(|file| *file >= last));
    files.rotate_left(checked);

    for file in files {
        let finding = check(file)?;
        if matches!(finding, Finding::Damaged(_) | Finding::Stopped) {
            return Ok(finding);
        }
        if let Err(error) = fs::write(place, format!("{} {}\n", file.directory, file.number)) {
            tracing::debug!(%error, "the check of the disk cannot note how far it is");
        }
    }
    Ok(Finding::NoDamage)
}

fn read_place(place: &Path) -> Option<FileId> {
    let text = fs::read_to_string(place).ok()?;
    let (directory, number) = text.trim_end().split_once(' ')?;
    Some(FileId { directory: directory.parse().ok()?, number: number.parse().ok()? })
}

#[cfg(test)]
mod tests;

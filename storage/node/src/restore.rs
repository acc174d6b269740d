//! Creates the directory of a storage node from a backup. For the node, its first start is then like a
//! restart.
//!
//! A file in the directory says how far the restoration has got:
//!
//! | file | means |
//! |---|---|
//! | `restoring` | something is missing. If the file has the same identity, the next try keeps the state store |
//! | `restored` | everything is there, but no node can start with the directory yet |
//! | `identity` | the directory belongs to a node, which can start with it |
//!
//! While the store is filled, its sync note counts the *parts* of the backup's state that it has, in place of
//! entries of the state log. So a part counts only if the journals confirm it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread::Thread;
use std::time::{Duration, Instant};

use halfmoon_files::{Files, WriteError, Writer};
use halfmoon_fold::{Fold, Task};
use halfmoon_log::limits::WRITE_MAX_BYTES;
use halfmoon_log::{FollowError, Log, LogConfig, LogId, Recovered};
use halfmoon_reactor::AlignedBuffer;
use halfmoon_transport::Wake;
use halfmoon_wire::{Epoch, EpochStart, Records, SeqNum};

use crate::data_dir::{DataDir, Identity, sync_dir};
use crate::host::Segment;
use crate::limits::{APPLY_MAX, COPY_TURN_BYTES};
use crate::role::check_settings;
use crate::segment_dir::SegmentDir;
use crate::state::{KeyValue as _, KeyValueEvent, Put, Store, StoreSetup, fill, is_given_up};
use crate::{NodeError, RoleConfig};

const RESTORING: &str = "restoring";
const RESTORED: &str = "restored";

/// How long the filled store may take to write its buffers. It may have to end a merge first.
const CLOSE_TIMEOUT: Duration = Duration::from_mins(10);

/// The files that a directory may have before a restoration.
const HARMLESS_FILES: [&str; 4] = ["lock", "lost+found", "identity", "identity.new"];

/// The beginning of the log in a backup.
#[derive(Clone, Copy, Debug)]
pub struct LogBeginning {
    /// The log begins after this position.
    pub start: SeqNum,
    /// The start of the epoch to which `start` belongs.
    pub epoch_start: EpochStart,
    /// The node promises this epoch. No sequencer can have begun a higher one.
    pub promised: Epoch,
}

/// How far the restoration of a directory has got.
pub enum Restoration {
    /// The directory has to be filled.
    Unfilled(Box<DirectoryFiller>),
    /// The directory is filled. [`FilledDirectory::publish`] still has to be called.
    Filled(FilledDirectory),
    /// The directory already belongs to a node.
    Published,
}

/// Writes the records and the state of a backup into the directory of one node.
pub struct DirectoryFiller {
    log: LogFiles,
    state_log: LogFiles,
    /// The lock of the directory. It is dropped after the logs, whose writes have ended by then.
    directory: DataDir,
    identity: Identity,
    /// The epoch in which the records are written.
    epoch: Epoch,
    /// Records for the next write.
    records: Vec<u8>,
    database: Store,
    /// Values for the next batch of the database.
    puts: Vec<Put>,
    put_bytes: usize,
}

/// A directory with everything from the backup. No node can start with it yet.
pub struct FilledDirectory {
    directory: DataDir,
}

/// A log and its segments, which this thread writes.
struct LogFiles {
    log: Log,
    dir: SegmentDir,
    /// The segment that is being written.
    segment: Segment<Arc<File>>,
    /// Has the writes to that segment that are under way.
    writer: Writer,
}

/// Wakes the thread that waits for the embedded database.
struct WaitingThread(Thread);

impl Wake for WaitingThread {
    fn wake(&self) {
        self.0.unpark();
    }
}

impl DirectoryFiller {
    /// Begins to fill the directory of a node. `log_id` is the id that its log will have.
    ///
    /// # Errors
    /// [`NodeError::NotEmpty`] if the directory has other files; [`NodeError::Identity`] if it belongs to
    /// another node; errors of the system.
    pub fn begin(
        config: &RoleConfig,
        log_id: u64,
        beginning: &LogBeginning,
    ) -> Result<Restoration, NodeError> {
        check_settings(config)?;
        check_is_usable(&config.data_dir)?;
        let directory = DataDir::open(&config.data_dir)?;
        let log_id = LogId(log_id);
        let found = directory.identity(config.node, config.cluster)?;
        if found.is_some_and(|found| found.log == log_id) {
            return Ok(Restoration::Published);
        }

        let identity = Identity::restored(config, log_id)?;
        let is_same_identity = |found: Identity| {
            (found.node, found.cluster, found.log) == (config.node, config.cluster, log_id)
        };
        if Identity::read(&directory.path(RESTORED))?.is_some_and(is_same_identity) {
            return Ok(Restoration::Filled(FilledDirectory { directory }));
        }

        let wake = Arc::new(WaitingThread(std::thread::current()));
        let setup = StoreSetup::of(config, &identity, wake).with_small_cache();
        let earlier = Identity::read(&directory.path(RESTORING)).ok().flatten();
        let earlier =
            earlier.filter(|found| is_same_identity(*found) && found.has_format_of(&identity));
        let kept = earlier.map(|_| reopen(&directory, &setup));
        let database = match kept.transpose()?.flatten() {
            Some(database) => database,
            None => {
                clear(&directory)?;
                let database = Store::open(&directory.path("store"), &setup)?;
                directory.write_identity(RESTORING, &identity)?;
                database
            }
        };
        remove(&directory, "log").and_then(|()| remove(&directory, "state"))?;

        let log_dir = SegmentDir::open(directory.path("log"), config.segment_bytes)?;
        let mut log = LogFiles::create(log_dir, config.log(identity.log))?;
        log.log.promise(beginning.promised);
        if beginning.start > SeqNum::ZERO {
            log.log.begin(beginning.start, beginning.epoch_start);
        }
        log.write()?;

        let state_dir = SegmentDir::open(directory.path("state"), config.state_segment_bytes)?;
        let state_log = LogFiles::create(state_dir, config.state_log(identity.state))?;

        Ok(Restoration::Unfilled(Box::new(Self {
            directory,
            identity,
            log,
            state_log,
            epoch: beginning.promised,
            records: Vec::new(),
            database,
            puts: Vec::new(),
            put_bytes: 0,
        })))
    }

    /// Adds records, which follow those that were added before.
    pub fn add_records(&mut self, records: &[u8]) -> Result<(), NodeError> {
        let batch_max = self.log.log.body_max();
        for record in Records::new(records) {
            let record = record
                .map_err(|error| NodeError::IncompleteLogInBackup(FollowError::Record(error)))?;
            if self.records.len() + record.bytes().len() > batch_max {
                self.write_records()?;
            }
            self.records.extend_from_slice(record.bytes());
        }

        Ok(())
    }

    /// Adds a key of the state store with its value, both as they are stored.
    pub fn add_value(&mut self, key: &[u8], value: &[u8]) -> Result<(), NodeError> {
        self.put_bytes += key.len() + value.len();
        self.puts.push(Put::new(key.into(), value.into()));
        if self.puts.len() >= APPLY_MAX || self.put_bytes >= COPY_TURN_BYTES {
            self.write_puts()?;
        }
        Ok(())
    }

    /// How many parts of the state an earlier try has left here, and the bookmark of the last one, or of a
    /// later one. All records have to be added again.
    #[must_use]
    pub fn earlier_parts(&self) -> (u64, Vec<u8>) {
        (self.database.synced().entries, self.database.bookmark())
    }

    /// Notes durably that the first `count` parts of the state are added.
    pub fn end_part(&mut self, count: u64, bookmark: Vec<u8>) -> Result<(), NodeError> {
        self.write_puts()?;
        self.database.set_bookmark(bookmark);
        self.database.persist(count);
        self.wait_for(|event| matches!(event, KeyValueEvent::Persisted(_)))
    }

    /// Makes everything durable. `folded` is the position up to which the log is folded into the state.
    pub fn finish(mut self, folded: SeqNum) -> Result<FilledDirectory, NodeError> {
        self.write_records()?;
        self.log.finish()?;
        self.state_log.finish()?;

        self.write_puts()?;
        self.database.run_task(Task::Fold(Fold::empty(folded)));
        self.database.persist(0);
        self.wait_for(|event| matches!(event, KeyValueEvent::Persisted(_)))?;
        self.database.set_bookmark(Vec::new());
        // This removes the journals, whose counts of parts would seem to confirm entries of the state log.
        self.database.close(Instant::now() + CLOSE_TIMEOUT);

        self.directory.write_identity(RESTORED, &self.identity)?;
        let restoring = self.directory.path(RESTORING);
        fs::remove_file(&restoring).map_err(NodeError::directory("remove", &restoring))?;
        Ok(FilledDirectory { directory: self.directory })
    }

    fn write_records(&mut self) -> Result<(), NodeError> {
        let records = std::mem::take(&mut self.records);
        if records.is_empty() {
            return Ok(());
        }
        let checked =
            self.log.log.accepted().check(&records).map_err(NodeError::IncompleteLogInBackup)?;
        self.log.log.append(self.epoch, checked, &records);
        self.log.write()
    }

    fn write_puts(&mut self) -> Result<(), NodeError> {
        self.put_bytes = 0;
        if self.puts.is_empty() {
            return Ok(());
        }
        self.database.apply(std::mem::take(&mut self.puts));
        self.wait_for(|event| matches!(event, KeyValueEvent::Applied))
    }

    /// Waits for an event of the embedded database.
    fn wait_for(&mut self, is_awaited: impl Fn(&KeyValueEvent) -> bool) -> Result<(), NodeError> {
        loop {
            match self.database.next() {
                Some(
                    KeyValueEvent::Failed(error)
                    | KeyValueEvent::Unreadable { damage: Some(error), .. },
                ) => return Err(error),
                Some(event) if is_awaited(&event) => return Ok(()),
                Some(_) => {}
                None => std::thread::park(),
            }
        }
    }
}

impl FilledDirectory {
    /// Whether the node's directory is filled, or published already. Creates nothing.
    #[must_use]
    pub fn exists(config: &RoleConfig) -> bool {
        ["identity", RESTORED].iter().any(|name| config.data_dir.join(name).exists())
    }

    /// Lets the node start with the directory.
    pub fn publish(self) -> Result<(), NodeError> {
        let (from, to) = (self.directory.path(RESTORED), self.directory.path("identity"));
        fs::rename(&from, &to)
            .and_then(|()| sync_dir(&self.directory.path("")))
            .map_err(NodeError::directory("rename", &from))
    }
}

impl LogFiles {
    /// Creates a new log.
    fn create(dir: SegmentDir, config: LogConfig) -> Result<Self, NodeError> {
        let log = Log::resume(config, Recovered::empty());
        let segment = dir.prepare(log.segment_wanted(), 0)?;
        let mut files = Self { log, dir, segment, writer: Writer::new(Files::best()) };
        files.write()?;
        Ok(files)
    }

    /// Writes what the log has accepted. It is durable once [`Self::finish`] has returned.
    fn write(&mut self) -> Result<(), NodeError> {
        while !self.log.is_idle() {
            let mut buffer = AlignedBuffer::zeroed(WRITE_MAX_BYTES);
            let Some(write) = self.log.next_write(self.segment.id, buffer.bytes_mut()) else {
                // The segment is full.
                self.sync()?;
                self.segment = self.dir.prepare(self.log.segment_wanted(), 0)?;
                continue;
            };
            let bytes = halfmoon_files::share(buffer).slice(..write.len);
            let begun = self.writer.write(&self.segment.file, write.offset, bytes);
            begun.map_err(|error| self.not_written(error))?;
            self.log.completed(write.number);
        }

        Ok(())
    }

    /// Flushes the log. Then writes a mark, which says on disk that everything before it is durable.
    fn finish(&mut self) -> Result<(), NodeError> {
        self.sync()?;
        if self.log.needs_mark() {
            self.log.mark();
            self.write()?;
        }
        self.sync()
    }

    fn sync(&mut self) -> Result<(), NodeError> {
        self.writer.wait().map_err(|error| self.not_written(error))?;
        let synced = self.segment.file.sync_data();
        synced.map_err(|source| self.not_written(WriteError { offset: 0, source }))
    }

    fn not_written(&self, WriteError { offset, source }: WriteError) -> NodeError {
        NodeError::Flush { segment: self.segment.id, offset, source }
    }
}

/// For benchmarks: adds `count` copies of a short result to the directory of a stopped node. They have other
/// ids, and expire evenly within these times. Returns their bytes, or `None` if the node has no such result.
///
/// # Errors
/// If the node runs, and errors of its store.
pub fn fill_with_results(
    data_dir: &Path,
    count: u64,
    expiries_ns: &Range<u64>,
) -> Result<Option<u64>, NodeError> {
    let Some(identity) = Identity::read(&data_dir.join("identity"))? else { return Ok(None) };
    let directory = DataDir::open(data_dir)?;
    fill(&directory.path("store"), &identity, count, expiries_ns)
}

/// Refuses a directory that is used for something else. A directory of a node, or of an earlier try, may have
/// any files.
fn check_is_usable(directory: &Path) -> Result<(), NodeError> {
    let list = || -> io::Result<Vec<OsString>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
    };
    let names = match list() {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(NodeError::directory("list", directory)(error)),
    };

    let is_ours = |name: &OsString| ["identity", RESTORING, RESTORED].iter().any(|own| name == own);
    if names.iter().any(is_ours) {
        return Ok(());
    }
    let is_foreign = |name: &OsString| !HARMLESS_FILES.iter().any(|harmless| name == harmless);
    match names.into_iter().find(is_foreign) {
        Some(found) => Err(NodeError::NotEmpty { path: directory.to_owned(), found }),
        None => Ok(()),
    }
}

/// Opens the store of an earlier try. `None` if it is damaged, or has no whole part.
fn reopen(directory: &DataDir, setup: &StoreSetup) -> Result<Option<Store>, NodeError> {
    let path = directory.path("store");
    match Store::open(&path, setup) {
        Ok(store) => Ok((store.synced().entries > 0 && !is_given_up(&path)).then_some(store)),
        Err(error) if error.is_state_lost() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Removes the store of an earlier try, and notes that this one has begun.
fn clear(directory: &DataDir) -> Result<(), NodeError> {
    let restoring = directory.path(RESTORING);
    File::create(&restoring)
        .and_then(|file| file.sync_all())
        .and_then(|()| sync_dir(&directory.path("")))
        .map_err(NodeError::directory("write", &restoring))?;

    let restored = directory.path(RESTORED);
    if restored.exists() {
        fs::remove_file(&restored).map_err(NodeError::directory("remove", &restored))?;
    }
    remove(directory, "store")
}

/// Removes a subdirectory, if it exists.
fn remove(directory: &DataDir, name: &str) -> Result<(), NodeError> {
    let path = directory.path(name);
    if !path.exists() {
        return Ok(());
    }
    fs::remove_dir_all(&path).map_err(NodeError::directory("remove", &path))
}

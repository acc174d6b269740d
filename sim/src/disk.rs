//! The simulated disk of one storage node. It decides which writes survive a crash.
//!
//! - A write that has completed as durable survives everything.
//! - A write may be under way when the machine loses power. Then each of its blocks may be old, new, or torn
//!   between its sectors. A block may also have a flipped bit, or land in the place of another block.
//! - A write that has completed without being durable survives the end of the process. After a loss of power,
//!   any of its blocks may be missing.
//! - A write may fail, or be short. Then any of its blocks may be there.
//! - A full disk has no room for new segment files. Files that were given back can be used again.
//! - A segment file that is used again still holds what was in it.
//! - After a crash, the embedded database has what it had persisted, and some prefix of its later changes.
//! - Single values of the embedded database may stop reading back.
//!
//! The state log and the embedded database are on this disk, too. If a node gives up its embedded database,
//! it begins an empty one, and copies the state from other nodes. Until that is done, the old files are kept
//! *aside*: other nodes may need what is in them.

mod database;
mod device;
mod helper;
mod snapshot;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_fold::Key;
use halfmoon_log::{Batch, CorruptError, Log, LogConfig, LogId, Recovered, Scan, SegmentId};
use halfmoon_reactor::AlignedBuffer;
use halfmoon_storage::{
    Disk, DiskDone, KeyValue, LogKind, LostState, NodeError, NodeParts, OpenedLog, PutReader,
    RoleConfig, Segment,
};
use halfmoon_wire::SeqNum;

use crate::random::{Concern, Random, RareDelay};
use crate::shared::Shared;
use crate::time::{MICRO, MILLI};

use database::{DatabaseFiles, SimDatabase};
use device::{Device, Effect, File, Op};
pub use helper::Registry;
use helper::{Chore, SimHelper};
pub(crate) use snapshot::DiskSnapshot;

/// How a disk behaves.
#[derive(Clone, Debug)]
pub struct DiskProfile {
    /// The usual duration of a read or write, in ns.
    pub usual_ns: RangeInclusive<u64>,
    /// How much longer some reads and writes take.
    pub slow: RareDelay,
    /// How much longer some writes of the embedded database take. Reads overtake them.
    pub lags: RareDelay,
    /// How much longer each read of the embedded database takes, in ns. Such reads wait at the same time.
    pub state_read_ns: RangeInclusive<u64>,
    /// Chance in a million that a write fails, or is short.
    pub fails: u64,
    /// Whether there is no room for another segment file.
    pub full: bool,
}

/// Counts of what happened to disks.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DiskCounts {
    /// Writes begun.
    pub writes: u64,
    /// Writes that failed or were short.
    pub failed: u64,
    /// Operations that were slow.
    pub slow: u64,
    /// Segments for which there was no room.
    pub full: u64,
    /// Blocks that were lost when a node died.
    pub lost: u64,
    /// Blocks that tore, flipped a bit, or landed elsewhere.
    pub damaged: u64,
    /// Values of the embedded database that stopped reading back.
    pub damaged_values: u64,
}

impl DiskCounts {
    /// Adds the counts of another disk.
    pub fn add(&mut self, other: Self) {
        self.writes += other.writes;
        self.failed += other.failed;
        self.slow += other.slow;
        self.full += other.full;
        self.lost += other.lost;
        self.damaged += other.damaged;
        self.damaged_values += other.damaged_values;
    }
}

impl Default for DiskProfile {
    fn default() -> Self {
        Self {
            usual_ns: 20 * MICRO..=120 * MICRO,
            slow: RareDelay { chance: 3000, longest_ns: 20 * MILLI },
            lags: RareDelay { chance: 3000, longest_ns: 20 * MILLI },
            state_read_ns: 0..=0,
            fails: 0,
            full: false,
        }
    }
}

/// What a node loses when it crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// The process dies. The machine keeps running.
    Process,
    /// The machine loses power.
    Power,
}

/// The disk of one node, which outlives the node's processes. Clones are handles to the same disk.
#[derive(Clone)]
pub struct Drive(Rc<RefCell<DriveState>>);

/// What all handles to a disk share.
pub(crate) struct DriveState {
    shared: Rc<Shared>,
    /// The number of the machine that has the disk.
    machine: usize,
    random: Random,
    profile: DiskProfile,
    counts: DiskCounts,
    device: Device,
    /// The file of each segment, as an index into the device's files.
    segments: BTreeMap<(LogKind, SegmentId), usize>,
    /// Files of segments that were given back. The same log can use them again.
    free_files: Vec<(LogKind, usize)>,
    /// The ids of the logs, once they are recorded on the disk.
    recorded_ids: Option<LogIds>,
    /// The id that the log keeps after the disk was emptied.
    claimed_log: Option<LogId>,
    /// The ids of the logs that the current process uses.
    current_ids: LogIds,
    /// Whether a marker on the disk says that all of the state is here.
    has_all_state: bool,
    /// Whether a marker on the disk says that some of the state was lost, and is being copied from other
    /// nodes.
    has_lost_state: bool,
    /// Whether a marker on the disk says that the embedded database is given up. The next process then begins
    /// an empty one.
    is_given_up: bool,
    /// The slow jobs that the node's helper has under way: see the module `helper`.
    chores: VecDeque<Chore>,
    /// The number of reads and writes that were started.
    started: u64,
    database: DatabaseFiles,
    /// The embedded database's files that were given up, until all of the state is here again.
    aside: Option<DatabaseFiles>,
}

/// The ids of a node's two logs.
#[derive(Clone, Copy)]
struct LogIds {
    log: LogId,
    state_log: LogId,
}

impl Drive {
    /// Creates the empty disk of a machine. The machine is woken whenever an operation completes.
    #[must_use]
    pub fn new(shared: Rc<Shared>, machine: usize, seed: u64, profile: DiskProfile) -> Self {
        let random = Random::new(seed, Concern::Disk, machine as u64);
        Self(Rc::new(RefCell::new(DriveState {
            shared,
            machine,
            random,
            profile,
            counts: DiskCounts::default(),
            device: Device::default(),
            segments: BTreeMap::new(),
            free_files: Vec::new(),
            recorded_ids: None,
            claimed_log: None,
            current_ids: LogIds { log: LogId(0), state_log: LogId(0) },
            has_all_state: false,
            has_lost_state: false,
            is_given_up: false,
            chores: VecDeque::new(),
            started: 0,
            database: DatabaseFiles::new(machine),
            aside: None,
        })))
    }

    /// Changes how the disk behaves from now on.
    pub fn set_profile(&self, profile: DiskProfile) {
        self.0.borrow_mut().profile = profile;
    }

    /// Counts of what happened to the disk.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        self.0.borrow().counts
    }

    /// Passes every key and value of the embedded database to `visit`. Returns the position up to which the
    /// log is folded into them.
    pub(crate) fn visit_stored(&self, visit: impl FnMut(&Key, &Arc<[u8]>)) -> SeqNum {
        self.0.borrow().database.visit_stored(visit)
    }

    /// Whether the helper is writing the marker which says that all of the state is here.
    pub(crate) fn is_completing_copy(&self) -> bool {
        self.0.borrow().chores.iter().any(Chore::marks_all_state)
    }

    /// Ends the node's process.
    pub fn crash(&self, crash: Crash) {
        let mut inner = self.0.borrow_mut();
        let now = inner.shared.now();
        inner.finish_until(now);
        let DriveState { device, random, counts, .. } = &mut *inner;
        device.crash(crash, random, counts);
        inner.crash_chores();
        let DriveState { database, random, .. } = &mut *inner;
        database.crash(random);
    }

    /// Reads back what is there, for the next process.
    ///
    /// # Errors
    /// Something that was durable is missing. No crash may cause that.
    pub fn open(
        &self,
        config: &RoleConfig,
        registry: Box<dyn Registry>,
    ) -> Result<NodeParts<SimDisk>, NodeError> {
        let mut inner = self.0.borrow_mut();
        inner.current_ids = match inner.recorded_ids {
            Some(ids) => ids,
            None => {
                let log = inner.claimed_log.unwrap_or(LogId(inner.random.draw()));
                LogIds { log, state_log: LogId(inner.random.draw()) }
            }
        };

        let ids = inner.current_ids;
        let log = inner.recover(LogKind::Log, config.log(ids.log), |_| {})?;
        let mut puts = PutReader::default();
        let state_config = config.state_log(ids.state_log);
        let state_log = inner.recover(LogKind::StateLog, state_config, |batch| puts.take(batch))?;
        let puts = puts.finish()?;

        inner.replace_given_up_database();
        let (has_all_state, has_lost_state, has_aside) =
            (inner.has_all_state, inner.has_lost_state, inner.aside.is_some());
        drop(inner);
        if has_lost_state {
            registry.mark_lost();
        }

        let aside = || Box::new(SimDatabase::aside(self.clone())) as Box<dyn KeyValue>;
        let lost_state = has_lost_state.then(|| LostState { old_database: has_aside.then(aside) });
        let disk = SimDisk { drive: self.clone() };
        let helper = Box::new(SimHelper::new(self.clone(), registry));
        let database = Box::new(SimDatabase::new(self.clone()));

        Ok(NodeParts { disk, helper, database, log, state_log, puts, has_all_state, lost_state })
    }
}

impl DriveState {
    /// Begins a new embedded database if the old one was given up.
    fn replace_given_up_database(&mut self) {
        if !self.has_lost_state {
            self.aside = None;
        }
        if std::mem::take(&mut self.is_given_up) {
            (self.has_all_state, self.has_lost_state) = (false, true);
            self.aside =
                Some(std::mem::replace(&mut self.database, DatabaseFiles::new(self.machine)));
        }
    }

    /// Reads a log back from its segments, and passes each batch to `visit`.
    fn recover(
        &mut self,
        which: LogKind,
        config: LogConfig,
        mut visit: impl FnMut(&Batch<'_>),
    ) -> Result<OpenedLog<usize>, NodeError> {
        let corrupt = |source| NodeError::Corrupt { path: PathBuf::from("simulated"), source };
        let of_log = (which, SegmentId(0))..=(which, SegmentId(u64::MAX));
        let found: Vec<(SegmentId, usize)> =
            self.segments.range(of_log).map(|((_, id), file)| (*id, *file)).collect();

        let mut scan = Scan::new(config);
        let size = usize::try_from(config.segment_bytes).unwrap_or(usize::MAX);
        let mut bytes = Vec::new();
        for (id, file) in &found {
            // The new process assumes that everything it reads is flushed. So it first flushes what an
            // earlier process has written.
            self.device.files[*file].sync();
            self.device.files[*file].read_whole(size, &mut bytes);
            scan.segment(*id, &bytes, &mut visit).map_err(corrupt)?;
        }

        let recovered = scan.finish().map_err(corrupt)?;
        if self.recorded_ids.is_some() && recovered.is_empty() {
            let what = "the disk was in use, and holds no segment".to_owned();
            return Err(corrupt(CorruptError { segment: SegmentId(1), offset: 0, what }));
        }

        Ok(self.resume(which, config, recovered, &found))
    }

    /// Opens a log that was read back. It goes on in the segment in which it ends.
    fn resume(
        &mut self,
        which: LogKind,
        config: LogConfig,
        recovered: Recovered,
        found: &[(SegmentId, usize)],
    ) -> OpenedLog<usize> {
        let current = recovered.segment();
        let mut segments = Vec::new();
        for (id, file) in found {
            if *id < current {
                segments.push(Segment { id: *id, file: *file, direct: true });
            } else if *id > current {
                self.recycle(which, *id);
            }
        }

        let file = self.prepare(which, current);
        segments.push(Segment { id: current, file, direct: true });
        OpenedLog { log: Log::resume(config, recovered), segments }
    }

    /// Whether there is no file for a segment, and no room for a new one.
    fn lacks_room(&self, which: LogKind, id: SegmentId) -> bool {
        self.profile.full
            && !self.segments.contains_key(&(which, id))
            && self.free_file(which).is_none()
    }

    /// The index in `free_files` of a file that this log can use again.
    fn free_file(&self, which: LogKind) -> Option<usize> {
        self.free_files.iter().position(|(log, _)| *log == which)
    }

    /// The file of a segment: the one that is there, one that is free, or a new one.
    fn prepare(&mut self, which: LogKind, id: SegmentId) -> usize {
        if let Some(file) = self.segments.get(&(which, id)) {
            return *file;
        }

        let file = match self.free_file(which) {
            Some(index) => self.free_files.swap_remove(index).1,
            None => {
                self.device.files.push(File::default());
                self.device.files.len() - 1
            }
        };

        self.segments.insert((which, id), file);
        file
    }

    /// Gives the file of a segment back.
    fn recycle(&mut self, which: LogKind, id: SegmentId) {
        if let Some(file) = self.segments.remove(&(which, id)) {
            self.free_files.push((which, file));
        }
    }

    /// Draws how much longer than usual an operation takes, in ns.
    fn slowness(&mut self, delay: RareDelay) -> u64 {
        let slowness = self.random.delay(delay);
        self.counts.slow += u64::from(slowness.is_some());
        slowness.unwrap_or(0)
    }

    /// Starts a read or write. The operation completes after a random time.
    fn start(&mut self, token: u64, effect: Effect, buffer: AlignedBuffer) {
        self.started += 1;
        let usual_ns = self.random.within(self.profile.usual_ns.clone());
        let ready_at = self.shared.now() + usual_ns + self.slowness(self.profile.slow);
        self.shared.wake(ready_at, self.machine);
        self.device.under_way.push(Op { ready_at, serial: self.started, token, effect, buffer });
    }

    /// Carries out the reads and writes that the device has done by now.
    fn finish_until(&mut self, now: u64) {
        while let Some(op) = self.device.next_ready(now) {
            let done = self.finish(op);
            self.device.done.push_back(done);
        }
    }

    fn finish(&mut self, op: Op) -> DiskDone {
        let fails =
            matches!(op.effect, Effect::Write { .. }) && self.random.chance(self.profile.fails);
        self.counts.failed += u64::from(fails);
        self.device.finish(op, fails, &mut self.random)
    }
}

/// The disk as one process of its node uses it.
pub struct SimDisk {
    drive: Drive,
}

impl Disk for SimDisk {
    type File = usize;

    fn write(
        &mut self,
        file: &usize,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        durable: bool,
        token: u64,
    ) {
        let mut inner = self.drive.0.borrow_mut();
        inner.counts.writes += 1;
        inner.start(token, Effect::Write { file: *file, offset, len, durable }, buffer);
    }

    fn read(&mut self, file: &usize, offset: u64, buffer: AlignedBuffer, len: usize, token: u64) {
        let mut inner = self.drive.0.borrow_mut();
        inner.start(token, Effect::Read { file: *file, offset, len }, buffer);
    }

    fn next_done(&mut self) -> Option<DiskDone> {
        let mut inner = self.drive.0.borrow_mut();
        let now = inner.shared.now();
        inner.finish_until(now);
        inner.device.done.pop_front()
    }
}

#[cfg(test)]
mod tests;

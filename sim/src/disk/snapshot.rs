//! Snapshots of a simulated disk.

use std::collections::BTreeMap;

use halfmoon_log::{LogId, SegmentId};
use halfmoon_meta::recover::Holdings;
use halfmoon_storage::{LogKind, NodeParts};
use halfmoon_wire::SeqNum;

use super::database::DatabaseFiles;
use super::device::File;
use super::{Crash, Drive, LogIds, SimDisk};

/// What a disk has had at one moment.
#[derive(Default)]
pub(crate) struct DiskSnapshot {
    files: Vec<File>,
    segments: BTreeMap<(LogKind, SegmentId), usize>,
    free_files: Vec<(LogKind, usize)>,
    recorded_ids: Option<LogIds>,
    has_all_state: bool,
    has_lost_state: bool,
    is_given_up: bool,
    database: DatabaseFiles,
    aside: Option<DatabaseFiles>,
}

impl Drive {
    pub(crate) fn snapshot(&self) -> DiskSnapshot {
        let inner = self.0.borrow();
        DiskSnapshot {
            files: inner.device.files.clone(),
            segments: inner.segments.clone(),
            free_files: inner.free_files.clone(),
            recorded_ids: inner.recorded_ids,
            has_all_state: inner.has_all_state,
            has_lost_state: inner.has_lost_state,
            is_given_up: inner.is_given_up,
            database: inner.database.clone(),
            aside: inner.aside.clone(),
        }
    }

    pub(crate) fn has_all_state(&self) -> bool {
        self.0.borrow().has_all_state
    }

    /// What a node reports that has read these parts back.
    pub(crate) fn holdings(&self, parts: &NodeParts<SimDisk>) -> Holdings {
        let (log, state_log) = (&parts.log.log, &parts.state_log.log);
        let progress = halfmoon_storage::progress(log, state_log, SeqNum::ZERO);
        let has_all_state = self.has_all_state();
        Holdings { log: log.config().id.0, has_all_state, is_old: false, progress }
    }

    /// Replaces the contents of a disk whose node is down. They are as if power had failed at the snapshot.
    pub(crate) fn restore(&self, snapshot: DiskSnapshot) {
        let mut inner = self.0.borrow_mut();
        inner.device.files = snapshot.files;
        inner.segments = snapshot.segments;
        inner.free_files = snapshot.free_files;
        inner.recorded_ids = snapshot.recorded_ids;
        inner.has_all_state = snapshot.has_all_state;
        inner.has_lost_state = snapshot.has_lost_state;
        inner.is_given_up = snapshot.is_given_up;
        inner.database = snapshot.database;
        inner.aside = snapshot.aside;
        drop(inner);
        self.crash(Crash::Power);
    }

    /// Empties an old disk. Its node has lost the state, and its next log has this id.
    pub(crate) fn empty(&self, log: LogId) {
        let database = DatabaseFiles::new(self.0.borrow().machine);
        self.restore(DiskSnapshot { has_lost_state: true, database, ..DiskSnapshot::default() });
        self.0.borrow_mut().claimed_log = Some(log);
    }
}

//! Measures the room on the disk. That has a thread of its own, because the helper may be busy for seconds,
//! and a disk fills in that time.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use super::HelperWork;
use crate::NodeError;
use crate::host::DiskRoom;
use crate::limits::{IDLE_LOOK_EVERY, ROOM_CHECK_EVERY, ROOM_PER_CHECK_MAX_BYTES};
use crate::reserve::Reserve;
use crate::segment_dir::SegmentDir;

/// The handle of the thread, which ends when this is dropped.
pub(super) struct RoomGauge {
    last: Arc<Mutex<Option<DiskRoom>>>,
    _alive: Sender<()>,
}

impl RoomGauge {
    pub(super) fn start(work: &HelperWork) -> Result<Self, NodeError> {
        let (path, reserve) = (work.directory.path("log"), work.reserve.clone());
        let dirs = [work.log_dir.clone(), work.state_dir.clone()];
        let last = Arc::new(Mutex::new(measure(&path, &reserve, &dirs)));

        let ((alive, ended), shared, name) = (channel(), last.clone(), "storage-room");
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let mut pause = ROOM_CHECK_EVERY;
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let found = measure(&path, &reserve, &dirs);
                let checks = found.map_or(0, |found| found.free_bytes / ROOM_PER_CHECK_MAX_BYTES);
                pause = ROOM_CHECK_EVERY.mul_f64(checks.max(1) as f64).min(IDLE_LOOK_EVERY);
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = found;
            }
        });
        thread.map_err(|source| NodeError::Thread { name, source })?;
        Ok(Self { last, _alive: alive })
    }

    pub(super) fn read(&self) -> Option<DiskRoom> {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` if the file system tells no size.
fn measure(path: &Path, reserve: &Reserve, dirs: &[SegmentDir; 2]) -> Option<DiskRoom> {
    // The files come first. If one is deleted meanwhile, its room is not missed.
    let (reserved, pools) = (reserve.held_bytes(), dirs.each_ref().map(SegmentDir::pool_bytes));
    let found = rustix::fs::statvfs(path).ok().filter(|found| found.f_blocks > 0)?;
    Some(DiskRoom {
        total_bytes: found.f_blocks.checked_mul(found.f_frsize)?,
        free_bytes: crate::room_of(&found)?,
        held_bytes: reserved + pools.iter().map(|(_, further)| further).sum::<u64>(),
        pooled_bytes: pools.map(|(next, _)| next),
    })
}

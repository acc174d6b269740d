//! The simulated helper of a storage node. The helper does the *chores*, the jobs that may block in a real
//! node: it prepares and takes back segment files, looks up peers, and writes the markers that say whether
//! all of the state is on the disk. Each chore takes a short time.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use halfmoon_log::SegmentId;
use halfmoon_storage::{DiskRoom, Fill, Helper, HelperEvent, LogKind, NodeError, Segment};
use halfmoon_wire::{Epoch, NodeId};

use super::{Drive, DriveState};
use crate::time::MICRO;

/// The metadata store, as a helper uses it. Each call is carried out at once.
pub trait Registry {
    /// The address of a storage node.
    fn find(&self, node: NodeId) -> Option<SocketAddr>;

    /// Notes that the helper's node has copied the state. Returns whether that worked.
    fn mark_copied(&self) -> bool;

    /// Notes that the helper's node has lost some of the state. Returns whether that worked.
    fn mark_lost(&self) -> bool;

    /// Notes that the helper's node has ended a refill that began in this epoch. Returns whether that worked.
    fn mark_refilled(&self, began_in: Epoch) -> bool;
}

/// Duration of a chore, in ns.
const CHORE_NS: RangeInclusive<u64> = 50 * MICRO..=3000 * MICRO;

/// The size of a disk.
const TOTAL_BYTES: u64 = 1 << 30;
/// The free bytes of a full disk: a mild, a severe and a dire shortage. Folds have room in each.
const FULL_FREE_BYTES: [u64; 3] = [100 << 20, 36 << 20, 20 << 20];
/// A full disk goes from one of these to the next after so many writes.
const WRITES_PER_DEGREE: u64 = 64;

/// A chore under way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chore {
    ready_at: u64,
    task: Task,
}

impl Chore {
    /// Whether the chore writes the marker that all of the state is here.
    pub(super) const fn marks_all_state(&self) -> bool {
        matches!(self.task, Task::MarkAllState)
    }
}

/// What a chore does.
#[derive(Clone, Copy, Debug)]
enum Task {
    /// Prepares the file of a segment.
    Prepare(LogKind, SegmentId),
    /// Gives the file of a segment back.
    Recycle(LogKind, SegmentId),
    /// Looks up the address of a storage node.
    Find(NodeId),
    /// Writes the marker that all of the state is here.
    MarkAllState,
    /// Writes the marker that the embedded database is given up.
    GiveUpState,
    /// Tells the metadata store of a refill that began in this epoch.
    MarkRefilled(Epoch),
}

/// The helper of one process of a node.
pub(crate) struct SimHelper {
    drive: Drive,
    registry: Box<dyn Registry>,
}

impl SimHelper {
    pub(super) fn new(drive: Drive, registry: Box<dyn Registry>) -> Self {
        Self { drive, registry }
    }

    /// Starts a chore. Chores are done one after another.
    fn start(&mut self, task: Task) -> Result<(), NodeError> {
        let mut inner = self.drive.0.borrow_mut();
        let last_ready_at = inner.chores.back().map_or(0, |chore| chore.ready_at);
        let ready_at = last_ready_at.max(inner.shared.now() + inner.random.within(CHORE_NS));
        inner.shared.wake(ready_at, inner.machine);
        inner.chores.push_back(Chore { ready_at, task });
        Ok(())
    }
}

impl Helper<usize> for SimHelper {
    fn prepare(&mut self, which: LogKind, id: SegmentId, _: Fill) -> Result<(), NodeError> {
        self.start(Task::Prepare(which, id))
    }

    fn recycle(&mut self, which: LogKind, id: SegmentId) -> Result<(), NodeError> {
        self.start(Task::Recycle(which, id))
    }

    fn room(&self) -> Option<DiskRoom> {
        let inner = self.drive.0.borrow();
        let degree = (inner.counts.writes / WRITES_PER_DEGREE) as usize % FULL_FREE_BYTES.len();
        let free_bytes = if inner.profile.full { FULL_FREE_BYTES[degree] } else { TOTAL_BYTES };
        Some(DiskRoom { total_bytes: TOTAL_BYTES, free_bytes, ..DiskRoom::default() })
    }

    fn find(&mut self, node: NodeId) -> Result<(), NodeError> {
        self.start(Task::Find(node))
    }

    fn next(&mut self) -> Option<HelperEvent<usize>> {
        let mut inner = self.drive.0.borrow_mut();
        let now = inner.shared.now();
        while inner.chores.front().is_some_and(|chore| chore.ready_at <= now) {
            let Some(Chore { task, .. }) = inner.chores.pop_front() else { break };
            match task {
                Task::Prepare(which, id) if inner.lacks_room(which, id) => {
                    inner.counts.full += 1;
                    let path = PathBuf::from("simulated");
                    return Some(HelperEvent::NoRoom(which, NodeError::Full { path }));
                }
                Task::Prepare(which, id) => {
                    let file = inner.prepare(which, id);
                    let segment = Segment { id, file, direct: true };
                    return Some(HelperEvent::Prepared(which, segment));
                }
                Task::Recycle(which, id) => inner.recycle(which, id),
                Task::Find(node) => {
                    return Some(HelperEvent::PeerAddress {
                        node,
                        address: self.registry.find(node),
                    });
                }
                Task::MarkAllState => {
                    (inner.has_all_state, inner.has_lost_state) = (true, false);
                    let in_metadata_store = self.registry.mark_copied();
                    return Some(HelperEvent::StateRecorded { in_metadata_store });
                }
                Task::MarkRefilled(began_in) if self.registry.mark_refilled(began_in) => {}
                Task::MarkRefilled(_) => return Some(HelperEvent::RefillUnrecorded),
                Task::GiveUpState => {
                    let is_noted = self.registry.mark_lost();
                    inner.is_given_up |= is_noted;
                    return Some(HelperEvent::StateGivenUp { is_given_up: is_noted });
                }
            }
        }

        None
    }

    fn record_logs(&mut self) -> Result<(), NodeError> {
        let mut inner = self.drive.0.borrow_mut();
        inner.recorded_ids = Some(inner.current_ids);
        Ok(())
    }

    fn record_all_state(&mut self) -> Result<(), NodeError> {
        self.start(Task::MarkAllState)
    }

    fn record_refill(&mut self, began_in: Epoch) -> Result<(), NodeError> {
        self.start(Task::MarkRefilled(began_in))
    }

    fn give_up_state(&mut self) -> Result<(), NodeError> {
        self.start(Task::GiveUpState)
    }
}

impl DriveState {
    /// Drops the chores of a process that has crashed. The first few of them may still have taken effect.
    pub(super) fn crash_chores(&mut self) {
        for Chore { task, .. } in std::mem::take(&mut self.chores) {
            if self.random.chance(500_000) {
                return;
            }
            match task {
                Task::Prepare(which, id) if self.lacks_room(which, id) => {}
                Task::Prepare(which, id) => drop(self.prepare(which, id)),
                Task::Recycle(which, id) => self.recycle(which, id),
                // These have left nothing on the disk.
                Task::Find(_) | Task::GiveUpState | Task::MarkRefilled(_) => {}
                // The marker is written before the metadata store is told.
                Task::MarkAllState => (self.has_all_state, self.has_lost_state) = (true, false),
            }
        }
    }
}

//! The helper thread does slow work that no append waits for: it prepares and recycles segment files, looks
//! up the addresses of peers, and records whether the node has all of the state.

mod gauge;
mod queue;

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use halfmoon_log::SegmentId;
use halfmoon_meta::{MetaStore, cluster, nodes};
use halfmoon_transport::Wake;
use halfmoon_wire::{Epoch, NodeId, Role};

use crate::NodeError;
use crate::data_dir::{DataDir, Identity};
use crate::host::{DiskRoom, Fill, Helper, HelperEvent, LogKind, Segment};
use crate::limits::FILL_PAUSE;
use crate::repair;
use crate::reserve::Reserve;
use crate::segment_dir::SegmentDir;
use crate::state::give_up;
use gauge::RoomGauge;
use queue::{DueBytes, TaskQueue};

/// A task for the helper thread.
enum Task {
    Prepare(LogKind, SegmentId, Fill),
    Recycle(LogKind, SegmentId),
    FreeRoom,
    Find(NodeId),
    RecordAllState,
    RecordRefill(Epoch),
    GiveUpState,
    RemoveOldStore,
}

/// The handle of the thread. Only a few tasks wait at a time: one segment to prepare for each log, the
/// segments that were dropped, and one or two others.
pub(crate) struct HelperThread {
    tasks: Option<Sender<Task>>,
    due: Arc<DueBytes>,
    gauge: RoomGauge,
    reserve: Reserve,
    /// Whether a [`Task::FreeRoom`] waits.
    is_freeing: Arc<AtomicBool>,
    events: Receiver<HelperEvent<Arc<File>>>,
    thread: Option<JoinHandle<()>>,
    directory: DataDir,
    /// The identity of a new directory. It is written once both logs have begun, so a directory with an
    /// identity has logs.
    unwritten_identity: Option<Identity>,
}

/// What the helper thread works on.
pub(crate) struct HelperWork {
    pub(crate) directory: DataDir,
    pub(crate) identity: Identity,
    /// The segments of the log.
    pub(crate) log_dir: SegmentDir,
    /// The segments of the state log.
    pub(crate) state_dir: SegmentDir,
    pub(crate) reserve: Reserve,
    pub(crate) meta: Arc<dyn MetaStore>,
}

impl HelperThread {
    /// Starts the thread. `is_new` says whether the directory has no identity yet.
    pub(crate) fn start(
        mut work: HelperWork,
        is_new: bool,
        wake: Arc<dyn Wake>,
    ) -> Result<Self, NodeError> {
        let (tasks, task_receiver) = channel::<Task>();
        let due = Arc::<DueBytes>::default();
        let mut queue = TaskQueue::new(task_receiver, due.clone());
        let (event_sender, events) = channel();
        let directory = work.directory.clone();
        let unwritten_identity = is_new.then_some(work.identity);
        work.reserve.hold();
        let (gauge, reserve) = (RoomGauge::start(&work)?, work.reserve.clone());
        let is_freeing = Arc::<AtomicBool>::default();
        let is_asked = is_freeing.clone();

        let thread = std::thread::Builder::new()
            .name("storage-helper".to_owned())
            .spawn(move || {
                while let Some(task) = queue.take() {
                    if matches!(task, Task::FreeRoom) {
                        is_asked.store(false, Ordering::Relaxed);
                    }
                    let Some(event) = work.carry_out(task, &mut queue) else { continue };
                    if event_sender.send(event).is_err() {
                        return;
                    }
                    wake.wake();
                }
            })
            .map_err(|source| NodeError::Thread { name: "storage-helper", source })?;

        let (tasks, thread) = (Some(tasks), Some(thread));
        Ok(Self {
            tasks,
            due,
            gauge,
            reserve,
            is_freeing,
            events,
            thread,
            directory,
            unwritten_identity,
        })
    }

    fn send_task(&self, task: Task) -> Result<(), NodeError> {
        let is_sent = self.tasks.as_ref().is_some_and(|tasks| tasks.send(task).is_ok());
        if is_sent {
            return Ok(());
        }
        let source = io::Error::from(io::ErrorKind::BrokenPipe);
        Err(NodeError::Thread { name: "storage-helper", source })
    }
}

impl Helper<Arc<File>> for HelperThread {
    fn prepare(&mut self, log: LogKind, id: SegmentId, fill: Fill) -> Result<(), NodeError> {
        self.send_task(Task::Prepare(log, id, fill))
    }

    fn set_due(&mut self, log: LogKind, ready_bytes: u64) {
        self.due.set(log, ready_bytes);
    }

    fn recycle(&mut self, log: LogKind, id: SegmentId) -> Result<(), NodeError> {
        self.send_task(Task::Recycle(log, id))
    }

    fn room(&self) -> Option<DiskRoom> {
        self.gauge.read()
    }

    fn set_short(&mut self, is_short: bool) -> Result<(), NodeError> {
        self.reserve.set_needed(is_short);
        let must_free = is_short && self.room().is_some_and(|room| room.held_bytes > 0);
        if must_free && !self.is_freeing.swap(true, Ordering::Relaxed) {
            self.send_task(Task::FreeRoom)?;
        }
        Ok(())
    }

    fn find(&mut self, node: NodeId) -> Result<(), NodeError> {
        self.send_task(Task::Find(node))
    }

    fn record_all_state(&mut self) -> Result<(), NodeError> {
        self.send_task(Task::RecordAllState)
    }

    fn record_refill(&mut self, began_in: Epoch) -> Result<(), NodeError> {
        self.send_task(Task::RecordRefill(began_in))
    }

    fn give_up_state(&mut self) -> Result<(), NodeError> {
        self.send_task(Task::GiveUpState)
    }

    fn remove_old_store(&mut self) -> Result<(), NodeError> {
        self.send_task(Task::RemoveOldStore)
    }

    fn next(&mut self) -> Option<HelperEvent<Arc<File>>> {
        self.events.try_recv().ok()
    }

    fn record_logs(&mut self) -> Result<(), NodeError> {
        match self.unwritten_identity.take() {
            Some(identity) => self.directory.set_identity(&identity),
            None => Ok(()),
        }
    }
}

impl Drop for HelperThread {
    fn drop(&mut self) {
        self.tasks = None;
        if let Some(thread) = self.thread.take() {
            // The thread ends once its queue is empty. If it panicked, there is nowhere left to report that.
            thread.join().ok();
        }
    }
}

impl HelperWork {
    fn carry_out(&mut self, task: Task, queue: &mut TaskQueue) -> Option<HelperEvent<Arc<File>>> {
        match task {
            Task::Prepare(log, id, fill) => Some(match self.prepare(log, id, fill, queue) {
                Ok(segment) => HelperEvent::Prepared(log, segment),
                Err(error @ NodeError::Full { .. }) => HelperEvent::NoRoom(log, error),
                Err(error) => HelperEvent::Failed(error),
            }),
            Task::Recycle(log, id) => self.dir(log).recycle(id).err().map(HelperEvent::Failed),
            Task::FreeRoom => self.free_room().err().map(HelperEvent::Failed),
            Task::Find(node) => Some(self.find(node)),
            Task::RecordAllState => Some(self.record_all_state()),
            Task::RecordRefill(began_in) => {
                let error =
                    cluster::mark_refilled(&*self.meta, self.identity.node, began_in).err()?;
                error.log("the metadata store cannot record yet that the state is refilled");
                Some(HelperEvent::RefillUnrecorded)
            }
            Task::RemoveOldStore => {
                repair::remove_old_store(&self.directory).err().map(HelperEvent::Failed)
            }
            Task::GiveUpState => Some(self.give_up_state()),
        }
    }

    fn free_room(&self) -> Result<(), NodeError> {
        self.reserve.release();
        self.log_dir.shrink_pool()?;
        self.state_dir.shrink_pool()
    }

    fn dir(&self, log: LogKind) -> &SegmentDir {
        match log {
            LogKind::Log => &self.log_dir,
            LogKind::StateLog => &self.state_dir,
        }
    }

    /// Prepares a segment. If the disk is full, this releases the reserved room (`reserve.rs`) or takes a
    /// free file of the other log, and tries again. A node cannot work unless both logs have room.
    fn prepare(
        &self,
        log: LogKind,
        id: SegmentId,
        fill: Fill,
        queue: &mut TaskQueue,
    ) -> Result<Segment<Arc<File>>, NodeError> {
        self.reserve.hold();
        let dir = self.dir(log);
        let other_dir = match log {
            LogKind::Log => &self.state_dir,
            LogKind::StateLog => &self.log_dir,
        };

        let result = dir.prepare_slowly(id, fill, self.reserve.room_to_leave(), |file, filled| {
            if queue.may_pause(log, filled) {
                // Otherwise, the zeros would gather in the cache of the device, and a flush of the log would
                // have to write all of them.
                file.sync_data()?;
                queue.pause(log, filled, FILL_PAUSE);
            }
            Ok(())
        });
        if !matches!(result, Err(NodeError::Full { .. })) {
            return result;
        }
        if self.reserve.release() || dir.take_free_file(id, other_dir) {
            return dir.prepare(id, self.reserve.room_to_leave());
        }
        result
    }

    fn find(&self, node: NodeId) -> HelperEvent<Arc<File>> {
        let found = nodes::find(&*self.meta, Role::Storage, node).unwrap_or_else(|error| {
            error.log(&format!("the address of storage node {node} cannot be looked up"));
            None
        });
        HelperEvent::PeerAddress { node, address: found.map(|entry| entry.address) }
    }

    /// Records that the node has all of the state: first in its directory, and then in the metadata store. In
    /// the other order, a crash in between could make a node that has repaired its state copy it again.
    fn record_all_state(&mut self) -> HelperEvent<Arc<File>> {
        if !self.identity.has_all_state {
            self.identity.has_all_state = true;
            self.identity.has_lost_state = false;
            let written = self.directory.set_identity(&self.identity);
            if let Err(error) = written.and_then(|()| repair::remove_old_store(&self.directory)) {
                return HelperEvent::Failed(error);
            }
        }

        let recorded = cluster::mark_copied(&*self.meta, self.identity.node);
        if let Err(error) = &recorded {
            error.log("the metadata store cannot record yet that the state is copied");
        }
        HelperEvent::StateRecorded { in_metadata_store: recorded.is_ok() }
    }

    /// Records that the node gives up its damaged store: first in the metadata store, and then in its
    /// directory. If the metadata store refuses, the node keeps its store.
    fn give_up_state(&self) -> HelperEvent<Arc<File>> {
        let node = self.identity.node;
        if let Err(error) = cluster::mark_lost(&*self.meta, node) {
            tracing::debug!(%node, %error, "the state cannot be copied again yet");
            return HelperEvent::StateGivenUp { is_given_up: false };
        }

        let path = self.directory.path("store");
        match give_up(&path) {
            Ok(()) => HelperEvent::StateGivenUp { is_given_up: true },
            Err(error) => HelperEvent::Failed(NodeError::directory("write", &path)(error)),
        }
    }
}

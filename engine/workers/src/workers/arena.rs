//! The memory that the engine shares with one worker: the worker's *arena*. Large values lie in its buffers.

use std::fmt;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_channel::limits::ARENA_BYTES_DEFAULT;
use halfmoon_channel::{AllocError, Buffer};
use halfmoon_host::{Arena, LentBuffer};

use super::Workers;
use crate::pool::WorkerId;

/// A handle to one worker's arena. It may outlive the worker.
pub(super) struct WorkerArena {
    workers: Rc<Workers>,
    worker: WorkerId,
}

impl Workers {
    /// Limits the size of all arenas in which values land. An RDMA adapter locks a whole arena from its first
    /// value to the end of its worker. `None`: the lanes lock nothing.
    pub fn limit_locked_arenas(&self, max_bytes: Option<usize>) {
        self.locked_max_bytes.set(max_bytes);
    }
}

impl WorkerArena {
    pub(super) const fn new(workers: Rc<Workers>, worker: WorkerId) -> Self {
        Self { workers, worker }
    }
}

impl Arena for WorkerArena {
    fn lend(&self, len: usize) -> Option<Result<LentBuffer, AllocError>> {
        let mut processes = self.workers.processes.borrow_mut();
        let process = processes.get_mut(&self.worker)?;
        let region = process.region?;
        let buffer = match process.channel.alloc(len) {
            Ok(buffer) => buffer,
            Err(error) => return Some(Err(error)),
        };
        Some(Ok(LentBuffer { buffer, region, memory: process.channel.region() }))
    }

    fn admit_landing(&self) -> bool {
        let Some(budget_bytes) = self.workers.locked_max_bytes.get() else { return true };
        let mut processes = self.workers.processes.borrow_mut();
        let locked = processes.values().filter(|process| process.is_arena_locked).count();
        processes.get_mut(&self.worker).is_none_or(|process| {
            process.is_arena_locked |= locked < budget_bytes / ARENA_BYTES_DEFAULT;
            process.is_arena_locked
        })
    }

    fn count_copy(&self, len: usize) {
        self.workers.count_copy(len);
    }

    fn free(&self, buffer: Buffer) {
        if let Some(process) = self.workers.processes.borrow_mut().get_mut(&self.worker)
            && let Err(error) = process.channel.free(buffer)
        {
            tracing::error!(%error, "a state buffer was freed twice");
        }
    }

    fn release(&self, buffer: Buffer) {
        self.workers.metrics.value_buffers_lent.fetch_sub(1, Ordering::Relaxed);
        let released = {
            let mut processes = self.workers.processes.borrow_mut();
            let process = processes.get_mut(&self.worker).filter(|process| !process.is_killed);
            process.map_or(Ok(()), |process| process.channel.release(buffer))
        };
        if let Err(error) = released {
            self.workers.kill_broken(self.worker, &error);
        }
    }

    fn kill_broken(&self, error: &dyn fmt::Display) {
        self.workers.kill_broken(self.worker, error);
    }
}

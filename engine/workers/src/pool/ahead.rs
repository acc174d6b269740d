//! Rule P13, for versions that are about to be deployed.

use std::time::Duration;

use halfmoon_host::{DEPTH_MAX, NextVersion};
use halfmoon_wire::broken;

use super::{Pool, Worker, WorkerId, WorkerState};

/// A worker is in use until it has been idle for this long.
const IN_USE_FOR: Duration = Duration::from_secs(10);
/// The places that further workers of the next version leave free, so that callees wait for none of them.
const LEFT_FREE: usize = DEPTH_MAX / 2;

impl Worker {
    fn is_of(&self, next: &NextVersion) -> bool {
        self.version == next.version
            && self.namespace == next.namespace
            && self.state != WorkerState::Stopping
    }
}

impl Pool {
    /// The number of workers that a version needs before it is deployed.
    #[must_use]
    pub fn needed_by(&self, next: &NextVersion) -> usize {
        let is_in_use = |worker: &&Worker| match worker.state {
            WorkerState::Busy(_) => true,
            WorkerState::Idle { since } => self.now < since + IN_USE_FOR,
            WorkerState::Starting | WorkerState::Stopping => false,
        };
        let is_replaced =
            |it: &&Worker| it.namespace == next.namespace && next.replaces.contains(&it.version);
        let in_use = self.workers.values().filter(is_replaced).filter(is_in_use).count();
        if broken!(ReleaseGetsOneWorker) { 1 } else { in_use.max(1) }
    }

    /// The workers of a version, each with whether it is ready.
    #[must_use]
    pub fn workers_of(&self, next: &NextVersion) -> Vec<(WorkerId, bool)> {
        let own = self.workers.iter().filter(|(_, worker)| worker.is_of(next));
        own.map(|(id, worker)| (*id, worker.state != WorkerState::Starting)).collect()
    }

    /// Starts some of the workers that a version lacks, and lets its idle ones count as just used.
    pub fn start_ahead(&mut self, next: &NextVersion, needed: usize) {
        for (_, worker) in self.workers.iter_mut().filter(|(_, worker)| worker.is_of(next)) {
            if let WorkerState::Idle { since } = &mut worker.state {
                *since = self.now;
            }
        }
        for count in self.workers_of(next).len()..needed {
            if count == 0 || self.workers.len() + LEFT_FREE < self.config.workers_max {
                self.spawn_in_turn(next.version, &next.namespace, false);
            }
        }
    }
}

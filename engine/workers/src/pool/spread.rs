//! Rule P8, for functions whose worker uses only one processor, and rule P9.

use std::time::Duration;

use halfmoon_channel::RunsAs;
use halfmoon_host::DEPTH_MAX;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::broken;

use super::queues::QueueKey;
use super::{Pool, Worker, WorkerId, WorkerState};

/// For how long async functions are spread after a thread of theirs was full.
const SPREAD_FOR: Duration = Duration::from_secs(5);
/// So many workers of an executable may start at a time on one processor. One that hangs holds up no other.
const STARTING_MIN: usize = 2;

impl Pool {
    /// Notes that the async functions of a binary leave their thread no rest.
    pub fn note_full_thread(&mut self, version: Version) {
        self.full_until.retain(|_, until| *until > self.now);
        self.full_until.insert(version, self.now + SPREAD_FOR);
    }

    /// Whether P8 holds for an invocation.
    pub(super) fn spreads(&self, key: &QueueKey, version: Version) -> bool {
        let is_full = || self.full_until.get(&version).is_some_and(|until| *until > self.now);
        key.interpreted || key.runs_as == RunsAs::Task && is_full()
    }

    /// The workers that run a function or will, in any state but `Stopping`.
    fn workers_for(
        &self,
        key: &QueueKey,
        version: Version,
    ) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.workers.iter().filter(move |(_, worker)| {
            worker.version == version
                && worker.state != WorkerState::Stopping
                && worker.may_run(&key.function)
        })
    }

    /// By P8, the busy worker that an invocation shares: the one that runs the fewest. `None` if none has
    /// room, or if the invocation should take an idle worker.
    pub(super) fn least_busy(&self, key: &QueueKey, version: Version) -> Option<WorkerId> {
        let (mut least, mut busy, mut has_idle) = (None, 0, false);
        for (id, worker) in self.workers_for(key, version) {
            has_idle |= matches!(worker.state, WorkerState::Idle { .. });
            if let WorkerState::Busy(assigned) = &worker.state
                && self.fits(&assigned.capacity, key)
            {
                busy += 1;
                least = least.into_iter().chain([(assigned.len(), *id)]).min();
            }
        }

        let takes_idle = has_idle
            && busy < self.config.processors
            && self.worker_shares.find(&key.root, key.depth).is_some();
        least.filter(|_| !takes_idle).map(|(_, id)| id)
    }

    /// By P8, starts a further worker after an invocation had to share one. No invocation waits for it, and
    /// no other worker makes room for it.
    pub(super) fn spawn_ahead(&mut self, key: &QueueKey, version: Version) {
        let has_room = self.workers.len() + DEPTH_MAX < self.config.workers_max;
        if has_room && self.workers_for(key, version).count() < self.config.processors {
            self.spawn_in_turn(version, key.function.namespace(), key.interpreted);
        }
    }

    /// By P9, starts a worker unless enough are starting. When one of them is ready, `schedule` runs again.
    pub(super) fn spawn_in_turn(&mut self, version: Version, namespace: &str, interpreted: bool) {
        let is_starting = |it: &&Worker| it.version == version && it.state == WorkerState::Starting;
        let starting_max = self.config.processors.max(if interpreted { 1 } else { STARTING_MIN });
        if self.workers.values().filter(is_starting).count() < starting_max
            || broken!(AllStartAtOnce)
        {
            self.spawn(version, namespace);
        }
    }
}

//! Stops what a cancelled root has left in workers: functions that go on, and processes that they have
//! started.
//!
//! A thread cannot be stopped alone. Nor is it known which invocation has started a process: if only the
//! process were killed, another invocation might take that for an answer. So the whole worker is killed,
//! once no other invocation there is in a side effect. The others are attempted again, and that does not
//! count against them.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use halfmoon_host::TreeNotes;

use super::Workers;
use super::departure::END_WITHIN;
use super::process::{RunningInvocation, WorkerProcess};
use crate::pool::WorkerId;

/// The pause between two searches for invocations of cancelled roots.
const SEARCH_EVERY: Duration = Duration::from_millis(100);
/// How long processes may take to end after their invocation. It may have killed them on its way out.
const PROCESSES_END_WITHIN: Duration = Duration::from_millis(500);
/// The most [`Unfinished`] invocations that are remembered for one worker. This is as many as it can run at
/// once.
const UNFINISHED_MAX: usize = 4096 + 64;

/// An invocation that has left its worker without a result. Processes that it has started may still run.
pub(super) struct Unfinished {
    tree: Rc<TreeNotes>,
    /// When the invocation was in the worker.
    time: Range<Duration>,
}

impl WorkerProcess {
    /// Remembers an invocation that leaves, unless it has a result.
    pub(super) fn remember_if_unfinished(&mut self, invocation: RunningInvocation) {
        if invocation.has_result {
            return;
        }
        if self.unfinished.len() == UNFINISHED_MAX {
            self.unfinished.pop_front();
        }
        let RunningInvocation { tree, began, .. } = invocation;
        self.unfinished.push_back(Unfinished { tree, time: began..self.now });
    }

    /// Whether a function of a cancelled root goes on, and is not about to notice that it has to end.
    fn runs_cancelled(&self) -> bool {
        self.invocations.values().any(|invocation| {
            let is_overdue = invocation.heard_at + END_WITHIN <= self.now;
            invocation.is_abandoned && is_overdue && invocation.tree.is_cancelled()
        })
    }
}

impl Workers {
    /// Kills the workers in which a cancelled root goes on, and those that are doomed. Call this in each
    /// turn.
    pub(super) fn stop_cancelled(&self, now: Duration) {
        if now >= self.search_cancelled_at.get() {
            self.search_cancelled(now);
        }
    }

    #[cold]
    fn search_cancelled(&self, now: Duration) {
        self.search_cancelled_at.set(now + SEARCH_EVERY);

        let mut to_kill = Vec::new();
        let mut processes = self.processes.borrow_mut();
        for (id, process) in processes.iter_mut().filter(|(_, process)| !process.is_killed) {
            let for_cancel =
                process.runs_cancelled().then_some("a cancelled invocation went on in it");
            to_kill.extend(process.doomed_for.or(for_cancel).map(|why| (*id, why)));
            process.unfinished.retain(|Unfinished { tree, time }| {
                let is_due = tree.is_cancelled() && time.end + PROCESSES_END_WITHIN <= now;
                if is_due {
                    self.spawner.look_for_descendants(*id, now - time.start, now - time.end);
                }
                // A root that is gone cannot be cancelled any more.
                !is_due && (tree.is_cancelled() || Rc::strong_count(tree) > 1)
            });
        }
        drop(processes);

        for (id, why) in to_kill {
            self.kill_shared(id, why);
        }
    }

    /// Kills a worker that has a process which a cancelled invocation may have started.
    pub(super) fn kill_for_descendant(&self, id: WorkerId) {
        self.kill_shared(id, "a process of a cancelled invocation may have gone on in it");
    }
}

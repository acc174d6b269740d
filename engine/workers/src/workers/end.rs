//! The end of worker processes.
//!
//! A process may die by itself, and the engine kills processes that break a rule or are not needed any more.
//! The sessions that had invocations in the process learn why it is gone.

use std::fmt;

use halfmoon_channel::{SendError, Slot};
use halfmoon_host::metrics::count;
use halfmoon_host::{AcquireError, WorkerLost};
use halfmoon_wire::broken;

use super::process::WorkerProcess;
use super::{Admission, Workers};
use crate::pool::WorkerId;

/// Each turn takes a limited number of messages from a worker's ring. After this many turns, the ring is
/// empty, even if it was full of the shortest messages.
const TURNS_TO_EMPTY_RING: usize = 32;

/// The most lost workers that are remembered for sessions that have yet to notice.
const LOST_WORKERS_MAX: usize = 256;

/// A worker that has ended, or is being killed.
pub(super) struct LostWorker {
    id: WorkerId,
    why: WorkerLost,
    /// The number of invocations in the worker at its end. Abandoned ones count, because they may be to
    /// blame.
    invocations: usize,
}

/// A process that has ended by itself.
pub(super) struct ExitedProcess {
    pub(super) id: WorkerId,
    pub(super) why: String,
}

impl Workers {
    /// Handles the end of a process. If the process has left messages, its sessions can take them until the
    /// next turn.
    pub(super) fn handle_exit(&self, id: WorkerId, why: String) {
        let has_left_messages = self.take_last_messages(id, &why);
        if has_left_messages {
            self.exited_with_messages.borrow_mut().push(ExitedProcess { id, why });
        } else {
            self.remove(id, why);
        }
    }

    /// Notes that a process is gone, and takes its last messages. Returns whether a session has yet to handle
    /// some of them.
    fn take_last_messages(&self, id: WorkerId, why: &str) -> bool {
        let mut processes = self.processes.borrow_mut();
        let Some(process) = processes.get_mut(&id).filter(|process| !process.is_killed) else {
            return false;
        };

        process.has_exited = true;
        self.pool.borrow_mut().close(id);
        if self.admission.get() != Admission::Nothing {
            self.report_death(id, process, why);
        }

        // Messages that the process has sent before its end still count.
        for _ in 0..TURNS_TO_EMPTY_RING {
            process.begin_turn(self.now.get());
            if self.take_messages(id, process).is_err() || !process.channel.has_request() {
                break;
            }
        }
        process.invocations.values().any(|invocation| !invocation.messages.is_empty())
    }

    /// Reports a process that has ended though the engine still needed it.
    fn report_death(&self, id: WorkerId, process: &WorkerProcess, why: &str) {
        if process.channel.lacks_thread(Slot::FIRST) {
            let error = AcquireError::Lacks(WorkerLost::NoThread.to_string());
            self.start_errors.borrow_mut().insert(process.version, error);
            return;
        }
        count(&self.metrics.workers_died_total);
        let running = process.first_invocation().map(|first| first.function.to_string());
        let invocations = process.invocations.len();
        tracing::warn!(pid = process.pid, running, invocations, "a worker died: {why}");
        self.deaths.borrow_mut().note(process.version, self.now.get());
        if invocations == 0 && process.lost_for_memory.is_none() {
            self.note_death_ahead(id, &process.label.with_last_lines(why.to_owned()));
        }

        if !process.channel.is_greeted() {
            let why =
                process.label.with_last_lines(format!("it ended before it said hello: {why}"));
            let error = match process.lost_for_memory {
                Some(_) => AcquireError::Lacks(why),
                None => AcquireError::DoesNotStart(why),
            };
            self.start_errors.borrow_mut().insert(process.version, error);
        }
    }

    /// Removes a worker whose process is gone.
    pub(super) fn remove(&self, id: WorkerId, why: String) {
        if let Some(process) = self.processes.borrow_mut().remove(&id) {
            self.withdrawn_regions.borrow_mut().extend(process.region);
            if !process.channel.is_greeted() {
                self.probes.borrow_mut().note_start(process.version, false);
            }
            if !process.is_killed {
                let has_thread = !process.channel.lacks_thread(Slot::FIRST);
                let why = if has_thread { WorkerLost::Died(why) } else { WorkerLost::NoThread };
                self.tell_sessions(id, &process, process.lost_for_memory.clone().unwrap_or(why));
            }
        }
        self.pool.borrow_mut().exited(id);
    }

    /// Ends an idle worker that is not needed any more.
    pub(super) fn stop_idle(&self, id: WorkerId) {
        if let Some(process) = self.processes.borrow_mut().get_mut(&id) {
            process.is_killed = true;
        }
        self.spawner.kill(id);
    }

    /// Ends a worker that has broken a rule.
    pub(super) fn kill_broken(&self, id: WorkerId, error: &dyn fmt::Display) {
        tracing::warn!(worker = id.0, %error, "a worker is killed");
        self.kill_because(id, WorkerLost::Broke(error.to_string()));
    }

    /// Ends a worker because of an invocation that has lost its session. So the others are not to blame. If
    /// one of them makes a side effect, the kill would put that in doubt. The worker is then only *doomed*:
    /// it gets no further invocations, and is killed later.
    pub(super) fn kill_shared(&self, id: WorkerId, why: &'static str) {
        let mut processes = self.processes.borrow_mut();
        let Some(process) = processes.get_mut(&id).filter(|process| !process.is_killed) else {
            return;
        };
        let is_sending = process.invocations.values().any(|it| it.is_sending && !it.is_abandoned);
        if is_sending && !broken!(SendingNeighboursKilled) {
            process.doomed_for = Some(why);
            return self.pool.borrow_mut().close(id);
        }
        let invocations = process.invocations.len();
        drop(processes);

        tracing::warn!(worker = id.0, invocations, "a worker is killed: {why}");
        self.kill_because(id, WorkerLost::Shared { why: why.to_owned(), invocations });
        // An idle worker must not get an invocation before it is gone.
        self.pool.borrow_mut().retire(id);
    }

    /// Ends a worker that has not broken a rule, but cannot be used any more.
    pub(super) fn kill(&self, id: WorkerId) {
        self.kill_because(id, was_killed());
    }

    fn kill_because(&self, id: WorkerId, why: WorkerLost) {
        if let Some(process) = self.processes.borrow_mut().get_mut(&id)
            && !process.is_killed
        {
            process.is_killed = true;
            count(&self.metrics.workers_killed_total);
            self.spawner.kill(id);
            self.tell_sessions(id, process, why);
            self.pool.borrow_mut().close(id);
        }
    }

    /// Tells the sessions of a worker that it has ended, or will end in a moment.
    fn tell_sessions(&self, id: WorkerId, process: &WorkerProcess, why: WorkerLost) {
        let mut lost_workers = self.lost_workers.borrow_mut();
        lost_workers.push_back(LostWorker { id, why, invocations: process.invocations.len() });
        if lost_workers.len() > LOST_WORKERS_MAX {
            lost_workers.pop_front();
        }
        process.note_time_lost();
        process.invocations.values().for_each(|invocation| invocation.notify.notify());
    }

    /// Why a session has lost its worker. If the worker had several invocations, any of them may be to blame.
    pub(super) fn why_lost(&self, id: WorkerId) -> WorkerLost {
        let lost_workers = self.lost_workers.borrow();
        let Some(lost) = lost_workers.iter().find(|lost| lost.id == id) else {
            return was_killed();
        };

        let invocations = lost.invocations;
        if invocations > 1
            && let WorkerLost::Died(why) | WorkerLost::Broke(why) = &lost.why
        {
            return WorkerLost::Shared { why: why.clone(), invocations };
        }
        lost.why.clone()
    }

    /// Handles an error of the channel to a worker. If the worker has broken a rule, it is killed. Returns
    /// what the error means for the session that met it.
    pub(super) fn handle_send_error(&self, id: WorkerId, error: &SendError) -> WorkerLost {
        if !matches!(error, SendError::Channel(_)) {
            return WorkerLost::Broke(error.to_string());
        }
        self.kill_broken(id, error);
        self.why_lost(id)
    }
}

fn was_killed() -> WorkerLost {
    WorkerLost::Died("it was killed".to_owned())
}

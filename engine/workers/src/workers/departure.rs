//! How invocations leave their worker.
//!
//! Usually, a function ends first, and its session after it. If the session ends first, the invocation is
//! abandoned: the worker tells the function that its attempt is over, and the function gets some time to end.
//! If the function does not end in time, or may not notice for a long time, its worker gets no further
//! invocations or is killed.

use std::time::Duration;

use halfmoon_channel::{SendError, Slot};

use super::Workers;
use super::held_up::AsyncThread;
use super::process::{AfterAbandon, WorkerProcess};
use crate::pool::{Ticket, WorkerId};

/// How long an abandoned invocation may take to end. Until then, its worker is used as usual.
pub(super) const END_WITHIN: Duration = Duration::from_secs(2);

/// After a panic, a worker that has other sessions is only replaced if it is at least this old. A panic may
/// leave its memory in a bad state, such as a lock that is poisoned for good. But a function that panics
/// often must not use up all processes.
const REPLACE_AGE_MIN: Duration = Duration::from_secs(10);

/// The place of an invocation in its worker.
#[derive(Clone, Copy)]
pub(super) struct InvocationPlace {
    pub(super) worker: WorkerId,
    pub(super) slot: Slot,
    pub(super) ticket: Ticket,
}

/// An invocation that has lost its session.
#[derive(Clone, Copy)]
pub(super) struct AbandonedInvocation {
    /// When the invocation must have ended.
    end_by: Duration,
    place: InvocationPlace,
}

/// What the end of a session means for the worker.
enum Departure {
    /// The invocation has left, and the worker can run others.
    Fit,
    /// The invocation has left, or is treated as gone. The worker gets no others.
    Unfit,
    /// The invocation is abandoned, and keeps its slot until it ends.
    Later,
}

impl Workers {
    /// Notes that an invocation has left its worker.
    pub(super) fn note_left(&self, id: WorkerId, ticket: Ticket) {
        // Functions may hold on to memory after their end. How much they hold can only be measured when no
        // invocation runs.
        let stays_open = match self.processes.borrow().get(&id) {
            // The worker's end frees all of its places.
            Some(process) if process.is_killed || process.has_exited => return,
            Some(process) => !process.invocations.is_empty() || process.has_room(),
            None => true,
        };

        let mut pool = self.pool.borrow_mut();
        if !stays_open {
            pool.close(id);
        }
        let must_end = pool.left(id, ticket);
        drop(pool);
        if must_end {
            self.kill(id);
        }
    }

    /// Notes that an invocation has left its worker, which gets no further ones. The invocations that still
    /// run there can finish.
    fn note_left_unfit(&self, id: WorkerId, ticket: Ticket) {
        self.pool.borrow_mut().spoil(id, ticket);
        self.note_left(id, ticket);
    }

    /// Handles the end of a session. Its invocation may not have ended.
    pub(super) fn end_session(&self, place: InvocationPlace, has_panicked: bool) {
        let InvocationPlace { worker, slot, ticket } = place;
        let mut processes = self.processes.borrow_mut();
        let Some(process) = processes.get_mut(&worker) else { return };
        process.session_count -= 1;
        if process.is_killed || process.has_exited {
            process.invocations.remove(&slot);
            return;
        }

        let has_ended = !process.channel.is_busy_in(slot);
        if !has_ended && process.session_count == 0 {
            // No other session needs the worker.
            drop(processes);
            return self.kill(worker);
        }

        let departure = if has_ended {
            self.remove_ended(process, slot, has_panicked)
        } else {
            self.abandon(process, place)
        };
        process.update_label();
        drop(processes);

        match departure {
            Ok(Departure::Fit) => self.note_left(worker, ticket),
            Ok(Departure::Unfit) => self.note_left_unfit(worker, ticket),
            Ok(Departure::Later) => {}
            Err(error) => self.kill_broken(worker, &error),
        }
    }

    /// Removes an invocation that has ended from its worker.
    fn remove_ended(
        &self,
        process: &mut WorkerProcess,
        slot: Slot,
        has_panicked: bool,
    ) -> Result<Departure, SendError> {
        process.remove(slot)?;
        let is_alone = process.session_count == 0;
        let is_old_enough = self.now.get().saturating_sub(process.started) >= REPLACE_AGE_MIN;
        let is_unfit = has_panicked && (is_alone || is_old_enough);
        Ok(if is_unfit { Departure::Unfit } else { Departure::Fit })
    }

    /// Abandons an invocation that has not ended.
    fn abandon(
        &self,
        process: &mut WorkerProcess,
        place: InvocationPlace,
    ) -> Result<Departure, SendError> {
        let invocation = process.invocations.get(&place.slot);
        let lacks_room = invocation.is_some_and(|invocation| invocation.lacks_room);
        match process.abandon(place.slot)? {
            // The pool treats the invocation as gone. Its worker is killed once all others have left.
            AfterAbandon::MayGoOn => return Ok(Departure::Unfit),
            AfterAbandon::LearnsSoon => {}
        }

        let end_by = self.now.get() + END_WITHIN;
        self.abandoned.borrow_mut().push_back(AbandonedInvocation { end_by, place });
        // The next attempt must not come back to a thread that is kept.
        if lacks_room || matches!(process.async_thread, AsyncThread::Kept { .. }) {
            self.pool.borrow_mut().spoil(place.worker, place.ticket);
        }
        Ok(Departure::Later)
    }

    /// Gives up on abandoned invocations that had to end by now.
    pub(super) fn end_overdue_invocations(&self, now: Duration) {
        loop {
            let next = self.abandoned.borrow().front().copied();
            let Some(AbandonedInvocation { place, .. }) = next.filter(|next| next.end_by <= now)
            else {
                return;
            };
            self.abandoned.borrow_mut().pop_front();
            if self.is_still_abandoned(place) {
                self.end_overdue(place);
            }
        }
    }

    /// Whether an abandoned invocation still runs. If not, its slot may have another invocation.
    fn is_still_abandoned(&self, place: InvocationPlace) -> bool {
        let processes = self.processes.borrow();
        let process = processes.get(&place.worker);
        let in_slot = process.and_then(|process| process.invocations.get(&place.slot));
        in_slot.is_some_and(|found| found.is_abandoned && found.ticket == place.ticket)
    }

    #[cold]
    fn end_overdue(&self, InvocationPlace { worker, slot, ticket }: InvocationPlace) {
        let is_async = slot.thread().is_none();
        if is_async {
            self.pool.borrow_mut().spoil(worker, ticket);
            self.kill_shared(worker, "an async function holds up the thread of all others");
        } else {
            self.note_left_unfit(worker, ticket);
        }
    }
}

//! Finds out for how long invocations are held up by others in their worker, so that they are not blamed if
//! they exceed their time limit.
//!
//! The async functions of a worker share a thread. It sleeps whenever none of them can go on, and says so in
//! the channel. If the thread has no sleep for long, some function keeps it, and the others wait. The engine
//! cannot tell which one that is. So the time is noted for all of them.

use std::rc::Rc;
use std::time::Duration;

use super::process::{RunningInvocation, WorkerProcess};

/// A thread counts as kept once it was awake in each turn for this long. An idle engine has several turns in
/// this time.
const KEPT_AFTER: Duration = Duration::from_millis(50);

/// What the thread of a worker's async functions does.
#[derive(Clone, Copy)]
pub(super) enum AsyncThread {
    /// The thread sleeps now and then, or is not shared.
    Free,
    Awake {
        since: Duration,
    },
    Kept {
        noted_until: Duration,
    },
}

impl WorkerProcess {
    /// Looks at the thread of async functions. Call this in each turn.
    pub(super) fn watch_async_thread(&mut self) {
        let is_shared = self.invocations.len() > 1 && self.async_invocations().nth(1).is_some();
        if !is_shared || self.channel.does_async_thread_sleep() {
            self.async_thread = AsyncThread::Free;
            return;
        }

        match self.async_thread {
            AsyncThread::Free => self.async_thread = AsyncThread::Awake { since: self.now },
            AsyncThread::Awake { since } | AsyncThread::Kept { noted_until: since } => {
                if since + KEPT_AFTER <= self.now {
                    self.note_held_up(|| self.async_invocations(), since);
                    self.async_thread = AsyncThread::Kept { noted_until: self.now };
                }
            }
        }
    }

    /// Notes that all invocations have lost their time in this worker, because it is gone.
    pub(super) fn note_time_lost(&self) {
        self.note_held_up(|| self.invocations.values(), Duration::ZERO);
    }

    fn async_invocations(&self) -> impl Iterator<Item = &RunningInvocation> {
        // Async functions have the highest slots.
        let invocations = self.invocations.iter().rev();
        invocations.take_while(|(slot, _)| slot.thread().is_none()).map(|(_, running)| running)
    }

    /// Notes that invocations have held each other up, from `since` until now. If all of them are of one
    /// tree, that tree is to blame, and nothing is noted.
    fn note_held_up<'a, I>(&self, invocations: impl Fn() -> I, since: Duration)
    where
        I: Iterator<Item = &'a RunningInvocation>,
    {
        let Some(first) = invocations().next() else { return };
        if invocations().all(|other| Rc::ptr_eq(&other.tree, &first.tree)) {
            return;
        }
        for RunningInvocation { tree, began, .. } in invocations() {
            tree.note_held_up(since.max(*began)..self.now, self.invocations.len());
        }
    }
}

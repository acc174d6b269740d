//! The tasks that wait for the helper thread, and its pauses while it fills a new segment.
//!
//! Zeros that are written without pauses delay each flush of the log. But a pause must not delay anything
//! either. So the thread pauses only while it is ahead of the log, and nothing else waits for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::Task;
use crate::host::LogKind;
use crate::limits::{FILL_CHECK_EVERY, RECYCLED_FIRST_MAX};

/// For each log, how many bytes of its next segment should be ready by now. The main thread sets them.
#[derive(Default)]
pub(super) struct DueBytes {
    log: AtomicU64,
    state_log: AtomicU64,
}

impl DueBytes {
    pub(super) fn set(&self, log: LogKind, bytes: u64) {
        self.of(log).store(bytes, Ordering::Relaxed);
    }

    const fn of(&self, log: LogKind) -> &AtomicU64 {
        match log {
            LogKind::Log => &self.log,
            LogKind::StateLog => &self.state_log,
        }
    }
}

/// The helper thread's end of its queue.
pub(super) struct TaskQueue {
    receiver: Receiver<Task>,
    /// The tasks that have arrived, and are not taken yet.
    arrived: VecDeque<Task>,
    /// Whether a pause has found that the node ends.
    is_ending: bool,
    due: Arc<DueBytes>,
}

impl TaskQueue {
    pub(super) const fn new(receiver: Receiver<Task>, due: Arc<DueBytes>) -> Self {
        Self { receiver, arrived: VecDeque::new(), is_ending: false, due }
    }

    /// Waits for the next task. `None` once the node ends, and all tasks are taken.
    pub(super) fn take(&mut self) -> Option<Task> {
        self.arrived.extend(self.receiver.try_iter());
        let other = self.arrived.iter().position(|task| !matches!(task, Task::Recycle(..)));
        let next = other.filter(|recycled| *recycled > RECYCLED_FIRST_MAX).unwrap_or(0);
        self.arrived.remove(next).or_else(|| self.receiver.recv().ok())
    }

    /// Whether the thread may pause after it has filled this many bytes of the log's next segment.
    pub(super) fn may_pause(&self, log: LogKind, filled: u64) -> bool {
        // All members drop segments at the same time, so they must not hurry because of that.
        let can_wait = |task: &Task| matches!(task, Task::Recycle(..));
        filled > self.due.of(log).load(Ordering::Relaxed)
            && !self.is_ending
            && self.arrived.iter().all(can_wait)
    }

    /// Pauses for this long, or until [`Self::may_pause`] no longer holds.
    pub(super) fn pause(&mut self, log: LogKind, filled: u64, longest: Duration) {
        let began = Instant::now();
        while self.may_pause(log, filled) && began.elapsed() < longest {
            match self.receiver.recv_timeout(FILL_CHECK_EVERY) {
                Ok(task) => self.arrived.push_back(task),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => self.is_ending = true,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use halfmoon_log::SegmentId;

    use super::*;
    use crate::Fill;

    const FILLED: u64 = 100;

    fn queue() -> (TaskQueue, Sender<Task>, Arc<DueBytes>) {
        let ((sender, receiver), due) = (channel(), Arc::<DueBytes>::default());
        (TaskQueue::new(receiver, due.clone()), sender, due)
    }

    /// Pauses until `event` ends the pause.
    fn pause_until(queue: &mut TaskQueue, event: impl FnOnce() + Send) {
        assert!(queue.may_pause(LogKind::Log, FILLED));
        std::thread::scope(|scope| {
            scope.spawn(event);
            queue.pause(LogKind::Log, FILLED, Duration::from_mins(1));
        });
        assert!(!queue.may_pause(LogKind::Log, FILLED));
    }

    #[test]
    fn a_pause_ends_when_its_log_has_caught_up() {
        let (mut queue, _sender, due) = queue();
        due.set(LogKind::StateLog, FILLED);
        due.set(LogKind::Log, FILLED - 1);
        pause_until(&mut queue, || due.set(LogKind::Log, FILLED));
    }

    #[test]
    fn a_pause_ends_when_the_other_log_needs_a_segment_and_tasks_keep_their_order() {
        let (mut queue, sender, _) = queue();
        pause_until(&mut queue, || {
            sender.send(Task::Recycle(LogKind::Log, SegmentId(1))).unwrap();
            sender.send(Task::Prepare(LogKind::StateLog, SegmentId(2), Fill::Zeros)).unwrap();
            sender.send(Task::RecordAllState).unwrap();
        });
        assert_eq!(queue.arrived.len(), 2, "a dropped segment does not end the pause");

        assert!(matches!(queue.take(), Some(Task::Recycle(..))));
        assert!(matches!(queue.take(), Some(Task::Prepare(..))));
        assert!(matches!(queue.take(), Some(Task::RecordAllState)));
    }

    #[test]
    fn the_next_segment_does_not_wait_until_many_old_ones_are_deleted() {
        let (mut queue, sender, _) = queue();
        (0..100).for_each(|id| sender.send(Task::Recycle(LogKind::Log, SegmentId(id))).unwrap());
        sender.send(Task::Prepare(LogKind::Log, SegmentId(101), Fill::Zeros)).unwrap();

        assert!(matches!(queue.take(), Some(Task::Prepare(..))));
        for expected in 0..100 {
            assert!(matches!(queue.take(), Some(Task::Recycle(_, id)) if id.0 == expected));
        }
    }

    #[test]
    fn a_pause_ends_with_the_node() {
        let (mut queue, sender, _) = queue();
        pause_until(&mut queue, || drop(sender));
        assert!(queue.take().is_none());
    }
}

//! Hands short reads to the threads that carry them out.
//!
//! To wake a thread costs more than a read from memory. So only one thread at a time is on its way. When it
//! arrives, it takes a read, and wakes the next thread if more reads wait. While reads are quick, the threads
//! that are awake have done them by then. While reads wait for the disk, one thread after another joins in.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};

/// Tasks that wait for a thread, and threads that wait for a task. The state store limits the number of tasks
/// ([`STATE_READS_MAX`](crate::limits::STATE_READS_MAX)).
pub(super) struct ReadQueue<T>(Mutex<Waiting<T>>);

struct Waiting<T> {
    tasks: VecDeque<T>,
    /// The last one is woken first, because the processor's cache may still have its memory.
    sleepers: Vec<Thread>,
    /// Whether a thread was woken, and has not looked at the tasks yet.
    is_one_coming: bool,
    is_closed: bool,
}

impl<T> ReadQueue<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Waiting {
            tasks: VecDeque::new(),
            sleepers: Vec::new(),
            is_one_coming: false,
            is_closed: false,
        }))
    }

    pub(super) fn push(&self, task: T) {
        let mut waiting = self.lock();
        waiting.tasks.push_back(task);
        wake_if_needed(waiting);
    }

    /// Waits for the next task. Returns `None` once the queue is closed and empty.
    pub(super) fn pop(&self) -> Option<T> {
        let mut waiting = self.lock();
        while waiting.tasks.is_empty() && !waiting.is_closed {
            let me = thread::current();
            waiting.sleepers.push(me.clone());
            // A thread may also wake up without a reason.
            while waiting.sleepers.iter().any(|sleeper| sleeper.id() == me.id()) {
                drop(waiting);
                thread::park();
                waiting = self.lock();
            }
            waiting.is_one_coming = false;
        }

        let task = waiting.tasks.pop_front();
        wake_if_needed(waiting);
        task
    }

    /// Lets the threads end once they have done all tasks.
    pub(super) fn close(&self) {
        let mut waiting = self.lock();
        waiting.is_closed = true;
        waiting.sleepers.drain(..).for_each(|sleeper| sleeper.unpark());
    }

    fn lock(&self) -> MutexGuard<'_, Waiting<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakes a thread if a task waits, and no thread is on its way.
fn wake_if_needed<T>(mut waiting: MutexGuard<'_, Waiting<T>>) {
    if !waiting.tasks.is_empty()
        && !waiting.is_one_coming
        && let Some(sleeper) = waiting.sleepers.pop()
    {
        waiting.is_one_coming = true;
        drop(waiting);
        sleeper.unpark();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    const THREADS: usize = 4;

    fn wait_for_sleepers<T>(queue: &ReadQueue<T>, count: usize) {
        while queue.lock().sleepers.len() < count {
            thread::yield_now();
        }
    }

    #[test]
    fn many_tasks_wake_one_thread_at_a_time() {
        let queue = ReadQueue::new();
        // These sleepers never arrive.
        queue.lock().sleepers = vec![thread::current(); THREADS];
        (0..100).for_each(|task| queue.push(task));
        assert_eq!(queue.pop(), Some(0));
        assert_eq!(queue.lock().sleepers.len(), THREADS - 1);
    }

    #[test]
    fn tasks_that_are_held_up_get_a_thread_each_and_all_are_done_once() {
        let (queue, all_held) = (ReadQueue::new(), Barrier::new(THREADS));
        let (done, results) = mpsc::channel();
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    while let Some(task) = queue.pop() {
                        all_held.wait();
                        done.send(task).unwrap();
                    }
                });
            }
            for round in 0..100 {
                wait_for_sleepers(&queue, THREADS);
                queue.lock().sleepers[round % THREADS].unpark();
                (0..THREADS).for_each(|number| queue.push(round * THREADS + number));
            }
            queue.close();
        });

        let mut results = Vec::from_iter(results.try_iter());
        results.sort_unstable();
        assert_eq!(results, Vec::from_iter(0..100 * THREADS));
    }
}

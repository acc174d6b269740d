//! Wakers that wait for a number to be reached: a time, or a position of the log.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::Waker;

use rustc_hash::FxHashMap;

/// Cancelled entries stay in the heap for a while. They are cleared away when they outnumber the live entries
/// by more than this.
const CANCELLED_MAX: usize = 256;

/// Wakers by the number that they wait for.
#[derive(Default)]
pub(crate) struct Alarms {
    /// The number that each waker waits for, and the waker's id. The least number comes first.
    heap: BinaryHeap<Reverse<(u64, u64)>>,
    /// The wakers by id. Cancelled ones are missing.
    wakers: FxHashMap<u64, Waker>,
    /// The id of the last waker. Each has its own.
    last_id: u64,
}

/// One waker in [`Alarms`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AlarmId(u64);

impl Alarms {
    /// Wakes a task when the number `at` is reached.
    pub(crate) fn set(&mut self, at: u64, waker: Waker) -> AlarmId {
        if self.heap.len() > 2 * self.wakers.len() + CANCELLED_MAX {
            let wakers = &self.wakers;
            self.heap.retain(|Reverse((_, id))| wakers.contains_key(id));
        }

        self.last_id += 1;
        self.heap.push(Reverse((at, self.last_id)));
        self.wakers.insert(self.last_id, waker);
        AlarmId(self.last_id)
    }

    /// Replaces a waker. This has no effect if the old one was woken already.
    pub(crate) fn update(&mut self, id: AlarmId, waker: &Waker) {
        if let Some(old) = self.wakers.get_mut(&id.0) {
            old.clone_from(waker);
        }
    }

    /// Removes a waker. Its entry stays in the heap until the entry is reached or cleared away.
    pub(crate) fn cancel(&mut self, id: AlarmId) {
        self.wakers.remove(&id.0);
    }

    /// Wakes all tasks that wait for `reached` or less.
    #[inline]
    pub(crate) fn fire(&mut self, reached: u64) {
        if self.heap.peek().is_some_and(|Reverse((at, _))| *at <= reached) {
            self.fire_due(reached);
        }
    }

    fn fire_due(&mut self, reached: u64) {
        while let Some(Reverse((at, id))) = self.heap.peek().copied()
            && at <= reached
        {
            self.heap.pop();
            if let Some(waker) = self.wakers.remove(&id) {
                waker.wake();
            }
        }
    }

    /// Wakes all tasks.
    pub(crate) fn fire_all(&mut self) {
        self.fire(u64::MAX);
    }

    /// The least number that a task waits for.
    pub(crate) fn next(&mut self) -> Option<u64> {
        while let Some(Reverse((at, id))) = self.heap.peek().copied() {
            if self.wakers.contains_key(&id) {
                return Some(at);
            }
            self.heap.pop();
        }
        None
    }
}

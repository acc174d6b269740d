//! A small executor for one thread. It runs tasks and timers. Wakers take no lock, and time is passed in.

mod alarms;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crossbeam_queue::ArrayQueue;
use pin_project_lite::pin_project;
use thiserror::Error;

pub(crate) use alarms::{AlarmId, Alarms};

/// The most tasks at once.
pub const TASKS_MAX: usize = 64 * 1024;

/// The number of slots that are kept for [`Executor::spawn_reserved`]. The tasks that it starts need room
/// even in a full executor, because all other tasks may be waiting for them.
const TASKS_RESERVED: usize = 256;

/// The most polls in one *run*, which is one call of [`Executor::run_ready`]. After that, the driver looks at
/// the network again.
const POLLS_PER_RUN: usize = 4096;

/// Runs tasks on the thread that calls [`run_ready`](Self::run_ready). Clones are handles to the
/// same executor.
#[derive(Clone)]
pub struct Executor(Rc<Shared>);

/// The executor has no room for another task. See [`TASKS_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("all {TASKS_MAX} tasks are in use")]
pub struct TooManyTasks;

/// The task was aborted, or its executor has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the task was aborted")]
pub struct Aborted;

/// The deadline passed before the future ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the time was up")]
pub struct Elapsed;

/// A handle to a task. Dropping it lets the task go on.
pub struct JoinHandle<T> {
    executor: Executor,
    index: u32,
    generation: u64,
    join: Rc<Join<T>>,
}

/// A future that ends at a point in time. See [`Executor::sleep_until`].
pub struct Sleep {
    executor: Executor,
    at_ns: u64,
    alarm: Option<AlarmId>,
}

pin_project! {
    /// The future of [`Executor::timeout_at`]. An `async fn` would copy `future`, and hold it twice.
    struct Timeout<F> {
        sleep: Sleep,
        #[pin]
        future: F,
    }
}

struct Shared {
    tasks: RefCell<Tasks>,
    /// The tasks that have to be polled.
    ready: Arc<Ready>,
    timers: RefCell<Alarms>,
    now_ns: Cell<u64>,
    run_limit: RefCell<Option<RunLimit>>,
}

/// The longest time that a run may take, and the host's clock that measures it.
struct RunLimit {
    clock_ns: Box<dyn Fn() -> u64>,
    run_ns: u64,
}

#[derive(Default)]
struct Tasks {
    slots: Vec<Slot>,
    /// The indices of free slots.
    free: Vec<u32>,
    /// The generation of the last task. Each task has its own.
    last_generation: u64,
}

impl Tasks {
    fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

/// A place for a task.
struct Slot {
    /// `None` while the task is polled, and when the slot is free.
    future: Option<Task>,
    waker: Waker,
    /// The generation of the task in this slot; 0 when there is none.
    generation: u64,
    /// The state behind `waker` and all its clones.
    slot_waker: Arc<SlotWaker>,
}

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The indices of the slots whose tasks have to be polled. Each is queued at most once, so the queue is never
/// full.
struct Ready(ArrayQueue<u32>);

/// Queues a slot when the task in it is woken. The waker outlives the task. So a late wake can reach the next
/// task in the slot, which is then polled once for nothing.
struct SlotWaker {
    index: u32,
    /// Whether the slot is in the queue.
    is_queued: AtomicBool,
    ready: Arc<Ready>,
}

/// The result of a task, and the waker of the task that waits for it.
struct Join<T> {
    result: RefCell<Option<Result<T, Aborted>>>,
    waker: RefCell<Option<Waker>>,
}

/// A guard that each task owns. It is dropped when the task ends for whatever reason, and then wakes the task
/// that waits for the result.
struct EndNotice<T>(Rc<Join<T>>);

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            let pushed = self.ready.0.push(self.index);
            assert!(pushed.is_ok(), "a slot is queued at most once");
        }
    }
}

impl<T> Drop for EndNotice<T> {
    fn drop(&mut self) {
        self.0.result.borrow_mut().get_or_insert(Err(Aborted));
        if let Some(waker) = self.0.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

impl Executor {
    /// An executor without tasks, whose clock begins at `now_ns`.
    #[must_use]
    pub fn new(now_ns: u64) -> Self {
        Self(Rc::new(Shared {
            tasks: RefCell::default(),
            ready: Arc::new(Ready(ArrayQueue::new(TASKS_MAX))),
            timers: RefCell::default(),
            now_ns: Cell::new(now_ns),
            run_limit: RefCell::default(),
        }))
    }

    /// Limits how long one run may last, by the given clock. The limit is checked after every poll. So even
    /// if tasks compute a lot, the driver returns to the network after at most `run_ns` plus one poll.
    pub fn limit_runs(&self, run_ns: u64, clock_ns: impl Fn() -> u64 + 'static) {
        *self.0.run_limit.borrow_mut() = Some(RunLimit { clock_ns: Box::new(clock_ns), run_ns });
    }

    /// Starts a task. It is polled in the next [`run_ready`](Self::run_ready), or later in this one.
    pub fn spawn<T: 'static>(
        &self,
        future: impl Future<Output = T> + 'static,
    ) -> Result<JoinHandle<T>, TooManyTasks> {
        if self.0.tasks.borrow().len() >= TASKS_MAX - TASKS_RESERVED {
            return Err(TooManyTasks);
        }
        self.spawn_reserved(future)
    }

    /// Starts a task that others wait for, even if [`spawn`](Self::spawn) has no room.
    pub fn spawn_reserved<T: 'static>(
        &self,
        future: impl Future<Output = T> + 'static,
    ) -> Result<JoinHandle<T>, TooManyTasks> {
        let join = Rc::new(Join { result: RefCell::new(None), waker: RefCell::new(None) });
        let end_notice = EndNotice(join.clone());
        let task = Box::pin(async move {
            let result = future.await;
            *end_notice.0.result.borrow_mut() = Some(Ok(result));
        });
        let (index, generation) = self.place(task)?;
        Ok(JoinHandle { executor: self.clone(), index, generation, join })
    }

    /// Fires due timers and polls the tasks that were woken. A run ends when no task is left to poll, after
    /// many polls, or when its time limit is reached. Returns whether more tasks are ready.
    pub fn run_ready(&self, now_ns: u64) -> bool {
        self.set_now(now_ns);
        if !self.has_ready() {
            return false;
        }
        // Without a time limit, `clock_ns` is always 0, so it never ends the run.
        let clock_ns = || self.0.run_limit.borrow().as_ref().map_or(0, |limit| (limit.clock_ns)());
        let run_ns = self.0.run_limit.borrow().as_ref().map_or(u64::MAX, |limit| limit.run_ns);
        let began_ns = clock_ns();

        for _ in 0..POLLS_PER_RUN {
            let Some(index) = self.0.ready.0.pop() else { return false };
            self.poll_task(index);
            if !self.has_ready() || clock_ns().saturating_sub(began_ns) >= run_ns {
                break;
            }
        }

        self.has_ready()
    }

    /// Whether a task waits to be polled.
    #[inline]
    #[must_use]
    pub fn has_ready(&self) -> bool {
        !self.0.ready.0.is_empty()
    }

    /// Whether only an eighth of all tasks is left. Work that has many tasks should leave these to others.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.0.tasks.borrow().len() >= TASKS_MAX - TASKS_MAX / 8
    }

    /// The time that was passed in last, in ns.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.0.now_ns.get()
    }

    /// Sets the time, and wakes the tasks that slept until then. Time does not go back.
    #[inline]
    pub fn set_now(&self, now_ns: u64) {
        let now_ns = now_ns.max(self.now_ns());
        self.0.now_ns.set(now_ns);
        self.0.timers.borrow_mut().fire(now_ns);
    }

    /// Sleeps until `at_ns`.
    #[must_use]
    pub fn sleep_until(&self, at_ns: u64) -> Sleep {
        Sleep { executor: self.clone(), at_ns, alarm: None }
    }

    /// Sleeps for `duration_ns`.
    #[must_use]
    pub fn sleep(&self, duration_ns: u64) -> Sleep {
        self.sleep_until(self.now_ns().saturating_add(duration_ns))
    }

    /// Returns the future's result if it ends before `at_ns`. Otherwise, the future is dropped.
    ///
    /// # Errors
    /// [`Elapsed`] when the time is up.
    pub fn timeout_at<F: Future>(
        &self,
        at_ns: u64,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> + use<F> {
        Timeout { future, sleep: self.sleep_until(at_ns) }
    }

    /// When the next timer is due, in ns.
    #[must_use]
    pub fn next_deadline_ns(&self) -> Option<u64> {
        self.0.timers.borrow_mut().next()
    }

    /// Drops every task. Tasks have handles to their executor, so the executor is only freed after this.
    pub fn clear(&self) {
        let mut dropped = Vec::new();
        {
            let mut tasks = self.0.tasks.borrow_mut();
            let Tasks { slots, free, .. } = &mut *tasks;
            for (slot, index) in slots.iter_mut().zip(0..) {
                if slot.generation != 0 {
                    slot.generation = 0;
                    free.push(index);
                }
                dropped.extend(slot.future.take());
            }
        }

        // Dropping a task may wake or abort others, so the borrow has to end first.
        drop(dropped);
    }

    /// Puts a task into a free slot, and queues it. Returns the index of the slot, and the generation.
    fn place(&self, task: Task) -> Result<(u32, u64), TooManyTasks> {
        let mut tasks = self.0.tasks.borrow_mut();
        tasks.last_generation += 1;
        let generation = tasks.last_generation;
        let index = match tasks.free.pop() {
            Some(index) => index,
            None if tasks.slots.len() < TASKS_MAX => {
                let index = u32::try_from(tasks.slots.len()).map_err(|_| TooManyTasks)?;
                let is_queued = AtomicBool::new(false);
                let ready = self.0.ready.clone();
                let slot_waker = Arc::new(SlotWaker { index, is_queued, ready });
                let waker = Waker::from(slot_waker.clone());
                tasks.slots.push(Slot { future: None, waker, generation: 0, slot_waker });
                index
            }
            None => return Err(TooManyTasks),
        };

        let slot = &mut tasks.slots[index as usize];
        slot.future = Some(task);
        slot.generation = generation;
        slot.waker.wake_by_ref();

        Ok((index, generation))
    }

    /// Polls the task in a slot, if there still is one.
    fn poll_task(&self, index: u32) {
        let (mut task, waker, generation) = {
            let mut tasks = self.0.tasks.borrow_mut();
            let Some(slot) = tasks.slots.get_mut(index as usize) else { return };
            slot.slot_waker.is_queued.store(false, Ordering::Release);
            let Some(task) = slot.future.take() else { return };
            (task, slot.waker.clone(), slot.generation)
        };

        let done = task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        let mut tasks = self.0.tasks.borrow_mut();
        let slot = tasks.slots.get_mut(index as usize).filter(|slot| slot.generation == generation);
        let Some(slot) = slot else {
            // The task has aborted itself. Dropping it may lead back here, so the borrow has to end first.
            drop(tasks);
            return drop(task);
        };

        if done {
            slot.generation = 0;
            tasks.free.push(index);
            drop(tasks);
            drop(task);
        } else {
            slot.future = Some(task);
        }
    }

    /// Drops a task, unless it has ended and another one has its slot.
    fn abort(&self, index: u32, generation: u64) {
        let mut tasks = self.0.tasks.borrow_mut();
        let slot = tasks.slots.get_mut(index as usize);
        let Some(slot) = slot.filter(|slot| slot.generation == generation) else { return };
        slot.generation = 0;
        let task = slot.future.take();
        tasks.free.push(index);

        // Dropping the task may lead back here, so the borrow has to end first.
        drop(tasks);
        drop(task);
    }
}

impl<T> JoinHandle<T> {
    /// Drops the task at its current `await`. Messages that it has sent are not taken back.
    pub fn abort(&self) {
        self.executor.abort(self.index, self.generation);
    }

    /// Whether the task has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.join.result.borrow().is_some()
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Aborted>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.join.result.borrow_mut().take() {
            Some(result) => Poll::Ready(result),
            None => {
                *self.join.waker.borrow_mut() = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut timers = this.executor.0.timers.borrow_mut();
        if this.at_ns <= this.executor.now_ns() {
            return Poll::Ready(());
        }
        match this.alarm {
            Some(alarm) => timers.update(alarm, context.waker()),
            None => this.alarm = Some(timers.set(this.at_ns, context.waker().clone())),
        }
        Poll::Pending
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.future.poll(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => Pin::new(this.sleep).poll(context).map(|()| Err(Elapsed)),
        }
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(alarm) = self.alarm {
            self.executor.0.timers.borrow_mut().cancel(alarm);
        }
    }
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor").field("now_ns", &self.now_ns()).finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").field("task", &self.generation).finish_non_exhaustive()
    }
}

impl fmt::Debug for Sleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sleep").field("at_ns", &self.at_ns).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

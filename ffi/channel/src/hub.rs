//! What all threads of a worker share: both rings, and messages that one thread has taken for another.
//!
//! A thread that waits for a message takes what is in the ring, whatever slot it is for. If a message is for
//! another thread, it goes into that thread's queue. The engine wakes every thread that it has sent a message
//! to, and a thread looks into its queue first. So no thread depends on another one to wake it.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::Pid;

use crate::bell;
use crate::codec::{message_buffer, parse_slot};
use crate::layout::{
    ENGINE_SLEEPS, Layout, MESSAGE_VERSION, TO_ENGINE, TO_WORKER, WORKER_VERSION, sleep_word,
};
use crate::limits::{ENTRY_MAX_BYTES, PARALLEL_REQUESTS_MAX, THREADS_MAX};
use crate::message::{Operation, Request, Slot, ToWorker};
use crate::ring::{self, Consumer, Producer, PushError};
use crate::sys::{Mapping, ReadOnlyMapping};
use crate::waiting::Waiting;
use crate::worker::{Incoming, WorkerError, take_over};
use crate::worker_buffers::{WorkerBuffers, lock};

/// How long a worker sleeps before it checks again for room, in the ring or in the arena. The engine does not
/// wake a worker when room becomes free.
pub(crate) const ROOM_RETRY_PAUSE: Duration = Duration::from_micros(100);

/// What all threads of a worker share.
#[derive(Debug)]
pub(crate) struct Hub {
    pub(crate) mapping: Arc<Mapping>,
    pub(crate) buffers: Arc<WorkerBuffers>,
    doorbell: OwnedFd,
    sending: Mutex<Sending>,
    receiving: Mutex<Receiving>,
    /// The engine's process. If it dies, this process must end. `None` if the engine is in this process.
    parent: Option<Pid>,
    /// The number of parallel requests; see [`PARALLEL_REQUESTS_MAX`].
    parallel_requests: AtomicUsize,
    /// The number of invocations that have not ended.
    running: AtomicUsize,
    /// Whether an async function was woken by something other than a message, such as a timer.
    tasks_woken: AtomicBool,
}

/// The state for sending messages to the engine.
#[derive(Debug)]
struct Sending {
    ring: Producer,
    /// The message that is being sent.
    message: Vec<u8>,
    /// The id of the last operation.
    last_id: u64,
}

/// The state for receiving messages from the engine.
#[derive(Debug)]
struct Receiving {
    ring: Consumer,
    /// The message that is being parsed.
    message: Box<[u8; ENTRY_MAX_BYTES]>,
    /// Messages that were taken for each thread, by the thread's number.
    threads: Vec<VecDeque<Incoming>>,
    /// Messages that were taken for async functions.
    tasks: Vec<(Slot, Incoming)>,
    /// Why no more messages will come. `None` while the channel is open.
    end: Option<Ending>,
}

/// Why a worker gets no more messages.
#[derive(Clone, Debug)]
enum Ending {
    /// The worker itself has closed the channel.
    Closed,
    /// The channel is broken.
    Broken(WorkerError),
}

impl Hub {
    pub(crate) fn new(
        mapping: Arc<Mapping>,
        layout: Layout,
        views: Option<ReadOnlyMapping>,
        doorbell: OwnedFd,
        parent: Option<Pid>,
    ) -> Self {
        mapping.words()[WORKER_VERSION].store(MESSAGE_VERSION.into(), Ordering::Release);
        let sending = Sending {
            ring: Producer::new(Arc::clone(&mapping), TO_ENGINE),
            message: message_buffer(),
            last_id: 0,
        };
        let receiving = Receiving {
            ring: Consumer::new(Arc::clone(&mapping), TO_WORKER),
            message: Box::new([0; ENTRY_MAX_BYTES]),
            threads: Vec::new(),
            tasks: Vec::new(),
            end: None,
        };
        Self {
            buffers: WorkerBuffers::new(Arc::clone(&mapping), layout, views),
            mapping,
            doorbell,
            sending: Mutex::new(sending),
            receiving: Mutex::new(receiving),
            parent,
            parallel_requests: AtomicUsize::new(0),
            running: AtomicUsize::new(0),
            tasks_woken: AtomicBool::new(false),
        }
    }

    /// Sends an operation. Returns the id of its answer.
    pub(crate) fn ask(&self, slot: Slot, operation: &Operation<'_>) -> Result<u64, WorkerError> {
        let mut sending = lock(&self.sending);
        let id = sending.last_id + 1;
        self.send_after_releases(&mut sending, slot, &Request::Ask { id, operation: *operation })?;
        sending.last_id = id;
        drop(sending);
        self.ring_doorbell();
        Ok(id)
    }

    /// The number of invocations that have not ended.
    pub(crate) fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }

    /// Sends a message that gets no answer.
    pub(crate) fn send(&self, slot: Slot, request: &Request<'_>) -> Result<(), WorkerError> {
        if matches!(request, Request::Finish(_)) {
            self.running.fetch_sub(1, Ordering::Relaxed);
        }
        self.send_after_releases(&mut lock(&self.sending), slot, request)?;
        self.ring_doorbell();
        Ok(())
    }

    /// Sends the pending releases of buffers, and then a message.
    fn send_after_releases(
        &self,
        sending: &mut Sending,
        slot: Slot,
        request: &Request<'_>,
    ) -> Result<(), WorkerError> {
        while let Some(buffer) = self.buffers.next_to_release() {
            Request::Release(buffer).encode(&mut sending.message)?;
            self.push(sending)?;
        }
        request.encode_in(slot, &mut sending.message)?;
        self.push(sending)
    }

    /// Puts the message into the ring. If the ring is full, this waits for room. Meanwhile no other thread
    /// can send.
    fn push(&self, sending: &mut Sending) -> Result<(), WorkerError> {
        loop {
            match sending.ring.push(&sending.message) {
                Ok(()) => return Ok(()),
                Err(PushError::Broken(error)) => return Err(error.into()),
                // This is rare, and the engine will read soon. So it is enough to check from time to time.
                Err(PushError::Full) => {
                    bell::ring(self.doorbell.as_fd());
                    self.check_parent()?;
                    std::thread::sleep(ROOM_RETRY_PAUSE);
                }
            }
        }
    }

    /// Rings the engine's doorbell if the engine sleeps.
    fn ring_doorbell(&self) {
        if bell::must_wake(self.mapping.sleep_flag(ENGINE_SLEEPS)) {
            bell::ring(self.doorbell.as_fd());
        }
    }

    /// Counts one more parallel request. Returns `false` if there are as many as a worker may have.
    pub(crate) fn begin_parallel_request(&self) -> bool {
        let add_one = |count: usize| (count < PARALLEL_REQUESTS_MAX).then_some(count + 1);
        self.parallel_requests.try_update(Ordering::Relaxed, Ordering::Relaxed, add_one).is_ok()
    }

    pub(crate) fn end_parallel_request(&self) {
        self.parallel_requests.fetch_sub(1, Ordering::Relaxed);
    }

    /// The next message for the thread with this slot, if there is one. A release is for all threads, and
    /// goes to the first one that finds it.
    pub(crate) fn take(&self, slot: Slot) -> Result<Option<Incoming>, WorkerError> {
        let mut receiving = lock(&self.receiving);
        if let Some(kept) = receiving.threads.get_mut(slot.index()).and_then(VecDeque::pop_front) {
            return Ok(Some(kept));
        }

        while let Some((receiver, incoming)) = self.next(&mut receiving)? {
            if receiver == slot || matches!(incoming, Incoming::Released) {
                return Ok(Some(incoming));
            }
            receiving.keep(receiver, incoming);
        }
        Ok(receiving.end.is_some().then_some(Incoming::Shutdown))
    }

    /// Takes all messages for async functions.
    pub(crate) fn take_tasks(&self, into: &mut Vec<(Slot, Incoming)>) -> Result<(), WorkerError> {
        let mut receiving = lock(&self.receiving);
        while let Some((receiver, incoming)) = self.next(&mut receiving)? {
            if !matches!(incoming, Incoming::Released) {
                receiving.keep(receiver, incoming);
            }
        }
        into.append(&mut receiving.tasks);
        if receiving.end.is_some() { Err(WorkerError::EngineGone) } else { Ok(()) }
    }

    /// Wakes the thread of async functions, because one of them can go on.
    pub(crate) fn wake_tasks(&self) {
        self.tasks_woken.store(true, Ordering::Relaxed);
        bell::wake(self.mapping.sleep_flag(sleep_word(Slot::ANY_TASK)));
    }

    /// Whether the thread of async functions was woken since the last call.
    pub(crate) fn were_tasks_woken(&self) -> bool {
        self.tasks_woken.swap(false, Ordering::Relaxed)
    }

    /// Takes the next message from the ring, with its slot.
    fn next(&self, receiving: &mut Receiving) -> Result<Option<(Slot, Incoming)>, WorkerError> {
        match &receiving.end {
            Some(Ending::Broken(why)) => return Err(why.clone()),
            Some(Ending::Closed) => return Ok(None),
            None => {}
        }

        let next = receiving.pop(&self.buffers);
        match &next {
            Err(why) => self.end(receiving, Ending::Broken(why.clone())),
            Ok(Some((_, Incoming::Invoke(_)))) => {
                self.running.fetch_add(1, Ordering::Relaxed);
            }
            Ok(_) => {}
        }
        next
    }

    /// Tells all threads that no more messages will come.
    pub(crate) fn close(&self) {
        self.end(&mut lock(&self.receiving), Ending::Closed);
    }

    /// Notes why no more messages will come, and wakes all threads.
    fn end(&self, receiving: &mut Receiving, why: Ending) {
        receiving.end.get_or_insert(why);
        let threads = (0..THREADS_MAX).filter_map(Slot::from_number);
        for slot in threads.chain([Slot::ANY_TASK]) {
            bell::wake(self.mapping.sleep_flag(sleep_word(slot)));
        }
    }

    /// Sleeps until there may be something for this slot's thread, for `max_wait` at most.
    pub(crate) fn wait(
        &self,
        slot: Slot,
        waiting: &mut Waiting,
        max_wait: Duration,
    ) -> Result<(), WorkerError> {
        if waiting.spin(|| ring::has_more(&self.mapping, TO_WORKER)) {
            return Ok(());
        }

        let has_nothing_to_do = || {
            let is_woken = slot == Slot::ANY_TASK && self.tasks_woken.load(Ordering::Relaxed);
            !is_woken && lock(&self.receiving).is_quiet(slot)
        };
        // A worker with several invocations does not poll. By sleeping, it gets many messages with one
        // wake-up.
        if self.running() <= 1 && waiting.poll(max_wait, || !has_nothing_to_do()) {
            return Ok(());
        }

        let sleeps = self.mapping.sleep_flag(sleep_word(slot));
        if bell::prepare_sleep(sleeps, has_nothing_to_do) {
            bell::sleep(sleeps, max_wait);
            if !ring::has_more(&self.mapping, TO_WORKER) {
                self.check_parent()?;
            }
        }
        Ok(())
    }

    /// Fails if the engine has died, which shows in this process having another parent.
    fn check_parent(&self) -> Result<(), WorkerError> {
        match self.parent {
            Some(parent) if rustix::process::getppid() != Some(parent) => {
                Err(WorkerError::EngineGone)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Receiving {
    fn pop(
        &mut self,
        buffers: &Arc<WorkerBuffers>,
    ) -> Result<Option<(Slot, Incoming)>, WorkerError> {
        let Some(len) = self.ring.pop(&mut self.message)? else { return Ok(None) };
        let (slot, message) = parse_slot(&self.message[..len])?;
        Ok(Some((slot, take_over(buffers, ToWorker::decode(message)?)?)))
    }

    /// Keeps a message for the thread with this slot.
    fn keep(&mut self, slot: Slot, incoming: Incoming) {
        match slot.thread() {
            Some(thread) => {
                if self.threads.len() <= thread {
                    self.threads.resize_with(thread + 1, VecDeque::new);
                }
                self.threads[thread].push_back(incoming);
            }
            None => self.tasks.push((slot, incoming)),
        }
    }

    /// Whether there is nothing for this slot's thread.
    fn is_quiet(&self, slot: Slot) -> bool {
        let has_no_kept_message = match slot.thread() {
            Some(thread) => self.threads.get(thread).is_none_or(VecDeque::is_empty),
            None => self.tasks.is_empty(),
        };
        has_no_kept_message && self.ring.is_empty() && self.end.is_none()
    }
}

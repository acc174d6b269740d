//! The worker's side of a channel. It blocks while it waits for the engine.
//!
//! Each thread that runs functions has a [`WorkerSide`], and the thread for async functions has the
//! [`TaskSide`]. A [`Sender`] sends the messages of one invocation.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use halfmoon_wire::DecodeError;
use rustix::process::Pid;

use crate::arena::{AllocError, Buffer};
use crate::codec::TooLong;
use crate::engine::Inheritance;
use crate::hub::{Hub, ROOM_RETRY_PAUSE};
use crate::layout::{Layout, LayoutError, MANY_INVOCATIONS_VERSION, VIEWS_VERSION};
use crate::limits::{BUFFER_ALIGN_BYTES, INLINE_MAX_BYTES, TEXT_MAX_BYTES};
use crate::message::{Data, Finish, Level, Operation, Request, Slot, ToWorker};
use crate::operation::OutcomeOf;
use crate::ring::RingError;
use crate::sys::{self, Mapping, ReadOnlyMapping};
use crate::waiting::Waiting;
use crate::worker_buffers::{ArenaValue, Draft, WorkerBuffers};
use crate::{CHANNEL_FD_ENV, DOORBELL_FD_ENV, VIEWS_FD_ENV};

/// Why the worker could not open its channel.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An environment variable is missing, or is not a number.
    #[error("the environment variable {name} is not a number: {value:?}")]
    Environment {
        /// The variable's name.
        name: &'static str,
        /// The variable's value, if it is set.
        value: Option<String>,
    },
    /// A descriptor or the memory could not be used.
    #[error("cannot use the {what}: {source}")]
    Io {
        /// The descriptor or memory.
        what: &'static str,
        /// The reason.
        #[source]
        source: io::Error,
    },
    /// The memory is not a channel that this worker understands.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The first message could not be sent.
    #[error(transparent)]
    Hello(#[from] WorkerError),
}

/// Why an operation on the channel has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// A name, key or text is longer than its limit. Nothing was sent, and the channel can still be used.
    #[error(transparent)]
    TooLong(#[from] TooLong),
    /// The engine has broken its ring. The process must end.
    #[error("the engine broke its ring: {0}")]
    Ring(#[from] RingError),
    /// The engine has sent a message that does not parse. The process must end.
    #[error("the engine sent a message that does not parse: {0}")]
    Message(#[from] DecodeError),
    /// The engine has named a buffer that it may not name. The process must end.
    #[error("the engine named a bad state buffer: {0:?}")]
    Buffer(Buffer),
    /// The engine is gone. The process must end.
    #[error("the engine is gone")]
    EngineGone,
}

/// Bytes in this process's own memory. They are aligned like a state buffer, so that a value's alignment does
/// not depend on its length.
#[derive(Debug)]
pub struct AlignedBytes {
    padded: Vec<u8>,
    start: usize,
}

impl AlignedBytes {
    /// A copy of `bytes`.
    #[must_use]
    pub fn copy_of(bytes: &[u8]) -> Self {
        // The allocator is quicker if it need not align.
        let mut padded = Vec::<u8>::with_capacity(BUFFER_ALIGN_BYTES + bytes.len());
        let start = padded.as_ptr().addr().wrapping_neg() % BUFFER_ALIGN_BYTES;
        padded.resize(start, 0);
        padded.extend_from_slice(bytes);
        Self { padded, start }
    }
}

impl Deref for AlignedBytes {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.padded[self.start..]
    }
}

/// A value from the engine.
#[derive(Debug)]
pub enum Received {
    /// A short value, in this process's own memory.
    Owned(AlignedBytes),
    /// A long value, in the arena or in a view.
    InArena(ArenaValue),
}

impl Deref for Received {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::InArena(value) => value,
        }
    }
}

/// A message from the engine.
#[derive(Debug)]
pub enum Incoming {
    /// Run a function.
    Invoke(Invocation),
    /// The answer to one request.
    Reply {
        /// The id of the request.
        id: u64,
        /// The answer.
        answer: Answer,
    },
    /// The engine has released a buffer, so there is more room for [`Draft`]s. Nothing else has to be done.
    Released,
    /// Asks the process to exit.
    Shutdown,
    /// The engine has given up this async function: drop it.
    GivenUp,
}

/// One attempt of one instance; see [`crate::message::Invoke`].
#[derive(Debug)]
pub struct Invocation {
    /// The function's name.
    pub function: String,
    /// The id of the instance. It is the same in every attempt.
    pub instance: u128,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// Milliseconds that the attempt may take; 0 means no limit.
    pub time_limit_ms: u64,
    /// The input.
    pub input: Received,
}

/// The outcome of an operation, as the worker gets it.
pub type Answer = OutcomeOf<Received, String>;

/// The worker's side of its channel, for one of its threads.
#[derive(Debug)]
pub struct WorkerSide {
    sender: Sender,
    waiting: Waiting,
}

/// The worker's side of its channel, for all async functions together.
#[derive(Debug)]
pub struct TaskSide {
    hub: Arc<Hub>,
    waiting: Waiting,
}

/// Wakes the thread of async functions.
struct TaskWaker(Arc<Hub>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake_tasks();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.wake_tasks();
    }
}

/// Sends the messages of one invocation to the engine.
#[derive(Clone, Debug)]
pub struct Sender {
    hub: Arc<Hub>,
    slot: Slot,
}

/// How long a worker's first thread sleeps before it checks whether its engine still lives.
const ENGINE_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// How long the other threads sleep. They need not watch the engine, because the process ends with its first
/// thread.
const LONG_SLEEP: Duration = Duration::from_hours(1);

/// Opens the channel that this process was started with. Returns `None` if there is none. `sdk` is the name
/// and version of the worker's SDK. Call this only once.
///
/// The process is killed when its engine dies.
pub fn connect_from_env(sdk: &str) -> Result<Option<WorkerSide>, ConnectError> {
    let (Some(memory), Some(doorbell)) = (number(CHANNEL_FD_ENV)?, number(DOORBELL_FD_ENV)?) else {
        return Ok(None);
    };

    let parent = rustix::process::getppid();
    let cannot_use = |what| move |source: io::Error| ConnectError::Io { what, source };
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| cannot_use("parent's death signal")(error.into()))?;

    let memory = sys::take_inherited(memory).map_err(cannot_use("channel's memory"))?;
    let doorbell = sys::take_inherited(doorbell).map_err(cannot_use("doorbell"))?;
    let views = number(VIEWS_FD_ENV)?.map(sys::take_inherited).transpose();
    let views = views.map_err(cannot_use("memory for views"))?;
    WorkerSide::open(&memory, doorbell, views.as_ref(), parent, sdk).map(Some)
}

/// A descriptor's number from the environment; `None` if the variable is not set.
fn number(name: &'static str) -> Result<Option<RawFd>, ConnectError> {
    let Some(value) = std::env::var_os(name) else { return Ok(None) };
    let parsed = value.to_str().and_then(|text| text.parse().ok());
    let value = value.to_str().map(str::to_owned);
    parsed.map(Some).ok_or(ConnectError::Environment { name, value })
}

impl WorkerSide {
    /// Opens a channel whose engine is in this process. This is for tests.
    pub fn connect_in_process(
        memory: &OwnedFd,
        doorbell: OwnedFd,
        sdk: &str,
    ) -> Result<Self, ConnectError> {
        Self::open(memory, doorbell, None, None, sdk)
    }

    /// The same with all that a worker inherits, and so with its views.
    pub fn inherit_in_process(inheritance: &Inheritance, sdk: &str) -> Result<Self, ConnectError> {
        let [memory, doorbell, views @ ..] = &inheritance.fds[..] else {
            return Err(LayoutError::NotAChannel.into());
        };
        let doorbell =
            doorbell.try_clone().map_err(|source| ConnectError::Io { what: "doorbell", source })?;
        Self::open(memory, doorbell, views.first().map(Arc::as_ref), None, sdk)
    }

    /// Maps the memory, and sends the hello.
    fn open(
        memory: &OwnedFd,
        doorbell: OwnedFd,
        views: Option<&OwnedFd>,
        parent: Option<Pid>,
        sdk: &str,
    ) -> Result<Self, ConnectError> {
        let mapping = Mapping::open(memory.as_fd())
            .map_err(|source| ConnectError::Io { what: "channel's memory", source })?;
        let layout = Layout::read(&mapping)?;
        // A worker whose address space is too small for the views gets copies.
        let views = views.and_then(|fd| ReadOnlyMapping::open(fd.as_fd()).ok());
        let hub = Hub::new(Arc::new(mapping), layout, views, doorbell, parent);

        let version =
            if hub.buffers.takes_views() { VIEWS_VERSION } else { MANY_INVOCATIONS_VERSION };
        let sender = Sender { hub: Arc::new(hub), slot: Slot::FIRST };
        sender.send(&Request::Hello { version, sdk })?;
        Ok(Self::new(sender))
    }

    /// Makes this worker look like one of an SDK before 0.9.0.
    #[cfg(feature = "testing")]
    pub fn name_no_version(&self) {
        let word = &self.sender.hub.mapping.words()[crate::layout::WORKER_VERSION];
        word.store(0, std::sync::atomic::Ordering::Release);
    }

    fn new(sender: Sender) -> Self {
        Self { sender, waiting: Waiting::from_env() }
    }

    /// The side for async functions.
    #[must_use]
    pub fn tasks(&self) -> TaskSide {
        TaskSide { hub: Arc::clone(&self.sender.hub), waiting: Waiting::from_env() }
    }

    /// Waits for the engine's next message.
    pub fn receive(&mut self) -> Result<Incoming, WorkerError> {
        let Self { sender: Sender { hub, slot }, waiting } = self;
        let max_wait = if *slot == Slot::FIRST { ENGINE_CHECK_PAUSE } else { LONG_SLEEP };
        loop {
            if let Some(incoming) = hub.take(*slot)? {
                waiting.end(max_wait);
                return Ok(incoming);
            }
            hub.wait(*slot, waiting, max_wait)?;
        }
    }

    /// Waits a moment for the engine's next message. Returns `None` if none has come.
    ///
    /// A thread calls this while it needs room for a value. It must not block until the engine releases a
    /// buffer, because another thread may take that message from the ring.
    pub fn receive_soon(&mut self) -> Result<Option<Incoming>, WorkerError> {
        let Self { sender: Sender { hub, slot }, waiting } = self;
        if let Some(incoming) = hub.take(*slot)? {
            return Ok(Some(incoming));
        }
        hub.wait(*slot, waiting, ROOM_RETRY_PAUSE)?;
        waiting.end(ROOM_RETRY_PAUSE);
        hub.take(*slot)
    }
}

impl Deref for WorkerSide {
    type Target = Sender;
    fn deref(&self) -> &Sender {
        &self.sender
    }
}

impl TaskSide {
    /// Waits for messages for async functions, and takes all that there are. This also returns, perhaps
    /// without a message, when [`Self::waker`] is used.
    ///
    /// # Errors
    /// After [`Sender::close`], the error is [`WorkerError::EngineGone`], even if the engine still lives.
    pub fn receive(&mut self, into: &mut Vec<(Slot, Incoming)>) -> Result<(), WorkerError> {
        loop {
            let was_woken = self.hub.were_tasks_woken();
            self.hub.take_tasks(into)?;
            if was_woken || !into.is_empty() {
                self.waiting.end(LONG_SLEEP);
                return Ok(());
            }
            self.hub.wait(Slot::ANY_TASK, &mut self.waiting, LONG_SLEEP)?;
        }
    }

    /// A waker that makes [`Self::receive`] return. Any thread can use it.
    #[must_use]
    pub fn waker(&self) -> Waker {
        Waker::from(Arc::new(TaskWaker(Arc::clone(&self.hub))))
    }

    /// A sender from which [`Sender::for_slot`] makes one for each invocation.
    #[must_use]
    pub fn sender(&self) -> Sender {
        Sender { hub: Arc::clone(&self.hub), slot: Slot::ANY_TASK }
    }
}

impl Sender {
    fn send(&self, request: &Request<'_>) -> Result<(), WorkerError> {
        self.hub.send(self.slot, request)
    }

    /// The sender of the invocation in another slot.
    #[must_use]
    pub fn for_slot(&self, slot: Slot) -> Self {
        Self { hub: Arc::clone(&self.hub), slot }
    }

    /// The slot of this invocation.
    #[must_use]
    pub const fn slot(&self) -> Slot {
        self.slot
    }

    /// The side for the thread with this number. `None` if a worker cannot have that many threads.
    #[must_use]
    pub fn thread(&self, number: u32) -> Option<WorkerSide> {
        let slot = Slot::from_number(number).filter(|slot| slot.thread().is_some())?;
        Some(WorkerSide::new(self.for_slot(slot)))
    }

    /// Tells the engine that the host has refused the thread with this number. Without the first one, the
    /// worker has to end.
    pub fn lacks_thread(&self, number: u32) {
        let word = &self.hub.mapping.words()[crate::layout::WITHOUT_THREAD];
        word.fetch_or(1 << number, std::sync::atomic::Ordering::Release);
    }

    /// Tells all threads of the worker that no more messages will come.
    pub fn close(&self) {
        self.hub.close();
    }

    /// Sends an operation. Returns the id of its answer.
    pub fn ask(&self, operation: &Operation<'_>) -> Result<u64, WorkerError> {
        self.hub.ask(self.slot, operation)
    }

    /// Call this before you send a request while others of the invocation have no answer yet. All invocations
    /// of a worker share a limit for such requests. If this returns `false`, wait for an answer first. If it
    /// returns `true`, call [`Self::end_parallel_request`] once one of these requests is answered.
    #[must_use]
    pub fn begin_parallel_request(&self) -> bool {
        self.hub.begin_parallel_request()
    }

    /// Notes that a request was answered or could not be sent, while others of the invocation still wait.
    pub fn end_parallel_request(&self) {
        self.hub.end_parallel_request();
    }

    /// Sends a line for the engine's diagnostic log. A line that is too long is cut off.
    pub fn log(&self, level: Level, text: &str) -> Result<(), WorkerError> {
        self.send(&Request::Log { level, text: truncate(text) })
    }

    /// Reports that the function has crashed, and what is known about it. A text that is too long is cut off.
    pub fn crashed(&self, text: &str) -> Result<(), WorkerError> {
        self.send(&Request::Finish(Finish::Crashed { text: truncate(text) }))
    }

    /// Reports that the function has to be attempted again later, and why. A text that is too long is cut
    /// off. The next attempt comes after at least `after_ms` milliseconds; 0 lets the engine choose.
    pub fn retry(&self, after_ms: u64, text: &str) -> Result<(), WorkerError> {
        self.send(&Request::Finish(Finish::Retry { after_ms, text: truncate(text) }))
    }

    /// Reports how the function has ended.
    pub fn finish(&self, finish: &Finish<'_>) -> Result<(), WorkerError> {
        self.send(&Request::Finish(*finish))
    }

    /// Whether the worker runs other invocations, too.
    #[must_use]
    pub fn has_other_invocations(&self) -> bool {
        self.hub.running() > 1
    }

    /// Allocates a buffer in which to build a value.
    pub fn draft(&self, len: usize) -> Result<Draft, AllocError> {
        self.hub.buffers.draft(len)
    }

    /// Whether the worker has lent drafts to the engine, and has not got them back yet.
    #[must_use]
    pub fn has_lent(&self) -> bool {
        self.hub.buffers.has_lent()
    }

    /// Prepares bytes for sending. Short ones go into the message, so this returns `None`. Long ones are
    /// copied into a [`Draft`].
    pub fn place(&self, bytes: &[u8]) -> Result<Option<Draft>, AllocError> {
        if bytes.len() <= INLINE_MAX_BYTES {
            return Ok(None);
        }
        self.hub.buffers.draft_of(bytes).map(Some)
    }
}

/// Truncates a text so that it fits into a message.
fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX_BYTES)]
}

/// Turns a borrowed message into an owned one. The buffers that it names belong to the worker from now on.
pub(crate) fn take_over(
    buffers: &Arc<WorkerBuffers>,
    message: ToWorker<'_>,
) -> Result<Incoming, WorkerError> {
    Ok(match message {
        ToWorker::Invoke(invoke) => Incoming::Invoke(Invocation {
            function: invoke.function.to_owned(),
            instance: invoke.instance,
            attempt: invoke.attempt,
            time_limit_ms: invoke.time_limit_ms,
            input: take_over_data(buffers, invoke.input)?,
        }),
        ToWorker::Reply { id, outcome } => {
            let answer = outcome.try_map(|data| take_over_data(buffers, data), str::to_owned)?;
            Incoming::Reply { id, answer }
        }
        ToWorker::Release(buffer) if buffers.free_released(buffer) => Incoming::Released,
        ToWorker::Release(buffer) => return Err(WorkerError::Buffer(buffer)),
        ToWorker::Shutdown => Incoming::Shutdown,
        ToWorker::GiveUp => Incoming::GivenUp,
    })
}

/// Copies a short value out of the ring. A long one stays where it is in the arena.
fn take_over_data(buffers: &Arc<WorkerBuffers>, data: Data<'_>) -> Result<Received, WorkerError> {
    match data {
        Data::Inline(bytes) => Ok(Received::Owned(AlignedBytes::copy_of(bytes))),
        Data::Shared(buffer) => {
            buffers.engine_value(buffer).map(Received::InArena).ok_or(WorkerError::Buffer(buffer))
        }
    }
}

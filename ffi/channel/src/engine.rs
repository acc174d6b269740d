//! The engine's side of a channel. It does not block, and does not trust anything that the worker can write.
//! After [`EngineSide::create`], it allocates nothing for a worker that runs one invocation at a time.

mod conversation;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::process::Command;
use std::sync::Arc;

use halfmoon_wire::DecodeError;

use crate::arena::{AllocError, Allocator, Arena, BadBuffer, Buffer, LentBuffers};
use crate::bell::{self, Doorbell};
use crate::codec::{TooLong, is_release, message_buffer, parse_slot};
use crate::layout::{ENGINE_SLEEPS, LAYOUT_VERSION, Layout, TO_ENGINE, TO_WORKER, sleep_word};
use crate::limits::{ARENA_BYTES_DEFAULT, BACKLOG_MAX, ENTRY_MAX_BYTES, INLINE_MAX_BYTES};
use crate::message::{Data, Finish, Invoke, Outcome, Request, RunsAs, Slot, ToWorker};
use crate::ring::{Consumer, Producer, PushError, RingError};
use crate::sys::{self, Mapping};
use crate::views::{GivenViews, View, ViewMemory};
use crate::{CHANNEL_FD_ENV, DOORBELL_FD_ENV, VIEWS_FD_ENV};
use conversation::Conversation;

/// The most releases that one poll handles before it returns to its caller.
const RELEASES_PER_POLL_MAX: usize = 1024;

/// The worker has broken the channel's rules. Kill it, and attempt its instance again.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChannelError {
    /// The worker has written over its rings.
    #[error("the worker broke its ring: {0}")]
    Ring(#[from] RingError),
    /// The worker has sent a message that does not parse.
    #[error("the worker sent a message that does not parse: {0}")]
    Message(#[from] DecodeError),
    /// The worker has named a state buffer that it may not name.
    #[error("the worker broke the rules for state buffers: {0}")]
    Buffer(#[from] BadBuffer),
    /// The worker was built for another layout.
    #[error(
        "the worker was built for channel layout {theirs}, but this engine uses layout \
         {LAYOUT_VERSION}"
    )]
    Version {
        /// The worker's layout.
        theirs: u32,
    },
    /// The worker has sent a message at the wrong time.
    #[error("the worker broke the rules: {0}")]
    Rules(&'static str),
    /// The worker does not read its ring, so the ring is full. The ring has room for every reply that a
    /// worker can expect.
    #[error("the worker does not read its ring")]
    NotReading,
}

/// Why a message was not sent to the worker.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// A part of the message is longer than its limit. This is a mistake of the sender.
    #[error(transparent)]
    TooLong(#[from] TooLong),
    /// The message names a state buffer that this side has not allocated. This is a mistake of the sender.
    #[error(transparent)]
    Buffer(#[from] BadBuffer),
    /// There is no buffer for the value.
    #[error(transparent)]
    Alloc(#[from] AllocError),
    /// The slot already has an invocation, or the worker does not have this slot.
    #[error("the worker has no room for the invocation")]
    Busy,
    /// No request waits for a reply. This is a mistake of the sender.
    #[error("no request waits for a reply")]
    NotAsked,
    /// The worker has broken a rule. Kill it.
    #[error(transparent)]
    Channel(#[from] ChannelError),
}

/// The settings of a channel.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChannelConfig {
    /// Size of the arena in bytes. A third of it belongs to the engine, and the rest to the worker. A part
    /// must be as large as the longest value of a table, or it cannot hold that value.
    pub arena_bytes: usize,
}

impl Default for ChannelConfig {
    fn default() -> Self {
        Self { arena_bytes: ARENA_BYTES_DEFAULT }
    }
}

/// A message from a worker is copied here before it is parsed. One inbox per thread is enough.
#[derive(Debug)]
pub struct Inbox(Box<[u8; ENTRY_MAX_BYTES]>);

impl Default for Inbox {
    fn default() -> Self {
        Self(Box::new([0; ENTRY_MAX_BYTES]))
    }
}

/// The engine's side of the channel to one worker.
///
/// ```text
/// create ─▶ pass_to_child(&mut command), spawn ─▶ loop {
///     invoke ─▶ (poll_request ─▶ send_reply)* ─▶ poll_request = Finish
/// }
/// before sleeping: prepare_sleep; after: awake
/// ```
///
/// Methods that name no slot are for the first one. An engine that uses other slots calls [`Self::flush`] in
/// each turn.
#[derive(Debug)]
pub struct EngineSide {
    mapping: Arc<Mapping>,
    memory_fd: Arc<OwnedFd>,
    doorbell: Doorbell,
    to_worker: Producer,
    from_worker: Consumer,
    layout: Layout,
    arena: Arc<Arena>,
    allocator: Allocator,
    lent: LentBuffers,
    /// The descriptor of the memory for views, if the worker gets one.
    views_fd: Option<Arc<OwnedFd>>,
    views: GivenViews,
    /// The message that is being sent.
    outbox: Vec<u8>,
    /// Messages that wait for room in the ring. Only workers that run several invocations have them.
    backlog: VecDeque<(Slot, Box<[u8]>)>,
    /// Threads that have new messages and were not woken yet, by their slots. [`Slot::ANY_TASK`] stands for
    /// the thread of async functions.
    to_wake: Vec<Slot>,
    conversation: Conversation,
}

/// What a worker inherits: its environment and descriptors. Any thread can start the worker with it.
#[derive(Debug)]
pub struct Inheritance {
    /// Environment variables.
    pub environment: Vec<(&'static str, String)>,
    /// Descriptors that the worker has under the same numbers. They are closed on exec, unless that is
    /// changed.
    pub fds: Vec<Arc<OwnedFd>>,
}

impl EngineSide {
    /// Makes the shared memory for a new worker, which will ring `doorbell`.
    pub fn create(config: &ChannelConfig, doorbell: &Doorbell) -> io::Result<Self> {
        let layout = Layout::new(config.arena_bytes);
        let (fd, mapping) = Mapping::create(layout.total_bytes())?;
        layout.write(&mapping);
        let mapping = Arc::new(mapping);
        Ok(Self {
            memory_fd: Arc::new(fd),
            doorbell: doorbell.clone(),
            to_worker: Producer::new(Arc::clone(&mapping), TO_WORKER),
            from_worker: Consumer::new(Arc::clone(&mapping), TO_ENGINE),
            arena: Arc::new(Arena::new(Arc::clone(&mapping), layout)),
            allocator: Allocator::engine_part(layout),
            lent: LentBuffers::new(layout),
            views_fd: None,
            views: GivenViews::default(),
            outbox: message_buffer(),
            backlog: VecDeque::new(),
            to_wake: Vec::new(),
            conversation: Conversation::new(),
            layout,
            mapping,
        })
    }

    /// Lets the worker inherit this memory, so that it can read views there.
    pub fn share_views(&mut self, memory: &ViewMemory) {
        self.views_fd = Some(memory.fd());
    }

    /// Prepares `command` to start this channel's worker. The worker is killed when the *thread* that spawns
    /// it ends.
    pub fn pass_to_child(&self, command: &mut Command) {
        let Inheritance { environment, fds } = self.inheritance();
        command.envs(environment);
        sys::pass_to_child(command, fds);
    }

    /// What this channel's worker inherits.
    #[must_use]
    pub fn inheritance(&self) -> Inheritance {
        let mut fds = vec![Arc::clone(&self.memory_fd), self.doorbell.shared_fd()];
        fds.extend(self.views_fd.clone());
        let names = [CHANNEL_FD_ENV, DOORBELL_FD_ENV, VIEWS_FD_ENV].into_iter();
        let environment = names.zip(fds.iter().map(|fd| fd.as_raw_fd().to_string())).collect();
        Inheritance { environment, fds }
    }

    /// The descriptors that the worker inherits: its memory and its doorbell. [`EngineSide::environment`] has
    /// their numbers. Both are closed on exec, unless the spawner changes that.
    #[must_use]
    pub fn spawn_fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.memory_fd.as_fd(), self.doorbell.as_fd()]
    }

    /// The environment variables that tell the worker about its channel.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, String); 2] {
        let [memory, doorbell] = self.spawn_fds().map(|fd| fd.as_raw_fd().to_string());
        [(CHANNEL_FD_ENV, memory), (DOORBELL_FD_ENV, doorbell)]
    }

    /// The doorbell that this worker rings.
    #[must_use]
    pub const fn doorbell(&self) -> &Doorbell {
        &self.doorbell
    }

    /// Whether the worker has sent its hello.
    #[must_use]
    pub const fn is_greeted(&self) -> bool {
        self.conversation.is_greeted()
    }

    /// Whether an invocation is running in the first slot.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.is_busy_in(Slot::FIRST)
    }

    /// Whether an invocation is running in this slot.
    #[must_use]
    pub fn is_busy_in(&self, slot: Slot) -> bool {
        self.conversation.is_busy(slot)
    }

    /// A free slot of the kind that `runs_as` needs, if there is one.
    #[must_use]
    pub fn vacant(&self, runs_as: RunsAs) -> Option<Slot> {
        self.vacant_among(runs_as, |_| true)
    }

    /// Like [`Self::vacant`], but leaves out the slots that `is_allowed` refuses.
    ///
    /// A slot is free once the engine has taken the invocation's `Finish` from the ring. If the engine
    /// handles the `Finish` only later, it uses `is_allowed` to keep the slot from being reused until then.
    #[must_use]
    pub fn vacant_among(
        &self,
        runs_as: RunsAs,
        is_allowed: impl FnMut(Slot) -> bool,
    ) -> Option<Slot> {
        self.conversation.vacant(runs_as, is_allowed)
    }

    /// The number of requests of the first slot that wait for a reply.
    #[must_use]
    pub fn unanswered(&self) -> usize {
        self.conversation.unanswered(Slot::FIRST)
    }

    /// The number of state buffers in use in the engine's part of the arena, and of views. If there are some
    /// after a `Finish`, the function holds values beyond its invocation. If their number grows, the worker
    /// has to be replaced.
    #[must_use]
    pub fn buffers_in_use(&self) -> usize {
        self.allocator.count() + self.views.count()
    }

    /// The bytes that the buffers of [`Self::buffers_in_use`] take.
    #[must_use]
    pub fn bytes_in_use(&self) -> usize {
        self.allocator.bytes() + self.views.bytes()
    }
}

/// Messages.
impl EngineSide {
    /// The worker's next message, if there is one, and the slot that it comes from. This never blocks. A
    /// `Release` is handled here, and not returned.
    ///
    /// After an error the channel cannot be used any more: kill the worker.
    #[inline]
    pub fn poll<'a>(
        &mut self,
        inbox: &'a mut Inbox,
    ) -> Result<Option<(Slot, Request<'a>)>, ChannelError> {
        let Some(len) = self.pop_past_releases(inbox)? else { return Ok(None) };
        let (slot, message) = parse_slot(&inbox.0[..len])?;
        let request = Request::decode(message)?;
        self.check(slot, &request)?;
        Ok(Some((slot, request)))
    }

    /// Like [`Self::poll`], for an engine that only uses the first slot.
    pub fn poll_request<'a>(
        &mut self,
        inbox: &'a mut Inbox,
    ) -> Result<Option<Request<'a>>, ChannelError> {
        Ok(self.poll(inbox)?.map(|(_, request)| request))
    }

    /// Takes the next message that is not a release, and handles the releases before it. Returns the length
    /// of the message in the inbox.
    fn pop_past_releases(&mut self, inbox: &mut Inbox) -> Result<Option<usize>, ChannelError> {
        // The number is limited, so that a worker cannot keep the engine busy here.
        for _ in 0..RELEASES_PER_POLL_MAX {
            let Some(len) = self.from_worker.pop(&mut inbox.0)? else { return Ok(None) };
            let message = &inbox.0[..len];
            if !is_release(message) {
                return Ok(Some(len));
            }
            if let Request::Release(buffer) = Request::decode(message)? {
                match buffer.is_view() {
                    true => self.views.release(buffer)?,
                    false => self.allocator.free_released(buffer)?,
                }
            }
        }
        Ok(None)
    }

    /// Checks a message against the rules of the conversation.
    fn check(&mut self, slot: Slot, request: &Request<'_>) -> Result<(), ChannelError> {
        if let Request::Hello { version, .. } = *request {
            return self.conversation.note_hello(version);
        }

        self.conversation.check_greeted()?;
        match *request {
            Request::Ask { id, mut operation } => {
                self.conversation.note_ask(slot, id)?;
                operation.value_mut().map_or(Ok(()), |data| self.check_data(*data))
            }
            Request::Finish(finish) => {
                self.conversation.note_finish(slot)?;
                match finish {
                    Finish::Returned(data) | Finish::Failed(data) => self.check_data(data),
                    Finish::Unwound | Finish::Crashed { .. } | Finish::Retry { .. } => Ok(()),
                }
            }
            Request::Hello { .. } | Request::Log { .. } | Request::Release(_) => Ok(()),
        }
    }

    /// Checks that the worker's data is in the worker's part of the arena.
    fn check_data(&self, data: Data<'_>) -> Result<(), ChannelError> {
        match data {
            Data::Inline(_) => Ok(()),
            Data::Shared(buffer) => {
                let (start, end) = (self.layout.engine_bytes(), self.layout.arena_bytes());
                if buffer.lies_in(start, end) { Ok(()) } else { Err(BadBuffer(buffer).into()) }
            }
        }
    }

    /// Starts an invocation in the first slot. This may be called before the worker's hello.
    pub fn invoke(&mut self, invoke: &Invoke<'_>) -> Result<(), SendError> {
        self.invoke_in(Slot::FIRST, invoke)
    }

    /// Starts an invocation in a slot that [`Self::vacant`] has returned.
    pub fn invoke_in(&mut self, slot: Slot, invoke: &Invoke<'_>) -> Result<(), SendError> {
        if self.is_busy_in(slot) || slot != Slot::FIRST && !self.conversation.runs_many() {
            return Err(SendError::Busy);
        }
        self.give(invoke.input)?;
        self.send(slot, &ToWorker::Invoke(*invoke))?;
        self.conversation.note_invoke(slot);
        Ok(())
    }

    /// Tells the worker to drop an async function. The worker sends `Finish::Unwound` once the function's
    /// requests are answered.
    pub fn give_up(&mut self, slot: Slot) -> Result<(), SendError> {
        self.send(slot, &ToWorker::GiveUp)
    }

    /// Answers a request of the first slot.
    pub fn send_reply(&mut self, id: u64, outcome: &Outcome<'_>) -> Result<(), SendError> {
        self.reply_in(Slot::FIRST, id, outcome)
    }

    /// Answers a request. A state buffer in the outcome belongs to the worker from now on, until the worker
    /// releases it. A buffer of the *worker's* part cannot be sent back: copy its data.
    pub fn reply_in(
        &mut self,
        slot: Slot,
        id: u64,
        outcome: &Outcome<'_>,
    ) -> Result<(), SendError> {
        if self.conversation.unanswered(slot) == 0 {
            return Err(SendError::NotAsked);
        }
        if let Outcome::Value(data) | Outcome::CalleeFailed(data) = *outcome {
            self.give(data)?;
        }
        self.send(slot, &ToWorker::Reply { id, outcome: *outcome })?;
        self.conversation.note_reply(slot);
        Ok(())
    }

    /// Answers a request with a value from the engine's own memory. A short value goes into the message, and
    /// a long one is copied to a state buffer.
    pub fn send_value(&mut self, id: u64, value: &[u8]) -> Result<(), SendError> {
        let data = self.place(value)?;
        self.send_reply(id, &Outcome::Value(data))
    }

    /// Asks the worker to exit when it is idle.
    pub fn send_shutdown(&mut self) -> Result<(), SendError> {
        self.send(Slot::FIRST, &ToWorker::Shutdown)
    }

    /// Notes that the worker gets the buffer of this data, if it has one.
    fn give(&mut self, data: Data<'_>) -> Result<(), BadBuffer> {
        match data {
            Data::Shared(buffer) if !buffer.is_view() => self.allocator.give(buffer),
            Data::Shared(_) | Data::Inline(_) => Ok(()),
        }
    }

    /// Puts a message into the ring. Returns `false` if the message has to wait for room there.
    fn push(&mut self, slot: Slot, message: &ToWorker<'_>) -> Result<bool, SendError> {
        message.encode_in(slot, &mut self.outbox)?;
        if self.backlog.is_empty() {
            match self.to_worker.push(&self.outbox) {
                Ok(()) => return Ok(true),
                Err(PushError::Full) if self.conversation.runs_many() => {}
                Err(PushError::Full) => return Err(ChannelError::NotReading.into()),
                Err(PushError::Broken(ring)) => return Err(ChannelError::Ring(ring).into()),
            }
        }

        if self.backlog.len() == BACKLOG_MAX {
            return Err(ChannelError::NotReading.into());
        }
        self.backlog.push_back((slot, self.outbox.as_slice().into()));
        Ok(false)
    }

    /// Sends a message, and wakes the worker's thread, now or at the next [`Self::flush`].
    fn send(&mut self, slot: Slot, message: &ToWorker<'_>) -> Result<(), SendError> {
        if self.push(slot, message)? {
            self.wake(slot);
        }
        Ok(())
    }

    /// Wakes the thread that takes the messages for this slot, if it sleeps. The first thread is woken at
    /// once. The others are woken by [`Self::flush`], because a thread that wakes up may take the engine's
    /// processor.
    fn wake(&mut self, slot: Slot) {
        if slot == Slot::FIRST {
            return self.wake_now(slot);
        }
        let thread = if slot.thread().is_some() { slot } else { Slot::ANY_TASK };
        if !self.to_wake.contains(&thread) {
            self.to_wake.push(thread);
        }
    }

    fn wake_now(&self, slot: Slot) {
        bell::wake(self.mapping.sleep_flag(sleep_word(slot)));
    }

    /// Sends as much of the backlog as fits into the ring, and wakes the threads that have new messages.
    ///
    /// Returns `false` if something still waits for room. Then call this again soon, because the worker does
    /// not ring when there is room again.
    #[inline]
    pub fn flush(&mut self) -> Result<bool, ChannelError> {
        if self.backlog.is_empty() && self.to_wake.is_empty() { Ok(true) } else { self.send_rest() }
    }

    fn send_rest(&mut self) -> Result<bool, ChannelError> {
        while let Some((slot, message)) = self.backlog.front() {
            match self.to_worker.push(message) {
                Ok(()) => {}
                Err(PushError::Full) => break,
                Err(PushError::Broken(ring)) => return Err(ring.into()),
            }
            let slot = *slot;
            self.backlog.pop_front();
            self.wake(slot);
        }

        while let Some(thread) = self.to_wake.pop() {
            self.wake_now(thread);
        }
        Ok(self.backlog.is_empty())
    }
}

/// State buffers.
impl EngineSide {
    /// Allocates a buffer for a value that is about to arrive. The buffer begins `buffer.offset` bytes after
    /// the start of [`EngineSide::region`].
    ///
    /// Do not free the buffer while anything may still be written to it.
    pub fn alloc(&mut self, len: usize) -> Result<Buffer, AllocError> {
        self.allocator.alloc(len)
    }

    /// Shortens a buffer, because its value is shorter than expected.
    pub fn trim(&mut self, buffer: Buffer, len: usize) -> Result<Buffer, BadBuffer> {
        self.allocator.trim(buffer, len)
    }

    /// Gives back a buffer that was not sent to the worker.
    pub fn free(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        self.allocator.free(buffer)
    }

    /// Prepares bytes for sending. Short ones are sent as they are; long ones are copied to a buffer.
    pub fn place<'a>(&mut self, bytes: &'a [u8]) -> Result<Data<'a>, AllocError> {
        if bytes.len() <= INLINE_MAX_BYTES {
            return Ok(Data::Inline(bytes));
        }
        let buffer = self.allocator.alloc(bytes.len())?;
        self.arena.fill(buffer, bytes);
        Ok(Data::Shared(buffer))
    }

    /// Whether the worker has mapped the memory of [`Self::share_views`].
    #[must_use]
    pub const fn takes_views(&self) -> bool {
        self.conversation.takes_views()
    }

    /// Prepares a view for sending to a worker that [takes views](Self::takes_views).
    pub fn place_view(&mut self, view: View) -> Result<Data<'static>, AllocError> {
        self.views.add(view).map(Data::Shared)
    }

    /// Appends the worker's data to `into`.
    ///
    /// The worker can change its buffers at any time. So check and use the copy, and not the original.
    pub fn copy_out(&self, data: Data<'_>, into: &mut Vec<u8>) -> Result<(), ChannelError> {
        match data {
            Data::Inline(bytes) => into.extend_from_slice(bytes),
            Data::Shared(buffer) => {
                let before = into.len();
                into.resize(before + buffer.len_bytes(), 0);
                self.arena.copy_out(buffer, &mut into[before..])?;
            }
        }
        Ok(())
    }

    /// Tries to keep the buffer of a worker's write after the write is answered. Returns `true` if the worker
    /// still has room for any value that it may write next. If this returns `false`, copy the data. In both
    /// cases, call [`EngineSide::release`] when the buffer is not needed any more.
    pub fn keep(&mut self, buffer: Buffer) -> bool {
        self.lent.add(buffer)
    }

    /// Gives back a buffer that the worker has named in a write. This does not wake the worker, because a
    /// worker that needs room checks by itself.
    pub fn release(&mut self, buffer: Buffer) -> Result<(), SendError> {
        self.lent.remove(buffer);
        self.push(Slot::FIRST, &ToWorker::Release(buffer)).map(drop)
    }

    /// Gives back the buffer of a function's result, once the result is copied. A worker that runs one
    /// invocation at a time needs no release for this buffer, and gets none.
    pub fn release_result(&mut self, buffer: Buffer) -> Result<(), SendError> {
        if self.conversation.runs_many() { self.release(buffer) } else { Ok(()) }
    }

    /// The arena, which can be exposed to the network.
    #[must_use]
    pub fn region(&self) -> Arc<Arena> {
        Arc::clone(&self.arena)
    }
}

/// Sleeping.
impl EngineSide {
    /// Call this before the engine sleeps. From then on, the worker rings the doorbell. If this returns
    /// `false`, a message has already arrived: do not sleep.
    #[inline]
    #[must_use]
    pub fn prepare_sleep(&self) -> bool {
        let sleeps = self.mapping.sleep_flag(ENGINE_SLEEPS);
        bell::prepare_sleep(sleeps, || self.from_worker.is_empty())
    }

    /// Call this after the engine has slept. From then on, the worker does not ring any more.
    #[inline]
    pub fn awake(&self) {
        self.mapping.sleep_flag(ENGINE_SLEEPS).store(0, std::sync::atomic::Ordering::Relaxed);
    }

    /// Whether the worker's thread for async functions sleeps, because none of them can go on.
    #[must_use]
    pub fn does_async_thread_sleep(&self) -> bool {
        let sleeps = self.mapping.sleep_flag(sleep_word(Slot::ANY_TASK));
        sleeps.load(std::sync::atomic::Ordering::Relaxed) != 0
    }

    /// Whether the host has refused the worker a thread.
    #[inline]
    #[must_use]
    pub fn lacks_any_thread(&self) -> bool {
        self.slots_without_thread() != 0
    }

    /// Whether an invocation in this slot never begins, for that reason.
    #[inline]
    #[must_use]
    pub fn lacks_thread(&self, slot: Slot) -> bool {
        self.slots_without_thread() & (1 | 1 << slot.thread().unwrap_or(0)) != 0
    }

    #[inline]
    fn slots_without_thread(&self) -> u64 {
        self.mapping.words()[crate::layout::WITHOUT_THREAD]
            .load(std::sync::atomic::Ordering::Acquire)
    }

    /// Whether the worker, which has said hello, knows too old a version of the messages. Engines decline its
    /// program.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        let word = &self.mapping.words()[crate::layout::WORKER_VERSION];
        word.load(std::sync::atomic::Ordering::Acquire) < crate::layout::MESSAGE_VERSION.into()
    }

    /// Whether the worker has sent something that was not taken yet.
    #[inline]
    #[must_use]
    pub fn has_request(&self) -> bool {
        !self.from_worker.is_empty()
    }
}

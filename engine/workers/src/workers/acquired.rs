//! A worker that a session has acquired to run an invocation.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use halfmoon_channel::{AllocError, Data, Invoke, Outcome, RunsAs, SendError, Slot};
use halfmoon_host::offers::{Heard, Offers};
use halfmoon_host::operation::{Message, Operation};
use halfmoon_host::sync::Notify;
use halfmoon_host::value::Value;
use halfmoon_host::{
    AcquireError, Acquiring, Arena, Host, Invocation, NextVersion, ROOM_WITHIN_NS, Readiness,
    ValueAnswer, Worker, WorkerLost, WorkerRequest, arena_full,
};
use halfmoon_registry::manifest::Version;
use halfmoon_transport::{Memory, memory};
use halfmoon_wire::limits::INLINE_MAX_BYTES;
use tokio::sync::oneshot;

use super::arena::WorkerArena;
use super::buffers::{WorkerBuffers, count_if_large};
use super::departure::InvocationPlace;
use super::long_value::{LongMessage, PIECE_BYTES};
use super::message::FunctionMessage;
use super::process::{RunningInvocation, WorkerProcess};
use super::values::ValueReply;
use super::{Admission, PendingRequest, Workers};
use crate::lines::Author;
use crate::masks::{Masks, has_error};
use crate::pool::{Ticket, WorkerId};

/// A worker, for one invocation.
pub(crate) struct AcquiredWorker {
    workers: Rc<Workers>,
    id: WorkerId,
    ticket: Ticket,
    runs_as: RunsAs,
    /// The place of the invocation in the worker, once it runs.
    slot: Cell<Option<Slot>>,
    /// Notifies the session that there are messages, or that the worker is gone.
    notify: Rc<Notify>,
    arena: Rc<dyn Arena>,
    /// The message whose long value is being copied, or whose error is being masked.
    loading: RefCell<Option<LoadingMessage>>,
    has_panicked: Cell<bool>,
    /// Those of the invocation's namespace, once it runs.
    masks: OnceCell<Arc<Masks>>,
}

type LoadingMessage = Pin<Box<dyn Future<Output = Result<Message, memory::OutOfBounds>>>>;

/// The next message of a function.
enum NextMessage {
    Complete(Message),
    Long(LongMessage),
}

/// The slow starts of so many versions are remembered that are not deployed.
const SLOW_STARTS_SPARE: usize = 64;

impl Host for Workers {
    fn acquire(self: Rc<Self>, request: WorkerRequest) -> Acquiring {
        Box::pin(async move {
            let worker = self.acquire_worker(request).await?;
            Ok(Rc::new(worker) as Rc<dyn Worker>)
        })
    }

    fn start_ahead(&self, next: &NextVersion) -> Readiness {
        self.start_next(next)
    }

    fn check(&self) -> Result<(), String> {
        self.check_disk()
    }

    fn problems(&self) -> Vec<String> {
        let dying = self.deaths.borrow().problems(self.now.get());
        self.probes.borrow().problems().chain(self.memory_problem()).chain(dying).collect()
    }

    fn exchange(&self, offers: Offers) -> Heard {
        self.exchange_offers(offers)
    }

    fn deployed(&self, binaries: &BTreeSet<Version>) {
        self.probes.borrow_mut().note_deployed(binaries);
        self.forget_start_errors(binaries);
        // A release that was refused for its slow start gets more time when it is repeated.
        if self.slow_starts.borrow().len() > binaries.len() + SLOW_STARTS_SPARE {
            self.slow_starts.borrow_mut().retain(|version, _| binaries.contains(version));
        }
        let processes = self.processes.borrow();
        let running = processes.values().map(|process| process.version);
        self.spawner.keep(binaries.iter().copied().chain(running).collect());
    }
}

impl Workers {
    /// The masks for another worker of a namespace.
    #[cold]
    fn masks_of(&self, namespace: &str) -> Arc<Masks> {
        let mut all = self.masks.borrow_mut();
        all.retain(|_, masks| masks.strong_count() > 0);
        let masks = all.get(namespace).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(namespace.to_owned(), Arc::downgrade(&masks));
        masks
    }

    /// Waits for a worker.
    async fn acquire_worker(
        self: &Rc<Self>,
        request: WorkerRequest,
    ) -> Result<AcquiredWorker, AcquireError> {
        let WorkerRequest { version, runs_as, depth, .. } = request;
        let function = request.function.clone();
        let is_root = depth == 0;
        match self.admission.get() {
            Admission::All => {}
            Admission::CalleesOnly if !is_root => {}
            Admission::CalleesOnly | Admission::Nothing => return Err(AcquireError::Stopping),
        }
        self.check_not_declined(version)?;

        let ticket = Ticket(self.next_ticket.get());
        self.next_ticket.set(ticket.0 + 1);
        self.pool.borrow_mut().request(ticket, request)?;
        if let Some(id) = self.pool.borrow_mut().poll_assignment(ticket) {
            return Ok(AcquiredWorker::new(Rc::clone(self), id, ticket, runs_as));
        }

        let (answer, answered) = oneshot::channel();
        let pending = PendingRequest { version, function, is_root, answer };
        self.requests.borrow_mut().insert(ticket, pending);

        let mut withdrawal = WithdrawOnDrop { workers: self, ticket: Some(ticket) };
        let id = answered.await.unwrap_or(Err(AcquireError::Stopping))?;

        withdrawal.ticket = None;
        self.assigned.borrow_mut().remove(&ticket);
        Ok(AcquiredWorker::new(Rc::clone(self), id, ticket, runs_as))
    }
}

/// Withdraws a request for a worker when its task does not wait for it any more.
struct WithdrawOnDrop<'a> {
    workers: &'a Workers,
    /// The request, until it is answered.
    ticket: Option<Ticket>,
}

impl Drop for WithdrawOnDrop<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        self.workers.requests.borrow_mut().remove(&ticket);
        self.workers.pool.borrow_mut().withdraw(ticket);
        let assigned = self.workers.assigned.borrow_mut().remove(&ticket);
        if let Some(id) = assigned {
            self.workers.note_left(id, ticket);
        }
    }
}

impl AcquiredWorker {
    fn new(workers: Rc<Workers>, id: WorkerId, ticket: Ticket, runs_as: RunsAs) -> Self {
        let arena = Rc::new(WorkerArena::new(Rc::clone(&workers), id));
        Self {
            workers,
            id,
            ticket,
            runs_as,
            slot: Cell::new(None),
            notify: Rc::default(),
            arena,
            loading: RefCell::default(),
            has_panicked: Cell::new(false),
            masks: OnceCell::new(),
        }
    }

    /// Starts the invocation in a free slot of the worker.
    fn start(
        &self,
        process: &mut WorkerProcess,
        invocation: &Invocation<'_>,
        input: &[u8],
    ) -> Result<(), SendError> {
        let Invocation { function, instance, attempt, time_limit_ms, .. } = *invocation;
        let is_free = |slot: Slot| !process.invocations.contains_key(&slot);
        let slot = process.channel.vacant_among(self.runs_as, is_free).ok_or(SendError::Busy)?;

        let input = process.channel.place(input)?;
        count_if_large(&self.workers.metrics.value_bytes_copied_total, input.len_bytes());
        let invoke = Invoke {
            function: function.name(),
            instance: instance.0,
            attempt,
            time_limit_ms,
            input,
        };

        // The label changes first, because the function may print at once.
        let masks = process.label.masks.get_or_init(|| self.workers.masks_of(function.namespace()));
        self.masks.get_or_init(|| Arc::clone(masks));
        let instance = Arc::new(Author::of(invocation));
        process.label.begin(&instance, process.invocations.len());
        process.channel.invoke_in(slot, &invoke)?;
        self.slot.set(Some(slot));

        let (notify, tree) = (Rc::clone(&self.notify), Rc::clone(invocation.tree));
        let running = RunningInvocation::new(self.ticket, instance, notify, tree, process.now);
        process.session_count += 1;
        process.invocations.insert(slot, running);
        Ok(())
    }

    /// Takes the next message. Returns `None` if there is none.
    fn try_next(&self) -> Option<Result<NextMessage, WorkerLost>> {
        let mut processes = self.workers.processes.borrow_mut();
        let Some(process) = processes.get_mut(&self.id).filter(|process| !process.is_killed) else {
            drop(processes);
            return Some(Err(self.workers.why_lost(self.id)));
        };

        let slot = self.slot.get()?;
        if process.channel.lacks_thread(slot) {
            return Some(Err(WorkerLost::NoThread));
        }
        // If the worker has answered already, its message is taken now, without waiting for the next turn.
        if process.invocations.get(&slot).is_some_and(|invocation| invocation.messages.is_empty())
            && let Err(error) = self.workers.take_messages(self.id, process)
        {
            drop(processes);
            return Some(Err(self.workers.handle_send_error(self.id, &error)));
        }

        let invocations = process.session_count;
        let invocation = process.invocations.get_mut(&slot)?;
        if invocation.lacks_room {
            let why = "its functions hold on to too many values".to_owned();
            return Some(Err(WorkerLost::Shared { why, invocations }));
        }

        let FunctionMessage { mut message, buffer } = invocation.messages.pop_front()?;
        let Some(buffer) = buffer else {
            self.workers.explain_missed_file(process.version, &invocation.instance, &message);
            return Some(Ok(NextMessage::Complete(message)));
        };

        let is_write = matches!(message, Message::Ask(_, Operation::Write { .. }));
        if buffer.len_bytes() > PIECE_BYTES && !is_write {
            let arena: Arc<dyn Memory> = process.channel.region();
            return Some(Ok(NextMessage::Long(LongMessage { message, buffer, arena })));
        }

        // An adapter locks an arena from which it sends, as it does one in which values land.
        drop(processes);
        let may_lend =
            is_write && buffer.len_bytes() > INLINE_MAX_BYTES && self.arena.admit_landing();
        let mut processes = self.workers.processes.borrow_mut();
        let channel = &mut processes.get_mut(&self.id)?.channel;

        let (workers, arena) = (&*self.workers, &self.arena);
        let loaded =
            WorkerBuffers { workers, arena, channel, may_lend }.load_value(&mut message, buffer);
        drop(processes);
        Some(match loaded {
            Ok(()) => Ok(NextMessage::Complete(message)),
            Err(error) => Err(self.workers.handle_send_error(self.id, &error)),
        })
    }

    /// Masks the error of a message, once that is loaded.
    #[cold]
    fn masked(
        &self,
        load: impl Future<Output = Result<Message, memory::OutOfBounds>> + 'static,
    ) -> LoadingMessage {
        let masks = self.masks.get().cloned().unwrap_or_default();
        Box::pin(async move {
            let mut message = load.await?;
            masks.hide_in(&mut message).await;
            Ok(message)
        })
    }

    /// Calls `act` with the worker's process. If the worker breaks a rule, it is killed.
    fn with_process(
        &self,
        act: impl FnOnce(&mut WorkerProcess) -> Result<(), SendError>,
    ) -> Result<(), WorkerLost> {
        let mut processes = self.workers.processes.borrow_mut();
        let Some(process) = processes.get_mut(&self.id).filter(|process| !process.is_killed) else {
            drop(processes);
            return Err(self.workers.why_lost(self.id));
        };

        let (result, session_count) = (act(process), process.session_count);
        drop(processes);

        result.map_err(|error| {
            let is_full =
                matches!(error, SendError::Alloc(AllocError::Full { .. } | AllocError::TooMany));
            if is_full && session_count > 0 {
                // Other invocations have taken the room. `session_count` does not include this invocation
                // yet.
                let invocations = session_count + 1;
                return WorkerLost::Shared { why: error.to_string(), invocations };
            }
            self.workers.handle_send_error(self.id, &error)
        })
    }

    /// Answers an operation of the function.
    fn answer(
        &self,
        process: &mut WorkerProcess,
        operation_id: u64,
        answer: &Outcome<'_>,
    ) -> Result<(), SendError> {
        process.reply(self.slot.get().ok_or(SendError::NotAsked)?, operation_id, answer)
    }
}

impl Worker for AcquiredWorker {
    fn invoke(&self, invocation: &Invocation<'_>) -> Result<(), WorkerLost> {
        let input = invocation.input.bytes();
        let started = self.with_process(|process| self.start(process, invocation, &input));
        started.map_err(|lost| match lost {
            // The worker died before it got this invocation, so the invocation is not to blame. `usize::MAX`
            // lets it share its next worker with any number of others.
            WorkerLost::Died(why) | WorkerLost::NoMemory(why) => {
                WorkerLost::Shared { why, invocations: usize::MAX }
            }
            lost @ (WorkerLost::Shared { .. } | WorkerLost::Broke(_) | WorkerLost::NoThread) => {
                lost
            }
        })
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Result<Message, WorkerLost>> {
        let mut loading = self.loading.borrow_mut();
        loop {
            if let Some(message) = &mut *loading {
                let loaded = ready!(message.as_mut().poll(context));
                *loading = None;
                return Poll::Ready(loaded.map_err(|error| WorkerLost::Broke(error.to_string())));
            }

            match self.try_next() {
                Some(Ok(NextMessage::Complete(message))) if has_error(&message) => {
                    *loading = Some(self.masked(std::future::ready(Ok(message))));
                }
                Some(Ok(NextMessage::Complete(message))) => return Poll::Ready(Ok(message)),
                Some(Ok(NextMessage::Long(message))) => {
                    *loading = Some(self.masked(message.load(&self.workers, self.id)));
                }
                Some(Err(lost)) => return Poll::Ready(Err(lost)),
                None => ready!(self.notify.poll(context)),
            }
        }
    }

    fn reply(&self, id: u64, answer: &Outcome<'_>) -> Result<(), WorkerLost> {
        self.with_process(|process| self.answer(process, id, answer))
    }

    fn reply_value(&self, id: u64, value: &Value, kind: ValueAnswer) -> Result<bool, WorkerLost> {
        if let Some(buffer) = value.give_to(&self.arena) {
            self.with_process(|process| {
                self.answer(process, id, &kind.with(Data::Shared(buffer)))
            })?;
            return Ok(true);
        }

        let mut has_room = true;
        self.with_process(|process| {
            let slot = self.slot.get().ok_or(SendError::NotAsked)?;
            let until = self.workers.now.get() + Duration::from_nanos(ROOM_WITHIN_NS);
            let value = value.without_buffer();
            let answer = ValueReply { slot, operation_id: id, value, kind, until };
            if process.send_value(&answer, &self.workers.metrics)? {
                return Ok(());
            }
            if process.invocations.len() > 1 {
                // The other invocations may soon give back buffers.
                process.delayed_answers.push_back(answer);
                return Ok(());
            }
            has_room = false;
            self.answer(process, id, &arena_full())
        })?;
        Ok(has_room)
    }

    fn note_secret(&self, value: &[u8]) {
        self.masks.get().inspect(|masks| masks.add(value));
    }

    fn end_replay(&self) {
        if let Some(process) = self.workers.processes.borrow().get(&self.id)
            && let Some(invocation) =
                self.slot.get().and_then(|slot| process.invocations.get(&slot))
        {
            process.label.read();
            invocation.instance.end_replay();
        }
    }

    fn vacate(&self) -> bool {
        let Some(slot) = self.slot.get() else { return true };
        let mut has_ended = false;
        let left = self.with_process(|process| {
            has_ended = !process.channel.is_busy_in(slot) && !self.has_panicked.get();
            if !has_ended {
                return Ok(());
            }
            self.slot.set(None);
            process.session_count -= 1;
            process.remove(slot)?;
            process.update_label();
            Ok(())
        });
        has_ended && left.is_ok()
    }

    fn mark_panicked(&self) {
        self.has_panicked.set(true);
    }

    fn arena(&self) -> Option<Rc<dyn Arena>> {
        Some(Rc::clone(&self.arena))
    }
}

impl Drop for AcquiredWorker {
    fn drop(&mut self) {
        let (worker, ticket) = (self.id, self.ticket);
        match self.slot.get() {
            Some(slot) => {
                let place = InvocationPlace { worker, slot, ticket };
                self.workers.end_session(place, self.has_panicked.get());
            }
            None => self.workers.note_left(worker, ticket),
        }
    }
}

//! One worker process, its channel, and the invocations that it runs.
//!
//! The session of an invocation answers what its function asks for. An invocation that has lost its session
//! is *abandoned*.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_api::logs::LineLevel;
use halfmoon_channel::{EndReason, EngineSide, Inbox, Level, Outcome, Request, SendError, Slot};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::sync::Notify;
use halfmoon_host::{TreeNotes, WorkerLost};
use halfmoon_registry::manifest::Version;
use halfmoon_transport::RegionId;
use halfmoon_wire::broken;
use smallvec::SmallVec;

use super::cancelled::Unfinished;
use super::held_up::AsyncThread;
use super::message::{FunctionMessage, WorkerMessage};
use super::values::ValueReply;
use super::views::Views;
use crate::lines::Author;
use crate::pool::Ticket;
use crate::spawner::Label;

/// The most buffers that a worker's functions may hold on to after their end. If they hold more, the worker
/// is replaced.
const HELD_BUFFERS_MAX: usize = 64;
/// The most bytes in those buffers. The engine has a third of the shared memory for the values that it sends.
/// Functions may hold on to a quarter of that, so that the next function has room.
const HELD_BYTES_MAX: usize = halfmoon_channel::limits::ARENA_BYTES_DEFAULT / 12;

/// The most messages of one worker that are taken in a turn. Further ones wait for the next turn, so that a
/// worker that sends a lot does not hold up the others.
const MESSAGES_PER_TURN: usize = 1024;

/// A worker process, as its engine sees it.
pub(super) struct WorkerProcess {
    /// The engine's side of the channel to the process.
    pub(super) channel: EngineSide,
    /// The name by which storage nodes write to the channel's memory.
    pub(super) region: Option<RegionId>,
    /// Whether that memory counts as locked by an adapter.
    pub(super) is_arena_locked: bool,
    /// The views of the worker's namespace, unless there is no memory for them.
    pub(super) views: Option<Rc<RefCell<Views>>>,
    pub(super) pid: Option<u32>,
    /// The time for the worker's first message, its *hello*, once that time is over.
    pub(super) hello_was_due_in: Option<Duration>,
    /// How often that time was doubled for this worker.
    pub(super) slow_hellos: u32,
    /// When the present turn of the main thread began.
    pub(super) now: Duration,
    /// When the process was started.
    pub(super) started: Duration,
    /// The version of the binary that the process runs.
    pub(super) version: Version,
    /// What the process runs now. This is logged with each line that it prints.
    pub(super) label: Label,
    messages_taken_this_turn: usize,
    /// The invocations in the process. Abandoned ones are here until they end.
    pub(super) invocations: BTreeMap<Slot, RunningInvocation>,
    /// The number of invocations that have a session.
    pub(super) session_count: usize,
    /// The latest invocations that have left without a result.
    pub(super) unfinished: VecDeque<Unfinished>,
    pub(super) async_thread: AsyncThread,
    /// Answers whose values wait for room.
    pub(super) delayed_answers: VecDeque<ValueReply>,
    /// Why the process is to be killed, once no side effect runs in it.
    pub(super) doomed_for: Option<&'static str>,
    /// Whether the engine has killed the process. Its messages are ignored then.
    pub(super) is_killed: bool,
    /// Whether the process has ended by itself.
    pub(super) has_exited: bool,
    /// What its sessions learn, if the kernel has killed the process and they are not to blame.
    pub(super) lost_for_memory: Option<WorkerLost>,
    /// The SDK that its hello has named, if engines decline that.
    pub(super) outdated_sdk: Option<String>,
}

/// An invocation in a worker process.
pub(super) struct RunningInvocation {
    pub(super) ticket: Ticket,
    pub(super) instance: Arc<Author>,
    pub(super) tree: Rc<TreeNotes>,
    pub(super) began: Duration,
    /// When the last message went to or came from the function, up to the moment when it was abandoned.
    pub(super) heard_at: Duration,
    /// Whether the function has ended with a result or an error of its own, and its session gets that.
    pub(super) has_result: bool,
    /// Whether the function may be in a side effect.
    pub(super) is_sending: bool,
    /// Set if it was abandoned there. Its tree then makes no other try.
    abandoned_try: Option<Rc<()>>,
    /// Messages that the session has not taken yet.
    pub(super) messages: VecDeque<FunctionMessage>,
    /// The ids of operations that the function waits for.
    unanswered: SmallVec<u64, 4>,
    /// An operation that is done, and whose answer leaves with that to the commit behind it.
    done_before_commit: Option<u64>,
    /// The number of lines that the function has logged since it has last begun a run of a transaction.
    lines_of_run: u32,
    /// Wakes the session.
    pub(super) notify: Rc<Notify>,
    /// Whether a value found no room in the worker for too long.
    pub(super) lacks_room: bool,
    /// Whether the invocation has lost its session. Then the function is told that its attempt is over, and
    /// nothing that it still does has an effect.
    pub(super) is_abandoned: bool,
}

/// What an abandoned function does next.
pub(super) enum AfterAbandon {
    /// The function learns soon that its attempt is over, because it is async or waits for an answer.
    LearnsSoon,
    /// The function asks for nothing, so it may run for a long time without learning that its attempt is
    /// over.
    MayGoOn,
}

impl RunningInvocation {
    pub(super) fn new(
        ticket: Ticket,
        instance: Arc<Author>,
        notify: Rc<Notify>,
        tree: Rc<TreeNotes>,
        began: Duration,
    ) -> Self {
        Self {
            ticket,
            instance,
            tree,
            began,
            heard_at: began,
            has_result: false,
            is_sending: false,
            abandoned_try: None,
            messages: VecDeque::new(),
            unanswered: SmallVec::new(),
            done_before_commit: None,
            lines_of_run: 0,
            notify,
            lacks_room: false,
            is_abandoned: false,
        }
    }

    fn note_answer(&mut self, operation_id: u64, now: Duration) {
        if let Some(index) = self.unanswered.iter().position(|id| *id == operation_id) {
            self.unanswered.swap_remove(index);
            self.heard_at = now;
        }
    }
}

impl WorkerProcess {
    /// A process that has yet to be started.
    pub(super) fn new(
        channel: EngineSide,
        region: RegionId,
        version: Version,
        label: Label,
        started: Duration,
    ) -> Self {
        Self {
            channel,
            region: Some(region),
            is_arena_locked: false,
            views: None,
            pid: None,
            hello_was_due_in: None,
            slow_hellos: 0,
            now: started,
            started,
            version,
            label,
            messages_taken_this_turn: 0,
            invocations: BTreeMap::new(),
            session_count: 0,
            unfinished: VecDeque::new(),
            async_thread: AsyncThread::Free,
            delayed_answers: VecDeque::new(),
            doomed_for: None,
            is_killed: false,
            has_exited: false,
            lost_for_memory: None,
            outdated_sdk: None,
        }
    }

    /// Notes that a turn of the main thread begins.
    pub(super) const fn begin_turn(&mut self, now: Duration) {
        self.now = now;
        self.messages_taken_this_turn = 0;
    }

    /// The time in which the process should have said hello, if it has not.
    pub(super) fn silent_for(&self) -> Option<Duration> {
        self.hello_was_due_in.filter(|_| !self.channel.is_greeted())
    }

    /// Takes messages for the sessions of this worker. Abandoned invocations that have ended are passed to
    /// `note_end`.
    #[inline(never)]
    pub(super) fn take_messages(
        &mut self,
        inbox: &mut Inbox,
        mut note_end: impl FnMut(Ticket),
    ) -> Result<(), SendError> {
        while self.messages_taken_this_turn < MESSAGES_PER_TURN {
            let Some((slot, request)) = self.channel.poll(inbox)? else { break };
            self.messages_taken_this_turn += 1;
            if let Request::Hello { sdk, .. } = request {
                tracing::debug!(pid = self.pid, sdk, "a worker is up");
                self.outdated_sdk =
                    self.channel.is_outdated().then(|| sdk.chars().take(32).collect());
                continue;
            }

            // The channel has checked that the slot has an invocation.
            let Some(invocation) = self.invocations.get_mut(&slot) else { continue };
            let message = match WorkerMessage::copy(request) {
                WorkerMessage::Handled => continue,
                WorkerMessage::Log(level, mut text) => {
                    self.label.masks.get().inspect(|masks| masks.hide(&mut text));
                    log(level, &invocation.instance, &text, &self.label);
                    invocation.lines_of_run = invocation.lines_of_run.saturating_add(1);
                    continue;
                }
                WorkerMessage::Function(message) => message,
            };

            if invocation.is_abandoned {
                let ticket = invocation.ticket;
                self.refuse(slot, &message)?;
                if matches!(message.message, Message::Finish(_)) {
                    self.remove(slot)?;
                    note_end(ticket);
                }
                continue;
            }

            match &message.message {
                // A side effect may ask for a secret.
                Message::Ask(id, Operation::Secret { .. }) => invocation.unanswered.push(*id),
                Message::Ask(id, operation) => {
                    invocation.unanswered.push(*id);
                    invocation.lines_of_run *= u32::from(!matches!(operation, Operation::TxnBegin));
                    invocation.is_sending = matches!(
                        operation,
                        Operation::SideEffectBegin
                            | Operation::NamedEffectBegin { .. }
                            | Operation::SideEffectDone { .. }
                    );
                }
                Message::Finish(Finished::Returned(_) | Finished::Failed(_)) => {
                    invocation.has_result = true
                }
                Message::Finish(_) => {}
            }
            invocation.heard_at = self.now;
            invocation.messages.push_back(message);
            invocation.notify.notify();
        }
        Ok(())
    }

    /// Answers a message of an abandoned invocation.
    fn refuse(&mut self, slot: Slot, message: &FunctionMessage) -> Result<(), SendError> {
        self.give_back(message)?;
        if let Message::Ask(id, _) = message.message {
            self.channel.reply_in(slot, id, &Outcome::Ended(EndReason::Restart))?;
        }
        Ok(())
    }

    /// Gives back the buffer of a message that no session takes.
    fn give_back(&mut self, message: &FunctionMessage) -> Result<(), SendError> {
        let Some(buffer) = message.buffer else { return Ok(()) };
        match message.message {
            Message::Ask(_, Operation::Write { .. }) => self.channel.release(buffer),
            // The function gets the buffer back with the answer.
            Message::Ask(..) => Ok(()),
            Message::Finish(_) => self.channel.release_result(buffer),
        }
    }

    /// Answers an operation of an invocation.
    pub(super) fn reply(
        &mut self,
        slot: Slot,
        operation_id: u64,
        outcome: &Outcome<'_>,
    ) -> Result<(), SendError> {
        if let Some(invocation) = self.invocations.get_mut(&slot) {
            if matches!(outcome, Outcome::Conflict) && invocation.lines_of_run > 0 {
                let lines = std::mem::take(&mut invocation.lines_of_run);
                let text = format!(
                    "this run of the transaction does not count, and nor do its lines ({lines}): they may \
                     show values that were never committed"
                );
                log(Level::Info, &invocation.instance, &text, &self.label);
            }
            if let Some(earlier) = invocation.done_before_commit.take()
                && !broken!(HeldAnswerLost)
            {
                invocation.note_answer(earlier, self.now);
                self.channel.reply_in(slot, earlier, &Outcome::Done)?;
            }
            // The function waits for its commit anyway, and would wake up in vain.
            let next = invocation.messages.front().map(|next| &next.message);
            let commits_next = matches!(next, Some(Message::Ask(_, Operation::TxnCommit)))
                || broken!(AnswerHeldWithoutCommit);
            if commits_next && matches!(outcome, Outcome::Done) {
                invocation.done_before_commit = Some(operation_id);
                return Ok(());
            }
            invocation.note_answer(operation_id, self.now);
        }
        self.channel.reply_in(slot, operation_id, outcome)
    }

    /// Notes that an invocation has lost its session before the function's end, and tells the function.
    pub(super) fn abandon(&mut self, slot: Slot) -> Result<AfterAbandon, SendError> {
        self.delayed_answers.retain(|answer| answer.slot != slot);
        let Some(invocation) = self.invocations.get_mut(&slot) else {
            return Ok(AfterAbandon::LearnsSoon);
        };
        (invocation.is_abandoned, invocation.done_before_commit) = (true, None);
        invocation.abandoned_try = invocation.is_sending.then(|| invocation.tree.abandon_try());
        let messages = std::mem::take(&mut invocation.messages);
        let unanswered = std::mem::take(&mut invocation.unanswered);
        let is_async = slot.thread().is_none();
        let learns_soon = is_async || !unanswered.is_empty();
        if learns_soon {
            invocation.heard_at = self.now;
        }

        for message in &messages {
            self.give_back(message)?;
        }
        for id in &unanswered {
            self.channel.reply_in(slot, *id, &Outcome::Ended(EndReason::Restart))?;
        }

        if is_async {
            self.channel.give_up(slot)?;
        }
        Ok(if learns_soon { AfterAbandon::LearnsSoon } else { AfterAbandon::MayGoOn })
    }

    /// Removes an invocation that has ended.
    pub(super) fn remove(&mut self, slot: Slot) -> Result<(), SendError> {
        let Some(removed) = self.invocations.remove(&slot) else { return Ok(()) };
        removed.messages.iter().try_for_each(|message| self.give_back(message))?;
        self.remember_if_unfinished(removed);
        Ok(())
    }

    /// Wakes the sessions of invocations that will never begin, because the host has refused their thread.
    pub(super) fn notify_those_without_thread(&self) {
        if self.channel.lacks_any_thread() {
            let without =
                self.invocations.iter().filter(|(slot, _)| self.channel.lacks_thread(**slot));
            without.for_each(|(_, invocation)| invocation.notify.notify());
        }
    }

    pub(super) fn first_invocation(&self) -> Option<&Arc<Author>> {
        self.invocations.values().next().map(|invocation| &invocation.instance)
    }

    /// Whether an idle worker has room for another invocation. It may have none, because functions that have
    /// ended may still hold on to values.
    pub(super) fn has_room(&self) -> bool {
        self.channel.buffers_in_use() <= HELD_BUFFERS_MAX
            && self.channel.bytes_in_use() <= HELD_BYTES_MAX
    }

    /// Notes that an invocation has left, for the lines that the process prints.
    pub(super) fn update_label(&self) {
        match self.first_invocation() {
            None => self.label.set_idle(),
            Some(last) if self.invocations.len() == 1 => self.label.set_alone(last),
            Some(_) => {}
        }
    }
}

/// Logs a line of a function.
#[cold]
fn log(level: Level, author: &Author, text: &str, label: &Label) {
    let (function, instance) = (author.function.to_string(), author.id.to_string());
    let level = match level {
        Level::Error => {
            tracing::error!(target: "function", function, instance, "{text}");
            LineLevel::Error
        }
        Level::Warn => {
            tracing::warn!(target: "function", function, instance, "{text}");
            LineLevel::Warn
        }
        Level::Info => {
            tracing::info!(target: "function", function, instance, "{text}");
            LineLevel::Info
        }
        Level::Debug | _ => {
            tracing::debug!(target: "function", function, instance, "{text}");
            LineLevel::Debug
        }
    };
    label.lines().add(author, author.is_replaying(), level, text);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_channel::Operation as Ask;
    use halfmoon_channel::{ChannelConfig, Data, Doorbell, Incoming, Invoke, WorkerSide};
    use halfmoon_host::Invocation;
    use halfmoon_wire::broken::assert_found;
    use halfmoon_wire::{FunctionName, InstanceId};

    use super::*;

    /// Both sides of a worker that runs one invocation.
    fn running() -> (WorkerProcess, WorkerSide) {
        let channel =
            EngineSide::create(&ChannelConfig::default(), &Doorbell::new().unwrap()).unwrap();
        let [memory, doorbell] = channel.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
        let mut worker = WorkerSide::connect_in_process(&memory, doorbell, "test").unwrap();
        let mut process = WorkerProcess::new(
            channel,
            RegionId(1),
            Version([0; 32]),
            Label::default(),
            Duration::ZERO,
        );
        process.take_messages(&mut Inbox::default(), drop).unwrap();

        let input = Data::Inline(b"");
        let invoke = Invoke { function: "f", instance: 1, attempt: 1, time_limit_ms: 0, input };
        process.channel.invoke(&invoke).unwrap();
        worker.receive().unwrap();
        let author = Author::of(&Invocation {
            function: &FunctionName::recorded("f"),
            instance: InstanceId(1),
            root: InstanceId(1),
            voice: 0,
            is_replaying: false,
            attempt: 1,
            time_limit_ms: 0,
            input: &Vec::new().into(),
            tree: &Rc::default(),
        });
        let invocation = RunningInvocation::new(
            Ticket(1),
            author.into(),
            Rc::default(),
            Rc::default(),
            Duration::ZERO,
        );
        process.invocations.insert(Slot::FIRST, invocation);
        process.session_count = 1;
        (process, worker)
    }

    #[test]
    fn an_answer_before_a_commit_is_sent_once_and_only_when_the_commit_or_the_session_ends() {
        for is_abandoned in [false, true] {
            let (mut process, mut worker) = running();
            let asked = [Ask::TxnBegin, Ask::TxnCommit].map(|it| worker.ask(&it).unwrap());
            process.take_messages(&mut Inbox::default(), drop).unwrap();
            let answer = |process: &mut WorkerProcess, id, outcome| {
                process.invocations.get_mut(&Slot::FIRST).unwrap().messages.pop_front();
                process.reply(Slot::FIRST, id, &outcome).unwrap();
            };

            answer(&mut process, asked[0], Outcome::Done);
            assert_eq!(process.channel.unanswered(), 2);
            if is_abandoned {
                process.abandon(Slot::FIRST).unwrap();
            } else {
                answer(&mut process, asked[1], Outcome::Committed);
            }
            assert_eq!(process.channel.unanswered(), 0);
            for asked in asked {
                assert_matches!(worker.receive(), Ok(Incoming::Reply { id, .. }) if id == asked);
            }
        }
    }

    #[test]
    fn any_other_answer_is_sent_at_once() {
        let (mut process, worker) = running();
        let id = worker.ask(&Ask::TxnBegin).unwrap();
        process.take_messages(&mut Inbox::default(), drop).unwrap();
        process.invocations.get_mut(&Slot::FIRST).unwrap().messages.pop_front();
        process.reply(Slot::FIRST, id, &Outcome::Done).unwrap();
        assert_eq!(process.channel.unanswered(), 0);
    }

    #[test]
    fn each_planted_bug_is_found() {
        let held: fn() =
            an_answer_before_a_commit_is_sent_once_and_only_when_the_commit_or_the_session_ends;
        assert_found(&[
            ("HeldAnswerLost", held),
            ("AnswerHeldWithoutCommit", any_other_answer_is_sent_at_once),
        ]);
    }
}

//! Sends requests to the engine, and waits for their answers, which come in any order.
//!
//! A function on a thread of its own blocks while it waits. An async function lets others use its thread
//! meanwhile. Both kinds use the same `async` code. For the first kind, each wait blocks the thread. So its
//! futures are never pending, and [`ready`] gets their results at once.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use halfmoon_channel::limits::{OUTSTANDING_MAX, VALUE_MAX_BYTES};
use halfmoon_channel::{
    AllocError, Answer, Cause, Data, Draft, EndReason, Finish, Incoming, Invocation, Level,
    Operation, Refusal, Sender, Slot, WorkerError, WorkerSide,
};

#[cfg(feature = "async")]
use crate::mailbox::Port as TaskPort;
use crate::refusals::Refusals;
use crate::repair::Flaws;
use crate::{Error, Result};

/// How long a function waits for room in the arena while other functions of its process hold that room.
/// Usually they need it for a moment only.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(2);

/// The bytes of an operation.
pub(crate) enum Payload<'a> {
    /// Short bytes, or none. They are sent in the message, so nothing has to be kept.
    Bytes(&'a [u8]),
    /// Long bytes, in a state buffer. They must not change before the engine has released the buffer.
    Draft(Draft),
}

impl<'a> Payload<'a> {
    pub(crate) fn data(&self) -> Data<'a> {
        match *self {
            Self::Bytes(bytes) => Data::Inline(bytes),
            Self::Draft(ref draft) => Data::Shared(draft.buffer()),
        }
    }

    fn draft(self) -> Option<Draft> {
        match self {
            Self::Bytes(_) => None,
            Self::Draft(draft) => Some(draft),
        }
    }
}

/// Where the messages for an invocation arrive.
pub(crate) enum Port {
    /// At the thread that runs the function.
    Thread(WorkerSide),
    /// In the mailbox of an async function.
    #[cfg(feature = "async")]
    Task(TaskPort),
}

impl Port {
    fn sender(&self) -> &Sender {
        match self {
            Self::Thread(side) => side,
            #[cfg(feature = "async")]
            Self::Task(port) => port.sender(),
        }
    }

    async fn receive(&mut self) -> Result<Incoming, WorkerError> {
        match self {
            Self::Thread(side) => side.receive(),
            #[cfg(feature = "async")]
            Self::Task(port) => Ok(port.receive().await),
        }
    }

    /// Waits a moment for a message.
    async fn receive_soon(&mut self) -> Result<Option<Incoming>, WorkerError> {
        match self {
            Self::Thread(side) => side.receive_soon(),
            #[cfg(feature = "async")]
            Self::Task(port) => Ok(port.receive_soon().await),
        }
    }
}

/// Runs an operation to its end, for a function that has a thread of its own. Such an operation blocks, and
/// is never pending.
pub(crate) fn ready<T>(operation: impl Future<Output = T>) -> T {
    match pin!(operation).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a thread blocks while it waits"),
    }
}

/// The channel to the engine, and what is under way on it.
pub(crate) struct Link {
    port: Port,
    /// Answers that were not taken yet, except for [`Answer::Done`]. A transaction may get thousands of
    /// those.
    answers: BTreeMap<u64, Answer>,
    /// In the order of their ids.
    unanswered: VecDeque<Request>,
    /// The buffer of the last result. It is kept until the next invocation, unless the engine releases it.
    result: Option<Draft>,
    /// Why the engine has ended this attempt, if it has.
    end_reason: Option<EndReason>,
    /// Why the function has to be attempted again.
    retry: Option<Retry>,
    /// Whether the engine has yet to be told of an undo call.
    owes_undo: bool,
    pub(crate) flaws: Flaws,
    pub(crate) refusals: Refusals,
}

/// A request without an answer.
struct Request {
    id: u64,
    /// The buffer that has to be kept until then.
    draft: Option<Draft>,
    /// Whether nobody waits for the answer.
    is_posted: bool,
}

/// Why a function has to be attempted again, and after how long.
struct Retry {
    text: String,
    /// `None`: the engine chooses.
    after: Option<Duration>,
}

impl Link {
    pub(crate) const fn new(port: Port) -> Self {
        Self {
            port,
            answers: BTreeMap::new(),
            unanswered: VecDeque::new(),
            result: None,
            end_reason: None,
            retry: None,
            owes_undo: false,
            flaws: Flaws::NONE,
            refusals: Refusals::NONE,
        }
    }

    /// The next invocation of this thread; `None` if the engine wants this process to end.
    pub(crate) fn next_invocation(&mut self) -> Result<Option<Invocation>, WorkerError> {
        loop {
            match ready(self.port.receive())? {
                Incoming::Invoke(invocation) => {
                    self.result = None;
                    self.end_reason = None;
                    self.retry = None;
                    self.owes_undo = false;
                    return Ok(Some(invocation));
                }
                Incoming::Shutdown => return Ok(None),
                // No request is unanswered now, so a reply is a mistake of the engine. It does no harm.
                Incoming::Released | Incoming::Reply { .. } | Incoming::GivenUp => {}
            }
        }
    }

    pub(crate) fn slot(&self) -> Slot {
        self.port.sender().slot()
    }

    pub(crate) const fn end_reason(&self) -> Option<EndReason> {
        self.end_reason
    }

    /// Notes that the engine does not wait for this attempt any more.
    #[cfg(feature = "async")]
    pub(crate) const fn end(&mut self) {
        self.end_reason = Some(EndReason::Superseded);
    }

    /// Prepares bytes for sending. Long ones are copied into a state buffer.
    pub(crate) async fn payload<'a>(&mut self, bytes: &'a [u8]) -> Result<Payload<'a>> {
        let draft = self.with_room(|sender| sender.place(bytes)).await?;
        Ok(draft.map_or(Payload::Bytes(bytes), Payload::Draft))
    }

    pub(crate) async fn draft(&mut self, len: usize) -> Result<Draft> {
        self.with_room(|sender| sender.draft(len)).await
    }

    /// Allocates a buffer. If there is no room, this waits for buffers to become free. It waits without a
    /// limit for buffers that the engine will release or answer, and up to [`ROOM_WAIT_MAX`] for those of
    /// other functions in this process.
    async fn with_room<T>(
        &mut self,
        allocate: impl Fn(&Sender) -> Result<T, AllocError>,
    ) -> Result<T> {
        let mut waits_since = None;
        loop {
            let sender = self.port.sender();
            let no_room = match allocate(sender) {
                Err(no_room @ (AllocError::Full { .. } | AllocError::TooMany)) => no_room,
                allocated => return allocated.map_err(|error| self.refusals.note(error)),
            };

            let waited = waits_since.get_or_insert_with(Instant::now).elapsed();
            let others_may_free = sender.has_other_invocations() && waited < ROOM_WAIT_MAX;
            let engine_will_free =
                sender.has_lent() || self.unanswered.iter().any(|it| it.draft.is_some());
            if !engine_will_free && !others_may_free {
                return Err(self.refusals.note(no_room));
            }
            if let Some(incoming) = self.port.receive_soon().await? {
                self.take(incoming)?;
            }
        }
    }

    /// Sends an operation without a buffer.
    pub(crate) async fn send(&mut self, operation: &Operation<'_>) -> Result<u64> {
        self.wait_until_allowed().await?;
        self.ask(operation, None)
    }

    /// Sends an operation with its bytes. The buffer of a write belongs to the engine until the engine
    /// releases it. Any other buffer is kept until the answer arrives.
    pub(crate) async fn send_payload<'p>(
        &mut self,
        payload: Payload<'p>,
        operation: impl FnOnce(Data<'p>) -> Operation<'p>,
    ) -> Result<u64> {
        self.wait_until_allowed().await?;
        let operation = operation(payload.data());
        self.ask(&operation, payload.draft())
    }

    fn ask(&mut self, operation: &Operation<'_>, mut draft: Option<Draft>) -> Result<u64> {
        self.flaws.note_operation();
        let is_write = matches!(operation, Operation::Write { .. });
        if let Some(draft) = &mut draft
            && is_write
        {
            draft.lend();
        }

        match self.port.sender().ask(operation) {
            Ok(id) => {
                let draft = draft.filter(|_| !is_write);
                self.unanswered.push_back(Request { id, draft, is_posted: false });
                Ok(id)
            }
            Err(error) => {
                if let Some(draft) = &mut draft {
                    draft.take_back();
                }
                if !self.unanswered.is_empty() {
                    self.port.sender().end_parallel_request();
                }
                Err(self.refusals.note(error))
            }
        }
    }

    /// Waits until another request may be sent. A request is *parallel* if it is sent while an earlier one is
    /// unanswered. All invocations of this process share a limit for parallel requests.
    async fn wait_until_allowed(&mut self) -> Result<()> {
        loop {
            while self.unanswered.len() >= OUTSTANDING_MAX {
                self.receive().await?;
            }

            self.check()?;
            if !self.unanswered.is_empty() && !self.port.sender().begin_parallel_request() {
                self.receive().await?;
            } else if self.owes_undo {
                self.send_note_of_undo();
            } else {
                return Ok(());
            }
        }
    }

    /// Fails if the attempt is over.
    pub(crate) fn check(&self) -> Result<()> {
        if let Some(reason) = self.end_reason {
            return Err(Error::Ended(reason));
        }
        match &self.retry {
            Some(Retry { text, after }) => Err(Error::Retry { text: text.clone(), after: *after }),
            None => Ok(()),
        }
    }

    /// Tells the engine that the function has noted an undo call: at once if a request may be sent, and
    /// otherwise before the next one.
    pub(crate) fn tell_of_undo(&mut self) {
        let sender = self.port.sender();
        self.owes_undo = self.check().is_ok();
        let is_allowed = || {
            self.unanswered.is_empty()
                || self.unanswered.len() < OUTSTANDING_MAX && sender.begin_parallel_request()
        };
        if self.owes_undo && is_allowed() {
            self.send_note_of_undo();
        }
    }

    fn send_note_of_undo(&mut self) {
        self.owes_undo = false;
        // If the channel is broken, the next operation finds that out.
        if let Ok(id) = self.port.sender().ask(&Operation::NoteUndo) {
            self.unanswered.push_back(Request { id, draft: None, is_posted: true });
        }
    }

    /// Ends this attempt because of an error, so that another one is made. From now on, every operation fails
    /// with the `Error::Retry` that this method returns, and the function's result does not count.
    ///
    /// Use this for an error that is not in the log. The function must not go on after such an error: another
    /// attempt would not get the error, and so might do other operations.
    pub(crate) fn end_with(&mut self, error: Error) -> Error {
        let (text, after) = if let Error::Retry { text, after } = error {
            (text, after)
        } else {
            (error.to_string(), None)
        };
        self.retry = Some(Retry { text: text.clone(), after });
        Error::Retry { text, after }
    }

    /// Like [`Self::end_with`], for a flaw of the program.
    pub(crate) fn end_for(&mut self, cause: Cause, error: Error) -> Error {
        self.flaws.verdict = cause;
        self.end_with(error)
    }

    /// Whether the attempt has failed, so that another one has to be made.
    pub(crate) const fn has_failed(&self) -> bool {
        self.retry.is_some()
    }

    /// Sends an operation although the attempt may be over, and waits for its answer. If that is a value, the
    /// attempt goes on. No request may be unanswered.
    pub(crate) async fn ask_to_go_on(&mut self, operation: &Operation<'_>) -> Result<Answer> {
        let id = self.ask(operation, None)?;
        let answer = self.answer(id).await?;
        if let Answer::Value(_) = answer {
            (self.end_reason, self.retry) = (None, None);
        }
        Ok(answer)
    }

    /// Waits for the answer to a request.
    #[expect(clippy::wildcard_enum_match_arm, reason = "every other answer is a result")]
    pub(crate) async fn answer(&mut self, id: u64) -> Result<Answer> {
        loop {
            if let Some(answer) = self.answers.remove(&id) {
                return match answer {
                    Answer::Refused { code, text } => {
                        if matches!(code, Refusal::UnknownTable | Refusal::UnknownFunction) {
                            self.flaws.note_unknown_name(&text);
                        }
                        Err(self.refusals.note(Error::Refused { code, text }))
                    }
                    Answer::Ended(reason) => Err(Error::Ended(reason)),
                    answer => Ok(answer),
                };
            }
            if self.find(id).is_none() {
                return Ok(Answer::Done);
            }
            self.receive().await?;
        }
    }

    /// The index of a request without an answer. Most answers come in order.
    fn find(&self, id: u64) -> Option<usize> {
        match self.unanswered.front()?.id.cmp(&id) {
            Ordering::Less => self.unanswered.binary_search_by_key(&id, |it| it.id).ok(),
            Ordering::Equal => Some(0),
            Ordering::Greater => None,
        }
    }

    /// Notes that nobody waits for the answer to the request that was just sent.
    pub(crate) fn forget(&mut self, id: u64) {
        if let Some(index) = self.find(id) {
            self.unanswered[index].is_posted = true;
        }
    }

    /// Sends an operation and waits for its answer.
    pub(crate) async fn request(&mut self, operation: &Operation<'_>) -> Result<Answer> {
        let id = self.send(operation).await?;
        self.answer(id).await
    }

    async fn receive(&mut self) -> Result<()> {
        let incoming = self.port.receive().await?;
        self.take(incoming)
    }

    /// Handles a message that comes while the function runs.
    fn take(&mut self, incoming: Incoming) -> Result<()> {
        match incoming {
            Incoming::Released | Incoming::GivenUp => Ok(()),
            Incoming::Reply { id, answer } => {
                if let Answer::Ended(reason) = answer {
                    self.end_reason = Some(reason);
                }
                // This also drops the draft of the request, and so frees its buffer.
                if let Some(request) = self.find(id).and_then(|it| self.unanswered.remove(it)) {
                    if !request.is_posted && !matches!(answer, Answer::Done) {
                        self.answers.insert(id, answer);
                    } else if let Answer::Refused { code, text } = answer {
                        // The function has gone on as if this had succeeded.
                        self.end_with(Error::Refused { code, text });
                    }
                    if !self.unanswered.is_empty() {
                        self.port.sender().end_parallel_request();
                    }
                }
                Ok(())
            }
            // The engine breaks the rules if it sends this now. So this process ends.
            Incoming::Invoke(_) | Incoming::Shutdown => {
                Err(Error::Channel(WorkerError::EngineGone))
            }
        }
    }

    /// Waits for all answers, and drops them.
    pub(crate) async fn settle(&mut self) -> Result<()> {
        while !self.unanswered.is_empty() {
            self.receive().await?;
        }
        self.answers.clear();
        Ok(())
    }

    pub(crate) fn log(&self, level: Level, text: &str) -> Result<()> {
        Ok(self.port.sender().log(level, text)?)
    }

    /// Reports how the function has ended. `returned` is what it has returned. This may only be called when
    /// no request is unanswered.
    pub(crate) async fn finish(&mut self, returned: Result<Vec<u8>>) -> Result<(), WorkerError> {
        if self.end_reason.is_some() {
            return self.port.sender().finish(&Finish::Unwound);
        }
        if let Some(Retry { text, after }) = self.retry.take() {
            return self.send_retry(&text, after);
        }

        // An error of the function is a result, too, unless it belongs to this attempt alone.
        let (bytes, is_error) = match returned {
            Ok(bytes) => (bytes, false),
            Err(Error::Channel(error)) => return Err(error),
            Err(Error::Retry { text, after }) => return self.send_retry(&text, after),
            Err(error) if error.is_of_attempt() => return self.crashed(&error.to_string()),
            Err(error) => (error.into_bytes(), true),
        };

        let payload = match self.payload(&bytes).await {
            Ok(payload) => payload,
            // The result would have the same length in every attempt.
            Err(Error::Arena(AllocError::TooLong { len })) => {
                let what = if is_error { "error" } else { "result" };
                let text = format!(
                    "the function's {what} has {len} bytes; at most {VALUE_MAX_BYTES} are allowed"
                );
                return self.port.sender().finish(&Finish::Failed(Data::Inline(text.as_bytes())));
            }
            Err(error) => return self.crashed(&format!("the result cannot be sent: {error}")),
        };

        let (data, mut draft) = (payload.data(), payload.draft());
        let sender = self.port.sender();
        if let Some(draft) = &mut draft {
            draft.lend();
        }
        sender.finish(&if is_error { Finish::Failed(data) } else { Finish::Returned(data) })?;
        self.result = draft;
        Ok(())
    }

    /// Reports that the function has to be attempted again.
    fn send_retry(&self, text: &str, after: Option<Duration>) -> Result<(), WorkerError> {
        // A delay of less than a millisecond is still a delay; 0 would let the engine choose.
        let after_ms = after.map_or(0, |after| after.as_millis().max(1));
        self.port.sender().retry(u64::try_from(after_ms).unwrap_or(u64::MAX), text)
    }

    /// Reports that the attempt has failed.
    pub(crate) fn crashed(&self, text: &str) -> Result<(), WorkerError> {
        self.port.sender().crashed(text)
    }
}

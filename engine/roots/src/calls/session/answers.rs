//! The answers of a session to its function. Each goes into the [journal](crate::base::journal). After a root
//! was woken, they come from there first.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;

use halfmoon_channel::{EndReason, ErrorKind, Outcome as Answer, Refusal};
use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_host::{ValueAnswer, Worker, WorkerLost};
use halfmoon_protocol::{Fault, Stop};
use halfmoon_wire::wait::child;
use halfmoon_wire::{InstanceId, broken};

use super::steps::Steps;
use super::{Session, Unanswered};
use crate::base::journal::{Asked, Copied, Kind, Recorded, Recorder, Replay};

/// A worker whose answers are recorded.
pub(super) struct RecordedWorker {
    worker: Rc<dyn Worker>,
    /// `None` if the instance needs no journal.
    recorder: RefCell<Option<Recorder>>,
    pub(super) steps: Steps,
    /// Set by an answer that tells the function of a cancel.
    pub(super) has_told: Cell<bool>,
}

impl Deref for RecordedWorker {
    type Target = dyn Worker;

    fn deref(&self) -> &Self::Target {
        &*self.worker
    }
}

impl RecordedWorker {
    pub(super) const fn new(
        worker: Rc<dyn Worker>,
        recorder: Option<Recorder>,
        steps: Steps,
    ) -> Self {
        Self { worker, recorder: RefCell::new(recorder), steps, has_told: Cell::new(false) }
    }

    /// The worker itself. Its answers are not recorded.
    pub(super) fn shared(&self) -> Rc<dyn Worker> {
        Rc::clone(&self.worker)
    }

    /// Goes on with another worker, whose function has got the same answers. Returns the present one.
    pub(super) fn exchange(&mut self, worker: Rc<dyn Worker>) -> Rc<dyn Worker> {
        std::mem::replace(&mut self.worker, worker)
    }

    /// Uses the recorder, if there is one.
    pub(super) fn journal<T>(&self, with: impl FnOnce(&mut Recorder) -> T) -> Option<T> {
        self.recorder.borrow_mut().as_mut().map(with)
    }

    /// Records the answer to the operation that was asked for, if that has an entry. So no secret gets into
    /// the trail. `None`: the answer is too long.
    pub(super) fn record(&self, recorder: &mut Recorder, answer: Option<Recorded<'_>>) {
        if recorder.asked().is_some() {
            self.steps.note_answer(answer);
        }
        recorder.record(answer);
    }

    /// Answers an operation.
    pub(super) fn reply(&self, id: u64, answer: &Answer<'_>) -> Result<(), WorkerLost> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other answer has an entry")]
        self.journal(|recorder| match *answer {
            Answer::Done => self.record(recorder, Some(Recorded::Done)),
            Answer::Absent => self.record(recorder, Some(Recorded::Absent)),
            Answer::Committed => self.record(recorder, Some(Recorded::Committed)),
            Answer::Time(time_ns) => self.record(recorder, Some(Recorded::Time(time_ns))),
            Answer::Instance(id) => self.record(recorder, Some(Recorded::Instance(id))),
            Answer::Refused { code, text } if code != Refusal::ArenaFull => {
                self.record(recorder, Some(Recorded::Refused(code, text)));
            }
            Answer::Conflict => recorder.forget_transaction(),
            _ => {}
        });
        if let Answer::Refused { code: Refusal::Cancelled, .. } = answer {
            self.has_told.set(true);
        }
        self.worker.reply(id, answer)
    }

    /// Answers an operation with a value. Returns false if the function has no room for it. A read is then
    /// not recorded, because the function may repeat it.
    pub(super) fn reply_value(
        &self,
        id: u64,
        value: &Value,
        kind: ValueAnswer,
    ) -> Result<bool, WorkerLost> {
        let was_whole = false;
        self.reply_and_record(id, value, kind, was_whole)
    }

    /// See [`Recorder::copy`] for `was_whole`.
    fn reply_and_record(
        &self,
        id: u64,
        value: &Value,
        kind: ValueAnswer,
        was_whole: bool,
    ) -> Result<bool, WorkerLost> {
        if kind == ValueAnswer::CalleeFailed && ErrorKind::split(&value.bytes()).1.is_cancelled() {
            self.has_told.set(true);
        }
        let mut recorder = self.recorder.borrow_mut();
        let Some(recorder) = recorder.as_mut().filter(|recorder| recorder.asked().is_some()) else {
            return self.worker.reply_value(id, value, kind);
        };

        // The bytes are taken first, because the worker may get the buffer in which they lie.
        let copied = recorder.copy(value, was_whole);
        let has_room = self.worker.reply_value(id, value, kind);
        if has_room != Ok(false) || recorder.asked() != Some(Kind::Read) {
            recorder.note_version(&copied);
            let answer = match (&copied, kind) {
                (Copied::Whole(bytes), ValueAnswer::Value) => Some(Recorded::Value(bytes)),
                (Copied::Whole(bytes), ValueAnswer::CalleeFailed) => {
                    Some(Recorded::CalleeFailed(bytes))
                }
                (Copied::Patched(patch, _), _) => Some(Recorded::Patched(patch.as_bytes())),
                (Copied::TooLong, _) => None,
            };
            self.record(recorder, answer);
        }
        has_room
    }

    /// Gives the function the answer in an entry. Returns false for a call, whose result is kept elsewhere.
    pub(super) fn reply_recorded(&self, id: u64, entry: &[u8]) -> Result<bool, WorkerLost> {
        let reply = |answer| self.reply(id, &answer);
        let reply_value = |bytes: &[u8], kind| {
            self.reply_and_record(id, &bytes.to_vec().into(), kind, true).map(drop)
        };

        match Recorder::answer_in(entry) {
            None | Some(Recorded::Begun) => return Ok(false),
            Some(Recorded::Done) => reply(Answer::Done),
            Some(Recorded::Absent) => reply(Answer::Absent),
            Some(Recorded::Committed) => reply(Answer::Committed),
            Some(Recorded::Time(time_ns)) => reply(Answer::Time(time_ns)),
            Some(Recorded::Instance(id)) => reply(Answer::Instance(id)),
            Some(Recorded::Refused(code, text)) => reply(Answer::Refused { code, text }),
            Some(Recorded::Value(bytes)) => reply_value(bytes, ValueAnswer::Value),
            Some(Recorded::Patched(_)) => {
                let value = self.journal(|recorder| recorder.patched_value(entry)).flatten();
                let value = value.expect("the patches of a journal were checked");
                self.reply_value(id, &value, ValueAnswer::Value).map(drop)
            }
            Some(Recorded::CalleeFailed(bytes)) => reply_value(bytes, ValueAnswer::CalleeFailed),
        }?;
        Ok(true)
    }
}

impl Session {
    /// Answers an operation from the journal with which the instance was woken. Returns false if the
    /// operation has to be carried out.
    pub(super) fn replay(&mut self, id: u64, operation: &Operation) -> Result<bool, Unanswered> {
        self.check_effect_is_over(operation)?;
        let effect_name = self.begun_effect.as_ref().and_then(|begun| begun.name.as_deref());
        let replay = self.worker.journal(|recorder| {
            let asked = Asked::of(operation, effect_name);
            (recorder.ask(asked, self.plan.is_version_chosen), asked)
        });
        if let None | Some((Replay::New | Replay::Entry(_), _)) = replay {
            self.put_argument_hash(operation)?;
        }
        if let Some((replay @ (Replay::New | Replay::Entry(_)), _)) = &replay {
            self.compare_start(operation)?;
            self.worker.journal(|recorder| {
                if *replay == Replay::New && may_have_effect(operation, recorder) {
                    recorder.begin_effect();
                }
            });
        }

        // A draw has no entry, so it does not show how far the function has come.
        if self.is_replaying && !self.has_entries_ahead() && !matches!(operation, Operation::Random)
        {
            let is_last_entry = matches!(replay, Some((Replay::Entry(_), _)));
            if !(is_last_entry && self.repeats_wait()) {
                self.is_replaying = false;
                self.worker.end_replay();
            }
        }

        match replay {
            None | Some((Replay::New, _) | (_, None)) => Ok(false),
            Some((_, Some(Asked { kind: Kind::Read, .. }))) if broken!(ReplayReadsAgain) => {
                Ok(false)
            }
            Some((_, Some(Asked { kind: Kind::Write, .. }))) if broken!(ReplayWritesAgain) => {
                Ok(false)
            }
            Some((Replay::Entry(entry), Some(asked))) => {
                match (operation, Recorder::answer_in(&entry)) {
                    (_, Some(Recorded::Instance(child))) if asked.kind == Kind::Call => {
                        self.note_child(InstanceId(child));
                    }
                    (Operation::Read { table, key }, Some(Recorded::Value(state)))
                        if table == child::TABLE =>
                    {
                        self.note_state_of_child(key, state);
                    }
                    _ => {}
                }
                let is_answered = self.worker.reply_recorded(id, &entry)?;
                if is_answered && matches!(asked.kind, Kind::Call | Kind::Spawn) {
                    self.note_replayed_call();
                }
                Ok(is_answered)
            }
            Some((Replay::Stop, _)) => {
                self.worker.reply(id, &Answer::Ended(EndReason::Cancelled))?;
                Ok(true)
            }
            Some((Replay::Differs { number, recorded }, Some(asked))) => {
                Err(differs(number, recorded, &in_words(operation, asked.kind, Some(recorded)))
                    .into())
            }
        }
    }

    /// Whether the journal with which the instance was woken has entries that were not replayed yet.
    pub(super) fn has_entries_ahead(&self) -> bool {
        self.worker.journal(|recorder| recorder.has_entries_ahead()).unwrap_or(false)
    }

    /// Whether the root was suspended at a wait. Then its function had come up to the operation that follows
    /// its journal.
    pub(super) fn repeats_wait(&self) -> bool {
        let carried = self.attempt.carried();
        !carried.journals.is_empty() && carried.failures.attempts == 0
    }

    /// Checks that a function which ends has done all that its journal has.
    pub(super) fn check_replayed(&self) -> Result<(), crate::base::ops::Halt> {
        let left_out =
            self.worker.journal(|recorder| recorder.left_out(self.plan.is_version_chosen));
        match left_out.flatten() {
            Some((number, recorded)) => Err(differs(number, recorded, "the end of the function")),
            None => self.check_starts_repeated(),
        }
    }

    /// Notes in the journal how far the attempt has come in the log.
    pub(super) fn note_reached(&self) {
        if self.attempt.batched_writes() == 0 {
            self.worker.journal(Recorder::end_batch);
        }
        self.worker.journal(|recorder| {
            recorder.note_stretch(self.attempt.stretch(), self.attempt.reread_at());
            recorder.note_tentative(self.attempt.is_stretch_tentative());
            if self.attempt.has_only_looked() {
                recorder.note_only_looks();
            }
        });
        if self.is_root() {
            let reached = self.attempt.reached(self.begun_effect.is_some());
            self.worker.journal(|recorder| recorder.note_reached(reached));
        }
    }
}

/// Whether an operation may have an effect before it has an entry.
const fn may_have_effect(operation: &Operation, recorder: &Recorder) -> bool {
    match operation {
        Operation::Write { .. } => !recorder.is_in_transaction(),
        Operation::TxnCommit
        | Operation::TxnAbort
        | Operation::Spawn { .. }
        | Operation::SpawnAt { .. }
        | Operation::SideEffectDone { .. }
        | Operation::NextRound { .. }
        | Operation::Wait { .. } => true,
        Operation::Read { .. }
        | Operation::ReadMany { .. }
        | Operation::Scan { .. }
        | Operation::CancelChild { .. }
        | Operation::WriteAt { .. }
        | Operation::TxnBegin
        | Operation::Call { .. }
        | Operation::CallBegin { .. }
        | Operation::Join { .. }
        | Operation::SideEffectBegin
        | Operation::NamedEffectBegin { .. }
        | Operation::Fence
        | Operation::NotUndone { .. }
        | Operation::LimitNext(_)
        | Operation::KeyNextSpawn { .. }
        | Operation::FailNextWait { .. }
        | Operation::Ending { .. }
        | Operation::AboutNext { .. }
        | Operation::IsReplaced
        | Operation::Failing(_)
        | Operation::IsInTransaction
        | Operation::Shield
        | Operation::NoteUndo
        | Operation::LastSqlStep { .. }
        | Operation::NoteSqlStep { .. }
        | Operation::Now
        | Operation::Random
        | Operation::Secret { .. } => false,
    }
}

/// An operation of the kind `now` as its function has written it. The journal may have another one.
pub(super) fn in_words(operation: &Operation, now: Kind, recorded: Option<Kind>) -> String {
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other operation has a name")]
    let name = match operation {
        Operation::Call { function, .. }
        | Operation::CallBegin { function, .. }
        | Operation::Spawn { function, .. }
        | Operation::SpawnAt { function, .. } => format!(" of {function}"),
        Operation::Read { table, key }
        | Operation::Write { table, key, .. }
        | Operation::WriteAt { table, key, .. } => {
            format!(" of {table}/{}", key.escape_ascii())
        }
        Operation::NamedEffectBegin { name } => format!(" named \"{}\"", name.escape_ascii()),
        _ => String::new(),
    };
    let other = if Some(now) == recorded { ", which is another one," } else { "" };
    format!("{}{name}{other}", now.description())
}

pub(super) fn differs(number: u32, recorded: Kind, now: &str) -> crate::base::ops::Halt {
    Stop::Fault(Fault::NotDeterministic {
        place: number.into(),
        recorded: recorded.description(),
        now: now.into(),
    })
}

//! How a request to cancel reaches the functions of a root, and what they undo then.
//!
//! A function is told at a wait, or at a side effect. That is one with limits, or one that an earlier attempt
//! may have sent. Any other side effect is made, so a healthy call does not stop between two of them. A
//! callee that is told passes that on to its caller with its error, and so does a [child](super::children).
//!
//! A function that fails anywhere else cannot be told. It is stopped, and only its undo calls are made (J7 in
//! the journals).
//!
//! A root that does not wait is told at any side effect. But if its tree has noted no undo call, it is ended
//! at its next operation instead. It is not ended earlier, because the undo call for an operation is often
//! noted just after that.

use halfmoon_channel::{Cause, ErrorKind, Outcome as Answer, tries};
use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_host::{ValueAnswer, WorkerLost};
use halfmoon_protocol::failure::Failure;
use halfmoon_protocol::payload::{GivenUp, Launch, Lineage};
use halfmoon_wire::wait::Cancellation;
use halfmoon_wire::{broken, tag};

use super::{AttemptLost, Session, Unanswered};
use crate::base::journal::{Recorder, Undos};
use crate::base::ops::Halt;
use crate::base::secrets::sql_steps;
use crate::calls::sleepers;

/// Whether a function is told of a request to cancel its root.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cancel {
    /// It is not: its root cannot be told, or it was told before.
    Ignored,
    /// It is not, because it makes its undo calls, or is part of one.
    Shielded,
    /// It is, but no request is known.
    Possible,
    /// There is a request.
    Asked,
}

impl Cancel {
    /// What holds for the root's function, if that can be told.
    pub(crate) const fn of_root(cancellation: Cancellation) -> Self {
        match cancellation {
            Cancellation::None => Self::Possible,
            Cancellation::Asked => Self::Asked,
            Cancellation::Told => Self::Ignored,
        }
    }
}

/// What a function gets at a side effect if its root is cancelled.
pub(super) fn cancelled(may_be_sent: bool) -> GivenUp {
    GivenUp { is_cancelled: true, error: tries::cancelled(may_be_sent) }
}

/// The pattern of the operations for [`Session::take_notice`].
macro_rules! any_notice {
    () => {
        Operation::LimitNext(_)
            | Operation::KeyNextSpawn { .. }
            | Operation::FailNextWait { .. }
            | Operation::AboutNext { .. }
            | Operation::IsReplaced
            | Operation::Failing(_)
            | Operation::IsInTransaction
            | Operation::NoteUndo
            | Operation::NoteSqlStep { .. }
            | Operation::Shield
    };
}
pub(super) use any_notice;

impl Session {
    /// Takes note of what the function says about its next operations. Nothing of that is recorded.
    pub(super) fn take_notice(&mut self, id: u64, notice: Operation) -> Result<(), WorkerLost> {
        if let Operation::LimitNext(limits) = notice {
            self.next_limits = limits;
        } else if let Operation::KeyNextSpawn { key } = notice {
            self.next_key = Some(key);
        } else if let Operation::FailNextWait { why } = notice {
            self.error_of_wait = Some(String::from_utf8_lossy(&why).into_owned());
        } else if let Operation::AboutNext { digest } = notice {
            self.asking.note_subject(digest);
        } else if let Operation::NoteSqlStep { secret, step } = notice {
            let namespace = self.plan.function.name.namespace();
            sql_steps::note(&self.calls.base, namespace, &secret, step.into());
        } else if let Operation::NoteUndo = notice {
            self.note_undo();
        } else if let Operation::IsReplaced = notice {
            return self.reply_if_replaced(id);
        } else if let Operation::Failing(cause) = notice {
            self.note_cause(cause);
        } else if let Operation::IsInTransaction = notice {
            let is_in = self.attempt.is_in_callers_transaction();
            return self
                .worker
                .shared()
                .reply(id, &if is_in { Answer::Done } else { Answer::Absent });
        } else if !broken!(UndoNotShielded) {
            self.plan.watch.is_undoing.set(true);
            self.worker.steps.note_undoing();
            self.plan.cancel = Cancel::Shielded;
            self.attempt.shield();
            if !broken!(UndoInheritsLimits) {
                self.plan.step_limits = tries::StepLimits::NONE;
            }
        }
        self.worker.shared().reply(id, &Answer::Done)
    }

    /// Notes that a cancel may have something to undo.
    fn note_undo(&self) {
        if !broken!(UndosUnnoticed) {
            self.tree.journals.borrow_mut().undos = Undos::Noted;
        }
    }

    /// Whether the root may be cancelled, and has nothing to undo before this operation.
    pub(super) fn may_be_ended_before(&self, operation: &Operation) -> bool {
        // An earlier attempt may have come further, to an operation whose undo call it has not noted yet.
        let is_ahead = !self.plan.is_repeat || self.plan.watch.has_progressed();
        let is_end = matches!(
            operation,
            Operation::SideEffectDone { .. }
                | Operation::Secret { .. }
                | Operation::LastSqlStep { .. }
                | Operation::Ending { .. }
        );
        is_ahead && !is_end && self.may_be_ended_here()
    }

    /// The same at a place that no attempt has got beyond.
    pub(super) fn may_be_ended_here(&self) -> bool {
        if self.tree.may_wait.get() {
            return false;
        }
        let mut journals = self.tree.journals.borrow_mut();
        let is_alone = self.callees.is_empty() && journals.running() <= self.plan.callers.len() + 1;
        if is_alone && self.is_root() && journals.undos == Undos::Unknown {
            journals.undos = Undos::None;
        }
        let has_letter =
            || self.calls.base.log.tag_len(tag::inbox(self.attempt.identity().root)) > 0;
        is_alone
            && journals.undos == Undos::None
            && (self.plan.cancel == Cancel::Asked || has_letter())
    }

    /// Ends the root if it is cancelled.
    pub(super) async fn end_if_cancelled(&mut self) -> Result<(), Halt> {
        let root = self.attempt.identity().root;
        match self.is_to_be_told().await? && sleepers::end_if_idle(&self.calls.base, root).await? {
            true => Err(Halt::Cancelled),
            false => Ok(()),
        }
    }

    /// Notes why the function has failed.
    pub(super) fn note_cause(&mut self, cause: Cause) {
        self.cause = Some(cause);
        if cause == Cause::UnreadResult {
            self.worker.journal(Recorder::note_unread_result);
        }
    }

    /// Answers a function that has ended outside of a side effect, and has noted this many undo calls.
    pub(super) async fn take_ending(
        &mut self,
        id: u64,
        undos: u32,
        has_failed: bool,
        has_panicked: bool,
    ) -> Result<(), Unanswered> {
        let is_other_version = self.plan.is_version_chosen;
        let stop = self.worker.journal(|recorder| recorder.end(undos, is_other_version));
        if let Some(undos) = stop.flatten() {
            if has_panicked {
                self.worker.mark_panicked();
            }
            self.worker.has_told.set(true);
            self.worker.steps.note_stopped();
            let undos = undos.to_le_bytes().to_vec().into();
            return Ok(self.worker.reply_value(id, &undos, ValueAnswer::Value).map(drop)?);
        }

        if has_failed && self.is_to_be_told().await? {
            self.worker.journal(|recorder| recorder.want_stop(undos));
        }
        Ok(self.worker.reply(id, &Answer::Done)?)
    }

    /// The error of a function, with the doubt that its journal has (J13).
    pub(super) fn with_recorded_doubt(&self, error: Value) -> Value {
        match self.worker.journal(|recorder| recorder.is_stopped_in_doubt()) {
            Some(true) => ErrorKind::add_doubt(&error.bytes()).into(),
            Some(false) | None => error,
        }
    }

    /// Notes if the last answer has told the function of a cancel.
    pub(super) fn note_if_told(&mut self) {
        if self.worker.has_told.take() && self.plan.cancel != Cancel::Shielded {
            self.plan.cancel = Cancel::Ignored;
            self.attempt.note_told();
        }
    }

    /// What holds for a callee that begins now. A checkpoint may have taken the request out of the log.
    pub(super) fn cancel_of_callee(&self) -> Cancel {
        match (self.plan.cancel, self.attempt.carried().cancellation) {
            (Cancel::Possible, Cancellation::Asked) => Cancel::Asked,
            (cancel, _) => cancel,
        }
    }

    /// Whether the function has yet to be told of a request to cancel.
    pub(super) async fn is_to_be_told(&mut self) -> Result<bool, Halt> {
        Ok(match self.plan.cancel {
            Cancel::Ignored | Cancel::Shielded => false,
            Cancel::Possible => self.attempt.cancellation().await? == Cancellation::Asked,
            Cancel::Asked => true,
        })
    }

    /// Lists an undo call that has failed, or a call in doubt that the function has not joined. So a person
    /// sees it, and can start it again.
    pub(super) async fn list_not_undone(
        &mut self,
        id: u64,
        function: &str,
        input: &Value,
        error: &[u8],
    ) -> Result<(), Unanswered> {
        let callee = self.find_callee(function, self.plan.positions.declared_at);
        let callee = callee.map_err(|(_, why)| {
            Unanswered::Attempt(AttemptLost::Failed(format!("an undo call is not made: {why}")))
        })?;

        let mut call = self.request_for(&callee, input, Launch::Plain, Lineage::default());
        if self.plan.cancel == Cancel::Shielded {
            call.provenance.caller.insert_str(0, "undo in ");
        }
        let (engine, error) =
            (self.calls.base.me.engine, String::from_utf8_lossy(error).into_owned());
        let failure = Failure { engine, attempts: 1, error, is_in_doubt: false, trail: Vec::new() };
        self.attempt.list_not_undone(call, &failure).await?;
        Ok(self.worker.reply(id, &Answer::Done)?)
    }
}

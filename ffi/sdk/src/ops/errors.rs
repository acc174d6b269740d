//! How a function ends without a result: its undo calls, the kind of its error, and its next round.

use std::collections::BTreeSet;

use halfmoon_channel::limits::KEY_MAX_BYTES;
use halfmoon_channel::wait::digest;
use halfmoon_channel::{
    Answer, Cause, EndReason, ErrorKind, Level, Operation, Refusal, WorkerError,
};

use super::{Ops, unexpected};
use crate::serve::RunOutcome;
use crate::{Error, Limits, Result};

/// A call that is kept for later: to make up for something, or to be listed as failed.
pub(crate) struct Call {
    pub(super) function: String,
    pub(super) input: Vec<u8>,
}

/// What a function has learned from the errors of its side effects and callees. It is the same in every
/// attempt.
pub(super) struct Met {
    /// Whether a side effect may have happened without a result.
    doubt: bool,
    /// Whether such an error has told of a cancel.
    cancel: bool,
    /// Whether a wait has told of one. Only a root waits, so no caller has to learn that from an
    /// expected error.
    cancel_at_wait: bool,
    /// The digests of the callees' errors that were expected, as the function would pass them on.
    expected: BTreeSet<u128>,
}

impl Met {
    pub(super) const NOTHING: Self =
        Self { doubt: false, cancel: false, cancel_at_wait: false, expected: BTreeSet::new() };

    pub(super) const fn is_told(&self) -> bool {
        self.cancel || self.cancel_at_wait
    }

    /// The error that tells the function of a cancel.
    pub(super) const fn tell(&mut self) -> Error {
        self.cancel = true;
        Error::Cancelled
    }

    /// The same at a wait.
    pub(super) const fn tell_at_wait(&mut self) -> Error {
        self.cancel_at_wait = true;
        Error::Cancelled
    }

    pub(super) const fn note_doubt(&mut self) {
        self.doubt = true;
    }

    /// The error for the function, if the engine has refused a side effect with this code and this text.
    pub(super) fn refusal(&mut self, code: Refusal, text: String) -> Error {
        let (cause, kind) = ErrorKind::split_text(&text);
        self.doubt |= kind.is_in_doubt();
        if code == Refusal::Cancelled {
            self.tell()
        } else if kind.is_in_doubt() {
            Error::InDoubt(cause.to_owned())
        } else {
            Error::Refused { code, text }
        }
    }

    /// The error for the function, if a callee has ended with this one. A child may be cancelled by itself.
    /// If its parent is cancelled, the wait for the child has told of that.
    pub(super) fn of_callee(&mut self, function: &str, marked: &[u8], is_child: bool) -> Error {
        let (error, kind) = ErrorKind::split(marked);
        let error = Error::Callee { function: function.to_owned(), error: error.to_vec() };
        self.doubt |= kind.is_in_doubt();
        if kind == ErrorKind::Expected {
            self.expected.insert(digest(Some(error.to_string().as_bytes())));
        }

        if kind.is_cancelled() && !is_child {
            self.tell()
        } else if kind.is_in_doubt() {
            Error::InDoubt(error.to_string())
        } else {
            error
        }
    }

    /// The function's error, marked with its kind.
    fn mark(&self, error: Error) -> Vec<u8> {
        let is_own_expected = matches!(error, Error::Expected(_));
        let is_in_doubt = self.doubt || matches!(error, Error::InDoubt(_));
        let error = error.into_bytes();
        let is_expected =
            is_own_expected || !is_in_doubt && self.expected.contains(&digest(Some(&error)));
        let is_cancelled = self.cancel || self.cancel_at_wait && !is_expected;
        let kind = match (is_cancelled, is_expected, is_in_doubt) {
            (true, false, true) => ErrorKind::CancelledInDoubt,
            (true, ..) => ErrorKind::Cancelled,
            (false, true, _) => ErrorKind::Expected,
            (false, false, true) => ErrorKind::InDoubt,
            (false, false, false) => ErrorKind::Plain,
        };
        kind.mark(error)
    }
}

impl Ops {
    /// This error of the function, or one that lets its call wait for a [repair](crate::repair).
    pub(crate) fn unless_flaw(&mut self, error: Error) -> Error {
        let Some((cause, text)) = self.link.flaws.behind(&error, !self.undos.is_empty()) else {
            return error;
        };
        if !self.link.has_failed() {
            self.link.flaws.verdict = cause;
        }
        Error::retry(text)
    }

    /// Whether a cancel may stop the function where it has ended. That is where it fails, or has failed in an
    /// earlier attempt.
    pub(crate) fn may_be_stopped(&self, outcome: &RunOutcome) -> bool {
        self.attempt > 1 || self.has_failed(outcome) || self.link.end_reason().is_some()
    }

    fn has_failed(&self, outcome: &RunOutcome) -> bool {
        let is_of_attempt =
            |returned: &Result<_>| returned.as_ref().is_err_and(Error::is_of_attempt);
        self.link.has_failed() || outcome.as_ref().map_or(true, is_of_attempt)
    }

    /// Why the attempt has failed, if it has.
    fn cause_of(&self, outcome: &RunOutcome) -> Option<Cause> {
        let text = match (self.link.check(), outcome) {
            _ if !self.has_failed(outcome) => return None,
            (Err(retry @ Error::Retry { .. }), _) => retry.to_string(),
            (_, Ok(Err(error))) => error.to_string(),
            (_, Err(panic)) => panic.clone(),
            (_, Ok(Ok(_))) => String::new(),
        };
        Some(self.link.flaws.cause_of(&text))
    }

    /// Tells the engine why the attempt has failed, and asks whether a cancel stops the function. If so, it
    /// keeps the undo calls that it had noted where it has failed. A side effect that fails is told of a
    /// cancel by itself.
    pub(crate) async fn is_stopped(&mut self, outcome: &RunOutcome) -> Result<bool, WorkerError> {
        let cause = self.cause_of(outcome);
        let asked = async {
            self.link.settle().await?;
            if let Some(cause) = cause.filter(|_| self.link.end_reason().is_none()) {
                self.link.ask_to_go_on(&Operation::Failing(cause)).await?;
            }
            let may_ask = match self.link.end_reason() {
                Some(reason) => reason == EndReason::Cancelled,
                None => !self.is_in_effect,
            };
            if !may_ask {
                return Ok(Answer::Done);
            }
            let undos = u32::try_from(self.undos.len()).unwrap_or(u32::MAX);
            let (has_failed, has_panicked) = (self.has_failed(outcome), outcome.is_err());
            self.link.ask_to_go_on(&Operation::Ending { undos, has_failed, has_panicked }).await
        };

        let undos = match asked.await {
            Ok(Answer::Value(number)) => {
                number.first_chunk().copied().map_or(0, u32::from_le_bytes)
            }
            Err(Error::Channel(error)) => return Err(error),
            Ok(_) | Err(_) => return Ok(false),
        };
        self.undos.truncate(undos as usize);
        (self.met.cancel, self.is_in_effect) = (true, false);
        // Something has happened of which the function has never learned, so it may lack its undo call. The
        // engine has recorded that with the stop, unless it was older than 0.7.0 then.
        self.met.doubt |= cause == Some(Cause::UnreadResult);
        self.link.flaws.verdict = Cause::Other;
        Ok(true)
    }

    /// Ends a function that has returned an error which is a result: joins its children, and makes its undo
    /// calls or begins its next round. Returns the error that the engine gets.
    pub(crate) async fn end_with_error(&mut self, error: Error) -> Error {
        let error = match error {
            Error::NextRound(input) => self.begin_next_round(input).await,
            error => self.join_rest(Err(error)).await.err().unwrap_or(Error::Cancelled),
        };
        self.fail(error).await
    }

    /// Makes the undo calls of a function whose children are joined. Returns the error that the engine gets.
    pub(crate) async fn fail(&mut self, error: Error) -> Error {
        if error.is_of_attempt() {
            return error;
        }
        let marked = self.met.mark(error);
        self.undo_all().await.err().unwrap_or(Error::App(marked))
    }

    /// Returns why the function goes no further. Usually, that is because its attempt has ended.
    async fn begin_next_round(&mut self, input: Vec<u8>) -> Error {
        let asked = async {
            let input = self.join_rest(Ok(input)).await?;
            let payload = self.link.payload(&input).await?;
            let id =
                self.link.send_payload(payload, |input| Operation::NextRound { input }).await?;
            self.link.answer(id).await
        };
        match asked.await {
            Ok(answer) => unexpected("the next round", &answer),
            Err(Error::Refused { code: Refusal::Cancelled, .. }) => self.met.tell_at_wait(),
            Err(error) => error,
        }
    }

    /// Calls the functions of `undo`, the last one first. One that fails does not keep the others from being
    /// called.
    async fn undo_all(&mut self) -> Result<()> {
        if !self.undos.is_empty() {
            self.link.request(&Operation::Shield).await?;
        }
        self.next_limits = Limits::new();

        let mut refused = Vec::new();
        while let Some(undo) = self.undos.pop() {
            match self.call(&undo.function, &undo.input).await {
                Ok(_) => {}
                Err(error) if error.is_of_attempt() => return Err(error),
                // The attempt fails if there is no such function to list. So the other calls come first.
                Err(error @ Error::Refused { .. }) => refused.push((undo, error)),
                Err(error) => self.report_not_undone(&undo, &error).await?,
            }
        }
        for (undo, error) in refused {
            self.report_not_undone(&undo, &error).await?;
        }
        Ok(())
    }

    async fn report_not_undone(&mut self, undo: &Call, error: &Error) -> Result<()> {
        self.link.log(Level::Error, &format!("{} has undone nothing: {error}", undo.function))?;
        self.list_as_failed(undo, &error.to_string(), ErrorKind::Plain).await
    }

    /// Has a call listed as failed.
    pub(super) async fn list_as_failed(
        &mut self,
        Call { function, input }: &Call,
        error: &str,
        kind: ErrorKind,
    ) -> Result<()> {
        let len = error.len().min(KEY_MAX_BYTES - ErrorKind::SUFFIX_MAX_BYTES);
        let error = &kind.mark(error.as_bytes()[..len].to_vec())[..];

        let listed = async {
            let payload = self.link.payload(input).await?;
            let operation = |input| Operation::NotUndone { function, input, error };
            let id = self.link.send_payload(payload, operation).await?;
            self.wait_until_done(id).await
        };
        // In a transaction, the caller decides what becomes of this function's work.
        listed.await.or_else(|error| if error.is_of_attempt() { Err(error) } else { Ok(()) })
    }
}

//! Decides whether the error of a function comes from a *flaw* of its program: a value that does not fit its
//! type, or a handle that is not declared. Such an error is no result. The call waits for a repair, and
//! undoes nothing.
//!
//! A function may wrap the error of a flaw, so its type says nothing. It may also handle the error, go on,
//! and fail for another reason. So a flaw counts if the function fails before its next operation, or quotes
//! it. The engine learns the flaw as a [`Cause`], and never from a text.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_channel::{Cause, EXACT_JSON, broken, without_advice};

use crate::Error;
use crate::value::RESULT;

/// The flaws that an attempt has met.
pub(crate) struct Flaws {
    last: Option<Flaw>,
    /// Whether the function names its tables and callees in its code. Any other name may come from its input.
    pub(crate) uses_handles: bool,
    /// Set by a [`Value`](crate::Value) that is the result of a call, and does not have the wanted form.
    has_unread_value: Option<Arc<AtomicBool>>,
    /// The flaw for which the SDK has ended the attempt.
    pub(crate) verdict: Cause,
}

struct Flaw {
    text: String,
    cause: Cause,
    /// Whether no operation has followed.
    is_fresh: bool,
}

impl Flaws {
    pub(crate) const NONE: Self =
        Self { last: None, uses_handles: false, has_unread_value: None, verdict: Cause::Other };

    /// Notes a stored value that does not fit its type.
    #[cfg(feature = "json")]
    pub(crate) fn note_unreadable(&mut self, why: &impl ToString) {
        self.note(Cause::Other, why.to_string());
    }

    /// Notes the result of a callee or a side effect that does not fit its type.
    #[cfg(any(feature = "json", feature = "async"))]
    pub(crate) fn note_unread_result(&mut self, why: &impl ToString) {
        self.note(Cause::UnreadResult, why.to_string());
    }

    pub(crate) fn note_unknown_name(&mut self, text: &str) {
        self.note(Cause::UnknownName, without_advice(text).to_owned());
    }

    fn note(&mut self, cause: Cause, text: String) {
        self.last = Some(Flaw { text, cause, is_fresh: true });
    }

    pub(crate) const fn note_operation(&mut self) {
        if let Some(flaw) = &mut self.last {
            flaw.is_fresh = false;
        }
    }

    /// The flag for a value that is the result of a call.
    pub(crate) fn flag_for_result(&mut self) -> Arc<AtomicBool> {
        Arc::clone(self.has_unread_value.get_or_insert_default())
    }

    /// The flaw behind the error with which a function or a transaction ends, and the text for its retry.
    pub(crate) fn behind(&self, error: &Error, has_undos: bool) -> Option<(Cause, String)> {
        let is_own = matches!(error, Error::App(_) | Error::Expected(_));
        if !matches!(error, Error::Form { .. } | Error::Refused { .. })
            && (!is_own || broken!(WrappedErrorEnds))
        {
            return None;
        }

        let text = error.to_string();
        let is_inexact = matches!(error, Error::Form { wanted: EXACT_JSON, .. })
            || is_own && quotes_form(&text, EXACT_JSON);
        let counts =
            |flaw: &&Flaw| flaw.cause != Cause::UnknownName || self.uses_handles || has_undos;
        match self.last.as_ref().filter(counts) {
            _ if self.quotes_unread_value(&text) => (!broken!(UnreadableResultUndoes))
                .then(|| (Cause::UnreadResult, format!("a call has succeeded, but {text}"))),
            _ if is_inexact => Some((Cause::InexactJson, text)),
            Some(flaw) if text.contains(&flaw.text) => Some((flaw.cause, text)),
            Some(flaw) if flaw.is_fresh => Some((flaw.cause, flaw.text.clone())),
            Some(_) | None => None,
        }
    }

    /// Why an attempt has failed with this text. A retry of the function's own, or a panic, may also hide a
    /// result that it has not read.
    pub(crate) fn cause_of(&self, text: &str) -> Cause {
        let flaw = self.last.as_ref().filter(|flaw| flaw.cause == Cause::UnreadResult);
        let is_unread = self.quotes_unread_value(text)
            || flaw.is_some_and(|flaw| flaw.is_fresh || text.contains(&flaw.text));
        if is_unread && !broken!(WrappedResultForgotten) {
            Cause::UnreadResult
        } else {
            self.verdict
        }
    }

    fn quotes_unread_value(&self, text: &str) -> bool {
        self.has_unread_value.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
            && text.contains(RESULT)
    }
}

/// Whether a text quotes an [`Error::Form`] that has wanted this.
fn quotes_form(text: &str, wanted: &str) -> bool {
    text.contains(&format!("is not a valid {wanted}: "))
}

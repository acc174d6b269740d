//! Decides whether the error of a function comes from a *flaw* of its program: a value that does not fit its
//! type, or a handle that is not declared. Such an error is no result. The call waits for a repair, and
//! undoes nothing.
//!
//! A function may wrap the error of a flaw, so its type says nothing. It may also handle the error, go on,
//! and fail for another reason. So a flaw counts if the function fails before its next operation, or quotes
//! it.

use halfmoon_channel::{EXACT_JSON, broken};

use crate::Error;
use crate::value::RESULT;

/// Whether an attempt has failed at the result of a call or a side effect that has succeeded. Python says
/// that in the same words.
pub(crate) fn is_of_unread_result(error: &Error) -> bool {
    let words = ["call has succeeded, but", "has happened, and is not made again"];
    matches!(error, Error::Retry { text, .. } if words.iter().any(|it| text.contains(it)))
}

/// The flaws that an attempt has met.
pub(crate) struct Flaws {
    last: Option<Flaw>,
    /// Whether the function names its tables and callees in its code. Any other name may come from its input.
    pub(crate) uses_handles: bool,
}

struct Flaw {
    text: String,
    /// Whether the flaw is a name that the engine does not know.
    is_of_name: bool,
    /// Whether no operation has followed.
    is_fresh: bool,
}

impl Flaws {
    pub(crate) const NONE: Self = Self { last: None, uses_handles: false };

    #[cfg(feature = "json")]
    pub(crate) fn note_unreadable(&mut self, why: &impl ToString) {
        self.last = Some(Flaw { text: why.to_string(), is_of_name: false, is_fresh: true });
    }

    pub(crate) fn note_unknown_name(&mut self, text: &str) {
        // Each language has its own words for the advice at the end.
        let text = text.split_once("; ").map_or(text, |(cause, _)| cause);
        self.last = Some(Flaw { text: text.to_owned(), is_of_name: true, is_fresh: true });
    }

    pub(crate) const fn note_operation(&mut self) {
        if let Some(flaw) = &mut self.last {
            flaw.is_fresh = false;
        }
    }

    /// The error with which a function or a transaction ends: this one, or one that asks for another attempt.
    pub(crate) fn judge(&self, error: Error, has_undos: bool) -> Error {
        let is_own = matches!(error, Error::App(_) | Error::Expected(_));
        if !matches!(error, Error::Form { .. } | Error::Refused { .. })
            && (!is_own || broken!(WrappedErrorEnds))
        {
            return error;
        }

        let text = error.to_string();
        let quotes = |wanted| text.contains(&format!("is not a valid {wanted}: "));
        let counts = |flaw: &&Flaw| !flaw.is_of_name || self.uses_handles || has_undos;
        match self.last.as_ref().filter(counts) {
            _ if quotes(RESULT) && broken!(UnreadableResultUndoes) => error,
            _ if quotes(RESULT) => Error::retry(format!("a call has succeeded, but {text}")),
            _ if quotes(EXACT_JSON) => Error::retry(text),
            Some(flaw) if text.contains(&flaw.text) => Error::retry(text),
            Some(flaw) if flaw.is_fresh => Error::retry(&flaw.text),
            Some(_) | None => error,
        }
    }
}

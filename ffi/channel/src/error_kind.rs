//! What an error means, besides its text.
//!
//! The kind is a suffix of the error's bytes. So it is logged and kept wherever the error is, and it passes
//! through a caller of an earlier release that quotes the error. A plain error usually has no suffix.

use halfmoon_wire::wait::child;

/// The kind of an error with which a function or a side effect has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// The function has failed.
    Plain,
    /// The error is a normal end of the function, so nobody has to look at it.
    Expected,
    /// A side effect was given up, and may have happened.
    InDoubt,
    /// The function was told of a cancel. Its caller is told by this error.
    Cancelled,
    /// Both of the last two.
    CancelledInDoubt,
    /// The function takes part in its caller's transaction, and one of its operations was refused. So that
    /// transaction must not commit.
    Refused,
}

impl ErrorKind {
    /// The most bytes that a kind adds to an error.
    pub const SUFFIX_MAX_BYTES: usize = Self::CancelledInDoubt.suffix().len();

    const ALL: [Self; 6] = [
        Self::Plain,
        Self::Expected,
        Self::InDoubt,
        Self::Cancelled,
        Self::CancelledInDoubt,
        Self::Refused,
    ];

    const fn suffix(self) -> &'static str {
        match self {
            Self::Plain => "\x1f(failed)",
            Self::Expected => "\x1f(expected)",
            Self::InDoubt => "\x1f(in doubt)",
            Self::Cancelled => "\x1f(cancelled)",
            Self::CancelledInDoubt => "\x1f(cancelled, in doubt)",
            Self::Refused => "\x1f(refused)",
        }
    }

    /// Whether a side effect may have happened without a result.
    #[must_use]
    pub const fn is_in_doubt(self) -> bool {
        matches!(self, Self::InDoubt | Self::CancelledInDoubt)
    }

    /// Whether the error tells of a cancel.
    #[must_use]
    pub const fn is_cancelled(self) -> bool {
        matches!(self, Self::Cancelled | Self::CancelledInDoubt)
    }

    /// Gives an error this kind.
    #[must_use]
    pub fn mark(self, mut error: Vec<u8>) -> Vec<u8> {
        if self != Self::Plain || Self::split(&error).0.len() < error.len() {
            error.extend_from_slice(self.suffix().as_bytes());
        }
        error
    }

    /// [`Self::mark`] for a text.
    #[must_use]
    pub fn mark_text(self, error: &str) -> String {
        String::from_utf8_lossy(&self.mark(error.into())).into_owned()
    }

    /// An error as its function has made it, and its kind.
    #[must_use]
    pub fn split(marked: &[u8]) -> (&[u8], Self) {
        let split = |kind: Self| Some((marked.strip_suffix(kind.suffix().as_bytes())?, kind));
        Self::ALL.into_iter().find_map(split).unwrap_or((marked, Self::Plain))
    }

    /// The error of a function that a cancel has stopped in doubt, whether or not it knows of that doubt.
    #[must_use]
    pub fn add_doubt(marked: &[u8]) -> Vec<u8> {
        let (error, kind) = Self::split(marked);
        let kind = if kind.is_cancelled() { Self::CancelledInDoubt } else { Self::InDoubt };
        kind.mark(error.to_vec())
    }

    /// The kind of the error in the object of a child. `None`: the child runs, or has a result.
    #[must_use]
    pub fn of_child(value: &[u8]) -> Option<Self> {
        Some(match Self::split(child::parse_end(value)?.err()?) {
            // Nothing has marked the error if the function has not run, or has an earlier SDK.
            (error, Self::Plain) if error == child::CANCELLED.as_bytes() => Self::Cancelled,
            (error, Self::InDoubt) if error == child::CANCELLED.as_bytes() => {
                Self::CancelledInDoubt
            }
            (_, kind) => kind,
        })
    }

    /// [`Self::split`] for a text.
    #[must_use]
    pub fn split_text(marked: &str) -> (&str, Self) {
        let (error, kind) = Self::split(marked.as_bytes());
        (&marked[..error.len()], kind)
    }
}

/// The words with which the SDK refuses a value that would not be read back as it is.
pub const EXACT_JSON: &str = "JSON value that can be read back";

/// The text of a refusal without the advice at its end, for which each language has its own words.
#[must_use]
pub fn without_advice(refusal: &str) -> &str {
    refusal.split_once("; ").map_or(refusal, |(reason, _)| reason)
}

/// Whether the error of a function that has made no operation says that its input does not parse. All
/// released SDKs say it in these words, so the rule for such inputs also holds for their programs.
#[must_use]
pub fn is_unfit_input(error: &[u8]) -> bool {
    let after_name =
        error.strip_prefix(b"the input of ").and_then(|it| it.splitn(2, |it| *it == b' ').nth(1));
    error.starts_with(b"the value is not a valid ")
        || after_name.is_some_and(|it| it.starts_with(b"is not valid: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_comes_back_as_it_was_even_if_it_looks_marked() {
        let looking_marked = ErrorKind::ALL.map(|kind| format!("no{}", kind.suffix()));
        for error in looking_marked.iter().map(String::as_str).chain(["", "sold out"]) {
            for kind in ErrorKind::ALL {
                let marked = kind.mark_text(error);
                assert_eq!(ErrorKind::split_text(&marked), (error, kind));
                assert!(marked.len() <= error.len() + ErrorKind::SUFFIX_MAX_BYTES);
            }
        }
        assert_eq!(ErrorKind::Plain.mark_text("sold out"), "sold out");
    }
}

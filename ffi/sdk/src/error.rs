//! The errors of operations and functions.

use std::fmt;
use std::time::Duration;

use halfmoon_channel::{AllocError, EndReason, Refusal, TooLong, WorkerError};

/// Result of an operation, and of a function.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation, or a function, did not return a value.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An error that the function itself has made: any bytes, usually a text.
    #[error("{}", String::from_utf8_lossy(.0))]
    App(Vec<u8>),
    /// The same, if it is a normal end of the function. [`Error::expected`] makes this error.
    #[error("{}", String::from_utf8_lossy(.0))]
    Expected(Vec<u8>),
    /// A side effect has reached its [limits](crate::Limits), here or in a callee. It is not sent again, and
    /// may have happened. Later operations work as usual. If the function fails after this, its call ends *in
    /// doubt*, unless its error is [expected](Error::expected).
    #[error("{0}")]
    InDoubt(String),
    /// The function begins anew with this input. [`Error::next_round`] makes this.
    #[error("the function goes on in its next round")]
    NextRound(Vec<u8>),
    /// A function that was called returned an error.
    #[error("{function}: {}", String::from_utf8_lossy(.error))]
    Callee {
        /// The function that was called.
        function: String,
        /// The error that the function has returned.
        error: Vec<u8>,
    },
    /// The engine refused the operation.
    #[error("{text}")]
    Refused {
        /// The reason.
        code: Refusal,
        /// The reason in words.
        text: String,
    },
    /// A name, a key or a text is too long.
    #[error(transparent)]
    TooLong(#[from] TooLong),
    /// The value does not have the requested form.
    #[error("the value is not a valid {wanted}: {why}")]
    Form {
        /// The form that was asked for.
        wanted: &'static str,
        /// Why the value does not have it.
        why: String,
    },
    /// There is no state buffer for a value. If the function holds too many buffers, the attempt fails. If
    /// the value is too long, every attempt gets this error, so it can be the function's result.
    #[error(transparent)]
    Arena(#[from] AllocError),
    /// The function cannot go on now. This attempt is over, and the function is attempted again later.
    /// [`Error::retry`] makes this error.
    #[error("to be tried again: {text}")]
    Retry {
        /// Why the function cannot go on.
        text: String,
        /// The least time until the next attempt; `None` lets the engine choose.
        after: Option<Duration>,
    },
    /// Somebody has cancelled the call. A wait, a side effect or a call returns this, and only once, apart
    /// from the results of [`Ctx::join_all`](crate::Ctx::join_all). Later operations work as usual, so the
    /// function can clean up. A side effect that returns it may have happened.
    #[error("the call was cancelled")]
    Cancelled,
    /// The attempt is over. Return from the function.
    #[error("this attempt is over: {0:?}")]
    Ended(EndReason),
    /// The engine is gone, or the channel to it is broken. Return from the function; the process ends.
    #[error(transparent)]
    Channel(WorkerError),
}

impl Error {
    /// The function's own error.
    pub fn app(text: impl fmt::Display) -> Self {
        Self::App(text.to_string().into_bytes())
    }

    /// The function's own error, as bytes that its caller understands.
    #[must_use]
    pub const fn app_bytes(bytes: Vec<u8>) -> Self {
        Self::App(bytes)
    }

    /// The function's own error, if that is a normal end, such as a hold that has expired. The undo calls are
    /// made, and the caller gets the error. But the call is not listed as failed, and no alarm counts it. A
    /// caller that passes the error on ends in the same way.
    pub fn expected(text: impl fmt::Display) -> Self {
        Self::Expected(text.to_string().into_bytes())
    }

    /// Ends this round of a loop. The function then begins anew with `input`, under the same id, in the
    /// version that is deployed by then. So the loop has no history that grows. As after a result, its
    /// children are joined first, and its undo calls are dropped. The function has to be declared to
    /// [wait](crate::Function::waits).
    pub fn next_round(input: impl Into<Vec<u8>>) -> Self {
        Self::NextRound(input.into())
    }

    /// Asks for another attempt later, for example because a service is down or a lock is taken. When the
    /// function returns this error, the attempt ends, and the error is *not* recorded as the function's
    /// answer. The engine makes further attempts, after growing pauses, up to the function's limit
    /// ([`Function::retry_for`](crate::Function::retry_for),
    /// [`Function::max_attempts`](crate::Function::max_attempts)).
    pub fn retry(why: impl fmt::Display) -> Self {
        Self::Retry { text: why.to_string(), after: None }
    }

    /// Like [`Error::retry`], but the next attempt does not begin before `delay` is over.
    pub fn retry_after(delay: Duration, why: impl fmt::Display) -> Self {
        Self::Retry { text: why.to_string(), after: Some(delay) }
    }

    /// Whether the error belongs to this attempt alone. If so, and the function returns it, the attempt has
    /// failed, and the error is not recorded as the function's result.
    pub(crate) const fn is_of_attempt(&self) -> bool {
        match self {
            Self::Arena(AllocError::Full { .. } | AllocError::TooMany)
            | Self::Refused { code: Refusal::ArenaFull, .. }
            | Self::Retry { .. }
            | Self::Ended(_)
            | Self::Channel(_) => true,
            Self::App(_)
            | Self::Expected(_)
            | Self::InDoubt(_)
            | Self::NextRound(_)
            | Self::Callee { .. }
            | Self::Refused { .. }
            | Self::TooLong(_)
            | Self::Form { .. }
            | Self::Cancelled
            | Self::Arena(_) => false,
        }
    }

    /// An equal error, if this one says that an operation was refused.
    pub(crate) fn copy_of_refusal(&self) -> Option<Self> {
        Some(match self {
            Self::Refused { code: Refusal::Cancelled, .. } => return None,
            Self::Refused { code, text } => Self::Refused { code: *code, text: text.clone() },
            Self::TooLong(too_long) => Self::TooLong(*too_long),
            Self::Form { wanted, why } => Self::Form { wanted, why: why.clone() },
            Self::Arena(error) => Self::Arena(*error),
            Self::Retry { text, after } => Self::Retry { text: text.clone(), after: *after },
            Self::Callee { function, error } => {
                Self::Callee { function: function.clone(), error: error.clone() }
            }
            Self::App(_)
            | Self::Expected(_)
            | Self::InDoubt(_)
            | Self::NextRound(_)
            | Self::Cancelled
            | Self::Ended(_)
            | Self::Channel(_) => return None,
        })
    }

    /// The error as the function's caller gets it.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::App(bytes) | Self::Expected(bytes) => bytes,
            other @ (Self::Callee { .. }
            | Self::InDoubt(_)
            | Self::NextRound(_)
            | Self::Refused { .. }
            | Self::TooLong(_)
            | Self::Form { .. }
            | Self::Cancelled
            | Self::Arena(_)
            | Self::Retry { .. }
            | Self::Ended(_)
            | Self::Channel(_)) => other.to_string().into_bytes(),
        }
    }
}

impl From<String> for Error {
    fn from(text: String) -> Self {
        Self::App(text.into_bytes())
    }
}

impl From<&str> for Error {
    fn from(text: &str) -> Self {
        Self::App(text.as_bytes().to_vec())
    }
}

impl From<WorkerError> for Error {
    #[expect(clippy::wildcard_enum_match_arm, reason = "every other error means a broken channel")]
    fn from(error: WorkerError) -> Self {
        match error {
            WorkerError::TooLong(too_long) => Self::TooLong(too_long),
            other => Self::Channel(other),
        }
    }
}

//! The errors of the operations that the engine carries out for the protocols.

use halfmoon_client::{LogError, StateError};
use halfmoon_host::value::Value;
use halfmoon_protocol::Stop;

/// Why the protocols have stopped an attempt.
pub(crate) type Halt = Stop<Value, OpsError>;

/// Why the engine failed to carry out an operation. Whether the operation took effect is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum OpsError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("this engine was evicted")]
    Evicted,
    #[error(
        "the sequencer refused the record: it is malformed, or has too many objects for `log_table_mib`"
    )]
    Invalid,
    #[error("no state buffer is free for a value")]
    ArenaFull,
    /// The store of an external table has failed. That counts as a failure of the function, and not as an
    /// outage. So the root is suspended, and does not hold the log for as long as the store is away.
    #[error("{0}")]
    Store(String),
    /// The same for a put that was never sent. Unlike after all other errors, it has not taken effect.
    #[error("{0}")]
    Unsent(String),
    /// The disks have no room for an operation, so it was not begun.
    #[error("{0}")]
    NoRoom(String),
    /// The same for the first effect of a root. Its request is refused.
    #[error("{0}")]
    NoRoomToBegin(String),
    /// The call has to wait for a [busy object](crate::base::busy_objects), and gives up its worker for that.
    #[error("the call waits for a busy object")]
    BusyObject,
    #[error(
        "table {0} was adopted after this call began. The call may have run in the earlier cluster, and \
         would then overwrite newer values. Resume it if it has not, or cancel it with --force"
    )]
    Adopted(String),
    #[error(
        "table {0} was dropped and declared in another way after this call began. Cancel the call with \
         --force, and retry it"
    )]
    Renewed(String),
}

impl OpsError {
    /// Whether the function sent something too large for the log or the state store. Every attempt would do
    /// the same.
    pub(crate) const fn is_too_large(&self) -> bool {
        matches!(
            self,
            Self::Log(LogError::TooLarge { .. }) | Self::State(StateError::TooLarge { .. })
        )
    }

    /// Whether the operation needed a record that is trimmed. This does not happen to records that unfinished
    /// roots need, unless their engine was silent for too long.
    pub(crate) const fn is_trimmed(&self) -> bool {
        matches!(self, Self::Log(LogError::Trimmed))
    }

    /// Whether the log or the store cannot serve now. This is not the function's fault, and no reason to give
    /// up.
    pub(crate) const fn is_outage(&self) -> bool {
        match self {
            Self::Log(error) => !matches!(error, LogError::TooLarge { .. }),
            Self::State(error) => {
                matches!(error, StateError::Unknown | StateError::Unavailable | StateError::Closed)
            }
            Self::Evicted => true,
            Self::Invalid
            | Self::ArenaFull
            | Self::Store(_)
            | Self::Unsent(_)
            | Self::NoRoom(_)
            | Self::NoRoomToBegin(_)
            | Self::BusyObject
            | Self::Adopted(_)
            | Self::Renewed(_) => false,
        }
    }
}

pub(crate) fn describe(stop: &Halt) -> String {
    if let Halt::Ops(error) = stop { error.to_string() } else { stop.to_string() }
}

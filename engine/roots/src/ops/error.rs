//! The errors of the operations that the engine carries out for the protocols.

use halfmoon_client::{LogError, StateError};

/// Why the engine failed to carry out an operation. Whether the operation took effect is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum OpsError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("this engine was evicted")]
    Evicted,
    #[error("the sequencer refused the record as malformed")]
    Invalid,
    #[error("no state buffer is free for a value")]
    ArenaFull,
}

impl OpsError {
    /// Whether the function sent something too large for the log or the state store. Every attempt would do
    /// the same.
    pub(crate) const fn is_too_large(self) -> bool {
        matches!(
            self,
            Self::Log(LogError::TooLarge { .. }) | Self::State(StateError::TooLarge { .. })
        )
    }

    /// Whether the operation needed a record that is trimmed. This does not happen to records that unfinished
    /// roots need, unless their engine was silent for too long.
    pub(crate) const fn is_trimmed(self) -> bool {
        matches!(self, Self::Log(LogError::Trimmed))
    }

    /// Whether the log or the store cannot serve now. This is not the function's fault, and no reason to give
    /// up.
    pub(crate) const fn is_outage(self) -> bool {
        match self {
            Self::Log(error) => !matches!(error, LogError::TooLarge { .. }),
            Self::State(error) => {
                matches!(error, StateError::Unknown | StateError::Unavailable | StateError::Closed)
            }
            Self::Evicted => true,
            Self::Invalid | Self::ArenaFull => false,
        }
    }
}

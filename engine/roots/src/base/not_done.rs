//! Why a command that reads or changes the cluster has no result.

use std::fmt::Display;

use halfmoon_client::LogError;
use halfmoon_protocol::Stop;

use super::ops::{Halt, OpsError, describe};

/// Why a command has no result. Only after [`Unsure`](Self::Unsure) may it have had an effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotDone {
    /// There is no table with this full name.
    #[error("there is no table {0}")]
    UnknownTable(String),
    /// The moment of a scan's earlier pages is not kept any more.
    #[error(
        "the moment of the first page is not kept any more: no page was asked for in a minute, the log is \
         half full, or an engine has failed"
    )]
    SnapshotGone,
    /// A feed does not have all commits after a cursor. The text says why.
    #[error("{0}")]
    CursorGone(String),
    /// The command breaks a rule.
    #[error("{0}")]
    Refused(String),
    /// The engine or the log has no room now.
    #[error("{0}")]
    Busy(String),
    /// The cluster cannot serve now.
    #[error("{0}")]
    Unavailable(String),
    /// The change, or a part of it, may be in the log, or may still get there.
    #[error("{0}")]
    Unsure(String),
}

impl NotDone {
    pub(crate) fn refused(why: impl Display) -> Self {
        Self::Refused(why.to_string())
    }

    pub(crate) fn unavailable(why: impl Display) -> Self {
        Self::Unavailable(why.to_string())
    }

    pub(crate) fn unsure(why: impl Display) -> Self {
        Self::Unsure(why.to_string())
    }
}

impl From<LogError> for NotDone {
    fn from(error: LogError) -> Self {
        if error == LogError::Unknown { Self::unsure(error) } else { Self::unavailable(error) }
    }
}

/// For work whose only effect is one append.
impl From<Halt> for NotDone {
    fn from(stop: Halt) -> Self {
        let Stop::Ops(OpsError::Log(error)) = stop else {
            return Self::Unavailable(describe(&stop));
        };
        error.into()
    }
}

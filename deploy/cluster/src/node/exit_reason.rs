//! The exit codes of a node's process. They tell a service manager or supervisor whether a restart can help.

use std::error::Error;
use std::io;
use std::process::ExitStatus;

use halfmoon_meta::ClusterError;
use halfmoon_storage::NodeError;

/// Why a node's process has exited without being asked to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExitReason {
    /// The reason may be temporary, so a restart may help.
    Failed,
    /// The disk was full. A restart helps once there is room.
    Full,
    /// The node's directory cannot be used, or a twin runs. A restart does not help before a person has
    /// mended that.
    Unusable,
}

impl ExitReason {
    /// The exit code. 74 and 65 are those of `sysexits.h` for an I/O error and for wrong data.
    pub(crate) const fn code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Full => 74,
            Self::Unusable => 65,
        }
    }

    /// Classifies the error with which a node has ended.
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        if error.chain().any(is_full) {
            Self::Full
        } else if error.chain().any(|cause| is_unusable(cause) || has_twin(cause)) {
            Self::Unusable
        } else {
            Self::Failed
        }
    }

    /// The reason that a process's exit code stands for.
    pub(crate) fn from_status(status: ExitStatus) -> Self {
        let Some(code) = status.code() else { return Self::Failed };
        if code == i32::from(Self::Full.code()) {
            Self::Full
        } else if code == i32::from(Self::Unusable.code()) {
            Self::Unusable
        } else {
            Self::Failed
        }
    }
}

/// Whether the cause of an error is a full disk.
fn is_full(cause: &(dyn Error + 'static)) -> bool {
    if let Some(error) = cause.downcast_ref::<io::Error>() {
        return matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    }
    matches!(cause.downcast_ref(), Some(NodeError::Full { .. }))
}

/// Whether the cause of an error is in the node's directory or its cluster, so that it remains after a
/// restart.
fn is_unusable(cause: &(dyn Error + 'static)) -> bool {
    matches!(
        cause.downcast_ref(),
        Some(
            NodeError::Ahead(_)
                | NodeError::Corrupt { .. }
                | NodeError::Damaged { .. }
                | NodeError::Identity { .. }
                | NodeError::IdentityDamaged { .. }
                | NodeError::LaterFormat { .. }
                | NodeError::LeftOut { .. }
                | NodeError::NoLongerMember { .. }
                | NodeError::StateLog { .. }
                | NodeError::StoreBehind { .. }
                | NodeError::Twin { .. }
        )
    ) || matches!(
        cause.downcast_ref(),
        Some(ClusterError::Ended | ClusterError::NeedsFullStop { .. })
    )
}

/// Whether a sequencer or an engine has ended because of a twin. After a restart, the two would take turns.
fn has_twin(cause: &(dyn Error + 'static)) -> bool {
    let of_engine = cause.downcast_ref();
    matches!(cause.downcast_ref(), Some(halfmoon_sequencer::RunError::Twin(_)))
        || matches!(of_engine, Some(halfmoon_engine::RunError::Replaced { address: Some(_), .. }))
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn a_full_disk_and_a_damaged_directory_have_exit_reasons_of_their_own() {
        let path = || "somewhere".into();
        let full = io::Error::from(io::ErrorKind::StorageFull);
        let busy = io::Error::from(io::ErrorKind::AddrInUse);

        for (error, expected) in [
            (anyhow::Error::new(NodeError::Full { path: path() }), ExitReason::Full),
            (anyhow::Error::new(full).context("cannot make it"), ExitReason::Full),
            (anyhow::Error::new(busy), ExitReason::Failed),
            (anyhow::Error::new(NodeError::Locked { path: path() }), ExitReason::Failed),
            (
                anyhow::Error::new(NodeError::IdentityDamaged { path: path(), what: "short" }),
                ExitReason::Unusable,
            ),
        ] {
            let error = Err::<(), _>(error).context("the storage node ended").unwrap_err();
            assert_eq!(ExitReason::of(&error), expected, "{error:#}");
        }
    }
}

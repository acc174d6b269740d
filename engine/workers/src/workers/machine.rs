//! Tells the troubles of this machine from the faults of a binary.

use std::io;

use halfmoon_host::AcquireError;
use rustix::io::Errno;

use super::Workers;
use crate::binaries::StoreError;
use crate::bundles::BundleError;

/// The disk hangs once the spawner has owed an answer for this many checks. The flush of a large binary takes
/// fewer.
const UNANSWERED_MAX: u32 = 20;

/// The errors that say nothing about the binary.
const OF_MACHINE: [Errno; 9] = [
    Errno::ROFS,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::IO,
    Errno::ACCESS,
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::AGAIN,
];

/// The trial writes to the disk that has the binaries.
#[derive(Default)]
pub(super) struct DiskChecks {
    /// The number of checks since the spawner's last answer.
    unanswered: u32,
    /// The error in that answer.
    error: Option<String>,
}

impl Workers {
    pub(super) fn check_disk(&self) -> Result<(), String> {
        let mut checks = self.disk_checks.borrow_mut();
        if checks.unanswered == 0 {
            self.spawner.check_disk();
        }
        checks.unanswered = checks.unanswered.saturating_add(1);
        if checks.unanswered > UNANSWERED_MAX {
            return Err("its disk does not answer".to_owned());
        }
        checks.error.clone().map_or(Ok(()), Err)
    }

    pub(super) fn note_disk_check(&self, outcome: Result<(), StoreError>) {
        let error = outcome.err().map(|error| error.to_string());
        self.disk_checks.replace(DiskChecks { unanswered: 0, error });
    }
}

/// Why an invocation gets no worker if its binary was not stored.
pub(super) fn not_stored(error: &StoreError) -> AcquireError {
    let is_of_machine = match error {
        StoreError::Io { .. } => true,
        StoreError::Bundle(error) => is_bundle_sound(error),
        StoreError::WrongHash { .. } => false,
    };
    blame(is_of_machine, error.to_string())
}

/// Why an invocation gets no worker if no process was started.
pub(super) fn not_started(error: &io::Error) -> AcquireError {
    let of_bundle = error.get_ref().and_then(|inner| inner.downcast_ref());
    blame(is_of_machine(error) || of_bundle.is_some_and(is_bundle_sound), error.to_string())
}

fn blame(is_of_machine: bool, why: String) -> AcquireError {
    if is_of_machine { AcquireError::Machine(why) } else { AcquireError::DoesNotStart(why) }
}

fn is_of_machine(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| OF_MACHINE.contains(&errno))
}

/// Whether another machine may be able to run a bundle that has met this error.
fn is_bundle_sound(error: &BundleError) -> bool {
    matches!(error, BundleError::Runtime { .. } | BundleError::Platform(_))
        || matches!(error, BundleError::Io(error) if is_of_machine(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_of_the_binary_counts_against_the_function() {
        let counts = |error| matches!(error, AcquireError::DoesNotStart(_));
        let unpacking = |errno: Errno| StoreError::Bundle(BundleError::Io(errno.into()));
        let platform = io::Error::other(BundleError::Platform("linux-s390x".to_owned()));

        assert!(counts(not_started(&Errno::NOEXEC.into())));
        assert!(counts(not_stored(&StoreError::Bundle(BundleError::TooLarge))));
        assert!(counts(not_stored(&unpacking(Errno::NAMETOOLONG))));
        assert!(!counts(not_stored(&unpacking(Errno::ROFS))));
        assert!(!counts(not_started(&Errno::MFILE.into())));
        assert!(!counts(not_started(&platform)));
    }
}

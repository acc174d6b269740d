//! Tells the troubles of this machine from the faults of a binary.

use std::io;

use halfmoon_host::AcquireError;
use halfmoon_wire::broken;
use rustix::io::Errno;

use super::Workers;
use crate::binaries::StoreError;
use crate::bundles::BundleError;

/// The disk hangs once the spawner has owed an answer for this many checks. The flush of a large binary takes
/// fewer.
const UNANSWERED_MAX: u32 = 20;

/// The errors with which a host refuses any process. Nothing of the binary has run by then.
const OF_ANY_START: [Errno; 4] = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::AGAIN];

/// The errors of a disk. They may hit only one binary, such as a large one. The trial writes tell if they hit
/// all.
const OF_DISK: [Errno; 5] = [Errno::ROFS, Errno::NOSPC, Errno::DQUOT, Errno::IO, Errno::ACCESS];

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
    if is_among(&OF_ANY_START, error) {
        return AcquireError::Machine(error.to_string());
    }
    let of_bundle = error.get_ref().and_then(|inner| inner.downcast_ref());
    blame(is_among(&OF_DISK, error) || of_bundle.is_some_and(is_bundle_sound), error.to_string())
}

fn blame(is_of_machine: bool, why: String) -> AcquireError {
    match is_of_machine {
        true if broken!(LackStopsEngine) => AcquireError::Machine(why),
        true => AcquireError::Lacks(why),
        false => AcquireError::DoesNotStart(why),
    }
}

fn is_among(numbers: &[Errno], error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| numbers.contains(&errno))
}

/// Whether another machine may be able to run a bundle that has met this error.
fn is_bundle_sound(error: &BundleError) -> bool {
    let is_of_machine = |error| is_among(&OF_DISK, error) || is_among(&OF_ANY_START, error);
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

    #[test]
    fn only_what_would_stop_any_worker_is_a_trouble_of_the_engine() {
        let is_trouble = |error| matches!(error, AcquireError::Machine(_));
        let (wanted, found) = ("python3.12".to_owned(), Default::default());
        let runtime = io::Error::other(BundleError::Runtime { wanted, engine: None, found });

        assert!(is_trouble(not_started(&Errno::AGAIN.into())));
        assert!(!is_trouble(not_started(&runtime)));
        assert!(!is_trouble(not_started(&Errno::ACCESS.into())));
        assert!(!is_trouble(not_stored(&StoreError::Bundle(BundleError::Io(Errno::NOSPC.into())))));
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = only_what_would_stop_any_worker_is_a_trouble_of_the_engine;
        broken::assert_found(&[("LackStopsEngine", test)]);
    }
}

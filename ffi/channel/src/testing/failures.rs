//! Attempts that fail: how often a function is attempted, and how a cancel stops one that keeps failing.

use super::effects::pause_ns;
use super::operations::OwnedOperation;
use super::{Attempt, FakeEngine, OwnedOutcome};
use crate::message::{Cause, EndReason};

/// The most attempts of a function that declares no limits. A cluster tries for an hour.
const ATTEMPTS_DEFAULT: u32 = 4;
/// The most attempts of any function, so that a test ends. With the usual pauses, they take over three days.
const ATTEMPTS_MAX: u32 = 10_000;

/// The `max_attempts` and the `retry_for` that a function declares. It has at least one of them.
#[derive(Clone, Copy)]
pub(super) struct Retries {
    pub(super) attempts: Option<u64>,
    pub(super) for_ms: Option<u64>,
}

/// The attempts of an instance since its beginning, or since its last wait.
#[derive(Clone, Default)]
pub(super) struct Attempts {
    pub(super) made: u32,
    /// How many of them count against the function's limits.
    pub(super) counted: u32,
    /// When the first of those has failed, in ns since 1970.
    first_ns: u64,
    /// How far the function had come when the last one failed.
    progress: usize,
}

impl FakeEngine {
    /// Counts a failure of a function that has come as far as `progress`, and lets the pause after it pass.
    /// Returns whether another attempt follows.
    pub(super) fn count_failure(
        &mut self,
        attempts: &mut Attempts,
        declared: Option<Retries>,
        progress: usize,
        after_ms: u64,
    ) -> bool {
        let now_ns = self.now_ns();
        if attempts.counted == 0 || declared.is_some() && progress > attempts.progress {
            *attempts = Attempts { counted: 0, first_ns: now_ns, progress, ..*attempts };
        }
        attempts.counted += 1;
        let Some(declared) = declared else { return attempts.counted < ATTEMPTS_DEFAULT };

        let most = declared.attempts.unwrap_or(u64::MAX).min(ATTEMPTS_MAX.into());
        let so_far_ns = now_ns - attempts.first_ns;
        let left_ns =
            declared.for_ms.map(|ms| ms.saturating_mul(1_000_000).saturating_sub(so_far_ns));
        if u64::from(attempts.counted) >= most || left_ns == Some(0) {
            return false;
        }
        if let Some(left_ns) = left_ns {
            // As in a cluster, only a pause that the function asks for goes beyond the limit.
            let longest_ns = if after_ms == 0 { left_ns } else { u64::MAX };
            self.passed_ns =
                self.passed_ns.saturating_add(pause_ns(so_far_ns, after_ms).min(longest_ns));
        }
        true
    }

    /// Stops a cancelled function where it fails outside of a side effect, and each later attempt at the same
    /// place. Returns `None` if the operation has nothing to do with that.
    pub(super) fn stop(
        &mut self,
        attempt: &mut Attempt<'_>,
        operation: &OwnedOperation,
    ) -> Option<OwnedOutcome> {
        if let OwnedOperation::Failing(cause) = *operation {
            attempt.journal.lacks_result = cause == Cause::UnreadResult;
            return Some(OwnedOutcome::Done);
        }
        let OwnedOperation::Ending { undos, has_failed, .. } = *operation else {
            let is_stopped = !attempt.journal.has_ended && attempt.journal.stop_here().is_some();
            return is_stopped.then_some(OwnedOutcome::Ended(EndReason::Cancelled));
        };

        attempt.journal.has_ended = true;
        let was_told = attempt.cancelled_with.and_then(|root| self.cancelled.get_mut(&root));
        if let Some(was_told @ false) = was_told.filter(|_| has_failed) {
            *was_told = attempt.journal.stop_with(undos);
        }
        let Some(undos) = attempt.journal.stop_here() else { return Some(OwnedOutcome::Done) };
        attempt.transaction = None;
        Some(OwnedOutcome::Value(undos.to_le_bytes().to_vec()))
    }
}

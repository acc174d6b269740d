//! Side effects with limits. The pauses between their tries pass on the virtual clock.

use super::{Attempt, FakeEngine, OwnedOutcome};
use crate::message::Refusal;
use crate::tries::{self, StepLimits, Tries};

/// The first pause after a failed try, unless the function asks for another one, in ms.
const PAUSE_MS: u64 = 1000;
/// Pauses grow up to this, in ms, as in a cluster.
const PAUSE_MAX_MS: u64 = 30_000;

/// The side effect at which an instance stands.
#[derive(Clone, Default, Debug)]
pub(super) struct Effect {
    tries: Tries,
    /// The error of its last try.
    error: Option<String>,
    /// Its limits, while a try is under way that counts against them.
    running: Option<StepLimits>,
    /// Whether an attempt has failed in it. After a cancel, it is then not sent again, even without limits.
    pub(super) may_be_sent: bool,
}

impl Effect {
    /// Takes back a try that the engine has interrupted, so that a planned crash changes no result.
    pub(super) fn forget_try(&mut self) {
        self.tries.count -= u32::from(self.running.take().is_some());
    }
}

impl FakeEngine {
    /// Lets a side effect begin, unless it has reached a limit, or has limits and is cancelled.
    pub(super) fn begin_effect(
        &mut self,
        attempt: &mut Attempt<'_>,
        name: Option<&[u8]>,
    ) -> OwnedOutcome {
        let (limits, now_ns) = (attempt.next_limits.or(attempt.inherited_limits), self.now_ns());
        let effect = &mut attempt.journal.effect;
        let was_told = attempt.cancelled_with.and_then(|root| self.cancelled.get_mut(&root));
        let is_told_here = limits != StepLimits::NONE || effect.may_be_sent;
        if let Some(was_told @ false) = was_told.filter(|_| is_told_here) {
            *was_told = true;
            let effect = std::mem::take(effect);
            let error = tries::cancelled(effect.tries.count > 0 || effect.may_be_sent);
            return OwnedOutcome::Refused(Refusal::Cancelled, error);
        }
        if now_ns >= limits.end_ns(effect.tries) {
            let error = tries::given_up(name, std::mem::take(effect).error.as_deref());
            return OwnedOutcome::Refused(Refusal::NotAllowed, error);
        }
        if limits.can_give_up() {
            effect.tries.note(now_ns);
            effect.running = Some(limits);
        }
        OwnedOutcome::Go
    }

    /// Lets time pass after an attempt has failed in a try with limits. Returns false if it has failed
    /// elsewhere.
    pub(super) fn pause_after_try(
        &mut self,
        effect: &mut Effect,
        why: &str,
        after_ms: u64,
    ) -> bool {
        let Some(limits) = effect.running.take() else { return false };
        effect.error = Some(why.to_owned());

        let so_far_ns = self.now_ns().saturating_sub(effect.tries.first_ns);
        let pause_ns = pause_ns(so_far_ns, after_ms);
        self.passed_ns += pause_ns.min(limits.end_ns(effect.tries).saturating_sub(self.now_ns()));
        true
    }
}

/// The pause after failures that have gone on for `so_far_ns`, in ns. The function asks for `after_ms`, or 0.
pub(super) fn pause_ns(so_far_ns: u64, after_ms: u64) -> u64 {
    match after_ms {
        0 => so_far_ns.clamp(PAUSE_MS * 1_000_000, PAUSE_MAX_MS * 1_000_000),
        _ => after_ms.saturating_mul(1_000_000),
    }
}

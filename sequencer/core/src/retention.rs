//! Decides how long the cluster keeps results. Each safe point tells the members.
//!
//! - K1. A result is forgotten only if the settings of a quorum of the members allow that.
//! - K2. A longer time also holds for the results that have not expired yet.
//! - K3. A result that has expired stays so. Its key may have been used again.
//! - K4. If the time steps forward after it was in doubt (T6 in [`crate::clock`]), results keep the time that
//!   they had left. Safe points say that there is doubt, so that the next sequencer knows it, too.

use halfmoon_wire::{NodeId, Retention, broken};

use crate::clock::AGREE_WITHIN_NS;

/// A safe point that is written in doubt has this as its [`Retention::extra_until_ns`] (K4).
const IN_DOUBT: u64 = u64::MAX;

/// Whether the time has been in doubt since this sequencer's last safe point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// It has not.
    None,
    /// It was, and is no longer.
    Over,
    /// It is now.
    Lasts,
}

impl Doubt {
    /// What this becomes if the time is in doubt now, or if it is not.
    #[must_use]
    pub const fn then(self, is_in_doubt: bool) -> Self {
        match self {
            _ if is_in_doubt => Self::Lasts,
            Self::None => Self::None,
            Self::Over | Self::Lasts => Self::Over,
        }
    }

    /// What this becomes when a safe point is written.
    #[must_use]
    pub const fn after_safe_point(self) -> Self {
        Self::None.then(matches!(self, Self::Lasts))
    }

    /// How much of the time between two safe points may be a step that must not count (K4). The earlier one
    /// has the retention `last`.
    fn skipped_ns(self, last: Retention, between_ns: u64) -> u64 {
        let was_in_doubt = last.extra_until_ns == IN_DOUBT && !broken!(DoubtNotLogged);
        let may_be_step = match self {
            Self::None => was_in_doubt,
            Self::Over => true,
            // Results still expire while the doubt lasts. Safe points come more often than this.
            Self::Lasts => between_ns > AGREE_WITHIN_NS,
        };
        if may_be_step && !broken!(StepShortensKeys) { between_ns } else { 0 }
    }
}

/// How long each member is set to keep results, in ns, as far as it has said so.
#[derive(Clone, Debug, Default)]
pub struct KeepSettings(Vec<(NodeId, Option<u64>)>);

impl KeepSettings {
    /// Begins an epoch with these members.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        Self(members.iter().map(|node| (*node, None)).collect())
    }

    /// Notes the setting of a node. Only members count.
    pub fn note(&mut self, node: NodeId, keep_ns: Option<u64>) {
        if let Some((_, known)) = self.0.iter_mut().find(|(member, _)| *member == node) {
            *known = keep_ns;
        }
    }

    /// The shortest time after which a quorum would forget a result, in ns (K1). `None`: too few have said.
    #[must_use]
    pub fn agreed_ns(&self) -> Option<u64> {
        let mut times_ns: Vec<u64> = self.0.iter().filter_map(|(_, keep_ns)| *keep_ns).collect();
        times_ns.sort_unstable();
        let index = if broken!(LowestSettingCounts) { 0 } else { self.0.len() / 2 };
        times_ns.get(index).copied()
    }
}

/// The retention of a safe point with the timestamp `now_ns`, if results are to be kept for `keep_ns`. The
/// safe point before it has the retention `last`, and the timestamp `last_ns`.
#[must_use]
pub fn next(last: Retention, last_ns: u64, keep_ns: u64, now_ns: u64, doubt: Doubt) -> Retention {
    // Members have folded only records from before the last safe point.
    let expired_ns = last.expired_upto_ns(last_ns).min(now_ns);
    let is_over = last_ns >= last.extra_until_ns;
    let extra_ns = if is_over { 0 } else { last.extra_ns };
    let extra_ns = extra_ns.saturating_add(keep_ns).saturating_sub(last.keep_ns);
    let skipped_ns = doubt.skipped_ns(last, now_ns.saturating_sub(last_ns));
    let extra_ns = extra_ns.saturating_add(skipped_ns);
    if extra_ns == 0 && doubt != Doubt::Lasts || broken!(RaiseSparesNoKey) {
        return Retention::new(keep_ns);
    }

    // K2, K4: the last result with a shorter time has ended by now, or by the last raise or step.
    let end_ns = now_ns.saturating_add(keep_ns);
    let extra_until_ns = if doubt == Doubt::Lasts {
        IN_DOUBT
    } else if keep_ns > last.keep_ns || skipped_ns > 0 {
        end_ns
    } else {
        end_ns.min(last.extra_until_ns)
    };
    let extra_from_ns = if broken!(RaiseRevivesKeys) { 0 } else { expired_ns }; // K3
    Retention { keep_ns, extra_ns, extra_from_ns, extra_until_ns }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A result, as the model knows it.
    struct Kept {
        ended_ns: u64,
        /// The time that a member has written into it.
        until_ns: u64,
        /// The shortest and the longest setting that may hold for it.
        shortest_ns: u64,
        longest_ns: u64,
        has_expired: bool,
    }

    /// Each step lets time pass, and ends a call. Then a safe point with this setting is written and folded.
    fn check_steps(steps: &[(u64, u64)]) {
        let (mut retention, mut now_ns, mut results) = (Retention::new(20), 1000, Vec::new());
        let (mut was_lowered, mut raised_ns) = (false, 0);
        for &(passed_ns, keep_ns) in steps {
            let last_ns = now_ns;
            now_ns += passed_ns;
            was_lowered |= keep_ns < retention.keep_ns;
            if keep_ns > retention.keep_ns {
                raised_ns = now_ns;
            }
            retention = next(retention, last_ns, keep_ns, now_ns, Doubt::None);

            let (ended_ns, until_ns, has_expired) = (now_ns, now_ns + keep_ns, false);
            let (shortest_ns, longest_ns) = (keep_ns, keep_ns);
            results.push(Kept { ended_ns, until_ns, shortest_ns, longest_ns, has_expired });
            for result in &mut results {
                let has_expired = result.until_ns <= retention.expired_upto_ns(now_ns);
                assert!(has_expired || !result.has_expired, "K3");
                result.shortest_ns = result.shortest_ns.min(keep_ns);
                result.longest_ns = result.longest_ns.max(keep_ns);

                let least_ns = if was_lowered { result.shortest_ns } else { keep_ns };
                let is_early = has_expired && now_ns < result.ended_ns + least_ns;
                assert!(!is_early || result.has_expired, "K2");
                let is_late = now_ns >= result.ended_ns.max(raised_ns) + result.longest_ns;
                assert!(has_expired || !is_late, "a result is kept for too long");
                result.has_expired = has_expired;
            }
        }
    }

    #[test]
    fn a_raised_time_holds_for_the_results_that_have_not_expired_and_for_no_others() {
        let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
        let change = prop_oneof![8 => Just(0), 3 => 1..50_i64, 1 => -50..0_i64];
        proptest!(config, |(changes in prop::collection::vec((0..15_u64, change), 0..60))| {
            let steps = changes.iter().scan(20_u64, |keep_ns, (passed_ns, change_ns)| {
                *keep_ns = keep_ns.saturating_add_signed(*change_ns);
                Some((*passed_ns, *keep_ns))
            });
            check_steps(&steps.collect::<Vec<_>>());
        });
    }

    /// Before each safe point, up to 15 s pass, the time steps if it is in doubt, and a new sequencer may
    /// take over. Then the doubt is as the step says, and a call ends.
    fn check_doubts(steps: &[(u64, u64, bool, bool)]) {
        const SECOND: u64 = 1_000_000_000;
        const KEEP_NS: u64 = 100 * SECOND;
        let (mut retention, mut doubt) = (Retention::new(KEEP_NS), Doubt::None);
        let (mut now_ns, mut true_ns, mut results) = (KEEP_NS, 0, Vec::new());
        let calm = [(15, 0, false, false); 16];
        for &(passed_s, step_s, takes_over, is_in_doubt) in steps.iter().chain(&calm) {
            let last_ns = now_ns;
            let may_step = doubt == Doubt::Lasts && (!is_in_doubt || step_s > 60);
            now_ns += (passed_s + if may_step { step_s } else { 0 }) * SECOND;
            true_ns += passed_s * SECOND;
            doubt = if takes_over { Doubt::None } else { doubt }.then(is_in_doubt);
            retention = next(retention, last_ns, KEEP_NS, now_ns, doubt);
            doubt = doubt.after_safe_point();

            results.push((true_ns, now_ns + KEEP_NS, false));
            for (ended_ns, until_ns, had_expired) in &mut results {
                let has_expired = *until_ns <= retention.expired_upto_ns(now_ns);
                assert!(has_expired || !*had_expired, "K3");
                assert!(!has_expired || true_ns >= *ended_ns + KEEP_NS, "K4");
                *had_expired = has_expired;
            }
        }
        assert_eq!(retention, Retention::new(KEEP_NS), "results expire as usual in the end");
    }

    #[test]
    fn a_step_after_a_doubt_shortens_no_key() {
        let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
        let step_s = prop_oneof![Just(0), 0..100_u64, 0..300_000_u64];
        let step = (0..=15_u64, step_s, any::<bool>(), any::<bool>());
        proptest!(config, |(steps in prop::collection::vec(step, 0..40))| check_doubts(&steps));
    }

    #[test]
    fn a_raise_that_is_taken_back_keeps_nothing_longer() {
        let raised = next(Retention::new(10), 100, 1_000_000, 101, Doubt::None);
        assert_eq!(next(raised, 101, 10, 102, Doubt::None), Retention::new(10));
    }

    #[test]
    fn results_are_forgotten_once_a_quorum_of_the_members_would_forget_them() {
        let mut settings = KeepSettings::new(&[1, 2, 3].map(NodeId));
        let mut note = |node, keep_ns| {
            settings.note(NodeId(node), Some(keep_ns));
            settings.agreed_ns()
        };
        assert_eq!([note(1, 10), note(9, 10), note(2, 60)], [None, None, Some(60)]);
        assert_eq!([note(3, 60), note(3, 20)], [Some(60), Some(20)]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        let model = a_raised_time_holds_for_the_results_that_have_not_expired_and_for_no_others;
        let quorum = results_are_forgotten_once_a_quorum_of_the_members_would_forget_them;
        broken::assert_found(&[
            ("RaiseSparesNoKey", model),
            ("RaiseRevivesKeys", model),
            ("LowestSettingCounts", quorum),
            ("StepShortensKeys", a_step_after_a_doubt_shortens_no_key),
            ("DoubtNotLogged", a_step_after_a_doubt_shortens_no_key),
        ]);
    }
}

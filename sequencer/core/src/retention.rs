//! Decides how long the cluster keeps results. Each safe point tells the members.
//!
//! - K1. A result is forgotten only if the settings of a quorum of the members allow that.
//! - K2. A longer time also holds for the results that have not expired yet.
//! - K3. A result that has expired stays so. Its key may have been used again.

use halfmoon_wire::{NodeId, Retention, broken};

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
pub fn next(last: Retention, last_ns: u64, keep_ns: u64, now_ns: u64) -> Retention {
    // Members have folded only records from before the last safe point.
    let expired_ns = last.expired_upto_ns(last_ns).min(now_ns);
    let is_over = last_ns >= last.extra_until_ns;
    let extra_ns = if is_over { 0 } else { last.extra_ns };
    let extra_ns = extra_ns.saturating_add(keep_ns).saturating_sub(last.keep_ns);
    if extra_ns == 0 || broken!(RaiseSparesNoKey) {
        return Retention::new(keep_ns);
    }

    // K2: the last result with a shorter time has ended by now, or by the last raise.
    let end_ns = now_ns.saturating_add(keep_ns);
    let extra_until_ns =
        if keep_ns > last.keep_ns { end_ns } else { end_ns.min(last.extra_until_ns) };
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
            retention = next(retention, last_ns, keep_ns, now_ns);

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

    #[test]
    fn a_raise_that_is_taken_back_keeps_nothing_longer() {
        let raised = next(Retention::new(10), 100, 1_000_000, 101);
        assert_eq!(next(raised, 101, 10, 102), Retention::new(10));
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
        ]);
    }
}

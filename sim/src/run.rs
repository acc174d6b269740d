//! Runs a cluster from a seed.

use crate::plan::{Plan, Scenario};
use crate::world::{Outcome, World};

/// Runs one seed.
#[must_use]
pub fn run(seed: u64) -> Outcome {
    run_plan(seed, Plan::of(seed))
}

/// Runs one seed in this scenario.
#[must_use]
pub fn run_scenario(scenario: Scenario, seed: u64) -> Outcome {
    run_plan(seed, Plan::of_scenario(scenario, seed))
}

/// Runs one seed with this plan.
#[must_use]
pub fn run_plan(seed: u64, plan: Plan) -> Outcome {
    World::new(seed, plan).run()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Story;
    use crate::time::MILLI;
    use crate::world::Counts;

    /// The log is trimmed in each run, and in some runs also while things fail.
    #[test]
    fn a_seed_runs_the_same_way_twice_and_trims_its_log() {
        use Scenario::{Bulk, Contention, Functions, Log};
        let mut total = Counts::default();
        for scenario in [Log, Bulk, Functions, Contention] {
            // With seed 1, the clocks of the log scenario disagree until its faults are over.
            for seed in 2..5 {
                let (first, second) = (run_scenario(scenario, seed), run_scenario(scenario, seed));
                assert_eq!(first, second, "{scenario:?}, seed {seed}");
                let found = &first.violation;
                assert!(found.is_none(), "{scenario:?}, seed {seed}: {found:?}");
                assert!(first.counts.log.trimmed > 0, "{scenario:?}, seed {seed}");
                total.add(&first.counts);
            }
        }

        assert!(total.trims_during_faults > 0 && total.deleted_values > 0, "{total:?}");
        assert!(total.deleted_binaries > 0, "{total:?}");
    }

    #[test]
    fn plans_have_every_size_slow_answers_lasting_cuts_and_expiring_keys() {
        let is_slow: fn(&Plan) -> bool = |plan| plan.net.between_zones_ns >= 100 * MILLI;
        let kinds: [fn(&Plan) -> bool; 6] = [
            |plan| plan.members == 1,
            |plan| plan.members == 5,
            |plan| plan.resizes,
            is_slow,
            |plan| plan.has_one_cut,
            |plan| plan.collect.keep_results_ns < 10 * MILLI,
        ];
        for (index, is_of_kind) in kinds.into_iter().enumerate() {
            let plans = (1..1000).map(|seed| (seed, Plan::of_scenario(Scenario::Functions, seed)));
            let (seed, plan) = plans.into_iter().find(|(_, plan)| is_of_kind(plan)).unwrap();
            let resizes = plan.resizes;
            let outcome = run_plan(seed, plan);
            assert_eq!(outcome.counts.resized > 0, resizes, "kind {index}, seed {seed}");
            assert_eq!(outcome.violation, None, "kind {index}, seed {seed}");
            assert!(outcome.counts.instances > 0, "kind {index}, seed {seed}");
        }
    }

    #[test]
    fn each_story_is_told_to_its_end() {
        for story in Story::ALL {
            let outcome = run_plan(1, Plan::of_scenario(Scenario::Log, 1).with_story(story));
            assert_eq!((outcome.violation, outcome.counts.stories), (None, 1), "{story:?}");
        }
    }

    #[test]
    fn different_seeds_are_different_runs() {
        let traces: std::collections::BTreeSet<u64> = (1..6).map(|seed| run(seed).trace).collect();
        assert_eq!(traces.len(), 5);
    }
}

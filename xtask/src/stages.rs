//! What `cargo xtask test` and `cargo xtask ci` run, and in which order.

use std::ops::RangeInclusive;
use std::time::Instant;

use self::Suite::{AllTests, Ci, CiAll, QuickTests};
use crate::run::{Tally, side_by_side};
use crate::{
    bindings, build, c, ci, cost, faults, hosts, mongodb, page, python, sim, site, test, tidy,
};

/// The nice value of a process that runs only if no other one wants to.
const LOWEST_PRIORITY: i32 = 19;

/// Each suite includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suite {
    /// `cargo xtask test`
    QuickTests,
    /// `cargo xtask test --all`
    AllTests,
    /// `cargo xtask ci`
    Ci,
    /// `cargo xtask ci --all`
    CiAll,
}

/// The first suite that has a stage, the name of the stage, and its checks.
struct Stage(Suite, &'static str, fn() -> anyhow::Result<Tally>);

/// Two series of stages that run side by side. Stages that mostly wait have others beside them.
type Pair = [&'static [Stage]; 2];

const FIRST: &[Pair] = &[
    [&[Stage(Ci, "format", ci::format), Stage(Ci, "tidy", tidy::run)], &[]],
    [
        &[Stage(QuickTests, "the build of the tests", || {
            build::tests(&["--workspace"]).map(|()| Tally::default())
        })],
        &[],
    ],
    [
        &[Stage(QuickTests, "quick tests", test::quick)],
        &[Stage(QuickTests, "doctests", test::all_doctests)],
    ],
];

const SLOW: &[Pair] = &[[
    &[
        Stage(AllTests, "the optimized build", || build::program().map(|_| Tally::default())),
        Stage(AllTests, "slow tests", test::slow),
    ],
    &[],
]];

/// The long stages that come before those of [`IF_TIME_IS_LEFT`].
const LONG: &[Pair] = &[
    [
        &[Stage(AllTests, "tests of Python", || python::test(&build::program()?))],
        &[Stage(AllTests, "chaos", || faults::layer("chaos"))],
    ],
    // A mount namespace that is made meanwhile would keep the volumes of this layer mounted.
    [&[Stage(AllTests, "power", || faults::layer("power"))], &[]],
    // The emulated machine needs all processors.
    [&[Stage(AllTests, "the demo over Soft-RoCE", || faults::layer("rdma-demo"))], &[]],
];

/// These only compute. They get the processors whenever [`SLOW`] and [`LONG`] wait.
const IN_IDLE_TIME: &[Stage] = &[
    Stage(Ci, "build and lints of Python", python::lint),
    Stage(Ci, "sim", sim::short),
    Stage(Ci, "cost", cost::run),
    Stage(Ci, "clippy", ci::clippy),
    Stage(Ci, "ansible-lint", hosts::lint),
    Stage(Ci, "eslint and tsc", page::lint),
    Stage(Ci, "clang-tidy", c::lint),
    Stage(Ci, "bindings", bindings::check),
];

/// The first stages to be left out for lack of time, from the last one on.
const IF_TIME_IS_LEFT: &[Pair] = &[
    [&[Stage(Ci, "cost of processes", cost::run_processes)], &[]],
    [&[Stage(AllTests, "the longest tests", test::longest)], &[]],
    [
        &[Stage(AllTests, "hosts", || faults::layer("hosts"))],
        &[
            Stage(Ci, "bench endless", ci::endless),
            Stage(AllTests, "monitoring", || faults::layer("monitoring")),
        ],
    ],
    [&[Stage(AllTests, "the other tests over Soft-RoCE", || faults::layer("rdma-rest"))], &[]],
];

const LAST: &[Pair] = &[
    [
        &[
            Stage(CiAll, "sim --mutants", || Ok(Tally::of("sim --mutants", sim::mutants()?))),
            Stage(CiAll, "clippy with MongoDB", ci::clippy_with_mongodb),
            Stage(CiAll, "rustdoc", ci::documentation),
            Stage(CiAll, "the site", site::check),
        ],
        &[Stage(CiAll, "wheels", python::check_wheels)],
    ],
    [
        &[
            Stage(CiAll, "chaos --lasting", || faults::layer("lasting")),
            Stage(CiAll, "chaos --snapshots", || faults::layer("snapshots")),
            Stage(CiAll, "full", || faults::layer("full")),
            Stage(CiAll, "hosts --disasters", || faults::layer("disasters")),
            Stage(CiAll, "hosts --planned", || faults::layer("planned")),
            Stage(CiAll, "hosts --bench", || faults::layer("variants")),
        ],
        &[],
    ],
    // Its build replaces the programs that other stages run.
    [&[Stage(CiAll, "mongodb", mongodb::run)], &[]],
];

/// Which stages run.
pub(crate) struct Selection {
    /// The stages that these suites add.
    pub(crate) suites: RangeInclusive<Suite>,
    /// Only the stages with these names, unless there is none.
    pub(crate) names: Vec<String>,
    pub(crate) deadlines: Option<Deadlines>,
}

/// The times after which stages do not begin any more.
#[derive(Clone, Copy)]
pub(crate) struct Deadlines {
    /// For those of [`IF_TIME_IS_LEFT`].
    pub(crate) optional: Instant,
    /// For all others.
    pub(crate) last: Instant,
}

impl Selection {
    /// All stages that these suites add.
    pub(crate) fn of(suites: RangeInclusive<Suite>) -> Self {
        Self { suites, names: Vec::new(), deadlines: None }
    }

    pub(crate) fn run(&self) -> anyhow::Result<Tally> {
        self.run_with(&|Stage(_, name, checks)| Tally::timed(name, checks))
    }

    fn run_with(&self, run: &Run<'_>) -> anyhow::Result<Tally> {
        let run_until = |deadline: Option<Instant>, stage: &Stage| match deadline {
            Some(deadline) if Instant::now() >= deadline => {
                Ok(Tally::skip(stage.1, "no time is left; `cargo xtask ci --all` has no limit"))
            }
            Some(_) | None => run(stage),
        };
        let run_optional = |stage: &Stage| run_until(self.deadlines.map(|it| it.optional), stage);
        let run = &|stage: &Stage| run_until(self.deadlines.map(|it| it.last), stage);

        let mut tally = self.pairs(FIRST, run)?;
        tally.add(side_by_side(
            || self.pairs(SLOW.iter().chain(LONG), run),
            || {
                // On Linux, this holds only for this thread, and for the processes that it starts.
                rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;
                self.series(IN_IDLE_TIME, run)
            },
        )?);
        tally.add(self.pairs(IF_TIME_IS_LEFT, &run_optional)?);
        tally.add(self.pairs(LAST, run)?);
        Ok(tally)
    }

    fn pairs<'a>(
        &self,
        pairs: impl IntoIterator<Item = &'a Pair>,
        run: &Run<'_>,
    ) -> anyhow::Result<Tally> {
        let mut tally = Tally::default();
        for [first, second] in pairs {
            tally.add(side_by_side(|| self.series(first, run), || self.series(second, run))?);
        }
        Ok(tally)
    }

    fn series(&self, stages: &[Stage], run: &Run<'_>) -> anyhow::Result<Tally> {
        let mut tally = Tally::default();
        for stage in stages.iter().filter(|stage| self.has(stage)) {
            tally.add(run(stage)?);
        }
        Ok(tally)
    }

    fn has(&self, Stage(suite, name, _): &Stage) -> bool {
        let is_named = self.names.is_empty() || self.names.iter().any(|named| named == name);
        self.suites.contains(suite) && is_named
    }
}

/// Runs one stage.
type Run<'a> = dyn Fn(&Stage) -> anyhow::Result<Tally> + Sync + 'a;

/// The names of all stages.
pub(crate) fn names() -> Vec<&'static str> {
    let all = stages_of(&[FIRST, SLOW, LONG, IF_TIME_IS_LEFT, LAST]).chain(IN_IDLE_TIME);
    all.map(|Stage(_, name, _)| *name).collect()
}

/// The names of the long stages that a suite adds.
pub(crate) fn long_ones(suite: Suite) -> Vec<&'static str> {
    let stages = stages_of(&[LONG, IF_TIME_IS_LEFT]);
    stages.filter_map(|Stage(first, name, _)| (*first == suite).then_some(*name)).collect()
}

fn stages_of(lists: &[&'static [Pair]]) -> impl Iterator<Item = &'static Stage> {
    lists.iter().copied().flatten().flatten().copied().flatten()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The names of the stages that would run, and of those that would be left out.
    fn dry_run(selection: &Selection) -> (Vec<String>, Vec<String>) {
        let tally = selection.run_with(&|Stage(_, name, _)| Ok(Tally::failure(*name))).unwrap();
        let left_out = tally.skipped.iter().filter_map(|line| line.split(':').next());
        let left_out = left_out.map(str::to_owned).collect();
        (tally.failed, left_out)
    }

    /// The same for `ci`, with so many hours until each deadline.
    fn ci_until(hours: [u64; 2]) -> (Vec<String>, Vec<String>) {
        let [optional, last] = hours.map(|it| Instant::now() + Duration::from_secs(it * 3600));
        dry_run(&Selection {
            deadlines: Some(Deadlines { optional, last }),
            ..Selection::of(QuickTests..=Ci)
        })
    }

    #[test]
    fn the_first_deadline_skips_no_tests_of_faults() {
        let (ran, left_out) = ci_until([0, 1]);
        for name in [
            "quick tests",
            "slow tests",
            "sim",
            "power",
            "chaos",
            "tests of Python",
            "the demo over Soft-RoCE",
            "clippy",
        ] {
            assert!(ran.iter().any(|stage| stage == name), "{name} has not run");
        }
        let others = [
            "cost of processes",
            "the longest tests",
            "hosts",
            "bench endless",
            "monitoring",
            "the other tests over Soft-RoCE",
        ];
        assert_eq!(left_out, others);
    }

    #[test]
    fn before_the_deadline_nothing_is_left_out() {
        let (ran, left_out) = ci_until([1, 1]);
        assert!(ran.iter().any(|stage| stage == "hosts") && left_out.is_empty());
        assert!(!ran.iter().any(|stage| stage == "wheels"));
    }

    #[test]
    fn after_the_last_deadline_each_stage_is_named_as_left_out() {
        assert_eq!(ci_until([0, 0]), (Vec::new(), ci_until([1, 1]).0));
    }

    #[test]
    fn the_last_suite_runs_each_stage_once() {
        let (mut ran, _) = dry_run(&Selection::of(QuickTests..=CiAll));
        let mut all = names();
        ran.sort();
        all.sort_unstable();
        all.dedup();
        assert_eq!(ran, all);
    }

    #[test]
    fn stages_can_be_named() {
        let names = vec!["wheels".to_owned(), "sim".to_owned()];
        let (ran, _) = dry_run(&Selection { names, ..Selection::of(QuickTests..=CiAll) });
        assert_eq!(ran, ["sim", "wheels"]);
    }
}

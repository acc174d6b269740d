//! What `cargo xtask test` and `cargo xtask ci` run, and in which order.

use std::ops::RangeInclusive;
use std::process::Command;
use std::time::Instant;

use self::Suite::{AllTests, Ci, CiAll, QuickTests};
use crate::run::{Tally, side_by_side};
use crate::{
    bindings, build, ci, cost, faults, hosts, mongodb, page, python, sim, site, test, tidy,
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

/// Two series of stages that run side by side.
type Pair = [&'static [Stage]; 2];

const FIRST: &[Stage] = &[
    Stage(Ci, "cargo fmt", ci::format),
    Stage(Ci, "tidy", tidy::run),
    Stage(QuickTests, "the build of the tests", || {
        build::tests(&["--workspace"]).map(|()| Tally::default())
    }),
    Stage(QuickTests, "quick tests", test::quick),
    Stage(QuickTests, "doctests", test::all_doctests),
];

const SECOND: &[Stage] = &[
    Stage(AllTests, "the optimized build", || build::program().map(|_| Tally::default())),
    Stage(AllTests, "slow tests", test::slow),
];

/// The long stages come last. Those that mostly wait have others beside them.
const LONG: &[Pair] = &[
    [
        &[Stage(AllTests, "tests of Python", || python::test(&build::program()?))],
        &[Stage(Ci, "halfmoon bench endless", ci::endless)],
    ],
    // A mount namespace that is made meanwhile would keep the volumes of this layer mounted.
    [&[Stage(AllTests, "power", || faults::layer("power"))], &[]],
    [
        &[
            Stage(AllTests, "chaos", || faults::layer("chaos")),
            Stage(AllTests, "monitoring", || faults::layer("monitoring")),
        ],
        &[Stage(AllTests, "hosts", || faults::layer("hosts"))],
    ],
    // The emulated machine needs all processors.
    [&[Stage(AllTests, "rdma", || faults::layer("rdma"))], &[]],
];

/// These only compute. They get the processors whenever [`SECOND`] and [`LONG`] wait.
const IN_IDLE_TIME: &[Stage] = &[
    Stage(Ci, "in idle time: build and lints of Python", python::lint),
    Stage(Ci, "in idle time: clippy", ci::clippy),
    Stage(Ci, "in idle time: documentation", ci::documentation),
    Stage(Ci, "in idle time: the pages of the site", site::check),
    Stage(Ci, "in idle time: ansible-lint", hosts::lint),
    Stage(Ci, "in idle time: eslint and tsc", page::lint),
    Stage(Ci, "in idle time: bindings", bindings::check),
    Stage(Ci, "in idle time: sim", sim::short),
    Stage(Ci, "in idle time: cost", cost::run),
];

const LAST: Pair = [
    &[Stage(CiAll, "sim --mutants", || Ok(Tally::of("sim --mutants", sim::mutants()?)))],
    &[Stage(CiAll, "wheels", python::check_wheels)],
];

/// Its build replaces the programs that other stages run.
const MONGODB: &[Stage] = &[Stage(CiAll, "mongodb", mongodb::run)];

/// Runs the stages that these suites add. No long stage begins after `deadline`.
pub(crate) fn run(
    suites: RangeInclusive<Suite>,
    deadline: Option<Instant>,
) -> anyhow::Result<Tally> {
    let always = Selection { suites: &suites, deadline: None };
    let in_time = Selection { deadline, ..always };

    let mut tally = always.series(FIRST)?;
    if suites.contains(&AllTests) {
        hosts::prepare_in_background();
    }
    tally.add(side_by_side(
        || {
            let mut tally = always.series(SECOND)?;
            // The order changes with the commit, so a slow machine does not always skip the same stages.
            for pair in rotated(LONG, number_of_commit()) {
                tally.add(in_time.pair(pair)?);
            }
            Ok(tally)
        },
        || {
            // On Linux, this holds only for this thread, and for the processes that it starts.
            rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;
            always.series(IN_IDLE_TIME)
        },
    )?);
    tally.add(always.pair(&LAST)?);
    tally.add(always.series(MONGODB)?);
    Ok(tally)
}

/// The names of the long stages that a suite adds.
pub(crate) fn long_ones(suite: Suite) -> Vec<&'static str> {
    let stages = LONG.iter().flatten().copied().flatten();
    stages.filter_map(|Stage(first, name, _)| (*first == suite).then_some(*name)).collect()
}

/// Which stages run.
#[derive(Clone, Copy)]
struct Selection<'a> {
    suites: &'a RangeInclusive<Suite>,
    deadline: Option<Instant>,
}

impl Selection<'_> {
    fn pair(self, [first, second]: &Pair) -> anyhow::Result<Tally> {
        side_by_side(|| self.series(first), || self.series(second))
    }

    fn series(self, stages: &[Stage]) -> anyhow::Result<Tally> {
        let mut tally = Tally::default();
        for Stage(suite, name, checks) in stages {
            if !self.suites.contains(suite) {
                continue;
            }
            if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                tally
                    .add(Tally::skip(name, "no time is left; `cargo xtask ci --all` has no limit"));
            } else {
                tally.stage(name, checks)?;
            }
        }
        Ok(tally)
    }
}

fn rotated<T>(items: &[T], by: usize) -> impl Iterator<Item = &T> {
    items.iter().cycle().skip(by % items.len()).take(items.len())
}

/// The first digits of the commit's hash. 0 outside of a repository.
fn number_of_commit() -> usize {
    let hash = Command::new("git").args(["rev-parse", "--short=7", "HEAD"]).output();
    let hash = hash.map(|output| output.stdout).unwrap_or_default();
    usize::from_str_radix(String::from_utf8_lossy(&hash).trim(), 16).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Each stage fails, so that the tally names those that have run.
    const STAGES: &[Stage] = &[
        Stage(QuickTests, "quick", || Ok(Tally::failure("quick"))),
        Stage(AllTests, "slow", || Ok(Tally::failure("slow"))),
        Stage(Ci, "lint", || Ok(Tally::failure("lint"))),
        Stage(CiAll, "wheels", || Ok(Tally::failure("wheels"))),
    ];

    fn run(deadline: Instant) -> Tally {
        Selection { suites: &(AllTests..=Ci), deadline: Some(deadline) }.series(STAGES).unwrap()
    }

    #[test]
    fn the_stages_of_the_suites_run_and_no_others() {
        let tally = run(Instant::now() + Duration::from_secs(3600));
        assert_eq!(tally.failed, ["slow", "lint"]);
        assert!(tally.skipped.is_empty());
    }

    #[test]
    fn after_the_deadline_stages_are_named_as_skipped() {
        let tally = run(Instant::now());
        let names: Vec<_> =
            tally.skipped.iter().filter_map(|line| line.split(':').next()).collect();
        assert_eq!(names, ["slow", "lint"]);
        assert!(tally.failed.is_empty());
    }

    #[test]
    fn each_order_has_all_stages() {
        let order = |by| rotated(&['a', 'b', 'c'], by).collect::<String>();
        assert_eq!([0, 1, 5].map(order), ["abc", "bca", "cab"]);
    }
}

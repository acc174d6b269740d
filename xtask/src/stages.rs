//! The stages of `cargo xtask test` and `cargo xtask ci`, and their order.
//!
//! The stages of the *core* run for each change. The others are in the [ledger](crate::ledger), and run when
//! they are due. No stage is left out for lack of time. It fails at its time limit.

pub(crate) mod process;
#[cfg(test)]
mod tests;

use self::Checks::{Code, Faults, Tests};
use self::Suite::{AllTests, Ci, QuickTests};
use crate::ledger::Ledger;
use crate::run::{Tally, root, side_by_side};
use crate::test::Group;
use crate::{
    bindings, build, c, ci, cost, deb, faults, hosts, mongodb, page, python, sim, site, test, tidy,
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
}

/// What a stage runs.
#[derive(Clone, Copy)]
pub(crate) enum Checks {
    Code(fn() -> anyhow::Result<Tally>),
    /// Unit and integration tests.
    Tests(Group),
    /// Commands of `tests/faults`, one after the other.
    Faults(&'static [&'static str]),
}

/// When a stage runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum When {
    /// It belongs to the core.
    Always,
    /// It is in the ledger. These are its own files and folders.
    Due(&'static [&'static str]),
}

pub(crate) struct Stage {
    /// The first suite that has this stage.
    pub(crate) suite: Suite,
    pub(crate) name: &'static str,
    /// Its time limit: about twice what it takes on two slow processors. That of a stage in the ledger also
    /// has room for its builds.
    pub(crate) minutes: u64,
    pub(crate) checks: Checks,
    pub(crate) when: When,
}

/// A stage of the core.
const fn stage(suite: Suite, name: &'static str, minutes: u64, checks: Checks) -> Stage {
    Stage { suite, name, minutes, checks, when: When::Always }
}

impl Stage {
    /// Moves this stage to the ledger.
    const fn due_by(self, own: &'static [&'static str]) -> Self {
        Self { when: When::Due(own), ..self }
    }

    fn check(&self) -> anyhow::Result<Tally> {
        match self.checks {
            Code(checks) => checks(),
            Tests(group) => test::group(group),
            Faults(commands) => faults::tally(commands.iter().map(|it| it.split(' ').collect())),
        }
    }
}

/// Two series of stages that run side by side. Stages that mostly wait have others beside them.
type Pair = [&'static [Stage]; 2];

const FIRST: &[Pair] = &[
    [&[stage(Ci, "format", 5, Code(ci::format)), stage(Ci, "tidy", 5, Code(tidy::run))], &[]],
    [&[stage(QuickTests, "the build of the tests", 45, Code(build::all_tests))], &[]],
    [
        &[stage(QuickTests, "quick tests", 20, Tests(Group::Quick))],
        &[stage(QuickTests, "doctests", 20, Code(test::all_doctests))],
    ],
];

const LONG: &[Pair] = &[
    [
        &[
            stage(AllTests, "the optimized build", 40, Code(build::all_optimized)),
            stage(AllTests, "slow tests", 35, Tests(Group::Slow)),
        ],
        &[],
    ],
    [
        &[stage(AllTests, "tests of Python", 20, Code(|| python::test(&build::program()?)))],
        &[stage(AllTests, "chaos", 20, Faults(CHAOS))],
    ],
    // A mount namespace that is made meanwhile would keep the volumes of this layer mounted.
    [&[stage(AllTests, "power", 15, Faults(&["power"]))], &[]],
    // The emulated machine needs all processors.
    [&[stage(AllTests, "the demo over Soft-RoCE", 15, Faults(&["rdma-demo"]))], &[]],
];

/// A short run of each workload. The first has a new seed. The second has nearly all kinds of faults.
const CHAOS: &[&str] = &["chaos --seconds=30", "chaos --programs --seconds=80 --seed=2"];

/// These only compute. They get the processors whenever those of [`LONG`] wait, and their limits allow for
/// that.
const IN_IDLE_TIME: &[Stage] = &[
    stage(Ci, "build and lints of Python", 45, Code(python::lint)),
    stage(Ci, "sim", 45, Code(sim::short)),
    stage(Ci, "clippy", 45, Code(ci::clippy)),
    stage(Ci, "ansible-lint", 15, Code(hosts::lint)),
    stage(Ci, "eslint and tsc", 15, Code(page::lint)),
    stage(Ci, "clang-tidy", 20, Code(c::lint)),
    stage(Ci, "bindings", 15, Code(bindings::check)),
];

const PLAYBOOKS: &[&str] = &[
    "deploy/*.yml",
    "deploy/roles",
    "deploy/library",
    "deploy/filter_plugins",
    "deploy/package",
    "deploy/cluster",
    "tests/faults/src/hosts*",
];
const RDMA: &[&str] = &["transport/rdma", "tests/faults/src/rdma*"];
const MONGODB: &[&str] =
    &["engine/node/src/stores*", "bench/src/stores*", "tests/cluster/mongo.rs"];
const CHAOS_CASES: &[&str] =
    &["chaos --reboots", "chaos --split", "chaos --etcd-outage=30", "chaos --round-trip-ms=200"];

const IN_LEDGER: &[Stage] = &[
    stage(AllTests, "exhaustive tests", 90, Code(test::exhaustive))
        .due_by(&["engine/protocol", "transport/wire"]),
    stage(AllTests, "tests of benchmarks", 90, Tests(Group::Benchmarks)).due_by(&["bench"]),
    stage(AllTests, "new projects and C++", 90, Tests(Group::Projects)).due_by(&[
        "examples/metering",
        "ffi/c",
        "ffi/channel/src/testing*",
        "src/commands/new*",
        "src/commands/dev*",
    ]),
    stage(AllTests, "the web page", 90, Tests(Group::Browser))
        .due_by(&["engine/gateway/page", "engine/gateway/src/feeds.rs"]),
    stage(AllTests, "archived clusters", 90, Tests(Group::Archives)).due_by(&[
        "tests/cluster/formats*",
        "docs/formats",
        "transport/wire",
        "storage",
        "engine/registry",
        "engine/roots/src/base/journal*",
        "ffi/channel",
    ]),
    stage(AllTests, "tests of the simulator", 90, Tests(Group::Simulator)).due_by(&["sim"]),
    stage(AllTests, "monitoring", 90, Faults(&["monitoring"])).due_by(&["deploy/monitoring"]),
    stage(AllTests, "hosts", 120, Faults(&["hosts"])).due_by(PLAYBOOKS),
    stage(AllTests, "the other tests over Soft-RoCE", 120, Faults(&["rdma-rest"])).due_by(RDMA),
    stage(Ci, "cost", 60, Code(cost::run)).due_by(&["bench/cost"]),
    stage(Ci, "cost of processes", 60, Code(cost::run_processes)).due_by(&["bench/cost"]),
    stage(Ci, "bench endless", 60, Code(ci::endless)).due_by(&["bench"]),
    stage(Ci, "3,000 seeds", 150, Code(sim::long)).due_by(&[]),
    stage(Ci, "sim --mutants", 180, Code(sim::all_mutants)).due_by(&[]),
    stage(Ci, "chaos --lasting", 90, Faults(&["chaos --programs --lasting"])).due_by(&[]),
    stage(Ci, "chaos --snapshots", 90, Faults(&["chaos --programs --snapshots"]))
        .due_by(&["storage"]),
    stage(Ci, "chaos --upgrade-from", 120, Code(faults::upgrade))
        .due_by(&["transport/wire/src/version.rs"]),
    stage(Ci, "the other cases of chaos", 120, Faults(CHAOS_CASES)).due_by(&[]),
    stage(Ci, "full", 150, Faults(&["full"])).due_by(&["storage"]),
    stage(Ci, "hosts --all", 150, Faults(&["hosts --all"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --disasters", 120, Faults(&["hosts --disasters"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --planned", 120, Faults(&["hosts --planned"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --bench", 120, Faults(&["hosts --bench"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --zones", 120, Faults(&["hosts --zones=2"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --release", 120, Faults(&["hosts --release=trixie"])).due_by(PLAYBOOKS),
    stage(Ci, "hosts --rdma", 150, Faults(&["hosts --rdma"])).due_by(PLAYBOOKS),
    stage(Ci, "rdma --two-machines", 120, Faults(&["rdma --two-machines"])).due_by(&[
        "transport/rdma",
        "tests/faults/src/rdma*",
        "bench/src/transport*",
    ]),
    stage(Ci, "rdma --loss", 90, Faults(&["rdma --loss"])).due_by(RDMA),
    stage(Ci, "clippy without MongoDB", 30, Code(ci::clippy_without_mongodb)).due_by(MONGODB),
    stage(Ci, "rustdoc", 30, Code(ci::documentation)).due_by(&[]),
    stage(Ci, "the site", 30, Code(site::check)).due_by(&["docs", "xtask/site", "ffi/c/include"]),
    stage(Ci, "deb", 180, Code(deb::check)).due_by(&["deploy/package", "xtask/src/deb.rs"]),
    stage(Ci, "wheels", 150, Code(python::check_wheels)).due_by(&[
        "pyproject.toml",
        "ffi/python/pyproject.toml",
        "xtask/src/python.rs",
    ]),
    // Its build replaces the programs that other stages run.
    stage(Ci, "mongodb", 180, Code(mongodb::run)).due_by(MONGODB),
];

/// All stages.
pub(crate) fn all() -> impl Iterator<Item = &'static Stage> {
    let paired = FIRST.iter().chain(LONG).flatten().copied().flatten();
    paired.chain(IN_IDLE_TIME).chain(IN_LEDGER)
}

/// Says whether a stage runs.
pub(crate) type Selection<'a> = dyn Fn(&Stage) -> bool + Sync + 'a;

/// Runs one stage.
type Run<'a> = dyn Fn(&Stage) -> anyhow::Result<Tally> + Sync + 'a;

/// Runs some stages. Each one of the ledger writes its entry.
pub(crate) fn run(selection: &Selection<'_>) -> anyhow::Result<Tally> {
    run_with(selection, &|stage| match stage.when {
        When::Always => process::run(stage),
        When::Due(_) => Ledger::of(root()).record(stage.name, || {
            // In the core, an error is mostly one of the build, which all later stages would repeat.
            process::run(stage).unwrap_or_else(|error| Tally::judged(stage.name, Err(error)))
        }),
    })
}

fn run_with(selection: &Selection<'_>, run: &Run<'_>) -> anyhow::Result<Tally> {
    let series = |stages: &[Stage]| {
        let mut tally = Tally::default();
        for stage in stages.iter().filter(|stage| selection(stage)) {
            tally.add(run(stage)?);
        }
        Ok(tally)
    };
    let pairs = |pairs: &[Pair]| {
        let mut tally = Tally::default();
        for [first, second] in pairs {
            tally.add(side_by_side(|| series(first), || series(second))?);
        }
        Ok(tally)
    };

    let mut tally = pairs(FIRST)?;
    tally.add(side_by_side(
        || pairs(LONG),
        || {
            // On Linux, this holds only for this thread, and for the processes that it starts.
            rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;
            series(IN_IDLE_TIME)
        },
    )?);
    tally.add(series(IN_LEDGER)?);
    Ok(tally)
}

//! Plants bugs. Each breaks one rule of the log, the state store or the protocols, and the simulator has to
//! find it. A panic also counts as finding the bug. Each bug is run in a process of its own, so that a panic
//! does not end the others.

mod bugs;

use std::io;
use std::ops::Range;
use std::panic::resume_unwind;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use halfmoon_protocol::broken::Broken as ProtocolRule;
use halfmoon_sim::plan::{Clocks, Feature, OddSetting, Plan, Scenario, Snapshots, Story};
use halfmoon_sim::{run, run_scenario};

use self::bugs::{OF_FEEDS, OF_FUNCTIONS, OF_THE_LOG};

/// The number of seeds within which a planted bug has to be found.
const SEEDS_MAX: u64 = 2000;

/// The seeds of the other scenarios come this many times later.
const UNLIKELY_DELAY: u64 = 8;

/// The bugs that one story shows best. Its seeds come first.
const IN_STORIES: &[(&str, Story)] = &[
    ("TwinNotAsked", Story::Clone),
    ("EarlierTwinStays", Story::FrozenClone),
    ("EarlierTwinCounts", Story::FrozenClone),
    ("EarlierTwinUsed", Story::FrozenClone),
    ("ForkedDiskTrusted", Story::Fork),
    ("ShrunkLogTrusted", Story::YoungDisk),
    ("UnmarkedFoldCounts", Story::YoungDisk),
    ("DeletionForgotten", Story::YoungDisk),
    ("OldDiskTrusted", Story::MostDisks),
    ("LaterMarkForgotten", Story::MostHosts),
    ("CommittedRecordsCut", Story::MostDisksAndMetadata),
    ("UsedEpochBegun", Story::EpochTwice),
];

/// The bugs that show only under faults that stay. All their seeds run that scenario.
const UNDER_LASTING_FAULTS: &[&str] = &[
    "StuckEngineStays",
    "UnfitEngineTakesWork",
    "OwnTroubleIsFailure",
    "DesertedSequencerStays",
    "StrandedEngineDeposes",
    "StandstillUnnamed",
];

/// The exit code of a run that could not begin, for example because its rule is unknown. `clap` uses the same
/// code for wrong arguments.
const CANNOT_RUN: u8 = 2;

/// The bugs in the protocols that the simulator has to find. The exhaustive tests of the protocols find
/// the others, and most of these.
const PROTOCOL_RULES: &[ProtocolRule] = &[
    ProtocolRule::UncheckedReads,
    ProtocolRule::AdoptedNothing,
    ProtocolRule::ReplyBeforeInit,
    ProtocolRule::IgnoredCursor,
    ProtocolRule::BatchUnchecked,
    ProtocolRule::PastNotAsked,
    ProtocolRule::PatchNotCumulative,
    ProtocolRule::ReservationNotHandedOn,
    ProtocolRule::ClaimIgnored,
    ProtocolRule::EngineClockDecides,
    ProtocolRule::TimeoutIgnoresObjects,
    ProtocolRule::SuspendIgnoresObjects,
    ProtocolRule::SuspendIgnoresInbox,
    ProtocolRule::CancelToldTwice,
    ProtocolRule::WakeUnconditional,
    ProtocolRule::LetterToSleeper,
    ProtocolRule::ResolveUnconditional,
    ProtocolRule::UnmarkUnconditional,
    ProtocolRule::OrphanWritesEnd,
    ProtocolRule::ChildEndsWithoutMarker,
    ProtocolRule::ScheduleUnconditional,
    ProtocolRule::ScheduleByEngineClock,
    ProtocolRule::NamesFollowRun,
    ProtocolRule::PiecesLeft,
    ProtocolRule::RoundsAlike,
    ProtocolRule::SpawnAsksNoStore,
    ProtocolRule::EntryUnchecked,
    ProtocolRule::RunsWithoutAdmission,
    ProtocolRule::LeavesWithoutMarker,
    ProtocolRule::AwakeHolderUncounted,
    ProtocolRule::InitUnconfirmed,
];

/// The bugs outside of the protocols that the simulator has to find.
fn rules() -> impl Iterator<Item = &'static str> {
    OF_THE_LOG.iter().chain(OF_FUNCTIONS).chain(OF_FEEDS).copied()
}

/// Plants every bug, each in a process of its own and one on each processor, and prints what has found it.
/// Succeeds if all bugs were found.
pub(crate) fn plant_all() -> ExitCode {
    let mut names: Vec<String> = rules().map(str::to_owned).collect();
    names.extend(PROTOCOL_RULES.iter().map(|rule| format!("{rule:?}")));

    let next = AtomicUsize::new(0);
    let count_survivors = || -> io::Result<usize> {
        let mut survived = 0;
        while let Some(name) = names.get(next.fetch_add(1, Ordering::Relaxed)) {
            let finding = run_with_bug(name)?;
            println!("{name}: {}", finding.as_deref().unwrap_or("SURVIVED"));
            survived += usize::from(finding.is_none());
        }
        Ok(survived)
    };
    let survived: io::Result<usize> = thread::scope(|scope| {
        let jobs = thread::available_parallelism()?.get();
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(count_survivors)).collect();
        workers
            .into_iter()
            .map(|worker| worker.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .sum()
    });
    let Ok(survived) = survived.inspect_err(|error| eprintln!("cannot run the simulator: {error}"))
    else {
        return ExitCode::from(CANNOT_RUN);
    };

    println!("mutants {}, survived {survived}", names.len());
    if survived == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs this program with one planted bug. Returns what has found the bug, or `None` if nothing has.
fn run_with_bug(name: &str) -> io::Result<Option<String>> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--mutant", name]).stderr(Stdio::null());
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    finding_of(name, output.status.code(), text.lines().last().unwrap_or_default())
}

/// What has found a bug, according to the exit code and the last line of the process that has planted it.
fn finding_of(name: &str, code: Option<i32>, last_line: &str) -> io::Result<Option<String>> {
    // `plant_one` succeeds if nothing has found the bug. A panic has an exit code of its own.
    match code {
        Some(0) => Ok(None),
        Some(1) => Ok(Some(last_line.to_owned())),
        Some(code) if code == i32::from(CANNOT_RUN) => {
            Err(io::Error::other(format!("it has refused to plant {name}")))
        }
        _ => Ok(Some(format!("{last_line}, which ends in a panic"))),
    }
}

/// Plants one bug, and runs seeds until one finds it. Succeeds if none does.
pub(crate) fn plant_one(name: &str, first: u64, seeds: Option<u64>) -> ExitCode {
    let rule = rules().find(|rule| *rule == name);
    let protocol = PROTOCOL_RULES.iter().find(|rule| format!("{rule:?}") == name).copied();
    if rule.is_none() && protocol.is_none() {
        eprintln!("there is no rule {name}");
        return ExitCode::from(CANNOT_RUN);
    }

    halfmoon_wire::broken::set(rule);
    halfmoon_protocol::broken::set(protocol);
    let seeds = first..first.saturating_add(seeds.unwrap_or(SEEDS_MAX));
    // Few seeds draw these scenarios by themselves, and few of those draw a certain trouble.
    let needed = match rule {
        Some(rule) if UNDER_LASTING_FAULTS.contains(&rule) => Some(Scenario::Lasting),
        Some("OutsideSkipsGrant") => Some(Scenario::Contention),
        _ => None,
    };
    for seed in if needed.is_some() { seeds.collect() } else { likeliest_first(seeds, rule) } {
        println!("seed {seed}");
        let outcome = needed.map_or_else(|| run(seed), |scenario| run_scenario(scenario, seed));
        if let Some(violation) = outcome.violation {
            println!("found by seed {seed}: {violation}");
            return ExitCode::FAILURE;
        }
    }

    ExitCode::SUCCESS
}

/// Puts seeds into the order in which they find a bug soonest. A run with functions takes six times as long
/// as one with the log alone.
fn likeliest_first(seeds: Range<u64>, rule: Option<&str>) -> Vec<u64> {
    let needs_functions = rule.is_none_or(|rule| OF_FUNCTIONS.contains(&rule));
    let likely = if needs_functions { Scenario::Functions } else { Scenario::Log };
    let story = IN_STORIES.iter().find(|(of, _)| Some(*of) == rule).map(|(_, story)| *story);

    let mut ordered: Vec<u64> = seeds.clone().collect();
    if rule.is_some_and(|rule| OF_FEEDS.contains(&rule)) {
        ordered.retain(|seed| Plan::of(*seed).features.contains(&Feature::Feeds));
    }
    ordered.sort_by_cached_key(|seed| {
        let plan = Plan::of(*seed);
        let delay = match plan.snapshots {
            Some(Snapshots::Story(told)) if Some(told) == story => 0,
            Some(Snapshots::Story(_)) => UNLIKELY_DELAY,
            _ if shows_setting(&plan, rule) || shows_clocks(&plan, rule) => 0,
            _ if plan.scenario == likely => 1,
            _ => UNLIKELY_DELAY,
        };
        (seed - seeds.start) * delay
    });
    ordered
}

/// Whether a run has the settings that a bug needs.
fn shows_setting(plan: &Plan, rule: Option<&str>) -> bool {
    let is_needed = matches!(
        (rule, plan.odd_setting),
        (
            Some("OwnSettingForgets" | "LowestSettingCounts"),
            Some(OddSetting::OfMinority { keep_ns: 0 })
        ) | (Some("RaiseSparesNoKey"), Some(OddSetting::Raised { .. }))
    );
    is_needed && plan.scenario == Scenario::Functions
}

/// Whether a run has the clocks that a bug needs.
fn shows_clocks(plan: &Plan, rule: Option<&str>) -> bool {
    matches!(
        (rule, plan.clocks, plan.scenario),
        (
            Some("RoughAgreementIgnored" | "MedianWithoutAgreement"),
            Clocks::SomeWrong,
            Scenario::Log
        ) | (Some("TimerEndsEarly"), Clocks::AllJump, Scenario::Functions)
    )
}

#[cfg(test)]
mod tests {
    use super::finding_of;

    #[test]
    fn a_bug_that_could_not_be_planted_does_not_count_as_found() {
        assert!(finding_of("Unknown", Some(2), "").is_err());
        let after_panic = finding_of("PutOnOne", Some(101), "seed 3").unwrap();
        assert_eq!(after_panic.as_deref(), Some("seed 3, which ends in a panic"));
    }
}

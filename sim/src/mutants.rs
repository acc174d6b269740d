//! Plants bugs. Each breaks one rule of the log, the state store or the protocols, and the simulator has to
//! find it. A panic also counts as finding the bug. Each bug is run in a process of its own, so that a panic
//! does not end the others.

use std::io;
use std::ops::Range;
use std::panic::resume_unwind;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use halfmoon_protocol::broken::Broken as ProtocolRule;
use halfmoon_sim::plan::{Plan, Scenario, Snapshots, Story};
use halfmoon_sim::run;
use halfmoon_wire::broken::Broken as Rule;

/// The number of seeds within which a planted bug has to be found.
const SEEDS_MAX: u64 = 2000;

/// Most rules from this one on show only in runs with functions, and most earlier ones also without.
const FIRST_OF_FUNCTIONS: Rule = Rule::ResultForgotten;

/// The seeds of the other scenarios come this many times later.
const UNLIKELY_DELAY: u64 = 8;

/// The bugs that one story shows best. Its seeds come first.
const IN_STORIES: &[(Rule, Story)] = &[
    (Rule::TwinNotAsked, Story::Clone),
    (Rule::EarlierTwinStays, Story::FrozenClone),
    (Rule::EarlierTwinCounts, Story::FrozenClone),
    (Rule::EarlierTwinUsed, Story::FrozenClone),
    (Rule::ForkedDiskTrusted, Story::Fork),
    (Rule::ShrunkLogTrusted, Story::YoungDisk),
    (Rule::UnmarkedFoldCounts, Story::YoungDisk),
    (Rule::DeletionForgotten, Story::YoungDisk),
    (Rule::OldDiskTrusted, Story::MostDisks),
    (Rule::CommittedRecordsCut, Story::MostDisksAndMetadata),
    (Rule::UsedEpochBegun, Story::EpochTwice),
];

/// The bugs that show only under faults that stay.
const UNDER_LASTING_FAULTS: &[Rule] = &[
    Rule::StuckEngineStays,
    Rule::UnfitEngineTakesWork,
    Rule::OwnTroubleIsFailure,
    Rule::DesertedSequencerStays,
    Rule::StrandedEngineDeposes,
    Rule::StandstillUnnamed,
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
    ProtocolRule::ChildEndsWithoutMark,
    ProtocolRule::ScheduleUnconditional,
    ProtocolRule::ScheduleByEngineClock,
    ProtocolRule::NamesFollowRun,
    ProtocolRule::PiecesLeft,
    ProtocolRule::RoundsAlike,
    ProtocolRule::SpawnAsksNoStore,
    ProtocolRule::EntryUnchecked,
    ProtocolRule::RunsWithoutTurn,
    ProtocolRule::LeavesWithoutMark,
    ProtocolRule::AwakeHolderUncounted,
];

/// The bugs that the simulator seldom or never finds. `cargo xtask mutants` plants them, and the tests in the
/// files named below have to find them.
const ELSEWHERE: &[Rule] = &[
    // `transport/tls/src/lanes.rs` and `transport/tcp/src/tls.rs`. Simulated nodes have no certificates.
    Rule::OtherClusterTrusted,
    Rule::OtherNodeTrusted,
    // `storage/meta/tests/stores/cluster.rs`. All simulated nodes speak the same versions.
    Rule::VersionFalls,
    // `storage/meta/src/cluster/members/model.rs`
    Rule::RemovedWithoutRefill,
    Rule::ResizedUnsettled,
    Rule::EarlierRefillCounts,
    Rule::RefilledFromTooFew,
    Rule::UsualSourcesAfterRemoval,
    Rule::RefillsEndEarly,
    // `engine/client/tests/client/forwarders.rs`
    Rule::LaggingForwarderKept,
    Rule::ForwarderNotReplaced,
    Rule::TasksDelayForwarding,
    Rule::ForwardingStarvesTasks,
    // `engine/node/src/tests/overload.rs`, and `engine/roots/src/calls/sleepers/pages.rs` for the marks
    Rule::AdmittedWithoutMemory,
    Rule::QueuedWithoutMemory,
    Rule::AnswerUncounted,
    Rule::AbandonedCallBegins,
    Rule::CrowdAdmitted,
    Rule::DroppedClientUncounted,
    Rule::DesertedCallGoesFirst,
    Rule::LateStartUnpaid,
    Rule::NewLimitsUnseen,
    Rule::MarksShareOnePage,
    Rule::SendingNeighboursKilled,
    Rule::SpoilerSharesWorkers,
    // `sequencer/core/src/leases.rs`
    Rule::SeveralHeirsTooEarly,
    Rule::IdleLogHoldsCopy,
    Rule::IdleLogHoldsKeys,
    Rule::IdleLogGrows,
    // `engine/client/src/watch/tests.rs`
    Rule::CutEngineKeepsCalls,
    Rule::DeafSequencerStays,
    // `sequencer/core/src/fitness/tests.rs`
    Rule::SharedTroubleEvicts,
    Rule::SlowEngineAlwaysEvicted,
    Rule::UnfitEngineInherits,
    // `sequencer/core/src/takeover/tests.rs`
    Rule::TakeoverUnasked,
    Rule::OneMemberDeposes,
    Rule::OldAnswerCounts,
    Rule::OldMemberObjects,
    Rule::NeverGivesWay,
    // `sequencer/core/src/order/tests.rs`. Only a cluster that has known a thousand engines forgets one.
    Rule::EvictedReturns,
    Rule::StartUncommitted,
    // `storage/fold/tests/model.rs`. No simulated root runs long enough for a checkpoint.
    Rule::BinaryOfCheckpointDeleted,
    Rule::BinaryOfLineageDeleted,
    Rule::OldNoteDeletesBinary,
    Rule::EndOfEarlierRootKept,
    Rule::StampOutlivesResult,
    Rule::ForeignStampTrusted,
    Rule::NewerBaseUnread,
    Rule::NamingBaseUnread,
    Rule::NoteInOtherPart,
    Rule::NeedInOtherPart,
    Rule::SlicesOutOfOrder,
    Rule::NamingResultLapses,
    Rule::FirstInitUnread,
    Rule::NotedResultUnread,
    Rule::FingerprintNotPacked,
    // `storage/node/src/state/store/results/tests.rs`
    Rule::NewResultLapses,
    Rule::LapseUncoversInit,
    Rule::LapseNotWritten,
    // `engine/workers/src/workers/process.rs` and `engine/workers/src/pool/tests.rs`
    Rule::HeldAnswerLost,
    Rule::AnswerHeldWithoutCommit,
    Rule::ForeignAssignmentTaken,
    // `storage/core/tests/replica.rs`
    Rule::UnknownRecordsKept,
    // `storage/node/tests/node/fold.rs`
    Rule::TombstoneDeletedDuringRefill,
    Rule::BaseNewerThanCursor,
    Rule::TombstoneDeletedEarly,
    Rule::LateCellTaken,
    Rule::BinaryPutForgotten,
    Rule::ResultDeletedEarly,
    // `storage/node/src/state/store/gaps/tests.rs`. The simulator has a database of its own.
    Rule::GapOutlivesWrite,
    Rule::GapMissesWrite,
    // `storage/node/src/state/store/parts/tests.rs` and `storage/node/src/state/store/levels.rs`
    Rule::FurthestPartCounts,
    Rule::MergePassesMerge,
    // `storage/node/src/state/store/merging/tests.rs`, `storage/node/src/role/room.rs` and
    // `engine/roots/src/base/growth.rs`
    Rule::LongValuesUnclaimed,
    Rule::UnfinishedFilesKept,
    Rule::MergeOutlastsFailure,
    Rule::ReplacedFileUnfinished,
    Rule::ListedFileUnfinished,
    Rule::FullDiskForgotten,
    Rule::NoRoomKeptForMerge,
    Rule::OneFullMemberRefuses,
    // `storage/node/src/state/store/large/tests.rs`
    Rule::SegmentFreedUnderReader,
    Rule::SegmentFreedBeforeFlush,
    Rule::MoveUndoesWrite,
    // `storage/node/src/state/store/flaws/tests.rs`
    Rule::MendTakesAnyValue,
    // `storage/node/src/state/store/model.rs`
    Rule::PersistedInMemory,
    Rule::UseCountedTooLow,
    // `storage/node/src/state/tests.rs`
    Rule::CopyFoldedTooFar,
    Rule::OvertakenReadCached,
    Rule::MovedWriteMissed,
    Rule::StampTrustedAfterCopy,
    Rule::CopiedBaseForgotten,
    Rule::BookmarkBeforeValues,
    Rule::BookmarkOutlivesLoss,
    // `storage/node/src/copy/tests.rs`
    Rule::BookmarkForgetsFolded,
    Rule::DigestLacksValues,
    Rule::OlderValueFillsHole,
    Rule::HoleInWritesPassed,
    Rule::HoleCountsAsFolded,
    Rule::OwnValueFillsNoHole,
    Rule::NeededOldStoreFreed,
    // `storage/node/tests/node/view.rs` and `storage/backup/src/cut.rs`. The simulator makes no backups.
    Rule::ViewMissesWrites,
    Rule::ViewHasLaterWrites,
    Rule::ViewFoldedFurther,
    Rule::CutBeyondViews,
    Rule::CutBeforeWrites,
    // `engine/roots/src/tests.rs`
    Rule::FilterFromLaggingNode,
    Rule::FilterTakesOldList,
    Rule::FilterAnswersEarly,
    Rule::FilterForgetsRecent,
    Rule::RenewalMissesInit,
    Rule::TooOldIsAbsent,
    Rule::DeploymentTooLate,
    Rule::ReachOfLatestDeployment,
    Rule::WallsBeforeUpgrade,
    Rule::OldBinaryAsked,
    Rule::StreakOutlastsSuccess,
    Rule::UnaskedEffect,
    Rule::TrimmedChangeMissed,
    Rule::GivenUpWithEffects,
    Rule::OutageIsFailure,
    Rule::FinishUnnoticed,
    Rule::CancelEndsPause,
    // `engine/roots/src/tests/stores.rs`. The simulator has one cluster, and restores none.
    Rule::StoreListedFirst,
    Rule::RowNewerThanCursor,
    Rule::OwnerUnchecked,
    Rule::RestoredUsesTable,
    Rule::AdoptedUndrained,
    Rule::DrainedBelowFloor,
    Rule::RestoredBaseExported,
    Rule::OlderStoreAdopted,
    Rule::CallOutlivesAdoption,
    Rule::AnyAnswerLifts,
    Rule::CachedRowOutlivesRefusal,
    // `engine/roots/src/tests/stores.rs`, which tries each order of two exports and a failover.
    Rule::OvertakenExportNoted,
    Rule::ExportsCounted,
    // `engine/roots/src/tests/stores/pace.rs`
    Rule::ExportInterrupts,
    Rule::CachedRowOutlivesWrite,
    Rule::CachedRowOutlivesAdoption,
    // `engine/node/src/stores`, with a model of MongoDB, and with real servers.
    Rule::GateOnlyRead,
    Rule::ReceiptUnchecked,
    Rule::CommitWithoutMajority,
    Rule::StaleSnapshotRefuses,
    // `engine/roots/src/tests/cache.rs`
    Rule::WrittenBaseCached,
    Rule::OvertakenBaseCached,
    Rule::CacheIgnoresCursor,
    // `engine/roots/src/base/journal/tests.rs`
    Rule::JournalOfLastAttempt,
    Rule::JournalLacksWrite,
    Rule::JournalHasLostBatch,
    // `engine/roots/src/base/journal/tests/stops.rs`
    Rule::StoppedAnywhere,
    Rule::StoppedAfterSending,
    Rule::SendingNotCarried,
    Rule::StopPassed,
    Rule::StopWithOwnUndos,
    // `engine/roots/src/calls/admission/budgets.rs` and `tests.rs`
    Rule::FailureRewarded,
    Rule::NoOwnBeds,
    Rule::QueuedTakesAnySeat,
    // `engine/node/src/tests/queues.rs` and `acts.rs`
    Rule::RetryIgnoresRate,
    Rule::ForceReplays,
    Rule::ForceNeedsStart,
    Rule::CancelNeedsFunction,
    Rule::CancelDismissesDoubt,
    Rule::CancelledIsFailed,
    Rule::ListMissesWoken,
    Rule::HoldersCancelledFirst,
    Rule::ReleaseSplitsKey,
    Rule::BinaryOfWaiterDropped,
    Rule::SpawnedIntoOldLine,
    Rule::EntriesInAnyOrder,
    Rule::UndoWaitsForRate,
    Rule::DebtUnpaid,
    Rule::ChoiceWithoutStarts,
    Rule::OutdatedAttemptGoesOn,
    Rule::NoRehearsal,
    Rule::UnknownInputPasses,
    Rule::QuestionNotLogged,
    Rule::QuestionsNotCarried,
    Rule::OwnQuestionsCompared,
    Rule::ReplacedErasesFields,
    Rule::CurrentKeepsFields,
    Rule::UnfitInputEnds,
    Rule::WrappedErrorEnds,
    Rule::UndeclaredStaysRefused,
    Rule::NanWritten,
    Rule::MapsUnsorted,
    Rule::RoundSkipsQueue,
    Rule::PrivateIsPublic,
    Rule::ReleaseMissesEntry,
    Rule::EntryMissesRelease,
    Rule::ForceNeedsImage,
    Rule::CancelDropsSiblings,
    Rule::CancelAmongResultsLost,
    Rule::UnreadableResultUndoes,
    Rule::UnjoinedDoubtDropped,
    Rule::TimeoutNotPassedOn,
    Rule::AncestorsForgotten,
    // `engine/node/src/tests/suspended.rs`
    Rule::HeirSuspends,
    Rule::RivalUnannounced,
    Rule::UnmarkBeforeWake,
    // `engine/node/src/tests/providers.rs`, `sagas.rs` and `flights.rs`
    Rule::RivalSendsEffect,
    Rule::SentWithoutOwnTry,
    Rule::TriesNotCarried,
    Rule::CalleeLimitsIgnored,
    Rule::CalleesNotAwaited,
    Rule::CancelSendsAgain,
    Rule::UndoNotShielded,
    Rule::FlightDropped,
    Rule::OnePinIsEnough,
    Rule::GivenUpIsFailure,
    Rule::LimitsNotInherited,
    Rule::ReadIsProgress,
    Rule::CancelAtAnyEffect,
    Rule::CancelStopsEveryEffect,
    Rule::FlightTakesPlace,
    Rule::MovedWithoutFlight,
    Rule::OldCancelCutsEffect,
    Rule::CallerToldFirst,
    Rule::MovedRootIsDue,
    Rule::AnyStepPins,
    Rule::MovesBehindLog,
    // `engine/node/src/tests/kinds.rs`, `equivalence.rs`, `inputs.rs` and `rounds.rs`
    Rule::DeclarationDecides,
    Rule::LogForgetsKind,
    Rule::ParentToldFirst,
    Rule::CancelStartsChild,
    Rule::OrphanUnlisted,
    Rule::UndoChildNotShielded,
    Rule::UndoInheritsLimits,
    Rule::InputsNotCompared,
    Rule::InputsNotCarried,
    Rule::RoundNotTold,
    // `engine/gateway/src/tokens.rs`
    Rule::InvokeAllowsCancel,
    // `engine/node/src/tests/rounds.rs`, `keys.rs` and `lineages.rs`
    Rule::RoundForgetsCancel,
    Rule::KeyNamesCall,
    Rule::SpawnKeepsDeployment,
];

/// Plants every bug, each in a process of its own and one on each processor, and prints what has found it.
/// Succeeds if all bugs were found.
pub(crate) fn plant_all() -> ExitCode {
    let rules = Rule::ALL.iter().filter(|rule| !ELSEWHERE.contains(rule));
    let mut names: Vec<String> = rules.map(|rule| format!("{rule:?}")).collect();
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
    let rule = Rule::ALL.iter().find(|rule| format!("{rule:?}") == name).copied();
    let protocol = PROTOCOL_RULES.iter().find(|rule| format!("{rule:?}") == name).copied();
    if rule.is_none() && protocol.is_none() {
        eprintln!("there is no rule {name}");
        return ExitCode::from(CANNOT_RUN);
    }

    halfmoon_wire::broken::set(rule);
    halfmoon_protocol::broken::set(protocol);
    let seeds = first..first.saturating_add(seeds.unwrap_or(SEEDS_MAX));
    for seed in likeliest_first(seeds, rule) {
        println!("seed {seed}");
        if let Some(violation) = run(seed).violation {
            println!("found by seed {seed}: {violation}");
            return ExitCode::FAILURE;
        }
    }

    ExitCode::SUCCESS
}

/// Puts seeds into the order in which they find a bug soonest. A run with functions takes six times as long
/// as one with the log alone.
fn likeliest_first(seeds: Range<u64>, rule: Option<Rule>) -> Vec<u64> {
    let needs_functions = rule.is_none_or(|rule| rule >= FIRST_OF_FUNCTIONS);
    let likely = if needs_functions { Scenario::Functions } else { Scenario::Log };
    let needs_lasting = rule.is_some_and(|rule| UNDER_LASTING_FAULTS.contains(&rule));
    let story = IN_STORIES.iter().find(|(of, _)| Some(*of) == rule).map(|(_, story)| *story);

    let mut ordered: Vec<u64> = seeds.clone().collect();
    ordered.sort_by_cached_key(|seed| {
        let plan = Plan::of(*seed);
        let delay = match plan.snapshots {
            Some(Snapshots::Story(told)) if Some(told) == story => 0,
            Some(Snapshots::Story(_)) => UNLIKELY_DELAY,
            _ if needs_lasting && plan.scenario == Scenario::Lasting => 0,
            _ if plan.scenario == likely => 1,
            _ => UNLIKELY_DELAY,
        };
        (seed - seeds.start) * delay
    });
    ordered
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

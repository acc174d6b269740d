//! Breaks each rule of the protocols, and checks that a test notices it.

use std::rc::Rc;

use super::explore::{Report, explore};
use super::takeover::{self, Mistake};
use super::{children, queue, scenarios};
use crate::broken::{self, Broken};
use crate::reservations;

/// How many states of a test program (see `scenarios.rs`) are explored at most. A broken rule has to be
/// noticed within this limit.
const STATES_MAX: usize = 300_000;

/// The result for one broken rule.
#[derive(Debug)]
pub struct Verdict {
    /// The name of the rule.
    pub rule: String,
    /// `Ok`: the test that has noticed it, and what it has seen. `Err`: the test that should have noticed it.
    pub caught: Result<String, String>,
}

/// The rules of the protocols. Each has the name of the program that must notice if the rule is broken.
const MUTANTS: &[(Broken, &str)] = &[
    (Broken::CommitBeforePut, "read: large values"),
    (Broken::WriteUnchecked, "checked: two deposits"),
    (Broken::BatchedWriteUnchecked, "checked: batches"),
    (Broken::CommitOverwritesRead, "checked: a transaction writes what was read"),
    (Broken::OwnWriteIsChange, "checked: two writes"),
    (Broken::ForgottenDeletionIsNoChange, "checked: a deletion after a checkpoint"),
    (Broken::ConflictUnlogged, "checked: a deletion after a checkpoint"),
    (Broken::ReadsNotHandedDown, "checked: a callee writes"),
    (Broken::ReadsNotReturned, "checked: a callee reads"),
    (Broken::FinishWithoutReads, "checked: a callee that has finished"),
    (Broken::HistoryWithoutReadSet, "checked: a deletion after a checkpoint"),
    (Broken::RereadOverEffect, "checked: an effect in between"),
    (Broken::RereadBesideCallee, "checked: beside a callee"),
    (Broken::RereadAnywhere, "checked: after a callee with an effect"),
    (Broken::RereadAdopted, "checked: rivals, and a callee reads"),
    (Broken::InitUnconfirmed, "fresh: a read decides a write"),
    (Broken::UnconfirmedCalls, "fresh: a callee reads"),
    (Broken::AnswerUnconfirmed, "fresh: only a read"),
    (Broken::IgnoredCursor, "read: rivals and another root"),
    (Broken::DroppedCounter, "write: rivals and another root, one object twice"),
    (Broken::CounterNotHandedDown, "relaxed: through callees"),
    (Broken::RetryWithoutRecord, "transaction: take a seat"),
    (Broken::AdoptedNothing, "read: rivals and another root"),
    (Broken::AdoptedSeqnumOnly, "write: rivals and another root, one object twice"),
    (Broken::TrimmedStepMadeAgain, "replay: the steps are trimmed meanwhile"),
    (Broken::ConditionNamesRoot, "read: a call"),
    (Broken::NoInitCondition, "read: a call"),
    (Broken::LateInitIsGone, "read: a call"),
    (Broken::ValueIdWithoutRun, "read: large values"),
    (Broken::TransactionValueIdWithoutCursor, "transaction: large values"),
    (Broken::CellValueIdWithoutCell, "write: large values"),
    (Broken::SideEffectValueIdWithoutNonce, "side effect: large result"),
    (Broken::RunWithoutInput, "root: a key used with two inputs"),
    (Broken::RunWithoutSeed, "root: rivals with different seeds"),
    (Broken::CheckpointWithoutSeed, "checkpoint: random numbers"),
    (Broken::StoredWriteUnseen, "garbage: a transaction stores a value before its commit"),
    (Broken::PatchNotCumulative, "patches: ranges"),
    (Broken::StoredPatchNotCumulative, "patches: one stored patch after another"),
    (Broken::StoredPatchUnread, "patches: one stored patch after another"),
    (Broken::HistoryWithoutPatches, "patches: reads before a checkpoint"),
    (Broken::RangeIsNoRead, "patches: ranges"),
    (Broken::RangeNotInHistory, "patches: an unread range before a checkpoint"),
    (Broken::PatchableIdWithoutNonce, "patches: attempts store different bytes"),
    (Broken::OldValuePatched, "patches: different bytes from before the upgrade"),
    (Broken::BlindWritePatched, "patches: a write without a read"),
    (Broken::StaysAfterConflict, "following: write skew"),
    (Broken::JoinsUnjudged, "following: write skew"),
    (Broken::PlaceUnjudged, "following: rivals on one engine"),
    (Broken::FollowerStays, "following: a cancel"),
    (Broken::LiveView, "following: transfers"),
    (Broken::MovesOverChange, "following: a run moves"),
    (Broken::MovesAfterTime, "following: times"),
    (Broken::WideRunMovesAfterTime, "wide: times"),
    (Broken::WideRunWithoutRecord, "wide: a rival has nothing to write"),
    (Broken::CheckpointBeforeMove, "wide: a checkpoint"),
    (Broken::MovesOverChange, "wide: transfers"),
    (Broken::FirstRunFollows, "following: a reader"),
    (Broken::PredecessorOnlyLogged, "following: another engine"),
    (Broken::AnyOwnPredecessor, "following: a plain write"),
    (Broken::FollowsByLength, "following: another engine"),
    (Broken::FollowingReaderUnchecked, "following: nothing to write"),
    (Broken::FollowerAnswersEarly, "following: nothing to write"),
    (Broken::ReplayAtCursor, "following: a rival"),
    (Broken::EqualCursors, "following: a rival"),
    (Broken::CheckpointAtCursor, "following: a checkpoint"),
    (Broken::OwnTime, "following: times"),
    (Broken::TimeUnrecorded, "following: times"),
    (Broken::PatchableIdWithoutNonce, "following: large values"),
    (Broken::FinishWithoutCounter, "write: through a callee"),
    (Broken::FinishMovesCursor, "read: a callee that has finished"),
    (Broken::InitMovesCursor, "read: a call before any step"),
    (Broken::JoinForgetsCallee, "read: parallel callees"),
    (Broken::JoinLexicographic, "mixed: parallel callees"),
    (Broken::PointNotReturned, "read: a call"),
    (Broken::WriteBeforeInit, "write: a log-free read decides what is written"),
    (Broken::ReplyBeforeInit, "mixed: a log-free root under a key"),
    (Broken::SideEffectBeforeInit, "side effect: large result"),
    (Broken::CursorBelowInit, "write: a later root"),
    (Broken::NoFenceBeforeRead, "mixed: write, then log-free read"),
    (Broken::NoFenceBeforeReadMany, "many: write, then log-free read"),
    (Broken::ReadManyForgotten, "many: in a transaction"),
    (Broken::NoFenceBeforeWrite, "write: two objects"),
    (Broken::UncheckedReads, "transaction: increment"),
    (Broken::UncheckedAbsence, "transaction: increment"),
    (Broken::CancelJudgedFirst, "cancel: rivals"),
    (Broken::NoRestart, "read: rivals and another root"),
    (Broken::NeverAsksForInit, "mixed: a read_only callee asks for Init"),
    (Broken::NeverWatchesInit, "cancel: before the Init that a callee needs"),
    (Broken::AnyCommitIsMine, "transaction: one without a record, then one with"),
    (Broken::CommitCursorIgnored, "transaction: increment"),
    (Broken::UncoveredReadOnly, "transaction: read-only after a log-free write"),
    (Broken::SideEffectNotAdopted, "side effect: rivals"),
    (Broken::GivenUpUnlogged, "side effect: given up by a rival"),
    (Broken::PiecesWrittenFirst, "long: pieces of rivals"),
    (Broken::RoundHasOwnFingerprint, "long: rounds of rivals"),
    (Broken::KeyUnchecked, "key: a spawn beside a request"),
    (Broken::SpawnAsksNoStore, "key: a spawn after the end"),
    (Broken::KeyTakenUnlogged, "key: spawns of rivals"),
    (Broken::IndicesRunOn, "transaction: draws are made again"),
    (Broken::BufferStaysAbove, "transaction: through a callee"),
    (Broken::UncheckedReadOnly, "transaction: read-only after a log-free write"),
    (Broken::PastNotAsked, "garbage: a key is used again after its end"),
    (Broken::ResultForgotten, "garbage: a key is used again after its end"),
    (Broken::TrimmedPastSafePoint, "garbage: reads"),
    (Broken::FloorUnchecked, "garbage: a key is used again after its end"),
    (Broken::BaseOfLaggingReplica, "garbage: reads"),
    (Broken::BaseWithoutCursor, "garbage: a read after the last step"),
    (Broken::OrphanDeletedAtOnce, "garbage: large values"),
    (Broken::TombstoneForgotten, "garbage: deletes"),
    (Broken::CheckpointAnywhere, "checkpoint: no step follows"),
    (Broken::CheckpointBeforeCall, "checkpoint: calls"),
    (Broken::CheckpointBesideCallee, "checkpoint: beside a callee"),
    (Broken::MarkerLeftOut, "checkpoint: a marker before a call"),
    (Broken::BodyForgotten, "checkpoint: after a transaction"),
    (Broken::HistoryWithoutTimes, "checkpoint: times"),
    (Broken::RenewedAnywhere, "checkpoint: made anew before a transaction"),
    (Broken::HistoryWithoutReads, "checkpoint: reads"),
    (Broken::HistoryWithoutCalls, "checkpoint: calls"),
    (Broken::HistoryWrittenAgain, "checkpoint: log-free writes"),
    (Broken::ReplyBeforeBatch, "batch: each reads what the other writes"),
    (Broken::CallBeforeBatch, "batch: in a callee, and before one"),
    (Broken::CellBeforeBatch, "batch: beside cells"),
    (Broken::BatchUnchecked, "batch: each reads what the other writes"),
    (Broken::LostBatchAdopted, "batch: a rival without"),
    (Broken::ReplayReadsAtBatch, "batch: taken over"),
    (Broken::BatchHidesOwnWrite, "batch: own writes"),
    (Broken::BatchMovesOnce, "batch: before a checkpoint"),
    (Broken::NotDrained, "switching: to write"),
    (Broken::ImportOverWrite, "switching: interrupted, begun anew"),
    (Broken::ImportForAnother, "switching: interrupted, begun anew"),
    (Broken::ReadNotPut, "switching: interrupted, two readers"),
    (Broken::BaseNotConverted, "switching: to write"),
    (Broken::ReplayNotPut, "switching: to write, taken over"),
    (Broken::OtherPlaceCounts, "switching: to write, deleted"),
    (Broken::EmptiedEarly, "emptying: to write, written again"),
    (Broken::EmptiedInNextSwitch, "emptying: to write and back"),
    (Broken::EmptiedIsRead, "emptying: to write and back"),
    (Broken::EmptiedNotConverted, "emptying: to write and back, deletions kept"),
    (Broken::ConvertedBelowEmptied, "emptying: to read and back, deletions kept"),
];

/// The rules of queues, each with the name of the case that must notice if it is broken.
const QUEUES: &[(Broken, &str)] = &[
    (Broken::EntryUnchecked, "two find the line free"),
    (Broken::WaiterEntersWithoutTag, "a waiter, and one that only reads"),
    (Broken::ReplyBeforeEntry, "a waiter, and one that only reads"),
    (Broken::RunWithoutAdmission, "rivals"),
    (Broken::RunsWithoutAdmission, "two find the line free"),
    (Broken::WaitsWithoutMarker, "two find the line free"),
    (Broken::HolderSleepsUnseen, "a holder sleeps"),
    (Broken::LeavesWithoutMarker, "two find the line free"),
    (Broken::CancelMarksNobody, "a waiter is cancelled"),
    (Broken::LeavesUnchecked, "two find the line free"),
    (Broken::AwakeHolderUncounted, "two find the line free"),
    (Broken::AdmissionIgnoresRelease, "a release"),
    (Broken::LineUnmarkedUnconditionally, "two find the line free"),
    (Broken::LineDeletedEarly, "two find the line free"),
    (Broken::PaceUnchecked, "a rate, and a retry"),
    (Broken::AdmissionByEngineClock, "a rate, and a fast clock"),
    (Broken::PaceDeletedEarly, "a rate, and a retry"),
];

/// Rules of reservations. Their model must notice when one is broken.
const RESERVATIONS: &[Broken] = &[
    Broken::ReservationNotHandedOn,
    Broken::ReservationsOverlap,
    Broken::ReservationWithoutEnd,
    Broken::ClaimIgnored,
    Broken::WaiterNeverClaims,
    Broken::AnyGrantServes,
    Broken::GrantsOverlap,
    Broken::GrantEndsUnannounced,
    Broken::GrantWithoutEnd,
];

/// Breaks each rule in turn. Calls `on_verdict` with each verdict, and returns all of them.
pub fn run(mut on_verdict: impl FnMut(&Verdict)) -> Vec<Verdict> {
    let scenarios = scenarios::all();
    let mut verdicts = Vec::new();
    let mut try_program = |rule: &Broken, by: &str, explore: &dyn Fn() -> Report| {
        broken::set(Some(*rule));
        let report = explore();
        broken::set(None);

        let caught = match report.violation {
            Some((what, _)) => {
                let what: String = what.chars().take(100).collect();
                Ok(format!("“{by}” after {} states: {what}", report.states))
            }
            None => Err(by.to_owned()),
        };
        let verdict = Verdict { rule: format!("{rule:?}"), caught };
        on_verdict(&verdict);
        verdicts.push(verdict);
    };
    for (rule, by) in MUTANTS {
        let scenario = scenarios.iter().find(|scenario| scenario.name == *by);
        let scenario = Rc::new(scenario.expect("the list names a program").clone());
        try_program(rule, by, &|| explore(&scenario, STATES_MAX));
    }
    for (rule, by) in QUEUES {
        let case = queue::cases().into_iter().find(|case| case.name == *by);
        let case = case.expect("the list names a case");
        try_program(rule, by, &|| queue::explore(&case, STATES_MAX));
    }
    for rule in &[Broken::ChildEndsWithoutMarker, Broken::AwakeParentUnchecked] {
        try_program(rule, "a parent and its child", &|| children::explore(STATES_MAX));
    }

    for rule in RESERVATIONS {
        broken::set(Some(*rule));
        let caught =
            reservations::model::explore().ok_or_else(|| "the model of reservations".to_owned());
        broken::set(None);
        let caught = caught.map(|what| format!("the model of reservations: {what}"));
        let verdict = Verdict { rule: format!("{rule:?}"), caught };
        on_verdict(&verdict);
        verdicts.push(verdict);
    }

    for mistake in Mistake::ALL {
        let caught = match takeover::explore(Some(*mistake)).violation {
            Some(what) => Ok(format!("the model of a takeover: {what}")),
            None => Err("the model of a takeover".to_owned()),
        };
        let verdict = Verdict { rule: format!("takeover: {mistake:?}"), caught };
        on_verdict(&verdict);
        verdicts.push(verdict);
    }
    verdicts
}

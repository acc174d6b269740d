//! Rules of the protocols that tests break on purpose, to prove that they would notice such a mistake.
//!
//! `broken!(Rule)` asks whether a rule is broken. In production builds, the answer is the constant `false`.
//! In tests, and with the feature `mutants`, one rule can be broken on one thread.

#[cfg(any(test, feature = "mutants"))]
use std::cell::Cell;

/// A rule that can be broken. Each variant's comment describes the bug that this plants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Broken {
    /// The record that names a stored value is appended before the value is put.
    CommitBeforePut,
    /// A log-free read ignores the cursor, and reads at the end of the log.
    IgnoredCursor,
    /// A log-free read of many objects makes no fence after a log-free write.
    NoFenceBeforeReadMany,
    /// Neither a transaction nor a checkpoint remembers what was read with many other objects.
    ReadManyForgotten,
    /// A function answers while its batch is open.
    ReplyBeforeBatch,
    /// A function calls another one while its batch is open.
    CallBeforeBatch,
    /// A function writes a cell while its batch is open.
    CellBeforeBatch,
    /// A batch has no conditions for its reads.
    BatchUnchecked,
    /// An attempt whose batch has lost its place takes the winner's record for it, and goes on.
    LostBatchAdopted,
    /// A replay reads between the writes of a batch at the batch's record, and so sees the later writes.
    ReplayReadsAtBatch,
    /// A function reads ahead an object that its open batch has written.
    BatchHidesOwnWrite,
    /// The record of a batch counts as one more move of the cursor, but only in the attempt that appends it.
    BatchMovesOnce,
    /// A known step whose record is trimmed counts as a step that no attempt has made.
    TrimmedStepMadeAgain,
    /// An attempt replays whatever record has the place of a known step, even after the tag has begun anew.
    StepOfLaterRun,
    /// The counter does not count log-free writes.
    DroppedCounter,
    /// A callee begins with the counter 0, and not with its caller's.
    CounterNotHandedDown,
    /// A transaction that met a conflict and then writes nothing leaves no record.
    RetryWithoutRecord,
    /// An attempt that loses the place of a step keeps its own outcome and its own cursor.
    AdoptedNothing,
    /// An attempt that loses the place of a step takes the cursor of the winner, but keeps its own
    /// outcome.
    AdoptedSeqnumOnly,
    /// The steps of a callee need an Init of its root, but the Init may belong to another run.
    ConditionNamesRoot,
    /// The steps of a callee need no Init.
    NoInitCondition,
    /// A callee whose step has overtaken the Init takes the root for trimmed.
    LateInitIsGone,
    /// The run is not part of the ids of stored values.
    ValueIdWithoutRun,
    /// The cursor of a transaction's reads is not part of the ids of the values that it writes.
    TransactionValueIdWithoutCursor,
    /// The rank and the fingerprint of a value that was read from a cell are not part of its id.
    CellValueIdWithoutCell,
    /// Two attempts store the results of a side effect under one id.
    SideEffectValueIdWithoutNonce,
    /// Attempts with different inputs share a run if they begin at the same cursor.
    RunWithoutInput,
    /// Attempts with different seeds share a run if they begin at the same cursor.
    RunWithoutSeed,
    /// The Init in a checkpoint has no seed.
    CheckpointWithoutSeed,
    /// The Finish of an instance has the counter 0.
    FinishWithoutCounter,
    /// The cursor of an attempt that replays a callee moves to the callee's Finish.
    FinishMovesCursor,
    /// An Init that is a record of its own moves the cursor.
    InitMovesCursor,
    /// After parallel calls, the caller goes on at the point of the last callee.
    JoinForgetsCallee,
    /// After a call, the caller takes the counter that belongs to the larger cursor, and not the larger
    /// counter.
    JoinLexicographic,
    /// After a call, the caller's point is as it was before.
    PointNotReturned,
    /// Log-free writes do not wait for the Init.
    WriteBeforeInit,
    /// The reply to a request with a key does not wait for the Init.
    ReplyBeforeInit,
    /// A side effect does not wait for the Init.
    SideEffectBeforeInit,
    /// A root with an idempotency key gets an Init although the result of an earlier call with this key is
    /// kept.
    PastNotAsked,
    /// A log-free write is made at a cursor that is below the position of the Init.
    CursorBelowInit,
    /// There is no fence between a log-free write and a log-free read.
    NoFenceBeforeRead,
    /// There is no fence between log-free writes to two objects.
    NoFenceBeforeWrite,
    /// A commit has no conditions on what the transaction has read.
    UncheckedReads,
    /// A commit has no conditions on objects that did not exist when the transaction read them.
    UncheckedAbsence,
    /// The conditions of a step are judged in the wrong order: first that the root is not cancelled, and then
    /// that the place is free.
    CancelJudgedFirst,
    /// An attempt goes on although another run of its root has won.
    NoRestart,
    /// A callee that needs the Init does not ask for it.
    NeverAsksForInit,
    /// A root does not hear that the Init which its callee waits for was refused.
    NeverWatchesInit,
    /// A transaction takes any commit at the next place for its own.
    AnyCommitIsMine,
    /// A transaction goes on at its own cursor although a rival attempt has committed at another one.
    CommitCursorIgnored,
    /// A transaction without writes leaves no record, although a log-free write came before it.
    UncoveredReadOnly,
    /// A side effect keeps its own result although a rival attempt has recorded another one.
    SideEffectNotAdopted,
    /// When the body of a transaction runs again, its calls and random draws get new numbers.
    IndicesRunOn,
    /// A transaction does not see its own write if that is in the state store already.
    StoredWriteUnseen,
    /// A patch has only the changes of its own transaction.
    PatchNotCumulative,
    /// A stored patch lacks the changes of the one before.
    StoredPatchNotCumulative,
    /// A reader leaves the stored patch out.
    StoredPatchUnread,
    /// A replay leaves the patches of a history out.
    HistoryWithoutPatches,
    /// An applied record does not drop the pending commits that it dooms.
    StaysAfterConflict,
    /// A commit is listed although what it has read has changed.
    JoinsUnjudged,
    /// A commit is listed, or stays in the list, although its place is taken.
    PlaceUnjudged,
    /// A commit is dropped from the list, but not those that follow it.
    FollowerStays,
    /// Each read looks at the list of pending commits as it is then.
    LiveView,
    /// A run moves to the end of the log although something that it has read has changed.
    MovesOverChange,
    /// A run moves after it was told the time.
    MovesAfterTime,
    /// A first run that is wide moves after it was told the time.
    WideRunMovesAfterTime,
    /// A first run that is wide and writes nothing leaves no record.
    WideRunWithoutRecord,
    /// A checkpoint reads where a wide run has read before it has moved.
    CheckpointBeforeMove,
    /// A first run follows.
    FirstRunFollows,
    /// The sequencer only checks that the commit which a run has followed is in the log.
    PredecessorOnlyLogged,
    /// It only checks that the same engine has written the object last.
    AnyOwnPredecessor,
    /// The condition of a follower is the length of the object's tag.
    FollowsByLength,
    /// A run that has followed and writes nothing has no conditions.
    FollowingReaderUnchecked,
    /// It has no record at all.
    FollowerAnswersEarly,
    /// The replay of a run that has followed reads at its cursor.
    ReplayAtCursor,
    /// So does a checkpoint.
    CheckpointAtCursor,
    /// An attempt takes a commit for that of its own run if the cursors are equal, whoever has followed.
    EqualCursors,
    /// A run that follows is told the time of its cursor.
    OwnTime,
    /// So is its replay.
    TimeUnrecorded,
    /// A transaction that needs a grant does not claim one.
    WaiterNeverClaims,
    /// A grant serves a transaction that needs the objects of another claim.
    AnyGrantServes,
    /// A grant begins although earlier claims have some of its objects.
    GrantsOverlap,
    /// No record ends a grant.
    GrantEndsUnannounced,
    /// The grant of a dead engine never ends.
    GrantWithoutEnd,
    /// A commit has no condition on an object of which it writes a range.
    RangeIsNoRead,
    /// A checkpoint does not remember the value of which a range was written.
    RangeNotInHistory,
    /// A transaction patches an object that it has not read.
    BlindWritePatched,
    /// Two attempts store different bytes under one id, and a patch names that.
    PatchableIdWithoutNonce,
    /// The same, with an id that an earlier release has given.
    OldValuePatched,
    /// A callee in a transaction does not see what its caller has written there.
    BufferStaysAbove,
    /// The commit of a transaction without writes has no conditions, although a log-free write came before
    /// it.
    UncheckedReadOnly,
    /// The log is trimmed although an unfinished root started before that.
    TrimmedPastSafePoint,
    /// An append is ordered although its root started before the safe point.
    FloorUnchecked,
    /// A base is read from a storage node that has not folded everything that is trimmed from the log.
    BaseOfLaggingReplica,
    /// A reader gets a base that is newer than its cursor.
    BaseWithoutCursor,
    /// The result of a root with an idempotency key is trimmed with its records.
    ResultForgotten,
    /// A timeout is logged as soon as the engine's clock has reached the deadline.
    EngineClockDecides,
    /// A timeout is logged although a watched object was written since the attempt looked.
    TimeoutIgnoresObjects,
    /// A root is suspended although a watched object was written since the attempt looked.
    SuspendIgnoresObjects,
    /// A root is suspended although a request to cancel it has come since the attempt looked.
    SuspendIgnoresInbox,
    /// A function is told at each of its waits that it is cancelled.
    CancelToldTwice,
    /// A root is woken although another engine has woken it since its image was read.
    WakeUnconditional,
    /// A request to cancel a root is appended although the root was suspended meanwhile.
    LetterToSleeper,
    /// A promise is resolved although it was resolved since it was read.
    ResolveUnconditional,
    /// A marker is deleted although it was written again since it was read.
    UnmarkUnconditional,
    /// A child writes its end for a parent that has ended.
    OrphanWritesEnd,
    /// A child writes its end without a marker, so its parent is not woken.
    ChildEndsWithoutMarker,
    /// A child leaves the marker out although its parent may have been suspended since it has looked.
    AwakeParentUnchecked,
    /// The run of a schedule is started although the plan has changed since it was read.
    ScheduleUnconditional,
    /// The run of a schedule is started when the engine's clock says so.
    ScheduleByEngineClock,
    /// The pieces of long journals are written before their Suspend, by a record of their own.
    PiecesWrittenFirst,
    /// The Finish of a root leaves the pieces of its journals.
    PiecesLeft,
    /// Each round of a loop has the same names and random numbers.
    RoundsAlike,
    /// A round has the fingerprint of its own input, so a repeated request counts as another one.
    RoundHasOwnFingerprint,
    /// A spawn whose key is taken makes no step.
    KeyTakenUnlogged,
    /// A spawn with a key starts its root although another record has begun that since the look.
    KeyUnchecked,
    /// A spawn with a key looks only at the log, and not at the results that are kept.
    SpawnAsksNoStore,
    /// An attempt gives a side effect up without a step.
    GivenUpUnlogged,
    /// A root enters a line as a holder, although another one has entered since it looked.
    EntryUnchecked,
    /// The Init of a waiter lacks the tag of its line.
    WaiterEntersWithoutTag,
    /// The reply of a root that has started as a holder does not wait for its Init.
    ReplyBeforeEntry,
    /// An attempt that enters as a holder and one that enters as a waiter share a run.
    RunWithoutAdmission,
    /// The function of a waiter runs.
    RunsWithoutAdmission,
    /// The Suspend of a waiter does not mark its line.
    WaitsWithoutMarker,
    /// The Suspend of a holder does not write the object of its line.
    HolderSleepsUnseen,
    /// A Finish does not mark its line.
    LeavesWithoutMarker,
    /// The Finish of a waiter does not mark its line.
    CancelMarksNobody,
    /// A Finish does not mark its line, although an entrant was suspended since it looked.
    LeavesUnchecked,
    /// The entrants that are awake do not count when waiters are admitted.
    AwakeHolderUncounted,
    /// A waiter is admitted although the limits have changed since the engine looked.
    AdmissionIgnoresRelease,
    /// The marker of a line is deleted although it was written again since it was read.
    LineUnmarkedUnconditionally,
    /// The object of a line is deleted while entrants are suspended.
    LineDeletedEarly,
    /// A waiter is admitted although the pace has changed since it was read.
    PaceUnchecked,
    /// A waiter is admitted when the engine's clock says so.
    AdmissionByEngineClock,
    /// The pace of a line is deleted before the next start is allowed.
    PaceDeletedEarly,
    /// A stored value is deleted while the record that will name it is still on its way to the log.
    OrphanDeletedAtOnce,
    /// A late write brings a deleted value back, because the tombstone is collected.
    TombstoneForgotten,
    /// A checkpoint is made before an operation that needs no step.
    CheckpointAnywhere,
    /// A checkpoint is made before a call, although not every attempt makes a step there.
    CheckpointBeforeCall,
    /// A checkpoint is made while a callee is under way.
    CheckpointBesideCallee,
    /// A root makes no marker, although one is due and there can be no checkpoint.
    MarkerLeftOut,
    /// A transaction forgets what its body has read, although the checkpoint before the transaction was not
    /// made.
    BodyForgotten,
    /// A checkpoint is replaced by a later one, although the next operation may need no step.
    RenewedAnywhere,
    /// After a checkpoint, log-free reads from before it are made again.
    HistoryWithoutReads,
    /// After a checkpoint, times from before it are taken again.
    HistoryWithoutTimes,
    /// After a checkpoint, callees from before it are run again.
    HistoryWithoutCalls,
    /// After a checkpoint, log-free writes from before it are made again.
    HistoryWrittenAgain,
    /// The names of callees and of detached roots follow from the present run, and not from the first one.
    NamesFollowRun,
    /// A table is converted while roots that began before its change still run.
    NotDrained,
    /// A converted value gets into the log, although the object was written meanwhile.
    ImportOverWrite,
    /// A converted value gets into the log, although that change of the table is over and another one has
    /// begun.
    ImportForAnother,
    /// While a table changes its protocol, a read does not copy a value that only the log has into the cell.
    ReadNotPut,
    /// A value is not converted if only the object's base has it.
    BaseNotConverted,
    /// While a table changes its protocol, an attempt that replays a write does not put the value into the
    /// cell again.
    ReplayNotPut,
    /// While a table changes its protocol, a deleted value comes back from where the new protocol keeps it.
    OtherPlaceCounts,
    /// The place that a table has left is emptied while roots still use it.
    EmptiedEarly,
    /// The record that empties the old place of an object gets into the log during the next switch.
    EmptiedInNextSwitch,
    /// During the next switch, a read takes the record that has emptied a place for a deletion.
    EmptiedIsRead,
    /// A cell is not converted, because the record that has emptied the log's place is newer.
    EmptiedNotConverted,
    /// A converted value has a lower rank than the tombstone that has emptied its cell.
    ConvertedBelowEmptied,
    /// The transactions that wait do not learn that a reservation has ended.
    ReservationNotHandedOn,
    /// A transaction reserves an object that another one has reserved.
    ReservationsOverlap,
    /// The reservation of a holder that hangs lasts for ever.
    ReservationWithoutEnd,
    /// The claims of other engines are ignored.
    ClaimIgnored,
    /// The record of a checked write has no condition.
    WriteUnchecked,
    /// The same in a batch.
    BatchedWriteUnchecked,
    /// A transaction overwrites an object that its instance has read before, whatever has happened to it.
    CommitOverwritesRead,
    /// A write of the instance itself counts as a change of what it has read.
    OwnWriteIsChange,
    /// An object counts as unchanged if the log has forgotten its deletion.
    ForgottenDeletionIsNoChange,
    /// A write is refused without a step.
    ConflictUnlogged,
    /// A callee does not know what its callers have read.
    ReadsNotHandedDown,
    /// A caller does not learn what its callee has read and written.
    ReadsNotReturned,
    /// The Finish of a callee does not say what that has read.
    FinishWithoutReads,
    /// A checkpoint does not carry the read set over.
    HistoryWithoutReadSet,
    /// A stretch is made anew although the instance has had an effect in it.
    RereadOverEffect,
    /// A stretch is made anew while a callee of it runs.
    RereadBesideCallee,
    /// A replay reads anew from its next look on, whichever stretch the record names.
    RereadAnywhere,
    /// An attempt that has read at the old cursor takes the record of one that has read anew for its own.
    RereadAdopted,
    /// The first record of a root that has begun unconfirmed has no conditions for its reads.
    InitUnconfirmed,
    /// Such a root calls a function.
    UnconfirmedCalls,
    /// Such a root answers whatever it has read.
    AnswerUnconfirmed,
}

#[cfg(any(test, feature = "mutants"))]
thread_local! {
    static BROKEN: Cell<Option<Broken>> = const { Cell::new(None) };
}

/// Breaks a rule on this thread. With `None`, no rule is broken any more.
#[cfg(any(test, feature = "mutants"))]
pub fn set(rule: Option<Broken>) {
    BROKEN.with(|broken| broken.set(rule));
}

/// Whether this rule is broken on this thread.
#[cfg(any(test, feature = "mutants"))]
pub(crate) fn is(rule: Broken) -> bool {
    BROKEN.with(Cell::get) == Some(rule)
}

/// Whether this rule is broken. Outside the tests, it never is.
#[cfg(not(any(test, feature = "mutants")))]
pub(crate) const fn is(_: Broken) -> bool {
    false
}

/// Whether any rule is broken on this thread.
#[cfg(any(test, feature = "mutants"))]
pub(crate) fn is_any() -> bool {
    BROKEN.with(Cell::get).is_some()
}

/// Whether any rule is broken. Outside the tests, none is.
#[cfg(not(any(test, feature = "mutants")))]
pub(crate) const fn is_any() -> bool {
    false
}

/// Asserts that a rule holds, in tests and in the simulator. A planted bug switches the assertion off, so
/// tests have to find it by its effects.
///
/// A released engine asserts nothing here. A root that ended its engine would end each heir, too.
macro_rules! assert_rule {
    ($holds:expr, $rule:literal) => {
        if cfg!(any(test, feature = "assertions")) {
            assert!($holds || crate::broken::is_any(), $rule)
        }
    };
}

macro_rules! broken {
    ($rule:ident) => {
        crate::broken::is(crate::broken::Broken::$rule)
    };
}

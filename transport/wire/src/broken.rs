//! Rules that tests break on purpose, to prove that the simulator or another test notices such a mistake.
//!
//! `broken!(Rule)` asks whether a rule is broken. In production builds, the answer is the constant `false`.
//! With the feature `mutants`, one rule can be broken on one thread. The rules of the protocols have a list
//! of their own, in `halfmoon-protocol`.

#[cfg(feature = "mutants")]
use std::cell::Cell;

macro_rules! rules {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// A rule that a test can break. The comment of each variant describes the bug that this plants.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Broken {
            $($(#[doc = $doc])* $name,)*
        }

        impl Broken {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

rules! {
    /// A storage node writes the watermark of an epoch into the word that is meant for another epoch.
    OldEpochWatermark,
    /// A storage node that has promised a new epoch assumes that its own log equals the log of that epoch,
    /// without comparing the two.
    OwnLengthAfterSeal,
    /// A storage node promises a new epoch while writes of the old one are under way. It goes on sending
    /// watermarks of the old epoch until the new sequencer welcomes it.
    FlushAfterSeal,
    /// A storage node that has promised an epoch still accepts records from the sequencer of the epoch
    /// before.
    OldEpochAccepted,
    /// A promise is kept in memory only.
    SealNotPersisted,
    /// A recovery takes the longest log, whatever the epoch of its last record.
    LongestLog,
    /// A recovery goes on with the answer of one storage node, and does not wait for a quorum.
    RecoveryWithoutQuorum,
    /// A recovery asks the newest members only, although the change to them is not committed.
    MembersSwappedAtOnce,
    /// The log that a recovery has chosen counts as committed before it is on a quorum.
    SuffixNotReplicated,
    /// A record counts as committed once one storage node has flushed it.
    CommittedByOne,
    /// The watermark of a storage node includes records that are not flushed yet.
    WatermarkBeforeFlush,
    /// A write to the disk counts as done before it is durable.
    WriteNotDurable,
    /// A flush that failed counts as done.
    FailedFlushCounts,
    /// A batch is accepted although its checksum does not match.
    TornBatchAccepted,
    /// An engine that enters an epoch keeps the records that it held back.
    HeldBackKept,
    /// An engine goes on following a forwarder that lags behind the committed log.
    LaggingForwarderKept,
    /// An engine that has lost its forwarder does not follow the sequencer again.
    ForwarderNotReplaced,
    /// A forwarder runs its tasks before its followers have their records.
    TasksDelayForwarding,
    /// A forwarder runs no tasks for as long as records come.
    ForwardingStarvesTasks,
    /// The sequencer takes every append for a duplicate whose id is not above the highest one that it has
    /// from that engine.
    DedupByHighest,
    /// The sequencer forgets which appends are in its window.
    DedupForgets,
    /// An engine sends again only those appends whose ids are above the highest of its ids in the log.
    ResubmitsAboveHighest,
    /// An engine treats the refusal of an append as final, although the epoch of that sequencer is over.
    VerdictOutlivesEpoch,
    /// An append that has lost a conflict is answered before the winner's record is committed.
    LoserBeforeWinner,
    /// The condition that a tag has no record after a position is not checked.
    NothingAfterUnchecked,
    /// The condition on the length of a tag is not checked.
    LengthUnchecked,
    /// An engine incarnation that was evicted goes on appending.
    EvictedAppends,
    /// An evicted engine that comes back is admitted, although the record of its eviction may be trimmed.
    EvictedReturns,
    /// An append of a root that started below the safe point is ordered.
    BelowSafePoint,
    /// An engine tells the sequencer that it needs nothing of the log, although it has unfinished roots.
    RootsNotReported,
    /// The report of an evicted engine is dropped before its heir has taken over its roots.
    HeirNotAwaited,
    /// The roots of an evicted engine get several heirs although not all nodes understand that.
    SeveralHeirsTooEarly,
    /// The active version of the cluster changes to a lower one.
    VersionFalls,
    /// The length of a tag is the number of its records that are not trimmed.
    LengthIsACount,
    /// The places of a tag begin again at 0 while some of its records are still in the log.
    TagBeginsAnewEarly,
    /// The start of the log moves once a single member has folded the log up to there.
    FoldedByOne,
    /// The sequencer reports a start of the log before the record that sets it is committed.
    StartUncommitted,
    /// The sequencer reports the end of the log without asking storage nodes whether its epoch is over.
    TailUnconfirmed,
    /// A standby that misses the active sequencer takes over, whatever the members say.
    TakeoverUnasked,
    /// A standby takes over once one member has lost the active sequencer.
    OneMemberDeposes,
    /// A standby counts the answer of a member, however old it is.
    OldAnswerCounts,
    /// A member of an earlier release counts as if it heard the active sequencer.
    OldMemberObjects,
    /// A sequencer that no quorum answers goes on with its heartbeats.
    NeverGivesWay,
    /// If two nodes have different values of a cell, the newer one is returned without being written back.
    CellNotWrittenBack,
    /// A cell is read from one node.
    CellFromOne,
    /// A write to the state store ends when one node has it.
    PutOnOne,
    /// A member that copies the state answers reads before it has all of the state.
    ReadsBeforeWhole,
    /// A new member copies the state from one node.
    CopiedFromOne,
    /// A new member copies the state from members only, and not from the node that it has replaced.
    ReplacedForgotten,
    /// A member is removed, and those that stay do not refill their state.
    RemovedWithoutRefill,
    /// The number of members changes while a member copies or refills the state.
    ResizedUnsettled,
    /// A refill counts although it began before a member was removed.
    EarlierRefillCounts,
    /// With an even number of members, a refill compares with one member too few.
    RefilledFromTooFew,
    /// While members refill after a removal, a copy or a backup takes no more sources than usual.
    UsualSourcesAfterRemoval,
    /// The refills after a removal count as done while one member too many lacks one.
    RefillsEndEarly,
    /// A node shows others its state before its embedded database has every write that the node has
    /// acknowledged.
    ScanMissesOverlay,
    /// A storage node whose log has no epoch in common with the sequencer's keeps the records of which it
    /// does not know whether they are committed.
    UnknownRecordsKept,
    /// A member deletes a tombstone while an older value is on its way from another member.
    TombstoneDeletedDuringRefill,
    /// A member reports that it has copied the state before the copy is durable.
    CopiedBeforeDurable,
    /// A copy gets a bookmark before the embedded database has the values up to there.
    BookmarkBeforeValues,
    /// A copy goes on from its bookmark although the embedded database has lost writes.
    BookmarkOutlivesLoss,
    /// A copy that goes on from its bookmark forgets how little was folded into its first keys.
    BookmarkForgetsFolded,
    /// A source of a copy confirms the entries of another one if it has the same keys.
    DigestLacksValues,
    /// A copy takes an older cell in the place of one that does not read back.
    OlderValueFillsHole,
    /// A copy passes over writes of engines that a source cannot read, although no other one has them.
    HoleInWritesPassed,
    /// A copy counts as folded as far as a source that cannot read the bases.
    HoleCountsAsFolded,
    /// A copy waits for a damaged value, although an engine has written that to the new member, too.
    OwnValueFillsNoHole,
    /// Garbage collection rests in an idle cluster, although a copy may wait for it.
    IdleLogHoldsCopy,
    /// The time of an idle log stands still, so that no idempotency key expires.
    IdleLogHoldsKeys,
    /// An idle log gets safe points for ever, although they are not folded.
    IdleLogGrows,
    /// An engine keeps its calls, although its own cut link leaves it too few working state stores.
    CutEngineKeepsCalls,
    /// An engine that commits is content with a sequencer that learns of no commit.
    DeafSequencerStays,
    /// A member frees the room of its old store while its copy depends on that.
    NeededOldStoreFreed,
    /// A range of the state store still counts as empty after a key was written into it.
    GapOutlivesWrite,
    /// A scan notes a range as empty although a key was written into it meanwhile.
    GapMissesWrite,
    /// A function gets the timestamp at its cursor, even if the log's time has gone back since it began.
    TimeGoesBack,
    /// A storage node folds all that is committed, and not only what lies below the safe point.
    FoldedPastSafePoint,
    /// A storage node reports that it has folded the log before that is durable.
    FoldedBeforeDurable,
    /// A storage node returns an object's base before it has folded the log up to where the reader's index
    /// begins.
    BaseNotFolded,
    /// A base is used although it is newer than the reader's cursor.
    BaseNewerThanCursor,
    /// An object counts as absent if the value that it had at the reader's cursor is not kept any more.
    TooOldIsAbsent,
    /// A storage node keeps a base in memory that a fold has replaced.
    OldBaseCached,
    /// A storage node caches what a read has found, although a write has overtaken the read.
    OvertakenReadCached,
    /// A storage node answers with what a read has found, although an earlier write has reached the embedded
    /// database only during the read.
    MovedWriteMissed,
    /// A stored value is deleted as soon as nothing names it, although a record that names it may still come.
    ValueDeletedEarly,
    /// A storage node forgets that an object was deleted before every member has folded the deletion.
    DeletionForgotten,
    /// The tombstone of a cell is deleted although an older value may still come.
    TombstoneDeletedEarly,
    /// A storage node accepts a write to a cell although the root that made the write has ended.
    LateCellTaken,
    /// The tombstone of a cell is deleted once a quorum has it, and not every member.
    TombstoneOnQuorum,
    /// A storage node serves from a directory that is behind its disk mark.
    OldDiskTrusted,
    /// A directory counts as new enough if its logs are long enough, although a copy of it has served since.
    ForkedDiskTrusted,
    /// A storage node starts without asking whether its last process still runs elsewhere.
    TwinNotAsked,
    /// A storage node goes on although a later process with its number has the disk mark.
    EarlierTwinStays,
    /// A sequencer goes on counting a storage node although a later process has the disk mark.
    EarlierTwinCounts,
    /// An engine goes on using a storage node although a later process has the disk mark.
    EarlierTwinUsed,
    /// A sequencer goes on although another one with its number has answered.
    SequencerTwinStays,
    /// A sequencer welcomes a storage node that has less of the log than it has reported before.
    ShrunkLogTrusted,
    /// Tombstones are deleted because of a fold that the disk mark of a member does not cover.
    UnmarkedFoldCounts,
    /// A storage node cuts records that it knows to be committed, if a sequencer's log lacks them.
    CommittedRecordsCut,
    /// A sequencer counts a promise that another sequencer with the same epoch has got.
    UsedEpochBegun,
    /// Storage nodes do not keep the result of a root when its records are trimmed.
    ResultForgotten,
    /// An engine keeps its lease for as long as it reports, even if it is stuck.
    StuckEngineStays,
    /// A stuck engine is evicted although no other engine is fit.
    SharedTroubleEvicts,
    /// An engine that is stuck again and again never gets more time.
    SlowEngineAlwaysEvicted,
    /// An engine with a trouble inherits, although others have none.
    UnfitEngineInherits,
    /// An engine with a trouble of its own goes on taking calls, and waking roots.
    UnfitEngineTakesWork,
    /// An engine's own trouble counts as a failure of the function.
    OwnTroubleIsFailure,
    /// A sequencer stays active although no engine works with it.
    DesertedSequencerStays,
    /// A standby takes over for one stranded engine, although others work.
    StrandedEngineDeposes,
    /// The status names no node whose lane is up.
    StandstillUnnamed,
    /// A storage node deletes an expired result before every member has folded the end of its root.
    ResultDeletedEarly,
    /// A member that has copied the Init of a root gives it the end of an earlier root with the same id.
    EndOfEarlierRootKept,
    /// A fold replaces an expired result, and its note keeps the stamp. So the new result is deleted unread.
    StampOutlivesResult,
    /// A result is deleted unread, although the stamp of its note is of another node, or of an earlier start.
    ForeignStampTrusted,
    /// A storage node still trusts the stamps of its notes after it has copied a result.
    StampTrustedAfterCopy,
    /// A fold writes a base unread, although the store may have a newer one.
    NewerBaseUnread,
    /// A fold writes a base unread, although the old one may name a stored value.
    NamingBaseUnread,
    /// A storage node forgets the positions of the bases that it has copied.
    CopiedBaseForgotten,
    /// A note lies in another part of the state store than its subject.
    NoteInOtherPart,
    /// What suspended roots may run lies in other parts of the state store than the binaries.
    NeedInOtherPart,
    /// A part of the state store takes the slices of a fold in the wrong order.
    SlicesOutOfOrder,
    /// A state store counts what its most advanced part has durably.
    FurthestPartCounts,
    /// A merge of table files passes over a level that another merge is filling.
    MergePassesMerge,
    /// A merge claims no room for the long values that it writes again.
    LongValuesUnclaimed,
    /// The files of a merge that has found no room stay on the disk.
    UnfinishedFilesKept,
    /// A merge goes on after another one has failed, so the files of that one cannot be deleted.
    MergeOutlastsFailure,
    /// A file that a merge has replaced is deleted with the unfinished ones, although a reader needs it.
    ReplacedFileUnfinished,
    /// The files of a failed merge are deleted, although the list on the disk has them.
    ListedFileUnfinished,
    /// A node ends if its database has failed on a full disk, and the disk has room again.
    FullDiskForgotten,
    /// A storage node keeps no room for the merge that frees deleted values.
    NoRoomKeptForMerge,
    /// Engines refuse growth although a quorum has room.
    OneFullMemberRefuses,
    /// A segment with large values is freed although a reader may still follow a pointer into it.
    SegmentFreedUnderReader,
    /// Such a segment is freed before the removal of its last pointer is durable.
    SegmentFreedBeforeFlush,
    /// A large value moves out of its segment although its key was written in the meantime.
    MoveUndoesWrite,
    /// A damaged value is replaced by whatever another member has under its key.
    MendTakesAnyValue,
    /// The embedded database reports writes as durable that are still in its memory.
    PersistedInMemory,
    /// Only the first piece of a large value counts towards the use of its segment.
    UseCountedTooLow,
    /// A member that has copied the state skips records when it goes on folding. It takes the position that
    /// its source had folded to at the end of a read, and not at the beginning.
    CopyFoldedTooFar,
    /// A function's binary is deleted although a deployed function uses it.
    UsedBinaryDeleted,
    /// A binary that no deployed function uses any more is deleted, although a root that goes on from a
    /// checkpoint may still run it.
    BinaryOfCheckpointDeleted,
    /// A binary is deleted for a note from the time in which functions still used it.
    OldNoteDeletesBinary,
    /// A binary is deleted although it was stored again meanwhile, to be deployed again.
    BinaryPutForgotten,
    /// A deployment gets into the log although storage nodes may have deleted its binary by then.
    DeploymentTooLate,
    /// A function has the reach of its latest deployment, and not of the one that its root sees.
    ReachOfLatestDeployment,
    /// The walls between namespaces are raised while engines of an older release may run.
    WallsBeforeUpgrade,
    /// A root that begins anew runs the binary that was deployed when its request came.
    OldBinaryAsked,
    /// A root that keeps failing is given up, although it has had effects.
    GivenUpWithEffects,
    /// An attempt that an outage has cut short counts as a failure of the function.
    OutageIsFailure,
    /// A root is parked or given up, although another engine has ended it meanwhile.
    FinishUnnoticed,
    /// A cancelled root makes no pause after an outage.
    CancelEndsPause,
    /// A function makes a side effect without first asking whether its result is recorded, and the engine
    /// does not make up for that. Another attempt does ask, so the answers in a checkpoint do not match its
    /// operations.
    UnaskedEffect,
    /// An engine keeps a secret in its cache, although the record of a change may have been trimmed.
    TrimmedChangeMissed,
    /// The sequencer orders an append before the time that the append names.
    NotBeforeUnchecked,
    /// A binary is deleted although a suspended root may run it.
    BinaryOfSleeperDeleted,
    /// A woken root reads again, instead of taking the answers from its journal.
    ReplayReadsAgain,
    /// A woken root writes again what its journal has already.
    ReplayWritesAgain,
    /// A woken root uses tables under the protocols that they had when it first began.
    OldProtocolAfterWake,
    /// An engine deletes a mark, and only then wakes the roots that watch the object.
    UnmarkBeforeWake,
    /// A list of the wait table leaves out the writes that are not folded yet.
    ListOnlyBases,
    /// The first scan of a table does not look at the records from before it.
    ScanOnlyNewRecords,
    /// A scan takes a cell for a key although another node of the quorum has its tombstone.
    ScanTrustsOneNode,
    /// An export leaves out the objects that were deleted after it began.
    SnapshotMissesDeleted,
    /// An export goes on although the safe point has passed its position.
    SnapshotUnchecked,
    /// During a switch, a write from outside goes to the old place only.
    OutsideIgnoresSwitch,
    /// A parent ends without deleting the objects of its children.
    ChildrenNotForgotten,
    /// A schedule starts a run while its last one is suspended.
    RunsOverlap,
    /// A schedule is planned anew if its time is a day later than the one that an engine expects.
    PlanByEngineClock,
    /// A schedule that is planned anew forgets which times have run.
    TimesForgotten,
    /// A run of a schedule gets a new seed each time that it is planned.
    ScheduleSeedDrawn,
    /// A child or a spawned root sees the functions that are deployed when it begins.
    DetachedSeesNewest,
    /// A binary is deleted although a detached root may call its functions.
    BinaryOfLineageDeleted,
    /// The names of a woken root's callees are counted from the Wake on.
    ReplayedCallsUncounted,
    /// The guard of an adoption does not pass on to the roots that a call or a schedule starts.
    GuardNotInherited,
    /// A root whose function has no room keeps the mark that should wake it.
    MarkWaitsForRoom,
    /// An engine deletes the key of a ready root without waking it.
    ReadyNotWoken,
    /// A suspended root does not keep the secrets that it has read.
    SecretNotKept,
    /// The request of a webhook joins a root as soon as any run of it has an Init.
    JoinsOtherRun,
    /// A webhook frees its key although it has written something.
    KeyFreedAfterEffect,
    /// A repeated request fails before it has found its call, and that counts as a failure of the call.
    RepeatFailsForCall,
    /// A caller is told that its root goes on, although the log has no Init.
    RunningWithoutInit,
    /// A woken root earns tokens of its function's retry budget although it has failed again.
    FailureRewarded,
    /// A function still counts as failing after one of its attempts has succeeded.
    StreakOutlastsSuccess,
    /// A failed root is suspended with the journal of its last attempt, although an earlier one got further.
    JournalOfLastAttempt,
    /// A failed root is suspended although a write is missing from its journal, and may have taken effect.
    JournalLacksWrite,
    /// A journal keeps the writes of a batch that the log may not have.
    JournalHasLostBatch,
    /// An heir suspends a failed root, although it has not seen the attempts of the evicted engine.
    HeirSuspends,
    /// An engine attempts the run of another one without saying so.
    RivalUnannounced,
    /// A rival sends a side effect, although another engine has its root.
    RivalSendsEffect,
    /// An attempt sends a side effect on a Try that an earlier attempt has appended.
    SentWithoutOwnTry,
    /// A root is suspended without the tries of its side effects.
    TriesNotCarried,
    /// A callee is attempted as often as its root may be.
    CalleeLimitsIgnored,
    /// A failed attempt ends at once, and with it the side effects of its other callees.
    CalleesNotAwaited,
    /// A cancelled call sends a side effect again that an earlier attempt may have sent.
    CancelSendsAgain,
    /// A cancel reaches an undo call.
    UndoNotShielded,
    /// A call that was begun goes on as its function is declared now.
    DeclarationDecides,
    /// Only journals say how a call was begun, so an heir does not know.
    LogForgetsKind,
    /// A parent is told of a cancel before the child that it joins has ended.
    ParentToldFirst,
    /// A child runs although its parent was cancelled before.
    CancelStartsChild,
    /// A child that fails after the end of its parent is not listed.
    OrphanUnlisted,
    /// A cancel reaches an undo call that is a child.
    UndoChildNotShielded,
    /// The limits of a call hold for its undo calls, too.
    UndoInheritsLimits,
    /// Another version gets the results of calls that had other inputs.
    InputsNotCompared,
    /// A suspended root forgets the inputs of its calls.
    InputsNotCarried,
    /// A loop is not told of a cancel at the end of its round.
    RoundNotTold,
    /// A root moves to the end of the log without its side effects that run.
    FlightDropped,
    /// An heir takes its journals to be whole if the root waits for a pinned callee, whatever the others do.
    OnePinIsEnough,
    /// The error of a side effect that is given up does not say that it may have happened.
    GivenUpIsFailure,
    /// The limits of a call do not hold for the side effects below it.
    LimitsNotInherited,
    /// A healthy call is told of a cancel at any side effect.
    CancelAtAnyEffect,
    /// A cancel stops a side effect that runs, although it has no time limit of its own.
    CancelStopsEveryEffect,
    /// A function is stopped wherever its last attempt has failed, although an earlier one has come further.
    StoppedAnywhere,
    /// A function is stopped although an earlier attempt may have sent a side effect at that place.
    StoppedAfterSending,
    /// A root is suspended without saying that a side effect may have been sent.
    SendingNotCarried,
    /// An attempt that does not fail again goes on where its function is stopped.
    StopPassed,
    /// A function that is stopped makes the undo calls that the present attempt has noted.
    StopWithOwnUndos,
    /// The replay of a function waits for the place that its own side effect has.
    FlightTakesPlace,
    /// A read that is logged counts as progress, so failures count anew.
    ReadIsProgress,
    /// A round begins without a request to cancel that was not told.
    RoundForgetsCancel,
    /// A spawned root sees the deployment of its spawner, so a loop of them never gets new code.
    SpawnKeepsDeployment,
    /// The seed and the names of a spawned root follow from its key.
    KeyNamesCall,
    /// A root moves although no side effect of it runs, so a callee that computes for long never ends.
    MovedWithoutFlight,
    /// A failed root is suspended without the journals of its callees.
    CalleeJournalsForgotten,
    /// A lane comes up with a node of another cluster whose certificate the same authority has signed.
    OtherClusterTrusted,
    /// A peer may claim to be a node that its certificate does not name.
    OtherNodeTrusted,
    /// A storage node takes a *view* of its state, a snapshot for a backup, before its embedded database has
    /// every write that the node has accepted.
    ViewMissesWrites,
    /// A view of the state also has writes that a storage node has accepted after the view was asked for.
    ViewHasLaterWrites,
    /// A storage node folds the log further while a view of its state waits for its writes.
    ViewFoldedFurther,
    /// A backup has more of the log than a storage node had when it took its view.
    CutBeyondViews,
    /// A backup has writes of engines that knew more of the log than the backup has.
    CutBeforeWrites,
    /// An engine exports the last write of an object, although a running call may need an earlier one.
    ExportBeyondSafePoint,
    /// An engine exports the bases of a storage node that has not folded the log up to its start.
    ExportFromLaggingNode,
    /// An object is evicted before its row is durable.
    EvictedBeforePut,
    /// An object is evicted although it was written after the exported base.
    EvictedAfterWrite,
    /// A deletion in an external table is an ordinary one, and so looks like an eviction.
    DeletionNotExported,
    /// A scan of an external table asks the store first, and then the cluster.
    StoreListedFirst,
    /// A reader takes a row that is newer than its cursor.
    RowNewerThanCursor,
    /// A store takes a put whatever its rank is.
    RowRankIgnored,
    /// A store takes a put that is dated below the floor.
    RowBelowFloor,
    /// The floor of a table with cells passes the safe point.
    FloorBeyondSafePoint,
    /// A store takes the requests of any cluster.
    OwnerUnchecked,
    /// A restored cluster uses what it has of an external table, until the store refuses a request.
    RestoredUsesTable,
    /// An adoption leaves the restored values in the cluster.
    AdoptedUndrained,
    /// An adoption exports a value that is below the floor.
    DrainedBelowFloor,
    /// A base that an adoption has evicted is exported in the new era.
    RestoredBaseExported,
    /// A store is adopted although it lacks objects that were evicted.
    OlderStoreAdopted,
    /// A call from before an adoption goes on using the table.
    CallOutlivesAdoption,
    /// A store is used although it lacks the export that the log has noted.
    GoneBackUnnoticed,
    /// The puts of cells are followed by no export, so the log notes nothing of them.
    CellsUncounted,
    /// An export is noted although a later one has begun, which may go to a standby.
    OvertakenExportNoted,
    /// A store counts its exports, so two copies of it can have the same number with different rows.
    ExportsCounted,
    /// A store answers for a table whose rows are still being restored.
    HeaderVouchesAlone,
    /// Any answer of a store ends the refusal of a table, even if it has come from one shard.
    AnyAnswerLifts,
    /// An engine keeps the rows that it has read before it noticed that their store has gone back.
    CachedRowOutlivesRefusal,
    /// An engine begins an export while that of another engine is under way.
    ExportInterrupts,
    /// A put only reads its gate, so it does not conflict with a transfer or a prune.
    GateOnlyRead,
    /// The number of an export rises although a part of it has left no receipt.
    ReceiptUnchecked,
    /// A commit in a store waits only for the primary.
    CommitWithoutMajority,
    /// A table is refused because of a snapshot that is merely stale.
    StaleSnapshotRefuses,
    /// An engine keeps a cached row although a record writes or evicts its object.
    CachedRowOutlivesWrite,
    /// An engine keeps a cached row although its table is adopted.
    CachedRowOutlivesAdoption,
    /// An engine keeps a cached base although a record writes its object.
    CacheMissesWrite,
    /// An engine caches a base although its index has a later write.
    WrittenBaseCached,
    /// An engine caches a base although its object was written while the base was fetched.
    OvertakenBaseCached,
    /// A reader gets a cached base that is newer than its cursor.
    CacheIgnoresCursor,
    /// A put that was never sent to its store keeps its root from being suspended.
    UnsentIsUnknown,
    /// A put that may have reached its store counts as not made.
    SentIsWithdrawn,
    /// A put that was never sent stays among the unfinished ones, and is sent when its root is suspended.
    UnsentPutKept,
    /// A caller is told of a cancel before its callee has ended.
    CallerToldFirst,
    /// Any engine may wake a root that has just moved, and send its side effects again.
    MovedRootIsDue,
    /// An instance counts as pinned wherever it stands.
    AnyStepPins,
    /// A root moves although the log has a step beyond its journal.
    MovesBehindLog,
    /// A token that may call functions may cancel calls, too.
    InvokeAllowsCancel,
    /// A function gets no requests if others have taken all beds.
    NoOwnBeds,
    /// A root that waits for a seat takes one, whatever the share of its function is.
    QueuedTakesAnySeat,
    /// An engine's filter of kept results lacks the roots whose Inits it has applied.
    FilterMissesInit,
    /// That filter answers for roots that the state store has not listed yet.
    FilterAnswersEarly,
    /// That filter is filled from a node that has not folded all earlier records.
    FilterFromLaggingNode,
    /// That filter goes on although its engine has skipped records.
    FilterIgnoresGap,
    /// That filter takes a list that was asked for before it began anew.
    FilterTakesOldList,
    /// A shard of that filter is renewed without the roots that only the log has.
    FilterForgetsRecent,
    /// A shard lacks the roots that begin while it is renewed.
    RenewalMissesInit,
    /// A result lapses although it names stored values, which then get no notes.
    NamingResultLapses,
    /// A fold writes an Init that a Finish repeats over the first one.
    FirstInitUnread,
    /// A fold replaces a result unread, although that may have a note.
    NotedResultUnread,
    /// A packed result lacks a fingerprint that does not follow from its input.
    FingerprintNotPacked,
    /// A new result counts as lapsed, because the clock was ahead before.
    NewResultLapses,
    /// A merge drops a lapsed result without a trace, so that its Init comes back.
    LapseUncoversInit,
    /// A store forgets in a crash which results have lapsed.
    LapseNotWritten,
    /// An answer that has waited for that to a commit is never sent.
    HeldAnswerLost,
    /// An answer waits although no commit follows.
    AnswerHeldWithoutCommit,
    /// A new request takes the worker that was assigned to another one.
    ForeignAssignmentTaken,
    /// A client's request gets a seat although its function has no memory.
    AdmittedWithoutMemory,
    /// A root from the log gets a seat although its function has no memory.
    QueuedWithoutMemory,
    /// A result that its client has yet to read does not count as memory.
    AnswerUncounted,
    /// A call without key, effect or client begins.
    AbandonedCallBegins,
    /// Requests are let in although the clients of their function give up.
    CrowdAdmitted,
    /// A client that has left is not counted if its call is dropped before the next survey.
    DroppedClientUncounted,
    /// A call whose client has gone gets a worker before those whose clients wait.
    DesertedCallGoesFirst,
    /// A function under a rate starts at once, however long it has waited for its worker.
    LateStartUnpaid,
    /// New limits of a queue apply only at the next call or end of each key.
    NewLimitsUnseen,
    /// The marks of the lines of all queues have one page.
    MarksShareOnePage,
    /// A worker is killed for one invocation while others there make side effects.
    SendingNeighboursKilled,
    /// A function that has closed a worker goes on sharing workers with others.
    SpoilerSharesWorkers,
    /// A repeated attempt does not count towards the rate of its queue.
    RetryIgnoresRate,
    /// A root that is cancelled by force ends only if its steps can be replayed.
    ForceReplays,
    /// A root that is cancelled by force ends only if all of its records can be read.
    ForceNeedsStart,
    /// A cancel does not end a child whose function is removed.
    CancelNeedsFunction,
    /// A request to cancel takes a root that is in doubt off the list.
    CancelDismissesDoubt,
    /// A root whose function passes its cancel on counts as failed.
    CancelledIsFailed,
    /// A list lacks the roots that are suspended or woken while it is made.
    ListMissesWoken,
    /// A cancel of many may end the holders of a line before its waiters.
    HoldersCancelledFirst,
    /// A release changes the keys of a queue that has calls.
    ReleaseSplitsKey,
    /// The binary of a removed function counts as unused while its calls wait in a queue.
    BinaryOfWaiterDropped,
    /// A root that old code starts enters the line that its key had under that code.
    SpawnedIntoOldLine,
    /// Delayed starts that are overdue enter their line in any order.
    EntriesInAnyOrder,
    /// An attempt that only makes undo calls waits for the rate of its queue.
    UndoWaitsForRate,
    /// An attempt that may only undo sends any side effect without waiting for its rate.
    DebtUnpaid,
    /// A child may enter the line of an ancestor above its parent.
    AncestorsForgotten,
    /// A choice of a version does not tell an heir which calls and spawns were made.
    ChoiceWithoutStarts,
    /// An attempt makes further calls and spawns after another version was chosen.
    OutdatedAttemptGoesOn,
    /// The calls of a root that an earlier release has suspended may get any inputs.
    NoRehearsal,
    /// A call whose input is not known may get any input from another version.
    UnknownInputPasses,
    /// A step in the log answers another version, whatever that asks.
    QuestionNotLogged,
    /// A suspended root forgets the questions of its steps.
    QuestionsNotCarried,
    /// A version has to repeat its own arguments.
    OwnQuestionsCompared,
    /// A replaced version erases the fields that it does not know.
    ReplacedErasesFields,
    /// The current version keeps such fields, too.
    CurrentKeepsFields,
    /// A call ends if another version cannot parse its input.
    UnfitInputEnds,
    /// An error that has to wait for a repair is a result once it is wrapped.
    WrappedErrorEnds,
    /// The refusal of a handle that is not declared is replayed after the repair.
    UndeclaredStaysRefused,
    /// A number that JSON does not have is written as `null`.
    NanWritten,
    /// A hash map is written in its own order.
    MapsUnsorted,
    /// A loop stays outside of the queue that a release has given it.
    RoundSkipsQueue,
    /// A client may call a private function.
    PrivateIsPublic,
    /// A release changes the keys of a queue although a root has entered since its check.
    ReleaseMissesEntry,
    /// A root enters a line although a release has changed the keys since it has found that line.
    EntryMissesRelease,
    /// A suspended root that is cancelled by force ends only if its image can be read.
    ForceNeedsImage,
    /// The join of several calls drops their successes if one of them is cancelled.
    CancelDropsSiblings,
    /// A function that overlooks a cancel among the results of several calls goes on.
    CancelAmongResultsLost,
    /// A function that cannot decode the result of a call fails, and makes its undo calls.
    UnreadableResultUndoes,
    /// The doubt of a call that is not joined is dropped.
    UnjoinedDoubtDropped,
    /// A callee is not told the timeout that its caller has set, so its SQL steps are cut off.
    TimeoutNotPassedOn,
    /// A request to cancel from before a root began cuts its side effects short.
    OldCancelCutsEffect,
}

#[cfg(feature = "mutants")]
thread_local! {
    static BROKEN: Cell<Option<Broken>> = const { Cell::new(None) };
}

/// Breaks a rule on this thread. `None` restores all rules.
#[cfg(feature = "mutants")]
pub fn set(rule: Option<Broken>) {
    BROKEN.with(|broken| broken.set(rule));
}

/// Whether this rule is broken on this thread.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is(rule: Broken) -> bool {
    BROKEN.with(Cell::get) == Some(rule)
}

/// Whether this rule is broken: never in this build.
#[cfg(not(feature = "mutants"))]
#[must_use]
pub const fn is(_: Broken) -> bool {
    false
}

/// Whether a rule of [`broken`](mod@crate::broken) is broken. Only tests break one.
#[macro_export]
macro_rules! broken {
    ($rule:ident) => {
        $crate::broken::is($crate::broken::Broken::$rule)
    };
}

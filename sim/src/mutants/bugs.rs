//! The planted bugs that the simulator has to find. Each is the name of a condition `broken!(Name)`.

/// Most of these show also in runs without functions.
pub(super) const OF_THE_LOG: &[&str] = &[
    // A storage node writes the watermark of an epoch into the word that is meant for another epoch.
    "OldEpochWatermark",
    // A storage node that has promised a new epoch assumes that its own log equals the log of that epoch,
    // without comparing the two.
    "OwnLengthAfterSeal",
    // A storage node promises a new epoch while writes of the old one are under way. It goes on sending
    // watermarks of the old epoch until the new sequencer welcomes it.
    "FlushAfterSeal",
    // A storage node that has promised an epoch still accepts records from the sequencer of the epoch before.
    "OldEpochAccepted",
    // A promise is kept in memory only.
    "SealNotPersisted",
    // A recovery takes the longest log, whatever the epoch of its last record.
    "LongestLog",
    // A recovery goes on with the answer of one storage node, and does not wait for a quorum.
    "RecoveryWithoutQuorum",
    // A recovery asks the newest members only, although the change to them is not committed.
    "MembersSwappedAtOnce",
    // The log that a recovery has chosen counts as committed before it is on a quorum.
    "SuffixNotReplicated",
    // A record counts as committed once one storage node has flushed it.
    "CommittedByOne",
    // The watermark of a storage node includes records that are not flushed yet.
    "WatermarkBeforeFlush",
    // A write to the disk counts as done before it is durable.
    "WriteNotDurable",
    // A flush that failed counts as done.
    "FailedFlushCounts",
    // A batch is accepted although its checksum does not match.
    "TornBatchAccepted",
    // An engine that enters an epoch keeps the records that it held back.
    "HeldBackKept",
    // The sequencer takes every append for a duplicate whose id is not above the highest one that it has from
    // that engine.
    "DedupByHighest",
    // The sequencer forgets which appends are in its window.
    "DedupForgets",
    // An engine sends again only those appends whose ids are above the highest of its ids in the log.
    "ResubmitsAboveHighest",
    // An engine treats the refusal of an append as final, although the epoch of that sequencer is over.
    "VerdictOutlivesEpoch",
    // An append that has lost a conflict is answered before the winner's record is committed.
    "LoserBeforeWinner",
    // The condition that a tag has no record after a position is not checked.
    "NothingAfterUnchecked",
    // The condition on the length of a tag is not checked.
    "LengthUnchecked",
    // An engine incarnation that was evicted goes on appending.
    "EvictedAppends",
    // An append of a root that started below the safe point is ordered.
    "BelowSafePoint",
    // An engine tells the sequencer that it needs nothing of the log, although it has unfinished roots.
    "RootsNotReported",
    // The report of an evicted engine is dropped before its heir has taken over its roots.
    "HeirNotAwaited",
    // The length of a tag is the number of its records that are not trimmed.
    "LengthIsACount",
    // The places of a tag begin again at 0 while some of its records are still in the log.
    "TagBeginsAnewEarly",
    // The start of the log moves once a single member has folded the log up to there.
    "FoldedByOne",
    // The sequencer reports the end of the log without asking storage nodes whether its epoch is over.
    "TailUnconfirmed",
    // If two nodes have different values of a cell, the newer one is returned without being written back.
    "CellNotWrittenBack",
    // A cell is read from one node.
    "CellFromOne",
    // A write to the state store ends when one node has it.
    "PutOnOne",
    // A member that copies the state answers reads before it has all of the state.
    "ReadsBeforeWhole",
    // A new member copies the state from one node.
    "CopiedFromOne",
    // A new member copies the state from members only, and not from the node that it has replaced.
    "ReplacedForgotten",
    // A node shows others its state before its embedded database has every write that the node has
    // acknowledged.
    "ScanMissesOverlay",
    // A member reports that it has copied the state before the copy is durable.
    "CopiedBeforeDurable",
    // A function gets the timestamp at its cursor, even if the log's time has gone back since it began.
    "TimeGoesBack",
    // The sequencer stamps records by its own clock, whatever the clocks of the members show.
    "OwnClockDecides",
    // The time follows the clocks only if a quorum of them shows it within half a second.
    "RoughAgreementIgnored",
    // The time follows the middle clock, however far the clocks are apart.
    "MedianWithoutAgreement",
    // A storage node folds all that is committed, and not only what lies below the safe point.
    "FoldedPastSafePoint",
    // A storage node reports that it has folded the log before that is durable.
    "FoldedBeforeDurable",
    // A storage node returns an object's base before it has folded the log up to where the reader's index
    // begins.
    "BaseNotFolded",
    // A storage node keeps a base in memory that a fold has replaced.
    "OldBaseCached",
    // A stored value is deleted as soon as nothing names it, although a record that names it may still come.
    "ValueDeletedEarly",
    // A storage node forgets that an object was deleted before every member has folded the deletion.
    "DeletionForgotten",
    // The tombstone of a cell is deleted once a quorum has it, and not every member.
    "TombstoneOnQuorum",
    // A storage node serves from a directory that is behind its disk mark.
    "OldDiskTrusted",
    // A running node forgets a mark when the metadata store goes back.
    "LaterMarkForgotten",
    // A directory counts as new enough if its logs are long enough, although a copy of it has served since.
    "ForkedDiskTrusted",
    // A storage node starts without asking whether its last process still runs elsewhere.
    "TwinNotAsked",
    // A storage node goes on although a later process with its number has the disk mark.
    "EarlierTwinStays",
    // A sequencer goes on counting a storage node although a later process has the disk mark.
    "EarlierTwinCounts",
    // An engine goes on using a storage node although a later process has the disk mark.
    "EarlierTwinUsed",
    // A sequencer goes on although another one with its number has answered.
    "SequencerTwinStays",
    // A sequencer welcomes a storage node that has less of the log than it has reported before.
    "ShrunkLogTrusted",
    // Tombstones are deleted because of a fold that the disk mark of a member does not cover.
    "UnmarkedFoldCounts",
    // A storage node cuts records that it knows to be committed, if a sequencer's log lacks them.
    "CommittedRecordsCut",
    // A sequencer counts a promise that another sequencer with the same epoch has got.
    "UsedEpochBegun",
];

/// Most of these show only in runs with functions.
pub(super) const OF_FUNCTIONS: &[&str] = &[
    // A write counts although its object has changed since the call has read it, so an update is lost.
    "WritesUnchecked",
    // A call begins at what its engine has of the log, so it reads old data.
    "CallsReadOldData",
    // A call that comes while a question for the end of the log is under way takes the answer to that.
    "QuestionServesLaterCalls",
    // A suspended root forgets what it has read.
    "ReadsNotCarried",
    // Storage nodes do not keep the result of a root when its records are trimmed.
    "ResultForgotten",
    // An engine keeps its lease for as long as it reports, even if it is stuck.
    "StuckEngineStays",
    // An engine with a trouble of its own goes on taking calls, and waking roots.
    "UnfitEngineTakesWork",
    // An engine's own trouble counts as a failure of the function.
    "OwnTroubleIsFailure",
    // A sequencer stays active although no engine works with it.
    "DesertedSequencerStays",
    // A standby takes over for one stranded engine, although others work.
    "StrandedEngineDeposes",
    // The status names no node whose lane is up.
    "StandstillUnnamed",
    // Each member keeps results for as long as its own setting says.
    "OwnSettingForgets",
    // Results are kept for the shortest time that any member is set to.
    "LowestSettingCounts",
    // A longer time for results holds only for those of later calls.
    "RaiseSparesNoKey",
    // A function's binary is deleted although a deployed function uses it.
    "UsedBinaryDeleted",
    // The sequencer orders an append before the time that the append names.
    "NotBeforeUnchecked",
    // A binary is deleted although a suspended root may run it.
    "BinaryOfSleeperDeleted",
    // A woken root reads again, instead of taking the answers from its journal.
    "ReplayReadsAgain",
    // A woken root writes again what its journal has already.
    "ReplayWritesAgain",
    // A woken root uses tables under the protocols that they had when it first began.
    "OldProtocolAfterWake",
    // A list of the wait table leaves out the writes that are not folded yet.
    "ListOnlyBases",
    // The first scan of a table does not look at the records from before it.
    "ScanOnlyNewRecords",
    // A scan takes a cell for a key although another node of the quorum has its tombstone.
    "ScanTrustsOneNode",
    // An export leaves out the objects that were deleted after it began.
    "SnapshotMissesDeleted",
    // An export goes on although the safe point has passed its position.
    "SnapshotUnchecked",
    // During a switch, a write from outside goes to the old place only.
    "OutsideIgnoresSwitch",
    // A write from outside does not wait for the transactions that have reserved its objects.
    "OutsideSkipsGrant",
    // A parent ends without deleting the objects of its children.
    "ChildrenNotForgotten",
    // A schedule starts a run while its last one is suspended.
    "RunsOverlap",
    // A schedule is planned anew if its time is a day later than the one that an engine expects.
    "PlanByEngineClock",
    // A wait for a length of time is over at once if the time of the log is far from its deadline.
    "TimerEndsEarly",
    // A schedule that is planned anew forgets which times have run.
    "TimesForgotten",
    // A run of a schedule gets a new seed each time that it is planned.
    "ScheduleSeedDrawn",
    // A child or a spawned root sees the functions that are deployed when it begins.
    "DetachedSeesNewest",
    // The names of a woken root's callees are counted from the Wake on.
    "ReplayedCallsUncounted",
    // The guard of an adoption does not pass on to the roots that a call or a schedule starts.
    "GuardNotInherited",
    // A root whose function has no room keeps the mark that should wake it.
    "MarkerWaitsForRoom",
    // An engine deletes the key of a ready root without waking it.
    "ReadyNotWoken",
    // A suspended root does not keep the secrets that it has read.
    "SecretNotKept",
    // The request of a webhook joins a root as soon as any run of it has an Init.
    "JoinsOtherRun",
    // A webhook frees its key although it has written something.
    "KeyFreedAfterEffect",
    // A repeated request fails before it has found its call, and that counts as a failure of the call.
    "RepeatFailsForCall",
    // A caller is told that its root goes on, although the log has no Init.
    "RunningWithoutInit",
    // A failed root is suspended without the journals of its callees.
    "CalleeJournalsForgotten",
    // An engine exports the last write of an object, although a running call may need an earlier one.
    "ExportBeyondSafePoint",
    // An engine exports the bases of a storage node that has not folded the log up to its start.
    "ExportFromLaggingNode",
    // An object is evicted before its row is durable.
    "EvictedBeforePut",
    // An object is evicted although it was written after the exported base.
    "EvictedAfterWrite",
    // A deletion in an external table is an ordinary one, and so looks like an eviction.
    "DeletionNotExported",
    // A store takes a put whatever its rank is.
    "RowRankIgnored",
    // A store takes a put that is dated below the floor.
    "RowBelowFloor",
    // The floor of a table with cells passes the safe point.
    "FloorBeyondSafePoint",
    // A store is used although it lacks the export that the log has noted.
    "GoneBackUnnoticed",
    // The puts of cells are followed by no export, so the log notes nothing of them.
    "CellsUncounted",
    // A store answers for a table whose rows are still being restored.
    "HeaderVouchesAlone",
    // An engine keeps a cached base although a record writes its object.
    "CacheMissesWrite",
    // A reader gets the stored value that the engine keeps for an object, whichever one its record names.
    "OtherStoredValueCached",
    // A base with a patch does not keep its stored value from being deleted.
    "ValueDeletedUnderPatch",
    // A base does not keep its stored patch from being deleted.
    "StoredPatchDeletedEarly",
    // A commit that follows another one is ordered although a further write has come between them.
    "PredecessorOnlyLogged",
    // A put that was never sent to its store keeps its root from being suspended.
    "UnsentIsUnknown",
    // A put that may have reached its store counts as not made.
    "SentIsWithdrawn",
    // A put that was never sent stays among the unfinished ones, and is sent when its root is suspended.
    "UnsentPutKept",
    // An engine's filter of kept results lacks the roots whose Inits it has applied.
    "FilterMissesInit",
    // That filter goes on although its engine has skipped records.
    "FilterIgnoresGap",
];

/// These show only in runs whose tables have feeds.
pub(super) const OF_FEEDS: &[&str] = &[
    // An engine opens a feed, or lets commits expire, although another one has just changed it.
    "FeedOpenedTwice",
    // Readers go on getting commits after their feed has ended.
    "EndedFeedFollowed",
    // A reader gets commits from the log although its feed has ended since its cursor.
    "FeedSpansBreak",
    // A reader gets commits from the state store although some have expired since it has begun.
    "ExpiryUnchecked",
    // A page of pieces counts as whole beyond the position up to which its node has folded the log.
    "FeedPageTrusted",
    // A queue is emptied, and does not note which events it has lost.
    "QueueForgetsLoss",
    // A reader gets the events of its queue that it has got before.
    "QueueRepeats",
    // A reader gets the next page of its snapshot without the commits before it.
    "PageSkipsCommits",
    // A reader gets a commit for a key whose page is still to come.
    "CommitBeforeItsPage",
    // The cursor of another table is taken.
    "ForeignCursorTaken",
];

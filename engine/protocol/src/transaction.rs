//! Transactions. A transaction has a *body*, the part of the function between its beginning and its commit.
//!
//! All reads of the body are from one position in the log, and its writes are buffered. The commit is one
//! record, on the condition that nothing which was read has changed since. If something has, the body runs
//! again at a later position. In this module, a *run* is one execution of the body, not the run of a root.
//!
//! - T1. The commit record says where the body read. So another attempt runs the body once, at that position.
//! - T2. A transaction leaves no record if its first run buffered no writes, and no log-free write came
//!   before it. After a conflict there is always a record, even if there is nothing to write.
//! - T3. The commit record has the number of its transaction within the instance. Otherwise, a transaction
//!   that left no record could take a later transaction's record for its own.
//! - T4. A run of the body that did not commit has not happened. So the next run gives its calls and its
//!   random draws the same numbers again.
//! - T5. A transaction runs until it commits. After a conflict, it reserves its objects (see
//!   [`crate::reservations`]). It does not commit while another transaction has reserved one of them. The
//!   first run waits for such reservations only at its end, and not before it reads. That run may leave no
//!   record, so it has to read at the same position in every attempt.
//! - T6. If a run buffered no writes, its commit has no conditions, because the transaction takes effect
//!   where it read. There is one exception: a log-free write came before the transaction. Then the commit has
//!   conditions, because the reads have to take effect after that write.
//! - T7. If a checkpoint is due when the transaction commits, the checkpoint is made before the transaction.
//!   The body then runs again, as if for the first time.
//! - T8. The buffered writes take at most [`TXN_HELD_MAX_BYTES`] of the engine's memory. A large value beyond
//!   that is stored at once, under an id of its own. Only the commit names it, so no other reader finds it.
//!
//! `patches.rs` has the rules for changes of large values.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::patch::Patched;
use halfmoon_wire::{Condition, SeqNum, Tag, ValueId, tag};

use crate::attempt::BeginTransaction;
use crate::change;
use crate::checkpoint::NextOperation;
use crate::ops::Value;
use crate::payload::{Body, Stored};
use crate::reservations::Reservation as _;
use crate::step_log::{Logged, store_above};
use crate::{
    Attempt, INLINE_MAX_BYTES, Mode, Object, Ops, ProtocolResult, Refused, Stop,
    TXN_HELD_MAX_BYTES, TXN_READS_MAX, TXN_WRITES_MAX, budget, halfmoon_read, ids, patches,
};

/// The reads and writes of an open transaction, so far. A caller passes them to its callee, and gets them
/// back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame<V> {
    /// The position in the log at which the body reads.
    pub cursor: SeqNum,
    /// The objects that were read from the log, including those that do not exist.
    pub reads: BTreeSet<Object>,
    /// The buffered writes. `None`: the object is deleted.
    pub writes: BTreeMap<Object, Option<Buffered<V>>>,
}

/// A value that a transaction has written, and not committed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Buffered<V> {
    /// The value is in memory.
    Held(V),
    /// The value is durable in the state store, under this id (T8).
    Stored(ValueId),
    /// The value differs from the stored value of its object by a patch.
    Patched(Patched),
}

/// The outcome of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Commit {
    /// The transaction has happened. The function goes on.
    Committed,
    /// The body has to run again from its start. It then reads at another position in the log.
    Again,
    /// An earlier release of Halfmoon gave this transaction up and recorded that, so every attempt gets the
    /// same answer.
    TooManyConflicts,
}

/// A transaction that this attempt takes part in.
pub(crate) struct Open<V> {
    pub(crate) frame: Frame<V>,
    /// The present run of the body, if this instance has begun the transaction. `None`: the transaction is
    /// the caller's.
    pub(crate) own: Option<Run>,
}

/// One run of the body of a transaction that this instance has begun.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    /// The number of the transaction within the instance.
    transaction: u32,
    /// Whether this is the first run of the body.
    is_first: bool,
    /// The position in the log at which this run reads.
    cursor: SeqNum,
    /// [`Attempt::calls`] before the transaction.
    calls: u32,
    /// [`Attempt::draws`] before the transaction.
    draws: u64,
    /// [`Attempt::cursor_moves`] before the transaction.
    cursor_moves: u32,
}

impl<V> Frame<V> {
    /// The tags of all objects that were read or written. A tag may come twice.
    fn objects(&self) -> impl Iterator<Item = Tag> {
        self.reads.iter().chain(self.writes.keys()).map(Object::tag)
    }
}

impl<V: Value> Buffered<V> {
    /// The bytes that are in memory.
    fn held_bytes(&self) -> usize {
        match self {
            Self::Held(value) => value.len_bytes(),
            Self::Stored(_) => 0,
            Self::Patched(patched) => patched.patch.as_bytes().len(),
        }
    }
}

impl<V: Value> Frame<V> {
    /// The bytes of the written values that are in memory.
    fn held_bytes(&self) -> usize {
        self.writes.values().flatten().map(Buffered::held_bytes).sum()
    }

    /// Whether a further write may take this much memory (T8).
    pub(crate) fn may_hold(&self, len: usize) -> bool {
        len <= INLINE_MAX_BYTES || self.held_bytes() + len <= TXN_HELD_MAX_BYTES
    }

    fn check_room(&self, object: &Object) -> Result<(), Refused> {
        let is_full = self.writes.len() == TXN_WRITES_MAX && !self.writes.contains_key(object);
        if is_full { Err(Refused::TransactionTooLarge) } else { Ok(()) }
    }
}

/// The outcome of a transaction, as the log has it.
enum Recorded {
    /// The transaction has committed. Its body read at this position.
    Commit(SeqNum),
    /// An earlier release of Halfmoon gave the transaction up.
    TooManyConflicts,
}

/// Begins a transaction, or the next run of its body.
pub(crate) async fn begin<O: Ops>(attempt: &mut Attempt<O>) -> ProtocolResult<BeginTransaction, O> {
    if attempt.transaction.is_some() {
        return Err(Refused::InTransaction.into());
    }

    if attempt.identity.mode == Mode::Unlogged {
        return Err(Refused::LoggedTable.into());
    }

    if !attempt.outstanding.is_empty() {
        return Err(Refused::CallsOutstanding.into());
    }

    let mut run = match attempt.rerun.take() {
        Some(run) => run,
        None => {
            attempt.arrive_at(NextOperation::Transaction(attempt.transactions));
            first_run(attempt)
        }
    };

    match recorded(attempt, run.transaction).await? {
        Some(Recorded::Commit(cursor)) if !broken!(CommitCursorIgnored) => run.cursor = cursor,
        Some(Recorded::TooManyConflicts) => {
            attempt.replay().await?;
            return Ok(BeginTransaction::TooManyConflicts);
        }
        Some(Recorded::Commit(_)) | None => {}
    }

    // Each run of the body begins with the same numbers for calls and random draws (T4).
    if !broken!(IndicesRunOn) {
        (attempt.calls, attempt.draws) = (run.calls, run.draws);
    }

    attempt.cursor_moves = run.cursor_moves;
    attempt.forget_later_answers();
    attempt.cursor_moves += 1;
    if let Some(reservation) = &mut attempt.reservation {
        reservation.begin_run();
    }

    let frame = Frame { cursor: run.cursor, reads: BTreeSet::new(), writes: BTreeMap::new() };
    attempt.transaction = Some(Open { frame, own: Some(run) });
    Ok(BeginTransaction::Run)
}

/// Reads within a body: what the transaction has written to the object, or else the log at the body's
/// position.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let Some(open) = &attempt.transaction else { return Err(Refused::NoTransaction.into()) };
    if let Some(written) = open.frame.writes.get(&object) {
        return match written {
            Some(Buffered::Held(value)) => Ok(Some(value.clone())),
            Some(Buffered::Stored(_)) if broken!(StoredWriteUnseen) => Ok(None),
            Some(Buffered::Stored(id)) => {
                attempt.load(&object, &Stored::Large(*id)).await.map(Some)
            }
            Some(Buffered::Patched(patched)) => {
                let stored = Stored::Patched(Box::new(patched.clone()));
                attempt.load(&object, &stored).await.map(Some)
            }
            None => Ok(None),
        };
    }

    let cursor = open.frame.cursor;
    let value = halfmoon_read::read(attempt, object.clone(), cursor).await?;
    if !(broken!(UncheckedAbsence) && value.is_none()) {
        note_read(attempt, object)?;
    }

    Ok(value)
}

/// If a transaction is under way, makes its commit depend on this object.
pub(crate) fn note_read<O: Ops>(attempt: &mut Attempt<O>, object: Object) -> Result<(), Refused> {
    let Some(Open { frame, .. }) = &mut attempt.transaction else { return Ok(()) };
    if frame.reads.len() == TXN_READS_MAX && !frame.reads.contains(&object) {
        return Err(Refused::TransactionTooLarge);
    }
    frame.reads.insert(object);
    Ok(())
}

/// Buffers a write.
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
    value: Option<O::Value>,
) -> ProtocolResult<(), O> {
    if let Some(large) = value.as_ref().filter(|it| it.len_bytes() > attempt.ops.inline_max_bytes())
        && let Some(patched) = Box::pin(attempt.as_patch(&object, large)).await?
    {
        return Ok(write_patched(attempt, object, patched)?);
    }

    let Attempt { transaction, ops, identity, log, .. } = attempt;
    let Some(Open { frame, .. }) = transaction else { return Err(Refused::NoTransaction.into()) };
    frame.check_room(&object)?;

    let written = match value {
        Some(value) if frame.may_hold(value.len_bytes()) => Some(Buffered::Held(value)),
        Some(value) => {
            let id = ids::unique_value_id(identity.run, identity.instance, log.next, ops.nonce());
            let id = patches::id_of_write(ops, id);
            ops.put_value(&object, id, &value).await.map_err(Stop::Ops)?;
            Some(Buffered::Stored(id))
        }
        None => None,
    };
    frame.writes.insert(object, written);
    Ok(())
}

/// Buffers a patch.
pub(crate) fn write_patched<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
    patched: Patched,
) -> Result<(), Refused> {
    let Some(Open { frame, .. }) = &mut attempt.transaction else {
        return Err(Refused::NoTransaction);
    };
    frame.check_room(&object)?;
    frame.writes.insert(object, Some(Buffered::Patched(patched)));
    Ok(())
}

/// What happens to the buffered writes when the body ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writes {
    Kept,
    Forgotten,
}

/// Ends a run of the body, and commits if that is possible.
pub(crate) async fn end<O: Ops>(
    attempt: &mut Attempt<O>,
    writes: Writes,
) -> ProtocolResult<Commit, O> {
    if !attempt.outstanding.is_empty() {
        return Err(Refused::CallsOutstanding.into());
    }

    // A callee cannot end its caller's transaction.
    let own = attempt.transaction.take_if(|open| open.own.is_some());
    let Some(Open { mut frame, own: Some(run) }) = own else {
        return Err(Refused::NoTransaction.into());
    };

    if writes == Writes::Forgotten {
        frame.writes.clear();
    }

    let commit = commit(attempt, &frame, run).await?;
    if commit != Commit::Again {
        attempt.reservation = None;
        attempt.cursor_moves += 1;
    }

    Ok(commit)
}

/// Tries to commit a run of the body. Another attempt may have committed the transaction already.
async fn commit<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
) -> ProtocolResult<Commit, O> {
    loop {
        match recorded(attempt, run.transaction).await? {
            Some(Recorded::Commit(cursor))
                if cursor == frame.cursor || broken!(CommitCursorIgnored) =>
            {
                attempt.replay().await?;
                return Ok(Commit::Committed);
            }
            Some(Recorded::Commit(cursor)) => return Ok(run_again(attempt, run, cursor)),
            Some(Recorded::TooManyConflicts) => {
                attempt.replay().await?;
                return Ok(Commit::TooManyConflicts);
            }
            None => {}
        }

        if leaves_no_record(attempt, frame, run) {
            return Ok(Commit::Committed);
        }

        attempt.prepare_init_for_step().await?;
        if let Some((_, entry)) = attempt.peek().await? {
            match outcome_in(&entry.body, run.transaction) {
                Some(_) => continue,
                None => return attempt.nondeterministic(&entry.body, "a transaction"),
            }
        }

        // A checkpoint goes before the transaction, and the body runs again after it (T7).
        if attempt.wants_checkpoint
            && attempt.checkpoint_before_transaction(run.transaction, run.cursor_moves).await?
        {
            attempt.rerun = Some(Run { cursor: attempt.point.cursor, is_first: true, ..run });
            return Ok(Commit::Again);
        }

        if has_conditions(attempt, frame) && loses_to_reservation(attempt, frame).await? {
            let cursor = attempt.ops.applied();
            return Ok(run_again(attempt, run, cursor));
        }

        match append_commit(attempt, frame, run).await? {
            Logged::Step(_) => return Ok(Commit::Committed),
            Logged::PlaceTaken => {}
            Logged::ConditionFailed(winner) => {
                if let Some(reservation) = &mut attempt.reservation {
                    reservation.lose();
                    reservation.reserve(frame.objects().collect()).await;
                }
                let cursor = attempt.ops.applied().max(winner);
                return Ok(run_again(attempt, run, cursor));
            }
        }
    }
}

/// Waits while other transactions have reserved some of the objects. Returns whether they have changed
/// something that this one has read, so that its commit would be refused.
async fn loses_to_reservation<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
) -> ProtocolResult<bool, O> {
    let Some(reservation) = &mut attempt.reservation else { return Ok(false) };
    if !frame.objects().any(|object| reservation.is_contended(object)) {
        return Ok(false);
    }
    reservation.reserve(frame.objects().collect()).await;
    has_changed(attempt, frame, attempt.ops.applied()).await
}

/// Whether any object that the body has read was written again, up to the position `end`.
async fn has_changed<O: Ops>(
    attempt: &Attempt<O>,
    frame: &Frame<O::Value>,
    end: SeqNum,
) -> ProtocolResult<bool, O> {
    for object in &frame.reads {
        let last = attempt.ops.last(object.tag(), end).await.map_err(Stop::Ops)?;
        if last.is_some_and(|last| last.seq > frame.cursor) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the commit has conditions, by rule T6.
fn has_conditions<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) -> bool {
    let follows_log_free_write = attempt.point.counter > 0 && !broken!(UncheckedReadOnly);
    !frame.writes.is_empty() || follows_log_free_write
}

/// The first run of the body of a new transaction.
fn first_run<O: Ops>(attempt: &mut Attempt<O>) -> Run {
    let transaction = attempt.transactions;
    attempt.transactions += 1;
    attempt.reservation = Some(attempt.ops.reservation(tag::step(attempt.identity.instance)));
    Run {
        transaction,
        is_first: true,
        cursor: attempt.point.cursor,
        calls: attempt.calls,
        draws: attempt.draws,
        cursor_moves: attempt.cursor_moves,
    }
}

/// The outcome of this transaction, if the next step has it.
async fn recorded<O: Ops>(
    attempt: &mut Attempt<O>,
    number: u32,
) -> ProtocolResult<Option<Recorded>, O> {
    Ok(attempt.peek().await?.and_then(|(_, entry)| outcome_in(&entry.body, number)))
}

/// The outcome of this transaction, if `step` has it.
fn outcome_in(step: &Body, number: u32) -> Option<Recorded> {
    if *step == (Body::TooManyConflicts { transaction: number }) {
        return Some(Recorded::TooManyConflicts);
    }
    let Body::Commit { transaction, cursor, .. } = *step else { return None };
    let is_own = transaction == number || broken!(AnyCommitIsMine);
    is_own.then_some(Recorded::Commit(cursor))
}

/// Whether the run leaves no record, by rule T2.
fn leaves_no_record<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>, run: Run) -> bool {
    let is_first = run.is_first || broken!(RetryWithoutRecord);
    let follows_log_free_write = attempt.point.counter > 0 && !broken!(UncoveredReadOnly);
    frame.writes.is_empty() && is_first && !follows_log_free_write
}

/// Prepares the next run of the body, which reads at `cursor`.
fn run_again<O: Ops>(attempt: &mut Attempt<O>, run: Run, cursor: SeqNum) -> Commit {
    attempt.rerun = Some(Run { cursor, is_first: false, ..run });
    Commit::Again
}

/// Appends the commit record. Large values are durable before that.
async fn append_commit<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
) -> ProtocolResult<Logged, O> {
    assert_rule!(frame.cursor == run.cursor, "T1: the whole body reads at one position");
    let needs_record = !frame.writes.is_empty() || !run.is_first || attempt.point.counter > 0;
    assert_rule!(needs_record, "T2: a first run that only reads leaves no record");
    let is_latest = run.transaction == attempt.transactions.wrapping_sub(1);
    assert_rule!(is_latest, "T3: a commit has the number of its transaction");
    let held_max = TXN_HELD_MAX_BYTES + TXN_WRITES_MAX * INLINE_MAX_BYTES;
    assert_rule!(frame.held_bytes() <= held_max, "T8: only small values are held beyond the limit");

    let writes = prepare_writes(attempt, frame).await?;
    let is_unchanged =
        |object: &Object| Condition::NothingAfter { tag: object.tag(), after: frame.cursor };
    let conditions: Vec<Condition> =
        match has_conditions(attempt, frame) && !broken!(UncheckedReads) {
            true => frame.reads.iter().map(is_unchanged).collect(),
            false => Vec::new(),
        };
    let is_checked = conditions.len() == frame.reads.len();
    assert_rule!(is_checked || writes.is_empty(), "T6: a commit that writes checks every read");

    let body = Body::Commit { transaction: run.transaction, cursor: frame.cursor, writes };
    attempt.append_step(body, &conditions).await
}

/// The writes of a commit, as its record has them. Large values are durable when this returns.
async fn prepare_writes<O: Ops>(
    attempt: &Attempt<O>,
    frame: &Frame<O::Value>,
) -> ProtocolResult<change::Writes, O> {
    let Attempt { ops, identity, log, .. } = attempt;
    let lengths = frame
        .writes
        .iter()
        .map(|(object, it)| (object, it.as_ref().map_or(0, Buffered::held_bytes)));
    let inline_max = budget::inline_max(ops.inline_max_bytes(), lengths);
    let id_of = |object: &Object| {
        ids::transaction_value_id(identity.run, identity.instance, log.next, object, frame.cursor)
    };

    let held = frame.writes.iter().map(|(object, written)| match written {
        Some(Buffered::Held(value)) => (object, Some(value)),
        Some(Buffered::Stored(_) | Buffered::Patched(_)) | None => (object, None),
    });
    let mut writes = store_above(ops, inline_max, held, id_of).await?;
    for ((object, stored), written) in writes.iter_mut().zip(frame.writes.values()) {
        match written {
            Some(Buffered::Stored(id)) => *stored = Some(Stored::Large(*id)),
            Some(Buffered::Patched(patched)) => {
                let id = id_of(object);
                *stored =
                    Some(Box::pin(patches::prepare(ops, inline_max, object, id, patched)).await?);
            }
            Some(Buffered::Held(_)) | None => {}
        }
    }
    Ok(writes)
}

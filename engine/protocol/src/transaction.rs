//! Transactions. A transaction has a *body*, the part of the function between its beginning and its commit.
//!
//! All reads of the body are from one position in the log, and its writes are buffered. The commit is one
//! record, on the condition that nothing which was read has changed since. If something has, the body runs
//! again at a later position. In this module, a *run* is one execution of the body, not the run of a root.
//!
//! - T1. The commit record says where the body read. So another attempt runs the body once, at that position.
//! - T2. A transaction leaves no record if its first run buffered no writes and was not wide, and no log-free
//!   write came before it. After a conflict there is always a record, even if there is nothing to write.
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
//! - T8. The buffered writes take at most [`TXN_HELD_MAX_BYTES`](crate::TXN_HELD_MAX_BYTES) of the engine's
//!   memory. A large value beyond that is stored at once, under an id of its own. Only the commit names it,
//!   so no other reader finds it. Ranges have a limit of their own,
//!   [`TXN_RANGES_MAX_BYTES`](crate::TXN_RANGES_MAX_BYTES).
//! - T9. A commit that has to store a value reserves its objects first. So its rivals store nothing in vain.
//! - T10. After a lost run, the function is told at once. The next run waits for its reservation only when it
//!   reads an object that others want, or before it learns anything but values. It then moves to the end of
//!   the log, unless that has changed what it has read. So others hardly wait for the function.
//! - T11. A run is *wide* once it asks for more objects than a narrow record can depend on, unless its
//!   function only reads. Every attempt comes to that read, and then needs a record. So from there on, a
//!   first run may wait and move as in T10, while it has learnt nothing but values. It does so for a table
//!   in which a wide run of its function has lost lately. So batches that meet run once.
//!
//! `patches.rs` has the rules for changes of large values, and [`crate::following`] those for a body that
//! reads what is not in the log yet.

mod commit;
mod frame;
mod moves;
mod objects;
mod writes;

use halfmoon_wire::{SeqNum, tag};

use crate::attempt::BeginTransaction;
use crate::checkpoint::NextOperation;
use crate::payload::{Body, FIRST_REREAD, Followed};
use crate::reread::Look;
use crate::reservations::Reservation;
use crate::{Attempt, Mode, Object, Ops, ProtocolResult, Refused};
pub use frame::Frame;
use frame::Sight;
pub(crate) use frame::{Buffered, Whole, admit_write, change, note_read, read, write};
pub(crate) use moves::{before_reads, wait_if_due};

/// The outcome of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Commit {
    /// The transaction has happened. The function goes on.
    Committed,
    /// The body has to run again from its start. It then reads at another position in the log.
    Again,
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
    /// Whether this is the first run of the body, and has not waited (T11).
    is_first: bool,
    /// This run reads at this position in the log, or at a later one.
    cursor: SeqNum,
    /// The number of lost runs that have followed other commits.
    lost_following: u8,
    /// How often the first run has moved (T11).
    moves: u8,
    /// [`Attempt::calls`] before the transaction.
    calls: u32,
    /// [`Attempt::draws`] before the transaction.
    draws: u64,
    /// [`Attempt::cursor_moves`] before the transaction.
    cursor_moves: u32,
}

impl<V> Open<V> {
    /// The name of the stretch that this transaction makes anew, if it is one of RR3.
    pub(crate) fn stretch(&self) -> Option<u32> {
        self.own?.stretch()
    }
}

impl Run {
    /// A run that makes the stretch with this name anew (RR3).
    pub(crate) fn anew<O: Ops>(attempt: &Attempt<O>, cursor_moves: u32) -> Self {
        let (transaction, cursor) = (FIRST_REREAD + cursor_moves, attempt.point.cursor);
        let Attempt { calls, draws, .. } = *attempt;
        Self {
            transaction,
            is_first: false,
            cursor,
            lost_following: 0,
            moves: 0,
            calls,
            draws,
            cursor_moves,
        }
    }

    /// This run, in an attempt that has just come to its stretch.
    pub(crate) const fn here<O: Ops>(self, attempt: &Attempt<O>) -> Self {
        Self { calls: attempt.calls, draws: attempt.draws, ..self }
    }

    const fn stretch(self) -> Option<u32> {
        self.transaction.checked_sub(FIRST_REREAD)
    }

    /// A run depends on the commits that it follows. If those keep failing, it goes on without them.
    const fn may_follow(self) -> bool {
        const LOST_MAX: u8 = 3;
        self.lost_following < LOST_MAX
    }
}

/// The outcome of a transaction, as the log has it.
enum Recorded {
    /// The transaction has committed at `seq`. Its body began at `cursor`.
    Commit { seq: SeqNum, cursor: SeqNum, followed: Option<Followed> },
    /// The transaction is refused, because this object has changed (CW2). An earlier release of Halfmoon gave
    /// transactions up without an object.
    Refused(Option<Object>),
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

    let rerun = attempt.rerun.take();
    if rerun.is_none() {
        attempt.arrive_at(NextOperation::Transaction(attempt.transactions));
    }
    if rerun.is_none_or(|run| run.is_first) {
        attempt.before_look(Look::Other, attempt.calls).await?;
    }
    let run = rerun.unwrap_or_else(|| first_run(attempt));
    begin_run(attempt, run).await
}

/// Begins a run of a body.
pub(crate) async fn begin_run<O: Ops>(
    attempt: &mut Attempt<O>,
    run: Run,
) -> ProtocolResult<BeginTransaction, O> {
    // Each run of the body begins with the same numbers for calls and random draws (T4).
    if !broken!(IndicesRunOn) {
        (attempt.calls, attempt.draws) = (run.calls, run.draws);
    }
    attempt.cursor_moves = run.cursor_moves;

    let recorded = recorded(attempt, run.transaction).await?;
    attempt.to_reserve.take_if(|_| recorded.is_some());
    let may_move = run.is_first && recorded.is_none();
    let mut frame = match recorded {
        Some(Recorded::Commit { seq, cursor, followed: Some(Followed { earliest_now_ns }) }) => {
            let earliest_now_ns = if broken!(TimeUnrecorded) { 0 } else { earliest_now_ns };
            Frame::new(cursor, Sight::Replay(seq), earliest_now_ns)
        }
        Some(Recorded::Commit { cursor, .. }) if !broken!(CommitCursorIgnored) => {
            Frame::new(cursor, Sight::Log, 0)
        }
        Some(Recorded::Refused(changed)) => {
            attempt.forget_later_answers();
            attempt.reservation = None;
            attempt.replay().await?;
            return Ok(BeginTransaction::Refused(changed));
        }
        None if attempt.to_reserve.is_some() => {
            Frame::new(run.cursor.max(attempt.ops.applied()), Sight::Log, 0)
        }
        Some(Recorded::Commit { .. }) | None => new_frame(&attempt.ops, run),
    };

    attempt.forget_later_answers();
    frame.may_move = may_move && !attempt.is_before_checkpoint();
    attempt.cursor_moves += 1;
    if let (Some(reservation), None) = (&mut attempt.reservation, &attempt.to_reserve) {
        reservation.begin_run();
    }

    attempt.transaction = Some(Open { frame, own: Some(run) });
    Ok(BeginTransaction::Run)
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

    attempt.to_reserve = None;
    if writes == Writes::Forgotten {
        frame.forget_writes();
    }

    let commit = commit::commit(attempt, &frame, run).await?;
    if commit != Commit::Again {
        note_uses(attempt, &frame, writes);
        attempt.reservation.take().into_iter().for_each(Reservation::finish);
        attempt.cursor_moves += 1;
    }

    Ok(commit)
}

/// Adds what a transaction has read and written to the read set of its instance (CW3).
fn note_uses<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>, writes: Writes) {
    let committed_at = attempt.point.cursor;
    let read_at = if frame.predecessors().is_some() { committed_at } else { frame.reads_log_at() };
    for (_, used) in frame.uses() {
        match (used.seen, used.written.filter(|_| writes == Writes::Kept)) {
            (Some(_), Some(exists)) => attempt.note_seen(used.tag, committed_at, exists),
            (Some(exists), None) => attempt.note_seen(used.tag, read_at, exists),
            (None, Some(exists)) => attempt.note_written(used.tag, committed_at, exists),
            (None, None) => {}
        }
    }
}

/// The frame of a run that no record decides on (PC2).
fn new_frame<O: Ops>(ops: &O, run: Run) -> Frame<O::Value> {
    if run.is_first && !broken!(FirstRunFollows) {
        return Frame::new(run.cursor, Sight::Log, 0);
    }
    let cursor = if run.is_first { run.cursor } else { run.cursor.max(ops.applied()) };
    match ops.pending().borrow().predecessors().filter(|_| run.may_follow()) {
        Some(commits) => {
            let earliest_now_ns = if broken!(OwnTime) { 0 } else { commits.now_ns() };
            Frame::new(cursor, Sight::Following(commits), earliest_now_ns)
        }
        None => Frame::new(cursor, Sight::Log, 0),
    }
}

/// The first run of the body of a new transaction.
fn first_run<O: Ops>(attempt: &mut Attempt<O>) -> Run {
    let transaction = attempt.transactions;
    attempt.transactions += 1;
    let reserved = attempt.take_reserved();
    attempt.reservation =
        reserved.or_else(|| Some(attempt.ops.reservation(tag::step(attempt.identity.instance))));
    Run {
        transaction,
        is_first: true,
        cursor: attempt.point.cursor,
        lost_following: 0,
        moves: 0,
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
    Ok(attempt.peek().await?.and_then(|(seq, entry)| outcome_in(seq, &entry.body, number)))
}

/// The outcome of this transaction, if the step at `seq` has it.
fn outcome_in(seq: SeqNum, step: &Body, number: u32) -> Option<Recorded> {
    if *step == (Body::TooManyConflicts { transaction: number }) {
        return Some(Recorded::Refused(None));
    }
    if let Body::Conflict { object, transaction } = step {
        return (*transaction == Some(number)).then(|| Recorded::Refused(Some(object.clone())));
    }
    let Body::Commit { transaction, cursor, followed, .. } = *step else { return None };
    let is_own = transaction == number || broken!(AnyCommitIsMine);
    is_own.then_some(Recorded::Commit { seq, cursor, followed })
}

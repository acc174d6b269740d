//! The end of a run: it commits, or finds that another attempt has, or is lost.

use halfmoon_wire::{Condition, SeqNum, Tag, tag};

use super::{Commit, Frame, Recorded, Run, Sight, moves, outcome_in, recorded, writes};
use crate::change::Writes;
use crate::following::{Listing, Premises};
use crate::payload::{Body, Followed};
use crate::reservations::{Access, Reservation as _};
use crate::step_log::Logged;
use crate::{Attempt, Ops, ProtocolResult, Stop, checked};

/// A commit of more objects is prepared in several steps.
const OBJECTS_AT_ONCE_MAX: usize = 128;

/// Tries to commit a run of the body. Another attempt may have committed the transaction already.
pub(super) async fn commit<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
) -> ProtocolResult<Commit, O> {
    loop {
        match recorded(attempt, run.transaction).await? {
            Some(Recorded::Commit { cursor, followed, .. })
                if !repeats(frame, cursor, followed) =>
            {
                return Ok(run_again(attempt, run, cursor));
            }
            Some(Recorded::Commit { .. }) => {
                return attempt.replay().await.map(|_| Commit::Committed);
            }
            // The next run is refused at its beginning, as it is in a replay.
            Some(Recorded::Refused(_)) => return Ok(run_again(attempt, run, frame.cursor)),
            None if leaves_no_record(attempt, frame, run) => return Ok(Commit::Committed),
            None => {}
        }

        attempt.prepare_init_for_step().await?;
        if let Some((seq, entry)) = attempt.peek().await? {
            match outcome_in(seq, &entry.body, run.transaction) {
                Some(_) => continue,
                None if run.stretch().or(entry.body.reread()).is_some()
                    && attempt.log.has_met_rival() =>
                {
                    return Err(attempt.after_rivals_reread());
                }
                None => return attempt.nondeterministic(&entry.body, "a transaction"),
            }
        }

        // A checkpoint goes before the transaction, and the body runs again after it (T7).
        if attempt.wants_checkpoint
            && run.stretch().is_none()
            && attempt.checkpoint_before_transaction(run.transaction, run.cursor_moves).await?
        {
            attempt.rerun = Some(Run { cursor: attempt.point.cursor, is_first: true, ..run });
            return Ok(Commit::Again);
        }

        let Some(of_writes) = conditions_of_writes(attempt, frame, run).await? else {
            return Ok(lose(attempt, frame, run, SeqNum::ZERO));
        };
        let Some(writes) = prepare_writes(attempt, frame, run).await? else {
            return Ok(lose(attempt, frame, run, SeqNum::ZERO));
        };
        match append(attempt, frame, run, writes, of_writes).await? {
            Logged::Step(step) => {
                if frame.predecessors().is_some() && !broken!(CheckpointAtCursor) {
                    attempt.move_reads_after(run.cursor_moves, step.seq.prev()); // PC4
                }
                return Ok(Commit::Committed);
            }
            Logged::PlaceTaken => {}
            Logged::ConditionFailed(winner) => {
                // The sequencer may have put one of them off. Until that is over, no follower has a chance.
                if let Some(commits) = frame.predecessors() {
                    attempt.ops.until_settled(commits).await;
                }
                return Ok(lose(attempt, frame, run, winner));
            }
        }
    }
}

/// Waits for the reservation if that is needed, and stores the large values. `None`: the run is lost.
async fn prepare_writes<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
) -> ProtocolResult<Option<Writes>, O> {
    let waits = has_conditions(attempt, frame) && (!run.is_first || is_contended(attempt, frame));
    let is_hopeless = waits && run.is_first && has_rivals(attempt, frame);
    if is_hopeless || waits && has_changed_in_grant(attempt, frame).await? {
        return Ok(None);
    }
    give_way(attempt, frame).await;
    let plan = writes::plan(attempt, frame).await?;
    let must_reserve = plan.has_puts() && frame.reads() > 0 && !waits; // T9
    if must_reserve
        && !halfmoon_wire::broken!(RivalsStore)
        && has_changed_in_grant(attempt, frame).await?
    {
        return Ok(None);
    }

    give_way(attempt, frame).await;
    let writes = plan.store(attempt, frame).await?;
    give_way(attempt, frame).await;
    Ok(Some(writes))
}

/// Lets the engine serve other calls, if the last pass over the objects of a run may have taken long.
async fn give_way<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) {
    if frame.uses().len() > OBJECTS_AT_ONCE_MAX {
        attempt.ops.give_way().await;
    }
}

/// The conditions for the objects that the body writes without reading them, if the instance has read them
/// before (CW1). `None`: one has changed, and the next run has to decide what follows.
async fn conditions_of_writes<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
) -> ProtocolResult<Option<Vec<Condition>>, O> {
    let mut conditions = Vec::new();
    let unread = frame
        .uses()
        .filter(|(_, it)| it.seen.is_none() && it.written.is_some() && it.write.is_some());
    for (object, used) in unread.filter(|_| !broken!(CommitOverwritesRead)) {
        let Some(read) = attempt.last_read(used.tag) else { continue };
        match attempt.condition_of_write(object, read).await? {
            Some(condition) => conditions.push(condition),
            None if frame.predecessors().is_some() => return Ok(None), // PC7
            None => {
                attempt.argument_hash = None;
                let changed = checked::after_change(attempt, object, read, Some(run.transaction));
                // The next attempt is refused before it runs the body, as every later one is.
                let is_logged = matches!(Box::pin(changed).await?, Logged::Step(_));
                return if is_logged { Err(Stop::Reread) } else { Ok(None) };
            }
        }
    }
    Ok(Some(conditions))
}

/// Whether a run has read the same as that of a recorded commit (T1, PC4).
fn repeats<V>(frame: &Frame<V>, cursor: SeqNum, followed: Option<Followed>) -> bool {
    match frame.sight {
        _ if broken!(CommitCursorIgnored) => true,
        Sight::Replay(_) => true,
        _ if broken!(EqualCursors) => cursor == frame.cursor,
        Sight::Log => cursor == frame.cursor && followed.is_none(),
        Sight::Following(_) => false,
    }
}

/// Whether the run leaves no record, by rule T2.
fn leaves_no_record<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>, run: Run) -> bool {
    let is_first = run.is_first
        || broken!(RetryWithoutRecord)
        || broken!(FollowerAnswersEarly) && frame.predecessors().is_some();
    let follows_log_free_write = attempt.point.counter > 0 && !broken!(UncoveredReadOnly);
    let is_wide = frame.is_wide && !broken!(WideRunWithoutRecord);
    !frame.has_writes() && is_first && !is_wide && !follows_log_free_write
}

/// Whether the commit has conditions, by the rules T6 and PC3.
fn has_conditions<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) -> bool {
    let follows_log_free_write = attempt.point.counter > 0 && !broken!(UncheckedReadOnly);
    let follows_commits = frame.predecessors().is_some() && !broken!(FollowingReaderUnchecked);
    frame.has_writes() || follows_log_free_write || follows_commits
}

/// Whether other transactions have reserved an object, or have a pending write of it (PC8).
pub(super) fn is_wanted<O: Ops>(attempt: &Attempt<O>, tag: Tag, access: Access) -> bool {
    let is_reserved = |it: &O::Reservation| it.is_contended(tag, access);
    attempt.reservation.as_ref().is_some_and(is_reserved)
        || attempt.ops.pending().borrow().is_written(tag)
}

fn is_contended<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) -> bool {
    frame.accesses().any(|(tag, access)| is_wanted(attempt, tag, access))
}

/// Whether others want an object that the run has read and changed. They will hardly leave it as it is.
fn has_rivals<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) -> bool {
    let mut changed = frame.uses().filter(|(_, used)| used.is_read && used.write.is_some());
    changed.any(|(_, used)| is_wanted(attempt, used.tag, Access::Change))
}

/// Reserves the objects. Returns whether something that the body has read has changed by then.
async fn has_changed_in_grant<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
) -> ProtocolResult<bool, O> {
    let (Attempt { ops, reservation, .. }, versions) = (attempt, frame.versions());
    let is_unchanged = || ops.pending().borrow().are_unchanged(ops, &versions);
    if let Some(reservation) = reservation {
        // A wide run has reserved what others want (T11). The rest would be free again in a moment.
        let is_free = |(tag, access)| !reservation.is_contended(tag, access);
        if frame.is_wide && reservation.is_held() && frame.accesses().all(is_free) && is_unchanged()
        {
            return Ok(false);
        }
        reservation.reserve(frame.objects()).await.map_err(Stop::Ops)?;
    }
    Ok(!is_unchanged())
}

/// Prepares the next run, after this one has lost to the record at `winner`, or to an unknown one.
fn lose<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    mut run: Run,
    winner: SeqNum,
) -> Commit {
    run.lost_following = run.lost_following.saturating_add(frame.predecessors().is_some().into());
    moves::note_meetings(attempt, frame);
    let must_reserve = attempt.reservation.as_mut().is_some_and(|reservation| reservation.lose());
    attempt.to_reserve = (must_reserve || !run.may_follow())
        .then(|| frame.objects().map(|(it, access)| (it.clone(), access)).collect());
    run_again(attempt, run, winner.max(frame.cursor))
}

/// Prepares the next run of the body, which reads at `cursor` or later.
fn run_again<O: Ops>(attempt: &mut Attempt<O>, run: Run, cursor: SeqNum) -> Commit {
    attempt.rerun = Some(Run { cursor, is_first: false, ..run });
    Commit::Again
}

/// Appends the commit record.
async fn append<O: Ops>(
    attempt: &mut Attempt<O>,
    frame: &Frame<O::Value>,
    run: Run,
    writes: Writes,
    of_writes: Vec<Condition>,
) -> ProtocolResult<Logged, O> {
    let needs_record =
        frame.has_writes() || frame.is_wide || !run.is_first || attempt.point.counter > 0;
    assert_rule!(needs_record, "T2: a first run that only reads leaves no record");
    let is_latest =
        run.transaction == attempt.transactions.wrapping_sub(1) || run.stretch().is_some();
    assert_rule!(is_latest, "T3: a commit has the number of its transaction");
    assert_rule!(frame.is_within_limit(), "T8: only small values are held beyond the limit");

    let is_checked = has_conditions(attempt, frame) && !broken!(UncheckedReads);
    assert_rule!(is_checked || writes.is_empty(), "T6: a commit that writes checks every read");
    let reads = if is_checked { frame.versions() } else { Vec::new() };
    let mut conditions: Vec<_> =
        reads.iter().map(|(tag, it)| it.condition(&attempt.ops, *tag)).collect();
    conditions.extend(of_writes);
    // Otherwise, the function could be told an earlier time after its commit.
    conditions.extend(
        frame.is_ahead_of_log.then_some(Condition::NotBefore { time_ns: frame.earliest_now_ns }),
    );

    let may_be_followed = attempt.reservation.as_ref().is_some_and(|it| it.is_held());
    let listed_writes = may_be_followed.then(|| writes.clone());
    let followed =
        frame.predecessors().map(|_| Followed { earliest_now_ns: frame.earliest_now_ns });
    let body =
        Body::Commit { transaction: run.transaction, cursor: frame.cursor, followed, writes };
    let Some((writes, mut reservation)) =
        listed_writes.and_then(|it| Some((it, attempt.reservation.take()?)))
    else {
        return attempt.append_step(body, &conditions).await;
    };

    let premises =
        Premises { step: (tag::step(attempt.identity.instance), attempt.log.next), reads };
    let now_ns = attempt.earliest_now_ns.max(frame.earliest_now_ns);
    let logged = attempt.append_step_by(body, &conditions, async |ops, append| {
        let is_accepted = ops.pending().borrow().accepts(ops, &premises);
        let (local, answer) = ops.send_commit(append, is_accepted && reservation.is_awaited());
        let listing = local.filter(|_| is_accepted);
        let listing = listing.map(|it| Listing::new(ops.pending(), it, premises, writes, now_ns));
        if listing.is_some() {
            reservation.hand_on(); // PC8
        }
        answer.await
    });
    let logged = Box::pin(logged).await;
    attempt.reservation = Some(reservation);
    logged
}

//! Runs that wait for their reservation within the body, and then *move* to the end of the log (T10, T11).

use std::collections::BTreeSet;

use halfmoon_wire::{Tag, tag};

use super::commit::is_wanted;
use super::{Frame, Open, Run, new_frame};
use crate::reservations::{Access, NARROW_OBJECTS_MAX, Reservation};
use crate::{Attempt, Object, Ops, ProtocolResult, Stop};

/// A first run moves at most this often, because each move looks at all that it has read.
const MOVES_MAX: u8 = 4;

/// Prepares for the reads of some objects of one table.
pub(crate) async fn before_reads<O: Ops>(
    attempt: &mut Attempt<O>,
    objects: &[Object],
) -> ProtocolResult<(), O> {
    let may_be_wide = attempt.is_wide() && !attempt.identity.read_only;
    let Some(Open { frame, own: Some(_) }) = &mut attempt.transaction else { return Ok(()) };
    frame.is_wide |= may_be_wide && frame.reads() + objects.len() > attempt.ops.narrow_reads_max();

    let may_wait = frame.may_move && frame.is_wide;
    match objects {
        [first, ..] if may_wait && has_met_in(attempt, &first.table) => {
            Box::pin(wait_in_first_run(attempt, objects)).await
        }
        [] | [_, _, ..] if attempt.to_reserve.is_some() => wait_if_due(attempt, None).await,
        [only] => wait_if_due(attempt, Some(only)).await,
        [] | [_, _, ..] => Ok(()),
    }
}

/// Lets a run that may still move wait for its reservation, if it is time for that (T10). The body is about
/// to read `next`. `None`: it is about to learn more than one value.
pub(crate) async fn wait_if_due<O: Ops>(
    attempt: &mut Attempt<O>,
    next: Option<&Object>,
) -> ProtocolResult<(), O> {
    if let Some(Open { frame, .. }) = &mut attempt.transaction {
        frame.may_move &= next.is_some() || broken!(WideRunMovesAfterTime);
    }
    let Some(objects) = &attempt.to_reserve else { return Ok(()) };
    let is_due = match next {
        // Each read would search all objects.
        Some(_) if objects.len() > NARROW_OBJECTS_MAX => true,
        Some(next) => {
            let earlier = objects.iter().find(|(object, _)| object == next);
            is_wanted(attempt, next.tag(), earlier.map_or(Access::Read, |(_, access)| *access))
                || !objects.iter().any(|(object, access)| is_wanted(attempt, object.tag(), *access))
        }
        None => !broken!(MovesAfterTime),
    };
    if is_due { Box::pin(wait_in_later_run(attempt, next)).await } else { Ok(()) }
}

async fn wait_in_later_run<O: Ops>(
    attempt: &mut Attempt<O>,
    next: Option<&Object>,
) -> ProtocolResult<(), O> {
    let Attempt { ops, transaction, reservation, to_reserve, .. } = attempt;
    let (Some(Open { frame, own: Some(run) }), Some(reservation)) = (transaction, reservation)
    else {
        return Ok(());
    };
    let objects = to_reserve.take().unwrap_or_default();
    // Both runs together may have too many objects. Then the last reads of the earlier one are left out.
    let earlier = objects.iter().map(|(object, access)| (object, *access));
    let all = next.map(|it| (it, Access::Read)).into_iter().chain(frame.objects()).chain(earlier);
    reservation.reserve(all).await.map_err(Stop::Ops)?;
    let pending = (!run.may_follow()).then(|| ops.pending().borrow().predecessors());
    if let Some(commits) = pending.flatten() {
        ops.until_settled(&commits).await;
    }

    move_to_end(ops, frame, *run);
    reservation.begin_run();
    Ok(())
}

/// Reserves the objects that a wide run reads next, and moves if one of them has changed (T11).
async fn wait_in_first_run<O: Ops>(
    attempt: &mut Attempt<O>,
    next: &[Object],
) -> ProtocolResult<(), O> {
    let Attempt { ops, transaction, reservation, .. } = attempt;
    let (Some(Open { frame, own: Some(run) }), Some(reservation)) = (transaction, reservation)
    else {
        return Ok(());
    };
    let is_first = std::mem::take(&mut run.is_first);
    let earlier = is_first.then(|| frame.uses()).into_iter().flatten();
    let earlier = earlier.map(|(object, _)| object).filter(|it| it.table == next[0].table);
    let all = next.iter().chain(earlier).map(|object| (object, Access::Change));
    reservation.reserve(all).await.map_err(Stop::Ops)?;
    if is_first {
        reservation.begin_run();
    }

    let version = |object: &Object| {
        let tag = object.tag();
        (tag, frame.version(tag, object))
    };
    if ops.pending().borrow().are_unchanged(ops, &Vec::from_iter(next.iter().map(version))) {
        return Ok(());
    }
    run.moves += 1;
    let has_moved = move_to_end(ops, frame, *run);
    frame.may_move = has_moved && run.moves < MOVES_MAX;

    // A commit that the run has followed so far may be in the log by now.
    let (cursor_moves, cursor) = (run.cursor_moves, frame.cursor);
    if has_moved && !broken!(CheckpointBeforeMove) {
        attempt.move_reads_after(cursor_moves, cursor);
    }
    Ok(())
}

/// Moves a run, unless that changes what it has read. Returns whether it has moved.
fn move_to_end<O: Ops>(ops: &O, frame: &mut Frame<O::Value>, run: Run) -> bool {
    let may_move =
        ops.pending().borrow().are_unchanged(ops, &frame.versions()) || broken!(MovesOverChange);
    if may_move {
        let Frame { cursor, sight, earliest_now_ns, .. } = new_frame(ops, run);
        (frame.cursor, frame.sight, frame.earliest_now_ns) = (cursor, sight, earliest_now_ns);
    }
    may_move
}

/// Notes the tables in which others have got at what a wide run has read and changed. That run is lost.
pub(super) fn note_meetings<O: Ops>(attempt: &Attempt<O>, frame: &Frame<O::Value>) {
    let Some(reservation) = attempt.reservation.as_ref().filter(|_| frame.is_wide) else { return };
    let (ops, mut tables) = (&attempt.ops, BTreeSet::new());
    for (object, used) in frame.uses().filter(|(_, it)| it.is_read && it.write.is_some()) {
        let read = [(used.tag, frame.version(used.tag, object))];
        let has_met = reservation.is_contended(used.tag, Access::Change)
            || !ops.pending().borrow().are_unchanged(ops, &read);
        if has_met && tables.insert(&object.table) {
            reservation.note_meeting(place(attempt, &object.table));
        }
    }
}

fn has_met_in<O: Ops>(attempt: &Attempt<O>, table: &str) -> bool {
    attempt.reservation.as_ref().is_some_and(|it| it.has_met(place(attempt, table)))
}

/// Stands for a table and the function of an attempt.
fn place<O: Ops>(attempt: &Attempt<O>, table: &str) -> Tag {
    tag::object(table, attempt.identity.function.as_bytes())
}

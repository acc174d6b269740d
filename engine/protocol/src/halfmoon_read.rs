//! The protocol `halfmoon-read`: a read appends nothing, and a write is one record.
//!
//! - R1. A read depends only on (object, cursor, log), so every attempt reads the same.
//! - R2. A stored value is durable before the record that names it. So a reader that finds the record finds
//!   the value.
//! - R3. The id of a stored value never names another value. That is why the run is part of the id.

use halfmoon_wire::{SeqNum, tag};

use crate::ops::{Base, Written};
use crate::payload::{self, Body, Stored};
use crate::reservations::{Access, Reservation as _};
use crate::step_log::{Step, load};
use crate::{Attempt, Fault, Object, Ops, ProtocolResult, Stop, ids};

/// Reads `object` as it was at `cursor`: from its last write record up to there, or else from its base.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
    cursor: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    if let Some(value) = attempt.read_before_checkpoint(&object) {
        return Ok(value);
    }
    let value = read_at(attempt, &object, cursor).await?;
    attempt.note_read(object, cursor);
    Ok(value)
}

/// Reads from the log like [`read`], but does not remember the read for a checkpoint.
pub(crate) async fn read_at<O: Ops>(
    attempt: &Attempt<O>,
    object: &Object,
    cursor: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    let cursor = if broken!(IgnoredCursor) { attempt.ops.applied() } else { cursor };
    let written = last_written(&attempt.ops, object, cursor).await?;
    Ok(written.and_then(|written| written.value))
}

/// The last write of `object` up to `cursor`, from the cluster or from the table's store. `None`: there was
/// none.
pub(crate) async fn last_written<O: Ops>(
    ops: &O,
    object: &Object,
    cursor: SeqNum,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    let written = in_cluster(ops, object, cursor).await?;
    if written.as_ref().is_some_and(|written| written.value.is_some()) {
        return Ok(written);
    }

    match ops.exported(object, cursor).await.map_err(Stop::Ops)? {
        None => Ok(written),
        Some(exported) => write_in(ops, object, exported).await,
    }
}

/// The last write of `object` up to `cursor`, from the log or from the object's base. `None`: there was none.
pub async fn in_cluster<O: Ops>(
    ops: &O,
    object: &Object,
    cursor: SeqNum,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    let Some((seq, stored)) = last_record(ops, object, cursor).await? else {
        return base(ops, object, cursor).await;
    };
    let stored = match stored {
        None => return Ok(Some(Written { seq, value: None })),
        Some(Stored::Inline(bytes)) => {
            return Ok(Some(Written { seq, value: Some(ops.value(bytes)) }));
        }
        Some(large @ (Stored::Large(_) | Stored::Patched(_))) => large,
    };

    match Box::pin(load(ops, object, &stored)).await {
        // The stored value may have been deleted because the object has a newer base by now. So the base is
        // read instead.
        Err(Stop::SnapshotTooOld) => {
            let base = Box::pin(base(ops, object, cursor)).await?;
            base.filter(|base| base.value.is_some()).map(Some).ok_or(Stop::SnapshotTooOld)
        }
        loaded => loaded.map(|value| Some(Written { seq, value: Some(value) })),
    }
}

/// Makes the step that writes `object` while its table is switched. Any other write is
/// [checked](crate::checked).
pub(crate) async fn record<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<&O::Value>,
) -> ProtocolResult<Step, O> {
    let (run, instance) = (attempt.identity.run, attempt.identity.instance);
    let step = attempt
        .step(async |attempt, place| {
            let stored = match value {
                Some(value) => {
                    let id = || attempt.ops.id_of_write(ids::value_id(run, instance, place));
                    Some(attempt.store_value(object, id, value).await?) // R2
                }
                None => None,
            };
            Ok(Body::Write { object: object.clone(), value: stored })
        })
        .await?;

    let Body::Write { object: written, .. } = &step.body else {
        return attempt.nondeterministic(&step.body, "a write");
    };
    if written != object {
        return attempt.nondeterministic(&step.body, "a write of another object");
    }
    Ok(step)
}

/// Waits until no transaction has reserved the object. Otherwise, this write would make that transaction run
/// its body again.
pub(crate) async fn reserve_to_write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
) -> ProtocolResult<Option<O::Reservation>, O> {
    let stream = tag::object(&object.table, &object.key);
    let mut reservation = attempt.ops.reservation(tag::step(attempt.identity.instance));
    if !reservation.is_contended(stream, Access::Write) || attempt.peek().await?.is_some() {
        return Ok(None);
    }
    reservation.reserve(std::iter::once((object, Access::Write))).await.map_err(Stop::Ops)?;
    Ok(Some(reservation))
}

/// The last write record of `object` at or before `max`: its position, and the value. The value is `None` if
/// the write has deleted the object.
pub(crate) async fn last_record<O: Ops>(
    ops: &O,
    object: &Object,
    mut max: SeqNum,
) -> ProtocolResult<Option<(SeqNum, Option<Stored>)>, O> {
    let stream = tag::object(&object.table, &object.key);
    let look = |payload: &[u8]| payload::written_value(payload, object);
    while let Some((seq, written)) = ops.look_at_last(stream, max, look).await.map_err(Stop::Ops)? {
        if let Some(written) = written.map_err(|source| Fault::Corrupt { seq, source })? {
            return Ok(Some((seq, written)));
        }
        // The record is of another object that has the same tag.
        max = seq.prev();
    }
    Ok(None)
}

/// The base of `object` for a reader at `cursor`. Fails if the log is folded so far that this value is gone.
async fn base<O: Ops>(
    ops: &O,
    object: &Object,
    cursor: SeqNum,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    write_in(ops, object, ops.base(object, cursor).await.map_err(Stop::Ops)?).await
}

/// The write in a base, with its value.
pub async fn write_in<O: Ops>(
    ops: &O,
    object: &Object,
    base: Base<O::Value>,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    match base {
        Base::Value(written) => Ok(written),
        Base::Stored(seq, stored) => {
            Ok(Some(Written { seq, value: Some(Box::pin(load(ops, object, &stored)).await?) }))
        }
        Base::TooOld => Err(Stop::SnapshotTooOld),
    }
}

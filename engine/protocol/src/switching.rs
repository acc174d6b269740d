//! Tables switch their protocol while functions run.
//!
//! Under `halfmoon-read`, the value of an object is in the log: in its last write record, or in its base.
//! Under `halfmoon-write`, it is in the object's cell. So a switch has an *old place* and a *new place* for
//! each object.
//!
//! One record begins the switch, and another one ends it. Roots that begin in between use both places at
//! once. Meanwhile, an engine *converts* each object: if only the old place has the value, the engine copies
//! it to the new one. If that engine fails, any other one can go on.
//!
//! - X1. The position at which a root began decides how its whole tree uses a table: as before the switch,
//!   with both places, or as after it.
//! - X2. A write to both places is a record, and then a write of the cell with the record's position as its
//!   rank. Every attempt that replays the record writes the cell again before it goes on.
//! - X3. A read of both places takes the newer value, and is logged. If only the log has that value, the read
//!   first puts it into the cell. Otherwise, others could see the effects of the read before the value
//!   itself.
//! - X4. Every write is in the old place. The new place counts only for writes that the old one may not show
//!   yet. Any other value that only the new place has was deleted, and garbage collection may have removed
//!   the record or tombstone of the deletion.
//! - X5. Objects are converted once all roots that began before the switch have ended.
//! - X6. A converted value gets into the log on two conditions: nothing was written to the object since the
//!   engine has looked at both places, and the same switch of the table is still under way.
//! - X7. If a switch is given up, nothing has to be converted back, because the old place has every write.

use halfmoon_wire::transition::{Phase, Transition};
use halfmoon_wire::{Condition, InstanceId, RunId, SeqNum, WriteRank, tag};

use crate::halfmoon_read::{last_written, record};
use crate::ops::{Append, AppendOutcome, Cell, Value, Written};
use crate::payload::{Body, Entry, Stored};
use crate::{
    Attempt, INLINE_MAX_BYTES, Object, Ops, Protocol, ProtocolResult, Stop, Switching,
    halfmoon_write, ids,
};

/// The result of converting an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Converted {
    /// Both places have the object.
    Yes,
    /// The object has changed meanwhile. It has to be looked at again.
    Again,
    /// The table's switch is over, or was given up.
    Over,
}

/// Whether all roots that began before a switch have ended. `since` is the position at which the switch
/// began. `first_begun` is where the oldest unfinished root in the log began.
#[must_use]
pub fn is_drained(since: SeqNum, safe_point: SeqNum, first_begun: Option<SeqNum>) -> bool {
    let has_ended = safe_point >= since && first_begun.is_none_or(|began| began >= since);
    has_ended || broken!(NotDrained)
}

/// Appends a change of how a table is logged. It is based on what the log says of the table up to `upto`.
/// Returns false if another change or a deployment came after `upto`.
pub async fn change<O: Ops>(ops: &O, upto: SeqNum, change: &Transition) -> ProtocolResult<bool, O> {
    let append = Append {
        tags: vec![tag::registry(), tag::transition(&change.table)],
        conditions: vec![Condition::NothingAfter { tag: tag::registry(), after: upto }],
        horizon: SeqNum::MAX,
        payload: change.encode(),
    };

    let outcome = ops.append(append).await.map_err(Stop::Ops)?;
    Ok(matches!(outcome, AppendOutcome::Appended(_)))
}

/// Converts an object: copies its value from the old place to the new one. `is_open` says whether the table
/// is still in this phase, according to the log that is applied here.
pub async fn convert<O: Ops>(
    ops: &O,
    object: &Object,
    phase: Phase,
    is_open: impl Fn() -> bool,
) -> ProtocolResult<Converted, O> {
    // Nothing is awaited before `is_open` is called. So `upto`, `safe_point` and its answer describe the same
    // state of the log.
    let (upto, safe_point) = (ops.applied(), ops.safe_point());
    if !is_open() {
        return Ok(Converted::Over);
    }

    let cell = ops.get_cell(object).await.map_err(Stop::Ops)?;
    let mut written = match last_written(ops, object, upto).await {
        Err(Stop::SnapshotTooOld) => return Ok(Converted::Again),
        written => written?,
    };

    if broken!(BaseNotConverted) {
        let last = ops.last(object.tag(), upto).await.map_err(Stop::Ops)?;
        written = written.filter(|_| last.is_some());
    }

    let places = Places { cell, written };
    match phase {
        Phase::ToWrite => to_cell(ops, object, upto, places).await,
        Phase::ToRead => to_log(ops, object, upto, safe_point, places).await,
        Phase::Read | Phase::Write => Ok(Converted::Over),
    }
}

/// The rank of a value in a cell, if the record at `seq` wrote it. The instance is 0, which distinguishes
/// such a write from a log-free one.
const fn rank_of(seq: SeqNum) -> WriteRank {
    WriteRank { cursor: seq, counter: 0, instance: InstanceId(0) }
}

/// What the two places of an object have.
struct Places<V> {
    /// The object's cell.
    cell: Option<Cell<V>>,
    /// The object's last write in the log.
    written: Option<Written<V>>,
}

/// Copies the value of an object from the log to its cell. The log was read up to `upto`.
async fn to_cell<O: Ops>(
    ops: &O,
    object: &Object,
    upto: SeqNum,
    Places { cell, written }: Places<O::Value>,
) -> ProtocolResult<Converted, O> {
    let (rank, value) = match written {
        Some(Written { seq, value }) => (rank_of(seq), value),
        // The log has no such object. So a value that the cell got before `upto` was deleted since (X4), and
        // a tombstone replaces it.
        None if broken!(OtherPlaceCounts) => return Ok(Converted::Yes),
        None => (WriteRank { counter: 1, ..rank_of(upto) }, None),
    };

    let cell_is_right = match &cell {
        Some(cell) => cell.rank >= rank || cell.value.is_none() && value.is_none(),
        None => value.is_none(),
    };
    if !cell_is_right {
        ops.put_cell(object, rank, value.as_ref()).await.map_err(Stop::Ops)?;
    }
    Ok(Converted::Yes)
}

/// Copies the value of an object from its cell to the log, if nothing was written to the object after `upto`.
async fn to_log<O: Ops>(
    ops: &O,
    object: &Object,
    upto: SeqNum,
    safe_point: SeqNum,
    Places { cell, written }: Places<O::Value>,
) -> ProtocolResult<Converted, O> {
    let log_is_right = match (&cell, &written) {
        (None, None) => true,
        (Some(cell), None) => cell.value.is_none(),
        // Every record before the safe point was put into the cell. So the object was deleted since (X4).
        (None, Some(written)) => written.value.is_none() || written.seq >= safe_point,
        (Some(cell), Some(written)) => {
            cell.rank <= rank_of(written.seq) || cell.value.is_none() && written.value.is_none()
        }
    };

    if log_is_right {
        return Ok(Converted::Yes);
    }

    let value = match cell.and_then(|cell| Some((cell.rank, cell.value?))) {
        Some((rank, value)) => Some(store_value(ops, object, rank, &value).await?),
        None => None,
    };

    let body = Body::Import { object: object.clone(), value };
    let entry = Entry { instance: InstanceId(0), run: RunId(0), init: None, body };
    let mut conditions = Vec::with_capacity(2);
    if !broken!(ImportForAnother) {
        let table = tag::transition(&object.table);
        conditions.push(Condition::NothingAfter { tag: table, after: upto });
    }
    if !broken!(ImportOverWrite) {
        conditions.push(Condition::NothingAfter { tag: object.tag(), after: upto });
    }

    let append =
        Append { tags: vec![object.tag()], conditions, horizon: upto, payload: entry.encode() };
    match ops.append(append).await.map_err(Stop::Ops)? {
        AppendOutcome::Appended(_) => Ok(Converted::Yes),
        AppendOutcome::Conflict { .. } | AppendOutcome::Gap { .. } | AppendOutcome::RootGone => {
            Ok(Converted::Again)
        }
    }
}

/// Makes the value of a cell ready to be named by a record, as a logged read does.
async fn store_value<O: Ops>(
    ops: &O,
    object: &Object,
    rank: WriteRank,
    value: &O::Value,
) -> ProtocolResult<Stored, O> {
    if value.len_bytes() <= INLINE_MAX_BYTES {
        return Ok(Stored::Inline(value.to_vec()));
    }
    let (pinned, fingerprint) = ops.pin(value);
    let id = ids::cell_value_id(rank, fingerprint);
    ops.put_value(object, id, &pinned).await.map_err(Stop::Ops)?;
    Ok(Stored::Large(id))
}

/// Reads `object` for a root that began during a switch (X3). `protocol` is the one before the switch, or the
/// present one if the switch is over.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    protocol: Protocol,
    switching: Switching,
) -> ProtocolResult<Option<O::Value>, O> {
    let look = async |ops: &O| newest(ops, object, protocol, switching).await;
    halfmoon_write::read_by(attempt, object, look).await
}

/// The newest value of an object, as a cell. If it is in the log alone, it is put into the cell first (X3).
async fn newest<O: Ops>(
    ops: &O,
    object: &Object,
    protocol: Protocol,
    switching: Switching,
) -> ProtocolResult<Option<Cell<O::Value>>, O> {
    let cell_is_old_place = protocol == Protocol::HalfmoonWrite;
    let in_log = |Written { seq, value }| Cell { rank: rank_of(seq), value };
    let since = match switching {
        Switching::Since(since) => since,
        Switching::Over if cell_is_old_place => {
            return ops.get_cell(object).await.map_err(Stop::Ops);
        }
        Switching::Over => {
            let written = last_written(ops, object, ops.applied()).await?;
            return Ok(written.map(in_log));
        }
    };

    let (upto, safe_point) = (ops.applied(), ops.safe_point());
    let cell = ops.get_cell(object).await.map_err(Stop::Ops)?;
    let written = last_written(ops, object, upto).await?;

    // If the cell is the new place, it counts only for what the log does not show here yet (X4).
    let cell = cell.filter(|Cell { rank, .. }| {
        // A log-free write after `since` shows that the switch is over. This engine may not know that yet.
        let is_log_free = rank.instance != InstanceId(0) && rank.cursor > since;
        cell_is_old_place || rank.cursor > upto || is_log_free || broken!(OtherPlaceCounts)
    });
    // If the log is the new place, it counts only from the safe point on. Every earlier record was put into
    // the cell.
    let written = written.filter(|written| {
        !cell_is_old_place || written.seq >= safe_point || broken!(OtherPlaceCounts)
    });

    let is_newer = |written: &Written<O::Value>| {
        cell.as_ref().is_none_or(|cell| rank_of(written.seq) > cell.rank)
    };
    let Some(written) = written.filter(is_newer) else { return Ok(cell) };

    // A value from before the switch need not be put into the cell, because every reader finds it in the log.
    if written.seq > since && !broken!(ReadNotPut) {
        let Written { seq, value } = &written;
        ops.put_cell(object, rank_of(*seq), value.as_ref()).await.map_err(Stop::Ops)?;
    }
    Ok(Some(in_log(written)))
}

/// Writes `object` for a root that began during a switch (X2).
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<&O::Value>,
) -> ProtocolResult<(), O> {
    // If this write lies before the last checkpoint, the attempt that made the checkpoint has written the
    // cell already.
    let was_put = attempt.is_before_checkpoint();
    let step = record(attempt, object, value).await?;
    if was_put || step.by_other_attempt && broken!(ReplayNotPut) {
        return Ok(());
    }

    // If another attempt has made the record, the value in the record counts.
    let recorded = if let Body::Write { value: Some(stored), .. } = &step.body
        && step.by_other_attempt
    {
        Some(attempt.load(object, stored).await?)
    } else {
        None
    };
    let value = if step.by_other_attempt { recorded.as_ref() } else { value };
    attempt.ops.put_cell(object, rank_of(step.seq), value).await.map_err(Stop::Ops)
}

//! Tables switch their protocol while functions run.
//!
//! Under `halfmoon-read`, the value of an object is in the log: in its last write record, or in its base.
//! Under `halfmoon-write`, it is in the object's cell. So a switch has an *old place* and a *new place* for
//! each object.
//!
//! One record begins the switch, and another one ends it. Roots that begin in between use both places at
//! once. Meanwhile, an engine *converts* each object: if only the old place has the value, the engine copies
//! it to the new one. After the switch, the engine *empties* the place that the table does not use any more:
//! it deletes each object there. If that engine fails, any other one can go on.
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
//! - X8. The unused place is emptied once all roots have ended that began before the switch was over, or was
//!   given up.
//! - X9. A deletion that empties a place comes before the next switch, however slow its engine is. Its record
//!   has the condition that the table was not changed. Its tombstone has a rank from before that switch.
//! - X10. The next switch does not take such a deletion for a write. It counts no deletion in the log from
//!   before its beginning, and a converted cell has at least the rank of that beginning.

use halfmoon_wire::transition::{Phase, Transition};
use halfmoon_wire::{Condition, InstanceId, RunId, SeqNum, Tag, WriteRank, tag};

use crate::halfmoon_read::{last_written, record};
use crate::ops::{Append, AppendOutcome, Cell, Value, Written};
use crate::payload::{Body, Entry, Stored};
use crate::{Attempt, Object, Ops, Protocol, ProtocolResult, Stop, Switching, halfmoon_write, ids};

/// The result of converting an object, or of emptying its unused place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Converted {
    /// The object is done.
    Yes {
        /// The length of the values that were read for it.
        bytes: usize,
    },
    /// The object has changed meanwhile. It has to be looked at again.
    Again,
    /// The table has left its phase.
    Over,
}

/// Whether all roots that began before a switch have ended. `since` is the position at which the switch
/// began. `first_begun` is where the oldest unfinished root in the log began.
#[must_use]
pub fn is_drained(since: SeqNum, safe_point: SeqNum, first_begun: Option<SeqNum>) -> bool {
    let has_ended = safe_point >= since && first_begun.is_none_or(|began| began >= since);
    has_ended || broken!(NotDrained)
}

/// Whether no root can use the place that a table has left (X8). `since` is the position at which the switch
/// was over, or was given up.
#[must_use]
pub fn may_empty(since: SeqNum, safe_point: SeqNum, first_begun: Option<SeqNum>) -> bool {
    is_drained(since, safe_point, first_begun) || broken!(EmptiedEarly)
}

/// Appends a change of how a table is logged. It is based on what the log says of the table up to `upto`.
/// Returns false if another change or a deployment came after `upto`.
pub async fn change<O: Ops>(ops: &O, upto: SeqNum, change: &Transition) -> ProtocolResult<bool, O> {
    let append = Append {
        tags: vec![tag::registry(), tag::transition(&change.table)],
        conditions: vec![Condition::NothingAfter { tag: tag::registry(), after: upto }],
        horizon: SeqNum::MAX,
        payload: change.encode(),
        kind: None,
    };

    let outcome = ops.append(append).await.map_err(Stop::Ops)?;
    Ok(matches!(outcome, AppendOutcome::Appended(_)))
}

/// Converts an object: copies its value from the old place to the new one. The table has been in `phase`
/// since the position `since`. `is_open` says whether it still is, according to the log that is applied here.
pub async fn convert<O: Ops>(
    ops: &O,
    object: &Object,
    (since, phase): (SeqNum, Phase),
    is_open: impl Fn() -> bool,
) -> ProtocolResult<Converted, O> {
    // Nothing is awaited before `is_open` is called. So these positions and its answer describe the same
    // state of the log.
    let positions = Positions { since, safe_point: ops.safe_point(), upto: ops.applied() };
    if !is_open() {
        return Ok(Converted::Over);
    }

    let converted = match phase {
        Phase::ToWrite => to_cell(ops, object, positions).await,
        Phase::ToRead => to_log(ops, object, positions).await,
        Phase::Read | Phase::Write => Ok(Converted::Over),
    };
    match converted {
        Err(Stop::SnapshotTooOld) => Ok(Converted::Again),
        converted => converted,
    }
}

/// Deletes an object from the place that its table does not use in `phase` (X9). The caller has waited for
/// [`may_empty`]. `is_open` says whether the table is still in this phase, according to the log that is
/// applied here.
pub async fn empty<O: Ops>(
    ops: &O,
    object: &Object,
    phase: Phase,
    is_open: impl Fn() -> bool,
) -> ProtocolResult<Converted, O> {
    let upto = ops.applied();
    if !is_open() {
        return Ok(Converted::Over);
    }

    match phase {
        Phase::Read => {
            ops.put_cell(object, rank_after(upto), None).await.map_err(Stop::Ops)?;
            Ok(Converted::Yes { bytes: 0 })
        }
        Phase::Write => {
            let table = tag::transition(&object.table);
            let unchanged = (!broken!(EmptiedInNextSwitch)).then_some(table);
            let is_logged = import(ops, object, None, unchanged.as_slice(), upto).await?;
            Ok(if is_logged { Converted::Yes { bytes: 0 } } else { Converted::Again })
        }
        Phase::ToWrite | Phase::ToRead => Ok(Converted::Over),
    }
}

/// The rank of a value in a cell, if the record at `seq` wrote it. The instance is 0, which distinguishes
/// such a write from a log-free one.
pub(crate) const fn rank_of(seq: SeqNum) -> WriteRank {
    WriteRank { cursor: seq, counter: 0, instance: InstanceId(0) }
}

/// A rank above those of all records up to `upto`, and below those of later ones.
const fn rank_after(upto: SeqNum) -> WriteRank {
    WriteRank { counter: 1, ..rank_of(upto) }
}

/// The state of the log when an engine begins to convert an object.
#[derive(Clone, Copy)]
struct Positions {
    /// The switch has begun here.
    since: SeqNum,
    safe_point: SeqNum,
    /// The log is applied up to here.
    upto: SeqNum,
}

/// The last write of an object up to `upto`, for its conversion.
async fn written_to_convert<O: Ops>(
    ops: &O,
    object: &Object,
    upto: SeqNum,
) -> ProtocolResult<Option<Written<O::Value>>, O> {
    let written = last_written(ops, object, upto).await?;
    if broken!(BaseNotConverted) {
        let last = ops.last(object.tag(), upto).await.map_err(Stop::Ops)?;
        return Ok(written.filter(|_| last.is_some()));
    }
    Ok(written)
}

/// The length of a value; 0 if there is none.
fn len_bytes(value: Option<&impl Value>) -> usize {
    value.map_or(0, Value::len_bytes)
}

/// Copies the value of an object from the log to its cell.
async fn to_cell<O: Ops>(
    ops: &O,
    object: &Object,
    Positions { since, upto, .. }: Positions,
) -> ProtocolResult<Converted, O> {
    let (rank, value) = match written_to_convert(ops, object, upto).await? {
        Some(Written { seq, value }) if broken!(ConvertedBelowEmptied) => (rank_of(seq), value),
        Some(Written { seq, value }) => (rank_of(seq.max(since)), value), // X10
        // The log has no such object. So a value that the cell got before `upto` was deleted since (X4), and
        // a tombstone replaces it.
        None if broken!(OtherPlaceCounts) => return Ok(Converted::Yes { bytes: 0 }),
        None => (rank_after(upto), None),
    };

    // A value is put without a look at the cell, which keeps a newer one. But a tombstone would take room.
    if value.is_some() {
        assert_rule!(rank.cursor >= since, "X10: a converted cell has the rank of the switch");
        ops.put_cell(object, rank, value.as_ref()).await.map_err(Stop::Ops)?;
        return Ok(Converted::Yes { bytes: len_bytes(value.as_ref()) });
    }

    let cell = ops.get_cell(object).await.map_err(Stop::Ops)?;
    let bytes = len_bytes(cell.as_ref().and_then(|cell| cell.value.as_ref()));
    if cell.is_some_and(|cell| cell.rank < rank && cell.value.is_some()) {
        ops.put_cell(object, rank, None).await.map_err(Stop::Ops)?;
    }
    Ok(Converted::Yes { bytes })
}

/// Copies the value of an object from its cell to the log, if nothing was written to the object meanwhile.
async fn to_log<O: Ops>(
    ops: &O,
    object: &Object,
    Positions { since, safe_point, upto }: Positions,
) -> ProtocolResult<Converted, O> {
    let cell = ops.get_cell(object).await.map_err(Stop::Ops)?;
    let written = written_to_convert(ops, object, upto).await?.filter(|written| {
        written.value.is_some() || written.seq > since || broken!(EmptiedNotConverted) // X10
    });
    let bytes = len_bytes(cell.as_ref().and_then(|cell| cell.value.as_ref()))
        + len_bytes(written.as_ref().and_then(|written| written.value.as_ref()));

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
        return Ok(Converted::Yes { bytes });
    }

    let value = match cell.and_then(|cell| Some((cell.rank, cell.value?))) {
        Some((rank, value)) => Some(store_value(ops, object, rank, &value).await?),
        None => None,
    };

    let mut unchanged = Vec::with_capacity(2);
    if !broken!(ImportForAnother) {
        unchanged.push(tag::transition(&object.table));
    }
    if !broken!(ImportOverWrite) {
        unchanged.push(object.tag());
    }

    let is_logged = import(ops, object, value, &unchanged, upto).await?;
    Ok(if is_logged { Converted::Yes { bytes } } else { Converted::Again })
}

/// Appends a write of an object that belongs to no instance. Returns false if one of the tags in `unchanged`
/// has a record after `upto`.
async fn import<O: Ops>(
    ops: &O,
    object: &Object,
    value: Option<Stored>,
    unchanged: &[Tag],
    upto: SeqNum,
) -> ProtocolResult<bool, O> {
    let checks_table = unchanged.contains(&tag::transition(&object.table));
    assert_rule!(checks_table, "X6, X9: an import is refused once its table has changed");

    let body = Body::Import { object: object.clone(), value };
    let entry =
        Entry { instance: InstanceId(0), run: RunId(0), init: None, argument_hash: None, body };
    let nothing_after = |tag: &Tag| Condition::NothingAfter { tag: *tag, after: upto };
    let conditions = unchanged.iter().map(nothing_after).collect();
    let append = Append::of(&entry, vec![object.tag()], conditions, upto);

    let outcome = ops.append(append).await.map_err(Stop::Ops)?;
    Ok(matches!(outcome, AppendOutcome::Appended(_)))
}

/// Makes the value of a cell ready to be named by a record, as a logged read does.
async fn store_value<O: Ops>(
    ops: &O,
    object: &Object,
    rank: WriteRank,
    value: &O::Value,
) -> ProtocolResult<Stored, O> {
    if value.len_bytes() <= ops.inline_max_bytes() {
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
pub(crate) async fn newest<O: Ops>(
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
    // the cell. A record from before the switch may have emptied the place (X10).
    let first = if broken!(EmptiedIsRead) { safe_point } else { safe_point.max(since) };
    let written = written
        .filter(|written| !cell_is_old_place || written.seq >= first || broken!(OtherPlaceCounts));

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

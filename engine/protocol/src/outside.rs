//! Reads and writes from outside: those of a person or a tool, and not of a function.
//!
//! The caller holds the log from a position `at` on, and uses the table as a root would that began there. So
//! a switch waits for it, as for such a root. Nothing is attempted again. If the engine dies, a write is left
//! as that of a cancelled root is: it may take effect, or not, but never over a later write.
//!
//! - D1. Where the log has the objects, the writes are a record with their tags. So transactions notice them.
//!   In a watched table, that record has the markers, too (V1).
//! - D2. Where cells have the objects, a record comes first, and its position is the rank of the writes. So
//!   they are above all writes that have ended, and below those of later roots (W3).
//! - D3. During a switch, the writes go to both places (X2).
//! - D4. An import adds objects only where there are none. If the log has them, its record counts only if
//!   nobody has written one of them since it has looked.
//! - D5. A write waits for the transactions that have reserved one of its objects, as that of a function
//!   does. Otherwise, a feed of such writes could keep a slow transaction from ever committing.

use halfmoon_wire::{Condition, InstanceId, SeqNum, Tag, ValueId, WriteRank};

use crate::budget::{WIDE_WRITES_MAX, WRITES_MAX_BYTES, write_bytes};
use crate::change::{self, Writes};
use crate::halfmoon_read::last_written;
use crate::ops::Value;
use crate::payload::Body;
use crate::reservations::{Access, Reservation as _};
use crate::step_log::store_all;
use crate::{
    INLINE_MAX_BYTES, Object, Ops, Protocol, ProtocolResult, Stop, TableSpec, external, narrow,
    switching, watch,
};

/// The number of objects of a table that make so many writes.
const fn objects_in(writes: usize, table: &TableSpec) -> usize {
    if table.watched { writes / 2 } else { writes }
}

/// The most objects of a table that [`begin_writes`] takes at once.
fn writes_max(table: &TableSpec) -> usize {
    objects_in(if table.is_in_log() { WIDE_WRITES_MAX } else { narrow::WRITES_MAX }, table)
}

/// Divides writes into the parts that [`begin_writes`] takes. The values of a part have to fit into its
/// record, unless they are few, and no feed shows them.
pub fn parts<'a, V: Value>(
    table: &TableSpec,
    mut writes: &'a [(Object, Option<V>)],
) -> impl Iterator<Item = &'a [(Object, Option<V>)]> {
    let max = writes_max(table);
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = writes.iter().take(max).enumerate().take_while(|(index, (object, value))| {
            let len = value.as_ref().map(Value::len_bytes).filter(|len| *len <= INLINE_MAX_BYTES);
            bytes += write_bytes(object, len.unwrap_or(0));
            let is_few = *index < objects_in(narrow::WRITES_MAX, table);
            is_few && !table.has_feed || bytes <= WRITES_MAX_BYTES
        });
        writes.split_off(..fitting.count()).filter(|part| !part.is_empty())
    })
}

/// Like [`read`], for many objects of one table.
pub async fn read_many<O: Ops>(
    ops: &O,
    table: &TableSpec,
    objects: &[&Object],
    at: SeqNum,
) -> ProtocolResult<Vec<Option<O::Value>>, O> {
    let short = match table.is_in_log() {
        true => ops.short_values(objects, at).await.map_err(Stop::Ops)?,
        false => vec![None; objects.len()],
    };
    let reads = objects.iter().zip(short).map(async |(object, short)| match short {
        Some(value) => Ok(external::from_log(table, value)),
        None => read(ops, table, object, at).await,
    });
    ops.all(reads).await
}

/// Reads an object. If the log alone has it, this is its value at the position `at`.
pub async fn read<O: Ops>(
    ops: &O,
    table: &TableSpec,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    if table.is_in_log() {
        let value = last_written(ops, object, at).await?.and_then(|written| written.value);
        return Ok(external::from_log(table, value));
    }

    let cell = match table.switching {
        Some(switching) => switching::newest(ops, object, table.effective(), switching).await?,
        None => ops.get_cell(object).await.map_err(Stop::Ops)?,
    };
    Ok(cell.and_then(|cell| cell.value))
}

/// Logs what the table's protocol needs for some writes, which are of different objects. If this returns a
/// rank, the caller then puts each value into its cell, with that rank.
pub async fn begin_writes<O: Ops>(
    ops: &O,
    table: &TableSpec,
    objects: &[(Object, Option<O::Value>)],
    at: SeqNum,
) -> ProtocolResult<Option<WriteRank>, O> {
    // An append without conditions has no conflict.
    begin_if(ops, table, objects, at, Vec::new()).await?.ok_or(Stop::RootGone)
}

/// Like [`begin_writes`] for objects that were read at `at` (D4). `None`: one of them has changed since.
pub async fn begin_unless_changed<O: Ops>(
    ops: &O,
    table: &TableSpec,
    objects: &[(Object, Option<O::Value>)],
    at: SeqNum,
) -> ProtocolResult<Option<Option<WriteRank>>, O> {
    let conditions = objects.iter().map(|(object, _)| change::unchanged(object, at));
    begin_if(ops, table, objects, at, conditions.collect()).await
}

async fn begin_if<O: Ops>(
    ops: &O,
    table: &TableSpec,
    objects: &[(Object, Option<O::Value>)],
    at: SeqNum,
    conditions: Vec<Condition>,
) -> ProtocolResult<Option<Option<WriteRank>>, O> {
    let append = async |writes| change::append(ops, Body::Change { writes }, conditions, at).await;
    assert_rule!(objects.len() <= writes_max(table), "D1: a record has a tag for each object");
    let rank_at = |cursor| WriteRank { cursor, counter: 0, instance: InstanceId(ops.nonce()) };
    if table.effective() == Protocol::Unlogged {
        return Ok(Some(Some(rank_at(SeqNum(ops.clock_ns()))))); // U2
    }
    if !table.is_in_log() && table.switching.is_none() {
        return Ok(append(Writes::new()).await?.map(|seq| Some(rank_at(seq)))); // D2
    }

    let logged = objects.iter().map(|(_, value)| external::to_log(ops, table, value.clone()));
    let logged = logged.collect::<Result<Vec<_>, _>>()?;
    let values = objects.iter().zip(&logged).map(|((object, _), value)| (object, value.as_ref()));
    let mut writes = store_all(ops, values, |_| ValueId(ops.nonce())).await?; // R2
    if table.watched {
        let with_marker = |(object, stored)| watch::with_marker(object, stored);
        writes = writes.into_iter().flat_map(with_marker).collect();
    }

    let (mut reservation, all) =
        (ops.reservation(Tag(0)), objects.iter().map(|(it, _)| (it, Access::Write)));
    let is_wanted =
        all.clone().any(|(object, access)| reservation.is_contended(object.tag(), access));
    if is_wanted && !halfmoon_wire::broken!(OutsideSkipsGrant) {
        reservation.reserve(all).await.map_err(Stop::Ops)?; // D5
    }
    Ok(append(writes).await?.map(|seq| table.switching.map(|_| switching::rank_of(seq)))) // D3
}

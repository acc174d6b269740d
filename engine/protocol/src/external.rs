//! `halfmoon-read` for *external* tables, whose objects move from the cluster to a store outside. The engine
//! exports them, and `stores.rs` in `engine/roots` has the rules, E1 to E15.
//!
//! In such a table, a record without a value *evicts* its object: from there on, the store has the value. So
//! storage nodes free its room as after any deletion. A real deletion is a write of [`DELETION`], and so
//! stays in the cluster until it is exported (E4).

use halfmoon_wire::{Condition, SeqNum, tag};

use crate::halfmoon_read::last_record;
pub use crate::halfmoon_read::{in_cluster, write_in};
use crate::ops::Value;
pub use crate::payload::DELETION;
use crate::payload::{Body, Stored};
use crate::{Object, Ops, ProtocolResult, Refused, TableSpec, change, narrow};

/// The most objects that [`evict`] takes at once.
pub const EVICTIONS_MAX: usize = narrow::WRITES_MAX - 1;

/// The table that has the numbers of the last exports of each external table (E12).
pub const EXPORTS: &str = "halfmoon.exports";

/// Whether a value of an external table stands for a deletion.
pub fn is_deletion(value: &impl Value) -> bool {
    value.len_bytes() == DELETION.len() && value.to_vec() == DELETION
}

/// What the log gets for a write of this value, or for a deletion.
pub fn to_log<O: Ops>(
    ops: &O,
    table: &TableSpec,
    value: Option<O::Value>,
) -> Result<Option<O::Value>, Refused> {
    match value {
        value if !table.is_exported() => Ok(value),
        Some(value) if is_deletion(&value) => Err(Refused::ReservedValue),
        None if !halfmoon_wire::broken!(DeletionNotExported) => Ok(Some(ops.inline(DELETION))),
        value => Ok(value),
    }
}

/// Whether an object exists once the log has this value for it.
pub(crate) fn exists(table: &TableSpec, value: Option<&impl Value>) -> bool {
    value.is_some_and(|value| !(table.is_exported() && is_deletion(value)))
}

/// What a reader gets for a value from the log.
pub(crate) fn from_log<V: Value>(table: &TableSpec, value: Option<V>) -> Option<V> {
    value.filter(|value| exists(table, Some(value)))
}

/// Evicts objects of one table, unless one of them was written after the position `at` (E7). Returns whether
/// the record is in the log. The caller holds the log from `at` on.
///
/// While a table is adopted, the registry must not have changed either: another adoption may be complete.
pub async fn evict<O: Ops>(
    ops: &O,
    objects: &[&Object],
    at: SeqNum,
    is_adopting: bool,
) -> ProtocolResult<bool, O> {
    let writes = objects.iter().map(|object| (Object::clone(object), None)).collect();
    let mut conditions: Vec<_> =
        objects.iter().map(|object| change::unchanged(object, at)).collect();
    conditions
        .extend(is_adopting.then(|| Condition::NothingAfter { tag: tag::registry(), after: at }));
    Ok(change::append(ops, Body::Change { writes }, conditions, at).await?.is_some())
}

/// Whether the last record of an object up to `at` is an eviction.
pub async fn is_evicted<O: Ops>(ops: &O, object: &Object, at: SeqNum) -> ProtocolResult<bool, O> {
    Ok(matches!(last_record(ops, object, at).await?, Some((_, None))))
}

/// Takes the number for a table's next export, which is higher than all earlier ones, and than `seen`.
/// Returns `None` if another export has taken one after `at`. The caller holds the log from `at` on.
pub async fn begin_export<O: Ops>(
    ops: &O,
    table: &str,
    seen: u64,
    at: SeqNum,
) -> ProtocolResult<Option<u64>, O> {
    let begun = last_begun(table);
    let highest = number_in(ops, &begun, at).await?.max(exports(ops, table, at).await?);
    let number = highest.max(seen).saturating_add(1);

    let conditions = vec![change::unchanged(&begun, at)];
    Ok(write_number(ops, begun, number, conditions, at).await?.then_some(number))
}

/// Notes that a table's store has the export with this number, unless a later export has begun. That one
/// might go to a standby that lacks this one. Returns whether the number is noted. The caller holds the log
/// from `at` on.
pub async fn note_export<O: Ops>(
    ops: &O,
    table: &str,
    number: u64,
    at: SeqNum,
) -> ProtocolResult<bool, O> {
    let begun = last_begun(table);
    let is_overtaken = number_in(ops, &begun, at).await? != number;
    // A later export may go to a standby.
    if is_overtaken && !halfmoon_wire::broken!(OvertakenExportNoted) {
        return Ok(false);
    }
    write_number(ops, last_noted(table), number, vec![change::unchanged(&begun, at)], at).await
}

/// The number of the export that was last noted for a table, up to `at`. A store with a lower number lacks
/// writes.
pub async fn exports<O: Ops>(ops: &O, table: &str, at: SeqNum) -> ProtocolResult<u64, O> {
    number_in(ops, &last_noted(table), at).await
}

/// The number of the export that has last begun for a table, up to `at`.
pub async fn begun<O: Ops>(ops: &O, table: &str, at: SeqNum) -> ProtocolResult<u64, O> {
    number_in(ops, &last_begun(table), at).await
}

/// The object that has the number of a table's last noted export.
#[must_use]
pub fn last_noted(table: &str) -> Object {
    Object { table: EXPORTS.into(), key: table.as_bytes().into() }
}

/// The object that has the number of the last export of a table that has begun.
fn last_begun(table: &str) -> Object {
    Object { table: EXPORTS.into(), key: format!("{table} begun").into_bytes().into() }
}

async fn number_in<O: Ops>(ops: &O, object: &Object, at: SeqNum) -> ProtocolResult<u64, O> {
    let value = in_cluster(ops, object, at).await?.and_then(|written| written.value);
    Ok(value.and_then(|value| value.to_vec().try_into().ok()).map_or(0, u64::from_le_bytes))
}

async fn write_number<O: Ops>(
    ops: &O,
    object: Object,
    number: u64,
    conditions: Vec<Condition>,
    at: SeqNum,
) -> ProtocolResult<bool, O> {
    let writes = vec![(object, Some(Stored::Inline(number.to_le_bytes().to_vec())))];
    Ok(change::append(ops, Body::Change { writes }, conditions, at).await?.is_some())
}

//! Writes and deletes objects, many at a time.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_api::objects::Object;
use halfmoon_host::value::Value;
use halfmoon_protocol::{Ops as _, Protocol, Stop, TableSpec, external, outside};
use halfmoon_wire::{SeqNum, Shortage, WriteRank, broken, payload};

use super::{Dropped, Left, WAIT_MAX_NS, check_owner, table_at};
use crate::base::growth::Growth;
use crate::base::ops::{EngineOps, Halt, batch_ops, describe};
use crate::base::{Base, Fullness, NotDone};
use crate::tables::releasing;
use crate::tables::scans::{self, Scans};

/// The most objects that are written at once. They share messages and flushes.
const AT_ONCE_MAX: usize = 480;
/// The same if a record takes that many.
const WIDE_AT_ONCE_MAX: usize = 5 * AT_ONCE_MAX;
/// No cells are deleted while the engine has this many tombstones under way. So the limit for these is not
/// reached, and garbage collection can delete all tombstones.
const TOMBSTONES_MAX: usize = 256;
/// How often writes that wait for room look again, in ns.
const LOOK_EVERY_NS: u64 = 2_000_000;

/// How often objects are looked at while others write them. A loser usually finds that they exist.
const TRIES_MAX: u32 = 64;

type Write = (payload::Object, Option<Value>);

/// What a write does with an object that exists.
#[derive(Clone, Copy)]
pub(super) enum Existing {
    Replaced,
    Kept,
}

/// Returns a position after the writes, and the number of objects that have kept another value.
pub(super) async fn write(
    base: &Rc<Base>,
    name: &str,
    objects: Vec<Object>,
    existing: Existing,
) -> Result<(SeqNum, u64), NotDone> {
    let declared = table_at(base, name, base.log.applied())?;
    // One write may be the repair that lets a call go on.
    if let Some(value) = objects.iter().find_map(|object| object.value.as_ref()) {
        let growth = if objects.len() == 1 { Growth::New(value.len()) } else { Growth::Bulk };
        base.check_room(growth).map_err(NotDone::Busy)?;
    }
    let kept = write_all(base, &declared, objects, existing).await?;
    Ok((base.log.applied(), kept))
}

/// Deletes the first objects after a key. If they are the last ones, it removes the table.
pub(super) async fn drop_some(
    base: &Rc<Base>,
    scans: &Scans,
    name: &str,
    after: Option<Vec<u8>>,
) -> Result<Dropped, NotDone> {
    check_owner(base, name)?;
    // Calls that began before a table was removed may have written to it since.
    let held = base.hold(base.log.applied());
    let declared = base.registry.borrow().declared(name);
    let declared = declared.map_or_else(|| table_at(base, name, held.get()), Ok)?;
    let table = as_logged(base, &declared, held.get());
    let page = scans::page(base, scans, &table, &[], after.as_deref()).await?;
    drop(held);

    let deleted = page.keys.len() as u64;
    let objects = page.keys.into_iter().map(|key| Object { key, value: None }).collect();
    write_all(base, &declared, objects, Existing::Replaced).await?;

    let left = match page.next {
        Some(key) => Left::After(key),
        // Objects may be deleted by now, whatever keeps the table from being removed.
        None => match releasing::remove_table(base, name).await.map_err(NotDone::unsure)? {
            Some(function) => Left::Declared(function.to_string()),
            None => Left::Nothing,
        },
    };
    Ok(Dropped { deleted, left })
}

async fn write_all(
    base: &Rc<Base>,
    declared: &TableSpec,
    objects: Vec<Object>,
    existing: Existing,
) -> Result<u64, NotDone> {
    // Of several writes to a key, the last one counts.
    let mut last = BTreeMap::new();
    last.extend(objects.into_iter().map(|Object { key, value }| (key, value)));
    let object = |key| payload::Object { table: declared.name.as_str().into(), key };
    let writes: Vec<Write> =
        last.into_iter().map(|(key, value)| (object(key.into()), value.map(Value::from))).collect();

    let ops = batch_ops(base, 0);
    for (_, value) in &writes {
        let checked = external::to_log(&ops, declared, value.clone());
        checked.map_err(NotDone::refused)?;
    }

    let mut kept = 0;
    let is_wide = as_logged(base, declared, base.log.applied()).is_in_log();
    for (index, some) in
        writes.chunks(if is_wide { WIDE_AT_ONCE_MAX } else { AT_ONCE_MAX }).enumerate()
    {
        match wait_while(base, || shortage(base, declared, some)).await {
            Err(NotDone::Busy(why)) if index > 0 => return Err(NotDone::Unsure(why)),
            waited => waited?,
        }

        let held = base.hold(base.log.applied());
        let table = as_logged(base, declared, held.get());
        let parts = outside::parts(&table, some);
        let write = async |part| match existing {
            Existing::Replaced => {
                write_part(base, &table, part, held.get()).await.map(|()| Some(0))
            }
            Existing::Kept => add_part(base, &table, part).await,
        };
        for result in join_all(parts.map(write)).await {
            let busy = || NotDone::Unsure("others keep changing these objects".to_owned());
            kept += result.map_err(|stop| NotDone::Unsure(describe(&stop)))?.ok_or_else(busy)?;
        }
    }
    Ok(kept)
}

/// A table as it is logged for a root that begins at `at`.
fn as_logged(base: &Base, declared: &TableSpec, at: SeqNum) -> TableSpec {
    let table = base.registry.borrow().transitions().spec(declared.clone(), at);
    if broken!(OutsideIgnoresSwitch) { TableSpec { switching: None, ..table } } else { table }
}

/// Waits for a moment while there is a hindrance.
async fn wait_while(
    base: &Base,
    hindrance: impl Fn() -> Option<&'static str>,
) -> Result<(), NotDone> {
    let until_ns = base.now_ns() + WAIT_MAX_NS;
    while let Some(why) = hindrance() {
        if base.now_ns() >= until_ns {
            return Err(NotDone::Busy(why.to_owned()));
        }
        base.executor.sleep(LOOK_EVERY_NS).await;
    }
    Ok(())
}

/// What these writes have to wait for, if anything. One write waits for nothing, because it may be the repair
/// that lets a call go on.
fn shortage(base: &Base, declared: &TableSpec, writes: &[Write]) -> Option<&'static str> {
    if writes.len() == 1 {
        return None;
    }

    let table = as_logged(base, declared, base.log.applied());
    let has_cells = !table.is_in_log() && !table.is_external;
    let deletes_cells = has_cells && writes.iter().any(|(_, value)| value.is_none());
    // A tombstone that stays is better than a disk that stays full because one member takes no writes.
    let must_go_on = || {
        let is_dire = base
            .log
            .troubles_of_members()
            .into_iter()
            .any(|(_, told)| told.shortage == Shortage::Dire);
        is_dire || base.log.has_shortage() && !base.log.members_without_lane().is_empty()
    };
    if deletes_cells && base.state.tombstones_under_way() >= TOMBSTONES_MAX && !must_go_on() {
        return Some("a storage node has not confirmed the last deletions");
    }
    (table.effective() != Protocol::Unlogged && base.fullness() >= Fullness::Crowded)
        .then_some("the log is half full; `halfmoon status` shows what holds it")
}

/// Writes as many objects as one record has room for.
async fn write_part(
    base: &Rc<Base>,
    table: &TableSpec,
    writes: &[Write],
    at: SeqNum,
) -> Result<(), Halt> {
    let ops = batch_ops(base, 0);
    put_cells(&ops, writes, outside::begin_writes(&ops, table, writes, at).await?).await
}

/// Writes those of these objects that do not exist (D4 in the protocols). Returns how many of the others have
/// another value. `None`: each try has met a change.
async fn add_part(
    base: &Rc<Base>,
    table: &TableSpec,
    writes: &[Write],
) -> Result<Option<u64>, Halt> {
    let ops = batch_ops(base, 0);
    for _ in 0..TRIES_MAX {
        let (at, mut new, mut kept) = (base.log.applied(), Vec::new(), 0);
        let objects = Vec::from_iter(writes.iter().map(|(object, _)| object));
        for (found, write) in
            outside::read_many(&ops, table, &objects, at).await?.into_iter().zip(writes)
        {
            match found {
                Some(found) => {
                    kept += u64::from(Some(found.bytes()) != write.1.as_ref().map(Value::bytes))
                }
                None => new.push(write.clone()),
            }
        }
        if new.is_empty() {
            return Ok(Some(kept));
        }
        let at = if broken!(ImportOverwrites) { SeqNum::MAX } else { at };
        if let Some(rank) = outside::begin_unless_changed(&ops, table, &new, at).await? {
            return put_cells(&ops, &new, rank).await.map(|()| Some(kept));
        }
    }
    Ok(None)
}

async fn put_cells(ops: &EngineOps, writes: &[Write], rank: Option<WriteRank>) -> Result<(), Halt> {
    let Some(rank) = rank else { return Ok(()) };

    let puts = writes.iter().map(|(object, value)| ops.put_cell(object, rank, value.as_ref()));
    join_all(puts).await.into_iter().collect::<Result<(), _>>().map_err(Stop::Ops)
}

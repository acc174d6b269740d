//! Writes and deletes objects, many at a time.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_api::objects::Object;
use halfmoon_host::value::Value;
use halfmoon_protocol::{Ops as _, Protocol, Stop, TableSpec, external, outside};
use halfmoon_wire::version::OUTSIDE_WRITES;
use halfmoon_wire::{SeqNum, Shortage, broken, payload};

use super::{Dropped, Left, WAIT_MAX_NS, check_owner, table_at};
use crate::base::growth::Growth;
use crate::base::ops::{Halt, batch_ops, describe};
use crate::base::{Base, Fullness, NotDone};
use crate::tables::releasing;
use crate::tables::scans::{self, Scans};

/// The most objects that are written at once. They share messages and flushes.
const AT_ONCE_MAX: usize = 480;
/// No cells are deleted while the engine has this many tombstones under way. So the limit for these is not
/// reached, and garbage collection can delete all tombstones.
const TOMBSTONES_MAX: usize = 256;
/// How often writes that wait for room look again, in ns.
const LOOK_EVERY_NS: u64 = 2_000_000;

type Write = (payload::Object, Option<Value>);

pub(super) async fn write(
    base: &Rc<Base>,
    name: &str,
    objects: Vec<Object>,
) -> Result<SeqNum, NotDone> {
    let declared = table_at(base, name, base.log.applied())?;
    // One write may be the repair that lets a call go on.
    if let Some(value) = objects.iter().find_map(|object| object.value.as_ref()) {
        let growth = if objects.len() == 1 { Growth::New(value.len()) } else { Growth::Bulk };
        base.check_room(growth).map_err(NotDone::Busy)?;
    }
    write_all(base, &declared, objects).await?;
    Ok(base.log.applied())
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
    write_all(base, &declared, objects).await?;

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
) -> Result<(), NotDone> {
    if !base.log.is_version_active(OUTSIDE_WRITES) {
        return Err(NotDone::Unavailable(format!(
            "tables are written from outside only once all nodes speak lane version {OUTSIDE_WRITES}"
        )));
    }

    // Of several writes to a key, the last one counts.
    let mut last = BTreeMap::new();
    last.extend(objects.into_iter().map(|Object { key, value }| (key, value)));
    let object = |key| payload::Object { table: declared.name.clone(), key };
    let writes: Vec<Write> =
        last.into_iter().map(|(key, value)| (object(key), value.map(Value::from))).collect();

    let ops = batch_ops(base, 0);
    for (_, value) in &writes {
        let checked = external::to_log(&ops, declared, value.clone());
        checked.map_err(NotDone::refused)?;
    }

    for (index, some) in writes.chunks(AT_ONCE_MAX).enumerate() {
        match wait_while(base, || shortage(base, declared, some)).await {
            Err(NotDone::Busy(why)) if index > 0 => return Err(NotDone::Unsure(why)),
            waited => waited?,
        }

        let held = base.hold(base.log.applied());
        let table = as_logged(base, declared, held.get());
        let parts = some.chunks(outside::writes_max(&table));
        let results = join_all(parts.map(|part| write_part(base, &table, part, held.get()))).await;
        if let Some(stop) = results.into_iter().find_map(Result::err) {
            return Err(NotDone::Unsure(describe(&stop)));
        }
    }
    Ok(())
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
    let Some(rank) = outside::begin_writes(&ops, table, writes, at).await? else { return Ok(()) };

    let puts = writes.iter().map(|(object, value)| ops.put_cell(object, rank, value.as_ref()));
    join_all(puts).await.into_iter().collect::<Result<(), _>>().map_err(Stop::Ops)
}

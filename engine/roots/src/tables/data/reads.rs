//! Reads one object, or a page of objects.

use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_api::objects::Object;
use halfmoon_protocol::{Stop, TableSpec, outside};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::{SeqNum, payload, scan};

use super::{Data, Moment, Page, Scan, Snapshot, table_at};
use crate::base::ops::{EngineOps, Halt, OpsError, batch_ops};
use crate::base::{Base, NotDone};
use crate::tables::scans::{self, Scans};

/// A page ends once its values have this many bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The number of objects that a page first reads at once. It then knows how long values are.
const READS_FIRST: usize = 16;
/// The most objects that are read at once. A storage node sends values of up to 512 KiB without asking for
/// room, so this also limits the memory that such values take.
const READS_MAX: usize = 128;

pub(super) async fn get(
    base: &Rc<Base>,
    table: &str,
    key: Vec<u8>,
) -> Result<Option<Vec<u8>>, NotDone> {
    let held = base.hold(base.log.applied());
    get_at(base, table, &key, held.get()).await
}

/// Reads an object, as a root would that began at `at`. The caller holds the log from there on.
pub(crate) async fn get_at(
    base: &Rc<Base>,
    table: &str,
    key: &[u8],
    at: SeqNum,
) -> Result<Option<Vec<u8>>, NotDone> {
    let table = table_at(base, table, at)?;
    read(&batch_ops(base, usize::MAX), &table, key, at).await.map_err(NotDone::from)
}

pub(super) async fn scan(
    base: &Rc<Base>,
    data: &Data,
    table: &str,
    scan: Scan,
) -> Result<Page, NotDone> {
    let applied = base.log.applied();
    let snapshot = match scan.moment {
        Moment::Kept if is_transactional(&table_at(base, table, applied)?) => {
            Snapshot { at: applied, id: base.random.draw() as u64 }
        }
        Moment::Now | Moment::Kept => {
            return page_at(base, &data.scans, table, (&scan, PAGE_BYTES), applied).await;
        }
        // The position comes from a client, and may be of another table or cluster.
        Moment::Of(snapshot) => {
            if snapshot.at > applied || !is_transactional(&table_at(base, table, snapshot.at)?) {
                return Err(NotDone::SnapshotGone);
            }
            snapshot
        }
    };

    let snapshots = &data.snapshots;
    snapshots.hold(base, snapshot)?;
    let page = page_at(base, &data.scans, table, (&scan, PAGE_BYTES), snapshot.at).await;
    let checked = snapshot.check(base).await;

    // If the first page fails, its client does not learn of the snapshot.
    let is_last = page.as_ref().map_or(scan.moment == Moment::Kept, |page| page.next.is_none());
    if is_last || checked.is_err() {
        snapshots.release(snapshot);
    }
    checked?;
    Ok(Page { snapshot: Some(snapshot), ..page? })
}

fn is_transactional(table: &TableSpec) -> bool {
    table.transactional && table.is_in_log()
}

/// Reads a page, as a root would that began at `at`. It ends once its values have `page_bytes`.
pub(crate) async fn page_at(
    base: &Rc<Base>,
    scans: &Scans,
    name: &str,
    (scan, page_bytes): (&Scan, usize),
    at: SeqNum,
) -> Result<Page, NotDone> {
    let _held = base.hold(at);
    let table = table_at(base, name, at)?;
    let range = scan::range(&scan.prefix, scan.after.as_deref());
    if range.is_empty() {
        return Ok(Page::default());
    }

    let found = scans::list(base, scans, &table, &range.start[..]..&range.end[..], at).await;
    let found = found.map_err(Stop::Ops)?;
    let next = scans::last_looked_at(&found.end, &range.end);
    let keys: Vec<Vec<u8>> = found.keys.into_keys().collect();

    let (mut objects, mut bytes, mut left, mut size) = (Vec::new(), 0, &keys[..], READS_FIRST);
    while !left.is_empty() {
        // A switch may have ended meanwhile.
        let (table, ops) = (table_at(base, name, at)?, batch_ops(base, VALUE_MAX_BYTES));
        let (keys, rest) = left.split_at(size.min(left.len()).min(scan.limit - objects.len()));
        let values = join_all(keys.iter().map(|key| read(&ops, &table, key, at))).await;

        for (key, mut value) in keys.iter().zip(values) {
            if matches!(value, Err(Stop::Ops(OpsError::ArenaFull))) {
                value = read(&batch_ops(base, usize::MAX), &table, key, at).await;
            }
            let Some(value) = value? else { continue };
            bytes += value.len();
            objects.push(Object { key: key.clone(), value: Some(value) });

            let is_full = objects.len() == scan.limit || bytes >= page_bytes;
            if is_full && left.last() != Some(key) {
                return Ok(Page { objects, next: Some(key.clone()), snapshot: None });
            }
        }

        let fitting = (page_bytes * objects.len()).checked_div(bytes).unwrap_or(READS_MAX);
        (left, size) = (rest, fitting.clamp(1, READS_MAX));
    }
    Ok(Page { objects, next, snapshot: None })
}

async fn read(
    ops: &EngineOps,
    table: &TableSpec,
    key: &[u8],
    at: SeqNum,
) -> Result<Option<Vec<u8>>, Halt> {
    let object = payload::Object { table: table.name.as_str().into(), key: key.into() };
    Ok(outside::read(ops, table, &object, at).await?.map(|value| value.bytes().into()))
}

//! Finds the keys for a page of a scan, in the places that the table's protocol uses.
//!
//! - Under `halfmoon-read`, a page is the table at one position of the log. For that, the engine *follows*
//!   the table: it keeps the keys that the log writes, in order. It does so only while the table is scanned.
//! - In cells, a key counts if all nodes of a quorum have a value for it. If only some have, it is read.
//! - During a switch, a key counts if both places have it. If only one has, it is read.
//! - In an external table, the rows count. If the cluster has a value, it is read, because it may stand for a
//!   deletion.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_client::{CellsPage, RangePage};
use halfmoon_host::sync::give_way;
use halfmoon_protocol::{Protocol, Stop, Switching, TableSpec};
use halfmoon_wire::payload::Entry;
use halfmoon_wire::scan::{self, Page};
use halfmoon_wire::{RecordRef, SeqNum, broken};

use crate::base::Base;
use crate::base::horizons::Horizon;
use crate::base::ops::{Halt, OpsError};
use crate::base::stores::External;
use crate::tables::table_keys::{LIST_WITHIN_NS, TableKeys};

/// How long an engine follows a table after its last scan, in ns.
const FOLLOWED_FOR_NS: u64 = 60_000_000_000;
/// The most earlier records that are read at once. Each has at most 256 KiB.
const RECORDS_AT_ONCE: usize = 64;
/// The most objects that are read for one page.
const READS_MAX: usize = 32;

/// The tables that an engine follows, by their full names.
#[derive(Default)]
pub(crate) struct Scans(RefCell<BTreeMap<String, Rc<Followed>>>);

struct Followed {
    keys: TableKeys,
    /// The writes up to this position are still to be read.
    unread: Cell<SeqNum>,
    /// When the table was last scanned, in ns.
    scanned_ns: Cell<u64>,
}

impl Scans {
    /// Notes what an applied record writes.
    pub(crate) fn apply(&self, record: RecordRef<'_>) {
        let tables = self.0.borrow();
        if tables.is_empty() {
            return;
        }
        let Ok(entry) = Entry::decode(record.payload()) else { return };
        for (object, value) in entry.writes() {
            if let Some(followed) = tables.get(&*object.table) {
                followed.keys.note(&object.key, value.is_some(), record.seq());
            }
        }
    }

    /// Forgets the writes that are trimmed, and the tables that nobody scans. Call this now and then.
    pub(crate) fn tidy(&self, base: &Base) {
        self.0.borrow_mut().retain(|_, followed| {
            followed.keys.trim(base.log.start());
            let is_recent = base.now_ns() < followed.scanned_ns.get() + FOLLOWED_FOR_NS;
            is_recent || Rc::strong_count(followed) > 1
        });
    }

    fn follow(&self, base: &Base, table: &str) -> Rc<Followed> {
        let mut tables = self.0.borrow_mut();
        let followed = tables.entry(table.to_owned()).or_insert_with(|| {
            let unread =
                if broken!(ScanOnlyNewRecords) { SeqNum::ZERO } else { base.log.applied() };
            Rc::new(Followed {
                keys: TableKeys::default(),
                unread: Cell::new(unread),
                scanned_ns: Cell::new(0),
            })
        });
        followed.scanned_ns.set(base.now_ns());
        Rc::clone(followed)
    }
}

impl Followed {
    /// Reads the records from before the table was followed, the latest first. Several scans may do this at
    /// once, and each goes on where another has stopped.
    async fn read_earlier(&self, base: &Base, table: &str) -> Result<(), OpsError> {
        loop {
            let (start, unread) = (base.log.start(), self.unread.get());
            if unread <= start {
                self.keys.trim(start);
                return Ok(());
            }

            let seqs = || (start.0 + 1..=unread.0).rev().take(RECORDS_AT_ONCE).map(SeqNum);
            let deadline_ns = base.now_ns() + LIST_WITHIN_NS;
            let records = join_all(seqs().map(|seq| base.log.record(seq, deadline_ns))).await;
            for (seq, record) in seqs().zip(records).filter(|(seq, _)| *seq == self.unread.get()) {
                match record.map_err(OpsError::from) {
                    Ok(record) => self.note_earlier(table, record.view()),
                    // The state store has this write, and all before it.
                    Err(error) if error.is_trimmed() => {
                        self.keys.trim(seq);
                        self.unread.set(SeqNum::ZERO);
                    }
                    Err(error) => return Err(error),
                }
            }
            give_way().await;
        }
    }

    fn note_earlier(&self, table: &str, record: RecordRef<'_>) {
        self.unread.set(record.seq().prev());
        let Ok(entry) = Entry::decode(record.payload()) else { return };
        for (object, value) in entry.writes().filter(|(object, _)| *object.table == *table) {
            self.keys.note_earlier(&object.key, value.is_some(), record.seq());
        }
    }
}

/// Finds the first page of the keys that begin with `prefix`, after the key `after`.
pub(crate) async fn page(
    base: &Rc<Base>,
    scans: &Scans,
    table: &TableSpec,
    prefix: &[u8],
    after: Option<&[u8]>,
) -> Result<Page, Halt> {
    let range = scan::range(prefix, after);
    if range.is_empty() {
        return Ok(Page::default());
    }
    // An exported table is read at one position: the list has all keys that existed there.
    let held = table.is_exported().then(|| base.hold(base.log.applied()));
    let at = held.as_ref().map_or(SeqNum::MAX, Horizon::get);
    let found = list(base, scans, table, &range.start[..]..&range.end[..], at).await;
    let found = found.map_err(Stop::Ops)?;

    let mut next = last_looked_at(&found.end, &range.end);
    let (ops, mut keys, mut reads) = (base.ops(), Vec::new(), 0);
    for (key, is_sure) in found.keys {
        if is_sure || halfmoon_protocol::scan::exists(&ops, table, &key, at).await? {
            keys.push(key.clone());
        }
        reads += usize::from(!is_sure);
        if reads == READS_MAX {
            next = Some(key);
            break;
        }
    }
    Ok(Page::of(keys, next))
}

/// The key after which a scan goes on. Unless a list has reached the end of the range, it ends just behind
/// the last key that it has looked at.
pub(crate) fn last_looked_at(end_of_list: &[u8], end_of_range: &[u8]) -> Option<Vec<u8>> {
    (end_of_list != end_of_range).then(|| end_of_list[..end_of_list.len() - 1].to_vec())
}

/// The first keys in a range that may exist, each with whether that is sure. Keys that the log has deleted
/// after the position `at` are listed as if they existed.
pub(crate) async fn list(
    base: &Rc<Base>,
    scans: &Scans,
    table: &TableSpec,
    range: Range<&[u8]>,
    at: SeqNum,
) -> Result<CellsPage, OpsError> {
    if let Some(external) = External::of(base, &table.name) {
        return Box::pin(list_external(base, scans, table, &external, range, at)).await;
    }

    let is_switching = matches!(table.switching, Some(Switching::Since(_)));
    if table.effective() == Protocol::HalfmoonRead && !is_switching {
        let RangePage { keys, end } = list_log(base, scans, &table.name, range, at).await?;
        return Ok(CellsPage { keys: keys.into_iter().map(|key| (key, true)).collect(), end });
    }

    let deadline_ns = base.now_ns() + LIST_WITHIN_NS;
    let mut found = base.state.cells_in(&table.name, range.clone(), deadline_ns).await?;
    if is_switching {
        let in_log = list_log(base, scans, &table.name, range.start..&found.end[..], at).await?;
        found.keys.split_off(&in_log.end);
        for (key, is_sure) in &mut found.keys {
            *is_sure &= in_log.keys.binary_search(key).is_ok();
        }
        for key in in_log.keys {
            found.keys.entry(key).or_insert(false);
        }
        found.end = in_log.end;
    }
    Ok(found)
}

async fn list_external(
    base: &Base,
    scans: &Scans,
    table: &TableSpec,
    external: &External<'_>,
    range: Range<&[u8]>,
    at: SeqNum,
) -> Result<CellsPage, OpsError> {
    let early = match broken!(StoreListedFirst) {
        true => Some(external.keys(range.clone()).await?),
        false => None,
    };
    let in_cluster = match table.is_in_log() {
        true => list_log(base, scans, &table.name, range.clone(), at).await?,
        false => RangePage { keys: Vec::new(), end: range.end.to_vec() },
    };
    let rows = match early {
        Some(rows) => rows,
        None => external.keys(range.start..&in_cluster.end[..]).await?, // E5
    };

    let end = rows.end.min(in_cluster.end);
    let mut keys: BTreeMap<_, _> = rows.keys.into_iter().map(|key| (key, true)).collect();
    keys.extend(in_cluster.keys.into_iter().map(|key| (key, false)));
    keys.split_off(&end);
    Ok(CellsPage { keys, end })
}

/// The first keys in a range that have a value in the log, or as a base.
pub(crate) async fn list_log(
    base: &Base,
    scans: &Scans,
    table: &str,
    range: Range<&[u8]>,
    at: SeqNum,
) -> Result<RangePage, OpsError> {
    let followed = scans.follow(base, table);
    followed.read_earlier(base, table).await?;
    followed.keys.list_since(base, table, range, at).await
}

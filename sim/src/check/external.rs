//! Compares the store of external tables with the log. A client would notice a broken rule only if it read
//! the right object at the right moment. `engine/roots/src/base/stores.rs` has the rules, E1 to E15.

use std::collections::BTreeMap;

use halfmoon_roots::stores::contract::{Rank, Row};
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{RecordKind, RecordRef, SeqNum};

use super::waits::Finding;

// The rules, in the words in which a violation is reported.
const ONLY_BASES: &str = "only what is below the safe point is exported (E1)";
const ROW_FIRST: &str = "an object is evicted only when the store has its last write (E2, E7)";
const HIGHEST: &str = "a row never goes back to an earlier write (E3, E8)";
const COMPLETE: &str = "the store has every write and deletion up to its floor (E1, E4)";
const FLOOR: &str = "the floor never passes the start of the log (E8)";

/// What the log and the store have of each external table, by its full name.
pub(crate) struct ExternalLedger {
    /// The writes of each object that its row may still lack, in order. Only tables under `halfmoon-read` are
    /// here.
    unexported: BTreeMap<String, BTreeMap<Vec<u8>, Vec<SeqNum>>>,
    /// The highest rank that each row has ever had.
    ranks: BTreeMap<(String, Vec<u8>), Rank>,
}

impl ExternalLedger {
    /// `exported` names the external tables under `halfmoon-read`.
    pub(crate) fn new(exported: impl Iterator<Item = String>) -> Self {
        let unexported = exported.map(|table| (table, BTreeMap::new())).collect();
        Self { unexported, ranks: BTreeMap::new() }
    }

    /// Judges the next record of the log.
    pub(crate) fn judge_record(
        &mut self,
        record: &RecordRef<'_>,
        safe_point: SeqNum,
    ) -> Result<(), Finding> {
        let entry = Entry::decode(record.payload()).ok();
        let Some(entry) = entry.filter(|_| record.kind() == RecordKind::Data) else {
            return Ok(());
        };

        for (object, value) in entry.writes() {
            let Some(objects) = self.unexported.get_mut(&*object.table) else { continue };
            if value.is_some() {
                objects.entry(object.key.to_vec()).or_default().push(record.seq());
                continue;
            }

            let row = self.ranks.get(&(object.table.to_string(), object.key.to_vec()));
            let exported = row.map(|rank| rank.write.cursor);
            let last = objects.remove(&*object.key).and_then(|mut writes| writes.pop());
            let what =
                || format!("{object:?} is written at {last:?}, and exported at {exported:?}");
            if last > exported {
                return Err((ROW_FIRST, what()));
            }
            if last > Some(safe_point) {
                return Err((ONLY_BASES, what()));
            }
        }
        Ok(())
    }

    /// Judges a row, as the store has it after a put.
    pub(crate) fn judge_row(&mut self, table: &str, row: &Row) -> Result<(), Finding> {
        let before = self.ranks.insert((table.to_owned(), row.key.clone()), row.rank);
        if before > Some(row.rank) {
            return Err((HIGHEST, format!("{table} has {:?} after {before:?}", row.rank)));
        }
        Ok(())
    }

    /// Judges the floor of a table, after a prune. The log begins at `start` at the latest.
    pub(crate) fn judge_floor(
        &self,
        table: &str,
        floor: SeqNum,
        start: SeqNum,
    ) -> Result<(), Finding> {
        if floor > start {
            return Err((FLOOR, format!("{table} has the floor {floor}, after {start}")));
        }

        for (key, writes) in self.unexported.get(table).into_iter().flatten() {
            let last = writes.iter().copied().rfind(|write| *write <= floor);
            let row = self.ranks.get(&(table.to_owned(), key.clone()));
            if last > row.map(|rank| rank.write.cursor) {
                let what = format!("{table} has the floor {floor}, and lacks {key:?} of {last:?}");
                return Err((COMPLETE, what));
            }
        }
        Ok(())
    }
}

//! Checks that the state stores of all nodes agree with each other and with the log.
//!
//! A state store has *cells*, *stored values*, *bases* and binaries of functions. The glossary in
//! `ARCHITECTURE.md` explains these words.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_protocol::audit::StoredValue;
use halfmoon_storage::{Base, BaseValue, Inspection, StateItem};
use halfmoon_wire::payload::Object;
use halfmoon_wire::{ObjectKey, SeqNum, ValueId, WriteRank};
use rustc_hash::FxHashMap;
use serde::Serialize;

use crate::Report;

/// The cursor in the rank of a cell is a position in the log. In `unlogged` namespaces it is a time instead,
/// in ns since 1970. This value tells the two apart: positions are below it, and times are above it.
const TIMESTAMP_MIN: u64 = 1 << 56;

/// The number of items in the state stores. In JSON, stored values have their older name, `versions`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct StateReport {
    /// The number of nodes whose store was checked.
    pub nodes: u64,
    /// The number of objects with a cell.
    pub cells: u64,
    /// The number of cells whose newest write is on too few nodes for a quorum. Such a write was never
    /// acknowledged.
    pub cells_behind: u64,
    /// The number of stored values.
    #[serde(rename = "versions")]
    pub values: u64,
    /// The number of stored values that a record or a base names.
    #[serde(rename = "versions_named")]
    pub values_named: u64,
    /// The number of objects with a base.
    pub bases: u64,
    /// The number of binaries of functions. A binary counts even if no node has all of it.
    pub binaries: u64,
}

/// The items of all state stores, merged.
#[derive(Default)]
struct Stores {
    /// The cells, by table and key.
    cells: BTreeMap<(String, Vec<u8>), NewestCell>,
    /// The stored values, by the hash of the object and their id.
    values: FxHashMap<(u64, ValueId), Value>,
    /// The bases, by the hash of the object.
    bases: FxHashMap<u64, NewestBase>,
    /// The hashes of the binaries.
    binaries: BTreeSet<[u8; 32]>,
}

/// The newest value that any node has of a cell.
struct NewestCell {
    /// The place of the write in the order of writes.
    rank: WriteRank,
    value_hash: u64,
    /// The number of nodes with this value.
    holders: usize,
}

/// A stored value.
struct Value {
    hash: u64,
    /// The number of nodes with this value.
    holders: usize,
    /// Whether a record or a base names the value.
    is_named: bool,
}

/// The newest base that any node has of an object. Nodes may have folded the log up to different positions.
struct NewestBase {
    position: SeqNum,
    hash: u64,
    /// The stored value that the base names.
    named_value: Option<StoredValue>,
}

/// Compares the state stores of all nodes that are not running. They must have all `named_values`, which are
/// the values that records name.
pub(crate) fn compare(
    nodes: &[Inspection],
    quorum: usize,
    named_values: &[StoredValue],
    report: &mut Report,
) {
    let mut stores = Stores::default();
    let mut checked = 0;
    // The checked nodes that have all of the state, and do not copy it from others any more.
    let mut complete = 0;

    for node in nodes.iter().filter(|node| !node.is_running()) {
        let id = node.node().0;
        let has_damaged_files = report_damaged_files(node, report);
        match node.state(|item| stores.add(id, item, report)) {
            Ok(()) => {
                checked += 1;
                complete += usize::from(node.has_state());
            }
            // The damaged files explain the error, and are already reported.
            Err(_) if has_damaged_files => {}
            Err(error) => report.flaw(|| format!("node {id}: {error}")),
        }
    }

    if checked == 0 {
        return;
    }

    let needed = holders_needed(quorum, nodes.len(), complete);
    stores.check_named_values(named_values, needed, report);

    let cells_behind = stores.cells.values().filter(|cell| cell.holders < needed).count();
    let values_named = stores.values.values().filter(|value| value.is_named).count();
    report.state = Some(StateReport {
        nodes: checked,
        cells: stores.cells.len() as u64,
        cells_behind: cells_behind as u64,
        values: stores.values.len() as u64,
        values_named: values_named as u64,
        bases: stores.bases.len() as u64,
        binaries: stores.binaries.len() as u64,
    });
}

/// Reports the damaged files of a node's store, and returns whether there are any.
fn report_damaged_files(node: &Inspection, report: &mut Report) -> bool {
    // If the store cannot be opened, the later check of its contents reports that.
    let damaged = node.damaged_files().unwrap_or_default();
    for file in &damaged {
        report.flaw(|| {
            format!(
                "node {}: {} is not what was written: the disk has lost part of it. Start the node: it \
                 copies the state from the other members by itself",
                node.node(),
                file.display()
            )
        });
    }

    !damaged.is_empty()
}

/// Returns how many of the checked nodes must have a value that a quorum has acknowledged.
///
/// `nodes` is the number of nodes. `complete` is the number of those that were checked and have all of the
/// state. Each of the other members may have acknowledged the value, without the check finding it there. So
/// each of them lowers the result by one.
fn holders_needed(quorum: usize, nodes: usize, complete: usize) -> usize {
    // The directories of some members may be missing. So this assumes at least three members if the quorum is
    // two, and at least five if it is three.
    let members = nodes.max(2 * quorum - 1);
    quorum.saturating_sub(members - complete)
}

impl Stores {
    /// Adds an item of a node's store, and compares it with those of other nodes.
    fn add(&mut self, node: u32, item: StateItem<'_>, report: &mut Report) {
        match item {
            StateItem::Cell { object, rank, value } => {
                // A tombstone has the hash 0, which no value has.
                let value_hash = value.map_or(0, |value| hash(value) | 1);
                self.add_cell(node, object, rank, value_hash, report);
            }
            StateItem::Value { object, id, value } => {
                self.add_value(node, object, id, hash(value), report);
            }
            StateItem::Base { object, base } => self.add_base(node, object, &base, report),
            StateItem::Result { .. } => {}
            StateItem::Binary { hash, damaged, .. } => {
                self.binaries.insert(hash);
                if damaged {
                    report.flaw(|| format!("node {node}: a binary does not match its hash"));
                }
            }
            StateItem::Unknown { key } => {
                report.flaw(|| {
                    format!("node {node}: the state store has a key of an unknown kind: {key:02x?}")
                });
            }
        }
    }

    /// Adds a cell. The newest write counts. Nodes that have the same write must have the same value.
    fn add_cell(
        &mut self,
        node: u32,
        object: ObjectKey<'_>,
        rank: WriteRank,
        value_hash: u64,
        report: &mut Report,
    ) {
        let (cursor, end) = (rank.cursor, report.end);
        if cursor.0 > end && cursor.0 < TIMESTAMP_MIN {
            report.flaw(|| {
                format!(
                    "node {node}: the cell of {} was written at {cursor}, and the log ends at {end}",
                    name(object)
                )
            });
        }

        let key = (object.table.to_owned(), object.key.to_vec());
        let newest = self.cells.entry(key).or_insert(NewestCell { rank, value_hash, holders: 0 });
        if rank < newest.rank {
            return;
        }
        if rank > newest.rank {
            *newest = NewestCell { rank, value_hash, holders: 0 };
        }

        newest.holders += 1;
        if value_hash != newest.value_hash {
            report.flaw(|| {
                format!(
                    "node {node}: the cell of {} has the same rank as on another node, but a \
                     different value",
                    name(object)
                )
            });
        }
    }

    /// Adds a stored value. It must be the same on all nodes.
    fn add_value(
        &mut self,
        node: u32,
        object: ObjectKey<'_>,
        id: ValueId,
        hash: u64,
        report: &mut Report,
    ) {
        let key = (object_hash(object), id);
        let known = self.values.entry(key).or_insert(Value { hash, holders: 0, is_named: false });
        known.holders += 1;

        if known.hash != hash {
            report.flaw(|| {
                format!(
                    "node {node}: stored value {:032x} of {} differs from that on another node",
                    id.0,
                    name(object)
                )
            });
        }
    }

    /// Adds a base. The newest one counts. Bases of the same position must be the same on all nodes.
    fn add_base(&mut self, node: u32, object: ObjectKey<'_>, base: &Base<'_>, report: &mut Report) {
        let (position, hash) = (base.seq, hash(&base.encode()));
        let key = object_hash(object);
        if let Some(newest) = self.bases.get(&key)
            && newest.position >= position
        {
            if newest.position == position && newest.hash != hash {
                report.flaw(|| {
                    let name = name(object);
                    format!("node {node}: the base of {name} at {position} differs on another node")
                });
            }
            return;
        }

        let named_value = if let BaseValue::Large(id) = base.value {
            let object = Object { table: object.table.to_owned(), key: object.key.to_vec() };
            Some(StoredValue { object, id })
        } else {
            None
        };
        self.bases.insert(key, NewestBase { position, hash, named_value });
    }

    /// Checks that at least `needed` nodes have each value that a record or a base names.
    ///
    /// A value is durable before a record names it. Once the record is folded, the base of the object names
    /// the value.
    fn check_named_values(
        &mut self,
        named_by_records: &[StoredValue],
        needed: usize,
        report: &mut Report,
    ) {
        let named_by_bases = self.bases.values().filter_map(|base| base.named_value.as_ref());
        for StoredValue { object, id } in named_by_records.iter().chain(named_by_bases) {
            let object = ObjectKey { table: &object.table, key: &object.key };
            let mut holders = 0;
            if let Some(value) = self.values.get_mut(&(object_hash(object), *id)) {
                value.is_named = true;
                holders = value.holders;
            }

            if holders < needed {
                report.flaw(|| {
                    format!(
                        "stored value {:032x} of {} is needed, and only {holders} nodes have it",
                        id.0,
                        name(object)
                    )
                });
            }
        }
    }
}

/// The first bytes of a BLAKE3 hash. They are enough to tell contents apart.
fn hash(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn object_hash(object: ObjectKey<'_>) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(object.table.len() as u64).to_le_bytes());
    hasher.update(object.table.as_bytes()).update(object.key);
    hasher.finalize().as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn name(object: ObjectKey<'_>) -> String {
    format!("{}/{}", object.table, String::from_utf8_lossy(object.key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_that_was_not_checked_may_be_one_of_the_quorum() {
        let quorum = 2;
        assert_eq!(holders_needed(quorum, 3, 3), 2);
        assert_eq!(holders_needed(quorum, 3, 2), 1);
        assert_eq!(holders_needed(quorum, 3, 1), 0);
        assert_eq!(holders_needed(quorum, 3, 0), 0);

        // There are three members, and the directory of one is lost.
        assert_eq!(holders_needed(quorum, 2, 2), 1);
        // There are four members until a change of members is committed.
        assert_eq!(holders_needed(quorum, 4, 3), 1);
    }
}

//! Checks that the state stores of all nodes agree with each other and with the log.
//!
//! A state store has *cells*, *stored values*, *bases* and binaries of functions. The glossary in
//! `ARCHITECTURE.md` explains these words.
//!
//! The stores are read side by side, in the order of their keys. So only one key is in memory at a time.

mod copies;

use std::collections::BTreeSet;

use halfmoon_protocol::audit::StoredValue;
use halfmoon_storage::{Inspection, NodeError, StateItem, StateReader};
use halfmoon_wire::ObjectKey;
use rustc_hash::FxHashSet;
use serde::Serialize;

use crate::{Report, progress};
use copies::{Copies, name};

/// The number of items in the state stores.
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
    pub values: u64,
    /// The number of stored values that a record or a base names.
    pub values_named: u64,
    /// The number of objects with a base.
    pub bases: u64,
    /// The number of binaries of functions. A binary counts even if no node has all of it.
    pub binaries: u64,
}

/// The state stores that are being read. One that fails is left out from then on.
struct Stores<'a> {
    open: Vec<Store<'a>>,
    /// The number of nodes, with those whose stores are not read.
    nodes: usize,
    quorum: usize,
}

struct Store<'a> {
    node: &'a Inspection,
    reader: StateReader,
    /// Damaged files explain an error, and are already reported.
    has_damaged_files: bool,
}

/// Compares the state stores of all nodes that are not running. They must have all `named_values`, which are
/// the values that records name.
pub(crate) fn compare(
    nodes: &[Inspection],
    quorum: usize,
    named_values: &[StoredValue],
    report: &mut Report,
    mut tell: impl FnMut(&str),
) {
    let mut stores = Stores { open: Vec::new(), nodes: nodes.len(), quorum };
    for node in nodes.iter().filter(|node| !node.is_running()) {
        let has_damaged_files = report_damaged_files(node, report, &mut tell);
        match node.read_state() {
            Ok(reader) => stores.open.push(Store { node, reader, has_damaged_files }),
            Err(_) if has_damaged_files => {}
            Err(error) => report.flaw(|| format!("node {}: {error}", node.node())),
        }
    }

    let mut counts = StateReport::default();
    let mut named_by_records = FxHashSet::default();
    for value in named_values.iter().filter(|value| named_by_records.insert(*value)) {
        counts.values_named += u64::from(stores.check_named(value, report));
    }

    let mut meter = progress::meter("comparing the replicas' state", tell);
    let (mut done, total) = (0, stores.open.iter().map(|store| store.reader.bytes()).sum());
    let mut binaries = BTreeSet::new();
    while let Some(key) = stores.next_key() {
        let mut copies = Copies::None;
        stores.ask_each(report, |Store { node, reader, .. }, report| {
            if reader.key() == Some(&key) {
                done += reader.advance(|item| {
                    if let StateItem::Binary { hash, .. } = item {
                        binaries.insert(hash);
                    }
                    copies.add(node.node().0, &item, report);
                })?;
            }
            Ok(())
        });
        meter(done, total);

        match copies {
            Copies::None => {}
            Copies::Cell { holders, .. } => {
                counts.cells += 1;
                counts.cells_behind += u64::from(holders < stores.holders_needed());
            }
            Copies::Value { .. } => counts.values += 1,
            Copies::Base { named_values, .. } => {
                counts.bases += 1;
                for value in named_values.iter().filter(|value| !named_by_records.contains(value)) {
                    counts.values_named += u64::from(stores.check_named(value, report));
                }
            }
        }
    }

    let (nodes, binaries) = (stores.open.len() as u64, binaries.len() as u64);
    report.state = (nodes > 0).then_some(StateReport { nodes, binaries, ..counts });
}

/// Reports the damaged files of a node's store, and returns whether there are any.
fn report_damaged_files(node: &Inspection, report: &mut Report, tell: impl FnMut(&str)) -> bool {
    let doing = format!("reading the files of node {}", node.node());
    // If the store cannot be opened, the later check of its contents reports that.
    let damaged = node.damaged_files(progress::meter(&doing, tell)).unwrap_or_default();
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

impl Stores<'_> {
    /// The lowest key that is not read yet.
    fn next_key(&self) -> Option<Vec<u8>> {
        self.open.iter().filter_map(|store| store.reader.key()).min().map(<[u8]>::to_vec)
    }

    fn holders_needed(&self) -> usize {
        let complete = self.open.iter().filter(|store| store.node.has_state()).count();
        holders_needed(self.quorum, self.nodes, complete)
    }

    /// Calls `ask` for each store. An error is a flaw.
    fn ask_each(
        &mut self,
        report: &mut Report,
        mut ask: impl FnMut(&mut Store<'_>, &mut Report) -> Result<(), NodeError>,
    ) {
        self.open.retain_mut(|store| {
            let Err(error) = ask(store, report) else { return true };
            if !store.has_damaged_files {
                report.flaw(|| format!("node {}: {error}", store.node.node()));
            }
            false
        });
    }

    /// Checks that enough nodes have a value that a record or a base names. Returns whether any node has it.
    ///
    /// A value is durable before a record names it. Once the record is folded, the base of the object names
    /// the value.
    fn check_named(
        &mut self,
        StoredValue { object, id }: &StoredValue,
        report: &mut Report,
    ) -> bool {
        let object = ObjectKey { table: &object.table, key: &object.key };
        let mut holders = 0;
        self.ask_each(report, |store, _| {
            holders += usize::from(store.reader.has_value(object, *id)?);
            Ok(())
        });

        if holders < self.holders_needed() {
            report.flaw(|| {
                format!(
                    "stored value {:032x} of {} is needed, and only {holders} nodes have it",
                    id.0,
                    name(object)
                )
            });
        }
        holders > 0
    }
}

#[cfg(test)]
mod tests;

//! Compares what the nodes have under one key of their state stores.

use halfmoon_protocol::audit::StoredValue;
use halfmoon_storage::{Base, BaseValue, StateItem};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::patch::Patch;
use halfmoon_wire::payload::Object;
use halfmoon_wire::{ObjectKey, SeqNum, ValueId, WriteRank};

use crate::Report;

/// The cursor in the rank of a cell is a position in the log. In `unlogged` namespaces it is a time instead,
/// in ns since 1970. This value tells the two apart: positions are below it, and times are above it.
const TIMESTAMP_MIN: u64 = 1 << 56;

/// The newest of the copies that were added.
pub(super) enum Copies {
    /// There is nothing to compare.
    None,
    Cell {
        rank: WriteRank,
        hash: u64,
        /// The number of nodes with this rank.
        holders: usize,
    },
    Value {
        hash: u64,
    },
    /// Nodes may have folded the log up to different positions.
    Base {
        position: SeqNum,
        hash: u64,
        named_values: Vec<StoredValue>,
    },
}

impl Copies {
    /// Adds an item of a node's store, and compares it with those of other nodes.
    pub(super) fn add(&mut self, node: u32, item: &StateItem<'_>, report: &mut Report) {
        match *item {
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
            StateItem::Binary { damaged, .. } => {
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

        match self {
            Self::Cell { rank: newest, .. } if rank < *newest => {}
            Self::Cell { rank: newest, hash, holders } if rank == *newest => {
                *holders += 1;
                if value_hash != *hash {
                    report.flaw(|| {
                        format!(
                            "node {node}: the cell of {} has the same rank as on another node, but a \
                             different value",
                            name(object)
                        )
                    });
                }
            }
            Self::None | Self::Cell { .. } | Self::Value { .. } | Self::Base { .. } => {
                *self = Self::Cell { rank, hash: value_hash, holders: 1 };
            }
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
        let Self::Value { hash: known } = *self else {
            *self = Self::Value { hash };
            return;
        };
        if known != hash {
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
        if let Self::Base { position: newest, hash: known, .. } = *self
            && newest >= position
        {
            if newest == position && known != hash {
                report.flaw(|| {
                    let name = name(object);
                    format!("node {node}: the base of {name} at {position} differs on another node")
                });
            }
            return;
        }

        if let BaseValue::Patched(.., patch) = base.value
            && !Patch::from(patch).fits(VALUE_MAX_BYTES)
        {
            report.flaw(|| format!("node {node}: the patch of {} does not parse", name(object)));
        }
        let named_values = base.value.ids().map(|id| {
            let object = Object { table: object.table.into(), key: object.key.into() };
            StoredValue { object, id }
        });
        *self = Self::Base { position, hash, named_values: named_values.collect() };
    }
}

/// The first bytes of a BLAKE3 hash. They are enough to tell contents apart.
fn hash(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

pub(super) fn name(object: ObjectKey<'_>) -> String {
    format!("{}/{}", object.table, String::from_utf8_lossy(object.key))
}

//! Rows and gates as documents. `docs/design/stores.md` describes them.

use halfmoon_registry::Owner;
use halfmoon_roots::stores::contract::{Header, Rank, Row};
use halfmoon_wire::SeqNum;
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{Binary, Document, doc};

use crate::stores::gates::Gate;

/// The collection with the gates of all tables.
pub(super) const GATES: &str = "halfmoon.gates";
/// The index that has all that a listing needs.
pub(super) const KEYS_INDEX: &str = "keys";
/// The most bytes of a value in one document, which has at most 16 MiB in all. A second one has the *rest*.
pub(super) const PIECE_MAX_BYTES: usize = 15 << 20;
const _: () = assert!(VALUE_MAX_BYTES <= 2 * PIECE_MAX_BYTES);

/// The collection with the rows of a table.
pub(super) fn rows(table: &str) -> String {
    format!("halfmoon.rows.{table}")
}

/// The `_id` of a row is its key in hexadecimal digits, because binary values sort by length first (D1).
pub(super) fn id(key: &[u8]) -> String {
    let halves = key.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    halves.map(|half| char::from(b"0123456789abcdef"[usize::from(half)])).collect()
}

/// The `_id` of the rest of a value. It sorts directly after its row.
pub(super) fn id_of_rest(key: &[u8]) -> String {
    id(key) + "+"
}

pub(super) fn parse_key(row: &Document) -> Option<Vec<u8>> {
    let id = row.get_str("_id").ok()?;
    (0..id.len()).step_by(2).map(|at| u8::from_str_radix(id.get(at..at + 2)?, 16).ok()).collect()
}

pub(super) fn parse_rank(row: &Document) -> Option<Rank> {
    Rank::parse(row.get_binary_generic("rank").ok()?)
}

pub(super) fn binary(bytes: impl Into<Vec<u8>>) -> Binary {
    Binary { subtype: BinarySubtype::Generic, bytes: bytes.into() }
}

/// The documents of a row, each with the bytes that it has of the value.
pub(super) fn documents(Row { key, rank, value }: &Row) -> Vec<(Document, usize)> {
    let weight = i32::try_from(rank.write.cursor.0 % (1 << 24)).unwrap_or_default() + 1;
    let mut row = doc! { "_id": id(key), "rank": binary(rank.to_bytes()), "weight": weight };
    let Some(value) = value else {
        row.insert("tombstone", binary(rank.to_bytes()));
        return vec![(row, 0)];
    };

    let (first, rest) = value.split_at(value.len().min(PIECE_MAX_BYTES));
    row.insert("value", binary(first));
    if rest.is_empty() {
        return vec![(row, first.len())];
    }
    row.insert("has_rest", true);
    vec![(row, first.len()), (doc! { "_id": id_of_rest(key), "rest": binary(rest) }, rest.len())]
}

/// What a document adds to the [checksum](super::checksum) of its table.
pub(super) fn weight(document: &Document) -> i64 {
    document.get_i32("weight").map_or(1, i64::from)
}

/// Selects one gate. Its number says which shard has it.
pub(super) fn one_gate(table: &str, number: u8) -> Document {
    doc! { "_id": format!("{table} {number}"), "gate": i32::from(number) }
}

pub(super) fn some_gates(table: &str, numbers: impl Iterator<Item = u8>) -> Document {
    doc! { "$or": numbers.map(|number| one_gate(table, number)).collect::<Vec<_>>() }
}

pub(super) fn fields(Gate { header, receipt }: Gate) -> Document {
    let Header { owner, floor, exports } = header;
    doc! {
        "cluster": format!("{:032x}", owner.cluster),
        "era": i64::from(owner.era),
        "floor": floor.0.cast_signed(),
        "exports": exports.cast_signed(),
        "receipt": receipt.map(u64::cast_signed),
    }
}

pub(super) fn parse_gate(gate: &Document) -> Option<Gate> {
    let number = |name| gate.get_i64(name).ok().map(i64::cast_unsigned);
    let cluster = u128::from_str_radix(gate.get_str("cluster").ok()?, 16).ok()?;
    let owner = Owner { cluster, era: number("era")?.try_into().ok()? };
    let header = Header { owner, floor: SeqNum(number("floor")?), exports: number("exports")? };
    Some(Gate { header, receipt: number("receipt") })
}

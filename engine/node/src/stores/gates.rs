//! How a table keeps the [contract](halfmoon_roots::stores::contract) in a sharded database. Its transactions
//! read from snapshots, and conflict only if they change the same document. This file knows no driver, so its
//! tests can try each order of events.
//!
//! - D1. A table is sharded by ranges of its keys.
//! - D2. The header exists [`GATES`] times. Each copy, a *gate*, also has a *receipt*.
//! - D3. Each transaction that writes rows *changes* one gate, if owner, floor and number allow it. Transfers
//!   and prunes change all gates. So they conflict with every put under way (E3, E9).
//! - D4. A put is split into parallel transactions, one for each gate. Each leaves the export's number as its
//!   receipt. A last transaction raises the number in all gates, only if it finds all receipts. Otherwise, a
//!   failover could lose rows that are then evicted (E12). Rows without the number do no harm (E1).
//! - D5. A commit waits for the disks of a majority. A conflict is tried again, and is no outage.
//! - D6. A read takes rows and the gates of their shards from one snapshot (E6). That may be stale. If it has
//!   the noted number, it has all evicted rows. Only the latest gates refuse a read. A look reads all (E15).
//! - D7. A table has no cells, because a stale snapshot may lack their puts.

#[cfg(test)]
mod tests;

use std::ops::Range;

use futures_util::future::join_all;
use halfmoon_roots::stores::contract::{Action, Answer, Header, Rank, Request, Row, StoreError};
use halfmoon_wire::{SeqNum, broken};

/// The number of gates of a table. It is part of the format.
pub(super) const GATES: u8 = 8;
pub(super) const ALL: Range<u8> = 0..GATES;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Gate {
    pub(super) header: Header,
    /// The number of the export of which a part has last passed this gate.
    pub(super) receipt: Option<u64>,
}

/// Why one try of a request has no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Failure {
    Final(StoreError),
    /// The next try may succeed.
    Passing(String),
}

pub(super) type Tried<T> = Result<T, Failure>;

/// The documents of one table.
pub(super) trait Documents {
    /// A put gets a further transaction for each so many rows.
    const PART_ROWS: usize;
    type Snapshot;
    type Transaction: Transaction;

    async fn begin(&self) -> Tried<Self::Transaction>;
    /// The oldest of the gates that a read depends on. Without a snapshot, it has all commits that were
    /// answered.
    async fn gate(&self, at: Option<Self::Snapshot>) -> Tried<Option<Gate>>;
}

/// It is aborted if it is dropped.
pub(super) trait Transaction {
    /// Changes gates, and nothing that they say. This fails if another transaction has changed one of them
    /// since the snapshot.
    async fn touch_gates(&mut self, numbers: Range<u8>) -> Tried<()>;
    /// Those of the gates that exist, in order.
    async fn gates(&mut self, numbers: Range<u8>) -> Tried<Vec<Gate>>;
    /// Writes gates, whether they exist or not.
    async fn set_gates(&mut self, numbers: Range<u8>, gate: Gate) -> Tried<()>;
    /// Writes those of the rows that have higher ranks than the table has (E3).
    async fn put(&mut self, rows: &[Row]) -> Tried<()>;
    /// Deletes tombstones. Returns whether there may be more.
    async fn prune(&mut self, below: Rank) -> Tried<bool>;
    async fn commit(self) -> Tried<()>;
}

/// The header for rows that were read from a snapshot, or else the latest one (D6).
pub(super) async fn header<D: Documents>(
    table: &D,
    request: &Request,
    at: Option<D::Snapshot>,
) -> Tried<Header> {
    let is_latest = at.is_none() || broken!(StaleSnapshotRefuses);
    let admitted = admit(request, table.gate(at).await?.as_slice(), 1);
    if admitted.is_ok() || is_latest {
        return admitted;
    }
    admit(request, table.gate(None).await?.as_slice(), 1)?;
    Err(Failure::Passing("its snapshots are stale".to_owned()))
}

/// Tries once to carry out a request that writes.
pub(super) async fn write<D: Documents>(table: &D, request: &Request) -> Tried<Answer> {
    let parts = put_parts(table, request).await?;
    if let (Action::Put { export: None, .. }, Some(header)) = (&request.action, parts.first()) {
        return Ok(Answer::of(*header));
    }

    let mut txn = table.begin().await?;
    txn.touch_gates(ALL).await?; // D3
    let gates = txn.gates(ALL).await?;
    let mut answer = Answer::of(admit(request, &gates, ALL.len())?);

    let header = &mut answer.header;
    match &request.action {
        Action::Transfer(owner) if owner.era == header.owner.era => header.owner = *owner,
        Action::Transfer(owner) => (header.owner, header.floor) = (*owner, SeqNum::ZERO),
        Action::Put { export, .. } => {
            let is_whole = gates[..parts.len()].iter().all(|gate| gate.receipt == *export);
            if !is_whole && !broken!(ReceiptUnchecked) {
                return Err(Failure::Passing("a part of an export has no receipt".to_owned())); // D4
            }
            header.exports = header.exports.max(export.unwrap_or(0));
        }
        Action::Prune { floor, below } => {
            header.floor = header.floor.max(*floor);
            answer.has_more = txn.prune(*below).await?;
        }
        Action::Create | Action::Salvage | Action::Look | Action::Get(_) | Action::Keys(_) => {}
    }

    // No receipt stays, because the next owner may use its number again.
    txn.set_gates(ALL, Gate { header: answer.header, receipt: None }).await?;
    txn.commit().await.map(|()| answer)
}

/// Writes the rows of a request, if it has any. Returns the headers of the gates that they have passed.
async fn put_parts<D: Documents>(table: &D, request: &Request) -> Tried<Vec<Header>> {
    let Action::Put { rows, export, .. } = &request.action else { return Ok(Vec::new()) };
    let mut parts = Vec::new();
    for (number, rows) in ALL.zip(rows.chunks(rows.len().div_ceil(ALL.len()).max(D::PART_ROWS))) {
        parts.push(put_part(table, request, number..number + 1, rows, *export));
    }
    join_all(parts).await.into_iter().collect()
}

async fn put_part<D: Documents>(
    table: &D,
    request: &Request,
    gate: Range<u8>,
    rows: &[Row],
    receipt: Option<u64>,
) -> Tried<Header> {
    let mut txn = table.begin().await?;
    // A put that only read its gate would not conflict with a transfer or a prune.
    if !broken!(GateOnlyRead) {
        txn.touch_gates(gate.clone()).await?; // D3
    }
    let header = admit(request, &txn.gates(gate.clone()).await?, 1)?;

    txn.put(rows).await?;
    if receipt.is_some() {
        txn.set_gates(gate, Gate { header, receipt }).await?;
    }
    txn.commit().await.map(|()| header)
}

pub(super) fn oldest(gates: &[Gate]) -> Option<Gate> {
    gates.iter().copied().min_by_key(|gate| (gate.header.owner.era, gate.header.exports))
}

/// The header, if the gates allow the request. There should be `expected` of them.
fn admit(request: &Request, gates: &[Gate], expected: usize) -> Tried<Header> {
    // Gates differ, or some are missing, only if a shard has gone back. Then the whole table has.
    let oldest = oldest(gates).map(|gate| gate.header);
    let header = match oldest {
        Some(header) if gates.len() == expected => header,
        _ if matches!(request.action, Action::Create | Action::Salvage) => {
            let owner = oldest.map_or(request.owner, |header| header.owner);
            Header { owner, floor: SeqNum::ZERO, exports: 0 }
        }
        _ => return Err(Failure::Final(StoreError::Missing)),
    };

    Err(Failure::Final(if header.owner != request.owner && !request.action.is_open() {
        StoreError::Foreign // E9
    } else if header.exports < request.exports_min {
        StoreError::GoneBack // E12
    } else if matches!(request.action, Action::Put { as_of, .. } if as_of < header.floor) {
        StoreError::Late // E3
    } else {
        return Ok(header);
    }))
}

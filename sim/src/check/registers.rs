//! Checks the state store.
//!
//! - A cell is a register: a read returns the last write, or a later one that is under way.
//! - A list is not sure of a cell that was deleted before it began.
//! - A stored value reads as it was put. In these runs, no record of the log refers to a stored value. So the
//!   value may be deleted once the safe point has passed the position at which it was put.

use std::rc::Rc;

use halfmoon_client::CellsPage;
use halfmoon_wire::{SeqNum, ValueId, WriteRank};
use rustc_hash::FxHashMap;

use super::Judge;
use crate::shared::Shared;

const CELL: &str =
    "a read of a cell returns nothing older than what was written to it or read from it before";
const LIST: &str = "a list is not sure of a cell that was deleted before it began";
const STORED_VALUE: &str = "a stored value reads as it was put, until the safe point has passed it";

/// What is known of cells and stored values.
pub struct Registers {
    shared: Rc<Shared>,
    judge: Judge,
    cells: FxHashMap<Vec<u8>, Register>,
    values: FxHashMap<ValueId, StoredValue>,
    /// The cells that are deleted for good, each with the number of operations before its deletion ended.
    deleted: FxHashMap<Vec<u8>, u64>,
    operations: u64,
}

/// What is known of a cell. Writes to a cell are ordered by their ranks.
#[derive(Default)]
struct Register {
    /// The value of every write that was begun.
    begun: FxHashMap<WriteRank, Vec<u8>>,
    /// The latest write that is complete, or that a read has returned. No later read may return an older one.
    least: Option<WriteRank>,
}

/// A stored value that a client has begun to put.
struct StoredValue {
    value: Vec<u8>,
    /// The position up to which the engine had applied the log when it put the value.
    put_at: SeqNum,
    /// Whether the put has completed, so that the value is durable.
    is_durable: bool,
}

impl Registers {
    /// A state store without any writes.
    #[must_use]
    pub fn new(shared: Rc<Shared>, judge: Judge) -> Self {
        let (cells, values, deleted) = Default::default();
        Self { shared, judge, cells, values, deleted, operations: 0 }
    }

    /// The number of operations so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Notes that a write of a cell begins.
    pub fn put_begins(&mut self, key: &[u8], rank: WriteRank, value: &[u8]) {
        self.operations += 1;
        self.cell(key).begun.insert(rank, value.to_vec());
    }

    /// Notes that a write of a cell has ended.
    pub fn put_ends(&mut self, key: &[u8], rank: WriteRank) {
        let cell = self.cell(key);
        cell.least = cell.least.max(Some(rank));
    }

    /// Notes that a read of a cell begins. Returns the oldest write that it may return.
    pub fn get_begins(&mut self, key: &[u8]) -> Option<WriteRank> {
        self.operations += 1;
        self.cell(key).least
    }

    /// Judges what a read of a cell has returned. `least` is what [`Self::get_begins`] has returned.
    pub fn get_ends(
        &mut self,
        key: &[u8],
        least: Option<WriteRank>,
        found: Option<(WriteRank, &[u8])>,
    ) {
        let rank = found.map(|(rank, _)| rank);
        let (judge, now) = (self.judge.clone(), self.shared.now());
        let cell = self.cell(key);
        if rank < least {
            judge.report(now, CELL, format!("{rank:?} is read, after {least:?}"));
        }

        if let Some((rank, value)) = found
            && cell.begun.get(&rank).is_none_or(|written| written != value)
        {
            judge.report(now, CELL, format!("{rank:?} is read with a value that no client wrote"));
        }

        cell.least = cell.least.max(rank);
    }

    /// Notes that the deletion of a cell has ended. The cell is not written again.
    pub fn deletion_ends(&mut self, key: &[u8]) {
        self.deleted.insert(key.to_vec(), self.operations);
    }

    /// Notes that a list of cells begins. Returns its number among the operations.
    pub fn list_begins(&mut self) -> u64 {
        self.operations += 1;
        self.operations
    }

    /// Judges a list of cells. `began` is what [`Self::list_begins`] has returned.
    pub fn list_ends(&self, began: u64, page: &CellsPage) {
        for (key, is_sure) in &page.keys {
            if *is_sure && self.deleted.get(key).is_some_and(|deleted| *deleted < began) {
                self.judge.report(self.shared.now(), LIST, format!("{key:?} is listed"));
            }
        }
    }

    /// Notes a value that an engine is about to put. The engine has applied the log up to `applied`.
    pub fn value_put_begins(&mut self, id: ValueId, value: &[u8], applied: SeqNum) {
        self.operations += 1;
        let (value, put_at) = (value.to_vec(), applied);
        self.values.insert(id, StoredValue { value, put_at, is_durable: false });
    }

    /// Notes that a stored value is durable.
    pub fn value_put_ends(&mut self, id: ValueId) {
        if let Some(stored) = self.values.get_mut(&id) {
            stored.is_durable = true;
        }
    }

    /// Whether a stored value is durable, so that later reads have to find it.
    #[must_use]
    pub fn is_durable(&self, id: ValueId) -> bool {
        self.values.get(&id).is_some_and(|stored| stored.is_durable)
    }

    /// Judges the read of a stored value. `was_durable` is what [`Self::is_durable`] has returned before the
    /// read, and `safe_point` is the position of the safe point after it.
    pub fn value_read(
        &mut self,
        id: ValueId,
        was_durable: bool,
        found: Option<&[u8]>,
        safe_point: SeqNum,
    ) {
        self.operations += 1;
        let is_right = match (self.values.get(&id), found) {
            (Some(stored), Some(found)) => stored.value == found,
            (Some(stored), None) => !was_durable || safe_point > stored.put_at,
            (None, None) => true,
            (None, Some(_)) => false,
        };
        if !is_right {
            self.judge.report(
                self.shared.now(),
                STORED_VALUE,
                format!("{id} is read as {found:?}"),
            );
        }
    }

    fn cell(&mut self, key: &[u8]) -> &mut Register {
        if !self.cells.contains_key(key) {
            self.cells.insert(key.to_vec(), Register::default());
        }
        self.cells.entry(key.to_vec()).or_default()
    }
}
